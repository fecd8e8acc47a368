"""Operations on groups that a transaction has locked, with a live and with a dead coordinator."""

from contextlib import asynccontextmanager
from decimal import Decimal
from functools import partial

import pytest
import trio

import trioraft
from tests.support.atomic.kit import (
    Account,
    Order,
    Overdrawn,
    Wallet,
    World,
    deposit,
    put,
    two_nodes,
)
from tests.support.atomic.prepared import hold, lock_of, pair, prepared, results, still_wait
from tests.support.cli.bank import START, account, balances, bank
from tests.support.cli.in_process import run_command, separate_outputs
from tests.support.cli.kit import Ran
from tests.support.client.kit import connect
from tests.support.exchange.nodes import SLOW_BEAT
from tests.support.manager.cluster import address_of, eventually, running_cluster
from trioraft import command, query, step
from trioraft.cli import _connect
from trioraft.group import _divergence, driver_of
from trioraft.group._pending import transaction_id
from trioraft.manager._draining import DRAIN_TIMEOUT
from trioraft.objects import Map
from trioraft.replicated import calls_of


class Replicas(World):
    """A world whose groups have any members."""

    def replica(self, number):
        """Return the leader of the group of an object, or else any of its replicas."""
        id = calls_of(self.objects[number - 1]).group.id
        found = [node.group(id) for node in self.cluster.running() if id in node.up.groups]
        return max(found, key=lambda group: group.is_leader)


@asynccontextmanager
async def replicas(**options):
    with trio.fail_after(300):
        async with (
            running_cluster(config=SLOW_BEAT, **options) as cluster,
            connect(cluster, patience=100) as client,
            trio.open_nursery() as nursery,
        ):
            yield Replicas(cluster, client, nursery)
            nursery.cancel_scope.cancel()


async def open_accounts(world):
    world.objects = [world.client.open(group_id, Account) for group_id in (1, 2, 3)]
    for each in world.objects:
        await each.add(0)
    return world.objects[:2]


# --- replicas -------------------------------------------------------------------------------------


async def test_a_lock_and_its_line_move_to_new_members_in_a_snapshot(commits, monkeypatch):
    judged, judge = [], _divergence.judge
    monkeypatch.setattr(
        _divergence, "judge", lambda *each: judged.append(found := judge(*each)) or found
    )
    config = trioraft.GroupConfig(keep_entries=0)
    async with replicas(groups=3, members={1}, machine=Account, group_config=config) as world:
        accounts, nodes = await open_accounts(world), world.cluster.nodes
        async with prepared(world, commits, deposit):
            await still_wait(calls := [world.start(each.add, 1) for each in accounts])
            for group_id in 1, 2:
                old = nodes[1].group(group_id)
                await old.snapshot()
                await world.cluster.join(2, 3, group_id=group_id)
                await old.change_membership(voters={1, 2, 3})
                judged.clear()
                await old.read(["peek", {}])
                await eventually(lambda: judged)
                assert (old.status().astray, old.status().disagreement) == ({}, None)
                assert await old.transfer_leadership(2) == 2
                await driver_of(nodes[2].group(group_id)).retries.catch_up()
                await nodes[2].group(group_id).change_membership(voters={2, 3})
                await nodes[1].up.remove_group(group_id, force=True)
                new = nodes[3].group(group_id)
                assert new.status().snapshot.index >= lock_of(new).first
                assert await new.machine.peek() == 10
            barriers = [world.start(nodes[3].group(group_id).read_barrier) for group_id in (1, 2)]
            await still_wait(calls + barriers)
        assert [type(index) for index in await results(barriers)] == [int, int]
        assert await results(calls) == [11 + 5 * commits] * 2
        assert [nodes[3].group(id).machine.money for id in (1, 2)] == [11 + 5 * commits] * 2


@pytest.mark.usefixtures("crashes")
@pytest.mark.parametrize("end", ["quit", "crash"])
async def test_a_lock_and_its_line_survive_a_restart(commits, end):
    async with replicas(nodes=1, groups=3, machine=Account) as world:
        accounts = await open_accounts(world)
        async with prepared(world, commits, deposit):
            await still_wait(calls := [world.start(each.add, 1) for each in accounts])
            with trio.fail_after(1):
                await getattr(world.cluster, end)(1)
            await world.cluster.start()
            await still_wait(calls := calls + [world.start(each.get) for each in accounts], 4)
            assert [await each.peek() for each in accounts] == [10, 10]
        assert await results(calls) == [11 + 5 * commits] * 4


