"""Nodes fire timers, deliver messages and finish transactions, in virtual time."""

import time
from unittest.mock import patch

import pytest
import trio

from tests.support.exchange.nodes import (
    SLOW_BEAT,
    Box,
    boxes,
    is_drained,
    last_index,
    replica_of,
    stuck,
)
from tests.support.manager.cluster import Journal, eventually, running_cluster
from tests.support.manager.placement import placing
from trioraft import (
    BusyError,
    ConfigError,
    GroupConfig,
    MemoryNetwork,
    MemoryTransport,
    NotAllowedError,
    PlacementConfig,
    StorageConfig,
    TransactionAbortedError,
    WalStorage,
    WireError,
    command,
    open_manager,
    step,
)
from trioraft.manager._manager_base import parts_of
from trioraft.manager.courier import Replica, _courier, _receiving, _routes, _sending
from trioraft.manager.placement._directory import DIRECTORY
from trioraft.objects import ReplicatedDatabase
from trioraft.replicated import calls_of
from trioraft.replicated.exchange import _exchange
from trioraft.transport import Caller
from trioraft.wire import encode_value


class NewBox(Box):
    @command(version=2)
    def note(self, text, mark="!"):
        self.items.append(text + mark)

    @note.version(1)
    def _note_1(self, text):
        self.items.append(text)

    @command
    def post_notes(self, target):
        self.context.send(target, NewBox.note, "plain")
        self.context.send(target, NewBox.note, "marked", "?").on_error(Box.failed, "marked")


class ThreadBox(Box):
    blocking = True


class Database(ReplicatedDatabase):
    pass


def courier_tasks(nursery):
    tasks = [*nursery.child_tasks]
    inner = [found for task in tasks for each in task.child_nurseries for found in each.child_tasks]
    return [task for task in tasks + inner if task.name.startswith("courier")]


# --- timers ---------------------------------------------------------------------------------------


async def test_timers_fire_in_order_and_cost_nothing_while_they_wait():
    async with boxes(groups=1) as (cluster, box):
        nursery = parts_of(cluster.nodes[1].up).nursery
        assert not courier_tasks(nursery), "a group without an exchange has no courier"
        await box.later(20, ["last"])
        await box.later(10, [*range(200)])
        with patch.object(Replica, "inspect", autospec=True, side_effect=Replica.inspect) as read:
            await trio.sleep(9.9)
        assert read.call_count <= 1
        assert box.items == []
        await trio.sleep(0.2)
        assert box.items == [*range(200)]
        await trio.sleep(10)
        assert box.items[200:] == ["last"]
        await cluster.nodes[1].up.remove_group(1, force=True)
        await eventually(lambda: not courier_tasks(nursery), 1)


async def test_a_timer_follows_a_jump_of_the_wall_clock():
    async with boxes(groups=1) as (_, box):
        await box.later(3600, ["due"])
        await trio.sleep(1)
        now = time.time
        with patch("time.time", lambda: now() + 3600):
            await eventually(lambda: box.items == ["due"], 5)


async def test_declined_timers_hold_up_no_others(monkeypatch):
    monkeypatch.setattr(_exchange, "MESSAGES_MAX", 2)
    async with boxes() as (cluster, a, b):
        node = cluster.nodes[1]
        await replica_of(node, 2).propose("hold", id=1, seconds=8)
        await a.post_later(1, 2, [*range(20)])
        await a.later(2, ["other"])
        await trio.sleep(2.1)
        assert (a.items, b.items) == (["other"], [])
        before = last_index(node, 1)
        await trio.sleep(4)
        assert last_index(node, 1) - before <= 20, "declined timers are retried one at a time"
        assert "accepts no messages at the moment" in stuck(node)["u#2"].error
        await eventually(lambda: len(b.items) == 20)
        assert b.items == [*range(20)]
        assert not stuck(node)


# --- messages -------------------------------------------------------------------------------------


async def test_messages_arrive_once_and_in_order_with_few_confirmations():
    async with boxes() as (cluster, a, b):
        node = cluster.nodes[1]
        before = last_index(node, 1)
        await a.post(2, [*range(300)])
        await eventually(lambda: is_drained(a), 1)
        assert b.items == [*range(300)]
        assert last_index(node, 1) - before == 2
        await a.post(1, ["own"])
        await eventually(lambda: a.items == ["own"] and is_drained(a), 1)
        assert len(courier_tasks(parts_of(node.up).nursery)) == 4, "idle channels have no task"


