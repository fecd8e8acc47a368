"""`Body`: the function of a command or query, and how its arguments are checked and packed."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
)

from .._errors import (
    VersionError,
    WireError,
    explain,
    repr_of,
)
from .._features import CACHES_LEVEL, FINISHED_LEVEL, TYPED_LEVEL
from .._platform import signature_of
from ..wire import encode_value
from ._constraints import constraints_of
from ._results import (
    copy_result,
)
from .values import (
    ANYTHING,
    ARGUMENT,
    BELOW_LEVEL_6,
    DEPTH_MAX,
    FINISHED,
    UNCHANGING,
    Annotations,
    Converter,
    Instance,
    MismatchError,
    Origin,
    check_depth,
    check_type,
    conform,
    conforming_types,
    has_caches,
    is_finished,
    is_packed_exactly,
    is_typed,
    pack,
    pack_finished,
    pack_numbers,
    pack_typed,
    try_pack,
    unpack,
    unpack_argument,
    unpack_typed,
    with_advice,
)

if TYPE_CHECKING:
    from ._replicated import Replicated

_AS_IS: Final = UNCHANGING - {int}
"""Types whose values are all their own packed form. An int may be too large."""


class Unpacked(dict[str, Any]):
    """Packed arguments, with the values that one run of `body` may use instead of unpacking."""

    body: Body
    unpacked: list[Any]


class Body:
    """A function that runs on replicas, with the signature that calls are checked against."""

    __slots__ = (
        *("_defaults", "_is_plain", "_signature", "_tails", "_where", "annotations", "checks"),
        *("_conforming", "function", "is_built_in", "name", "names", "version"),
        *("_constraints", "_exact", "_records"),
    )

    def __init__(self, function: Callable[..., Any], version: int = 1) -> None:
        if not inspect.isfunction(function):
            raise TypeError(f"a command or query must be a method, not {repr_of(function)}")
        self.function: Final = function
        self.version: Final = version
        self.name: Final = function.__qualname__
        self.is_built_in: Final = (function.__module__ or "").startswith("trioraft.")
        if (
            inspect.iscoroutinefunction(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise TypeError(
                f"{self.name}() must be a regular function, not async or a generator: only its"
                " callers use await"
            )
        self._signature = signature_of(function)
        if not self._signature.parameters:
            raise TypeError(f"{self.name}() must take the object, `self`, as its first parameter")
        _, *self.names = self._signature.parameters
        """The names of the parameters after ``self``."""
        self._where: Final = {name: f"argument {name!r} of {self.name}()" for name in self.names}
        self.annotations: Final = Annotations(function)
        self._conforming: dict[str, frozenset[type]] = {}
        """The `conforming_types` of the parameters whose annotations have been read."""
        self._constraints: dict[str, Converter | None] = {}
        self._exact: dict[str, frozenset[type]] = {}
        """Like `_conforming`, for the parameters that are known to have no constraints."""
        self._records: dict[str, type] = {}
        """The classes of the record parameters that `try_pack` has taken, so that it goes first."""
        self.checks: dict[str, Callable[[Any], None]] = {}
        """Validators for packed arguments, by parameter. They run before the call is proposed."""
        parameters = [*self._signature.parameters.values()]
        self._is_plain: Final = all(one.kind is one.POSITIONAL_OR_KEYWORD for one in parameters)
        self._defaults: Final = {
            one.name: one.default for one in parameters[1:] if one.default is not one.empty
        }
        defaults = tuple(self._defaults.values())
        self._tails: Final = {
            len(self.names) - len(defaults) + given: defaults[given:]
            for given in range(len(defaults) + 1 if self._is_plain else 0)
        }
        """The defaults that complete a call without keywords, by its number of arguments."""

    def check(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Check arguments against the signature.

        Raises:
            TypeError: they do not match, as in an ordinary call.
        """
        if not kwargs and len(args) in self._tails:
            return
        try:
            self._bind(args, kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None

    def pack(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], converts: bool = False
    ) -> dict[str, Any]:
        """Pack arguments by name. Defaults are filled in here, because other nodes may have
        different ones. Typed values are packed as finished; see `for_level`.

        Args:
            converts: `convert` each argument, for a strict group.

        Raises:
            TypeError: the arguments do not match the signature.
            WireError: an argument does not fit its annotation, and is not serializable either. The
                message has its path.
            ConfigError: an argument fails one of `checks`.
        """
        tail = None if kwargs else self._tails.get(len(args))
        values = self._bind(args, kwargs) if tail is None else args + tail
        packed = {}
        for number, name in enumerate(self.names):
            value = values[number]
            if type(value) is self._records.get(name) and (not converts or name in self._exact):
                converter = self.annotations.converter(name)
                if (record := try_pack(value, converter, Origin.CALLER)) is not None:
                    packed[name] = [FINISHED, record]
                    continue
            if converts and type(value) not in self._exact.get(name, ()):
                value = self.convert(name, value)
            try:
                packed[name] = value if type(value) in _AS_IS else pack(value, self._where[name])
            except WireError as error:
                packed[name] = self._pack_typed(name, value, error)
        for name, check in self.checks.items():
            check(packed[name])
        return packed

    def pack_one(
        self, name: str, value: Any, level: int = FINISHED_LEVEL, origin: Origin = Origin.CALLER
    ) -> Any:
        """Pack and check one argument, as `pack` does, for a group at a feature level."""
        try:
            packed = pack(value, self._where[name])
        except WireError as error:
            packed = self._pack_typed(name, value, error, level, origin)
        if name in self.checks:
            self.checks[name](packed)
        return packed

    def pack_exactly(self, name: str, value: Any) -> Any:
        """Like `pack_one`, inside a command of a strict group. The value must be of its type, since
        no validator may run there, and it must be finished.
        """
        if self._conforms(name, value):
            return self.pack_one(name, value)
        converter, path = self.annotations.converter(name), f"{self.name}(): {name}"
        try:
            if not self._is_default(name, value):
                check_type(value, converter, path)
        except WireError as error:
            raise WireError(
                f"{error}. The parameter takes {converter.name}, and inside a command nothing is"
                " converted: pass a value of that type"
            ) from error.__cause__
        try:
            pack(value, path)
        except WireError:
            origin = Origin.STRICT_COMMAND
            return [FINISHED, pack_finished(value, converter, path, DEPTH_MAX - 1, origin)]
        return self.pack_one(name, value)

    def convert(self, name: str, value: Any) -> Any:
        """Return an argument as the type of its annotation. Its plain form is converted.

        Raises:
            WireError: it is neither, or a validator or a constraint rejects it.
        """
        value = self._conform(name, value)
        self.check_constraints(name, value)
        return value

    def check_constraints(self, name: str, value: Any) -> None:
        """Raise `WireError` if a converted argument violates a constraint in its annotation."""
        if (constraints := self._constraints_of(name)) is None:
            return
        try:
            check_type(value, constraints, f"{self.name}(): {name}")
        except WireError as error:
            if not self._is_default(name, value):
                raise WireError(f"{error}. Nothing is in the log") from None

    def _constraints_of(self, name: str) -> Converter | None:
        if name not in self._constraints:
            found = (
                None if self.is_built_in else constraints_of(self.function, self.annotations, name)
            )
            if found is None:
                self._conforms(name, None)  # reads the annotation
                self._exact[name] = self._conforming[name]
            self._constraints[name] = found
        return self._constraints[name]

    def _conform(self, name: str, value: Any) -> Any:
        if self._conforms(name, value):
            return value
        converter = self.annotations.converter(name)
        try:
            return conform(value, converter, f"{self.name}(): {name}")
        except WireError as error:
            if self._is_default(name, value):
                return value
            raise WireError(
                f"{error}. The parameter {name!r} takes {converter.name}, or its plain form."
                " Nothing is in the log"
            ) from error.__cause__

    def convert_packed(
        self, arguments: dict[str, Any], level: int, exact: Collection[str] = ()
    ) -> dict[str, Any]:
        """`convert` arguments that another process has packed, and pack them for a feature level.
        Return `arguments` itself if nothing changes. `exact` is the result of `check_packed`.

        Raises:
            WireError: see `convert`.
            MismatchError: a typed argument does not fit the annotations of this node.
        """
        changed = {}
        for name, packed in arguments.items():
            is_free = self._constraints_of(name) is None
            if is_free and (
                name in exact or (self._conforms(name, packed) and not is_typed(packed))
            ):
                continue
            value = self._unpack_foreign(name, packed, "argument")
            if is_finished(packed):
                # Packing it again could drop derived attributes that only newer code knows.
                try:
                    check_type(value, self.annotations.converter(name), name)
                except WireError:
                    pass
                else:
                    self.check_constraints(name, value)
                    continue
            again = self.pack_one(name, self.convert(name, value), level)
            if encode_value(again) != encode_value(packed):  # NB: `==` does not tell 1 from 1.0
                changed[name] = again
        return arguments | changed if changed else arguments

    def needs_conversion(self, arguments: dict[str, Any], exact: Collection[str]) -> bool:
        """Whether `convert_packed` might change or reject these arguments. It walks none."""
        for name, packed in arguments.items():
            if (kinds := self._exact.get(name)) is None:
                return True
            if name not in exact and (type(packed) is list or type(packed) not in kinds):
                return True
        return False

    def _conforms(self, name: str, value: Any) -> bool:
        """Whether an argument needs no check, judging by its class alone."""
        if (kinds := self._conforming.get(name)) is None:
            converter = ANYTHING if self.is_built_in else self.annotations.converter(name)
            kinds = self._conforming[name] = conforming_types(converter)
        return type(value) in kinds or self.is_built_in

    def _is_default(self, name: str, value: Any) -> bool:
        """Whether an argument is its default, which need not fit, as in ``limit: int = None``."""
        default = self._defaults.get(name, inspect.Parameter.empty)
        return type(value) is type(default) and (value is default or bool(value == default))

    def fit_level(self, arguments: dict[str, Any], level: int) -> bool:
        """Whether `for_level` would leave these arguments as they are."""
        return level >= CACHES_LEVEL or (
            level >= FINISHED_LEVEL and not self._with_caches(arguments)
        )

    def _with_caches(self, arguments: dict[str, Any]) -> list[str]:
        return [
            name
            for name, packed in arguments.items()
            if is_finished(packed) and has_caches(self.annotations.converter(name))
        ]

    def _fill(self, name: str, packed: Any) -> Any:
        """Pack an argument again, which evaluates its cached properties; see `_caches`."""
        token = BELOW_LEVEL_6.set(True)
        try:
            return self.pack_one(name, self._unpack_foreign(name, packed, "state"))
        except (WireError, MismatchError):
            raise
        except Exception as error:
            raise WireError(
                f"{self.name}(): {name}: {explain(error)}. Below feature level {CACHES_LEVEL},"
                " cached properties are evaluated and stored: upgrade trioraft on all members"
            ) from error
        finally:
            BELOW_LEVEL_6.reset(token)

    def for_level(self, arguments: dict[str, Any], level: int) -> dict[str, Any]:
        """Return packed arguments as a group at a feature level can decode them.

        Raises:
            WireError: a value has to go through its constructor there, and would not survive that.
            MismatchError: a value was packed by other code, and does not fit the annotations.
        """
        if self.fit_level(arguments, level):
            return arguments
        if level >= FINISHED_LEVEL:
            names = self._with_caches(arguments)
            return arguments | {each: self._fill(each, arguments[each]) for each in names}
        repacked = dict(arguments)
        for name, packed in arguments.items():
            is_new = is_typed(packed) and self.annotations.converter(name).has_external_types
            if is_finished(packed) or is_new:
                purpose = "state" if is_finished(packed) else "argument"
                value = self._unpack_foreign(name, packed, purpose)
                try:
                    repacked[name] = self.pack_one(name, value, level)
                except WireError as error:
                    also = ", and paths, IP addresses, secrets and numpy scalars are not supported"
                    raise WireError(
                        f"{error}. Or upgrade trioraft on all members of the group: below feature"
                        f" level {FINISHED_LEVEL}, each replica constructs an argument again"
                        f"{also if is_new else ''}"
                    ) from error.__cause__
        return repacked

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, ...]:
        """Return a value for each of `names`, or raise `TypeError`."""
        # NB: `Signature.bind` costs more than all other argument handling, so it gets only unusual
        # signatures and wrong calls.
        if self._is_plain and len(args) <= len(self.names):
            rest, given = self.names[len(args) :], self._defaults | kwargs
            values = [given[name] for name in rest if name in given]
            if len(values) == len(rest) and not kwargs.keys() - rest:
                return (*args, *values)
        bound = self._signature.bind(None, *args, **kwargs)
        bound.apply_defaults()
        return tuple(bound.arguments[name] for name in self.names)

    def _pack_typed(
        self,
        name: str,
        value: Any,
        error: WireError,
        level: int = FINISHED_LEVEL,
        origin: Origin = Origin.CALLER,
    ) -> Any:
        converter = ANYTHING if self.is_built_in else self.annotations.converter(name, level)
        if (numbers := pack_numbers(value, converter, DEPTH_MAX, level)) is not None:
            return numbers
        if self.is_built_in:
            if self.function.__annotations__.get(name) != "V":
                raise error
            kind = self.name.partition(".")[0]
            advice = f"name the value type where you create or open the object: {kind}[Order]"
            raise with_advice(error, advice) from None
        path = f"{self.name}(): {name}"
        if converter is ANYTHING:
            raise with_advice(error, "annotate the parameter") from None
        try:
            if level >= FINISHED_LEVEL:
                if (packed := try_pack(value, converter, origin)) is not None:
                    if isinstance(converter, Instance):
                        self._records[name] = converter.kind
                    return [FINISHED, packed]
                check_type(value, converter, path)
                # The constructor has to make what cannot be packed, and any aliases.
                with suppress(WireError):
                    return [FINISHED, pack_finished(value, converter, path, DEPTH_MAX - 1, origin)]
            converter.to_plain(value, path, depth_max=DEPTH_MAX, level=level)  # checks all of it
            packed = pack_typed(
                value, converter, path, DEPTH_MAX - 1, is_argument=True, level=level
            )
            return [ARGUMENT, packed]
        except WireError as misfit:
            raise misfit from misfit.__cause__  # without `error` as its context

    def copy_result(self, value: Any) -> Any:
        """Return what this body returned as its caller would get it, or raise `WireError`."""
        return copy_result(value, self)

    def check_packed(
        self, arguments: dict[str, Any], level: int = FINISHED_LEVEL
    ) -> Collection[str]:
        """Validate arguments packed by a client, which may be an older or a foreign implementation.
        Return the names of the typed ones that are *exact*: they certainly pass `check_type`.

        Raises:
            WireError, ConfigError: see `pack`.
            VersionError: a typed argument does not fit the annotations of this node.
        """
        exact = []
        for name, where in self._where.items():
            if type(packed := arguments[name]) in UNCHANGING:
                continue
            if is_finished(packed) and self._is_exact(name, packed[1], level):
                exact.append(name)
                continue
            check_depth(packed, where)
            if not is_typed(packed):
                continue
            try:
                self._unpack_foreign(name, packed, "state", level)  # runs no validators
            except MismatchError as error:
                raise VersionError(
                    f"{error}, in the code of the contacted node, which may be older or newer."
                    " Nothing is in the log"
                ) from None
        for name, check in self.checks.items():
            check(arguments[name])
        return exact

    def _is_exact(self, name: str, packed: Any, level: int) -> bool:
        try:
            converter = self.annotations.converter(name, level)
        except Exception:  # noqa: BLE001  # unpacking reports an annotation that cannot be read
            return False
        return is_packed_exactly(packed, converter)

    def _unpack_foreign(
        self, name: str, packed: Any, purpose: str, level: int = FINISHED_LEVEL
    ) -> Any:
        """Like `unpack_one`, but raises only `MismatchError` and `WireError`."""
        try:
            return self.unpack_one(name, packed, purpose, level)
        except MismatchError:
            raise
        except Exception as error:  # noqa: BLE001  # from a validator, or the `__hash__` in a set
            problem = "malformed" if purpose == "state" else "invalid"
            text = f"{self._where[name]} is {problem}: {explain(error)}. Nothing is in the log"
            raise WireError(text) from None

    def __str__(self) -> str:
        return f"({', '.join(self.names)})"

    def takes(self, arguments: dict[str, Any]) -> bool:
        """Whether `arguments` were packed for these parameters."""
        return arguments.keys() == self._where.keys()

    def unpack_one(
        self, name: str, packed: Any, purpose: str = "argument", level: int = FINISHED_LEVEL
    ) -> Any:
        """Reverse `pack_one`. `unpack_typed` describes the purpose and the errors."""
        if not is_typed(packed):
            return unpack(packed)
        converter, path = self.annotations.converter(name, level), f"{self.name}(): {name}"
        if is_finished(packed):
            return unpack_argument(packed[1], converter, path)
        return unpack_typed(packed[1], converter, path, purpose=purpose)

    def unpack_ahead(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return arguments for one `run` at `FINISHED_LEVEL` or above, which then need not unpack
        them. If unpacking fails, `run` repeats it, and so raises the error in its proper place.
        """
        ahead = Unpacked(arguments)
        try:
            ahead.unpacked = [self.unpack_one(name, arguments[name]) for name in self.names]
        except Exception:  # noqa: BLE001  # see above
            return arguments
        ahead.body = self
        return ahead

    def run(self, machine: Replicated, arguments: dict[str, Any]) -> Any:
        """Unpack the arguments, and run the body.

        Raises:
            MismatchError: a typed argument does not fit the annotations. The body has not run.
        """
        if type(arguments) is Unpacked and arguments.body is self:
            values = arguments.unpacked
        else:
            values = []
            for name in self.names:
                if type(packed := arguments[name]) in UNCHANGING:
                    values.append(packed)
                elif is_typed(packed) and not _is_early(machine, packed):
                    values.append(self.unpack_one(name, packed))
                else:
                    values.append(unpack(packed))
        loop = machine._trioraft.replica.loop
        function = self.function if loop is None else loop.place(self.function)
        if self._is_plain:
            return function(machine, *values)
        bound = inspect.BoundArguments(
            self._signature, dict(zip(self._signature.parameters, [machine, *values], strict=True))
        )
        return function(*bound.args, **bound.kwargs)


def _is_early(machine: Replicated, packed: Any) -> bool:
    """Whether a command has a typed argument below the feature level of its form. It must then fail
    as it does on replicas that do not know the form.
    """
    level = machine._trioraft.state.level
    if level >= FINISHED_LEVEL or (level >= TYPED_LEVEL and not is_finished(packed)):
        return False
    running = machine._trioraft.replica.running
    return bool(running and running.context)
