"""`TcpTransport`, and the TCP and Unix socket code beneath it.

Each node dials all its peers and uses those connections only for sending, so simultaneous dialling
needs no tie-break. `RpcServer` handles the incoming connections.

Unix sockets connect nodes on one host, with file permissions as access control:

- A killed process leaves its socket file behind, which blocks `bind`. A new listener removes the
  file, but only if it is a socket and a test connection is refused.
- Between `bind` and `listen` a live socket also looks stale. So the test, removal, `bind` and
  `listen` run under a lock on the directory, which leaves no lock file.
- The mode is set to 0o600 before the first connection is possible.
- On close, the listener removes the file if it is still its own. It does so before closing the
  socket, while no other process would replace the file.
"""

from __future__ import annotations

import errno
import os
import random as random_module
import socket
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar
from weakref import WeakValueDictionary

import trio

from .._errors import TransportError, check_kind
from .._fairness import yield_gil_for
from .._types import NodeId
from ..observe import Repeats
from ..wire import FRAME_OVERHEAD_MAX, Envelope, Pulse
from ._config import (
    Address,
    AnyAddress,
    QuicAddress,
    TcpTransportConfig,
    UnixAddress,
    check_protected,
    parse_address,
)
from ._contract import Identity, MultiplexedTransport, Receiver, SendPiece, TransportStatistics
from ._forking import close_in_children, connect_socket
from ._outbox import SendRound
from ._peer import LossReporter, OpenStream, Peer
from ._tls import NO_TLS, Credentials, TlsError

S = TypeVar("S", bound=trio.abc.Stream)

_MODE = 0o600
"""Only the owner may connect."""
_LOCK_SECONDS = 0.01
"""Polling interval for the directory lock, which is held for only a few system calls."""


async def open_unix(address: UnixAddress) -> trio.SocketStream:
    """Dial a socket file.

    Raises:
        OSError: no process listens there, or the backlog of the listener is full.
    """
    stream = await connect_socket(socket.AF_UNIX, address.path)
    try:
        # NB: with a full backlog Linux returns EAGAIN, which looks like a connection in progress
        # although there is none.
        stream.socket.getpeername()
    except OSError:
        await trio.aclose_forcefully(stream)
        raise
    return stream


class UnixListener(trio.abc.Listener[trio.SocketStream]):
    """A listener that removes its socket file when it is closed."""

    def __init__(self, address: UnixAddress, bound: socket.socket) -> None:
        self.address = address
        self._listener = trio.SocketListener(trio.socket.from_stdlib_socket(bound))
        self._file: tuple[int, int] | None = _identity(Path(address.path))
        close_in_children(self._listener)

    async def accept(self) -> trio.SocketStream:
        return await self._listener.accept()

    async def aclose(self) -> None:
        path, file, self._file = Path(self.address.path), self._file, None
        try:
            # Remove the file only once, and only if it is still ours. If the socket is already
            # closed, we are a forked child and the file belongs to the parent.
            is_open = self._listener.socket.fileno() >= 0
            if file is not None and is_open and _identity(path) == file:
                path.unlink()
        except OSError:
            # The file is gone already, or cannot be removed: the next listener removes what is
            # left.
            pass
        await self._listener.aclose()


async def open_unix_listener(address: UnixAddress, backlog: int) -> UnixListener:
    """Listen on a socket file.

    Raises:
        OSError: another process listens there, the path is not a socket, or the file cannot be
            created.

    Cancellation: has no effect on the file system.
    """
    await trio.lowlevel.checkpoint()
    path = Path(address.path)
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        async with _locked(directory):
            _remove_stale(path)
            return UnixListener(address, _listen(path, backlog))
    finally:
        os.close(directory)


@asynccontextmanager
async def _locked(directory: int) -> AsyncIterator[None]:
    """Lock a directory while a block runs."""
    import fcntl  # imported here: it exists only where there are Unix sockets

    while True:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            await trio.sleep(_LOCK_SECONDS)
    try:
        yield
    finally:
        # Closing the descriptor is not enough: a forked child may hold a copy.
        fcntl.flock(directory, fcntl.LOCK_UN)


def _remove_stale(path: Path) -> None:
    """Remove a socket file that was left behind by a process that is gone."""
    try:
        found = path.lstat()
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(found.st_mode):
        raise FileExistsError(errno.EEXIST, "the path exists and is not a socket", str(path))
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            path.unlink()
            return
        except BlockingIOError:
            pass  # the backlog is full, so a process is listening
    raise OSError(errno.EADDRINUSE, "another process listens there", str(path))


