"""Linearizable reads: which heartbeat responses confirm a leader, and which do not."""

from __future__ import annotations

import pytest

from tests.support.core.harness import E, H, Network, Turns, make_leader, make_raft, voters_of
from tests.support.core.steps import ALL_LIVE, N1, N2, N3, N4, answer, ask, put_in_force
from trioraft._errors import BusyError, NotLeaderError
from trioraft._types import NEVER, EntryId, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Campaign,
    Configuration,
    Detach,
    DiskSpace,
    GroupConfig,
    Heartbeat,
    HeartbeatReply,
    Persisted,
    PreVoteReply,
    Propose,
    Raft,
    Read,
    Ready,
    RequestVoteReply,
    Role,
    TimePassed,
    TransferLeadership,
)
from trioraft.core._reads import READS_MAX


def rounds(ready: Ready) -> list[tuple[int, int]]:
    """Return the target node and round number of each read heartbeat."""
    return [
        (message.target.node_id, message.round)
        for message in ready.messages
        if isinstance(message, Heartbeat) and message.round
    ]


def test_one_round_serves_all_that_wait() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    assert not raft.has_ready
    ready = ask(raft, turns, "a", "b", "c")
    assert rounds(ready) == [(2, 1), (3, 1)]
    assert ready.answered == ()
    assert raft.deadline == H
    answer(raft, N3, 1)
    assert turns.take().answered == (("a", 1), ("b", 1), ("c", 1))
    assert (raft.deadline, raft.has_ready) == (NEVER, False)
    # A late response to a completed round has no effect.
    answer(raft, N2, 1)
    assert (raft.deadline, raft.has_ready) == (NEVER, False)


def test_a_round_in_flight_does_not_confirm_a_read_that_comes_later() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    ask(raft, turns, "a")
    assert rounds(ask(raft, turns, "b", "c")) == []
    answer(raft, N2, 1)
    ready = turns.take()
    assert ready.answered == (("a", 1),)
    assert rounds(ready) == [(2, 2), (3, 2)]
    # Responses to the previous round do not confirm it either, however many arrive.
    answer(raft, N3, 1)
    answer(raft, N2, 1)
    assert not raft.has_ready
    answer(raft, N3, 2)
    assert turns.take().answered == (("b", 1), ("c", 1))


def test_a_round_has_the_commit_index_of_when_it_was_sent() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    raft.step(Propose("x", b"x"), 0)
    turns.settle(0)
    ask(raft, turns, "before")
    raft.step(AppendEntriesReply(N2, N1, 1, 2), 0)
    turns.settle(0)
    assert raft.commit_index == 2
    raft.step(Read(["behind"]), 0)
    answer(raft, N2, 1)
    assert turns.take().answered == (("before", 1),)
    answer(raft, N2, 2)
    assert turns.take().answered == (("behind", 2),)


def test_round_numbers_are_not_reused_across_role_changes() -> None:
    network = Network()
    network.elect(1)
    network.read_index(1, "a")
    network.deliver()
    for leader, target in [(1, 2), (2, 1)]:
        network.transfer(leader, target)
        network.deliver()
    network.read_index(1, "b")
    network.deliver()
    numbers = {
        m.round for m in network.sent if isinstance(m, Heartbeat) and m.round and m.source == N1
    }
    assert numbers == {1, 2}
    assert [answer for answer in network.answered if answer[0] in "ab"] == [("a", 1), ("b", 3)]


@pytest.mark.parametrize(
    "between", ["nothing", "a commit", "another configuration", "another term"]
)
def test_no_late_response_confirms_a_later_round(between: str) -> None:
    """A response that predates a round does not prove leadership at the time of that round."""
    raft, turns = make_leader(liveness=ALL_LIVE)
    seen = set()
    for number in range(1, 4):
        ((_, asked), *_) = rounds(ask(raft, turns, f"{number}"))
        for earlier in seen:
            answer(raft, N3, earlier)
        assert turns.take().answered == ()
        assert asked not in seen
        seen.add(asked)
        answer(raft, N2, asked)
        assert len(turns.take().answered) == 1
        if between == "a commit":
            raft.step(Propose("x", b"x"), 0)
            turns.settle(0)
            raft.step(AppendEntriesReply(N2, N1, raft.term, raft.log.last_index), 0)
        elif between == "another configuration":
            put_in_force(raft, voters_of(1, 2, 3, learners=range(4, 4 + number % 2)))
        elif between == "another term":
            lead_again(raft, turns)
        turns.settle(0)


