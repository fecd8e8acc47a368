"""One QUIC connection as a `trio.abc.Stream`.

- Each side opens two unidirectional streams: one for its data, and one for *credit*, the number of
  bytes that its application has read. aioquic's own flow control does not wait for the application,
  so it would buffer without limit behind a stalled reader.
- Closing ends the data stream. The other side then has all data, and closes the connection. So, as
  with TCP, what was written before a close still arrives, but only while the event loop runs.
- An exception in aioquic ends that connection only.
"""

from __future__ import annotations

import logging
import math
import operator
import struct
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import trio
from aioquic.quic import events
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.packet import QuicProtocolVersion

from ..._wakeup import Wakeup

logger = logging.getLogger("trioraft.transport")

WINDOW: Final = 256 << 10
"""How many bytes a sender may be ahead of the reading application."""

LINGER_SECONDS: Final = 10.0
"""How long a closed stream may take to deliver its remaining data."""

DATAGRAM_BYTES_MAX: Final = 2048
"""The size of the receive buffer. aioquic sends at most 1,200 bytes, which fits any path."""

BATCH: Final = 32
"""Datagrams to read between two checkpoints."""

_GRACE_SECONDS: Final = 0.5
"""Time to read the socket once more before an unanswered write ends the connection."""

_COUNT: Final = struct.Struct("<Q")
_CLIENT_STREAMS: Final = 2, 6
_SERVER_STREAMS: Final = 3, 7
"""The ids of a side's data and credit streams."""

SocketAddress: TypeAlias = Any
"""An address as the `socket` module has it."""


def configuration(**options: Any) -> QuicConfiguration:
    """Return the settings that both sides share, together with `options`."""
    return QuicConfiguration(
        alpn_protocols=["trioraft/1"],
        supported_versions=[QuicProtocolVersion.VERSION_1],
        # Longer than any `read_timeout`: the library's pings detect dead connections.
        idle_timeout=7200,
        # This bounds data that has arrived out of order. aioquic grows it up to 16-fold with use.
        max_data=WINDOW // 4,
        max_stream_data=WINDOW // 4,
        **options,
    )