async def test_removing_a_locked_replica_ends_its_calls(commits):
    async with pair(Account, "member") as (world, (_, bob)), prepared(world, commits, deposit):
        calls = [world.start(bob.get), world.start(world.replica(2).read_barrier)]
        await still_wait(calls := [*calls, world.start(bob.add, 1)])
        with trio.fail_after(1):
            await world.node_of(2).remove_group(2, force=True)
        stopped, unknown = trioraft.GroupStoppedError, trioraft.OutcomeUnknownError
        assert [*map(type, await results(calls))] == [stopped, stopped, unknown]
        await world.node_of(2).add_group(2, Account(), members={2}, incarnation=2)


async def test_the_shards_of_a_map_are_resized_and_moved(commits):
    placement = trioraft.PlacementConfig(objects=[Map, Account], directory=[1, 2, 3])
    async with replicas(groups=0, placement=lambda _: placement) as world:
        client = world.client
        store = await client.create_sharded_map("kv", shards=2, replicas=1)
        keys = {store.shard(key): key for key in "abcdefgh"}
        shards = sorted(keys, key=lambda shard: calls_of(shard).group.id)
        world.objects = [*shards, await client.create_group("gate", Account)]
        await world.objects[2].add(0)
        async with prepared(world, commits, lambda shard: step(store.put, keys[shard], 1)):
            calls = [world.start(store.get_many, keys.values()), world.start(store.scan)]
            first = [group for group in await client.list_groups() if group.name != "gate"]
            for group in first:
                await client.resize_group(group.name, replicas=2)
            await client.rebalance()
            assert await client.decommission(leaving := first[1].nodes[0], force=True) == []
            for group in await client.list_groups():
                assert (len(group.nodes), leaving in group.nodes) == (2, False)
            await still_wait(calls)
        found, (page, _) = await results(calls)
        assert (found, len(page)) == (
            dict.fromkeys(keys.values(), 1) if commits else {},
            2 * commits,
        )


async def test_a_deleted_participant_does_not_keep_the_others_locked(commits):
    placement = trioraft.PlacementConfig(objects=[Account], directory=[1])
    async with replicas(nodes=1, groups=0, placement=lambda _: placement) as world:
        client = world.client
        world.objects = [await client.create_group(name, Account, replicas=1) for name in "abc"]
        ada, bob, gate = world.objects
        await gate.add(0)
        await hold(world.replica(3), 1000)
        steps = deposit(ada), deposit(bob), step(gate.add, 0 if commits else -99)
        ended = world.start(client.atomically, *steps)
        await eventually(lambda: lock_of(world.replica(2)))
        await still_wait(calls := [world.start(bob.get), world.start(bob.add, 1)])
        with trio.fail_after(DRAIN_TIMEOUT + 1):
            await client.delete_group("b")
        await eventually(lambda: all(calls))
        gone, unknown = trioraft.GroupNotFoundError, trioraft.OutcomeUnknownError
        assert [*map(type, await results(calls))] == [gone, unknown]
        await hold(world.replica(3), 0)
        assert [*map(type, await results([ended]))] == [tuple if commits else Overdrawn]
        assert await ada.get() == 10 + 5 * commits


@pytest.mark.usefixtures("crashes")
async def test_a_restored_transaction_ends_in_all_its_groups(commits, tmp_path):
    async with bank(1, 2, 3) as old, trio.open_nursery() as nursery:
        await hold(old.any.get_group(3), 10)
        amounts = enumerate([5, 5, 5 if commits else None], 1)
        steps = [step(account(old, group_id).add, amount) for group_id, amount in amounts]
        nursery.start_soon(old.any.atomically, *steps)
        await eventually(lambda: lock_of(old.any.get_group(2)))
        assert (await old.back_up(tmp_path / "backup")).is_cut
        assert lock_of(old.any.get_group(1))
        nursery.cancel_scope.cancel()
    assert await balances(tmp_path / "backup", 1, 2, 3) == [START + 5 * commits] * 3


# --- the command line -----------------------------------------------------------------------------


@pytest.fixture
def cli(monkeypatch):
    """Runs a command against a node of a world."""

    async def run(world, *words, node=2):
        for name, dial in dials.items():

            def simulated(*arguments, dial=dial, **options):
                return dial(*arguments, **options | {"network": world.cluster.network})

            monkeypatch.setattr(_connect, name, simulated)
        online = ["--node", address_of(node)] * (address_of(node) not in words) + [
            "--cluster",
            "sim",
        ]
        with separate_outputs():
            return Ran(*await run_command([*map(str, words), *online]))

    dials = {name: getattr(_connect, name) for name in ("connect_node", "connect_cluster")}
    return run


