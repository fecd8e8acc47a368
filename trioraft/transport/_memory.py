"""A network in memory, for tests, examples and the guide: no sockets, no threads, and everything on
Trio's clock, so that a mock clock runs it in no time.

How it works:

- Nothing of the transport is imitated. `MemoryTransport` is a `TcpTransport` whose streams are
  opened on a `MemoryNetwork`, and serves what comes in with an `RpcServer`. Lanes, queues,
  handshakes, pings and snapshots are those of a real node.
- The network carries frames between two ends of a connection (`MemoryStream`). The transport writes
  each frame with one call of `send_all`, so a frame is delayed or lost as a whole.
- A connection is limited like one with sockets: a sender that writes more than the peer reads has
  to wait.

What a test may do to the network:

- `cut`, `cut_one_way`, `isolate`: the connections between nodes break with everything that is on
  its way, and cannot be dialled before `heal` or `heal_all`.
- `set_delay`: frames take their time. Frames of one connection stay in order, as with TCP.
- `set_loss`: messages and pulses vanish, and neither side is told. Other frames are not lost:
  without them a connection ends, and `cut` does that.
- `kill`: a node is dead at once, as after a crash. What it had sent still arrives.

Programs that are no nodes connect by ``trioraft.connect(..., network=network)``. For all that a
test does to the network, they are node 0.

The file has, in this order: one end of a connection (`MemoryStream`), `MemoryNetwork` and
`MemoryTransport`.
"""

from __future__ import annotations

import math
import random as random_module
from collections import deque
from typing import Final

import attrs
import trio

from .._types import NodeId
from .._wakeup import Wakeup
from ..wire import FRAME_HEADER_SIZE, BodyKind
from ._config import Address, RpcServerConfig, TcpTransportConfig
from ._contract import Identity, MultiplexedTransport, Receiver, Service
from ._deprecated import DeprecatedNetworkMembers, DeprecatedTransportMembers
from ._server import RpcServer
from ._tcp import TcpTransport
from ._tls import Credentials

_WINDOW_BYTES: Final = 64 << 10
"""A writer waits while this much is on its way. The last frame may go beyond that."""

_LOSABLE: Final = frozenset({BodyKind.MESSAGES, BodyKind.PULSE})


class MemoryStream(trio.abc.Stream):
    """One end of a connection, with the frames that are on their way to this end."""

    other: MemoryStream

    def __init__(self, network: MemoryNetwork, node: NodeId, peer: NodeId) -> None:
        self.node, self.peer = node, peer
        self.is_closed = self.is_cut = False
        self._network = network
        self._frames: deque[tuple[float, memoryview]] = deque()
        """Each with the time at which it arrives."""
        self._bytes = 0
        self._readable, self._writable = Wakeup(), Wakeup()
        self._arriving = trio.CancelScope()
        """The reader waits in it. It ends when the next frame is here."""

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
        """Return when the reader has something to hear. Infinite: it is not known yet."""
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
        """Break the connection. What is on its way is lost."""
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
        # No frame overtakes another one of its connection.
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
class Weather:
    """What happens to the frames from one node to another."""

    delay: float = 0.0
    jitter: float = 0.0
    loss: float = 0.0


