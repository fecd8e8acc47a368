"""When entries commit."""

from __future__ import annotations

from tests.support.conformance.replica import Replica
from tests.support.conformance.tables import Case, table
from trioraft._types import NOTHING, EntryId, Member
from trioraft.core import AppendEntriesReply, Configuration, Heartbeat, PreVote
from trioraft.core._membership import append_configuration
from trioraft.core._roles import Leader


def leader_of(term: int, log_terms: list[int], *, group_size: int = 3) -> Replica:
    """Create a leader of `term` with the given log.

    Entries with that term or a higher one become the leader's own, starting with its no-op.
    """
    older = [each for each in log_terms if each < term]
    leader = Replica(older, term=term - 1, voters=range(1, group_size + 1))
    leader.become_leader()
    while leader.raft.log.last_index < len(log_terms):
        leader.propose()
    return leader


@table("commit_rules", "own_term_only")
def test_own_term_only(case: Case) -> None:
    """Where the table gives the leader an entry above its term, ours uses the leader's term."""
    leader = leader_of(
        case["leader_term"], case["log_terms"], group_size=len(case["match_indexes"])
    )
    for node_id, match in enumerate(case["match_indexes"][1:], 2):
        leader.hear_ack(node_id, match)
    assert leader.raft.status().match == dict(enumerate(case["match_indexes"], 1))
    assert leader.raft.commit_index == case["committed"]


@table("commit_rules", "leader_commits_own_term")
def test_leader_commits_own_term(case: Case) -> None:
    leader = leader_of(case["leader_term"], [*case["log_terms"], 3, 3], group_size=2)
    leader.hear_ack(2, case["ack_from_2_at"])
    assert leader.raft.commit_index == case["committed"]


@table("commit_rules", "majority_ack")
def test_majority_ack(case: Case) -> None:
    leader = leader_of(1, [1], group_size=case["group_size"])
    for other in leader.others:
        leader.hear_ack(other, 1)
    assert leader.raft.commit_index == 1
    leader.propose()
    for other in case["acks_from"]:
        leader.hear_ack(other, 2)
    assert (leader.raft.commit_index == 2) == case["committed"]


def test_the_leaders_disk_counts_like_any_other() -> None:
    """Dissertation 10.2.1: an entry can commit before it is durable on the leader, and the leader
    alone is not a majority.
    """
    leader = leader_of(1, [1])
    leader.hear_ack(2, 1)
    leader.holds_writes = True
    leader.propose()
    leader.hear_ack(2, 2)
    assert leader.raft.commit_index == 1
    leader.hear_ack(3, 2)
    assert leader.raft.commit_index == 2
    assert leader.applied == [1]
    leader.sync()
    assert leader.applied == [1, 2]


@table("commit_rules", "preceding_entries_commit_too")
def test_preceding_entries_commit_too(case: Case) -> None:
    leader = leader_of(
        case["leader_term"], [*case["old_log_terms"], case["leader_term"], case["leader_term"]]
    )
    leader.hear_ack(2, leader.raft.log.last_index)
    assert leader.terms == case["committed_terms"]
    assert leader.applied == list(range(1, len(case["committed_terms"]) + 1))


@table("commit_rules", "follower_applies_prefix")
def test_follower_applies_prefix(case: Case) -> None:
    follower = Replica(term=1)
    follower.hear_append(NOTHING, [1] * case["entries"], commit=case["leader_commit"])
    assert follower.applied == case["applied"]


@table("commit_rules", "heartbeat_commit")
def test_heartbeat_commit(case: Case) -> None:
    follower = Replica(case["log_terms"])
    follower.hear(Heartbeat, commit=case["committed"])
    assert follower.raft.commit_index == case["committed"]
    follower.hear(Heartbeat, commit=case["heartbeat_commit"])
    assert follower.raft.commit_index == case["after"]
    follower.hear(Heartbeat, commit=case["committed"] - 1)
    assert follower.raft.commit_index == case["after"]


@table("commit_rules", "heartbeat_commit_is_clipped")
def test_heartbeat_commit_is_clipped(case: Case) -> None:
    """Heartbeats are sent only on demand. Here, a member's pre-vote triggers one."""
    leader = leader_of(2, [1] * (case["leader_committed"] - 1) + [2])
    leader.hear_ack(3, case["leader_committed"])
    leader.hear_ack(2, case["match"])
    assert leader.raft.commit_index == case["leader_committed"]
    leader.sent.clear()
    leader.hear(PreVote, source=2, term=3, last=EntryId(1, case["match"]))
    assert leader.take_one(Heartbeat).commit == case["heartbeat_commit"]


@table("commit_rules", "match_tracker_scripts")
def test_match_tracker_script(case: Case) -> None:
    """The first voter is the leader. Its match index is its durable index, which is never below its
    first entry.
    """
    first, *others = ids(case["voters"])
    leader = leader_of(2, [1] * (case["start_index"] - 1) + [2], group_size=1 + len(others))
    for op, argument, *rest in case["ops"]:
        match op:
            case "match":
                (node_id,), (index,) = ids([argument]), rest
                leader.holds_writes = node_id != first
                while leader.raft.log.last_index < index:
                    leader.propose()
                if node_id != first:
                    source = Member(
                        node_id, leader.raft.configuration.replicas.get(node_id, NOTHING)
                    )
                    leader.step(AppendEntriesReply(source, leader.raft.me, leader.raft.term, index))
            case "commit":
                assert leader.raft.commit_index == argument
            case "config" if set(ids(argument)) != leader.raft.configuration.voters:
                assert isinstance(leader.raft.state, Leader)
                index = leader.raft.log.last_index + 1
                added = set(ids(argument)) - leader.raft.configuration.voters
                changed = Configuration(
                    ids(argument), replicas=dict.fromkeys(added, EntryId(2, index)), index=index
                )
                append_configuration(leader.raft, leader.raft.state, changed, leader.now)
                leader.settle()


def ids(names: list[str]) -> list[int]:
    """Turn names such as ``a`` or ``s1`` into node ids."""
    return [int(name[1:]) if name[1:] else ord(name) - ord("a") + 1 for name in names]
