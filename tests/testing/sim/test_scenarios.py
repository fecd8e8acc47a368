"""Scripted failure scenarios, named by their ids, under all checkers."""

from __future__ import annotations

from typing import Any

import pytest

from trioraft._types import NEVER
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    GroupConfig,
    Heartbeat,
    Role,
    Unreachable,
)
from trioraft.testing import Load, Schedule, Simulator, Weather
from trioraft.testing.sim._replica import SimulatedReplica

E = 1000
ROUND_TRIP = 10


def cluster(seed: int = 1, **changes: Any) -> Simulator:
    sim = Simulator(Schedule.calm(seed, **changes))
    sim.start()
    return sim


def elected(sim: Simulator, *, node: int | None = None, within: int = 5 * E) -> SimulatedReplica:
    """Wait until there is a leader (`node`, if given) and the group is quiescent."""
    if node is not None:
        sim.run_for(300)  # let node heartbeats establish liveness first
        sim.campaign(node)
    assert sim.run_until(lambda: _leads(sim, node), within=within), sim.describe(1)
    assert sim.run_until(lambda: _is_quiet(sim), within=within), sim.describe(1)
    leader = sim.leader()
    assert leader is not None
    return leader


def _leads(sim: Simulator, node: int | None) -> bool:
    leader = sim.leader()
    return leader is not None and node in (None, leader.node.id)


def _is_quiet(sim: Simulator) -> bool:
    return all(replica.raft.deadline >= NEVER for replica in sim.live_replicas(1))


def _level(sim: Simulator) -> bool:
    return (
        len(
            {
                (replica.log.last_index, replica.raft.commit_index, replica.applier.index)
                for replica in sim.live_replicas(1)
            }
        )
        == 1
    )


def propose(sim: Simulator, node: int, size: int = 8) -> Any:
    """Send a command to a node."""
    sim.clients.believe(1, node)
    return sim.clients.issue(1, size)


def is_group_message(packet: object) -> bool:
    return isinstance(packet, tuple)


@pytest.mark.parametrize("seed", range(3))
def test_TP_1_duplicate_and_reorder(seed: int) -> None:
    """10,000 packets are lost or duplicated with p = 0.3, and reordered. Afterwards the group makes
    progress within the liveness bound.
    """
    sim = cluster(seed)
    sim.network.weather = Weather(delay=(1, 100), loss=300, duplicate=300, straggle=50)
    while sim.network.sent < 10_000:
        sim.clients.issue(1, 20)
        sim.run_for(50)
    sim.settle()
    assert sim.statistics().acknowledged > 0


def test_TP_1_replayed_packets_are_harmless() -> None:
    sim = cluster(5, loads=())
    leader = elected(sim)
    for _ in range(20):
        sim.clients.issue(1, 20)
        sim.run_for(30)
    sim.run_for(5 * E)
    term = leader.raft.term
    for _ in range(5):
        sim.network.replay(1500, 200)
        sim.run_for(2 * E)
    assert sim.leader() is leader
    assert leader.raft.term == term
    sim.settle()


def test_PV_1_isolated_node_returns() -> None:
    sim = cluster(3)
    leader = elected(sim)
    term = leader.raft.term
    away = next(node for node in sim.node_ids if node != leader.node.id)
    sim.isolate(away)
    sim.run_for(100 * E)
    assert sim.nodes[away].replicas[1].raft.term == term
    sim.mend()
    sim.run_for(10 * E)
    assert sim.leader() is leader
    assert {replica.raft.term for replica in sim.live_replicas(1)} == {term}
    sim.settle()


def test_PV_3_deaf_leader_steps_down() -> None:
    sim = cluster(4)
    leader = elected(sim)
    term = leader.raft.term
    for other in sim.node_ids:
        if other != leader.node.id:
            sim.network.cut(other, leader.node.id)
    assert sim.run_until(lambda: leader.raft.role is not Role.LEADER, within=2 * E)
    assert sim.run_until(
        lambda: any(
            r.raft.role is Role.LEADER and r.raft.term > term for r in sim.live_replicas(1)
        ),
        within=5 * E,
    )
    sim.settle()


