"""Serialization of a replicated object's state: snapshot records and digests.

An attribute is packed by `pack` if it is serializable, and otherwise by a `Packer`, following its
annotation in the class. Packing runs in a thread, on a copy that `freeze_attributes` has made.

**Snapshot records** have the shape ``[attribute, form, items]``, and those of one attribute are
consecutive. A list or tuple is split into records of packed items, and a dict into records of
alternating keys and values. Any other value is a single item. An attribute that `__init__` set and
a command deleted gets an empty record, so that a restore does not bring it back. A record above the
size limit is encoded, and its bytes are split over ``PART`` records.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from functools import cached_property, lru_cache
from hashlib import blake2b
from itertools import chain, islice
from typing import Any, Final, TypeAlias, TypeVar, cast

from .._errors import VersionError, WireError, explain
from .._features import FINISHED_LEVEL, TYPED_LEVEL
from .._machine import StateMachine
from ..group import GilYielder
from ..wire import SNAPSHOT_RECORD_BYTES_MAX, EncodedRecord, decode_value, encode_value
from ._bytecode import assigned_in
from .values import (
    ANYTHING,
    ARRAY,
    LIST,
    MAP,
    PAIRS,
    SORTED,
    STORED_DEPTH_MAX,
    TUPLE,
    UNCHANGING,
    Converter,
    MismatchError,
    Place,
    SortedDict,
    attribute_converter,
    encode_items,
    header,
    is_scalar,
    limits_at,
    pack,
    place_of,
    state_packer,
    try_pack_state,
    unpack,
    unpack_items,
    unpack_state,
    weigh,
    with_advice,
    without_numpy,
)

F = TypeVar("F", bound=Callable[..., Any])

_PIECE_BYTES: Final = 64 << 10
"""The approximate size of a record."""

_PART_BYTES: Final = 1 << 20
"""The size of the parts of a record that is too large for a snapshot."""

_BATCH_ITEMS: Final = 256
"""How many items of a list or dict are encoded and hashed at once. NB: this affects the digest, so
it must be equal on all nodes.
"""

_COLLECTIONS: Final = frozenset({dict, SortedDict, list, tuple})

StartedDigests: TypeAlias = dict[str, tuple[blake2b, int]]
"""By attribute: an unfinished digest, and the number of batches that it covers."""

GONE: Final = object()
"""Marks a deleted attribute."""

_Weighed: TypeAlias = Iterator[tuple[Any, int]]
"""Records, each with the approximate size of its items, or 0 if it is known to be small."""


class _Form(IntEnum):
    VALUE = 0
    LIST = 1
    DICT = 2
    GONE = 3
    SORTED = 4
    PART = 5
    PAIRS = 6
    """A dict with typed keys."""


def per_class(function: F) -> F:
    """Cache a function of classes. Type checkers reject a class as an argument of `lru_cache`."""
    return cast("F", lru_cache(maxsize=1024)(function))


def read_attributes(machine: StateMachine, library: type = StateMachine) -> dict[str, Any]:
    """Return the user's attributes, from `__dict__` and slots. The slots of `library` and its bases
    are excluded.
    """
    if slots := _slots(type(machine), library):
        attributes = {name: getattr(machine, name) for name in slots if hasattr(machine, name)}
        attributes.update(vars(machine))
    else:
        attributes = {**vars(machine)}
    attributes.pop("__orig_class__", None)  # set by `Map[int]()`, not by the user
    return attributes


def write_attributes(machine: StateMachine, attributes: dict[str, Any]) -> None:
    """Replace all of the user's attributes."""
    slots = _slots(type(machine), StateMachine)
    for name in slots:
        if name not in attributes and hasattr(machine, name):
            object.__delattr__(machine, name)
    # NB: a single assignment, because this may run in a thread while the event loop reads.
    machine.__dict__ = {name: value for name, value in attributes.items() if name not in slots}
    for name in attributes.keys() & slots:
        object.__setattr__(machine, name, attributes[name])


@per_class
def library_attributes(kind: type) -> frozenset[str]:
    """Return the attributes that the library's classes among the bases of `kind` set. Those classes
    never change a value of a `SortedDict` in place, so a copy of the state may share such values.
    """
    ours = [base for base in kind.__mro__ if base.__module__.startswith("trioraft.")]
    inits = [inspect.unwrap(vars(base)["__init__"]) for base in ours if "__init__" in vars(base)]
    return frozenset(assigned_in(filter(inspect.isfunction, inits)))


