"""Many groups on one node: mass wake-ups, stale messages and recovery from faults."""

from __future__ import annotations

import gc
import math
import random
from collections import Counter
from collections.abc import Sequence
from functools import partial

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import (
    Cluster,
    SimNode,
    eventually,
    propose_until_done,
    running_cluster,
    slow,
)
from trioraft import MemoryTransport, MultiRaftManager, PeerLiveness, RaftGroup
from trioraft._types import GroupId, NodeId
from trioraft.core import Durable, Heartbeat, HeartbeatReply, PreVote
from trioraft.group import _scheduler as _turn, driver_of
from trioraft.group._driver import KEPT_SECONDS, Driver
from trioraft.manager._hosting import Openings
from trioraft.manager._ticker import Elections
from trioraft.storage._committer import SyncPoint
from trioraft.storage._group_metadata import GroupMetadata
from trioraft.wire import Envelope

E = 1.0
"""The election timeout of these clusters, in seconds."""


def terms_of(node: SimNode) -> dict[int, int]:
    return {group_id: group.status().term for group_id, group in node.up.groups.items()}


def is_led(cluster: Cluster, group_id: int) -> bool:
    """Whether a majority agrees on leader and term. A leader's own belief is not enough."""
    known = Counter(
        (s.leader, s.term)
        for s in (node.group(group_id).status() for node in cluster.running())
        if s.leader
    )
    return bool(known) and max(known.values()) * 2 > len(cluster.nodes)


def is_spread(cluster: Cluster) -> bool:
    """Whether each running node leads about as many groups as any other."""
    leading = [node.up.status().leading for node in cluster.running()]
    return max(leading) - min(leading) <= 0.05 * sum(leading)


def traffic_of(node: SimNode) -> tuple[int, int, int]:
    """Return a node's counts of messages sent, frames sent and log syncs."""
    transport = driver_of(node.group(1)).host._transport  # type: ignore[attr-defined]  # the real one
    peers = transport.statistics().peers.values()
    return (
        sum(peer.messages_sent for peer in peers),
        sum(peer.frames_sent for peer in peers),
        node.up.status().sync_count,
    )


async def wait_for_all_leaders(cluster: Cluster) -> None:
    for group_id in cluster.group_ids:
        await cluster.leader(group_id)


