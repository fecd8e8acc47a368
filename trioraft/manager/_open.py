"""How a node is put together, started and stopped.

`open_manager` runs a node while a block runs. `serve_manager` runs one in a nursery of the user's.
Both start the same task tree:

- The *providers* are the tasks that serve all groups: log, senders, listener, clock.
- The *groups* use the providers, so a stop ends the groups first.

The parts in order: `Parts` (makes the parts of a node and connects them), `open_manager`,
`serve_manager`.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, NotRequired, TypedDict, Unpack

import trio

from .._errors import ConfigError, check_kind, checked_node, repr_of
from .._types import GroupId, NodeId
from ..core import GroupConfig, PeerDown, PeerUp
from ..group import make_tracing
from ..observe import Announcer, Counters, Instrument
from ..sessions import LoopGuard
from ..storage import MultiRaftStorage
from ..transport import (
    Identity,
    MultiplexedTransport,
    RpcServer,
    RpcServerConfig,
    TlsConfig,
    check_protected,
    warn_of_low_limit,
)
from ..wire import check_cluster_id
from ._address_book import AddressBook, KnownStores, PeerRecords, check_addresses
from ._admission import Admission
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
from ._forwards import Forwards
from ._hosting import Hosting
from ._lease_promise import LeasePromise
from ._manager import MultiRaftManager
from ._node import Node
from ._parts import NodeParts
from ._peers import Peers
from ._router import Router
from ._ticker import Alarm, DeadlineQueue, DiskWatch, Elections, LoopWatch, run_ticker
from ._versions import CodeVersions
from .admin._monitor import HealthMonitor
from .placement._placement import Placement

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer


class NodeRuntime:
    """The parts of one node. Each is made here and given the others that it needs."""

    def __init__(self, given: NodeContext, providers: trio.Nursery) -> None:
        self._given, self._providers = given, providers
        config = self._config = given.config
        self._timing = config.timing()
        peer_records = PeerRecords(given.storage)
        self._alarm = Alarm()
        self._clock = NodeClock()
        self._deadlines = DeadlineQueue(self._alarm.ring)
        self._forwards = Forwards(
            given.record.incarnation,
            pending_max=config.forwards_max,
            timeout=config.forward_timeout,
        )
        self._watch = LoopWatch(self._timing.election_timeout, given.announcer)
        self._peers = Peers(
            given,
            loop_stall=self._watch.stall,
            wake=self._wake_group,
            ring=self._alarm.ring,
            lost=self._forwards.silent,
        )
        versions = CodeVersions(given, self._peers)
        self._hosting = Hosting(given, peer_records, versions, self._alarm.ring)
        self._running = self._hosting.running
        self._promise = LeasePromise(given, peer_records)
        self._certificates: Certificates | None = None
        if given.credentials is not None:
            self._certificates = Certificates(given.credentials, given.announcer)
        self._book = AddressBook(given, peer_records, peers=self._peers, nursery=providers)
        due_at_pulse = set[GroupId]()
        self._monitor = HealthMonitor(self._hosting, due_at_pulse, given.announcer)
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
            lookout=self._monitor,
            due_at_pulse=due_at_pulse,
            versions=versions,
        )
        self._router = Router(
            given,
            hosting=self._hosting,
            peers=self._peers,
            forwards=self._forwards,
            stores=KnownStores(peer_records, providers, given.announcer),
            book=self._book,
            clock=self._clock,
            engine=self._node.engine,
            snapshot_traffic=self._node.snapshot_traffic,
            versions=versions,
            ring=self._alarm.ring,
        )

    def manager(self, groups: trio.Nursery) -> MultiRaftManager:
        self._hosting.begin(self._node, groups)
        given, record = self._given, self._given.record
        parts = NodeParts(
            identity=Identity(
                record.cluster_id,
                record.node_id,
                record.store_id,
                record.incarnation,
                given.settings(),
            ),
            storage=given.storage,
            clock=self._clock,
            node=self._node,
            router=self._router,
            peers=self._peers,
            book=self._book,
            hosting=self._hosting,
            admission=Admission(
                given.node_id,
                storage=given.storage,
                hosting=self._hosting,
                peers=self._peers,
                promise=self._promise,
            ),
            monitor=self._monitor,
            certificates=self._certificates,
        )
        placement = None if given.placement is None else Placement(parts, given.placement)
        return MultiRaftManager(parts, given.clients, placement)

    async def start_providers(
        self, manager: MultiRaftManager, server: RpcServerConfig | None
    ) -> None:
        start = self._providers.start
        warn_of_low_limit(len(self._peers))
        self._providers.start_soon(self._node.engine.run)
        self._given.storage.confirm_within(self._node.engine)
        await start(self._given.storage.serve)
        await self._promise.allow(self._given.group_config)
        self._providers.start_soon(self._promise.expire)
        self._given.transport.serve_clients(manager.service)
        await start(self._given.transport.serve, manager.identity, manager.receiver)
        # NB: the peers' addresses are set only now. A transport that serves another node has
        # refused before this line, so none of that node's peers has been moved.
        self._book.dial()
        self._providers.start_soon(self._book.tell)
        self._providers.start_soon(self._given.announcer.log_latest)
        self._providers.start_soon(self._monitor.run)
        self._providers.start_soon(self._monitor.sample_busy_groups)
        if server is not None:
            listener = RpcServer(server, manager, self._given.credentials)
            manager.bound_addresses = tuple(await start(listener.serve))
        if self._certificates is not None:
            self._providers.start_soon(self._certificates.watch)
        self._providers.start_soon(self._tick)

    async def _tick(self) -> None:
        await run_ticker(
            self._clock,
            deadlines=self._deadlines,
            elections=Elections(self._node.engine),
            alarm=self._alarm,
            watch=self._watch,
            disk=DiskWatch(self._given.storage, self._given.announcer),
            peers=self._peers,
            openings=self._hosting.openings,
            waking=self._router.waking,
            forwards=self._forwards,
            groups=self._running,
            due_at_pulse=self._node.due_at_pulse,
        )

    async def transfer_before_shutdown(self) -> None:
        """The node is about to stop: hand the groups that it leads to other nodes that are live."""
        timeout = min(self._config.shutdown_timeout, self._timing.election_timeout / 1000)
        await transfer_before_shutdown(list(self._running.values()), timeout)

    def fail_pending_forwards(self) -> None:
        """Answer the requests that still wait for other nodes, also if the groups ended with an
        error: no caller may wait for ever.
        """
        self._forwards.close()

    async def announce_shutdown(self) -> None:
        """The groups have stopped. Let the live peers hear it, so that they elect new leaders at
        once and not only after a silence.
        """
        self._peers.leave(self._clock.now())
        with trio.move_on_after(self._config.shutdown_timeout):
            await self._peers.wait_all_said()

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
) -> AsyncIterator[MultiRaftManager]:
    """Run a node while the block runs.

    This is for programs on Trio and on asyncio. In the latter, the node has a thread of its own.
    Blocking code calls `trioraft.blocking.open_manager`.

    Args:
        node_id: this node, 1 to 2**32 - 1. It stays the same for the life of the storage's
            directory.
        cluster_id: equal on all nodes of a cluster. Nodes of another cluster are refused.
        server: where to listen. None for a transport that brings its own listener (memory).
        tls: the files with this node's certificate. All TCP connections are then encrypted, and
            each peer has to prove with its own certificate which node it is. Needed beyond this
            machine, unless `insecure` is set in the configurations of listener and transport.
        addresses: of all nodes that groups may name as members, alike on all nodes. A node that is
            named here itself tells the others when it starts at another address than before. An
            address that was told later than it was configured wins, with a warning; a node that
            does not answer there is dialled where it is configured.
        machine_factory: makes the machine of a group that is on the disk when the group is first
            needed: by a message, `get_group` or `add_group`. None: each group waits for its
            `add_group`.
        group_config: of all groups that are opened without one of their own.
        clients: what programs that are no nodes may do, by the names in their certificates. Others
            with a certificate may only read. Without TLS, all who can reach the port may do
            everything.
        generator: the source of all randomness. Give a seeded one to make a test repeatable.
        tracer: of OpenTelemetry. Each request of a group gets a span on the node that was asked,
            and one on the leader's node, with the moments in which its entry was in the log and
            committed. None: nothing is traced.
        placement: lets the cluster place groups on this node, and this node ask for such groups
            (`MultiRaftManager.create_group`). None: the node takes no part, which costs nothing.

    Raises:
        StorageError: the directory is locked, foreign, unwritable or from a newer version.
        ConfigError: an argument is out of range, a certificate cannot be used, or plain TCP would
            leave this machine.
        TransportError: the address to listen at cannot be bound (kind ``bind``).

    After a failed start, call this again with the same `storage` and `transport`.

    An exception of the block is raised as it is, never in an exception group. At the end the node
    first hands over the groups that it leads, then its groups stop; every caller is answered.

    *Cancellation:* everything is stopped. Writes in flight are waited for, within the limits of the
    storage's configuration.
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
        check_protected(server.address, server, is_encrypted=credentials is not None)
    addresses = check_addresses(addresses or {}, transport)
    body_error: BaseException | None = None
    # NB: this stands before the `try`, because a storage that another node has open must not be
    # closed here.
    record = await storage.open(node_id, cluster_id)
    try:
        async with trio.open_nursery() as providers:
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
            runtime = NodeRuntime(given, providers)
            try:
                async with trio.open_nursery() as groups:
                    manager = runtime.manager(groups)
                    await runtime.start_providers(manager, server)
                    if placement is not None:
                        await manager.placement.start(groups)
                    try:
                        yield manager
                    except BaseException as error:  # noqa: BLE001, ASYNC103  # re-raised below, where no nursery wraps it in a group
                        body_error = error
                    await runtime.transfer_before_shutdown()
                    groups.cancel_scope.cancel()
            finally:
                runtime.fail_pending_forwards()
            await runtime.announce_shutdown()
            providers.cancel_scope.cancel()
    except BaseExceptionGroup as errors:
        if body_error is None or _is_cancellation(body_error):
            raise _first_error(errors)  # noqa: B904  # the error's own cause says more than the group around it
    finally:
        with trio.CancelScope(shield=True):
            await storage.aclose()
    if body_error is not None:
        raise body_error


