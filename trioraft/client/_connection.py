"""A client's connection to one node, which multiplexes calls and response streams."""

from __future__ import annotations

import math
import os
import random
import socket
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, Final, Self, TypeAlias

import attrs
import trio

from .._errors import (
    EntryTooLargeError,
    OutcomeUnknownError,
    RejectedError,
    TransportError,
    WireError,
)
from .._tasks import beside
from .._types import GroupKey, NodeId
from .._wakeup import Wakeup
from ..replicated import are_large, pack_anywhere
from ..sessions import Waiter
from ..transport import (
    Address,
    CallLink,
    ClientRole,
    Credentials,
    MemoryNetwork,
    Reply,
    TcpTransportConfig,
    TlsConfig,
    TlsError,
    UnixAddress,
    check_protected,
    distrust,
    greet,
    look_up,
    open_stream as _open_stream,
    parse_address,
)
from ..wire import (
    CLIENT,
    FRAME_HEADER_SIZE,
    NO_STORE,
    Answer,
    Ask,
    Cancel,
    EncodedRequest,
    Failure,
    Hello,
    Part,
    Request,
    RequestKind,
    Taken,
    Welcome,
    decode_call,
    encode_call,
    encode_request,
)

_WINDOW: Final = 8
"""The flow-control window: how many parts of a stream may be buffered for the reader."""

_NEXT_ADDRESS_DELAY: Final = 0.25
"""Seconds before the next IP address of a name is tried as well, as in RFC 8305."""

_Opener: TypeAlias = Callable[[], Awaitable[trio.abc.Stream]]

DEFAULT_CONFIG: Final = TcpTransportConfig(connect_timeout=5, ping_interval=1, read_timeout=4)
"""The timeouts for calls of replicated objects, which should leave a silent node quickly."""


@asynccontextmanager
async def connect_node(
    address: str,
    *,
    cluster_id: str = "",
    node_id: NodeId = 0,
    tls: TlsConfig | None = None,
    config: TcpTransportConfig | None = None,
    network: MemoryNetwork | None = None,
    operator: bool = False,
) -> AsyncIterator[Connection]:
    """Connect to one node for the duration of the block.

    Args:
        address: ``host:port``, ``quic://host:port`` or ``unix:/path``. Of a name with several IP
            addresses, the first to complete the handshake is used.
        cluster_id: the expected cluster; a node of another cluster rejects the connection. An empty
            string matches any cluster, but only for local clients and clients with a certificate.
        node_id: the expected node; any other rejects the connection. 0 matches any node.
        tls: the client's certificate, required if the node uses TLS.
        config: supplies the timeouts, and `insecure`, which allows a remote address without TLS.
        network: an in-memory network, for tests.
        operator: see `connect`.

    Raises:
        ConfigError: the address is malformed, a certificate is invalid, or a remote address is used
            without TLS.
        TransportError: the connection failed. Its `kind` is ``away``, ``timeout``, ``closed``,
            ``protocol``, ``version``, or the node's reason for rejecting it, such as
            ``wrong-cluster``.

    *Cancellation:* closes the connection, and the node cancels the calls in flight.
    """
    config = config or TcpTransportConfig()
    parsed = parse_address(address) if network is None else address
    if not isinstance(parsed, str):
        check_protected(parsed, config, is_encrypted=tls is not None)
    credentials = None if tls is None else await trio.to_thread.run_sync(Credentials, tls)

    async def resolve() -> list[_Opener]:
        if network is not None:
            return [partial(network.dial_client, address)]
        if not isinstance(parsed, Address):
            return [partial(_open_stream, parse_address(address))]
        hosts = _shuffled(await look_up(parsed))
        return [partial(_open_stream, attrs.evolve(parsed, host=host)) for host in hosts]

    if isinstance(parsed, UnixAddress):
        credentials = None
    role = ClientRole.OPERATOR if operator else ClientRole.APPLICATION
    hello = Hello(cluster_id, 0, node_id, NO_STORE, role.value, CLIENT)
    async with _connect(resolve, address, credentials, hello, config) as connection:
        yield connection


