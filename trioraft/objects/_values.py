"""What ``Map[Order]`` and ``Queue[Order]`` mean at run time.

Values are converted at the caller, and the group stores their plain form. So replicas need neither
the class nor a feature level, and typed and untyped callers can share a group. A caller that is a
command converts as its own group's feature level requires, because replicas must agree on that.

``Map[Order]`` is a subclass of `Map` that is also named ``Map``. It therefore works wherever a
class does, and nodes, which know classes by name, see no difference. If the values need no
conversion, as in ``Map[int]``, it is `Map` itself.
"""

from __future__ import annotations

import copy
import functools
import sys
import typing
from collections.abc import Awaitable, Callable, Coroutine
from types import MethodType
from typing import Any, ClassVar, Final, TypeVar, cast

from .._errors import WireError, repr_of
from .._features import FINISHED_LEVEL
from ..group import in_thread_if_large
from ..replicated import (
    Calls,
    Command,
    Converter,
    Method,
    Origin,
    Query,
    Record,
    Replicated,
    ReplicatedState,
    Unsupported,
    are_large,
    check_shared,
    converter_for,
    from_shared,
    pack,
    to_shared,
)

T = TypeVar("T")


class StoredValueError(WireError):
    """A value in a ``Map[T]`` or a ``Queue[T]`` does not fit ``T``. Another program wrote it, or an
    earlier version of the class. The stored value is unchanged.
    """

    key: str = ""
    """The key in the map, or the id of the job."""
    value: Any = None
    """The value as it is stored."""
    version: int | None = None
    """The version of the key, or of the change that a watch has skipped. None for a job."""


class Values:
    """Converts the values of one type."""

    def __init__(self, annotation: Any, module: str | None) -> None:
        self._annotation, self._module = annotation, module

    @functools.cached_property
    def _converter(self) -> Converter | None:
        return self._read(FINISHED_LEVEL)

    @functools.cached_property
    def _older_converter(self) -> Converter | None:
        return self._read(0)

    def _read(self, level: int) -> Converter | None:
        # NB: read at first use, when forward references and `register_type` have had their turn.
        module = sys.modules.get(self._module or "")
        names = None if module is None else module.__dict__
        converter = converter_for(self._annotation, names, level)
        is_ignored = converter.is_plain and not _has(converter, Unsupported)
        return None if is_ignored else converter

    def encode(self, value: Any, path: str, sender: ReplicatedState | None = None) -> Any:
        """Return the stored form of a value.

        Args:
            sender: the object whose command passes the value to a timer or a message.

        Raises:
            WireError: it does not fit the type.
        """
        level = FINISHED_LEVEL if sender is None else sender.level
        converter = self._converter if level >= FINISHED_LEVEL else self._older_converter
        if converter is None:
            return value
        try:
            pack(value, path)
        except WireError:
            origin = (
                Origin.CALLER if sender is None else Origin.of_command(is_strict=sender.is_strict)
            )
            return to_shared(converter, value, path, level, origin)
        # A serializable value is stored as it is, as by an untyped caller, if it can be read back.
        if not converter.is_plain:
            check_shared(converter, value, path, level, validate=not (sender and sender.is_strict))
        return value

    def decode(self, plain: Any, key: str, version: int | None, advice: str) -> Any:
        """Return the value that is stored under a map's key, or as a job if `version` is None.

        Raises:
            StoredValueError: it does not fit the type.
        """
        if self._converter is None or self._converter.is_plain:
            return plain
        path = "body" if version is None else "value"
        try:
            return from_shared(self._converter, plain, path)
        except WireError as cause:
            what = f"{'job' if version is None else 'key'} {repr_of(key)}"
            error = StoredValueError(
                f"{what} does not hold a valid {self._converter.name}: {cause}. {advice}"
            )
            error.key, error.value, error.version = key, plain, version
            raise error from cause.__cause__


def _has(converter: Converter, *kinds: type) -> bool:
    return any(isinstance(each, kinds) for each in converter.reachable())


class Typed:
    """The base of the mixins that override the methods of a collection that handle values."""

    __slots__ = ()

    _trioraft_values: ClassVar[Values]
    _trioraft_untyped: ClassVar[type[Any]]
    """The class that was subscripted."""


_made: Final[dict[tuple[Any, ...], type]] = {}


def specialize(alias: Any, collection: type, mixin: Callable[[], type]) -> Any:
    """Return what a subscripted collection class stands for.

    Args:
        alias: the result of `Generic.__class_getitem__`, for `collection` or a generic subclass.
        mixin: returns the subclass of `Typed` for `collection`, whose own bases are subscripted.
    """
    kind = typing.get_origin(alias)
    if alias.__parameters__ or issubclass(kind, Typed):
        return alias
    annotation = _value_type(alias, collection)
    converter = converter_for(annotation)
    # NB: this stops at the first record, whose fields may name classes that do not exist yet.
    if not _has(converter, Record, Unsupported) and converter.is_plain:
        return kind if kind is collection else alias
    # A name in quotes belongs to the module that wrote the subscript.
    is_quoted = "ForwardRef(" in repr(annotation) or "['" in repr(annotation)
    module = sys._getframe(2).f_globals.get("__name__") if is_quoted else None
    make = functools.partial(_subclass, kind, mixin(), Values(annotation, module))
    try:
        return _made[alias, module]
    except KeyError:
        return _made.setdefault((alias, module), make())
    except TypeError:  # the metadata of `Annotated` may be unhashable
        return make()


