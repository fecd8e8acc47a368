"""A program that calls every public operation. `test_same_api.py` runs it in three modes.

It is written for Trio and asyncio. For blocking code, each ``await`` and ``async`` is removed, and
``trioraft.connect`` and its like become those of `trioraft.blocking`.

**To cover a new operation, add a line that calls it** to the function for its class.
"""

from __future__ import annotations

import sqlite3
import urllib.request
from contextlib import closing
from decimal import Decimal

import pytest

import trioraft
from examples.launcher.ports import free_ports
from tests.support.bridge.things import Customer, Notes, Order, Shop, State
from trioraft import objects
from trioraft.objects import (
    AcquireTimeoutError,
    Counter,
    Election,
    Lock,
    Map,
    Queue,
    ReentryError,
    Semaphore,
    Set,
)


def node_arguments(node_id, addresses, **config):
    return {
        "node_id": node_id,
        "cluster_id": "walk",
        "storage": trioraft.MemoryStorage(),
        "transport": trioraft.TcpTransport(),
        "server": trioraft.RpcServerConfig(bind_addr=addresses[node_id]),
        "addresses": addresses,
        "config": trioraft.MultiRaftConfig(heartbeat_interval=0.02, **config),
    }


def status_of(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=30) as response:
        return response.status


class Total(trioraft.StateMachine):
    def __init__(self):
        self.total = 0

    def apply(self, command, context):
        self.total += command
        return self.total

    def query(self, query):
        return self.total

    def snapshot(self):
        return [self.total]

    def restore(self, records):
        (self.total,) = records


async def main(mode, directory):
    """`mode` has what differs between the modes: `timeout`, `in_thread` and `get`."""
    addresses = {n: f"127.0.0.1:{port}" for n, port in enumerate(free_ports(2), 1)}
    placement = trioraft.PlacementConfig(objects=[Map], directory=[1])
    async with trioraft.open_manager(**node_arguments(1, addresses), placement=placement) as node:
        await manager(node, addresses)
        await web(mode, node)
        await group(mode, await node.add_group(1, Total(), members={1}), node)
        impatient = node_arguments(2, addresses, forward_timeout=0.1)
        async with trioraft.open_manager(**impatient) as other:
            await membership(mode, node, other)
        await node.forget_store(2)
        await node.forget_node(2)
        await named_groups_of_node(node)
        async with trioraft.connect(node.bound_addresses, cluster_id="walk", wait=9) as cluster:
            await client(mode, cluster)
            for first, place in (10, node), (20, cluster):
                await built_in_types(mode, node, place, first)
                await typed_values(node, place, first + 100)
    settings = {"cluster_id": "walk", "node_id": 1, "nodes": {1: addresses[1]}}
    config = trioraft.load_config(overrides={**settings, "data_dir": str(directory)}, environ={})
    async with trioraft.open_node(config) as node:
        await node.add_group(1, Notes(), members={1})
        await database(node.open(1, Notes), directory)


async def manager(node, addresses):
    assert node.node_id == node.status().node_id == 1
    assert node.addresses == addresses
    assert node.counters.groups_failed == 0
    added = await node.add_group(2, Counter(), members={1})
    assert 2 in node.group_ids
    assert await node.groups[2].wait_leader() == await node.get_group(2).wait_leader() == 1
    assert await added.machine.add() == await node.open(2, Counter).get() == 1
    assert await node.balance_leaders() == {}
    await node.remove_group(2, force=True)
    assert 2 not in node.groups
    await node.mark_ready()
    assert await node.admit(9)
    assert node.waiting_nodes == {}
    await node.cancel_admission(9)
    await node.set_address(2, addresses[2])
    with pytest.raises(trioraft.ConfigError, match="no certificates"):
        await node.reload_certificates()


async def web(mode, node):
    async with trioraft.open_http(node, "127.0.0.1:0") as url:
        assert await mode.in_thread(status_of, url + "status") == 200
    assert await mode.get(trioraft.http_app(node), "/status") == 200


