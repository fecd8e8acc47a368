"""Converters for classes with named fields. The plain form is a dict by field name.

Every field is written, so a later change of a default does not change stored values. Decoding calls
the constructor, which runs validators. If a class has such code, encoding decodes its own result
once, and rejects a value that does not come back as it was. `Walk.finish` and `Walk.restore` can
replace both steps.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import typing
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property, partial
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple, Protocol, cast

import attrs

from ...._errors import full_name
from ...._platform import annotations_of
from .._limits import STORED_DEPTH_MAX
from .._values import StateDict
from ._converter import ANYTHING, Converter, MisfitError, Walk, run_user_code, show, sort_key

TAG: Final = "$type"
"""The key that names the class of a record in a union of several."""

DEFAULTS: Final = "$defaults"
"""The key that repeats the fields that have their defaults. A class that lacks such a field may
drop it, because the writer's class restores it. The values show if someone has edited a field.
"""

MISSING: Final[Any] = dataclasses.MISSING

BELOW_LEVEL_6: Final = ContextVar("trioraft.below_level_6", default=False)
"""Whether values are being handled for a group below that feature level; see `replicated._caches`.
`Instance.cached_slots` then count as derived attributes, and some errors keep their older form.
"""


class Field(NamedTuple):
    """One field of a record."""

    converter: Converter
    default: Callable[[], Any] | None = None
    """Returns the field's constant default, if it has one."""
    has_factory: bool = False
    """Whether its default comes from a factory that could differ between replicas."""
    is_optional: bool = False
    """Whether it may be left out without a default: the key of a `TypedDict` that is not required,
    or an attribute that is not a parameter of the constructor.
    """


class Hints(Protocol):
    """The annotations of a class, with its type variables bound."""

    def converter(self, name: str) -> Converter:
        """Return the converter for an attribute."""

    def origin(self, name: str) -> object:
        """Return the outermost construct of an attribute's annotation, such as `Required`."""

    def read(self, annotation: object) -> Converter:
        """Return the converter for an annotation that appears in the class."""


_EMPTY: Final = (list, dict, set, frozenset, tuple, deque, OrderedDict, Counter, str, bytes, int)
_EMPTY_LAMBDAS: Final = {(lambda: []).__code__.co_code: list, (lambda: {}).__code__.co_code: dict}  # noqa: PIE807 - their code is the point


def make_field(converter: Converter, default: Any, factory: Any = None) -> Field:
    """Describe a field from its default or `MISSING`, and its default factory or None."""
    if factory is None:
        return Field(converter, None if default is MISSING else partial(copy.deepcopy, default))
    constant = constant_factory(factory)
    return Field(converter, constant, has_factory=constant is None)


def constant_factory(factory: Any) -> Callable[[], Any] | None:
    """Return an equivalent of a default factory if it is known to make an empty container."""
    if inspect.isfunction(factory):
        return _EMPTY_LAMBDAS.get(factory.__code__.co_code)
    kind = typing.get_origin(factory) or factory
    return kind if any(kind is each for each in _EMPTY) else None


