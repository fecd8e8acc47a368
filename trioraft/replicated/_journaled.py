"""The classes that a top-level `dict` or `SortedDict` has while a strict command uses it.

The command gets a copy of each mutable value that it reads, and the original goes into `Changes`.
Originals are never mutated, so a shallow copy of the container is a point-in-time view.

The ``__class__`` of the container is switched for the time of the command, so queries pay nothing.
For a `dict`, the container is a `StateDict` in front of it. That has to be a subclass of `dict`, or
`json.dumps` would reject it. Most C code calls its methods, because `__iter__` is overridden, but
some reads its storage, as `msgspec.convert` does. So that storage is a *mask* of the dict: the same
keys and immutable values, and `_MASKED` for each value that could be changed in place.
"""

from __future__ import annotations

import threading
from collections.abc import ItemsView, Iterator, KeysView, ValuesView
from typing import Any, ClassVar, Final, NoReturn, Self

from .values import (
    BELOW_LEVEL_6,
    IMMUTABLE,
    STORED_DEPTH_MAX,
    AttributeCopier,
    Copier,
    SortedDict,
    StateDict,
    separate,
)

_ABSENT: Final = object()

TEXT_WANTED: Final[set[int]] = set()
"""The threads whose commands have asked for the text of `_MASKED`. That alone must not fail one,
because a log record may do so on only some replicas.
"""


def _reject_use(masked: object, *_: Any) -> NoReturn:
    raise TypeError(f"cannot use a {type(masked).__name__}")


def _reject_repr(masked: object) -> str:
    """Serializers pass on a value that they do not know, and its text could end up in the state."""
    if BELOW_LEVEL_6.get():
        return object.__repr__(masked)
    TEXT_WANTED.add(threading.get_ident())
    _reject_use(masked)


def check_unmasked(values: list[Any]) -> None:
    """Reject the name of the placeholder's class, which pydantic writes if `str` fails."""
    if type(_MASKED).__name__ in repr(values):
        _reject_use(_MASKED)


# Python and libraries report the name of a class that they reject, so the name is the advice.
# Python cuts it off after 50 characters.
_MASKED: Final = type(
    "masked value: pass dict(self.x), not self.x",
    (),
    {"__slots__": (), "__bool__": _reject_use, "__eq__": _reject_use, "__repr__": _reject_repr},
)()


def _mask(value: Any) -> Any:
    return value if type(value) in IMMUTABLE else _MASKED


def _mask_all(front: StateDict) -> None:
    dict.clear(front)
    dict.update(front, zip(front._items, map(_mask, front._items.values()), strict=True))


def has_constant_keys(keys: Any) -> bool:
    """Whether no key can be changed in place."""
    return all(type(key) in IMMUTABLE or separate(key, "a key") is key for key in keys)


