"""Checks the constraints in a parameter's annotation, such as `PositiveInt`, for a strict group.

The annotation is read a second time, into a converter whose constrained parts call pydantic or
msgspec when they encode. Those get the value's class without its type arguments, so they construct
no record again. The caller and the node both check, and the node cannot tell whether the caller
did. So a constraint may reject a value, but never change it.
"""

from __future__ import annotations

import copy
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from types import GenericAlias
from typing import Annotated, Any, Final, get_args, get_origin

from .._errors import class_of, explain, full_name
from .._platform import signature_of
from .values import Annotations, Converter, Instance, Unsupported, place_of
from .values._conversion import MisfitError
from .values._conversion._annotations import _Scope
from .values._conversion._converter import Walk
from .values._conversion._pydantic import marked_type

_REMEDY: Final = "move it into a field of a pydantic model, whose validators run once"

_BASES: Final = {"annotated_types.BaseMetadata", "pydantic._internal._fields.PydanticMetadata"}
"""The base classes of the constraints that pydantic applies without a hook."""

_CHECKING: Final = {"AfterValidator", "UuidVersion"}
"""pydantic's schema hooks that can check a converted value. Others need the raw input, like
`BeforeValidator` and `UrlConstraints`, or depend on the host, like `FilePath`.
"""

_DESCRIPTIVE: Final = {
    *("PlainSerializer", "WrapSerializer", "SerializeAsAny", "SkipValidation"),
    *("Discriminator", "Tag", "Unit", "DocInfo", "_AllowAnyJson"),
}
"""Metadata of pydantic and `annotated_types` that is not a constraint."""


def constraints_of(
    function: Callable[..., Any], annotations: Annotations, name: str
) -> Converter | None:
    """Return a converter for `check_type` that checks a parameter's constraints, if it has any."""
    if name not in annotations.declared:
        return None
    found: list[Converter] = []
    annotation, parameter = annotations.declared[name], signature_of(function).parameters[name]
    if parameter.kind is parameter.VAR_POSITIONAL:
        annotation = GenericAlias(tuple, (annotation, ...))
    elif parameter.kind is parameter.VAR_KEYWORD:
        annotation = GenericAlias(dict, (str, annotation))
    names = {**getattr(inspect.unwrap(function), "__globals__", {}), **annotations._locals}
    converter = _Reader(_Scope(names, {}, libraries=True), found).read(annotation)
    return converter if found else None


class _Reader(_Scope):
    """Reads constraints too. It leaves out the fields of records, which are their own business."""

    def __init__(self, scope: _Scope, found: list[Converter]) -> None:
        vars(self).update(vars(scope))
        self._found = found

    def read(self, annotation: Any) -> Converter:
        converter, metadata = super().read(annotation), []
        if (origin := get_origin(annotation)) is Annotated:
            metadata = [*_constraints_in(get_args(annotation)[1:])]
        elif isinstance(converter, Unsupported) and _is_field_type(origin or annotation):
            metadata = [origin or annotation]
        is_marker = type(annotation) is type and marked_type(annotation) is not None
        if metadata or is_marker:
            converter = _Constrained(converter, metadata, annotation if is_marker else None)
            self._found.append(converter)
        return converter

    def _read_alias(self, key: Any, name: str, scope: _Scope, get: Callable[[], Any]) -> Converter:
        return super()._read_alias(key, name, _Reader(scope, self._found), get)


def _constraints_in(metadata: Iterable[Any]) -> Iterator[Any]:
    for item in metadata:
        kind = item if isinstance(item, type) else type(item)
        bases = {*map(full_name, kind.__mro__)}
        if "pydantic.fields.FieldInfo" in bases:
            yield from _constraints_in(getattr(item, "metadata", ()) if item is not kind else ())
        elif item is not kind and hasattr(kind, "__is_annotated_types_grouped_metadata__"):
            yield from _constraints_in(item)
        elif _is_of_msgspec(item):
            described = {"title", "description", "examples", "extra_json_schema", "extra"}
            if {name for name, _ in item.__rich_repr__()} - described:
                yield item
        elif kind.__name__ not in _DESCRIPTIVE and (bases & _BASES or _is_hook(item)):
            yield item


def _is_of_msgspec(item: Any) -> bool:
    return full_name(type(item)) == "msgspec.Meta"


def _is_field_type(annotation: Any) -> bool:
    """Whether an annotation is a class of pydantic that validates, such as `NameEmail`."""
    modules = ("pydantic.types", "pydantic.networks")
    return isinstance(annotation, type) and annotation.__module__ in modules


def _is_hook(item: Any) -> bool:
    return hasattr(item, "__get_pydantic_core_schema__")


