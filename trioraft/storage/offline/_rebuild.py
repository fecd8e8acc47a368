"""Begins groups anew from copies of their state: where a majority is lost for good, and from a
backup.

A group that is begun anew has another *incarnation*, drawn at random above the old one. So it has
nothing in common with the old group, and neither have two groups that were begun anew from one
state. Index and term go on where the copy ends. The founders are new, and they are the only
members: configurations in the log of the old group become entries without effect.

**Recovery** in the directory of a node replaces groups one after the other, and can be interrupted
at any point:

1. The copies of some groups are written to one file, ``unfinished/copies``. Until this file has its
   name, nothing else was changed.
2. Each of these groups is removed, and begun anew from its copy.
3. The file is removed.

While the file is there, no node starts in the directory (`check_finished`). The next recovery goes
on with step 2, from the beginning: what was begun anew and not finished is removed as well, and
another incarnation is drawn.

**New directories** are made for nodes, from a backup or for nodes that are to join. Each has a
mark, ``unfinished/new-directory``, which says ``begun`` while any of them is filled. When all are
full, each mark is changed to ``filled``, and then the marks are removed. So an interrupted call is
either begun again or finished, for all directories alike.

The parts, in this order: `at_work`, which opens a storage for this; `copy_group` and `fill_group`,
from a storage to a copy and back; `Renewal`, the recovery; `make_directories`.
"""

from __future__ import annotations

import posixpath
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Final

import attrs
import trio

from ..._errors import CorruptSnapshotError, StorageError, WireError
from ..._types import DRAWN_INCARNATION_MIN, NOTHING, GroupId, GroupKey, Member, NodeId
from ...core import Configuration, Entry, EntryKind, HardState, InstallSnapshot, LoadEntries
from ...wire import (
    BackupHead,
    BackupPart,
    BackupReader,
    BackupWriter,
    GroupCopied,
    GroupCopy,
    SnapshotBytesError,
    SnapshotRenewal,
    seal,
)
from .._contract import GroupRecord, MultiRaftStorage, RecoveredGroup
from .._disk import Disk
from .._folder import Folder
from .._node_directory import NODE_FILE_NAME, UNFINISHED, lock_directory
from .._wal import DirectoryStorage

COPIES: Final = "copies"
MARK: Final = "new-directory"
_BEGUN: Final = "begun: "
_FILLED: Final = "filled: "

PIECE_BYTES: Final = 256 << 10
"""How much of a copy is read at once."""
ENTRIES_MAX: Final = 4096
"""How many entries are read at once. Entries may be small."""
COPIES_BYTES_MAX: Final = 64 << 20
"""Groups are copied together until their copies have this size. So small groups share syncs, and
only the largest group needs its own size once more on the disk.
"""
SMALL_BYTES: Final = 64 << 10
"""A group whose copy is smaller is begun together with others."""
SMALL_GROUPS_MAX: Final = 64
_SPACE_SECONDS: Final = 0.2
_FOREIGN_NAMES: Final = frozenset({"lock", "lost+found", UNFINISHED})
"""Names that an empty directory may have."""


@asynccontextmanager
async def at_work(
    storage: DirectoryStorage, node_id: NodeId, cluster_id: str
) -> AsyncIterator[None]:
    """Open a storage and let it write while the block runs. No group runs.

    Raises:
        StorageError: as `MultiRaftStorage.open`; or ``full``: the disk has no space.
    """
    storage.finishes = True
    problem: BaseException | None = None

    async def watch_space() -> None:
        nonlocal problem
        while not storage.is_full:  # noqa: ASYNC110  # the storage has no event for this
            await trio.sleep(_SPACE_SECONDS)
        text = "no space: free some, and run the same command again, which finishes it"
        problem = StorageError("full", storage.config.base_dir, text)
        nursery.cancel_scope.cancel()

    await storage.open(node_id, cluster_id)
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(storage.serve)
            nursery.start_soon(watch_space)
            try:
                yield
            except BaseException as error:  # noqa: BLE001, ASYNC103  # re-raised below, where no nursery wraps it in a group
                problem = problem or error
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            await storage.aclose()
    while isinstance(problem, BaseExceptionGroup):
        problem = problem.exceptions[0]
    if problem is not None:
        raise problem