async def group(mode, group, node):
    assert await group.wait_leader() == group.leader == 1
    assert (group.id, group.is_leader, group.failure, group.explain()) == (1, True, None, None)
    assert await group.propose(2) == await group.read(None) == 2
    index = await group.read_barrier()
    assert await group.wait_applied(index) >= index
    assert group.status().applied_index >= index
    async for change in group.changes():
        assert change.leader == 1
        break
    async for entry in group.tail(1):
        assert entry.index == 1
        break
    async with await group.open_session() as session:
        assert await session.propose(3) == 5
        resumed = group.resume_session(session.id, session.next_sequence)
        assert await resumed.propose(3, sequence=1) == 5
        await resumed.aclose()
        with pytest.raises(trioraft.SessionExpiredError):
            await session.propose(1)
    assert (await group.snapshot()).index >= index
    with pytest.raises(TimeoutError):
        async with mode.timeout(0.01):
            await group.wait_applied(10**6)


async def membership(mode, node, other):
    group = await node.add_group(3, Total(), members={1})
    joined = await other.add_group(3, Total(), join=True)
    await group.wait_leader()
    await group.propose(1)  # a leader changes members only after its first commit
    assert await group.change_membership(voters={1, 2}) == group.configuration_index
    assert await group.transfer_leadership(2) == 2
    await node.remove_group(3, force=True)
    with pytest.raises(trioraft.OutcomeUnknownError) as lost:
        await joined.propose(1)
    with pytest.raises(TimeoutError):
        async with mode.timeout(0.01):
            await lost.value.fate()
    await other.remove_group(3, force=True)
    assert await lost.value.fate() == "unknown"


async def dead_letters(api, group):
    assert await api.list_dead_letters(group) == []
    assert await api.retry_dead_letters(group, [1]) == {1: "unknown"}
    assert await api.drop_dead_letters(group, "all") == {}


async def named_groups_of_node(node):
    placed = await node.create_group("a", Map, replicas=1)
    assert [await node.find_group("a")] == await node.list_groups() == [placed]
    assert await node.open("a", Map).count() == await node.open(placed.id, Map).count() == 0
    await dead_letters(node, "a")
    assert await node.plan() == await node.rebalance() == []
    with pytest.raises(trioraft.PlacementError, match="no node would be left"):
        await node.decommission(node.node_id)
    await node.cancel_decommission(node.node_id)
    await node.resize_group("a", replicas=2)
    await node.delete_group("a")
    await named_sharded_map(node)


async def named_sharded_map(owner):
    created = await owner.create_sharded_map("s", Map[Decimal], shards=2, replicas=1)
    await created.put("price", Decimal("1.10"))
    opened = await owner.open_sharded_map("s", Map[Decimal])
    assert await opened.get("price") == await opened.shard("price").get("price") == Decimal("1.10")
    assert await opened.shards[0].count() + await opened.shards[1].count() == 1
    await owner.delete_sharded_map("s")


async def client(mode, cluster):
    await named_sharded_map(cluster)
    await (await cluster.create_group("b", Map, replicas=1)).put("key", 1)
    assert await (await cluster.find_group("b", Map)).get("key") == 1
    assert await cluster.open("b", Map).get("key") == 1
    async for entry in cluster.tail("b"):
        assert entry.index == 1
        break
    assert [placed.name for placed in await cluster.list_groups()] == ["b"]
    await dead_letters(cluster, "b")
    assert await cluster.plan() == await cluster.rebalance() == []
    with pytest.raises(trioraft.ConfigError, match="not enabled on node 9"):
        await cluster.decommission(9)
    await cluster.cancel_decommission(1)
    await cluster.resize_group("b", replicas=2)
    await cluster.delete_group("b")