class Record(Converter):
    """A class with named fields."""

    forms = frozenset({dict})

    def __init__(self, name: str, kind: Any, hints: Hints) -> None:
        self.name, self.kind, self.hints = name, kind, hints

    @cached_property
    def fields(self) -> dict[str, Field]:
        """The fields in their order. They are read at first use, since they may refer to this class
        or to one that is defined later.
        """
        return dict(self.read_fields())

    def read_fields(self) -> Iterator[tuple[str, Field]]:
        """Yield the fields with their names."""
        raise NotImplementedError

    def parts(self) -> Iterable[Converter]:
        return [field.converter for field in self.fields.values()]

    def convert_fields(
        self, values: dict[Any, Any], depth: int, walk: Walk, *, encode: bool
    ) -> dict[str, Any]:
        """Convert the given fields, and add the constant defaults of the others."""
        fields, done = self.fields, {}
        is_complete = values.keys() == fields.keys()
        if not is_complete:
            self._check_names(values)
        depth = walk.enter(len(values), depth)
        for name, value in values.items():
            converter = fields[name].converter
            try:
                done[name] = (converter.encode if encode else converter.decode)(value, depth, walk)
            except MisfitError as misfit:
                # Released programs could have any serializable value in such a field, for example
                # the default in `path: Path = None`, because its type was not checked.
                if converter.has_external_types and (walk.is_loose or self.is_loose(encode=encode)):
                    with suppress(MisfitError):
                        done[name] = ANYTHING.encode(value, depth, walk)
                        continue
                misfit.steps.append(self.step(name))
                raise
        if not is_complete:
            for name, field in fields.items():
                if name not in done and field.default is not None:
                    done[name] = field.default()
        return done

    def is_loose(self, *, encode: bool) -> bool:
        """Whether `Walk.is_loose` always holds for this class, in one direction."""
        return False

    def step(self, name: str) -> str:
        """Return the part of a path that selects a field."""
        return f".{name}"

    def _check_names(self, values: dict[Any, Any]) -> None:
        for name in values:
            if name not in self.fields:
                known = ", ".join(self.fields) or "none"
                raise MisfitError(f"{self.name} has no field {show(name)} (its fields: {known})")
        for name, field in self.fields.items():
            if name in values or field.default is not None or field.is_optional:
                continue
            text = f"missing, and {self.name} has no default for it"
            if field.has_factory:
                text = "missing, and its default factory could give each replica another value"
            raise MisfitError(f"{text}: supply it, or give it a constant default", self.step(name))


class TypedKeys(Record):
    """A `TypedDict`."""

    changes_values = False

    def read_fields(self) -> Iterator[tuple[str, Field]]:
        for name in annotations_of(self.kind):
            # NB: `__required_keys__` is wrong for annotations that are strings.
            origin = self.hints.origin(name)
            is_optional = origin is typing.NotRequired or (
                origin is not typing.Required and name not in self.kind.__required_keys__
            )
            yield name, Field(self.hints.converter(name), is_optional=is_optional)

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) is not dict and type(value) is not StateDict:
            raise self.wrong_type(value, dict)
        return self._convert(value, depth, walk, encode=True)

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if type(plain) is not dict:
            raise self.wrong_type(plain)
        return self._convert(plain, depth, walk, encode=False)

    def _convert(self, values: dict[Any, Any], depth: int, walk: Walk, *, encode: bool) -> Any:
        if not walk.is_lenient:
            return self.convert_fields(values, depth, walk, encode=encode)
        known = {name: item for name, item in values.items() if name in self.fields}
        others = {name: item for name, item in values.items() if name not in known}
        done = self.convert_fields(known, depth, walk, encode=encode)
        done |= ANYTHING.encode(others, depth, walk)
        return {name: done[name] for name in values}

    def step(self, name: str) -> str:
        return f"[{name!r}]"


