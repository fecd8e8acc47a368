"""The attributes of a replicated object: as plain values, as the records of a snapshot, and as the
digests by which replicas are compared.

**Plain values** are None, bool, int of 64 bits, float, str, bytes, and lists, tuples and dicts of
them; keys are no containers. Arguments and results of methods are plain values, too.

- `pack` makes a copy that CBOR can carry, and that shares nothing with the original that could
  change. CBOR has no tuples, so a list travels as ``[0, items...]`` and a tuple as ``[1,
  items...]``. `unpack` restores the original value.
- Packing a large state takes long, so it may be done in a thread, after `freeze` has copied only
  what could change meanwhile.
- No value is converted to another type on the way: a restored replica whose state has other types
  would differ.
- No list or dict may be in two places of a state. A restored replica would have two of them, and a
  change of one would not show in the other.
- An attribute may be a `SortedDict`, too. It is copied at once, and the values in it never change.

**A large state** is copied for each snapshot and for each comparison of replicas, while the event
loop waits. A plain dict is copied key by key. A `SortedDict` keeps its keys in *leaves* of some
hundred keys each, and a copy shares them, so a copy of a million keys takes as long as one of a
thousand. A leaf that is shared is copied when it is changed for the first time.

**Records**: a record is ``[attribute, form, items]``. A list or tuple is split into records of its
packed items, and a dict, sorted or not, into records in which keys and values alternate; any other
value is the only item of its record. The records of one attribute follow each other. An attribute
that `__init__` has set and a command has deleted has a record without items, so that a restore does
not bring it back. A record that is too large for a snapshot is encoded, and its bytes are spread
over several records of the form ``PART``.

The file has `SortedDict` first, then the plain values (`freeze`, `pack`, `unpack`), the attributes
(`read_attributes`, `freeze_attributes`), their records (`to_records`, `from_records`) and their
digests (`digest_attributes`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, MutableMapping
from enum import IntEnum
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, Final, Generic, Self, TypeVar

from .._errors import WireError, full_name
from .._machine import StateMachine
from ..group import GilYielder
from ..wire import SNAPSHOT_RECORD_BYTES_MAX, decode_value, encode_value
from ._limits import DEPTH_MAX, STORED_DEPTH_MAX

K = TypeVar("K", bound=str | int)
V = TypeVar("V")

LEAF_MAX: Final = 512
"""A leaf with more keys is split. Larger leaves make a copy quicker, and the changes after it
slower.
"""


class _Leaf(Generic[K, V]):
    """Some keys that follow each other, and their values."""

    __slots__ = ("keys", "values")

    def __init__(self, keys: list[K], values: list[V]) -> None:
        self.keys, self.values = keys, values


class SortedDict(MutableMapping[K, V]):
    """A dict whose keys are all texts, or all whole numbers, and are always in order. It can be an
    attribute of a replicated object with a large state, because a snapshot copies it at once.

    **A value in it never changes.** To change it, put another value in its place. Otherwise a
    snapshot would show a state that never was.
    """

    __slots__ = ("_bounds", "_bytes", "_leaves", "_length", "_own")

    def __init__(self, items: Iterable[tuple[K, V]] = ()) -> None:
        """
        Args:
            items: in the order of their keys, each key once.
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
        """At least one. Only a single leaf may be empty."""
        self._bounds = keys[half::half]
        """Leaf `n` has the keys from `_bounds[n - 1]` on, and below `_bounds[n]`."""
        self._length = len(keys)
        self._own = set(self._leaves)
        """The leaves that no copy shares."""
        self._bytes: int | None = None
        """The `logical_size` of keys and values. Kept up to date from the first request on."""

    def copy(self) -> Self:
        """Return a copy that stays as it is when this dict changes, and the other way round."""
        twin = type(self)()
        twin._leaves, twin._bounds = self._leaves.copy(), self._bounds.copy()
        twin._length, twin._bytes = self._length, self._bytes
        self._own, twin._own = set(), set()
        return twin

    def items_from(self, key: K | None = None) -> Iterator[tuple[K, V]]:
        """Yield the items from `key` on, in order. None: all items. The dict must not change
        meanwhile.
        """
        for number in range(0 if key is None else self._leaf_of(key), len(self._leaves)):
            leaf = self._leaves[number]
            start = 0 if key is None else bisect_left(leaf.keys, key)
            yield from zip(leaf.keys[start:], leaf.values[start:], strict=True)

    def first(self) -> tuple[K, V] | None:
        """Return the first item; None: there is none."""
        leaf = self._leaves[0]
        return (leaf.keys[0], leaf.values[0]) if leaf.keys else None

    def __getitem__(self, key: K) -> V:
        leaf = self._leaves[self._leaf_of(key)]
        return leaf.values[self._place_in(leaf, key)]

    def __setitem__(self, key: K, value: V) -> None:
        number = self._leaf_of(key)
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
        number = self._leaf_of(key)
        place = self._place_in(self._leaves[number], key)
        leaf = self._change(number)
        if self._bytes is not None:
            self._bytes -= logical_size(leaf.keys[place]) + logical_size(leaf.values[place])
        del leaf.keys[place], leaf.values[place]
        self._length -= 1
        if not leaf.keys and self._bounds:
            del self._leaves[number], self._bounds[max(0, number - 1)]
            self._own.discard(leaf)

    def __iter__(self) -> Iterator[K]:
        for leaf in self._leaves:
            yield from leaf.keys

    def __len__(self) -> int:
        return self._length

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

    def _leaf_of(self, key: K) -> int:
        """Return the number of the leaf where `key` is, or would be."""
        return bisect_right(self._bounds, key)

    def _place_in(self, leaf: _Leaf[K, V], key: K) -> int:
        """Return the place of a key in its leaf.

        Raises:
            KeyError: there is no such key.
        """
        place = bisect_left(leaf.keys, key)
        if place == len(leaf.keys) or leaf.keys[place] != key:
            raise KeyError(key)
        return place

    def _change(self, number: int) -> _Leaf[K, V]:
        """Return a leaf that may be changed."""
        leaf = self._leaves[number]
        if leaf not in self._own:
            leaf = self._leaves[number] = _Leaf(leaf.keys.copy(), leaf.values.copy())
            self._own.add(leaf)
        return leaf