# --- copies ---------------------------------------------------------------------------------------


async def copy_group(  # noqa: ASYNC900  # all callers close it
    storage: MultiRaftStorage, group_id: GroupId, writer: BackupWriter
) -> AsyncGenerator[bytes]:
    """Yield the copy of a group that is on the disk: its newest snapshot, and all entries behind
    it.

    Raises:
        StorageError: a part of the group cannot be read.
    """
    found = storage.recovered[group_id]
    if found.record is None or found.failure is not None:
        raise found.failure or StorageError("missing", f"group {group_id}", "there is no replica")
    durable, log = found.durable, storage.get_log_storage(group_id)
    outline, snapshot, commit = durable.outline, durable.snapshot, known_commit(found)
    reader = None if snapshot == NOTHING else await log.snapshots.open(snapshot)
    try:
        size = 0 if reader is None else reader.size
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
        if reader is not None:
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
    read: Callable[[int, int], Awaitable[bytes]], size: int, path: str
) -> AsyncGenerator[BackupPart]:
    """Yield the parts of a backup.

    Args:
        read: returns so many bytes at an offset.
        size: that of the whole file.
        path: for messages.

    Raises:
        StorageError: ``backup``: it was cut short, or is damaged.
    """
    reader = BackupReader()
    try:
        for offset in range(0, size, PIECE_BYTES):
            for part in reader.feed(await read(offset, min(PIECE_BYTES, size - offset))):
                yield part
        reader.finish()
    except WireError as error:
        text = f"{error}, behind offset {reader.offset}: nothing of it is used"
        raise StorageError("backup", path, text) from None


async def verify(parts: AsyncIterator[BackupPart]) -> list[GroupCopy]:
    """Read all parts of a backup, and check the snapshots in it. Returns what it has of each group.

    Raises:
        StorageError: something in it is damaged.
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
                raise _damaged(copies[-1], error) from None
        elif isinstance(part, GroupCopied) and renewal is not None and renewal.renewed is None:
            raise _damaged(part.copy, SnapshotBytesError(0, "it is cut short"))
    return copies


def _damaged(copy: GroupCopy, error: SnapshotBytesError) -> CorruptSnapshotError:
    return CorruptSnapshotError(f"the snapshot of {copy.key}", error.offset, str(error))


async def take_groups(
    parts: AsyncIterator[BackupPart],
    begin: Callable[[GroupCopy, AsyncIterator[BackupPart]], Awaitable[None]],
) -> None:
    """Call `begin` for each group of a backup, with the parts that follow. Small groups are begun
    at the same time, so that they share syncs.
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
    """Parts that were read already, and then the others."""

    def __init__(
        self, taken: Iterable[BackupPart], rest: AsyncIterator[BackupPart] | None = None
    ) -> None:
        self._taken, self._rest = iter(taken), rest

    async def __anext__(self) -> BackupPart:
        for part in self._taken:
            return part
        if self._rest is None:
            raise StopAsyncIteration
        return await anext(self._rest)


class _Writes:
    """Writes to the log of one group, and waits for each write."""

    def __init__(self, storage: MultiRaftStorage, group_id: GroupId) -> None:
        self._storage, self.log = storage, storage.get_log_storage(group_id)
        self._durable = 0
        self._failure: StorageError | None = None
        self._news = trio.Event()
        self.log.attach(self)

    def persisted(self, sequence: int) -> None:
        self._durable = sequence
        self._news.set()

    def storage_failed(self, error: StorageError) -> None:
        self._failure = error
        self._news.set()

    def space_changed(self, available: bool) -> None:
        pass  # `at_work` looks at the space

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
            self._news = trio.Event()
            await self._news.wait()


