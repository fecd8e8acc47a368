"""`step` and `atomically`: results, errors, the built-in types, and what is rejected."""

from decimal import Decimal

import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, Order, Overdrawn, two_nodes
from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually
from tests.support.manager.levels import machine, nodes
from tests.support.manager.placement import placing
from trioraft import ConfigError, step
from trioraft.objects import Counter, Lock, Map, Queue, ReplicatedDatabase, Set, ShardedMap
from trioraft.replicated import make_stub

TEA = Order(Decimal("2.50"))


@pytest.mark.parametrize("caller", ["client", "node"])
async def test_results_are_typed_and_in_the_order_of_the_steps(caller):
    async with two_nodes(Account, Account) as world:
        place = world.client if caller == "client" else world.node_of(2)
        ada, bob = place.open(1, Account), place.open(2, Account)
        steps = step(bob.add, 5), step(ada.pay, TEA), step(bob.get), step(ada.share, parts=2)
        assert await place.atomically(*steps) == (15, Order(Decimal(8)), 15, Decimal(4))
        assert await place.atomically(*steps) == (20, Order(Decimal(6)), 20, Decimal(3))
        assert await place.atomically(step(bob.add, 1)) == (21,)


async def test_an_error_in_any_step_undoes_all():
    async with two_nodes(Account, Account) as world:
        ada, bob = world.objects
        for failing in ada, bob:
            for last, error, text in [
                (step(failing.add, -99), Overdrawn, "-88"),
                (step(failing.add, None), trioraft.CommandFailedError, r"Account.add\(\).*TypeE"),
                (step(failing.share, 0), trioraft.QueryFailedError, "ZeroDivisionError"),
                (step(failing.reaches, 99), trioraft.QueryFailedError, "a step cannot wait"),
                (step(failing.unfit), trioraft.WireError, "aborted, and nothing was changed"),
            ]:
                with pytest.raises(error, match=text):
                    await world.client.atomically(step(ada.add, 1), step(bob.add, 1), last)
        assert (await ada.get(), await bob.get()) == (10, 10)


async def test_the_built_in_types_take_part():
    async with two_nodes(Map[Order], Queue[Order], Set, Counter) as world:
        orders, jobs, names, visits = world.objects
        assert await world.client.atomically(
            step(orders.put, "a", TEA),
            step(orders.put_if, "b", value=TEA, version=0),
            step(orders.put_many, {"c": TEA}),
            step(orders.write_if, {"c": 3}, {"d": TEA}, iter(["b"])),
            step(orders.write_if, {"c": 1}, delete=["a"]),
            step(jobs.put, TEA, id="job"),
            step(jobs.dead_letters),
            step(names.add, "ada"),
            step(visits.add),
        ) == (1, 2, 3, 5, None, "job", [], True, 1)
        reads = [
            (orders.get, "a"),
            (orders.get, "b"),
            (orders.find, "a"),
            (orders.find, "b"),
            (orders.get_many, ["d", "b", "a"]),
            (orders.find_many, ["c"]),
            (orders.scan, "", "a", 1),
            (names.contains, "ada"),
        ]
        found = await world.client.atomically(*(step(*read) for read in reads))
        assert found[:4] == (TEA, None, (TEA, 1), None)
        assert [*found] == [await method(*args) for method, *args in reads]
        assert (await jobs.take()).body == TEA


async def test_a_step_does_not_see_a_key_that_expired_in_an_idle_map():
    async with two_nodes(Map) as world:
        (users,) = world.objects
        await users.put("ada", 1, ttl=5)
        reads = step(users.get, "ada"), step(users.get_many, ["ada"]), step(users.scan)
        assert await world.client.atomically(*reads) == (1, {"ada": 1}, ([("ada", 1, 1)], None))
        await trio.sleep(6)
        assert await world.client.atomically(*reads) == (None, {}, ([], None))


async def test_a_sharded_map_is_written_across_its_shards():
    async with two_nodes(Map, Map) as world:
        store, keys = ShardedMap(world.objects), "abcdef"
        await world.client.atomically(*(step(store.put, key, key) for key in keys))
        assert all([await shard.count() for shard in store.shards])
        steps = step(store.get, "a"), step(store.shard("f").get, "f"), step(store.delete, "b")
        assert await world.client.atomically(*steps) == ("a", "f", True)


async def test_sixteen_groups_take_part():
    async with two_nodes(*[Counter] * 17) as world:
        steps = [step(each.add, number) for number, each in enumerate(world.objects)]
        with pytest.raises(ConfigError, match="16 groups, and this one has 17"):
            await world.client.atomically(*steps)
        assert await world.client.atomically(*steps[:0:-1]) == (*range(16, 0, -1),)