# --- plain values ---------------------------------------------------------------------------------

# What a packed list begins with: its kind.
LIST: Final = 0
TUPLE: Final = 1
SORTED: Final = 2
"""The items are the keys and values of a `SortedDict` in turn."""
_INT_MIN: Final = -(2**64)
_INT_MAX: Final = 2**64 - 1
_SCALARS: Final = frozenset({type(None), bool, float, str, bytes})
_UNCHANGING: Final = _SCALARS | {int}
_PLAIN: Final = "None, bool, int of 64 bits, float, str, bytes, or a list, tuple or dict of them"


def freeze(value: Any, where: str, seen: set[int], depth: int = STORED_DEPTH_MAX) -> Any:
    """Copy the lists and dicts in a value, which are what could change. A value that is not plain
    stays as it is, and `pack` refuses it later.

    Args:
        seen: the `id` of each list and dict that is in the state so far.

    Raises:
        WireError: a list or dict is in the state twice; the text begins with `where`.
    """
    # NB: most of a large state is scalars in one dict. While the event loop waits, this check of
    # their types and one copy of the dict are all that is done with them.
    kind = type(value)
    if kind is dict or kind is list:
        if id(value) in seen:
            text = f"a {kind.__name__} that is in the state twice would be two after a restart"
            raise WireError(f"{where}: {text}: keep it in one place, and its key in the other")
        seen.add(id(value))
    if kind is dict:
        if depth == 0 or _UNCHANGING.issuperset(map(type, value.values())):
            return value.copy()
        return {key: freeze(item, where, seen, depth - 1) for key, item in value.items()}
    if kind is list or kind is tuple:
        if depth == 0 or _UNCHANGING.issuperset(map(type, value)):
            return value if kind is tuple else value.copy()
        return kind([freeze(item, where, seen, depth - 1) for item in value])
    return value.copy() if kind is SortedDict else value


