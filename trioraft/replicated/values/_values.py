"""Serializable values, and their packed form.

**Serializable values** are None, bool, 64-bit int, float, str, bytes, and lists, tuples and dicts
of those, with scalar keys. An attribute may also be a `SortedDict`. `_typed` handles all others.

`pack` makes a CBOR-encodable copy that shares nothing mutable with the original, and `unpack`
reverses it. CBOR has no tuples, so a list becomes ``[0, items...]`` and a tuple ``[1, items...]``.
Types are preserved exactly. Otherwise a restored replica would diverge.

A `SortedDict` stores its keys in copy-on-write *leaves* of a few hundred keys, so copying a million
keys costs as much as a dict of a thousand.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, MutableMapping
from itertools import chain
from typing import Any, Final, Generic, Self, TypeVar, overload

from ..._errors import UnsupportedTypeError, WireError, full_name
from ._limits import DEPTH_MAX

K = TypeVar("K", bound=str | int)
V = TypeVar("V")
T = TypeVar("T")

LEAF_MAX: Final = 512
"""A leaf with more keys is split. Larger leaves make copies faster, and later writes slower."""


class _Leaf(Generic[K, V]):
    """A run of consecutive keys, and their values."""

    __slots__ = ("constant_for", "keys", "values")

    def __init__(self, keys: list[K], values: list[V]) -> None:
        self.keys, self.values = keys, values
        self.constant_for: tuple[object, ...] = ()
        """The rules by which the values are known to need no copy. Only a shared leaf has any."""


class StateDict(dict[Any, Any]):  # noqa: PLW1641  # a dict has no hash
    """What a strict command gets for a top-level dict, once the command has returned it or passed
    it to the library. Its methods read that dict. Its own storage is only for C code: see
    `replicated._journaled`.
    """

    __slots__ = ("_changes", "_history", "_items")

    def __init__(self, items: dict[Any, Any]) -> None:
        self._items = items
        self._changes: Any = None
        self._history: list[Any] | None = None
        """The keys at some moment, and then each key that was removed or added. It restores their
        order after an undone delete. Only a delete starts it.
        """

    def __getitem__(self, key: Any) -> Any:
        return self._items[key]

    def __contains__(self, key: Any) -> bool:
        return key in self._items

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._items)

    def __eq__(self, other: object) -> bool:
        return self._items == other

    def __ne__(self, other: object) -> bool:
        return self._items != other

    def __repr__(self) -> str:
        return repr(self._items)

    def get(self, key: Any, default: Any = None, /) -> Any:
        return self[key] if key in self._items else default

    def keys(self) -> Any:
        return self._items.keys()

    def values(self) -> Any:
        return self._items.values()

    def items(self) -> Any:
        return self._items.items()

    def copy(self) -> Any:
        return self._items.copy()


class SortedDict(MutableMapping[K, V]):
    """A dict sorted by key, with all keys strings or all keys integers. Use it for large attributes
    of a replicated object: it is copy-on-write, so a snapshot copies it almost instantly. Outside a
    strict group, that holds only for immutable values: a snapshot or a trial copies the others.
    """

    __slots__ = ("_bounds", "_bytes", "_changes", "_leaves", "_length", "_own")

    def __init__(self, items: Iterable[tuple[K, V]] = ()) -> None:
        """
        Args:
            items: pairs sorted by key, without duplicate keys.
        """
        keys, values = list[K](), list[V]()
        for key, value in items:
            keys.append(key)
            values.append(value)
        half = LEAF_MAX // 2
        self._leaves = [
            _Leaf(keys[first : first + half], values[first : first + half])
            for first in range(0, max(1, len(keys)), half)
        ]
        """Never empty. A leaf may be empty only if it is the only one."""
        self._bounds = keys[half::half]
        """Leaf `n` holds the keys in ``[_bounds[n - 1], _bounds[n])``."""
        self._length = len(keys)
        self._own = set(self._leaves)
        """The leaves that are not shared with a copy."""
        self._bytes: int | None = None
        """The `logical_size` of all keys and values. Maintained once it has been requested."""
        self._changes: Any = None
        """For the undo journal of a strict object."""

    def copy(self) -> Self:
        """Return an independent copy. Values are shared."""
        twin = type(self)()
        twin._leaves, twin._bounds = self._leaves.copy(), self._bounds.copy()
        twin._length, twin._bytes = self._length, self._bytes
        self._own, twin._own = set(), set()
        return twin

    def items_from(self, key: K | None = None) -> Iterator[tuple[K, V]]:
        """Yield the items in order, starting at `key` if given. Do not modify the dict during the
        iteration.
        """
        first = 0 if key is None else bisect_right(self._bounds, key)
        for number in range(first, len(self._leaves)):
            leaf = self._leaves[number]
            start = 0 if key is None else bisect_left(leaf.keys, key)
            yield from zip(leaf.keys[start:], leaf.values[start:], strict=True)

    def first(self) -> tuple[K, V] | None:
        """Return the item with the smallest key, or None if the dict is empty."""
        leaf = self._leaves[0]
        return (leaf.keys[0], leaf.values[0]) if leaf.keys else None

    # NB: the methods below run several times per call of a built-in type, so they search inline.
    # The inherited `get`, `in` and `popitem` are several times slower. A subclass still gets those,
    # because they call its overrides.

    @overload
    def get(self, key: K, default: None = None) -> V | None: ...
    @overload
    def get(self, key: K, default: V) -> V: ...
    @overload
    def get(self, key: K, default: T) -> V | T: ...
    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of a key, or `default` if the key is not present."""
        if type(self) is not SortedDict:
            return super().get(key, default)
        leaf = self._leaves[bisect_right(self._bounds, key)]
        keys = leaf.keys
        place = bisect_left(keys, key)
        return leaf.values[place] if place < len(keys) and keys[place] == key else default

    def popitem(self) -> tuple[K, V]:
        """Remove and return the item with the smallest key.

        Raises:
            KeyError: the dict is empty.
        """
        if type(self) is not SortedDict or not self._length:
            return super().popitem()
        return self._trioraft_take(0, 0)

    def __contains__(self, key: Any) -> bool:
        if type(self) is not SortedDict:
            return super().__contains__(key)
        keys = self._leaves[bisect_right(self._bounds, key)].keys
        place = bisect_left(keys, key)
        return place < len(keys) and keys[place] == key

    def __getitem__(self, key: K) -> V:
        leaf = self._leaves[bisect_right(self._bounds, key)]
        keys = leaf.keys
        place = bisect_left(keys, key)
        if place == len(keys) or keys[place] != key:
            raise KeyError(key)
        return leaf.values[place]

    def __setitem__(self, key: K, value: V) -> None:
        number = bisect_right(self._bounds, key)
        leaf = self._leaves[number]
        if leaf not in self._own:
            leaf = self._change(number)
        place = bisect_left(leaf.keys, key)
        if place < len(leaf.keys) and leaf.keys[place] == key:
            if self._bytes is not None:
                self._bytes += logical_size(value) - logical_size(leaf.values[place])
            leaf.values[place] = value
            return
        if self._bytes is not None:
            self._bytes += logical_size(key) + logical_size(value)
        leaf.keys.insert(place, key)
        leaf.values.insert(place, value)
        self._length += 1
        if len(leaf.keys) > LEAF_MAX:
            half = LEAF_MAX // 2
            upper = _Leaf(leaf.keys[half:], leaf.values[half:])
            del leaf.keys[half:], leaf.values[half:]
            self._leaves.insert(number + 1, upper)
            self._bounds.insert(number, upper.keys[0])
            self._own.add(upper)

    def __delitem__(self, key: K) -> None:
        number = bisect_right(self._bounds, key)
        keys = self._leaves[number].keys
        place = bisect_left(keys, key)
        if place == len(keys) or keys[place] != key:
            raise KeyError(key)
        self._trioraft_take(number, place)

    def __iter__(self) -> Iterator[K]:
        for leaf in self._leaves:
            yield from leaf.keys

    def __len__(self) -> int:
        return self._length

    def _copy_with(self, copy_values: Callable[[list[V]], list[V]], rules: object) -> Self:
        """Return a copy whose values are copied too, leaf by leaf.

        Args:
            copy_values: returns its argument itself if no value has a mutable part.
            rules: equal for functions that accept the same values. Otherwise an earlier snapshot
                could keep this replica's trial from rejecting one.
        """
        twin = self.copy()
        for number, leaf in enumerate(twin._leaves):
            if rules in leaf.constant_for:
                continue
            if (values := copy_values(leaf.values)) is leaf.values:
                leaf.constant_for += (rules,)
            else:
                twin._leaves[number] = _Leaf(leaf.keys, values)
        return twin

    def _take_over(self, other: Self) -> None:
        """Replace the items with those of a copy, which must not be used again."""
        self._leaves, self._bounds, self._own = other._leaves, other._bounds, other._own
        self._length, self._bytes = other._length, other._bytes

    def _stored_values(self) -> Iterator[V]:
        """Yield the values. A change of the dict meanwhile may hide some, but raises nothing."""
        return chain.from_iterable(leaf.values for leaf in self._leaves)

    def _is_copy_of(self, other: Self) -> bool:
        """Whether this is a `copy` of `other`, and neither has been written to since."""
        return self._leaves == other._leaves

    def _logical_bytes(self) -> int:
        """Return the `logical_size` of all keys and values. Only the first call visits them."""
        if self._bytes is None:
            self._bytes = sum(map(logical_size, chain.from_iterable(self.items_from())))
        return self._bytes

    def _growth(self, key: K, value: V) -> int:
        """Return by how many logical bytes ``self[key] = value`` would grow this dict."""
        try:
            return logical_size(value) - logical_size(self[key])
        except KeyError:
            return logical_size(key) + logical_size(value)

    def _trioraft_take(self, number: int, place: int) -> tuple[K, V]:
        """Remove and return the item at a position in a leaf."""
        leaf = self._leaves[number]
        if leaf not in self._own:
            leaf = self._change(number)
        if self._bytes is not None:
            self._bytes -= logical_size(leaf.keys[place]) + logical_size(leaf.values[place])
        item = leaf.keys.pop(place), leaf.values.pop(place)
        self._length -= 1
        if not leaf.keys and self._bounds:
            del self._leaves[number], self._bounds[max(0, number - 1)]
            self._own.discard(leaf)
        return item

    def _change(self, number: int) -> _Leaf[K, V]:
        """Replace a shared leaf with a copy for writing, and return that."""
        shared = self._leaves[number]
        leaf = self._leaves[number] = _Leaf(shared.keys.copy(), shared.values.copy())
        self._own.add(leaf)
        return leaf


