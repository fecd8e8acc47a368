"""The listener that a node's groups share. It performs the handshake, then serves each connection
as a peer (`_inbound`) or a client (`_calls`).

- An unauthenticated connection has a bounded cost: one task, one handshake-sized buffer,
  `handshake_timeout` seconds, and one of `unauthenticated_connections_max` slots.
- When those slots are full, the *oldest* is evicted. A real peer needs its slot for only one round
  trip, so a flood of silent connections cannot lock it out.
- A peer's new control or append connection replaces the previous one, which is usually half-open.
  Snapshot connections do not replace each other.
- A peer's newer incarnation closes all connections of the older one.
- Applications leave slots and descriptors for operators and for nodes (`ClientRole`).
- TLS is detected from the first three bytes. A plain handshake is shorter than 64 KiB, so its third
  byte is 0; that of a TLS record is 1 or 3.
- A corrupt frame ends the connection, because the stream has no marker to resynchronize on. A
  single undecodable message is skipped and counted.
"""

from __future__ import annotations

import errno
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import attrs
import trio

from .._errors import ConfigError, TransportError, WireError
from .._platform import resource_limit
from .._types import NodeId
from ..observe import Repeats
from ..wire import (
    CLIENT,
    HELLO_BYTES_MAX,
    NO_STORE,
    Hello,
    ProtocolVersionError,
    Settings,
    decode_hello,
)
from ._calls import SHARE, Buffers, CallLink, ClientRole, InboundCalls, Load
from ._config import (
    AnyAddress,
    QuicAddress,
    RpcServerConfig,
    UnixAddress,
    check_protected,
    parse_address,
)
from ._contract import (
    Acceptor,
    Caller,
    Identity,
    InboundCounters,
    InboundStatistics,
    Receiver,
    ServerStatistics,
    Service,
    SnapshotReceiver,
)
from ._forking import close_in_children, socket_below
from ._handshake import (
    SNAPSHOT,
    answer,
    check_client_hello,
    check_peer_hello,
    decision,
    receive_greeting,
)
from ._inbound import BadFrame, InboundReader
from ._tcp import open_listeners, remote_address, set_options
from ._tls import Credentials, TlsError, TlsStream, distrust, peer_name

logger = logging.getLogger("trioraft.transport")


def _is_local(remote: str) -> bool:
    try:
        return parse_address(remote).is_loopback
    except ConfigError:
        return False


_ABSENT_PEERS_MAX = 1024
"""How many disconnected nodes the listener keeps counters and the latest incarnation for."""

_ANSWER_SECONDS_MAX = 2
"""Timeout for sending a rejection."""

DESCRIPTORS_RESERVED: Final = 32
"""File descriptors reserved for log files, snapshots and peers. When only these are left, few
unauthenticated connections are allowed.
"""
_UNAUTHENTICATED_MIN: Final = 8
"""Unauthenticated connections that are always allowed, since peers start out as such."""
_UNAUTHENTICATED_MODEST: Final = 64
"""Beyond this number, unauthenticated connections may take only a share of the descriptors."""
_DESCRIPTOR_SHARE: Final = 8
_PER_PEER: Final = 4
"""Descriptors per peer, excluding snapshots: two connections in each direction."""

_SHORTAGES: Final = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
"""Transient errors of `accept`, caused by a lack of resources."""
_SHORTAGE_SECONDS: Final = 0.1

_TLS_START: Final = b"\x16\x03"
"""The start of a TLS handshake record of version 3.1 or 3.3."""
_START_BYTES: Final = 3


def warn_of_low_limit(peers: int) -> None:
    """Log a warning if the open-file limit is too low for a node with `peers` peers."""
    taken = limit = _limit()
    with suppress(OSError):  # no descriptor is left
        free = os.open(os.devnull, os.O_RDONLY)
        os.close(free)
        taken = free  # the system gives the lowest free number
    needed = taken + DESCRIPTORS_RESERVED + _UNAUTHENTICATED_MIN + _PER_PEER * peers
    if needed > limit:
        logger.warning(
            (
                "this process may open %d files and connections, but with %d peers it needs %d:"
                " raise the limit (ulimit -n)"
            ),
            limit,
            peers,
            needed,
        )