@pytest.mark.parametrize("group", [1, 2])
async def test_data_commands_wait_and_a_watch_outlasts_its_timeout(commits, cli, group):
    def start(*words):
        return world.start(partial(cli, world, *words, node=group))

    async with pair(Map) as (world, _):
        async with prepared(world, commits, put):
            watch = start("watch", "--group", group, "--limit", 1 + commits, "--timeout", 1)
            await still_wait([watch], 8)
            for words in ("status",), ("explain", group), ("snapshot", group):
                with trio.fail_after(1):
                    assert (await cli(world, *words, node=group)).err == ""
            calls = [start("get", "--group", group, "step"), start("call", group, "count")]
            calls += [start("scan", "--group", group, "step"), start("quota", group)]
            await still_wait(calls)
        get, count, scan, quota = await results(calls)
        assert (get.code, count.out) == (0 if commits else 3, f"{commits:d}\n")
        assert ("step" in scan.out, "uses 0" not in quota.out) == (commits, commits)
        await cli(world, "put", "--group", group, "own", 1)
        [ran] = await results([watch])
        assert ran.out.split()[1::3] == ["step"] * commits + ["own"]


@pytest.mark.parametrize("words", ["get a", "scan", "put a 1", "delete a"])
async def test_a_data_command_that_times_out_names_the_transaction(cli, words):
    async with pair(Map) as (world, _), prepared(world, True, put):
        for group in 1, 2:
            ran = await cli(world, *words.split(), "--group", group, "--timeout", 1)
            assert ran.code != 0
            assert transaction_id(lock_of(world.replica(1)).key) in ran.err


# --- a dead coordinator ---------------------------------------------------------------------------


class Payer(Account):
    @command
    def send(self, amount: int) -> None:
        self.context.send(2, Account.add, amount)

    @query(level="stale")
    def affords(self, order: Order) -> bool:
        return self.money >= order.price


@asynccontextmanager
async def orphan(kind):
    """Yield a world without node 1, whose group 2 waits for a decision from there."""
    async with two_nodes(Account, kind, Account, Payer) as world:
        await hold(world.replica(3), 1000)
        world.start(world.client.atomically, *map(deposit, world.objects[:3]))
        await eventually(lambda: lock_of(world.replica(2)))
        await world.cluster.crash(1)
        with trio.fail_after(9):  # less than a barrier would wait
            yield world


async def test_a_new_client_reaches_an_orphan():
    async with orphan(Payer) as world, connect(world.cluster, 2) as client:
        bob = client.open(2, Payer)
        assert await bob.affords(Order(Decimal(10)))
        assert await bob.wait_change(0)
        paid = world.start(bob.pay, Order(Decimal(1)))
        await eventually(lambda: world.replica(2).status().pending["queued"])
        assert not paid


async def test_an_orphan_accepts_messages_and_is_settled(cli):
    async with orphan(Account) as world:
        await world.objects[3].send(1)
        await eventually(lambda: not world.replica(4).status().pending["messages"])
        [found] = (await cli(world, "in-doubt", "--json")).document["transactions"]
        assert world.replica(2).machine.money == 10
        assert (await cli(world, "settle", found["id"], "commit", "--yes", "--force")).code == 0
        assert await world.objects[1].get() == 16


async def test_an_orphan_is_backed_up(cli, tmp_path):
    async with orphan(Account) as world:
        node = await world.client._pool.connection(address_of(2))
        assert await node.call("backup-hold", 2, 7, 1) == await node.call("backup-hold", 2, 7, 0)
        assert (await node.call("backup-pin", 2, 7))[0] > lock_of(world.replica(2)).first
        ran = await cli(world, "backup", address_of(2), tmp_path / "backup", "--group", 2)
        assert ran.code == 0, ran


async def test_an_upgrade_of_an_orphan_is_checked(cli, monkeypatch):
    async def older(_):
        return {2: 1}

    async with orphan(Wallet) as world:
        monkeypatch.setattr(type(driver_of(world.replica(2))), "code_versions", older)
        for wallet in world.objects[1], world.replica(2).machine:
            with pytest.raises(trioraft.VersionError, match="node 2 is older"):
                await wallet.upgrade()
        node = await world.client._pool.connection(address_of(2))
        with pytest.raises(trioraft.VersionError, match="node 2 is older"):
            await node.call("upgrade", 2, False)
