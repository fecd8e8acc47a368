"""Takes records apart, and puts them together without running any of their code.

A *record* is an instance of a dataclass, an attrs class, a pydantic model or a named tuple. State,
results and finished values are rebuilt this way, because a validator could reject or alter what is
stored, and a restored replica would then differ from the others.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache, lru_cache
from types import MemberDescriptorType
from typing import Any, Final

from ._conversion import ANYTHING, Converter, Instance, Model, Root, Struct
from ._conversion._converter import Walk
from ._conversion._pydantic import UNSET
from ._conversion._records import BELOW_LEVEL_6, MISSING, Attrs, is_same, struct_defaults

EXTRA: Final = "$extra"
_MODEL_DETAILS: Final = frozenset({UNSET, EXTRA})
_BUILT_IN: Final = ("builtins", "collections", "_collections")
_CACHED_HASH: Final = "_attrs_cached_hash"


def read_fields(record: Instance, value: Any) -> dict[str, Any]:
    """Return the fields that are set."""
    return {
        name: item
        for name in record.fields
        if (item := record.read_field(value, name, MISSING)) is not MISSING
    }


def read_details(record: Instance, value: Any, *, is_argument: bool = False) -> dict[str, Any]:
    """Return what a record holds besides its fields.

    Args:
        is_argument: omit the attributes that its constructor sets again.
    """
    details = {} if is_argument else record.other_attributes(value)
    if isinstance(record, Model):
        if unset := [name for name in record.fields if name not in value.model_fields_set]:
            details[UNSET] = unset
        if value.__pydantic_extra__:
            details[EXTRA] = value.__pydantic_extra__
    return details


def note_missing(record: Instance, details: dict[str, Any], missing: set[str]) -> None:
    """Add to the details that these fields were not stored, and so have their defaults."""
    if missing and isinstance(record, Model):
        details[UNSET] = [*details.get(UNSET, ()), *missing]


def construct(record: Instance, fields: dict[str, Any], details: dict[str, Any]) -> Any:
    """Make a record with its constructor. Raises whatever its validators raise."""
    if not isinstance(record, Model):
        return record.construct(fields)
    value = record.construct(fields | details.get(EXTRA, {}))
    value.model_fields_set.difference_update(details.get(UNSET, ()))
    return value


def rebuild(record: Instance, fields: dict[str, Any], details: dict[str, Any]) -> Any:
    """Make a record with exactly these fields and details."""
    kind = record.kind
    if isinstance(record, Struct):
        return _rebuild_struct(kind, fields, details)
    if isinstance(record, Model):
        return _rebuild_model(record, fields, details)
    if details and record.cached_slots and not BELOW_LEVEL_6.get():  # from an earlier release
        details = {name: item for name, item in details.items() if name not in record.cached_slots}
    if issubclass(kind, tuple):
        value, attributes = tuple.__new__(kind, [fields[name] for name in record.fields]), details
    else:
        value, attributes = object.__new__(kind), fields | details
    if isinstance(record, Attrs) and _caches_hash(kind):
        attributes[_CACHED_HASH] = None
    properties = managed_fields(record) if details else ()
    for name, item in attributes.items():
        if name not in properties:
            object.__setattr__(value, name, item)
    for name in properties:
        # A setter is a validator too. Usually the details have restored what it stores.
        if name in fields and not _has(value, name, fields[name]):
            for each, item in {name: fields[name], **details}.items():
                object.__setattr__(value, each, item)
    return value


def plain_setter(kind: Any) -> Callable[[Any, str, Any], None]:
    """Return `object.__setattr__`, or the much faster `setattr` if that does the same."""
    return setattr if kind.__setattr__ is object.__setattr__ else object.__setattr__


def rebuild_plain(
    record: Instance, plain: dict[Any, Any], derived: dict[str, Any], depth: int, walk: Walk
) -> Any:
    """Make a record from its plain form. What is in `derived` takes precedence."""
    given, details = record.untagged(plain, walk), dict[str, Any]()
    if isinstance(record, Model):
        given, details[UNSET], details[EXTRA] = record.split(given, depth, walk)
    fields = record.convert_fields(given, depth, walk, encode=False)
    if isinstance(record, Model):
        for name in record.enum_fields:
            if name in given:
                fields[name] = ANYTHING.decode(given[name], depth, walk)
    if len(given) != len(record.fields):
        note_missing(record, details, record.fields.keys() - given.keys())
    for name, item in derived.items():
        (fields if name in record.fields else details).update({name: item})
    return rebuild(record, fields, details)


class Trusting(Walk):
    """Decodes plain forms without constructors, and so without derived attributes."""

    def restore(self, record: Instance, plain: Any, depth: int) -> Any:
        return rebuild_plain(record, plain, {}, depth, self) if type(plain) is dict else MISSING

    def restore_root(self, root: Root, plain: Any, depth: int) -> Any:
        content = plain["root"] if root.is_wrapped(plain) else plain
        return rebuild(root.record, {"root": root.stored.decode(content, depth, self)}, {})


def _has(value: Any, name: str, item: Any) -> bool:
    try:
        return is_same(getattr(value, name), item)
    except (AttributeError, LookupError, TypeError, ValueError):  # the getter lacks its storage
        return False


@lru_cache(maxsize=1024)
def managed_fields(record: Instance) -> tuple[str, ...]:
    """Return the fields that a property or a custom descriptor stores."""
    kinds = {name: type(inspect.getattr_static(record.kind, name, None)) for name in record.fields}
    return tuple(
        name
        for name, kind in kinds.items()
        if kind is property or (hasattr(kind, "__set__") and kind.__module__ not in _BUILT_IN)
    )


def _rebuild_struct(kind: Any, fields: dict[str, Any], details: dict[str, Any]) -> Any:
    if hasattr(kind, "__post_init__"):
        slots = _struct_slots(kind)
        if len(fields) != len(slots):
            fields = _with_defaults(kind, fields)
        value = _allocator()(kind, 0)
        for name, assign in slots.items():
            assign(value, fields[name])
    else:
        value = kind(**fields)
    if details and kind.__dictoffset__:
        vars(value).update(details)
    return value


@cache
def _allocator() -> Callable[[type, int], Any]:
    """Return the function of CPython's stable ABI that makes an instance with empty slots.

    `object.__new__` rejects a struct, and its constructor always calls `__post_init__`. A subclass
    that overrides it would appear in the `__subclasses__()` of the user's class.
    """
    import ctypes  # late, because some builds of Python lack it

    prototype = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object, ctypes.c_ssize_t)
    return prototype(("PyType_GenericAlloc", ctypes.pythonapi))


@lru_cache(maxsize=1024)
def _struct_slots(kind: Any) -> dict[str, Callable[[Any, Any], None]]:
    """Return the setters of a struct's fields. They work even if it is frozen."""
    return {
        name: member.__set__
        for base in reversed(kind.__mro__)
        for name, member in vars(base).items()
        if type(member) is MemberDescriptorType and name in kind.__struct_fields__
    }


