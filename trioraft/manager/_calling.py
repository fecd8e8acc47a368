"""How a node calls any group of its cluster, wherever the replicas are.

The node is a client of its own cluster: it uses the client's proxies, sessions and retries, with a
pool that has two kinds of links. `_OwnLink` enters the node's own client service without a
connection, and is used whenever the node has a working replica. Other links are client connections
that the node's transport opens.

A session lives in the group and not in a link, so a command is applied once even if its attempts
take different links.

Peers see the node's certificate, which has all rights. That grants nothing new, because a node can
already send any Raft message. `Relay` passes on the calls of clients, together with their names.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Final, TypeVar

import trio

from .._errors import (
    ConfigError,
    GroupStoppedError,
    RaftError,
    TransportError,
    UnknownMethodError,
    explain,
)
from .._types import GroupId, GroupKey, NodeId
from ..client import (
    Connection,
    ConnectionPool,
    GroupLetters,
    Link,
    PlacedGroup,
    Proxies,
    in_batches,
)
from ..replicated import Calls, Replicated
from ..sessions import Waiter
from ..transport import Caller, Reply, SendPiece, Service
from ..wire import Ask, RequestKind
from ._parts import NodeParts

T = TypeVar("T", bound=Replicated)

_HERE: Final = "this node"
"""The address of `_OwnLink` in the pool."""

_CALLER: Final = Caller(_HERE, None)


def start_pool(parts: NodeParts, service: Service) -> ConnectionPool:
    """Return a new pool of links to all nodes, which ends with this node's groups."""
    pool = _NodePool(parts, service)
    parts.nursery.start_soon(pool.run)
    return pool


class GroupCaller:
    """Opens proxies on a node. It has no task or connection until the first one is opened."""

    def __init__(self, parts: NodeParts, service: Service) -> None:
        self._parts, self._service = parts, service
        self._pool: ConnectionPool | None = None
        self._proxies: Proxies | None = None

    def open(self, target: GroupId | str, kind: type[T]) -> T:
        """Return a proxy that follows its group; see `MultiRaftManager.open`.

        Raises:
            RaftError: the node is stopping.
        """
        pool = self._started_pool()
        if self._proxies is None:
            self._proxies = Proxies(pool)
        return self._proxies.open(target, kind)

    def letters(self, target: GroupId | str) -> GroupLetters:
        """Begin an operation on a group's dead letters. The errors are those of `open`."""
        return GroupLetters(self._started_pool(), target)

    def _started_pool(self) -> ConnectionPool:
        if self._parts.hosting.is_stopping:
            raise RaftError(f"node {self._parts.node_id} is stopping")
        if self._pool is None:
            self._pool = start_pool(self._parts, self._service)
        return self._pool

    def has_opened(self, calls: Calls) -> bool:
        """See `Proxies.has_opened`."""
        return self._proxies is not None and self._proxies.has_opened(calls)

    def renew(self, name: str, current: PlacedGroup | None) -> None:
        """See `Proxies.renew`."""
        if self._proxies is not None:
            self._proxies.renew(name, current)


class Relay:
    """Calls other nodes for clients that cannot reach them. It has connections of its own, so that
    clients cannot delay the node's calls, and none until the first call.
    """

    def __init__(self, parts: NodeParts, service: Service) -> None:
        self._parts, self._pool = parts, _NodePool(parts, service)
        self._is_started = False

    async def call(
        self,
        client: str | None,
        node_id: NodeId,
        method: str,
        arguments: Sequence[Any],
        send: SendPiece | None,
    ) -> Any:
        """Call a method on another node, with the rights and the sessions of `client`.

        Args:
            send: receives the parts of a stream, if the client has asked for one.

        Raises:
            TransportError: that node is unreachable or too old. Nothing was executed.
            RaftError: see `Connection.call`.
        """
        link = await self._connection_to(node_id)
        request = (
            (method, *arguments) if client is None else ("relayed", client, method, *arguments)
        )
        try:
            if client is None and method == "ask":
                return await _ask(link, *arguments)
            if send is None:
                return await link.call(*request)
            async with link.stream(*request) as stream:
                async for part in stream:
                    await send(part)
            return None
        except UnknownMethodError as error:
            if error.method != "relayed":
                raise
        text = f"node {node_id} runs a release that accepts no relayed calls: upgrade it"
        raise TransportError("version", node_id, text)

    async def _connection_to(self, node_id: NodeId) -> Connection:
        parts = self._parts
        address = parts.book.addresses().get(node_id)
        text = f"node {node_id} is reachable neither directly nor from node {parts.node_id}"
        if address is None or parts.hosting.is_stopping or not parts.peers.is_live(node_id):
            raise TransportError("away", node_id, text)
        if not self._is_started:
            self._is_started = True
            parts.nursery.start_soon(self._pool.run)
        try:
            return await self._pool.peer_connection(address)
        except ConfigError as error:  # to the client, this is one more path that does not work
            raise TransportError("away", node_id, f"{text}: {error}") from error


