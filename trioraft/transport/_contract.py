"""The contract between a node and its transport.

A transport has four verbs, because there are four classes of delivery:

=====================  ========================  ========================  =========================
verb                   carries                   lane                      when there is no room
=====================  ========================  ========================  =========================
send_append_entries    entries, forwards and     append                    drops the newest, reports
                       replies to forwards                                 `unreachable`
send_vote              votes, replies,           control                   drops the oldest, reports
                       heartbeats                                          `unreachable`
send_heartbeat_batch   the pulse                 control                   the newest pulse replaces
                                                                           an unsent one
send_install_snapshot  one snapshot stream       a connection of its own   waits
=====================  ========================  ========================  =========================

While a lane is not open, only the newest pulse is kept for it. Votes and entries are dropped: they
would be stale by the time the lane opens.

The file has, in this order: who a node is (`Identity`), what a transport calls (`Receiver`,
`SnapshotReceiver`, and `Service` for callers that are no nodes), the transport itself with its
statistics (`MultiplexedTransport`), the listening side (`Acceptor`), and the counters of both
sides.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, TypeAlias, runtime_checkable

import attrs
import trio

from .._errors import ConfigError
from .._types import NodeId
from ..wire import Ask, Envelope, Pulse, Settings
from ._config import parse_address
from ._deprecated import adapt_subclass
from ._tls import Credentials


@attrs.frozen
class Identity:
    """Who a node is, as it introduces itself to its peers."""

    cluster_id: str
    node_id: NodeId
    store_id: str
    incarnation: int
    settings: Settings = attrs.field(factory=Settings)


class Receiver(Protocol):
    """What a transport calls when something has happened or arrived. All methods are synchronous
    and quick, and never raise.

    They are called from the transport's tasks, and never from inside a synchronous verb: a node
    that is sending is not entered again. `check_peer` may also be called in the task that waits in
    `send_install_snapshot`.
    """

    def check_peer(self, peer: Identity) -> str | None:
        """Decide about a peer that introduced itself, on either side of a connection. Return None
        to accept the peer, or the reason for a refusal (``wrong-store: ...``).

        The transport has checked the cluster id and the node id. The receiver judges the store id
        and the incarnation. The word before the colon is the kind of the refusal: short, stable,
        and shown in the logs of both sides. The refused node gets the whole reason, so the reason
        must not name what would let a stranger pass: a store id, or an incarnation.
        """

    def messages(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Take all messages of one frame."""

    def pulse(self, peer: NodeId, pulse: Pulse) -> None:
        """Take the peer's pulse. Earlier pulses may be missing: a newer pulse replaces an unsent
        one.
        """

    def unreachable(self, peer: NodeId) -> None:
        """Messages to this peer may have been lost since the last call: a connection broke, or a
        queue overflowed.

        Called once per incident. An incident ends when the lane is open again, or when the queue
        has drained to half its limits.
        """

    def connected(self, peer: NodeId) -> None:
        """A lane to this peer has been opened, or the peer has opened a lane to this node."""

    def is_needed(self, peer: NodeId) -> bool:
        """Whether a group of this node has the peer as a member. A peer that is gone and not needed
        should be dialled seldom.
        """


@runtime_checkable
class SnapshotReceiver(Protocol):
    """The method that a receiver also has if it takes snapshots. A node without it refuses
    connections for snapshots.
    """

    async def snapshot(self, peer: NodeId, data: bytes) -> None:
        """Take one piece of a snapshot stream. The next piece on that connection is read after this
        method returns: that is the back-pressure.
        """


@runtime_checkable
class LoadReporter(Protocol):
    """Optional extension of `Receiver`, which lets a listener favour latency at low load."""

    def is_nearly_idle(self) -> bool:
        """Return whether the node has handled only small batches recently."""


@attrs.frozen
class Caller:
    """A program that is no node, and calls one."""

    remote: str
    """Where its connection came from."""
    name: str | None = None
    """The name in its certificate. None: the caller may do everything. Either the node uses no TLS,
    or the certificate is that of a node.
    """


class Reply(Protocol):
    """Takes the answer to an `Ask`, once. Its methods return at once and raise nothing."""

    begun: float
    """When the request came, on Trio's clock."""

    def succeed(self, result: Any) -> None: ...

    def fail(self, error: Exception) -> None: ...


