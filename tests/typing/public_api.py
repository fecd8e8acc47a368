"""Uses the whole public API as a user would. ``nox -s typing`` checks it, and it never runs.

The types here are those that a user's type checker sees: `assert_type` fails when an inferred type
changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, ClassVar, assert_type

import trio

import trioraft
import trioraft.blocking
from trioraft.objects import (
    Change,
    ChangesLostError,
    Counter,
    Election,
    Grant,
    Job,
    Lease,
    LeaseLostError,
    Lock,
    LockTakenError,
    LockUnreachableError,
    Map,
    MapContents,
    Queue,
    QueueEmptyError,
    QueueFullError,
    ReplicatedDatabase,
    Semaphore,
    Set,
    ShardedMap,
    StoredValueError,
)


class Overdrawn(Exception):
    """A declared error, which is a normal outcome of a command."""


class Digits:
    """A custom codec."""

    def encode(self, command: int) -> bytes:
        return str(command).encode()

    def decode(self, payload: bytes) -> int:
        return int(payload)


class Account(trioraft.StateMachine):
    """A minimal state machine that can reject a command."""

    blocking: ClassVar[bool] = False
    codec: ClassVar[trioraft.Codec | None] = Digits()
    declared_errors: ClassVar[tuple[type[Exception], ...]] = (Overdrawn,)

    def __init__(self) -> None:
        self.balance = 0

    def apply(self, command: int, context: trioraft.ApplyContext) -> int:
        assert_type(context.group_id, int)
        assert_type(context.index, int)
        assert_type(context.term, int)
        assert_type(context.node_id, int)
        if self.balance + command < 0:
            raise Overdrawn
        self.balance += command
        return self.balance

    def snapshot(self) -> Iterable[int]:
        return [self.balance]

    def restore(self, records: Iterator[int]) -> None:
        (self.balance,) = records

    def digest(self) -> dict[str, bytes]:
        return {"balance": str(self.balance).encode()}

    def stored_index(self) -> int:
        return 0


def make_account(group_id: int) -> trioraft.StateMachine:
    """Create the state machines of the groups found on disk."""
    return Account()


class Watcher(trioraft.Instrument):
    """All kinds of events."""

    def on_event(self, event: trioraft.Event) -> None:
        match event:
            case trioraft.RoleChanged(group_id=group_id, role=role, term=term, leader=leader):
                assert_type(group_id, int)
                assert_type(role, trioraft.Role)
                assert_type(term, int)
                assert_type(leader, int | None)
            case trioraft.GroupFailed(group_id=_, error=error):
                assert_type(error, BaseException)
            case trioraft.PeerLiveness(node_id=node_id, live=live):
                assert_type(node_id, int)
                assert_type(live, bool)
            case trioraft.PeerRefused(reason=reason):
                assert_type(reason, str)
            case trioraft.DiskSpaceChanged(available=available):
                assert_type(available, bool)
            case trioraft.EventLoopBlocked():
                assert_type(event.code, str | None)
            case trioraft.MachineStuck(seconds=seconds, successor=successor):
                assert_type(seconds, float)
                assert_type(successor, int)
            case trioraft.SettingDiffers():
                pass
            case trioraft.SlowRoundTrip():
                pass
            case trioraft.CallsDelayed(waiting=waiting):
                assert_type(waiting, int)
            case trioraft.SnapshotSaved(at=at, size=size, received=received):
                assert_type(at, trioraft.EntryId)
                assert_type(size, int)
                assert_type(received, bool)
            case trioraft.SnapshotFailed(what=what, error=error):
                assert_type(what, str)
                assert_type(error, BaseException)
            case trioraft.ReplicaDiffers(
                node_id=node_id, attributes=attributes, agreed=agreed, differed=differed
            ):
                assert_type(node_id, int)
                assert_type(attributes, tuple[str, ...])
                assert_type((agreed, differed), tuple[int, int])
            case trioraft.ReplicaHealed(at=at):
                assert_type(at, trioraft.EntryId)
            case trioraft.ReplicaMismatch(node_id=node_id, text=text):
                assert_type(node_id, int)
                assert_type(text, str)
            case trioraft.ReplicasDisagree(attributes=attributes):
                assert_type(attributes, tuple[str, ...])
            case trioraft.DigestFailed(error=error):
                assert_type(error, BaseException)


def settings() -> tuple[trioraft.MultiRaftConfig, trioraft.GroupConfig]:
    """The configuration classes, with keyword arguments."""
    return (
        trioraft.MultiRaftConfig(heartbeat_interval=0.1, election_timeout=1.0),
        trioraft.GroupConfig(entry_bytes_max=1 << 20, window_messages=16),
    )


async def embed() -> None:
    """Open a node with `open_manager`."""
    node, limits = settings()
    storage = trioraft.WalStorage(
        trioraft.StorageConfig(base_dir="raft-data", sync_on_write=True, max_log_file_size=64 << 20)
    )
    trioraft.QuicTransport(trioraft.TcpTransportConfig()).check_address("quic://db-1:5001")
    transport = trioraft.TcpTransport(
        trioraft.TcpTransportConfig(
            connect_timeout=10,
            read_timeout=30,
            write_timeout=30,
            max_connections_per_addr=5,
            tcp_keepalive=True,
            tcp_nodelay=True,
        )
    )
    addresses: Mapping[int, str] = {1: "127.0.0.1:5001", 2: "127.0.0.1:5002", 3: "127.0.0.1:5003"}
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="demo",
        storage=storage,
        transport=transport,
        server=trioraft.RpcServerConfig(bind_addr="127.0.0.1:5001"),
        tls=trioraft.TlsConfig("certificate.pem", "key.pem", "authorities.pem"),
        addresses=addresses,
        config=node,
        machine_factory=make_account,
        group_config=limits,
        clients={"ops": trioraft.Rights({"read", "operate"}, groups={7})},
        instruments=[Watcher()],
        placement=trioraft.PlacementConfig(objects=[Shelf], directory=[1, 2, 3]),
    ) as manager:
        assert_type(manager, trioraft.MultiRaftManager)
        assert_type(manager.group_ids, list[int])
        assert_type(await manager.add_group(8, members={1, 2, 3}), trioraft.RaftGroup)
        group = await manager.add_group(7, Account(), members={1, 2, 3}, config=limits)
        assert_type(group, trioraft.RaftGroup)
        await use(group)
        assert_type(manager.get_group(7), trioraft.RaftGroup)
        assert_type(manager.groups, Mapping[int, trioraft.RaftGroup])
        assert_type(manager.counters, trioraft.Counters)
        await manager.remove_group(7, force=True)
        placed = await manager.create_group("jobs", Shelf, replicas=3)
        assert_type(placed, trioraft.PlacedGroup)
        assert_type(await manager.find_group("jobs"), trioraft.PlacedGroup)
        assert_type(await manager.plan(without=[3]), list[trioraft.PlannedMove])
        assert_type(await manager.resize_group("jobs", replicas=5), None)
        assert_type(await manager.admit(4), bool)
        assert_type(manager.waiting_nodes[4], str)
        assert_type(await manager.rebalance(), list[trioraft.PlannedMove])
        assert_type((await manager.rebalance(wait=True))[0].is_blocked, bool)
        assert_type(await manager.decommission(3, force=True), list[trioraft.PlannedMove])
        assert_type(await manager.cancel_decommission(3), None)
        await manager.delete_group("jobs")


async def use(group: trioraft.RaftGroup) -> None:
    """One group."""
    assert_type(await group.wait_leader(), int)
    assert_type(await group.propose(5), Any)
    await group.wait_applied(2)
    assert_type(await group.snapshot(), trioraft.EntryId)
    assert_type(group.id, int)
    assert_type(group.leader, int | None)
    assert_type(group.is_leader, bool)
    assert_type(group.failure, BaseException | None)
    status = group.status()
    assert_type(status, trioraft.GroupStatus)
    assert_type(status.role, trioraft.Role)
    assert_type(status.commit_index, int)
    assert_type(status.voters, frozenset[int])


async def recover(group: trioraft.RaftGroup) -> None:
    """Every error that a caller can tell apart."""
    try:
        with trio.fail_after(2):
            await group.propose(-5)
    except Overdrawn:
        pass
    except trioraft.NotLeaderError as error:
        assert_type(error.leader, int | None)
    except (trioraft.BusyError, trioraft.ProposalDroppedError, trioraft.EntryTooLargeError):
        pass
    except trioraft.OutcomeUnknownError as error:
        assert_type(error.index, int | None)
        assert_type(error.term, int | None)
        fate = await error.fate()
        if fate == "applied" or fate == "dropped":
            return
    except trioraft.GroupStoppedError as error:
        assert_type(error.group_id, int)
        assert_type(error.reason, BaseException | None)
    except trioraft.StateMachineError as error:
        assert_type(error.index, int)
    except trioraft.SnapshotError:
        pass


def start() -> None:
    """The errors that starting a node can raise."""
    try:
        trio.run(embed)
    except (trioraft.CorruptLogError, trioraft.CorruptSnapshotError) as error:
        assert_type(error.offset, int)
    except trioraft.StorageError as error:
        assert_type(error.kind, str)
        assert_type(error.path, str)
    except trioraft.TransportError as error:
        assert_type(error.peer, int | None)
    except (trioraft.ConfigError, trioraft.GroupExistsError, trioraft.GroupNotFoundError):
        pass
    except (trioraft.InvariantError, trioraft.WireError):
        pass
    except trioraft.RaftError:
        pass


async def watch(manager: trioraft.MultiRaftManager) -> None:
    """The monitoring API."""
    async with trioraft.open_http(manager, "127.0.0.1:0", token="x" * 16, pages={2: "http://b/"}):
        assert_type(manager.get_group(1).explain(), str | None)
    trioraft.http_app(manager)


def positions() -> None:
    """Log positions."""
    position = trioraft.EntryId(term=2, index=7)
    assert_type(position.term, int)
    assert_type(str(position), str)


class Shelf(trioraft.Replicated):
    """A replicated object."""

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (Overdrawn,)

    def __init__(self, places: int = 3) -> None:
        self.places = places
        self.books: dict[str, tuple[int, bytes]] = {}

    @trioraft.command
    def put(self, title: str, *, pages: int = 0) -> int:
        self.books[title] = (pages, b"")
        assert_type(self.context, trioraft.CommandContext)
        context: trioraft.ApplyContext = self.context
        self.context.notify(title)
        return context.index

    @trioraft.command
    def lend(self, title: str) -> None:
        self.context.call_later(900, Shelf.put, title, pages=1)
        self.context.set_timer(title, 900, Shelf.burn, title)
        self.context.cancel_timer(title)
        self.context.send("prices", Map[Decimal].put, title, Decimal(1))
        self.context.send("stock", Shelf.burn, 5)  # type: ignore[arg-type]  # not a str
        sent = self.context.send(7, Queue[dict[str, str]].put, {"title": title}, delay=5)
        assert_type(sent, trioraft.SentMessage)
        sent.on_error(Shelf.burn, title)
        assert_type(self.context.failure, trioraft.MessageFailure | None)

    @trioraft.query
    def pages_of(self, title: str) -> int:
        if title not in self.books:
            raise trioraft.NotYet(title, timeout=5)
        return self.books[title][0]

    @trioraft.command(version=2)
    def burn(self, title: str, reason: str = "") -> bool:
        return self._burn_1(title)

    @burn.version(1)
    def _burn_1(self, title: str) -> bool:
        return self.books.pop(title, None) is not None

    @trioraft.query
    def find(self, title: str) -> tuple[int, bytes] | None:
        return self.books.get(title)

    @trioraft.query(level="lease")
    def count(self) -> int:
        return len(self.books)


async def replicate(manager: trioraft.MultiRaftManager) -> None:
    """Decorated methods keep their parameter types, and return awaitables."""
    shelf = Shelf(places=4)
    assert_type(shelf, Shelf)
    await manager.add_group(1, shelf, members={1, 2, 3})
    assert_type(await shelf.put("Emma", pages=474), int)
    assert_type(await shelf.burn("Emma", reason="cold"), bool)
    assert_type(await shelf.find("Emma"), tuple[int, bytes] | None)
    assert_type(await shelf.count(), int)
    assert_type(await shelf.upgrade(), int)
    assert_type(shelf.version_in_use, int)
    await shelf.put("Emma", 474)  # type: ignore[call-arg]  # pages is a keyword
    await shelf.put(5)  # type: ignore[arg-type]  # a title is a str
    async with trio.open_nursery() as nursery:
        nursery.start_soon(shelf.put, "Persuasion")
    try:
        await shelf.find("Emma")
    except (trioraft.VersionError, trioraft.ResultError, Overdrawn):
        pass


async def take_turns(lock: Lock, semaphore: Semaphore, election: Election) -> None:
    async with lock.hold("printer", ttl=5.0, owner="Ada") as token:
        assert_type(token, int)
    assert_type(await lock.waiters("printer"), list[str])
    async with semaphore.hold(timeout=0) as grant:
        assert_type(grant, Grant)
        assert_type(grant.place, int)
    async with election.lead("reports") as term:
        assert_type(term.token, int)
    assert_type(await election.holders("reports"), dict[int, str])
    try:
        lease = assert_type(await lock.acquire("printer", timeout=0), Lease)
    except (LockTakenError, LockUnreachableError):
        return
    assert_type(await lock.revoke("printer", lease.token), dict[int, str])
    assert_type(lease.is_lost or await lease.release(), bool)


async def do_jobs(queue: Queue[list[int]]) -> None:
    assert_type(await queue.put([1], delay=5.0, id="one"), str)
    assert_type(await queue.put_new([1], id="one"), str | None)
    await queue.put("one")  # type: ignore[arg-type]  # the queue has lists
    try:
        async with queue.work() as job:
            assert_type(job, Job[list[int]])
            assert_type(job.body, list[int])
        await queue.reject((await queue.take(timeout=0)).key, "malformed")
        assert_type(await queue.set_size(5), int)
    except (LeaseLostError, QueueEmptyError, QueueFullError):
        pass
    job = await queue.take(lease=5.0)
    await queue.extend(job.key)
    assert_type(await queue.fail(job.key, "no ink", job.backoff()), bool)
    assert_type(await queue.dead_letters(), list[tuple[str, list[int], str]])


class Orders(ReplicatedDatabase):
    """Tables instead of attributes."""

    schema = {1: "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT)"}  # noqa: RUF012  # as users write it

    @trioraft.command
    def add(self, customer: str) -> int | None:
        return self.db.execute("INSERT INTO orders (customer) VALUES (?)", (customer,)).lastrowid

    @trioraft.query
    def count(self) -> int:
        return int(self.db.execute("SELECT count(*) FROM orders").fetchone()[0])


async def use_database(manager: trioraft.MultiRaftManager) -> None:
    orders = Orders("data/orders")
    await manager.add_group(11, orders, members={1, 2, 3})
    assert_type(await orders.add("Ada"), int | None)
    assert_type(await orders.count(), int)
    assert_type(orders.database_path, Path)


async def use_objects(manager: trioraft.MultiRaftManager) -> None:
    """Built-in types: a map's value type propagates through all its methods."""
    ages: Map[int] = Map()
    await manager.add_group(1, ages, members={1, 2, 3})
    assert_type(await ages.put("ada", 36, ttl=60), int)
    assert_type(await ages.put_if("ada", 37, 1), int | None)
    assert_type(await ages.get("ada"), int | None)
    assert_type(await ages.find("ada"), tuple[int, int] | None)
    assert_type(await ages.delete("ada", version=2), bool)
    assert_type(await ages.scan("a"), tuple[list[tuple[str, int, int]], str | None])
    assert_type(await ages.put_many({"ada": 36}, ttl=60), int)
    assert_type(await ages.get_many(["ada"]), dict[str, int])
    assert_type(await ages.find_many(["ada"]), dict[str, tuple[int, int]])
    assert_type(await ages.write_if({"ada": 1}, {"bob": 2}, delete=["ada"]), int | None)
    assert_type(await ages.increment("ada", ttl=60), int)
    assert_type(await ages.replace("ada", 37), int | None)
    assert_type(await ages.touch("ada", None), bool)
    assert_type(await ages.remaining_ttl("ada"), float | None)
    assert_type(await ages.delete_prefix("a"), int)
    assert_type(MapContents(ages).get("ada"), int | None)
    async with ages.ephemeral("ada", 36, ttl=5) as first_version:
        assert_type(first_version, int)
    assert_type(await ages.watch().start(), int)
    assert_type(ages.watch().position, int | None)
    await ages.put("ada", "old")  # type: ignore[arg-type]  # an age is a number
    try:
        async for change in ages.watch("a", after=await ages.version()):
            assert_type(change, Change[int])
            assert_type(change.value, int | None)
    except ChangesLostError:
        pass
    store = ShardedMap([ages, Map[int]()])
    assert_type(store, ShardedMap[int])
    assert_type(await store.get("ada"), int | None)
    assert_type(await store.put("ada", 36), int)
    await store.put_many({"ada": 36})
    assert_type(await store.get_many(["ada"]), dict[str, int])
    assert_type(store.shard("ada"), Map[int])
    assert_type(await Counter().add(5), int)
    assert_type(await Set().scan(), tuple[list[str], str | None])
    assert_type(await ages.wait_change(0), int)


