"""Attaching followers to their leader's node heartbeats, and detaching them."""

from __future__ import annotations

import pytest

from tests.support.core.harness import (
    E,
    H,
    Network,
    Turns,
    greeting,
    make_leader,
    make_raft,
    voters_of,
)
from trioraft._types import NEVER, NOTHING, EntryId, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    AttachRefused,
    Campaign,
    ChangeMembers,
    Committed,
    Detach,
    Event,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PeerDown,
    PeerUp,
    PreVote,
    PreVoteReply,
    Propose,
    Raft,
    Read,
    RequestVote,
    Role,
    Target,
    TimePassed,
    TransferLeadership,
    Unreachable,
)

N1, N2, N3 = Member(1), Member(2), Member(3)


def attached(liveness: dict[int, int], now: int = 0) -> tuple[Raft, Turns]:
    """A follower of n2 in term 1."""
    raft = make_raft(liveness=liveness, term=1)
    raft.step(Attach(N2, N1, 1), now)
    turns = Turns(raft)
    assert turns.settle(now) == [greeting(N1, N2, 1)]
    return raft, turns


def test_a_quiet_group_has_no_deadline_and_says_nothing() -> None:
    network = Network((1, 2, 3), learners=(4,))
    network.elect(2)
    network.propose(2, b"a")
    network.wait(2 * E)
    said = len(network.sent)
    assert {raft.deadline for raft in network.nodes.values()} == {NEVER}
    network.wait(1000 * E)
    assert len(network.sent) == said
    assert network.leaders == [2]
    assert network.nodes[2].watched() == {1, 2, 3, 4}
    assert network.nodes[1].watched() == {2}


WORK: dict[str, Event] = {
    "an entry": Propose("x", b"x"),
    "a read": Read(["x"]),
    "a learner": ChangeMembers("x", Target(frozenset({1, 2, 3, 4}), frozenset({5}))),
    "a joint configuration": ChangeMembers("x", Target(frozenset({1, 2}))),
    "a transfer": TransferLeadership("x", 2),
}


@pytest.mark.parametrize("work", WORK)
def test_MG_5_a_leader_keeps_a_deadline_while_work_is_pending(work: str) -> None:
    """All nodes are live, but this group's messages are lost: the leader must retry or time out."""
    raft, turns = make_leader(
        configuration=voters_of(1, 2, 3, 4), liveness=dict.fromkeys((2, 3, 4, 5), NEVER)
    )
    now = 10 * E
    raft.step(TimePassed(), now)
    assert (raft.deadline, raft.has_ready) == (NEVER, False)
    raft.step(WORK[work], now)
    assert turns.settle(now), "it is told to the others"
    for _ in range(20):
        assert raft.deadline <= now + E // 2
        now = raft.deadline
        raft.step(TimePassed(), now)
        turns.settle(now)
        if work == "a transfer" and not raft.waiting():
            break
    assert (now == 11 * E) == (work == "a transfer")


def test_an_attached_follower_is_as_sticky_as_its_leaders_node_is_live() -> None:
    liveness = {2: 50 * E}
    raft, turns = attached(liveness)
    assert raft.deadline == NEVER
    raft.step(TimePassed(), 49 * E)
    raft.step(RequestVote(N3, N1, 2, NOTHING), 49 * E)
    assert raft.term == 1
    raft.step(PeerDown(2), 50 * E)
    # The leader has already been silent for E. The extra random delay staggers the groups'
    # elections.
    assert 50 * E <= raft.deadline < 51 * E
    deadline = raft.deadline
    raft.step(TimePassed(), deadline - 1)
    assert raft.deadline == deadline
    raft.step(TimePassed(), deadline)
    assert raft.role is Role.PRE_CANDIDATE
    assert turns.settle(deadline)[0] == Detach(N1, N2, 1)


def test_follower_stays_attached_if_the_leaders_node_returns_in_time() -> None:
    liveness = {2: 50 * E}
    raft, turns = attached(liveness)
    raft.step(PeerDown(2), 50 * E)
    liveness[2] = 60 * E
    raft.step(PeerUp(2), 50 * E)
    assert raft.deadline == NEVER
    assert (raft.role, raft.leader) == (Role.FOLLOWER, 2)
    raft.step(PeerDown(2), 60 * E)
    assert 60 * E <= raft.deadline < 61 * E
    assert turns.settle(60 * E) == []


def test_a_recent_heartbeat_gives_the_leader_a_full_timeout() -> None:
    """The leader's node may count as down because its disk hangs, yet still send messages."""
    liveness = {2: 10 * E}
    raft, _ = attached(liveness)
    raft.step(Heartbeat(N2, N1, 1, 0), 10 * E - 1)
    raft.step(PeerDown(2), 10 * E)
    assert raft.deadline >= 11 * E - 1


