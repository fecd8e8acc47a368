"""`step`, which describes one call in a transaction.

A plain method of a built-in type, such as `Map.get`, is a step if `as_step` says which command or
query it stands for.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, ParamSpec, TypeVar, cast, overload

from .._errors import ConfigError, repr_of
from ._methods import Method
from ._replicated import Replicated
from .exchange import check_takes_part

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
F = TypeVar("F", bound=Callable[..., Any])

_EXAMPLE: Final = "as in step(account.deposit, 5)"


class Step(Generic[R_co]):
    """A call for `Cluster.atomically`, made by `step`. It can be used repeatedly."""

    __slots__ = ("_aborts", "_args", "_finish", "_kwargs", "_machine", "_method", "_name")

    def __init__(
        self,
        machine: Replicated,
        method: Method[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        finish: Callable[[Any], R_co],
    ) -> None:
        self._machine, self._method, self._args, self._kwargs = machine, method, args, kwargs
        self._finish = finish
        """Converts the method's result at the caller."""
        self._name = method.body.name
        self._aborts = False

    def __repr__(self) -> str:
        return f"<step {self._name}(){' or abort' if self._aborts else ''}>"

    def or_abort(self: Step[R | None]) -> Step[R]:
        """Return this step of `Map.put_if`, `Map.write_if`, `Map.replace`, `Map.touch` or
        `Map.delete` in a form that aborts the transaction with `ConditionFailedError` where it
        would have returned None or False::

            claim = step(addresses.put_if, address, name, 0).or_abort()
            await cluster.atomically(claim, step(users.put, name, address))

        The map's group needs feature level 5. Below it, `atomically` raises `VersionError`.

        Raises:
            TypeError: the step is of another method, or of a subclass's override of one of these.
        """
        if self._aborts:
            return cast("Step[R]", self)
        # By body, because an override may have other rules, which must not be bypassed.
        method = getattr(type(self._machine), "_trioraft_aborting", {}).get(self._method.body)
        if method is None:
            raise TypeError(
                f"or_abort() is for the conditional writes of Map itself, not for {self._name}():"
                " to abort a transaction from another command, raise an exception in it"
            )
        made: Step[Any] = Step(self._machine, method, self._args, self._kwargs, self._finish)
        made._name, made._aborts = self._name, True
        return made

    def _then(self, convert: Callable[[R_co], R]) -> Step[R]:
        """Return the same call with a converted result."""

        def finish(result: Any) -> R:
            return convert(self._finish(result))

        return Step(self._machine, self._method, self._args, self._kwargs, finish)


@overload
def step(
    method: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
) -> Step[R]: ...


@overload
def step(method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Step[R]: ...


def step(method: Any, /, *args: Any, **kwargs: Any) -> Step[Any]:
    """Describe a call for `Cluster.atomically`, without making it: ``step(ada.withdraw, 5)``.

    Args:
        method: a command or query of an opened object. It may also be `get`, `find`, `get_many`,
            `find_many`, `scan`, `remaining_ttl`, `put_many` or `write_if` of a `Map`, or a call for
            one key of a `ShardedMap`.

    Raises:
        TypeError: `method` is anything else, or the arguments do not match its signature.
        ConfigError: the command is for operators, the object is a database, or an argument of a
            built-in type is invalid.
        WireError: a value does not fit the type of a ``Map[T]`` or a ``Queue[T]``.
    """
    if inspect.iscoroutine(method):
        method.close()  # prevents a second message, that it was never awaited
        raise TypeError(f"pass the method and its arguments without calling it, {_EXAMPLE}")
    if isinstance(method, Method):
        raise TypeError(f"take {method.body.name} from an object, not from its class, {_EXAMPLE}")
    if inspect.ismethod(method) and hasattr(type(method.__self__), "_trioraft_target_of"):
        proxy: Any = method.__self__  # for asyncio or blocking code
        method = proxy._trioraft_target_of(method)
    if not inspect.ismethod(method):
        raise TypeError(f"a step needs a command or query, {_EXAMPLE}, not {repr_of(method)}")
    owner: Any = method.__self__
    name = method.__qualname__
    if isinstance(owner, Replicated):
        check_takes_part(owner)
    if (found := getattr(method, "_trioraft_method", None)) is not None:
        if found.is_operation:
            raise ConfigError(f"{name}() is for operators, and cannot be a step: call it directly")
        found.body.check(args, kwargs)
        args, kwargs, finish = found.convert(owner, args, kwargs)
        return Step(owner, found, args, kwargs, finish)
    if (build := getattr(method, "_trioraft_step", None)) is None:
        raise TypeError(
            f"{name}() is not a command or query, so it cannot be a step: call it before or after"
            " the transaction"
        )
    try:
        inspect.signature(build).bind(owner, *args, **kwargs)
    except TypeError as error:
        raise TypeError(f"{name}(): {error}") from None
    made: Step[Any] = build(owner, *args, **kwargs)
    made._name = name
    return made


def as_step(build: Callable[..., Step[Any]]) -> Callable[[F], F]:
    """Let a plain method of a built-in type be a step. `build` takes the method's arguments."""

    def mark(function: F) -> F:
        vars(function)["_trioraft_step"] = build
        return function

    return mark