class BlockingShelf(trioraft.blocking.Blocking, Shelf):
    """A shelf for blocking code."""


def use_in_blocking_code() -> None:
    """The class determines whether calls are awaited."""
    with trioraft.blocking.connect(["10.0.0.1:5001"], cluster_id="books", patience=5) as cluster:
        assert_type(cluster, trioraft.blocking.BlockingCluster)
        shelf = cluster.open(7, BlockingShelf, timeout=2)
        assert_type(shelf.put("Emma"), int)
        shelf.put(5)  # type: ignore[arg-type]  # a title is a str
        assert_type(cluster.open(7, Shelf), Any)
        cluster.open(7, str)  # type: ignore[arg-type]  # not a Replicated subclass
        with trioraft.blocking.timeout(2), trioraft.blocking.open_http(cluster, "*:0") as url:
            assert_type(url, str)
        trioraft.http_app(cluster)
        cluster.close()
    trioraft.blocking.connect(5, cluster_id="books")  # type: ignore[arg-type]  # not a list of addresses


async def use_on_any_loop(manager: trioraft.MultiRaftManager) -> None:
    """Programs on asyncio have the same types."""
    assert_type(manager.open(7, Shelf), Shelf)
    async with trioraft.connect(["10.0.0.1:5001"], cluster_id="books") as cluster:
        assert_type(cluster, trioraft.Cluster)
        assert_type(await cluster.open(7, Shelf).put("Emma"), int)
    assert_type(manager.open("books", Shelf), Shelf)
    async with trioraft.connect(wait=30) as cluster:
        assert_type(cluster.open("books", Shelf), Shelf)
        assert_type(await cluster.list_groups(), list[trioraft.PlacedGroup])
        assert_type(await cluster.plan(without=[3]), list[trioraft.PlannedMove])
        assert_type(await cluster.rebalance(), list[trioraft.PlannedMove])
        assert_type(await cluster.decommission(3), list[trioraft.PlannedMove])
        assert_type(await cluster.cancel_decommission(3), None)
        assert_type(await cluster.list_dead_letters("books"), list[trioraft.DeadLetter])
        await cluster.resize_group("books", replicas=5)
        await cluster.delete_group("books")