@per_class
def _slots(kind: type, library: type) -> tuple[str, ...]:
    """Return the mangled names of the slots that the user's classes define."""
    found = set()
    for base in kind.__mro__:
        if base in library.__mro__:
            continue
        names = base.__dict__.get("__slots__", ())
        for name in (names,) if isinstance(names, str) else names:
            if name not in {"__dict__", "__weakref__", "_trioraft"}:
                hidden = name.startswith("__") and not name.endswith("__")
                found.add(f"_{base.__name__.lstrip('_')}{name}" if hidden else name)
    return tuple(sorted(found))


class _Attribute:
    """Packs one attribute, or its items. Its annotation is read only if a value needs it."""

    def __init__(
        self, name: str, owner: str, kind: type | None, level: int, *, is_digest: bool = False
    ) -> None:
        self._name, self._owner, self._kind, self._level = name, owner, kind, level
        self._where = f"attribute {name!r} of {owner}"
        self._packer, self._is_digest = state_packer(level, is_digest=is_digest), is_digest
        self._place: Place | None = None
        """Set by the first typed item. The others then try the compiled path first."""

    @cached_property
    def _converter(self) -> Converter:
        return attribute_converter(self._kind, self._name, self._level)

    def pack(self, value: Any, first: int = 0) -> Any:
        """Pack the attribute, or a slice of it that starts at the index `first`.

        Raises:
            WireError: it cannot be stored. The message names the attribute.
        """
        try:
            return pack(value, self._where, STORED_DEPTH_MAX)
        except WireError as error:
            converter = self._converter
            if converter is ANYTHING and self._level < TYPED_LEVEL:
                raise  # the text may become the result of a migration
            if converter is ANYTHING and (
                self._level < FINISHED_LEVEL or without_numpy(value) is value
            ):
                raise with_advice(error, f"annotate {self._name!r} in the class body") from None
        place = place_of(converter)
        if (packed := try_pack_state(value, place, self._is_digest, first)) is None:
            packed = self._packer.pack_at(value, place, f"{self._where}: {self._name}", first)
        if self._level < TYPED_LEVEL:
            raise WireError(
                f"{self._where}: typed values need feature level {TYPED_LEVEL}, and the group is at"
                f" level {self._level}: start or upgrade the other members"
            )
        self._place = place
        return packed

    def items(self, value: Iterable[Any], first: int = 0) -> Iterator[tuple[Any]]:
        """Yield the packed items of a list or tuple, or of a slice that starts at `first`."""
        for index, item in enumerate(value, first):
            place = self._place
            if place and (packed := try_pack_state(item, place.item(index), self._is_digest)):
                yield (packed,)
                continue
            try:
                yield (pack(item, self._where, STORED_DEPTH_MAX, 1),)
            except WireError:
                yield (self.pack([item], index)[1],)

    def pairs(self, pairs: Iterable[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
        """Yield the packed keys and values of a dict."""
        for key, item in pairs:
            entry, is_typed = {key: item}, not is_scalar(key)
            if place := self._place:
                name = try_pack_state(key, place.key, self._is_digest) if is_typed else key
                packed = try_pack_state(item, place.value(key), self._is_digest)
                if name is not None and packed is not None:
                    yield name, packed
                    continue
            if is_typed:
                yield tuple(self.pack(entry)[2:])
                continue
            try:
                yield key, pack(item, self._where, STORED_DEPTH_MAX, 1)
            except WireError:
                yield key, self.pack(entry)[key]


def pack_attributes(attributes: dict[str, Any], kind: type) -> dict[str, Any]:
    """Pack all attributes of an object of the class `kind`.

    Raises:
        WireError: an attribute cannot be stored. The message names it.
    """
    return {
        name: _Attribute(name, kind.__name__, kind, FINISHED_LEVEL).pack(value)
        for name, value in attributes.items()
    }


def unpack_attributes(packed: dict[str, Any], kind: type | None) -> dict[str, Any]:
    """Reverse `pack_attributes`.

    Raises:
        WireError: the input is malformed.
        VersionError: the annotation of an attribute does not cover its value.
    """
    attributes = {}
    for name, value in packed.items():
        try:
            attributes[name] = _unpack(value)
        except WireError:
            try:
                attributes[name] = unpack_state(value, attribute_converter(kind, name), name)
            except MismatchError as error:
                raise VersionError(
                    f"the code of this node cannot read the stored state: {error}. Start it with"
                    " code that has the annotations and classes that the state was written with"
                ) from None
    return attributes


def _unpack(packed: Any) -> Any:
    """Like `unpack`, but faster for a large `SortedDict`."""
    if type(packed) is not list or packed[:1] != [SORTED] or len(packed) % 2 == 0:
        return unpack(packed)
    step = 2 * _BATCH_ITEMS
    parts = (packed[first : first + step] for first in range(1, len(packed), step))
    return SortedDict(
        chain.from_iterable(
            zip(unpack_items(part[::2]), unpack_items(part[1::2]), strict=True) for part in parts
        )
    )


def to_records(
    frozen: dict[str, Any], kind: type, level: int, started: StartedDigests | None = None
) -> Iterator[Any]:
    """Yield the snapshot records of a frozen state, at a feature level. Runs in a worker thread.

    Args:
        started: enables the fast path, whose records are of the type `EncodedRecord`. It hashes
            the same bytes for the digests, and stores its progress here for `digest_attributes`.

    Raises:
        WireError: an attribute cannot be stored. The message names it.
    """
    may_split = limits_at(level).splits_records
    for record, size in _records(frozen, kind, level, started):
        # `weigh` counts characters, and UTF-8 needs up to four bytes for each.
        if may_split and size > SNAPSHOT_RECORD_BYTES_MAX // 8:
            data = encode_value(record)
            if len(data) > SNAPSHOT_RECORD_BYTES_MAX:
                for start in range(0, len(data), _PART_BYTES):
                    end = start + _PART_BYTES
                    yield [record[0], _Form.PART.value, [data[start:end], end >= len(data)]]
                continue
        yield record


def _records(
    frozen: dict[str, Any], owner: type, level: int, started: StartedDigests | None
) -> _Weighed:
    """Yield the records of all attributes."""
    for name, value in frozen.items():
        attribute, kind = _Attribute(name, owner.__name__, owner, level), type(value)
        if value is GONE:
            yield [name, _Form.GONE.value, []], 0
        elif started is not None and kind in _COLLECTIONS and len(value) > _BATCH_ITEMS:
            yield from _encoded_records(name, value, attribute, started)
        elif kind is SortedDict or kind is dict:
            yield from _pieces(name, _form_of(value), attribute.pairs(_pairs(value)))
        elif kind is list or kind is tuple:
            yield from _pieces(name, _Form.LIST, chain([(_tag(kind),)], attribute.items(value)))
        else:
            packed = attribute.pack(value)
            yield [name, _Form.VALUE.value, [packed]], weigh(packed)


def _encoded_records(
    name: str, value: Any, attribute: _Attribute, started: StartedDigests
) -> _Weighed:
    """Yield the records of a collection batch by batch, encoded where the fast path applies."""
    form, digest, hashed = _form_of(value), _new_digest(value), 0
    is_list = form is _Form.LIST
    if is_list:
        yield [name, form.value, [_tag(type(value))]], 0
    items = iter(value if is_list else _pairs(value))
    for number, batch in enumerate(iter(lambda: list(islice(items, _BATCH_ITEMS)), [])):
        part = type(value)(batch) if is_list else _as_dict(batch)
        data = _encode_items(part) if len(part) == len(batch) else None
        if data is None:
            first = number * _BATCH_ITEMS
            packed = attribute.items(batch, first) if is_list else attribute.pairs(batch)
            yield from _pieces(name, form, packed)
            continue
        if hashed == number:
            digest.update(_start_of(part) + data)
            hashed += 1
        start = header(ARRAY, 3) + encode_value(name) + encode_value(form.value)
        yield EncodedRecord(start + header(ARRAY, len(part) * (1 if is_list else 2)) + data), 0
    started[name] = digest, hashed


def _as_dict(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return a dict of `pairs`, with fewer items if keys are duplicate or unhashable."""
    try:
        return dict(pairs)
    except TypeError:
        return {}


def _encode_items(part: Any) -> bytes | None:
    """Encode the items of a dict, list or tuple, or return None if they need the slow path."""
    return encode_items([*part.values()], [*part]) if type(part) is dict else encode_items(part)


def _start_of(part: Any) -> bytes:
    """Return what precedes the items in the encoding of a packed dict, list or tuple."""
    if type(part) is dict:
        return header(MAP, len(part))
    return header(ARRAY, 1 + len(part)) + encode_value(_tag(type(part)))


def _tag(kind: type) -> int:
    return TUPLE if kind is tuple else LIST


def _form_of(collection: Any) -> _Form:
    if type(collection) is dict:
        return _Form.DICT if all(map(is_scalar, collection)) else _Form.PAIRS
    return _Form.SORTED if type(collection) is SortedDict else _Form.LIST


def _pairs(value: dict[Any, Any] | SortedDict[Any, Any]) -> Iterable[tuple[Any, Any]]:
    return value.items_from() if isinstance(value, SortedDict) else value.items()


def digest_attributes(
    frozen: dict[str, Any],
    owner: str,
    kind: type | None = None,
    started: StartedDigests | None = None,
) -> dict[str, bytes]:
    """Return one digest per attribute of a frozen state. Runs in a worker thread.

    With separate digests, an attribute that exists on only some replicas is not a divergence.
    Digests cover types, and the order of dict keys, because a method body may iterate over them.
    They omit fields that have their defaults, so that a new field is not a divergence either.

    Args:
        kind: the class whose annotations describe typed values.
        started: what `to_records` has already hashed of the same state.

    Raises:
        WireError: an attribute is not serializable. The message names it.
    """
    breather = GilYielder()
    digests = {}
    for name, value in frozen.items():
        attribute = _Attribute(name, owner, kind, FINISHED_LEVEL, is_digest=True)
        digests[name] = _digest(value, attribute, breather, (started or {}).get(name))
    return digests


def _new_digest(value: Any) -> blake2b:
    kind = type(value)
    is_serializable = kind in UNCHANGING or kind in _COLLECTIONS
    return blake2b(kind.__name__.encode() if is_serializable else b"", digest_size=16)


def _digest(
    value: Any, attribute: _Attribute, breather: GilYielder, start: tuple[blake2b, int] | None
) -> bytes:
    if value is GONE:
        return b"gone"
    kind = type(value)
    digest, hashed = (_new_digest(value), 0) if start is None else (start[0].copy(), start[1])
    if hashed and hashed * _BATCH_ITEMS >= len(value):
        return digest.digest()
    if kind is dict or kind is SortedDict:
        items = iter(_pairs(value))
        parts: Iterator[Any] = iter(lambda: dict(islice(items, _BATCH_ITEMS)), {})
    elif kind is list or kind is tuple:
        parts = (
            value[first : first + _BATCH_ITEMS] for first in range(0, len(value), _BATCH_ITEMS)
        )
    else:
        parts = iter((value,))
    for number, part in enumerate(parts):
        if number < hashed:
            pass
        elif kind in _COLLECTIONS and (data := _encode_items(part)):
            digest.update(_start_of(part) + data)
        else:
            digest.update(encode_value(attribute.pack(part, number * _BATCH_ITEMS)))
        breather.breathe()
    return digest.digest()


def _pieces(name: str, form: _Form, parts: Iterator[tuple[Any, ...]]) -> _Weighed:
    """Split the items of a list or dict into records."""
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


def from_records(records: Iterator[Any], kind: type | None = None) -> dict[str, Any]:
    """Rebuild the attributes from the output of `to_records`. Deleted ones are `GONE`.

    Raises:
        WireError: the records are malformed.
        VersionError: see `unpack_attributes`.
    """
    try:
        return unpack_attributes(_collect(records), kind)
    except (TypeError, ValueError) as error:  # such as a list as a key
        raise WireError(f"the state in a snapshot is malformed: {explain(error)}") from error


def _collect(records: Iterator[Any]) -> dict[str, Any]:
    """Return the packed attributes in records."""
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
            case [str(name), _Form.PAIRS, list(items)] if (
                type(packed.setdefault(name, [PAIRS, "dict"])) is list and len(items) % 2 == 0
            ):
                packed[name].extend(items)
            case _:
                raise WireError("a snapshot record is not an attribute of a replicated object")
    return packed


def _join_parts(records: Iterator[Any]) -> Iterator[Any]:
    """Reassemble the records that `to_records` has split."""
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