@pytest.mark.slow
async def test_MG_14_a_dead_node_wakes_all_its_groups_without_a_cascade(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All groups that the dead node led wake up simultaneously on the two surviving nodes."""
    held: set[int] = set()
    put = Elections.put

    def note(self: Elections, group: RaftGroup) -> None:
        held.add(group.id)
        put(self, group)

    monkeypatch.setattr(Elections, "put", note)
    async with running_cluster(groups=200) as cluster:
        with trio.fail_after(600):
            await wait_for_all_leaders(cluster)
            assert is_spread(cluster)
            await trio.sleep(10)
            victim = max(cluster.running(), key=lambda node: node.up.status().leading)
            orphans = [
                group_id for group_id in cluster.group_ids if victim.group(group_id).is_leader
            ]
            assert len(orphans) >= 67
            survivors = [node for node in cluster.running() if node is not victim]
            before = {node.node_id: terms_of(node) for node in survivors}
            pulses = {node.node_id: node.up.counters.pulses_out for node in survivors}
            for node in survivors:
                node.events.seen.clear()

            held.clear()
            start = trio.current_time()
            await cluster.crash(victim.node_id)
            await wait_for_all_leaders(cluster)
            assert trio.current_time() - start < 5 * E
            await trio.sleep(start + 10 - trio.current_time())
            assert is_spread(cluster)
            assert held == {*orphans}, "they begin as the node can bear it; the others do not wait"

            for node in survivors:
                rises = [
                    term - before[node.node_id][group_id]
                    for group_id, term in terms_of(node).items()
                ]
                assert max(rises) <= 4, "elections end; they do not call forth more of them"
                assert sum(rises) <= 2 * len(orphans)
                # A node heartbeat delayed by more than E/2 would lower this count. A delay of more
                # than E would make the other node count as dead.
                sent = node.up.counters.pulses_out - pulses[node.node_id]
                assert sent >= 10 * 10 - 5, "the pulse goes on while hundreds of groups elect"
                assert {
                    event.node_id for event in node.events.of(PeerLiveness) if not event.live
                } == {victim.node_id}
            # Afterwards the groups are idle again.
            turns = [node.up.counters.turns for node in survivors]
            await trio.sleep(10)
            assert [node.up.counters.turns for node in survivors] == turns


async def test_votes_of_many_groups_share_frames_and_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a loaded host, the time limit would end a batch after a few steps.
    monkeypatch.setattr(_turn, "ROUND_SECONDS", math.inf)
    async with running_cluster(groups=150) as cluster:
        with trio.fail_after(600):
            await wait_for_all_leaders(cluster)
            await trio.sleep(10)
            old, new, _ = cluster.running()
            moved = [group for group in old.up.groups.values() if group.is_leader]
            assert len(moved) >= 45
            before = [traffic_of(node) for node in cluster.running()]
            async with trio.open_nursery() as nursery:
                for group in moved:
                    nursery.start_soon(group.transfer_leadership, new.node_id)
            for node, then in zip(cluster.running(), before, strict=True):
                messages, frames, syncs = (
                    now - past for now, past in zip(traffic_of(node), then, strict=True)
                )
                assert messages >= len(moved)
                assert frames <= 6
                assert syncs <= 3


async def test_MG_2_only_the_stale_group_in_a_batch_gets_a_higher_term_in_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    said: list[tuple[NodeId, Envelope]] = []
    send_vote = MemoryTransport.send_vote

    def listen(self: MemoryTransport, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        said.extend((self.node_id, envelope) for envelope in envelopes)
        send_vote(self, peer, envelopes)

    async with running_cluster(groups=2) as cluster:
        with trio.fail_after(120):
            # Move group 2 to a higher term, so that the batch below can carry a stale one.
            deposed = await cluster.leader(2)
            await cluster.settle(2)
            stale_term = deposed.group(2).status().term
            await cluster.crash(deposed.node_id)
            await wait_for_all_leaders(cluster)
            await cluster.start(deposed.node_id)
            await wait_for_all_leaders(cluster)
            await cluster.settle(1)
            await cluster.settle(2)
            await trio.sleep(5)
            leader = await cluster.leader(1)
            leaders = (leader, await cluster.leader(2))
            hearer = next(node for node in cluster.running() if node not in leaders)
            before = terms_of(hearer)
            assert stale_term < before[2]

            monkeypatch.setattr(MemoryTransport, "send_vote", listen)
            members = driver_of(hearer.group(1)).core.configuration
            source, target = members.member(leader.node_id), members.member(hearer.node_id)
            commit = hearer.group(1).status().commit_index
            batch = [
                Envelope(hearer.group(1).key, Heartbeat(source, target, before[1], commit)),
                Envelope(hearer.group(2).key, Heartbeat(source, target, stale_term, 0)),
            ]
            hearer.up.receiver.messages(leader.node_id, batch)
            await trio.sleep(0.0005)
            answers = {e.group.group_id: e.message for who, e in said if who == hearer.node_id}
            assert {group_id: message.term for group_id, message in answers.items()} == before
            assert all(isinstance(message, HeartbeatReply) for message in answers.values())
            await trio.sleep(5)
            assert leader.group(1).is_leader, "nobody of group 1 heard of another term"
            assert terms_of(hearer) == before


@pytest.mark.parametrize("seed", [0, *slow(1, 2, 3)])
async def test_P5_after_faults_every_group_has_a_leader_within_ten_timeouts(seed: int) -> None:
    """Inject one- and two-way partitions, crashes and packet loss, then reconnect a majority."""
    rng = random.Random(seed)
    async with running_cluster(seed=seed, nodes=5, groups=10) as cluster:
        with trio.fail_after(600):
            for _ in range(20):
                one, other = rng.sample(list(cluster.node_ids), 2)
                match rng.choice(["cut", "one way", "isolate", "crash", "loss", "heal"]):
                    case "cut":
                        cluster.network.cut(one, other)
                    case "one way":
                        cluster.network.cut_one_way(one, other)
                    case "isolate":
                        cluster.network.isolate(one)
                    case "crash" if (
                        cluster.nodes[one].manager is not None and len(cluster.running()) > 3
                    ):
                        await cluster.crash(one)
                    case "loss":
                        cluster.network.set_loss(rng.choice([0.0, 0.3]))
                    case _:
                        cluster.network.heal_all()
                await trio.sleep(rng.uniform(0, 2 * E))
            # At least three of five nodes are up, and fully connected from now on.
            cluster.network.heal_all()
            cluster.network.set_loss(0.0)
            start = trio.current_time()
            for group_id in cluster.group_ids:
                await eventually(lambda g=group_id: is_led(cluster, g))  # type: ignore[misc]  # the default binds it now
            assert trio.current_time() - start < 10 * E
            for group_id in cluster.group_ids:
                node = await cluster.leader(group_id)
                await propose_until_done(lambda n=node, g=group_id: n.group(g).propose("x"))  # type: ignore[misc]  # bound now


class Loop(trio.abc.Instrument):
    """Measures event loop work by counts, which do not depend on the host's speed."""

    def __init__(self) -> None:
        self.passes = self.tasks_of_groups = 0

    def before_io_wait(self, timeout: float) -> None:
        self.passes += 1

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        self.tasks_of_groups += task.name.startswith("trioraft group")


@pytest.mark.parametrize("in_order", [False, True])
async def test_many_groups_are_opened_in_few_passes_of_the_event_loop(
    monkeypatch: pytest.MonkeyPatch, in_order: bool
) -> None:
    """Passes matter because each takes milliseconds while thousands of groups hold elections."""
    loop, count = Loop(), 640
    read, durable = Counter[GroupId](), GroupMetadata.durable

    def counted(row: GroupMetadata) -> Durable:
        read[row.group_id] += 1
        return durable(row)

    monkeypatch.setattr(GroupMetadata, "durable", counted)

    async def open_all(manager: MultiRaftManager, *, in_order: bool) -> int:
        before = loop.passes
        if in_order:
            for group_id in range(1, count + 1):
                await manager.add_group(group_id, members={1})
        else:
            async with trio.open_nursery() as nursery:
                for group_id in range(1, count + 1):
                    nursery.start_soon(partial(manager.add_group, group_id, members={1}))
        return loop.passes - before

    async with running_cluster(nodes=1, groups=0, lazy=True) as cluster:
        with trio.fail_after(600):
            trio.lowlevel.add_instrument(loop)
            node = cluster.nodes[1]
            # A new group waits for the disk, so sequential creation would need several passes per
            # group.
            passes = await open_all(node.up, in_order=False)
            assert count / Openings.AT_ONCE <= passes < count / 4
            await eventually(lambda: node.up.status().leading == count)
            await cluster.crash(1, keep="all")
            await cluster.start(1)
            before = loop.tasks_of_groups
            read.clear()
            await (await node.up.add_group(1, members={1})).read_barrier()  # opens the log file
            passes = await open_all(node.up, in_order=in_order)
            assert count / Openings.AT_ONCE <= passes < count / 4
            await eventually(
                lambda: all(
                    driver_of(group).progress()[2] == 2 for group in node.up.groups.values()
                )
            )
            # Each group has read one entry back, but only the first one had to wait for the file.
            assert node.up.counters.entries_loaded == count
            assert loop.tasks_of_groups - before <= 2
            assert read == dict.fromkeys(range(1, count + 1), 1)
            trio.lowlevel.remove_instrument(loop)


@pytest.mark.usefixtures("crashes")
async def test_idle_groups_have_no_tasks() -> None:
    async def count(groups: int) -> int:
        async with running_cluster(groups=groups) as cluster:
            with trio.fail_after(600):
                await wait_for_all_leaders(cluster)
                for group_id in cluster.group_ids:
                    node = await cluster.leader(group_id)
                    await propose_until_done(lambda n=node, g=group_id: n.group(g).propose("x"))  # type: ignore[misc]  # bound now
                    await node.group(group_id).snapshot()  # uses a thread, and so a task
                await trio.sleep(3 * KEPT_SECONDS)
                return trio.lowlevel.current_statistics().tasks_living
        raise AssertionError

    assert await count(100) == await count(1) < 130


@pytest.mark.usefixtures("crashes")
@pytest.mark.slow
async def test_an_idle_group_holds_few_objects() -> None:
    """The garbage collector blocks the event loop while it traverses these objects."""

    async def count(groups: int) -> int:
        async with running_cluster(groups=groups) as cluster:
            with trio.fail_after(600):
                await wait_for_all_leaders(cluster)
                await trio.sleep(3 * KEPT_SECONDS)
                gc.collect()
                return len(gc.get_objects())
        raise AssertionError

    few = await count(20)
    assert await count(120) - few < 75 * 100 * 3


async def test_a_new_group_leaves_no_sync_point_as_cyclic_garbage() -> None:
    """The guide recommends `gc.freeze`, which would retain uncollected sync points forever."""

    def count() -> int:
        return sum(type(each) is SyncPoint for each in gc.get_objects())

    gc.disable()
    try:
        before = count()
        with trio.fail_after(600):
            async with running_cluster(groups=20):
                assert count() - before < 20
    finally:
        gc.enable()


async def test_a_leader_steps_down_immediately_when_unresponsive_members_campaign(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The group is on the fast path before and after that step, but a deadline has passed."""
    async with running_cluster(groups=1) as cluster:
        with trio.fail_after(60):
            await wait_for_all_leaders(cluster)
            await trio.sleep(5 * E)
            [group] = [g for n in cluster.running() for g in n.up.groups.values() if g.is_leader]
            monkeypatch.setattr(Driver, "send", lambda *_: None)  # only node heartbeats are sent
            with trio.move_on_after(1.25 * E):
                await group.propose("x")
            core = driver_of(group).core
            assert core.is_steady
            for voter in core.other_voters():
                driver_of(group).inbox.put_message(
                    PreVote(voter, core.me, core.term + 1, core.log.last)
                )
            await trio.sleep(0.01 * E)
            assert not group.is_leader
