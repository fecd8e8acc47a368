"""Long walks run in a worker thread, and the bodies of ordinary classes stay on the event loop."""

from __future__ import annotations

import cbor2
import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, two_nodes
from tests.support.group.walks import (
    BODIES,
    ROWS,
    Item,
    Stock,
    StrictStock,
    applier_of,
    is_on_loop,
    restart,
    returns_to_loop,
    spying,
)
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.plugins.clocks import Gate
from trioraft import step
from trioraft.group import _walks, in_thread, is_large, is_long
from trioraft.manager.courier import _checking as _courier
from trioraft.manager.service import _admitter
from trioraft.objects import Map
from trioraft.replicated import (
    _atomic,
    _body,
    _caller,
    _checking,
    _journal,
    _methods,
    _migrations,
    _replica,
    _replicated,
    calls_of,
)
from trioraft.replicated._large import pack_anywhere
from trioraft.replicated.exchange import _transactions
from trioraft.replicated.values import _values, pack
from trioraft.wire import _value, decode_value, encode_value


class Renamed(Stock):
    @trioraft.migration(version=2)
    def _rename(self):
        BODIES.append(("rename", is_on_loop()))
        self.lines = self.rows
        del self.rows


@pytest.fixture(autouse=True)
def _no_bodies():
    BODIES.clear()


WALKS = (
    *((_body, name) for name in ("pack", "unpack", "check_depth")),
    *((_methods, name) for name in ("encode_value", "decode_value")),
    (_values, "logical_size"),
    (_replica, "encode_result"),
    (_replica, "copy_or_encode"),
    (_caller, "open_answer"),
)


@pytest.mark.parametrize("is_member", [False, True])
async def test_no_walk_of_a_large_value_in_a_map_runs_on_the_loop(is_member):
    async with two_nodes(Map) as world:
        store = world.replica(1).machine if is_member else world.objects[0]
        await store.set_quota(1 << 30)
        with spying(*WALKS) as seen:
            version = await store.put("rows", ROWS)
            assert not await returns_to_loop(world, store.count)
            assert await store.get("rows") == ROWS
            assert (await anext(store.watch(after=version - 1))).value == ROWS
            assert await store.delete("rows")
        assert {"pack", "unpack", "logical_size", "encode_result", "open_answer"} <= seen.keys()
        assert not any(seen.values()), seen


async def test_a_map_returns_to_the_loop_when_its_history_has_dropped_the_value():
    async with two_nodes(Map) as world:
        (store,) = world.objects
        await store.put("rows", ROWS)
        await store.put("rows", "x" * (5 << 20))
        assert await returns_to_loop(world, store.count)


async def test_a_restored_large_value_is_not_walked_on_the_loop():
    async with two_nodes(Map) as world:
        await world.objects[0].put("rows", ROWS)
        await world.replica(1).snapshot()
        await restart(world, Map())
        with spying(*WALKS) as seen:
            assert await world.objects[0].get("rows") == ROWS
        assert seen["encode_result"] is False


async def test_other_groups_continue_and_later_commands_wait():
    async with two_nodes(Stock, Account, Account) as world:
        stock, _, account = world.objects  # groups 1 and 3 share a node
        await stock.fill(1)
        for walk in ((_body, "pack"), (_body, "check_depth"), (_body, "unpack")):
            BODIES.clear()
            with spying(walk, gate=(gate := Gate())):
                stored = world.start(stock.store, ROWS)
                await gate.reached.wait()
                delivered = world.start(stock.deliver, 0)
                await account.add(1)
                await trio.sleep(0.1)
                assert stored == delivered == []
                gate.set()
                await eventually(lambda: stored and delivered)  # noqa: B023  # called at once
            assert BODIES == [("store", True), ("deliver", True)]
        assert applier_of(world).walk is None


@pytest.mark.parametrize("is_member", [False, True])
async def test_large_results_and_query_arguments_leave_the_loop_and_bodies_do_not(is_member):
    async with two_nodes(Stock) as world:
        stock = world.replica(1).machine if is_member else world.objects[0]
        with spying(*WALKS) as seen:
            await stock.store(ROWS)
            assert await stock.read() == ROWS
            assert await stock.count(ROWS) == len(ROWS)
            assert await stock.take() == ROWS
        assert seen["encode_result"] is False
        assert not any(seen.values()), seen
        assert all(on_loop for _, on_loop in BODIES)
        assert BODIES.count(("take", True)) == 1
        assert await stock.read() == []


async def test_large_typed_arguments_are_converted_off_the_loop():
    async with two_nodes(Stock) as world:
        with spying((_body, "pack")) as seen:
            assert await world.objects[0].receive([Item(n) for n in range(6000)]) == 6000
        assert seen == {"pack": False}


