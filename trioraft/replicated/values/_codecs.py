"""Builds the closures that pack, check and unpack the values of one annotation, for `_compiled`.

A closure raises any exception to leave a value to the slow path. That happens for all that is
invalid, and for registered and external types, root models, derived attributes, fields behind
properties, records from another revision of a class, and unions of two sequences or two mappings.

NB: a closure must accept nothing that the slow path rejects, or replicas diverge.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable, Collection, Hashable
from datetime import UTC, datetime, time
from functools import cache, partial
from itertools import pairwise
from types import WrapperDescriptorType
from typing import Any, Final, NamedTuple, NoReturn

from ._annotated import Place, place_of
from ._conversion import (
    ANYTHING,
    Choice,
    Converter,
    Entries,
    FixedTuple,
    Instance,
    Items,
    Model,
    Record,
    Struct,
    TypedKeys,
)
from ._conversion._converter import SCALARS, Walk, checked_scalar
from ._conversion._pydantic import FORBIDDEN, UNSET
from ._conversion._records import Dataclass
from ._conversion._scalars import Flags, Primitive, Text
from ._finished import can_hold, finished_default
from ._instances import managed_fields, plain_setter, read_details, rebuild
from ._typed import CHOSEN, ITEMS, LEAF, PAIRS, RECORD
from ._values import LIST, SORTED, TUPLE, SortedDict, StateDict

UNLIMITED: Final = 1 << 59
"""The number of items for results and state, which the slow path does not limit."""

_NESTING_MAX: Final = 12
"""Keeps values far below the depth limits, and ends recursive annotations."""

NO_WALK: Final = Walk(0, 0)
"""For the converters of leaves, which do not use it."""

_SERIALIZABLE: Final = (
    Primitive(*SCALARS),
    Items("list", (list, tuple), ANYTHING),
    Entries("dict", dict, ANYTHING, ANYTHING),
)
"""`Any`, as the members of a union."""


class UnusualError(Exception):
    """A value needs the slow path."""


class Codec(NamedTuple):
    """The closures for one place in a value."""

    pack: Callable[[Any, int], Any]
    """Checks and packs a value that may contain the given number of items."""
    unpack: Callable[[Any], Any]
    """Unpacks anything but a scalar, which is its own packed form whatever the annotation says."""
    check: Callable[[Any, int], object]
    """Checks a packed value that may contain the given number of items."""
    kinds: Collection[type] = ()
    """The classes of its values, by which a union selects it."""
    heads: Collection[Hashable] = ()
    """The same for its packed values; see `_head`."""


def give_up(*_: Any) -> NoReturn:
    """Leave any value to the slow path."""
    raise UnusualError


UNUSUAL: Final = Codec(give_up, give_up, give_up)


class Compiler:
    """Builds the codecs for one annotation. Those for digests can only pack."""

    def __init__(self, *, is_digest: bool) -> None:
        self._is_digest = is_digest
        self._known: dict[tuple[Place, int], Codec] = {}
        self.has_validators = False
        """Whether any record that its codecs have met so far has validators."""

    def compile(self, place: Place, depth: int = 0) -> Codec:
        """Return the codec for a place inside `depth` containers and records."""
        if (found := self._known.get((place, depth))) is None:
            found = self._known[place, depth] = self._compile(place, depth)
        return found

    def _compile(self, place: Place, depth: int) -> Codec:
        members = _SERIALIZABLE if place.members == [ANYTHING] else place.members
        if not members or depth > _NESTING_MAX or any(each.is_external for each in members):
            return UNUSUAL
        # The items of two such members share one place, which changes their labels.
        for family in (Items | FixedTuple, Entries | TypedKeys):
            if sum(isinstance(each, family) for each in members) > 1:
                return UNUSUAL
        scalars = [kind for each in members if type(each) is Primitive for kind in each.forms]
        others = [self._member(one, place, depth) for one in members if type(one) is not Primitive]
        return UNUSUAL if UNUSUAL in others else _union(frozenset(scalars), others)

    def _member(self, member: Converter, place: Place, depth: int) -> Codec:
        def inner(converter: Converter) -> Codec:
            return self.compile(place_of(converter), depth + 1)

        is_digest = self._is_digest
        peers = place.records if isinstance(member, Instance) else place.leaves
        prefix = CHOSEN if len(peers) > 1 else ""
        if isinstance(member, Text | Flags):
            return _leaf(member, prefix + member.name, is_digest)
        if isinstance(member, Choice):
            return _choice(member, prefix, is_digest)
        if isinstance(member, Items):
            return (_collection if member.changes_values else _sequence)(member, inner(member.item))
        if isinstance(member, FixedTuple):
            return _fixed_tuple([*map(inner, member.items)])
        if isinstance(member, Entries):
            return _mapping(member, inner(member.key), inner(member.item), is_digest)
        if not isinstance(member, Instance | TypedKeys):
            return UNUSUAL
        # NB: fields are read at the first value of their class, as in the slow path. Before that,
        # a forward reference may be unresolved, and would stay so.
        parts = cache(partial(self._fields, member, depth + 1))
        if isinstance(member, TypedKeys):
            return _typed_keys(member, parts)
        return _record(member, prefix + member.tag, parts, is_digest)

    def _fields(self, record: Record, depth: int) -> dict[str, Codec]:
        converters = {name: field.converter for name, field in record.fields.items()}
        if isinstance(record, Instance):
            if managed_fields(record) or FORBIDDEN.name in [c.name for c in converters.values()]:
                raise UnusualError
            if record.has_validators:
                self.has_validators = True
        return {name: self.compile(place_of(each), depth) for name, each in converters.items()}


def _share(items_max: int, count: int) -> int:
    """Divide the limit of a container evenly among its items, which needs no shared counter."""
    if count > items_max:
        raise UnusualError
    return items_max // (count or 1) - 1


# --- scalars, leaves and unions -------------------------------------------------------------------


def _scalars_or(
    kinds: frozenset[type], other: Callable[[Any, int], Any]
) -> Callable[[Any, int], Any]:
    def convert(value: Any, items_max: int) -> Any:
        if (kind := type(value)) not in kinds:
            return other(value, items_max)
        if value.isascii() if kind is str else (kind is not int or value.bit_length() <= 64):
            return value
        return checked_scalar(value)

    return convert if kinds else other


def _union(scalars: frozenset[type], members: list[Codec]) -> Codec:
    rest = _one_of(members) if len(members) > 1 else members[0] if members else UNUSUAL
    return Codec(_scalars_or(scalars, rest.pack), rest.unpack, _scalars_or(scalars, rest.check))


def _one_of(members: list[Codec]) -> Codec:
    by_kind = {kind: member for member in members for kind in member.kinds}
    by_head = {head: member for member in members for head in member.heads}
    if len(by_kind) + len(by_head) != sum(len(each.kinds) + len(each.heads) for each in members):
        return UNUSUAL
    return Codec(
        lambda value, items_max: by_kind[type(value)].pack(value, items_max),
        lambda packed: by_head[_head(packed)].unpack(packed),
        lambda packed, items_max: by_head[_head(packed)].check(packed, items_max),
    )


def _head(packed: Any) -> Any:
    """Return what tells the members of a union apart in their packed forms."""
    if type(packed) is not list:
        return type(packed)
    return (packed[0], packed[1]) if packed[0] in (RECORD, LEAF) else packed[0]


def _leaf(leaf: Text | Flags, label: str, is_digest: bool) -> Codec:
    kind, (form,) = leaf.kind, leaf.forms
    encode: Callable[[Any], Any] = partial(leaf.encode, depth=0, walk=NO_WALK)
    decode: Callable[[Any], Any] = partial(leaf.decode, depth=0, walk=NO_WALK)
    if isinstance(leaf, Text):
        encode, decode = leaf.format, leaf.parse

    def pack(value: Any, _items_max: int) -> Any:
        if type(value) is not kind:
            raise UnusualError
        return [LEAF, encode(value)] if is_digest else [LEAF, label, encode(value)]

    def unpack(packed: Any, _items_max: int = 0) -> Any:
        tag, name, plain = packed
        if type(packed) is not list or tag != LEAF or name != label or type(plain) is not form:
            raise UnusualError
        return decode(plain)

    def check(packed: Any, _items_max: int) -> None:
        value = unpack(packed)
        if form is int or (value.tzinfo is not None and value.tzinfo is not UTC):
            encode(value)

    # Some flags and time zones can be read, but not written.
    is_in_doubt = form is int or kind in (datetime, time)
    return Codec(pack, unpack, check if is_in_doubt else unpack, [kind], [(LEAF, label)])


def _choice(choice: Choice, prefix: str, is_digest: bool) -> Codec:
    literals, forms, members = set(), {}, {}
    for (form, plain), value in choice._values.items():
        checked_scalar(plain)
        if type(value) in SCALARS:
            literals.add((form, plain))
        else:
            label = prefix + type(value).__name__
            forms[id(value)] = [LEAF, plain] if is_digest else [LEAF, label, plain]
            members[label, form, plain] = value

    def pack(value: Any, _items_max: int) -> Any:
        if type(value) not in SCALARS:
            return forms[id(value)].copy()
        if (type(value), value) not in literals:
            raise UnusualError
        return value

    def unpack(packed: Any) -> Any:
        tag, label, plain = packed
        if type(packed) is not list or tag != LEAF:
            raise UnusualError
        return members[label, type(plain), plain]

    def check(packed: Any, _items_max: int) -> Any:
        return pack(packed, 0) if type(packed) in SCALARS else unpack(packed)

    heads = {*[form for form, _ in literals], *[(LEAF, label) for label, _, _ in members]}
    return Codec(pack, unpack, check, {*map(type, choice._values.values())}, heads)


# --- containers -----------------------------------------------------------------------------------


def _after(head: list[Any], packed: Any) -> list[Any]:
    """Return the items of a packed container that has to start with `head`."""
    if type(packed) is not list or packed[: len(head)] != head:
        raise UnusualError
    return packed[len(head) :]


def _unpack_all(unpack: Callable[[Any], Any], items: list[Any]) -> list[Any]:
    return [each if type(each) in SCALARS else unpack(each) for each in items]


def _check_all(check: Callable[[Any, int], object], items: Collection[Any], items_max: int) -> None:
    share = _share(items_max, len(items))
    for each in items:
        check(each, share)


def _sequence(converter: Items, item: Codec) -> Codec:
    tags = {kind: LIST if kind is list else TUPLE for kind in converter.kinds}
    pack_item, heads = item.pack, [*tags.values()]

    def pack(value: Any, items_max: int) -> Any:
        tag, share = tags[type(value)], _share(items_max, len(value))
        return [tag, *[pack_item(each, share) for each in value]]

    def unpack(packed: Any) -> Any:
        if type(packed) is not list or packed[0] not in (LIST, TUPLE):
            raise UnusualError
        items = _unpack_all(item.unpack, packed[1:])
        return items if packed[0] == LIST else tuple(items)

    def check(packed: Any, items_max: int) -> None:
        if type(packed) is not list or packed[0] not in heads:
            raise UnusualError
        _check_all(item.check, packed[1:], items_max)

    return Codec(pack, unpack, check, converter.kinds, heads)


def _collection(converter: Items, item: Codec) -> Codec:
    """A set, a frozenset or a deque."""
    kind: Any = converter.kinds[0]
    head, pack_item = [ITEMS, kind.__name__], item.pack

    def pack(value: Any, items_max: int) -> Any:
        if type(value) is not kind or (kind is deque and value.maxlen is not None):
            raise UnusualError
        share = _share(items_max, len(value))
        items = [pack_item(each, share) for each in value]
        return head + (items if kind is deque else sorted(items, key=repr))

    def unpack(packed: Any) -> Any:
        return kind(_unpack_all(item.unpack, _after(head, packed)))

    def check(packed: Any, items_max: int) -> None:
        _check_all(item.check, _after(head, packed), items_max)
        if kind is not deque:
            unpack(packed)  # only the items themselves show whether they can be hashed

    return Codec(pack, unpack, check, [kind], [ITEMS])


def _fixed_tuple(parts: list[Codec]) -> Codec:
    def pack(value: Any, items_max: int) -> Any:
        if type(value) is not tuple:
            raise UnusualError
        share = _share(items_max, len(parts))
        return [TUPLE, *[part.pack(each, share) for part, each in zip(parts, value, strict=True)]]

    def unpack(packed: Any) -> Any:
        pairs = zip(parts, _after([TUPLE], packed), strict=True)
        return tuple([each if type(each) in SCALARS else part.unpack(each) for part, each in pairs])

    def check(packed: Any, items_max: int) -> None:
        share = _share(items_max, len(parts))
        for part, each in zip(parts, _after([TUPLE], packed), strict=True):
            part.check(each, share)

    return Codec(pack, unpack, check, [tuple], [TUPLE])


def _mapping(converter: Entries, key: Codec, item: Codec, is_digest: bool) -> Codec:
    kind, is_sorted = converter.kind, converter.kind is SortedDict
    of_keys = place_of(converter.key).members
    has_scalar_keys = all(type(each) is Primitive for each in of_keys)
    if is_sorted and not has_scalar_keys and of_keys != [ANYTHING]:
        return UNUSUAL
    head = [SORTED] if is_sorted else [PAIRS, kind.__name__]
    # A digest takes a `SortedDict` in batches, which are dicts.
    dicts = {dict, StateDict} if kind is dict or (is_sorted and is_digest) else set()
    pack_key, pack_item, unpack_item = key.pack, item.pack, item.unpack

    def pack_keys(keys: Collection[Any], items_max: int) -> list[Any]:
        packed = [pack_key(each, items_max) for each in keys]
        if packed and not converter._has_pairs:  # their plain forms must be distinct scalars
            plain = {
                each[-1] if type(each) is list and each[0] == LEAF else each for each in packed
            }
            if len(plain) != len(packed):
                raise UnusualError
        return packed

    def pack(value: Any, items_max: int) -> Any:
        if not (is_dict := type(value) in dicts) and type(value) is not kind:
            raise UnusualError
        share = _share(items_max, len(value))
        if is_dict and (has_scalar_keys or SCALARS.issuperset(map(type, value))):
            return {pack_key(name, 0): pack_item(each, share) for name, each in value.items()}
        packed = head.copy()
        for name, each in zip(pack_keys(value, share // 2), value.values(), strict=True):
            packed += name, pack_item(each, share // 2)
        return packed

    def unpack(packed: Any) -> Any:
        if type(packed) is dict:
            given = packed.items()
            return {name: one if type(one) in SCALARS else unpack_item(one) for name, one in given}
        flat = _after(head, packed)
        keys = _unpack_all(key.unpack, flat[::2])
        pairs = zip(keys, _unpack_all(unpack_item, flat[1::2]), strict=True)
        return kind(pairs if is_sorted or kind is dict else dict(pairs))

    def check(packed: Any, items_max: int) -> None:
        if type(packed) is dict and kind is dict:
            _check_all(key.check, packed, items_max)
            _check_all(item.check, packed.values(), items_max)
            return
        flat = _after(head, packed)
        _check_all(key.check, flat[::2], items_max // 2)
        _check_all(item.check, flat[1::2], items_max // 2)
        # Only the keys themselves show whether they can be hashed, and which are equal.
        keys = _unpack_all(key.unpack, flat[::2])
        if 2 * len(pack_keys(set(keys), items_max)) != len(flat):
            raise UnusualError
        if is_sorted and keys and not _are_sorted(keys):
            raise UnusualError

    return Codec(pack, unpack, check, {kind, *dicts}, [dict, head[0]])


def _are_sorted(keys: list[Any]) -> bool:
    return {*map(type, keys)} in ({str}, {int}) and all(a < b for a, b in pairwise(keys))


# --- records --------------------------------------------------------------------------------------


def _typed_keys(record: TypedKeys, parts: Callable[[], dict[str, Codec]]) -> Codec:
    @cache
    def required() -> set[str]:
        return {name for name, field in record.fields.items() if not field.is_optional}

    def share_of(value: Any, items_max: int) -> int:
        if type(value) is not dict or not value or not _are_names([*value]):
            raise UnusualError
        if not value.keys() >= required():
            raise UnusualError
        return _share(items_max, len(value))

    def pack(value: Any, items_max: int) -> Any:
        share, codecs = share_of(value, items_max), parts()
        return {checked_scalar(key): codecs[key].pack(each, share) for key, each in value.items()}

    def unpack(packed: Any) -> Any:
        return {
            name: each if type(each) in SCALARS else parts()[name].unpack(each)
            for name, each in packed.items()
        }

    def check(packed: Any, items_max: int) -> None:
        share, codecs = share_of(packed, items_max), parts()
        for name, each in packed.items():
            codecs[name].check(each, share)

    return Codec(pack, unpack, check, [dict], [dict])


def _record(
    record: Instance, label: str, parts: Callable[[], dict[str, Codec]], is_digest: bool
) -> Codec:
    pack = _record_packer(record, label, parts, is_digest)
    unpack = _record_unpacker(record, label, parts)

    @cache
    def plan() -> tuple[dict[str, Any], bool]:
        return {name: part.check for name, part in parts().items()}, _is_transparent(record)

    def check(packed: Any, items_max: int) -> None:
        if type(packed) is not list or packed[0] != RECORD or packed[1] != label:
            raise UnusualError
        given, (checks, is_transparent) = packed[2], plan()
        if len(given) != len(checks):
            raise UnusualError
        if len(packed) > 3:
            _unpack_details(record, *packed[3:])
        share = _share(items_max, len(given))
        for name, each in given.items():
            checks[name](each, share)
        if not is_transparent:
            pack(unpack(packed), items_max)

    return Codec(pack, unpack, check, [record.kind], [(RECORD, label)])


def _is_transparent(record: Instance) -> bool:
    """Whether `rebuild` certainly succeeds, and the fields then read as they were given."""
    kind = record.kind
    if inspect.isabstract(kind) or type(kind.__getattribute__) is not WrapperDescriptorType:
        return False
    if issubclass(kind, tuple):
        return all(inspect.isdatadescriptor(getattr(kind, name, None)) for name in record.fields)
    is_ordinary = isinstance(record, Struct) or kind.__new__ is object.__new__
    return is_ordinary and all(can_hold(kind, name) for name in record.fields)


def _has_only_dict(record: Instance) -> bool:
    """Whether a record is a dataclass that keeps all its attributes in `__dict__`."""
    has_slots = any(vars(base).get("__slots__") for base in record.kind.__mro__)
    is_dataclass = type(record) is Dataclass and record.kind.__dictoffset__ != 0
    return is_dataclass and not has_slots and _is_transparent(record)


def _record_packer(
    record: Instance, label: str, parts: Callable[[], dict[str, Codec]], is_digest: bool
) -> Callable[[Any, int], Any]:
    kind, is_model = record.kind, isinstance(record, Model)

    @cache
    def plan() -> tuple[list[Any], list[Any], bool]:
        packers = [(name, part.pack) for name, part in parts().items()]
        defaults = [
            (name, *finished_default(field, is_digest=is_digest))
            for name, field in record.fields.items()
            if field.default is not None
        ]
        return sorted(packers) if is_digest else packers, defaults, _has_only_dict(record)

    def pack(value: Any, items_max: int) -> Any:
        if type(value) is not kind:
            raise UnusualError
        packers, defaults, has_only_dict = plan()
        share, fields, details = _share(items_max, len(packers)), {}, None
        is_bare = has_only_dict and len(value.__dict__) == len(packers)
        if not is_bare and not is_digest:
            details = read_details(record, value) if is_model else record.other_attributes(value)
            if details and not (is_model and details.keys() == {UNSET}):
                raise UnusualError
        if is_bare or is_model:  # `getattr` warns for a model's deprecated field
            attributes = value.__dict__
            for name, pack_field in packers:
                fields[name] = pack_field(attributes[name], share)
        else:
            for name, pack_field in packers:
                fields[name] = pack_field(getattr(value, name), share)
        at_default = []
        for name, default, text in defaults:
            if fields[name] == default and repr(fields[name]) == text:
                at_default.append(name)
        if is_digest:
            for name in at_default:
                del fields[name]
            return [RECORD, fields]
        if details:
            return [RECORD, label, fields, at_default, {UNSET: [LIST, *details[UNSET]]}]
        return [RECORD, label, fields, at_default] if at_default else [RECORD, label, fields]

    return pack


def _record_unpacker(
    record: Instance, label: str, parts: Callable[[], dict[str, Codec]]
) -> Callable[[Any], Any]:
    kind, is_dataclass, new = record.kind, type(record) is Dataclass, object.__new__
    assign = plain_setter(kind)

    @cache
    def plan() -> dict[str, Any]:
        return {name: part.unpack for name, part in parts().items()}

    def unpack(packed: Any) -> Any:
        if type(packed) is not list or packed[0] != RECORD or packed[1] != label:
            raise UnusualError
        given, unpackers = packed[2], plan()
        if len(given) != len(unpackers):
            raise UnusualError
        details = _unpack_details(record, *packed[3:]) if len(packed) > 3 else None
        if is_dataclass:
            value = new(kind)
            for name, each in given.items():
                unpack_field = unpackers[name]  # raises for an unknown field
                assign(value, name, each if type(each) in SCALARS else unpack_field(each))
            return value
        fields = {}
        for name, each in given.items():
            unpack_field = unpackers[name]
            fields[name] = each if type(each) in SCALARS else unpack_field(each)
        return rebuild(record, fields, details or {})

    return unpack


def _unpack_details(record: Instance, at_default: Any, *rest: Any) -> dict[str, Any]:
    """Check the optional elements of a packed record, and return its details."""
    if _are_names(at_default):
        if not rest:
            return {}
        (details,) = rest
        unset = _after([LIST], details[UNSET])
        if isinstance(record, Model) and len(details) == 1 and _are_names(unset):
            return {UNSET: unset}
    raise UnusualError


def _are_names(names: Any) -> bool:
    return type(names) is list and {str}.issuperset(map(type, names))