class Shouting(Map):
    async def find(self, key):
        return await super().find(key.upper())


class Notes(ReplicatedDatabase):
    @trioraft.command
    def add(self) -> None:
        self.db.execute("SELECT 1")


async def test_what_cannot_be_a_step_is_rejected():
    async with two_nodes(Account, Map[Order], Lock, Shouting) as world:
        ada, orders, lock, shouting = world.objects
        for arguments, error, text in [
            ((ada.add(5),), TypeError, "without calling it"),
            ((Account.add, 5), TypeError, "from an object, not from its class"),
            ((print,), TypeError, "needs a command or query"),
            ((ada.describe,), TypeError, r"Account.describe\(\) is not a command or query"),
            ((ada.upgrade,), TypeError, "is not a command or query"),
            ((lock.hold,), TypeError, r"Lock.hold\(\) is not a command or query"),
            ((shouting.get, "a"), TypeError, r"Shouting.find\(\) is not a command or query"),
            ((ada.add,), TypeError, r"Account.add\(\): missing"),
            ((orders.get, "a", "b"), TypeError, r"Map.get\(\): too many"),
            ((orders.put, "a", 5), trioraft.WireError, "value"),
            ((orders.get_many, "a"), ConfigError, "iterable of keys"),
            ((orders.set_quota, 5), ConfigError, "is for operators"),
            ((make_stub(Notes).add,), ConfigError, "Notes stores its own state"),
        ]:
            with pytest.raises(error, match=text):
                step(*arguments)


async def test_an_invalid_transaction_is_not_logged():
    async with two_nodes(Account, Map) as world, connect(world.cluster) as other:
        (ada, users), before = world.objects, world.log_ends()
        add = step(ada.add, 1)
        for steps, error, text in [
            ((), ConfigError, "1 to 100 steps"),
            ([add] * 101, ConfigError, "1 to 100 steps"),
            ([[add]], TypeError, r"atomically\(\*steps\)"),
            ([ada.add(1), ada.add(2)], TypeError, "write step"),
            ([add, step(other.open(2, Map).count)], ConfigError, "another client or node"),
            ([step(world.replica(1).machine.get)], ConfigError, "another client or node"),
            ([step(Account().get)], RuntimeError, "in no group yet"),
            ([add, step(users.put, "a", object())], trioraft.WireError, "value"),
            ([add, step(users.put, "a", bytes(1 << 20))], trioraft.EntryTooLargeError, "group 2"),
            ([add, step(world.client.open(2, Counter).add)], ConfigError, "opened as Counter"),
            ([add, step(world.client.open(9, Map).count)], trioraft.GroupNotFoundError, "9"),
        ]:
            with pytest.raises(error, match=text):
                await world.client.atomically(*steps)
        with pytest.raises(ConfigError, match="another client or node"):
            await world.node_of(2).atomically(step(world.replica(1).machine.get))
        assert world.log_ends() == before


async def test_a_group_below_the_feature_level_is_rejected():
    async with nodes(new=[1, 2], old=[3], machine=Account) as cluster:
        await cluster.leader()
        with pytest.raises(trioraft.VersionError, match=r"atomically\(\) needs feature level 4"):
            await cluster.nodes[1].up.atomically(step(machine(cluster, 1).add, 1))


async def test_named_groups_take_part_until_they_are_deleted():
    def placement(_):
        return trioraft.PlacementConfig(objects=[Account], directory=[1])

    async with placing(2, placement=placement) as cluster, connect(cluster) as client:
        node = cluster.nodes[1].up
        for name in "ada", "bob":
            await node.create_group(name, Account, replicas=1)
        by_id = client.open((await node.find_group("ada")).id, Account)
        ada, bob = client.open("ada", Account), client.open("bob", Account)
        steps = step(ada.add, 1), step(bob.add, 2), step(by_id.add, 3)
        assert await client.atomically(*steps) == (11, 12, 14)
        old = (await node.find_group("bob")).id
        await node.delete_group("bob")
        await node.create_group("bob", Account, replicas=1)
        await eventually(lambda: all(old not in each.up.group_ids for each in cluster.running()))
        with pytest.raises(trioraft.GroupNotFoundError, match="'bob' was deleted"):
            await client.atomically(*steps)
        steps = step(ada.get), step(client.open("bob", Account).get)
        assert await client.atomically(*steps) == (14, 10)