def _listen(path: Path, backlog: int) -> socket.socket:
    made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        made.setblocking(False)
        made.bind(str(path))
    except BaseException:
        made.close()
        raise
    try:
        # Nobody can connect before `listen`, so the mode up to this point does not matter.
        path.chmod(_MODE)
        made.listen(backlog)
    except BaseException:
        path.unlink(missing_ok=True)
        made.close()
        raise
    return made


def _identity(path: Path) -> tuple[int, int]:
    """Return the device and inode, which distinguish a file from a later one at the same path."""
    found = path.lstat()
    return found.st_dev, found.st_ino


# Expected upper bound for a DNS lookup in a thread.
LOOK_UP_SECONDS = 1.0
# A lookup times out after this fraction of the caller's deadline, so that the error can blame DNS.
_LOOK_UP_SHARE = 0.9
# Connect timeout for each of a name's IP addresses except the last.
_NEXT_SECONDS = 1.0

_limiters: Final = trio.lowlevel.RunVar[WeakValueDictionary[str, trio.CapacityLimiter]](
    "trioraft DNS lookups"
)


async def look_up(address: Address) -> list[str]:
    """Resolve a host to its IP addresses.

    An unresponsive DNS server can block a thread for 30 seconds or more. So each name gets at most
    one thread, outside Trio's default limiter, which the application shares.

    Raises:
        OSError: the name does not exist, or the lookup timed out.
    """
    ask = partial(socket.getaddrinfo, address.host, address.port, type=socket.SOCK_STREAM)
    try:
        found = ask(flags=socket.AI_NUMERICHOST)
    except socket.gaierror:  # it is a name
        limiters = _limiters.get(WeakValueDictionary())
        _limiters.set(limiters)
        limiter = limiters.setdefault(address.host, trio.CapacityLimiter(1))
        yield_gil_for(LOOK_UP_SECONDS)
        timeout = trio.current_effective_deadline() - trio.current_time()
        with trio.move_on_after(max(0, timeout * _LOOK_UP_SHARE)) as scope:
            found = await trio.to_thread.run_sync(ask, limiter=limiter, abandon_on_cancel=True)
        if scope.cancelled_caught:
            raise OSError(f"the DNS lookup of {address.host} timed out") from None
    return list(dict.fromkeys(str(place[0]) for *_, place in found))


async def _dial(address: Address, connect: Callable[[str, int], Awaitable[S]]) -> S:
    *others, last = await look_up(address)
    for host in others:
        with trio.move_on_after(_NEXT_SECONDS), suppress(OSError):
            return await connect(host, address.port)
    return await connect(last, address.port)


async def _connect(ip: str, port: int) -> trio.SocketStream:
    return await connect_socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, (ip, port))


def set_options(stream: trio.SocketStream, *, nodelay: bool, keepalive: bool) -> None:
    # NB: trio switches NODELAY on for every stream, so False must be set explicitly.
    stream.setsockopt(trio.socket.IPPROTO_TCP, trio.socket.TCP_NODELAY, int(nodelay))
    stream.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_KEEPALIVE, int(keepalive))


def quick_receive(
    stream: trio.abc.ReceiveStream,
) -> Callable[[int], Awaitable[bytes | bytearray]]:
    """Return a `receive_some` for a stream that is read continuously. For a plain socket it waits
    for readability first, which halves the task switches because data is rarely ready.
    """
    if type(stream) is not trio.SocketStream or not hasattr(stream.socket, "_sock"):
        return stream.receive_some
    carrier: socket.socket = stream.socket._sock

    async def receive_some(bytes_max: int) -> bytes:
        try:
            while True:
                if carrier.fileno() < 0:
                    raise trio.ClosedResourceError("this stream was closed")
                await trio.lowlevel.wait_readable(carrier)
                try:
                    return carrier.recv(bytes_max)
                except BlockingIOError:
                    pass  # spurious wakeup
        except OSError as error:
            raise trio.BrokenResourceError("the connection broke") from error

    return receive_some


def quick_send(stream: trio.abc.SendStream) -> Callable[[bytes], int]:
    """Return a function that sends what a plain socket accepts at once, and returns the number of
    bytes. Pass the rest to `send_all`, which also reports any error.
    """
    if type(stream) is not trio.SocketStream or not hasattr(stream.socket, "_sock"):
        return lambda _: 0
    carrier: socket.socket = stream.socket._sock

    def send_some(data: bytes) -> int:
        try:
            return carrier.send(data)
        except OSError:
            return 0

    return send_some