# --- serializable values --------------------------------------------------------------------------

# The tag in the first element of a packed list.
LIST: Final = 0
TUPLE: Final = 1
SORTED: Final = 2
"""Tags the alternating keys and values of a `SortedDict`."""
_INT_MIN: Final = -(2**64)
_INT_MAX: Final = 2**64 - 1
_SCALARS: Final = frozenset({type(None), bool, float, str, bytes})
UNCHANGING: Final = _SCALARS | {int}
_PLAIN: Final = "None, bool, int of 64 bits, float, str, bytes, or a list, tuple or dict of them"
_SHORT: Final = 16
"""Up to this many items, a loop checks a container faster than a scan of its types."""

# NB: the functions below handle scalar items inline, because a call per item costs more than the
# work on it.


def pack(value: Any, where: str, depth_max: int = DEPTH_MAX, depth: int = 0) -> Any:
    """Return a CBOR-encodable copy of a value.

    Args:
        depth: the number of containers around `value`, which count toward `depth_max`.

    Raises:
        WireError: the value is not serializable. The message starts with `where`.
    """
    kind = type(value)
    if kind in _SCALARS or (kind is int and _INT_MIN <= value <= _INT_MAX):
        return value
    if depth == depth_max:
        raise WireError(f"{where}: nested more than {depth_max} deep")
    depth += 1
    if kind is list or kind is tuple:
        packed = [TUPLE if kind is tuple else LIST]
        if len(value) > _SHORT and _are_scalars(value):
            return [*packed, *value]
        for item in value:
            kind = type(item)
            if kind in _SCALARS or (kind is int and _INT_MIN <= item <= _INT_MAX):
                packed.append(item)
            else:
                packed.append(pack(item, where, depth_max, depth))
        return packed
    if kind is dict or kind is StateDict:
        check_keys(value, where)
        if _are_scalars(value.values()):
            return value.copy()
        return {
            key: item if type(item) in _SCALARS else pack(item, where, depth_max, depth)
            for key, item in value.items()
        }
    if kind is SortedDict:
        parts = chain.from_iterable(value.items_from())
        return [SORTED, *[pack(part, where, depth_max, depth) for part in parts]]
    # No annotation makes a large int fit.
    error = WireError if kind is int else UnsupportedTypeError
    raise error(f"{where}: must be {_PLAIN}, not {_describe(value)}")


