"""`@command` and `@query`: they make methods of a class commands and queries of a group.

The body of a method runs on replicas. What the caller calls is an awaitable that brings the
arguments there. A command may have several bodies, one for each version of the program that must
still be understood (`Command.version`).

The file follows a call: the methods (`Body`, `Command`, `Query`), and the way between an object and
its group (`Call`, `Calls`). What comes back is in `_results`.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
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
    SessionExpiredError,
    VersionError,
    WireError,
    repr_of,
)
from .._machine import ApplyContext
from .._types import GroupId, Index, NodeId
from ..group import ReadLevel
from ..sessions import LoopGuard, Session
from ..wire import decode_value, encode_value
from ._limits import limits_at
from ._results import (
    describe_failure,
    encode_error,
    encode_failure,
    encode_result,
    encode_unknown,
    is_result,
    is_unknown,
    open_answer,
)
from ._state import check_depth, pack, unpack

if TYPE_CHECKING:
    from ._replicated import Replicated

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])


class Body:
    """A function that runs on replicas, and the parameters that a caller's arguments must fit."""

    __slots__ = ("_is_plain", "_signature", "_where", "checks", "function", "name", "names")

    def __init__(self, function: Callable[..., Any]) -> None:
        if not inspect.isfunction(function):
            raise TypeError(f"a command or query must be a method, not {repr_of(function)}")
        self.function: Final = function
        self.name: Final = function.__qualname__
        if (
            inspect.iscoroutinefunction(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise TypeError(
                f"{self.name}() must be a plain function: its body waits for nothing; calling it is"
                " what is awaited"
            )
        self._signature = inspect.signature(function)
        if not self._signature.parameters:
            raise TypeError(f"{self.name}() must take the object, `self`, as its first parameter")
        _, *self.names = self._signature.parameters
        """The parameters behind ``self``."""
        self._where: Final = {name: f"argument {name!r} of {self.name}()" for name in self.names}
        self.checks: dict[str, Callable[[Any], None]] = {}
        """By parameter, what its packed argument must pass before it gets into the log."""
        # NB: most bodies are plain. Binding arguments by a signature takes longer than everything
        # else that is done with the arguments.
        self._is_plain: Final = all(
            one.kind is one.POSITIONAL_OR_KEYWORD for one in self._signature.parameters.values()
        )

    def check(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Refuse arguments that do not fit the parameters.

        Raises:
            TypeError: the same error that a call would raise.
        """
        if self._are_in_order(args, kwargs):
            return
        try:
            self._signature.bind(None, *args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None

    def pack(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Make the arguments ready to travel: by name, and with the defaults of this node's code,
        because other nodes may have other defaults.

        Raises:
            TypeError: the arguments do not fit.
            WireError: an argument cannot travel; the text names it.
            ConfigError: an argument fails one of `checks`.
        """
        if self._are_in_order(args, kwargs):
            packed = {
                name: pack(value, where)
                for (name, where), value in zip(self._where.items(), args, strict=True)
            }
        else:
            bound = self._signature.bind(None, *args, **kwargs)
            bound.apply_defaults()
            packed = {
                name: pack(bound.arguments[name], where) for name, where in self._where.items()
            }
        for name, check in self.checks.items():
            check(packed[name])
        return packed

    def check_packed(self, arguments: dict[str, Any]) -> None:
        """Check arguments that a client has packed. Its code may be older, or not this library.

        Raises:
            WireError, ConfigError: as `pack`.
        """
        for name, where in self._where.items():
            check_depth(arguments[name], where)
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

    def run(self, machine: object, arguments: dict[str, Any]) -> Any:
        """Run the body with arguments that were packed."""
        values = [unpack(arguments[name]) for name in self.names]
        if self._is_plain:
            return self.function(machine, *values)
        bound = inspect.BoundArguments(
            self._signature, dict(zip(self._signature.parameters, [machine, *values], strict=True))
        )
        return self.function(*bound.args, **bound.kwargs)


class Blocking:
    """Tells a type checker that a class is used by blocking code, where a call of a command or
    query returns the result: ``class BlockingCounter(Blocking, Counter): ...``, to be given to
    `trioraft.blocking.Portal.open`. At run time, it changes nothing.
    """

    __slots__ = ()


class Method(Generic[P, R]):
    """The common part of `Command` and `Query`."""

    def __init__(self, function: Callable[Concatenate[Any, P], R], version: int) -> None:
        self.body: Final = Body(function)
        """The body whose parameters the caller's arguments must fit."""
        self.name = self.body.function.__name__
        """The name in the log and on the wire."""
        self.feature_level = 0
        """The feature level that a group needs for this method; see `of_library`."""
        check_version(version)
        self.newest: Final = version
        self.bodies: Final[dict[int, Body]] = {version: self.body}
        """By the version in which each body came."""
        self.__doc__ = function.__doc__

    @overload
    def __get__(self, machine: None, owner: type | None = None) -> Self: ...

    @overload
    def __get__(self, machine: Blocking, owner: type | None = None) -> Callable[P, R]: ...

    @overload
    def __get__(
        self, machine: Replicated, owner: type | None = None
    ) -> Callable[P, Coroutine[Any, Any, R]]: ...

    def __get__(self, machine: Any, owner: type | None = None) -> Any:
        return self if machine is None else partial(self._call, machine)

    def _call(
        self, machine: Replicated, /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]:
        # NB: this is not a coroutine function. Inside a body, a coroutine would not be awaited, and
        # the errors of these checks would never be raised.
        calls = machine._trioraft
        calls.check(self.name)
        self.body.check(args, kwargs)
        if isinstance(self, Command):
            return calls.propose(self, args, kwargs)
        return calls.ask(cast("Query[P, R]", self), args, kwargs)

    def version(self, version: int) -> Callable[[F], F]:
        """Keep what the method did from `version` on, under a name of its own, for logs and nodes
        that still have that version.

        Raises:
            TypeError: `version` is not below the version of the method, or has a body already; or
                the older body of a query has other parameters than the newest.
        """
        check_version(version)
        if version >= self.newest or version in self.bodies:
            raise TypeError(
                f"{self.name}() has version {sorted(self.bodies)}: an older body cannot have"
                f" version {version}"
            )

        def keep(function: F) -> F:
            body = Body(function)
            # The replica that answers chooses the body of a query, after the arguments were packed.
            if isinstance(self, Query) and body.names != self.body.names:
                raise TypeError(
                    f"{body.name}() must have the parameters of the query {self.name}{self.body}"
                )
            self.bodies[version] = body
            return function

        return keep

    def in_use(self, version: int) -> int | None:
        """The version of the body that a group uses while it is at `version`; None: the method came
        later.
        """
        if version >= self.newest:
            return self.newest
        return max((number for number in self.bodies if number <= version), default=None)


class Command(Method[P, R]):
    """A method that changes the state: applied on every replica, in the order of the log."""


class Query(Method[P, R]):
    """A method that reads the state and changes nothing."""

    def __init__(
        self, function: Callable[Concatenate[Any, P], R], level: ReadLevel, version: int = 1
    ) -> None:
        super().__init__(function, version)
        if level not in {"linearizable", "lease", "follower", "stale"}:
            raise TypeError(
                f"a level of reads is linearizable, lease, follower or stale, not {repr_of(level)}"
            )
        self.level: Final = level


def check_version(version: object) -> None:
    """Raise a `TypeError` if `version` is not the number of a version."""
    if type(version) is not int or version < 1:
        raise TypeError(f"versions are whole numbers from 1 on, not {repr_of(version)}")


@overload
def command(function: Callable[Concatenate[Any, P], R], /) -> Command[P, R]: ...


@overload
def command(*, version: int = 1) -> Callable[[Callable[Concatenate[Any, P], R]], Command[P, R]]: ...


def command(function: Callable[..., Any] | None = None, /, *, version: int = 1) -> Any:
    """Make a method of a `Replicated` class a command: ``await counter.add(5)`` has every replica
    run it, and returns its result.

    Args:
        version: the version of the program in which the command came, or in which it was changed to
            what it does now; see `Replicated`.

    Raises:
        TypeError: the function is no plain method, or the version is none.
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
    """Make a method of a `Replicated` class a query: ``await counter.get()`` has one replica run
    it, and returns its result.

    Args:
        level: which replica answers, and how new its state is: see `RaftGroup.read`.
        version: the version of the state that the body reads; see `migration`. Until the group is
            upgraded to it, an older body answers, which is kept as for a command.

    Raises:
        TypeError: the function is no plain method, or the level or the version is none.
    """
    if function is None:
        return partial(Query, level=level, version=version)
    return Query(function, level, version)


LIBRARY_PREFIX: Final = "trioraft."
"""Begins the logged names of methods that the library added to its classes. No identifier does."""

M = TypeVar("M", bound=Method[..., Any])


def of_library(feature_level: int) -> Callable[[M], M]:
    """Mark a command or query that the library adds to a released class.

    The method travels under a name of its own, so a subclass may use its Python name for anything
    else. It is rejected while the group is below `feature_level`, because older replicas do not
    know it. A client needs the right ``operate`` for such a command.
    """

    def mark(method: M) -> M:
        method.name, method.feature_level = LIBRARY_PREFIX + method.name, feature_level
        return method

    return mark


def checked(**checks: Callable[[Any], None]) -> Callable[[M], M]:
    """Have arguments of a built-in command checked before they get into the log: at the caller, and
    at the node that a client asks. Unlike a new check in the body, this needs no feature level.

    Args:
        checks: by parameter. Each gets the packed argument, and raises `ConfigError`.
    """

    def mark(method: M) -> M:
        method.body.checks = checks
        return method

    return mark


UPGRADE: Final = ""
"""Stands in the place of a command's name in the entry that raises the version in use."""

TRIAL: Final = "trial"
"""The argument of an upgrade entry that runs the migrations and undoes them. Such an entry precedes
the real one, which is logged only if the trial succeeds. A failed real entry would succeed when it
is replayed with a corrected migration, and the commands after it would meet another state.
"""


class Call(NamedTuple):
    """A command as it stands in the log."""

    name: str
    version: int
    """The version of the body that is to be run. For an upgrade: the version in use from then
    on.
    """
    arguments: dict[str, Any]


class CallCodec:
    """Calls as bytes; the log of a replicated object has no other commands."""

    def encode(self, command: Any) -> bytes:
        """Encode a call.

        Raises:
            TypeError: this is no call of a method.
            WireError: an argument cannot be encoded.
        """
        if type(command) is not Call:
            raise TypeError(
                "the group of a replicated object takes calls of its methods only, not"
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
        raise WireError("this entry is no call of a replicated object's method")


class ObjectGroup(Protocol):
    """The group of an object, as its callers use it: a replica on this node (`RaftGroup`), or the
    way there from a program that is no member (`client`).
    """

    @property
    def id(self) -> GroupId: ...

    @property
    def home(self) -> LoopGuard: ...

    def begin_session(self) -> Session: ...

    async def insist(self, attempt: Callable[[], Awaitable[R]]) -> R: ...

    async def read(self, query: Any, *, level: ReadLevel) -> Any: ...

    async def read_barrier(self) -> Index:
        """As `RaftGroup.read_barrier`. The object then knows its version and feature level."""

    async def wait_applied(self, index: Index) -> Index: ...

    async def code_versions(self) -> dict[NodeId, int | None]:
        """Return the newest version in the code of each member; None if it is unknown."""

    def time(self) -> float:
        """Return the present time as `ApplyContext.time` counts it, by the clock of this node."""

    def log_failure(self, failure: CommandFailedError, error: Exception) -> None: ...


_LEVEL_CHECKS: Final = 20
_LEVEL_INTERVAL: Final = 0.05
"""Seconds between two checks of a group's feature level."""


class Running(NamedTuple):
    """The body that runs at the moment; without a context, it is a query's."""

    thread: int
    method: str
    context: ApplyContext | None


class Calls:
    """What the library keeps for one replicated object, apart from the object's attributes, which
    belong to the user.
    """

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine
        self._running: Running | None = None
        self.group: ObjectGroup | None = None
        self._session: Session | None = None
        self.version = 1
        """The version in use, as far as this replica has heard. 0: a client has not heard yet."""
        self.level: int = _features.FEATURE_LEVEL
        """The group's feature level, as of the entry that is being applied."""
        self.initial: dict[str, Any] = {}
        """The object's attributes as `__init__` left them, packed."""
        self.migrating_from = 0
        """The version of the state that the running migration converts; 0: none runs. Callers in
        other threads must not see it, because the upgrade may still fail.
        """
        self.quota: int | None = None
        """The size limit of a built-in collection, in logical bytes. It is replicated state."""
        self.unknown: Sequence[str] = ()
        """Attributes of the last restored snapshot that the class does not set."""

    # --- on replicas ------------------------------------------------------------------------------

    def run(self, body: Body, arguments: dict[str, Any], context: ApplyContext | None) -> bytes:
        """Run a body and return its answer; without a `context`, the body is a query's.

        Raises:
            BaseException: what the body raised, if that is no answer: it tells of this process, or
                a query does not declare it.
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
        except Exception as error:  # noqa: BLE001  # `_answer` decides, outside of this block
            raised = error
        else:
            if context is None:
                return encode_result(result, body.name)
            return encode_result(result, body.name, limits_at(self.level).command_result_depth)
        finally:
            self._running = None
        try:
            return self._answer(body, raised, context)
        finally:
            del raised  # otherwise the error and its traceback would keep each other alive

    def _answer(self, body: Body, error: Exception, context: ApplyContext | None) -> bytes:
        """Make the answer for an error, or raise the error if it is no answer."""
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

    @property
    def running(self) -> Running | None:
        """The body that runs in this thread; None: there is none."""
        # NB: the bodies of a blocking object run in worker threads, while the thread of the event
        # loop makes calls.
        running = self._running
        return running if running is not None and running.thread == threading.get_ident() else None

    # --- at callers -------------------------------------------------------------------------------

    def time(self) -> float:
        """Return the present time in seconds since 1970, by the clock of the caller's node."""
        return self.check("time").time()

    def check(self, method: str) -> ObjectGroup:
        """Return the group that a call goes to.

        Raises:
            RuntimeError: the object is in no group yet, or the call is made inside of a body.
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
        """Carry out a command for a caller on this node; see `Replicated` for the errors."""
        group = self.group or self.check(method.name)
        group.home.check(method.body.name)
        if method.feature_level > self.level:
            await self.require_level(group, method.feature_level, method.body.name)
        call = self._fit(method, args, kwargs)
        if call is None:
            # A replica that has just started may not have heard yet which version is in use.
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
        answer = await self.carry_out(group, call)
        while call.version < method.newest and is_unknown(answer):
            # A migration overtook the call, so it did not run. Retry with the body now in use.
            await group.insist(group.read_barrier)
            newer = self._fit(method, args, kwargs)
            if newer is None or newer.version == call.version:
                break
            call = newer
            answer = await self.carry_out(group, call)
        try:
            return open_answer(answer, self._machine.declared_errors, method.body.name, group.id)
        except CommandFailedError as error:
            await self._mention_upgrade(error, group)
            raise

    async def wait_level(self, group: ObjectGroup, level: int) -> bool:
        """Return whether the group has a feature level, after a short wait if need be: this caller
        may be behind, or a new leader about to raise it.
        """
        for attempt in range(_LEVEL_CHECKS):
            if self.level >= level:
                break
            await trio.sleep(_LEVEL_INTERVAL if attempt else 0)
            await group.insist(group.read_barrier)
        return self.level >= level

    async def require_level(self, group: ObjectGroup, level: int, name: str) -> None:
        """Check that the group has the feature level that the method `name` needs.

        Raises:
            VersionError: it stays below it.
        """
        if await self.wait_level(group, level):
            return
        raise VersionError(
            f"{name}() needs feature level {level}, and group {group.id} is at level {self.level}."
            " The level rises once all members have connected to the leader with this version of"
            " trioraft: upgrade or start the others. Nothing is in the log"
        )

    async def _mention_upgrade(self, error: Exception, group: ObjectGroup) -> None:
        """Add a hint to the error of a method body, which may expect state of a newer version."""
        newest = self._machine._trioraft_newest
        if self.version < newest:  # as far as this caller has heard
            with trio.move_on_after(_LEVEL_CHECKS * _LEVEL_INTERVAL), suppress(RaftError):
                await group.read_barrier()
        if 0 < self.version < newest:
            hint = (
                f"group {group.id} is still at version {self.version}, and this code is at version"
                f" {newest}: if the method needs the newer state, call upgrade()"
            )
            error.args = (f"{error} ({hint})",)

    async def carry_out(self, group: ObjectGroup, call: Call) -> bytes:
        """Have a command applied exactly once; return its answer.

        The commands of this process go in one session. If the group has forgotten the session, the
        commands that are in no log go in a new one.
        """
        while True:  # noqa: ASYNC913  # each call waits for its answer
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
        """Have the group forget the session of this process, if there is one."""
        if self._session is not None and self._session.id:
            await self._session.aclose()

    def _fit(
        self, method: Command[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Call | None:
        """Make the call in the version in use; None: that version has no such command, or not with
        these arguments.
        """
        version = method.in_use(self.version)
        if version is None:
            return None
        try:
            arguments = method.bodies[version].pack(args, kwargs)
        except TypeError:
            return None
        return Call(method.name, version, arguments)

    async def ask(
        self, method: Query[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Carry out a query for a caller on this node."""
        group = self.group or self.check(method.name)
        group.home.check(method.body.name)
        question = [method.name, method.body.pack(args, kwargs)]
        if method.feature_level > self.level:
            await self.require_level(group, method.feature_level, method.body.name)
        try:
            if method.level == "stale":
                answer = (await group.read(question, level="stale")).value
            else:
                answer = await group.insist(partial(group.read, question, level=method.level))
        except QueryFailedError as error:
            await self._mention_upgrade(error, group)
            raise
        return open_answer(answer, self._machine.declared_errors, method.body.name, group.id)
