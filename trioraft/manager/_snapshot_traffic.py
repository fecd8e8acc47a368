"""Node-wide limits on the concurrency and bandwidth of snapshot transfers."""

from __future__ import annotations

from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
)
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import attrs
import trio

from .._errors import ConfigError
from .._types import GroupId, NodeId
from ..observe import Counters
from ..transport import MultiplexedTransport
from ..wire import (
    SnapshotPiece,
    encode_piece,
)
from ._config import MultiRaftConfig

_REPLY_TIMEOUT: Final = 3.0
"""Time to wait for a response, in election timeouts."""

_SILENCE_MAX: Final = 5.0
"""The longest gap between two pieces, in seconds. Must be less than the peers' `read_timeout`."""
_BUSY_PAUSE: Final = 0.1
"""Delay before offering another snapshot to a busy peer, in election timeouts."""
_PIECE_BYTES_MIN: Final = 4096
"""A low bandwidth does not make pieces smaller than this."""
_BURST_SECONDS: Final = 0.1
"""Unused bandwidth accumulates for at most this long."""


_MOVES_MAX: Final = 256
_MOVE_SECONDS: Final = 5.0
"""A transfer without progress for this long is no longer reported."""


@attrs.frozen
class SnapshotMove:
    """The progress of a snapshot transfer to or from a peer."""

    group_id: GroupId
    peer: NodeId
    is_sent: bool
    """True if this node is the sender."""
    done: int
    """Bytes transferred."""
    size: int
    seen: float


class NodeSnapshotTraffic:
    """The snapshot transfer limits that a node's groups share. Implements `SnapshotTraffic`.

    Slots are granted in FIFO order, and a transfer that waits for a busy peer does not block
    transfers to other peers. Bandwidth is granted piece by piece, also FIFO, so all transfers
    advance at the same rate.

    Each offer costs a connection, and thousands of groups may have a snapshot for one peer. So when
    a peer is busy, they all back off together.
    """

    def __init__(
        self, config: MultiRaftConfig, transport: MultiplexedTransport, counters: Counters
    ) -> None:
        """
        Raises:
            ConfigError: `snapshot_piece_bytes` exceeds the transport's payload limit.
        """
        wanted, room = config.snapshot_piece_bytes, transport.payload_bytes_max
        if wanted > room:
            raise ConfigError(
                f"snapshot_piece_bytes must be at most the {room} that the transport carries, not"
                f" {wanted}"
            )
        self._transport, self._counters = transport, counters
        self._bandwidth: Final = config.snapshot_bandwidth
        self._per_peer_max: Final = config.snapshot_streams_per_peer_max
        self._streams_max: Final = config.snapshot_streams_max
        # NB: low bandwidth shrinks the pieces, so that each transfer advances at least once per
        # election timeout. The receiver evicts transfers that appear stalled.
        interval = min(config.election_timeout, _SILENCE_MAX)
        share = int(config.snapshot_bandwidth * interval) // config.snapshot_streams_max
        self.piece_bytes: Final = min(wanted, max(_PIECE_BYTES_MIN, share))
        self.reply_timeout: Final = _REPLY_TIMEOUT * config.election_timeout
        self._outgoing = trio.CapacityLimiter(config.snapshot_streams_max)
        self._outgoing_to: dict[NodeId, trio.CapacityLimiter] = {}
        self._busy_pause: Final = _BUSY_PAUSE * config.election_timeout
        self._busy_until: dict[NodeId, float] = {}
        self._incoming = 0
        self._moves: dict[tuple[GroupId, NodeId, bool], SnapshotMove] = {}
        self._next_send = -1.0
        """When the bandwidth granted so far will have been used up."""

    @asynccontextmanager
    async def outgoing(self, peer: NodeId) -> AsyncIterator[None]:
        places = self._outgoing_to.get(peer)
        if places is None:
            places = self._outgoing_to[peer] = trio.CapacityLimiter(self._per_peer_max)
        async with places:
            await trio.sleep_until(self._busy_until.get(peer, 0.0))
            async with self._outgoing:
                yield

    def peer_is_busy(self, peer: NodeId) -> None:
        self._busy_until[peer] = trio.current_time() + self._busy_pause

    def note_piece(self, piece: SnapshotPiece, peer: NodeId, *, is_sent: bool) -> None:
        """Record the progress of a transfer."""
        key, done = (piece.group.group_id, peer, is_sent), piece.offset + len(piece.data)
        if len(self._moves) >= _MOVES_MAX and key not in self._moves:
            self._moves = {(each.group_id, each.peer, each.is_sent): each for each in self.moves()}
        if done < piece.size and len(self._moves) < _MOVES_MAX:
            self._moves[key] = SnapshotMove(*key, done, piece.size, trio.current_time())
        else:
            self._moves.pop(key, None)

    def moves(self) -> list[SnapshotMove]:
        """Return the transfers in progress."""
        limit = trio.current_time() - _MOVE_SECONDS
        return [move for move in self._moves.values() if move.seen >= limit]

    @contextmanager
    def incoming(self) -> Iterator[bool]:
        if self._incoming >= self._streams_max:
            yield False
            return
        self._incoming += 1
        try:
            yield True
        finally:
            self._incoming -= 1

    @asynccontextmanager
    async def connect(
        self, peer: NodeId
    ) -> AsyncIterator[Callable[[SnapshotPiece], Awaitable[None]]]:
        async with self._transport.send_install_snapshot(peer) as send_piece:

            async def send(piece: SnapshotPiece) -> None:
                body = encode_piece(piece)
                start = max(self._next_send, trio.current_time() - _BURST_SECONDS)
                self._next_send = start + len(body) / self._bandwidth
                await trio.sleep_until(start)
                await send_piece(body)
                self._counters.snapshot_bytes_out += len(piece.data)
                self.note_piece(piece, peer, is_sent=True)

            yield send