def _shuffled(hosts: list[str]) -> list[str]:
    """Return IP addresses in random order, except that the resolver's preferred family comes first.

    This spreads clients over the nodes of a name, and lets one that reconnects reach another node.
    """
    shuffled = random.Random().sample(hosts, len(hosts))
    return sorted(shuffled, key=lambda host: (":" in host) != (":" in hosts[0]))


def connect_peer(
    open_stream: _Opener, address: str, cluster_id: str, node_id: NodeId
) -> AbstractAsyncContextManager[Connection]:
    """Like `connect_node`, for a node whose transport opens and secures the stream."""

    async def resolve() -> list[_Opener]:
        await trio.lowlevel.checkpoint()
        return [open_stream]

    hello = Hello(cluster_id, 0, node_id, NO_STORE, ClientRole.NODE.value, CLIENT)
    return _connect(resolve, address, None, hello, DEFAULT_CONFIG)


@asynccontextmanager
async def _connect(
    resolve: Callable[[], Awaitable[list[_Opener]]],
    address: str,
    credentials: Credentials | None,
    hello: Hello,
    config: TcpTransportConfig,
) -> AsyncIterator[Connection]:
    timeout = config.connect_timeout
    try:
        with trio.fail_after(timeout):
            openers = await resolve()
    except (OSError, UnicodeError) as error:
        text = f"{address} cannot be reached: {_reason(error)}"
        raise TransportError("away", None, text) from None
    except trio.TooSlowError:
        raise TransportError("away", None, f"the DNS lookup of {address} timed out") from None
    dials = [partial(_dial, each, address, credentials, hello, timeout) for each in openers]
    stream, welcome = await (dials[0]() if len(dials) == 1 else _race(dials))
    link = CallLink(
        stream,
        frame_bytes_max=welcome.settings.frame_bytes_max,
        read_timeout=config.read_timeout,
        write_timeout=config.write_timeout,
    )
    connection = Connection(link, address, welcome.sender)
    async with beside(partial(connection.run, config.ping_interval)):
        yield connection


async def _race(
    dials: Sequence[Callable[[], Awaitable[tuple[trio.abc.Stream, Welcome]]]],
) -> tuple[trio.abc.Stream, Welcome]:
    """Start the attempts one after another, and return the first to complete its handshake. A TCP
    connection alone proves nothing, because the kernel accepts it for a frozen process too.
    """
    opened = list[tuple[trio.abc.Stream, Welcome]]()
    errors = list[TransportError]()

    async def attempt(number: int, failed: trio.Event) -> None:
        try:
            opened.append(await dials[number]())
            nursery.cancel_scope.cancel()
        except TransportError as error:
            errors.append(error)
            failed.set()

    try:
        async with trio.open_nursery() as nursery:
            for number in range(len(dials)):
                failed = trio.Event()
                nursery.start_soon(attempt, number, failed)
                with trio.move_on_after(_NEXT_ADDRESS_DELAY):
                    await failed.wait()
        if not opened:  # a rejection says more than an address at which nothing listens
            raise min(errors, key=lambda error: error.kind == "away")
        return opened.pop()
    finally:
        for stream, _ in opened:
            await trio.aclose_forcefully(stream)


async def _dial(
    open_stream: _Opener,
    address: str,
    credentials: Credentials | None,
    hello: Hello,
    connect_timeout: float,
) -> tuple[trio.abc.Stream, Welcome]:
    """Open a stream and perform the handshake. Every error message includes the address."""
    cluster_id = hello.cluster_id or (credentials.name.cluster if credentials else "")
    stream: trio.abc.Stream | None = None
    try:
        with trio.fail_after(connect_timeout):
            stream = await open_stream()
            try:
                if credentials is not None:
                    stream = await credentials.client_stream(stream)
                welcome = await greet(stream, hello)
                mismatch = distrust(stream, cluster_id, welcome.sender)
                if mismatch is not None:
                    raise RejectedError(
                        mismatch[0], welcome.sender, f"rejected by this client: {mismatch[1]}"
                    )
                return stream, welcome
            except BaseException:
                await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # does not block
                raise
    except trio.TooSlowError:
        # NB: a host that is powered off does not refuse the connection; the attempt times out.
        kind = "away" if stream is None else "timeout"
        text = f"{address} did not respond within {connect_timeout:g} s"
    except (OSError, UnicodeError) as error:
        kind, text = "away", f"{address} cannot be reached: {_reason(error)}"
    except TlsError as error:
        kind, text = error.kind, f"{address}: {error}"
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        kind, text = "closed", f"{address} reset the connection without responding"
    except RejectedError as error:
        raise RejectedError(error.kind, None, f"{address}: {error}") from None
    except TransportError as error:
        kind, text = error.kind, f"{address}: {error}"
        if kind == "closed":
            text = f"{address} closed the connection without responding"
    if kind == "closed":
        text += ": it may run an older version of trioraft, or be a proxy whose node is down"
    raise TransportError(kind, None, text)


