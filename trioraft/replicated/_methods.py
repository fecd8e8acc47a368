"""`@command` and `@query`, and the form of a call in the log.

The decorators replace a method by a descriptor. Calling it returns an awaitable that sends the
arguments to the group; the original function, the *body*, runs on the replicas. A command keeps one
body for each version that can still appear in the log (`Command.version`).

`_caller` sends the calls, and `_replica` runs the bodies.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial, wraps
from types import MethodType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Generic,
    NamedTuple,
    NoReturn,
    ParamSpec,
    Self,
    TypeVar,
    cast,
    overload,
)

from .._errors import (
    WireError,
    repr_of,
)
from ..group import ReadLevel
from ..wire import decode_value, encode_value
from ._body import Body
from ._fields import FieldTable, fields_of
from .values import (
    is_typed,
)

if TYPE_CHECKING:
    from ._replica import ReplicatedState
    from ._replicated import Replicated

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])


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
        self.__doc__, self.__wrapped__ = function.__doc__, function
        self.__name__, self.__qualname__ = function.__name__, function.__qualname__
        self.__module__ = function.__module__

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

    if not TYPE_CHECKING:  # type checkers should report the mistake too
        # NB: `help` and `inspect.signature` show the parameters of callable objects only.
        def __call__(self, /, *_args: Any, **_kwargs: Any) -> NoReturn:
            raise TypeError(
                f"{self.__qualname__}() is not callable on its class: call it on an object, such"
                " as one that cluster.open() returns"
            )

    def _call(
        self, machine: Replicated, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Coroutine[Any, Any, R]:
        # NB: deliberately not `async`. A call from inside a method body is never awaited, so these
        # checks would not run.
        calls = machine._trioraft
        group = calls.check(self.name)
        self.body.check(args, kwargs)
        if isinstance(self, Command):
            return calls.caller.propose(group, self, args, kwargs)
        return calls.caller.ask(group, cast("Query[P, R]", self), args, kwargs)

    def convert(
        self,
        _machine: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        _sender: ReplicatedState | None = None,
    ) -> tuple[tuple[Any, ...], dict[str, Any], Callable[[Any], Any]]:
        """Return the arguments for a step, and a function for its result. Only the methods of typed
        collections change them. For a timer or a message, `_sender` has the running command.
        """
        return args, kwargs, lambda result: result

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


QUERY_STEP: Final = 0
"""The version of a call that is a query in a transaction. It runs the body in use. A node can tell
from it which right a step needs, without having the class.
"""


class Call(NamedTuple):
    """A command as it is stored in the log."""

    name: str
    version: int
    """The version of the body to run. For an upgrade, the target version."""
    arguments: dict[str, Any]


class EncodedCall(Call):
    """A large call that a worker thread has already encoded."""

    payload: bytes | None = None


def has_typed(arguments: dict[str, Any]) -> bool:
    """Whether any packed argument has typed parts."""
    values = arguments.values()
    return list in map(type, values) and any(map(is_typed, values))  # most calls have no list


class CallCodec:
    """Encodes calls, the only commands in the log of a replicated object."""

    def encode(self, command: Any) -> bytes:
        """Encode a call.

        Raises:
            TypeError: `command` is not a `Call`.
            WireError: an argument cannot be encoded.
        """
        if type(command) is not Call:
            if type(command) is EncodedCall:
                return command.payload or self.encode(Call(*command))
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
        if type(call) is list and len(call) == 3:
            name, version, arguments = call
            if type(name) is str and type(version) is int and type(arguments) is dict:
                return tuple.__new__(Call, call)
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