def pack(value: Any, where: str, depth_max: int = DEPTH_MAX, depth: int = 0) -> Any:
    """Copy a value into one that CBOR can carry.

    Args:
        depth: how many containers are around `value`. They count toward `depth_max`.

    Raises:
        WireError: `value`, or something inside it, is no plain value; the text begins with `where`.
    """
    kind = type(value)
    if kind in _SCALARS or (kind is int and _INT_MIN <= value <= _INT_MAX):
        return value
    if depth == depth_max:
        raise WireError(f"{where}: nested more than {depth_max} deep")
    depth += 1
    if kind is dict:
        check_keys(value, where)
        if _are_scalars(value.values()):
            return value.copy()
        return {key: pack(item, where, depth_max, depth) for key, item in value.items()}
    if kind is list or kind is tuple:
        tag = TUPLE if kind is tuple else LIST
        if _are_scalars(value):
            return [tag, *value]
        return [tag, *[pack(item, where, depth_max, depth) for item in value]]
    if kind is SortedDict:
        parts = chain.from_iterable(value.items_from())
        return [SORTED, *[pack(part, where, depth_max, depth) for part in parts]]
    raise WireError(f"{where}: must be {_PLAIN}, not {_describe(value)}")


def check_depth(packed: Any, where: str, depth: int = 0) -> None:
    """Check an argument that another process has packed, as `pack` would have.

    Raises:
        WireError: it nests too deep; the text begins with `where`.
    """
    if type(packed) is list or type(packed) is dict:
        if depth == DEPTH_MAX:
            raise WireError(f"{where}: nested more than {DEPTH_MAX} deep")
        for item in packed.values() if type(packed) is dict else packed:
            if type(item) not in _UNCHANGING:
                check_depth(item, where, depth + 1)


_HEAD_BYTES: Final = 9
"""The longest head of a CBOR item."""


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
        return _HEAD_BYTES + sum(map(logical_size, value))
    if kind is dict:
        return _HEAD_BYTES + sum(map(logical_size, value)) + sum(map(logical_size, value.values()))
    if kind is SortedDict:
        return _HEAD_BYTES + sum(map(logical_size, chain.from_iterable(value.items_from())))
    return _HEAD_BYTES


def check_keys(value: dict[Any, Any], where: str) -> None:
    """Check the keys of a dict.

    Raises:
        WireError: a key is a container, or no plain value.
    """
    if not _are_scalars(value):
        raise WireError(f"{where}: a key of a dict must be {_PLAIN.partition(', or')[0]}")


def unpack(packed: Any) -> Any:
    """Make the value that was packed.

    Raises:
        WireError: `pack` makes no such value.
    """
    kind = type(packed)
    if kind is dict:
        return {key: unpack(item) for key, item in packed.items()}
    if kind is not list:
        return packed
    if not packed or packed[0] not in (LIST, TUPLE, SORTED):
        raise WireError("a list without its kind")
    items = [unpack(item) for item in packed[1:]]
    if packed[0] == SORTED:
        return SortedDict(zip(items[::2], items[1::2], strict=True))
    return tuple(items) if packed[0] == TUPLE else items


def _are_scalars(values: Collection[Any]) -> bool:
    kinds = set(map(type, values))
    if int in kinds:
        if any(type(value) is int and not _INT_MIN <= value <= _INT_MAX for value in values):
            return False
        kinds.discard(int)
    return kinds <= _SCALARS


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


# --- attributes -----------------------------------------------------------------------------------

_PIECE_BYTES: Final = 64 << 10
"""A record ends when its items have about this many bytes."""

_PART_BYTES: Final = 1 << 20
"""The size of the parts of a record that is too large for a snapshot."""

_DIGESTED_ITEMS: Final = 256
"""How many items of a list or dict are encoded at once. NB: the digest depends on this number, so
it must be equal on all nodes.
"""

GONE: Final = object()
"""Stands for an attribute that was deleted."""


class _Form(IntEnum):
    VALUE = 0
    LIST = 1
    DICT = 2
    GONE = 3
    SORTED = 4
    PART = 5


