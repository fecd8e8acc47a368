"""A follower that was down is served from the leader's disk in large loads, with bounded memory."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

from tests.support.manager.cluster import Cluster, running_cluster
from trioraft import GroupConfig
from trioraft.core import Entry, LoadEntries
from trioraft.group import driver_of
from trioraft.group._scheduler import LARGE_LOADS_MAX
from trioraft.storage._group_log import GroupLog

APPEND_BYTES = 16 << 10
APPENDS = 32
CONFIG = GroupConfig(append_bytes_max=APPEND_BYTES, log_memory_bytes_max=1)
COMMAND = "x" * (APPEND_BYTES - 100)


async def miss_writes(cluster: Cluster) -> None:
    """Let node 1 lead all groups, and write to them while node 3 is down."""
    for group_id in cluster.group_ids:
        if (leader := await cluster.leader(group_id)).node_id != 1:
            await leader.group(group_id).transfer_leadership(1)
        await cluster.settle(group_id)
    await cluster.stop(3, crash=True)
    async with trio.open_nursery() as nursery:
        for group_id in [*cluster.group_ids] * APPENDS:
            nursery.start_soon(cluster.nodes[1].group(group_id).propose, COMMAND)


@pytest.mark.parametrize("groups", [1, 6])
async def test_few_loads_are_large_at_a_time_and_no_group_waits_for_another(
    monkeypatch: pytest.MonkeyPatch, groups: int
) -> None:
    read, loads, running, most = GroupLog.read, Counter[int](), Counter[bool](), Counter[bool]()

    async def slow_read(log: GroupLog, load: LoadEntries) -> tuple[Entry, ...]:
        if load.reader != 3:
            return await read(log, load)
        is_large = load.bytes_max > APPEND_BYTES
        loads[log.key.group_id] += 1
        running[is_large] += 1
        most[is_large] = max(most[is_large], running[is_large])
        await trio.sleep(0.05)
        running[is_large] -= 1
        return await read(log, load)

    with trio.fail_after(100):
        async with running_cluster(groups=groups, group_config=CONFIG) as cluster:
            await miss_writes(cluster)
            monkeypatch.setattr(GroupLog, "read", slow_read)
            await cluster.start(3)
            for group_id in cluster.group_ids:
                assert await cluster.settle(group_id) == [COMMAND] * APPENDS
    assert most[True] == min(groups, LARGE_LOADS_MAX)
    assert most[False] >= groups - LARGE_LOADS_MAX
    # One probe, and then eight appends per load.
    assert 0 < min(loads.values()) <= 1 + APPENDS // 8 + (groups > 1) * 4


async def test_a_follower_gains_on_writers_that_never_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without delays, the clock stands still and both rates are per pass of the event loop."""
    config = GroupConfig(append_bytes_max=4096, log_memory_bytes_max=1 << 16)
    command, missed, writers = "x" * 500, 1000, 64
    read, is_loading = GroupLog.read, trio.Event()

    async def noted_read(log: GroupLog, load: LoadEntries) -> tuple[Entry, ...]:
        if load.reader is not None:
            is_loading.set()
        return await read(log, load)

    with trio.fail_after(100):
        async with (
            running_cluster(group_config=config, sync_seconds=0) as cluster,
            trio.open_nursery() as nursery,
        ):
            leader = await cluster.leader()
            group, victim = leader.group(), leader.node_id % 3 + 1
            driver = driver_of(group)
            await cluster.settle()
            cluster.network.set_delay(0, 0)
            await cluster.stop(victim, crash=True)

            async def write(count: int) -> None:
                for _ in range(count):
                    await group.propose(command)

            async with trio.open_nursery() as missing:
                for _ in range(50):
                    missing.start_soon(write, missed // 50)

            monkeypatch.setattr(GroupLog, "read", noted_read)
            await cluster.start(victim)
            await is_loading.wait()
            for _ in range(writers):
                nursery.start_soon(write, missed)
            begun = group.status().commit_index
            while (lag := driver.lags()[victim]) > 2 * writers:
                # Twice the write rate closes the gap within as many writes as were missed.
                assert group.status().commit_index - begun < missed, lag
                await trio.lowlevel.checkpoint()
            assert group.status().commit_index - begun > writers, "the writers were not throttled"
            nursery.cancel_scope.cancel()