def _limit() -> float:
    return resource_limit("RLIMIT_NOFILE")


def _is_reserved(newest: trio.abc.Stream, more: float = 0) -> bool:
    """Return whether a new connection uses a reserved descriptor, or one of `more` below those."""
    taken = socket_below(newest)
    # NB: the system gives the lowest free number, so all lower ones are taken.
    return taken is not None and taken.fileno() >= _limit() - DESCRIPTORS_RESERVED - more


class ServedNode(Protocol):
    """What a listener needs from the node that it serves."""

    @property
    def identity(self) -> Identity:
        """The identity that the listener presents in handshakes."""

    @property
    def receiver(self) -> Receiver:
        """The receiver of peers' messages."""

    @property
    def service(self) -> Service | None:
        """The handler of clients' requests. If None, clients are rejected."""


@attrs.define(eq=False)
class _Caller:
    """One accepted connection. It is unauthenticated until `hello` is set."""

    remote: str
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    hello: Hello | None = None
    client: str | None = None
    """See `Caller.name`."""
    node_id: NodeId | None = None
    """See `Caller.node_id`."""
    role: ClientRole = ClientRole.APPLICATION
    is_extra: bool = False
    """Whether it is a client beyond `clients_max`."""
    is_closed: bool = False

    def close(self) -> None:
        self.is_closed = True
        self.scope.cancel()


