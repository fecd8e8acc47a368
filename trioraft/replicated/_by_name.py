"""Calls a method by its name, for a program that does not have the class.

A replica converts the arguments by the method's annotations, in a query. The call itself is then an
ordinary one, so defaults and default factories are evaluated once, and not on every replica.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from .._errors import CommandFailedError, VersionError, WireError, repr_of
from .._features import TYPED_LEVEL
from .._platform import signature_of
from ..group import in_thread_if_long
from ._body import Body
from ._large import encode_if_large, pack_anywhere
from ._methods import LIBRARY_PREFIX, Call, Query, fields_in_code
from ._results import encode_result, encode_unknown, is_unknown, open_answer
from ._strict import changes_stay, keeps_changes
from .values import conform, has_field_aliases, is_typed, pack, unpack

if TYPE_CHECKING:
    from ._replicated import Replicated

PREPARE: Final = LIBRARY_PREFIX + "prepare"
"""The name of the query that converts the arguments."""


async def call_by_name(
    machine: Replicated, method: str, args: list[Any], kwargs: dict[str, Any]
) -> Any:
    """Call a command or query with arguments in their plain form, and return that of the result.

    Args:
        machine: any object that is bound to the group. Its class is not used.

    Raises:
        TypeError: there is no such method, or the arguments do not match its signature.
        WireError: an argument does not fit its annotation.
        VersionError: the node is too old for this, or the method needs an upgrade.
        ResultError: the method raised a declared error that the class of `machine` lacks.
        RaftError: as for any call.

    *Cancellation:* a command may still be applied, at most once.
    """
    calls, declared = machine._trioraft, machine.declared_errors
    group = calls.check(method)
    request = await pack_anywhere(partial(_pack_request, method), tuple(args), kwargs)
    answer = await calls.caller.read(group, [PREPARE, request], "linearizable")
    if is_unknown(answer) and PREPARE.encode() in answer:
        raise VersionError(
            f"the leader of group {group.id} runs a release of trioraft that cannot call a method"
            " by its name: upgrade it"
        )
    size = len(answer) if isinstance(answer, bytes) else 0
    prepared = await in_thread_if_long(size, partial(open_answer, answer, (), method, group.id))
    if "error" in prepared:
        raise (TypeError if prepared["is_signature"] else WireError)(prepared["error"])
    name, arguments = prepared["name"], prepared["arguments"]
    if prepared["feature_level"] > calls.state.level:
        await calls.caller.negotiator.require_level(group, prepared["feature_level"], method)
    if prepared["level"] is not None:
        answer = await calls.caller.read(group, [name, arguments], prepared["level"])
    else:
        if prepared["fields"]:
            await calls.caller.negotiator.check_fields(group, arguments, prepared["fields"], method)
        call = Call(name, prepared["version"], arguments)
        answer = await calls.caller.submit(group, await encode_if_large(call))
    size = len(answer) if isinstance(answer, bytes) else 0
    opening = partial(open_answer, answer, declared, method, group.id)
    try:
        return await in_thread_if_long(size, opening)
    except CommandFailedError as error:
        if advice := prepared.get("advice"):
            error.add_note(advice)
        raise


def _pack_request(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    return {"method": method, "args": pack(list(args), "args"), "kwargs": pack(kwargs, "kwargs")}


def prepare(machine: Replicated, request: dict[str, Any]) -> bytes:
    """Answer the query of `call_by_name`."""
    owner, methods = type(machine).__name__, machine._trioraft_methods
    name = request.get("method")
    method = methods.get(str(name)) or methods.get(f"{LIBRARY_PREFIX}{name}")
    if method is None:
        known = "; ".join(
            f"{each.body.function.__name__}{each.body}"
            for each in methods.values()
            if not each.body.function.__name__.startswith("_")
        )
        text = f"{owner} has no command or query {repr_of(name)}. It has: {known}"
        return encode_result({"error": text, "is_signature": True}, PREPARE)
    in_use = machine._trioraft.state.version
    version = method.in_use(in_use)
    if version is None:
        return encode_unknown(
            f"version {in_use} is in use, and {method.body.name}() needs version"
            f" {min(method.bodies)}: run `trioraft upgrade` when all nodes run this code"
        )
    body = method.bodies[version]
    try:
        args, kwargs = unpack(request.get("args")), unpack(request.get("kwargs"))
        level = machine._trioraft.state.level
        if machine._trioraft.checks_arguments:
            arguments = body.pack(tuple(args), kwargs, converts=True)
        else:
            arguments = _convert(body, args, kwargs, level)
        arguments = body.for_level(arguments, level)
    except (TypeError, WireError, ValueError) as error:
        text = f"{body.name}{body}: {error}" if isinstance(error, TypeError) else str(error)
        return encode_result({"error": text, "is_signature": type(error) is TypeError}, PREPARE)
    has_typed = any(map(is_typed, arguments.values()))
    prepared = {
        "name": method.name,
        "version": version,
        "arguments": arguments,
        "level": method.level if isinstance(method, Query) else None,
        "feature_level": max(method.feature_level, TYPED_LEVEL if has_typed else 0),
        "fields": fields_in_code(type(machine)) if has_typed else {},
    }
    calls = machine._trioraft
    becomes_strict = calls.lacks_strictness and calls.replica.is_new
    if keeps_changes(machine, body) and not (calls.state.is_strict or becomes_strict):
        prepared["advice"] = changes_stay(machine)
    return encode_result(prepared, PREPARE)


def _convert(body: Body, args: Any, kwargs: Any, level: int) -> dict[str, Any]:
    bound = signature_of(body.function).bind(None, *args, **kwargs)
    for name in bound.arguments.keys() & body.names:
        converter, plain = body.annotations.converter(name, level), bound.arguments[name]
        path = f"{body.name}(): {name}"
        if has_field_aliases(converter):
            bound.arguments[name] = conform(plain, converter, path)
        else:
            bound.arguments[name] = converter.from_plain(plain, path)
    return body.pack(bound.args[1:], bound.kwargs)
