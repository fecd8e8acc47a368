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
    AsyncIterator,
    Callable,
    Mapping,
)
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Final

import attrs
import trio

from ..._errors import StorageError
from ..._paths import StrPath
from ..._types import DRAWN_INCARNATION_MIN, GroupId, GroupKey, Member, NodeId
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
from .._node_directory import UNFINISHED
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
"""Groups are copied together until their copies have this size. So small groups share syncs, and
only the largest group needs its own size once more on the disk.
"""
_SPACE_SECONDS: Final = 0.2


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
        await clear_unfinished(self.disk, self.storage.config.base_dir)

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
            await clear_unfinished(self.disk, self.storage.config.base_dir)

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


def has_copies(base_dir: StrPath) -> bool:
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


async def clear_unfinished(disk: Disk, base_dir: str) -> None:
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
