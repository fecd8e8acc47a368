"""The contract between a node and its transport.

There is one send method for each class of delivery:

- `send_append_entries`: entries, forwarded requests and their responses, on the append connection.
  A full queue drops the newest message.
- `send_vote`: votes, responses and group heartbeats, on the control connection. A full queue drops
  the oldest message.
- `send_heartbeat_batch`: the node heartbeat (`Pulse`), on the control connection. It replaces an
  unsent one.
- `send_install_snapshot`: one snapshot, on a dedicated connection. It blocks instead of dropping.

Dropped messages are reported through `Receiver.unreachable`. While a connection is down, only the
latest node heartbeat is kept, because votes and entries would be stale when it reopens.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

import attrs
import trio

from .._errors import ConfigError
from .._types import NodeId
from ..wire import Ask, Envelope, Origin, Pulse, Settings
from ._config import parse_address
from ._deprecated import adapt_subclass
from ._tls import Credentials


@attrs.frozen
class Identity:
    """The identity that a node presents in the handshake."""

    cluster_id: str
    node_id: NodeId
    store_id: str
    incarnation: int
    settings: Settings = attrs.field(factory=Settings)
    origin: Origin = attrs.field(factory=Origin)


UNDECIDED: Final = "undecided"
"""The code with which `Receiver.check_peer` asks to be called again shortly. A transport may also
treat it as a rejection, and redial.
"""


class Receiver(Protocol):
    """The callbacks through which a transport notifies its node.

    All methods are synchronous and fast, and never raise. They are called from the transport's
    tasks, never from inside a synchronous send method, so a node is not re-entered while it sends.
    `check_peer` may also be called from the task that waits in `send_install_snapshot`.
    """

    def check_peer(self, peer: Identity) -> str | None:
        """Accept or reject a peer during the handshake, on either side of the connection.

        Return None to accept it, or a reason such as ``wrong-store: ...``. The transport has
        already checked the cluster id and node id; the receiver checks the store id and
        incarnation.

        The part before the colon is a short, stable code that both sides log. The rejected node
        sees the whole reason, so it must not reveal a store id or incarnation.
        """

    def messages(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Handle all messages of one frame."""

    def pulse(self, peer: NodeId, pulse: Pulse) -> None:
        """Handle a node heartbeat. There may be gaps, since a newer heartbeat replaces an unsent
        one.
        """

    def unreachable(self, peer: NodeId) -> None:
        """Note that messages to `peer` may have been lost: a connection broke or a queue
        overflowed.

        Called once per incident. An incident ends when the connection reopens or the queue drains
        to half its limits.
        """

    def connected(self, peer: NodeId) -> None:
        """Note that a control or append connection with `peer` has opened, in either direction.

        The node then recovers the responses that were lost while it was down.
        """

    def is_needed(self, peer: NodeId) -> bool:
        """Return whether `peer` is a member of any local group. If not, redial it only rarely."""


@runtime_checkable
class SnapshotReceiver(Protocol):
    """Optional extension of `Receiver`. Without it, snapshot connections are rejected."""

    async def snapshot(self, peer: NodeId, data: bytes) -> None:
        """Handle one piece of a snapshot. The next piece is not read until this returns, which
        provides back-pressure.
        """


@runtime_checkable
class DialObserver(Protocol):
    """Optional extension of `Receiver`, which takes part in the handshakes that this node dials."""

    def origin_for(self, peer: NodeId) -> Origin:
        """Return the origin for a hello to `peer`."""

    def rejected_by(self, peer: NodeId, code: str) -> None:
        """Note that `peer` has rejected this node."""

    def accepted_by(self, peer: Identity) -> None:
        """Note that both sides have accepted each other."""


@runtime_checkable
class LoadReporter(Protocol):
    """Optional extension of `Receiver`, which lets a listener favour latency at low load."""

    def is_nearly_idle(self) -> bool:
        """Return whether the node has handled only small batches recently."""


@attrs.frozen
class Caller:
    """A client connected to a node."""

    remote: str
    """The client's address."""
    name: str | None = None
    """The name in its certificate. None means unrestricted access: the node does not use TLS, or
    the certificate belongs to a node.
    """
    node_id: NodeId | None = None
    """The id in its certificate, if that belongs to a node."""


class Reply(Protocol):
    """Receives the outcome of an `Ask`, once. Its methods never block or raise."""

    begun: float
    """When the request arrived, on Trio's clock."""

    def succeed(self, result: Any) -> None: ...

    def fail(self, error: Exception) -> None: ...


