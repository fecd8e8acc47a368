"""Any node's status shows the problems of the whole cluster, and none during normal operation."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio

import trioraft
from tests.support.manager.census import all_well, create, problems, restart
from tests.support.manager.cluster import Cluster, Journal, SimNode, eventually, running_cluster
from tests.support.manager.faults import damage
from tests.support.manager.placement import Jobs, placing, settings, settle
from tests.support.plugins.clocks import Gate
from trioraft.cli._status import status_lines
from trioraft.manager import node_report
from trioraft.manager.admin import _peer_problems, _resources
from trioraft.manager.admin._resources import Space
from trioraft.web._site import _Metrics
from trioraft.wire import (
    MESSAGES_START,
    NO_GROUP,
    Envelope,
    NodeProblems,
    decode_messages,
    encode_message,
)

GIB = 1 << 30


async def shown(node: SimNode, kind: str, seconds: float = 2) -> dict[str, Any]:
    await eventually(lambda: bool(problems(node, kind)), seconds)
    [problem] = problems(node, kind)
    assert not node_report(node.up)["is_well"]
    return problem


def run_low(node: SimNode, *, is_low: bool = True) -> None:
    node.up._parts.monitor.resources.space = Space(GIB, 100 * GIB, is_low)


def metrics_of(manager: trioraft.MultiRaftManager) -> dict[tuple[str, ...], float]:
    families = _Metrics(node_report(manager)).collect()
    return {(s.name, *s.labels.values()): s.value for each in families for s in each.samples}


async def test_a_corrupt_replica_is_shown_on_a_node_without_the_group() -> None:
    async with running_cluster(nodes=4, members=[1, 2, 3], lazy=True) as cluster:
        for command in ("the first", "the last"):
            await (await cluster.leader(among={1, 2, 3})).group().propose(command)
        await trio.sleep(2)
        await cluster.stop(3, crash=True)
        damage(cluster.nodes[3], b"the last")
        await cluster.start(3)
        await eventually(lambda: not problems(cluster.nodes[4], "node"))
        problem = await shown(cluster.nodes[4], "peer-groups-stuck", 1.5)
        assert problem["title"] == "Group 1 is unavailable on node 3"
        assert (problem["severity"], problem["reported_by"]) == ("warning", [3])
        assert "`trioraft status --node 127.0.0.1:5003`" in problem["text"]


@pytest.mark.parametrize("is_announced", [True, False], ids=["new nodes", "older nodes"])
async def test_a_failed_replica_of_a_named_group(
    monkeypatch: pytest.MonkeyPatch, is_announced: bool
) -> None:
    monkeypatch.setattr(_peer_problems, "PEER_PROBLEMS_LEVEL", 5 if is_announced else 99)
    without = set[int]()
    async with placing(4, without_jobs=without) as cluster:
        assert (await create(cluster)).nodes == (1, 2, 3)
        without.add(3)
        await restart(cluster, [3])
        await trio.sleep(10)
        problem = await shown(cluster.nodes[4], "too-few-replicas")
        assert problem["title"] == "Group 'jobs' has too few replicas"
        assert "2 of 3, because the replica has failed on node 3" in problem["text"]
        titles = [each["title"] for each in problems(cluster.nodes[4], "peer-groups-stuck")]
        assert titles == ["Group 'jobs' is unavailable on node 3"] * is_announced
        without.clear()
        await restart(cluster, [3])
        await all_well(cluster)


async def test_a_group_that_is_smaller_than_requested() -> None:
    def placement(node_id: int) -> trioraft.PlacementConfig | None:
        return None if node_id == 4 else settings()(node_id)

    async with placing(4, placement=placement) as cluster:
        manager = cluster.nodes[1].up
        await manager.create_group("jobs", Jobs, replicas=1)
        await all_well(cluster)
        await manager.resize_group("jobs", replicas=3)
        for node in cluster.running():
            kind = "peer-" * (node.node_id == 4) + "too-few-replicas"
            text = (await shown(node, kind, 5))["text"]
            assert "1 of 3: run `trioraft rebalance`" in text
            assert "`trioraft resize-group jobs --replicas 1`" in text
        assert len(problems(cluster.nodes[1])) == 1
        assert metrics_of(manager)["trioraft_groups_too_few_replicas",] == 1
        await manager.rebalance()
        await all_well(cluster)


async def test_a_lagging_replica_is_found_although_nobody_polls_its_leader() -> None:
    async with running_cluster(nodes=4, members=[1, 2, 3]) as cluster:
        leader = await cluster.leader(among={1, 2, 3})
        await trio.sleep(2)
        other = cluster.nodes[leader.node_id % 3 + 1]
        other.disk.capacity = 0
        await leader.group().propose("x")
        problem = await shown(cluster.nodes[4], "peer-groups-impaired", 12)
        assert problem["title"] == f"Group 1 is degraded on node {leader.node_id}"
        assert f"Node {other.node_id} is up but 1 entries behind" in problem["text"]
        other.disk.capacity = None
        await all_well(cluster)


async def test_a_follower_whose_state_machine_hangs() -> None:
    gate = Gate()

    class Hanging(Journal):
        blocking, hangs = True, False

        def apply(self, command: Any, context: trioraft.ApplyContext) -> Any:
            return gate.wait() if self.hangs else super().apply(command, context)

    async with running_cluster(machine=Hanging) as cluster:
        leader = await cluster.leader()
        await trio.sleep(2)
        other = cluster.nodes[leader.node_id % 3 + 1]
        other.machines[1].hangs = True  # type: ignore[attr-defined]  # a `Hanging`
        try:
            await leader.group().propose("x")
            assert (await shown(leader, "peer-groups-stuck", 12))["reported_by"] == [other.node_id]
        finally:
            gate.set()
        await all_well(cluster)


async def test_a_clean_restart_under_load_raises_nothing_but_its_absence() -> None:
    async def watch() -> None:
        while True:
            for node in cluster.running():
                for problem in problems(node):
                    assert "reported_by" not in problem
                    assert problem["kind"] != "too-few-replicas"
            await trio.sleep(0.2)

    async with placing(4) as cluster, trio.open_nursery() as nursery:
        group = await create(cluster)
        nursery.start_soon(watch)
        for node_id in group.nodes:
            await cluster.stop(node_id, crash=True)
            jobs = cluster.nodes[node_id % 3 + 1].group(group.id).machine
            assert isinstance(jobs, Jobs)
            for _ in range(5):
                await jobs.finish()
                await trio.sleep(1.5)
            await cluster.start(node_id)
            await all_well(cluster)
        nursery.cancel_scope.cancel()


async def test_a_short_election_is_not_shared_but_a_long_one_is() -> None:
    async with running_cluster(nodes=4, members=[1, 2, 3]) as cluster:
        await all_well(cluster)
        await cluster.crash(2, 3)
        await shown(cluster.nodes[1], "groups-stuck", 5)
        await trio.sleep(3)
        assert not problems(cluster.nodes[4], "peer-groups-stuck")
        await shown(cluster.nodes[4], "peer-groups-stuck", 4)


async def test_peers_with_one_kind_of_problem_are_merged_and_alert_once() -> None:
    async with running_cluster() as cluster:
        first = cluster.nodes[1]
        await all_well(cluster)
        for node_id in (2, 3):
            run_low(cluster.nodes[node_id])
        await trio.sleep(1.5)
        problem = await shown(first, "peer-disk-space")
        assert problem["title"] == "Node 2 is running out of disk space"
        assert problem["reported_by"] == [2, 3]
        assert "1,024 of 102,400 MiB" in problem["text"]
        here, there = metrics_of(first.up), metrics_of(cluster.nodes[2].up)
        assert (here["trioraft_problems", "warning"], here["trioraft_peer_problems", "2"]) == (0, 1)
        assert (there["trioraft_problems", "warning"], there["trioraft_disk_space_low",]) == (1, 1)
        for node_id in (2, 3):
            run_low(cluster.nodes[node_id], is_low=False)
        await eventually(lambda: not problems(first), 1.5)


async def test_a_problem_ends_with_its_process_or_expires() -> None:
    async with running_cluster() as cluster:
        first = cluster.nodes[1]
        await all_well(cluster)
        run_low(cluster.nodes[2])
        await shown(first, "peer-disk-space")
        await restart(cluster, [2])
        await trio.sleep(1)
        assert not problems(first, "peer-disk-space")
        incarnation = cluster.nodes[2].up.identity.incarnation
        first.up._parts.census.hear(2, NodeProblems(incarnation, (("new", "A\x1b[2J", "b\nc"),)))
        await trio.sleep(3)
        [problem] = problems(first)
        assert problem["title"] == r"A\x1b[2J on node 2"
        assert r"b\nc" in problem["text"]
        await eventually(lambda: not problems(first), 1.5)


async def test_warnings_are_counted_although_nobody_polls_their_node() -> None:
    class Odd(Journal):
        def _trioraft_warnings(self) -> list[str]:
            return ["odd"] * (len(self.commands) % 2)

    def titles() -> list[str]:
        return [each["title"] for each in problems(cluster.nodes[2])]

    async with running_cluster(nodes=2, members=[1], groups=2, machine=Odd) as cluster:
        await all_well(cluster)
        for group_id in (1, 2):
            await cluster.nodes[1].group(group_id).propose("x")
        await eventually(lambda: titles() == ["2 groups need attention on node 1"], 10)
        await cluster.nodes[1].group(2).propose("x")
        await eventually(lambda: titles() == ["Group 1 needs attention on node 1"], 5)


async def test_a_healthy_cluster_sends_nothing() -> None:
    async with running_cluster() as cluster:
        await all_well(cluster)
        await trio.sleep(10)
        assert not any(node.up._parts.census.peer_problems._heard for node in cluster.running())


def delivered(message: NodeProblems) -> list[Envelope]:
    body = MESSAGES_START + b"".join(encode_message(Envelope(NO_GROUP, message), 1, 2))
    return decode_messages(body, 1, 2, payload_bytes_max=0).envelopes


def test_the_sender_fits_any_problems_into_a_message() -> None:
    for problem in (("k" * 99, "é\0" * 999, "\ud800€" * 999), ("k", "", "")):
        message = NodeProblems.fitted(1, [problem] * 1000)
        assert 3 <= len(message.problems) <= 16
        assert delivered(message) == [Envelope(NO_GROUP, message)]


@pytest.mark.parametrize(
    "found", [[("k", "t", "x" * 3600)], [("k", "t", "x")] * 17, [("k", "t\0", "x")]]
)
def test_the_receiver_skips_an_invalid_message(found: list[tuple[str, str, str]]) -> None:
    assert delivered(NodeProblems(1, tuple(found))) == []


# --- counts ---------------------------------------------------------------------------------------


async def test_counts_include_closed_groups_and_those_elsewhere() -> None:
    def counts(cluster: Cluster, node_id: int) -> list[int]:
        groups = node_report(cluster.nodes[node_id].up)["groups"]
        return [groups[key] for key in ("known", "stored", "open")]

    async with placing(3, without_jobs=[2, 3]) as cluster:
        for name in "ab":
            await create(cluster, name, 1)
        cluster.config = attrs.evolve(cluster.config, ready_after_replay=False)  # opens no sample
        await restart(cluster, [1])
        await all_well(cluster)
        assert (counts(cluster, 1), counts(cluster, 2)) == ([3, 3, 1], [3, 1, 1])
        report = node_report(cluster.nodes[1].up)
        assert report["headline"]["text"].startswith("3 groups are available")
        assert "3 in all, 3 on this node, 1 open" in "".join(status_lines(report))
        await cluster.nodes[2].up.delete_group("a")
        await settle(cluster)
        assert (counts(cluster, 1), counts(cluster, 2)) == ([2, 2, 1], [2, 1, 1])


# --- disk space -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "free", "was_low", "is_low"),
    [
        (10, 0.9, False, True),
        (10, 1.1, False, False),
        (10, 1.1, True, True),
        (10, 1.3, True, False),
        (1000, 11, False, False),
        (1000, 9, False, True),
    ],
)
def test_the_threshold_of_low_space(
    monkeypatch: pytest.MonkeyPatch, size: int, free: float, was_low: bool, is_low: bool
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (size * GIB, 0, int(free * GIB)))
    assert _resources._measure(Path("a/b"), was_low) == (int(free * GIB), size * GIB, is_low)


async def test_the_data_directory_is_measured_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = list[tuple[Path, threading.Thread]]()

    def disk_usage(path: Path) -> tuple[int, int, int]:
        calls.append((path, threading.current_thread()))
        if len(calls) == 1:
            raise PermissionError
        return 100 * GIB, 0, GIB

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(_resources, "INTERVAL", 0.01)
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="demo",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=tmp_path)),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
    ) as manager:
        await eventually(lambda: node_report(manager)["disk"]["is_low"])
        assert metrics_of(manager)["trioraft_disk_free_bytes",] == GIB
        lines = "".join(status_lines(node_report(manager)))
        assert "running out of disk space" in lines
        assert "1.0 GiB of 100.0 GiB free" in lines
    for path, thread in calls:
        assert path.is_relative_to(tmp_path)
        assert thread is not threading.current_thread()
