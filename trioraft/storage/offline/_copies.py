"""Copies a group from a storage into the backup format, and re-creates a group from such a copy.

A re-created group gets a new, random incarnation above the old one, so it cannot exchange messages
with the old group or with another group re-created from the same copy. Its term continues from the
copy, and its index above a token floor (`wire._renumbering`). Its initial voters are its only
members: configuration entries of the old log become no-ops.
"""

from __future__ import annotations

import os
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
)
from typing import Final

import trio

from ..._errors import CorruptSnapshotError, StorageError, WireError
from ..._paths import StrPath
from ..._types import NOTHING, EntryId, GroupId, GroupKey, Index
from ...core import Configuration, Entry, EntryKind, HardState, InstallSnapshot, LoadEntries
from ...wire import (
    RAISE_LEVEL,
    BackupPart,
    BackupReader,
    BackupWriter,
    Boundary,
    GroupCopied,
    GroupCopy,
    SnapshotBytesError,
    SnapshotEncoder,
    SnapshotRenewal,
    renumber,
    seal,
    start_above,
)
from .._contract import GroupRecord, MultiRaftStorage, RecoveredGroup

PIECE_BYTES: Final = 256 << 10
"""How much of a copy is read at once."""
ENTRIES_MAX: Final = 4096
"""The maximum number of entries per read, which matters if they are small."""
SMALL_BYTES: Final = 64 << 10
"""Groups with a smaller copy are re-created concurrently."""
SMALL_GROUPS_MAX: Final = 64


async def copy_group(  # noqa: ASYNC900  # all callers close it
    storage: MultiRaftStorage, group_id: GroupId, writer: BackupWriter, state: bytes | None = None
) -> AsyncGenerator[bytes]:
    """Yield a stored group in the backup format: its newest snapshot, and all later entries.

    Args:
        state: a snapshot file at the group's last entry, which replaces both.

    Raises:
        StorageError: part of the group cannot be read.
    """
    found = storage.recovered[group_id]
    if found.record is None or found.failure is not None:
        raise found.failure or StorageError("missing", f"group {group_id}", "there is no replica")
    durable, log = found.durable, storage.get_log_storage(group_id)
    outline, snapshot, commit = durable.outline, durable.snapshot, known_commit(found)
    reader = None
    if state is not None:
        snapshot = outline.last
        commit = snapshot.index
    elif snapshot != NOTHING:
        reader = await log.snapshots.open(snapshot)
    try:
        size = len(state or b"") if reader is None else reader.size
        yield writer.begin_group(
            GroupCopy(
                found.record.key,
                snapshot,
                size,
                outline.last,
                commit,
                durable.hard_state.term,
                found.record.class_name,
            )
        )
        if state is not None:
            for offset in range(0, size, PIECE_BYTES):
                yield writer.add_piece(state[offset : offset + PIECE_BYTES])
        elif reader is not None:
            for offset in range(0, size, PIECE_BYTES):
                yield writer.add_piece(await reader.read(offset, min(PIECE_BYTES, size - offset)))
    finally:
        if reader is not None:
            reader.close()
    following = snapshot.index + 1
    while following <= outline.last_index:
        last = min(outline.last_index, following + ENTRIES_MAX - 1)
        entries = await log.read(LoadEntries(None, following, last, PIECE_BYTES))
        yield writer.add_entries(entries)
        following += len(entries)
    yield writer.end_group()


def known_commit(found: RecoveredGroup) -> int:
    """Return the index up to which a replica knows its log to be committed."""
    durable = found.durable
    return max(durable.commit, durable.snapshot.index, durable.outline.start.index)


async def read_backup(  # noqa: ASYNC900  # all callers close it
    read: Callable[[int, int], Awaitable[bytes]], size: int, path: StrPath
) -> AsyncGenerator[BackupPart]:
    """Yield the parts of a backup.

    Args:
        read: called with an offset and a size; returns those bytes.
        size: the size of the backup in bytes.
        path: used in error messages.

    Raises:
        StorageError: ``backup``: the backup is truncated or corrupt.
    """
    reader = BackupReader()
    try:
        for offset in range(0, size, PIECE_BYTES):
            for part in reader.feed(await read(offset, min(PIECE_BYTES, size - offset))):
                yield part
        reader.finish()
    except WireError as error:
        text = f"{error}, after offset {reader.offset}: the backup is not used"
        raise StorageError("backup", os.fspath(path), text) from None