async def serve_manager(
    *,
    task_status: trio.TaskStatus[MultiRaftManager] = trio.TASK_STATUS_IGNORED,
    **arguments: Unpack[_Arguments],
) -> None:
    """Run a node in a nursery of yours until cancelled: ``manager = await
    nursery.start(partial(serve_manager, node_id=1, ...))``.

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


def _is_cancellation(error: BaseException) -> bool:
    """Whether an error is only `Cancelled`, alone or in exception groups. A block that ran tasks of
    its own raises such a group when it is cancelled.
    """
    if isinstance(error, BaseExceptionGroup):
        return error.split(trio.Cancelled)[1] is None
    return isinstance(error, trio.Cancelled)


def _first_error(errors: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first error in the group, or in groups inside it, that is not a cancellation.
    Users get this error instead of a group.
    """
    cancelled, others = errors.split(trio.Cancelled)
    error: BaseException = others or cancelled or errors
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _check_part(name: str, part: object, method: str, example: str) -> None:
    """Refuse a class in the place of its object, and anything else that is none."""
    if isinstance(part, type) or not hasattr(part, method):
        raise ConfigError(f"`{name}` must be an object such as {example}, not {repr_of(part)}")


def _check_ids(node_id: NodeId, addresses: Mapping[NodeId, str], cluster_id: str) -> None:
    for checked in (node_id, *addresses):
        checked_node(checked)
    check_cluster_id(cluster_id)