def _reason(error: BaseException) -> str:
    """Return the operating system's description of a failed connection attempt."""
    if isinstance(error.__cause__, ExceptionGroup):  # Trio tried each IP address of the host
        error = error.__cause__.exceptions[-1]
    if isinstance(error, OSError) and error.errno and not isinstance(error, socket.gaierror):
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or str(error)


class Connection:
    """A connection to one node. Tasks may call concurrently."""

    def __init__(self, link: CallLink, address: str, node_id: NodeId) -> None:
        self.address: Final = address
        self.node_id: Final = node_id
        """The id of the node at the other end."""
        self._link = link
        self._replies: dict[int, Reply] = {}
        """The receivers of pending responses, by request number."""
        self._newest = 0
        self._is_alone = False
        """Whether no other request was in flight when the newest one was sent."""
        self.ended: Final = trio.Event()

    async def call(self, method: str, *arguments: Any) -> Any:
        """Call a method on the node, and return its result.

        Args:
            arguments: None, bool, int, float, str, bytes, and lists and dicts of those.

        Raises:
            RaftError: the node raised this error; its class is preserved.
            NotAllowedError: the client lacks the required right.
            BusyError: too many calls are in flight. The call was not executed.
            WireError: an argument is not serializable. Nothing was sent.
            TransportError: the connection was already closed. Nothing was sent.
            OutcomeUnknownError: the connection closed while the call was in flight.

        *Cancellation:* asks the node to cancel the call, which may still complete.
        """
        waiter = Waiter()
        number = await self._request(method, arguments, 0, waiter)
        try:
            return await waiter.wait()
        finally:
            self.cancel(number)

    @asynccontextmanager
    async def stream(self, method: str, *arguments: Any) -> AsyncIterator[Parts]:
        """Call a streaming method, and yield an iterator over the parts of its response.

        Use it as ``async with connection.stream("backup") as parts``, then ``async for part in
        parts``. Leaving the block cancels the work on the node.

        Raises:
            RaftError: see `call`. Errors other than `TransportError` are raised by the iteration.
        """
        parts = Parts(self._link)
        parts.number = await self._request(method, arguments, _WINDOW, parts)
        try:
            yield parts
        finally:
            self.cancel(parts.number)

    async def ask(self, group: GroupKey, kind: RequestKind, payload: bytes, reply: Reply) -> int:
        """Send a request to a group, and return its number. The response goes to `reply`.

        Raises:
            EntryTooLargeError, TransportError: see `call`. Nothing was sent.

        *Cancellation:* nothing was sent.
        """
        await self._link.wait_room()
        self._send(tuple.__new__(Ask, (self._newest + 1, group, kind, payload)), reply)
        return self._newest

    async def start(self, method: str, arguments: Sequence[Any], reply: Reply) -> int:
        """Like `ask`, for a call of a method."""
        await self._link.wait_room()
        self._send(Request(self._newest + 1, method, arguments), reply)
        return self._newest

    def cancel(self, number: int) -> None:
        """Ask the node to cancel a request, unless its response has already arrived."""
        if self._replies.pop(number, None) is not None:
            self._link.put(encode_call(Cancel(number)))

    @property
    def has_ended(self) -> bool:
        return self._link.end is not None

    @property
    def is_waiting(self) -> bool:
        """Whether a request is in flight."""
        return bool(self._replies)

    @property
    def requests(self) -> int:
        """The number of requests sent so far."""
        return self._newest

    async def _request(
        self, method: str, arguments: tuple[Any, ...], window: int, reply: Reply
    ) -> int:
        """Send a request, and return its number."""
        await trio.lowlevel.checkpoint_if_cancelled()
        data = None
        if are_large(arguments, {}):
            data = await pack_anywhere(
                lambda args, _: encode_request(Request(0, method, args, window)), arguments, {}
            )
        await self._link.wait_room()
        if data is None:
            self._send(Request(self._newest + 1, method, arguments, window), reply)
        else:
            self._send(EncodedRequest(self._newest + 1, data), reply)
        return self._newest

    def _send(self, request: Request | EncodedRequest | Ask, reply: Reply) -> None:
        """Assign the next request number, and queue the request."""
        link = self._link
        if link.end is not None:
            text = f"the connection to node {self.node_id} at {self.address} was closed"
            raise TransportError(link.end.kind, self.node_id, f"{text}: {link.end}")
        frame = encode_call(request)
        if (size := len(frame) - FRAME_HEADER_SIZE) > link.frame_bytes_max:
            text = f"the request is {size} bytes, but node {self.node_id} accepts at most"
            raise EntryTooLargeError(f"{text} {link.frame_bytes_max}")
        self._newest += 1
        # The first request of a burst is also alone, but should be sent with the others.
        was_alone, self._is_alone = self._is_alone, not self._replies
        link.put(frame, was_alone and self._is_alone)
        self._replies[self._newest] = reply

    async def run(self, ping_interval: float) -> None:
        """Send and receive frames until the connection closes. `connect_node` runs this."""
        try:
            await self._link.run(self._read, partial(self._link.ping, ping_interval))
        finally:
            self.ended.set()
            replies, self._replies = self._replies, {}
            for reply in replies.values():
                reply.fail(self._lost())

    async def _read(self, _nursery: trio.Nursery) -> None:
        while (body := await self._link.receive()) is not None:
            match message := decode_call(body):
                # NB: a cancelled call has no receiver, so its response is dropped.
                case Answer():  # subpatterns are slow
                    if (reply := self._replies.pop(message.number, None)) is not None:
                        reply.succeed(message.value)
                case Failure(number, error):
                    if (reply := self._replies.pop(number, None)) is not None:
                        reply.fail(error)
                case Part(number, data):
                    if isinstance(reply := self._replies.get(number), Parts):
                        reply.add(data)
                case _:
                    raise WireError("the node sent a request instead of a response")

    def _lost(self) -> OutcomeUnknownError:
        text = f"the connection to node {self.node_id} at {self.address} was closed"
        return OutcomeUnknownError(
            f"{text} while the request was in flight ({self._link.end})",
            advice="it may or may not have been executed",
        )


