"""A replica with an implausibly high term is isolated, and the group keeps working."""

from __future__ import annotations

import random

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
from trioraft._errors import InvariantError
from trioraft._types import NOTHING, EntryId, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    AttachRefused,
    Campaign,
    Configuration,
    Detach,
    Durable,
    GroupConfig,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVote,
    PreVoteReply,
    Propose,
    Raft,
    Removed,
    RequestVote,
    RequestVoteReply,
    Role,
    TimeoutNow,
    Timing,
)
from trioraft.core._replica import TERM_GAP_MAX

N1, N2, N3 = Member(1), Member(2), Member(3)
LAST = (1 << 63) - 1
FROM_NODE_3: list[Message] = [
    AppendEntries(N3, N1, LAST, NOTHING, 0),
    AppendEntriesReply(N3, N1, LAST, 1),
    Attach(N3, N1, LAST),
    AttachRefused(N3, N1, LAST),
    Detach(N3, N1, LAST),
    Heartbeat(N3, N1, LAST, 0),
    HeartbeatReply(N3, N1, LAST, 0),
    InstallSnapshot(N3, N1, LAST, EntryId(LAST, 9), voters_of(1, 2, 3)),
    PreVote(N3, N1, LAST, EntryId(1, 9)),
    PreVoteReply(N3, N1, LAST, granted=False),
    PreVoteReply(N3, N1, LAST, granted=True),
    Removed(N3, N1, LAST, 9),
    RequestVote(N3, N1, LAST, EntryId(1, 9), transfer=True),
    RequestVoteReply(N3, N1, LAST, granted=False),
    TimeoutNow(N3, N1, LAST),
]


@pytest.mark.parametrize("message", FROM_NODE_3, ids=lambda message: type(message).__name__)
@pytest.mark.parametrize("is_leading", [True, False])
def test_messages_with_an_implausible_term_are_dropped(message: Message, is_leading: bool) -> None:
    raft, turns = make_leader() if is_leading else (make_raft(log=[1], term=1), None)
    term, role = raft.term, raft.role
    raft.step(message, 1)
    assert (raft.term, raft.role, raft.dropped) == (term, role, {"term out of reach": 1})
    assert (
        f"node 3 is in term {LAST} and this replica in term {term}" in raft.status().mismatches[3]
    )
    if turns is not None:
        raft.step(Propose("still", b"there"), 1)
        assert turns.take().accepted


def test_a_group_works_despite_a_replica_with_an_implausible_term() -> None:
    network = Network(terms={3: LAST - 1})
    network.elect(1)
    network.wait(E)
    network.wait(20 * E)
    one, three = network.nodes[1], network.nodes[3]
    assert (network.leader, one.term, three.term) == (1, 1, LAST - 1)
    network.step(1, Propose("on", b"it goes"))
    network.wait(E)
    assert one.commit_index == one.log.last_index == network.nodes[2].commit_index
    # Both sides report the cause.
    assert "Replace the replica" in one.status().mismatches[3]
    assert "Replace the replica" in three.status().mismatches[1]


def test_a_term_gap_up_to_the_limit_is_accepted() -> None:
    raft = make_raft(log=[1], term=1)
    raft.step(Heartbeat(N3, N1, 1 + TERM_GAP_MAX, 0), 0)
    assert (raft.term, raft.leader, raft.status().mismatches) == (1 + TERM_GAP_MAX, 3, {})


@pytest.mark.parametrize(
    "message",
    [
        PreVote(N3, N1, 2, EntryId(LAST, 9)),
        RequestVote(N3, N1, 2, EntryId(LAST, 9), transfer=True),
        AppendEntries(N3, N1, 2, EntryId(LAST, 9), 0),
        AppendEntries(N3, N1, 2, NOTHING, 0, entries_of([LAST])),
        InstallSnapshot(N3, N1, 2, EntryId(LAST, 9), voters_of(1, 2, 3)),
    ],
    ids=lambda message: type(message).__name__,
)
def test_an_entry_term_above_the_message_term_is_malformed(message: Message) -> None:
    """Such a candidate would win every election, although it may lack committed entries."""
    raft = make_raft(log=[1], term=1)
    raft.step(message, 0)
    assert (raft.term, raft.log.last_index, raft.dropped) == (1, 1, {"malformed": 1})
    assert not raft.messages


def joining() -> Raft:
    return Raft(
        Member(4),
        Configuration(()),
        Durable(),
        config=GroupConfig(),
        timing=Timing(),
        random=random.Random(0),
        liveness={},
        now=0,
        awaits_number=True,
    )


@pytest.mark.parametrize("term", [1, LAST])
def test_a_joining_replica_rejects_an_implausible_term_or_number(term: int) -> None:
    """Otherwise it could never accept the lower replica number that its real group assigns."""
    raft = joining()
    raft.step(AppendEntries(N1, Member(4, EntryId(LAST, 9)), term, NOTHING, 0), 0)
    assert (raft.term, raft.me, raft.awaits_number) == (0, Member(4), True)
    me = Member(4, EntryId(9, 9))
    raft.step(AppendEntries(N1, me, TERM_GAP_MAX, NOTHING, 0, entries_of([1])), 0)
    assert (raft.term, raft.log.last_index, raft.me) == (TERM_GAP_MAX, 1, me)
    assert len(Turns(raft).settle(0)) == 1


def test_the_last_term_has_no_successor() -> None:
    raft = make_raft(configuration=Configuration.bootstrap({1}), term=LAST)
    assert raft.status().role is Role.FOLLOWER
    with pytest.raises(InvariantError, match=f"term {LAST} is the highest possible"):
        raft.step(Campaign(), 0)