class Changes:
    """What a command, or the steps of a trial, have done to one container."""

    __slots__ = (
        *("backup", "container", "fresh", "has_deleted", "items", "kind", "mark", "name", "old"),
        *("original", "resizes", "thread", "where"),
    )

    def __init__(self, container: Any) -> None:
        self.container, self.kind = container, type(container)
        self.items = container._items if self.kind is StateDict else container
        """The attribute's value between commands."""
        self.name = self.where = ""
        """The attribute through which it was last opened, and its description for errors."""
        self.thread = 0
        self.old: dict[Any, Any] = {}
        """The original value of each key that was written, or `_ABSENT`."""
        self.fresh: dict[Any, Any] = {}
        """The keys whose values belong to the running command."""
        self.resizes = 0
        """How many keys were added or removed."""
        self.has_deleted = False
        self.backup: dict[Any, Any] | None = None
        """Of a dict: the items before the first mutable key was added, which may not be found
        again.
        """
        self.original: SortedDict[Any, Any] | None = None
        """Of a `SortedDict`: its original items, once a key is added or removed. Its new keys may
        not be comparable with the old ones.
        """
        history = getattr(container, "_history", None)
        self.mark = 0 if history is None else len(history)
        """The original length of `StateDict._history`."""

    def open(self) -> None:
        """Start to record, for a command in this thread."""
        container = self.container
        if self.kind is StateDict and dict.__len__(container) != len(self.items):
            _mask_all(container)  # it is new, or a test has changed the dict outside a command
        self.thread, container._changes = threading.get_ident(), self
        container.__class__ = JournaledDict if self.kind is StateDict else JournaledSortedDict

    def close(self) -> None:
        self.container.__class__ = self.kind
        self.container._changes = None

    def settle(self, attribute: AttributeCopier, copier: Copier) -> dict[Any, Any]:
        """Replace the values that the command had by copies, and return the items that still need
        a check. Call it after `close`.
        """
        container, items, self.fresh = self.items, self.fresh, {}
        if attribute.copy_items(container, items, copier):
            return {}
        where = attribute.where
        for key in items:
            items[key] = value = container[key]
            if type(value) not in IMMUTABLE:
                items[key] = container[key] = copier.copy(value, where, STORED_DEPTH_MAX - 1)
        return items

    def keep(self) -> None:
        history = getattr(self.container, "_history", None)
        if history is not None and len(history) > 2 * len(self.items) + 16:
            self.container._history = None

    def undo(self) -> None:
        container, items = self.container, self.items
        if self.original is not None:
            container._take_over(self.original)
            return
        if self.backup is not None:
            items.clear()
            items.update(self.backup)
        for key, value in self.old.items():
            if value is _ABSENT:
                items.pop(key, None)
            else:
                items[key] = value
        if self.kind is not StateDict:
            return
        if container._history is not None:
            del container._history[self.mark :]
        if self.has_deleted:
            self._restore_order()
        if self.has_deleted or self.backup is not None:
            _mask_all(container)
            return
        for key, value in self.old.items():
            if value is _ABSENT:
                dict.pop(container, key, None)
            else:
                dict.__setitem__(container, key, _mask(value))

    def _restore_order(self) -> None:
        """A key that was deleted is now at the end, and may be an equal of the original."""
        items, order = self.items, dict[Any, Any]()
        for key in self.container._history:
            if order.pop(key, _ABSENT) is _ABSENT:
                order[key] = None
        order.update(items)
        if len(order) != len(items):  # a test has deleted keys outside a command
            order = {key: value for key, value in order.items() if key in items}
        items.clear()
        items.update(order)
        self.container._history = None


class _Journaled:
    """The methods that both containers share."""

    __slots__ = ()

    _plain: ClassVar[Any]
    _items: Any
    """The `_plain` container that has the items."""
    _changes: Any
    """The `Changes`. None for an iterator or another thread that outlives the command."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Return an ordinary container, for code such as ``type(items)(pairs)``."""
        return cls._plain(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._plain, ([*self.items()],)

    def __getitem__(self, key: Any) -> Any:
        value, changes = self._plain.__getitem__(self._items, key), self._changes
        if type(value) in IMMUTABLE or changes is None or key in changes.fresh:
            return value
        if changes.thread != threading.get_ident():  # not the command
            return value
        twin = separate(value, changes.where)
        if twin is not value:
            changes.old.setdefault(key, value)
            changes.fresh[key] = None
            self._plain.__setitem__(self._items, key, twin)
        return twin

    def __setitem__(self, key: Any, value: Any) -> None:
        changes = self._changes
        try:
            old = self._plain.__getitem__(self._items, key)
        except KeyError:
            old = _ABSENT
        if self._plain is SortedDict:
            hash(key)  # only a dict has checked that
        if old is _ABSENT:
            self._before_adding(key)
            changes.resizes += 1
        changes.old.setdefault(key, old)
        changes.fresh[key] = None
        self._plain.__setitem__(self._items, key, value)

    def __delitem__(self, key: Any) -> None:
        changes, old = self._changes, self._plain.__getitem__(self._items, key)
        self._before_deleting(key)
        changes.old.setdefault(key, old)
        changes.fresh.pop(key, None)
        changes.resizes += 1
        self._plain.__delitem__(self._items, key)

    def _before_adding(self, key: Any) -> None:
        raise NotImplementedError

    def _before_deleting(self, key: Any) -> None:
        raise NotImplementedError

    def __iter__(self) -> Iterator[Any]:
        return self._unchanged(self._plain.__iter__(self._items))

    def _unchanged(self, keys: Iterator[Any]) -> Iterator[Any]:
        """Fail if keys are added or removed during an iteration. What it would yield depends on
        the layout of the container, which differs between replicas.
        """
        if (changes := self._changes) is None:
            yield from keys
            return
        resizes = changes.resizes
        for key in keys:
            yield key
            if changes.resizes != resizes:
                raise RuntimeError(
                    f"{changes.where} changed size during iteration: iterate over a list of its"
                    " keys"
                )

    def keys(self) -> Any:
        return _Keys(self)  # type: ignore[arg-type]  # both subclasses are mappings

    def values(self) -> Any:
        return _Values(self)  # type: ignore[arg-type]  # as above

    def items(self) -> Any:
        return _Items(self)  # type: ignore[arg-type]  # as above

    def copy(self) -> Any:
        return self._plain(self.items())


class _Keys(KeysView[Any]):
    __slots__ = ()
    _mapping: Any

    def __reversed__(self) -> Iterator[Any]:
        return iter(reversed(self._mapping))


class _Values(ValuesView[Any]):
    __slots__ = ()
    _mapping: Any

    def __reversed__(self) -> Iterator[Any]:
        return map(self._mapping.__getitem__, reversed(self._mapping))


class _Items(ItemsView[Any, Any]):
    __slots__ = ()
    _mapping: Any

    def __reversed__(self) -> Iterator[Any]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))


