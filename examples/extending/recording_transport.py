"""A transport that wraps another one and records the most recent messages, for debugging.

It passes `trioraft.testing.TransportSuite` (see ``tests/examples/test_recording_transport.py``)
because the inner transport fulfills the contract.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

import trio

from trioraft.transport import (
    Credentials,
    Identity,
    MultiplexedTransport,
    Receiver,
    SendPiece,
    TransportStatistics,
)
from trioraft.wire import Envelope, Pulse


class Sent(NamedTuple):
    """One recorded message."""

    time: float
    peer: int
    group: int
    kind: str


class RecordingTransport(MultiplexedTransport):
    def __init__(self, inner: MultiplexedTransport, keep: int = 1000) -> None:
        self._inner = inner
        self.sent: deque[Sent] = deque(maxlen=keep)  # bounded, as a node runs for years

    def _record(self, peer: int, envelopes: Sequence[Envelope]) -> None:
        now = trio.current_time()
        self.sent.extend(
            Sent(now, peer, each.group.group_id, type(each.message).__name__) for each in envelopes
        )

    # The first three methods must not block or raise. The last one provides an async function that
    # sends a snapshot piece by piece.

    def send_append_entries(self, peer: int, envelopes: Sequence[Envelope]) -> None:
        self._record(peer, envelopes)
        self._inner.send_append_entries(peer, envelopes)

    def send_vote(self, peer: int, envelopes: Sequence[Envelope]) -> None:
        self._record(peer, envelopes)
        self._inner.send_vote(peer, envelopes)

    def send_heartbeat_batch(self, peer: int, pulse: Pulse) -> None:
        self._inner.send_heartbeat_batch(peer, pulse)

    def send_install_snapshot(self, peer: int) -> AbstractAsyncContextManager[SendPiece]:
        return self._inner.send_install_snapshot(peer)

    # Everything else is delegated to the inner transport.

    async def serve(
        self,
        identity: Identity,
        receiver: Receiver,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        await self._inner.serve(identity, receiver, task_status=task_status)

    def set_address(self, peer: int, *addresses: str) -> None:
        self._inner.set_address(peer, *addresses)

    def remove_peer(self, peer: int) -> None:
        self._inner.remove_peer(peer)

    def retry_now(self, peer: int) -> None:
        self._inner.retry_now(peer)

    def has_room(self, peer: int) -> bool:
        return self._inner.has_room(peer)

    def statistics(self) -> TransportStatistics:
        return self._inner.statistics()

    @property
    def payload_bytes_max(self) -> int:
        return self._inner.payload_bytes_max

    # These are optional, but a wrapper without them takes away what the inner transport can do.

    def use_tls(self, credentials: Credentials | None) -> None:
        self._inner.use_tls(credentials)

    async def open_client_stream(self, peer: int, address: str) -> trio.abc.Stream:
        return await self._inner.open_client_stream(peer, address)