class Service(Protocol):
    """What a node does for callers that are no nodes."""

    def ask(self, caller: Caller, request: Ask, reply: Reply) -> None:
        """Pass a request on to its group. Returns at once; `reply` gets the answer, also if that is
        a refusal.
        """

    async def call(
        self, caller: Caller, method: str, arguments: Sequence[Any], send: SendPiece | None
    ) -> Any:
        """Carry out a request and return its result, a value that CBOR can carry. Cancelled when
        the caller does not want the answer, or is gone.

        Args:
            send: sends a part of a stream, when the caller has room for it. For one task at a time.
                None: the caller asked for a result, and not for a stream.

        Raises:
            RaftError: the caller gets it, as the same class.
        """


SendPiece: TypeAlias = Callable[[bytes], Awaitable[None]]
"""Sends one piece of a snapshot stream. Returns when the connection has taken the piece.

A piece that fails or is cancelled may have been cut. Then the stream has ended: each later piece
raises `TransportError`.
"""


@attrs.frozen(kw_only=True)
class PeerStatistics:
    """What has been sent to one peer since the transport was made."""

    connected_lanes: int = 0
    """How many of the two lanes are open."""
    encrypted_lanes: int = 0
    """How many of these speak TLS."""
    queued_messages: int = 0
    queued_bytes: int = 0
    """Estimated size of the messages in the queues of both lanes. A frame that is being written
    does not count.
    """
    dropped_messages: int = 0
    """Messages that a verb accepted and that were never written: no room, no connection, too large,
    or not encodable.
    """
    replaced_pulses: int = 0
    """Unsent pulses that a newer one replaced."""
    messages_sent: int = 0
    frames_sent: int = 0
    bytes_sent: int = 0
    frames_received: int = 0
    """Frames that came back on connections that this node dialled: answers to pings. The listener
    counts the frames that peers send on their own connections.
    """
    bytes_received: int = 0
    attempts: int = 0
    """How often an address was dialled."""
    connects: int = 0
    """How often a lane was opened, including the handshake."""
    last_refusal: str | None = None
    """Why the last attempt or connection ended: a short kind, a colon, a text. None: none has ended
    yet.
    """


@attrs.frozen(kw_only=True)
class TransportStatistics:
    """What a transport has done since it was made."""

    peers: Mapping[NodeId, PeerStatistics]
    dropped_unknown: int = 0
    """Messages and pulses for nodes whose address this transport does not know."""