async def built_in_types(mode, node, place, first):
    machines = Map(), Map(), Map(), Counter(), Set(), Lock(), Semaphore(2), Election(), Queue(9, 1)
    opened = []
    for group_id, machine in enumerate(machines, first):
        await node.add_group(group_id, machine, members={1})
        opened.append(place.open(group_id, type(machine)))
    users, *shards, visits, online, lock, semaphore, election, mails = opened
    await map_(mode, users)
    await sharded_map(objects.ShardedMap(shards))
    await counter(visits)
    await transaction(place, users, visits, objects.ShardedMap(shards))
    await set_(online)
    await locks(mode, lock, semaphore, election)
    await queue(mode, mails)


async def typed_values(node, place, first):
    order = Order(Decimal("1.50"), State.OPEN, Customer(name="Ada"))
    for group_id, machine in enumerate((Shop(), Map(), Queue()), first):
        await node.add_group(group_id, machine, members={1})
    shop, orders = place.open(first, Shop), place.open(first + 1, Map[Order])
    jobs = place.open(first + 2, Queue[Order])
    assert await shop.place(order) == order
    assert await shop.state() is State.OPEN
    assert type(await shop.customer()) is Customer
    assert await orders.put("a", order) == await orders.put_if("a", order, 1) - 1
    assert (await orders.get("a"), await orders.find("a")) == (order, (order, 2))
    assert await orders.scan() == await objects.ShardedMap([orders]).scan()
    assert (await anext(orders.watch(after=0))).value == order
    assert await orders.replace("a", order) == 3
    assert await place.open(first + 1, Map[Decimal]).increment("n") == 1
    await orders.put_many({"b": order})
    assert await orders.get_many(["b"]) == {"b": order}
    await jobs.put(order, id="a")
    assert await jobs.put_new(order, id="a") is None
    async with jobs.work() as job:
        assert job.body == order
    assert await jobs.dead_letters() == []


async def map_(mode, users):
    assert await users.put("ada", 1) == await users.version() == 1
    assert await users.put_if("ada", 2, 1) == 2
    assert (await users.get("ada"), await users.find("ada")) == (2, (2, 2))
    assert await users.scan() == ([("ada", 2, 2)], None)
    assert await users.delete("ada")
    assert await users.expire() > 0
    assert await users.count() == 0
    await users.set_quota(1000)
    assert (await users.quota())["limit"] == 1000
    changes = users.watch(after=2)
    with pytest.raises(TimeoutError):
        async with mode.timeout(0.02):
            await anext(users.watch())
    assert await changes.start() == 2
    async for change in changes:
        assert change == objects.Change(3, "ada", None)
        break
    assert changes.position == 3
    changes = users.watch("b")
    assert await changes.start() == changes.position == 3
    assert await users.put_many({"a": 1, "b": 2}) == 5
    assert await anext(changes) == objects.Change(5, "b", 2)
    assert await users.write_if({"a": 4}, {"c": 3}, delete=["a"]) == 7
    assert await users.get_many(["a", "b"]) == {"b": 2}
    assert await users.find_many(["c"]) == {"c": (3, 7)}
    await expiring_keys(users)


async def expiring_keys(store):
    async with store.ephemeral("x/held", 1, ttl=600) as version:
        assert await store.replace("x/held", 2, version) > version
        assert 0 < await store.remaining_ttl("x/held") <= 601
    assert await store.increment("x/hits", ttl=600) == 1
    assert await store.touch("x/hits", None)
    assert await store.delete_prefix("x/") == 1


async def transaction(place, users, visits, store):
    before = await visits.get()
    writes = trioraft.step(users.put, "moved", 1), trioraft.step(store.put, "moved", 2)
    reads = trioraft.step(users.get, "moved"), trioraft.step(store.get, "moved")
    results = await place.atomically(*writes, trioraft.step(visits.add, 5), *reads)
    assert results[2:] == (before + 5, 1, 2)
    with pytest.raises(trioraft.ConfigError, match="cannot add"):
        await place.atomically(trioraft.step(users.delete, "moved"), trioraft.step(visits.add, ""))
    claim = trioraft.step(store.shard("moved").put_if, "moved", 3, 0).or_abort()
    with pytest.raises(trioraft.ConditionFailedError, match="'moved'"):
        await place.atomically(trioraft.step(users.delete, "moved").or_abort(), claim)
    assert await users.get("moved") == 1


