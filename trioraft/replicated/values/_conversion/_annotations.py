"""From an annotation to its converter. Reading an annotation never fails: one that is unsupported
or cannot be resolved gets an `Unsupported` converter, which still passes serializable values.
"""

from __future__ import annotations

import dataclasses
import enum
import inspect
import sys
import threading
import types
import typing
from collections import Counter, OrderedDict, abc, deque
from collections.abc import Callable, Mapping
from functools import cached_property, lru_cache, partial
from typing import Any, Final, TypeVar

import attrs

from ...._errors import ConfigError, explain
from ...._features import FINISHED_LEVEL
from ...._platform import annotations_of
from .._values import SortedDict
from ._containers import Entries, FixedTuple, Items, Members, SortedEntries
from ._converter import ANYTHING, NONE, SCALARS, Converter, Unsupported
from ._custom import Custom
from ._libraries import address_versions, library_converter
from ._pydantic import (
    FORBIDDEN,
    imports_code,
    is_base_model,
    is_model,
    marked_type,
    model_converter,
    special_converter,
)
from ._records import MISSING, Attrs, Dataclass, Struct, Tuple, TypedKeys
from ._scalars import SCALAR_CONVERTERS, Choice, Flags
from ._times import TIME_CONVERTERS
from ._unions import Alias, Union

T = TypeVar("T")
S = TypeVar("S")

_SIMPLE: Final = SCALAR_CONVERTERS | TIME_CONVERTERS
_SEQUENCES: Final[dict[Any, tuple[type, ...]]] = {
    list: (list,),
    deque: (deque,),
    abc.MutableSequence: (list,),
    abc.Sequence: (list, tuple),
    abc.Collection: (list, tuple),
    abc.Iterable: (list, tuple),
}
_SETS: Final[dict[Any, type]] = {set: set, frozenset: frozenset, abc.Set: set, abc.MutableSet: set}
_MAPPINGS: Final[dict[Any, type]] = {
    dict: dict,
    OrderedDict: OrderedDict,
    abc.Mapping: dict,
    abc.MutableMapping: dict,
}
_WRAPPERS: Final = {"Annotated", "Final", "ClassVar", "Required", "NotRequired", "ReadOnly"}
"""Constructs that stand for their first argument, whether from `typing` or `typing_extensions`."""

_registered: Final[dict[tuple[type, bool], Converter]] = {}
"""By class, and by whether external types are supported."""


def register_type(
    kind: type[T], stored_as: type[S], *, encode: Callable[[T], S], decode: Callable[[S], T]
) -> None:
    """Make a class usable in the annotations of replicated objects, and in ``Map[...]``::

        trioraft.register_type(Fraction, str, encode=str, decode=Fraction)

    Call it when the module is imported, in every process that uses the class. Both functions must
    be deterministic. A value for which ``decode(encode(value))`` is not equal and of the same class
    is rejected with `WireError`, as is one for which either function raises.

    Args:
        kind: the class. If it is supported already, such as a dataclass or `Path`, this replaces
            its usual conversion.
        stored_as: any supported annotation, such as `str` or ``tuple[int, int]``.
        encode: converts an instance of `kind` to `stored_as`.
        decode: converts it back.

    Raises:
        ConfigError: `kind` is not a class, is a built-in type with a fixed conversion, or is the
            same as `stored_as`, or a function is not callable.
    """
    if not inspect.isclass(kind):
        raise ConfigError(f"register_type needs a class, not {kind!r}")
    if kind in (object, tuple, *_SIMPLE, *_SEQUENCES, *_SETS, *_MAPPINGS):
        raise ConfigError(f"the conversion of {kind.__name__} is fixed: register a subclass")
    if kind is stored_as or (_is_union(stored_as) and kind in typing.get_args(stored_as)):
        raise ConfigError(f"{kind.__name__} cannot be stored as itself: name a type such as str")
    if not all(map(callable, (encode, decode))):
        raise ConfigError("encode and decode must be functions of one argument")
    for level in (0, FINISHED_LEVEL):
        stored = partial(converter_for, stored_as, level=level)
        _registered[kind, level > 0] = Custom(kind.__name__, kind, stored, encode, decode)
    _cached.cache_clear()
    _for_class.cache_clear()


def converter_for(
    annotation: Any, namespace: Mapping[str, Any] | None = None, level: int = FINISHED_LEVEL
) -> Converter:
    """Return the converter for an annotation.

    Args:
        namespace: the names that strings in the annotation may use. The fields of a class are
            resolved in its own module. Results are cached only without a namespace.
        level: the feature level that values are packed for. The default reads those of all levels.
    """
    libraries = level >= FINISHED_LEVEL
    if namespace is None:
        try:
            hash(annotation)
        except TypeError:
            pass
        else:
            return _cached(annotation, libraries)
    return _Scope(namespace or {}, {}, libraries).read(annotation)


@lru_cache(maxsize=4096, typed=True)
def _cached(annotation: Any, libraries: bool) -> Converter:
    return _Scope({}, {}, libraries).read(annotation)


