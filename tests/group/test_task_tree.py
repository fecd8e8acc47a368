"""A group's background tasks run in its own named nursery, which exists only while it has work."""

from __future__ import annotations

import trio
import trio.testing
from trio.lowlevel import Task

from tests.support.manager.cluster import Journal, SimNode, running_cluster
from trioraft import GroupConfig
from trioraft.group._driver import KEPT_SECONDS


class BlockingJournal(Journal):
    blocking = True


def groups_nursery(node: SimNode) -> trio.Nursery:
    """The innermost of the three nurseries that `open_manager` opens."""
    assert node.task is not None
    return node.task.child_nurseries[2]


def group_tasks(node: SimNode) -> list[str]:
    names = (task.name for task in groups_nursery(node).child_tasks)
    return sorted(name for name in names if name.startswith("trioraft group"))


class Spawns(trio.abc.Instrument):
    """Records the name of each new task, with the task that hosts its nursery."""

    def __init__(self) -> None:
        self._seen: list[tuple[str, str, trio.Nursery | None]] = []

    def task_spawned(self, task: Task) -> None:
        if task.parent_nursery is not None:
            host = task.parent_nursery.parent_task
            self._seen.append((task.name, host.name, host.parent_nursery))

    def of(self, node: SimNode, group_id: int) -> set[str]:
        """The tasks whose nursery belongs to the group's task, directly under the manager."""
        host = f"trioraft group {group_id}"
        return {
            name.removeprefix(f"{host}: ")
            for name, host_name, nursery in self._seen
            if host_name == host and nursery is groups_nursery(node)
        }


async def test_background_work_runs_in_the_nursery_of_its_group() -> None:
    spawns = Spawns()
    trio.lowlevel.add_instrument(spawns)
    config = GroupConfig(keep_entries=0)
    async with running_cluster(machine=BlockingJournal, groups=2, group_config=config) as cluster:
        with trio.fail_after(300):
            leader = await cluster.leader(1)
            lagging = next(node for node in cluster.running() if node is not leader)
            cluster.network.isolate(lagging.node_id)
            await trio.sleep(10)
            for number in range(5):
                await leader.group(1).propose(number)
            at = await leader.group(1).snapshot()
            assert "trioraft group 1" in group_tasks(leader)
            cluster.network.heal_all()
            await lagging.group(1).wait_applied(at.index)

            assert {"apply", "take view", "take snapshot", "send snapshot"} <= spawns.of(leader, 1)
            assert {"receive snapshot", "restore snapshot"} <= spawns.of(lagging, 1)
            assert "apply" in spawns.of(leader, 2)
            assert "take snapshot" not in spawns.of(leader, 2)


async def test_an_idle_group_has_no_task() -> None:
    async with running_cluster(nodes=1, groups=2) as cluster:
        with trio.fail_after(300):
            node = await cluster.leader(1)
            await node.group(1).propose("x")
            assert group_tasks(node) == []
            for _ in range(2):  # the nursery opens again when it is needed
                await node.group(1).propose("y")
                await node.group(1).snapshot()
                assert group_tasks(node) == ["trioraft group 1"]
                await trio.sleep(3 * KEPT_SECONDS)
                assert group_tasks(node) == []
