"""Client connections.

`CallLink` is used by both ends. A single task writes the queued frames in order, so cancelling a
request cannot interrupt a frame. The client sends pings, and each end closes a connection that is
silent for its `read_timeout`.

`InboundCalls` is the node's end. An `Ask` goes straight to its group. Any other request gets a
task, unless the service has a `call_now` method that returns its result.

- Clients cannot crowd out peers. They have separate connection slots, and their in-flight requests
  are bounded by count and size. One client may use a quarter of each limit.
- Waiting queries have limits of their own, so they cannot lock out the command that they wait for.
- Buffers do not multiply with the number of clients. Beyond a small allowance per connection,
  incomplete requests and unsent responses share one `Buffers` budget.
- The reader yields regularly, so that one client cannot starve the others.
- A failing request does not affect other requests.
- A request is cancelled when the client cancels it or disconnects.
- The node stops reading requests while the client is not reading responses. Clients always read, so
  this cannot deadlock.
"""

from __future__ import annotations

import enum
import logging
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import attrs
import trio

from .._errors import (
    BusyError,
    OutcomeUnknownError,
    RaftError,
    ResultError,
    TransportError,
    WireError,
    explain,
)
from .._types import NodeId
from .._wakeup import Wakeup
from ..observe import Repeats
from ..wire import (
    FRAME_HEADER_SIZE,
    PING,
    PONG,
    Answer,
    Ask,
    Cancel,
    EncodedRequest,
    Failure,
    FrameReader,
    Part,
    Request,
    RequestKind,
    Taken,
    decode_call,
    decode_request,
    encode_call,
    split_request,
)
from ._config import RpcServerConfig
from ._contract import Caller, Service
from ._tcp import quick_receive, quick_send
from ._tls import TlsError

logger = logging.getLogger("trioraft.transport")

_RECEIVE_BYTES: Final = 64 << 10
_QUEUE_BYTES: Final = 256 << 10
"""`wait_room` blocks while this much is queued. Also the approximate size of one write."""
_FRAMES_PER_CHECKPOINT: Final = 256
"""Frames read between checkpoints. Requests that arrive together are then replicated as one batch.
"""
_TASKS_PER_CHECKPOINT: Final = 32
"""Request tasks started between checkpoints, approximately."""
_QUERY: Final = RequestKind.QUERY  # looking up an enum member is slow
_PING_BODY: Final = PING[FRAME_HEADER_SIZE:]
_PONG_BODY: Final = PONG[FRAME_HEADER_SIZE:]
_PONG_SECONDS: Final = 1.0
"""The interval of unrequested pongs while a large frame arrives."""
_ALLOWANCE: Final = 64 << 10
"""Bytes that a connection may buffer in each direction even if `Buffers` is exhausted."""
_OVERDRAFTS: Final = 2
"""Connections that may finish receiving a large frame although `Buffers` is exhausted."""


class ClientRole(enum.IntEnum):
    """What a client says that it is, in the incarnation field of its `Hello`. Each role has its own
    limits, so that applications cannot lock out the others.
    """

    APPLICATION = 0
    OPERATOR = 1
    NODE = 2


@attrs.define
class Buffers:
    """The bytes that several connections have buffered, with a limit for each direction."""

    bytes_max: int
    incoming: int = 0
    outgoing: int = 0
    overdraft: trio.Semaphore = attrs.Factory(lambda: trio.Semaphore(_OVERDRAFTS))
    """Without it, incomplete frames could hold the whole budget and wait for each other."""