async def a_node_from_a_file() -> None:
    config = trioraft.load_config("node.toml", overrides={"node_id": 2}, environ={})
    assert_type(config, trioraft.NodeConfig)
    assert_type(config.group, trioraft.GroupConfig)
    async with trioraft.open_node(config) as manager:
        assert_type(manager, trioraft.MultiRaftManager)


class BlockingPrices(trioraft.blocking.Blocking, Map[Decimal]):
    """A typed map for blocking code."""


async def use_typed_collections(
    cluster: trioraft.Cluster, manager: trioraft.MultiRaftManager, portal: trioraft.blocking.Portal
) -> None:
    """The value type follows from the class that is opened."""
    trioraft.register_type(IPv4Address, str, encode=str, decode=IPv4Address)
    prices = cluster.open("prices", Map[Decimal])
    assert_type(await prices.get("tea"), Decimal | None)
    await prices.put("tea", 1.5)  # type: ignore[arg-type]  # not a Decimal
    assert_type(manager.open(7, Map[Decimal]), Map[Decimal])
    assert_type(await cluster.find_group("prices", Map[Decimal]), Map[Decimal])
    assert_type(portal.open("prices", BlockingPrices).put("tea", Decimal(1)), int)
    sharded = await cluster.create_sharded_map("prices", Map[Decimal], shards=4)
    assert_type(sharded, ShardedMap[Decimal])
    assert_type(await manager.open_sharded_map("prices", Map[Decimal]), ShardedMap[Decimal])
    await cluster.delete_sharded_map("prices")
    hosts = await cluster.create_group("hosts", Queue[IPv4Address])
    try:
        async with hosts.work() as job:
            assert_type(job.body, IPv4Address)
    except StoredValueError as error:
        assert_type(error.key, str)


