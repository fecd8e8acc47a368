"""Large results of calls that wait behind a lock."""

import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, World, two_nodes
from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually, running_cluster
from trioraft import step
from trioraft.client._group import RemoteGroup
from trioraft.group import driver_of
from trioraft.replicated import _replica, calls_of
from trioraft.replicated.exchange import _handover, _transactions

SIZE = 1000


class Files(trioraft.Replicated):
    def __init__(self):
        self.taken = 0

    @trioraft.command
    def take(self, size=SIZE):
        self.taken += 1
        return bytes(size)


@pytest.fixture(autouse=True)
def _little_room(monkeypatch):
    monkeypatch.setattr(_transactions, "_OUTCOME_BYTES_MAX", 3 * SIZE)


def held(machine):
    handover = calls_of(machine).replica.handover
    return [] if handover is None else [slot.outcome for slot in handover._slots.values()]


def delay_waits(monkeypatch):
    """Keep clients from asking for their outcomes until the returned event is set."""
    wait, may_ask = RemoteGroup.wait, trio.Event()

    async def wait_later(*arguments):
        await may_ask.wait()
        return await wait(*arguments)

    monkeypatch.setattr(RemoteGroup, "wait", wait_later)
    return may_ask


@pytest.mark.parametrize("caller", ["client", "late client", "member", "node"])
async def test_every_caller_gets_its_result(monkeypatch, caller):
    async with two_nodes(Files, Account) as world:
        (files, bob), machine = world.objects, world.replica(1).machine
        may_ask = delay_waits(monkeypatch)
        if caller != "late client":
            may_ask.set()
        own = await world.lock(step(files.take), step(bob.add, 1))
        used = {"member": machine, "node": world.node_of(1).open(1, Files)}.get(caller, files)
        taken = [world.start(used.take) for _ in range(20)]
        single = world.start(world.client.atomically, step(files.take))
        await trio.sleep(1)
        await world.unlock()
        await eventually(lambda: machine.taken == 22)
        may_ask.set()
        await eventually(lambda: own and single and all(taken))
        assert (own, single) == ([(bytes(SIZE), 11)], [(bytes(SIZE),)])
        assert taken == [[bytes(SIZE)]] * 20
        assert await world.client.atomically(step(files.take, 0)) == (b"",)
        assert not held(machine)
        assert calls_of(machine).state.exchange.transactions.outcome_bytes <= 3 * SIZE


@pytest.mark.parametrize("is_member", [False, True])
async def test_a_replica_that_lacks_the_call_is_asked_again(monkeypatch, is_member):
    is_undecided, asked = _transactions.Transactions.is_undecided, set()

    def lag_once(transactions, key):
        if (is_known := is_undecided(transactions, key)) and key not in asked:
            asked.add(key)
            return False
        return is_known

    monkeypatch.setattr(_transactions.Transactions, "is_undecided", lag_once)
    async with two_nodes(Files, Account) as world:
        (files, bob), machine = world.objects, world.replica(1).machine
        own = await world.lock(step(files.take), step(bob.add, 1))
        taken = [world.start((machine if is_member else files).take) for _ in range(20)]
        await eventually(lambda: len(asked) == 21)
        await trio.sleep(1)
        await world.unlock(own, *taken)
        assert (own, taken) == ([(bytes(SIZE), 11)], [[bytes(SIZE)]] * 20)


async def test_callers_at_a_follower_get_their_results():
    async with (
        running_cluster(nodes=3, groups=1, machine=Files) as cluster,
        connect(cluster) as client,
        trio.open_nursery() as nursery,
    ):
        leader, world = await cluster.leader(), World(cluster, client, nursery)
        follower = cluster.nodes[leader.node_id % 3 + 1]
        await leader.up.add_group(2, Account(), members={leader.node_id})
        steps = step(client.open(1, Files).take), step(client.open(2, Account).add, 1)
        await client.atomically(*steps)
        await trio.sleep(1)
        calls_of(leader.up.get_group(2).machine).state.exchange.holds[1] = 1e18
        own = world.start(client.atomically, *steps)
        await trio.sleep(1)
        taken = [world.start(follower.group().machine.take) for _ in range(20)]
        await eventually(lambda: own and all(taken))
        assert isinstance(own[0], trioraft.TransactionAbortedError)
        assert taken == [[bytes(SIZE)]] * 20
        assert not any(held(node.group().machine) for node in cluster.running())


@pytest.mark.parametrize("has_asked", [False, True])
async def test_results_of_clients_that_left_are_dropped(monkeypatch, has_asked):
    async with two_nodes(Files, Account) as world:
        (files, bob), machine = world.objects, world.replica(1).machine
        own = await world.lock(step(files.take), step(bob.add, 1))
        await trio.sleep(0.1)
        if not has_asked:
            delay_waits(monkeypatch)
        with trio.move_on_after(1):
            await files.take()
        await trio.sleep(0.1)
        await world.unlock(own)
        assert (machine.taken, len(held(machine))) == (2, 0 if has_asked else 1)
        await trio.sleep(_handover.LINGER_SECONDS)
        assert not held(machine)


async def test_an_entry_encodes_few_medium_results_on_the_loop(monkeypatch):
    encode, on_loop = _replica.encode_result, []

    def note(value, *arguments, **options):
        on_loop.append(trio.lowlevel.in_trio_task())
        return encode(value, *arguments, **options)

    async with two_nodes(Files, Account) as world:
        files, bob = world.objects
        own = await world.lock(step(files.take, 0), step(bob.add, 1))
        taken = [world.start(files.take, 40_000) for _ in range(20)]
        await trio.sleep(1)
        monkeypatch.setattr(_replica, "encode_result", note)
        await world.unlock(own, *taken)
        assert taken == [[bytes(40_000)]] * 20
        assert on_loop.count(False) == 18


async def test_a_stopped_replica_sends_the_caller_of_a_transaction_elsewhere():
    async with two_nodes(Account, Account, patience=3) as world:
        await world.client.atomically(*world.transfer(1))
        await driver_of(world.replica(1)).stop()
        with pytest.raises(trioraft.RaftError, match="group 1 .*stopped"):
            await world.client.atomically(*world.transfer(1))