class _Scope:
    """The place of an annotation: the names and the type variables that it can use."""

    def __init__(
        self, names: Mapping[str, Any], variables: dict[Any, Converter], libraries: bool
    ) -> None:
        self.names, self.variables, self.libraries = names, variables, libraries
        self._aliases: dict[Any, Converter] = {}

    def evaluate(self, annotation: Any) -> Any:
        """Evaluate an annotation if it is a string, or raise what that raises."""
        names: Any = self.names
        if isinstance(annotation, typing.ForwardRef):
            # An inherited key of a `TypedDict` belongs to the module of the base class.
            if module := sys.modules.get(annotation.__forward_module__ or ""):
                names = {**names, **vars(module)}
            annotation = annotation.__forward_arg__
        if not isinstance(annotation, str):
            return annotation
        # NB: the text is from the program's source, never from a value.
        return eval(annotation, {}, names)  # noqa: S307

    def read(self, annotation: Any) -> Converter:
        """Return the converter for an annotation."""
        origin, args = typing.get_origin(annotation), typing.get_args(annotation)
        if annotation is None:
            return _SIMPLE[NONE]
        if annotation is Any or annotation is object:
            return ANYTHING
        if any(map(imports_code, (annotation, *args))):
            return FORBIDDEN
        if isinstance(annotation, str | typing.ForwardRef):
            text = annotation if isinstance(annotation, str) else annotation.__forward_arg__
            return self._read_alias(text, text, self, partial(self.evaluate, annotation))
        if annotation is typing.Self or isinstance(annotation, TypeVar):
            bound = getattr(annotation, "__bound__", None)
            return self.variables.get(annotation) or self.read(bound or Any)
        if isinstance(annotation, typing.NewType):
            return self.read(annotation.__supertype__)
        if type(alias := origin or annotation).__name__ == "TypeAliasType":
            bound = tuple(map(self.read, args))
            variables = dict(zip(alias.__type_params__, bound, strict=False))
            inner = _Scope(_names_in(alias), variables, self.libraries)
            inner._aliases = self._aliases
            return self._read_alias((alias, bound), alias.__name__, inner, lambda: alias.__value__)
        if _is_union(annotation):
            return _union(frozenset(map(self.read, args)))
        if (construct := _construct_name(origin or annotation)) in _WRAPPERS:
            return self.read(args[0] if args else Any)
        if construct == "LiteralString":
            return _SIMPLE[str]
        if construct == "Literal" and all(
            type(value) in SCALARS or isinstance(value, enum.Enum) for value in args
        ):
            # If two have the same plain form, the first wins, so their order must be fixed.
            return _literal(*sorted(args, key=lambda each: (type(each) not in SCALARS, repr(each))))
        if origin is tuple and annotation is not typing.Tuple and ... not in args:  # noqa: UP006
            return _fixed_tuple(*map(self.read, args))
        if isinstance(kind := origin or annotation, type):
            bound = tuple(self.read(arg) for arg in args if arg is not ...)
            return _for_class(kind, bound, self.libraries)
        name = construct or type(annotation).__name__
        return Unsupported(name, f"{name} is not a supported annotation")

    def _read_alias(self, key: Any, name: str, scope: _Scope, get: Callable[[], Any]) -> Converter:
        """Read an annotation that has a name, and so may refer to itself."""
        # Another thread must not find an alias that has no target yet.
        key = (key, threading.get_ident())
        if key in self._aliases:
            return self._aliases[key]
        try:
            annotation = get()
        except Exception as error:  # noqa: BLE001 - an annotation can be any expression
            return Unsupported(
                name,
                f"the annotation {name!r} cannot be resolved ({explain(error)}): define or import"
                " its names at the top level of the module, outside `if TYPE_CHECKING`",
            )
        self._aliases[key] = alias = Alias(name)
        target = scope.read(annotation)
        if target is alias:
            target = Unsupported(name, f"the annotation {name!r} refers only to itself")
        self._aliases[key] = alias.target = target
        return target


# NB: equal annotations must share one converter, or a recursive generic class would have infinitely
# many.


@lru_cache(maxsize=4096)
def _union(members: frozenset[Converter]) -> Converter:
    return Union(members)


@lru_cache(maxsize=4096, typed=True)
def _literal(*values: Any) -> Converter:
    return Choice(f"Literal[{', '.join(sorted(map(repr, values)))}]", values)


@lru_cache(maxsize=4096)
def _fixed_tuple(*items: Converter) -> Converter:
    return FixedTuple(f"tuple[{', '.join(item.name for item in items) or '()'}]", items)


def _is_union(annotation: Any) -> bool:
    return typing.get_origin(annotation) in (typing.Union, types.UnionType)


def _construct_name(construct: Any) -> str | None:
    if getattr(construct, "__module__", None) not in ("typing", "typing_extensions"):
        return None
    return getattr(construct, "__name__", None)