def test_waking_is_staggered() -> None:
    deadlines = set()
    for seed in range(50):
        raft = make_raft(liveness={2: 9 * E}, term=1, seed=seed)
        raft.step(Attach(N2, N1, 1), 0)
        raft.step(PeerDown(2), 9 * E)
        deadlines.add(raft.deadline)
    assert len(deadlines) > 40


def test_a_follower_whose_leaders_node_is_dead_already_has_a_deadline() -> None:
    raft, _ = attached({})
    assert E <= raft.deadline < 2 * E


def test_an_attach_of_an_older_term_is_refused() -> None:
    raft = make_raft(term=5)
    raft.step(Attach(N2, N1, 4), 0)
    assert raft.take_ready(1).messages == (AttachRefused(N1, N2, 5),)
    leader, turns = make_leader(term=3)
    leader.step(AttachRefused(N2, N1, 4), 0)
    assert leader.role is Role.LEADER
    leader.step(AttachRefused(N2, N1, 5), 0)
    assert (leader.role, leader.term) == (Role.FOLLOWER, 5)
    # It detaches in the old term, so that no follower keeps relying on a deposed leader.
    assert turns.settle(0) == [Detach(N1, N2, 4), Detach(N1, N3, 4)]


def test_a_repeated_attach_is_not_greeted_again() -> None:
    raft, turns = attached({2: NEVER})
    raft.step(Attach(N2, N1, 1), 5)
    assert turns.settle(5) == []
    # The greeting is repeated only if it may have been lost.
    raft.step(Unreachable(3), 5)
    assert turns.settle(5) == []
    raft.step(Unreachable(2), 5)
    assert turns.settle(5) == [greeting(N1, N2, 1)]


def test_a_leader_that_detaches_is_replaced_without_a_timeout() -> None:
    raft, _ = attached({2: NEVER})
    raft.step(Detach(N3, N1, 1), 10)
    raft.step(Detach(Member(2, EntryId(1, 1)), N1, 1), 10)
    assert raft.leader == 2
    raft.step(Detach(N2, N1, 1), 10)
    assert raft.leader is None
    assert 10 <= raft.deadline < 10 + E
    raft.step(RequestVote(N3, N1, 2, NOTHING), 10)
    assert raft.term == 2
    raft.step(Unreachable(2), 10)


def test_a_follower_that_learns_of_a_higher_term_detaches() -> None:
    raft, turns = attached({2: NEVER})
    raft.step(Heartbeat(N3, N1, 2, 0), 10)
    ready = turns.take()
    # The Detach carries the old term, which is durable, so it need not wait for the write.
    assert ready.messages == (Detach(N1, N2, 1),)
    assert raft.leader == 3


def test_a_follower_does_not_detach_from_a_leader_that_leads_again() -> None:
    raft, turns = attached({2: NEVER})
    raft.step(Heartbeat(N2, N1, 2, 0), 10)
    assert turns.take().messages == ()


def test_a_detached_member_counts_for_quorum_only_while_it_responds() -> None:
    liveness = {2: NEVER, 3: NEVER}
    raft, turns = make_leader(liveness=liveness)
    assert raft.deadline == NEVER
    raft.step(Detach(N2, N1, 1), 10 * E)
    assert raft.deadline == NEVER
    raft.step(Detach(N3, N1, 1), 10 * E + 5)
    assert raft.deadline == 11 * E + 5
    raft.step(Detach(Member(9, EntryId(1, 1)), N1, 1), 10 * E + 5)
    assert raft.dropped == {"stranger": 1}
    # When the member responds again in this term, it is reattached and counts toward the quorum.
    raft.step(HeartbeatReply(N2, N1, 1, 1), 11 * E)
    assert turns.settle(11 * E) == [Attach(N1, N2, 1), Heartbeat(N1, N2, 1, 1)]
    assert raft.deadline == NEVER
    raft.step(HeartbeatReply(N2, N1, 1, 1), 11 * E)
    assert turns.settle(11 * E) == []
    raft.step(Detach(N2, N1, 1), 20 * E)
    raft.step(TimePassed(), raft.deadline)
    assert (raft.role, raft.term, raft.leader) == (Role.FOLLOWER, 1, None)
    assert turns.settle(21 * E) == [Detach(N1, N2, 1), Detach(N1, N3, 1)]


def test_a_detached_member_is_reattached_when_its_node_returns() -> None:
    liveness = {2: NEVER, 3: NEVER}
    raft, turns = make_leader(liveness=liveness)
    raft.step(Detach(N2, N1, 1), 10 * E)
    raft.step(PeerUp(2, restarted=False), 10 * E)
    assert turns.settle(10 * E) == [Attach(N1, N2, 1), Heartbeat(N1, N2, 1, 1)]
    # Events for nodes that host no member are ignored.
    raft.step(PeerUp(9), 10 * E)
    raft.step(PeerDown(9), 10 * E)
    assert turns.settle(10 * E) == []


