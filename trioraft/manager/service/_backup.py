"""Streams a group's state to a backup client.

Any replica can serve a backup. It first waits until it has applied everything acknowledged before
the call, on any node. It then takes a snapshot, unless the latest one is current, and sends the
file.

After a broken connection, the client can resume from an offset if the node still has that snapshot.

For a consistent cut across groups, the client also holds their deliveries, reads what they have
accepted, and pins their snapshots. `cli._backup._cut` describes that protocol.
"""

from __future__ import annotations

from functools import partial
from hashlib import blake2b
from typing import Any, Final

from ..._errors import ConfigError, StorageError, check_flag, repr_of
from ..._types import NOTHING, EntryId, GroupId, GroupKey
from ...group import RaftGroup, driver_of
from ...replicated import Replicated
from ...replicated.exchange import Channel, Exchange
from ...storage import SnapshotReader
from ...transport import SendPiece
from ...wire import encode_value
from .._parts import NodeParts
from ..admin._pending import has_exchange
from ..courier import Replica

PIECE_BYTES: Final = 256 << 10

_TRIES: Final = 3
"""Attempts to open a snapshot, which a newer one may replace at any moment."""

_HOLD_SECONDS_MAX: Final = 60


async def send_backup(
    parts: NodeParts,
    send: SendPiece,
    group_id: GroupId,
    stale: bool = False,
    snapshot: list[int] | None = None,
    offset: int = 0,
    backup: int | None = None,
) -> None:
    """Send a header, followed by a snapshot of the group's latest state in chunks.

    The header is a dict of ``cluster``, ``node``, ``time`` (Unix time in milliseconds),
    ``incarnation``, ``class`` (for a named group), ``snapshot`` (index and term of its last entry),
    ``size`` (of the file, in bytes), ``offset`` (of the first chunk) and ``has_exchange``.

    Args:
        stale: send whatever this replica has applied, without contacting the leader.
        snapshot: the index and term of the snapshot to resume.
        offset: the number of bytes of it that the client already has.
        backup: the id with which that snapshot was pinned. No other snapshot is sent then.

    Raises:
        GroupNotFoundError: the group is not on this node.
        NotLeaderError: no leader confirmed the read index. Nothing was sent.
        SnapshotError: the state machine does not support snapshots.
        StorageError: the snapshot cannot be read, or the pinned one is ``missing``.
    """
    check_flag("stale", stale)
    group = parts.replicas.get(group_id)
    at = NOTHING if snapshot is None else _entry(snapshot)
    reader: SnapshotReader | None
    if backup is not None:
        reader, offset = await _open_pinned(parts, group, at, backup), 0
    elif (reader := await _open_resumed(group, at, offset)) is None:
        # After a restart, replaying a large state can take longer than a read's timeout.
        await group.wait_applied(group.status().commit_index)
        if not stale:
            await driver_of(group).requests.wait_barrier()
        at, reader = await _take(group)
        offset = 0
    try:
        head = {
            "cluster": parts.identity.cluster_id,
            "node": parts.node_id,
            # NB: this can become the token floor of a restore, so one fast clock must not set it.
            "time": parts.clock.cluster_time(parts.node_id),
            "incarnation": group.key.incarnation,
            "class": parts.hosting.class_of(group_id),
            "snapshot": [at.index, at.term],
            "size": reader.size,
            "offset": offset,
            "has_exchange": has_exchange(group.machine),
        }
        await send(encode_value(head))
        for start in range(offset, reader.size, PIECE_BYTES):
            await send(await reader.read(start, min(PIECE_BYTES, reader.size - start)))
    finally:
        reader.close()


async def read_exchange(parts: NodeParts, group_id: GroupId) -> dict[str, Any]:
    """Return a digest of all that a group has ``accepted``, and its ``peers``: the groups from
    which it has accepted a message, or which have confirmed one. The read is linearizable.
    """
    group = parts.replicas.get(group_id)
    await group.wait_applied(group.status().commit_index)  # as in `send_backup`
    await driver_of(group).requests.wait_barrier()
    if not isinstance(group.machine, Replicated):
        return {"accepted": b"", "peers": []}  # it has the id of a deleted peer
    return await Replica(driver_of(group)).inspect(partial(_summarize, group.key))


def _summarize(key: GroupKey, exchange: Exchange) -> dict[str, Any]:
    channels, digest = exchange.channels, blake2b(str(key).encode(), digest_size=16)
    targets = (Channel(*each).target_id for _, each in channels.outgoing.items_from())
    peers = {each for each in targets if each is not None}
    for channel, position in channels.incoming.items_from():
        digest.update(encode_value([channel, *position]))
        peers.add(int(channel.partition(" ")[0]))
    return {"accepted": digest.digest(), "peers": sorted(peers)}


async def hold_deliveries(
    parts: NodeParts, group_id: GroupId, backup: int, seconds: float
) -> dict[str, Any]:
    """Let a group accept no message for `seconds`, or end that hold with 0. Return the result of
    `read_exchange` within the hold. A group without an exchange gets no entry.
    """
    _check_id(backup)
    if type(seconds) not in (int, float) or not 0 <= seconds <= _HOLD_SECONDS_MAX:
        raise ConfigError(f"a hold lasts 0 to {_HOLD_SECONDS_MAX} seconds, not {repr_of(seconds)}")
    group = parts.replicas.get(group_id)
    summary = await read_exchange(parts, group_id)
    if not has_exchange(group.machine):
        return summary
    await Replica(driver_of(group)).propose("hold", id=backup, seconds=seconds)
    return await read_exchange(parts, group_id) if seconds else summary


async def pin_snapshot(parts: NodeParts, group_id: GroupId, backup: int) -> list[int]:
    """Take a snapshot of a group's latest state, and pin it. Return its index and term."""
    _check_id(backup)
    group = parts.replicas.get(group_id)
    await driver_of(group).requests.wait_barrier()
    at, reader = await _take(group)
    if parts.hosting.is_stopping:
        reader.close()
    else:
        parts.pins.add(parts.nursery, backup, group.key, at, reader)
    return [at.index, at.term]


def keep_pins(parts: NodeParts, backup: int, keep: bool) -> None:
    """Renew all pins of a backup on this node, or drop them."""
    _check_id(backup)
    check_flag("keep", keep)
    pins = parts.pins
    (pins.renew if keep else pins.drop)(backup)


def _check_id(backup: Any) -> None:
    if type(backup) is not int or not 0 <= backup < 1 << 63:
        raise ConfigError(f"a backup's id must be an integer of 63 bits, not {repr_of(backup)}")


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


async def _open_pinned(
    parts: NodeParts, group: RaftGroup, at: EntryId, backup: int
) -> SnapshotReader:
    _check_id(backup)
    reader = parts.pins.take(backup, group.key, at) or await _open(group, at)
    if reader is None:
        text = "its snapshot was replaced before the backup could copy it: raise `ulimit -n`"
        raise StorageError("missing", f"group {group.id}", text)
    return reader


async def _open_resumed(group: RaftGroup, at: EntryId, offset: int) -> SnapshotReader | None:
    reader = None if at == NOTHING else await _open(group, at)
    if reader is not None and (type(offset) is not int or not 0 <= offset <= reader.size):
        reader.close()
        return None
    return reader


async def _open(group: RaftGroup, at: EntryId) -> SnapshotReader | None:
    """Open a snapshot; None if it is gone."""
    try:
        return await driver_of(group).open_snapshot(at)
    except StorageError as error:
        if error.kind != "missing":
            raise
        return None
