"""Nodes with different settings, as during a rolling restart."""

from __future__ import annotations

import contextlib
import re
from typing import Any

import attrs
import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import (
    Cluster,
    eventually,
    propose_until_done,
    running_cluster,
    slow,
)
from tests.support.manager.groups import Shelf
from trioraft import GroupConfig, MultiRaftConfig, SettingDiffers, TcpTransportConfig

LEASES = GroupConfig(lease_reads=True)
MIB = 1 << 20


async def restart(cluster: Cluster, *node_ids: int, **changes: Any) -> None:
    """Restart nodes cleanly, one at a time, with changed settings."""
    for kind in ("config", "group_config", "transport_config"):
        old = getattr(cluster, kind) or TcpTransportConfig()
        names = changes.keys() & {field.name for field in attrs.fields(type(old))}
        setattr(cluster, kind, attrs.evolve(old, **{name: changes[name] for name in names}))
    for node_id in node_ids:
        await cluster.quit(node_id, crash=True)
        await cluster.start(node_id)


class Clients:
    """Writes and reads on some nodes. No call may fail, and no read may be stale."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.acknowledged = self.reads = 0

    async def run(self, node_id: int) -> None:
        group = self._cluster.nodes[node_id].group()
        while True:
            count = await group.propose("x")
            self.acknowledged = max(self.acknowledged, count)
            before = self.acknowledged
            level: trioraft.ReadLevel = "lease" if group.config.lease_reads else "linearizable"
            assert await group.read("count", level=level) >= before
            self.reads += 1
            await trio.sleep(0.05)


@pytest.mark.parametrize(
    ("low", "high"),
    [
        ({"election_timeout": 0.5}, {"election_timeout": 4}),
        *slow(
            ({"heartbeat_interval": 0.02}, {"heartbeat_interval": 0.2}),
            ({"lease_reads": False}, {"lease_reads": True}),
            ({"lease_drift_percent": 5}, {"lease_drift_percent": 50}),
            ({"entry_bytes_max": 1000}, {"entry_bytes_max": MIB}),
            ({"append_bytes_max": 10}, {"append_bytes_max": MIB}),
            ({"frame_bytes_max": 9 * MIB}, {"frame_bytes_max": 32 * MIB}),
        ),
    ],
    ids=lambda change: next(iter(change)),
)
async def test_a_rolling_restart_changes_a_setting_up_and_down_under_load(
    low: dict[str, Any], high: dict[str, Any]
) -> None:
    async with running_cluster(machine=Shelf, group_config=LEASES) as cluster:
        with trio.fail_after(300):
            clients = Clients(cluster)
            for changes in (low, high, low):
                for node_id in cluster.node_ids:
                    await cluster.leader()
                    async with trio.open_nursery() as nursery:
                        for other in set(cluster.node_ids) - {node_id}:
                            nursery.start_soon(clients.run, other)
                        await trio.sleep(0.5)
                        await restart(cluster, node_id, **changes)
                        await cluster.nodes[node_id].group().wait_leader()
                        await trio.sleep(0.5)
                        nursery.cancel_scope.cancel()
            assert clients.acknowledged > 100
            assert clients.reads > 100
            await cluster.settle()
            assert [node.up.status().failed for node in cluster.running()] == [()] * 3
            assert [node.up.status().differences for node in cluster.running()] == [()] * 3


async def test_a_differing_setting_is_logged_once_and_in_the_status_until_resolved(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(60):
            await restart(cluster, 1, election_timeout=5.0)
            one, two = cluster.nodes[1], cluster.nodes[2]
            await eventually(lambda: len(one.up.status().differences) == 2)
            await trio.sleep(10)
            differs = SettingDiffers("election_timeout", 2, 1.0, 1, 5.0)
            assert two.events.of(SettingDiffers) == [differs]
            assert two.up.status().differences == (differs,)
            text = "election_timeout is 1.0 on node 2 and 5.0 on node 1"
            assert len(re.findall(text, caplog.text)) == 1
            await restart(cluster, 1, election_timeout=1.0)
            await eventually(lambda: two.up.status().differences == ())


async def stale_reads(cluster: Cluster, leader: int) -> int:
    """Isolate the leader, and keep doing lease reads on it while another node writes. Return the
    number of stale reads.
    """
    old = cluster.nodes[leader].group()
    await propose_until_done(lambda: old.propose("x"))
    assert await old.read("count", level="lease") == 1
    cluster.network.isolate(leader)
    written, stale = False, 0

    async def read() -> None:
        nonlocal stale
        while True:
            was_written = written
            with contextlib.suppress(trioraft.RaftError), trio.move_on_after(0.05):
                stale += await old.read("count", level="lease") == 1 and was_written
            await trio.sleep(0.02)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        while not written:
            with contextlib.suppress(trioraft.RaftError), trio.move_on_after(0.5):
                written = await cluster.nodes[leader % 3 + 1].group().propose("y") > 0
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    return stale


async def lead(cluster: Cluster, node_id: int) -> None:
    leader = await cluster.leader()
    if leader.node_id != node_id:
        await leader.group().transfer_leadership(node_id)


@pytest.mark.parametrize("timeouts", [(5, 1, 1), (1, 5, 5), (5, 1, 5)])
async def test_a_lease_is_as_long_as_a_majority_has_promised(timeouts: tuple[float, ...]) -> None:
    async with running_cluster(machine=Shelf, group_config=LEASES) as cluster:
        with trio.fail_after(120):
            for node_id, timeout in enumerate(timeouts, 1):
                await restart(cluster, node_id, election_timeout=timeout)
            await trio.sleep(10)
            await lead(cluster, 1)
            assert await stale_reads(cluster, 1) == 0


@pytest.mark.parametrize("changes", [{"election_timeout": 0.5}, {"lease_reads": False}], ids=str)
async def test_a_restarted_node_honors_leases_granted_under_its_old_settings(
    changes: dict[str, Any],
) -> None:
    config = MultiRaftConfig(election_timeout=5, heartbeat_interval=0.1)
    async with running_cluster(machine=Shelf, group_config=LEASES, config=config) as cluster:
        with trio.fail_after(120):
            await lead(cluster, 1)
            old = cluster.nodes[1].group()
            await old.propose("x")
            assert await old.read("count", level="lease") == 1
            lease = old._core.lease_until - old._host.now()
            assert lease > 4000
            start = trio.current_time()
            cluster.network.isolate(1)
            await cluster.crash(2, 3)
            changed = {**changes}
            cluster.config = MultiRaftConfig(election_timeout=changed.pop("election_timeout", 1))
            cluster.group_config = attrs.evolve(cluster.group_config, **changed)
            await cluster.start(2, 3)
            await propose_until_done(lambda: cluster.nodes[2].group().propose("y"))
            assert trio.current_time() - start > lease / 1000
            # The next start waits only as long as the new settings require.
            await trio.sleep(5)
            await cluster.crash(2, 3)
            start = trio.current_time()
            await cluster.start(2, 3)
            await propose_until_done(lambda: cluster.nodes[2].group().propose("z"))
            assert trio.current_time() - start < 4


async def test_a_command_above_the_limit_of_a_member_is_rejected_naming_that_member() -> None:
    async with running_cluster(group_config=GroupConfig(entry_bytes_max=MIB)) as cluster:
        with trio.fail_after(60):
            await restart(cluster, 1, 3, entry_bytes_max=4 * MIB)
            await trio.sleep(3)
            text = rf"node 2 \({MIB}\); the leader, node 1, allows {4 * MIB}"
            await lead(cluster, 1)
            await trio.sleep(0.5)  # node 2 reports its limit to the new leader
            for node_id in (1, 3):
                with pytest.raises(trioraft.EntryTooLargeError, match=text):
                    await cluster.nodes[node_id].group().propose(b"x" * (2 * MIB))
            with pytest.raises(trioraft.EntryTooLargeError, match=f"on node 2 is {MIB}"):
                await cluster.nodes[2].group().propose(b"x" * (2 * MIB))
            await cluster.nodes[1].group().propose("small")
            await restart(cluster, 2)
            await lead(cluster, 1)
            await trio.sleep(1)
            await cluster.nodes[2].group().propose(b"x" * (2 * MIB))
            assert len(await cluster.settle()) == 2


async def test_members_with_lower_limits_still_replicate_existing_entries() -> None:
    """A large entry is in the log before node 4 joins with lower limits. Node 4 then replicates it
    to node 5, whose limits are also lower.
    """
    high = GroupConfig(entry_bytes_max=4 * MIB)
    async with running_cluster(nodes=5, members={1, 2, 3}, group_config=high) as cluster:
        with trio.fail_after(120):
            await cluster.leader()
            large = b"x" * (3 * MIB)
            await cluster.nodes[1].group().propose(large)
            await restart(cluster, 4, 5, entry_bytes_max=MIB // 2, frame_bytes_max=MIB)
            await cluster.join(4)
            group = cluster.nodes[1].group()
            await group.change_membership(voters={1, 2, 3, 4})
            await lead(cluster, 4)
            await group.propose("small")
            await cluster.join(5)
            await group.change_membership(voters={1, 2, 3, 4, 5})
            assert cluster.nodes[4].group().is_leader
            assert await cluster.settle() == [large, "small"]
            # This node's limit was never lowered below its log, so it can restart.
            await restart(cluster, 4)
            assert await cluster.settle() == [large, "small"]


@pytest.mark.parametrize("lazy", [False, True])
async def test_a_limit_below_an_existing_entry_is_rejected_at_startup(lazy: bool) -> None:
    async with running_cluster(nodes=1, lazy=lazy) as cluster:
        with trio.fail_after(60):
            await cluster.leader()
            await cluster.nodes[1].group().propose(b"x" * (2 * MIB))
            text = rf"entry_bytes_max of group 1 is {MIB}, but entry .* of its log has"
            if lazy:
                await restart(cluster, 1, entry_bytes_max=MIB)
                group = cluster.nodes[1].group()
                await eventually(lambda: group.failure is not None)
                assert re.search(text, str(group.failure))
                assert isinstance(group.failure, trioraft.ConfigError)
            else:
                await cluster.quit(1, crash=True)
                cluster.group_config = GroupConfig(entry_bytes_max=MIB)
                with pytest.raises(trioraft.ConfigError, match=text):
                    await cluster.start(1)
