"""An in-memory network for tests and examples. It uses no sockets or threads, so it runs on a mock
clock.

`MemoryTransport` is a real `TcpTransport` and `RpcServer` whose streams are `MemoryStream` pairs,
so queues, handshakes, pings and snapshots behave as in production. Each frame is one `send_all`
call, and is delayed or lost as a whole. As with sockets, a writer blocks when the reader falls
behind.

A test can inject these faults:

- `cut`, `cut_one_way`, `isolate`: partition nodes until `heal` or `heal_all`. Frames in transit are
  lost.
- `set_delay`: delay frames. Each connection stays in order, as with TCP.
- `set_loss`: silently drop messages and heartbeats. Other frames are never lost, since that would
  end the connection; use `cut` for that.
- `kill`: crash a node. Frames that it already sent still arrive.

Clients connect with ``trioraft.connect(..., network=network)``. In fault injection they are node 0.
"""

from __future__ import annotations

import math
import random as random_module
from collections import deque
from typing import Final

import attrs
import trio

from .._deprecation import warn_deprecated
from .._types import NodeId
from .._wakeup import Wakeup
from ..wire import FRAME_HEADER_SIZE, BodyKind
from ._config import Address, RpcServerConfig, TcpTransportConfig
from ._contract import Identity, MultiplexedTransport, Receiver, Service
from ._deprecated import DeprecatedNetworkMembers, DeprecatedTransportMembers
from ._server import RpcServer
from ._tcp import TcpTransport
from ._tls import Credentials

_QUEUE_BYTES: Final = 32 << 20

_WINDOW_BYTES: Final = 64 << 10
"""A writer blocks while this many bytes are in transit. The last frame may exceed it."""

_LOSABLE: Final = frozenset({BodyKind.MESSAGES, BodyKind.PULSE})


class MemoryStream(trio.abc.Stream):
    """One end of a connection. It holds the frames in transit to this end."""

    other: MemoryStream

    def __init__(self, network: MemoryNetwork, node: NodeId, peer: NodeId) -> None:
        self.node, self.peer = node, peer
        self.is_closed = self.is_cut = False
        self._network = network
        self._frames: deque[tuple[float, memoryview]] = deque()
        """Each frame with its arrival time."""
        self._bytes = 0
        self._readable, self._writable = Wakeup(), Wakeup()
        self._arriving = trio.CancelScope()
        """The scope in which the reader waits. Its deadline is the next frame's arrival."""

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send one frame. Waits while the connection is full."""
        await trio.lowlevel.checkpoint()
        while self._can_send() and self.other._bytes >= _WINDOW_BYTES:
            await self._writable.wait()
        if not self._can_send():
            raise trio.BrokenResourceError("the connection broke")
        due = self._network.draw_arrival(self.node, self.peer, data[FRAME_HEADER_SIZE])
        if due is not None:
            self.other._arrive(due, memoryview(data))

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        if self._due() <= trio.current_time():
            await trio.lowlevel.checkpoint()
        while (due := self._due()) > trio.current_time():
            with trio.CancelScope(deadline=due) as self._arriving:
                await self._readable.wait()
        self._check_open()
        if self.is_cut:
            raise trio.BrokenResourceError("the connection broke")
        return self._take(max_bytes) if self._frames else b""

    def _due(self) -> float:
        """Return when the reader will next have data or an error, or infinity if not yet known."""
        if self._frames:
            return self._frames[0][0]
        return -math.inf if self.is_closed or self.is_cut or self.other.is_closed else math.inf

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Close this end. What it had sent still arrives."""
        self.is_closed = True
        self._drop()

    def cut(self) -> None:
        """Break the connection and lose the frames in transit."""
        for end in (self, self.other):
            end.is_cut = True
            end._drop()

    def _can_send(self) -> bool:
        self._check_open()
        return not (self.is_cut or self.other.is_closed)

    def _check_open(self) -> None:
        if self.is_closed:
            raise trio.ClosedResourceError("this end of the connection is closed")

    def _drop(self) -> None:
        self._frames.clear()
        self._bytes = 0
        for end in (self, self.other):
            end._readable.set()
            end._writable.set()

    def _arrive(self, due: float, frame: memoryview) -> None:
        # Keep the frames of a connection in order.
        last = self._frames[-1][0] if self._frames else 0.0
        self._frames.append((max(due, last), frame))
        self._bytes += len(frame)
        first = self._frames[0][0]
        if first <= trio.current_time():
            self._readable.set()
        else:  # the reader need not wake up twice for a frame
            self._arriving.deadline = first

    def _take(self, bytes_max: int | None) -> bytes:
        due, frame = self._frames.popleft()
        if bytes_max is not None and len(frame) > bytes_max:
            self._frames.appendleft((due, frame[bytes_max:]))
            frame = frame[:bytes_max]
        self._bytes -= len(frame)
        self.other._writable.set()
        return bytes(frame)


@attrs.frozen
class Conditions:
    """The network conditions from one node to another."""

    delay: float = 0.0
    jitter: float = 0.0
    loss: float = 0.0


