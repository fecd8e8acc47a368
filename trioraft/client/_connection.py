"""One connection to one node, and the calls on it.

The file has, in this order: `connect_node`, `Connection`, and `Parts`, the parts of a stream.
"""

from __future__ import annotations

import math
import os
import socket
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, Self

import trio

from .._errors import EntryTooLargeError, OutcomeUnknownError, TransportError, WireError
from .._tasks import beside
from .._types import GroupKey, NodeId
from .._wakeup import Wakeup
from ..sessions import Waiter
from ..transport import (
    AnyAddress,
    CallLink,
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
    Failure,
    Hello,
    Part,
    Request,
    RequestKind,
    Taken,
    Welcome,
    decode_call,
    encode_call,
)

_WINDOW: Final = 8
"""How many parts of a stream may wait for their reader."""


@asynccontextmanager
async def connect_node(
    address: str,
    *,
    cluster_id: str = "",
    node_id: NodeId = 0,
    tls: TlsConfig | None = None,
    config: TcpTransportConfig | None = None,
    network: MemoryNetwork | None = None,
) -> AsyncIterator[Connection]:
    """Open a connection to a node, and keep it while the block runs.

    Args:
        address: ``host:port`` or ``unix:/path``.
        cluster_id: a node of another cluster refuses the connection. Empty: any cluster will do. A
            node takes that from callers on its own machine, and from those with a certificate.
        node_id: the node that is to answer; another one refuses the connection. 0: any node.
        tls: the files with the certificate of this program. Nodes with certificates need it.
        config: its time limits apply, and `insecure`: plain text may leave this machine.
        network: in memory, for tests.

    Raises:
        ConfigError: `address` is none, a certificate cannot be used, or plain text would leave this
            machine.
        TransportError: there is no connection. `kind` says why: ``away``, ``timeout``, ``closed``,
            ``protocol``, ``version``, or the refusal of the node, such as ``wrong-cluster``.

    *Cancellation:* the connection is closed, and the node ends what it did for it.
    """
    config = config or TcpTransportConfig()
    parsed = parse_address(address) if network is None else address
    if not isinstance(parsed, str):
        check_protected(parsed, config, is_encrypted=tls is not None)
    credentials = None if tls is None else await trio.to_thread.run_sync(Credentials, tls)
    hello = Hello(cluster_id, 0, node_id, NO_STORE, 0, CLIENT)
    stream, welcome = await _dial(parsed, credentials, hello, config.connect_timeout, network)
    link = CallLink(
        stream,
        frame_bytes_max=welcome.settings.frame_bytes_max,
        read_timeout=config.read_timeout,
        write_timeout=config.write_timeout,
    )
    connection = Connection(link, address, welcome.sender)
    async with beside(partial(connection.run, config.ping_interval)):
        yield connection


async def _dial(
    address: AnyAddress | str,
    credentials: Credentials | None,
    hello: Hello,
    patience: float,
    network: MemoryNetwork | None,
) -> tuple[trio.abc.Stream, Welcome]:
    """Open a stream, introduce the caller, and make sure that a node answers. All errors name the
    address.
    """
    cluster_id = hello.cluster_id or (credentials.name.cluster if credentials else "")
    stream: trio.abc.Stream | None = None
    try:
        with trio.fail_after(patience):
            if network is not None:
                stream = await network.dial_client(str(address))
            else:
                stream = await _open_stream(parse_address(str(address)))
            try:
                if credentials is not None and not isinstance(address, UnixAddress):
                    stream = await credentials.client_stream(stream)
                welcome = await greet(stream, hello)
                doubt = distrust(stream, cluster_id, welcome.sender)
                if doubt is not None:
                    raise TransportError(doubt[0], welcome.sender, f"refused by us: {doubt[1]}")
                return stream, welcome
            except BaseException:
                await trio.aclose_forcefully(stream)  # noqa: ASYNC102  # waits for nothing
                raise
    except trio.TooSlowError:
        # NB: a machine that is off refuses no connection: it does not answer at all.
        kind = "away" if stream is None else "timeout"
        text = f"{address} did not answer within {patience:g} s"
    except (OSError, UnicodeError) as error:
        kind, text = "away", f"{address} cannot be reached: {_reason(error)}"
    except TlsError as error:
        kind, text = error.kind, f"{address}: {error}"
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        kind, text = "closed", f"{address} has broken the connection without an answer"
    except TransportError as error:
        kind, text = error.kind, f"{address}: {error}"
        if kind == "closed":
            text = f"{address} has closed the connection without an answer"
    if kind == "closed":
        text += ": a node of an older version does so"
    raise TransportError(kind, None, text)


def _reason(error: BaseException) -> str:
    """Return why an address could not be dialled, in the words of the system."""
    if isinstance(error.__cause__, ExceptionGroup):  # trio has tried each IP address of a host
        error = error.__cause__.exceptions[-1]
    if isinstance(error, OSError) and error.errno and not isinstance(error, socket.gaierror):
        return os.strerror(error.errno)
    return getattr(error, "strerror", None) or str(error)


