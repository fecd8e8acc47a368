"""`connect` and `Cluster`: how a client opens the replicated objects of a cluster."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, Literal, TypeVar

import trio

from .._discovery import FILES, Target, discover
from .._errors import (
    ConfigError,
    GroupExistsError,
    GroupNotFoundError,
    GroupStoppedError,
    NotAllowedError,
    PlacementError,
    TransportError,
    check_flag,
    check_kind,
    repr_of,
)
from .._tasks import beside
from .._types import GroupId, Index, NodeId
from ..objects import Map, ShardedMap
from ..replicated import Calls, Replicated, Transactor
from ..sessions import LoopGuard
from ..transport import MemoryNetwork, TcpTransportConfig, TlsConfig, parse_address
from ._client_pool import ClientPool
from ._connection import DEFAULT_CONFIG, connect_node
from ._deprecated import DeprecatedClusterMembers
from ._group import RemoteGroup
from ._letters import DeadLetter, GroupLetters
from ._locate import read_group
from ._moves import follow_moves, read_move
from ._placed import PlacedGroup, PlannedMove, check_name
from ._proxies import Proxies, check_class, check_target
from ._sharded import ShardedMaps
from ._tail import RemoteTail

T = TypeVar("T", bound=Replicated)
V = TypeVar("V")

_STARTING_PAUSE: Final = 0.2
"""Seconds between two attempts while the cluster is starting."""

_PAGE: Final = 1000
"""The number of named groups to fetch per request. It is the most that a node allows."""


@asynccontextmanager
async def connect(
    addresses: Iterable[str] | None = None,
    *,
    cluster_id: str | None = None,
    tls: TlsConfig | None = None,
    wait: float = 0.0,
    patience: float = 60.0,
    calls_max: int = 4096,
    config: TcpTransportConfig | None = None,
    network: MemoryNetwork | None = None,
    operator: bool = False,
) -> AsyncIterator[Cluster]:
    """Connect to a cluster as a client, for the duration of the block::

        addresses = ["10.0.0.1:5001", "10.0.0.2:5001"]
        async with trioraft.connect(addresses, cluster_id="demo") as cluster:
            counter = cluster.open("visits", Counter)
            await counter.add(5)

    This works on Trio and on asyncio. Blocking code uses `trioraft.blocking.connect`.

    Args:
        addresses: seed nodes, as ``host:port``, ``quic://host:port`` or ``unix:/path``. One
            reachable node is enough: the client discovers the others through it. By default, the
            addresses in ``TRIORAFT_NODE``, or else those of a running ``trioraft dev``.
        cluster_id: the id that the nodes were started with; by default, ``TRIORAFT_CLUSTER``.
            Without one, any cluster matches, but nodes accept that only from their own host or
            with a certificate.
        tls: the client's certificate, required if the nodes use TLS. The name in the certificate
            determines the client's `Rights`. If `addresses` is omitted too, it defaults to the
            directory in ``TRIORAFT_CERTIFICATES``.
        wait: seconds to allow a cluster that is still starting, counted from this call. During
            that time, `connect` waits for a node to listen, `Cluster.create_group` for enough
            nodes, and calls for their group to be created. A rejection, such as for a wrong cluster
            id or certificate, is raised immediately. An attempt to connect that has begun in time
            may take its full connect timeout.
        patience: timeout in seconds. A call waits for a leader and retries for this long.
        calls_max: the maximum number of calls in flight per object.
        config: supplies the connection timeouts, and `insecure`, which allows remote addresses
            without TLS. By default, a connection is dropped after 4 seconds of silence.
        network: an in-memory network, for tests. Use the addresses that the nodes have for each
            other, or ``node-1:1`` for node 1.
        operator: use the connections that nodes reserve for operators, so that an administrative
            tool works when applications have used up `clients_max`. With TLS, this needs the
            ``read`` or ``operate`` right on all groups.

    Raises:
        ConfigError: an address is malformed, a certificate is invalid, or a remote address is used
            without TLS.
        TransportError: no node is reachable. The message gives the reason for each address.

    An exception from the block propagates unchanged. *Cancellation:* has the same effect as losing
    the connections.
    """
    LoopGuard().check("trioraft.connect")
    if addresses is not None:
        addresses = [addresses] if isinstance(addresses, str) else list(addresses)
        if not addresses:
            raise ConfigError("`addresses` is empty: pass at least one, such as 127.0.0.1:5001")
    elif network is not None:
        raise ConfigError("an in-memory `network` needs `addresses`, such as node-1:1")
    if type(patience) not in (int, float) or not patience >= 0:
        raise ConfigError(f"`patience` must be a number of seconds, not {repr_of(patience)}")
    if type(wait) not in (int, float) or not 0 <= wait < math.inf:
        raise ConfigError(f"`wait` must be a finite number of seconds, not {repr_of(wait)}")
    check_kind("cluster_id", cluster_id, str)
    check_kind("config", config, TcpTransportConfig)
    check_kind("tls", tls, TlsConfig)
    check_flag("operator", operator)
    config = config or DEFAULT_CONFIG
    starting_until = trio.current_time() + wait
    while True:
        # Discover again in each attempt, because `trioraft dev` may have started meanwhile.
        if network is None:
            target = discover(addresses, cluster_id, has_tls=tls is not None)
            for address in target.addresses:
                parse_address(address)
        else:
            target = Target(tuple(addresses or ()), cluster_id or "", None, "argument")
        if target.certificates is not None:
            tls = TlsConfig(*(target.certificates / name for name in FILES))
        dial = partial(connect_node, tls=tls, config=config, network=network, operator=operator)
        cluster = Cluster(
            list(dict.fromkeys(target.addresses)),
            partial(dial, cluster_id=target.cluster_id),
            patience=patience,
            calls_max=calls_max,
            reach_timeout=min(2.0, config.connect_timeout),
        )
        cluster._pool.starting_until = starting_until
        async with beside(cluster._pool.run):
            if await _reach(cluster._pool, target):
                yield cluster
                await cluster._end_sessions()
                return
        await trio.sleep_until(min(trio.current_time() + _STARTING_PAUSE, starting_until))


async def _reach(pool: ClientPool, target: Target) -> bool:
    """See `ClientPool.discover`. The error mentions where the addresses came from."""
    try:
        return await pool.discover()
    except TransportError as error:
        if target.source == "default":
            advice = "pass `addresses`, set TRIORAFT_NODE, or start `trioraft dev`"
        elif target.source == "variable":
            advice = "the addresses come from TRIORAFT_NODE"
        else:
            raise
        raise TransportError(error.kind, error.peer, f"{error} ({advice})") from None


class Cluster(DeprecatedClusterMembers, Transactor):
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
        limits: dict[str, Any] = {
            "patience": patience,
            "calls_max": calls_max,
            "reach_timeout": reach_timeout,
        }
        self._make_twin: Callable[[], Cluster] = partial(Cluster, addresses, dial, **limits)
        self._pool = ClientPool(addresses, dial, **limits)
        self._proxies = Proxies(self._pool)
        self._guard = LoopGuard()
        self._sharded = ShardedMaps(self.create_group, self.find_group, self.delete_group)

    def open(self, group_id: GroupId | str, kind: type[T]) -> T:
        """Return a proxy for the replicated object of a group: ``await counter.add(5)``.

        Repeated calls return the same proxy. It has the object's methods but not its attributes,
        because the state lives on the replicas. Its calls raise the errors listed at `Replicated`,
        and also:

        - NotLeaderError: no leader was found within `patience`. Nothing was written to the log.
        - GroupNotFoundError: there is no such group, or it was deleted.
        - ConfigError: the group's object is of a different class.
        - NotAllowedError: the client's certificate does not permit the call.

        Args:
            group_id: the group's name or id. A name is looked up at the first call, which needs no
                further right. The proxy then stays with that group. Once it has found the group
                deleted, `open` returns a new proxy.

        Raises:
            ConfigError: `kind` is not a `Replicated` subclass, or `group_id` is invalid.
        """
        return self._proxies.open(group_id, kind)

    async def create_group(self, name: str, kind: type[T], *, replicas: int = 3) -> T:
        """Create a named group, and return its proxy as `open` does.

        The call is idempotent: it succeeds if a group with the same name, class and number of
        replicas exists. Only creating it requires the ``operate`` right. See
        `MultiRaftManager.create_group`.

        Raises:
            PlacementError: too few nodes can host the group, or its members do not start it.
            GroupExistsError: a different group has this name.
            NotAllowedError: the client may not create the group, or may not use it.
            ConfigError: an argument is invalid, the nodes cannot instantiate or store the class, or
                the contacted node has no placement configured.
            NotLeaderError: the group directory did not respond within `patience`.
            TransportError: no node is reachable.

        *Cancellation:* the group may still be created. Calling again returns it.
        """
        check_name(name)
        check_class(kind)
        try:
            row = await self._call("create-group", name, kind.__name__, replicas)
        except NotAllowedError as rejection:
            return self._open_found(await self._existing(name, kind, replicas, rejection), kind)
        return self._open_found(read_group(row), kind)

    async def _existing(
        self, name: str, kind: type[Replicated], replicas: int, rejection: NotAllowedError
    ) -> PlacedGroup:
        """Return the group that a client would have created, had it had the right."""
        group = None
        while group is None:
            try:
                group = read_group(await self._call("find-group", name))
            except GroupNotFoundError:
                if not self._pool.is_starting:
                    raise NotAllowedError(
                        f"there is no group {name!r}, and this client may not create it: create it"
                        f" on a node, or as a client that may operate on all groups ({rejection})"
                    ) from None
                await trio.sleep(_STARTING_PAUSE)
        if (group.class_name, group.replicas) != (kind.__name__, replicas):
            raise GroupExistsError(
                f"group {name!r} exists with class {group.class_name} and {group.replicas}"
                f" replicas, not {kind.__name__} and {replicas}: to use it as it is, call open()"
            )
        return group

    async def find_group(self, name: str, kind: type[T]) -> T:
        """Return the proxy of a named group. Unlike `open`, this looks the name up immediately, and
        needs a quorum of the group directory.

        Raises:
            GroupNotFoundError: no group has this name.
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* has no side effects.
        """
        check_name(name)
        return self._open_found(read_group(await self._call("find-group", name)), kind)

    def _open_found(self, group: PlacedGroup, kind: type[T]) -> T:
        self._proxies.renew(group.name, group)
        return self._proxies.open(group.id, kind, name=group.name)

    async def list_groups(self) -> list[PlacedGroup]:
        """Return all named groups, sorted by name. It requires the ``read`` right.

        The list is fetched in pages of 1000 groups, so it is not a point-in-time view beyond that.

        Raises:
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* has no side effects.
        """
        groups = list[PlacedGroup]()
        while True:
            page = await self._call("list-groups", groups[-1].name if groups else "", _PAGE)
            groups += map(read_group, page)
            if len(page) < _PAGE:
                return groups

    async def resize_group(self, name: str, *, replicas: int) -> None:
        """See `MultiRaftManager.resize_group`. It requires the ``operate`` right.

        Raises:
            PlacementError: the change needs a feature level that a node has yet to be upgraded to.
            GroupNotFoundError: no group has this name.
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* the change may still take effect.
        """
        check_name(name)
        await self._call("resize-group", name, replicas)

    async def delete_group(self, name: str) -> None:
        """Delete a named group **and all its data**; see `MultiRaftManager.delete_group`. It
        requires the ``operate`` right.

        Raises:
            GroupNotFoundError: no group has this name.
            OutcomeUnknownError: the response was lost. The request is not repeated, because it
                could delete a new group of the same name.
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* the group may still be deleted.
        """
        check_name(name)
        await self._call("delete-group", name, is_idempotent=False)
        self._proxies.renew(name, None)

    async def create_sharded_map(
        self, name: str, kind: type[Map[V]] = Map, *, shards: int, replicas: int = 3
    ) -> ShardedMap[V]:
        """Create a `ShardedMap` over named groups, or return the one that exists.

        Creating it requires the ``operate``, ``command`` and ``query`` rights.

        Args:
            name: 1 to 180 characters. The groups are ``NAME/shards``, which records the number of
                shards, and ``NAME/0-of-16`` and so on.
            kind: the class of the shards, such as ``Map[Order]`` for typed values.
            shards: 1 to 1,024. It can never change.
            replicas: the number of members of each group.

        Raises:
            GroupExistsError: the map exists with another number of shards or replicas.
            RaftError: see `create_group`.

        *Cancellation:* as after an error, some shards may exist. Calling again creates the rest.
        """
        return await self._sharded.create(name, kind, shards, replicas)

    async def open_sharded_map(self, name: str, kind: type[Map[V]] = Map) -> ShardedMap[V]:
        """Return the `ShardedMap` of this name, with the number of shards that it was created with.

        This looks up every shard, so keep the result. It requires the ``query`` right.

        Raises:
            GroupNotFoundError: there is no such map, or its creation has not finished.
            RaftError: see `find_group`.

        *Cancellation:* has no side effects.
        """
        return await self._sharded.open(name, kind)

    async def delete_sharded_map(self, name: str) -> None:
        """Delete a sharded map **and all its data**. It requires the same rights as creating it.

        Raises:
            GroupNotFoundError: there is no such map.
            RaftError: see `delete_group`.

        *Cancellation:* as after an error, some shards may be left. Calling again deletes them.
        """
        await self._sharded.delete(name)

    async def plan(self, *, without: Iterable[NodeId] = ()) -> list[PlannedMove]:
        """See `MultiRaftManager.plan`. It requires the ``read`` right.

        Raises:
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* has no side effects.
        """
        return [*map(read_move, await self._call("plan", list(without)))]

    async def rebalance(
        self, *, without: Iterable[NodeId] = (), wait: bool = False
    ) -> list[PlannedMove]:
        """See `MultiRaftManager.rebalance`. It requires the ``operate`` right.

        Raises:
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* the moves may still be made.
        """
        moves = [*map(read_move, await self._call("rebalance", list(without)))]
        if wait:
            await follow_moves(partial(self._call, "rebalance-progress"))
        return moves

    async def decommission(self, node_id: NodeId, *, force: bool = False) -> list[PlannedMove]:
        """See `MultiRaftManager.decommission`. It requires the ``operate`` right.

        Raises:
            PlacementError: a group cannot move, or the decommission was cancelled.
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* the decommission may continue. Call again to wait for it.
        """
        await self._call("decommission", node_id, force)
        return await follow_moves(partial(self._call, "decommission-progress", node_id))

    async def cancel_decommission(self, node_id: NodeId) -> None:
        """See `MultiRaftManager.cancel_decommission`. It requires the ``operate`` right.

        Raises:
            NotAllowedError, ConfigError, NotLeaderError, TransportError: see `create_group`.

        *Cancellation:* the call may still take effect.
        """
        await self._call("cancel-decommission", node_id)

    async def list_dead_letters(
        self, group_id: GroupId | str, *, after: int = 0, limit: int | None = None
    ) -> list[DeadLetter]:
        """Return the timers and messages of a group that have failed, oldest first. They contain
        application data, so this requires the ``operate`` right.

        The list is fetched in pages, so it is not a point-in-time view. It has no letter that is
        newer than the call.

        Args:
            group_id: the group's name or id.
            after: return only letters with a higher `DeadLetter.id`.
            limit: the most letters to return.

        Raises:
            ConfigError: an argument is invalid, or the group has no replicated object.
            GroupNotFoundError, NotAllowedError, NotLeaderError: see `open`.

        *Cancellation:* has no side effects.
        """
        self._guard.check("Cluster.list_dead_letters")
        return await GroupLetters(self._pool, group_id).read(after, limit)

    async def retry_dead_letters(
        self, group_id: GroupId | str, ids: Iterable[int] | Literal["all"]
    ) -> dict[int, Literal["retried", "unknown", "full"]]:
        """Make dead letters timers and messages again. It requires the ``operate`` right.

        The call does not wait for them to run, and works while the object is locked. One that fails
        again becomes a new dead letter. If any `DeadLetter.has_started`, a `RuntimeWarning` is
        issued before the first is retried.

        Args:
            ids: their ids, or ``"all"`` for those that exist when the call begins.

        Returns: the outcome for each id. ``unknown``: the group has no such letter. ``full``: the
            letter was kept, because the backlog has no room for it. If a response is lost, the
            request is repeated, and letters that are gone by then count as ``retried``.

        Raises:
            OutcomeUnknownError: the group stopped responding for `patience`, and some letters may
                have been retried. Calling again with the same ids retries none of them twice.
            RaftError: see `list_dead_letters`.

        *Cancellation:* some letters may be retried. The others are kept.
        """
        self._guard.check("Cluster.retry_dead_letters")
        return await GroupLetters(self._pool, group_id).retry(ids)

    async def drop_dead_letters(
        self, group_id: GroupId | str, ids: Iterable[int] | Literal["all"]
    ) -> dict[int, Literal["dropped", "unknown"]]:
        """Discard dead letters for good. The arguments, the result and the errors are like those of
        `retry_dead_letters`.

        *Cancellation:* some letters may be dropped.
        """
        self._guard.check("Cluster.drop_dead_letters")
        return await GroupLetters(self._pool, group_id).drop(ids)

    async def _call(self, method: str, *arguments: Any, is_idempotent: bool = True) -> Any:
        """Call a method of the group directory, and retry while the cluster is starting."""
        self._guard.check(f"Cluster.{method.replace('-', '_')}")
        transient: tuple[type[Exception], ...] = (TransportError, GroupStoppedError)
        if method == "create-group":
            transient += (PlacementError,)
        while True:
            try:
                return await self._pool.call_any(method, *arguments, is_idempotent=is_idempotent)
            except transient:
                if not (is_idempotent and self._pool.is_starting) or self._pool.has_ended:
                    raise
            await trio.sleep(_STARTING_PAUSE)

    def tail(self, group_id: GroupId | str, *, after: Index = 0) -> RemoteTail:
        """Iterate over the entries that a group applies after index `after`, in log order.

        Use it as ``async for entry in cluster.tail(7, after=index)``, with a group's name or id;
        see `RaftGroup.tail`. If a node fails, the iterator switches to another without skipping or
        repeating entries. To resume later, store the last index you saw. If a numbered group is
        re-created during the iteration, the iterator yields a `Reset` to index 0.
        """
        check_target(group_id)
        return RemoteTail(RemoteGroup(self._pool, group_id, None), after)

    def _trioraft_has_opened(self, calls: Calls) -> bool:
        return self._proxies.has_opened(calls)

    @asynccontextmanager
    async def _reconnect(self) -> AsyncIterator[Cluster]:
        """In a forked child, open a client like this one. It dials at its first call, and waits
        for the cluster as after any lost connection.
        """
        cluster = self._make_twin()
        async with beside(cluster._pool.run):
            await cluster._pool.inherit(self._pool)
            yield cluster
            await cluster._end_sessions()

    def _reopen(self, inherited: Replicated | ShardedMap[Any]) -> Any:
        """Return this client's counterpart of an object from before a fork."""
        if isinstance(inherited, ShardedMap):
            return ShardedMap([*map(self._reopen, inherited.shards)])
        return self._proxies.reopen(inherited)

    async def _end_sessions(self) -> None:
        await self._proxies.end_sessions()