class MemoryNetwork(DeprecatedNetworkMembers):
    """Connects the `MemoryTransport` of each node, and injects network faults for tests."""

    def __init__(
        self,
        random: random_module.Random | None = None,
        *,
        codec: bool = True,
        queue_bytes_max: int = _QUEUE_BYTES,
    ) -> None:
        """
        Args:
            random: the source of losses, delays and backoff jitter.
            codec: deprecated and ignored. Messages are always encoded.
            queue_bytes_max: deprecated. The queue limit for transports without a
                `TcpTransportConfig`.
        """
        if not codec:
            warn_deprecated("MemoryNetwork(codec=)", "messages are always encoded, so remove it")
        if queue_bytes_max != _QUEUE_BYTES:
            advice = "pass a TcpTransportConfig to each MemoryTransport"
            warn_deprecated("MemoryNetwork(queue_bytes_max=)", advice)
        self.codec, self.queue_bytes_max = codec, queue_bytes_max
        self.random = random if random is not None else random_module.Random(0)
        self._nodes: dict[NodeId, MemoryTransport] = {}
        self.names: dict[str, NodeId] = {}
        """The addresses by which the nodes know each other."""
        self._dialled: list[MemoryStream] = []
        """The dialling ends of all connections."""
        self._cuts: set[tuple[NodeId, NodeId]] = set()
        self._conditions: dict[tuple[NodeId | None, NodeId | None], Conditions] = {}

    # Fault injection.

    def cut(self, one: NodeId, other: NodeId) -> None:
        """Break the connections between two nodes, until `heal`."""
        self.cut_one_way(one, other)
        self.cut_one_way(other, one)

    def cut_one_way(self, source: NodeId, target: NodeId) -> None:
        """Break the connections that carry messages from `source` to `target`, until `heal`. The
        opposite direction keeps working.
        """
        self._cuts.add((source, target))
        for stream in self._dialled:
            if (stream.node, stream.peer) == (source, target):
                stream.cut()

    def isolate(self, node: NodeId) -> None:
        """Partition a node from all current nodes and from clients."""
        for other in (_CLIENTS, *self._nodes):
            if other != node:
                self.cut(node, other)

    def heal(self, one: NodeId, other: NodeId) -> None:
        """End the partition between two nodes, and have both redial immediately."""
        self._cuts -= {(one, other), (other, one)}
        for source, target in ((one, other), (other, one)):
            if source in self._nodes:
                self._nodes[source].retry_now(target)

    def heal_all(self) -> None:
        """End all partitions. Delay and loss settings remain."""
        for source, target in sorted(self._cuts):
            self.heal(source, target)

    def set_delay(
        self,
        seconds: float,
        jitter: float = 0.0,
        *,
        source: NodeId | None = None,
        target: NodeId | None = None,
    ) -> None:
        """Delay frames by `seconds`, plus a random time of up to `jitter` seconds.

        Args:
            source: only frames from this node.
            target: only frames to this node.
        """
        self._change(source, target, delay=seconds, jitter=jitter)

    def set_loss(
        self, probability: float, *, source: NodeId | None = None, target: NodeId | None = None
    ) -> None:
        """Silently drop each frame of messages or heartbeats with this probability.

        Args:
            source: only frames from this node.
            target: only frames to this node.
        """
        self._change(source, target, loss=probability)

    def kill(self, node: NodeId) -> None:
        """Disconnect a node as if it had crashed. Its tasks can be cancelled later, and a new
        transport can take its id.
        """
        transport = self._nodes.pop(node, None)
        if transport is None:
            return
        # NB: cancel before closing the streams, so that the node's own tasks never see its
        # connections break.
        transport.life.cancel()
        for stream in self._dialled:
            for end in (stream, stream.other):
                if end.node == node:
                    end.close()

    # Used by the transports.

    def join(self, transport: MemoryTransport) -> None:
        """Register a node.

        Raises:
            trio.BusyResourceError: a node with this id is already registered.
        """
        if transport.node_id in self._nodes:
            raise trio.BusyResourceError(f"node {transport.node_id} is on this network already")
        self._nodes[transport.node_id] = transport

    def leave(self, transport: MemoryTransport) -> None:
        """Unregister a node. Does nothing if it was killed."""
        if self._nodes.get(transport.node_id) is transport:
            del self._nodes[transport.node_id]

    async def dial_client(self, address: str) -> MemoryStream:
        """Open a client connection.

        Args:
            address: an address that the nodes use, or ``node-3:1`` for node 3.

        Raises:
            ConnectionRefusedError: as for `dial`.
        """
        await trio.lowlevel.checkpoint()
        return self.dial(_CLIENTS, self.node_at(address))

    def node_at(self, address: str) -> NodeId:
        """Return the node at an address, or raise `ConnectionRefusedError`."""
        names = {str(_address_of(node_id)): node_id for node_id in self._nodes}
        target = self.names.get(address, names.get(address))
        if target is None:
            raise ConnectionRefusedError(f"no node is at {address} on this in-memory network")
        return target

    def dial(self, source: MemoryTransport | NodeId, target: NodeId) -> MemoryStream:
        """Open a connection, and hand its other end to the target.

        Raises:
            ConnectionRefusedError: the target is down or partitioned, or the source was killed.
        """
        node_id = source.node_id if isinstance(source, MemoryTransport) else source
        accepting, route = self._nodes.get(target), (node_id, target)
        ours = MemoryStream(self, node_id, target)
        theirs = MemoryStream(self, target, node_id)
        ours.other, theirs.other = theirs, ours
        if (
            accepting is None
            or route in self._cuts
            or self._nodes.get(node_id, source) is not source
            or not accepting.accept(theirs)
        ):
            raise ConnectionRefusedError(f"node {target} does not answer")
        self._dialled = [
            stream for stream in self._dialled if not (stream.is_closed and stream.other.is_closed)
        ]
        self._dialled.append(ours)
        return ours

    def draw_arrival(self, source: NodeId, target: NodeId, kind: int) -> float | None:
        """Return the arrival time of a frame that is sent now, or None if it is lost."""
        conditions = self._conditions_between(source, target)
        if conditions.loss and kind in _LOSABLE and self.random.random() < conditions.loss:
            return None
        jitter = self.random.random() * conditions.jitter if conditions.jitter else 0.0
        return trio.current_time() + conditions.delay + jitter

    def _conditions_between(self, source: NodeId, target: NodeId) -> Conditions:
        """Return the most specific conditions: for the pair, the source, the target or all."""
        for key in ((source, target), (source, None), (None, target), (None, None)):
            if key in self._conditions:
                return self._conditions[key]
        return Conditions()

    def _change(self, source: NodeId | None, target: NodeId | None, **what: float) -> None:
        key = (source, target)
        self._conditions[key] = attrs.evolve(self._conditions.get(key, Conditions()), **what)


