"""A follower that was down is served from the leader's disk in large loads, with bounded memory."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

from trioraft import GroupConfig
from trioraft.core import Entry, LoadEntries
from trioraft.group._scheduler import LARGE_LOADS_MAX
from trioraft.storage._group_log import GroupLog

from .cluster import Cluster, running_cluster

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
    await cluster.stop(3)
    async with trio.open_nursery() as nursery:
        for group_id in [*cluster.group_ids] * APPENDS:
            nursery.start_soon(cluster.nodes[1].group(group_id).propose, COMMAND)


@pytest.mark.parametrize("groups", [1, 6])
async def test_few_loads_are_large_at_a_time_and_no_group_waits_for_another(
    virtual_time: None, monkeypatch: pytest.MonkeyPatch, groups: int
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
