"""Each node setting has an observable effect and an enforced range."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Journal, running_cluster
from trioraft import MultiRaftConfig


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"heartbeat_interval": 0}, "heartbeat_interval"),
        ({"heartbeat_interval": float("nan")}, "heartbeat_interval"),
        ({"heartbeat_interval": "0.1"}, "heartbeat_interval"),
        ({"election_timeout": -1}, "election_timeout"),
        ({"forward_timeout": 0}, "forward_timeout"),
        ({"forwards_max": 0}, "forwards_max"),
        ({"forwards_max": True}, "forwards_max"),
        ({"apply_threads": 0}, "apply_threads"),
        ({"shutdown_timeout": -1}, "shutdown_timeout"),
    ],
)
def test_a_value_out_of_range_is_named_with_its_range(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(trioraft.ConfigError, match=text):
        MultiRaftConfig(**settings)


@pytest.mark.parametrize(
    ("argument", "text"),
    [
        ({"storage": trioraft.WalStorage}, r"`storage` must be an object such as WalStorage\(\)"),
        ({"storage": "raft-data"}, "`storage` must be an object"),
        ({"transport": trioraft.TcpTransport}, "`transport` must be an object"),
        ({"server": "127.0.0.1:5001"}, "`server` must be a RpcServerConfig, not '127.0.0.1:5001'"),
        ({"config": {"election_timeout": 1}}, "`config` must be a MultiRaftConfig"),
        ({"addresses": ["127.0.0.1:5001"]}, "`addresses` must be a Mapping"),
    ],
)
async def test_an_argument_of_the_wrong_type_is_named(argument: dict[str, Any], text: str) -> None:
    right: dict[str, Any] = {
        "node_id": 1,
        "cluster_id": "demo",
        "storage": trioraft.MemoryStorage(),
        "transport": trioraft.MemoryTransport(trioraft.MemoryNetwork()),
    }
    with pytest.raises(trioraft.ConfigError, match=text):
        async with trioraft.open_manager(**right | argument):
            pass


@pytest.mark.parametrize(
    ("part", "kind"),
    [
        (trioraft.WalStorage, "StorageConfig"),
        (trioraft.TcpTransport, "TcpTransportConfig"),
        (partial(trioraft.MemoryTransport, trioraft.MemoryNetwork()), "TcpTransportConfig"),
    ],
)
def test_a_config_of_the_wrong_type_names_the_expected_class(
    part: Callable[[Any], object], kind: str
) -> None:
    with pytest.raises(trioraft.ConfigError, match=f"`config` must be a {kind}, not 'data'"):
        part("data")


@pytest.mark.parametrize("interval", [0.05, 0.2])
async def test_heartbeat_interval_sets_the_node_heartbeat_rate(interval: float) -> None:
    async with running_cluster(config=MultiRaftConfig(heartbeat_interval=interval)) as cluster:
        with trio.fail_after(60):
            counters = (await cluster.leader()).up.counters
            before = counters.pulses_out
            await trio.sleep(10)
            assert abs(counters.pulses_out - before - 2 * 10 / interval) <= 4


@pytest.mark.parametrize("timeout", [1.0, 5.0])
async def test_election_timeout_sets_the_failover_time(timeout: float) -> None:
    async with running_cluster(config=MultiRaftConfig(election_timeout=timeout)) as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            await trio.sleep(2 * timeout)
            await cluster.crash(leader.node_id)
            start = trio.current_time()
            await cluster.leader()
            assert 0.8 * timeout <= trio.current_time() - start <= 3 * timeout


async def test_forward_timeout_bounds_the_wait_for_an_unresponsive_leader() -> None:
    """The disks stall for less than an election timeout, so the leader stays live."""
    config = MultiRaftConfig(election_timeout=20.0, forward_timeout=0.5)
    async with running_cluster(config=config) as cluster:
        with trio.fail_after(300):
            leader = await cluster.leader()
            other = next(node for node in cluster.nodes.values() if node is not leader)
            await other.group().wait_leader()
            for node in cluster.nodes.values():
                node.disk.sync_seconds = 5.0
            start = trio.current_time()
            with pytest.raises(trioraft.OutcomeUnknownError, match="have not stored it"):
                await other.group().propose("x")
            assert 0.45 <= trio.current_time() - start <= 0.5


async def test_forwards_max_bounds_the_proposals_that_wait_for_another_node() -> None:
    async with running_cluster(config=MultiRaftConfig(forwards_max=1)) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            other = next(node for node in cluster.nodes.values() if node is not leader)
            await other.group().wait_leader()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(other.group().propose, "first")
                await trio.lowlevel.checkpoint()
                await trio.lowlevel.checkpoint()
                with pytest.raises(trioraft.BusyError, match="are already pending"):
                    await other.group().propose("second")


class Meeting(Journal):
    """Counts how many state machines run in threads concurrently."""

    blocking = True
    lock = threading.Lock()
    inside = 0
    most = 0

    def apply(self, command: Any, context: trioraft.ApplyContext) -> Any:
        with Meeting.lock:
            Meeting.inside += 1
            Meeting.most = max(Meeting.most, Meeting.inside)
        threading.Event().wait(0.02)
        with Meeting.lock:
            Meeting.inside -= 1
        return super().apply(command, context)


@pytest.mark.real
@pytest.mark.parametrize("threads", [1, 4])
async def test_apply_threads_limits_concurrent_blocking_state_machines(threads: int) -> None:
    """Uses the real clock, because a mock clock does not wait for threads."""
    Meeting.most = 0
    config = MultiRaftConfig(heartbeat_interval=0.04, election_timeout=0.2, apply_threads=threads)
    async with running_cluster(nodes=1, groups=4, machine=Meeting, config=config) as cluster:
        with trio.fail_after(30):
            for group_id in cluster.group_ids:
                await cluster.leader(group_id)
            async with trio.open_nursery() as nursery:
                for group_id in cluster.group_ids:
                    nursery.start_soon(cluster.nodes[1].group(group_id).propose, "x")
    assert Meeting.most <= threads
    assert (Meeting.most > 1) == (threads > 1)


async def test_shutdown_timeout_bounds_the_wait_for_peers_that_do_not_acknowledge() -> None:
    async with running_cluster(
        config=MultiRaftConfig(shutdown_timeout=0.2, election_timeout=20.0)
    ) as cluster:
        with trio.fail_after(200):
            leader = await cluster.leader()
            await trio.sleep(1)
            # Drop all messages; the peers still count as live for one election timeout.
            cluster.network.set_loss(1.0)
            start = trio.current_time()
            await cluster.quit(leader.node_id, crash=True)
            # One timeout for the leadership transfers, and one for announcing the shutdown.
            assert trio.current_time() - start == pytest.approx(0.4, abs=0.01)