def lead_again(raft: Raft, turns: Turns) -> None:
    """Have a leader step down and be elected in a later term, with its first entry committed."""
    raft.step(HeartbeatReply(N3, N1, raft.term + 1, 0), 0)
    raft.step(Campaign(), 0)
    raft.step(PreVoteReply(N2, N1, raft.term + 1, granted=True), 0)
    turns.settle(0)
    raft.step(RequestVoteReply(N2, N1, raft.term, granted=True), 0)
    turns.settle(0)
    raft.step(AppendEntriesReply(N2, N1, raft.term, raft.log.last_index), 0)
    turns.settle(0)
    assert raft.role is Role.LEADER


def test_the_response_to_a_stale_heartbeat_omits_its_round() -> None:
    """Round numbers restart at one after a restart, so a later term can reuse a number."""
    follower = make_raft(2, term=2)
    follower.step(Heartbeat(N1, N2, 1, 0, 1), 0)
    (late,) = Turns(follower).settle(0)
    assert late.term == 2
    raft, turns = make_leader(term=1, liveness=ALL_LIVE)
    assert rounds(ask(raft, turns, "a")) == [(2, 1), (3, 1)]
    # By now, node 2 may have helped to elect another leader.
    raft.step(late, 0)
    assert (raft.term, turns.take().answered) == (2, ())


def test_RD_1_old_leader() -> None:
    network = Network()
    network.elect(1)
    network.isolate(1)
    network.elect(2)
    network.propose(2, b"x=2")
    network.deliver()
    assert network.leaders == [1, 2]
    network.read_index(1, "x")
    network.deliver()
    assert network.answered == []
    network.wait(E)
    assert network.leaders == [2]
    ((token, error),) = network.refused
    assert (token, type(error)) == ("x", NotLeaderError)
    network.heal()
    network.wait(2 * E)
    assert network.answered == []
    assert {raft.deadline for raft in network.nodes.values()} == {NEVER}


def test_RD_2_new_leader_before_its_first_commit() -> None:
    raft, turns = make_leader(log=[1, 1], liveness=ALL_LIVE, is_settled=False)
    turns.settle(0)
    raft.step(Read(["a"]), 0)
    raft.step(Read(["b"]), 0)
    # Its commit index may be lower than what the previous leader has acknowledged to clients.
    assert (raft.commit_index, raft.has_ready) == (0, False)
    raft.step(AppendEntriesReply(N2, N1, 2, 2), 0)
    assert rounds(turns.take()) == []
    raft.step(AppendEntriesReply(N2, N1, 2, 3), 0)
    ready = turns.take()
    assert rounds(ready) == [(2, 1), (3, 1)]
    answer(raft, N2, 1)
    assert turns.take().answered == (("a", 3), ("b", 3))


def test_RD_5_the_read_index_does_not_wait_for_the_state_machine() -> None:
    """It is the group, not the core, that delays a read until the read index is applied."""
    raft, turns = make_leader(liveness=ALL_LIVE)
    raft.step(Propose("x", b"x"), 0)
    raft.step(Persisted(turns.take().sequence), 0)
    raft.step(AppendEntriesReply(N2, N1, 1, 2), 0)
    raft.step(Read(["a"]), 0)
    assert [entry.index for entry in turns.take().committed] == [2]
    answer(raft, N2, 1)
    assert turns.take().answered == (("a", 2),)
    assert raft.applied_index == 1