class Connection:
    """A connection to a node. Any number of tasks may call at once."""

    def __init__(self, link: CallLink, address: str, node_id: NodeId) -> None:
        self.address: Final = address
        self.node_id: Final = node_id
        """The node that answers."""
        self._link = link
        self._replies: dict[int, Reply] = {}
        """Take the answers, by the numbers of the requests."""
        self._newest = 0
        self.ended: Final = trio.Event()

    async def call(self, method: str, *arguments: Any) -> Any:
        """Ask the node to do something, and return its answer.

        Args:
            arguments: plain values: None, bool, int, float, str, bytes, lists and dicts of them.

        Raises:
            RaftError: the error that the node has raised, as the same class.
            NotAllowedError: this caller may not do that.
            BusyError: too much is under way. Nothing has happened.
            WireError: an argument is no such value. Nothing has happened.
            TransportError: the connection has ended before. Nothing has happened.
            OutcomeUnknownError: the connection has ended since.

        *Cancellation:* the node is told to end the work. It may be done all the same.
        """
        waiter = Waiter()
        async with self._request(method, arguments, 0, waiter):
            return await waiter.wait()

    @asynccontextmanager
    async def stream(self, method: str, *arguments: Any) -> AsyncIterator[Parts]:
        """Ask the node for a stream: ``async with connection.stream("backup") as parts``, and then
        ``async for part in parts``. At the end of the block the node ends its work.

        Raises:
            RaftError: as `call`; all but `TransportError` come where the parts are read.
        """
        parts = Parts(self._link)
        async with self._request(method, arguments, _WINDOW, parts) as parts.number:
            yield parts

    async def ask(self, group: GroupKey, kind: RequestKind, payload: bytes, reply: Reply) -> int:
        """Pass a request on to a group, and return its number. `reply` gets the answer later.

        Raises:
            EntryTooLargeError, TransportError: as `call`. Nothing has happened.

        *Cancellation:* nothing has happened.
        """
        await self._link.wait_room()
        self._send(Ask(self._newest + 1, group, kind, payload), reply)
        return self._newest

    def cancel(self, number: int) -> None:
        """Tell the node that nobody waits for the answer to a request, unless it has come."""
        if self._replies.pop(number, None) is not None:
            self._link.put(encode_call(Cancel(number)))

    @property
    def has_ended(self) -> bool:
        return self._link.end is not None

    @asynccontextmanager
    async def _request(
        self, method: str, arguments: tuple[Any, ...], window: int, reply: Reply
    ) -> AsyncIterator[int]:
        """Send a request. If there is no answer by the end of the block, tell the node to end its
        work.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        await self._link.wait_room()
        self._send(Request(self._newest + 1, method, arguments, window), reply)
        number = self._newest
        try:
            yield number
        finally:
            self.cancel(number)

    def _send(self, request: Request | Ask, reply: Reply) -> None:
        """Send a request with the next number."""
        link = self._link
        if link.end is not None:
            text = f"the connection with node {self.node_id} at {self.address} has ended"
            raise TransportError(link.end.kind, self.node_id, f"{text}: {link.end}")
        frame = encode_call(request)
        if (size := len(frame) - FRAME_HEADER_SIZE) > link.frame_bytes_max:
            text = f"the request has {size} bytes, and node {self.node_id} reads up to"
            raise EntryTooLargeError(f"{text} {link.frame_bytes_max}")
        self._newest += 1
        link.put(frame)
        self._replies[self._newest] = reply

    async def run(self, ping_interval: float) -> None:
        """Carry the calls until the connection ends. `connect_node` calls this."""
        try:
            await self._link.run(self._read, partial(self._link.ping, ping_interval))
        finally:
            self.ended.set()
            replies, self._replies = self._replies, {}
            for reply in replies.values():
                reply.fail(self._lost())

    async def _read(self, _nursery: trio.Nursery) -> None:
        while (body := await self._link.receive()) is not None:
            match decode_call(body):
                # NB: a caller that has left takes no answer.
                case Answer(number, value):
                    if (reply := self._replies.pop(number, None)) is not None:
                        reply.succeed(value)
                case Failure(number, error):
                    if (reply := self._replies.pop(number, None)) is not None:
                        reply.fail(error)
                case Part(number, data):
                    if isinstance(reply := self._replies.get(number), Parts):
                        reply.add(data)
                case _:
                    raise WireError("a node answers, and does not ask")

    def _lost(self) -> OutcomeUnknownError:
        text = f"the connection with node {self.node_id} at {self.address} has ended"
        return OutcomeUnknownError(
            f"{text} while the node had the request ({self._link.end})",
            advice="it may or may not have been carried out",
        )


class Parts:
    """The parts of a stream, for one task: ``async for part in parts``.

    The iteration ends when the node has sent everything. If the stream is cut off before, or the
    node fails, the iteration raises.
    """

    begun = math.inf

    def __init__(self, link: CallLink) -> None:
        self._link = link
        self.number = 0
        """That of the request."""
        self._parts = deque[bytes]()
        self._end: Exception | None = None
        self._news: Final = Wakeup()
        self._taken = 0

    def add(self, data: bytes) -> None:
        if len(self._parts) >= _WINDOW:
            raise WireError("the node sends more than there is room for")
        self._parts.append(data)
        self._news.set()

    def succeed(self, _result: Any) -> None:
        self.fail(StopAsyncIteration())

    def fail(self, error: Exception) -> None:
        self._end = error
        self._news.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        """Return the next part, as the node has sent it.

        Raises:
            RaftError: the error of the node, or `OutcomeUnknownError` if the connection has ended.

        *Cancellation:* no part is lost.
        """
        await trio.lowlevel.checkpoint()
        while not self._parts:
            if self._end is not None:
                raise self._end
            await self._news.wait()
        part = self._parts.popleft()
        self._taken += 1
        if self._taken * 2 >= _WINDOW and self._end is None:
            self._link.put(encode_call(Taken(self.number, self._taken)))
            self._taken = 0
        return part