async def test_failovers_and_lost_responses_repeat_nothing(monkeypatch, seed):
    async with running_cluster(groups=2, machine=Box, config=SLOW_BEAT, seed=seed) as cluster:
        result = Replica.result

        async def lose_some(replica, submitted):
            found = await result(replica, submitted)
            if cluster.rng.random() < 0.3:
                raise BusyError("lost")
            return found

        monkeypatch.setattr(Replica, "result", lose_some)
        with trio.fail_after(300):
            for turn, group_id in enumerate((1, 2)):
                box = (await cluster.leader(1)).up.open(1, Box)
                await box.later(1, [turn])
                await box.post(2, [*range(10 * turn, 10 * turn + 10)])
                await trio.sleep(cluster.rng.uniform(0, 0.01))
                victim = (await cluster.leader(group_id)).node_id
                await cluster.crash(victim)
                await trio.sleep(5)
                await cluster.start(victim)
            a, b = (cluster.nodes[1].up.open(id, Box) for id in (1, 2))
            await eventually(lambda: len(a.items) >= 2 and is_drained(a))
            assert (await a.all(), await b.all()) == ([0, 1], [*range(20)])


async def test_two_groups_with_full_outboxes_drain_each_other(monkeypatch):
    monkeypatch.setattr(_exchange, "MESSAGES_MAX", 4)
    async with boxes() as (cluster, a, b):
        for id in 1, 2:
            await replica_of(cluster.nodes[1], id).propose("hold", id=1, seconds=2)
        for box, target in (a, 2), (b, 1):
            await box.post_later(1, target, [10, 11])
            await box.post(target, [*range(10)])
            with pytest.raises(BusyError, match="undelivered messages"):
                await box.post(target, [0])
        await eventually(lambda: a.items == b.items == [*range(12)])


async def test_no_message_stops_its_target(caplog):
    async with boxes(groups=1) as (cluster, a):
        b, config = Box(), GroupConfig(entry_bytes_max=4096)
        group = await cluster.nodes[1].up.add_group(2, b, members={1}, config=config)
        await a.post_odd(2)
        await eventually(lambda: len(a.errors) == 4 and is_drained(b))
        assert a.errors == [
            ("method", "VersionError"),
            ("arguments", "VersionError"),
            ("query", "VersionError"),
            ("size", "EntryTooLargeError"),
        ]
        assert (b.items, group.failure) == (["3 kg"], None)
        assert caplog.text.count("the message missing() to group 2 has failed") == 1


async def test_a_message_runs_the_version_that_its_target_has_in_use():
    async with boxes(machine=NewBox) as (_, a, b):
        await a.post_notes(2)
        await eventually(lambda: a.errors == [("marked", "VersionError")], 1)
        await b.upgrade()
        await a.post_notes(2)
        await eventually(lambda: b.items == ["plain", "plain!", "marked?"], 1)


async def test_a_hanging_target_holds_up_no_other(monkeypatch):
    monkeypatch.setattr(_routes, "_CALLS_MAX", 2)
    monkeypatch.setattr(_routes, "_SHARE_MAX", 1)
    check = _receiving._check_target

    async def hang(replica):
        if replica.id == 3:
            await trio.sleep_forever()
        await check(replica)

    monkeypatch.setattr(_receiving, "_check_target", hang)
    async with boxes(groups=3) as (cluster, a, b, c):
        for box in a, b, c:
            await box.post(3, ["lost"])
        await a.post(2, [0])
        await eventually(lambda: b.items == [0], 1)
        await trio.sleep(4)
        assert "did not respond" in stuck(cluster.nodes[1])["u#3"].error


async def test_a_target_that_can_never_accept_fails_its_messages():
    async with boxes(groups=1) as (cluster, a):
        manager = cluster.nodes[1].up
        await manager.add_group(2, Journal(), members={1})
        for target in 2, 9, "name":
            await a.post(target, [target])
        await trio.sleep(_sending.ABSENT_SECONDS - 1)
        assert a.errors == [(2, "ConfigError")]
        await eventually(lambda: len(a.errors) == 3, 5)
        assert {*a.errors[1:]} == {(9, "GroupNotFoundError"), ("name", "ConfigError")}
        await a.post(9, ["late"])
        await trio.sleep(3)
        await manager.add_group(9, late := Box(), members={1})
        await eventually(lambda: late.items == ["late"], 5)


