"""Carries messages between nodes.

A node depends only on the `MultiplexedTransport` contract. `TcpTransport` implements it over TCP,
QUIC and Unix sockets, and `MemoryTransport` over in-memory streams for tests.

The path of a message from a group on node 1 to the same group on node 2:

1. Node 1 calls a send method such as `send_append_entries`. It encodes the messages and puts them,
   as one batch, into the memory channel of that connection's `Outbox`. It never blocks.
2. The connection's sender task (`OutgoingConnection`) merges the waiting batches into a frame and
   writes it.
3. On node 2, the listener's `InboundReader` checks the frame and sends it through a second memory
   channel to a delivery task.
4. That task decodes the frame and calls `Receiver.messages`, which routes each message to its
   group.

A nearly idle node bypasses both channels to save latency.

Each node dials two connections to each peer: a *control* connection for votes, responses and
heartbeats, and an *append* connection for entries. The code calls them *lanes*, and calls the node
heartbeat a *pulse*. A connection starts with a handshake in which either side may reject the other,
and is then monitored with pings. When it ends, its queue is dropped, `Receiver.unreachable` is
called, and it is redialled with backoff.

Invariants:

- A connection carries messages in one direction, from the node that dialled it.
- Sending a message or heartbeat never blocks, never raises because a peer is down, and never calls
  the receiver. Only the transport's own tasks call the receiver.
- The transport does not retransmit; the Raft core does. Loss is reported once per incident.
- Messages of one group on one connection stay in order.
- Every queue, buffer and wait is bounded.

Files: `_contract` (interfaces), `_config` (limits and addresses), `_tcp` (sockets and
`TcpTransport`), `_peer` (dialling and reconnecting), `_outbox` (send queue), `_connection` (sender
task), `_handshake`, `_server` (listener), `_inbound` (reading a peer's connection), `_calls`
(client connections), `_tls`, `_forking` (closing sockets in forked children), `_memory` (test
network), `quic` and `_quic_transport`.
"""

from __future__ import annotations

from ._calls import CallLink as CallLink, ClientRole as ClientRole
from ._config import (
    Address as Address,
    AnyAddress as AnyAddress,
    QuicAddress as QuicAddress,
    RpcServerConfig as RpcServerConfig,
    TcpTransportConfig as TcpTransportConfig,
    UnixAddress as UnixAddress,
    check_distinct as check_distinct,
    check_protected as check_protected,
    check_quic as check_quic,
    over_quic as over_quic,
    parse_address as parse_address,
)
from ._contract import (
    UNDECIDED as UNDECIDED,
    Acceptor as Acceptor,
    Caller as Caller,
    Identity as Identity,
    InboundStatistics as InboundStatistics,
    MultiplexedTransport as MultiplexedTransport,
    PeerStatistics as PeerStatistics,
    Receiver as Receiver,
    Reply as Reply,
    SendPiece as SendPiece,
    ServerStatistics as ServerStatistics,
    Service as Service,
    SnapshotReceiver as SnapshotReceiver,
    TransportStatistics as TransportStatistics,
)
from ._forking import close_in_children as close_in_children
from ._handshake import greet as greet
from ._memory import MemoryNetwork as MemoryNetwork, MemoryTransport as MemoryTransport
from ._quic_transport import QuicTransport as QuicTransport
from ._server import (
    RpcServer as RpcServer,
    ServedNode as ServedNode,
    warn_of_low_limit as warn_of_low_limit,
)
from ._tcp import TcpTransport as TcpTransport, look_up as look_up, open_stream as open_stream
from ._tls import (
    Credentials as Credentials,
    PeerName as PeerName,
    TlsConfig as TlsConfig,
    TlsError as TlsError,
    TlsStream as TlsStream,
    Validity as Validity,
    distrust as distrust,
    peer_name as peer_name,
)
