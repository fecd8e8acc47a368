"""The sender task of an outgoing connection, after the handshake.

- One task receives batches from the `Outbox` and writes frames; another reads pongs. Cancellation
  can interrupt a frame only when it also closes the connection.
- All waiting messages are merged into one frame, up to `batch_bytes_max`. Frames grow with the
  load, and no message waits for a frame to fill.
- On a nearly idle node, `SendRound` writes directly to the socket (plain or under TLS) while the
  sender task is idle. The task writes whatever the socket did not accept.
- Frames are encrypted as they are built (`TlsStream.seal`) and must be written in that order.
- A ping is sent `ping_interval` after the last pong, even on a busy connection. Otherwise small
  writes to a dead peer could sit in the kernel's buffer for hours. The connection ends if no pong
  arrives within `read_timeout`.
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
"""A per-frame deadline is extended by this fraction of its timeout, so that it rarely has to move.
"""
_CLOSED = "closed: the peer closed the connection"


class OutgoingConnection:
    """Writes an outbox's messages to a stream, and monitors the peer with pings."""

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
        self._rest = b""  # the unwritten tail of a frame
        # NB: each direction has one cancel scope with a moving deadline. A scope per frame would
        # cost 13 us.
        self._stall = trio.CancelScope()
        self._silence = trio.CancelScope()

    async def run(self) -> str:
        """Send until the connection ends, close the stream, and return why as ``code: text``."""
        # NB: Trio has no public synchronous `send`, hence `_sock`. Without that attribute, and for
        # other stream types (which may encrypt), the sender task does all the writing.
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
        """Run the writer or the reader. The first to finish sets the reason and ends both."""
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
                await self._write_forever()
            if self._is_sending:
                return "write-timeout: the peer does not read"
            # The deadline of an earlier frame expired while the writer was idle.
            self._stall = trio.CancelScope()

    async def _write_forever(self) -> None:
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
            # NB: an earlier frame's deadline may have expired after this task was woken. In `_send`
            # that would count as a write timeout.
            await trio.lowlevel.checkpoint_if_cancelled()

    def _write_now(self, socket: socket_module.socket) -> bool:
        """Try to write the next frame without blocking. Return False if work remains for the sender
        task: it is mid-frame, more is queued, or the connection broke.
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
        """Build the next frame, if anything is queued. The node heartbeat goes first, because
        liveness depends on it.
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
                    return "protocol: the peer sent unexpected data" if unasked else _CLOSED
                self._ping_wanted = True
                self._outbox.wake()
                body = await self._read_frame(answers)
                if body is None:
                    return _CLOSED
                if body != _PONG_BODY:
                    return "protocol: the response to a ping is not a pong"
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
