"""Members report their applied index, and those that have caught up are preferred as leader."""

from __future__ import annotations

import pytest

from tests.core.harness import E, H, Network, Turns, make_leader, make_raft, voters_of
from tests.core.test_reads import ALL_LIVE, N1, N2, N3, put_in_force
from tests.core.test_transfer import told
from trioraft._types import NEVER, Member
from trioraft.core import (
    AppendEntriesReply,
    Applied,
    Configuration,
    Heartbeat,
    HeartbeatReply,
    PeerUp,
    Persisted,
    PreVote,
    Propose,
    Raft,
    Relief,
    Role,
    TimePassed,
    TransferLeadership,
)
from trioraft.core._following import APPLY_LAG_MAX

MANY = [b"x"] * (APPLY_LAG_MAX + 10)


def replies(network: Network, source: int) -> list[int]:
    """What a node has said of its machine."""
    said = [
        message
        for message in network.sent
        if isinstance(message, AppendEntriesReply | HeartbeatReply)
    ]
    return [message.applied for message in said if message.source.node_id == source]


# Telling


def test_a_follower_says_how_far_its_machine_is_and_once_more_when_it_has_caught_up() -> None:
    network = Network()
    network.elect(1)
    network.wait(E)
    network.hang(3)
    network.propose(1, *MANY)
    network.wait(E)
    leader = network.nodes[1]
    last = leader.log.last_index
    assert replies(network, 3)[-1] == 1
    assert leader.status().applied[3] == 1
    assert leader.ready_voters(network.now) == [2]
    said = len(network.sent)
    network.wait(10 * E)
    assert len(network.sent) == said, "nothing is said while it is behind"
    network.go_on(3)
    network.deliver()
    assert [type(message) for message in network.sent[said:]] == [HeartbeatReply]
    assert leader.status().applied[3] == last
    assert leader.ready_voters(network.now) == [2, 3]


def test_a_few_commands_are_not_worth_a_message() -> None:
    network = Network()
    network.elect(1)
    network.wait(E)
    for _ in range(3):
        network.propose(1, *MANY[:APPLY_LAG_MAX])
        network.wait(E)
    kinds = [type(message).__name__ for message in network.sent if message.source == N3][-2:]
    assert kinds == ["AppendEntriesReply", "AppendEntriesReply"]


def test_what_a_member_said_before_it_was_restarted_is_forgotten() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    turns.settle(0)
    raft.step(HeartbeatReply(N2, N1, 1, 1, applied=1), 0)
    # An answer that has waited for the disk is older than that.
    raft.step(AppendEntriesReply(N2, N1, 1, 1, commit=1, applied=0), 0)
    assert raft.status().applied == {2: 1, 3: 0}
    raft.step(PeerUp(2), 0)
    assert raft.status().applied == {2: 0, 3: 0}


# Handing over


def leader_of(
    levels: dict[int, tuple[int, int]], configuration: Configuration | None = None
) -> tuple[Raft, Turns]:
    """Node 1 leads; each other node holds so much, and has applied so much."""
    raft, turns = make_leader(
        configuration=configuration, log=[1] * 99, liveness=ALL_LIVE, is_settled=False
    )
    turns.settle(0)
    for node_id, (match, applied) in levels.items():
        raft.step(
            AppendEntriesReply(
                Member(node_id), N1, raft.term, match, commit=match, applied=applied
            ),
            0,
        )
    turns.settle(0)
    return raft, turns


@pytest.mark.parametrize(
    ("levels", "best"),
    [
        ({2: (100, 10), 3: (100, 95)}, 3),
        ({2: (100, 95), 3: (100, 10)}, 2),
        ({2: (100, 0), 3: (98, 96)}, 3),
        ({2: (100, 90), 3: (20, 20)}, 2),
        ({2: (50, 0), 3: (100, 0)}, 3),
        ({2: (100, 0), 3: (100, 0)}, 2),
    ],
)
def test_it_goes_to_whoever_could_answer_first(
    levels: dict[int, tuple[int, int]], best: int
) -> None:
    raft, turns = leader_of(levels)
    raft.step(TransferLeadership("t"), 0)
    assert raft.status().transfer_target == best
    turns.settle(0)


def test_a_leader_that_steps_aside_calls_who_is_ready() -> None:
    raft, turns = leader_of({2: (100, 10), 3: (100, 99)})
    put_in_force(raft, voters_of(2, 3), 1)
    turns.settle(0)
    for member in (N2, N3):
        raft.step(AppendEntriesReply(member, N1, raft.term, raft.log.last_index), 0)
    assert raft.role is Role.FOLLOWER
    assert told(turns.settle(0)) == [N3]


# Campaigning


def behind(configuration: Configuration) -> Raft:
    """A follower of node 2 whose machine has applied nothing, and whose leader falls silent."""
    raft = make_raft(configuration=configuration, log=[1] * 20)
    turns = Turns(raft)
    raft.step(Heartbeat(N2, N1, 1, 20), 0)
    while raft.has_ready:
        ready = turns.take()
        if ready.sequence:
            raft.step(Persisted(ready.sequence), 0)
    assert (raft.commit_index, raft.applied_index) == (20, 0)
    return raft


@pytest.mark.parametrize(
    "configuration", [voters_of(1, 2, 3), Configuration({2, 3}, outgoing={1, 2})], ids=str
)
def test_whose_machine_is_behind_lets_others_go_first_once(configuration: Configuration) -> None:
    raft = behind(configuration)
    first = raft.deadline
    assert E <= first < 2 * E
    raft.step(TimePassed(), first)
    assert (raft.role, raft.deadline) == (Role.FOLLOWER, first + E)
    raft.step(TimePassed(), first + E)
    assert raft.role is Role.PRE_CANDIDATE
    # And no more, however long it takes.
    raft.step(TimePassed(), raft.deadline)
    assert [type(message) for message in Turns(raft, 9).take().messages].count(PreVote) == 2 * (
        len(raft.other_voters())
    )


