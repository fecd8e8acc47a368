"""Acknowledged proposals survive when files vanish from one disk of three."""

from __future__ import annotations

import random

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import BASE, Cluster, slow
from trioraft import GroupConfig
from trioraft.storage import SimulatedDisk
from trioraft.testing.storage_suite._disk_tests import files_of


async def shown(cluster: Cluster) -> list[object]:
    """Start nodes 1 and 3 and return the group's commands, or [] if it is unavailable."""
    try:
        await cluster.start(1, 3)
        with trio.move_on_after(10):
            while True:
                for node in cluster.running():
                    try:
                        await node.group().read_barrier()
                    except (trioraft.NotLeaderError, trioraft.BusyError):
                        await trio.sleep(0.1)
                    else:
                        return node.machines[1].commands
    except trioraft.RaftError:
        pass
    return []


@pytest.mark.usefixtures("crashes")
@pytest.mark.parametrize(
    ("is_orderly", "snapshot_entries"), [(False, 10), *slow((True, 10), (False, 1000))]
)
async def test_what_vanishes_from_one_disk_of_three(
    is_orderly: bool, snapshot_entries: int
) -> None:
    commands = [f"{number} {'x' * 300}" for number in range(40)]
    config = GroupConfig(snapshot_entries=snapshot_entries, keep_entries=5)
    with trio.fail_after(1000):
        async with trio.open_nursery() as nursery:
            cluster = Cluster(nursery, group_config=config, max_log_file_size=4096)
            await cluster.start()
            await cluster.leader()
            await cluster.settle()
            await cluster.crash(3)
            for command in commands:
                await (await cluster.leader(among={1, 2})).group().propose(command)
            await cluster.settle()
            if is_orderly:
                await cluster.quit(2, crash=True)
                await cluster.quit(1, crash=True)
            else:
                await cluster.crash(1, 2)
        disks = {node_id: node.disk for node_id, node in cluster.nodes.items()}
        files = files_of(disks[1], BASE)
        parts = {path.rsplit("/", depth)[0] for path in files for depth in range(4)}
        outcomes = dict[str, bool]()
        for path in ("", *sorted(parts - {""})):
            async with trio.open_nursery() as nursery:
                cluster = Cluster(nursery, group_config=config, max_log_file_size=4096)
                for node_id, disk in disks.items():
                    cluster.nodes[node_id].disk = twin(disk)
                if path:
                    cluster.nodes[1].disk.delete(path)
                found = await shown(cluster)
                assert found in ([], commands), f"{len(found)} commands without {path}"
                outcomes[path] = bool(found)
                nursery.cancel_scope.cancel()
        assert outcomes[""], "nothing was taken away"
        assert not outcomes[f"{BASE}/wal"]


def twin(disk: SimulatedDisk) -> SimulatedDisk:
    made = disk.fork(random.Random(1))
    made.dead_calls = "raise"
    return made
