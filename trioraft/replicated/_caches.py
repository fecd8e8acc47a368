"""Treats cached properties as earlier releases do, while a group is below `CACHES_LEVEL`.

Those releases take the `cached_property` of a slotted attrs class for a derived attribute: they
evaluate it whenever they read the record, and copy and store its value. That decides whether a
command succeeds and what it sees. So below the level, entries, views and restores run with
`BELOW_LEVEL_6` set. So does the packing of a command's arguments: a value that is not in the entry
would be evaluated by each replica, at a different moment.

The same flag keeps the older text of a placeholder (`_journaled`), and of the error about a shared
value (`values._freezing`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .._errors import WireError
from .._features import CACHES_LEVEL
from ..group import Postponed
from ._state import pack_attributes, read_attributes, unpack_attributes, write_attributes
from .values import (
    BELOW_LEVEL_6,
    Copier,
    attribute_converter,
    freeze_attributes,
    has_caches,
)

if TYPE_CHECKING:
    from ._replicated import Replicated

T = TypeVar("T")


def at_level(machine: Replicated, code: Callable[..., T], *args: Any) -> T:
    """Call code that reads or rebuilds the state, under the rules of the group's level."""
    calls = machine._trioraft
    if calls.state.level >= CACHES_LEVEL:
        return code(*args)
    if not calls.has_stored_caches:
        calls.has_stored_caches = True
        _storing(_fill_initial, machine)
    return _storing(code, *args)


def records_at_level(level: int, records: Iterator[T]) -> Iterator[T]:
    """Like `at_level`, for the records of a view, which are packed later and in another thread."""
    return records if level >= CACHES_LEVEL else iter(partial(_storing, next, records), None)


def drop_caches(machine: Replicated) -> None:
    """Remove the stored values when the group reaches the level. They may be out of date, and a
    replica that restores a later snapshot would compute others.
    """
    machine._trioraft.has_stored_caches = False
    if names := _attributes_with_caches(machine):
        with suppress(WireError):  # such a state has no snapshots
            copies = freeze_attributes(read_attributes(machine), "", Copier.for_trial())
            # A copy shares its frozen records with the original, so rebuild them as a restore does.
            packed = pack_attributes({name: copies[name] for name in names}, type(machine))
            write_attributes(machine, copies | unpack_attributes(packed, type(machine)))


def _storing(code: Callable[..., T], *args: Any) -> T:
    """Call code with `BELOW_LEVEL_6` set."""
    token = BELOW_LEVEL_6.set(True)
    try:
        return code(*args)
    except Postponed as postponed:
        if postponed.resume is not None:
            postponed.resume = partial(_storing, postponed.resume)
        raise
    finally:
        BELOW_LEVEL_6.reset(token)


def _fill_initial(machine: Replicated) -> None:
    """Evaluate the properties in the initial state, as earlier releases do after `__init__`."""
    if _attributes_with_caches(machine):
        kind, replica = type(machine), machine._trioraft.replica
        # If a property fails, those releases cannot host the class, so there is nothing to match.
        with suppress(Exception):
            freeze_attributes(read_attributes(machine), "", Copier.for_view())
            replica.initial = pack_attributes(unpack_attributes(replica.initial, kind), kind)


def _attributes_with_caches(machine: Replicated) -> set[str]:
    names = read_attributes(machine) if machine._trioraft_saves_attributes() else ()
    return {name for name in names if has_caches(attribute_converter(type(machine), name))}