class Parts:
    """An asynchronous iterator over the parts of a streamed response, for a single task.

    It stops when the node has sent everything, and raises if the connection breaks or the node
    fails first.
    """

    begun = math.inf

    def __init__(self, link: CallLink) -> None:
        self._link = link
        self.number = 0
        """The number of the request."""
        self._parts = deque[bytes]()
        self._end: Exception | None = None
        self._wakeup: Final = Wakeup()
        self._taken = 0

    def add(self, data: bytes) -> None:
        if len(self._parts) >= _WINDOW:
            raise WireError("the node exceeded the stream's flow-control window")
        self._parts.append(data)
        self._wakeup.set()

    def succeed(self, _result: Any) -> None:
        self.fail(StopAsyncIteration())

    def fail(self, error: Exception) -> None:
        self._end = error
        self._wakeup.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        """Return the next part, exactly as the node sent it.

        Raises:
            RaftError: the node's error, or `OutcomeUnknownError` if the connection closed.

        *Cancellation:* no part is lost.
        """
        await trio.lowlevel.checkpoint()
        while not self._parts:
            if self._end is not None:
                raise self._end
            await self._wakeup.wait()
        part = self._parts.popleft()
        self._taken += 1
        if self._taken * 2 >= _WINDOW and self._end is None:
            self._link.put(encode_call(Taken(self.number, self._taken)))
            self._taken = 0
        return part