class _Constrained(Converter):
    """A type with constraints. It only encodes."""

    def __init__(self, target: Converter, metadata: list[Any], marker: type | None) -> None:
        self.name, self._target, self._marker = target.name, target, marker
        self._of_msgspec = [item for item in metadata if _is_of_msgspec(item)]
        self._of_pydantic = [item for item in metadata if not _is_of_msgspec(item)]
        self._functions = [item for item in metadata if type(item).__name__ == "AfterValidator"]
        self._adapters: dict[Any, Any] = {}
        """pydantic's validators, by the class of the value."""

    @property
    def forms(self) -> frozenset[type]:  # type: ignore[override]  # computed, for recursive types
        return self._target.forms

    def parts(self) -> Iterable[Converter]:
        return (self._target,)

    @cached_property
    def _unsupported(self) -> str | None:
        """The name of a constraint that cannot be enforced, if there is one."""
        if self._functions and any(isinstance(each, Instance) for each in self.reachable()):
            return "AfterValidator on a record"  # it needs a copy, which could run a constructor
        for item in self._of_pydantic:
            name = getattr(item, "__name__", type(item).__name__)
            is_known = name in _CHECKING or (isinstance(item, type) and marked_type(item))
            if name == "Timezone" or (
                _is_hook(item) and not is_known
            ):  # pydantic ignores the first
                return name
        return None

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if self._unsupported is not None:
            remedy = "use AwareDatetime" if self._unsupported == "Timezone" else _REMEDY
            text = f"{self._unsupported} is not supported on a parameter: {remedy}"
            raise MisfitError(text, is_final=True)
        plain = self._target.encode(value, depth, walk)
        value = walk.scalar(value)
        if type(value) is bool and not self._takes_bool and self._of_msgspec:
            value = int(value)
        if self._of_msgspec and value is not None:
            self._check_with_msgspec(value)
        if self._marker or (self._functions if value is None else self._of_pydantic):
            self._check_with_pydantic(value)
        return plain

    @cached_property
    def _takes_bool(self) -> bool:
        return any(each.name in ("bool", "Any") for each in place_of(self._target).members)

    def _check_with_msgspec(self, value: Any) -> None:
        import msgspec  # late, to keep `import trioraft` cheap

        given = dict(value) if isinstance(value, Mapping) else value
        for item in self._of_msgspec:
            try:
                msgspec.convert(given, Annotated[type(given), item])
            except msgspec.ValidationError as error:
                raise MisfitError(str(error)) from None
            except TypeError as error:
                raise MisfitError(f"msgspec cannot check this constraint: {error}") from None

    def _check_with_pydantic(self, value: Any) -> None:
        if (pydantic := sys.modules.get("pydantic")) is None:
            text = "its constraints need pydantic: import it where the class is defined, or use"
            raise MisfitError(f"{text} msgspec.Meta", is_final=True)
        try:
            given = copy.deepcopy(value) if self._functions else value
            result = self._adapter(pydantic, value).validate_python(given)
        except (MemoryError, RecursionError):
            raise
        except Exception as error:  # noqa: BLE001  # a validator may raise anything
            raise MisfitError(self._explain(pydantic, error)) from None  # it holds the input
        if (self._functions or type(value) is str) and not _is_unchanged(value, result):
            text = "its validator would change it, which one on a parameter must not: pass the"
            raise MisfitError(f"{text} final value, or {_REMEDY}")

    def _adapter(self, pydantic: Any, value: Any) -> Any:
        if (found := self._adapters.get(type(value))) is None:
            kind: Any = int if type(value) is bool and not self._takes_bool else type(value)
            package = kind.__module__.partition(".")[0]
            if package not in ("builtins", "datetime", "decimal", "uuid", "pydantic"):
                kind = Any  # pydantic could construct it again, or not know it
            metadata = self._functions if value is None else self._of_pydantic
            annotation = self._marker or Annotated[(kind, *metadata)]
            found = self._adapters[type(value)] = pydantic.TypeAdapter(annotation)
        return found

    def _explain(self, pydantic: Any, error: Exception) -> str:
        first = error.errors()[0] if isinstance(error, pydantic.ValidationError) else None
        if self.has_secrets and (first is None or "error" in first.get("ctx", ())):
            return (
                f"a validator rejects it with {class_of(first['ctx']['error'] if first else error)}"
            )
        return explain(error) if first is None else str(first["msg"])


def _is_unchanged(value: Any, result: Any) -> bool:
    """Whether a validator returned its input. `==` alone misses a new time zone or precision."""
    if type(value) is bool or isinstance(value, set | frozenset):
        return bool(value == result)
    return repr(value) == repr(result) and bool(value == result or value != value)
