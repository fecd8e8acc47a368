"""`LocalObject`: calls the method bodies of a replicated object directly, for unit tests."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, ParamSpec, TypeVar

from .._errors import ConfigError, VersionError, check_whole, repr_of
from .._machine import ApplyContext
from ..objects import ReplicatedDatabase
from ..replicated import Command, Method, Replicated, begin_journal, run_alone
from ..replicated._migrations import UPGRADE_BODY, MigrationError
from ._arguments import pack_arguments

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T", bound=Replicated)


class LocalObject(Generic[T]):
    """Runs a replicated object without a group::

        local = LocalObject(Jobs())
        assert local.call(local.object.add, "a job") == 1

    Arguments and results are serialized as they would be for replication, so a value that is not
    serializable fails here too. Exceptions from a method body propagate unchanged, with their
    traceback. In a strict class, the command is then undone.
    """

    def __init__(self, machine: T, *, time: float = 0.0, version: int | None = None) -> None:
        """
        Args:
            time: the value of `context.time`, in seconds. Set the `time` attribute to advance it.
            version: the active version until `upgrade` is called. By default, all migrations run
                now and calls use the newest method bodies.

        Raises:
            ConfigError, Exception: see `upgrade`.
        """
        self.object: Final = machine
        self.time = time
        self.index = 0
        """The log index of the last command."""
        self._version: int | None = None
        if machine._trioraft_is_strict:
            begin_journal(machine)
        if version is not None or machine._trioraft_migrations.steps:
            self.upgrade(version)

    def upgrade(self, version: int | None = None) -> int:
        """Run the migrations up to `version`, by default the newest, and return the active version.

        Raises:
            ConfigError: the class has no such version, or is a database.
            Exception: whatever a migration raises. State and version are then unchanged.
        """
        machine = self.object
        if isinstance(machine, ReplicatedDatabase):
            raise ConfigError("a LocalObject cannot upgrade a database: test that in a group")
        version = machine._trioraft_newest if version is None else version
        check_whole("version", version, 1, machine._trioraft_newest)
        self.index += 1
        context = ApplyContext(1, self.index, 1, 1, self.time)
        arguments = {"version": version, "is_trial": False}
        try:
            reached: int = run_alone(machine, UPGRADE_BODY, arguments, context)
        except MigrationError as error:
            cause = error.__cause__ or error
        else:
            self._version = reached
            return reached
        raise cause

    def call(
        self, method: Callable[P, Coroutine[Any, Any, R]], *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run the body of a command or query, and return its result.

        Args:
            method: a bound method of `object`, such as ``local.object.add``.

        Raises:
            ConfigError: `method` is not a command or query of this object.
            TypeError: the arguments do not match the signature.
            VersionError: the method has no body for the active version.
            WireError: an argument or the result is not serializable.
            Exception: whatever the body raises.
        """
        found = getattr(method, "_trioraft_method", None)
        if not isinstance(found, Method) or getattr(method, "__self__", None) is not self.object:
            raise ConfigError(f"{repr_of(method)} is not a command or query of this object")
        version = found.in_use(self._version or found.newest)
        if version is None:
            raise VersionError(
                f"version {self._version} is in use, and {found.body.name}() needs version"
                f" {min(found.bodies)}: call upgrade() first"
            )
        body, context = found.bodies[version], None
        arguments = pack_arguments(type(self.object), found, body, args, kwargs)
        if isinstance(found, Command):
            self.index += 1
            context = ApplyContext(1, self.index, 1, 1, self.time)
        result = run_alone(self.object, body, arguments, context)
        value: R = body.copy_result(result)
        if (decode := getattr(found, "decode", None)) is not None:  # of a typed collection
            value = decode(self.object._trioraft_values, value)
        return value
