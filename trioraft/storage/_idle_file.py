"""The file of `MultiRaftStorage.idle_log_ends`.

It is a sequence of records of equal size, of which the last one for a group key counts. Integers
are little-endian:

    record   8 bytes each: group id, incarnation, term, index; 4 bytes: their CRC-32

Each record stays true whatever the group does later, and a missing one only makes the node open the
group. So no write of the log waits for this file, and a reader skips what is torn or corrupt.
"""

from __future__ import annotations

import logging
import posixpath
import struct
import zlib
from collections.abc import Callable, Mapping
from typing import Final

import trio

from .._types import EntryId, GroupId, GroupKey
from .._wakeup import Wakeup
from ._contract import RecoveredGroup
from ._disk import Disk

_log = logging.getLogger("trioraft.storage")

IDLE_FILE_NAME: Final = "idle.v1"

SPARE_RECORDS: Final = 4096
"""The file is rewritten when it has this many records beyond two per group."""

_GROUPS_PER_YIELD: Final = 1024

_FIELDS: Final = struct.Struct("<QQQQ")
_RECORD: Final = struct.Struct(f"<{_FIELDS.size}sI")


def is_idle(found: RecoveredGroup, ends: Mapping[GroupKey, EntryId] | None) -> bool:
    """Return whether a closed replica's log is empty, or has nothing beyond its idle log end."""
    if found.record is None or found.failure is not None:
        return False
    last, end = found.durable.outline.last, (ends or {}).get(found.record.key)
    # The log is shorter if its last entries were not durable. Within a term, it is still a prefix.
    return not last.index or (end is not None and last.term == end.term and last.index <= end.index)


def _encode(key: GroupKey, end: EntryId) -> bytes:
    fields = _FIELDS.pack(*key, end.term, end.index)
    return _RECORD.pack(fields, zlib.crc32(fields))


class IdleFile:
    """The idle log ends of an open storage, and their file. It is created with the first one.

    Args:
        groups: returns `MultiRaftStorage.recovered`.
    """

    def __init__(
        self, base_dir: str, groups: Callable[[], Mapping[GroupId, RecoveredGroup]]
    ) -> None:
        self._path, self._groups = posixpath.join(base_dir, IDLE_FILE_NAME), groups
        self.ends: Final[dict[GroupKey, EntryId]] = {}
        self._unwritten: dict[GroupKey, EntryId] = {}
        self._count: int | None = None  # the records in the file; None if it must be rewritten
        self._has_warned = False
        self._wakeup = Wakeup()

    async def read(self, disk: Disk) -> None:
        """Read what is intact of the file. The node can run without the rest."""
        try:
            data = await disk.read_file(self._path)
        except OSError as error:
            _log.warning("%s cannot be read, so idle groups are opened: %s", self._path, error)
            return
        intact = 0
        for fields, checksum in _RECORD.iter_unpack(data[: len(data) - len(data) % _RECORD.size]):
            if zlib.crc32(fields) == checksum:
                group_id, incarnation, term, index = _FIELDS.unpack(fields)
                self.ends[GroupKey(group_id, incarnation)] = EntryId(term=term, index=index)
                intact += 1
        if intact * _RECORD.size == len(data):
            self._count = intact

    def note(self, ends: Mapping[GroupKey, EntryId]) -> None:
        self.ends.update(ends)
        self._unwritten.update(ends)
        self._wakeup.set()

    async def serve(self, disk: Disk) -> None:
        """Write the ends as they are noted, until cancelled."""
        while True:
            await self._wakeup.wait()
            await self.flush(disk)

    async def flush(self, disk: Disk) -> None:
        """Make the ends durable. After an error, the next call retries. Calls must not overlap."""
        try:
            while self._unwritten:
                ends, self._unwritten = self._unwritten, {}
                count, self._count = self._count, None
                try:
                    if count is None or count >= 2 * len(self._groups()) + SPARE_RECORDS:
                        self._count = await self._rewrite(disk)
                    else:
                        await self._append(disk, count, ends)
                        self._count = count + len(ends)
                except BaseException:
                    self._unwritten = ends | self._unwritten
                    raise
            self._has_warned = False
        except OSError as error:
            if not self._has_warned:
                text = "%s cannot be written, so the next start may open idle groups: %s"
                _log.warning(text, self._path, error)
            self._has_warned = True

    async def _append(self, disk: Disk, count: int, ends: Mapping[GroupKey, EntryId]) -> None:
        data = b"".join([_encode(key, end) for key, end in ends.items()])
        file = await disk.open(self._path)
        try:
            await disk.append(file, count * _RECORD.size, data, sync=True)
        finally:
            disk.close(file)

    async def _rewrite(self, disk: Disk) -> int:
        """Replace the file, without the groups that were removed. Return the number of records."""
        groups, records = self._groups(), list[bytes]()
        for number, key in enumerate([*self.ends], 1):
            if number % _GROUPS_PER_YIELD == 0:
                await trio.lowlevel.checkpoint()
            found = groups.get(key.group_id)
            if found is None or found.record is None or found.record.key != key:
                del self.ends[key]
            else:
                records.append(_encode(key, self.ends[key]))
        disk.close(await disk.replace_file(self._path, b"".join(records)))
        return len(records)