async def verify(parts: AsyncIterator[BackupPart]) -> list[GroupCopy]:
    """Read a whole backup and verify its snapshots. Return the description of each group in it.

    Raises:
        StorageError: the backup is corrupt.
    """
    copies = list[GroupCopy]()
    renewal: SnapshotRenewal | None = None
    async for part in parts:
        if isinstance(part, GroupCopy):
            copies.append(part)
            renewal = None
            if part.snapshot_bytes:
                renewal = SnapshotRenewal(part.snapshot_bytes, part.key, Configuration(()))
        elif isinstance(part, bytes) and renewal is not None:
            try:
                for _ in renewal.feed(part):
                    pass
            except SnapshotBytesError as error:
                raise _corrupt_snapshot(copies[-1], error) from None
        elif isinstance(part, GroupCopied) and renewal is not None and renewal.renewed is None:
            raise _corrupt_snapshot(part.copy, SnapshotBytesError(0, "it is truncated"))
    return copies


def _corrupt_snapshot(copy: GroupCopy, error: SnapshotBytesError) -> CorruptSnapshotError:
    return CorruptSnapshotError(f"the snapshot of {copy.key}", error.offset, str(error))


async def take_groups(
    parts: AsyncIterator[BackupPart],
    begin: Callable[[GroupCopy, AsyncIterator[BackupPart]], Awaitable[None]],
) -> None:
    """Call `begin` for each group in a backup, with an iterator over the group's parts. Small
    groups are handled concurrently, so that they share syncs.
    """
    small: list[tuple[GroupCopy, list[BackupPart]]] = []

    async def begin_small() -> None:
        async with trio.open_nursery() as nursery:
            for copy, taken in small:
                nursery.start_soon(begin, copy, _Chain(taken))
        small.clear()

    async for part in parts:
        if not isinstance(part, GroupCopy):
            continue
        taken, size = list[BackupPart](), 0
        while size < SMALL_BYTES and not (taken and isinstance(taken[-1], GroupCopied)):
            taken.append(following := await anext(parts))
            if isinstance(following, bytes):
                size += len(following)
            elif isinstance(following, tuple):
                size += sum(len(entry.record) for entry in following)
        if isinstance(taken[-1], GroupCopied):
            small.append((part, taken))
        else:
            await begin(part, _Chain(taken, parts))
        if len(small) >= SMALL_GROUPS_MAX:
            await begin_small()
    await begin_small()


class _Chain(AsyncIterator[BackupPart]):
    """Yields buffered parts, and then the remaining ones."""

    def __init__(
        self, taken: Iterable[BackupPart], rest: AsyncIterator[BackupPart] | None = None
    ) -> None:
        self._taken, self._write_segment_file = iter(taken), rest

    async def __anext__(self) -> BackupPart:
        for part in self._taken:
            return part
        if self._write_segment_file is None:
            raise StopAsyncIteration
        return await anext(self._write_segment_file)


class _GroupWriter:
    """Writes to the log of one group, and waits for each write."""

    def __init__(self, storage: MultiRaftStorage, group_id: GroupId) -> None:
        self._storage, self.log = storage, storage.get_log_storage(group_id)
        self._durable = 0
        self._failure: StorageError | None = None
        self._wakeup = trio.Event()
        self.log.attach(self)

    def persisted(self, sequence: int) -> None:
        self._durable = sequence
        self._wakeup.set()

    def storage_failed(self, error: StorageError) -> None:
        self._failure = error
        self._wakeup.set()

    def space_changed(self, available: bool) -> None:
        pass  # `at_work` handles a full disk

    async def write(
        self,
        state: HardState | None,
        entries: tuple[Entry, ...] = (),
        install: InstallSnapshot | None = None,
    ) -> None:
        sequence = self._storage.next_sequence()
        self.log.write(sequence, state, entries, install)
        while self._durable < sequence:
            if self._failure is not None:
                raise self._failure
            self._wakeup = trio.Event()
            await self._wakeup.wait()


