"""Status reports name each problem and its remedy within three seconds, without scanning all
groups.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Journal, SimNode, eventually, running_cluster
from tests.support.plugins.clocks import Gate
from trioraft.group import Driver, Trouble, Waiter, driver_of
from trioraft.manager import group_report, group_rows, node_report
from trioraft.manager._hosting import Hosting
from trioraft.manager.admin._inquiry import StoppedMemberProbe
from trioraft.manager.admin._monitor import REPORT_AGE_MAX, EventHistory, HealthMonitor
from trioraft.observe import Announcer, Counters, PeerLiveness, RoleChanged
from trioraft.storage import DiskCall
from trioraft.wire import RequestKind, encode_value


def report_of(node: SimNode) -> dict[str, Any]:
    report = node_report(node.up)
    json.dumps(report, allow_nan=False)
    return report


async def is_named(node: SimNode, title: str, text: str = "") -> None:
    """Wait until the node reports a problem, allowing one election timeout for detection."""

    def is_there() -> bool:
        problems = report_of(node)["problems"]
        return any(
            re.search(title, each["title"]) and re.search(text, each["text"]) for each in problems
        )

    await eventually(is_there, REPORT_AGE_MAX + 1)


async def is_well(node: SimNode) -> None:
    await eventually(lambda: report_of(node)["is_well"])


async def test_unreachable_nodes_and_a_lost_majority_are_reported() -> None:
    async with running_cluster(groups=3) as cluster:
        first = cluster.nodes[1]
        await is_well(first)
        assert report_of(first)["headline"]["text"] == "3 groups are available, and 3 nodes are up."
        assert first.group().explain() is None
        await cluster.crash(3)
        await is_named(first, "Node 3 is unreachable", r"last seen \d s ago: start it")
        await eventually(lambda: first.group().explain() is None)  # two of three are a majority
        await cluster.crash(2)
        why = "nodes 2 and 3 are unreachable, and there is no majority without them: start them"
        await is_named(first, "3 groups are unavailable", why)
        await trio.sleep(3)
        problem = next(p for p in report_of(first)["problems"] if p["kind"] == "groups-stuck")
        assert problem["severity"] == "failure"
        explained = first.group().explain()
        assert explained is not None
        assert re.search(r"node 2 last responded \d s ago, node 3 last responded \d+ s", explained)
        assert [row["group"] for row in group_rows(first.up, troubled=True, after=1)] == [2, 3]
        await cluster.start(2)
        await eventually(lambda: not group_rows(first.up, troubled=True))


async def test_a_full_disk() -> None:
    async with running_cluster() as cluster:
        leader = await cluster.leader()
        leader.disk.capacity = 0
        with pytest.raises(trioraft.OutcomeUnknownError):
            await leader.group().propose("x")
        await is_named(leader, f"The disk of node {leader.node_id} is full", "Free some space")
        leader.disk.capacity = None
        await is_well(leader)


async def test_a_stalled_disk_is_also_reported_by_peers() -> None:
    async with running_cluster() as cluster:
        leader = await cluster.leader()
        (other, *_) = set(cluster.node_ids) - {leader.node_id}
        hung = trio.Event()

        async def hang(call: DiskCall) -> None:
            if call.verb == "sync":
                await hung.wait()

        leader.disk.hook = hang
        with trio.move_on_after(0.1):
            await leader.group().propose("x")
        title = f"The disk of node {leader.node_id} is stalled"
        await is_named(leader, title, "check the disk")
        await is_named(cluster.nodes[other], title)
        leader.disk.hook = None
        hung.set()
        await is_well(leader)


async def test_a_failed_disk() -> None:
    async with running_cluster() as cluster:
        leader = await cluster.leader()
        leader.disk.failing_syncs = 1
        with pytest.raises(trioraft.RaftError):
            await leader.group().propose("x")
        await is_named(leader, f"The log of node {leader.node_id} has failed")
        assert "remove the cause, and restart the node" in str(leader.group().explain())
        (other, *_) = set(cluster.node_ids) - {leader.node_id}
        await is_named(cluster.nodes[other], f"The log of node {leader.node_id} has failed")


class Hanging(Journal):
    blocking = True
    released: Gate

    def apply(self, command: Any, context: trioraft.ApplyContext) -> Any:
        if command == "hang":
            self.released.wait()
        return super().apply(command, context)


async def test_a_hung_state_machine_is_reported() -> None:
    Hanging.released = Gate()
    async with running_cluster(machine=Hanging) as cluster:
        with trio.fail_after(30):
            leader = await cluster.leader()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(leader.group().propose, "hang")
                why = rf"state machine of node {leader.node_id} has applied only up to entry \d"
                await is_named(
                    leader, "Group 1 is unavailable", f"{why}.*find out what is blocking"
                )
                Hanging.released.set()
            await is_well(leader)


async def test_a_lagging_member_is_reported() -> None:
    async with running_cluster() as cluster:
        leader = await cluster.leader()
        (other, *_) = set(cluster.node_ids) - {leader.node_id}
        cluster.nodes[other].disk.capacity = 0
        with trio.move_on_after(8):
            while True:
                await leader.group().propose("x")
                report_of(leader)
                await trio.sleep(0.05)
        assert leader.group().explain() is None
        behind = {node["node"]: node["behind"] for node in report_of(leader)["nodes"]}
        assert behind.pop(other) > 50 > max(behind.values())
        text = rf"Node {other} is up but \d+ entries behind: if this persists, check its disk"
        await is_named(leader, "Group 1 is degraded", text)


async def test_a_stalled_membership_change_is_reported() -> None:
    async with running_cluster(nodes=4, members={1, 2, 3}) as cluster:
        leader = await cluster.leader()
        await leader.group().propose("x")
        async with trio.open_nursery() as nursery:
            change = leader.group().change_membership
            nursery.start_soon(lambda: change(voters={1, 2, 3, 4}))  # node 4 has not joined
            await is_named(
                leader,
                "Group 1 is degraded",
                "A membership change is stalled|group 1: a membership change",
            )
            await cluster.join(4)
        await is_well(leader)


async def test_non_member_replicas_explain_their_state() -> None:
    async with running_cluster(nodes=4, members={1, 2, 3}) as cluster:
        await cluster.leader()
        await cluster.join(4)
        newcomer = cluster.nodes[4]
        assert "no leader has contacted it yet: add it" in str(newcomer.group().explain())
        assert group_rows(newcomer.up, troubled=True) == [], "it may wait"
        removed = newcomer.group()
        await newcomer.up.remove_group(1)
        assert "use another node" in str(removed.explain())


async def test_a_change_that_waits_for_a_transfer_is_not_called_stalled() -> None:
    config = trioraft.MultiRaftConfig(snapshot_bandwidth=10_000, snapshot_piece_bytes=1024)
    group_config = trioraft.GroupConfig(keep_entries=0)
    async with running_cluster(
        nodes=4, members={1, 2, 3}, config=config, group_config=group_config
    ) as cluster:
        group = (await cluster.leader()).group()
        await group.propose(cluster.rng.randbytes(80_000))
        await group.snapshot()
        await cluster.join(4)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: group.change_membership(voters={1, 2, 3, 4}))
            await trio.sleep(3)
            assert driver_of(group).find_problem() is Trouble.CHANGE_WAITS
            text = driver_of(group).describe_problem(Trouble.CHANGE_WAITS)
            assert text == "a membership change is waiting for the snapshot transfer to node 4"


async def test_a_group_bootstrapped_twice_is_reported() -> None:
    async with running_cluster(groups=0) as cluster:
        first, second, third = (cluster.nodes[node_id] for node_id in (1, 2, 3))
        await first.up.add_group(7, Journal(), members={1})
        for node in (second, third):
            await node.up.add_group(7, Journal(), members={1, 2, 3})
        await is_named(first, "Group 7 is degraded", "different group with the same id")


class Unsaved(Journal):
    def snapshot(self) -> Iterable[Any]:
        raise ValueError("no snapshot today")


async def test_a_snapshot_that_fails() -> None:
    config = trioraft.GroupConfig(snapshot_entries=5)
    async with running_cluster(machine=Unsaved, group_config=config) as cluster:
        leader = await cluster.leader()
        for _ in range(10):
            await leader.group().propose("x")
        await is_named(
            leader, "Group 1 is degraded", "A snapshot failed, so the log is not compacted: .*today"
        )


async def test_a_slow_state_machine_is_reported() -> None:
    async with running_cluster() as cluster:
        leader = await cluster.leader()
        applier = driver_of(leader.group()).applier
        applier._paces = (0.2, 0.2)  # seconds for a command
        for _ in range(40):
            driver_of(leader.group()).submit(RequestKind.COMMAND, encode_value("x"), Waiter())
        driver_of(leader.group()).turn(leader.up._parts.clock.now())
        assert "commands behind, about" in str(leader.group().explain())


async def test_a_group_that_cannot_be_opened() -> None:
    def fail() -> Journal:
        raise OSError("the database is locked")

    async with running_cluster(lazy=True) as cluster:
        await (await cluster.leader()).group().propose("x")
        await cluster.stop(3, crash=True)
        make, cluster.machine = cluster.machine, fail
        await cluster.start(3)
        await is_named(cluster.nodes[3], "Group 1 is unavailable", "database is locked")
        row = group_report(cluster.nodes[3].up, 1)
        assert (row["role"], row["trouble"]["kind"]) == (None, "stopped")
        cluster.machine = make


async def test_leaders_are_counted_without_scanning_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster(groups=9) as cluster:
        first = cluster.nodes[1]
        await is_well(first)
        leads = {node["node"]: node["leads"] for node in report_of(first)["nodes"]}
        assert leads == {node.node_id: node.up.status().leading for node in cluster.running()}
        assert sum(leads.values()) == 9

        def fail(*_: object) -> None:
            raise AssertionError("a group that is well was looked at")

        monkeypatch.setattr(Driver, "status", fail)
        monkeypatch.setattr(Driver, "find_problem", fail)
        await trio.sleep(5)
        assert report_of(first)["is_well"]
        monkeypatch.undo()
        await first.up.remove_group(1, force=True)
        assert sum(node["leads"] for node in report_of(first)["nodes"]) == 8


async def test_write_latency_is_sampled() -> None:
    async with running_cluster(sync_seconds=0.02) as cluster:
        leader = await cluster.leader()

        async def write() -> None:
            while True:
                await leader.group().propose("x")
                await trio.sleep(0.02)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            # Whether a sample catches a write in flight is a matter of chance.
            await eventually(lambda: report_of(leader)["latency"]["samples"] > 2, 300)
            latency = report_of(leader)["latency"]
            nursery.cancel_scope.cancel()
        assert 0.02 <= latency["disk"]["median"] < 0.04
        assert latency["majority"]["median"] >= latency["disk"]["median"]
        await trio.sleep(125)
        assert report_of(leader)["latency"] == {"samples": 0}  # or an alert would keep firing


async def test_thousands_of_suspect_groups_are_polled_in_time() -> None:
    troubles: dict[int, Trouble | None] = dict.fromkeys(range(10_000), Trouble.NO_LEADER)
    hosting = SimpleNamespace(
        corrupt=list, find_trouble=troubles.get, inquiries=StoppedMemberProbe({}, cast(Any, None))
    )
    monitor = HealthMonitor(cast(Hosting, hosting), (), Announcer(Counters()))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(monitor.run)
        for group_id in troubles:
            monitor.doubt(group_id)
        await trio.sleep(REPORT_AGE_MAX)
        assert len(monitor.troubled) == len(troubles)
        troubles.clear()
        await trio.sleep(REPORT_AGE_MAX)
        assert monitor.troubled == {}
        nursery.cancel_scope.cancel()


async def test_a_burst_of_events_is_summarized() -> None:
    event_history = EventHistory()
    for group_id in range(1000):
        event_history.put(RoleChanged(group_id, trioraft.Role.FOLLOWER, 1, 2))
    event_history.put(PeerLiveness(2, False))
    assert [event.kind for event in event_history.after(9)] == ["RoleChanged", "PeerLiveness"]
    await trio.sleep(1)
    assert event_history.has_rest
    event_history.flush()
    (last,) = event_history.after(11)
    assert last.text == "group 999: follower in term 1, led by node 2 (989 more like it)"
    assert not event_history.has_rest
    assert event_history.after(12) == []


async def test_snapshot_transfer_progress_is_reported() -> None:
    config = trioraft.MultiRaftConfig(snapshot_bandwidth=50_000, snapshot_piece_bytes=1024)
    group_config = trioraft.GroupConfig(snapshot_entries=20, keep_entries=0)
    async with running_cluster(config=config, group_config=group_config) as cluster:
        leader = await cluster.leader()
        (other, *_) = set(cluster.node_ids) - {leader.node_id}
        await cluster.stop(other, crash=True)
        for number in range(60):
            await leader.group().propose(cluster.rng.randbytes(2000) + bytes([number]))
        await cluster.start(other)
        moves: list[Any] = []

        def is_moving() -> bool:
            moves[:] = report_of(leader)["snapshots"]
            return bool(moves)

        await eventually(is_moving)
        assert (moves[0]["group"], moves[0]["node"], moves[0]["is_sent"]) == (1, other, True)
        assert 0 <= moves[0]["done"] < moves[0]["size"]
        await eventually(lambda: report_of(cluster.nodes[other])["snapshots"] != [])
        assert not report_of(cluster.nodes[other])["snapshots"][0]["is_sent"]
        await cluster.settle()
        await eventually(lambda: not report_of(leader)["snapshots"])


async def test_the_health_monitor_sleeps_on_a_healthy_idle_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster() as cluster:
        await eventually(lambda: not cluster.nodes[1].up._parts.monitor._suspects)
        looks: list[object] = []
        look: Callable[..., None] = type(cluster.nodes[1].up._parts.monitor)._poll_batch

        def note(*arguments: object) -> None:
            looks.append(arguments)
            look(*arguments)

        monkeypatch.setattr(type(cluster.nodes[1].up._parts.monitor), "_poll_batch", note)
        await trio.sleep(10)
        assert len(looks) <= len(cluster.nodes)  # the last one before the monitor sleeps