def read_attributes(machine: StateMachine, library: type = StateMachine) -> dict[str, Any]:
    """The attributes that the user's classes have set, in `__dict__` or in slots; `library` is the
    class whose own slots are left out.
    """
    attributes = {
        name: getattr(machine, name)
        for name in _slots(type(machine), library)
        if hasattr(machine, name)
    }
    attributes.update(vars(machine))
    attributes.pop("__orig_class__", None)  # `Map[int]()` sets it, and not the user's code
    return attributes


def write_attributes(machine: StateMachine, attributes: dict[str, Any]) -> None:
    """Replace all attributes of the user's classes by these."""
    slots = _slots(type(machine), StateMachine)
    for name in slots:
        if name not in attributes and hasattr(machine, name):
            object.__delattr__(machine, name)
    # NB: in one assignment, because this may run in a thread while the event loop reads the object.
    machine.__dict__ = {name: value for name, value in attributes.items() if name not in slots}
    for name in attributes.keys() & slots:
        object.__setattr__(machine, name, attributes[name])


def _slots(kind: type, library: type) -> set[str]:
    """The names of the slots that the user's classes define, as `getattr` takes them."""
    found = set()
    for base in kind.__mro__:
        if base in library.__mro__:
            continue
        names = base.__dict__.get("__slots__", ())
        for name in (names,) if isinstance(names, str) else names:
            if name not in {"__dict__", "__weakref__", "_trioraft"}:
                hidden = name.startswith("__") and not name.endswith("__")
                found.add(f"_{base.__name__.lstrip('_')}{name}" if hidden else name)
    return found


def freeze_attributes(attributes: dict[str, Any], owner: str) -> dict[str, Any]:
    """Copy a state, so that the copy stays as it is.

    Raises:
        WireError: an attribute has a list or dict that is in the state twice; the text names it.
    """
    seen: set[int] = set()
    return {
        name: freeze(value, f"attribute {name!r} of {owner}", seen)
        for name, value in attributes.items()
    }


def pack_attributes(attributes: dict[str, Any], owner: str) -> dict[str, Any]:
    """Pack a state as a whole.

    Raises:
        WireError: an attribute is no plain value; the text names it.
    """
    return {
        name: pack(value, f"attribute {name!r} of {owner}", STORED_DEPTH_MAX)
        for name, value in attributes.items()
    }


def to_records(frozen: dict[str, Any], owner: str, *, may_split: bool = True) -> Iterator[Any]:
    """Make the records of a frozen state. For a worker thread.

    Args:
        may_split: write a record that is too large for a snapshot in parts.

    Raises:
        WireError: an attribute is no plain value; the text names it.
    """
    for record, size in _records(frozen, owner):
        # `weigh` counts characters, and UTF-8 needs up to four bytes for each.
        if may_split and size > SNAPSHOT_RECORD_BYTES_MAX // 8:
            data = encode_value(record)
            if len(data) > SNAPSHOT_RECORD_BYTES_MAX:
                for start in range(0, len(data), _PART_BYTES):
                    end = start + _PART_BYTES
                    yield [record[0], _Form.PART.value, [data[start:end], end >= len(data)]]
                continue
        yield record


def _records(frozen: dict[str, Any], owner: str) -> Iterator[tuple[list[Any], int]]:
    """Yield each record with the weight of its items."""
    for name, value in frozen.items():
        where = f"attribute {name!r} of {owner}"
        kind = type(value)
        if value is GONE:
            yield [name, _Form.GONE.value, []], 0
        elif kind is dict or kind is SortedDict:
            form = _Form.DICT if kind is dict else _Form.SORTED
            items = (
                (pack(key, where), pack(item, where, STORED_DEPTH_MAX, 1))
                for key, item in _pairs(value, where)
            )
            yield from _pieces(name, form, items)
        elif kind is list or kind is tuple:
            tag = TUPLE if kind is tuple else LIST
            parts = ((pack(item, where, STORED_DEPTH_MAX, 1),) for item in value)
            yield from _pieces(name, _Form.LIST, chain([(tag,)], parts))
        else:
            yield [name, _Form.VALUE.value, [pack(value, where)]], weigh(value)