def test_it_stands_back_again_when_it_has_heard_a_leader() -> None:
    raft = behind(voters_of(1, 2, 3))
    raft.step(TimePassed(), raft.deadline)
    raft.step(Heartbeat(N2, N1, 1, 20), raft.now)
    deadline = raft.deadline
    raft.step(TimePassed(), deadline)
    assert (raft.role, raft.deadline) == (Role.FOLLOWER, deadline + E)


def test_whose_machine_is_level_does_not_wait() -> None:
    raft = behind(voters_of(1, 2, 3))
    raft.step(Applied(20), 0)
    raft.step(TimePassed(), raft.deadline)
    assert raft.role is Role.PRE_CANDIDATE


def test_a_ready_one_leads_after_a_crash() -> None:
    for seed in range(10):
        network = Network(seed=seed)
        network.elect(1)
        network.hang(2)
        network.propose(1, b"x")
        network.wait(E)
        network.crash(1)
        network.wait(4 * E)
        assert network.leaders == [3]


def test_without_a_ready_one_an_election_takes_one_timeout_more() -> None:
    network = Network()
    network.elect(1)
    network.hang(2)
    network.hang(3)
    network.propose(1, b"x")
    network.wait(E)
    network.crash(1)
    network.wait(4 * E)
    assert network.leaders


# A machine that hangs


def hanging(*others: int) -> Network:
    """Node 1 leads, and its machine hangs at a command that the others
    have applied, but for some.
    """
    network = Network()
    network.elect(1)
    network.wait(E)
    for node_id in (1, *others):
        network.hang(node_id)
    network.propose(1, b"x")
    network.deliver()
    return network


def test_a_leader_whose_machine_hangs_hands_over_to_one_that_is_ahead() -> None:
    network = hanging(2)
    network.wait(E - 1)
    assert network.leaders == [1]
    network.wait(H + 1)
    assert network.leaders == [3]
    assert network.reliefs == [(1, Relief(3, E))]
    assert (network.answered, network.refused) == ([], []), "no caller has asked for it"


def test_if_no_machine_is_ahead_nothing_happens() -> None:
    network = hanging(2, 3)
    term = network.nodes[1].term
    network.wait(30 * E)
    assert (network.leaders, network.nodes[1].term, network.reliefs) == ([1], term, [])
    network.go_on(3)
    network.wait(E + H)
    assert network.leaders == [3]


def test_a_machine_that_moves_is_slow_and_does_not_hang() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    for token in range(5):
        raft.step(Propose(token, b""), 0)
    ready = turns.take()
    raft.step(Persisted(ready.sequence), 0)
    raft.step(AppendEntriesReply(N2, N1, 1, 6, commit=6, applied=6), 0)
    turns.take()
    for index in range(2, 7):
        now = (index - 1) * (E - 1)
        raft.step(TimePassed(), now)
        assert not [
            message
            for message in turns.take().messages
            if isinstance(message, Heartbeat) and message.target == N3
        ]
        raft.step(Applied(index), now)
    assert raft.state.machine_due == NEVER  # type: ignore[union-attr]  # it leads


def test_two_whose_machines_hang_in_turn_do_not_call_each_other_all_the_time() -> None:
    """Each is ahead of the other whenever it does not lead."""
    network = Network([1, 2])
    network.elect(1)
    network.wait(E)
    start = network.now
    for _ in range(100):
        leader = network.leader or 1
        if leader not in network.hung:
            network.hang(leader)
            if 3 - leader in network.hung:
                network.go_on(3 - leader)
        network.propose(leader, b"x")
        network.wait(E)
    assert len(network.reliefs) == 2 * (network.now - start) // (10 * E)


def test_a_sole_voter_has_nobody_to_ask() -> None:
    network = Network([1])
    network.wait(0)
    network.hang(1)
    network.propose(1, b"x")
    network.deliver()
    assert network.nodes[1].deadline == NEVER


@pytest.mark.parametrize("end", ["timeout", "demoted", "deposed"])
def test_a_hand_over_that_nobody_has_asked_for_ends_without_an_answer(end: str) -> None:
    raft, turns = leader_of({2: (100, 0), 3: (99, 99)})
    raft.step(Propose("x", b""), 0)
    ready = turns.take()
    raft.step(Persisted(ready.sequence), 0)
    raft.step(AppendEntriesReply(N2, N1, raft.term, 101), 0)
    turns.take()
    raft.step(TimePassed(), E)
    assert {
        message.target for message in turns.take().messages if isinstance(message, Heartbeat)
    } == {N2, N3}
    raft.step(HeartbeatReply(N3, N1, raft.term, 99, applied=101), E)
    raft.step(TimePassed(), E + H)
    assert turns.take().relief == Relief(3, 0)
    assert raft.status().transfer_target == 3
    assert raft.waiting() == []
    if end == "timeout":
        raft.step(TimePassed(), 2 * E + H)
    elif end == "demoted":
        put_in_force(raft, voters_of(1, 2, learners=[3]), E + H)
    else:
        raft.step(Heartbeat(N2, N1, raft.term + 1, 0), E + H)
    ready = turns.take()
    assert raft.status().transfer_target is None
    assert (ready.answered, ready.refused, ready.relief) == ((), (), None)
