"""`connect` and `Cluster`: how a client opens the replicated objects of a cluster."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, TypeVar

import trio

from .._errors import (
    ConfigError,
    check_kind,
    repr_of,
)
from .._tasks import beside
from .._types import GroupId, Index
from ..replicated import Replicated, calls_of, join_group, make_stub
from ..sessions import LoopGuard
from ..transport import MemoryNetwork, TcpTransportConfig, TlsConfig, parse_address
from ._connection import connect_node
from ._deprecated import DeprecatedClusterMembers
from ._group import RemoteGroup, RemoteTail
from ._pool import ConnectionPool

T = TypeVar("T", bound=Replicated)

_END_SESSIONS_TIMEOUT: Final = 0.5
"""Seconds that a client waits for its sessions to close when it disconnects."""


@asynccontextmanager
async def connect(
    addresses: Iterable[str],
    *,
    cluster_id: str,
    tls: TlsConfig | None = None,
    patience: float = 60.0,
    calls_max: int = 4096,
    config: TcpTransportConfig | None = None,
    network: MemoryNetwork | None = None,
) -> AsyncIterator[Cluster]:
    """Connect to a cluster as a client, for the duration of the block::

        addresses = ["10.0.0.1:5001", "10.0.0.2:5001"]
        async with trioraft.connect(addresses, cluster_id="demo") as cluster:
            counter = cluster.open(7, Counter)
            await counter.add(5)

    This works on Trio and on asyncio. Blocking code uses `trioraft.blocking.connect`.

    Args:
        addresses: seed nodes, as ``host:port`` or ``unix:/path``. One reachable node is enough: the
            client discovers the others through it.
        cluster_id: the id that the nodes were started with.
        tls: the client's certificate, required if the nodes use TLS. The name in the certificate
            determines the client's `Rights`.
        patience: timeout in seconds. A call waits for a leader and retries for this long.
        calls_max: the maximum number of calls in flight per object.
        config: supplies the connection timeouts, and `insecure`, which allows remote addresses
            without TLS. By default, a connection is dropped after 4 seconds of silence.
        network: an in-memory network, for tests. Use the addresses that the nodes have for each
            other, or ``node-1:1`` for node 1.

    Raises:
        ConfigError: an address is malformed, a certificate is invalid, or a remote address is used
            without TLS.
        TransportError: no node is reachable. The message gives the reason for each address.

    An exception from the block propagates unchanged. *Cancellation:* has the same effect as losing
    the connections.
    """
    LoopGuard().check("trioraft.connect")
    addresses = [addresses] if isinstance(addresses, str) else list(addresses)
    if not addresses:
        raise ConfigError("`addresses` is empty: pass at least one, such as 127.0.0.1:5001")
    if type(patience) not in (int, float) or not patience >= 0:
        raise ConfigError(f"`patience` must be a number of seconds, not {repr_of(patience)}")
    for address in addresses if network is None else ():
        parse_address(address)
    addresses = list(dict.fromkeys(addresses))
    check_kind("config", config, TcpTransportConfig)
    check_kind("tls", tls, TlsConfig)
    config = config or TcpTransportConfig(connect_timeout=5, ping_interval=1, read_timeout=4)
    cluster = Cluster(
        addresses,
        partial(connect_node, cluster_id=cluster_id, tls=tls, config=config, network=network),
        patience=patience,
        calls_max=calls_max,
        reach_timeout=min(2.0, config.connect_timeout),
    )
    async with beside(cluster._pool.run):
        await cluster._pool.discover()
        yield cluster
        await cluster._end_sessions()


class Cluster(DeprecatedClusterMembers):
    """A client's handle on a cluster, returned by `connect`. Tasks may share it."""

    def __init__(
        self,
        addresses: list[str],
        dial: Callable[[str], Any],
        *,
        patience: float,
        calls_max: int,
        reach_timeout: float,
    ) -> None:
        self._pool = ConnectionPool(
            addresses, dial, patience=patience, calls_max=calls_max, reach_timeout=reach_timeout
        )
        self._objects: dict[tuple[GroupId, type[Replicated]], Replicated] = {}

    def open(self, group_id: GroupId, kind: type[T]) -> T:
        """Return a proxy for the replicated object of a group: ``await counter.add(5)``.

        Repeated calls return the same proxy. It has the object's methods but not its attributes,
        because the state lives on the replicas. Its calls raise the errors listed at `Replicated`,
        and also:

        - NotLeaderError: no leader was found within `patience`. Nothing was written to the log.
        - GroupNotFoundError: no node hosts the group.
        - ConfigError: the group's object is of a different class.
        - NotAllowedError: the client's certificate does not permit the call.

        Raises:
            ConfigError: `kind` is not a `Replicated` subclass, or `group_id` is invalid.
        """
        given: Any = kind
        if not (inspect.isclass(given) and issubclass(given, Replicated)):
            raise ConfigError(f"expected a Replicated subclass, not {repr_of(kind)}")
        if type(group_id) is not int or group_id < 0:
            raise ConfigError(f"a group id must be a non-negative integer, not {repr_of(group_id)}")
        found = self._objects.get((group_id, kind))
        if found is None:
            found = self._objects[group_id, kind] = make_stub(kind)
            join_group(found, RemoteGroup(self._pool, group_id, found))
        return found  # type: ignore[return-value]  # created as a `kind`

    async def create_group(self, name: str, kind: type[T], *, replicas: int = 3) -> T:
        """Create a named group, and return its proxy as `open` does.

        The call is idempotent: it succeeds if a group with the same name, class and number of
        replicas exists. It requires the ``operate`` right. See `MultiRaftManager.create_group`.

        Raises:
            PlacementError: too few nodes can host the group.
            GroupExistsError: a different group has this name.
            ConfigError: an argument is invalid, or the contacted node has no placement configured.
            NotLeaderError: the group directory did not respond within `patience`.
            TransportError: no node is reachable.

        *Cancellation:* the group may still be created. Calling again returns it.
        """
        name_of_class = getattr(kind, "__name__", kind)
        found = await self._pool.call_any("create-group", name, name_of_class, replicas)
        return self.open(found["id"], kind)

    async def find_group(self, name: str, kind: type[T]) -> T:
        """Return the proxy of a named group.

        Raises:
            GroupNotFoundError: no group has this name.
            ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* has no side effects.
        """
        return self.open((await self._pool.call_any("find-group", name))["id"], kind)

    def tail(self, group_id: GroupId, *, after: Index = 0) -> RemoteTail:
        """Iterate over the entries that a group applies after index `after`, in log order.

        Use it as ``async for entry in cluster.tail(7, after=index)``; see `RaftGroup.tail`. If a
        node fails, the iterator switches to another without skipping or repeating entries. To
        resume later, store the last index you saw. If the group is re-created during the iteration,
        the iterator yields a `Reset` to index 0.
        """
        return RemoteTail(RemoteGroup(self._pool, group_id, None), after)

    async def _end_sessions(self) -> None:
        """Close this client's sessions, so that the groups can drop their cached results."""
        with trio.move_on_after(_END_SESSIONS_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for each in self._objects.values():
                    nursery.start_soon(calls_of(each).end_session)
