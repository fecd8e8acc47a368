"""Removed replicas are notified once the removal commits, and stop sending requests."""

from __future__ import annotations

import random

import attrs
import pytest

from tests.support.core.harness import (
    E,
    Network,
    Turns,
    entries_of,
    make_leader,
    make_raft,
    voters_of,
)
from trioraft._types import NEVER, NOTHING, EntryId, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    Campaign,
    Configuration,
    Detach,
    Durable,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaderWanted,
    Message,
    OtherGroup,
    PreVote,
    PreVoteReply,
    Propose,
    Raft,
    Removed,
    RequestVote,
    Role,
    Target,
    TimePassed,
    decode_configuration,
    encode_configuration,
)
from trioraft.core._configuration import next_configuration
from trioraft.core._roles import become_candidate

N1, N2, N3, N9 = Member(1), Member(2), Member(3), Member(9, EntryId(1, 1))


def configuration_entry(index: int, configuration: Configuration) -> Entry:
    return Entry(
        index,
        1,
        EntryKind.CONFIGURATION,
        encode_configuration(attrs.evolve(configuration, index=index)),
    )


def follower(*, commit: int = 2, configuration: Configuration | None = None) -> tuple[Raft, Turns]:
    """A follower in term 1 whose entry 2 has removed node 3."""
    raft = make_raft(log=[1], term=1)
    turns = Turns(raft)
    raft.step(
        AppendEntries(
            N2,
            N1,
            1,
            EntryId(1, 1),
            commit,
            (configuration_entry(2, configuration or voters_of(1, 2)),),
        ),
        0,
    )
    turns.settle(0)
    return raft, turns


FROM_A_FORMER_MEMBER: list[Message] = [
    PreVote(N3, N1, 9, EntryId(9, 9)),
    RequestVote(N3, N1, 9, EntryId(9, 9), transfer=True),
    AppendEntries(N3, N1, 9, EntryId(1, 1), 1),
    Heartbeat(N3, N1, 9, 1),
    Attach(N3, N1, 9),
    AppendEntries(N3, N1, 0, NOTHING, 0),
]


@pytest.mark.parametrize(
    "message", FROM_A_FORMER_MEMBER, ids=lambda message: type(message).__name__
)
def test_a_removed_member_that_campaigns_or_leads_is_notified(message: Message) -> None:
    raft, turns = follower()
    raft.step(message, 0)
    assert turns.settle(0) == [Removed(N1, N3, 1, 2)]
    assert (raft.term, raft.leader, raft.dropped) == (1, 2, {"removed source": 1})


def test_nobody_is_told_of_a_removal_that_may_be_rolled_back() -> None:
    message = PreVote(N3, N1, 9, EntryId(9, 9))
    raft, turns = follower(commit=1)
    raft.step(message, 0)
    assert turns.settle(0) == [PreVoteReply(N1, N3, 1, granted=False)]
    # The removal is rolled back: another entry replaces it.
    raft.step(AppendEntries(N2, N1, 2, EntryId(1, 1), 2, (Entry(2, 2, EntryKind.NOOP, b""),)), 0)
    turns.settle(0)
    now = raft.deadline - 1
    raft.step(attrs.evolve(message, term=3, last=EntryId(2, 2)), now)
    assert turns.settle(now) == [PreVoteReply(N1, N3, 3, granted=True)]


def test_a_lagging_member_does_not_report_a_newer_one_as_removed() -> None:
    raft, turns = follower()
    for source in (Member(3, EntryId(1, 3)), Member(4, EntryId(1, 3))):
        raft.step(RequestVote(source, N1, 2, EntryId(1, 3), transfer=True), 0)
        assert not [m for m in turns.settle(0) if isinstance(m, Removed)]


def test_a_replica_whose_addition_never_committed_is_notified() -> None:
    """Its replica number is the id of an entry that has been overwritten."""
    raft, turns = follower()
    raft.step(PreVote(Member(4, EntryId(1, 2)), N1, 9, EntryId(1, 2)), 0)
    assert turns.settle(0) == [Removed(N1, Member(4, EntryId(1, 2)), 1, 2)]