async def fill_group(
    storage: MultiRaftStorage,
    record: GroupRecord,
    copy: GroupCopy,
    parts: AsyncIterator[BackupPart],
    floor: Index = 0,
) -> None:
    """Create a group with the state of a copy.

    Args:
        record: the new group's record, whose configuration lists the initial voters.
        parts: the parts after `copy`. They are consumed up to the end of the group.
        floor: new entries get higher indexes than this. It must be the same for all initial voters.
            0 keeps the indexes of the copy.

    Raises:
        StorageError: the copy is corrupt, or a write failed.
    """
    await storage.create_group(record)
    writes = _GroupWriter(storage, record.key.group_id)
    # Start in a new term, because the votes of earlier terms are unknown.
    at, term = copy.snapshot, max(copy.last.term, 1 if floor else 0)
    state, install = HardState(max(copy.term, term) + 1), None
    if floor:
        at = EntryId(max(at.term, 1), start_above(floor, copy.last.index))
    if copy.snapshot != NOTHING:
        install = await _renew_snapshot(writes, record, copy, parts, at)
    elif floor:
        install = await _write_empty_snapshot(writes, record, at)
    await writes.write(state, install=install)
    shift, time = at.index - copy.snapshot.index, install.time if install else 0
    async for part in parts:
        if isinstance(part, GroupCopied):
            break
        if isinstance(part, tuple) and part:
            await writes.write(None, tuple(_renewed(entry, record.key, shift) for entry in part))
            time = part[-1].time
    if floor:
        boundary = Boundary(copy.last.index, at.index, copy.commit >= copy.last.index)
        payloads = RAISE_LEVEL, boundary.encode()
        ending = tuple(
            Entry(index, term, EntryKind.SESSION, payload, time)
            for index, payload in enumerate(payloads, copy.last.index + shift + 1)
        )
        for entry in ending:
            seal(record.key, entry)
        await writes.write(None, ending)


async def _write_empty_snapshot(
    writes: _GroupWriter, record: GroupRecord, at: EntryId
) -> InstallSnapshot:
    data = SnapshotEncoder(record.key, at, record.configuration, compression="none").finish()
    file = await writes.log.snapshots.create(at)
    try:
        await file.append(data)
        await file.commit()
    finally:
        await file.discard()  # noqa: ASYNC102  # `discard` also works when cancelled
    return InstallSnapshot(record.me, record.me, at.term, at, record.configuration, 0)


async def _renew_snapshot(
    writes: _GroupWriter,
    record: GroupRecord,
    copy: GroupCopy,
    parts: AsyncIterator[BackupPart],
    at: EntryId,
) -> InstallSnapshot:
    renewal = SnapshotRenewal(copy.snapshot_bytes, record.key, record.configuration, at)
    file = await writes.log.snapshots.create(at)
    try:
        while renewal.renewed is None:
            part = await anext(parts)
            if not isinstance(part, bytes):
                raise CorruptSnapshotError(str(copy.key), 0, "its snapshot is truncated")
            for data in renewal.feed(part):
                await file.append(data)
        await file.commit()
    except SnapshotBytesError as error:
        raise _corrupt_snapshot(copy, error) from None
    finally:
        await file.discard()  # noqa: ASYNC102  # `discard` also works when cancelled
    manifest = renewal.renewed
    return InstallSnapshot(
        record.me, record.me, copy.term, manifest.at, manifest.configuration, manifest.time
    )


def _renewed(entry: Entry, key: GroupKey, shift: int) -> Entry:
    """Re-encode an entry for the new group, `shift` indexes higher. A configuration change becomes
    a no-op.
    """
    is_change = entry.kind is EntryKind.CONFIGURATION
    kind, payload = (EntryKind.NOOP, b"") if is_change else (entry.kind, entry.payload)
    renewed = Entry(entry.index, entry.term, kind, payload, entry.time)
    if shift:
        renewed = renumber(renewed, entry.index + shift)
    seal(key, renewed)
    return renewed
