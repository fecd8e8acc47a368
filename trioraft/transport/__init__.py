"""Moving messages between nodes. The node above sees one contract, `MultiplexedTransport`.
`TcpTransport` fulfils it over TCP and Unix sockets. `MemoryTransport` is the same transport over
streams in memory, for tests.

The way of a message, from a group on node 1 to the same group on node 2:

1. Node 1 calls a verb, for instance `send_append_entries(2, envelopes)`. The verb encodes the
   messages, puts them into an `Outbox`, the queue of one lane of one peer, and returns at once.
2. The lane's writer (`OutgoingConnection`) wakes up, makes one frame of the messages that wait, and
   sends it. After a round of few turns, the engine sends the frame itself (`end_round`).
3. On node 2, the `InboundReader` of that connection reads the frame, checks it and decodes it.
4. It calls `Receiver.messages` once with all messages of the frame. The node's router hands each
   message to its group.

What happens with one peer, in this order:

1. `set_address` adds the peer. While the transport serves, each of the peer's two lanes (control,
   append) dials this address.
2. The two nodes introduce themselves (the handshake). Each checks the other, at last with
   `Receiver.check_peer`, and may refuse it.
3. The lane is open: `Receiver.connected` is called, and frames flow. Pings find out whether the
   peer still answers.
4. The connection ends. The lane's queue is emptied, `Receiver.unreachable` is called, and the lane
   dials again after a wait.

Invariants:

- A connection carries messages in one direction, from the node that dialled it. Two nodes therefore
  have two sets of connections.
- The verbs for messages and pulses never block, and never raise because a peer is away.
- These verbs never call the receiver. The transport's own tasks do.
- A lost message is not sent again: the core repeats what is still needed. The loss of messages to a
  known peer is reported by `unreachable`, once per incident.
- Messages of one group on one lane do not overtake each other.
- Each queue, buffer and wait has a limit, in `TcpTransportConfig` or `RpcServerConfig`.

Read the files in this order: `_contract` (what the node relies on), `_config` (limits and
addresses), `_tcp` (sockets, `TcpTransport`), `_peer` (lanes and snapshot connections of one peer),
`_connection` (the queue of a lane, one dialled connection, the handshake), `_server` (the
listener), `_calls` (callers that are no nodes), `_tls` (encryption, and who the peers are),
`_forking` (what forked children close), `_memory` (the network for tests).

Not here: the bytes of a frame (`wire`), the choice of a verb for a message (`core`), the content of
the pulse, the address book and the routing to groups (`manager`), and the order of a snapshot's
pieces (`group`).
"""

from __future__ import annotations

from ._calls import CallLink as CallLink
from ._config import (
    Address as Address,
    AnyAddress as AnyAddress,
    RpcServerConfig as RpcServerConfig,
    TcpTransportConfig as TcpTransportConfig,
    UnixAddress as UnixAddress,
    check_distinct as check_distinct,
    check_protected as check_protected,
    parse_address as parse_address,
)
from ._contract import (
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
from ._server import (
    RpcServer as RpcServer,
    ServedNode as ServedNode,
    warn_of_low_limit as warn_of_low_limit,
)
from ._tcp import TcpTransport as TcpTransport, open_stream as open_stream
from ._tls import (
    Credentials as Credentials,
    PeerName as PeerName,
    TlsConfig as TlsConfig,
    TlsError as TlsError,
    TlsStream as TlsStream,
    distrust as distrust,
    peer_name as peer_name,
)