@pytest.mark.parametrize("has_begun", [False, True])
def test_RD_10_step_down_with_reads_waiting(has_begun: bool) -> None:
    raft, turns = make_leader(liveness=ALL_LIVE, is_settled=has_begun)
    turns.settle(0)
    for token in ("a", "b"):
        raft.step(Read([token]), 0)
    if has_begun:
        turns.take()
    raft.step(Read(["c"]), 0)
    raft.step(AppendEntries(N2, N1, 5, EntryId(1, 1), 0), 0)
    ready = turns.take()
    assert [(token, type(error), error.leader) for token, error in ready.refused] == [
        (token, NotLeaderError, 2) for token in "abc"
    ]  # type: ignore[attr-defined]  # NotLeaderError
    assert len({id(error) for _, error in ready.refused}) == 3
    turns.settle(0)
    answer(raft, N3, 1)
    assert not raft.has_ready
    # A follower names its leader.
    ((token, error),) = ask(raft, turns, "d").refused
    assert (token, error.leader) == ("d", 2)  # type: ignore[attr-defined]  # NotLeaderError


def test_RD_10_a_leader_without_a_quorum_rejects_reads() -> None:
    raft, turns = make_leader(liveness={2: 0, 3: 0})
    ask(raft, turns, "a")
    for now in range(H, E, H):
        raft.step(TimePassed(), now)
        assert raft.deadline == min(now + H, E)
        assert rounds(turns.take()) == [(2, 1), (3, 1)]
    # CheckQuorum runs before the read is handled.
    raft.step(Read(["b"]), E)
    assert raft.role is Role.FOLLOWER
    ready = turns.take()
    assert [token for token, _ in ready.refused] == ["a", "b"]
    assert rounds(ready) == []


def test_RD_10_a_full_disk_rejects_pending_reads() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    ask(raft, turns, "a")
    raft.step(DiskSpace(False), 0)
    assert [token for token, _ in turns.take().refused] == ["a"]


def test_RD_11_one_voter_short_cut() -> None:
    raft, turns = make_leader(configuration=voters_of(1))
    assert ask(raft, turns, "a").answered == (("a", 1),)
    put_in_force(raft, voters_of(1, 2))
    # The configuration counts once appended, since node 2 may already be voting.
    ready = ask(raft, turns, "b")
    assert (ready.answered, raft.commit_index) == ((), 1)
    assert rounds(ready) == [(2, 2)]
    answer(raft, N2, 2)
    assert turns.take().answered == (("b", 1),)


def test_RD_11_before_its_first_commit() -> None:
    raft = make_raft(configuration=voters_of(1))
    turns = Turns(raft)
    raft.step(TimePassed(), 0)
    vote = turns.take()
    raft.step(Persisted(vote.sequence), 0)
    assert raft.role is Role.LEADER
    ready = ask(raft, turns, "a")
    assert ready.answered == ()
    raft.step(Persisted(ready.sequence), 0)
    assert turns.take().answered == (("a", 1),)


def test_MB_2_a_joint_configuration_needs_both_halves() -> None:
    raft, turns = make_leader(configuration=voters_of(1, 4, 5), liveness=ALL_LIVE)
    put_in_force(raft, Configuration({1, 2, 3}, outgoing={1, 4, 5}))
    assert rounds(ask(raft, turns, "a")) == [(2, 1), (3, 1), (4, 1), (5, 1)]
    for source in (N2, N3):
        answer(raft, source, 1)
    assert not raft.has_ready
    answer(raft, N4, 1)
    assert turns.take().answered == (("a", 1),)


def test_non_voters_cannot_confirm_a_round() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    again, learner = Member(3, EntryId(1, 2)), Member(4, EntryId(1, 2))
    put_in_force(
        raft,
        Configuration({1, 2, 3}, learners={4}, replicas={3: again.replica, 4: learner.replica}),
    )
    assert rounds(ask(raft, turns, "a")) == [(2, 1), (3, 1)]
    for source in (learner, N3, Member(9), Member(2, EntryId(1, 1)), Member(3, EntryId(1, 3))):
        answer(raft, source, 1)
        assert turns.take().answered == ()
    answer(raft, again, 1)
    assert turns.take().answered == (("a", 1),)


def test_a_non_voting_leader_does_not_count_itself() -> None:
    raft, turns = make_leader(configuration=voters_of(1, 2, 3), liveness=ALL_LIVE)
    put_in_force(raft, voters_of(2, 3))
    ask(raft, turns, "a")
    answer(raft, N2, 1)
    assert turns.take().answered == ()
    answer(raft, N3, 1)
    assert turns.take().answered == (("a", 1),)