async def open_tcp(address: Address, *, nodelay: bool, keepalive: bool) -> trio.SocketStream:
    """Connect over TCP. A host name is resolved on every call, and its IP addresses are tried in
    order.

    Raises:
        OSError: the connection failed.
    """
    stream = await _dial(address, _connect)
    try:
        set_options(stream, nodelay=nodelay, keepalive=keepalive)
    except OSError:
        await trio.aclose_forcefully(stream)
        raise
    return stream


async def open_stream(
    address: AnyAddress, *, nodelay: bool = True, keepalive: bool = True
) -> trio.abc.Stream:
    """Connect to a TCP or QUIC address, or to a Unix socket.

    Raises:
        OSError: the connection failed.
    """
    if isinstance(address, QuicAddress):
        from . import quic  # it needs an extra

        return await _dial(address, quic.connect)
    return await (
        open_unix(address)
        if isinstance(address, UnixAddress)
        else open_tcp(address, nodelay=nodelay, keepalive=keepalive)
    )


async def open_listeners(
    address: AnyAddress, backlog: int
) -> tuple[list[trio.abc.Listener[trio.SocketStream]], list[str]]:
    """Listen on an address: on every IP address of a host name, or on all interfaces for ``*``.

    Returns: the listeners, and the dialable address of each.

    Raises:
        OSError: the address cannot be bound.
    """
    if isinstance(address, UnixAddress):
        return [await open_unix_listener(address, backlog)], [str(address)]
    host = None if address.host == "*" else address.host
    listeners = await trio.open_tcp_listeners(address.port, host=host, backlog=backlog)
    for listener in listeners:
        close_in_children(listener)
    return [*listeners], [
        str(Address(*listener.socket.getsockname()[:2])) for listener in listeners
    ]


def remote_address(stream: trio.SocketStream, here: AnyAddress) -> str:
    """Return the remote address for logging. Unix socket clients have none, so the listener's
    address is used.
    """
    return str(here if isinstance(here, UnixAddress) else Address(*stream.socket.getpeername()[:2]))


