"""The bodies of a replicated object, called directly: for unit tests without a group."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, ParamSpec, TypeVar

from .._errors import ConfigError, VersionError, check_whole, repr_of
from .._machine import ApplyContext
from ..objects import ReplicatedDatabase
from ..replicated import Command, Method, Replicated, pack, run_alone, unpack
from ..replicated._limits import STORED_DEPTH_MAX
from ..replicated._migrations import UPGRADE_BODY, MigrationError

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T", bound=Replicated)


class LocalObject(Generic[T]):
    """A replicated object that is in no group::

        local = LocalObject(Jobs())
        assert local.call(local.object.add, "a job") == 1

    Arguments and results are copied as on their way to other nodes, so a value that could not
    travel raises here, too. What a body raises comes out as it is, with its traceback.
    """

    def __init__(self, machine: T, *, time: float = 0.0, version: int | None = None) -> None:
        """
        Args:
            time: what `context.time` says, in seconds. Set the attribute `time` to let it pass.
            version: the version in use until `upgrade` is called. None: all migrations run now, and
                calls run the newest bodies.

        Raises:
            ConfigError, Exception: as `upgrade`.
        """
        self.object: Final = machine
        self.time = time
        self.index = 0
        """Where the newest command stands in the log."""
        self._version: int | None = None
        if version is not None or machine._trioraft_migrations.steps:
            self.upgrade(version)

    def upgrade(self, version: int | None = None) -> int:
        """Run the migrations up to `version`, and return the version in use. None: the newest one.

        Raises:
            ConfigError: the class has no such version, or is a database.
            Exception: what a migration raises. State and version stay as they were.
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
        """Run the body of a command or query, and return what it returns.

        Args:
            method: of `object`, such as ``local.object.add``.

        Raises:
            ConfigError: `method` is no command or query of this object.
            TypeError: the arguments do not fit.
            VersionError: the method has no body for the version in use.
            WireError: an argument or the result is no plain value.
            Exception: what the body raises.
        """
        bound = method.func if isinstance(method, functools.partial) else None
        found = getattr(bound, "__self__", None)
        if not isinstance(found, Method) or method.args[0] is not self.object:  # type: ignore[attr-defined]  # a partial
            raise ConfigError(f"{repr_of(method)} is no command or query of this object")
        version = found.in_use(self._version or found.newest)
        if version is None:
            raise VersionError(
                f"version {self._version} is in use, and {found.body.name}() needs version"
                f" {min(found.bodies)}: call upgrade() first"
            )
        body, context = found.bodies[version], None
        arguments = body.pack(args, kwargs)
        if isinstance(found, Command):
            self.index += 1
            context = ApplyContext(1, self.index, 1, 1, self.time)
        result = run_alone(self.object, body, arguments, context)
        value: R = unpack(pack(result, f"the result of {body.name}()", STORED_DEPTH_MAX))
        return value