def test_a_replica_added_by_a_lost_entry_at_a_higher_index_is_notified() -> None:
    """Two leaders add the same node, and both reach it. The first leader's entry is lost, and the
    second leader's has a lower index.
    """
    network = Network((1, 2, 3))
    network.elect(1)
    network.wait(E)
    network.add_node(4)
    network.cut(1, 2)
    network.cut(1, 3)
    network.propose(1, b"a", b"b", b"c", b"d")
    network.change(1, 1, 2, 3, learners=(4,))
    network.deliver()
    assert (network.nodes[4].me, network.nodes[4].has_place) == (Member(4, EntryId(1, 6)), True)
    network.isolate(1)
    network.wait(5 * E)
    leader = network.leader
    assert leader in (2, 3)
    network.change(leader, 1, 2, 3, learners=(4,))
    network.wait(E)
    network.heal()
    network.wait(5 * E)
    again = Member(4, EntryId(2, 3))
    assert (network.nodes[4].me, network.nodes[leader].configuration.member(4)) == (again, again)
    network.change(network.leader, 1, 2, 3, 4)
    network.wait(5 * E)
    assert network.nodes[4].configuration.voters == {1, 2, 3, 4}


def test_a_replica_added_in_the_current_term_is_not_reported_as_removed() -> None:
    raft, turns = follower()
    raft.step(PreVote(Member(4, EntryId(1, 3)), N1, 9, EntryId(1, 3)), 0)
    assert not [m for m in turns.settle(0) if isinstance(m, Removed)]


def test_the_first_configuration_has_removed_nobody() -> None:
    raft = make_raft(log=[1], term=1)
    raft.step(PreVote(N9, N1, 1, EntryId(1, 1)), 0)
    assert [type(m) for m in Turns(raft).settle(0)] == [PreVoteReply]


def test_any_message_from_a_former_replica_gets_a_removal_notice() -> None:
    raft, turns = follower(
        configuration=Configuration({1, 2}, learners={3}, replicas={3: EntryId(1, 2)})
    )
    raft.step(HeartbeatReply(N3, N1, 1, 0), 0)
    assert turns.settle(0) == [Removed(N1, N3, 1, 2)]
    # Removed never triggers another Removed, or two replicas unknown to each other would loop
    # forever.
    raft.step(Removed(N3, N1, 1, 1), 0)
    assert not [m for m in turns.settle(0) if isinstance(m, Removed)]


def test_a_former_life_is_dropped_in_silence_while_its_end_is_not_committed() -> None:
    raft, turns = follower(
        commit=1, configuration=Configuration({1, 2}, learners={3}, replicas={3: EntryId(1, 2)})
    )
    raft.step(HeartbeatReply(N3, N1, 1, 0), 0)
    assert (turns.settle(0), raft.dropped) == ([], {"former replica": 1})


@pytest.mark.parametrize("role", list(Role))
def test_a_removal_notice_silences_a_replica_in_any_role(role: Role) -> None:
    network = Network((1, 2, 3))
    raft = network.nodes[1]
    if role is Role.LEADER:
        network.elect(1)
        network.change(1, 1, 2, 3, 4)
    elif role is not Role.FOLLOWER:
        network.step(1, Campaign())
        if role is Role.CANDIDATE:
            network.step(1, PreVoteReply(N2, N1, 1, granted=True))
    assert raft.role is role
    term = raft.term
    raft.step(Removed(N2, N1, 77, 5), 0)
    status = raft.status()
    assert (status.role, status.term, status.is_removed, raft.deadline) == (
        Role.FOLLOWER,
        term,
        True,
        NEVER,
    )
    raft.step(Campaign(), 99 * E)
    assert raft.role is Role.FOLLOWER
    # It now drops every message.
    for message in (
        RequestVote(N2, N1, 9, EntryId(9, 9)),
        Heartbeat(N2, N1, 9, 0),
        HeartbeatReply(N2, N1, 9, 0),
    ):
        raft.step(message, 99 * E)
    assert (raft.term, raft.dropped) == (term, {"removed": 3})
    refused = raft.take_ready(1000).refused
    assert [type(error).__name__ for _, error in refused] == ["OutcomeUnknownError"] * (
        role is Role.LEADER
    )