@attrs.frozen
class _Served:
    identity: Identity
    receiver: Receiver
    service: Service | None


class MemoryTransport(TcpTransport, DeprecatedTransportMembers):
    """A `TcpTransport` on a `MemoryNetwork`. It also accepts connections, so the node needs no
    `server`.

    Any string works as an address, because the network finds peers by node id.
    """

    def __init__(self, network: MemoryNetwork, config: TcpTransportConfig | None = None) -> None:
        if config is None:
            config = TcpTransportConfig(
                queue_bytes_max=min(max(network.queue_bytes_max, 1024), 1 << 30)
            )
        super().__init__(config, network.random, open_stream=self._dial)
        self.node_id: NodeId = 0
        self.life = trio.CancelScope()
        """Cancelled when the node is killed."""
        self._network = network
        self._server: RpcServer | None = None
        self._service: Service | None = None

    async def serve(
        self,
        identity: Identity,
        receiver: Receiver,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Dial peers and accept their connections until cancelled. The transport can then be
        reused. If its node is killed, it idles until cancelled.
        """
        if self._server is not None:
            raise trio.BusyResourceError("this transport is already serving a node")
        self.node_id, self.life = identity.node_id, trio.CancelScope()
        self._network.join(self)
        config = self._config
        self._server = RpcServer(
            RpcServerConfig(
                read_timeout=config.read_timeout,
                write_timeout=config.write_timeout,
                max_connections_per_addr=config.max_connections_per_addr,
                frame_bytes_max=config.frame_bytes_max,
            ),
            _Served(identity, receiver, self._service),
        )
        try:
            with self.life:
                await super().serve(identity, receiver, task_status=task_status)
            await trio.sleep_forever()
        finally:
            self._network.leave(self)
            self._server = None

    def serve_clients(self, service: Service) -> None:
        self._service = service

    def accept(self, stream: MemoryStream) -> bool:
        """Serve an incoming connection. Return False if the node is stopping."""
        return self._server is not None and self._start(
            self._server.serve_stream, stream, str(_address_of(stream.peer))
        )

    def use_tls(self, credentials: Credentials | None) -> None:
        MultiplexedTransport.use_tls(self, credentials)  # raises if TLS is requested

    def check_address(self, address: str) -> str:
        return address

    def set_address(self, peer: NodeId, address: str = "", *addresses: str) -> None:
        self._network.names.update(dict.fromkeys((address, *addresses), peer))
        super().set_address(peer, str(_address_of(peer)))

    async def open_client_stream(self, peer: NodeId, address: str) -> trio.abc.Stream:
        if not peer:
            await trio.lowlevel.checkpoint()
            return self._network.dial(self, self._network.node_at(address))
        return await self._dial(_address_of(peer))

    async def _dial(self, address: Address) -> trio.abc.Stream:
        await trio.lowlevel.checkpoint()
        return self._network.dial(self, int(address.host.removeprefix(_HOST)))


_CLIENTS: Final = 0
"""The node id that stands for all clients."""

_HOST: Final = "node-"


def _address_of(node_id: NodeId) -> Address:
    """Return the address of a node on every memory network."""
    return Address(f"{_HOST}{node_id}", 1)
