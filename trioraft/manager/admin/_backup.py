"""Sends the state of a group to a program that makes a backup.

Any node that has the group can serve it. The state shows everything that was acknowledged before
the call, on any node: the replica first waits until it has applied that much. Then it takes a
snapshot, unless the newest one holds as much, and sends its file.

A caller whose connection broke names the snapshot that it had begun to read, and goes on there if
the node still has it.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from ..._errors import ConfigError, StorageError, check_flag
from ..._types import NOTHING, EntryId, GroupId
from ...group import RaftGroup, driver_of
from ...storage import SnapshotReader
from ...transport import SendPiece
from ...wire import encode_value
from .._parts import parts_of

if TYPE_CHECKING:
    from .._manager import MultiRaftManager

PIECE_BYTES: Final = 256 << 10

_TRIES: Final = 3
"""A newer snapshot may take the place of one that is about to be read."""


async def send_backup(
    manager: MultiRaftManager,
    send: SendPiece,
    group_id: GroupId,
    stale: bool = False,
    snapshot: list[int] | None = None,
    offset: int = 0,
) -> None:
    """Send the newest state of a group. The first piece says what follows: a dict of ``cluster``,
    ``node``, ``time`` (in milliseconds since 1970), ``incarnation``, ``class`` (of the machine, if
    the cluster has placed the group), ``snapshot`` (index and term of its last entry), ``size``
    (bytes of the file) and ``offset`` (where the pieces begin).

    Args:
        stale: send what this replica has applied, however old that is. No other node is asked.
        snapshot: index and term of the snapshot that the caller has begun to read.
        offset: how many bytes of it the caller has.

    Raises:
        GroupNotFoundError: the group is not on this node.
        NotLeaderError: no leader can say how far the state has to be. Nothing was sent.
        SnapshotError: the machine takes no snapshots.
        StorageError: the snapshot cannot be read.
    """
    check_flag("stale", stale)
    group = manager.get_group(group_id)
    at = NOTHING if snapshot is None else _entry(snapshot)
    reader = None if at == NOTHING else await _open(group, at)
    if reader is None or type(offset) is not int or not 0 <= offset <= reader.size:
        # After a start, a large machine needs longer than a read may wait.
        await group.wait_applied(group.status().commit_index)
        if not stale:
            await group.read_barrier()
        at, reader = await _take(group)
        offset = 0
    try:
        head = {
            "cluster": manager.identity.cluster_id,
            "node": manager.node_id,
            "time": int(time.time() * 1000),
            "incarnation": group.key.incarnation,
            "class": parts_of(manager).hosting.class_of(group_id),
            "snapshot": [at.index, at.term],
            "size": reader.size,
            "offset": offset,
        }
        await send(encode_value(head))
        for start in range(offset, reader.size, PIECE_BYTES):
            await send(await reader.read(start, min(PIECE_BYTES, reader.size - start)))
    finally:
        reader.close()


def _entry(snapshot: list[int]) -> EntryId:
    if type(snapshot) is not list or [type(each) for each in snapshot] != [int, int]:
        raise ConfigError("a snapshot is named by the index and the term of its last entry")
    return EntryId(snapshot[1], snapshot[0])


async def _take(group: RaftGroup) -> tuple[EntryId, SnapshotReader]:
    for _ in range(_TRIES):
        at = await group.snapshot()
        reader = await _open(group, at)
        if reader is not None:
            return at, reader
    text = "newer snapshots take the place of each one before it is read: try again"
    raise StorageError("missing", f"group {group.id}", text)


async def _open(group: RaftGroup, at: EntryId) -> SnapshotReader | None:
    """Open a snapshot; None if it is gone."""
    try:
        return await driver_of(group).open_snapshot(at)
    except StorageError as error:
        if error.kind != "missing":
            raise
        return None
