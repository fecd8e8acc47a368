"""Role and term transitions, and timers."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.conformance.replica import Replica
from tests.support.conformance.tables import Case, table
from trioraft._types import NEVER, NOTHING
from trioraft.core import (
    Campaign,
    Heartbeat,
    Message,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimePassed,
)


def hear_higher_term(replica: Replica) -> None:
    replica.hear(RequestVote, term=replica.raft.term + 1, last=NOTHING, transfer=True)


def be_refused(replica: Replica) -> None:
    kind: type[Message] = PreVoteReply if replica.role == "pre_candidate" else RequestVoteReply
    for other in replica.others:
        if replica.role != "follower":
            replica.hear(kind, source=other, granted=False)


def win_pre_vote(replica: Replica) -> None:
    for other in replica.others:
        if replica.role == "pre_candidate":
            replica.hear(PreVoteReply, source=other, term=replica.raft.term + 1, granted=True)


def start_over(replica: Replica) -> None:
    replica.now = replica.raft.deadline
    replica.step(TimePassed())
    win_pre_vote(replica)


MOVES: dict[tuple[str, str], Callable[[Replica], None]] = {
    ("follower", "follower"): hear_higher_term,
    ("follower", "candidate"): Replica.become_candidate,
    ("pre_candidate", "follower"): be_refused,
    ("pre_candidate", "candidate"): win_pre_vote,
    ("candidate", "follower"): be_refused,
    ("candidate", "candidate"): start_over,
    ("leader", "follower"): hear_higher_term,
    ("leader", "candidate"): lambda replica: replica.step(Campaign()),
}


@table("state_transitions", "role_change_matrix")
def test_role_change(case: Case) -> None:
    """The table forces roles at term 0. We reach them through events, so its terms are treated as
    increments.
    """
    replica = Replica()
    replica.become(case["from"])
    before = replica.raft.term
    MOVES[case["from"], case["to"]](replica)
    if case["allowed"]:
        assert (replica.role, replica.raft.term - before) == (case["to"], case["term_after"])
        assert replica.raft.leader == case["leader_after"]
    else:
        assert (replica.role, replica.raft.term) == (case["from"], before)


@table("state_transitions", "higher_term_message")
def test_higher_term_message(case: Case) -> None:
    """A leader with a quorum yields only to a transfer, so its case sets the transfer flag."""
    replica = Replica()
    replica.become(case["state"])
    transfer = case["state"] == "leader"
    replica.hear(
        RequestVote, source=case["from"], term=case["message_term"], last=NOTHING, transfer=transfer
    )
    assert (replica.role, replica.raft.term, replica.raft.leader) == (
        case["state_after"],
        case["term_after"],
        case["leader_after"],
    )
    assert replica.raft.log.last_index == case["last_index_after"]


@table("state_transitions", "term_update_on_append")
def test_term_update_on_append(case: Case) -> None:
    replica = Replica(term=0 if case["state"] == "leader" else 1)
    replica.become(case["state"])
    assert replica.raft.term == 1
    replica.hear_append(NOTHING, term=case["message_term"])
    assert (replica.role, replica.raft.term, replica.raft.leader) == (
        case["state_after"],
        case["term_after"],
        2,
    )


@table("state_transitions", "candidate_yields_to_leader")
def test_candidate_yields_to_leader(case: Case) -> None:
    replica = Replica(term=case["candidate_term"] - 1)
    replica.become_candidate()
    replica.hear_append(NOTHING, term=case["append_term"])
    assert (replica.role, replica.raft.term) == (case["state_after"], case["term_after"])


@pytest.fixture(scope="module")
def timeouts() -> list[int]:
    """Election timeouts drawn by the three replicas of a group, each from its own range."""
    replicas = [Replica(me=node_id) for node_id in (1, 2, 3)]
    return [replica.raft.draw_timeout() for replica in replicas for _ in range(3334)]


@table("state_transitions", "randomised_timeout")
def test_randomised_timeout(case: Case, timeouts: list[int]) -> None:
    """A tick is E / 10. At tick 13, the replicas that drew fewer than 14 ticks campaign."""
    tick = Replica().raft.timing.election_timeout / case["election_timeout"]
    share = sum(timeout < (case["elapsed_ticks"] + 1) * tick for timeout in timeouts) / len(
        timeouts
    )
    assert round(share, 1) == case["probability_of_campaign"]


def test_every_timeout_from_e_to_2e_is_drawn(timeouts: list[int]) -> None:
    """A rule from the table's description that its cases do not cover."""
    assert min(timeouts) >= 1000
    assert max(timeouts) < 2000
    assert {timeout // 100 for timeout in timeouts} == set(range(10, 20))


@table("state_transitions", "promotable")
def test_promotable(case: Case) -> None:
    replica = Replica(me=case["self"], voters=case["voters"])
    replica.now = 10_000
    replica.step(TimePassed())
    replica.step(Campaign())
    assert (replica.role == "leader") == case["may_campaign"]


def test_a_learner_never_campaigns() -> None:
    """A rule from the table's description that its cases do not cover."""
    learner = Replica(me=4, learners=[4])
    assert learner.raft.deadline == NEVER
    learner.now = 10_000
    learner.step(TimePassed())
    learner.step(Campaign())
    assert (learner.role, learner.sent) == ("follower", [])


@table(
    "state_transitions",
    "heartbeat_tick",
    leaves_out={
        0: (
            "Does not apply: a group has no heartbeat of its own; the pulse between two nodes"
            " speaks for all their groups."
        )
    },
)
def test_heartbeat_tick(case: Case) -> None:
    replica = Replica()
    replica.become(case["state"])
    replica.now += replica.raft.timing.heartbeat_interval
    replica.step(TimePassed())
    assert len(replica.take(Heartbeat)) == case["heartbeats_sent"]


def late_self_vote_after_losing(replica: Replica) -> None:
    replica.become_candidate()
    replica.hear(Heartbeat, commit=0)
    replica.sync()


def votes_before_the_own_is_durable(replica: Replica) -> None:
    """A node's own pre-vote needs no write, so it is never late. Its own vote counts only when that
    write completes, not an earlier one.
    """
    replica.hear_append(NOTHING, [1], term=1)
    older = replica.sequence
    replica.become_candidate()
    replica.hear(RequestVoteReply, source=2, granted=True)
    assert replica.role == "candidate"
    replica.sync(older)
    assert replica.role == "candidate"
    replica.sync()


@table("state_transitions", "late_local_acks")
def test_late_local_acks(case: Case) -> None:
    script = {
        "late self vote after losing": late_self_vote_after_losing,
        "late pre-vote self vote after becoming candidate": votes_before_the_own_is_durable,
    }[case["name"]]
    replica = Replica()
    replica.holds_writes = True
    script(replica)
    assert replica.role == case["state"]