async def _ask(link: Link, group_id: GroupId, incarnation: int, kind: int, payload: bytes) -> Any:
    """Pass on an ``ask`` as an `Ask`, which earlier releases understand too."""
    waiter = Waiter()
    number = await link.ask(GroupKey(group_id, incarnation), RequestKind(kind), payload, waiter)
    try:
        return await waiter.wait()
    finally:
        link.cancel(number)


class _NodePool(ConnectionPool):
    """Takes its addresses from the address book. Like calls on a member, calls have no timeout."""

    def __init__(self, parts: NodeParts, service: Service) -> None:
        super().__init__(
            self._connect,
            patience=math.inf,
            calls_max=parts.hosting.config.calls_max,
            reach_timeout=2.0,
        )
        self._parts, self._own = parts, _OwnLink(parts, service)
        self._connections: dict[str, Connection] = {}
        self._dialling: dict[str, trio.Lock] = {}

    @property
    def has_ended(self) -> bool:
        return self._parts.hosting.is_stopping

    def local(self, group_id: GroupId) -> Link | None:
        hosting = self._parts.hosting
        if hosting.is_stopping:
            raise GroupStoppedError(group_id, RaftError(f"node {self._own.node_id} is stopping"))
        group = hosting.running.get(group_id)
        if group is None and (key := hosting.key_of(group_id)) is not None:
            group = hosting.find(key)
        if group is None or group.core.is_removed or group.applier.halted is not None:
            return None
        return self._own if self._own.node_id in group.members() else None

    async def addresses_of(self, node_ids: Collection[NodeId]) -> dict[NodeId, str]:
        addresses = self._parts.book.addresses()
        return {node_id: addresses.get(node_id, "") for node_id in node_ids}

    def candidates(self, first: Iterable[str]) -> Iterator[list[str]]:
        yield from self._peers(first)
        # Last, because a replica that `local` has passed over may name a former leader.
        yield [_HERE]

    def directory_candidates(self) -> Iterator[list[str]]:
        yield [_HERE]
        yield from self._peers(())

    def _peers(self, first: Iterable[str]) -> Iterator[list[str]]:
        addresses = self._parts.book.addresses()
        addresses.pop(self._own.node_id, None)
        known = [*addresses.values()]
        return in_batches([*(each for each in first if each in known), *known])

    async def connection(self, address: str) -> Link:
        if address in (_HERE, self._parts.book.addresses().get(self._own.node_id)):
            await trio.lowlevel.checkpoint()
            return self._own
        return await self.peer_connection(address)

    async def peer_connection(self, address: str) -> Connection:
        """Return the connection to another node, opening it if necessary."""
        if not self.is_connected(address):
            await self._is_running.wait()
            async with self._dialling.setdefault(address, trio.Lock()):
                if self._nursery is None:
                    raise TransportError("closed", None, f"node {self._own.node_id} is stopping")
                if not self.is_connected(address):
                    self._connections[address] = await self._nursery.start(self._keep, address)
        return self._connections[address]

    async def _keep(self, address: str, *, task_status: trio.TaskStatus[Connection]) -> None:
        async with self._dial(address) as connection:
            task_status.started(connection)
            await connection.ended.wait()

    async def direct(self, address: str, *, is_patient: bool = True) -> Link | None:
        with trio.move_on_after(self.reach_timeout), suppress(TransportError, ConfigError):
            return await self.connection(address)
        return None

    def is_connected(self, address: str) -> bool:
        return address in self._connections and not self._connections[address].has_ended

    def _connect(self, address: str) -> AbstractAsyncContextManager[Connection]:
        parts = self._parts
        for node_id, known in parts.book.addresses().items():
            if known == address:
                return parts.connect(node_id, address)
        raise TransportError("away", None, f"node {parts.node_id} knows no peer at {address}")


class _OwnLink:
    """Implements `Link` by calling this node's client service directly."""

    has_ended: Final = False

    def __init__(self, parts: NodeParts, service: Service) -> None:
        self.node_id: Final = parts.node_id
        self._running, self._service = parts.hosting.running, service

    async def call(self, method: str, *arguments: Any) -> Any:
        try:
            return await self._service.call(_CALLER, method, arguments, None)
        except RaftError:
            raise
        except Exception as error:  # a machine factory must not crash the pool's background tasks
            text = f"{method!r} has failed on node {self.node_id}: {explain(error)}"
            raise RaftError(text) from error

    async def ask(self, group: GroupKey, kind: RequestKind, payload: bytes, reply: Reply) -> int:
        driver = self._running.get(group.group_id)
        if driver is not None and driver.leader is None:
            driver.requests.seek_leader()  # a replica that was removed unawares learns it this way
        reply.begun = trio.current_time()
        self._service.ask(_CALLER, Ask(0, group, kind, payload), reply)
        return 0

    def cancel(self, number: int) -> None:
        """Do nothing: the group watches a local caller's own waiter."""