class MultiplexedTransport(ABC):
    """Moves messages between nodes, for all groups. The first three verbs never block, and never
    raise because a peer is away.
    """

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        adapt_subclass(cls)

    def use_tls(self, credentials: Credentials | None) -> None:
        """Encrypt from now on, and show these certificates; None: do not. `open_manager` calls this
        first of all. A transport that cannot encrypt need not have this method.

        Raises:
            ConfigError: this transport does not encrypt.
        """
        if credentials is not None:
            raise ConfigError(
                f"{type(self).__name__} does not encrypt by `tls`: leave it out, and let the"
                " transport protect its connections itself"
            )

    def serve_clients(self, service: Service) -> None:  # noqa: B027  # most need not do anything
        """Take callers that are no nodes, too, and have this answer them. `open_manager` calls this
        before `serve`. A transport without a listener of its own need not do anything.
        """

    @abstractmethod
    async def serve(
        self,
        identity: Identity,
        receiver: Receiver,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the senders until cancelled; `started()` once the verbs may be used."""

    def check_address(self, address: str) -> str:
        """Return an address in its normal form: the form in which addresses are compared and told
        to other nodes.

        Raises:
            ConfigError: as `set_address`.
        """
        return str(parse_address(address))

    @abstractmethod
    def set_address(self, peer: NodeId, address: str = "", *addresses: str) -> None:
        """Add a peer, or move it: connections to another address than the first one are closed, and
        the first one is dialled. Does nothing if the peer has these addresses already.

        Args:
            address: the first one. It is required.
            addresses: further ones. After each failed attempt the next one is dialled, in turn.

        Raises:
            ConfigError: an address has no form that this transport knows, or this transport may not
                dial it.
        """

    @abstractmethod
    def remove_peer(self, peer: NodeId) -> None:
        """Close the connections to a peer and forget it. Does nothing if the peer is unknown."""

    @abstractmethod
    def retry_now(self, peer: NodeId) -> None:
        """Dial a peer now if one of its lanes waits for the next attempt. The node calls this when
        a connection with the peer has been opened, in either direction. Does nothing if the peer
        is unknown or connected.
        """

    @abstractmethod
    def send_append_entries(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Queue entries, forwards and replies to forwards, in this order. Messages without room are
        dropped and reported as `unreachable`.
        """

    @abstractmethod
    def send_vote(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Queue votes, replies and heartbeats; also replies to forwards, while the lane for them is
        not open. If there is no room, the oldest messages are dropped and reported as
        `unreachable`.
        """

    @abstractmethod
    def send_heartbeat_batch(self, peer: NodeId, pulse: Pulse) -> None:
        """Send the pulse. It replaces an earlier pulse that has not been sent yet."""

    @abstractmethod
    def send_install_snapshot(self, peer: NodeId) -> AbstractAsyncContextManager[SendPiece]:
        """Open a connection for one snapshot stream, and close it at the end of the block. The
        block gets the function that sends a piece. Pieces of one stream arrive in order, and what
        was sent before the end of the block still arrives.

        Raises:
            TransportError: the peer is away or was removed, or the connection broke. This may
                happen at the beginning of the block, or wherever the block waits.
        Cancellation: the connection is closed; the last piece may have arrived.
        """

    def begin_round(self) -> None:  # noqa: B027  # a transport need not do anything
        """Note that many messages may follow, until `end_round`, in one synchronous stretch. They
        may wait for its end, so that they leave together.
        """

    def end_round(self, *, at_once: bool) -> None:  # noqa: B027  # as above
        """Note that all messages of the round were handed over.

        Args:
            at_once: they are few, and should leave as quickly as possible.
        """

    @property
    @abstractmethod
    def payload_bytes_max(self) -> int:
        """The largest command or result that fits into a message."""

    @abstractmethod
    def has_room(self, peer: NodeId) -> bool:
        """Return False while the append queue to this peer is full or its lane is not open. The
        node then refuses forwards with `BusyError`.
        """

    @abstractmethod
    def statistics(self) -> TransportStatistics:
        """Return a frozen copy of the counters."""


class Acceptor(ABC):
    """The listening side of a transport. `RpcServer` is the one for TCP and Unix sockets.
    `MemoryTransport` listens by itself.
    """

    @abstractmethod
    async def serve(
        self, *, task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Accept peers until cancelled; `started()` with the addresses on which it listens."""


# The two classes of counters that change. Callers get frozen copies: `PeerStatistics`,
# `ServerStatistics`.


@attrs.define
class LaneCounters:
    """Counters of one lane of a peer, or of the peer's snapshot connections."""

    messages_sent: int = 0
    frames_sent: int = 0
    bytes_sent: int = 0
    frames_received: int = 0
    bytes_received: int = 0
    attempts: int = 0
    connects: int = 0
    is_encrypted: bool = False
    """The last connection was."""
    last_refusal: str | None = None


@attrs.define
class InboundCounters:
    """Counters of what has come in from one peer."""

    frames: int = 0
    bytes: int = 0
    messages: int = 0
    bad_messages: int = 0


@attrs.frozen(kw_only=True)
class InboundStatistics:
    """What one peer has sent to a listener since the listener was made."""

    connections: int = 0
    """Connections that are open now."""
    frames: int = 0
    bytes: int = 0
    messages: int = 0
    bad_messages: int = 0
    """Messages that were skipped: of an unknown kind, or with a field that is not valid."""


@attrs.frozen(kw_only=True)
class ServerStatistics:
    """What a listener has seen since it was made."""

    connections: int
    """Open connections of peers that have introduced themselves."""
    unauthenticated: int
    """Open connections that have not introduced themselves yet."""
    clients: int = 0
    """Open connections of callers that are no nodes."""
    accepted: int
    """Connections whose introduction was accepted."""
    evicted: int
    """Unauthenticated connections that were closed to make room for a newer one."""
    replaced: int
    """Connections that a newer connection of the same peer replaced: on the same lane, or from
    another start or store of the peer.
    """
    bad_frames: int
    """Connections that were closed because a frame failed its check, was too large, or could not be
    decoded.
    """
    refusals: Mapping[str, int]
    """Connections that were not accepted, by the kind of the refusal."""
    peers: Mapping[NodeId, InboundStatistics]