def test_responses_from_other_terms_or_unsent_rounds_do_not_count() -> None:
    raft, turns = make_leader(term=3, liveness=ALL_LIVE)
    ask(raft, turns, "a")
    answer(raft, N2, 1, term=3)
    answer(raft, N2, 2)
    answer(raft, N2, 0)
    assert turns.take().answered == ()
    assert raft.dropped == {"stale term": 1, "impossible round": 1}
    answer(raft, N2, 1, term=5)
    ready = turns.take()
    assert (ready.answered, [token for token, _ in ready.refused]) == ((), ["a"])


def test_a_lost_round_is_resent_to_voters_that_have_not_responded() -> None:
    raft, turns = make_leader(configuration=voters_of(1, 2, 3, 4, 5), liveness=dict(ALL_LIVE))
    ask(raft, turns, "a")
    raft.step(TimePassed(), H - 1)
    assert rounds(turns.take()) == []
    answer(raft, N3, 1, now=H - 1)
    raft.step(TimePassed(), H)
    assert rounds(turns.take()) == [(2, 1), (4, 1), (5, 1)]
    assert raft.deadline == 2 * H
    # A timer that fires late fires once.
    raft.step(TimePassed(), 5 * H + 7)
    assert rounds(turns.take()) == [(2, 1), (4, 1), (5, 1)]
    assert raft.deadline == 6 * H + 7
    answer(raft, N4, 1, now=6 * H)
    assert turns.take().answered == (("a", 1),)
    assert raft.deadline == NEVER


def test_no_round_is_sent_to_a_node_that_is_down() -> None:
    liveness = {2: NEVER, 3: NEVER}
    raft, turns = make_leader(liveness=liveness)
    liveness[3] = 0
    now = 2 * E
    assert rounds(ask(raft, turns, "a", now=now)) == [(2, 1)]
    raft.step(TimePassed(), now + H)
    assert rounds(turns.take()) == [(2, 1)]
    # Once the node is back, it gets the round like the others.
    liveness[3] = NEVER
    raft.step(TimePassed(), now + 2 * H)
    assert rounds(turns.take()) == [(2, 1), (3, 1)]
    answer(raft, N3, 1, now=now + 2 * H)
    assert turns.take().answered == (("a", 1),)


def test_adding_voters_raises_the_quorum_of_a_pending_round() -> None:
    raft, turns = make_leader(configuration=voters_of(1, 2), liveness=ALL_LIVE)
    ask(raft, turns, "a")
    put_in_force(raft, voters_of(1, 2, 3, 4))
    answer(raft, N2, 1)
    assert turns.take().answered == ()
    raft.step(TimePassed(), H)
    assert rounds(turns.take()) == [(3, 1), (4, 1)]
    answer(raft, N4, 1, now=H)
    assert turns.take().answered == (("a", 1),)


def test_removing_a_voter_can_complete_a_pending_round() -> None:
    raft, turns = make_leader(configuration=voters_of(1, 2, 3, 4), liveness=ALL_LIVE)
    ask(raft, turns, "a")
    answer(raft, N2, 1)
    assert turns.take().answered == ()
    put_in_force(raft, voters_of(1, 2, 3))
    raft.step(TimePassed(), H)
    ready = turns.take()
    assert ready.answered == (("a", 1),)
    assert rounds(ready) == []


def test_a_follower_confirms_a_round_once_its_term_is_durable() -> None:
    """The response needs only the term to be durable, not any entries."""
    raft = make_raft()
    raft.step(Heartbeat(N2, N1, 1, 0, 7), 0)
    ready = raft.take_ready(1)
    told = HeartbeatReply(N1, N2, 1, 0, 7, entry_bytes_max=GroupConfig().entry_bytes_max)
    assert (ready.messages, ready.after_write) == ((), (told,))
    raft.step(Persisted(1), 0)
    # Once in a later term, it does not confirm the earlier term's leader.
    raft.step(Heartbeat(N3, N1, 2, 0), 0)
    raft.step(Persisted(raft.take_ready(2).sequence), 0)
    raft.step(Heartbeat(N2, N1, 1, 0, 8), 0)
    assert raft.take_ready(3).messages == (HeartbeatReply(N1, N2, 2, 0),)