class Service(Protocol):
    """The interface that a node offers to clients."""

    def ask(self, caller: Caller, request: Ask, reply: Reply) -> None:
        """Pass a request to its group without blocking. `reply` gets the result or error."""

    async def call(
        self, caller: Caller, method: str, arguments: Sequence[Any], send: SendPiece | None
    ) -> Any:
        """Execute a request and return its CBOR-serializable result. Cancelled if the client
        cancels the request or disconnects.

        Args:
            send: sends one part of a streamed result, waiting until the client has capacity. Use it
                from one task at a time. None if the client did not ask for a stream.

        Raises:
            RaftError: re-raised in the client as the same class.
        """


SendPiece: TypeAlias = Callable[[bytes], Awaitable[None]]
"""Sends one piece of a snapshot, and returns once the connection has accepted it.

A failed or cancelled piece may have been partly written. That ends the stream: later calls raise
`TransportError`.
"""


@attrs.frozen(kw_only=True)
class PeerStatistics:
    """Counters for the outgoing connections to one peer."""

    connected_lanes: int = 0
    """Open control and append connections: 0 to 2."""
    encrypted_lanes: int = 0
    """How many of them use TLS."""
    queued_messages: int = 0
    queued_bytes: int = 0
    """Estimated size of both send queues, excluding a frame that is being written."""
    dropped_messages: int = 0
    """Messages that were never written: queue full, no connection, too large or not encodable."""
    replaced_pulses: int = 0
    """Unsent node heartbeats that were replaced by a newer one."""
    messages_sent: int = 0
    frames_sent: int = 0
    bytes_sent: int = 0
    frames_received: int = 0
    """Pongs received on the connections that this node dialled. Frames on connections that the peer
    dialled are counted by the listener.
    """
    bytes_received: int = 0
    attempts: int = 0
    """Connection attempts."""
    connects: int = 0
    """Control and append connections that completed the handshake."""
    last_refusal: str | None = None
    """Why the last attempt or connection ended, as ``code: text``. None if none has ended."""


@attrs.frozen(kw_only=True)
class TransportStatistics:
    """A transport's counters."""

    peers: Mapping[NodeId, PeerStatistics]
    dropped_unknown: int = 0
    """Messages and heartbeats dropped because the target's address is unknown."""