async def use_transactions(
    cluster: trioraft.Cluster, manager: trioraft.MultiRaftManager, portal: trioraft.blocking.Portal
) -> None:
    """Steps are checked like direct calls, and each result has the type of its step."""
    visits, prices = cluster.open("visits", Counter), cluster.open("prices", Map[Decimal])
    add, get = trioraft.step(visits.add, 5), trioraft.step(prices.get, "tea")
    assert_type(add, trioraft.Step[int])
    assert_type(await cluster.atomically(add, get), tuple[int, Decimal | None])
    assert_type(await manager.atomically(get, add, add), tuple[Decimal | None, int, int])
    steps = [trioraft.step(visits.add, amount) for amount in range(9)]
    assert_type(await cluster.atomically(add, add, add, add, *steps), tuple[int, ...])
    trioraft.step(visits.add, "5")  # type: ignore[call-overload]  # not an int
    put = trioraft.step(portal.open("prices", BlockingPrices).put, "tea", Decimal(1))
    assert_type(portal.atomically(put, put), tuple[int, int])
    claim = trioraft.step(prices.put_if, "tea", Decimal(1), 0)
    assert_type(await cluster.atomically(claim, claim.or_abort()), tuple[int | None, int])
    assert_type(trioraft.step(prices.delete, "tea", 1).or_abort(), trioraft.Step[bool])
