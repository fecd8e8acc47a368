"""`@command` and `@query`, and the path from a method call to the object's group.

The decorators replace a method by a descriptor. Calling it returns an awaitable that sends the
arguments to the group; the original function, the *body*, runs on the replicas. A command keeps one
body for each version that can still appear in the log (`Command.version`).

`Calls` is the per-object state behind this. `_results` encodes what comes back.
"""

from __future__ import annotations

import inspect
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial, wraps
from types import MethodType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Generic,
    NamedTuple,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    cast,
    overload,
)

import trio

from .. import _features
from .._errors import (
    CommandFailedError,
    QueryFailedError,
    RaftError,
    ResultError,
    SessionExpiredError,
    VersionError,
    WireError,
    explain,
    repr_of,
)
from .._machine import ApplyContext
from .._types import GroupId, Index, NodeId
from ..group import Parking, ReadLevel
from ..sessions import LoopGuard, Session
from ..wire import decode_value, encode_value
from ._annotated import Annotations
from ._conversion import ANYTHING
from ._fields import EXTEND, FIELDS, FieldTable, covers, fields_of, first_unused
from ._limits import DEPTH_MAX, limits_at
from ._results import (
    copy_result,
    describe_failure,
    encode_error,
    encode_failure,
    encode_result,
    encode_unknown,
    encode_waiting,
    is_result,
    is_unknown,
    is_waiting,
    open_answer,
    version_of,
)
from ._typed import ARGUMENT, TYPED_LEVEL, MismatchError, is_typed, pack_typed, unpack_typed
from ._values import check_depth, pack, unpack, with_advice
from ._waiting import NotYet

if TYPE_CHECKING:
    from ._replicated import Replicated

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])


