"""One connection that this node dialled, from the handshake to its end.

- The dialling node says who it is and which node it wants. The accepting node answers who it is, or
  why it refuses. Nothing else is read from a connection before that, and at most `HELLO_BYTES_MAX`
  bytes are kept for it.
- Then one task writes frames, and another task reads the answers to pings. Only the writer ever
  writes, so a cancellation can cut a frame only together with its connection.
- All messages that wait become one frame, up to `batch_bytes_max`. So frames grow with the load,
  and no message waits for a frame to fill up.
- Messages of a small round (`SendRound`) leave without a step of the writer's task, if that task is
  idle and there is a socket, also below TLS. What the socket does not take is left to the task.
- Frames are encrypted when they are made (`TlsStream.seal`), and leave in that order.
- The reader asks for a ping `ping_interval` after the last answer, whether the connection is idle
  or busy. Without pings, small writes could vanish in the system's buffer for hours before this
  node notices that the peer is gone. If the answer does not come within `read_timeout` of the ping,
  the connection ends.
"""

from __future__ import annotations

import math
import socket as socket_module
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import chain

import trio

from .._errors import RaftError, WireError
from ..wire import (
    FRAME_HEADER_SIZE,
    MESSAGES_START,
    PING,
    PONG,
    FrameReader,
    encode_frame,
    encode_pulse,
)
from ._config import TcpTransportConfig
from ._contract import LaneCounters
from ._outbox import Outbox, cannot_write
from ._tls import TlsError, TlsStream

_PONG_BODY = PONG[FRAME_HEADER_SIZE:]
_ANSWER_BYTES_MAX = 1024
DEADLINE_SLACK = 1 / 8
"""A deadline that moves with each frame is set later than needed by this share of its timeout. So
the deadline is seldom moved.
"""
_CLOSED = "closed: the peer closed the connection"


class OutgoingConnection:
    """Writes the frames of one lane to a stream, and checks with pings that the peer answers."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        outbox: Outbox,
        config: TcpTransportConfig,
        counters: LaneCounters,
    ) -> None:
        self._stream, self._outbox, self._config = stream, outbox, config
        self._seal: Callable[[bytes], bytes] | None = None
        self._below = stream
        if isinstance(stream, TlsStream):
            self._seal, self._below = stream.seal, stream.transport_stream
        self._counters = counters
        self._ping_wanted = False
        self._reason = "closed: by us"
        self._is_sending = False
        self._rest = b""  # of a frame that the socket did not take as a whole
        # NB: there is one scope per direction for the whole connection, and its deadline is moved
        # now and then. A scope for each frame would cost 13 us.
        self._stall = trio.CancelScope()
        self._silence = trio.CancelScope()

    async def run(self) -> str:
        """Write what is in the outbox until the connection ends, then close the stream.

        Returns: why the connection ended, as a kind, a colon and a text.
        """
        # NB: Trio's own `send` takes two steps of a task, and is the only public one. Without the
        # attribute, the writer's task does all the work. So it does for streams of other kinds,
        # which may encrypt by themselves.
        if type(self._below) is trio.SocketStream and hasattr(self._below.socket, "_sock"):
            self._outbox.write_now = partial(self._write_now, self._below.socket._sock)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._part, self._read_answers, nursery.cancel_scope)
                await self._part(self._write, nursery.cancel_scope)
        finally:
            self._outbox.write_now = cannot_write
            await trio.aclose_forcefully(self._stream)
        return self._reason

    async def _part(self, part: Callable[[], Awaitable[str]], scope: trio.CancelScope) -> None:
        """Run the writer or the reader. The first of the two to end gives the reason, and cancels
        the other.
        """
        try:
            reason = await part()
        except trio.EndOfChannel:
            reason = self._reason
        except TlsError as error:
            reason = f"{error.kind}: {error}"
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            reason = "broken: the connection broke"
        except WireError as error:
            reason = f"protocol: {error}"
        if not scope.cancel_called:
            self._reason = reason
            scope.cancel()

    async def _write(self) -> str:
        while True:
            with self._stall:
                await self._write_on()
            if self._is_sending:
                return "write-timeout: the peer does not read"
            # Nothing was being written: the deadline of an earlier frame passed while the writer
            # was idle.
            self._stall = trio.CancelScope()

    async def _write_on(self) -> None:
        outbox = self._outbox
        while True:
            if self._ping_wanted and not self._rest:
                self._ping_wanted = False
                self._silence.deadline = trio.current_time() + self._config.read_timeout
                await self._send(PING if self._seal is None else self._seal(PING))
                continue
            if not outbox.write_now():
                frame = self._rest or self._next_frame()
                if frame is not None:
                    await self._send(frame)
                    self._rest = b""
                    continue
            await outbox.wait()

    def _write_now(self, socket: socket_module.socket) -> bool:
        """Write the next frame, unless the writer's task is sending one. Return False if that task
        has to go on: more waits, or the connection broke.
        """
        if self._is_sending or self._rest:
            return False
        try:
            frame = self._next_frame()
        except trio.BrokenResourceError:
            return False
        if frame is None:
            return True
        try:
            sent = socket.send(frame)
        except OSError:
            sent = 0
        self._rest = frame[sent:]
        self._counters.frames_sent += not self._rest
        self._counters.bytes_sent += sent
        return not self._rest and not self._outbox.count

    def _next_frame(self) -> bytes | None:
        """Return the next frame to write, or None if nothing waits. The pulse goes first, because
        the liveness of the nodes depends on it.
        """
        seal = self._seal
        pulse = self._outbox.take_pulse()
        if pulse is not None:
            try:
                frame = encode_frame([encode_pulse(pulse)])
                return frame if seal is None else seal(frame)
            except RaftError as error:
                self._outbox.log_unsendable("node heartbeat", error)
        messages = self._outbox.take(self._config.batch_bytes_max - len(MESSAGES_START))
        if not messages:
            return None
        self._counters.messages_sent += len(messages)
        frame = encode_frame([MESSAGES_START, *chain.from_iterable(messages)])
        return frame if seal is None else seal(frame)

    async def _send(self, frame: bytes) -> None:
        until = trio.current_time() + self._config.write_timeout
        if self._stall.deadline == math.inf or self._stall.deadline < until:
            self._stall.deadline = until + self._config.write_timeout * DEADLINE_SLACK
        self._is_sending = True
        await self._below.send_all(frame)
        self._is_sending = False
        self._counters.frames_sent += 1
        self._counters.bytes_sent += len(frame)

    async def _read_answers(self) -> str:
        answers = FrameReader(_ANSWER_BYTES_MAX)
        with self._silence:
            while True:
                with trio.move_on_after(self._config.ping_interval):
                    unasked = await self._stream.receive_some(_ANSWER_BYTES_MAX)
                    return "protocol: the peer talks without being asked" if unasked else _CLOSED
                self._ping_wanted = True
                self._outbox.wake()
                body = await self._read_frame(answers)
                if body is None:
                    return _CLOSED
                if body != _PONG_BODY:
                    return "protocol: the answer to a ping is none"
                self._silence.deadline = math.inf
        return "read-timeout: a ping was not answered"

    async def _read_frame(self, answers: FrameReader) -> bytes | None:
        while (body := answers.next_frame()) is None:
            data = await self._stream.receive_some(_ANSWER_BYTES_MAX)
            if not data:
                return None
            self._counters.bytes_received += len(data)
            answers.feed(data)
        self._counters.frames_received += 1
        return bytes(body)