def _value_type(alias: Any, collection: type) -> Any:
    """Return the type argument that reaches `collection` through the bases of a generic class."""
    kind, args = typing.get_origin(alias), typing.get_args(alias)
    if kind is collection:
        return args[0]
    bound = dict(zip(kind.__parameters__, args, strict=False))
    for base in kind.__orig_bases__:
        origin = typing.get_origin(base)
        if isinstance(origin, type) and issubclass(origin, collection):
            given = tuple(bound.get(parameter, Any) for parameter in base.__parameters__)
            return _value_type(base[given] if given else base, collection)
    return Any


def _subclass(kind: Any, mixin: type, values: Values) -> type:
    namespace = {name: getattr(kind, name) for name in ("__module__", "__qualname__", "__doc__")}
    namespace |= {"_trioraft_values": values, "_trioraft_untyped": kind}
    bases = (mixin,) if issubclass(mixin, kind) else (kind, mixin)
    made: type = type(kind)(kind.__name__, bases, namespace)
    return made


def untyped(kind: type[T]) -> type[T]:
    """Return `Map` for ``Map[Order]``, and any other class as it is."""
    found: type[T] = getattr(kind, "__dict__", {}).get("_trioraft_untyped", kind)
    return found


def view_as(machine: object, kind: type[T]) -> T | None:
    """Return a local object as an instance of `kind`, or None if it is of another class. If the two
    differ in their value types, the result is a proxy that shares the object's group and session.
    """
    if not isinstance(machine, untyped(kind)):
        return None
    wanted, given = (getattr(each, "_trioraft_values", None) for each in (kind, machine))
    # A base class such as `Replicated` says nothing about values.
    if wanted is given or not hasattr(kind, "_trioraft_counted"):
        return machine
    view = object.__new__(kind)
    cast("Replicated", view)._trioraft = cast("Replicated", machine)._trioraft
    return view


class _Converting:
    """A command or query of a typed collection. It is the same method in the log and on replicas,
    and differs only in what a call does.
    """

    encoded: str | None = None
    """The parameter that a call converts."""
    decode: Callable[[Values, Any], Any] | None = None
    """Converts the result."""
    owner: Any = None
    """The class from which the method was taken, as in ``send("mail", Queue[Mail].put, mail)``."""

    def __init__(
        self, method: Method[..., Any], call: Callable[..., Awaitable[Any]], **what: Any
    ) -> None:
        vars(self).update(vars(method), **what)
        self._convert = functools.wraps(method.body.function, updated=())(call)
        vars(self._convert)["_trioraft_method"] = self

    def __get__(self, machine: Any, owner: type | None = None) -> Any:
        if machine is not None:
            return MethodType(self._convert, machine)
        unbound = copy.copy(self)  # all value types share `self`
        unbound.owner = owner
        return unbound

    def convert(
        self,
        machine: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        sender: ReplicatedState | None = None,
    ) -> tuple[tuple[Any, ...], dict[str, Any], Callable[[Any], Any]]:
        """See `Method.convert`."""
        values = (self.owner if machine is None else machine)._trioraft_values
        if (name := self.encoded) is not None:
            body = cast("Method[..., Any]", self).body
            position = body.names.index(name)
            if name in kwargs:
                kwargs = kwargs | {name: values.encode(kwargs[name], name, sender)}
            elif position < len(args):
                value = values.encode(args[position], name, sender)
                args = (*args[:position], value, *args[position + 1 :])
            elif name in body._defaults:
                kwargs = kwargs | {name: values.encode(body._defaults[name], name, sender)}
        decode = self.decode
        return args, kwargs, lambda result: result if decode is None else decode(values, result)


class _ConvertingCommand(_Converting, Command[..., Any]):
    pass


class _ConvertingQuery(_Converting, Query[..., Any]):
    pass


def encoding(method: Command[..., Any], name: str) -> Any:
    """Return a command that converts its argument `name` before it is proposed."""

    def call(machine: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        if are_large(args, kwargs):
            calls, convert = machine._trioraft, functools.partial(command.convert, machine)
            group = calls.check(method.name)
            method.body.check(args, kwargs)
            return cast("Calls", calls).caller.propose(group, method, args, kwargs, convert)
        args, kwargs, _ = command.convert(machine, args, kwargs)
        plain: Callable[..., Coroutine[Any, Any, Any]] = method.__get__(machine)
        return plain(*args, **kwargs)

    command = _ConvertingCommand(method, call, encoded=name)
    return command


def decoding(method: Query[..., Any], decode: Callable[[Values, Any], Any]) -> Any:
    """Return a query whose result is passed through `decode`."""

    async def finish(values: Values, result: Awaitable[Any]) -> Any:
        return await in_thread_if_large(functools.partial(decode, values), await result)

    def call(machine: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        plain: Callable[..., Awaitable[Any]] = method.__get__(machine)
        return finish(machine._trioraft_values, plain(*args, **kwargs))

    return _ConvertingQuery(method, call, decode=decode)
