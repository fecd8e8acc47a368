"""Packs the values that `_values.pack` rejects, by their annotations. Needs feature level 2.

Each part that is not serializable is tagged where it stands, and all else is packed as usual::

    [4, class, fields, names, details]  a record; `names` are the fields that have their defaults
    [5, class, plain form]              a value without parts, such as a UUID or an enum member
    [6, "set", items...]                also "frozenset" and "deque"; a set's items are sorted
    [7, "dict", key, value, ...]        a dict with typed keys; also "OrderedDict" and "Counter"

So serializable and typed values can be mixed in any way, and both come back exactly. That matters
for state, where commands from before an annotation have left a dict in the place of a record.

The class is found in the annotation. Its name only selects among the members of a union, and then
starts with ``|``. A record that is alone in its place can therefore be renamed.

Code that lacks a field may drop it if it has its default, because newer code restores it. Any other
difference between the data and the code is a `MismatchError`, which stops a replica: another one
may well decode the same value.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from functools import lru_cache, partial
from itertools import chain
from typing import Any, Final

from ..._errors import VersionError, WireError
from ..._features import FINISHED_LEVEL
from ._annotated import Place, place_of
from ._conversion import (
    ANYTHING,
    BELOW_LEVEL_6,
    NUMPY,
    SECRETS,
    Choice,
    Converter,
    Field,
    Instance,
    MisfitError,
    library_converter,
    numpy_converter,
    python_scalar,
    without_numpy,
)
from ._conversion._converter import Walk, show
from ._instances import construct, note_missing, read_details, read_fields, rebuild
from ._limits import STORED_DEPTH_MAX
from ._values import LIST, SORTED, TUPLE, SortedDict, StateDict, is_scalar, pack, unpack

ARGUMENT: Final = 3
"""Tags a whole argument that has typed parts, ``[3, packed]``, so that others cost nothing more.
Its records go through their constructors on every replica.
"""
RECORD: Final = 4
LEAF: Final = 5
ITEMS: Final = 6
PAIRS: Final = 7
FINISHED: Final = 8
"""Like `ARGUMENT`, for a finished value."""
CHOSEN: Final = "|"
"""Starts the name of a class that selects among the members of a union."""

_WHOLE: Final = (ARGUMENT, FINISHED)
_ITEMS: Final[dict[str, Any]] = {kind.__name__: kind for kind in (set, frozenset, deque)}
_PAIRS: Final[dict[str, Any]] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}


class MismatchError(VersionError):
    """A stored value does not fit the annotations in this process."""


class UnknownError(MisfitError):
    """A `MismatchError` whose path is still being collected."""


def is_typed(argument: Any) -> bool:
    """Whether a packed argument has typed parts."""
    return type(argument) is list and len(argument) == 2 and argument[0] in _WHOLE


def is_finished(argument: Any) -> bool:
    """Whether a packed argument has typed parts, and needs no constructors."""
    return type(argument) is list and len(argument) == 2 and argument[0] == FINISHED


# --- packing --------------------------------------------------------------------------------------


def pack_typed(
    value: Any,
    converter: Converter,
    path: str,
    depth_max: int = STORED_DEPTH_MAX,
    *,
    is_argument: bool = False,
    level: int = FINISHED_LEVEL,
) -> Any:
    """Return a CBOR-encodable copy of a value, at the feature level that `converter` was made for.

    Raises:
        WireError: the annotation does not cover a part of it. The message starts with its path.
    """
    packer = Packer(depth_max, is_argument=is_argument, level=level)
    return packer.pack_at(value, place_of(converter), path)


def pack_numbers(value: Any, converter: Converter, depth_max: int, level: int) -> Any:
    """Like `pack`, for a value that is serializable once Python's scalars replace numpy's. Return
    None for any other value, and if the annotation names a numpy type.
    """
    if level < FINISHED_LEVEL or (plain := without_numpy(value)) is value:
        return None
    if any(each.is_external and each.name.startswith(NUMPY) for each in converter.reachable()):
        return None
    try:
        return pack(plain, "", depth_max)
    except WireError:
        return None


class Packer:
    """Packs values for one purpose."""

    def __init__(
        self,
        depth_max: int,
        *,
        is_argument: bool = False,
        is_digest: bool = False,
        is_state: bool = False,
        level: int = FINISHED_LEVEL,
    ):
        """
        Args:
            is_argument: constructors will run when the values are unpacked.
            is_digest: omit what differs between two compatible revisions of a class.
            is_state: keep the type of a numpy scalar whatever the annotation says. It rounds and
                overflows unlike Python's, so a restored replica would otherwise diverge.
        """
        self._is_state, self._level = is_state, level
        self._depth_max, self._is_argument, self._is_digest = depth_max, is_argument, is_digest

    def pack_at(self, value: Any, place: Place, path: str, first: int = 0) -> Any:
        """Like `pack_typed`. A list or tuple may be a slice that starts at the index `first`."""
        try:
            if type(value) is list or type(value) is tuple:
                tag = LIST if type(value) is list else TUPLE
                return [tag, *self._items(value, place, 1, first)]
            return self._pack(value, place, 0)
        except MisfitError as misfit:
            raise misfit.at(path) from misfit.__cause__

    def _pack(self, value: Any, place: Place, depth: int) -> Any:
        if is_scalar(value):
            return value
        kind = dict if type(value) is StateDict else type(value)
        if depth >= self._depth_max:
            raise MisfitError(f"nested more than {self._depth_max} deep, or contains itself")
        depth += 1
        if kind is list or kind is tuple:
            return [LIST if kind is list else TUPLE, *self._items(value, place, depth)]
        if kind is dict and all(map(is_scalar, value)):
            return dict(self._pairs(value, place, depth))
        if kind is SortedDict:
            return [SORTED, *chain.from_iterable(self._pairs(value, place, depth))]
        if kind is dict or (kind in place.containers and kind.__name__ in _PAIRS):
            return [PAIRS, kind.__name__, *chain.from_iterable(self._pairs(value, place, depth))]
        if kind in place.containers:
            return [ITEMS, kind.__name__, *self._members(value, place, depth)]
        for record in place.records:
            if record.kind is kind:
                return self._record(value, record, place, depth)
        return self._leaf(value, place, depth)

    def _items(self, value: Any, place: Place, depth: int, first: int = 0) -> list[Any]:
        items: list[Any] = []
        try:
            for index, item in enumerate(value, first):
                items.append(self._pack(item, place.item(index), depth))
        except MisfitError as misfit:
            # A position in a set differs between processes.
            is_set = type(value) in (set, frozenset)
            misfit.steps.append("{...}" if is_set else f"[{first + len(items)}]")
            raise
        return items

    def _members(self, value: Any, place: Place, depth: int) -> list[Any]:
        if type(value) is not deque:
            return sorted(self._items(value, place, depth), key=repr)
        if value.maxlen is not None:
            raise MisfitError("a deque would lose its maxlen: use one without")
        return self._items(value, place, depth)

    def _pairs(self, value: Any, place: Place, depth: int) -> Iterator[tuple[Any, Any]]:
        for index, (key, item) in enumerate(value.items()):
            try:
                packed = self._pack(key, place.key, depth)
            except MisfitError as misfit:
                misfit.steps.append(f".keys()[{index}]")
                raise
            try:
                yield packed, self._pack(item, place.value(key), depth)
            except MisfitError as misfit:
                shown = key if type(key).__name__ in SECRETS else to_plain_form(packed)
                misfit.steps.append(f"[{show(shown)}]")
                raise

    def _record(
        self, value: Any, record: Instance, place: Place, depth: int, *, is_chosen: bool = False
    ) -> list[Any]:
        if depth >= self._depth_max:
            raise MisfitError(f"nested more than {self._depth_max} deep, or contains itself")
        fields, defaults, name = {}, [], ""
        try:
            for name, item in read_fields(record, value).items():
                field = record.fields[name]
                fields[name] = self._pack(item, place_of(field.converter), depth + 1)
                if field.default is not None and self._is_default(fields[name], field):
                    defaults.append(name)
            if self._is_digest:
                return [RECORD, {name: fields[name] for name in sorted(fields.keys() - defaults)}]
            details: dict[str, Any] = {}
            for name, item in read_details(record, value, is_argument=self._is_argument).items():
                self._add_detail(details, record, name, item, depth + 1)
        except MisfitError as misfit:
            misfit.steps.append(f".{name}")
            raise
        if len(place.records) > 1 and [each.tag for each in place.records].count(record.tag) > 1:
            raise MisfitError(f"two members of the union are named {record.tag}: rename one")
        label = CHOSEN + record.tag if is_chosen or len(place.records) > 1 else record.tag
        if details:
            return [RECORD, label, fields, defaults, details]
        return [RECORD, label, fields, defaults] if defaults else [RECORD, label, fields]

    def _add_detail(
        self, details: dict[str, Any], record: Instance, name: str, item: Any, depth: int
    ) -> None:
        details[name] = self._pack(item, _place_of_detail(record, name), depth)

    def _is_default(self, packed: Any, field: Field) -> bool:
        kind: Any = type(self)
        default, text = packed_default(
            field, kind, self._is_argument, self._is_digest, BELOW_LEVEL_6.get()
        )
        # NB: the text tells 1 from True and 1.0. A NaN is never a default.
        return bool(packed == default) and repr(packed) == text

    def _leaf(self, value: Any, place: Place, depth: int) -> Any:
        error = None
        for leaf in place.leaves:
            try:
                walk = Walk(self._depth_max, None, self._level)
                plain = self._encode_leaf(leaf, value, depth, walk)
            except MisfitError as misfit:
                if isinstance(value, getattr(leaf, "kind", ())):
                    error = misfit
                continue
            try:
                packed = pack(plain, "its plain form", self._depth_max, depth)
            except WireError as wrong:
                raise MisfitError(str(wrong)) from None
            label = _label(leaf, value)
            if self._is_digest:
                return [LEAF, packed]
            return [LEAF, label if len(place.leaves) == 1 else CHOSEN + label, packed]
        if self._level >= FINISHED_LEVEL and (scalar := python_scalar(value)) is not value:
            kind: Any = type(value)
            exact = library_converter(kind) if self._is_state else None
            return scalar if exact is None else [LEAF, CHOSEN + exact.name, scalar]
        if type(value) is int:
            raise MisfitError("an int must fit in 64 bits: use Decimal or str for a larger one")
        raise error or MisfitError(place.why_not(type(value)))

    def _encode_leaf(self, leaf: Converter, value: Any, depth: int, walk: Walk) -> Any:
        return leaf.encode(value, depth, walk)


def _label(leaf: Converter, value: Any) -> str:
    # A `Literal` of enum members has their values in its name.
    return type(value).__name__ if isinstance(value, enum.Enum) else leaf.name


def _place_of_detail(record: Instance, name: str) -> Place:
    return place_of(ANYTHING if name.startswith("$") else detail_converter(record, name))


@lru_cache(maxsize=1024)
def detail_converter(record: Instance, name: str) -> Converter:
    """Return the converter for an attribute of a record that is not a field."""
    return record.hints.converter(name)


@lru_cache(maxsize=4096)
def packed_default(
    field: Field, kind: Any, is_argument: bool, is_digest: bool, stores_caches: bool
) -> tuple[Any, str]:
    """Return the default of a field as a class of `Packer` packs it, and the `repr` of that."""
    packer = kind(STORED_DEPTH_MAX, is_argument=is_argument, is_digest=is_digest, level=0)
    token = BELOW_LEVEL_6.set(stores_caches)
    try:
        packed = packer.pack_at(field.default and field.default(), place_of(field.converter), "")
    except WireError:  # such as a sentinel, which no stored value can be
        return None, ""
    finally:
        BELOW_LEVEL_6.reset(token)
    return packed, repr(packed)


# --- unpacking ------------------------------------------------------------------------------------


def unpack_typed(packed: Any, converter: Converter, path: str, *, purpose: str = "state") -> Any:
    """Reverse `pack_typed`.

    Args:
        purpose: for ``"argument"``, constructors and their validators run. For ``"result"``,
            unknown fields are dropped, so that an older caller can still read it.

    Raises:
        MismatchError: the annotation does not cover the value.
        WireError: the input is malformed.
        Exception: whatever a validator raises.
    """
    return Unpacker(purpose).unpack_at(packed, place_of(converter), path)


class Unpacker:
    """Unpacks values for one purpose."""

    def __init__(self, purpose: str) -> None:
        self._purpose = purpose

    def unpack_at(self, packed: Any, place: Place, path: str) -> Any:
        """Like `unpack_typed`."""
        try:
            return self.unpack(packed, place)
        except MisfitError as misfit:
            if isinstance(misfit, UnknownError):
                raise MismatchError(str(misfit.at(path))) from None
            raise misfit.at(path) from misfit.__cause__

    def unpack(self, packed: Any, place: Place) -> Any:
        """Unpack a part of a value. Raises `MisfitError`."""
        if type(packed) is dict:
            return {key: self.unpack(item, place.value(key)) for key, item in packed.items()}
        if type(packed) is not list:
            return packed
        tag = packed[0] if packed else None
        if tag in (LIST, TUPLE):
            items = self._items(packed[1:], place)
            return items if tag == LIST else tuple(items)
        if tag == SORTED:
            return SortedDict(self._pairs(packed[1:], place))
        match packed[1:]:
            case [str(label), plain] if tag == LEAF:
                return self._leaf(label, unpack(plain), place)
            case [str(label), dict(fields), *rest] if tag == RECORD and _is_tail(rest):
                return self._record(self._choose(label, place), fields, *rest)
            case [str(name), *items] if tag == ITEMS and name in _ITEMS:
                return _ITEMS[name](self._items(items, place))
            case [str(name), *items] if tag == PAIRS and name in _PAIRS:
                return _PAIRS[name](dict(self._pairs(items, place)))
        raise MisfitError("a list without its kind")

    def _items(self, packed: list[Any], place: Place) -> list[Any]:
        items: list[Any] = []
        try:
            for index, item in enumerate(packed):
                items.append(self.unpack(item, place.item(index)))
        except MisfitError as misfit:
            misfit.steps.append(f"[{len(items)}]")
            raise
        return items

    def _pairs(self, packed: list[Any], place: Place) -> Iterator[tuple[Any, Any]]:
        for packed_key, item in zip(packed[::2], packed[1::2], strict=True):
            key = self.unpack(packed_key, place.key)
            yield key, self.unpack(item, place.value(key))

    def _record(
        self, record: Instance, packed: dict[Any, Any], defaults: Any = (), details: Any = ()
    ) -> Any:
        known, fields, others = record.fields, {}, dict[str, Any]()
        name = ""
        try:
            for name, item in packed.items():
                if name in known:
                    fields[name] = self._field(item, known[name])
                elif name not in defaults and self._purpose != "result":
                    raise UnknownError(f"{record.name} has no such field")
            for name, field in known.items():
                if name not in fields and field.default is not None:
                    fields[name] = field.default()
                elif name not in fields and not field.is_optional:
                    raise UnknownError(f"missing, and {record.name} gives it no constant default")
            for name in details:
                self._add_detail(others, record, name, details[name])
        except MisfitError as misfit:
            misfit.steps.append(f".{name}")
            raise
        note_missing(record, others, known.keys() - packed.keys())
        return (construct if self._purpose == "argument" else rebuild)(record, fields, others)

    def _add_detail(
        self, details: dict[str, Any], record: Instance, name: str, packed: Any
    ) -> None:
        details[name] = self.unpack(packed, _place_of_detail(record, name))

    def _choose(self, label: str, place: Place) -> Instance:
        name = label.removeprefix(CHOSEN)
        if len(place.records) == 1 and name == label:
            return place.records[0]
        for record in place.records:
            if record.tag == name:
                return record
        raise UnknownError(f"the annotation does not have the class {show(name)}")

    def _field(self, packed: Any, field: Field) -> Any:
        if field.converter.name == "ImportString":  # its validator imports what the sender names
            raise MisfitError("ImportString would import code by a received name: use an enum")
        return self.unpack(packed, place_of(field.converter))

    def _leaf(self, label: str, plain: Any, place: Place) -> Any:
        name = label.removeprefix(CHOSEN)
        if name.startswith(NUMPY):  # state keeps these without an annotation
            if (exact := numpy_converter(name)) is None:
                raise UnknownError(f"{show(name)} needs `import numpy` at the top of the module")
            return exact.decode(plain, 0, Walk(STORED_DEPTH_MAX, None))
        is_alone = len(place.leaves) == 1 and name == label
        error = None
        for leaf in place.leaves:
            if not (is_alone or leaf.name == name or isinstance(leaf, Choice)):
                continue
            try:
                value = self._decode_leaf(leaf, plain, Walk(STORED_DEPTH_MAX, None))
            except MisfitError as misfit:
                if misfit.__cause__ is not None and not misfit.is_local:
                    raise  # the user's code has rejected it
                error = UnknownError(misfit.text, *misfit.steps)
            else:
                if is_alone or _label(leaf, value) == name:
                    return value
        raise error or UnknownError(f"the annotation does not have {show(name)}")

    def _decode_leaf(self, leaf: Converter, plain: Any, walk: Walk) -> Any:
        return leaf.decode(plain, 0, walk)


def _is_tail(rest: list[Any]) -> bool:
    """Whether these are the optional elements of a packed record."""
    is_shaped = [*map(type, rest)] in ([], [list], [list, dict])
    return is_shaped and all(type(name) is str for part in rest for name in part)


# --- without a class ------------------------------------------------------------------------------


def to_plain_form(packed: Any, *, masks_secrets: bool = False) -> Any:
    """Return a packed value as a person would write it in JSON. Needs no annotation.

    Raises:
        WireError: the input is malformed.
    """
    convert = _masked_plain_form if masks_secrets else to_plain_form
    if type(packed) is dict:
        return {key: convert(item) for key, item in packed.items()}
    if type(packed) is not list:
        return packed
    tag = packed[0] if packed else None
    match packed[1:]:
        case [inner] if tag in _WHOLE:
            return convert(inner)
        case items if tag in (LIST, TUPLE):
            return (list if tag == LIST else tuple)(map(convert, items))
        case [str(label), plain] if tag == LEAF:
            is_masked = masks_secrets and label.removeprefix(CHOSEN) in SECRETS
            return "**********" if is_masked else convert(plain)
        case [str(label), dict(fields), *_] if tag == RECORD:
            return ({"$type": label[1:]} if label[:1] == CHOSEN else {}) | convert(fields)
        case [str(), *items] if tag == ITEMS:
            return [*map(convert, items)]
        case items if tag in (SORTED, PAIRS):
            flat = [*map(convert, items[tag == PAIRS :])]
            pairs = [[*pair] for pair in zip(flat[::2], flat[1::2], strict=False)]
            return dict(pairs) if all(map(is_scalar, flat[::2])) else pairs
    raise WireError("a list without its kind")


_masked_plain_form: Final = partial(to_plain_form, masks_secrets=True)


def first_unlisted(packed: Any, table: dict[str, list[str]]) -> tuple[str, str] | None:
    """Return the class and the name of the first field that is not at its default, or the
    `member_name` of the first leaf, that `table` lacks although it has the class.
    """
    inner = packed
    if type(packed) is dict:
        inner = packed.values()
    elif packed[0] == LEAF:
        kind = packed[1].removeprefix(CHOSEN)
        if kind in table and (name := member_name(packed[2])) not in table[kind]:
            return kind, name
        return None
    elif packed[0] == RECORD:
        _, label, fields, *rest = packed
        if rest:
            fields = {name: item for name, item in fields.items() if name not in rest[0]}
        if (listed := table.get(kind := label.removeprefix(CHOSEN))) is not None:
            for name in fields:
                if name not in listed:
                    return kind, name
        inner = [*fields.values(), *rest[1:]]
    for item in inner:
        if (type(item) is list or type(item) is dict) and (found := first_unlisted(item, table)):
            return found
    return None


def without_defaults(packed: Any) -> Any:
    """Reduce each record to the fields that are not at their defaults. Unlike the packed value, the
    result is the same for a release that has added a field or renamed the class.
    """
    if type(packed) is dict:
        return {key: without_defaults(item) for key, item in packed.items()}
    if type(packed) is not list:
        return packed
    if packed[0] != RECORD:
        return [*map(without_defaults, packed)]
    _, _, fields, *rest = packed
    return [without_defaults(fields[name]) for name in fields if not rest or name not in rest[0]]


def member_name(plain: Any) -> str:
    """Return the name by which a group knows the enum member with this plain form."""
    return f"({plain!r})"