def test_check_quorum_runs_before_a_proposal_is_accepted() -> None:
    """After a three-second pause, the process must not serve any request as the leader."""
    raft, turns = make_leader(liveness={2: E, 3: E})
    raft.step(Propose("late", b"x"), 3 * E)
    ready = turns.take()
    assert raft.role is Role.FOLLOWER
    assert [token for token, _ in ready.refused] == ["late"]
    assert ready.accepted == ()


def test_leader_needs_no_timer_while_a_quorum_of_nodes_is_live() -> None:
    liveness = {2: 5 * E, 3: 7 * E}
    raft, _ = make_leader(liveness=liveness)
    assert raft.deadline == NEVER
    raft.step(PeerDown(2), 5 * E)
    assert (raft.role, raft.deadline) == (Role.LEADER, NEVER)
    raft.step(PeerDown(3), 7 * E)
    assert raft.role is Role.FOLLOWER


def test_a_node_declared_down_early_stops_counting_for_quorum() -> None:
    """For example, the peer's disk hangs: the node shortens its liveness and reports PeerDown."""
    liveness = {2: NEVER, 3: NEVER}
    raft, _ = make_leader(liveness=liveness)
    raft.step(TimePassed(), 5 * E)
    liveness[2] = liveness[3] = 5 * E
    raft.step(PeerDown(2), 5 * E)
    raft.step(TimePassed(), raft.deadline)
    assert raft.role is Role.FOLLOWER


def test_responses_count_for_quorum_without_node_heartbeats() -> None:
    raft, turns = make_leader()
    assert raft.deadline == E
    raft.step(HeartbeatReply(N2, N1, 1, 1), E - 1)
    raft.step(TimePassed(), E)
    assert raft.role is Role.LEADER
    assert raft.deadline == 2 * E - 1
    raft.step(TimePassed(), 2 * E - 1)
    assert raft.role is Role.FOLLOWER
    assert len(turns.settle(2 * E)) == 2


def test_pre_votes_do_not_count_for_check_quorum() -> None:
    """Followers that cannot hear the leader keep sending it pre-votes. These must not satisfy
    CheckQuorum.
    """
    raft, turns = make_leader()
    raft.step(PreVote(N2, N1, 2, EntryId(1, 1)), E - 1)
    raft.step(TimePassed(), E)
    assert raft.role is Role.FOLLOWER
    assert turns.settle(E)


def test_a_former_leader_detaches_remaining_followers() -> None:
    """If a Detach overtakes its Attach, the follower must not stay attached to a former leader."""
    raft, turns = make_leader()
    raft.step(TimePassed(), E)
    turns.settle(E)
    raft.step(HeartbeatReply(N2, N1, 1, 0), E)
    assert turns.settle(E) == [Detach(N1, N2, 1)]
    raft.step(AppendEntriesReply(N2, N1, 1, 1), E)
    assert turns.settle(E) == []


def test_a_stale_detach_does_not_disturb_candidates() -> None:
    raft = make_raft()
    raft.step(Campaign(), 0)
    raft.step(Detach(N2, N1, 0), 0)
    raft.step(Unreachable(2), 0)
    assert raft.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize("seed", range(10))
def test_MG_7_leader_restarts_while_followers_sleep(seed: int) -> None:
    network = Network(seed=seed)
    network.elect(1)
    network.wait(50 * E)
    network.restart(1)
    network.wait(5 * E)
    assert network.leader is not None
    assert len({raft.leader for raft in network.nodes.values()}) == 1


@pytest.mark.parametrize("seed", range(10))
def test_a_quickly_restarted_follower_relearns_the_commit_index(seed: int) -> None:
    """The follower lost its commit index and the group is idle, so the leader must resend it."""
    network = Network(seed=seed)
    network.elect(1)
    network.propose(1, b"a", b"b")
    network.wait(2 * E)
    network.restart(2)
    network.wait(H + 1)
    assert [entry.payload for entry in network.applied[2]] == [b"", b"a", b"b"]
    assert network.nodes[1].term == 1
    assert network.nodes[1].deadline == NEVER


def test_a_restart_is_detected_from_a_lower_commit_index() -> None:
    """There is no PeerUp event, only the greeting from the restarted process."""
    liveness = {2: NEVER, 3: NEVER}
    raft, turns = make_leader(liveness=liveness)
    assert raft.deadline == NEVER
    raft.step(HeartbeatReply(N2, N1, 1, 0), 10 * E)
    # However often it repeats, the follower is notified once, with the next node heartbeat.
    raft.step(HeartbeatReply(N2, N1, 1, 0), 10 * E + 1)
    assert raft.tell_commits(10 * E + H) == [Committed(N1, N2, 1, 1)]
    assert not raft.has_commit_to_tell