class CallLink:
    """One end of a client connection, after the handshake."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        *,
        frame_bytes_max: int,
        read_timeout: float,
        write_timeout: float,
        buffers: Buffers | None = None,
    ) -> None:
        self._buffers = buffers or Buffers(sys.maxsize)
        self.frame_bytes_max: Final = frame_bytes_max
        """The largest body in both directions."""
        self._stream = stream
        self._receive_some, self._send_some = quick_receive(stream), quick_send(stream)
        self._frames = FrameReader(frame_bytes_max)
        self._taken = 0  # frames since the last checkpoint of `receive`
        self._read_timeout, self._write_timeout = read_timeout, write_timeout
        self._queue: deque[bytes] = deque()
        self._size = 0  # of the queue, and of what is being written
        self._wakeup, self._drained = Wakeup(), Wakeup()
        self._lock = trio.Lock()
        self.end: TransportError | None = None
        """Why the connection ended, or None while it is open."""

    async def run(self, *parts: Callable[[trio.Nursery], Awaitable[None]]) -> TransportError:
        """Run the writer and `parts` until one of them returns. Then cancel the rest, close the
        stream and return why the connection ended.

        Args:
            parts: async functions, each called with a nursery for child tasks.
        """
        try:
            async with trio.open_nursery() as nursery:
                for part in (self._write, *parts):
                    nursery.start_soon(self._run_part, part, nursery)
        finally:
            end = self._finish("closed", "this end has closed the connection")
            self._buffers.outgoing -= self._size
            self._size = 0
            self._queue.clear()
            await trio.aclose_forcefully(self._stream)
        return end

    async def _run_part(
        self, part: Callable[[trio.Nursery], Awaitable[None]], nursery: trio.Nursery
    ) -> None:
        try:
            await part(nursery)
            self._finish("closed", "the other end has closed the connection")
        except TransportError as error:
            self._finish(error.kind, str(error))
        except WireError as error:
            self._finish("protocol", str(error))
        except TlsError as error:
            self._finish(error.kind, str(error))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self._finish("broken", "the connection broke")
        except Exception as error:  # noqa: BLE001  # one connection must not end a node, or a caller's program
            self._finish("failed", explain(error)).__cause__ = error
        nursery.cancel_scope.cancel()

    def _finish(self, kind: str, text: str) -> TransportError:
        """Record the first reason for the connection's end, and wake `wait_room`."""
        if self.end is None:
            self.end = TransportError(kind, None, text)
        self._drained.set()
        return self.end

    # Writing.

    def put(self, frame: bytes, at_once: bool = False) -> None:
        """Queue a frame. It is dropped if the connection ends first.

        Args:
            at_once: no other frame is expected soon, so do not wait for the writer to batch it.
        """
        if at_once and not self._size and self.end is None:
            frame = frame[self._send_some(frame) :]
        if frame and self.end is None:
            self._queue.append(frame)
            self._size += len(frame)
            self._buffers.outgoing += len(frame)
            self._wakeup.set()

    def can_buffer(self, size: int) -> bool:
        """Whether the shared budget has capacity for another frame."""
        buffers = self._buffers
        return buffers.outgoing < buffers.bytes_max or self._size + size <= _ALLOWANCE

    @property
    def waiting_bytes(self) -> int:
        """Bytes queued or being written."""
        return self._size

    @property
    def has_room(self) -> bool:
        """Whether the queue has capacity, and no task is waiting for it."""
        return self._size < _QUEUE_BYTES and not self._lock.locked()

    async def wait_room(self) -> None:
        """Wait, in FIFO order, until the queue has capacity or the connection has ended. Not a
        checkpoint if there is capacity.
        """
        if self._size < _QUEUE_BYTES and not self._lock.locked():  # `has_room`, inlined
            return
        async with self._lock:
            while self._size >= _QUEUE_BYTES and self.end is None:
                await self._drained.wait()

    async def _write(self, _nursery: trio.Nursery) -> None:
        while True:
            await self._wakeup.wait()
            while self._queue:
                data = self._take()
                if (sent := self._send_some(data)) < len(data):
                    with trio.move_on_after(self._write_timeout) as scope:
                        await self._stream.send_all(memoryview(data)[sent:] if sent else data)
                    if scope.cancelled_caught:
                        raise TransportError("write-timeout", None, "the other end does not read")
                self._size -= len(data)
                self._buffers.outgoing -= len(data)
                self._drained.set()

    def _take(self) -> bytes:
        """Remove and return the frames for one write."""
        queue = self._queue
        if self._size <= _QUEUE_BYTES:
            data = b"".join(queue)
            queue.clear()
            return data
        frames = [queue.popleft()]
        size = len(frames[0])
        while queue and size + len(queue[0]) <= _QUEUE_BYTES:
            frames.append(queue.popleft())
            size += len(frames[-1])
        return frames[0] if len(frames) == 1 else b"".join(frames)

    # Reading.

    async def receive(self) -> bytes | None:
        """Return the next frame's body, skipping pongs, or None at the end of the stream. For
        buffered frames this is only occasionally a checkpoint.

        Raises:
            WireError: a frame is corrupt.
            TransportError: ``read-timeout``.
            trio.BrokenResourceError: the connection broke.
        """
        self._taken += 1
        if self._taken > _FRAMES_PER_CHECKPOINT:
            self._taken = 1
            await trio.lowlevel.checkpoint()
        while (body := self._frames.next_frame()) in (None, _PONG_BODY):
            if body is not None:
                continue  # a pong only resets the read timeout
            if self._frames.buffered > _ALLOWANCE:
                return await self._receive_large()
            if not await self._fill():
                return None
        return body

    async def _receive_large(self) -> bytes:
        """Return a frame that has begun to arrive, and count it against the shared budget."""
        buffers, counted, has_overdraft = self._buffers, 0, False
        pong_at = trio.current_time() + _PONG_SECONDS
        with trio.CancelScope() as scope:
            try:
                while (body := self._frames.next_frame()) is None:
                    if buffers.incoming >= buffers.bytes_max and not has_overdraft:
                        # Others wait for the overdraft too, so a slow sender must not keep it.
                        scope.relative_deadline = self._read_timeout
                        await buffers.overdraft.acquire()
                        has_overdraft = True
                    await self._fill()
                    buffers.incoming += self._frames.buffered - counted
                    counted = self._frames.buffered
                    if trio.current_time() >= pong_at and not self._size:
                        # The sender's pings are behind this frame, and it must not time out.
                        self.put(PONG)
                        pong_at = trio.current_time() + _PONG_SECONDS
                return body
            finally:
                buffers.incoming -= counted
                if has_overdraft:
                    buffers.overdraft.release()
        raise TransportError("read-timeout", None, "a large request did not arrive in time")

    async def _fill(self) -> bool:
        """Read from the stream once. Return False if it has ended between two frames."""
        with trio.move_on_after(self._read_timeout) as scope:
            data = await self._receive_some(_RECEIVE_BYTES)
        if scope.cancelled_caught:
            text = f"no data from the other end for {self._read_timeout:g} s"
            raise TransportError("read-timeout", None, text)
        if not data and self._frames.buffered:
            raise WireError("the connection closed in the middle of a frame")
        self._frames.feed(data)
        self._taken = 1
        return bool(data)

    async def ping(self, interval: float, _nursery: trio.Nursery) -> None:
        """Send a ping every `interval` seconds until cancelled. Clients pass this to `run`."""
        while True:
            await trio.sleep(interval)
            self.put(PING)


