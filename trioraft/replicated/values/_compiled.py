"""The fast path for finished arguments: closures that are built once per annotation.

It covers records without derived attributes, lists, tuples of one type, dicts with scalar keys,
optionals, enums, scalars and the standard text types. It returns exactly what the slow path in
`_finished` would. It gives up on anything unusual, so only the slow path reports errors, and it
runs no hook or validator, so a second attempt repeats none.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

from ._aliases import Origin, needs_constructor
from ._conversion import ANYTHING, Choice, Converter, Entries, Instance, Items, Model, Union
from ._conversion._converter import ITEMS_MAX, NONE, SCALARS, SEQUENCES, Walk, checked_scalar
from ._conversion._pydantic import UNSET
from ._conversion._records import Dataclass
from ._conversion._scalars import SCALAR_CONVERTERS, Primitive, Text
from ._finished import finished_default, unpack_finished
from ._instances import managed_fields, read_details, rebuild
from ._typed import LEAF, RECORD
from ._values import LIST, TUPLE

_NESTING_MAX: Final = 12
"""Keeps values far below the depth limits, and excludes recursive annotations."""

_ITEMS_MAX: Final = ITEMS_MAX // 2
"""The slow path counts the unset fields of a model twice."""

_NO_WALK: Final = Walk(0, 0)
"""For the converters of leaves, which do not use it."""


class _UnusualError(Exception):
    """An annotation or a value needs the slow path."""


class _Codec(NamedTuple):
    pack: Callable[[Any, int], Any]
    """Checks and packs a value that may contain the given number of items."""
    unpack: Callable[[Any], Any]
    """Unpacks anything but a scalar, which is its own packed form whatever the annotation says."""
    has_validators: bool = False


def try_pack(value: Any, converter: Converter, origin: Origin) -> Any:
    """Do the work of `check_type` and `pack_finished`, or return None if they have to decide."""
    if (codec := _compiled(converter)) is None or (packed := _pack(codec, value)) is None:
        return None
    return None if codec.has_validators and needs_constructor(value, converter, origin) else packed


def is_known_to_fit(value: Any, converter: Converter) -> bool:
    """Whether a value certainly passes `check_type`, and can be packed and encoded."""
    return (codec := _compiled(converter)) is not None and _pack(codec, value) is not None


def is_packed_exactly(packed: Any, converter: Converter) -> bool:
    """Whether the result of `unpack_argument` certainly passes `check_type`."""
    try:
        codec = _compiled(converter)
        return codec is not None and _pack(codec, codec.unpack(packed)) is not None
    except Exception:  # noqa: BLE001  # the slow path decides
        return False


def unpack_argument(packed: Any, converter: Converter, path: str) -> Any:
    """Like `unpack_finished`."""
    if (codec := _compiled(converter)) is not None:
        try:
            return codec.unpack(packed)
        except Exception:  # noqa: BLE001, S110  # the slow path decides
            pass
    return unpack_finished(packed, converter, path)


def _pack(codec: _Codec, value: Any) -> Any:
    try:
        return codec.pack(value, _ITEMS_MAX)
    except Exception:  # noqa: BLE001  # the slow path decides
        return None


@lru_cache(maxsize=4096)
def _compiled(converter: Converter) -> _Codec | None:
    try:
        return _compile(converter, 0)
    except Exception:  # noqa: BLE001  # the slow path may never need the part that has failed
        return None


@lru_cache(maxsize=4096)
def _compile(converter: Converter, depth: int) -> _Codec:
    if depth > _NESTING_MAX or converter.is_external:
        raise _UnusualError
    if type(converter) is Primitive or converter is ANYTHING:
        return _scalar(converter.forms & SCALARS)
    if isinstance(converter, Text):
        return _text(converter)
    if type(converter) is Choice:
        return _leaf(converter)
    if type(converter) is Union:
        others = [each for each in converter.members if each is not SCALAR_CONVERTERS[NONE]]
        if len(converter.members) == 2 and len(others) == 1 and NONE not in others[0].forms:
            return _optional(_compile(others[0], depth))
    if type(converter) is Items and SEQUENCES.issuperset(converter.kinds):
        return _sequence(converter, _compile(converter.item, depth + 1))
    if type(converter) is Entries and converter.kind is dict and type(converter.key) is Primitive:
        return _mapping(_scalar(converter.key.forms), _compile(converter.item, depth + 1))
    if isinstance(converter, Instance) and not managed_fields(converter):
        fields = converter.fields.items()
        parts = {name: _compile(field.converter, depth + 1) for name, field in fields}
        validates = converter.has_validators or any(each.has_validators for each in parts.values())
        return _Codec(
            _record_packer(converter, parts), _record_unpacker(converter, parts), validates
        )
    raise _UnusualError


def _share(items_max: int, count: int) -> int:
    """Divide the limit of a container evenly among its items, which needs no shared counter."""
    if count > items_max:
        raise _UnusualError
    return items_max // (count or 1) - 1


def _scalar(kinds: frozenset[type]) -> _Codec:
    def pack(value: Any, _items_max: int) -> Any:
        if (kind := type(value)) not in kinds:
            raise _UnusualError
        return value if kind is str and value.isascii() else checked_scalar(value)

    def unpack(_packed: Any) -> Any:
        raise _UnusualError

    return _Codec(pack, unpack)


def _text(text: Text) -> _Codec:
    kind, name, to_text, parse = text.kind, text.name, text.format, text.parse

    def pack(value: Any, _items_max: int) -> Any:
        if type(value) is not kind:
            raise _UnusualError
        return [LEAF, name, to_text(value)]

    def unpack(packed: Any) -> Any:
        tag, label, plain = packed
        if type(packed) is not list or tag != LEAF or label != name:
            raise _UnusualError
        return parse(plain)

    return _Codec(pack, unpack)


def _leaf(leaf: Converter) -> _Codec:
    name, encode, decode = leaf.name, leaf.encode, leaf.decode

    def pack(value: Any, _items_max: int) -> Any:
        plain, kind = encode(value, 0, _NO_WALK), type(value)
        return value if kind in SCALARS else [LEAF, kind.__name__, plain]

    def unpack(packed: Any) -> Any:
        tag, label, plain = packed
        if type(packed) is not list or tag != LEAF or label != name or not leaf.changes_values:
            raise _UnusualError
        return decode(plain, 0, _NO_WALK)

    return _Codec(pack, unpack)


def _optional(member: _Codec) -> _Codec:
    pack_member = member.pack

    def pack(value: Any, items_max: int) -> Any:
        return None if value is None else pack_member(value, items_max)

    return member._replace(pack=pack)


def _sequence(converter: Items, item: _Codec) -> _Codec:
    tags = {kind: LIST if kind is list else TUPLE for kind in converter.kinds}
    pack_item, unpack_item, has_validators = item

    def pack(value: Any, items_max: int) -> Any:
        tag, share = tags[type(value)], _share(items_max, len(value))
        return [tag, *[pack_item(each, share) for each in value]]

    def unpack(packed: Any) -> Any:
        if type(packed) is not list or packed[0] not in (LIST, TUPLE):
            raise _UnusualError
        items = [each if type(each) in SCALARS else unpack_item(each) for each in packed[1:]]
        return items if packed[0] == LIST else tuple(items)

    return _Codec(pack, unpack, has_validators)


def _mapping(keys: _Codec, item: _Codec) -> _Codec:
    pack_key = keys.pack
    pack_item, unpack_item, has_validators = item

    def pack(value: Any, items_max: int) -> Any:
        if type(value) is not dict:
            raise _UnusualError
        share = _share(items_max, len(value))
        return {pack_key(key, 0): pack_item(each, share) for key, each in value.items()}

    def unpack(packed: Any) -> Any:
        if type(packed) is not dict:
            raise _UnusualError
        pairs = packed.items()
        return {key: each if type(each) in SCALARS else unpack_item(each) for key, each in pairs}

    return _Codec(pack, unpack, has_validators)


def _record_packer(record: Instance, parts: dict[str, _Codec]) -> Callable[[Any, int], Any]:
    kind, label, is_model = record.kind, record.tag, isinstance(record, Model)
    packers = [(name, part.pack) for name, part in parts.items()]
    defaults = [
        (name, *finished_default(field))
        for name, field in record.fields.items()
        if field.default is not None
    ]

    def pack(value: Any, items_max: int) -> Any:
        if type(value) is not kind:
            raise _UnusualError
        details = read_details(record, value) if is_model else record.other_attributes(value)
        if details and not (is_model and details.keys() == {UNSET}):
            raise _UnusualError
        share, fields, at_default = _share(items_max, len(packers)), {}, []
        for name, pack_field in packers:
            fields[name] = pack_field(getattr(value, name), share)
        for name, default, text in defaults:
            if fields[name] == default and repr(fields[name]) == text:
                at_default.append(name)
        if details:
            return [RECORD, label, fields, at_default, {UNSET: [LIST, *details[UNSET]]}]
        return [RECORD, label, fields, at_default] if at_default else [RECORD, label, fields]

    return pack


def _record_unpacker(record: Instance, parts: dict[str, _Codec]) -> Callable[[Any], Any]:
    kind, label, assign = record.kind, record.tag, object.__setattr__
    unpackers = {name: part.unpack for name, part in parts.items()}
    is_dataclass, names = type(record) is Dataclass, unpackers.keys()
    if kind.__setattr__ is assign:
        assign = setattr  # several times faster

    def unpack(packed: Any) -> Any:
        if type(packed) is not list or packed[0] != RECORD or packed[1] != label:
            raise _UnusualError
        given = packed[2]
        if type(given) is not dict or given.keys() != names:
            raise _UnusualError
        details = _unpack_details(*packed[3:]) if len(packed) > 3 else {}
        if is_dataclass and not details:
            value = object.__new__(kind)
            for name, each in given.items():
                assign(value, name, each if type(each) in SCALARS else unpackers[name](each))
            return value
        fields = {}
        for name, each in given.items():
            fields[name] = each if type(each) in SCALARS else unpackers[name](each)
        return rebuild(record, fields, details)

    return unpack


def _unpack_details(at_default: Any, *rest: Any) -> dict[str, Any]:
    """Check the optional elements of a packed record, and return its details."""
    if _are_names(at_default):
        if not rest:
            return {}
        (details,) = rest
        unset = details[UNSET]
        if len(details) == 1 and unset[0] == LIST and _are_names(unset[1:]):
            return {UNSET: unset[1:]}
    raise _UnusualError


def _are_names(names: Any) -> bool:
    return type(names) is list and {str}.issuperset(map(type, names))