class RpcServer(Acceptor):
    """The listener of a node, on TCP, on QUIC or on a Unix socket."""

    def __init__(
        self,
        config: RpcServerConfig,
        manager: ServedNode,
        credentials: Credentials | None = None,
    ) -> None:
        """
        Args:
            credentials: if given, TCP connections must use TLS unless `insecure` is set. If None,
                only plaintext is accepted. QUIC always requires them.

        Raises:
            ConfigError: the address is not loopback, and neither TLS nor `insecure` is set; or it
                is a QUIC address, and TLS or aioquic is missing.
        """
        check_protected(config.address, config, is_encrypted=credentials is not None)
        self._config, self._node, self._credentials = config, manager, credentials
        self._unauthenticated: dict[_Caller, None] = {}
        self._callers: dict[NodeId, dict[_Caller, None]] = {}
        self._clients: dict[_Caller, None] = {}
        self._loads = {role: Load() for role in ClientRole}
        self._waits = {role: Load() for role in ClientRole}
        self._client_load = self._loads[ClientRole.APPLICATION]
        self._buffers = {role: Buffers(config.client_bytes_max) for role in ClientRole}
        self._newest: dict[NodeId, tuple[str, int]] = {}
        self._counters: dict[NodeId, InboundCounters] = {}
        self._refusals: Counter[str] = Counter()
        self._accepted = self._evicted = self._replaced = self._bad_frames = 0
        self._repeats = Repeats(trio.current_time)

    async def serve(
        self, *, task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen until cancelled. Passes the bound addresses to `started()`, in dialable form.

        Raises:
            TransportError: ``bind``: the address cannot be bound.

        Cancellation: the listener and all its connections are closed.
        """
        address = self._config.address
        try:
            listeners, bound = await self._listen(address)
        except OSError as error:
            raise TransportError("bind", None, f"cannot listen on {address}: {error}") from error
        if not address.is_loopback and self._takes_plain_text:
            logger.warning(
                (
                    "listening on %s without TLS: anyone who can connect can read all data and"
                    " impersonate any node"
                ),
                ", ".join(bound),
            )
        else:
            logger.info("listening on %s", ", ".join(bound))
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                nursery.start_soon(listener)
            task_status.started(bound)

    async def _listen(
        self, address: AnyAddress
    ) -> tuple[list[Callable[[], Awaitable[None]]], list[str]]:
        """Bind an address. Return the task that serves each socket, and the socket's address."""
        if isinstance(address, QuicAddress):
            from . import quic  # it needs an extra

            opened = await quic.open_listeners(address)
            bound = [str(each.address) for each in opened]
            return [partial(each.serve, self.serve_stream) for each in opened], bound
        listeners, bound = await open_listeners(address, self._config.backlog)
        return [partial(self._accept, each) for each in listeners], bound

    async def _accept(self, listener: trio.abc.Listener[trio.SocketStream]) -> None:
        async with trio.open_nursery() as nursery, listener:
            while True:
                try:
                    stream = await listener.accept()
                except OSError as error:
                    if error.errno not in _SHORTAGES:
                        raise
                    self._warn("accept", "no connection can be accepted: %s", error.strerror)
                    if self._unauthenticated:
                        self._evict(next(iter(self._unauthenticated)))
                    await trio.sleep(_SHORTAGE_SECONDS)
                else:
                    nursery.start_soon(self._serve_socket, self._config.address, stream)

    def _warn(self, subject: str, text: str, *arguments: object) -> None:
        self._repeats.log(logger, logging.WARNING, subject, text, *arguments)

    async def _serve_socket(self, here: AnyAddress, stream: trio.SocketStream) -> None:
        try:
            if not isinstance(here, UnixAddress):
                set_options(
                    stream, nodelay=self._config.tcp_nodelay, keepalive=self._config.tcp_keepalive
                )
            remote = remote_address(stream, here)
        except OSError:
            await trio.aclose_forcefully(stream)
            return
        await self.serve_stream(stream, remote)

    async def serve_stream(self, stream: trio.abc.Stream, remote: str) -> None:
        """Serve a connection that was accepted elsewhere, and close it when it ends. Without
        `credentials`, the caller is responsible for securing the stream.

        Args:
            remote: the remote address, for logging.
        """
        caller = _Caller(remote)
        close_in_children(stream)
        self._unauthenticated[caller] = None
        limit = self._unauthenticated_max(stream)
        while len(self._unauthenticated) > limit:
            self._evict(next(iter(self._unauthenticated)))
        try:
            with caller.scope:
                greeted = await self._greet(stream, caller)
                if greeted is not None and greeted[1].lane == CLIENT:
                    await self._serve_client(greeted[0], caller)
                elif greeted is not None:
                    await self._read(greeted[0], caller, greeted[1])
        finally:
            self._forget(caller)
            await trio.aclose_forcefully(stream)

    # Unauthenticated connections and the handshake.

    def _unauthenticated_max(self, newest: trio.abc.Stream) -> int:
        """Return the limit on unauthenticated connections, which is lower if descriptors are
        scarce.
        """
        share = max(_UNAUTHENTICATED_MODEST, _limit() / _DESCRIPTOR_SHARE)
        most = int(min(self._config.unauthenticated_connections_max, share))
        return min(most, _UNAUTHENTICATED_MIN) if _is_reserved(newest) else most

    def _evict(self, caller: _Caller) -> None:
        self._evicted += 1
        text = "too many unauthenticated connections: closing the oldest, from %s"
        self._warn("evicted", text, caller.remote)
        # NB: free the slot now. Another connection may arrive before the evicted task has exited.
        self._forget(caller)
        caller.close()

    @property
    def _takes_plain_text(self) -> bool:
        if isinstance(self._config.address, QuicAddress):
            return False
        return self._credentials is None or self._config.insecure

    async def _greet(
        self, stream: trio.abc.Stream, caller: _Caller
    ) -> tuple[trio.abc.Stream, Hello] | None:
        """Perform the handshake. Return the stream (wrapped in TLS if used) and the `Hello`, or
        None if the connection was rejected.
        """
        with trio.move_on_after(self._config.handshake_timeout):
            try:
                stream, begun = await self._begin(stream)
                hello = decode_hello(await receive_greeting(stream, begun))
                return (stream, hello) if await self._answer(stream, caller, hello) else None
            except ProtocolVersionError as error:
                await self._reject(stream, caller, None, ("version", str(error)))
            except WireError as error:
                # NB: no response, because the other side does not speak this protocol.
                self._log_rejection(caller, None, ("garbage", str(error)))
            except (TransportError, TlsError) as error:
                self._log_rejection(caller, None, (error.kind, str(error)))
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                self._log_rejection(
                    caller, None, ("broken", "the connection broke during the handshake")
                )
            return None
        self._log_rejection(
            caller,
            None,
            ("handshake-timeout", f"no handshake within {self._config.handshake_timeout} s"),
        )
        return None

    async def _begin(self, stream: trio.abc.Stream) -> tuple[trio.abc.Stream, bytes]:
        """Start TLS if the other side does. Return the stream and any bytes already read from it.

        Raises:
            TlsError: the TLS handshake failed, or this listener has no certificate.
        """
        begun = b""
        while len(begun) < _START_BYTES:
            received = await stream.receive_some(HELLO_BYTES_MAX)
            if not received:
                return stream, begun
            begun += received
        if not (begun.startswith(_TLS_START) and begun[2]):
            return stream, begun
        if self._credentials is None:
            raise TlsError(
                "no-certificate",
                (
                    "the caller uses TLS, but this node has no certificate: pass `tls` to its"
                    " open_manager"
                ),
            )
        return await self._credentials.server_stream(stream, begun), b""

    def _check_encryption(self, stream: trio.abc.Stream) -> tuple[str, str] | None:
        """Return the rejection for a plaintext connection where TLS is required, or None."""
        if (
            self._takes_plain_text
            or isinstance(stream, TlsStream)
            or isinstance(self._config.address, UnixAddress)
        ):
            return None
        return "plain-text", "this node accepts TLS only: give the caller certificates (`tls`)"

    async def _answer(self, stream: trio.abc.Stream, caller: _Caller, hello: Hello) -> bool:
        if caller.is_closed:
            return False  # evicted after its `Hello` arrived
        if hello.lane == CLIENT:
            return await self._answer_client(stream, caller, hello)
        node = self._node
        refusal = (
            self._check_encryption(stream)
            or distrust(stream, hello.cluster_id, hello.sender)
            or await decision(partial(check_peer_hello, hello, node.identity, node.receiver))
            or self._check_limits(hello)
        )
        if caller not in self._unauthenticated:
            return False  # evicted while the receiver was undecided
        if refusal is not None:
            await self._reject(stream, caller, hello, refusal)
            return False
        # NB: register before the next checkpoint, so that two connections cannot take one slot.
        self._register(caller, hello)
        await answer(stream, self._node.identity, None)
        return True

    def _check_limits(self, hello: Hello) -> tuple[str, str] | None:
        """Apply the listener's own checks: stale incarnation, unsupported connection kind and
        connection limits. Return the rejection, or None.
        """
        store_id, incarnation = self._newest.get(hello.sender, (hello.store_id, 0))
        if store_id == hello.store_id and hello.incarnation < incarnation:
            return (
                "old-incarnation",
                (
                    f"incarnation {hello.incarnation} of node {hello.sender} is stale: a"
                    " newer one has connected"
                ),
            )
        present = self._callers.get(hello.sender, {})
        if hello.lane == SNAPSHOT and not isinstance(self._node.receiver, SnapshotReceiver):
            return "unknown-lane", "this node does not accept snapshots"
        if self._to_replace(hello):
            return None
        if len(present) >= self._config.max_connections_per_addr:
            return "busy", f"node {hello.sender} has {len(present)} connections already"
        if sum(map(len, self._callers.values())) >= self._config.max_connections:
            return "busy", f"all {self._config.max_connections} connections are taken"
        return None

    def _to_replace(self, hello: Hello) -> list[_Caller]:
        """Return the peer's connections that this one replaces: those of the same kind, and those
        of another process.
        """
        return [
            other
            for other in self._callers.get(hello.sender, {})
            if other.hello is not None
            and (
                (other.hello.lane == hello.lane and hello.lane != SNAPSHOT)
                or (other.hello.store_id, other.hello.incarnation)
                != (hello.store_id, hello.incarnation)
                or other.hello.origin.process != hello.origin.process
            )
        ]

    def _register(self, caller: _Caller, hello: Hello) -> None:
        """Register a peer's connection and close the ones that it replaces."""
        for other in self._to_replace(hello):
            self._replaced += 1
            other.close()
            self._forget(other)
        del self._unauthenticated[caller]
        caller.hello = hello
        self._callers.setdefault(hello.sender, {})[caller] = None
        self._newest[hello.sender] = (hello.store_id, hello.incarnation)
        self._counters.setdefault(hello.sender, InboundCounters())
        self._accepted += 1
        self._forget_absent_peers()

    def _forget_absent_peers(self) -> None:
        """Bound the state kept for disconnected nodes. Without TLS, anyone can claim any id."""
        for book in (self._newest, self._counters):
            while len(book) > self._config.max_connections + _ABSENT_PEERS_MAX:
                del book[next(peer for peer in book if peer not in self._callers)]

    def _forget(self, caller: _Caller) -> None:
        self._unauthenticated.pop(caller, None)
        self._clients.pop(caller, None)
        if caller.hello is not None:
            callers = self._callers.get(caller.hello.sender, {})
            callers.pop(caller, None)
            if not callers:
                self._callers.pop(caller.hello.sender, None)

    async def _reject(
        self,
        stream: trio.abc.Stream,
        caller: _Caller,
        hello: Hello | None,
        refusal: tuple[str, str],
    ) -> None:
        self._log_rejection(caller, hello, refusal)
        with trio.move_on_after(_ANSWER_SECONDS_MAX):
            try:
                await answer(stream, self._node.identity, refusal)
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                pass  # already closed by the other side

    def _log_rejection(
        self, caller: _Caller, hello: Hello | None, refusal: tuple[str, str]
    ) -> None:
        kind, text = refusal
        self._refusals[kind] += 1
        who = (
            f"an unauthenticated connection from {caller.remote}"
            if hello is None
            else f"a client at {caller.remote}"
            if hello.lane == CLIENT
            else f"node {hello.sender} at {caller.remote} ({hello.lane} connection)"
        )
        # NB: unknown nodes share one rate limit, or made-up ids could flood the log.
        is_known = hello is not None and hello.sender in self._newest
        subject = f"{kind} {hello.sender}" if hello is not None and is_known else kind
        self._warn(subject, "rejected %s: %s: %s", who, kind, text)

    # Peer connections.

    async def _read(self, stream: trio.abc.Stream, caller: _Caller, hello: Hello) -> None:
        peer, node = hello.sender, self._node
        # NB: honour the peer's frame limit if it is higher. Its log may hold entries that large,
        # and a replica that cannot read them would never catch up.
        reader = InboundReader(
            stream,
            me=node.identity.node_id,
            peer=peer,
            receiver=node.receiver,
            config=self._config,
            frame_bytes_max=max(self._config.frame_bytes_max, hello.settings.frame_bytes_max),
            counters=self._counters[peer],
            repeats=self._repeats,
        )
        # NB: every snapshot opens a connection. With thousands of groups, these must not each count
        # as the peer reconnecting.
        is_snapshot = hello.lane == SNAPSHOT
        level = logging.DEBUG if is_snapshot else logging.INFO
        lane = f"{peer} {hello.lane}"
        text = "node %d opened its %s connection, from %s"
        self._repeats.log(logger, level, f"opened {lane}", text, peer, hello.lane, caller.remote)
        if not is_snapshot:
            node.receiver.connected(peer)
        try:
            reason = await reader.run(is_snapshot=is_snapshot)
        except BadFrame as error:
            self._bad_frames += 1
            text = "closed the %s connection from node %d: bad-frame: %s"
            self._warn(f"bad-frame {peer}", text, hello.lane, peer, error)
        else:
            text = "the %s connection from node %d has ended: %s"
            self._repeats.log(logger, level, f"ended {lane}", text, hello.lane, peer, reason)

    # Client connections.

    async def _answer_client(self, stream: trio.abc.Stream, caller: _Caller, hello: Hello) -> bool:
        config, me = self._config, self._node.identity
        refusal = self._check_encryption(stream)
        if refusal is None:
            try:
                who = peer_name(stream)
            except TlsError as error:
                refusal = error.kind, str(error)
            else:
                is_near = _is_local(caller.remote)
                refusal = check_client_hello(hello, me, who, is_near=is_near)
                caller.client = who.name if who is not None and who.kind == "client" else None
                caller.node_id = int(who.name) if who is not None and who.kind == "node" else None
        if refusal is None and self._node.service is None:
            refusal = "unknown-lane", "this node does not accept clients"
        elif refusal is None:
            caller.role = self._role_of(caller, hello)
            refusal = self._find_slot(stream, caller)
        if refusal is not None:
            await self._reject(stream, caller, hello, refusal)
            return False
        del self._unauthenticated[caller]
        caller.hello = hello
        self._clients[caller] = None
        self._accepted += 1
        # NB: withhold the store id and incarnation, which would help a client impersonate this
        # node.
        settings = Settings(frame_bytes_max=config.frame_bytes_max)
        await answer(stream, Identity(me.cluster_id, me.node_id, NO_STORE, 0, settings), None)
        return True

    def _role_of(self, caller: _Caller, hello: Hello) -> ClientRole:
        """Return the role that a client claims, if its certificate permits that."""
        if hello.incarnation == ClientRole.NODE and caller.client is None:
            return ClientRole.NODE
        if hello.incarnation == ClientRole.OPERATOR:
            is_operator = getattr(self._node.service, "is_operator", None)
            if caller.client is None or (is_operator is not None and is_operator(caller.client)):
                return ClientRole.OPERATOR
        return ClientRole.APPLICATION

    def _find_slot(self, stream: trio.abc.Stream, caller: _Caller) -> tuple[str, str] | None:
        """Return the rejection for a client that exceeds a connection limit, or None."""
        config = self._config
        is_application = caller.role is ClientRole.APPLICATION
        caller.is_extra = len(self._clients) >= config.clients_max
        if caller.is_extra:
            text = f"all {config.clients_max} client slots are in use (clients_max)"
            if is_application or not config.clients_max:
                return "busy", text
            taken = sum(each.is_extra and each.role is caller.role for each in self._clients)
            if taken >= config.clients_reserved:
                return "busy", f"{text}, and so are the {taken} reserved ones (clients_reserved)"
        spare = min(2 * config.clients_reserved, _limit() / _DESCRIPTOR_SHARE)
        if _is_reserved(stream, spare if is_application else 0):
            return "busy", "this process is almost out of file descriptors (ulimit -n)"
        return None

    async def _serve_client(self, stream: trio.abc.Stream, caller: _Caller) -> None:
        config, service = self._config, self._node.service
        if service is None:
            return
        link = CallLink(
            stream,
            frame_bytes_max=config.frame_bytes_max,
            read_timeout=config.read_timeout,
            write_timeout=config.write_timeout,
            buffers=self._buffers[caller.role],
        )
        calls = InboundCalls(
            link,
            Caller(caller.remote, caller.client, caller.node_id),
            service,
            node_id=self._node.identity.node_id,
            config=config,
            total=self._loads[caller.role],
            total_waits=self._waits[caller.role],
            share=1 if caller.role is ClientRole.NODE else SHARE,  # a node relays for many
            repeats=self._repeats,
        )
        end = await calls.run()
        if end.kind in ("protocol", "failed"):
            self._bad_frames += 1
            text = "closed the connection of a client at %s: %s: %s"
            self._warn(f"client {end.kind}", text, caller.remote, end.kind, end)

    def statistics(self) -> ServerStatistics:
        """Return a frozen copy of the counters."""
        return ServerStatistics(
            connections=sum(map(len, self._callers.values())),
            unauthenticated=len(self._unauthenticated),
            clients=len(self._clients),
            accepted=self._accepted,
            evicted=self._evicted,
            replaced=self._replaced,
            bad_frames=self._bad_frames,
            refusals=dict(self._refusals),
            peers={peer: self._frozen(peer, counters) for peer, counters in self._counters.items()},
        )

    def _frozen(self, peer: NodeId, counters: InboundCounters) -> InboundStatistics:
        return InboundStatistics(
            connections=len(self._callers.get(peer, {})),
            frames=counters.frames,
            bytes=counters.bytes,
            messages=counters.messages,
            bad_messages=counters.bad_messages,
        )
