"""Diagnostic messages for a group without a leader and for an uncommitted entry."""

from __future__ import annotations

import pytest

from tests.support.core.harness import E, make_leader, make_raft, voters_of
from trioraft._types import NEVER, Member
from trioraft.core import (
    AppendEntriesReply,
    Campaign,
    Configuration,
    DiskSpace,
    Event,
    GroupConfig,
    Heartbeat,
    PreVoteReply,
    Propose,
    Removed,
    why_behind,
    why_no_leader,
    why_not_committed,
)

N1, N2, N3 = Member(1), Member(2), Member(3)
ALL_LIVE = {2: NEVER, 3: NEVER, 4: NEVER, 5: NEVER}


@pytest.mark.parametrize(
    ("voters", "liveness", "events", "reason"),
    [
        ((1, 2, 3), {}, [], "nodes 2 and 3 are unreachable, and there is no majority without them"),
        ((1, 2), {}, [], "node 2 is unreachable, and there is no majority without it"),
        ((1, 2, 3, 4, 5), {2: NEVER}, [], "nodes 3, 4 and 5 are unreachable"),
        ((1, 2, 3), ALL_LIVE, [], "an election is in progress"),
        (
            (1, 2, 3),
            ALL_LIVE,
            [Campaign()],
            "nodes 2 and 3 are up but not responding for this group",
        ),
        ((1, 2), ALL_LIVE, [Campaign()], "node 2 is up but not responding for this group"),
        (
            (1, 2, 3, 4, 5),
            ALL_LIVE,
            [
                Campaign(),
                PreVoteReply(N2, N1, 1, granted=False),
                PreVoteReply(N3, N1, 1, granted=False),
            ],
            "an election is in progress",
        ),
        (
            (1, 2, 3),
            ALL_LIVE,
            [
                Campaign(),
                PreVoteReply(N2, N1, 1, granted=False),
                PreVoteReply(N3, N1, 1, granted=False),
            ],
            "the other voters reject node 1",
        ),
        ((1, 2, 3), ALL_LIVE, [DiskSpace(False)], "the disk of node 1 is full"),
        ((1, 2, 3), ALL_LIVE | {1: 0}, [], "the disk of node 1 is not completing writes"),
        ((1, 2, 3), {}, [Heartbeat(N2, N1, 1, 0)], "the last leader, node 2, is not responding"),
        ((1, 2, 3), ALL_LIVE, [Removed(N2, N1, 1, 1)], "node 1 has been removed from the group"),
    ],
)
def test_why_there_is_no_leader(
    voters: tuple[int, ...], liveness: dict[int, int], events: list[Event], reason: str
) -> None:
    raft = make_raft(configuration=voters_of(*voters), log=[1], liveness=liveness)
    for event in events:
        raft.step(event, 0)
    assert why_no_leader(raft, E).startswith(reason)
    assert why_not_committed(raft, 2, E).startswith(reason), "nor is anything committed then"


def test_a_follower_explains_an_unknown_outcome() -> None:
    raft = make_raft(log=[1], liveness=ALL_LIVE)
    raft.step(Heartbeat(N2, N1, 1, 0), 0)
    assert (
        why_not_committed(raft, 1, 0) == "node 2 is now the leader and has not reported the outcome"
    )
    raft.step(DiskSpace(False), 0)
    assert why_not_committed(raft, 1, 0) == "the disk of node 1 is full: free some space"


def test_a_leader_names_the_nodes_that_block_a_commit() -> None:
    liveness = dict(ALL_LIVE)
    raft, turns = make_leader(liveness=liveness)
    raft.step(Propose("x", b"x"), 0)
    turns.settle(0)
    assert why_not_committed(raft, 2, 0).startswith(
        "nodes 2 and 3 have not stored it: check for a full"
    )
    raft.step(AppendEntriesReply(N2, N1, 1, 2), 0)
    assert why_not_committed(raft, 2, 0).startswith("node 3 has not stored it")
    raft.step(AppendEntriesReply(N3, N1, 1, 2), 0)
    assert why_not_committed(raft, 2, 0) == "it is about to be committed"
    liveness.clear()
    assert why_not_committed(raft, 3, 0).startswith("nodes 2 and 3 are unreachable")


def test_an_unreachable_node_is_named_with_its_last_response_time() -> None:
    raft = make_raft(log=[1], liveness={2: E, 3: 0})
    text = why_no_leader(raft, 10 * E)
    assert text.endswith(
        f"(node 2 last responded {10 * E // 1000} s ago, node 3 has not responded since this node"
        " started)"
    )


def test_a_joint_configuration_is_reported_as_needing_two_majorities() -> None:
    raft = make_raft(configuration=Configuration({1, 2, 3}, outgoing={1, 4}), log=[1], liveness={})
    assert why_no_leader(raft, E).endswith("needs both the old and new majority")


@pytest.mark.parametrize("memory", [1, 1 << 20])
def test_a_live_member_that_makes_no_progress_is_named(memory: int) -> None:
    config = GroupConfig(log_memory_bytes_max=memory)
    raft, turns = make_leader(liveness=ALL_LIVE, config=config)
    assert why_behind(raft, 9 * E) is None, "all have everything"
    for number in range(3):
        raft.step(Propose(number, b"x" * 1000), 0)
    turns.settle(0)
    raft.step(AppendEntriesReply(N2, N1, 1, 4), 0)
    turns.settle(0)
    assert raft.commit_index == 4
    if memory > 1:
        assert why_behind(raft, 0) is None, "that may take a moment"
    assert str(why_behind(raft, 9 * E)).startswith("node 3 is up but 3 entries behind")
    assert why_behind(make_raft(log=[1]), 9 * E) is None, "only a leader knows"
