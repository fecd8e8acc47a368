"""Builds, starts and stops a node.

`open_manager` runs a node for the duration of a block, and `serve_manager` runs one in the caller's
nursery. Both use `NodeRuntime` to wire the node's parts together, and both start three nested
nurseries, which stop from the inside out:

- The outer one holds the storage, which the snapshots of a clean stop still need.
- The middle one holds the *providers*, the other tasks that serve all groups: senders, listener and
  timers.
- The inner one holds the groups.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from typing import TYPE_CHECKING, NotRequired, TypedDict, Unpack

import attrs
import trio

from .._errors import ConfigError, check_flag, check_kind, checked_node, repr_of
from .._tasks import first_error, without_cancelled
from .._types import DIRECTORY, GroupId, NodeId
from ..core import GroupConfig, PeerDown, PeerUp
from ..group import make_tracing
from ..observe import Announcer, Counters, Instrument, names_in_logs
from ..sessions import LoopGuard
from ..storage import MultiRaftStorage
from ..transport import (
    Identity,
    MemoryTransport,
    MultiplexedTransport,
    QuicTransport,
    RpcServer,
    RpcServerConfig,
    TlsConfig,
    check_protected,
    over_quic,
    warn_of_low_limit,
)
from ..wire import check_cluster_id
from ._address_book import AddressBook, KnownStores, PeerRecords, check_addresses
from ._balance import transfer_before_shutdown
from ._certificates import Certificates, read_certificates
from ._clock import NodeClock
from ._config import (
    MachineFactory,
    MultiRaftConfig,
    NodeContext,
    PlacementConfig,
    Rights,
    check_clients,
)
from ._duplicates import Duplicates
from ._fence import Fence
from ._final_snapshots import serve_storage, storage_nursery
from ._forwards import Forwards
from ._hosting import Hosting
from ._join_requests import JoinRequests
from ._joiner import Joiner, check_join
from ._lease_promise import LeasePromise
from ._manager import MultiRaftManager
from ._manager_base import parts_of
from ._node import Node
from ._operations import Operations
from ._parts import NodeParts
from ._peers import Peers
from ._replicas import LocalReplicas
from ._router import Router
from ._ticker import Alarm, DeadlineQueue, DiskWatch, Elections, LoopWatch, run_ticker
from ._versions import CodeVersions
from .admin._census import Census
from .admin._monitor import HealthMonitor
from .admin._problems import share_problems
from .admin._survey import watch_unreadable
from .admin._usage import GroupUsage
from .courier import Couriers
from .placement._local import LocalDirectory
from .placement._placement import Placement
from .repair._book import RepairBook
from .repair._repairer import Repairer
from .service import NodeService

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer


class NodeRuntime:
    """Creates and connects the parts of one node, and runs its startup and shutdown steps."""

    def __init__(
        self,
        given: NodeContext,
        providers: trio.Nursery,
        *,
        join: Sequence[str] = (),
        admit_by_certificate: bool = False,
    ) -> None:
        self._given, self._providers = given, providers
        self._admit_by_certificate = admit_by_certificate
        config = self._config = given.config
        self._timing = config.timing()
        peer_records = PeerRecords(given.storage)
        self._alarm = Alarm()
        self._couriers = Couriers()
        self._clock = NodeClock(self._couriers.wake_all)
        self._deadlines = DeadlineQueue(self._alarm.ring)
        self._forwards = Forwards(
            given.record.incarnation,
            pending_max=config.forwards_max,
            timeout=config.forward_timeout,
            grace=config.election_timeout,
        )
        self._watch = LoopWatch(self._timing.election_timeout, given.announcer)
        self._peers = Peers(
            given,
            self._clock,
            loop_stall=self._watch.stall,
            wake=self._wake_group,
            ring=self._alarm.ring,
            lost=self._forwards.silent,
        )
        versions = CodeVersions(given, self._peers)
        self._hosting = Hosting(given, peer_records, versions, self._alarm.ring)
        self._running = self._hosting.running
        self.final_snapshots = self._hosting.final_snapshots
        self._promise = LeasePromise(given, peer_records)
        self._certificates: Certificates | None = None
        if given.credentials is not None:
            self._certificates = Certificates(given.credentials, given.announcer)
        self._book = AddressBook(given, peer_records, peers=self._peers, nursery=providers)
        stores = self._stores = KnownStores(peer_records, providers, given.announcer)
        self.joiner = Joiner(given, join, self._book, stores, self._peers, self._has_leader)
        self._directory = LocalDirectory(given, self._hosting, self._peers)
        given.announcer.name_of = self._directory.name_of
        self._duplicates = Duplicates(given, self._peers, self._clock)
        self._fence = Fence(given, peer_records, self._book, self._hosting, self._directory)
        due_at_heartbeat = set[GroupId]()
        self._monitor = HealthMonitor(self._hosting, due_at_heartbeat, given.announcer)
        self._census = Census(given, self._hosting, self._peers, self._monitor)
        self._usage = GroupUsage(given, self._hosting, self._monitor)
        self._node = Node(
            given,
            self._running,
            clock=self._clock,
            deadlines=self._deadlines,
            peers=self._peers,
            watch=self._watch,
            forwards=self._forwards,
            book=self._book,
            promise=self._promise,
            monitor=self._monitor,
            due_at_heartbeat=due_at_heartbeat,
            written=self._hosting.resumption.written,
            versions=versions,
            exchange_changed=self._couriers.notice,
            delivery_errors=self._couriers.channels,
            lock_error=self._couriers.lock_problem,
        )
        self._router = Router(
            given,
            hosting=self._hosting,
            peers=self._peers,
            forwards=self._forwards,
            stores=stores,
            joiner=self.joiner,
            duplicates=self._duplicates,
            fence=self._fence,
            book=self._book,
            clock=self._clock,
            scheduler=self._node.scheduler,
            snapshot_traffic=self._node.snapshot_traffic,
            versions=versions,
            census=self._census,
            load=self._node.load,
            ring=self._alarm.ring,
        )

    def manager(self, groups: trio.Nursery) -> MultiRaftManager:
        self._hosting.begin(self._node, groups)
        given, record = self._given, self._given.record
        replicas = LocalReplicas(
            given.node_id,
            storage=given.storage,
            hosting=self._hosting,
            peers=self._peers,
            promise=self._promise,
        )
        join_requests = JoinRequests(
            given,
            book=self._book,
            stores=self._stores,
            duplicates=self._duplicates,
            peers=self._peers,
            replicas=replicas,
            joiner=self.joiner,
            by_certificate=self._admit_by_certificate,
        )
        parts = NodeParts(
            identity=Identity(
                record.cluster_id,
                record.node_id,
                record.store_id,
                record.incarnation,
                given.settings(),
                self._fence.origin,
            ),
            storage=given.storage,
            transport=given.transport,
            nursery=groups,
            clock=self._clock,
            node=self._node,
            router=self._router,
            peers=self._peers,
            book=self._book,
            hosting=self._hosting,
            replicas=replicas,
            directory=self._directory,
            repairs=RepairBook(given, self._hosting),
            duplicates=self._duplicates,
            fence=self._fence,
            joiner=self.joiner,
            join_requests=join_requests,
            monitor=self._monitor,
            census=self._census,
            usage=self._usage,
            certificates=self._certificates,
        )
        placement = None if given.placement is None else Placement(parts, given.placement)
        self.repairer = Repairer(parts, None if placement is None else placement.restart)
        operations = Operations(parts, placement)
        service = NodeService(operations, given.clients)
        operations.begin(service)
        self._couriers.begin(parts, service)
        return MultiRaftManager(operations, service)

    async def start_providers(
        self, manager: MultiRaftManager, server: RpcServerConfig | None, outer: trio.Nursery
    ) -> None:
        start = self._providers.start
        warn_of_low_limit(len(self._peers))
        self._providers.start_soon(self._node.scheduler.run)
        self._given.storage.confirm_within(self._node.scheduler)
        await outer.start(serve_storage, self._given.storage, self.final_snapshots.storage_scope)
        await self._promise.allow(self._given.group_config)
        self._providers.start_soon(self._promise.expire)
        self._given.transport.serve_clients(manager.service)
        await start(self._given.transport.serve, manager.identity, manager.receiver)
        # NB: set peer addresses only now. A transport that already serves another node has raised
        # above, before that node's peers could be redirected.
        self._book.dial()
        transport, me = self._given.transport, self._given.node_id
        if isinstance(transport, MemoryTransport) and me in self._given.addresses:
            # The network learns names from peers, and the only node of a cluster has none.
            transport.set_address(me, self._given.addresses[me])
        self._providers.start_soon(self._book.tell)
        self._providers.start_soon(self._fence.run)
        self._providers.start_soon(self._given.announcer.log_latest)
        self._providers.start_soon(self._monitor.run)
        self._providers.start_soon(self._monitor.sample)
        self._providers.start_soon(self._monitor.resources.run, self._given.storage)
        self._providers.start_soon(self._census.run)
        self._providers.start_soon(share_problems, parts_of(manager))
        self._providers.start_soon(watch_unreadable, parts_of(manager))
        self._providers.start_soon(self._usage.run)
        self._monitor.check_storage(self._given.storage)
        if server is not None:
            listener = RpcServer(server, manager, self._given.credentials)
            parts_of(manager).bound_addresses.extend(await start(listener.serve))
        if self._certificates is not None:
            self._providers.start_soon(self._certificates.watch)
        self._providers.start_soon(self._tick)

    async def _tick(self) -> None:
        await run_ticker(
            self._clock,
            deadlines=self._deadlines,
            elections=Elections(self._node.scheduler),
            alarm=self._alarm,
            watch=self._watch,
            disk=DiskWatch(self._given.storage, self._given.announcer),
            peers=self._peers,
            openings=self._hosting.openings,
            waking=self._router.waking,
            forwards=self._forwards,
            groups=self._running,
            due_at_heartbeat=self._node.due_at_heartbeat,
        )

    async def transfer_before_shutdown(self) -> None:
        """Before shutdown, transfer this node's leaderships to live peers."""
        timeout = min(self._config.shutdown_timeout, self._timing.election_timeout / 1000)
        await transfer_before_shutdown(list(self._running.values()), timeout)

    def fail_pending_forwards(self) -> None:
        """Fail the forwarded requests that are still pending, so that no caller waits forever. Also
        runs if the groups ended with an error.
        """
        self._forwards.close()

    async def announce_shutdown(self) -> None:
        """Tell live peers that the groups have stopped, so that they can elect new leaders without
        waiting for a timeout.
        """
        self._peers.leave(self._clock.now())
        with trio.move_on_after(self._config.shutdown_timeout):
            await self._peers.wait_all_acknowledged()

    def _has_leader(self) -> bool:
        return any(group.leader is not None for group in self._running.values())

    def _wake_group(self, group_id: GroupId, event: PeerUp | PeerDown) -> None:
        group = self._running.get(group_id)
        if group is not None:
            group.peer_changed(event)