async def test_a_node_converts_large_arguments_for_a_strict_group_off_the_loop():
    async with two_nodes(StrictStock) as world:
        loose = world.client.open(1, type("StrictStock", (Stock,), {}))
        with spying((_admitter, "admit"), (_body, "conform")) as seen:
            assert await loose.receive([{"count": number} for number in range(9000)]) == 9000
        assert seen == {"admit": False, "conform": False}


async def test_a_large_message_and_large_steps_are_checked_off_the_loop():
    async with two_nodes(Stock, Stock) as world:
        first, second = world.objects
        await first.store(ROWS)
        walks = (_courier, "size_of"), (_courier, "check_step"), (_atomic, "open_answer")
        with spying(*walks) as seen:
            await first.forward(2)
            await eventually(lambda: world.replica(2).machine.rows)
            results = await world.client.atomically(step(first.store, []), step(second.take))
        assert results[1] == ROWS
        assert seen == {"size_of": False, "check_step": False, "open_answer": False}
        assert all(on_loop for _, on_loop in BODIES)


async def test_nothing_reads_the_state_between_a_body_and_its_large_result():
    async with two_nodes(Stock) as world:
        stock, replica = world.objects[0], world.replica(1)
        before = await stock.store(ROWS)
        with spying((_replica, "encode_result"), gate=(gate := Gate())):
            taken = world.start(stock.take)
            await gate.reached.wait()
            read, saved = world.start(replica.machine.read), world.start(replica.snapshot)
            await trio.sleep(0.1)
            assert read == saved == []
            gate.set()
            await eventually(lambda: taken and read and saved)
        assert (taken, read) == ([ROWS], [[]])
        assert saved[0].index > before


@pytest.mark.parametrize("kind", [Stock, StrictStock])
async def test_a_body_fails_alike_in_both_places(kind):
    async with two_nodes(kind) as world:
        for rows in ([1], ROWS):
            with pytest.raises(trioraft.CommandFailedError) as raised:
                await world.objects[0].store(rows, "stop")
            assert raised.value.class_name == "StopIteration"
            assert await world.objects[0].read() == (rows if kind is Stock else [])
        assert [on_loop for name, on_loop in BODIES if name == "store"] == [True, kind is Stock]


async def test_a_strict_group_with_rolled_back_code_undoes_a_body_on_the_loop():
    async with two_nodes(StrictStock) as world:
        await world.objects[0].store([1])
        await restart(world, stock := Stock())
        await stock.fill(1)
        with pytest.raises(trioraft.CommandFailedError):
            await stock.store(ROWS, "stop")
        assert BODIES[-1] == ("store", True)
        assert calls_of(stock).state.is_strict
        assert stock.rows == [1]


async def test_a_strict_group_leaves_the_loop_after_a_slow_command_while_a_value_is_large(
    monkeypatch,
):
    monkeypatch.setattr(_journal, "_WEIGH_SECONDS", 60)  # or `grow` could move it already

    class Growing(StrictStock):
        @trioraft.command
        def grow(self, count: int):
            self.rows = [[] for _ in range(count)]

    async with two_nodes(Growing) as world:
        (stock,) = world.objects
        await stock.fill(1)
        for count in (10, 10_000):
            await stock.grow(count)
            await stock.crawl()
            await stock.deliver(0)
        assert BODIES == [("deliver", True), ("deliver", False)]
        await stock.grow(0)
        assert await returns_to_loop(world, stock.read)


@pytest.mark.parametrize("position", [0, 1])
async def test_the_copy_for_a_trial_leaves_the_loop(position):
    kinds = (Stock, Account) if position == 0 else (Account, Stock)
    async with two_nodes(*kinds) as world:
        stock, account = world.objects[position], world.objects[1 - position]
        await stock.fill(6000)
        with spying((_transactions, "freeze_attributes")) as seen:
            with pytest.raises(KeyError):
                await world.client.atomically(step(stock.deliver, 1), step(stock.deliver, -1))
            results = await world.client.atomically(step(stock.deliver, 1), step(account.add, 1))
        assert [*results] == [1, 11]
        assert seen == {"freeze_attributes": False}
        assert await stock.deliver(1) == 2
        assert set(BODIES) == {("deliver", True)}


async def test_the_copies_for_views_leave_the_loop():
    async with running_cluster(nodes=3, groups=0) as cluster:
        stocks = [Stock() for _ in cluster.nodes]
        for node, stock in zip(cluster.nodes.values(), stocks, strict=True):
            group = await node.up.add_group(1, stock, members={1, 2, 3})
        await stocks[0].fill(6000)
        with spying((_replicated, "freeze_attributes")) as seen:
            await stocks[0].deliver(0)
            await stocks[0].read()
            await trio.sleep(15)  # for the check of the state, and the comparison
            assert seen.pop("freeze_attributes") is False
            await group.snapshot()
            assert seen == {"freeze_attributes": False}


