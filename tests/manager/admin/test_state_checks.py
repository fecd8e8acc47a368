"""Status reports a state that cannot be serialized, a query that changes the state, a quota that is
nearly used up and the warnings of an object. Idle groups cost nothing for that.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, SimNode, eventually, running_cluster
from tests.support.plugins.clocks import Gate
from trioraft.group import StateCheck, driver_of
from trioraft.manager import node_report
from trioraft.manager.admin._checker import StateChecker
from trioraft.manager.admin._monitor import HealthMonitor
from trioraft.objects import Map

SECONDS = 3
"""The time within which a problem in a small state is reported."""


class Box(trioraft.Replicated):
    def __init__(self) -> None:
        self.items: dict[Any, Any] = {}
        self.reads = 0

    @trioraft.command
    def put(self, kind: str) -> None:
        deep: list[Any] = []
        for _ in range(100):
            deep = [deep]
        values = {"set": {1}, "big": 1 << 70, "deep": deep, "text": "\ud800", "good": 1}
        self.items["value"] = [[]] * 2 if kind == "shared" else values[kind]

    @trioraft.command
    def fill(self, count: int) -> None:
        self.items |= dict.fromkeys(range(count), "x" * 100)

    @trioraft.query
    def size(self) -> int:
        return len(self.items)

    @trioraft.query
    def count(self) -> int:
        self.reads += 1
        return self.reads

    @trioraft.query
    def get(self, key: str) -> Any:
        return self.items.setdefault(key, None)


class BlockingBox(Box):
    blocking = True


class SavedBox(Box):
    def save(self) -> Iterable[Any]:
        return [self.reads, *map(list, self.items.items())]

    def load(self, records: Iterator[Any]) -> None:
        self.reads, self.items = next(records), dict(records)


def problems_of(node: SimNode) -> str:
    return " ".join(f"{each['title']}. {each['text']}" for each in node_report(node.up)["problems"])


async def started(cluster: Cluster, group_id: int = 1) -> tuple[SimNode, Any]:
    leader = await cluster.leader(group_id)
    return leader, leader.machines[group_id]


@pytest.mark.parametrize(
    ("kind", "value", "nodes"),
    [
        *((Box, value, 1) for value in ("set", "big", "deep", "text", "shared")),
        (Box, "set", 3),
        (BlockingBox, "set", 1),
        (SavedBox, "text", 1),
    ],
)
async def test_a_state_that_cannot_be_serialized_is_reported_until_it_is_repaired(
    kind: Any, value: str, nodes: int
) -> None:
    async with running_cluster(nodes=nodes, machine=kind) as cluster:
        leader, box = await started(cluster)
        await box.put("good")
        await trio.sleep(SECONDS)
        assert problems_of(leader) == ""
        await box.put(value)
        await trio.sleep(SECONDS)
        for node in cluster.running():
            assert "cannot be serialized" in node.group().status().warnings[0]
            assert problems_of(node).startswith("Group 1 has a problem with its state")
            assert node.group().explain() is None  # it still commits
        with pytest.raises(trioraft.SnapshotError):  # the check agrees with a real snapshot
            await leader.group().snapshot()
        await box.put("good")
        await eventually(lambda: not any(map(problems_of, cluster.running())), 10)


async def test_a_large_state_is_checked_without_delaying_small_ones() -> None:
    async with running_cluster(nodes=1, groups=2, machine=Box) as cluster:
        (node, large), (_, small) = await started(cluster), await started(cluster, 2)
        await large.fill(20_000)
        await large.put("set")
        await eventually(lambda: bool(node.group().status().warnings))
        assert driver_of(node.group()).state_check.size_class == 2
        node.up._parts.hosting.checker._queues[2].charge(10)  # as a state of some hundred MB would
        await large.put("good")
        await small.put("set")
        await trio.sleep(SECONDS)
        assert node.group(2).status().warnings
        assert node.group().status().warnings  # not checked again yet


@pytest.mark.parametrize(("kind", "nodes"), [(Box, 1), (BlockingBox, 1), (SavedBox, 1), (Box, 3)])
async def test_a_single_mutating_query_is_reported_by_name(kind: Any, nodes: int) -> None:
    async with running_cluster(nodes=nodes, machine=kind) as cluster:
        leader, box = await started(cluster)
        for _ in range(20):
            await box.put("good")
            await box.size()
            await box.get("value")
        await trio.sleep(SECONDS)
        assert problems_of(leader) == ""
        await box.size()
        await box.count()
        await box.put("good")
        await trio.sleep(10)  # long enough for three replicas to repair the divergence
        assert f"{kind.__name__}.count() changed the state" in problems_of(leader)
        await cluster.quit(leader.node_id, crash=True)
        await cluster.start(leader.node_id)
        await eventually(lambda: not problems_of(leader))


async def test_a_rare_change_among_many_queries_is_found() -> None:
    async with running_cluster(nodes=1, machine=Box) as cluster:
        node, box = await started(cluster)
        await box.put("good")
        for key in ["value"] * 50 + ["missing"]:
            await box.get(key)
        await trio.sleep(SECONDS)
        assert "Box.get(), or other code outside of a command, changed" in problems_of(node)


async def test_a_nondeterministic_save_is_not_blamed_on_a_query() -> None:
    numbers = itertools.count()

    class Stamped(SavedBox):
        def save(self) -> Iterable[Any]:
            return [next(numbers)]

    async with running_cluster(nodes=1, machine=Stamped) as cluster:
        node, box = await started(cluster)
        await box.size()
        await trio.sleep(SECONDS)
        assert next(numbers) >= 3  # the query was sampled
        assert problems_of(node) == ""


async def test_a_hung_save_does_not_delay_other_groups() -> None:
    released = Gate()

    class Hanging(SavedBox):
        def save(self) -> Iterable[Any]:
            return iter(released.wait, True) if self.items["value"] == 1 else super().save()

    async with running_cluster(nodes=1, groups=2, machine=Hanging) as cluster:
        try:
            (node, hanging), (_, other) = await started(cluster), await started(cluster, 2)
            await hanging.put("good")
            await eventually(lambda: driver_of(node.group()).state_check.is_running)
            await other.put("text")
            await eventually(lambda: bool(node.group(2).status().warnings), 10_000)
        finally:
            released.set()


async def test_a_quota_is_reported_from_80_percent() -> None:
    async with running_cluster(machine=Map) as cluster:
        _, values = await started(cluster)
        await values.put("a", bytes(7_900))
        used = (await values.quota())["used"]
        await values.set_quota(used * 100 // 80 + 1)
        await trio.sleep(SECONDS)
        assert not any(map(problems_of, cluster.running()))
        await values.put("b", 1)
        await trio.sleep(SECONDS)
        for node in cluster.running():
            assert "Group 1 is running out of quota" in problems_of(node)
            assert "(80 %)" in node.group().status().warnings[0]
        await values.delete("a")
        await trio.sleep(SECONDS)
        assert not any(map(problems_of, cluster.running()))


class Warned(Box, is_base=True):
    def _trioraft_warnings(self) -> list[str]:
        return ["one thing", "another thing"] if self.items else []


async def test_idle_groups_are_not_checked_even_with_a_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster(nodes=1, machine=Warned) as cluster:
        node, box = await started(cluster)
        await box.put("good")
        await box.size()
        await trio.sleep(SECONDS)
        calls = list[str]()
        with monkeypatch.context() as patch:
            for owner, name in (
                (StateChecker, "poll"),
                (StateCheck, "run"),
                (HealthMonitor, "_poll_batch"),
            ):
                patch.setattr(owner, name, lambda _, name=name: calls.append(name))
            await trio.sleep(30)
        assert calls == []
        assert driver_of(node.group())._nursery is None
        assert problems_of(node) == "Group 1 needs attention. One thing."
        assert node_report(node.up)["troubled"][0]["warnings"] == ["one thing", "another thing"]