@asynccontextmanager
async def open_manager(
    *,
    node_id: NodeId,
    cluster_id: str,
    storage: MultiRaftStorage,
    transport: MultiplexedTransport,
    server: RpcServerConfig | None = None,
    tls: TlsConfig | None = None,
    addresses: Mapping[NodeId, str] | None = None,
    config: MultiRaftConfig | None = None,
    machine_factory: MachineFactory | None = None,
    group_config: GroupConfig | None = None,
    clients: Mapping[str, Rights] | None = None,
    instruments: Sequence[Instrument] = (),
    generator: random.Random | None = None,
    tracer: Tracer | None = None,
    placement: PlacementConfig | None = None,
    join: str | Sequence[str] | None = None,
    admit_by_certificate: bool = False,
) -> AsyncIterator[MultiRaftManager]:
    """Run a node until the block exits.

    Works on Trio and on asyncio, where the node runs in its own thread. For synchronous code, use
    `trioraft.blocking.open_manager`.

    Args:
        node_id: this node's id, from 1 to 2**32 - 1. It is fixed for the lifetime of the data
            directory.
        cluster_id: the same on all nodes. Nodes of other clusters are rejected.
        server: the listener's configuration. None for a transport with its own listener, such as
            `MemoryTransport`.
        tls: this node's certificate files. All TCP connections then use mutual TLS. Required for
            QUIC, and for non-loopback addresses unless the listener and the transport are
            configured with `insecure`.
        addresses: the address of every node that can be a group member; the same on all nodes. A
            node listed here notifies its peers when it starts at a new address. An address
            announced later overrides the configured one, with a warning; if the node is unreachable
            there, the configured one is tried.
        machine_factory: creates the state machine of a group on disk when a message, `get_group` or
            `add_group` first needs it. Without a factory, each group waits for `add_group`.
        group_config: the default configuration for groups.
        clients: the rights of clients, by certificate name. Other clients with a certificate have
            only the ``read`` right. Without TLS, anyone who can reach the port has all rights.
        generator: the source of all randomness. Seed it to make a test reproducible.
        tracer: an OpenTelemetry tracer. Each attempt of a call gets a span on the node that
            received it, and one on the leader that shows when it was appended and committed.
        placement: enables named groups: the cluster can place them on this node, and this node can
            call `MultiRaftManager.create_group`. Disabled by default, at no cost.
        join: the address of any member of a running cluster, or of several. The node starts at
            once, and takes part after `MultiRaftManager.admit`. It learns the other addresses, and
            never bootstraps a group directory. Its own address is its entry in `addresses`, by
            default the one that it listens on. Once the node has joined, `join` is not contacted.
        admit_by_certificate: admit any joining node that has a valid certificate for an id that the
            cluster has never used. Requires `tls`.

    Raises:
        StorageError: the data directory is locked, belongs to another node, is not writable, or was
            written by a newer version.
        ConfigError: an argument or a certificate is invalid, or a remote address is used without
            TLS; or the member in `join` is of another cluster, does not support joining, or has
            another node with this id.
        TransportError: the listen address cannot be bound (kind ``bind``).

    After a failed start, `storage` and `transport` can be reused for another attempt.

    An exception raised in the block propagates unchanged, not wrapped in an exception group. On
    exit, the node transfers its leaderships and then stops its groups. Every pending call returns
    or raises. Groups of your own classes that have commands to replay are then snapshotted, for at
    most `MultiRaftConfig.shutdown_timeout`.

    *Cancellation:* stops the node, with those snapshots. Writes in flight are awaited, within the
    storage's configured limits.
    """
    LoopGuard().check()
    _check_part("storage", storage, "open", "WalStorage()")
    _check_part("transport", transport, "use_tls", "TcpTransport()")
    for name, value, kind in (
        ("server", server, RpcServerConfig),
        ("tls", tls, TlsConfig),
        ("config", config, MultiRaftConfig),
        ("group_config", group_config, GroupConfig),
        ("placement", placement, PlacementConfig),
        ("addresses", addresses, Mapping),
        ("clients", clients, Mapping),
    ):
        check_kind(name, value, kind)
    given_instruments: object = instruments
    if isinstance(given_instruments, str | bytes):
        raise ConfigError(f"`instruments` must be a list of instruments, not {instruments!r}")
    config = config or MultiRaftConfig()
    _check_ids(node_id, addresses or {}, cluster_id)
    credentials = None if tls is None else await read_certificates(tls, cluster_id, node_id)
    transport.use_tls(credentials)
    if server is not None:
        if isinstance(transport, QuicTransport):
            server = attrs.evolve(server, bind_addr=str(over_quic(server.address)))
        check_protected(server.address, server, is_encrypted=credentials is not None)
    addresses = check_addresses(addresses or {}, transport)
    check_flag("admit_by_certificate", admit_by_certificate)
    if admit_by_certificate and tls is None:
        raise ConfigError("admit_by_certificate needs `tls`: without it, anyone could join")
    members = list[str]()
    if join is not None:
        members, addresses[node_id] = check_join(join, node_id, addresses, server, transport)
        placement = placement and attrs.evolve(placement, directory=())
    body_error: BaseException | None = None
    until_closed = ExitStack()
    # NB: keep this outside the `try`, so that a storage in use by another node is not closed here.
    record = await storage.open(node_id, cluster_id)
    try:
        if placement and not (placement.directory or members or DIRECTORY in storage.recovered):
            raise ConfigError(
                "`directory` of PlacementConfig must name the cluster's first nodes, unless this"
                " node joins a running cluster with `join`"
            )
        async with storage_nursery() as outer, trio.open_nursery() as providers:
            given = NodeContext(
                record=record,
                storage=storage,
                transport=transport,
                credentials=credentials,
                config=config,
                addresses=addresses,
                announcer=Announcer(
                    Counters(), instruments, trio.lowlevel.current_clock().current_time
                ),
                generator=generator or random.Random(),
                machine_factory=machine_factory,
                group_config=group_config or GroupConfig(),
                tracing=None if tracer is None else make_tracing(tracer, node_id),
                clients=check_clients(clients or {}),
                placement=placement,
            )
            runtime = NodeRuntime(
                given, providers, join=members, admit_by_certificate=admit_by_certificate
            )
            until_closed.enter_context(names_in_logs(cluster_id, given.announcer.name_of))
            outer.final_snapshots = runtime.final_snapshots
            try:
                async with trio.open_nursery() as groups:
                    manager = runtime.manager(groups)
                    await runtime.start_providers(manager, server, outer.nursery)
                    await runtime.joiner.start(groups)
                    if placement is not None:
                        await manager.placement.start(groups)
                    groups.start_soon(runtime.repairer.run)  # noqa: ASYNC113  # nothing awaits it
                    try:
                        yield manager
                    except BaseException as error:  # noqa: BLE001, ASYNC103  # re-raised below
                        body_error = error
                    await runtime.final_snapshots.catch_up()
                    await runtime.transfer_before_shutdown()
                    groups.cancel_scope.cancel()
            finally:
                runtime.fail_pending_forwards()
            await runtime.announce_shutdown()
            providers.cancel_scope.cancel()
    except BaseExceptionGroup as errors:
        if body_error is None or without_cancelled(body_error) is None:
            raise first_error(errors)  # noqa: B904  # keep the error's own cause
    finally:
        with until_closed, trio.CancelScope(shield=True):
            await storage.aclose()
    if body_error is not None:
        raise body_error


