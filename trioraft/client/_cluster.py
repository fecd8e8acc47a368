"""`connect`: a program that is no member of a cluster uses the cluster's replicated objects.

A `Cluster` has one connection to each node that it needs, for all objects and tasks. What belongs
to one group is in `_group`.
"""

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
"""Seconds for which the end of a program waits until its groups have heard of it."""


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
    """Use a cluster's replicated objects while the block runs, from a program that is no member::

        addresses = ["10.0.0.1:5001", "10.0.0.2:5001"]
        async with trioraft.connect(addresses, cluster_id="demo") as cluster:
            counter = cluster.open(7, Counter)
            await counter.add(5)

    This is for programs on Trio and on asyncio. Blocking code calls `trioraft.blocking.connect`.

    Args:
        addresses: of some nodes, ``host:port`` or ``unix:/path``; one that answers is enough. The
            client learns the others from it.
        cluster_id: as the nodes have it.
        tls: the files with the certificate of this program. Nodes with certificates need it, and
            decide by its name what this program may do (`Rights`).
        patience: seconds for which a call waits for a leader, and repeats its request.
        calls_max: calls of one object that may be under way.
        config: its time limits apply, and `insecure`: plain text may leave this machine. By default
            a node that says nothing for 4 seconds is given up.
        network: of nodes in memory, for tests. Their addresses are those that they know of each
            other, or ``node-1:1`` for node 1.

    Raises:
        ConfigError: an address is none, a certificate cannot be used, or plain text would leave
            this machine.
        TransportError: no node answers; the text says why for each address.

    An exception of the block is raised as it is. *Cancellation:* as if the connections had broken.
    """
    LoopGuard().check("trioraft.connect")
    addresses = [addresses] if isinstance(addresses, str) else list(addresses)
    if not addresses:
        raise ConfigError("`addresses` names no node: give at least one, such as 127.0.0.1:5001")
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
    """The way to the replicated objects of a cluster. Made by `connect`. Any number of tasks may
    use it at once.
    """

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
        """Return the object of a group, to call its commands and queries: ``await counter.add(5)``.

        The object is the same each time. It has no attributes, because the state is on the members.
        Errors are those of `Replicated`. Besides, calls raise:

        - NotLeaderError: there was no leader for as long as `patience`. Nothing is in the log.
        - GroupNotFoundError: no node has the group.
        - ConfigError: the group has an object of another class.
        - NotAllowedError: the certificate of this program does not allow the call.

        Raises:
            ConfigError: `kind` is no `Replicated` class, or `group_id` is none.
        """
        given: Any = kind
        if not (inspect.isclass(given) and issubclass(given, Replicated)):
            raise ConfigError(f"an object is opened as a Replicated class, not {repr_of(kind)}")
        if type(group_id) is not int or group_id < 0:
            raise ConfigError(f"a group id is a whole number, not {repr_of(group_id)}")
        found = self._objects.get((group_id, kind))
        if found is None:
            found = self._objects[group_id, kind] = make_stub(kind)
            join_group(found, RemoteGroup(self._pool, group_id, found))
        return found  # type: ignore[return-value]  # it was made as `kind`

    async def create_group(self, name: str, kind: type[T], *, replicas: int = 3) -> T:
        """Have the cluster make a group, and return its object as `open` does. If there is a group
        of that name, class and number of replicas, return its object.

        Needs the right to ``operate``. See `MultiRaftManager.create_group`.

        Raises:
            PlacementError: too few nodes can take the group.
            GroupExistsError: there is another group of that name.
            ConfigError: an argument is impossible, or the node that was asked takes no part in
                placement.
            NotLeaderError: the directory of groups has not answered for as long as `patience`.
            TransportError: no node can be reached.

        *Cancellation:* the group may exist, or come to exist; calling again returns it.
        """
        name_of_class = getattr(kind, "__name__", kind)
        found = await self._pool.call_any("create-group", name, name_of_class, replicas)
        return self.open(found["id"], kind)

    async def find_group(self, name: str, kind: type[T]) -> T:
        """Return the object of the group that the cluster has placed under a name.

        Raises:
            GroupNotFoundError: there is none.
            ConfigError, NotLeaderError, TransportError: as `create_group`.

        *Cancellation:* nothing is left behind.
        """
        return self.open((await self._pool.call_any("find-group", name))["id"], kind)

    def tail(self, group_id: GroupId, *, after: Index = 0) -> RemoteTail:
        """Follow everything that the group applies behind the entry `after`, in order:
        ``async for entry in cluster.tail(7, after=index)``. See `RaftGroup.tail`.

        If the node is lost, another one goes on, and nothing is skipped or repeated. A program that
        keeps the last index that it has seen can go on from there later. If the group is begun anew
        meanwhile, there is a `Reset` to index 0.
        """
        return RemoteTail(RemoteGroup(self._pool, group_id, None), after)

    async def _end_sessions(self) -> None:
        """Have the groups forget the sessions of this program."""
        with trio.move_on_after(_END_SESSIONS_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for each in self._objects.values():
                    nursery.start_soon(calls_of(each).end_session)
