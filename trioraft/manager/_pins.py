"""Keeps snapshots readable for a backup that takes many at once, and copies them one by one.

A *pin* is an open snapshot file, which outlasts its replacement by a newer snapshot.
"""

from __future__ import annotations

from typing import Final

import attrs
import trio

from .._platform import resource_limit
from .._types import EntryId, GroupKey
from ..storage import SnapshotReader

PIN_SECONDS: Final = 60.0
"""How long the pins of a backup last unless it renews them."""

_PINS_MAX: Final = 100_000


@attrs.define(eq=False)
class _Pinned:
    """The pins of one backup."""

    expiry: trio.CancelScope = attrs.Factory(trio.CancelScope)
    readers: dict[tuple[GroupKey, EntryId], SnapshotReader] = attrs.Factory(dict)


class SnapshotPins:
    """The pins of a node, by the id of their backup."""

    def __init__(self) -> None:
        self._backups: dict[int, _Pinned] = {}

    def __len__(self) -> int:
        return sum(len(pinned.readers) for pinned in self._backups.values())

    def add(
        self, nursery: trio.Nursery, backup: int, key: GroupKey, at: EntryId, reader: SnapshotReader
    ) -> None:
        """Take over a reader. Above the limit it is closed, and the backup relies on the group not
        taking another snapshot in time.
        """
        if (earlier := self.take(backup, key, at)) is not None:
            earlier.close()
        if len(self) >= min(_PINS_MAX, resource_limit("RLIMIT_NOFILE") / 4):
            reader.close()
            return
        if backup not in self._backups:
            self._backups[backup] = _Pinned()
            nursery.start_soon(self._expire, backup, self._backups[backup])
        self._backups[backup].readers[key, at] = reader
        self.renew(backup)

    def take(self, backup: int, key: GroupKey, at: EntryId) -> SnapshotReader | None:
        """Remove a pin, and return its reader for the caller to close."""
        pinned = self._backups.get(backup)
        return None if pinned is None else pinned.readers.pop((key, at), None)

    def renew(self, backup: int) -> None:
        if (pinned := self._backups.get(backup)) is not None:
            pinned.expiry.deadline = trio.current_time() + PIN_SECONDS

    def drop(self, backup: int) -> None:
        if (pinned := self._backups.get(backup)) is not None:
            pinned.expiry.cancel()

    async def _expire(self, backup: int, pinned: _Pinned) -> None:
        try:
            with pinned.expiry:
                await trio.sleep_forever()
        finally:
            del self._backups[backup]
            for reader in pinned.readers.values():
                reader.close()