async def serve_manager(
    *,
    task_status: trio.TaskStatus[MultiRaftManager] = trio.TASK_STATUS_IGNORED,
    **arguments: Unpack[_Arguments],
) -> None:
    """Run a node in your own nursery until cancelled.

    Start it with ``manager = await nursery.start(partial(serve_manager, node_id=1, ...))``.
    Arguments and errors are those of `open_manager`.
    """
    async with open_manager(**arguments) as manager:
        task_status.started(manager)
        await trio.sleep_forever()


class _Arguments(TypedDict):
    node_id: NodeId
    cluster_id: str
    storage: MultiRaftStorage
    transport: MultiplexedTransport
    server: NotRequired[RpcServerConfig | None]
    tls: NotRequired[TlsConfig | None]
    addresses: NotRequired[Mapping[NodeId, str] | None]
    config: NotRequired[MultiRaftConfig | None]
    machine_factory: NotRequired[MachineFactory | None]
    group_config: NotRequired[GroupConfig | None]
    clients: NotRequired[Mapping[str, Rights] | None]
    instruments: NotRequired[Sequence[Instrument]]
    generator: NotRequired[random.Random | None]
    tracer: NotRequired[Tracer | None]
    placement: NotRequired[PlacementConfig | None]
    join: NotRequired[str | Sequence[str] | None]
    admit_by_certificate: NotRequired[bool]


def _check_part(name: str, part: object, method: str, example: str) -> None:
    """Reject a class passed instead of an instance, or an object of the wrong kind."""
    if isinstance(part, type) or not hasattr(part, method):
        raise ConfigError(f"`{name}` must be an object such as {example}, not {repr_of(part)}")


def _check_ids(node_id: NodeId, addresses: Mapping[NodeId, str], cluster_id: str) -> None:
    for checked in (node_id, *addresses):
        checked_node(checked)
    check_cluster_id(cluster_id)
