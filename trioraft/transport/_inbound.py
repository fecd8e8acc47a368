"""Reads one connection from a peer and delivers its frames to the node's groups.

Two tasks share the work, joined by a bounded memory channel. The *reader* reads the socket, checks
the frames and sends all complete frames of one read as one batch. The *delivery task* decodes them
in order, passes them to the `Receiver` and answers pings.

- Nothing is dropped here. When the channel is full the reader blocks, TCP flow control slows the
  peer down, and the peer's `Outbox` decides what to drop.
- A connection holds at most three batches: one being delivered, one in the channel and one in the
  blocked reader. A batch is at most one read (64 KiB) plus the one frame that this read completed.
- Each connection has its own channel, so a flood of entries cannot queue ahead of votes, heartbeats
  or other peers. Cancelling a connection discards its batches: no message from a peer's old
  incarnation is delivered after the new one has connected.
- When the stream ends or a frame is corrupt, the reader closes its end of the channel, and the
  frames before that point are still delivered.
- On a nearly idle node (`LoadReporter`) the reader delivers a batch itself, provided that no
  earlier batch is pending. This saves a task switch per frame.

Snapshot connections need no channel: the reader awaits the receiver for each piece.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from time import perf_counter
from typing import Any, Final, TypeVar

import trio

from .._errors import WireError
from .._types import NodeId
from ..observe import Repeats
from ..wire import (
    PONG,
    BodyKind,
    FrameReader,
    body_kind,
    decode_messages,
    decode_pulse,
)
from ._config import RpcServerConfig
from ._connection import DEADLINE_SLACK
from ._contract import (
    InboundCounters,
    LoadReporter,
    Receiver,
    SnapshotReceiver,
)
from ._tcp import quick_receive
from ._tls import TlsError

logger = logging.getLogger("trioraft.transport")


_RECEIVE_BYTES = 64 << 10

YIELD_AFTER_SECONDS: Final = 0.005
"""Delivery yields to other tasks after this long, even if more frames are waiting."""

_Decoded = TypeVar("_Decoded")


class BadFrame(Exception):
    """Invalid input ends the connection. Never raised outside this package."""


_CONNECTION_ERRORS: Final = (
    BadFrame,
    WireError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)
"""Errors that end one connection, but not the node."""


class InboundReader:
    """Reads one incoming peer connection, after the handshake."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        *,
        me: NodeId,
        peer: NodeId,
        receiver: Receiver,
        config: RpcServerConfig,
        frame_bytes_max: int,
        counters: InboundCounters,
        repeats: Repeats,
    ) -> None:
        self._stream, self._config = stream, config
        self._receive_some = quick_receive(stream)
        self._me, self._peer, self._receiver = me, peer, receiver
        self._counters, self._repeats = counters, repeats
        self._frames = FrameReader(frame_bytes_max)
        self._silence = trio.CancelScope()
        self._load = receiver if isinstance(receiver, LoadReporter) else None
        self._pending = 0  # batches sent to the delivery task that it has not finished
        self._error: Exception | None = None

    async def run(self, *, is_snapshot: bool) -> str:
        """Read until the connection ends, and return why as ``code: text``.

        Raises:
            BadFrame: a frame is corrupt, or not allowed on this connection.
        """
        try:
            with self._silence:
                if is_snapshot:
                    await self._read_pieces()
                else:
                    await self._read_frames()
                if self._frames.buffered:
                    raise BadFrame("the connection closed in the middle of a frame")
                return "closed: by the peer"
        except WireError as error:
            raise BadFrame(str(error)) from error
        except TlsError as error:
            return f"{error.kind}: {error}"
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return "broken: the connection broke"
        return f"read-timeout: no data for {self._config.read_timeout} s"

    async def _receive(self) -> bool:
        """Read from the stream into the frame reader. Return False at the end of the stream."""
        # NB: one cancel scope with a moving deadline is cheaper than a scope per read.
        until = trio.current_time() + self._config.read_timeout
        if not until <= self._silence.deadline < math.inf:
            self._silence.deadline = until + self._config.read_timeout * DEADLINE_SLACK
        data = await self._receive_some(_RECEIVE_BYTES)
        self._counters.bytes += len(data)
        self._frames.feed(data)
        return bool(data)

    async def _read_frames(self) -> None:
        """Run the reader and the delivery task. Raise the earliest error in stream order."""
        send, receive = trio.open_memory_channel[list[bytes]](1)
        async with trio.open_nursery() as nursery:
            name = f"deliver frames from node {self._peer}"
            nursery.start_soon(self._deliver_batches, receive, nursery.cancel_scope, name=name)
            with send:
                try:
                    await self._read_batches(send)
                except _CONNECTION_ERRORS as error:
                    self._error = self._error or error
        if self._error is not None:
            raise self._error

    async def _read_batches(self, channel: trio.MemorySendChannel[list[bytes]]) -> None:
        while await self._receive():
            batch: list[bytes] = []
            try:
                while (body := self._frames.next_frame()) is not None:
                    batch.append(body)
            except WireError:
                await channel.send(batch)  # the intact frames before the corrupt one
                raise
            if not batch:
                continue
            if not self._pending and self._load is not None and self._load.is_nearly_idle():
                await self._deliver(batch)
                continue
            self._pending += 1
            try:
                channel.send_nowait(batch)  # `send` would add a checkpoint to each read
            except trio.WouldBlock:
                await channel.send(batch)

    async def _deliver_batches(
        self, channel: trio.MemoryReceiveChannel[list[bytes]], scope: trio.CancelScope
    ) -> None:
        with channel:
            try:
                async for batch in channel:
                    await self._deliver(batch)
                    self._pending -= 1
            except _CONNECTION_ERRORS as error:
                self._error = error
                scope.cancel()

    async def _deliver(self, batch: list[bytes]) -> None:
        """Deliver the frames of a batch in order, and empty it."""
        # NB: the connection may have been replaced after this task was woken.
        await trio.lowlevel.checkpoint_if_cancelled()
        end = perf_counter() + YIELD_AFTER_SECONDS
        for body in batch:
            # NB: busy groups process a frame synchronously, which includes applying commands.
            if perf_counter() >= end:
                await trio.lowlevel.checkpoint()
                end = perf_counter() + YIELD_AFTER_SECONDS
            self._counters.frames += 1
            kind = body_kind(body)
            if kind is BodyKind.MESSAGES:
                self._take_messages(body)
            elif kind is BodyKind.PULSE:
                self._take_pulse(body)
            elif kind is BodyKind.PING:
                await self._answer_ping()
            else:
                raise BadFrame("this kind of frame is not allowed on this connection")
        batch.clear()  # a task that waits for the next batch must not keep this one in memory

    async def _read_pieces(self) -> None:
        """Read a snapshot connection, where each frame is one piece. The next piece is read only
        after the receiver has handled the previous one.
        """
        receiver = self._receiver
        if not isinstance(receiver, SnapshotReceiver):
            raise BadFrame("this node does not accept snapshots")
        while await self._receive():
            while (body := self._frames.next_frame()) is not None:
                self._counters.frames += 1
                self._silence.deadline = math.inf
                await receiver.snapshot(self._peer, body)

    async def _answer_ping(self) -> None:
        with trio.CancelScope(deadline=trio.current_time() + self._config.write_timeout) as scope:
            await self._stream.send_all(PONG)
        if scope.cancelled_caught:
            raise trio.BrokenResourceError("the peer sends pings but does not read the pongs")

    def _take_messages(self, body: bytes) -> None:
        bytes_max = self._frames.frame_bytes_max
        frame = self._guarded(
            "message frame",
            decode_messages,
            body,
            self._peer,
            self._me,
            payload_bytes_max=bytes_max,
        )
        if frame.bad:
            self._counters.bad_messages += frame.bad
            self._repeats.log(
                logger,
                logging.WARNING,
                f"bad-message {self._peer}",
                "skipped %d undecodable messages from node %d",
                frame.bad,
                self._peer,
            )
        if frame.envelopes:
            self._counters.messages += len(frame.envelopes)
            self._receiver.messages(self._peer, frame.envelopes)

    def _take_pulse(self, body: bytes) -> None:
        self._receiver.pulse(self._peer, self._guarded("node heartbeat", decode_pulse, body))

    def _guarded(
        self, what: str, decode: Callable[..., _Decoded], *arguments: Any, **options: Any
    ) -> _Decoded:
        """Run a decoder. An unexpected exception closes the connection instead of stopping the
        node.
        """
        try:
            return decode(*arguments, **options)
        except WireError:
            raise
        except Exception as error:
            text = "the decoder failed on a %s of node %d"
            self._repeats.log(
                logger,
                logging.ERROR,
                f"decoder {self._peer}",
                text,
                what,
                self._peer,
                exc_info=error,
            )
            raise BadFrame(f"the decoder failed on a {what}") from error