def test_a_removal_notice_applies_to_one_replica_number_only() -> None:
    configuration = Configuration({1, 2, 3}, replicas={1: EntryId(4, 7)})
    raft = make_raft(configuration=configuration, term=5)
    me = Member(1, EntryId(4, 7))
    raft.step(Removed(N2, N1, 5, 6), 0)
    raft.step(Removed(N2, me, 4, 6), 0)
    raft.step(Removed(me, me, 5, 7), 0)
    assert raft.dropped == {"wrong target": 2, "malformed": 1}
    assert not raft.is_removed
    raft.step(Removed(N2, me, 5, 7), 0)
    assert raft.is_removed


def test_a_replica_is_removed_once_its_own_log_commits_the_removal() -> None:
    raft = make_raft(log=[1], term=1)
    gone = configuration_entry(2, voters_of(2, 3))
    raft.step(AppendEntries(N2, N1, 1, EntryId(1, 1), 1, (gone,)), 0)
    assert not raft.is_removed
    raft.step(AppendEntries(N3, N1, 2, EntryId(1, 1), 1, (Entry(2, 2, EntryKind.NOOP, b""),)), 0)
    assert raft.has_place, "rolled back"
    raft = make_raft(log=[1], term=1)
    raft.step(AppendEntries(N2, N1, 1, EntryId(1, 1), 2, (gone,)), 0)
    assert raft.status().is_removed
    raft.step(RequestVote(N2, N1, 9, EntryId(9, 9)), 9 * E)
    assert (raft.term, raft.dropped) == (1, {"removed": 1})


def cut_off_and_removed() -> Network:
    """Remove node 3 of three while it is partitioned, so that it does not learn of the removal."""
    network = Network()
    network.elect(1)
    network.wait(E)
    network.isolate(3)
    network.wait(E)
    network.change(1, 1, 2)
    network.wait(E)
    assert network.nodes[1].configuration == voters_of(1, 2)
    return network


def test_MB_8_a_removed_voter_that_campaigns_is_notified_without_disruption() -> None:
    network = cut_off_and_removed()
    network.nodes[3].step(Detach(N1, N3, 1), network.now)
    network.wait(100 * E)
    assert network.nodes[3].term == 1
    network.heal()
    network.wait(9 * E)
    assert network.nodes[3].status().is_removed
    assert network.nodes[3].deadline == NEVER
    assert (network.leader, network.nodes[1].term, network.nodes[2].term) == (1, 1, 1)
    # The notice is not durable, so the replica is notified again after a restart.
    network.restart(3)
    assert not network.nodes[3].status().is_removed
    before = len(network.sent)
    network.wait(100 * E)
    assert network.nodes[3].is_removed
    assert (network.leader, network.nodes[1].term, network.nodes[2].term) == (1, 1, 1)
    assert len([m for m in network.sent[before:] if m.source == N3]) <= 4


def test_MB_8_a_removed_voter_is_notified_regardless_of_its_term() -> None:
    network = cut_off_and_removed()
    network.wait(3 * E)
    raft = network.nodes[3]
    become_candidate(raft, network.now)
    for voter in (N1, N2):
        network.inject(RequestVote(N3, voter, 9, EntryId(9, 9), transfer=True))
    network.heal()
    network.wait(5 * E)
    assert raft.is_removed
    assert (network.leader, network.nodes[1].term, network.nodes[2].term) == (1, 1, 1)