async def sharded_map(store):
    assert [await store.put(key, ord(key)) > 0 for key in "abcdef"] == [True] * 6
    assert await store.get("a") == await store.shard("a").get("a") == 97
    assert await store.delete("b")
    assert [key for key, _, _ in (await store.scan(limit=4))[0]] == [*"acde"]
    await store.put_many({"b": 1, "g": 2})
    assert await store.get_many([*"bgh"]) == {"b": 1, "g": 2}
    await expiring_keys(store)
    await store.set_quota(2001)
    assert (await store.quota())["limit"] == 2001


async def counter(visits):
    assert await visits.add(2) == await visits.get() == await visits.reset() == 2
    assert await visits.upgrade() == visits.version_in_use == 1
    assert await visits.wait_change(0) > 0


async def set_(online):
    assert await online.add("ada")
    assert await online.contains("ada")
    assert (await online.count(), await online.scan()) == (1, (["ada"], None))
    assert await online.discard("ada")


async def locks(mode, lock, semaphore, election):
    async with lock.hold("printer") as token:
        assert [*await lock.holders("printer")] == [token]
        assert await lock.waiters("printer") == []
        with pytest.raises(TimeoutError):
            async with mode.timeout(0.02), lock.hold("printer", timeout=60):
                pytest.fail("the lock has two holders")
        with pytest.raises(AcquireTimeoutError):
            async with lock.hold("printer", timeout=0):
                pytest.fail("the lock has two holders")
        with pytest.raises(ReentryError):
            async with lock.hold("printer"):
                pytest.fail("the lock has two holders")
    async with semaphore.hold() as one, semaphore.hold() as other:
        assert {one.place, other.place} == {0, 1}
    async with election.lead("reports") as term:
        assert term.token > 0
    lease = await lock.acquire("printer", owner="Ada")
    assert (lease.place, lease.is_lost) == (0, False)
    with pytest.raises(objects.LockTakenError):
        await lock.acquire("printer", timeout=0)
    assert await lock.revoke("printer") == {lease.token: "Ada"}
    successor = await lock.acquire("printer", timeout=0)
    assert (await lease.release(), lease.is_lost) == (False, True)
    assert (await successor.release(), await successor.release()) == (True, False)


async def queue(mode, mails):
    with pytest.raises(TimeoutError):
        async with mode.timeout(0.02):
            await mails.take()
    assert await mails.put("hello", id="a") == "a"
    assert await mails.put_new("hello", id="a") is None
    await mails.put_back((await mails.take()).key)
    job = await mails.take()
    await mails.extend(job.key)
    assert not await mails.fail(job.key, "bounced")
    assert await mails.dead_letters() == [("a", "hello", "bounced")]
    assert await mails.retry("a")
    await mails.reject((await mails.take(timeout=0)).key, "malformed")
    with pytest.raises(objects.QueueEmptyError):
        await mails.take(timeout=0)
    assert await mails.set_size(10) == 9
    assert await mails.retry("a")
    await mails.done((await mails.take()).key)
    assert await mails.remove(await mails.put("spam"))
    await mails.put("again")
    async with mails.work() as job:
        assert job.body == "again"
    assert await mails.counts() == {"waiting": 0, "taken": 0, "dead": 0}


async def database(notes, directory):
    assert await notes.add("a") == await notes.count() == 1
    await notes.set_quota(10**6)
    assert (await notes.quota())["limit"] == 10**6
    await notes.analyze()
    await notes.vacuum()
    assert notes.database_path.exists()
    await notes.copy_to(directory / "copy.db")
    with closing(sqlite3.connect(directory / "copy.db")) as copy, copy:
        copy.execute("INSERT INTO notes VALUES ('b')")
    await notes.import_file(directory / "copy.db", replace=True)
    assert await notes.count() == 2