async def test_a_custom_save_stays_on_the_loop():
    class Saving(Stock):
        def save(self):
            BODIES.append(("save", is_on_loop()))
            return super().save()

    async with two_nodes(Saving) as world:
        await world.objects[0].fill(6000)
        await world.replica(1).snapshot()
        await world.client.atomically(step(world.objects[0].deliver, 1))
        assert set(BODIES) == {("save", True), ("deliver", True)}


async def test_tasks_see_the_old_attributes_while_a_migrated_state_is_checked():
    async with two_nodes(Renamed) as world:
        stock = world.replica(1).machine
        await stock.store(ROWS)
        with spying((_migrations, "_check_attributes"), gate=(gate := Gate())) as seen:
            upgraded = world.start(stock.upgrade)
            await gate.reached.wait()
            assert (stock.rows, hasattr(stock, "lines"), stock.version_in_use) == (ROWS, False, 1)
            gate.set()
            await eventually(lambda: upgraded)
        assert (upgraded, stock.lines, hasattr(stock, "rows")) == ([2], ROWS, False)
        assert seen == {"_check_attributes": False}
        assert set(BODIES) == {("store", True), ("rename", True)}


async def test_a_long_walk_is_no_reason_to_transfer_leadership():
    async with running_cluster(nodes=3, groups=0) as cluster:
        stocks = {node_id: Stock() for node_id in cluster.nodes}
        for node_id, node in cluster.nodes.items():
            group = await node.up.add_group(1, stocks[node_id], members={1, 2, 3})
        await stocks[1].fill(6000)
        await trio.sleep(1)
        leader, term = group.leader, group.status().term
        with spying((_replicated, "freeze_attributes"), gate=(gate := Gate())):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.nodes[leader].up.get_group(1).snapshot)
                await gate.reached.wait()
                nursery.start_soon(stocks[leader].deliver, 0)
                await trio.sleep(5)
                gate.set()
        assert (group.leader, group.status().term) == (leader, term)


async def test_a_node_rejects_a_large_invalid_command_and_serves_the_next(monkeypatch):
    def reject(*_):
        raise trioraft.WireError("too deep")

    async with two_nodes(Stock) as world:
        with monkeypatch.context() as patch:
            patch.setattr(_checking, "_check_body", reject)
            with pytest.raises(trioraft.WireError, match="too deep"):
                await world.objects[0].store(ROWS)
        assert await world.objects[0].take() == []


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_packed_argument_never_mixes_two_states(is_nested):
    accounts, gate, packed = [[10], [0]], Gate(), []

    def pack_slowly(args, _):
        first = pack(args[0][0], "")
        if not is_on_loop():
            gate.wait()
        return first[1] + pack(args[0][1], "")[1]

    async def call():
        packed.append(await pack_anywhere(pack_slowly, (accounts, ROWS), {}))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await gate.reached.wait()
        if is_nested:
            accounts[0][0], accounts[1][0] = 0, 10
        else:
            accounts.clear()
        gate.set()
    assert packed == [10]


async def test_only_a_few_walks_run_at_once_and_hung_ones_lose_their_slots():
    gates = [Gate() for _ in range(_walks.SLOTS * 3)]

    def count():
        started = [gate for gate in gates if gate.reached.is_set()]
        assert started == gates[: len(started)]
        return len(started)

    async with trio.open_nursery() as nursery:
        for gate in gates:
            nursery.start_soon(in_thread, gate.wait)
            await trio.sleep(0.01)
        assert count() == _walks.SLOTS
        gates[0].set()
        await trio.sleep(0.01)
        assert count() == _walks.SLOTS + 1
        await trio.sleep(_walks.HOLD_SECONDS + 2)
        assert count() == _walks.SLOTS * 2 + 1
        for gate in gates:
            gate.set()


async def test_what_counts_as_large_or_long():
    cycle = []
    cycle.append(cycle)
    for value in (ROWS, [Item(0)] * 6000, [0] * 60_000, cycle):
        assert is_large([value])
    for value in (ROWS[:100], Item(0), "x" * 10**7):
        assert not is_large([value])
    assert is_long(encode_value(["put", 1, {"value": ROWS}]))
    assert not is_long(encode_value(ROWS[:100]))
    assert not is_long(encode_value(["put", 1, {"a": b"\xff" * 10**6, "b": "x" * 1000, "c": 1.5}]))


async def test_cbor_lets_other_threads_run_during_a_large_value(monkeypatch):
    value, calls = [[number, {}] for number in range(100_000)], []
    for name in ("read", "write"):
        method = getattr(_value._YieldingStream, name)
        monkeypatch.setattr(
            _value._YieldingStream,
            name,
            lambda *args, name=name, method=method: calls.append(name) or method(*args),
        )
    data = encode_value(value)
    assert data == cbor2.dumps(value)
    assert decode_value(data) == value
    assert min(calls.count("read"), calls.count("write")) > 10
    with pytest.raises(trioraft.WireError, match="1 bytes behind"):
        decode_value(data + b"\0")
