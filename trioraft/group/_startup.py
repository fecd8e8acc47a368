"""Checks that a replica's state machine, snapshot, log and limits fit together at startup."""

from __future__ import annotations

from typing import Final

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
from ..storage import LogStorage
from ..wire import RECORD_HEADER_SIZE


def find_start(
    key: GroupKey, machine: StateMachine, durable: Durable
) -> tuple[Index, EntryId | None]:
    """Decide what the machine begins with when its group starts.

    - A machine in memory begins with the newest snapshot, or with nothing if the log goes back to
      its beginning.
    - A durable machine says itself which entries it has (`StateMachine.stored_index`), and that
      must fit the log.

    Two cases do not fit: the machine is ahead of its log, or the beginning of the log is neither in
    the machine nor in a snapshot. Both mean that two directories of different days were put
    together.

    Returns:
        The index up to which the machine has all entries, and the snapshot to restore before that
        is so; None: no snapshot is needed.

    Raises:
        StorageError: ``mismatch``: machine, snapshot and log do not fit together.
    """
    stored, terms, snapshot = machine.stored_index(), durable.outline, durable.snapshot
    if stored > terms.last_index:
        text = (
            f"the machine has stored everything up to index {stored}, but the log of the group ends"
            f" with {terms.last}"
        )
        raise StorageError(
            "mismatch",
            str(key),
            f"{text}: one of them is an older copy; put the one back that belongs to the other. If"
            " the log was recovered or joined anew, move away what the machine has stored",
        )
    if stored > 0 and stored >= terms.start.index:
        return stored, None
    if terms.start == snapshot == NOTHING:
        return 0, None
    if snapshot.index < terms.start.index:
        text = (
            f"the log begins behind {terms.start}, the machine has stored up to index {stored}, and"
            f" the newest snapshot is at {snapshot}"
        )
        raise StorageError(
            "mismatch",
            str(key),
            f"{text}: what lies between is lost; {REPLACE_REPLICA}",
        )
    return snapshot.index, snapshot


_PORTION: Final = 1 << 20
"""Bytes of commands that are read from the log at once."""


async def check_limit(
    key: GroupKey, durable: Durable, log: LogStorage, config: GroupConfig
) -> None:
    """Check that no command in the log is larger than the group allows. Other members may still
    need it from this replica.

    The log is read only if it may have such a command.

    Raises:
        ConfigError: there is one.
        StorageError: the log cannot be read.
    """
    limit, outline = config.entry_bytes_max, durable.outline
    if durable.largest_write <= limit + RECORD_HEADER_SIZE:
        return
    following = outline.start.index + 1
    while following <= outline.last_index:
        entries = await log.read(LoadEntries(None, following, outline.last_index, _PORTION))
        for entry in entries:
            if len(entry.payload) > limit and entry.kind is not EntryKind.CONFIGURATION:
                raise ConfigError(
                    f"entry_bytes_max of group {key.group_id} is {limit}, but entry {entry} of its"
                    f" log has {len(entry.payload)} bytes: allow as much until a snapshot has taken"
                    " the place of that entry"
                )
        following += len(entries) or NEVER