SHARE: Final = 4
"""One client may use 1/SHARE of the limits for all clients."""


@attrs.define
class Load:
    """The number of in-flight client requests, and the bytes of requests and responses."""

    requests: int = 0
    size: int = 0

    def add(self, requests: int, size: int) -> None:
        self.requests += requests
        self.size += size


def _is_wait(request: Request) -> bool:
    """Whether this is a round of a waiting query, possibly on its way through another node."""
    if request.method in ("relay", "relayed"):
        return len(request.arguments) > 1 and request.arguments[1] == "wait"
    return request.method == "wait"


@attrs.define(eq=False)
class _InFlight:
    """A request that is being executed in a task."""

    room: int
    """Flow-control credit: how many more stream parts the client accepts."""
    size: int
    is_wait: bool
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    has_room: Wakeup = attrs.Factory(Wakeup)


class _Reply:
    """Sends a group's result to the client. Implements `Reply`."""

    __slots__ = ("_calls", "_number", "_size", "begun", "on_leave")

    def __init__(self, calls: InboundCalls, number: int, size: int) -> None:
        self._calls: InboundCalls | None = calls
        self._number, self._size = number, size
        self.begun = trio.current_time()
        self.on_leave: Callable[[], None] | None = None
        """Set by the group, to interrupt a query if the client cancels or disconnects."""

    def leave(self) -> None:
        if self.on_leave is not None:
            self.on_leave()

    def succeed(self, result: Any) -> None:
        calls, self._calls = self._calls, None
        if calls is not None:
            calls.answer(self._number, self._size, result)

    def fail(self, error: Exception) -> None:
        calls, self._calls = self._calls, None
        if calls is not None:
            calls.send_error(self._number, self._size, error)