@pytest.mark.parametrize("voters", [(1, 2), (4,)], ids=["all came back", "all gone"])
def test_MB_8_a_removed_voter_is_notified_after_its_peers_are_replaced(
    voters: tuple[int, ...],
) -> None:
    """It sends requests to former replicas, whose nodes have been re-added or removed for good."""
    network = cut_off_and_removed()
    network.add_node(4)
    for step in ((1, 2, 4), (4,), voters):
        network.change(network.leader or 0, *step)
        network.wait(5 * E)
    assert network.nodes[network.leader or 0].configuration.voters == {*voters}
    assert Member(1) not in {network.nodes[node_id].me for node_id in voters}
    network.heal()
    network.wait(9 * E)
    assert network.nodes[3].is_removed
    assert network.nodes[3].deadline == NEVER


def test_a_leader_removed_during_a_partition_is_notified() -> None:
    network = Network()
    network.elect(1)
    network.wait(E)
    network.isolate(1)
    # Pause the old leader, so that it does not notice.
    old = network.nodes.pop(1)
    network.wait(5 * E)
    assert network.leader in (2, 3)
    network.change(network.leader, 2, 3)
    network.wait(E)
    network.nodes[1] = old
    network.heal()
    assert old.role is Role.LEADER
    leader, term = network.leader, network.nodes[2].term
    for member in (N2, N3):
        network.inject(Heartbeat(N1, member, old.term, 1))
        network.inject(AppendEntries(N1, member, old.term + 5, EntryId(1, 1), 1))
    network.deliver()
    network.wait(3 * E)
    assert (old.role, old.is_removed) == (Role.FOLLOWER, True)
    assert old.term <= term
    assert (network.leader, network.nodes[2].term) == (leader, term)
    network.step(1, Propose("late", b"late"))
    network.deliver()
    assert [token for token, _ in network.refused] == ["late"]


def test_MB_15_two_groups_of_one_name_never_become_one() -> None:
    ours, theirs = Configuration.bootstrap({1, 2, 3}), Configuration.bootstrap({2, 3, 4})
    raft = make_raft(configuration=ours, log=[1, 1], term=1)
    turns = Turns(raft)
    turns.settle(0)
    # Nodes 2 and 3 are initial voters of both groups, so only the genesis distinguishes them.
    stranger = theirs.member(2)
    me = Member(1, NOTHING, stranger.genesis)
    heard = [
        Heartbeat(stranger, me, 9, 1),
        AppendEntries(stranger, me, 9, NOTHING, 0, entries_of([9])),
        AppendEntriesReply(stranger, me, 9, 1),
        InstallSnapshot(stranger, me, 9, EntryId(9, 9), theirs),
        Attach(stranger, me, 9),
        RequestVote(stranger, me, 9, EntryId(9, 9), True),
        PreVote(stranger, me, 9, EntryId(9, 9)),
        Removed(stranger, me, 9, 9),
    ]
    for message in heard:
        raft.step(message, 0)
    # It reports its own initial voters and requests the sender's. It does not reveal its term.
    back = Member(2, NOTHING, raft.me.genesis)
    assert turns.settle(0) == [OtherGroup(raft.me, back, 0, True, (1, 2, 3))] * len(heard)
    assert (raft.term, raft.log.last_index, raft.dropped) == (1, 2, {"other group": len(heard)})
    assert raft.status().mismatches == {}
    # A response gets no further response.
    raft.step(OtherGroup(stranger, me, 0, False, (2, 3, 4)), 0)
    (mismatch,) = turns.take().mismatches
    assert (mismatch.node_id, raft.has_ready) == (2, False)
    assert "[2, 3, 4], and this one was bootstrapped with [1, 2, 3]" in mismatch.text
    assert raft.status().mismatches == {2: mismatch.text}
    # A mismatch expires unless it recurs.
    raft.step(TimePassed(), 10 * E)
    assert raft.status().mismatches == {}