class JournaledDict(_Journaled, StateDict):
    __slots__ = ()

    _plain = dict

    def __setitem__(self, key: Any, value: Any) -> None:
        _Journaled.__setitem__(self, key, value)
        dict.__setitem__(self, key, _mask(value))

    def __delitem__(self, key: Any) -> None:
        _Journaled.__delitem__(self, key)
        dict.pop(self, key, None)

    def _before_adding(self, key: Any) -> None:
        changes = self._changes
        if changes.backup is None and type(key) not in IMMUTABLE and not has_constant_keys((key,)):
            changes.backup = self._items.copy()
        if self._history is not None:
            self._history.append(key)

    def _before_deleting(self, key: Any) -> None:
        changes = self._changes
        if self._history is None:
            # Nothing was deleted yet, so the keys that were added are the last ones.
            self._history, changes.mark = [*self._items], len(self) - changes.resizes
        self._history.append(key)
        changes.has_deleted = True

    def __reversed__(self) -> Iterator[Any]:
        return self._unchanged(reversed(self._items))

    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self, key: Any, default: Any = _ABSENT, /) -> Any:
        if key not in self and default is not _ABSENT:
            return default
        value = self[key]
        del self[key]
        return value

    def popitem(self) -> tuple[Any, Any]:
        if not self:
            raise KeyError("popitem(): dictionary is empty")
        key = next(reversed(self))
        return key, self.pop(key)

    def clear(self) -> None:
        for key in [*self._items]:
            del self[key]

    def update(self, *args: Any, **kwargs: Any) -> None:
        for key, value in dict(*args, **kwargs).items():
            self[key] = value

    def __ior__(self, other: Any) -> Self:
        self.update(other)
        return self

    def __or__(self, other: Any) -> Any:
        return {**self, **other} if isinstance(other, dict) else NotImplemented


class JournaledSortedDict(_Journaled, SortedDict[Any, Any]):
    __slots__ = ()

    _plain = SortedDict

    @property
    def _items(self) -> Any:
        return self

    def _before_adding(self, key: Any) -> None:
        if (changes := self._changes).original is None:
            changes.original = SortedDict.copy(self)
            changes.original.update(changes.old)

    _before_deleting = _before_adding

    def __contains__(self, key: Any) -> bool:
        try:
            SortedDict.__getitem__(self, key)
        except KeyError:
            return False
        return True

    def items_from(self, key: Any = None) -> Iterator[tuple[Any, Any]]:
        keys = (each for each, _ in SortedDict.items_from(self, key))
        return ((each, self[each]) for each in self._unchanged(keys))

    def first(self) -> tuple[Any, Any] | None:
        found = SortedDict.first(self)
        return found and (found[0], self[found[0]])
