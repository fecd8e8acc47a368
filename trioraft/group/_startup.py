"""Checks that a replica's state machine, snapshot, log and limits fit together at startup."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from .._errors import (
    REPLACE_REPLICA,
    ConfigError,
    StorageError,
)
from .._machine import StateMachine
from .._types import NEVER, NOTHING, EntryId, GroupKey, Index
from ..core import (
    Durable,
    EntryKind,
    GroupConfig,
    LoadEntries,
)
from ..wire import RAISE_LEVEL, RECORD_HEADER_SIZE, boundary_in, former_entries, original

if TYPE_CHECKING:
    from ..storage import LogStorage


def find_start(
    key: GroupKey, machine: StateMachine, durable: Durable
) -> tuple[Index, EntryId | None]:
    """Determine the initial state of a group's state machine.

    An in-memory state machine starts from the latest snapshot, or empty if the log is complete. A
    durable one reports its own position (`StateMachine.stored_index`).

    It is an error if the state machine is ahead of the log, or if neither it nor a snapshot covers
    the compacted entries. Both mean that directories from different points in time were combined.

    Returns:
        The initial applied index, and the snapshot to restore to reach it, or None.

    Raises:
        StorageError: ``mismatch``: the state machine, snapshot and log are inconsistent.
    """
    stored, terms, snapshot = machine.stored_index(), durable.outline, durable.snapshot
    if stored > terms.last_index:
        text = (
            f"the state machine has stored everything up to index {stored}, but the log of the"
            f" group ends with {terms.last}"
        )
        raise StorageError(
            "mismatch",
            str(key),
            f"{text}: one of them is an older copy; restore the matching one. If the group was"
            " recovered or rejoined, move the state machine's files away",
        )
    if stored > 0 and stored >= terms.start.index:
        return stored, None
    if terms.start == snapshot == NOTHING:
        return 0, None
    if snapshot.index < terms.start.index:
        text = (
            f"the log starts after {terms.start}, the state machine has stored up to index"
            f" {stored}, and the newest snapshot is at {snapshot}"
        )
        raise StorageError(
            "mismatch",
            str(key),
            f"{text}: the entries in between are lost; {REPLACE_REPLICA}",
        )
    return snapshot.index, snapshot


_READ_BYTES: Final = 1 << 20
"""How many bytes of commands are read from the log at once."""


async def find_renumbered(
    key: GroupKey, log: LogStorage, stored: Index, first: Index, last: Index
) -> Index:
    """Find the position of a durable state machine whose log was renumbered since it stored its
    state (`wire._renumbering`).

    Returns:
        The present index of the entry that had the index `stored`, or 0 if it is not among the
        entries from `first` to `last`.

    Raises:
        StorageError: ``mismatch``: the state includes entries that the group has lost.
    """
    while first <= last and (
        entries := await log.read(LoadEntries(None, first, last, _READ_BYTES))
    ):
        for entry in entries:
            former = [*former_entries(entry)]
            if any(each.index == stored for each in former):
                return entry.index
            boundary = boundary_in(original(entry))
            if boundary is not None and boundary.last < stored < boundary.start:
                text = (
                    f"the state machine has stored everything up to index {stored}, but the group"
                    f" was restored or recovered as of index {boundary.last}: move the state"
                    " machine's files away"
                )
                raise StorageError("mismatch", str(key), text)
            if not former and entry.payload != RAISE_LEVEL:
                return 0
        first += len(entries)
    return 0


async def check_limit(
    key: GroupKey, durable: Durable, log: LogStorage, config: GroupConfig
) -> None:
    """Check that no logged command exceeds `entry_bytes_max`, since other members may still need it
    from this replica. The log is read only if it could contain one.

    Raises:
        ConfigError: a command is too large.
        StorageError: the log cannot be read.
    """
    limit, outline = config.entry_bytes_max, durable.outline
    if durable.largest_write <= limit + RECORD_HEADER_SIZE:
        return
    following = outline.start.index + 1
    while following <= outline.last_index:
        entries = await log.read(LoadEntries(None, following, outline.last_index, _READ_BYTES))
        for entry in map(original, entries):
            if len(entry.payload) > limit and entry.kind is not EntryKind.CONFIGURATION:
                raise ConfigError(
                    f"entry_bytes_max of group {key.group_id} is {limit}, but entry {entry} of its"
                    f" log has {len(entry.payload)} bytes: allow that size until the entry has"
                    " been compacted"
                )
        following += len(entries) or NEVER