def _pairs(value: dict[Any, Any] | SortedDict[Any, Any], where: str) -> Iterable[tuple[Any, Any]]:
    """Return keys and values of a dict, sorted or not, whose keys are plain."""
    if isinstance(value, SortedDict):
        return value.items_from()
    check_keys(value, where)
    return value.items()


def digest_attributes(frozen: dict[str, Any], owner: str) -> dict[str, bytes]:
    """Make one digest for each attribute of a frozen state. An attribute that only some replicas
    have is then no difference.

    Two values have equal digests only if their types are equal, and dicts only if their order is
    equal too: the body of a method may iterate over them. For a worker thread.

    Raises:
        WireError: an attribute is no plain value; the text names it.
    """
    breather = GilYielder()
    return {
        name: _digest(value, f"attribute {name!r} of {owner}", breather)
        for name, value in frozen.items()
    }


def _digest(value: Any, where: str, breather: GilYielder) -> bytes:
    if value is GONE:
        return b"gone"
    kind = type(value)
    digest = blake2b(kind.__name__.encode(), digest_size=16)
    if kind is dict or kind is SortedDict:
        items = iter(_pairs(value, where))
        parts: Iterator[Any] = iter(lambda: dict(islice(items, _DIGESTED_ITEMS)), {})
    elif kind is list or kind is tuple:
        parts = (
            value[first : first + _DIGESTED_ITEMS]
            for first in range(0, len(value), _DIGESTED_ITEMS)
        )
    else:
        parts = iter((value,))
    for part in parts:
        digest.update(encode_value(pack(part, where, STORED_DEPTH_MAX)))
        breather.breathe()
    return digest.digest()


def _pieces(
    name: str, form: _Form, parts: Iterator[tuple[Any, ...]]
) -> Iterator[tuple[list[Any], int]]:
    """Distribute the parts of a list or dict over records."""
    items: list[Any] = []
    size = 0
    is_first = True
    for part in parts:
        items.extend(part)
        size += sum(map(weigh, part))
        if size >= _PIECE_BYTES:
            yield [name, form.value, items], size
            items, size, is_first = [], 0, False
    if items or is_first:
        yield [name, form.value, items], size


def weigh(value: Any, is_deep: bool = False) -> int:
    """About how many bytes a value takes up. NB: the state of `Map` depends on it, so it must be
    equal on all nodes.

    Args:
        is_deep: count the contents of a `SortedDict`, too.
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
        size += weigh(item, is_deep)
    return size


def from_records(records: Iterator[Any]) -> dict[str, Any]:
    """Return the attributes that `to_records` had; `GONE` for an attribute that was deleted.

    Raises:
        WireError: these are other records.
    """
    packed: dict[str, Any] = {}
    for record in _join_parts(records):
        match record:
            case [str(name), _Form.GONE, []]:
                packed[name] = GONE
            case [str(name), _Form.VALUE, [value]]:
                packed[name] = value
            case [str(name), _Form.LIST, list(items)] if type(packed.setdefault(name, [])) is list:
                packed[name].extend(items)
            case [str(name), _Form.DICT, list(items)] if (
                type(packed.setdefault(name, {})) is dict and len(items) % 2 == 0
            ):
                packed[name].update(zip(items[::2], items[1::2], strict=True))
            case [str(name), _Form.SORTED, list(items)] if (
                type(packed.setdefault(name, [SORTED])) is list and len(items) % 2 == 0
            ):
                packed[name].extend(items)
            case _:
                raise WireError(
                    "a record of a snapshot that is none of a replicated object's attributes"
                )
    return {name: unpack(value) for name, value in packed.items()}


def _join_parts(records: Iterator[Any]) -> Iterator[Any]:
    """Put the records together again that `to_records` has split."""
    parts: list[bytes] = []
    for record in records:
        match record:
            case [str(), _Form.PART, [bytes(part), bool(is_last)]]:
                parts.append(part)
                if is_last:
                    data, parts = b"".join(parts), []
                    yield decode_value(data)
            case _ if parts:
                break
            case _:
                yield record
    if parts:
        raise WireError("a record of a snapshot lacks its last part")
