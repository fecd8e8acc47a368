"""The undo journal of a strict group, for failed commands, trials and snapshot views.

A command never changes a stored value in place. When it first uses an attribute, it gets a copy. A
top-level `dict` or `SortedDict` does the same for each of its values (`_journaled`). So:

- To undo a command, the journal puts the originals back.
- A shallow copy of the state is a point-in-time view.
- When a body returns, what it has touched is *settled*: checked, and copied once more. So a
  snapshot can hold it, no value is in the state twice, and nothing outside the state refers to it.

Uses of attributes are seen by a ``__getattribute__`` that is added to the class when its first
group becomes strict, so that other classes pay nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

from .._errors import WireError
from ..group import Postponed, is_large
from ..wire import encode_value
from ._journaled import TEXT_WANTED, Changes, check_unmasked, has_constant_keys
from ._state import pack_attributes, read_attributes, write_attributes
from .values import (
    IMMUTABLE,
    STORED_DEPTH_MAX,
    UNDECIDED,
    Copier,
    SortedDict,
    StateDict,
    attribute_converter,
    attribute_copier,
    is_known_to_fit,
    pack,
    separate,
)

if TYPE_CHECKING:
    from ._body import Body
    from ._calls import Calls
    from ._replicated import Replicated

_NOT_COPIED: Final = IMMUTABLE | {MethodType}
_NOTHING: Final[dict[str, Any]] = {}

_WEIGH_SECONDS: Final = 0.002
"""What a slower body has touched is weighed. Settling takes up to 30 times as long as building."""


class UndoError(BaseException):
    """A command could not be undone, for example because the ``__hash__`` of a key raised. It is
    not an `Exception`, so it never becomes a result, and the replica stops.
    """


class Journal:
    """Records what commands do to one object, from `begin` to `end`."""

    __slots__ = (
        *("_before", "_changes", "_fronts", "_machine", "_open", "_owner", "_stored"),
        *("_thread", "on_keep"),
    )

    def __init__(self, machine: Replicated) -> None:
        _intercept(type(machine))
        self._machine, self._owner = machine, type(machine).__name__
        self._before: dict[str, Any] | None = None
        """The attributes at `begin`."""
        self._stored = _NOTHING
        """The attributes that the running body has not used yet."""
        self._changes: dict[int, Changes] = {}
        """By the `id` of the container."""
        self._fronts: dict[int, StateDict] = {}
        """By the `id` of a top-level dict. They are kept, because a new one costs its size."""
        self._open: list[Changes] = []
        self._thread = 0
        """The thread of the running body, or 0."""
        self.on_keep: list[Callable[[], None]] = []
        """Effects of the running command outside the state, which wait until it has succeeded."""

    @property
    def is_recording(self) -> bool:
        """Whether the caller is a body that may be undone."""
        return self._thread == threading.get_ident()

    def begin(self) -> None:
        """Start a trial. The bodies until `end` are kept or undone together."""
        self._before = read_attributes(self._machine)

    def run(self, body: Body, arguments: dict[str, Any]) -> Any:
        """Run the body of a command. Outside a trial, undo it if it raises.

        Raises:
            WireError: the body has left a value in the state that cannot be there.
            Postponed: settling would be a long walk. The command is undone, and must start over.
            BaseException: whatever the body raises.
        """
        machine = self._machine
        calls, is_trial, is_kept = machine._trioraft, self._before is not None, False
        exchange, self._stored = calls.state.exchange, read_attributes(machine)
        if not is_trial:
            self._before = self._stored.copy()
        self._thread = threading.get_ident()
        TEXT_WANTED.discard(self._thread)
        try:
            begun = perf_counter()
            result = body.run(machine, arguments)
            if perf_counter() - begun > _WEIGH_SECONDS and not is_trial and self._is_long(body):
                raise Postponed
            self.settle()
            is_kept = True
        finally:
            self._stop()
            if not is_trial:
                self.end(is_kept=is_kept)
                calls.replica.end_draft(exchange, is_kept=is_kept)
        return result

    def _is_long(self, body: Body) -> bool:
        """Whether the running command should start over in a worker thread. An entry of the
        exchange cannot, because it has changed more than the attributes.
        """
        machine, calls = self._machine, self._machine._trioraft
        if not (calls.replica.may_postpone and machine._trioraft_is_strict) or body.is_built_in:
            return False
        if calls.state.exchange is not None and calls.state.exchange.applying:
            return False
        return is_large([self._touched()])

    def _touched(self) -> list[Any]:
        """Return the values that the running body may have changed."""
        thread, self._thread = self._thread, 0  # or reading the attributes would use them all
        attributes, self._thread = read_attributes(self._machine), thread
        touched = [
            value
            for name, value in attributes.items()
            if self._stored.get(name) is not value and id(value) not in self._changes
        ]
        with self.paused():
            for each in self._open:
                # NB: only some replicas get here, so nothing may raise. A mutable key may not be
                # found again, and `settle` copies its whole dict anyway.
                is_whole = each.backup is not None
                touched += [each.items] if is_whole else map(each.items.get, each.fresh)
        return touched

    def use(self, name: str, value: Any) -> Any:
        """Return what the caller gets for an attribute whose stored value is `value`."""
        stored = self._stored
        if name == "__dict__" and self.is_recording:  # it gives access to all attributes
            for each in [*stored]:
                if each in value and type(value[each]) not in IMMUTABLE:
                    self.use(each, value[each])
        if stored.get(name) is not value or not self.is_recording:
            return value
        where = attribute_copier(type(self._machine), name).where
        if type(value) is dict:
            if (front := self._fronts.get(id(value))) is None and has_constant_keys(value):
                front = self._fronts[id(value)] = StateDict(value)
            value = value if front is None else front
        if type(value) is StateDict or type(value) is SortedDict:
            changes = self._changes.get(id(value)) or Changes(value)
            self._changes[id(value)], changes.name, changes.where = changes, name, where
            self._open.append(changes)
            changes.open()
        else:
            value = separate(value, where)
        self._put(name, value)
        del stored[name]
        return value

    def _put(self, name: str, value: Any) -> None:
        """Set an attribute without the class's `__setattr__` or properties."""
        attributes = object.__getattribute__(self._machine, "__dict__")
        if name in attributes:
            attributes[name] = value
        else:
            object.__setattr__(self._machine, name, value)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let the library read the containers that the running body has opened."""
        for changes in self._open:
            changes.close()
        try:
            yield
        finally:
            for changes in self._open:
                changes.open()

    def _stop(self) -> None:
        self._stored, self._thread = _NOTHING, 0
        while self._open:
            self._open.pop().close()

    def settle(self) -> None:
        """Stop recording, and check and copy what the running body has touched.

        Raises:
            WireError: see `run`.
        """
        if not self._thread:
            return
        if self._thread in TEXT_WANTED:
            check_unmasked(self._touched())
        unused = self._stored
        self._stop()
        copier, kind = Copier(is_exact=True, rejects_aliases=True), type(self._machine)
        unchecked = {}
        for name, value in read_attributes(self._machine).items():
            if unused.get(name) is value or value is None:
                continue
            changes, attribute = self._changes.get(id(value)), attribute_copier(kind, name)
            if changes is not None and changes.backup is None:
                copier.visit(value, attribute.where)
                if items := changes.settle(attribute, copier):
                    unchecked[name] = items
                self._put(name, changes.items)
                if name != changes.name and _annotations_differ(kind, name, changes.name):
                    unchecked[name] = changes.items
            else:
                if (twin := attribute.copy(value, copier)) is UNDECIDED:
                    twin = unchecked[name] = copier.copy(value, attribute.where)
                self._put(name, twin)
        for name, value in unchecked.items():
            check_storable(kind, name, value)

    def end(self, *, is_kept: bool) -> None:
        """Keep or undo all changes to attributes since `begin`. Without any, do nothing."""
        self._stop()
        before, self._before = self._before, None
        try:
            for changes in self._changes.values():
                if is_kept:
                    changes.keep()
                else:
                    changes.undo()
            if before is not None and not is_kept:
                write_attributes(self._machine, before)
        except Exception as error:
            raise UndoError(f"a command of {self._owner} cannot be undone: {error!r}") from error
        self._changes.clear()
        self.drop_unused()
        if self.on_keep:
            effects, self.on_keep = self.on_keep, []
            for effect in effects if is_kept else ():
                effect()

    def drop_unused(self) -> None:
        """Let go of the dicts that are no longer attributes."""
        if not self._fronts:
            return
        # NB: this runs after each command, and `__dict__` alone usually accounts for all of them.
        attributes = object.__getattribute__(self._machine, "__dict__")
        if others := self._fronts.keys() - map(id, attributes.values()):
            for key in others.difference(map(id, read_attributes(self._machine).values())):
                del self._fronts[key]


def _annotations_differ(kind: type, name: str, other: str) -> bool:
    return attribute_converter(kind, name) is not attribute_converter(kind, other)


def check_storable(kind: type, name: str, value: Any) -> None:
    """Raise `WireError` unless a snapshot can hold an attribute's value, or these of its items."""
    try:
        packed = pack(value, name, STORED_DEPTH_MAX)
    except WireError:
        packed = None
    if packed is None:  # outside `except`, for a clean traceback
        if is_known_to_fit(value, attribute_converter(kind, name)):
            return
        packed = pack_attributes({name: value}, kind)[name]
    try:
        encode_value(packed)
    except WireError as error:
        raise WireError(f"attribute {name!r} of {kind.__name__}: {error}") from None


def view_of(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return a point-in-time view of the attributes of a strict object."""
    return {
        name: value.copy() if type(value) in (dict, SortedDict) else value
        for name, value in attributes.items()
    }


def _intercept(kind: type[Replicated]) -> None:
    """Let the journal of each strict object of a class see the uses of its attributes."""
    inner = kind.__getattribute__
    if hasattr(inner, "_trioraft_intercepts"):
        return

    def get_attribute(machine: Replicated, name: str) -> Any:
        value = inner(machine, name)
        if name == "_trioraft" or type(value) in _NOT_COPIED:
            return value
        try:
            calls: Calls = inner(machine, "_trioraft")
        except AttributeError:  # a `__setattr__` runs during `__new__`
            return value
        journal = calls.replica.journal
        return value if journal is None or not journal._thread else journal.use(name, value)

    vars(get_attribute)["_trioraft_intercepts"] = True
    type.__setattr__(kind, "__getattribute__", get_attribute)
