"""Converters for pydantic models. pydantic is never imported: whoever has a model has done that."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from functools import cached_property, partial
from typing import Any, Final

from ...._errors import full_name
from ._converter import ANYTHING, Converter, MisfitError, Unsupported, Walk, run_user_code, show
from ._custom import Custom
from ._records import (
    DEFAULTS,
    MISSING,
    TAG,
    Field,
    Hints,
    Instance,
    constant_factory,
    is_same,
    make_field,
)
from ._scalars import Choice

UNSET: Final = "$unset"
"""The key that lists the fields that were left at their defaults. Without it, a decoded model would
give other results for ``model_dump(exclude_unset=True)``, which is how partial updates are written.
"""


def is_model(kind: type) -> bool:
    """Whether a class is a model of pydantic 2."""
    main = sys.modules.get("pydantic.main")
    return main is not None and issubclass(kind, main.BaseModel) and hasattr(kind, "model_fields")


def is_base_model(kind: type) -> bool:
    """Whether a class is `BaseModel` itself."""
    return full_name(kind) == "pydantic.main.BaseModel"


def model_converter(name: str, kind: Any, hints: Hints) -> Converter:
    """Return the converter for a model."""
    if "validate_by_name" not in sys.modules["pydantic.config"].ConfigDict.__annotations__:
        return Unsupported(name, "models need pydantic 2.11 or later: upgrade it")
    for private, info in kind.__private_attributes__.items():
        if info.default_factory is not None and constant_factory(info.default_factory) is None:
            problem = f"decoding {name} would run the default factory of {private}: make it a field"
            return Unsupported(name, problem)
    return (Root if kind.__pydantic_root_model__ else Model)(name, kind, hints)


def special_converter(kind: type) -> Converter | None:
    """Return the converter for one of pydantic's own field types, such as `HttpUrl`."""
    module, name = kind.__module__, kind.__name__
    if module == "pydantic.networks" and name.endswith(("Url", "Dsn")):
        return Custom(name, kind, lambda: ANYTHING, str, kind)
    return None


def imports_code(annotation: Any) -> bool:
    """Whether an annotation, or an item of its metadata, is `ImportString`."""
    kind = annotation if isinstance(annotation, type) else type(annotation)
    return full_name(kind) == "pydantic.types.ImportString"


MARKERS: Final = {
    "EmailStr": "builtins.str",
    "AwareDatetime": "datetime.datetime",
    "NaiveDatetime": "datetime.datetime",
    "PastDatetime": "datetime.datetime",
    "FutureDatetime": "datetime.datetime",
    "PastDate": "datetime.date",
    "FutureDate": "datetime.date",
}
"""Classes of pydantic that only add a validator, and the types of their values."""


def marked_type(kind: type) -> Any:
    """Return the type that a marker class of pydantic stands for, or None."""
    if not kind.__module__.startswith("pydantic.") or kind.__name__ not in MARKERS:
        return None
    module, _, name = MARKERS[kind.__name__].partition(".")
    return getattr(sys.modules[module], name)


def _read_stored(value: Any, name: str, default: Any) -> Any:
    """Read a field of a model past the descriptor that warns if it is deprecated."""
    stored = value.__dict__
    return stored[name] if name in stored else getattr(value, name, default)


class Model(Instance):
    """A model. Fields are stored by name, and its aliases and serializers do not apply."""

    def __init__(self, name: str, kind: Any, hints: Hints) -> None:
        super().__init__(name, kind, hints)
        # The fields of an incomplete model may turn out to be deprecated.
        fields = kind.model_fields.values()
        if not kind.__pydantic_complete__ or any(each.deprecated is not None for each in fields):
            self.read_field = _read_stored

    def read_fields(self) -> Iterator[tuple[str, Field]]:
        if not self.kind.__pydantic_complete__:
            self.kind.model_rebuild(raise_errors=False)
        for name, info in self.kind.model_fields.items():
            converter = self.hints.read(info.annotation)
            if any(map(imports_code, info.metadata)):
                converter = FORBIDDEN
            elif self.kind.model_config.get("use_enum_values") and _has_only_enums(converter):
                converter = _EnumValues(converter)
            default = MISSING if info.is_required() else info.default
            yield name, make_field(converter, default, info.default_factory)

    def is_loose(self, *, encode: bool) -> bool:
        return True  # pydantic checks the field

    def add_details(self, value: Any, plain: dict[str, Any], depth: int, walk: Walk) -> None:
        if extra := value.__pydantic_extra__:
            for name in extra:
                if name in plain or name.startswith("$"):
                    raise MisfitError(f"an extra field must not be named {show(name)}")
            plain.update(ANYTHING.encode(extra, depth, walk))
        if unset := [name for name in self.fields if name not in value.model_fields_set]:
            plain[UNSET] = ANYTHING.encode(unset, depth + 1, walk)

    def other_attributes(self, value: Any) -> dict[str, Any]:
        found = super().other_attributes(value)
        found.pop("__pydantic_private__", None)  # a root model has no slot for it
        return found | (value.__pydantic_private__ or {})

    @cached_property
    def has_validators(self) -> bool:
        return not self.kind.__pydantic_complete__ or _validates(self.kind.__pydantic_core_schema__)

    @cached_property
    def allows_extra(self) -> bool:
        """Whether it keeps the fields that it does not declare."""
        return bool(self.kind.model_config.get("extra") == "allow")

    @cached_property
    def enum_fields(self) -> list[str]:
        """The fields that hold values, where their converters decode to enum members."""
        return [name for name, each in self.fields.items() if type(each.converter) is _EnumValues]

    def split(
        self, plain: dict[Any, Any], depth: int, walk: Walk
    ) -> tuple[dict[Any, Any], list[str], dict[str, Any]]:
        """Split an untagged plain form into its fields, the unset names and the decoded extras."""
        given, extra = dict(plain), {}
        unset = given.pop(UNSET, [])
        if type(unset) is not list or (unset and any(type(name) is not str for name in unset)):
            raise MisfitError(f'"{UNSET}" must be a list of field names')
        if self.allows_extra:
            extra = {name: given.pop(name) for name in list(given) if name not in self.fields}
            extra = ANYTHING.decode(extra, depth, walk)
        return given, unset, extra

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if (restored := walk.restore(self, plain, depth)) is not MISSING:
            return restored
        given, unset, extra = self.split(self.untagged(plain, walk), depth, walk)
        values = self.convert_fields(given, depth, walk, encode=False)
        # pydantic does not validate defaults, so leave those to it.
        for name, field in self.fields.items():
            if field.default is not None and (name in unset or name not in given):
                default = field.default()
                if run_user_code(self.name, is_same, values[name], default):
                    del values[name]
        value = run_user_code(self.name, self.construct, values | extra)
        value.model_fields_set.difference_update(unset)
        return value

    def construct(self, values: dict[str, Any]) -> Any:
        try:
            return self.kind.model_validate(values, by_alias=False, by_name=True)
        except sys.modules["pydantic_core"].ValidationError as error:
            # Its own message has several lines, and contains the input and pydantic's version.
            first = error.errors()[0]
            steps = [
                f".{step}" if str(step).isidentifier() else f"[{show(step)}]"
                for step in reversed(first["loc"])
            ]
            raise MisfitError(f"not a valid {self.name}: {first['msg']}", *steps) from None