class Instance(Record):
    """A class whose fields are attributes."""

    runs_code = True
    """Whether constructing it may run the user's code, which can reject or change a value."""

    def __init__(self, name: str, kind: Any, hints: Hints) -> None:
        super().__init__(name, kind, hints)
        self.tag: str = kind.__name__
        self._defaults: dict[tuple[type[Walk], bool], dict[str, Any]] = {}
        """The plain forms of the constant defaults, as each kind of walk writes them."""
        self.read_field: Callable[[Any, str, Any], Any] = getattr
        """Reads a field like `getattr` with a default, but gives no deprecation warning."""

    @cached_property
    def has_validators(self) -> bool:
        """Like `runs_code`, but false if constructing it at most checks the types of its fields."""
        return self.runs_code

    def construct(self, values: dict[str, Any]) -> Any:
        """Return an instance with these fields."""
        return self.kind(**values)

    def is_loose(self, *, encode: bool) -> bool:
        return encode

    def encode(self, value: Any, depth: int, walk: Walk) -> Any:
        if type(value) is not self.kind:
            raise self.wrong_type(value, self.kind)
        if (finished := walk.finish(self, value, depth)) is not MISSING:
            return finished
        plain = self.encode_fields(value, depth, walk)
        if not walk.is_verifying and (self.runs_code or self.other_attributes(value)):
            self._verify(value, plain, depth, walk)
        if walk.marks_defaults:
            self.mark_defaults(plain, depth, walk)
        return plain

    def encode_fields(self, value: Any, depth: int, walk: Walk) -> dict[str, Any]:
        """Return the plain form of a record, without marks or verification."""
        values = {}
        for name, field in self.fields.items():
            if (item := self.read_field(value, name, MISSING)) is not MISSING:
                values[name] = item
            elif not field.is_optional:
                raise MisfitError("the attribute is not set", self.step(name))
        plain = self.convert_fields(values, depth, walk, encode=True)
        self.add_details(value, plain, depth, walk)
        return plain

    def mark_defaults(self, plain: dict[str, Any], depth: int, walk: Walk) -> None:
        """Repeat the fields that have their defaults under the key `DEFAULTS`."""
        key = type(walk), BELOW_LEVEL_6.get()
        if (known := self._defaults.get(key)) is None:
            known = self._defaults[key] = self._encode_defaults(type(walk))
        defaults = {
            name: plain[name]
            for name, default in known.items()
            if plain[name] == default and sort_key(plain[name]) == sort_key(default)
        }
        if defaults:
            plain[DEFAULTS] = ANYTHING.encode(defaults, depth + 1, walk)

    def _encode_defaults(self, kind: type[Walk]) -> dict[str, Any]:
        found, walk = {}, kind(STORED_DEPTH_MAX, None, level=0)
        walk.marks_defaults = walk.is_verifying = True
        for name, field in self.fields.items():
            if field.default is not None:
                with suppress(MisfitError):  # such as a sentinel, which no stored value can be
                    plain = field.converter.encode(field.default(), 0, walk)
                    found[name] = ANYTHING.encode(plain, 0, walk)
        return found

    def decode(self, plain: Any, depth: int, walk: Walk) -> Any:
        if (restored := walk.restore(self, plain, depth)) is not MISSING:
            return restored
        values = self.convert_fields(self.untagged(plain, walk), depth, walk, encode=False)
        return run_user_code(self.name, self.construct, values)

    def untagged(self, plain: Any, walk: Walk) -> dict[Any, Any]:
        """Return the fields in a plain form, without a union's tag and the list of defaults."""
        if type(plain) is not dict:
            raise self.wrong_type(plain)
        if type(defaults := plain.get(DEFAULTS)) is dict:
            plain = plain.copy()
            del plain[DEFAULTS]
            if walk.is_lenient:
                for name in (defaults.keys() & plain.keys()) - self.fields.keys():
                    if sort_key(plain[name]) == sort_key(defaults[name]):
                        del plain[name]
        if TAG not in plain:
            return cast("dict[Any, Any]", plain)
        if plain[TAG] != self.tag:
            raise MisfitError(f"expected {self.name}, not {show(plain[TAG])}")
        return {name: item for name, item in plain.items() if name != TAG}

    def add_details(self, value: Any, plain: dict[str, Any], depth: int, walk: Walk) -> None:
        """Add to a plain form what the fields do not hold."""

    def other_attributes(self, value: Any) -> dict[str, Any]:
        """Return the attributes that are not fields, and so are not stored."""
        attributes = getattr(value, "__dict__", {})
        if attributes.keys() <= self.fields.keys() and not self._other_slots:
            return {}
        names = [*attributes, *self._other_slots]
        return {
            name: getattr(value, name)
            for name in names
            if name not in self.fields and not self._is_cache(name) and hasattr(value, name)
        }

    @cached_property
    def _other_slots(self) -> list[str]:
        return [
            name
            for base in self.kind.__mro__
            if "__slots__" in vars(base)
            for name, member in vars(base).items()
            if type(member) is MemberDescriptorType and name not in self.fields
            if not name.startswith(("__", "_attrs_"))
        ]

    @cached_property
    def cached_slots(self) -> frozenset[str]:
        """The slots by which attrs has replaced cached properties. Reading one evaluates it."""
        names = set[str]()
        for base in self.kind.__mro__:
            # Only the `__getattr__` that attrs generates knows them.
            if inspect.isfunction(hook := vars(base).get("__getattr__")):
                found = inspect.signature(hook).parameters.get("cached_properties")
                if found is not None and type(found.default) is dict:
                    names.update(found.default)
        return frozenset(names)

    def _is_cache(self, name: str) -> bool:
        if name in self.cached_slots:
            return not BELOW_LEVEL_6.get()
        return name in ("__orig_class__", "_attrs_cached_hash") or isinstance(
            getattr(self.kind, name, None), cached_property
        )

    def _verify(self, value: Any, plain: dict[str, Any], depth: int, walk: Walk) -> None:
        """Check that decoding reproduces a value."""
        counted, was_loose, walk.is_loose = walk.items, walk.is_loose, True
        try:
            twin = self.decode(plain, depth, walk)
        finally:
            walk.is_loose = was_loose
        again = walk.encode_copy(self, twin, depth)
        again.pop(DEFAULTS, None)
        walk.items = counted
        for name in {**plain, **again}:
            if sort_key(plain.get(name, MISSING)) != sort_key(again.get(name, MISSING)):
                raise MisfitError(
                    f"constructing {self.name} from its own fields changes this one: make"
                    " __post_init__, converters and validators leave a valid value as it is",
                    self.step(name),
                )
        ours, theirs = self.other_attributes(value), self.other_attributes(twin)
        for name in {**ours, **theirs}:
            one, other = ours.get(name, MISSING), theirs.get(name, MISSING)
            if not run_user_code(self.name, is_same, one, other):
                text = f"not a field of {self.name}, so it would be lost: declare it as one"
                raise MisfitError(text, self.step(name))


