"""Names the fix when state is used outside a command or query, as after a forgotten `@command`.

What is an error anyway gets a better message. What runs without one, and so may be intended, gets a
`RuntimeWarning`. Attribute access on replicas is not intercepted, because that would slow down
every command.
"""

from __future__ import annotations

import abc
import dis
import functools
import inspect
import sys
import time
import warnings
from collections.abc import Callable, Collection
from types import FrameType, FunctionType
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from .._errors import WireError
from ..group import is_large
from ._migrations import is_migration
from ._state import pack_attributes, per_class, read_attributes
from ._unknown import assigned_by_methods
from .values import SortedDict, annotated_attributes, freeze_attributes

if TYPE_CHECKING:
    from ._calls import Calls
    from ._replicated import Replicated

T = TypeVar("T", bound="Replicated")

_CHECKS_MAX: Final = 8
"""How many calls of each plain method are checked for a change of the state."""

_CHECK_SECONDS_MAX: Final = 0.005
"""A method is not checked again once copying the state has taken this long."""

_CALLS_MAX: Final = 1000
"""After this many calls a plain method is unwrapped, so that a busy one costs nothing more."""

_FIX: Final = "mark it with @trioraft.command, or with @trioraft.query if it only reads"


# --- a client's object ----------------------------------------------------------------------------


class _Stub:
    """The first base of the class of a client's object."""

    __slots__ = ()

    _trioraft_kind: type[Replicated]

    def __init_subclass__(cls) -> None:
        """Keep this class from the `__init_subclass__` of the user's."""

    @property  # type: ignore[misc]  # read-only
    def __class__(self) -> type:
        return self._trioraft_kind

    def __getattr__(self, name: str) -> Any:
        kind = self._trioraft_kind
        if hasattr(kind, "__getattr__"):
            return super().__getattr__(name)  # type: ignore[misc]  # see the condition
        if name not in _state_names(kind):
            return object.__getattribute__(self, name)
        caller = sys._getframe(1).f_code.co_name
        fix = "read it in a method that is marked with @trioraft.query"
        if isinstance(getattr(kind, caller, None), FunctionType):
            fix = f"{kind.__name__}.{caller}() is a plain method, which runs in the caller: {_FIX}"
        raise AttributeError(
            f"a client's {kind.__name__} has no attribute {name!r}, because the state is on the"
            f" nodes; {fix}"
        )

    def __setattr__(self, name: str, value: Any) -> None:
        if name in _state_names(self._trioraft_kind):
            warnings.warn(
                f"assigning {name!r} of a client's {type(self).__name__} does not change the"
                " replicated state: assign it in a method that is marked with @trioraft.command",
                RuntimeWarning,
                stacklevel=2,
            )
        super().__setattr__(name, value)


@per_class
def stub_class(kind: type[T]) -> type[T]:
    """Return the class for a client's object: a subclass that passes for `kind`."""
    if _Stub in kind.__mro__:  # the `type` of another client object
        return kind
    if type(kind) not in (type, abc.ABCMeta):
        return kind  # the user's metaclass may register, count or reject subclasses
    namespace = {name: getattr(kind, name) for name in ("__module__", "__qualname__", "__doc__")}
    namespace |= {"__slots__": (), "_trioraft_kind": kind}
    metaclass: Any = type(kind)
    return cast("type[T]", metaclass(kind.__name__, (_Stub, kind), namespace))


@per_class
def _state_names(kind: type[Replicated]) -> frozenset[str]:
    names = {name for name in annotated_attributes(kind) if not hasattr(kind, name)}
    names |= assigned_by_methods(kind)
    return frozenset(name for name in names if not name.startswith("_trioraft"))


# --- a member's object ----------------------------------------------------------------------------


def watch_plain_methods(kind: type[Replicated], hooks: Collection[str]) -> None:
    """Wrap the public methods of a user's class that are neither commands nor queries."""
    if kind.__module__.startswith("trioraft."):
        return
    for name, value in list(vars(kind).items()):
        is_plain = (
            type(value) is FunctionType
            and not name.startswith("_")
            and name not in hooks
            and not is_migration(value)
            and not hasattr(value, "__wrapped__")
            and not value.__code__.co_flags & _SUSPENDS
        )
        if is_plain:
            type.__setattr__(kind, name, _watched(kind, name, value))


_SUSPENDS: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def _watched(kind: type, attribute: str, function: Callable[..., Any]) -> Callable[..., Any]:
    count = 0

    @functools.wraps(function)
    def method(*args: Any, **kwargs: Any) -> Any:
        nonlocal count
        count += 1
        if count >= _CALLS_MAX and vars(kind).get(attribute) is method:
            type.__setattr__(kind, attribute, function)
        calls: Calls | None = getattr(args[0], "_trioraft", None) if args else None
        if calls is None or calls.replica._running is not None or calls.group is None:
            return function(*args, **kwargs)
        machine, name = args[0], function.__qualname__
        before = _copy_state(machine, name)
        result = function(*args, **kwargs)
        has_changed = before is not None and _has_changed(machine, before)
        if not inspect.isawaitable(result) and _is_awaiting(sys._getframe(1)):
            harm = ". It has changed the state of this replica only" if has_changed else ""
            raise TypeError(f"{name}() is a plain method, so it cannot be awaited: {_FIX}{harm}")
        if has_changed:
            warnings.warn(
                f"{name}() has changed the state of this replica only, because it is a plain"
                " method: mark it with @trioraft.command",
                RuntimeWarning,
                stacklevel=2,
            )
        return result

    return method


def _is_awaiting(frame: FrameType) -> bool:
    """Whether a frame is about to await the result of the call that it is making."""
    if not frame.f_code.co_flags & _SUSPENDS:
        return False
    following = frame.f_code.co_code[frame.f_lasti + 2 :: 2][:16]
    steps = (dis.opname[code] for code in following)
    return next((step for step in steps if step != "CACHE"), None) == "GET_AWAITABLE"


def _copy_state(machine: Replicated, method: str) -> dict[str, Any] | None:
    """Return a copy of the state, or None if this call is not checked."""
    checks = machine._trioraft.replica.plain_calls
    # NB: with `blocking = True`, commands change the state in another thread meanwhile.
    if checks[method] >= _CHECKS_MAX or machine.blocking or isinstance(machine, _Stub):
        return None
    if machine._trioraft.replica.loop is not None or is_large(read_attributes(machine).values()):
        checks[method] += 1  # copying it would block the event loop
        return None
    began = time.thread_time()
    try:
        saves = machine._trioraft_saves_attributes()
        return freeze_attributes(read_attributes(machine), "") if saves else None
    except WireError:  # the background check of the state reports that
        return None
    finally:
        checks[method] += _CHECKS_MAX if time.thread_time() - began > _CHECK_SECONDS_MAX else 1


def _has_changed(machine: Replicated, before: dict[str, Any]) -> bool:
    after = read_attributes(machine)
    if before.keys() != after.keys():
        return True
    for name, old in before.items():
        if type(old) is SortedDict and type(after[name]) is SortedDict:
            if not old._is_copy_of(after[name]):
                return True
        elif [old] != [after[name]]:  # a copy may be unequal only because it lacks `__eq__`
            try:
                packed = [pack_attributes({name: one}, type(machine)) for one in (old, after[name])]
            except WireError:
                return True
            if packed[0] != packed[1]:
                return True
    return False
