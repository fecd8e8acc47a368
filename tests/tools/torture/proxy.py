"""A TCP proxy in front of each node, which injects faults into connections between nodes.

Each node advertises its proxy's address. The first frame of a connection identifies the caller, so
faults can be set per direction.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque

import attrs
import trio

from trioraft.wire import HELLO_BYTES_MAX, FrameReader, decode_hello

PIECE = 65536
KEPT_BYTES = 256 * 1024
"""How much of each connection is recorded for replay."""
KEPT_MAX = 8
"""How many connections to each node are recorded."""
REPLAY_SECONDS = 2.0


@attrs.define
class Direction:
    """The faults in one direction between two nodes.

    Like TCP, it never drops bytes from the middle of a stream: a partition holds them back.
    """

    delay: float = 0.0
    """Seconds."""
    bytes_per_second: float = math.inf
    is_cut: bool = False
    _healed: trio.Event = attrs.Factory(trio.Event)

    def cut(self) -> None:
        self.is_cut, self._healed = True, trio.Event()

    def heal(self) -> None:
        self.delay, self.bytes_per_second, self.is_cut = 0.0, math.inf, False
        self._healed.set()

    async def carry(self, size: int) -> None:
        """Wait until `size` bytes may pass."""
        while self.is_cut:
            await self._healed.wait()
        await trio.sleep(self.delay + size / self.bytes_per_second)


class Proxies:
    """The proxies of all nodes of a cluster."""

    def __init__(self) -> None:
        self.ways: defaultdict[tuple[int, int], Direction] = defaultdict(Direction)
        self.addresses: dict[int, str] = {}
        self._ports: dict[int, int] = {}
        self._kept: dict[int, deque[tuple[bytes, bytearray]]] = defaultdict(
            lambda: deque(maxlen=KEPT_MAX)
        )
        """Recorded connections: the hello, and the bytes after it."""

    async def serve(
        self, node: int, port: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Proxy the node that listens on `port`, until cancelled."""
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self._ports[node] = port
        self.addresses[node] = f"127.0.0.1:{listener.socket.getsockname()[1]}"

        async def forward(caller: trio.SocketStream) -> None:
            await self._forward(caller, node)

        task_status.started()
        await trio.serve_listeners(forward, [listener])

    async def _forward(self, caller: trio.SocketStream, node: int) -> None:
        try:
            async with caller:
                begin = await caller.receive_some(PIECE)
                frames = FrameReader(HELLO_BYTES_MAX)
                frames.feed(begin)
                while (body := frames.next_frame()) is None:
                    more = await caller.receive_some(PIECE)
                    if not more:
                        return
                    begin += more
                    frames.feed(more)
                source = decode_hello(body).sender
                async with await trio.open_tcp_stream("127.0.0.1", self._ports[node]) as called:
                    kept = bytearray()
                    self._kept[node].append((begin, kept))
                    await called.send_all(begin)
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._pump, caller, called, (source, node), kept)
                        await self._pump(called, caller, (node, source))
                        nursery.cancel_scope.cancel()
        except* (trio.BrokenResourceError, trio.ClosedResourceError, OSError):
            pass  # a node was killed, or has closed the connection

    async def _pump(
        self,
        source: trio.SocketStream,
        target: trio.SocketStream,
        way: tuple[int, int],
        kept: bytearray | None = None,
    ) -> None:
        while data := await source.receive_some(PIECE):
            if kept is not None and len(kept) < KEPT_BYTES:
                kept += data
            await self.ways[way].carry(len(data))
            await target.send_all(data)
        await target.send_eof()

    def forget(self, node: int) -> None:
        """Discard the recordings for a restarted node, which could not recognize their requests as
        duplicates (a limitation listed in docs/guarantees.md).
        """
        self._kept[node].clear()

    async def replay(self, node: int) -> None:
        """Replay a node's recent incoming connections to it, one at a time."""
        for hello, kept in [*self._kept[node]]:
            with trio.move_on_after(REPLAY_SECONDS):
                try:
                    stream = await trio.open_tcp_stream("127.0.0.1", self._ports[node])
                    async with stream:
                        await stream.send_all(hello)
                        await stream.receive_some(PIECE)  # wait for the welcome, or data is lost
                        await stream.send_all(bytes(kept))
                        while await stream.receive_some(PIECE):
                            pass
                except (trio.BrokenResourceError, OSError):
                    pass  # the node rejected it, or is down
