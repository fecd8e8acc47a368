"""Members report their applied index, and those that have caught up are preferred as leader."""

from __future__ import annotations

import pytest

from tests.support.core.harness import E, H, Network, Turns, make_leader, make_raft, voters_of
from tests.support.core.steps import ALL_LIVE, N1, N2, N3, put_in_force, told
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
    """Return the applied indexes that a node has reported."""
    said = [
        message
        for message in network.sent
        if isinstance(message, AppendEntriesReply | HeartbeatReply)
    ]
    return [message.applied for message in said if message.source.node_id == source]


# Reporting the applied index


def test_a_follower_reports_its_applied_index_again_after_catching_up() -> None:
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


def test_a_small_apply_lag_triggers_no_extra_message() -> None:
    network = Network()
    network.elect(1)
    network.wait(E)
    for _ in range(3):
        network.propose(1, *MANY[:APPLY_LAG_MAX])
        network.wait(E)
    kinds = [type(message).__name__ for message in network.sent if message.source == N3][-2:]
    assert kinds == ["AppendEntriesReply", "AppendEntriesReply"]


def test_a_members_applied_index_is_reset_when_it_restarts() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    turns.settle(0)
    raft.step(HeartbeatReply(N2, N1, 1, 1, applied=1), 0)
    # A response that waited for the disk carries an older applied index.
    raft.step(AppendEntriesReply(N2, N1, 1, 1, commit=1, applied=0), 0)
    assert raft.status().applied == {2: 1, 3: 0}
    raft.step(PeerUp(2), 0)
    assert raft.status().applied == {2: 0, 3: 0}


# Leadership transfer


def leader_of(
    levels: dict[int, tuple[int, int]], configuration: Configuration | None = None
) -> tuple[Raft, Turns]:
    """Make node 1 the leader. `levels` gives each other node's match index and applied index."""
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
def test_transfer_picks_the_voter_that_could_serve_soonest(
    levels: dict[int, tuple[int, int]], best: int
) -> None:
    raft, turns = leader_of(levels)
    raft.step(TransferLeadership("t"), 0)
    assert raft.status().transfer_target == best
    turns.settle(0)


def test_a_removed_leader_transfers_to_a_caught_up_voter() -> None:
    raft, turns = leader_of({2: (100, 10), 3: (100, 99)})
    put_in_force(raft, voters_of(2, 3), 1)
    turns.settle(0)
    for member in (N2, N3):
        raft.step(AppendEntriesReply(member, N1, raft.term, raft.log.last_index), 0)
    assert raft.role is Role.FOLLOWER
    assert told(turns.settle(0)) == [N3]


# Campaigning


def behind(configuration: Configuration) -> Raft:
    """Return a follower of node 2 that has applied nothing, and whose leader then goes silent."""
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
def test_a_voter_with_apply_lag_defers_campaigning_once(configuration: Configuration) -> None:
    raft = behind(configuration)
    first = raft.deadline
    assert E <= first < 2 * E
    raft.step(TimePassed(), first)
    assert (raft.role, raft.deadline) == (Role.FOLLOWER, first + E)
    raft.step(TimePassed(), first + E)
    assert raft.role is Role.PRE_CANDIDATE
    # It defers only once, however long the election takes.
    raft.step(TimePassed(), raft.deadline)
    assert [type(message) for message in Turns(raft, 9).take().messages].count(PreVote) == 2 * (
        len(raft.other_voters())
    )


def test_it_defers_again_after_hearing_from_a_leader() -> None:
    raft = behind(voters_of(1, 2, 3))
    raft.step(TimePassed(), raft.deadline)
    raft.step(Heartbeat(N2, N1, 1, 20), raft.now)
    deadline = raft.deadline
    raft.step(TimePassed(), deadline)
    assert (raft.role, raft.deadline) == (Role.FOLLOWER, deadline + E)


def test_a_voter_without_apply_lag_does_not_defer() -> None:
    raft = behind(voters_of(1, 2, 3))
    raft.step(Applied(20), 0)
    raft.step(TimePassed(), raft.deadline)
    assert raft.role is Role.PRE_CANDIDATE


def test_a_caught_up_voter_leads_after_a_crash() -> None:
    for seed in range(10):
        network = Network(seed=seed)
        network.elect(1)
        network.hang(2)
        network.propose(1, b"x")
        network.wait(E)
        network.crash(1)
        network.wait(4 * E)
        assert network.leaders == [3]


def test_an_election_takes_one_more_timeout_if_all_voters_lag() -> None:
    network = Network()
    network.elect(1)
    network.hang(2)
    network.hang(3)
    network.propose(1, b"x")
    network.wait(E)
    network.crash(1)
    network.wait(4 * E)
    assert network.leaders


# Hung state machines


def hanging(*others: int) -> Network:
    """Make node 1 the leader, and hang the state machines of node 1 and `others` on a command."""
    network = Network()
    network.elect(1)
    network.wait(E)
    for node_id in (1, *others):
        network.hang(node_id)
    network.propose(1, b"x")
    network.deliver()
    return network


def test_a_leader_with_a_hung_state_machine_transfers_to_a_voter_ahead() -> None:
    network = hanging(2)
    network.wait(E - 1)
    assert network.leaders == [1]
    network.wait(H + 1)
    assert network.leaders == [3]
    assert network.reliefs == [(1, Relief(3, E))]
    assert (network.answered, network.refused) == ([], []), "no caller has asked for it"


def test_no_transfer_happens_if_no_voter_is_ahead() -> None:
    network = hanging(2, 3)
    term = network.nodes[1].term
    network.wait(30 * E)
    assert (network.leaders, network.nodes[1].term, network.reliefs) == ([1], term, [])
    network.go_on(3)
    network.wait(E + H)
    assert network.leaders == [3]


def test_a_slow_state_machine_is_not_considered_hung() -> None:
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


def test_transfers_between_alternately_hung_nodes_are_rate_limited() -> None:
    """Whichever node is the follower is ahead of the leader."""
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


def test_a_sole_voter_sets_no_timer_for_a_hung_state_machine() -> None:
    network = Network([1])
    network.wait(0)
    network.hang(1)
    network.propose(1, b"x")
    network.deliver()
    assert network.nodes[1].deadline == NEVER


@pytest.mark.parametrize("end", ["timeout", "demoted", "deposed"])
def test_an_automatic_transfer_ends_without_a_result(end: str) -> None:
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