def is_same(one: Any, other: Any) -> bool:
    """Whether two values are equal and of one class."""
    return one is other or (type(one) is type(other) and bool(one == other))


class Tuple(Instance):
    """A named tuple."""

    def __init__(self, name: str, kind: Any, hints: Hints) -> None:
        super().__init__(name, kind, hints)
        # Only a subclass of the generated class can have its own `__new__`.
        self.runs_code = "_fields" not in vars(kind)

    def untagged(self, plain: Any, walk: Walk) -> dict[Any, Any]:
        if type(plain) is tuple and len(plain) == len(self.fields):  # it equals the named tuple
            return dict(zip(self.fields, plain, strict=True))
        return super().untagged(plain, walk)

    def read_fields(self) -> Iterator[tuple[str, Field]]:
        for name in self.kind._fields:
            default = self.kind._field_defaults.get(name, MISSING)
            yield name, make_field(self.hints.converter(name), default)


class Struct(Instance):
    """A `msgspec.Struct`."""

    @cached_property
    def has_validators(self) -> bool:
        return hasattr(self.kind, "__post_init__")

    def read_fields(self) -> Iterator[tuple[str, Field]]:
        for name, default, factory in struct_defaults(self.kind):
            yield name, make_field(self.hints.converter(name), default, factory)


