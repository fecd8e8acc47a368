"""Runs each recipe of docs/troubleshooting.md unchanged, in the situation that it is meant for."""

from __future__ import annotations

import re
import textwrap
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, Journal, eventually
from tests.support.manager.faults import damage
from trioraft import Replicated, command
from trioraft.storage import SimulatedDisk

PAGE = Path(__file__).parents[3] / "docs" / "troubleshooting.md"
RECIPES = dict(
    re.findall(r"<!-- name: ([\w-]+) -->\n```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
)


async def run(name: str, **names: Any) -> None:
    """Run a recipe with the names that the page introduces."""
    source = f"async def recipe():\n{textwrap.indent(RECIPES[name], '    ')}"
    exec(compile(source, str(PAGE), "exec", dont_inherit=True), names)
    await names["recipe"]()


def test_each_recipe_has_a_test() -> None:
    tests = {
        name.removeprefix("test_").replace("_", "-")
        for name in globals()
        if name.startswith("test_")
    }
    assert set(RECIPES) <= tests


class Counter(Replicated):
    def __init__(self) -> None:
        self.value = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value


@asynccontextmanager
async def cluster_of(
    machine: type[trioraft.StateMachine], **options: Any
) -> AsyncIterator[Cluster]:
    """Run three nodes with this state machine in group 7, for up to five virtual minutes."""
    with trio.fail_after(300):
        async with trio.open_nursery() as nursery:
            # The harness only instantiates the class, so it need not be a Journal.
            cluster = Cluster(nursery, machine=cast("Callable[[], Journal]", machine), **options)
            cluster.group_ids = range(7, 7 + len(cluster.group_ids))
            await cluster.start()
            yield cluster
            nursery.cancel_scope.cancel()


def machine_of(cluster: Cluster, node_id: int = 1) -> Any:
    return cluster.nodes[node_id].machines[7]


async def test_bound_the_wait() -> None:
    async with cluster_of(Counter) as cluster:
        counter, group = machine_of(cluster), cluster.nodes[1].group(7)
        assert await counter.add(1) == 1
        cluster.network.isolate(1)
        await trio.sleep(5)
        reasons = []

        async def look() -> None:
            await trio.sleep(4)
            reasons.append(group.status().calls_wait_for)

        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(look)
            with pytest.raises(trio.TooSlowError), trio.fail_after(5):
                await counter.add(1)
        assert trio.current_time() - began == pytest.approx(5, abs=0.1)
        assert "no leader of group 7 is reachable" in reasons[0]
        cluster.network.heal_all()
        assert await counter.add(1) in (2, 3)  # the cancelled call may have been applied, once


class Reports(Replicated, strict=True):
    def __init__(self) -> None:
        self.lines: list[str] = []

    @command
    def add(self, line: str) -> int:
        self.lines.append(line)
        return len(self.lines)


class BrokenReports(Replicated):
    def __init__(self) -> None:
        self.lines: list[str] = []

    @command
    def add(self, line: str) -> int:
        import fancy_reports  # type: ignore[import-not-found]  # deliberately missing

        self.lines.append(fancy_reports.adorn(line))
        return len(self.lines)


BrokenReports.__name__ = "Reports"


async def test_fix_a_method_body() -> None:
    async with cluster_of(BrokenReports) as cluster:
        with pytest.raises(trioraft.RaftError):
            await machine_of(cluster).add("first")
        await eventually(
            lambda: sum(node.group(7).failure is not None for node in cluster.nodes.values()) >= 2
        )
        for node_id in cluster.node_ids:
            await cluster.quit(node_id, crash=True)
        cluster.machine = cast("Callable[[], Journal]", Reports)
        await cluster.start()
        assert await machine_of(cluster).add("second") == 2
        await eventually(
            lambda: all(
                machine_of(cluster, node_id).lines == ["first", "second"]
                for node_id in cluster.nodes
            )
        )


async def test_replace_a_corrupt_replica() -> None:
    async with cluster_of(Counter, lazy=True) as cluster:
        for manager in (node.up for node in cluster.nodes.values()):
            await manager.add_group(7, members={1, 2, 3})
        for _ in range(3):
            await machine_of(cluster).add(0x5EED)
        await eventually(lambda: machine_of(cluster, 3).value == 3 * 0x5EED)
        await cluster.stop(3, crash=True)
        damage(cluster.nodes[3], b"amount")
        await cluster.start(3)
        with pytest.raises(trioraft.CorruptLogError):
            await cluster.nodes[3].up.add_group(7, members={1, 2, 3})
        await run(
            "replace-a-corrupt-replica",
            group=cluster.nodes[1].group(7),
            third=cluster.nodes[3].up,
            Counter=Counter,
        )
        replica = cluster.nodes[3].group(7)
        await eventually(
            lambda: (
                replica.status().applied_index == cluster.nodes[1].group(7).status().commit_index
            )
        )
        assert cast("Counter", replica.machine).value == 3 * 0x5EED


async def test_replace_a_corrupt_placed_replica() -> None:
    """Replace a corrupt replica of a named group, and then one of the group directory."""
    settings = trioraft.PlacementConfig(objects=[Counter], directory=[1, 2, 3], auto_repair=False)
    async with cluster_of(Counter, lazy=True, groups=0, placement=lambda _: settings) as cluster:
        manager = cluster.nodes[1].up
        placed = await manager.create_group("counter", Counter)
        counter = cast("Counter", manager.get_group(placed.id).machine)
        await counter.add(0x5EED)
        for group_id, text in ((placed.id, b"amount"), (10**12, b"newest_id")):
            await trio.sleep(5)
            await cluster.stop(3, crash=True)
            damage(cluster.nodes[3], text)
            await cluster.start(3)
            with pytest.raises(trioraft.CorruptLogError):
                cluster.nodes[3].group(group_id)
            await run(
                "replace-a-corrupt-placed-replica",
                group=manager.get_group(group_id),
                third=cluster.nodes[3].up,
            )
            await cluster.stop(3, crash=True)
            await cluster.start(3)
            await eventually(lambda: len(cluster.nodes[3].up.group_ids) == 2)
            replica, leader = cluster.nodes[3].group(group_id), manager.get_group(group_id)
            await eventually(
                lambda replica=replica, leader=leader: (  # type: ignore[misc]  # both are groups
                    replica.status().voters == {1, 2, 3}
                    and replica.status().applied_index == leader.status().commit_index
                )
            )
        again = cast("Counter", cluster.nodes[3].group(placed.id).machine)
        assert again.value == 0x5EED
        assert await again.add(1) == 0x5EED + 1


async def test_replace_a_disk() -> None:
    async with cluster_of(Counter, lazy=True) as cluster:
        for manager in (node.up for node in cluster.nodes.values()):
            await manager.add_group(7, members={1, 2, 3})
        await machine_of(cluster).add(5)
        await cluster.crash(3)
        cluster.nodes[3].disk = SimulatedDisk(cluster.rng)
        cluster.group_ids = range(0)  # bootstrap no group on the new disk
        await cluster.start(3)
        first, second, third = (cluster.nodes[node_id].up for node_id in (1, 2, 3))
        await run(
            "replace-a-disk",
            group=first.get_group(7),
            first=first,
            second=second,
            third=third,
            Counter=Counter,
        )
        replica = third.get_group(7)
        await eventually(lambda: cast("Counter", replica.machine).value == 5)
        assert replica.status().voters == {1, 2, 3}


async def test_keep_one_of_two_groups() -> None:
    async with cluster_of(Counter, lazy=True, groups=0) as cluster:
        first, second, third = (cluster.nodes[node_id].up for node_id in (1, 2, 3))
        group = await first.add_group(7, members={1})
        for manager in (second, third):
            await manager.add_group(7, members={1, 2, 3})
        await machine_of(cluster, 1).add(5)
        await machine_of(cluster, 2).add(7)
        await eventually(lambda: 2 in group.status().mismatches)
        await run(
            "keep-one-of-two-groups", group=group, second=second, third=third, Counter=Counter
        )
        joined = [manager.get_group(7) for manager in (second, third)]
        await eventually(
            lambda: all(cast("Counter", replica.machine).value == 5 for replica in joined)
        )
        assert all(replica.status().voters == {1, 2, 3} for replica in joined)
