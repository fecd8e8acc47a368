"""Everything in which a database differs between feature levels."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from ..._features import ROW_LIMIT_LEVEL
from . import _level0, _scripts
from ._connection import Connection
from ._guard import Guard


class Behavior(NamedTuple):
    """The defaults are those of the current level."""

    guard: type[Guard] = Guard
    pragmas: tuple[str, ...] = ()
    migrate: Callable[[Connection, str], None] = _scripts.migrate
    isolates_migrations: bool = True
    """A migration has its own transaction, so that foreign keys can be off."""
    replaces_spent_connection: bool = True
    """False: commands may rely on state that they have left in the connection."""
    completes_first_script: bool = True
    declares_commit_errors: bool = True
    """`declared_errors` also covers errors that come up after the method has returned."""
    appends_reason: bool = False
    """Why a statement was rejected is added to the command's result, and not to the error."""
    limits_rows: bool = True
    """See `_rows`."""


_CURRENT: Final = Behavior()
_LEVELS_1_TO_4: Final = Behavior(limits_rows=False)
_LEVEL_0: Final = Behavior(
    _level0.OldGuard,
    _level0.PRAGMAS,
    _level0.migrate,
    isolates_migrations=False,
    replaces_spent_connection=False,
    completes_first_script=False,
    declares_commit_errors=False,
    appends_reason=True,
    limits_rows=False,
)


def behavior_at(level: int) -> Behavior:
    """Return the behavior of a database at a feature level."""
    if level >= ROW_LIMIT_LEVEL:
        return _CURRENT
    return _LEVELS_1_TO_4 if level else _LEVEL_0