def with_advice(error: WireError, advice: str) -> WireError:
    """Add advice to an error of `pack`, if an annotation may resolve it."""
    text = str(error)
    is_of_type = isinstance(error, UnsupportedTypeError)
    return WireError(f"{text}. For other types, {advice}" if is_of_type else text)


def check_depth(packed: Any, where: str, depth: int = 0) -> None:
    """Apply the depth limit of `pack` to an argument that another process has packed.

    Raises:
        WireError: it is nested too deeply. The message starts with `where`.
    """
    if type(packed) is list or type(packed) is dict:
        if depth == DEPTH_MAX:
            raise WireError(f"{where}: nested more than {DEPTH_MAX} deep")
        for item in packed.values() if type(packed) is dict else packed:
            if type(item) not in UNCHANGING:
                check_depth(item, where, depth + 1)


_HEAD_BYTES: Final = 9
"""The maximum size of a CBOR item header."""
_FIXED_SIZE: Final = UNCHANGING - {str, bytes}


def logical_size(value: Any) -> int:
    """Return the size of a value as quotas count it. Its packed encoding is never larger.

    Whether a command exceeds a quota depends on this, so a change needs a new feature level.
    """
    kind = type(value)
    if kind is str:
        return _HEAD_BYTES + len(value if value.isascii() else value.encode(errors="replace"))
    if kind is bytes:
        return _HEAD_BYTES + len(value)
    if kind is tuple or kind is list:
        size = _HEAD_BYTES
        for item in value:
            size += _HEAD_BYTES if type(item) in _FIXED_SIZE else logical_size(item)
        return size
    if kind is dict:
        return _HEAD_BYTES + sum(map(logical_size, value)) + sum(map(logical_size, value.values()))
    if kind is SortedDict:
        return _HEAD_BYTES + sum(map(logical_size, chain.from_iterable(value.items_from())))
    return _HEAD_BYTES