class QuicStream(trio.abc.Stream):
    """The owner of the socket passes datagrams to `feed`, then calls `step`, and runs `run`."""

    def __init__(
        self,
        quic: QuicConnection,
        send: Callable[[bytes, SocketAddress], None],
        *,
        on_event: Callable[[events.QuicEvent], None] = lambda _: None,
        silence_max: float = math.inf,
    ) -> None:
        """
        Args:
            send: sends a datagram without blocking. It may drop it.
            on_event: gets the events that do not concern the data.
            silence_max: the seconds after a write within which some datagram must arrive.
        """
        self._quic, self._send, self._on_event = quic, send, on_event
        self._silence_max = silence_max
        own, other = _CLIENT_STREAMS, _SERVER_STREAMS
        if not quic.configuration.is_client:
            own, other = other, own
        (self._data_out, self._credit_out), (self._data_in, self._credit_in) = own, other
        self._inbox, self._credits = bytearray(), bytearray()
        self._written = self._transmitted = self._granted = self._read = self._reported = 0
        self._is_connected = self._is_closed = self._is_at_end = self._is_overdue = False
        self._end: OSError | None = None
        self._silent_at = self._linger_until = math.inf
        self._timer = trio.CancelScope()
        self._readable, self._writable = Wakeup(), Wakeup()

    # --- the side of the socket -------------------------------------------------------------------

    def feed(self, datagram: bytes, source: SocketAddress) -> None:
        """Process a datagram."""
        self._silent_at, self._is_overdue = math.inf, False
        self._guard(self._quic.receive_datagram, datagram, source, trio.current_time())

    def step(self) -> None:
        """Handle the connection's events, and send what is due."""
        self._guard(self._step)

    def fail(self, error: OSError) -> None:
        """End the connection, and notify the other side if possible. Unsent data is lost."""
        if self._end is None:
            self._end = error
            self._guard(self._notify_end, even_if_ended=True)
            self._timer.cancel()
            self._readable.set()
            self._writable.set()

    async def run(self) -> None:
        """Run the timers until the connection ends.

        Cancellation: the connection ends.
        """
        try:
            self.step()
            while self._end is None:
                with self._timer:
                    await trio.sleep_forever()
                self._timer, now = trio.CancelScope(), trio.current_time()
                if now >= self._silent_at and not self._is_overdue:
                    # This process may have been stalled, with the response waiting in its socket.
                    self._silent_at, self._is_overdue = now + _GRACE_SECONDS, True
                if now >= min(self._silent_at, self._linger_until):
                    self.fail(TimeoutError("the other side does not respond"))
                self._guard(self._quic.handle_timer, now)
                self.step()
        finally:
            self.fail(ConnectionAbortedError("the connection was closed"))

    def _guard(self, call: Callable[..., None], *given: Any, even_if_ended: bool = False) -> None:
        if self._end is None or even_if_ended:
            try:
                call(*given)
            except Exception as error:  # others share the listener's task
                logger.debug("a QUIC connection failed", exc_info=True)
                self.fail(ConnectionAbortedError(f"QUIC failed: {error!r}"))

    def _step(self) -> None:
        while self._end is None and (event := self._quic.next_event()) is not None:
            if isinstance(event, events.StreamDataReceived):
                self._take(event)
            elif isinstance(event, events.HandshakeCompleted):
                # Streams must be opened in the order of their ids, and credit may be due first.
                self._quic.send_stream_data(self._data_out, b"")
                self._is_connected = True
                self._writable.set()
            else:
                self._on_event(event)
        self._transmit()
        if self._is_at_end or self._quic.is_closing():
            self.fail(ConnectionResetError("the QUIC connection was closed"))
        due = min(self._quic.get_timer() or math.inf, self._silent_at, self._linger_until)
        if due < self._timer.deadline:  # an early wakeup is cheaper than moving it both ways
            self._timer.deadline = due

    def _transmit(self) -> None:
        for datagram, target in self._quic.datagrams_to_send(trio.current_time()):
            self._transmitted += len(datagram)
            self._send(datagram, target)

    def _notify_end(self) -> None:
        self._quic.close()
        self._transmit()

    def _take(self, event: events.StreamDataReceived) -> None:
        if event.stream_id == self._data_in:
            self._inbox += b"" if self._is_closed else event.data
            self._is_at_end |= event.end_stream
            self._readable.set()
        elif event.stream_id == self._credit_in:
            self._credits += event.data
            if whole := len(self._credits) // _COUNT.size * _COUNT.size:
                (self._granted,) = _COUNT.unpack_from(self._credits, whole - _COUNT.size)
                del self._credits[:whole]
                self._writable.set()
        if (
            event.stream_id not in (self._data_in, self._credit_in)
            or len(self._inbox) > WINDOW
            # Credit for data that has not left would let a few packets fill aioquic's send queue.
            or self._granted > min(self._written, self._transmitted)
        ):
            self._inbox.clear()
            self._is_at_end = False
            self.fail(ConnectionAbortedError("the other side violated flow control"))

    # --- the side of the application --------------------------------------------------------------

    async def wait_connected(self) -> None:
        """Wait for the end of the QUIC handshake.

        Raises:
            OSError: the connection has ended.
        """
        await self._wait(self._writable, lambda: self._is_connected)
        if self._end is not None:
            raise self._end

    async def _wait(self, wakeup: Wakeup, is_ready: Callable[[], object]) -> None:
        """Wait until `is_ready`, or until the connection ends. Always a checkpoint."""
        if self._is_closed or self._end is not None or is_ready():
            await trio.lowlevel.checkpoint()
        while not (self._is_closed or self._end is not None or is_ready()):
            await wakeup.wait()
        if self._is_closed:
            raise trio.ClosedResourceError("this stream was closed")

    def _room(self) -> int:
        return max(0, WINDOW - (self._written - self._granted))

    def _write(self, stream_id: int, data: bytes, *, is_last: bool = False) -> None:
        self._silent_at = min(self._silent_at, trio.current_time() + self._silence_max)
        self._guard(self._quic.send_stream_data, stream_id, data, is_last)
        self.step()

    async def wait_send_all_might_not_block(self) -> None:
        await self._wait(self._writable, self._room)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data`, waiting while the other side is `WINDOW` bytes behind.

        Cancellation: a part may have been sent. Close the stream.
        """
        with memoryview(data) as whole:
            start = 0
            while True:
                await self._wait(self._writable, self._room)
                if self._end is not None:
                    raise trio.BrokenResourceError(str(self._end))
                piece = bytes(whole[start : start + self._room()])
                start += len(piece)
                self._written += len(piece)
                if piece:
                    self._write(self._data_out, piece)
                if start == len(whole):
                    return

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the available data, or ``b""`` once the other side has closed the stream.

        Cancellation: no data is lost.
        """
        if (size := WINDOW if max_bytes is None else operator.index(max_bytes)) < 1:
            raise ValueError("max_bytes must be at least 1")
        await self._wait(self._readable, lambda: self._inbox)
        if not (self._inbox or self._is_at_end):
            raise trio.BrokenResourceError(str(self._end))
        data = bytes(self._inbox[:size])
        del self._inbox[:size]
        self._read += len(data)
        if self._read - self._reported >= WINDOW // 4:
            self._reported = self._read
            self._write(self._credit_out, _COUNT.pack(self._read))
        return data

    async def aclose(self) -> None:
        """Close the stream. What was written is delivered in the background, for at most
        `LINGER_SECONDS`.
        """
        if not self._is_closed:
            self._is_closed = True
            self._inbox.clear()
            self._readable.set()
            self._writable.set()
            if self._is_connected:
                self._linger_until = trio.current_time() + LINGER_SECONDS
                self._write(self._data_out, b"", is_last=True)
            else:
                self.fail(ConnectionAbortedError("the connection was closed"))
        await trio.lowlevel.checkpoint()