def test_an_append_resets_the_election_timer() -> None:
    raft = make_raft(term=1)
    now = raft.deadline - 1
    raft.step(AppendEntries(N2, N1, 1, NOTHING, 0), now)
    assert now + E <= raft.deadline < now + 2 * E


SPOKEN = {
    "append": AppendEntries(N2, N1, 3, EntryId(1, 2), 0),
    "append that is rejected": AppendEntries(N2, N1, 3, EntryId(3, 9), 0),
    "append that is rejected for its term": AppendEntries(N2, N1, 3, EntryId(2, 2), 0),
    "heartbeat": Heartbeat(N2, N1, 3, 0),
    "heartbeat of a round": Heartbeat(N2, N1, 3, 0, 5),
    "snapshot": InstallSnapshot(N2, N1, 3, EntryId(3, 9), voters_of(1, 2, 3)),
    "snapshot that is old": InstallSnapshot(N2, N1, 3, EntryId(1, 1), voters_of(1, 2, 3)),
    "attachment": Attach(N2, N1, 3),
}


@pytest.mark.parametrize("is_attached", [False, True])
@pytest.mark.parametrize("name", SPOKEN)
def test_any_leader_message_resets_the_election_timer(name: str, is_attached: bool) -> None:
    """Rejected messages count too, since finding where two logs diverge can take many of them."""
    raft = make_raft(log=[1, 1], term=3, liveness={2: 0})
    raft.step(Heartbeat(N2, N1, 3, commit=1), 0)
    if is_attached:
        raft.step(Attach(N2, N1, 3), 0)
    raft.step(TimePassed(), 1)
    Turns(raft).settle(1)
    now = raft.deadline - 1
    raft.step(SPOKEN[name], now)
    raft.step(TimePassed(), now)
    assert now + E <= raft.deadline < now + 2 * E
    # Nor does it grant pre-votes before that timeout.
    turns = Turns(raft, first=1000)
    turns.settle(now)
    raft.step(PreVote(N3, N1, 4, EntryId(9, 99)), now + E - 1)
    assert [
        message.granted
        for message in turns.settle(now + E - 1)
        if isinstance(message, PreVoteReply)
    ] == [False]


@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(N3, N1, 2, EntryId(1, 2), 0),
        Heartbeat(N3, N1, 2, 0),
        InstallSnapshot(N3, N1, 2, EntryId(2, 9), voters_of(1, 2, 3)),
        Attach(N3, N1, 2),
        RequestVote(N3, N1, 3, EntryId(9, 99)),
        HeartbeatReply(N3, N1, 3, 0),
    ],
    ids=lambda message: f"{type(message).__name__} of {message.source} in {message.term}",
)
def test_messages_from_non_leaders_do_not_reset_the_timer(message: Message) -> None:
    raft = make_raft(log=[1, 1], term=3)
    raft.step(Heartbeat(N2, N1, 3, 0), 0)
    Turns(raft).settle(0)
    deadline = raft.deadline
    raft.step(message, deadline - 1)
    assert (raft.deadline, raft.leader) == (deadline, 2)


def test_a_leader_whose_disk_hangs_steps_down() -> None:
    """Its peers consider its node down, but it would keep reattaching followers that campaign, and
    never apply anything.
    """
    liveness = {1: NEVER, 2: NEVER, 3: NEVER}
    raft, turns = make_leader(liveness=liveness)
    raft.step(TimePassed(), 10 * E)
    assert raft.role is Role.LEADER
    liveness[1] = 10 * E
    raft.step(PeerDown(1), 10 * E)
    assert (raft.role, raft.term, raft.leader) == (Role.FOLLOWER, 1, None)
    assert turns.settle(10 * E) == [Detach(N1, N2, 1), Detach(N1, N3, 1)]


def test_nobody_campaigns_while_its_disk_hangs() -> None:
    liveness = {1: 0}
    raft = make_raft(liveness=liveness)
    for _ in range(10):
        now = raft.deadline
        raft.step(TimePassed(), now)
        assert (raft.role, raft.term) == (Role.FOLLOWER, 0)
        assert E <= raft.deadline - now < 2 * E
    # If the disk hangs during an election, the candidate waits instead of incrementing its term.
    liveness[1] = NEVER
    raft.step(TimePassed(), raft.deadline)
    raft.step(PreVoteReply(N2, N1, 1, granted=True), raft.deadline - 1)
    assert (raft.role, raft.term) == (Role.CANDIDATE, 1)
    liveness[1] = 0
    for _ in range(10):
        raft.step(TimePassed(), raft.deadline)
    assert (raft.role, raft.term) == (Role.CANDIDATE, 1)
    liveness[1] = NEVER
    raft.step(TimePassed(), raft.deadline)
    assert raft.role is Role.PRE_CANDIDATE
