"""The limits on the snapshots that a node sends and receives: how many at once, and how fast."""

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
"""Time to wait for an answer, in election timeouts."""

_SILENCE_MAX: Final = 5.0
"""Seconds between two pieces of a stream, however long election timeouts are. It must be below the
`read_timeout` of the peers, which close a silent connection.
"""
_BUSY_PAUSE: Final = 0.1
"""Time without an offer to a peer that had no room, in election timeouts."""
_PIECE_BYTES_MIN: Final = 4096
"""A low bandwidth does not make pieces smaller than this."""
_BURST_SECONDS: Final = 0.1
"""Bandwidth that is not used may be used later, but only that of the last 0.1 seconds."""


_MOVES_MAX: Final = 256
_MOVE_SECONDS: Final = 5.0
"""A snapshot of which no piece came for so long is not on its way now."""


@attrs.frozen
class SnapshotMove:
    """A snapshot on its way between this node and another one."""

    group_id: GroupId
    peer: NodeId
    is_sent: bool
    """This node sends it; otherwise it receives it."""
    done: int
    """Bytes that have moved."""
    size: int
    seen: float


class NodeSnapshotTraffic:
    """The limits that all groups of a node share when they send and receive snapshots. Implements
    `SnapshotTraffic`.

    Streams get their places in the order in which they ask. A stream that waits for a busy peer
    does not hold up streams to other peers. Bandwidth is given out piece by piece, also in the
    order of asking, so all streams move at the same pace.

    Each offer costs a connection, and thousands of groups may have a snapshot for one peer. So they
    share the pause after the peer had no room, instead of asking it one by one.
    """

    def __init__(
        self, config: MultiRaftConfig, transport: MultiplexedTransport, counters: Counters
    ) -> None:
        """
        Raises:
            ConfigError: a piece would not fit into what the transport carries.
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
        # NB: at a low bandwidth the pieces are smaller, so that each stream moves at least once in
        # an election timeout. The receiver takes its place away from a stream that seems to stand
        # still.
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
        """When the bandwidth that has been given out so far will have been used."""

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
        """Note how far a snapshot has come on its way."""
        key, done = (piece.group.group_id, peer, is_sent), piece.offset + len(piece.data)
        if len(self._moves) >= _MOVES_MAX and key not in self._moves:
            self._moves = {(each.group_id, each.peer, each.is_sent): each for each in self.moves()}
        if done < piece.size and len(self._moves) < _MOVES_MAX:
            self._moves[key] = SnapshotMove(*key, done, piece.size, trio.current_time())
        else:
            self._moves.pop(key, None)

    def moves(self) -> list[SnapshotMove]:
        """Return the snapshots that are on their way now."""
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