class MultiplexedTransport(ABC):
    """Carries the messages of all groups between nodes.

    Except for snapshots, sending never blocks and never raises because a peer is down.
    """

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        adapt_subclass(cls)

    def use_tls(self, credentials: Credentials | None) -> None:
        """Use TLS with these credentials, or no TLS if None. `open_manager` calls this first. A
        transport without TLS support need not override it.

        Raises:
            ConfigError: this transport does not support TLS.
        """
        if credentials is not None:
            raise ConfigError(
                f"{type(self).__name__} does not support `tls`: omit it, and let the"
                " transport secure its own connections"
            )

    def serve_clients(self, service: Service) -> None:  # noqa: B027  # most need not do anything
        """Also accept clients, and pass their requests to `service`. `open_manager` calls this
        before `serve`. Only a transport with a built-in listener needs to override it.
        """

    async def open_client_stream(self, peer: NodeId, address: str) -> trio.abc.Stream:
        """Open a secured stream to a peer's `RpcServer`, on which this node acts as a client.

        The node uses it to call groups that it does not host, and to join a cluster. Overriding it
        is optional.

        Args:
            peer: 0 if only the address is known.

        Raises:
            OSError: the peer is unreachable.
            ConfigError: this transport cannot open such streams.
        """
        raise ConfigError(
            f"this node cannot call a group that it does not host: {type(self).__name__} does not"
            " implement open_client_stream. Implement it, or call the group on one of its members"
        )

    @abstractmethod
    async def serve(
        self,
        identity: Identity,
        receiver: Receiver,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the senders until cancelled. Calls `started()` once the send methods are usable."""

    def check_address(self, address: str) -> str:
        """Return the normalized form of an address, in which it is compared and sent to peers.

        Raises:
            ConfigError: as for `set_address`.
        """
        return str(parse_address(address))

    @abstractmethod
    def set_address(self, peer: NodeId, address: str = "", *addresses: str) -> None:
        """Add a peer or change its addresses. Connections to any address but the first are closed,
        and the first is dialled. Does nothing if the addresses are unchanged.

        Args:
            address: the preferred address. Required.
            addresses: fallbacks, tried in rotation after each failed attempt.

        Raises:
            ConfigError: an address is malformed, or this transport is not allowed to dial it.
        """

    @abstractmethod
    def remove_peer(self, peer: NodeId) -> None:
        """Close the connections to a peer and forget it. Does nothing if the peer is unknown."""

    @abstractmethod
    def retry_now(self, peer: NodeId) -> None:
        """Skip the backoff delay and redial `peer`. The node calls this when a connection with the
        peer opens in either direction. Does nothing if the peer is unknown or connected.
        """

    @abstractmethod
    def send_append_entries(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Queue entries, forwarded requests and their responses, in order. Messages that do not fit
        are dropped and reported through `unreachable`.
        """

    @abstractmethod
    def send_vote(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Queue votes, responses and group heartbeats. Also used for responses to forwarded
        requests while the append connection is down. A full queue drops its oldest messages and
        reports that through `unreachable`.
        """

    @abstractmethod
    def send_heartbeat_batch(self, peer: NodeId, pulse: Pulse) -> None:
        """Queue the node heartbeat, replacing an unsent one."""

    @abstractmethod
    def send_install_snapshot(self, peer: NodeId) -> AbstractAsyncContextManager[SendPiece]:
        """Return a context manager that opens a connection for one snapshot and yields a function
        to send each piece. Pieces arrive in order, including those still in transit when the block
        exits.

        Raises:
            TransportError: the peer is unreachable or was removed, or the connection broke. Raised
                on entry or at any checkpoint in the block.

        Cancellation: the connection is closed. The last piece may have arrived.
        """

    def begin_round(self) -> None:  # noqa: B027  # a transport need not do anything
        """Start a scheduler round. Messages may be held until `end_round`, so that they are sent
        together. There is no checkpoint between the two calls.
        """

    def end_round(self, *, at_once: bool) -> None:  # noqa: B027  # as above
        """End the round and release the messages that were held.

        Args:
            at_once: the node is nearly idle, so favour latency over batching.
        """

    @property
    @abstractmethod
    def payload_bytes_max(self) -> int:
        """The size of the largest command or result that fits into a message."""

    @abstractmethod
    def has_room(self, peer: NodeId) -> bool:
        """Return False while the append connection to `peer` is down or its queue is full. The node
        then rejects requests that it would forward with `BusyError`, and holds its responses.
        After an overflow, keep returning False until the incident ends (`Receiver.unreachable`).
        """

    @abstractmethod
    def statistics(self) -> TransportStatistics:
        """Return a frozen copy of the counters."""


class Acceptor(ABC):
    """The listening side of a transport. `RpcServer` serves TCP, QUIC and Unix sockets.
    `MemoryTransport` needs no separate listener.
    """

    @abstractmethod
    async def serve(
        self, *, task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Accept peers until cancelled. Passes the bound addresses to `started()`."""


# The two mutable counter classes. Callers get frozen copies: `PeerStatistics` and
# `ServerStatistics`.


@attrs.define
class LaneCounters:
    """Counters for a peer's control connection, append connection or snapshot connections."""

    messages_sent: int = 0
    frames_sent: int = 0
    bytes_sent: int = 0
    frames_received: int = 0
    bytes_received: int = 0
    attempts: int = 0
    connects: int = 0
    is_encrypted: bool = False
    """Whether the latest connection used TLS."""
    last_refusal: str | None = None


@attrs.define
class InboundCounters:
    """Counters for the traffic received from one peer."""

    frames: int = 0
    bytes: int = 0
    messages: int = 0
    bad_messages: int = 0


@attrs.frozen(kw_only=True)
class InboundStatistics:
    """What a listener has received from one peer."""

    connections: int = 0
    """Connections that are open now."""
    frames: int = 0
    bytes: int = 0
    messages: int = 0
    bad_messages: int = 0
    """Messages skipped because of an unknown kind or an invalid field."""


@attrs.frozen(kw_only=True)
class ServerStatistics:
    """A listener's counters."""

    connections: int
    """Open peer connections that have completed the handshake."""
    unauthenticated: int
    """Open connections that have not completed the handshake."""
    clients: int = 0
    """Open client connections."""
    accepted: int
    """Successful handshakes."""
    evicted: int
    """Unauthenticated connections that were closed to make room for a newer one."""
    replaced: int
    """Connections replaced by a newer one from the same peer: of the same kind, or from another
    incarnation or store.
    """
    bad_frames: int
    """Connections that were closed because a frame failed its check, was too large, or could not be
    decoded.
    """
    refusals: Mapping[str, int]
    """Rejected connections, by reason code."""
    peers: Mapping[NodeId, InboundStatistics]