class MemoryNetwork(DeprecatedNetworkMembers):
    """Joins the memory transports of several nodes, and does to their connections what a test asks
    for.
    """

    def __init__(
        self,
        random: random_module.Random | None = None,
        *,
        codec: bool = True,
        queue_bytes_max: int = 32 << 20,
    ) -> None:
        """
        Args:
            random: draws losses and delays, and the waits of the transports between two attempts to
                dial a peer.
            codec: deprecated, and without effect: messages are always encoded.
            queue_bytes_max: deprecated: the limit of the queues of transports that have no
                `TcpTransportConfig` of their own.
        """
        self.codec, self.queue_bytes_max = codec, queue_bytes_max
        self.random = random if random is not None else random_module.Random(0)
        self._nodes: dict[NodeId, MemoryTransport] = {}
        self.names: dict[str, NodeId] = {}
        """The addresses by which the nodes know each other."""
        self._dialled: list[MemoryStream] = []
        """The dialling ends of all connections."""
        self._cuts: set[tuple[NodeId, NodeId]] = set()
        self._weather: dict[tuple[NodeId | None, NodeId | None], Weather] = {}

    # What a test asks for.

    def cut(self, one: NodeId, other: NodeId) -> None:
        """Break the connections between two nodes, until `heal`."""
        self.cut_one_way(one, other)
        self.cut_one_way(other, one)

    def cut_one_way(self, source: NodeId, target: NodeId) -> None:
        """Break the connections that `source` has dialled to `target`: those that carry its
        messages. The connections that `target` dials stay, and new ones can be dialled.
        """
        self._cuts.add((source, target))
        for stream in self._dialled:
            if (stream.node, stream.peer) == (source, target):
                stream.cut()

    def isolate(self, node: NodeId) -> None:
        """Cut a node from all nodes that are there now, and from the clients."""
        for other in (_CLIENTS, *self._nodes):
            if other != node:
                self.cut(node, other)

    def heal(self, one: NodeId, other: NodeId) -> None:
        """End the cuts between two nodes, and let both dial at once."""
        self._cuts -= {(one, other), (other, one)}
        for source, target in ((one, other), (other, one)):
            if source in self._nodes:
                self._nodes[source].retry_now(target)

    def heal_all(self) -> None:
        """End all cuts. Delays and losses stay."""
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
        """Let frames take `seconds`, and up to `jitter` seconds more.

        Args:
            source: only frames from this node.
            target: only frames to this node.
        """
        self._change(source, target, delay=seconds, jitter=jitter)

    def set_loss(
        self, probability: float, *, source: NodeId | None = None, target: NodeId | None = None
    ) -> None:
        """Let frames with messages or a pulse vanish, without a word to either side.

        Args:
            source: only frames from this node.
            target: only frames to this node.
        """
        self._change(source, target, loss=probability)

    def kill(self, node: NodeId) -> None:
        """Let a node die at once, as in a crash. Its tasks may be cancelled later. A new transport
        may take its place.
        """
        transport = self._nodes.pop(node, None)
        if transport is None:
            return
        # NB: before the streams close. So the node's own tasks are cancelled, and do not see that
        # their connections broke.
        transport.life.cancel()
        for stream in self._dialled:
            for end in (stream, stream.other):
                if end.node == node:
                    end.close()

    # What the transports ask for.

    def join(self, transport: MemoryTransport) -> None:
        """Let a node in.

        Raises:
            trio.BusyResourceError: a node with this id is there already.
        """
        if transport.node_id in self._nodes:
            raise trio.BusyResourceError(f"node {transport.node_id} is on this network already")
        self._nodes[transport.node_id] = transport

    def leave(self, transport: MemoryTransport) -> None:
        """Let a node go. Does nothing if it has been killed."""
        if self._nodes.get(transport.node_id) is transport:
            del self._nodes[transport.node_id]

    async def dial_client(self, address: str) -> MemoryStream:
        """Open a connection from a program that is no node.

        Args:
            address: as the nodes know it, or ``node-3:1`` for node 3.

        Raises:
            ConnectionRefusedError: as `dial`.
        """
        await trio.lowlevel.checkpoint()
        names = {str(_address_of(node_id)): node_id for node_id in self._nodes}
        target = self.names.get(address, names.get(address))
        if target is None:
            raise ConnectionRefusedError(f"no node is at {address} on this network in memory")
        return self.dial(_CLIENTS, target)

    def dial(self, source: MemoryTransport | NodeId, target: NodeId) -> MemoryStream:
        """Open a connection, and hand its other end to the target.

        Raises:
            ConnectionRefusedError: the target is not there, or cut off; or the source is dead.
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
        """Return when a frame that is sent now arrives. None: it is lost."""
        weather = self._weather_between(source, target)
        if weather.loss and kind in _LOSABLE and self.random.random() < weather.loss:
            return None
        jitter = self.random.random() * weather.jitter if weather.jitter else 0.0
        return trio.current_time() + weather.delay + jitter

    def _weather_between(self, source: NodeId, target: NodeId) -> Weather:
        """Return what was set for this very direction, else for the source, else for the target,
        else for all.
        """
        for key in ((source, target), (source, None), (None, target), (None, None)):
            if key in self._weather:
                return self._weather[key]
        return Weather()

    def _change(self, source: NodeId | None, target: NodeId | None, **what: float) -> None:
        key = (source, target)
        self._weather[key] = attrs.evolve(self._weather.get(key, Weather()), **what)


@attrs.frozen
class _Served:
    identity: Identity
    receiver: Receiver
    service: Service | None


class MemoryTransport(TcpTransport, DeprecatedTransportMembers):
    """A `TcpTransport` on a `MemoryNetwork`. It also accepts the connections of its peers, so the
    node needs no listener.

    Any text will do as an address: it only says that there is such a peer. The network finds the
    peer by its node id.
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
        """Dial the peers and accept their connections until cancelled. After that, the transport
        can serve again. A transport whose node was killed does nothing until cancelled.
        """
        if self._server is not None:
            raise trio.BusyResourceError("this transport serves a node already")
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
        """Serve a connection that a peer has dialled. Return False if the node is just stopping."""
        return self._server is not None and self._start(
            self._server.serve_stream, stream, str(_address_of(stream.peer))
        )

    def use_tls(self, credentials: Credentials | None) -> None:
        MultiplexedTransport.use_tls(self, credentials)  # refuses: a network in memory needs none

    def check_address(self, address: str) -> str:
        return address

    def set_address(self, peer: NodeId, address: str = "", *addresses: str) -> None:
        self._network.names.update(dict.fromkeys((address, *addresses), peer))
        super().set_address(peer, str(_address_of(peer)))

    async def _dial(self, address: Address) -> trio.abc.Stream:
        await trio.lowlevel.checkpoint()
        return self._network.dial(self, int(address.host.removeprefix(_HOST)))


_CLIENTS: Final = 0
"""Stands for all programs that are no nodes."""

_HOST: Final = "node-"


def _address_of(node_id: NodeId) -> Address:
    """Return the address of a node on every memory network."""
    return Address(f"{_HOST}{node_id}", 1)
