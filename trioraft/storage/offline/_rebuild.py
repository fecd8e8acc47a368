"""Forced recovery: re-creates groups that have permanently lost their quorum, with this node as the
only member.

Groups are replaced in batches, and the procedure is safe to interrupt at any point:

1. Copies of some groups are written to ``unfinished/copies``. Nothing else changes until that file
   is committed.
2. Each of these groups is removed, and re-created from its copy (see `_copies`).
3. The file is removed.

While the file exists, no node starts in the directory (`check_finished`). The next recovery repeats
step 2 from the start: it also removes partly re-created groups, and draws new incarnations.
"""

from __future__ import annotations

import os
import posixpath
import time
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Mapping,
)
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Final

import attrs
import trio

from ..._errors import StorageError
from ..._paths import StrPath
from ..._tasks import first_error
from ..._types import PLACED_IDS, RANDOM_INCARNATION_MIN, GroupId, GroupKey, Index, Member, NodeId
from ...core import Configuration
from ...wire import (
    BackupHead,
    BackupPart,
    BackupWriter,
    GroupCopy,
)
from .._contract import GroupRecord, MultiRaftStorage, RecoveredGroup
from .._disk import Disk
from .._folder import Folder
from .._idle_file import is_idle
from .._node_directory import UNFINISHED
from .._set_aside import SET_ASIDE
from .._wal import DirectoryStorage
from ._copies import (
    PIECE_BYTES,
    copy_group,
    fill_group,
    read_backup,
    take_groups,
    verify,
)

COPIES: Final = "copies"
COPIES_BYTES_MAX: Final = 64 << 20
"""Groups are copied into one file until it reaches this size. So small groups share syncs, and the
extra disk space is bounded by about the size of the largest group.
"""
_SPACE_SECONDS: Final = 0.2


@asynccontextmanager
async def at_work(
    storage: DirectoryStorage, node_id: NodeId, cluster_id: str
) -> AsyncIterator[None]:
    """Open a storage and serve its writes for the duration of the block, without running any group.

    Raises:
        StorageError: as for `MultiRaftStorage.open`; or ``full``: the disk is full.
    """
    storage.finishes = True
    problem: BaseException | None = None

    async def watch_space() -> None:
        nonlocal problem
        while not storage.is_full:  # noqa: ASYNC110  # the storage has no event for this
            await trio.sleep(_SPACE_SECONDS)
        text = "no space: free some, and run the same command again to finish it"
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
    if problem is not None:
        raise first_error(problem)