async def test_an_absent_group_is_not_assumed_while_a_node_is_down():
    async with boxes(nodes=2, groups=1, members={1}) as (cluster, a):
        await cluster.crash(2)
        await a.post(9, [0])
        await trio.sleep(2 * _sending.ABSENT_SECONDS)
        assert a.errors == []
        await cluster.start(2)
        await eventually(lambda: a.errors == [(0, "GroupNotFoundError")], 60)


async def test_a_target_at_a_lower_feature_level_is_waited_for():
    async with boxes() as (cluster, a, b):
        with patch.object(calls_of(b).state, "level", 3):
            await a.post(2, [0])
            await trio.sleep(3)
            assert "feature level" in stuck(cluster.nodes[1])["u#2"].error
            assert (a.errors, b.items) == ([], [])
        await eventually(lambda: b.items == [0], 1)


async def test_messages_follow_a_name():
    def placement(_node_id):
        return PlacementConfig(objects=[Box], directory=[1])

    async with placing(2, placement=placement) as cluster:
        manager = cluster.nodes[1].up
        await manager.add_group(1, a := Box(), members={1})
        group = await manager.create_group("b", Box, replicas=1)

        async def expect(items):
            with trio.fail_after(10):
                while await manager.open("b", Box).all() != items:
                    await trio.sleep(0.1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: manager.rebalance(without=group.nodes, wait=True))
            for item in range(10):
                await a.post("b", [item])
                await trio.sleep(0.1)
        await expect([*range(10)])
        await manager.delete_group("b")
        await manager.create_group("b", Box, replicas=1)
        await a.post("b", ["new"])
        await expect(["new"])
        await manager.delete_group("b")
        for target in "b", group.id, DIRECTORY:
            await a.post(target, [target])
        await eventually(lambda: len(a.errors) == 3, 5)
        assert dict(a.errors) == {
            "b": "GroupNotFoundError",
            group.id: "GroupNotFoundError",
            DIRECTORY: "ConfigError",
        }


async def test_a_channel_with_mismatched_ends_stops_until_it_is_closed(caplog):
    async with boxes() as (cluster, a, _):
        node = cluster.nodes[1]
        await a.post(2, [0])
        await eventually(lambda: is_drained(a))
        await node.up.remove_group(2, force=True)
        await node.up.add_group(2, b := Box(), members={1}, incarnation=2)
        await a.post(2, [1])
        await eventually(lambda: any(each.is_stopped for each in stuck(node).values()))
        await a.post(2, [2])
        await trio.sleep(2)
        assert b.items == []
        assert caplog.text.count("the messages to group 2 have stopped") == 1
        birth = calls_of(a).state.exchange.channels.channel("u#2").birth
        await replica_of(node, 1).propose("close", key="u#2", birth=birth, failure=None)
        await eventually(lambda: b.items == [1, 2] and not stuck(node), 1)


async def test_a_held_group_postpones_its_confirmations():
    async with boxes() as (cluster, a, b):
        await replica_of(cluster.nodes[1], 1).propose("hold", id=1, seconds=2)
        await a.post(2, [0])
        await trio.sleep(1.5)
        assert (b.items, is_drained(a)) == ([0], False)
        await eventually(lambda: is_drained(a), 1)


async def test_only_nodes_deliver_and_only_valid_messages():
    async with boxes(nodes=2, groups=1) as (cluster, _):
        service, place = cluster.nodes[1].up.service, [7, "birth", "l#1", [0, 0]]
        arguments = [1, 1, place, [[1, 1, encode_value(["decide", 5, True])]]]
        for caller, method, before, error in (
            (Caller("here", "ada"), "deliver", [], NotAllowedError),
            (Caller("here"), "relayed", ["ada", "deliver"], NotAllowedError),
            (Caller("here"), "relay", [2, "deliver"], ConfigError),
        ):
            with pytest.raises(error, match="only a node|cannot be relayed"):
                await service.call(caller, method, [*before, *arguments], None)
        for message in ["decide", 5], ["vote", 5, True, []], ["call", encode_value(1), None]:
            with pytest.raises(WireError, match="malformed"):
                rows = [[1, 1, encode_value(message)]]
                await service.call(Caller("here"), "deliver", [1, 1, place, rows], None)
        answer = await service.call(Caller("here"), "deliver", arguments, None)
        assert answer == {"position": [1, 1]}