def struct_defaults(kind: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield each field's name, its default or `MISSING`, and its default factory or None."""
    import msgspec  # late, to keep `import trioraft` cheap

    # NB: `msgspec.structs.fields` fails as a whole if one annotation cannot be resolved.
    names = kind.__struct_fields__
    defaults = dict(zip(names[::-1], kind.__struct_defaults__[::-1], strict=False))
    for name in names:
        default = defaults.get(name, MISSING)
        factory = default.factory if full_name(type(default)) == "msgspec._core.Factory" else None
        yield name, MISSING if default is msgspec.NODEFAULT else default, factory


class _Declared(Instance):
    """A dataclass or an attrs class. Fields with ``init=False`` are set after construction."""

    parameters: dict[str, str]
    """The names of the constructor's parameters, by field."""

    def construct(self, values: dict[str, Any]) -> Any:
        parameters = self.parameters
        if self._would_run_factory:
            value = self.kind.__new__(self.kind)
            for name, item in values.items():
                object.__setattr__(value, name, item)
            self.validate(value)
        else:
            value = self.kind(**{alias: values[name] for name, alias in parameters.items()})
        if len(values) != len(parameters):
            for name, item in values.items():
                if name not in parameters:
                    object.__setattr__(value, name, item)
        return value

    def validate(self, value: Any) -> None:
        """Do what the constructor does once it has set the fields."""
        raise NotImplementedError

    def describe(self, name: str, default: Any, factory: Any) -> Field:
        """Return a field, given its default."""
        field = make_field(self.hints.converter(name), default, factory)
        is_derived = name not in self.parameters and default is MISSING and factory is None
        return field._replace(is_optional=is_derived)

    @cached_property
    def _would_run_factory(self) -> bool:
        return any(
            field.has_factory and name not in self.parameters for name, field in self.fields.items()
        )


class Dataclass(_Declared):
    """A dataclass, including one of pydantic."""

    def __init__(self, name: str, kind: Any, hints: Hints) -> None:
        super().__init__(name, kind, hints)
        fields = dataclasses.fields(kind)
        self.parameters = {field.name: field.name for field in fields if field.init}
        code = getattr(kind.__init__, "__code__", None)
        self.runs_code = (
            hasattr(kind, "__post_init__")
            or code is None
            or code.co_filename != "<string>"
            or list(code.co_varnames[1:]) != list(self.parameters)
            or kind.__new__ is not object.__new__
            or (kind.__setattr__ is not object.__setattr__ and not kind.__dataclass_params__.frozen)
            or any(_is_managed(kind, field.name) for field in fields)
        )

    def read_fields(self) -> Iterator[tuple[str, Field]]:
        for field in dataclasses.fields(self.kind):
            default = field.default
            factory = None if field.default_factory is MISSING else field.default_factory
            if (info := getattr(self.kind, "__pydantic_fields__", {}).get(field.name)) is not None:
                default = MISSING if info.is_required() else info.default
                factory = info.default_factory
            yield field.name, self.describe(field.name, default, factory)

    def validate(self, value: Any) -> None:
        if hasattr(value, "__post_init__"):
            value.__post_init__()


def _is_managed(kind: type, name: str) -> bool:
    """Whether a property or another descriptor sets an attribute."""
    member = inspect.getattr_static(kind, name, None)
    return hasattr(type(member), "__set__") and type(member) is not MemberDescriptorType


class Attrs(_Declared):
    """An attrs class."""

    def __init__(self, name: str, kind: Any, hints: Hints) -> None:
        super().__init__(name, kind, hints)
        self.parameters = {field.name: field.alias for field in attrs.fields(kind) if field.init}

    @cached_property
    def has_validators(self) -> bool:
        # `__attrs_init__` exists if the class has its own `__init__`.
        hooks = ("__attrs_pre_init__", "__attrs_post_init__", "__attrs_init__")
        return any(hasattr(self.kind, name) for name in hooks) or any(
            field.validator or field.converter for field in attrs.fields(self.kind)
        )

    def read_fields(self) -> Iterator[tuple[str, Field]]:
        for field in attrs.fields(self.kind):
            default, factory = MISSING if field.default is attrs.NOTHING else field.default, None
            if isinstance(default, attrs.Factory):  # type: ignore[arg-type]  # a class at run time
                default, factory = MISSING, default.factory
            elif field.converter is not None and not field.init:
                # The constructor sets it, to the converted default.
                default = MISSING
            described = self.describe(field.name, default, factory)
            if field.type is not None and self.hints.origin(field.name) is MISSING:
                described = described._replace(converter=self.hints.read(field.type))
            yield field.name, described

    def validate(self, value: Any) -> None:
        attrs.validate(value)
        if hasattr(value, "__attrs_post_init__"):
            value.__attrs_post_init__()