def draw_incarnation(newest: int, randbelow: Callable[[int], int]) -> int:
    """Return a random incarnation above `newest`.

    It is drawn from a small fraction of the remaining range, so that a group can be re-created many
    times. The chance that two draws collide is one in millions.

    Raises:
        StorageError: ``spent``: there is no higher incarnation.
    """
    least = max(newest + 1, RANDOM_INCARNATION_MIN)
    left = (1 << 32) - least
    if left <= 0:
        text = f"no incarnation is left above {newest}: restore its data under another group id"
        raise StorageError("spent", "the group", text)
    return least + randbelow(max(1, left // 32))


# --- recovery -------------------------------------------------------------------------------------


@attrs.define(eq=False)
class Renewal:
    """A forced recovery, which makes one node the only member of groups that have lost their
    quorum.

    Args:
        storage: the node's storage, opened with `at_work`.
        randbelow: like `secrets.randbelow`.
        progress: called with the key of each re-created group.
        floor: see `fill_group`.
    """

    storage: DirectoryStorage
    disk: Disk
    node_id: NodeId
    cluster_id: str
    randbelow: Callable[[int], int]
    progress: Callable[[GroupKey], None] = lambda key: None
    floor: Index = 0
    renewed: dict[GroupId, GroupKey] = attrs.Factory(dict)
    """The new keys of the re-created groups."""

    async def finish(self) -> None:
        """Finish an interrupted recovery in this directory, if there is one."""
        folder = self._folder()
        if COPIES in await folder.names():
            await self._apply(folder)
        await clear_unfinished(self.disk, self.storage.config.base_dir)

    async def recover(
        self,
        sources: Mapping[GroupId, MultiRaftStorage],
        states: Mapping[GroupId, bytes] | None = None,
    ) -> None:
        """Replace each group with the state in its source. The sources must be open, and may
        include this node's storage.

        Args:
            states: snapshot files to use instead, each at the last entry of the source's log.

        *Cancellation:* like a crash; `finish` resumes the work.
        """
        await self.finish()
        marked = [each for each, source in sources.items() if each in (source.resume_markers or ())]
        if marked:
            await self.storage.write_resume_markers(dict.fromkeys(marked, True))
        idle = {
            each
            for each, source in sources.items()
            if each in source.recovered and is_idle(source.recovered[each], source.idle_log_ends)
        }
        waiting = sorted(sources.items(), key=lambda each: each[0], reverse=True)
        while waiting:
            folder = self._folder()
            file = await folder.create(COPIES)
            try:
                writer = BackupWriter()
                head = BackupHead(self.cluster_id, self.node_id, int(time.time() * 1000))
                # NB: buffer the copies of small groups, because a write costs as much as making
                # one.
                data = writer.begin(head)
                while waiting and file.size < COPIES_BYTES_MAX:
                    group_id, source = waiting.pop()
                    state = states.get(group_id) if states else None
                    async with aclosing(copy_group(source, group_id, writer, state)) as pieces:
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
            await clear_unfinished(self.disk, self.storage.config.base_dir)
        found = self.storage.recovered
        self.storage.note_idle_log_ends(
            {self.renewed[each]: found[each].durable.outline.last for each in sorted(idle)}
        )

    def _folder(self) -> Folder:
        return Folder(self.disk, posixpath.join(self.storage.config.base_dir, UNFINISHED))

    async def _apply(self, folder: Folder) -> None:
        file = await folder.open(COPIES)
        try:
            size = await self.disk.size(file)

            async def read(offset: int, count: int) -> bytes:
                return await folder.read(file, offset, count)

            # NB: once the groups are removed, this may be the last copy. So verify all of it first.
            async with aclosing(read_backup(read, size, file.path)) as parts:
                await verify(parts)
            async with aclosing(read_backup(read, size, file.path)) as parts:
                await take_groups(parts, self._recreate)
        finally:
            self.disk.close(file)
        await folder.remove(COPIES)

    async def _recreate(self, copy: GroupCopy, parts: AsyncIterator[BackupPart]) -> None:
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
        initial_voters = Configuration.bootstrap({self.node_id})
        record = GroupRecord(key, Member(self.node_id), initial_voters, class_name=copy.class_name)
        await fill_group(self.storage, record, copy, parts, self.floor)
        self.renewed[group_id] = key
        self.progress(key)

    async def set_aside(self, group_ids: Collection[GroupId]) -> str:
        """Move intact replicas into a new backup file, and return its path.

        *Cancellation:* like a crash. No replica is removed before the file is durable.
        """
        storage = self.storage
        path = posixpath.join(storage.config.base_dir, SET_ASIDE)
        folder, now = Folder(self.disk, path), int(time.time() * 1000)
        name = f"{now}-{self.randbelow(1 << 32):08x}"
        file, writer = await folder.create(f"{name}.backup"), BackupWriter()
        try:
            data = writer.begin(BackupHead(self.cluster_id, self.node_id, now))
            for group_id in sorted(group_ids):
                async with aclosing(copy_group(storage, group_id, writer)) as pieces:
                    async for piece in pieces:
                        data += piece
                        if len(data) >= PIECE_BYTES:
                            await file.append(data)
                            data = b""
            await file.append(data + writer.finish())
            await file.commit()
        finally:
            await file.discard()  # noqa: ASYNC102  # `discard` also works when cancelled
        for group_id in sorted(group_ids):
            if (record := storage.recovered[group_id].record) is not None:
                await storage.remove_group(record.key)
            # The next replica must not continue from a database of another history.
            files = storage.machine_directory(group_id)
            if files is not None and await trio.Path(files).exists():
                moved = posixpath.join(path, f"{name}.{group_id}")
                await trio.to_thread.run_sync(os.rename, files, moved)
        return posixpath.join(path, f"{name}.backup")

    async def forget_stores(
        self, survivors: Collection[NodeId] = (), *, has_new_directory: bool = False
    ) -> list[NodeId]:
        """Forget the store ids of lost peers that are no longer in any of this node's groups, so
        that they can rejoin with new disks. Return their node ids.

        Args:
            has_new_directory: the group directory lets no lost node bootstrap a named group. So a
                new disk cannot be mistaken for a former replica, and only numbered groups count.
        """
        needed = {self.node_id, *survivors}
        for found in self.storage.recovered.values():
            if has_new_directory and found.group_id in PLACED_IDS:
                continue
            if found.failure is not None:
                return []  # the members of a corrupt group are unknown
            if found.record is not None:
                needed.update(members_of(found).members())
        forgotten = []
        for node_id, peer in sorted(self.storage.peers.items()):
            if node_id not in needed and peer.store_id is not None:
                await self.storage.remember_peer(attrs.evolve(peer, store_id=None))
                forgotten.append(node_id)
        return forgotten


def has_copies(base_dir: StrPath) -> bool:
    """Return whether a directory has an interrupted recovery for `Renewal.finish` to complete."""
    return Path(base_dir, UNFINISHED, COPIES).exists()


def members_of(found: RecoveredGroup) -> Configuration:
    """Return the latest readable configuration of a replica."""
    history = found.durable.outline.configurations
    if history:
        return history[-1][1]
    return Configuration(()) if found.record is None else found.record.configuration


async def clear_unfinished(disk: Disk, base_dir: str) -> None:
    """Durably remove the ``unfinished`` directory and its contents."""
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
