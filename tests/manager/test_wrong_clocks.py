"""One wrong wall clock does not move the log's time."""

import time
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

import trioraft
from trioraft.manager import node_report
from trioraft.manager._clock import NodeClock
from trioraft.manager._manager_base import parts_of
from trioraft.manager.service._backup import send_backup
from trioraft.objects import Map, Queue
from trioraft.testing import raft_cluster
from trioraft.testing.cluster._world import wall_clock_skew
from trioraft.wire import decode_value

DAY = 86_400
skews = pytest.mark.parametrize("skew", [60, -60])


class Alarm(trioraft.Replicated, strict=True):
    def __init__(self):
        self.has_rung = False

    @trioraft.command
    def now(self) -> float:
        return self.context.time

    @trioraft.command
    def set(self, delay: float) -> None:
        self.context.call_later(delay, Alarm.ring)

    @trioraft.command
    def ring(self) -> None:
        self.has_rung = True


def node(cluster, node_id):
    return cluster._node(node_id).manager


async def lead(cluster, node_id):
    for group_id in cluster.group_ids:
        group = node(cluster, node_id).get_group(group_id)
        await group.wait_leader()
        if not group.is_leader:
            await group.transfer_leadership(node_id)


@asynccontextmanager
async def skewed(kinds, skew):
    """Run a cluster in which the clock of node 3 is off, and node 1 leads."""
    async with raft_cluster(kinds) as cluster:
        cluster.set_clock(3, skew)
        await cluster.restart()
        await cluster.settle()
        await lead(cluster, 1)
        yield cluster


async def error_of(cluster):
    return await cluster.object.now() - time.time()


def warnings(cluster, node_id):
    problems = node_report(node(cluster, node_id))["problems"]
    return [each["title"] for each in problems if each["kind"] == "clock"]


@skews
async def test_keys_timers_and_leases_end_on_time_under_a_leader_with_a_wrong_clock(skew):
    async with skewed({1: Alarm, 2: Map, 3: Queue}, skew) as cluster:
        alarm, store, jobs = cluster.objects
        await jobs.put("job")
        due = trio.current_time() + 30
        await alarm.set(30)
        await store.put("leader", "a", ttl=30)
        await jobs.take(lease=30)
        await lead(cluster, 3)
        with trio.move_on_at(due - 1) as waiting:
            await jobs.take()
        assert waiting.cancelled_caught
        assert not cluster.on(3, 1).has_rung
        assert await store.put_if("leader", "b", 0) is None
        await trio.sleep_until(due + 1)
        assert cluster.on(3, 1).has_rung
        assert await cluster.on(3, 2).get("leader") is None
        with trio.fail_after(1):
            await jobs.take()


@skews
async def test_a_clock_that_steps_on_the_leader_moves_nothing(skew):
    async with skewed(Alarm, 0) as cluster:
        parts_of(node(cluster, 1)).clock.advance(skew)
        for _ in range(3):
            assert abs(await error_of(cluster)) < 0.3
            await trio.sleep(5)


async def test_a_timer_fires_when_the_followers_clocks_step_past_it():
    async with skewed(Alarm, 0) as cluster:
        await cluster.object.set(DAY)
        await trio.sleep(1)
        for node_id in (2, 3):
            parts_of(node(cluster, node_id)).clock.advance(DAY)
        await trio.sleep(1)
        assert cluster.on(1).has_rung


@skews
async def test_the_clock_of_a_crashed_leader_still_breaks_the_tie(skew):
    async with skewed(Alarm, skew) as cluster:
        await trio.sleep(70)  # the last entry is now nearer to a slow clock
        await cluster.crash(1)
        assert abs(await error_of(cluster)) < 0.3


@pytest.mark.parametrize("skew, returning", [(60, (1, 2, 3)), (-60, (1, 2, 3)), (60, (2, 3))])
async def test_the_first_entry_after_a_day_of_downtime_has_the_current_time(skew, returning):
    async with skewed(Alarm, skew) as cluster:
        for node_id in cluster.node_ids:
            await cluster.crash(node_id)
        trio.lowlevel.current_clock().jump(DAY)
        for node_id in returning:
            await cluster.start(node_id)
        for node_id in (2, 3):
            await lead(cluster, node_id)
            (group,) = parts_of(node(cluster, node_id)).hosting.running.values()
            assert group.core.last_time / 1000 == pytest.approx(time.time(), abs=0.5)


@skews
async def test_every_status_names_the_node(skew):
    async with skewed(Alarm, skew) as cluster:
        title = f"The clock of node 3 is 60 s {'ahead' if skew > 0 else 'behind'}"
        assert [warnings(cluster, each) for each in cluster.node_ids] == [[title]] * 3
        await cluster.crash(2)
        await trio.sleep(2)
        fast, slow = (3, 1) if skew > 0 else (1, 3)
        assert warnings(cluster, 1) == [f"The clock of node {fast} is 60 s ahead of node {slow}"]
        parts_of(node(cluster, 3)).clock.advance(-skew)
        await trio.sleep(1)
        assert warnings(cluster, 1) == warnings(cluster, 3) == []


async def test_heartbeats_that_waited_in_a_buffer_are_not_samples(monkeypatch):
    async with skewed(Alarm, 60) as cluster:
        delays, sample = [], NodeClock.sample

        def record(clock, peer, reading, after, before):
            delays.append(before - after)
            sample(clock, peer, reading, after, before)

        monkeypatch.setattr(NodeClock, "sample", record)
        cluster.pause(3)
        await trio.sleep(4)
        cluster.resume(3)
        await trio.sleep(1)
        assert max(delays) < 1000


async def test_the_leaders_clock_counts_while_a_voter_sends_none(monkeypatch):
    async with skewed(Alarm, 60) as cluster:
        await lead(cluster, 3)
        parts, sent = parts_of(node(cluster, 2)), []
        send = parts.transport.send_heartbeat_batch

        def record(peer, pulse):
            sent.append((peer, pulse.clock))
            send(peer, pulse)

        monkeypatch.setattr(parts.transport, "send_heartbeat_batch", record)
        parts.peers.introduced(3, attrs.evolve(parts.peers.settings_of(3), feature_level=4))
        assert (3, None) in sent, "it replaces an unsent heartbeat, which has a clock"
        await trio.sleep(1)
        assert await error_of(cluster) == pytest.approx(60, abs=0.3)


@skews
async def test_a_wrong_clock_does_not_date_a_backup(skew):
    """A restore takes a later date for its token floor, so the next one would lower the tokens."""
    async with skewed(Map, skew) as cluster:
        send, pieces = trio.open_memory_channel(100)
        as_node = wall_clock_skew.set(skew)
        await send_backup(parts_of(node(cluster, 3)), send.send, *cluster.group_ids)
        wall_clock_skew.reset(as_node)
        assert abs(decode_value(pieces.receive_nowait())["time"] / 1000 - time.time()) < 1