async def test_a_bug_in_a_courier_stops_nothing(caplog):
    async with boxes() as (_, a, b):
        with (
            patch.object(_sending, "_read", side_effect=KeyError("bug")),
            patch.object(_courier.Courier, "_log_failures", side_effect=KeyError("bug")),
        ):
            await a.post(2, [0])
            await a.later(0, [1])
            await trio.sleep(1)
        await eventually(lambda: (a.items, b.items) == ([1], [0]), 1)
        assert caplog.text.count("unexpected error") == 1


async def test_blocking_objects_and_a_database(tmp_path):
    storage = WalStorage(StorageConfig(base_dir=tmp_path))
    transport = MemoryTransport(MemoryNetwork())
    async with open_manager(node_id=1, cluster_id="c", storage=storage, transport=transport) as m:
        a, b = ThreadBox(), ThreadBox()
        for id, machine in enumerate((a, b, Database()), 1):
            await m.add_group(id, machine, members={1})
        with trio.fail_after(30):
            await a.post_later(0, 2, [0, 1, 2])
            await a.post(3, ["row"])
            await eventually(lambda: b.items == [0, 1, 2] and a.errors == [("row", "ConfigError")])
            assert await m.atomically(step(a.put, 3), step(b.all)) == (None, [0, 1, 2])
        assert m.get_group(3).failure is None


# --- transactions ---------------------------------------------------------------------------------


async def test_a_transaction_takes_a_few_round_trips():
    async with boxes(nodes=3) as (cluster, a, b):
        manager = cluster.nodes[1].up
        for id in 1, 2:
            if (await cluster.leader(id)).node_id != id:
                await manager.get_group(id).transfer_leadership(id)
        await manager.atomically(step(a.put, 0), *[step(b.put, item) for item in range(9)])
        assert await b.all() == [*range(9)]
        begun = trio.current_time()
        for item in range(10):
            await a.put(item)
        commands, begun = trio.current_time() - begun, trio.current_time()
        for item in range(10):
            await manager.atomically(step(a.put, item), step(b.put, item))
        assert trio.current_time() - begun < 6 * commands


async def test_a_coordinator_aborts_when_a_participant_does_not_vote():
    async with boxes() as (cluster, a, b):
        node = cluster.nodes[1]
        await replica_of(node, 2).propose("hold", id=1, seconds=12)
        begun = trio.current_time()
        with pytest.raises(TransactionAbortedError, match="group 2 did not vote within 10 s"):
            await node.up.atomically(step(a.put, 0), step(b.put, 0))
        assert trio.current_time() - begun < 10.1
        await eventually(lambda: is_drained(a))
        assert (await a.all(), await b.all()) == ([], [])


async def test_a_step_that_a_participant_cannot_run_aborts():
    async with boxes() as (cluster, a, b):
        plan = [[1, [encode_value(["put", 1, {"item": 0}])]]]
        for call in ["missing", 1, {}], ["put", 2, {"item": 0}], ["all", 0, {"x": 1}], ["", 2, {}]:
            await replica_of(cluster.nodes[1], 1).propose(
                "begin", key=1, plan=[*plan, [2, [encode_value(call)]]], is_atomic=True
            )
            with trio.fail_after(1):
                assert (await a.all(), await b.all()) == ([], [])


async def test_a_locked_participant_reports_a_deleted_coordinator(caplog):
    async with boxes() as (cluster, a, b):
        node = cluster.nodes[1]
        await replica_of(node, 1).propose("hold", id=1, seconds=60)
        with trio.move_on_after(1):
            await node.up.atomically(step(a.put, 0), step(b.put, 0))
        await node.up.remove_group(1, force=True)
        await trio.sleep(3 * _courier.INQUIRY_INTERVAL)
        assert "group 1, no longer exists" in parts_of(node.up).node.lock_error(2)
        assert caplog.text.count("has locked the object") == 1
        assert calls_of(b).state.exchange.transactions.locked() is not None
