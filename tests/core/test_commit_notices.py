"""A member that asks for it hears of a commit without waiting for a node heartbeat."""

from __future__ import annotations

from tests.support.core.fast_path import N1, N2, N3, append, follower
from tests.support.core.harness import H, make_leader, make_raft, voters_of
from tests.support.core.steps import accept
from trioraft._types import NEVER
from trioraft.core import CommitNotice, CommitRequest, Committed, Heartbeat, Message, Propose, Raft

LIVE = dict.fromkeys((2, 3, 4), NEVER)


def proposed(count: int = 1, **options: object):
    """Return a leader with `count` uncommitted entries from index 2 on, and its steps."""
    leader, turns = make_leader(liveness=LIVE, **options)
    for number in range(count):
        leader.step(Propose(number, b"x"), 0)
    turns.settle(0)
    return leader, turns


def request(leader: Raft, node_id: int, index: int) -> None:
    leader.step(CommitRequest(leader.configuration.member(node_id), leader.me, 1, index), 0)


def notices(messages: list[Message]) -> list[tuple[int, int]]:
    return [(m.target.node_id, m.index) for m in messages if isinstance(m, CommitNotice)]


def test_only_the_member_that_asked_is_notified() -> None:
    leader, turns = proposed(2)
    accept(leader, N3, 2)
    accept(leader, N2, 2)
    request(leader, 2, 3)
    assert turns.settle(0) == [CommitNotice(N1, N2, 1, 2)]
    accept(leader, N2, 3)
    accept(leader, N3, 3)
    assert turns.settle(0) == [CommitNotice(N1, N2, 1, 3)]


def test_a_request_is_served_once_and_ends_at_its_index() -> None:
    leader, turns = proposed(2)
    request(leader, 2, 2)
    assert turns.settle(0) == []
    accept(leader, N2, 2)
    request(leader, 2, 2)
    assert notices(turns.settle(0)) == [(2, 2)]
    accept(leader, N2, 3)
    assert (leader.commit_index, turns.settle(0)) == (3, [])


def test_a_member_outside_the_quorum_is_notified_once_it_has_the_entry() -> None:
    leader, turns = proposed()
    request(leader, 3, 2)
    accept(leader, N2, 2)
    assert (leader.commit_index, turns.settle(0)) == (2, [])
    accept(leader, N3, 2)
    assert notices(turns.settle(0)) == [(3, 2)]


def test_a_learner_is_notified_when_the_voters_commit() -> None:
    leader, turns = proposed(configuration=voters_of(1, 2, 3, learners=[4]))
    accept(leader, leader.configuration.member(4), 2)
    request(leader, 4, 2)
    assert turns.settle(0) == []
    accept(leader, leader.configuration.member(2), 2)
    assert notices(turns.settle(0)) == [(4, 2)]


def test_no_notice_repeats_the_commit_index_of_an_append() -> None:
    leader, turns = proposed()
    accept(leader, N2, 2)
    leader.step(Propose("next", b"x"), 0)
    turns.settle(0)
    request(leader, 2, 2)
    assert turns.settle(0) == []


def test_the_node_heartbeat_makes_up_for_a_lost_notice() -> None:
    leader, turns = proposed()
    request(leader, 2, 2)
    accept(leader, N2, 2)
    assert notices(turns.settle(0)) == [(2, 2)]
    assert leader.tell_commits(H) == [Committed(N1, N2, 1, 2)]


def test_a_follower_asks_once_for_each_new_last_index() -> None:
    driven = follower(is_short=True)
    assert driven.raft.request_commit() is None
    for last in (4, 5):
        driven.take(append(last, last, 3), now=40)
        assert driven.raft.request_commit() == CommitRequest(N1, N2, 1, last)
        assert driven.raft.request_commit() is None
    driven.take(CommitNotice(N2, N1, 1, 5), now=40)
    assert driven.raft.commit_index == 5


def test_a_follower_asks_a_new_leader_again() -> None:
    driven = follower(is_short=True)
    driven.take(append(4, 4, 3), now=40)
    driven.raft.request_commit()
    driven.take(Heartbeat(N3, N1, 2, 0), now=50)
    assert driven.raft.request_commit() == CommitRequest(N1, N3, 2, 4)


def test_a_notice_of_an_earlier_term_commits_nothing() -> None:
    driven = follower(is_short=True)
    driven.take(append(4, 4, 3, term=2), now=40)
    driven.take(CommitNotice(N2, N1, 1, 4), now=40)
    assert driven.raft.commit_index == 3


def test_only_a_replica_with_a_leader_asks() -> None:
    assert make_raft().request_commit() is None
    assert proposed()[0].request_commit() is None
