"""`@migration`: state conversions that run at the log entry that upgrades a group.

`__init__` builds the state of version 1, and migrations convert it to each later version. A replica
that replays the whole log therefore reaches the same state as one that restores a snapshot of any
version.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from .._errors import WireError, explain
from .._features import EXACT_LEVEL
from .._machine import StateMachine
from ..wire import encode_value
from ._body import Body
from ._fields import record_fields
from ._methods import UPGRADE, Command, check_version
from ._state import library_attributes, read_attributes, to_records, write_attributes
from ._strict import STRICT_BODY
from ._walks import keep_saved, on_loop
from .values import IMMUTABLE, SortedDict, freeze_attributes

if TYPE_CHECKING:
    from ._replicated import Replicated

F = TypeVar("F", bound=Callable[[Any], None])

_MARK: Final = "_trioraft_migrates_to"


class MigrationError(Exception):
    """A migration failed. The caller of `upgrade` gets it as a `CommandFailedError`."""


def migration(*, version: int) -> Callable[[F], F]:
    """Mark a method of a `Replicated` class that converts the state to `version`.

    The method runs once on every replica, at the log entry of `Replicated.upgrade`, under the same
    rules as a command body. It may rename, convert, add and delete attributes:

    .. code-block:: python

        def __init__(self) -> None:
            self.money = {}  # the state of version 1, from which each log is replayed

        @migration(version=2)
        def _rename(self) -> None:
            self.balances = self.money
            del self.money

    An upgrade across several versions runs their migrations in order. If one raises or leaves state
    that cannot be snapshotted, `upgrade` raises `CommandFailedError`, and both the state and the
    version stay unchanged. Never add or change a migration for a version that a group has already
    reached.

    Raises:
        TypeError: `version` is below 2, or the method has parameters other than ``self``.
    """
    check_version(version)
    if version == 1:
        raise TypeError("`__init__` builds the state of version 1: migrations begin at version 2")

    def mark(function: F) -> F:
        body = Body(function)
        if body.names:
            raise TypeError(f"{body.name}() is a migration, so it takes no parameter but `self`")
        setattr(function, _MARK, version)
        return function

    return mark


def is_migration(value: object) -> bool:
    """Whether an attribute of a class is marked by `migration`."""
    return _MARK in getattr(value, "__dict__", ())


class Migrations(NamedTuple):
    """The migrations of a class, and the command bodies that they make obsolete."""

    steps: list[tuple[int, Callable[[Any], None]]]
    """Pairs of version and function, in execution order."""
    retired: dict[Body, int]
    """For each old method body, the first version whose state it can no longer handle."""


def find_migrations(cls: type[Replicated], commands: Iterable[Command[..., Any]]) -> Migrations:
    """Collect the migrations of a class. Within a version, those of base classes come first.

    Raises:
        TypeError: the class persists its own state.
    """
    members = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    steps = [(getattr(value, _MARK), value) for value in members.values() if is_migration(value)]
    steps.sort(key=lambda step: step[0])
    if steps and cls.store_state is not StateMachine.store_state:
        raise TypeError(
            f"{steps[0][1].__qualname__}(): @migration is for state in attributes. Put the"
            " migrations of a database into `schema`"
        )
    retired = {}
    for method in commands:
        for older, newer in itertools.pairwise(sorted(method.bodies)):
            if later := [version for version, _ in steps if version >= newer]:
                retired[method.bodies[older]] = later[0]
    return Migrations(steps, retired)


def _upgrade(machine: Replicated, version: int, is_trial: bool) -> int:
    """Atomically run the migrations up to `version`, and return the version in use.

    Args:
        is_trial: roll back even on success; see `TRIAL`.

    Raises:
        MigrationError: a migration failed. Its exception is the cause.
    """
    calls, before = machine._trioraft, machine._trioraft.state.version
    steps = [step for step in machine._trioraft_migrations.steps if before < step[0] <= version]
    if not steps:
        calls.state.version = before if is_trial else max(before, version)
        return calls.state.version
    exchange, doing, name = calls.state.exchange, "copying the state", steps[0][1].__qualname__

    def migrate(roll_back: Callable[[], None]) -> dict[str, Any] | None:
        """Return the new attributes if they are still to be checked. Tasks may run meanwhile, so
        the old ones are put back until then.
        """
        nonlocal doing
        try:
            for number, function in steps:
                calls.replica.migrating_from = number - 1
                doing = f"{function.__qualname__}(), the migration to version {number},"
                function(machine)
            doing = "checking the migrated state"
            if calls.replica.journal is not None:
                calls.replica.journal.settle()
                _check_attributes(machine, read_attributes(machine))
            elif machine._trioraft_saves_attributes():
                return read_attributes(machine)
            else:
                for record in machine.save():
                    encode_value(record)
            calls.state.version = before if is_trial else version
            return None
        finally:
            if calls.state.version == before:
                roll_back()

    def keep(migrated: dict[str, Any]) -> None:
        write_attributes(machine, migrated)
        calls.state.version = version

    try:
        migrated = on_loop(machine, partial(migrate, _keep_state(machine)), name)
        if migrated is not None:
            _check_attributes(machine, migrated)
            if not is_trial:
                on_loop(machine, partial(keep, migrated), name)
    except Exception as error:
        raise MigrationError(
            f"{doing} failed: {explain(error)}. Nothing was changed, and the group stays at"
            f" version {before}"
        ) from error
    finally:
        calls.replica.migrating_from, is_kept = 0, calls.state.version != before
        calls.replica.end_draft(exchange, is_kept=is_kept)
        machine._trioraft_replaced()
    return calls.state.version


UPGRADE_BODY: Final = Body(_upgrade)
"""The body that replicas run for an upgrade entry. It fails like any other command."""

FIELDS_BODY: Final = Body(record_fields)
"""The body for an upgrade entry that records fields."""


def logged_bodies(cls: type[Replicated]) -> dict[tuple[str, int], Body]:
    """Return every body that a log entry can invoke, by name and version. The library's own bodies
    have made-up versions of the upgrade.
    """
    return {(UPGRADE, -1): STRICT_BODY, (UPGRADE, 0): FIELDS_BODY, (UPGRADE, 1): UPGRADE_BODY} | {
        (name, version): body
        for name, method in cls._trioraft_methods.items()
        if isinstance(method, Command)
        for version, body in method.bodies.items()
    }


def _keep_state(machine: Replicated) -> Callable[[], None]:
    """Return a function that restores the current state."""
    calls = machine._trioraft
    if calls.replica.journal is not None:
        return partial(calls.replica.journal.end, is_kept=False)
    if not machine._trioraft_saves_attributes():
        return keep_saved(machine)
    attributes = read_attributes(machine)
    copies: dict[int, Any] = {}

    def copy_values(values: list[Any]) -> list[Any]:
        return values if IMMUTABLE.issuperset(map(type, values)) else copy.deepcopy(values, copies)

    for name, value in attributes.items():
        if type(value) is SortedDict:
            is_shallow = calls.state.level < EXACT_LEVEL or name in library_attributes(
                type(machine)
            )
            copies[id(value)] = (
                value.copy() if is_shallow else value._copy_with(copy_values, "deepcopy")
            )
    return partial(write_attributes, machine, copy.deepcopy(attributes, copies))


def _check_attributes(machine: Replicated, attributes: dict[str, Any]) -> None:
    """Check that a state would survive a snapshot and restore unchanged.

    Raises:
        WireError: it would not. The message names the attribute.
    """
    owner = type(machine).__name__
    seen: dict[int, str] = {}
    for name, value in attributes.items():
        if type(value) is SortedDict:
            if seen.setdefault(id(value), name) != name:
                raise WireError(f"{seen[id(value)]!r} and {name!r} are the same SortedDict")
            if any(one >= other for one, other in itertools.pairwise(value)):
                raise WireError(f"the SortedDict {name!r} was built from items that are not sorted")
    # A `SortedDict` may hold millions of values: the background check of the state covers these.
    small = {name: value for name, value in attributes.items() if type(value) is not SortedDict}
    frozen = freeze_attributes(small, owner)
    for record in to_records(frozen, type(machine), machine._trioraft.state.level):
        encode_value(record)
