"""A client's `patience`, while a transaction has locked the object."""

from functools import partial

import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, two_nodes
from tests.support.client.kit import connect
from tests.support.exchange.kit import Account as StandIn, Group
from tests.support.exchange.nodes import replica_of
from tests.support.manager.cluster import eventually
from tests.support.manager.placement import placing
from trioraft import NotLeaderError, OutcomeUnknownError, step
from trioraft.client._group import RemoteGroup
from trioraft.objects import Lock, Map, Queue
from trioraft.replicated import call_by_name, calls_of

KEY = 0xABC


async def lock_for(node, group_id, *call, coordinator=0, key=KEY):
    """Lock a group for a transaction whose coordinator never decides. Return a function that aborts
    it.
    """
    replica = replica_of(node, group_id)
    source, target = (
        Group(coordinator or 1000 + key, StandIn),
        Group(1 << 62, type(replica.machine)),
    )
    source.begin(key, (source, "add", 0), (target, *call))
    await replica.propose("deliver", **source.deliveries(target)[0])
    return partial(replica.propose, "settle", key=key, is_committed=False)


async def gives_up(kind, call, seconds=3):
    began = trio.current_time()
    with pytest.raises(kind, match=f"transaction {KEY:016x}.* coordinator") as raised:
        await call()
    assert seconds <= trio.current_time() - began < seconds + 0.4
    return str(raised.value)


async def test_each_call_gives_up_and_is_truthful_about_its_effect():
    async with two_nodes(Account, Account, patience=3) as world:
        ada = world.objects[0]
        abort = await lock_for(world.cluster.nodes[1], 1, "add", 0, coordinator=77)
        by_name = partial(call_by_name, ada)
        for call in (
            ada.get,
            ada.at_follower,
            partial(ada.reaches, 99),
            partial(by_name, "get", [], {}),
        ):
            text = await gives_up(NotLeaderError, call)
            assert all(fact in text for fact in ("group 1 ", "group 77", "in-doubt", "nothing"))
        for call in partial(ada.add, 1), partial(by_name, "add", [1], {}):
            assert "still runs" in await gives_up(OutcomeUnknownError, call)
        transfer = partial(world.client.atomically, *world.transfer(5))
        assert "may still be committed" in await gives_up(OutcomeUnknownError, transfer)
        assert await ada.peek() == 10
        await abort()
        await trio.sleep(1)
        assert [await each.get() for each in world.objects] == [7, 15]


async def test_a_command_that_cannot_join_the_line_is_not_applied():
    config = trioraft.GroupConfig(entry_bytes_max=4096)
    async with two_nodes(Map, group_config=config, patience=3) as world:
        (users,) = world.objects
        abort = await lock_for(world.cluster.nodes[1], 1, "count")
        await gives_up(NotLeaderError, partial(users.put, "b", bytes(4010)))
        await abort()
        await trio.sleep(1)
        assert await users.count() == 0


async def enter(manager):
    async with manager:
        pytest.fail("the object is locked")


@pytest.mark.parametrize(
    ("kind", "locking", "call"),
    [
        (Map, ("count",), lambda users: users.get("a")),
        (Map, ("count",), lambda users: users.put_many({"a": 1})),
        (Queue, ("put", 1), lambda jobs: enter(jobs.work())),
        (Lock, ("_leave", "other", 1), lambda lock: enter(lock.hold())),
    ],
)
async def test_the_built_in_types_give_up(kind, locking, call):
    async with two_nodes(kind, patience=3) as world:
        await lock_for(world.cluster.nodes[1], 1, *locking)
        with trio.fail_after(7), pytest.raises(trioraft.RaftError, match=f"{KEY:016x}"):
            await call(world.objects[0])