async def fill_group(
    storage: MultiRaftStorage,
    record: GroupRecord,
    copy: GroupCopy,
    parts: AsyncIterator[BackupPart],
) -> None:
    """Begin a group with the state of a copy.

    Args:
        record: that of the new group, whose configuration has its founders.
        parts: those that follow `copy`. They are taken up to the end of the group.

    Raises:
        StorageError: the copy is damaged, or nothing can be written.
    """
    await storage.create_group(record)
    writes = _Writes(storage, record.key.group_id)
    # This is a term of its own, without a leader: nothing is known of the votes in earlier ones.
    state, install = HardState(max(copy.term, copy.last.term) + 1), None
    if copy.snapshot != NOTHING:
        install = await _renew_snapshot(writes, record, copy, parts)
    await writes.write(state, install=install)
    async for part in parts:
        if isinstance(part, GroupCopied):
            return
        if isinstance(part, tuple):
            await writes.write(None, tuple(_renewed(entry, record.key) for entry in part))


async def _renew_snapshot(
    writes: _Writes, record: GroupRecord, copy: GroupCopy, parts: AsyncIterator[BackupPart]
) -> InstallSnapshot:
    renewal = SnapshotRenewal(copy.snapshot_bytes, record.key, record.configuration)
    file = await writes.log.snapshots.create(copy.snapshot)
    try:
        while renewal.renewed is None:
            part = await anext(parts)
            if not isinstance(part, bytes):
                raise CorruptSnapshotError(str(copy.key), 0, "its snapshot is cut short")
            for data in renewal.feed(part):
                await file.append(data)
        await file.commit()
    except SnapshotBytesError as error:
        raise _damaged(copy, error) from None
    finally:
        await file.discard()  # noqa: ASYNC102  # `discard` also works when cancelled
    manifest = renewal.renewed
    return InstallSnapshot(
        record.me, record.me, copy.term, manifest.at, manifest.configuration, manifest.time
    )


def _renewed(entry: Entry, key: GroupKey) -> Entry:
    """Return an entry of the old group as one of the new group."""
    is_change = entry.kind is EntryKind.CONFIGURATION
    kind, payload = (EntryKind.NOOP, b"") if is_change else (entry.kind, entry.payload)
    renewed = Entry(entry.index, entry.term, kind, payload, entry.time)
    seal(key, renewed)
    return renewed