class Root(Custom):
    """A `RootModel`. Its plain form is that of its root. That has no place for the marks of a
    finished record, so a typed collection may store it *wrapped*, as its `record` with a tag.
    """

    def __init__(self, name: str, kind: Any, hints: Hints) -> None:
        stored = partial(hints.read, kind.model_fields["root"].annotation)
        super().__init__(name, kind, stored, lambda value: value.root, kind.model_validate)
        self.record: Final = Model(name, kind, hints)
        """The same class, as a record with the field ``root``."""

    def is_wrapped(self, plain: Any) -> bool:
        """Whether a stored form is that of `record`."""
        is_shaped = type(plain) is dict and plain.keys() == {TAG, "root", DEFAULTS}
        return is_shaped and bool(plain[TAG] == self.record.tag)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        finished = walk.finish_root(self, value, depth)
        return super().encode(value, depth, walk) if finished is MISSING else finished

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if (restored := walk.restore_root(self, plain, depth)) is not MISSING:
            return restored
        return super().decode(plain, depth, walk)


_CHECKS: Final = frozenset({
    "function", "post_init", "custom_init", "gt", "ge", "lt", "le", "multiple_of", "pattern",
    "min_length", "max_length", "max_digits", "decimal_places", "now_op", "tz_constraint",
    "strip_whitespace", "to_lower", "to_upper", "str_strip_whitespace", "str_to_lower",
    "str_to_upper", "str_min_length", "str_max_length", "version",
})  # fmt: skip
"""The keys with which a core schema does more than check a type."""


def _validates(schema: Any) -> bool:
    """Whether a core schema has a validator or a constraint, also in a nested model."""
    if type(schema) in (list, tuple):
        return any(map(_validates, schema))
    if type(schema) is not dict:
        return False
    for key, item in schema.items():
        if key in _CHECKS and item is not None and item is not False:
            return True
        # The keys of "fields" are the user's.
        inner = [*item.values()] if key == "fields" and type(item) is dict else item
        if key not in ("serialization", "metadata", "default") and _validates(inner):
            return True
    return False


def _has_only_enums(converter: Converter) -> bool:
    """Whether a field has enums, and nothing else that needs conversion."""
    changing = (each for each in converter.reachable() if each.changes_values)
    return not converter.is_plain and all(isinstance(each, Choice) for each in changing)


class _EnumValues(Converter):
    """A field under ``use_enum_values``, which holds values where its annotation says members."""

    def __init__(self, members: Converter) -> None:
        self.members, self.name, self.forms = members, members.name, members.forms

    def parts(self) -> Iterable[Converter]:
        return (self.members,)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        try:
            return ANYTHING.encode(value, depth, walk)
        except MisfitError as misfit:
            if not misfit.is_final:
                misfit.text = "with use_enum_values, a member would come back as its value: set"
                misfit.text += " validate_default and validate_assignment too"
            raise

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        return self.members.decode(plain, depth, walk)


class _Forbidden(Converter):
    """`ImportString`, whose validator would import a module that the sender names."""

    name = "ImportString"
    forms = frozenset({str})

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        raise MisfitError(
            "ImportString would import code by a received name: use an enum", is_final=True
        )

    decode = encode  # type: ignore[assignment]  # the parameter has another name


FORBIDDEN: Final = _Forbidden()