class InboundCalls:
    """Executes the requests of one client connection."""

    def __init__(
        self,
        link: CallLink,
        caller: Caller,
        service: Service,
        *,
        node_id: NodeId,
        config: RpcServerConfig,
        total: Load,
        repeats: Repeats,
        share: int = SHARE,
        total_waits: Load | None = None,
    ) -> None:
        """
        Args:
            total: the combined load of all clients.
            share: this client may use 1/share of the limits.
            total_waits: like `total`, for waiting queries.
        """
        self._share = share
        self._link, self._caller, self._service = link, caller, service
        self._call_now = getattr(service, "call_now", None)
        self._node_id, self._config, self._repeats = node_id, config, repeats
        self._total, self._own = total, Load()
        self._total_waits, self._own_waits = total_waits or Load(), Load()
        self._in_flight: dict[int, _InFlight] = {}
        self._queries: dict[int, _Reply] = {}
        self._newest = 0

    async def run(self) -> TransportError:
        """Serve the connection until it ends, and return why it has ended."""
        try:
            return await self._link.run(self._read)
        finally:
            for reply in [*self._queries.values()]:
                reply.leave()

    async def _read(self, nursery: trio.Nursery) -> None:
        link = self._link
        while True:
            await link.wait_room()
            body = await link.receive()
            if body is None:
                return
            if body == _PING_BODY:
                link.put(PONG)
                continue
            if len(body) > _ALLOWANCE and self._begin_if_long(nursery, body):
                continue
            match decode_call(body):
                case Ask() as ask:
                    self._submit(ask, len(body))
                case Request() as request:
                    self._note_number(request.number)
                    self._begin(nursery, request, len(body))
                    if request.number % _TASKS_PER_CHECKPOINT == 0:
                        await trio.lowlevel.checkpoint()
                case Taken(number, parts) if number in self._in_flight:
                    self._in_flight[number].room += parts
                    self._in_flight[number].has_room.set()
                case Cancel(number) if number in self._in_flight:
                    self._in_flight[number].scope.cancel()
                case Cancel(number) if number in self._queries:
                    self._queries[number].leave()
                case Taken() | Cancel():
                    pass  # the response has already been sent
                case _:
                    raise WireError("a client must not send responses")

    def _submit(self, request: Ask, size: int) -> None:
        """Give a request to its group."""
        self._note_number(request.number)
        reason = self._why_busy(size)
        if reason is not None:
            self._link.put(encode_call(Failure(request.number, BusyError(reason))))
            return
        self._load(1, size)
        reply = _Reply(self, request.number, size)
        if request.kind is _QUERY:
            self._queries[request.number] = reply
        self._service.ask(self._caller, request, reply)

    def answer(self, number: int, size: int, result: Any) -> None:
        """Send the result of a request that was `size` bytes long."""
        self._queries.pop(number, None)
        try:
            if self._link.waiting_bytes > self._config.client_bytes_max // self._share:
                raise OutcomeUnknownError(
                    "the client reads responses too slowly, so this result was dropped"
                )
            frame = encode_call(tuple.__new__(Answer, (number, result)))
            self._check_size(frame, "the result")
            self._check_buffers(frame)
        except RaftError as error:
            self.send_error(number, size, error)
            return
        self._load(-1, -size)
        self._link.put(frame, not self._own.requests)

    def send_error(self, number: int, size: int, error: Exception) -> None:
        """Send an error response."""
        self._queries.pop(number, None)
        self._load(-1, -size)
        if not isinstance(error, RaftError):
            error = RaftError(explain(error))
        self._link.put(encode_call(Failure(number, error)))

    def _load(self, requests: int, size: int) -> None:
        own, total = self._own, self._total  # `Load.add`, inlined
        own.requests += requests
        own.size += size
        total.requests += requests
        total.size += size

    def _note_number(self, number: int) -> None:
        if number <= self._newest:
            raise WireError(f"request {number} follows request {self._newest}")
        self._newest = number

    def _begin_if_long(self, nursery: trio.Nursery, body: bytes) -> bool:
        """Start a task for a request that takes long to decode, if the service has threads for it.
        The reader continues meanwhile, so pings and the calls of other groups do not wait.
        """
        thread_for = getattr(self._service, "thread_for", None)
        if thread_for is None or (encoded := split_request(body)) is None:
            return False
        if (in_thread := thread_for(encoded.data)) is None:
            return False
        self._note_number(encoded.number)
        if (reason := self._why_busy(len(body))) is not None:
            self._link.put(encode_call(Failure(encoded.number, BusyError(reason))))
        else:
            in_flight = self._in_flight[encoded.number] = _InFlight(0, 0, is_wait=False)
            self._count(in_flight, 1, len(body))
            nursery.start_soon(self._decode_and_begin, nursery, encoded, in_thread)
        return True

    async def _decode_and_begin(
        self,
        nursery: trio.Nursery,
        encoded: EncodedRequest,
        in_thread: Callable[[Callable[[], Request]], Awaitable[Request]],
    ) -> None:
        in_flight = self._in_flight[encoded.number]
        size = in_flight.size
        try:
            with in_flight.scope:
                request = await in_thread(partial(decode_request, encoded))
        except WireError as error:
            self._link.put(encode_call(Failure(encoded.number, error)))
            return
        finally:
            self._count(in_flight, -1, -size)
            del self._in_flight[encoded.number]
        if not in_flight.scope.cancel_called:
            self._begin(nursery, request, size)

    def _begin(self, nursery: trio.Nursery, request: Request, size: int) -> None:
        is_wait = _is_wait(request)
        reason = self._why_no_wait(size) if is_wait else self._why_busy(size)
        if reason is not None:
            self._link.put(encode_call(Failure(request.number, BusyError(reason))))
            return
        # NB: a task waits for capacity in the queue before it responds.
        if self._link.has_room and (frame := self._answer_now(request)) is not None:
            self._link.put(frame)
            return
        in_flight = self._in_flight[request.number] = _InFlight(request.window, 0, is_wait)
        self._count(in_flight, 1, size)
        nursery.start_soon(self._execute, request, in_flight)

    def _why_busy(self, size: int) -> str | None:
        config, whose, where = self._config, "this client has", "in flight at node"
        for load, share in ((self._own, self._share), (self._total, 1)):
            if load.requests >= config.client_requests_max // share:
                text = f"{whose} {load.requests} requests {where}"
                return f"{text} {self._node_id}: retry later"
            # NB: an oversized request is accepted if nothing else is in flight.
            if load.size and load.size + size > config.client_bytes_max // share:
                return f"{whose} {load.size} bytes {where} {self._node_id}: retry later"
            whose = "clients have"
        return None

    def _why_no_wait(self, size: int) -> str | None:
        for whose, load, share in (
            ("this client has", self._own_waits, self._share),
            ("clients have", self._total_waits, 1),
        ):
            if load.requests >= self._config.client_waiters_max // share:
                limit = "client_waiters_max"
            elif load.size and load.size + size > self._config.client_bytes_max // share:
                limit = "client_bytes_max"
            else:
                continue
            return (
                f"{whose} {load.requests} queries waiting at node {self._node_id}: wait in fewer"
                f" calls, or raise {limit}"
            )
        return None

    def _count(self, in_flight: _InFlight, requests: int, size: int) -> None:
        in_flight.size += size
        if in_flight.is_wait:
            self._own_waits.add(requests, size)
            self._total_waits.add(requests, size)
        else:
            self._load(requests, size)

    async def _execute(self, request: Request, in_flight: _InFlight) -> None:
        try:
            with in_flight.scope:
                frame = await self._answer(request, in_flight)
                self._count(in_flight, 0, len(frame))
                await self._link.wait_room()
                self._link.put(frame)
        finally:
            self._count(in_flight, -1, -in_flight.size)
            del self._in_flight[request.number]

    async def _answer(self, request: Request, in_flight: _InFlight) -> bytes:
        """Execute a request and return the response frame."""
        number, method = request.number, request.method
        send = partial(self._send_part, number, in_flight) if request.window else None
        try:
            value = await self._service.call(self._caller, method, request.arguments, send)
            return self._encode_result(request, value)
        except Exception as error:  # noqa: BLE001  # the fault of one request must not end others
            return self._encode_failure(request, error)

    def _answer_now(self, request: Request) -> bytes | None:
        """Like `_answer`, without the cost of a task. Return None if the request needs one."""
        if self._call_now is None or request.window:
            return None
        try:
            value = self._call_now(self._caller, request.method, request.arguments)
            return None if value is None else self._encode_result(request, value)
        except Exception as error:  # noqa: BLE001  # as in `_answer`
            return self._encode_failure(request, error)

    def _encode_result(self, request: Request, value: Any) -> bytes:
        frame = encode_call(tuple.__new__(Answer, (request.number, value)))
        self._check_size(frame, f"the result of {request.method!r}")
        self._check_buffers(frame)
        return frame

    def _encode_failure(self, request: Request, error: Exception) -> bytes:
        if not isinstance(error, RaftError):
            method = request.method
            text = f"{method!r} has failed on node {self._node_id}"
            self._repeats.log(logger, logging.ERROR, f"call {method}", "%s", text, exc_info=error)
            error = RaftError(f"{text} (see its log for the traceback): {explain(error)}")
        return encode_call(Failure(request.number, error))

    def _check_size(self, frame: bytes, what: str) -> None:
        size, limit = len(frame) - FRAME_HEADER_SIZE, self._link.frame_bytes_max
        if size > limit:
            raise ResultError(f"{what} has {size} bytes; the frame limit is {limit}")

    def _check_buffers(self, frame: bytes) -> None:
        if not self._link.can_buffer(len(frame)):
            raise OutcomeUnknownError(
                f"the clients of node {self._node_id} read responses too slowly, so this result was"
                " dropped (client_bytes_max)"
            )

    async def _send_part(self, number: int, in_flight: _InFlight, data: bytes) -> None:
        """Send one part of a stream, once the client has credit for it."""
        frame = encode_call(Part(number, data))
        self._check_size(frame, "a part of the stream")
        self._count(in_flight, 0, len(frame))
        try:
            await trio.lowlevel.checkpoint()
            while not in_flight.room:
                await in_flight.has_room.wait()
            await self._link.wait_room()
        finally:
            self._count(in_flight, 0, -len(frame))
        in_flight.room -= 1
        self._link.put(frame)