def _with_defaults(kind: Any, fields: dict[str, Any]) -> dict[str, Any]:
    """Replace the deleted fields of a struct as its constructor would."""
    fields = fields.copy()
    for name, default, factory in struct_defaults(kind):
        if name not in fields:
            if default is MISSING:
                raise TypeError(f"Missing required argument '{name}'")
            fields[name] = default if factory is None else factory()
    return fields


def _rebuild_model(record: Model, fields: dict[str, Any], details: dict[str, Any]) -> Any:
    kind, extra, assign = record.kind, details.get(EXTRA, {}), object.__setattr__
    value, attributes = object.__new__(kind), {name: fields[name] for name in record.fields}
    private = _private_attributes(kind, details) if kind.__private_attributes__ else None
    if not _MODEL_DETAILS.issuperset(details):
        skipped = private or ()
        attributes |= {
            name: item for name, item in details.items() if name[:1] != "$" and name not in skipped
        }
    assign(value, "__dict__", attributes)
    assign(value, "__pydantic_fields_set__", {*fields, *extra}.difference(details.get(UNSET, ())))
    # A root model has class attributes in place of the other two slots.
    if not kind.__pydantic_root_model__:
        assign(value, "__pydantic_extra__", extra if record.allows_extra else None)
    if private is not None or not kind.__pydantic_root_model__:
        assign(value, "__pydantic_private__", private)
    return value


def _private_attributes(kind: Any, details: dict[str, Any]) -> dict[str, Any]:
    return {
        name: details[name] if name in details else (info.default_factory or info.get_default)()
        for name, info in kind.__private_attributes__.items()
        if name in details
        or info.default_factory is not None
        or type(info.default).__name__ != "PydanticUndefinedType"
    }


def _caches_hash(kind: type) -> bool:
    code = getattr(kind.__hash__, "__code__", None)
    return code is not None and _CACHED_HASH in code.co_names


@lru_cache(maxsize=4096)
def has_caches(converter: Converter) -> bool:
    """Whether a value of this annotation can have a record with `cached_slots`."""
    return any(isinstance(each, Instance) and each.cached_slots for each in converter.reachable())


def is_frozen(record: Instance) -> bool:
    """Whether the fields of a record cannot be assigned."""
    kind = record.kind
    if isinstance(record, Model):
        return bool(kind.model_config.get("frozen")) and not kind.__private_attributes__
    if isinstance(record, Attrs):
        return bool(kind.__setattr__.__name__ == "_frozen_setattrs")
    if isinstance(record, Struct):
        return bool(kind.__struct_config__.frozen)
    return issubclass(kind, tuple) or bool(kind.__dataclass_params__.frozen)
