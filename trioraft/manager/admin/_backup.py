"""Streams a group's state to a backup client.

Any replica can serve a backup. It first waits until it has applied everything acknowledged before
the call, on any node. It then takes a snapshot, unless the latest one is current, and sends the
file.

After a broken connection, the client can resume from an offset if the node still has that snapshot.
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
"""Attempts to open a snapshot, which a newer one may replace at any moment."""


async def send_backup(
    manager: MultiRaftManager,
    send: SendPiece,
    group_id: GroupId,
    stale: bool = False,
    snapshot: list[int] | None = None,
    offset: int = 0,
) -> None:
    """Send a header, followed by a snapshot of the group's latest state in chunks.

    The header is a dict of ``cluster``, ``node``, ``time`` (Unix time in milliseconds),
    ``incarnation``, ``class`` (for a named group), ``snapshot`` (index and term of its last entry),
    ``size`` (of the file, in bytes) and ``offset`` (of the first chunk).

    Args:
        stale: send whatever this replica has applied, without contacting the leader.
        snapshot: the index and term of the snapshot to resume.
        offset: the number of bytes of it that the client already has.

    Raises:
        GroupNotFoundError: the group is not on this node.
        NotLeaderError: no leader confirmed the read index. Nothing was sent.
        SnapshotError: the state machine does not support snapshots.
        StorageError: the snapshot cannot be read.
    """
    check_flag("stale", stale)
    group = manager.get_group(group_id)
    at = NOTHING if snapshot is None else _entry(snapshot)
    reader = None if at == NOTHING else await _open(group, at)
    if reader is None or type(offset) is not int or not 0 <= offset <= reader.size:
        # After a restart, replaying a large state can take longer than a read's timeout.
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
        raise ConfigError("`snapshot` must be the index and the term of the snapshot's last entry")
    return EntryId(snapshot[1], snapshot[0])


async def _take(group: RaftGroup) -> tuple[EntryId, SnapshotReader]:
    for _ in range(_TRIES):
        at = await group.snapshot()
        reader = await _open(group, at)
        if reader is not None:
            return at, reader
    text = "each snapshot was replaced by a newer one before it could be read: try again"
    raise StorageError("missing", f"group {group.id}", text)


async def _open(group: RaftGroup, at: EntryId) -> SnapshotReader | None:
    """Open a snapshot; None if it is gone."""
    try:
        return await driver_of(group).open_snapshot(at)
    except StorageError as error:
        if error.kind != "missing":
            raise
        return None