class TcpTransport(MultiplexedTransport):
    """The sending side of a node, over TCP, or over Unix sockets or QUIC for addresses that say so.
    It keeps a control and an append connection to each peer, and opens one for each snapshot.
    """

    def __init__(
        self,
        config: TcpTransportConfig | None = None,
        random: random_module.Random | None = None,
        *,
        open_stream: OpenStream | None = None,
    ) -> None:
        """
        Args:
            random: the source of backoff jitter.
            open_stream: replaces plain TCP for ``host:port`` addresses; Unix sockets and QUIC do
                not use it. You are then responsible for securing the streams, and `insecure` is not
                checked. If `open_manager` is given `tls`, the streams are wrapped in TLS.
        """
        check_kind("config", config, TcpTransportConfig)
        self._config = config if config is not None else TcpTransportConfig()
        self._random = random if random is not None else random_module.Random()
        self._is_protected = open_stream is not None
        self._credentials: Credentials | None = None
        self._open_tcp = open_stream or partial(
            open_tcp, nodelay=self._config.tcp_nodelay, keepalive=self._config.tcp_keepalive
        )
        self._peers: dict[NodeId, Peer] = {}
        self._round = SendRound()
        self._incidents = LossReporter()
        self._repeats = Repeats(trio.current_time)
        self._dropped_unknown = 0
        self._serving: tuple[trio.Nursery, Identity, Receiver] | None = None
        self._has_stopped = False

    def _reset_if_stopped(self) -> None:
        """Discard the state of the previous `serve`. This is deferred until the next use, so that a
        stopped transport's statistics stay readable.
        """
        if self._has_stopped:
            self._has_stopped = False
            self._peers, self._dropped_unknown = {}, 0
            self._round, self._incidents = SendRound(), LossReporter()
            self._repeats = Repeats(trio.current_time)  # the next run may have another clock

    def use_tls(self, credentials: Credentials | None) -> None:
        if self._serving is not None:
            raise trio.BusyResourceError("this transport is already serving a node")
        self._reset_if_stopped()
        self._credentials = credentials

    async def serve(
        self,
        identity: Identity,
        receiver: Receiver,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Keep the connections to all peers open until cancelled. The transport can then be reused,
        with its peers added again.

        Cancellation: all connections are closed and queued messages are dropped.
        """
        if self._serving is not None:
            raise trio.BusyResourceError("this transport is already serving a node")
        self._reset_if_stopped()
        try:
            async with trio.open_nursery() as nursery:
                self._serving = nursery, identity, receiver
                self.remove_peer(identity.node_id)
                for peer in self._peers.values():
                    nursery.start_soon(peer.run, identity, receiver)
                task_status.started()
                await self._incidents.tell(receiver.unreachable)
        finally:
            self._serving, self._has_stopped = None, True

    def _start(self, task: Callable[..., Awaitable[object]], *arguments: object) -> bool:
        """Start a task in the transport's nursery. Return False if the transport is not serving."""
        # NB: the nursery closes slightly before `serve` returns, but is always cancelled by then.
        if self._serving is None or self._serving[0].cancel_scope.cancel_called:
            return False
        self._serving[0].start_soon(task, *arguments)
        return True

    def check_address(self, address: str) -> str:
        return str(self._parse(address))

    def _parse(self, address: str) -> AnyAddress:
        parsed = parse_address(address)
        is_custom = self._is_protected and not isinstance(parsed, QuicAddress)
        check_protected(
            parsed, self._config, is_encrypted=is_custom or self._credentials is not None
        )
        return parsed

    def set_address(self, peer: NodeId, address: str = "", *addresses: str) -> None:
        parsed = [self._parse(each) for each in (address, *addresses)]
        self._reset_if_stopped()
        if peer in self._peers:
            self._peers[peer].move(parsed)
        elif self._serving is None or peer != self._serving[1].node_id:
            self._add(peer, parsed)

    async def open_client_stream(self, peer: NodeId, address: str) -> trio.abc.Stream:
        return await self._open_stream(self._parse(address))

    async def _open_stream(self, address: AnyAddress) -> trio.abc.Stream:
        if isinstance(address, UnixAddress):
            return await open_unix(address)
        if isinstance(address, QuicAddress):
            if self._credentials is None:  # they were removed after the address was checked
                raise TlsError("no-certificate", f"{address} needs TLS")
            return await self._credentials.client_stream(await open_stream(address))
        stream = await self._open_tcp(address)
        close_in_children(stream)
        if self._credentials is None:
            return stream
        try:
            return await self._credentials.client_stream(stream)
        except TlsError as error:
            if error.kind != NO_TLS or not self._config.insecure:
                raise
        # The peer does not use TLS yet, so fall back to plaintext.
        stream = await self._open_tcp(address)
        close_in_children(stream)
        return stream

    def _add(self, peer: NodeId, addresses: Sequence[AnyAddress]) -> None:
        added = self._peers[peer] = Peer(
            peer,
            addresses,
            config=self._config,
            open_stream=self._open_stream,
            random=self._random,
            on_incident=partial(self._incidents.note, peer),
            send_round=self._round,
            repeats=self._repeats,
        )
        if self._serving is not None:
            self._start(added.run, *self._serving[1:])

    def remove_peer(self, peer: NodeId) -> None:
        removed = self._peers.pop(peer, None)
        if removed is not None:
            removed.close()

    def retry_now(self, peer: NodeId) -> None:
        if peer in self._peers:
            self._peers[peer].retry_now()

    def send_append_entries(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        target = self._peers.get(peer)
        if target is None:
            self._dropped_unknown += len(envelopes)
        else:
            target.append.outbox.put(envelopes)

    def send_vote(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        target = self._peers.get(peer)
        if target is None:
            self._dropped_unknown += len(envelopes)
        else:
            target.control.outbox.put(envelopes)

    def send_heartbeat_batch(self, peer: NodeId, pulse: Pulse) -> None:
        target = self._peers.get(peer)
        if target is None:
            self._dropped_unknown += 1
        else:
            target.control.outbox.put_pulse(pulse)

    def send_install_snapshot(self, peer: NodeId) -> AbstractAsyncContextManager[SendPiece]:
        target = self._peers.get(peer)
        if target is None:
            raise TransportError("unknown-peer", peer, f"there is no address of node {peer}")
        return target.snapshots.open()

    def begin_round(self) -> None:
        self._round.is_active = True

    def end_round(self, *, at_once: bool) -> None:
        self._round.end(at_once=at_once)

    @property
    def payload_bytes_max(self) -> int:
        return self._config.frame_bytes_max - FRAME_OVERHEAD_MAX

    def has_room(self, peer: NodeId) -> bool:
        target = self._peers.get(peer)
        return target is not None and target.append.outbox.has_room

    def statistics(self) -> TransportStatistics:
        return TransportStatistics(
            peers={node_id: peer.statistics() for node_id, peer in self._peers.items()},
            dropped_unknown=self._dropped_unknown,
        )