def test_MB_15_both_groups_learn_the_others_initial_voters() -> None:
    rafts = {
        1: make_raft(1, Configuration.bootstrap({1})),
        2: make_raft(2, Configuration.bootstrap({1, 2, 3})),
    }
    turns = {node_id: Turns(raft) for node_id, raft in rafts.items()}
    rafts[2].step(Campaign(), 0)
    messages = turns[2].settle(0)
    while messages:
        message = messages.pop(0)
        if (node_id := message.target.node_id) in rafts:
            rafts[node_id].step(message, 0)
            messages += turns[node_id].settle(0)
    assert "[1, 2, 3], and this one was bootstrapped with [1]" in rafts[1].status().mismatches[2]
    assert "[1], and this one was bootstrapped with [1, 2, 3]" in rafts[2].status().mismatches[1]


def test_a_joining_replica_is_not_mistaken_for_its_predecessor() -> None:
    """Its node was wiped and has rejoined, but the group does not know that yet."""
    configuration = Configuration.bootstrap({1, 2, 3})
    leader, turns = make_leader(configuration=configuration)
    again = Raft(
        Member(3),
        Configuration(()),
        Durable(),
        config=leader.config,
        timing=leader.timing,
        random=random.Random(0),
        liveness={},
        now=0,
        awaits_number=True,
    )
    again.step(Heartbeat(leader.me, configuration.member(3), 1, 1), 0)
    (answer,) = Turns(again).settle(0)
    assert again.log.commit_index == 0
    leader.step(answer, 0)
    turns.settle(0)
    assert "remove the node with change_membership" in leader.status().mismatches[3]


def test_MB_15_the_genesis_depends_only_on_the_initial_voters() -> None:
    first = Configuration.bootstrap({1, 2, 3})
    assert first.genesis == Configuration.bootstrap((3, 2, 1)).genesis
    assert len({first.genesis, Configuration.bootstrap({1, 2}).genesis, 0}) == 3
    assert Configuration(()).genesis == 0
    # It stays when the members change.
    target = Target(frozenset({4, 5}), frozenset({1}))
    joint = next_configuration(first, target, EntryId(1, 2))
    for later in (joint, next_configuration(joint, target, EntryId(1, 3))):
        assert later.genesis == later.member(4).genesis == first.genesis
        assert decode_configuration(encode_configuration(later)).founders == {1, 2, 3}


def test_a_removed_learner_is_notified_although_it_never_campaigns() -> None:
    network = Network()
    network.elect(1)
    network.wait(E)
    network.change(1, 1, 2, learners=[3])
    network.wait(E)
    network.change(1, 1, 2)
    network.wait(E)
    assert network.nodes[3].status().is_removed


def test_learner_with_callers_asks_whether_there_is_a_leader() -> None:
    learner = Member(4, EntryId(1, 2))
    configuration = Configuration(
        frozenset({1, 2}),
        learners=frozenset({4}),
        replicas={1: NOTHING, 2: NOTHING, 4: learner.replica},
    )
    raft = make_raft(4, configuration, log=[1], term=1)
    turns = Turns(raft)
    for _ in range(3):
        raft.step(LeaderWanted(), 2 * E)
    assert turns.settle(2 * E) == [
        PreVote(learner, voter, 2, EntryId(1, 1)) for voter in (N1, N2)
    ], "once"
    raft.step(Heartbeat(N1, learner, 1, 0), 3 * E)
    turns.settle(3 * E)
    raft.step(LeaderWanted(), 3 * E + 1)
    assert turns.settle(3 * E + 1) == [], "it hears one"
    raft.step(LeaderWanted(), 6 * E)
    assert len(turns.settle(6 * E)) == 2
    raft.step(Removed(N2, learner, 5, 7), 9 * E)
    raft.step(LeaderWanted(), 9 * E)
    assert turns.settle(9 * E) == [], "it was told"


def test_voter_with_callers_waits_for_its_election_timer() -> None:
    raft = make_raft(term=1)
    turns = Turns(raft)
    raft.step(LeaderWanted(), 9 * E)
    assert turns.settle(9 * E) == []