def _names_in(owner: Any) -> dict[str, Any]:
    """Return the names that the annotations of a class or a type alias can use."""
    module = sys.modules.get(owner.__module__)
    # The module comes after the class's attributes, because of fields like `date: date = None`.
    # A class in a function is not in its module, but may still refer to itself.
    return {
        **{name: item for name, item in _attributes(owner).items() if isinstance(item, type)},
        **_attributes(module),
        **{each.__name__: each for each in (owner, *getattr(owner, "__type_params__", ()))},
    }


def _attributes(owner: Any) -> Mapping[str, Any]:
    return getattr(owner, "__dict__", {})


@lru_cache(maxsize=4096)
def _for_class(kind: Any, args: tuple[Converter, ...], libraries: bool) -> Converter:
    """Return the converter for a class, given those for its type arguments."""
    name = f"{kind.__name__}[{', '.join(arg.name for arg in args)}]" if args else kind.__name__
    first, second, *_ = *args, ANYTHING, ANYTHING
    if known := _registered.get((kind, libraries)) or _SIMPLE.get(marked_type(kind) or kind):
        return known
    if libraries and (known := library_converter(kind)):
        return known
    if libraries and (versions := address_versions(kind)):
        return _union(frozenset(_for_class(each, (), libraries) for each in versions))
    if kind is tuple:
        return Items(f"tuple[{first.name}, ...]", (tuple,), first)
    if kind in _SEQUENCES:
        return Items(name, _SEQUENCES[kind], first)
    if kind in _SETS:
        return Members(name, (_SETS[kind],), first)
    if kind in _MAPPINGS:
        return Entries(name, _MAPPINGS[kind], first, second)
    if kind is Counter:
        return Entries(name, Counter, first, _SIMPLE[int])
    if kind is SortedDict:
        return SortedEntries(name, SortedDict, first, second)
    if is_base_model(kind) or (issubclass(kind, enum.Enum) and not kind.__members__):
        return Unsupported(name, f"{name} is only a base class: name the class of the value")
    if issubclass(kind, enum.Flag):
        return Flags(kind)
    if issubclass(kind, enum.Enum):
        return Choice(name, kind.__members__.values())
    if (record := _record_type(kind)) is not None:
        return record(name, kind, _Hints(kind, args, libraries))
    problem = f"{name} is not a supported type: describe it with trioraft.register_type"
    return special_converter(kind) or Unsupported(name, problem)


def _record_type(kind: type) -> Callable[[str, Any, _Hints], Converter] | None:
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return Tuple
    if issubclass(kind, dict) and hasattr(kind, "__required_keys__"):
        return TypedKeys
    if issubclass(kind, (*_SIMPLE, list, tuple, set, frozenset, dict, deque, BaseException)):
        return None  # its fields are not all of its content
    if dataclasses.is_dataclass(kind):
        return Dataclass
    if attrs.has(kind):
        return Attrs
    if isinstance(getattr(kind, "__struct_fields__", None), tuple):
        return Struct
    return model_converter if is_model(kind) else None


class _Hints:
    """The annotations of a class and its bases, each in the scope of the class that declares it."""

    def __init__(self, kind: type, args: tuple[Converter, ...], libraries: bool) -> None:
        self._kind, self._args, self._libraries = kind, args, libraries

    @cached_property
    def _scopes(self) -> dict[type, _Scope]:
        scopes: dict[type, _Scope] = {}

        def visit(kind: type, args: tuple[Converter, ...]) -> None:
            variables = dict(zip(getattr(kind, "__parameters__", ()), args, strict=False))
            variables[typing.Self] = _for_class(self._kind, self._args, self._libraries)
            scopes[kind] = scope = _Scope(_names_in(kind), variables, self._libraries)
            for base in (*vars(kind).get("__orig_bases__", ()), *kind.__bases__):
                origin = typing.get_origin(base) or base
                if isinstance(origin, type) and origin not in scopes:
                    visit(origin, tuple(map(scope.read, typing.get_args(base))))

        visit(self._kind, self._args)
        return scopes

    @cached_property
    def _declared(self) -> dict[str, tuple[Any, _Scope]]:
        # A `TypedDict` has the keys of its bases as its own, but not their type variables.
        is_flat = issubclass(self._kind, dict)
        owners = list(self._scopes) if is_flat else reversed(self._kind.__mro__)
        return {
            name: (annotation, self._scopes[owner])
            for owner in owners
            for name, annotation in annotations_of(owner).items()
            if not is_flat or annotation == annotations_of(self._kind).get(name)
        }

    def converter(self, name: str) -> Converter:
        if name not in self._declared:
            return ANYTHING
        annotation, scope = self._declared[name]
        return scope.read(annotation)

    def origin(self, name: str) -> object:
        if name not in self._declared:
            return MISSING
        annotation, scope = self._declared[name]
        try:
            annotation = scope.evaluate(annotation)
        except Exception:  # noqa: BLE001 - `converter` reports it
            return None
        while _construct_name(typing.get_origin(annotation)) in ("Annotated", "ReadOnly"):
            annotation = typing.get_args(annotation)[0]
        return typing.get_origin(annotation)

    def read(self, annotation: object) -> Converter:
        return self._scopes[self._kind].read(annotation)
