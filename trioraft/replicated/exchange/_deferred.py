"""Calls that are stored now and run later: timers, messages and their error handlers.

Such a call keeps its arguments as they were given, without defaults or a version. Those depend on
a node's code, so replicas would store different calls during a rolling upgrade. One node resolves
the call when it is due, and the log entry carries the result.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from ..._errors import (
    CommandFailedError,
    ConfigError,
    EntryTooLargeError,
    RaftError,
    ResultError,
    VersionError,
    WireError,
    class_of,
    repr_of,
)
from ..._features import FINISHED_LEVEL
from ..._platform import signature_of
from ...wire import decode_value, encode_value
from .._body import Body
from .._checking import BYTES_MAX
from .._converting import convert_call
from .._methods import Call, Command, Query
from .._results import is_refusal, is_unknown, open_answer
from ..values import Origin, is_typed, without_defaults

if TYPE_CHECKING:
    from .._replica import ReplicatedState
    from .._replicated import Replicated

KIB: Final = 1024
_TEXT_MAX: Final = 1000

_PackOne: TypeAlias = Callable[[Body, str, Any], Any]

_signature: Final = functools.lru_cache(maxsize=1024)(signature_of)


class MessageFailure(NamedTuple):
    """Why a message had no effect, or what its method raised; see `SentMessage.on_error`."""

    class_name: str
    """The name of the exception's class."""
    text: str
    """Its message, truncated to 1,000 characters."""

    @classmethod
    def of(cls, error: Exception) -> MessageFailure:
        """:meta private:"""
        if isinstance(error, CommandFailedError | ResultError) and "class_name" in vars(error):
            return cls(vars(error)["class_name"], vars(error)["text"][:_TEXT_MAX])
        return cls(class_of(error), str(error)[:_TEXT_MAX])


def size_of(deferred: bytes) -> int:
    """Return what a deferred call adds to a backlog: the whole KiB of its arguments.

    NB: replicas must agree on when a backlog is full, also if only some have a release that adds a
    field to an argument. So fields at their defaults do not count.
    """
    if len(deferred) < KIB:
        return 0
    _, positional, named = decode_value(deferred)
    given = [*positional, *named.values()]
    kept = [without_defaults(each) if is_typed(each) else each for each in given]
    return len(encode_value(kept)) // KIB * KIB


def failure_in(answer: bytes) -> MessageFailure | None:
    """Return the failure that an encoded result describes, if it does. Runs no code of the user."""
    if is_refusal(answer) or is_unknown(answer):
        try:
            open_answer(answer, (), "", 0)
        except RaftError as error:
            return MessageFailure.of(error)
    return None


def defer(
    method: Any, args: tuple[Any, ...], kwargs: dict[str, Any], sender: ReplicatedState
) -> bytes:
    """Encode a call of a command as ``[name, positional arguments, keyword arguments]``.

    Args:
        sender: the object whose command is running. Only its replicated state has an effect.

    Raises:
        TypeError: `method` is not a command, or the arguments do not match its signature.
        WireError: an argument cannot be packed.
        ConfigError: the command is for operators.
        EntryTooLargeError: the call exceeds `BYTES_MAX`.
    """
    machine = getattr(method, "__self__", None)
    method = getattr(method, "_trioraft_method", method)  # `self.cancel` for `Shop.cancel`
    if not isinstance(method, Command):
        raise TypeError(f"pass a command, such as Shop.cancel, not {_describe(method)}")
    if method.is_operation:
        raise ConfigError(f"{method.body.name}() is for operators, and must be called directly")
    args, kwargs, _ = method.convert(machine, args, kwargs, sender)
    pack_one: _PackOne = functools.partial(Body.pack_one, level=sender.level, origin=Origin.COMMAND)
    if sender.is_strict and sender.level >= FINISHED_LEVEL:
        pack_one = Body.pack_exactly
    call = encode_value([method.name, *_pack(method, args, kwargs, pack_one)])
    if len(call) > BYTES_MAX:
        raise EntryTooLargeError(
            f"this call of {method.body.name}() has {len(call)} bytes, and the limit is"
            f" {BYTES_MAX}: split it"
        )
    return call


def _describe(method: object) -> str:
    """Say what was passed in place of a command. Methods like `Map.put_many` look like one."""
    if isinstance(method, Query):
        return f"the query {method.body.name}()"
    if inspect.isroutine(method):
        return f"{method.__qualname__}(), which is not marked with @command"
    return repr_of(method)


def _pack(
    method: Command[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], pack_one: _PackOne
) -> tuple[list[Any], dict[str, Any]]:
    """Pack arguments for any version of a command, so that a newer one with other parameters does
    not make an unchanged sender fail on the replicas that have it.
    """
    try:
        return _pack_for(method.body, args, kwargs, pack_one)
    except (TypeError, WireError):
        for number in sorted(method.bodies, reverse=True)[1:]:
            with suppress(TypeError, WireError):
                return _pack_for(method.bodies[number], args, kwargs, pack_one)
        raise


def _pack_for(
    body: Body, args: tuple[Any, ...], kwargs: dict[str, Any], pack_one: _PackOne
) -> tuple[list[Any], dict[str, Any]]:
    body.check(args, kwargs)
    signature = _signature(body.function)
    _, *given = signature.bind(None, *args, **kwargs).arguments.items()
    positional, named = [], {}
    for name, value in given:
        if name in kwargs or _is_variadic(signature.parameters[name]):
            named[name] = pack_one(body, name, value)
        else:
            positional.append(pack_one(body, name, value))
    return positional, named


def _is_variadic(parameter: inspect.Parameter) -> bool:
    return parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)


def name_of(deferred: bytes) -> str:
    """Return the name of the command that a deferred call is for."""
    return str(decode_value(deferred)[0])


def resolve(machine: Replicated, deferred: bytes) -> Call | MessageFailure:
    """Match a deferred call with the newest body in use that takes its arguments, and convert those
    for a strict group. Check the result with `check_step` before it is proposed.
    """
    name, positional, named = decode_value(deferred)
    method, version = machine._trioraft_methods.get(name), machine._trioraft.state.version
    owner = type(machine).__name__
    if not isinstance(method, Command):
        return MessageFailure("VersionError", f"{owner} has no command {repr_of(name)}")
    retired = machine._trioraft_migrations.retired
    for number, body in sorted(method.bodies.items(), reverse=True):
        if number <= version < retired.get(body, version + 1):
            arguments = _complete(body, positional, named)
            if arguments is None:
                continue
            try:
                return convert_call(machine, Call(name, number, arguments))
            except (VersionError, WireError) as error:
                return MessageFailure.of(error)
    text = f"{owner}.{name}() does not take these arguments in version {version}, which is in use"
    return MessageFailure("VersionError", text)


def _complete(body: Body, positional: list[Any], named: dict[str, Any]) -> dict[str, Any] | None:
    """Return all arguments of a body, with its defaults, or None if those given do not fit."""
    arguments = dict(zip(body.names, positional, strict=False)) | named
    if len(arguments) != len(positional) + len(named) or not arguments.keys() <= {*body.names}:
        return None
    parameters = _signature(body.function).parameters
    for name in body.names:
        parameter = parameters[name]
        if name in arguments:
            continue
        if _is_variadic(parameter):
            default: Any = () if parameter.kind is parameter.VAR_POSITIONAL else {}
        elif (default := parameter.default) is parameter.empty:
            return None
        arguments[name] = body.pack_one(name, default)
    return {name: arguments[name] for name in body.names}