async def test_a_waiting_query_gives_up_only_behind_a_lock():
    async with two_nodes(Account, patience=3) as world:
        (ada,), node = world.objects, world.cluster.nodes[1]
        early = world.start(ada.reaches, 99)
        await trio.sleep(0.1)
        abort = await lock_for(node, 1, "add", 0, key=1)
        late = world.start(ada.reaches, 99)
        await trio.sleep(2)
        await abort()
        await trio.sleep(25)
        assert early == late == []
        await lock_for(node, 1, "add", 0)
        await eventually(lambda: early and late, 14)
        assert [type(error) for error in early + late] == [NotLeaderError] * 2


@pytest.mark.parametrize(("seconds", "is_healthy"), [(3, True), (7, False)])
async def test_only_long_locks_add_up(seconds, is_healthy):
    async with two_nodes(Account, patience=12) as world:
        node = world.cluster.nodes[1]
        aborts = [await lock_for(node, 1, "add", 0, key=key) for key in range(1, 6)]
        added = world.start(world.objects[0].add, 1)
        for abort in aborts:
            await trio.sleep(seconds)
            assert await abort()
        await eventually(lambda: added)
        assert added == [11] if is_healthy else isinstance(added[0], OutcomeUnknownError)


@pytest.mark.parametrize(
    ("options", "kind"),
    [({}, trioraft.TransactionAbortedError), ({"patience": 3}, OutcomeUnknownError)],
)
async def test_a_transaction_whose_participant_is_unavailable(options, kind):
    async with two_nodes(Account, Account, **options) as world:
        moved = await world.lock(*world.transfer(5))
        await eventually(lambda: moved)
        assert type(moved[0]) is kind
        assert "group 2" in str(moved[0])


async def test_without_patience_a_short_lock_is_still_awaited():
    async with two_nodes(Account, patience=0) as world:
        abort = await lock_for(world.cluster.nodes[1], 1, "add", 0)
        added = world.start(world.objects[0].add, 1)
        await trio.sleep(0.6)
        await abort()
        await eventually(lambda: added)
        assert added == [11]


@pytest.mark.parametrize("caller", ["member", "node", "client of an older node"])
async def test_other_callers_keep_waiting(monkeypatch, caller):
    describe = RemoteGroup._describe

    async def describe_as_before(group):
        return {name: value for name, value in (await describe(group)).items() if name != "lock"}

    async with two_nodes(Account, patience=3) as world:
        ada = {"member": world.replica(1).machine, "node": world.node_of(2).open(1, Account)}.get(
            caller
        )
        if ada is None:
            monkeypatch.setattr(RemoteGroup, "_describe", describe_as_before)
            (ada,) = world.objects
        abort = await lock_for(world.cluster.nodes[1], 1, "add", 0)
        added, read = world.start(ada.add, 0), world.start(ada.get)
        await trio.sleep(15)
        await abort()
        await eventually(lambda: added and read)
        assert added == read == [10]


async def test_the_error_has_the_names_of_both_groups():
    def placement(_):
        return trioraft.PlacementConfig(objects=[Account], directory=[1])

    async with placing(1, placement=placement) as cluster, connect(cluster, patience=3) as client:
        node = cluster.nodes[1]
        for name in "ada", "bob":
            await client.create_group(name, Account, replicas=1)
        ada, bob = [(await node.up.find_group(name)).id for name in ("ada", "bob")]
        await client.atomically(*(step(client.open(id, Account).get) for id in (ada, bob)))
        await trio.sleep(1)
        await lock_for(node, bob, "add", 0, coordinator=ada)
        assert calls_of(node.up.get_group(bob).machine).state.exchange.transactions.locked()
        for target in bob, "bob":
            text = await gives_up(NotLeaderError, client.open(target, Account).get)
            assert "group 'bob'" in text
            assert "group 'ada'" in text


async def test_a_participant_that_is_down_already_costs_a_client_one_timeout():
    async with two_nodes(Account, Account) as world:
        await world.client.atomically(*world.transfer(1))
        await world.cluster.crash(2)
        for limit in (11.5, 1.5, 1.5):
            with trio.fail_after(limit), pytest.raises(trioraft.TransactionAbortedError):
                await world.client.atomically(*world.transfer(1))
        assert await world.objects[0].get() == 9