def weigh(value: Any, is_deep: bool = False) -> int:
    """Estimate the size of a value in bytes. NB: the state of `Map` depends on the result, so it
    must be equal on all nodes.

    Args:
        is_deep: include the contents of a `SortedDict`.
    """
    kind = type(value)
    if kind is str or kind is bytes:
        return len(value) + 3
    if kind is dict or (is_deep and kind is SortedDict):
        value = chain(value, value.values())
    elif kind is not list and kind is not tuple:
        return 9
    size = 3
    for item in value:
        kind = type(item)
        if kind is str or kind is bytes:
            size += len(item) + 3
        else:
            size += 9 if kind in UNCHANGING else weigh(item, is_deep)
    return size


def is_scalar(value: Any) -> bool:
    """Whether a value is serializable and not a container."""
    kind = type(value)
    return kind in _SCALARS or (kind is int and _INT_MIN <= value <= _INT_MAX)


def check_keys(value: dict[Any, Any], where: str) -> None:
    """Check the keys of a dict.

    Raises:
        WireError: a key is not a serializable scalar.
    """
    if not _are_scalars(value):
        raise UnsupportedTypeError(
            f"{where}: a key of a dict must be {_PLAIN.partition(', or')[0]}"
        )


def unpack(packed: Any) -> Any:
    """Reverse `pack`.

    Raises:
        WireError: the input is malformed.
    """
    kind = type(packed)
    if kind is dict:
        if UNCHANGING.issuperset(map(type, packed.values())):
            return packed.copy()
        return {key: unpack(item) for key, item in packed.items()}
    if kind is not list:
        return packed
    if not packed or packed[0] not in (LIST, TUPLE, SORTED):
        raise WireError("a list without its kind")
    items = packed[1:]
    for place, item in enumerate(items):
        if type(item) not in UNCHANGING:
            items[place] = unpack(item)
    if packed[0] == SORTED:
        return SortedDict(zip(items[::2], items[1::2], strict=True))
    return tuple(items) if packed[0] == TUPLE else items


def _are_scalars(values: Collection[Any]) -> bool:
    if len(values) > _SHORT:
        kinds = set(map(type, values))
        if int not in kinds or not kinds <= UNCHANGING:
            return kinds <= _SCALARS
    for value in values:
        kind = type(value)
        if kind not in _SCALARS and not (kind is int and _INT_MIN <= value <= _INT_MAX):
            return False
    return True


def _describe(value: Any) -> str:
    kind = type(value)
    if kind is int:
        return "an int of more than 64 bits"
    if kind in {set, frozenset}:
        return (
            f"a {kind.__name__} (its order differs between replicas: use a dict whose values are"
            " None)"
        )
    return full_name(kind)