def test_PV_3_deaf_leader_of_a_busy_group_steps_down() -> None:
    sim = cluster(4)
    leader = elected(sim)
    for other in sim.node_ids:
        if other != leader.node.id:
            sim.network.cut(other, leader.node.id)
    for _ in range(10):
        propose(sim, leader.node.id)
        sim.run_for(E // 5)
    assert leader.raft.role is not Role.LEADER
    sim.settle()


def test_MG_3_wakes_on_a_proposal_within_two_round_trips() -> None:
    sim = cluster(2)
    leader = elected(sim)
    sim.run_for(20 * E)
    assert _is_quiet(sim)
    sim.clients.believe(1, leader.node.id)
    operation = sim.clients.issue(1, 8)
    assert sim.run_until(
        lambda: operation.fate == "acknowledged", within=2 * ROUND_TRIP + 100, every=1
    )


def test_MG_5_must_not_sleep_while_a_live_follower_lags() -> None:
    sim = cluster(6)
    leader = elected(sim)
    behind = next(node for node in sim.node_ids if node != leader.node.id)
    # The follower's node is live, but none of the group's messages reach it.
    sim.network.drops = lambda _source, target, packet: (
        target == behind and is_group_message(packet)
    )
    sim.clients.believe(1, leader.node.id)
    operation = sim.clients.issue(1, 8)
    assert sim.run_until(lambda: operation.fate == "acknowledged", within=E)
    for _ in range(200):
        sim.run_for(50)
        now = sim.leader()
        assert now is None or now.raft.deadline < NEVER, "sleeps although a live follower lags"
    sim.network.drops = None
    assert sim.run_until(lambda: _level(sim), within=3 * E), sim.describe(1)
    assert sim.run_until(lambda: _is_quiet(sim), within=3 * E), sim.describe(1)
    sim.settle()


def test_MG_5_may_sleep_with_a_dead_follower_and_wakes_when_it_returns() -> None:
    sim = cluster(7)
    leader = elected(sim)
    dead = next(node for node in sim.node_ids if node != leader.node.id)
    sim.nodes[dead].crash()
    sim.clients.believe(1, leader.node.id)
    for _ in range(10):
        sim.clients.issue(1, 8)
        sim.run_for(20)
    assert sim.run_until(lambda: _is_quiet(sim), within=5 * E), sim.describe(1)
    before = sim.group_messages
    sim.run_for(20 * E)
    assert sim.group_messages == before
    assert sim.leader() is leader
    sim.nodes[dead].start()
    assert sim.run_until(lambda: _level(sim), within=3 * E), sim.describe(1)
    assert sim.leader() is leader
    sim.settle()


@pytest.mark.parametrize("down_for", [0, 50, 500, 1500, 10_000])
@pytest.mark.parametrize("voters", [2, 3, 5])
def test_MG_7_leader_restarts_while_followers_sleep(voters: int, down_for: int) -> None:
    sim = cluster(8, voters=voters)
    leader = elected(sim)
    sim.run_for(10 * E)
    assert _is_quiet(sim)
    leader.node.crash()
    sim.run_for(down_for)
    leader.node.start()
    assert sim.run_until(lambda: sim.leader() is not None, within=5 * E), sim.describe(1)
    sim.settle()


def test_MG_7_all_restart_at_once() -> None:
    sim = cluster(9)
    elected(sim)
    sim.run_for(5 * E)
    for node in sim.all_nodes:
        node.crash()
    for node in sim.all_nodes:
        node.start()
    assert sim.run_until(lambda: sim.leader() is not None, within=5 * E), sim.describe(1)
    sim.settle()


def test_LR_10_a_hung_follower_costs_the_others_nothing() -> None:
    """The follower receives everything and never responds. Traffic to it stays bounded, and commits
    continue.
    """
    sim = cluster(10, config=GroupConfig(window_messages=4))
    leader = elected(sim)
    hung = next(node for node in sim.node_ids if node != leader.node.id)
    to_hung = []

    def drops(source: int, target: int, packet: Any) -> bool:
        if target == hung and is_group_message(packet) and isinstance(packet[1], AppendEntries):
            to_hung.append(packet[1])
        return source == hung and is_group_message(packet)

    sim.network.drops = drops
    sim.clients.believe(1, leader.node.id)
    for _ in range(100):
        operation = sim.clients.issue(1, 8)
        assert sim.run_until(
            lambda operation=operation: operation.fate == "acknowledged", within=200, every=5
        )  # type: ignore[misc]  # as above
    assert len(to_hung) <= 20
    sim.settle()


class Figure8:
    """Figure 8 of the paper on five nodes: 2@1 is on S1 and S2; S5 led term 2 and has 2@2; S1 leads
    term 3 and copies 2@1 to S3.
    """

    def __init__(self, *, whole: bool) -> None:
        # Each append carries one entry, because a command exceeds the message size limit.
        self.sim = sim = cluster(11, voters=5, config=GroupConfig(append_bytes_max=1))
        self.leader = elected(sim, node=1)
        assert self.leader.raft.commit_index == 1
        sim.network.drops = lambda source, target, packet: (
            source == 1 and target != 2 and is_group_message(packet)
        )
        sim.clients.believe(1, 1)
        sim.clients.issue(1, 20)
        sim.run_for(50)
        assert [replica.log.last_index for replica in sim.live_replicas(1)] == [2, 2, 1, 1, 1]
        sim.nodes[1].crash()
        sim.network.drops = lambda source, _target, packet: (
            source == 5 and is_group_message(packet) and type(packet[1]) is AppendEntries
        )
        self.elect(5)
        assert sim.nodes[5].disk.group(1).log.term_at(2) == 2
        sim.nodes[5].crash()
        sim.nodes[1].start()
        self.allow_only_s3(whole)
        self.elect(1)
        sim.run_for(60)

    def allow_only_s3(self, whole: bool) -> None:
        def drops(source: int, target: int, packet: Any) -> bool:
            if source != 1 or not is_group_message(packet) or type(packet[1]) is not AppendEntries:
                return False
            newest = packet[1].entries[-1].term if packet[1].entries else 0
            # The first no-op sent to S3 is the probe, which it rejects. Drop any that it could
            # append.
            return target == 4 or (
                target == 3 and newest == 3 and s3.log.last_index > 1 and not whole
            )

        s3 = self.sim.nodes[3].disk.group(1)
        self.sim.network.drops = drops

    def elect(self, node: int) -> None:
        """Campaign until elected, as the election timer eventually would."""
        for _ in range(40):
            if self.sim.nodes[node].replicas[1].raft.role is Role.LEADER:
                # Let its no-op reach its own disk.
                self.sim.run_for(5)
                return
            self.sim.campaign(node)
            self.sim.run_for(100)
        pytest.fail(f"n{node} is not elected: {self.sim.describe(1)}")


def test_CM_1_an_old_entry_on_a_majority_does_not_count_and_may_be_replaced() -> None:
    figure = Figure8(whole=False)
    sim = figure.sim
    s1, s3 = sim.nodes[1].replicas[1], sim.nodes[3].disk.group(1)
    assert [entry.term for entry in s3.log.entries] == [1, 1]
    assert s1.raft.role is Role.LEADER
    assert s1.raft.commit_index < 2
    assert len(sim.checkers.agreement.committed[1]) == 1
    sim.nodes[1].crash()
    sim.nodes[5].start()
    sim.network.drops = None
    figure.elect(5)
    sim.settle()
    assert {node.disk.group(1).log.term_at(2) for node in sim.all_nodes} == {2}


def test_CM_1_with_an_own_entry_on_a_majority_the_other_cannot_win() -> None:
    figure = Figure8(whole=True)
    sim = figure.sim
    assert sim.nodes[1].replicas[1].raft.commit_index == 3
    sim.nodes[1].crash()
    sim.nodes[5].start()
    sim.network.drops = None
    for _ in range(30):
        sim.campaign(5)
        sim.run_for(100)
        assert sim.nodes[5].replicas[1].raft.role is not Role.LEADER
        if sim.leader() is not None:
            break
    sim.settle()
    assert {node.disk.group(1).log.term_at(2) for node in sim.all_nodes} == {1}


@pytest.mark.parametrize("moment", ["taken", "written", "sent", "synced"])
@pytest.mark.parametrize("kind", [AppendEntriesReply, None], ids=["append", "anything"])
def test_CM_5_crash_at_every_step_of_an_append(moment: str, kind: type | None) -> None:
    """A follower repeatedly crashes at one stage of an append and loses its unsynced data. No
    acknowledged entry is lost.
    """
    sim = cluster(12, sync_ms=(5, 20))
    leader = elected(sim)
    follower = next(node for node in sim.all_nodes if node.id != leader.node.id)
    sim.clients.believe(1, leader.node.id)
    for _ in range(30):
        follower.armed = moment
        sim.clients.issue(1, 8)
        sim.run_for(60)
        follower.crash()
        sim.run_for(40 if kind is None else 0)
        follower.start()
        sim.run_for(120)
    sim.settle()


@pytest.mark.parametrize("seed", range(20))
def test_EL_1_and_EL_10_votes_survive_a_crash_at_any_moment(seed: int) -> None:
    """Nodes repeatedly campaign and crash at a random stage of a step. `VotesOnce` and
    `DurableBeforeSent` check the outcome.
    """
    sim = cluster(seed, sync_ms=(1, 30))
    sim.run_for(200)
    for turn in range(40):
        node = sim.all_nodes[turn % 3]
        if node.is_up:
            node.armed = ("taken", "written", "sent", "synced")[sim.random.randrange(4)]
            sim.campaign(node.id)
        sim.run_for(sim.random.randrange(40))
        for other in sim.all_nodes:
            if not other.is_up:
                other.start()
    sim.settle()
    assert sim.checkers.elections.leaders


def test_CM_3_idle_new_leader_commits_inherited_entries() -> None:
    """No clients: the no-op of a new leader commits the old tail within two round trips."""
    sim = cluster(14)
    leader = elected(sim)
    sim.clients.believe(1, leader.node.id)
    # All followers get the entries, but their responses are lost, so the leader crashes without
    # committing.
    sim.network.drops = lambda _source, target, packet: (
        target == leader.node.id
        and is_group_message(packet)
        and type(packet[1]) is AppendEntriesReply
    )
    for _ in range(5):
        sim.clients.issue(1, 8)
    sim.run_for(50)
    leader.node.crash()
    sim.network.drops = None
    assert sim.run_until(lambda: sim.leader() is not None, within=5 * E, every=1)
    new = sim.leader()
    assert new is not None
    assert sim.run_until(
        lambda: new.raft.commit_index == new.log.last_index >= 7, within=2 * ROUND_TRIP + 6, every=1
    ), sim.describe(1)
    sim.settle()


def test_a_node_with_a_hung_disk_does_not_keep_leadership() -> None:
    """A node whose oldest pending sync is an election timeout old is not live, even if it still
    sends heartbeats.
    """
    sim = cluster(14)
    leader = elected(sim)
    leader.node.disk.sync_ms = (60 * E, 60 * E)
    sim.clients.believe(1, leader.node.id)
    sim.clients.issue(1, 8)
    assert sim.run_until(lambda: sim.leader() not in (None, leader), within=8 * E), sim.describe(1)


def test_a_full_disk_hands_leadership_over_and_comes_back_without_a_restart() -> None:
    sim = cluster(15)
    leader = elected(sim)
    leader.node.set_space(False)
    assert sim.run_until(lambda: sim.leader() not in (None, leader), within=5 * E), sim.describe(1)
    sim.run_for(5 * E)
    assert leader.raft.role is not Role.LEADER
    leader.node.set_space(True)
    sim.settle()
    assert leader.node.life == 1


def test_a_paused_leader_steps_down_as_soon_as_it_resumes() -> None:
    """The leader resumes after another node was elected. Its pending proposals are rejected or have
    an unknown outcome, and are never acknowledged twice.
    """
    sim = cluster(16, loads=(Load(0, 0, ()),))
    leader = elected(sim)
    leader.node.pause()
    assert sim.run_until(
        lambda: any(r.raft.role is Role.LEADER and r is not leader for r in sim.live_replicas(1)),
        within=6 * E,
    )
    sim.clients.believe(1, leader.node.id)
    operation = sim.clients.issue(1, 8)
    sim.run_for(E)
    leader.node.resume()
    sim.run_for(1)
    assert leader.raft.role is not Role.LEADER
    sim.run_for(E)
    assert operation.attempts >= 1
    sim.settle()


def test_a_late_heartbeat_of_an_old_term_deposes_nobody() -> None:
    """The current leader responds with its term. The recipient must not mistake that for a response
    from one of its own followers.
    """
    sim = cluster(17)
    old = elected(sim)
    old_term = old.raft.term
    old.node.pause()
    assert sim.run_until(
        lambda: any(r.raft.role is Role.LEADER and r is not old for r in sim.live_replicas(1)),
        within=6 * E,
    )
    old.node.resume()
    sim.run_for(5 * E)
    new = sim.leader()
    assert new is not None
    assert new is not old
    term = new.raft.term
    # With the third node down, disrupting the follower would cost the leader its quorum.
    sim.nodes[6 - old.node.id - new.node.id].crash()
    assert sim.run_until(lambda: _is_quiet(sim), within=5 * E), sim.describe(1)
    sim.deliver_forged(1, Heartbeat(old.me, new.me, old_term, 0), 1)
    sim.run_for(10 * E)
    assert sim.leader() is new
    assert new.raft.term == term
    sim.settle()


def test_LR_9_a_caught_up_follower_gets_the_next_entry_despite_a_lost_probe() -> None:
    """A follower is reported unreachable when it lacks only the commit index. Once it has that, the
    leader must not keep waiting for a response to its probe.
    """
    sim = cluster(18)
    leader = elected(sim)
    other = next(node for node in sim.node_ids if node != leader.node.id)
    sim.network.drops = lambda _source, target, packet: (
        target == other and is_group_message(packet) and type(packet[1]) is Heartbeat
    )
    propose(sim, leader.node.id)
    sim.run_for(150)
    leader.put(Unreachable(other))
    sim.run_for(10)
    sim.network.drops = None
    assert sim.run_until(lambda: _is_quiet(sim), within=3 * E), sim.describe(1)
    operation = propose(sim, leader.node.id)
    assert sim.run_until(lambda: operation.fate == "acknowledged", within=E)
    assert sim.run_until(
        lambda: sim.nodes[other].replicas[1].log.last_index == leader.log.last_index, within=50
    ), sim.describe(1)
    sim.settle()


def test_a_leader_with_a_hung_state_machine_is_replaced_without_loss() -> None:
    sim = cluster(7, loads=())
    leader = elected(sim)
    leader.node.apply_ms = (20 * E, 20 * E)
    early = propose(sim, leader.node.id)
    assert sim.run_until(lambda: sim.leader() not in (None, leader), within=3 * E), sim.describe(1)
    successor = sim.leader()
    assert successor is not None
    propose(sim, successor.node.id)
    sim.run_for(30 * E)
    assert sim.leader() is successor
    sim.settle()
    assert early.fate == "acknowledged"