def draw_incarnation(newest: int, randbelow: Callable[[int], int]) -> int:
    """Return a random incarnation above `newest`.

    It is drawn from a small part of all that are left, so that a group can be begun anew often. Two
    draws are equal once in millions.

    Raises:
        StorageError: ``spent``: there is no higher one.
    """
    least = max(newest + 1, DRAWN_INCARNATION_MIN)
    left = (1 << 32) - least
    if left <= 0:
        text = f"no incarnation is left above {newest}: restore its data under another group id"
        raise StorageError("spent", "the group", text)
    return least + randbelow(max(1, left // 32))


# --- recovery -------------------------------------------------------------------------------------


@attrs.define(eq=False)
class Renewal:
    """Makes a node the only member of groups whose majority is lost.

    Args:
        storage: that of the node, open (`at_work`).
        randbelow: returns a random number from 0 on, below its argument.
        progress: called with each group that is begun anew.
    """

    storage: DirectoryStorage
    disk: Disk
    node_id: NodeId
    cluster_id: str
    randbelow: Callable[[int], int]
    progress: Callable[[GroupKey], None] = lambda key: None
    renewed: dict[GroupId, GroupKey] = attrs.Factory(dict)
    """The groups that were begun anew."""

    async def finish(self) -> None:
        """Finish what an earlier recovery has begun in this directory."""
        folder = self._folder()
        if COPIES in await folder.names():
            await self._apply(folder)
        await _tidy(self.disk, self.storage.config.base_dir)

    async def recover(self, sources: Mapping[GroupId, MultiRaftStorage]) -> None:
        """Replace groups, each by the state that its source has. The sources are open; one of them
        may be the storage of this node.

        *Cancellation:* as after a crash, `finish` goes on.
        """
        await self.finish()
        waiting = sorted(sources.items(), key=lambda each: each[0], reverse=True)
        while waiting:
            folder = self._folder()
            file = await folder.create(COPIES)
            try:
                writer = BackupWriter()
                head = BackupHead(self.cluster_id, self.node_id, int(time.time() * 1000))
                # NB: copies of small groups are written together: a write costs as much as they do.
                data = writer.begin(head)
                while waiting and file.size < COPIES_BYTES_MAX:
                    group_id, source = waiting.pop()
                    async with aclosing(copy_group(source, group_id, writer)) as pieces:
                        async for piece in pieces:
                            data += piece
                            if len(data) >= PIECE_BYTES:
                                await file.append(data)
                                data = b""
                await file.append(data + writer.finish())
                await file.commit()
            finally:
                await file.discard()  # noqa: ASYNC102  # `discard` also works when cancelled
            await self._apply(folder)
            await _tidy(self.disk, self.storage.config.base_dir)

    def _folder(self) -> Folder:
        return Folder(self.disk, posixpath.join(self.storage.config.base_dir, UNFINISHED))

    async def _apply(self, folder: Folder) -> None:
        file = await folder.open(COPIES)
        try:
            size = await self.disk.size(file)

            async def read(offset: int, count: int) -> bytes:
                return await folder.read(file, offset, count)

            # NB: this may be the last copy once the groups are removed. So all of it is verified
            # before that.
            async with aclosing(read_backup(read, size, file.path)) as parts:
                await verify(parts)
            async with aclosing(read_backup(read, size, file.path)) as parts:
                await take_groups(parts, self._begin_anew)
        finally:
            self.disk.close(file)
        await folder.remove(COPIES)

    async def _begin_anew(self, copy: GroupCopy, parts: AsyncIterator[BackupPart]) -> None:
        group_id, newest = copy.key
        found = self.storage.recovered.get(group_id)
        if found is not None:
            if found.record is not None:
                newest = max(newest, found.record.key.incarnation)
            if found.tombstone is None:
                whole = found.record if found.failure is None else None
                await self.storage.remove_group(whole.key if whole else GroupKey(group_id, newest))
            tombstone = self.storage.recovered[group_id].tombstone
            newest = max(newest, tombstone.incarnation if tombstone else 0)
        key = GroupKey(group_id, draw_incarnation(newest, self.randbelow))
        founders = Configuration.bootstrap({self.node_id})
        record = GroupRecord(key, Member(self.node_id), founders, class_name=copy.class_name)
        await fill_group(self.storage, record, copy, parts)
        self.renewed[group_id] = key
        self.progress(key)

    async def forget_stores(self) -> list[NodeId]:
        """Forget which disks belonged to the nodes that are in no group of this node now. So they
        may come back with new disks. Returns these nodes.
        """
        needed = {self.node_id}
        for found in self.storage.recovered.values():
            if found.failure is not None:
                return []  # its members are not known
            if found.record is not None:
                needed.update(members_of(found).members())
        forgotten = []
        for node_id, peer in sorted(self.storage.peers.items()):
            if node_id not in needed and peer.store_id is not None:
                await self.storage.remember_peer(attrs.evolve(peer, store_id=None))
                forgotten.append(node_id)
        return forgotten


def has_copies(base_dir: str) -> bool:
    """Return whether a recovery was interrupted in a directory, so that `Renewal.finish` has work
    to do.
    """
    return Path(base_dir, UNFINISHED, COPIES).exists()


def members_of(found: RecoveredGroup) -> Configuration:
    """Return the newest configuration of a replica that can be read."""
    history = found.durable.outline.configurations
    if history:
        return history[-1][1]
    return Configuration(()) if found.record is None else found.record.configuration


async def _tidy(disk: Disk, base_dir: str) -> None:
    """Remove the directory of unfinished work, durably. Nothing in it counts now."""
    path = posixpath.join(base_dir, UNFINISHED)
    try:
        names = await disk.list_directory(path)
    except FileNotFoundError:
        return
    for name in names:
        await disk.remove(posixpath.join(path, name))
    await disk.sync_directory(path)
    await disk.remove_directory(path)
    await disk.sync_directory(base_dir)


# --- new directories ------------------------------------------------------------------------------


async def make_directories(
    disk: Disk, purpose: str, base_dirs: Sequence[str], fill: Callable[[str], Awaitable[None]]
) -> None:
    """Make directories of nodes that never started. Either no node can start in any of them, or all
    are complete.

    Args:
        purpose: what they are made for, in one line. A call that was interrupted is finished by a
            call with the same purpose.
        fill: makes everything in one directory. It is not called if an interrupted call had filled
            all of them.

    Raises:
        StorageError: ``foreign``: a directory is in use or not empty, and nothing was changed;
            ``locked``, ``full``, ``unwritable``; or what `fill` raised.
    """
    filled = f"{_FILLED}{purpose}"
    marks = [await _read_mark(disk, base_dir) for base_dir in base_dirs]
    if filled not in marks:
        for base_dir, mark in zip(base_dirs, marks, strict=True):
            await _check_new(disk, base_dir, mark)
        for base_dir in base_dirs:
            await _begin(disk, base_dir, f"{_BEGUN}{purpose}")
        for base_dir in base_dirs:
            await fill(base_dir)
        for base_dir in base_dirs:
            await _mark(disk, base_dir, filled)
    for base_dir in base_dirs:
        await _tidy(disk, base_dir)


async def _read_mark(disk: Disk, base_dir: str) -> str:
    """Return what the mark in a directory says; "" if there is none."""
    try:
        data = await disk.read_file(posixpath.join(base_dir, UNFINISHED, MARK))
    except (FileNotFoundError, NotADirectoryError):
        return ""
    return data.decode(errors="replace").strip()


async def _check_new(disk: Disk, base_dir: str, mark: str) -> None:
    try:
        names = await disk.list_directory(base_dir)
    except FileNotFoundError:
        return
    except NotADirectoryError:
        raise StorageError("foreign", base_dir, "this is a file: name a new directory") from None
    if mark.startswith(_FILLED):
        what = f"it is complete, and was made for something else ({mark.removeprefix(_FILLED)})"
    elif mark or _FOREIGN_NAMES.issuperset(names):
        return
    else:
        what = "this is the directory of a node" if NODE_FILE_NAME in names else "it is not empty"
    text = f"{what}: name a new directory, or move this one away first; nothing was changed"
    raise StorageError("foreign", base_dir, text)


async def _begin(disk: Disk, base_dir: str, mark: str) -> None:
    """Mark a directory, and remove what an interrupted call has left in it."""
    lock = await lock_directory(disk, base_dir)
    try:
        await _check_new(disk, base_dir, await _read_mark(disk, base_dir))  # no node started since
        await _mark(disk, base_dir, mark)
        for name in await disk.list_directory(base_dir):
            if name not in _FOREIGN_NAMES:
                await _remove_tree(disk, posixpath.join(base_dir, name))
        await disk.sync_directory(base_dir)
    finally:
        disk.close(lock)


async def _mark(disk: Disk, base_dir: str, mark: str) -> None:
    path = posixpath.join(base_dir, UNFINISHED)
    await disk.make_directory(path)
    disk.close(await disk.replace_file(posixpath.join(path, MARK), f"{mark}\n".encode()))


async def _remove_tree(disk: Disk, path: str) -> None:
    try:
        names = await disk.list_directory(path)
    except NotADirectoryError:
        await disk.remove(path)
        return
    for name in names:
        await _remove_tree(disk, posixpath.join(path, name))
    await disk.remove_directory(path)