def test_a_lost_round_does_not_suppress_the_commit_notification() -> None:
    network = Network()
    network.elect(1)
    network.propose(1, b"x")
    network.deliver()
    network.cut(1, 2)
    network.cut(1, 3)
    network.read_index(1, "a")
    network.deliver()
    network.heal()
    network.wait(E)
    assert network.answered == [("a", 2)]
    assert {raft.commit_index for raft in network.nodes.values()} == {2}
    assert {raft.deadline for raft in network.nodes.values()} == {NEVER}


def test_callers_are_tracked_until_their_result_is_taken() -> None:
    """The driver must resolve these callers when it stops a replica."""
    raft, turns = make_leader(liveness=ALL_LIVE)
    ask(raft, turns, "in flight")
    raft.step(Read(["waiting"]), 0)
    raft.step(TransferLeadership("transfer", 2), 0)
    raft.step(Propose("refused", b""), 0)
    assert sorted(raft.waiting()) == ["in flight", "refused", "transfer", "waiting"]
    answer(raft, N2, 1)
    assert sorted(raft.waiting()) == ["in flight", "refused", "transfer", "waiting"]
    turns.take()
    assert sorted(raft.waiting()) == ["transfer", "waiting"]
    raft.step(DiskSpace(False), 0)
    assert sorted(raft.waiting()) == ["transfer", "waiting"]
    turns.take()
    assert raft.waiting() == []


def test_reads_that_wait_are_bounded() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    ask(raft, turns, "first")
    for token in range(READS_MAX):
        raft.step(Read([token]), 0)
    ((token, error),) = ask(raft, turns, "too many").refused
    assert (token, type(error)) == ("too many", BusyError)
    answer(raft, N2, 1)
    turns.take()
    answer(raft, N2, 2)
    assert len(turns.take().answered) == READS_MAX


@pytest.mark.parametrize("seed", range(20))
def test_reads_go_on_while_leaders_change(seed: int) -> None:
    """The read index covers all previously acknowledged writes, and each read completes once."""
    network = Network(seed=seed)
    random = network.random
    floors: dict[object, int] = {}
    for number in range(150):
        node_id = random.choice([1, 2, 3])
        match random.randrange(8):
            case 0:
                network.cut(
                    node_id,
                    random.choice([n for n in (1, 2, 3) if n != node_id]),
                    both_ways=random.random() < 0.5,
                )
            case 1:
                network.heal()
            case 2:
                network.restart(node_id)
            case 3:
                network.inject(
                    Detach(Member(node_id % 3 + 1), Member(node_id), network.nodes[node_id].term)
                )
                network.campaign(node_id)
            case _:
                network.propose(node_id, b"x")
                token = f"r{number}"
                floors[token] = max(raft.commit_index for raft in network.nodes.values())
                network.read_index(node_id, token)
        for _ in range(random.randrange(30)):
            network.deliver_one()
        network.wait(random.randrange(2 * H))
    network.heal()
    network.wait(6 * E)
    answers = [(token, index) for token, index in network.answered if token in floors]
    assert len(answers) > 5
    assert all(index >= floors[token] for token, index in answers if isinstance(index, int))
    done = [token for token, _ in answers] + [
        token for token, _ in network.refused if token in floors
    ]
    assert len(done) == len(set(done))
    assert {raft.deadline for raft in network.nodes.values()} == {NEVER}


def test_cancelled_reads_are_removed() -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    ask(raft, turns, "a")
    raft.step(Read(["b", "c"]), 0)
    assert raft.take_reads(lambda token: token == "x") == []
    assert raft.take_reads(lambda token: token in "ab") == ["a", "b"]
    answer(raft, N2, 1)
    assert turns.take().answered == ()
    answer(raft, N2, 2)
    assert turns.take().answered == (("c", 1),)
    new, _ = make_leader(log=[1, 1], liveness=ALL_LIVE, is_settled=False)
    new.step(Read(["before its first commit"]), 0)
    assert new.take_reads(lambda _: True) == ["before its first commit"]
    assert new.waiting() == []
    assert make_raft().take_reads(lambda _: True) == []
