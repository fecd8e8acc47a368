"""Delivers the responses to one peer's forwarded requests, although the transport may drop them.

Responses travel on this node's connections to the peer, so only this node learns of their loss. The
peer ignores duplicates, which makes it safe to send a response again.

- A response that finds the append connection down or full is *due* until that connection takes it.
- Nothing acknowledges a response, so the latest ones are kept. A reported loss makes them due.
- Due responses are sent when a connection opens and with each of the peer's node heartbeats, a
  limited number at a time, so that they do not crowd out entries.
"""

from __future__ import annotations

from collections import deque
from typing import Final, TypeAlias

import trio

from .._types import GroupKey, NodeId
from ..observe import Counters
from ..transport import MultiplexedTransport
from ..wire import Envelope, ForwardReply, RequestKind
from ._dispatcher import LANES
from ._forwards import oversized_reply, unknown_reply

SENT_MAX: Final = 4096
"""How many sent responses are kept."""

DUE_MAX: Final = 65536
"""How many responses may be due: the default of the peer's `forwards_max`."""

BYTES_MAX: Final = 16 << 20
"""The total size of the results that are kept. If due ones fill it, the loss is reported."""

SENDS_MAX: Final = 4
"""How often the append connection gets one response. Resending can itself overflow the queue."""

FLUSH_MAX: Final = 1024
"""How many due responses are sent at a time."""

_Kept: TypeAlias = tuple[GroupKey, ForwardReply, float, int]
"""A response with its group, when its request arrived, and how often it was sent."""


def reaches(transport: MultiplexedTransport, peer: NodeId) -> bool:
    """Return whether the append connection to `peer` is open, even if its queue is full."""
    if transport.has_room(peer):
        return True
    statistics = transport.statistics().peers.get(peer)
    return statistics is not None and statistics.connected_lanes >= LANES


class Responses:
    """The responses to one incarnation of a peer."""

    def __init__(
        self, transport: MultiplexedTransport, peer: NodeId, timeout: float, counters: Counters
    ) -> None:
        """
        Args:
            timeout: how many seconds after its request a response is still awaited.
        """
        self._transport, self._peer, self._timeout = transport, peer, timeout
        self._counters = counters
        self._sent: deque[_Kept] = deque()
        self._due: deque[_Kept] = deque()
        self._bytes = 0
        self._is_closed = False

    def send(self, key: GroupKey, begun: float, kind: RequestKind, reply: ForwardReply) -> None:
        """Send the response to a request that arrived at `begun`."""
        if self._is_closed:
            return
        self._counters.messages_out += 1
        transport, peer, size = self._transport, self._peer, len(reply.body)
        if size > transport.payload_bytes_max:
            reply = oversized_reply(reply, kind, transport.payload_bytes_max)
            size = len(reply.body)
        envelopes = (Envelope(key, reply),)
        # Older results make way, because the newest are the most likely to be lost.
        while self._sent and self._bytes + size > BYTES_MAX >= size:
            self._forget(self._sent.popleft())
        if self._bytes + size > BYTES_MAX:
            reply = unknown_reply(reply, "the response was lost")
            size = len(reply.body)
        self._bytes += size
        if transport.has_room(peer):
            transport.send_append_entries(peer, envelopes)
            self._sent.append((key, reply, begun, 1))
        else:
            # This copy may be dropped without a report, but it usually arrives sooner.
            is_open = reaches(transport, peer)
            (transport.send_append_entries if is_open else transport.send_vote)(peer, envelopes)
            self._due.append((key, reply, begun, 0))
        self._trim()

    def lost(self) -> None:
        """Make the sent responses due, because some of them may have been lost."""
        while self._sent:
            *_, sends = kept = self._sent.pop()  # the newest is the most likely to be lost
            if sends < SENDS_MAX:
                self._due.append(kept)
            else:
                self._forget(kept)
        self._trim()

    def flush(self) -> None:
        """Send due responses while the append connection has capacity, and drop expired ones."""
        transport, peer = self._transport, self._peer
        limit = trio.current_time() - self._timeout
        for queue in (self._sent, self._due):
            while queue and queue[0][2] < limit:
                self._forget(queue.popleft())
        for _ in range(min(len(self._due), FLUSH_MAX)):
            if not transport.has_room(peer):
                break
            key, reply, begun, sends = self._due.popleft()
            transport.send_append_entries(peer, (Envelope(key, reply),))
            self._sent.append((key, reply, begun, sends + 1))
        self._trim()

    def close(self) -> None:
        """Send nothing more, because the peer's process or store was replaced."""
        self._is_closed = True
        self._sent.clear()
        self._due.clear()

    def _trim(self) -> None:
        while len(self._sent) > SENT_MAX:
            self._forget(self._sent.popleft())
        while len(self._due) > DUE_MAX:
            self._forget(self._due.pop())

    def _forget(self, kept: _Kept) -> None:
        _, reply, _, _ = kept
        self._bytes -= len(reply.body)