class Body:
    """A function that runs on replicas, with the signature that calls are checked against."""

    __slots__ = (
        *("_is_plain", "_signature", "_where", "annotations", "checks", "function", "name"),
        *("names", "version"),
    )

    def __init__(self, function: Callable[..., Any], version: int = 1) -> None:
        if not inspect.isfunction(function):
            raise TypeError(f"a command or query must be a method, not {repr_of(function)}")
        self.function: Final = function
        self.version: Final = version
        self.name: Final = function.__qualname__
        if (
            inspect.iscoroutinefunction(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise TypeError(
                f"{self.name}() must be a regular function, not async or a generator: only its"
                " callers use await"
            )
        self._signature = inspect.signature(function)
        if not self._signature.parameters:
            raise TypeError(f"{self.name}() must take the object, `self`, as its first parameter")
        _, *self.names = self._signature.parameters
        """The names of the parameters after ``self``."""
        self._where: Final = {name: f"argument {name!r} of {self.name}()" for name in self.names}
        self.annotations: Final = Annotations(function)
        self.checks: dict[str, Callable[[Any], None]] = {}
        """Validators for packed arguments, by parameter. They run before the call is proposed."""
        # NB: most bodies have only positional-or-keyword parameters. They can skip
        # `Signature.bind`, which costs more than all other argument handling.
        self._is_plain: Final = all(
            one.kind is one.POSITIONAL_OR_KEYWORD for one in self._signature.parameters.values()
        )

    def check(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Check arguments against the signature.

        Raises:
            TypeError: they do not match, as in an ordinary call.
        """
        if self._are_in_order(args, kwargs):
            return
        try:
            self._signature.bind(None, *args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None

    def pack(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Pack arguments by name. Defaults are filled in here, because other nodes may have
        different ones.

        Raises:
            TypeError: the arguments do not match the signature.
            WireError: an argument does not fit its annotation, and is not serializable either. The
                message has its path.
            ConfigError: an argument fails one of `checks`.
        """
        if not self._are_in_order(args, kwargs):
            bound = self._signature.bind(None, *args, **kwargs)
            bound.apply_defaults()
            args = tuple(bound.arguments[name] for name in self.names)
        packed = {}
        for (name, where), value in zip(self._where.items(), args, strict=True):
            try:
                packed[name] = pack(value, where)
            except WireError as error:
                packed[name] = self._pack_typed(name, value, error)
        for name, check in self.checks.items():
            check(packed[name])
        return packed

    def _pack_typed(self, name: str, value: Any, error: WireError) -> list[Any]:
        if self.function.__module__.startswith("trioraft."):
            # The built-in types store plain forms, which their callers convert.
            if self.function.__annotations__.get(name) != "V":
                raise error
            kind = self.name.partition(".")[0]
            advice = f"name the value type where you create or open the object: {kind}[Order]"
            raise with_advice(error, advice) from None
        converter, path = self.annotations.converter(name), f"{self.name}(): {name}"
        if converter is ANYTHING:
            raise with_advice(error, "annotate the parameter") from None
        try:
            converter.to_plain(value, path, depth_max=DEPTH_MAX)  # checks all of it
            return [ARGUMENT, pack_typed(value, converter, path, DEPTH_MAX - 1, is_argument=True)]
        except WireError as misfit:
            raise misfit from misfit.__cause__  # without `error` as its context

    def copy_result(self, value: Any) -> Any:
        """Return what this body returned as its caller would get it, or raise `WireError`."""
        return copy_result(value, self)

    def check_packed(self, arguments: dict[str, Any]) -> None:
        """Validate arguments packed by a client, which may be an older or a foreign implementation.

        Raises:
            WireError, ConfigError: see `pack`.
            VersionError: a typed argument does not fit the annotations of this node.
        """
        for name, where in self._where.items():
            check_depth(arguments[name], where)
            if not is_typed(arguments[name]):
                continue
            try:
                self._unpack(name, arguments[name], "state")  # runs no validators
            except MismatchError as error:
                raise VersionError(
                    f"{error}, in the code of the contacted node, which may be older or newer."
                    " Nothing is in the log"
                ) from None
            except Exception as error:  # noqa: BLE001  # a set calls the user's `__hash__`
                raise WireError(f"{where} is malformed: {explain(error)}") from None
        for name, check in self.checks.items():
            check(arguments[name])

    def _are_in_order(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        """Whether the arguments can be matched with the parameters by position alone."""
        return self._is_plain and not kwargs and len(args) == len(self.names)

    def __str__(self) -> str:
        return f"({', '.join(self.names)})"

    def takes(self, arguments: dict[str, Any]) -> bool:
        """Whether `arguments` were packed for these parameters."""
        return arguments.keys() == self._where.keys()

    def _unpack(self, name: str, packed: Any, purpose: str = "argument") -> Any:
        if not is_typed(packed):
            return unpack(packed)
        converter, path = self.annotations.converter(name), f"{self.name}(): {name}"
        return unpack_typed(packed[1], converter, path, purpose=purpose)

    def run(self, machine: Replicated, arguments: dict[str, Any]) -> Any:
        """Unpack the arguments, and run the body.

        Raises:
            MismatchError: a typed argument does not fit the annotations. The body has not run.
        """
        try:
            values = [unpack(arguments[name]) for name in self.names]
        except WireError:
            running = machine._trioraft.running
            if running and running.context and machine._trioraft.level < TYPED_LEVEL:
                raise
            values = []
        if len(values) != len(self.names):  # outside `except`, for a clean traceback
            values = [self._unpack(name, arguments[name]) for name in self.names]
        if self._is_plain:
            return self.function(machine, *values)
        bound = inspect.BoundArguments(
            self._signature, dict(zip(self._signature.parameters, [machine, *values], strict=True))
        )
        return self.function(*bound.args, **bound.kwargs)


class Blocking:
    """A marker for type checkers: in blocking code, commands and queries return their results
    directly. Define ``class BlockingCounter(Blocking, Counter): ...`` and pass it to
    `trioraft.blocking.Portal.open`. It has no effect at run time.
    """

    __slots__ = ()


class Method(Generic[P, R]):
    """The base class of `Command` and `Query`."""

    def __init__(self, function: Callable[Concatenate[Any, P], R], version: int) -> None:
        self.body: Final = Body(function, version)
        """The newest body. Calls are checked against its signature."""
        self.name = self.body.function.__name__
        """The name in the log and on the wire."""
        self.feature_level = 0
        """The feature level that a group needs for this method; see `of_library`."""
        self.is_operation = False
        check_version(version)
        self.newest: Final = version
        self.bodies: Final[dict[int, Body]] = {version: self.body}
        """All bodies, by the version that introduced them."""
        self.__doc__ = function.__doc__

        @wraps(function, updated=())  # for `help` and `inspect.signature`
        def call(machine: Replicated, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, R]:
            return self._call(machine, args, kwargs)

        vars(call)["_trioraft_method"] = self
        self._caller: Final = call

    @overload
    def __get__(self, machine: None, owner: type | None = None) -> Self: ...

    @overload
    def __get__(self, machine: Blocking, owner: type | None = None) -> Callable[P, R]: ...

    @overload
    def __get__(
        self, machine: Replicated, owner: type | None = None
    ) -> Callable[P, Coroutine[Any, Any, R]]: ...

    def __get__(self, machine: Any, owner: type | None = None) -> Any:
        return self if machine is None else MethodType(self._caller, machine)

    def _call(
        self, machine: Replicated, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Coroutine[Any, Any, R]:
        # NB: deliberately not `async`. A call from inside a method body is never awaited, so these
        # checks would not run.
        calls = machine._trioraft
        calls.check(self.name)
        self.body.check(args, kwargs)
        if isinstance(self, Command):
            return calls.propose(self, args, kwargs)
        return calls.ask(cast("Query[P, R]", self), args, kwargs)

    def version(self, version: int) -> Callable[[F], F]:
        """Register an older body that was introduced in `version`, for old log entries and for
        groups that are not upgraded yet. Give the decorated function a name of its own.

        Raises:
            TypeError: `version` is not below the method's version or already has a body, or an
                older query body has different parameters than the newest.
        """
        check_version(version)
        if version >= self.newest or version in self.bodies:
            raise TypeError(
                f"{self.name}() has version {sorted(self.bodies)}: an older body cannot have"
                f" version {version}"
            )

        def keep(function: F) -> F:
            body = Body(function, version)
            # The replica selects the query body after the caller has packed the arguments.
            if isinstance(self, Query) and body.names != self.body.names:
                raise TypeError(
                    f"{body.name}() must have the parameters of the query {self.name}{self.body}"
                )
            self.bodies[version] = body
            return function

        return keep

    def in_use(self, version: int) -> int | None:
        """Return the version of the body that a group at `version` uses, or None if the method did
        not exist yet.
        """
        if version >= self.newest:
            return self.newest
        return max((number for number in self.bodies if number <= version), default=None)


class Command(Method[P, R]):
    """A method that changes the state. Every replica applies it, in log order."""


class Query(Method[P, R]):
    """A read-only method."""

    def __init__(
        self, function: Callable[Concatenate[Any, P], R], level: ReadLevel, version: int = 1
    ) -> None:
        super().__init__(function, version)
        if level not in {"linearizable", "lease", "follower", "stale"}:
            raise TypeError(
                "the read level must be linearizable, lease, follower or stale, not"
                f" {repr_of(level)}"
            )
        self.level: Final = level


def check_version(version: object) -> None:
    """Raise `TypeError` unless `version` is a positive integer."""
    if type(version) is not int or version < 1:
        raise TypeError(f"a version must be a positive integer, not {repr_of(version)}")


@overload
def command(function: Callable[Concatenate[Any, P], R], /) -> Command[P, R]: ...


@overload
def command(*, version: int = 1) -> Callable[[Callable[Concatenate[Any, P], R]], Command[P, R]]: ...


def command(function: Callable[..., Any] | None = None, /, *, version: int = 1) -> Any:
    """Mark a method of a `Replicated` class as a command. ``await counter.add(5)`` then runs it on
    every replica, and returns its result.

    Args:
        version: the application version that introduced the command or last changed it; see
            `Replicated`.

    Raises:
        TypeError: the function is not a regular synchronous method, or the version is invalid.
    """
    return partial(Command, version=version) if function is None else Command(function, version)


@overload
def query(function: Callable[Concatenate[Any, P], R], /) -> Query[P, R]: ...


@overload
def query(
    *, level: ReadLevel = "linearizable", version: int = 1
) -> Callable[[Callable[Concatenate[Any, P], R]], Query[P, R]]: ...


def query(
    function: Callable[..., Any] | None = None,
    /,
    *,
    level: ReadLevel = "linearizable",
    version: int = 1,
) -> Any:
    """Mark a method of a `Replicated` class as a query. ``await counter.get()`` then runs it on one
    replica, and returns its result.

    Args:
        level: the consistency level; see `RaftGroup.read`.
        version: the state version that the body expects; see `migration`. Until the group reaches
            it, an older body runs, which is registered as for a command.

    Raises:
        TypeError: the function is not a regular synchronous method, or the level or version is
            invalid.
    """
    if function is None:
        return partial(Query, level=level, version=version)
    return Query(function, level, version)


LIBRARY_PREFIX: Final = "trioraft."
"""The prefix for the logged names of library methods. No Python identifier can collide with it."""

M = TypeVar("M", bound=Method[..., Any])


def of_library(feature_level: int, *, is_operation: bool = True) -> Callable[[M], M]:
    """Mark a command or query that the library adds to an already released class.

    The method is logged under a prefixed name, so subclasses remain free to reuse its Python name.
    It is rejected while the group is below `feature_level`, because older replicas do not know it.

    Args:
        is_operation: clients need the ``operate`` right for this command.
    """

    def mark(method: M) -> M:
        method.name, method.feature_level = LIBRARY_PREFIX + method.name, feature_level
        method.is_operation = is_operation
        return method

    return mark


def checked(**checks: Callable[[Any], None]) -> Callable[[M], M]:
    """Validate arguments of a built-in command before it is proposed, both at the caller and on the
    node that a client contacts. Unlike a new check in the body, this needs no feature level.

    Args:
        checks: validators by parameter. Each takes the packed argument and raises `ConfigError`.
    """

    def mark(method: M) -> M:
        method.body.checks = checks
        return method

    return mark


UPGRADE: Final = ""
"""The command name of the entry that raises the version in use."""

TRIAL: Final = "trial"
"""The argument that makes an upgrade entry a dry run: the migrations run and are rolled back.

The real entry is proposed only if the trial succeeds. If a real entry could fail, it would succeed
when replayed with a corrected migration, and later commands would see a different state.
"""


class Call(NamedTuple):
    """A command as it is stored in the log."""

    name: str
    version: int
    """The version of the body to run. For an upgrade, the target version."""
    arguments: dict[str, Any]


class CallCodec:
    """Encodes calls, the only commands in the log of a replicated object."""

    def encode(self, command: Any) -> bytes:
        """Encode a call.

        Raises:
            TypeError: `command` is not a `Call`.
            WireError: an argument cannot be encoded.
        """
        if type(command) is not Call:
            raise TypeError(
                "the group of a replicated object accepts only calls of its methods, not"
                f" {type(command).__name__}"
            )
        try:
            return encode_value(list(command))
        except WireError as error:
            raise WireError(f"{command.name}(): {error}") from None

    def decode(self, payload: bytes) -> Call:
        call = decode_value(payload)
        if type(call) is list and [*map(type, call)] == [str, int, dict]:
            return Call(*call)
        raise WireError("this entry is not a method call of a replicated object")


def fields_in_code(kind: type[Replicated]) -> FieldTable:
    """Return the fields and enum members that the arguments of a class's commands can have."""
    if "_trioraft_fields" not in vars(kind):
        kind._trioraft_fields = fields_of(
            body
            for method in kind._trioraft_methods.values()
            if isinstance(method, Command)
            for body in method.bodies.values()
        )
    return kind._trioraft_fields


class ObjectGroup(Protocol):
    """What an object needs from its group, whether that is a local replica or a client's proxy."""

    @property
    def id(self) -> GroupId: ...

    @property
    def home(self) -> LoopGuard: ...

    def begin_session(self) -> Session: ...

    async def insist(self, attempt: Callable[[], Awaitable[R]]) -> R: ...

    async def read(self, query: Any, *, level: ReadLevel) -> Any: ...

    async def read_barrier(self) -> Index:
        """See `RaftGroup.read_barrier`. Also refreshes the object's version and feature level."""

    async def wait_applied(self, index: Index) -> Index: ...

    async def wait(self, question: list[Any], level: ReadLevel) -> bytes | None:
        """Run one round of a waiting query on one replica, and return its last encoded outcome.
        Return None if that replica cannot serve it, for example because it has no leader.
        """

    async def code_versions(self) -> dict[NodeId, int | None]:
        """Return the newest version that each member's code supports, or None if unknown."""

    def time(self) -> float:
        """Return the local wall-clock time, on the scale of `ApplyContext.time`."""

    def log_failure(self, failure: CommandFailedError, error: Exception) -> None: ...


_LEVEL_CHECKS: Final = 20
_LEVEL_INTERVAL: Final = 0.05
"""Seconds between two checks of a group's feature level."""


class Running(NamedTuple):
    """The method body that is executing. `context` is None for a query."""

    thread: int
    method: str
    context: ApplyContext | None


class Calls:
    """The library's state for one replicated object, kept apart from the user's attributes."""

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine
        self._running: Running | None = None
        self.group: ObjectGroup | None = None
        self._session: Session | None = None
        self.version = 1
        """The version in use, as known to this replica. 0 in a client that has not learned it."""
        self.level: int = _features.FEATURE_LEVEL
        """The group's feature level, as of the entry that is being applied."""
        self.initial: dict[str, Any] = {}
        """The object's attributes as `__init__` left them, packed."""
        self.migrating_from = 0
        """The source version of the running migration, or 0. Callers in other threads must not see
        it, because the upgrade may still fail.
        """
        self.quota: int | None = None
        """The size limit of a built-in collection, in logical bytes. It is replicated state."""
        self.unknown: Sequence[str] = ()
        """Attributes of the last restored snapshot that the class does not set."""
        self.fields: FieldTable = {}
        """The fields in use; see `_fields`. It is replicated state."""
        self._learned_fields: FieldTable = {}
        """The table that the group last returned. A member's own replica may lag behind it."""
        self._fields_lock: trio.Lock | None = None
        self.parking: Parking | None = None
        """The parked queries of this replica. Most groups never have any."""
        self.plain_calls: Final = Counter[str]()
        """How often `_mistakes` has checked each plain method."""

    # --- on replicas ------------------------------------------------------------------------------

    def run(self, body: Body, arguments: dict[str, Any], context: ApplyContext | None) -> bytes:
        """Run a body and return its encoded result. `context` is None for a query.

        Raises:
            BaseException: the body raised a process-local error, or a query raised an undeclared
                one.
            VersionError: this code cannot decode the arguments of a command.
        """
        retired = self._machine._trioraft_migrations.retired.get(body)
        if retired is not None and retired <= self.version:
            return encode_unknown(
                f"the call is for an older version of {type(self._machine).__name__}, and its state"
                f" was migrated to version {retired}: run the newer code in the calling program."
                " Nothing was changed"
            )
        self._running = Running(threading.get_ident(), body.name, context)
        try:
            result = body.run(self._machine, arguments)
        except MismatchError as error:
            if context is None:
                return encode_unknown(f"{error}, in the code of the replica that was asked")
            raise VersionError(
                f"the code of this node cannot read an entry of the log: {error}. Start it with"
                " code that has the annotations and classes that the entry was written with"
            ) from None
        except Exception as error:  # noqa: BLE001  # classified below, outside this block
            raised = error
        else:
            if context is None:
                return encode_result(result, body.name, body=body)
            depth_max = limits_at(self.level).command_result_depth
            typed = body if self.level >= TYPED_LEVEL else None
            return encode_result(result, body.name, depth_max, typed)
        finally:
            self._running = None
        try:
            return self._answer(body, raised, context)
        finally:
            del raised  # avoid a reference cycle through the traceback

    def _answer(self, body: Body, error: Exception, context: ApplyContext | None) -> bytes:
        """Encode an exception as a result, or re-raise it if it is not one."""
        if context is None and isinstance(error, NotYet):
            return encode_waiting(error._condition)
        declared = self._machine.declared_errors
        if context is not None and not is_result(error, self._machine._trioraft_is_local):
            raise error
        answer = encode_error(error, declared)
        if answer is not None:
            return answer
        if context is None:
            raise error
        failure = describe_failure(error, body.name, context)
        if self.group is not None:
            self.group.log_failure(failure, error)
        return encode_failure(failure)

    def notify(self, index: Index, topic: str, mark: int = 0) -> None:
        """Wake the queries that wait for `topic`, once the entry at `index` is applied.

        Args:
            mark: a number that rises with each notification; see `LocalGroup.wait_here`.
        """
        if self.parking is not None:
            self.parking.notify(index, topic, mark)

    @property
    def running(self) -> Running | None:
        """The body that is executing in this thread, if any."""
        # NB: with `blocking = True`, bodies run in worker threads while the event loop makes calls.
        running = self._running
        return running if running is not None and running.thread == threading.get_ident() else None

    # --- at callers -------------------------------------------------------------------------------

    def time(self) -> float:
        """Return the caller's wall-clock time, in seconds since the epoch."""
        return self.check("time").time()

    def check(self, method: str) -> ObjectGroup:
        """Return the object's group.

        Raises:
            RuntimeError: the object is not in a group yet, or the caller is a method body.
        """
        running, name = self.running, type(self._machine).__name__
        if running is not None:
            text = "a body calls no command or query: put what they share into a plain method"
            raise RuntimeError(f"{running.method}() calls {name}.{method}(): {text}")
        if self.group is None:
            raise RuntimeError(
                f"{name}.{method}(): the object is in no group yet: pass it to add_group first"
            )
        return self.group

    async def propose(
        self, method: Command[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Execute a command and return its result. `Replicated` lists the errors."""
        group = self.group or self.check(method.name)
        group.home.check(method.body.name)
        if method.feature_level > self.level:
            await self.require_level(group, method.feature_level, method.body.name)
        call = self._fit(method, args, kwargs)
        if call is None:
            # A replica that has just started may not know the version in use yet.
            await group.insist(group.read_barrier)
            call = self._fit(method, args, kwargs)
        if call is None:
            text = (
                f"version {self.version} is in use in group {group.id}, and {method.body.name}()"
                " with these arguments needs"
            )
            raise VersionError(
                f"{text} version {method.newest}: call upgrade() when all nodes run this code."
                " Nothing is in the log"
            )
        if any(map(is_typed, call.arguments.values())):
            await self._admit(group, call, method.body.name)
        answer = await self.carry_out(group, call)
        while call.version < method.newest and is_unknown(answer):
            # A migration overtook the call, so it did not run. Retry with the body now in use.
            await group.insist(group.read_barrier)
            newer = self._fit(method, args, kwargs)
            if newer is None or newer.version == call.version:
                break
            call = newer
            if any(map(is_typed, call.arguments.values())):
                await self._admit(group, call, method.body.name)
            answer = await self.carry_out(group, call)
        declared, body = self._machine.declared_errors, method.bodies[call.version]
        try:
            return open_answer(answer, declared, method.body.name, group.id, body)
        except CommandFailedError as error:
            await self._mention_upgrade(error, group)
            raise

    async def _admit(self, group: ObjectGroup, call: Call, name: str) -> None:
        """Check that all replicas can decode a command with typed arguments."""
        if self.level < TYPED_LEVEL:
            await self.require_level(group, TYPED_LEVEL, name, " with typed arguments")
        await self.check_fields(group, call.arguments, fields_in_code(type(self._machine)), name)

    async def check_fields(
        self, group: ObjectGroup, arguments: dict[str, Any], own: FieldTable, name: str
    ) -> None:
        """Check that packed arguments have only fields and enum members that are in use.

        Args:
            own: those of the code that packed the arguments.

        Raises:
            VersionError: they have another.
        """

        def is_known_to_fit() -> bool:
            return any(
                own == table or (own.keys() <= table.keys() and not first_unused(arguments, table))
                for table in (self.fields, self._learned_fields)
            )

        if is_known_to_fit() and not (self._fields_lock and self._fields_lock.locked()):
            return
        self._fields_lock = self._fields_lock or trio.Lock()
        async with self._fields_lock:  # concurrent first calls share one entry, and stay in order
            if is_known_to_fit():
                return
            await self.send_fields(group, own, extend=False)
        if (unused := first_unused(arguments, self._learned_fields)) is not None:
            raise VersionError(
                f"{name}(): {unused} is new, and not in use in group {group.id} yet: call upgrade()"
                " when all nodes run this code. The call is not in the log"
            )

    async def send_fields(self, group: ObjectGroup, own: FieldTable, *, extend: bool) -> None:
        """Let the group record the fields of this code, and learn its table."""
        if extend and (covers(self.fields, own) or covers(self._learned_fields, own)):
            return
        call = Call(UPGRADE, 1, {FIELDS: pack(own, "the fields"), EXTEND: extend})
        while True:  # noqa: ASYNC913  # `carry_out` is a checkpoint
            with suppress(ResultError):  # lost, and too large to cache; the entry is idempotent
                answer = await self.carry_out(group, call)
                break
        self._learned_fields = open_answer(answer, (), "upgrade", group.id)

    def forget_group(self) -> None:
        """Drop what a client has learned about its group, because that was re-created."""
        self.version = self.level = 0
        self._learned_fields = {}

    async def wait_level(self, group: ObjectGroup, level: int) -> bool:
        """Return whether the group has reached a feature level. Waits briefly, because this caller
        may lag, or a new leader may be about to raise the level.
        """
        for attempt in range(_LEVEL_CHECKS):
            if self.level >= level:
                break
            await trio.sleep(_LEVEL_INTERVAL if attempt else 0)
            await group.insist(group.read_barrier)
        return self.level >= level

    async def require_level(
        self, group: ObjectGroup, level: int, name: str, detail: str = ""
    ) -> None:
        """Check that the group has the feature level that the method `name` needs.

        Raises:
            VersionError: the group stays below that level.
        """
        if await self.wait_level(group, level):
            return
        raise VersionError(
            f"{name}(){detail} needs feature level {level}, and group {group.id} is at level"
            f" {self.level}, because a member has not connected to the leader yet or runs an older"
            f" trioraft. Start, upgrade or remove that member (see `trioraft members {group.id}`),"
            " and call again: the level then rises automatically. Nothing is in the log"
        )

    async def _mention_upgrade(self, error: Exception, group: ObjectGroup) -> None:
        """Add a hint to a method's error if the body may expect the state of a newer version."""
        newest = self._machine._trioraft_newest
        if self.version < newest:  # this caller's view may be stale
            with trio.move_on_after(_LEVEL_CHECKS * _LEVEL_INTERVAL), suppress(RaftError):
                await group.read_barrier()
        if 0 < self.version < newest:
            hint = (
                f"group {group.id} is still at version {self.version}, and this code is at version"
                f" {newest}: if the method needs the newer state, call upgrade()"
            )
            error.args = (f"{error} ({hint})",)

    async def carry_out(self, group: ObjectGroup, call: Call) -> bytes:
        """Apply a command exactly once, and return its encoded result.

        All commands of this object share one session. If it has expired, commands that are known
        not to be in the log are retried in a new one.
        """
        while True:  # noqa: ASYNC913  # `propose` is a checkpoint
            if self._session is None:
                self._session = group.begin_session()
            session = self._session
            try:
                answer: bytes = await session.propose(call)
            except SessionExpiredError:
                if self._session is session:
                    self._session = None
            else:
                return answer

    async def end_session(self) -> None:
        """Close this object's session, if it has one."""
        if self._session is not None and self._session.id:
            await self._session.aclose()

    def _fit(
        self, method: Command[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Call | None:
        """Build the call for the version in use. Return None if that version lacks the command or
        does not accept these arguments.
        """
        version = method.in_use(self.version)
        if version is None:
            return None
        try:
            arguments = method.bodies[version].pack(args, kwargs)
        except TypeError:
            return None
        except WireError:
            if version == method.newest:
                raise
            method.body.pack(args, kwargs)  # raises, unless the newest body takes these types
            return None
        return Call(method.name, version, arguments)

    async def ask(
        self, method: Query[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Execute a query and return its result."""
        group = self.group or self.check(method.name)
        group.home.check(method.body.name)
        arguments = method.body.pack(args, kwargs)
        if method.feature_level > self.level:
            await self.require_level(group, method.feature_level, method.body.name)
        if self.level < TYPED_LEVEL and any(map(is_typed, arguments.values())):
            await self.require_level(group, TYPED_LEVEL, method.body.name, " with typed arguments")
        try:
            answer = await self.read(group, [method.name, arguments], method.level)
        except QueryFailedError as error:
            await self._mention_upgrade(error, group)
            raise
        declared, body = self._machine.declared_errors, method.body
        if len(method.bodies) > 1:
            body = method.bodies.get(version_of(answer), body)
        return open_answer(answer, declared, method.body.name, group.id, body)

    async def read(self, group: ObjectGroup, question: list[Any], level: ReadLevel) -> bytes:
        """Send a packed query, wait while it raises `NotYet`, and return its encoded result."""
        answer: bytes | None
        while True:  # noqa: ASYNC913  # `read` is a checkpoint
            if level == "stale":
                answer = (await group.read(question, level="stale")).value
            else:
                answer = await group.insist(partial(group.read, question, level=level))
            while answer is not None and is_waiting(answer):
                answer = await group.wait(question, level)
            if answer is not None:
                return answer
            await group.insist(group.read_barrier)  # waits for a leader
