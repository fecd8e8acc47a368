"""Lease reads, and the promises that followers make for them (dissertation 6.4.1)."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.core.harness import E, H, Network, Turns, make_leader, make_raft, voters_of
from tests.support.core.steps import ALL_LIVE, N1, N2, N3, answer, ask, put_in_force
from trioraft._types import NEVER, NOTHING, EntryId, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Campaign,
    Detach,
    GroupConfig,
    Heartbeat,
    HeartbeatReply,
    Persisted,
    PreVote,
    PreVoteReply,
    Raft,
    RequestVote,
    RequestVoteReply,
    Role,
    TimeoutNow,
    TimePassed,
    TransferLeadership,
)

LEASED = GroupConfig(lease_reads=True)
BEGUN = 5 * E
"""A time well after startup, when the promise assumed at startup has expired."""
LEASE = E * 9 // 10


def leased_leader(live_until: int = NEVER) -> tuple[Raft, Turns]:
    raft = make_raft(config=LEASED, liveness=dict.fromkeys([2, 3], live_until))
    turns = Turns(raft)
    lead(raft, turns)
    return raft, turns


def lead(raft: Raft, turns: Turns) -> None:
    raft.step(Campaign(), BEGUN)
    turns.settle(BEGUN)
    for kind in (PreVoteReply, RequestVoteReply):
        for voter in raft.other_voters():
            raft.step(kind(voter, raft.me, 1, granted=True), BEGUN)
        turns.settle(BEGUN)
    for voter in raft.other_voters():
        raft.step(AppendEntriesReply(voter, raft.me, 1, 1), BEGUN)
        raft.step(HeartbeatReply(voter, raft.me, 1, 1), BEGUN)
    turns.settle(BEGUN)
    assert raft.role is Role.LEADER


def bound_follower(config: GroupConfig = LEASED) -> tuple[Raft, Turns]:
    """Return a follower that confirmed node 2 as the leader of term 1 at time BEGUN."""
    raft = make_raft(config=config)
    turns = Turns(raft)
    raft.step(Heartbeat(N2, N1, 1, 0, 1), BEGUN)
    turns.settle(BEGUN)
    return raft, turns


def request(source: Member, term: int, *, transfer: bool = False) -> RequestVote:
    return RequestVote(source, N1, term, EntryId(9, 9), transfer)


# The leader


def test_a_lease_counts_from_when_the_round_was_sent() -> None:
    raft, turns = leased_leader()
    assert raft.lease_until == 0
    ask(raft, turns, "a", now=BEGUN + 5)
    # The round is resent at +105, so the response at +150 could be to either copy.
    raft.step(TimePassed(), BEGUN + 5 + H)
    assert raft.lease_until == 0
    answer(raft, N3, 1, now=BEGUN + 150)
    assert raft.lease_until == BEGUN + 5 + LEASE
    # The next round extends it, when it is confirmed.
    ask(raft, turns, "b", now=BEGUN + 200)
    assert raft.lease_until == BEGUN + 5 + LEASE
    answer(raft, N3, 1, now=BEGUN + 210)
    assert raft.lease_until == BEGUN + 5 + LEASE
    answer(raft, N3, 2, now=BEGUN + 210)
    assert raft.lease_until == BEGUN + 200 + LEASE


@pytest.mark.parametrize(("percent", "lease"), [(1, 990), (10, 900), (50, 500)])
def test_clock_drift_shortens_the_lease(percent: int, lease: int) -> None:
    raft, turns = make_leader(liveness=ALL_LIVE)
    assert raft.lease_until == 0
    ask(raft, turns, "a")
    answer(raft, N2, 1)
    # Lease reads are disabled by default.
    assert raft.lease_until == 0
    raft.config = GroupConfig(lease_reads=True, lease_drift_percent=percent)
    ask(raft, turns, "b", now=1)
    answer(raft, N2, 2, now=2)
    assert raft.lease_until == 1 + lease


def test_a_lease_lasts_as_long_as_a_majority_is_bound() -> None:
    raft = make_raft(configuration=voters_of(1, 2, 3, 4, 5), config=LEASED)
    turns = Turns(raft)
    lead(raft, turns)
    voters = {voter.node_id: voter for voter in raft.other_voters()}
    ask(raft, turns, "a", now=BEGUN)
    answer(raft, voters[2], 1, now=BEGUN, binds=5 * E)
    answer(raft, voters[3], 1, now=BEGUN, binds=E // 2)
    assert raft.lease_until == BEGUN + LEASE // 2
    # Promises from earlier rounds do not count, and a voter may promise a duration of zero.
    ask(raft, turns, "b", now=BEGUN + 1)
    answer(raft, voters[4], 2, now=BEGUN + 1, binds=2 * E)
    answer(raft, voters[5], 2, now=BEGUN + 1, binds=0)
    assert raft.lease_until == BEGUN + 1


def test_a_sole_voter_has_a_lease_after_its_first_commit() -> None:
    raft = make_raft(configuration=voters_of(1), config=LEASED)
    turns = Turns(raft)
    # It needs no confirmation, not even its own.
    raft.step(TimePassed(), 0)
    raft.step(Persisted(turns.take().sequence), 0)
    assert (raft.role, raft.lease_until) == (Role.LEADER, 0)
    turns.settle(0)
    assert raft.lease_until == NEVER
    put_in_force(raft, voters_of(1, 2))
    assert raft.lease_until == 0


def test_a_suspended_leader_finds_its_lease_over() -> None:
    raft, turns = leased_leader(BEGUN + E)
    ask(raft, turns, "a", now=BEGUN)
    answer(raft, N2, 1, now=BEGUN)
    # No event is needed to expire the lease: each read compares it with the current time.
    assert raft.lease_until < BEGUN + 10 * E
    raft.step(TimePassed(), BEGUN + 10 * E)
    assert (raft.role, raft.lease_until) == (Role.FOLLOWER, 0)


def test_a_lease_ends_when_the_leader_steps_down() -> None:
    raft, turns = leased_leader()
    ask(raft, turns, "a", now=BEGUN)
    answer(raft, N2, 1, now=BEGUN)
    assert raft.lease_until == BEGUN + LEASE
    raft.step(AppendEntries(N2, N1, 2, NOTHING, 0), BEGUN)
    assert raft.lease_until == 0


def test_a_lease_ends_when_the_configuration_changes() -> None:
    raft, turns = leased_leader()
    ask(raft, turns, "a", now=BEGUN)
    answer(raft, N2, 1, now=BEGUN)
    put_in_force(raft, voters_of(1, 2, 3, 4), BEGUN + 1)
    assert raft.lease_until == 0
    ask(raft, turns, "b", now=BEGUN + 2)
    answer(raft, N2, 2, now=BEGUN + 3)
    assert raft.lease_until == 0
    answer(raft, N3, 2, now=BEGUN + 3)
    assert raft.lease_until == BEGUN + 2 + LEASE


def test_it_ends_when_leadership_is_handed_over_and_for_the_rest_of_the_term() -> None:
    raft, turns = leased_leader()
    ask(raft, turns, "a", now=BEGUN)
    answer(raft, N2, 1, now=BEGUN)
    raft.step(TransferLeadership("t", 2), BEGUN + 1)
    assert raft.lease_until == 0
    raft.step(TimePassed(), BEGUN + 1 + E)
    assert [token for token, _ in turns.take().refused] == ["t"]
    # The TimeoutNow may still arrive, and transfer votes override any promise.
    ask(raft, turns, "b", now=BEGUN + 2 * E)
    answer(raft, N2, 2, now=BEGUN + 2 * E)
    assert turns.take().answered == (("b", 1),)
    assert raft.lease_until == 0


def test_it_returns_if_nobody_was_told_to_campaign() -> None:
    raft, turns = leased_leader()
    put_in_force(raft, voters_of(1, 2, 3, 4), BEGUN)
    raft.step(TransferLeadership("t", 2), BEGUN + 1)
    ask(raft, turns, "a", now=BEGUN + 2)
    answer(raft, N2, 1, now=BEGUN + 2)
    answer(raft, N3, 1, now=BEGUN + 2)
    assert raft.lease_until == 0
    # Node 2 never catches up.
    raft.step(TimePassed(), BEGUN + 1 + E)
    assert raft.lease_until == BEGUN + 2 + LEASE


# The followers that the lease relies on


def test_RD_8_a_bound_replica_helps_nobody_to_lead() -> None:
    """The follower's side of RD-8. The leader's side is CheckQuorum, which is always enabled."""
    raft, turns = bound_follower()
    # The promise still holds after it forgets its leader and moves to a higher term.
    raft.step(Detach(N2, N1, 1), BEGUN + 1)
    end = BEGUN + E - 1
    raft.step(Campaign(), end)
    assert raft.role is Role.FOLLOWER
    raft.step(PreVote(N3, N1, 2, EntryId(9, 9)), end)
    assert turns.settle(end) == [PreVoteReply(N1, N3, 1, granted=False)]
    raft.step(request(N3, 2), end)
    assert turns.settle(end) == []
    assert raft.dropped == {"sticky": 1}
    raft.step(AppendEntriesReply(N3, N1, 2, 0), end)
    assert (raft.term, raft.leader) == (2, None)
    turns.settle(end)
    raft.step(request(N3, 2), end)
    assert turns.settle(end) == [RequestVoteReply(N1, N3, 2, granted=False)]
    raft.step(PreVote(N3, N1, 2, EntryId(9, 9)), end)
    assert turns.settle(end) == [PreVoteReply(N1, N3, 2, granted=False)]
    # The promise expires.
    raft.step(request(N3, 2), BEGUN + E)
    assert turns.settle(BEGUN + E) == [RequestVoteReply(N1, N3, 2, granted=True)]


def test_a_bound_replica_does_not_wake_before_it_may_campaign() -> None:
    raft, turns = bound_follower()
    raft.step(Detach(N2, N1, 1), BEGUN + 1)
    assert raft.deadline < BEGUN + E
    raft.step(TimePassed(), raft.deadline)
    assert raft.role is Role.FOLLOWER
    assert BEGUN + E <= raft.deadline < BEGUN + 2 * E
    raft.step(TimePassed(), raft.deadline)
    assert raft.role is Role.PRE_CANDIDATE
    turns.settle(raft.deadline)


def test_a_restarted_replica_rejects_all_candidates_until_its_promise_expires() -> None:
    raft = make_raft(term=1, config=LEASED, now=BEGUN, bound_until=BEGUN + E)
    turns = Turns(raft)
    end = BEGUN + E - 1
    raft.step(Campaign(), end)
    assert raft.role is Role.FOLLOWER
    for source in (N2, N3):
        raft.step(PreVote(source, N1, 2, EntryId(9, 9)), end)
        assert turns.settle(end) == [PreVoteReply(N1, source, 1, granted=False)]
    raft.step(PreVote(N2, N1, 2, EntryId(9, 9)), BEGUN + E)
    assert turns.settle(BEGUN + E) == [PreVoteReply(N1, N2, 2, granted=True)]


def test_a_promise_from_before_a_restart_outlasts_a_shorter_one() -> None:
    raft = make_raft(term=1, config=LEASED, now=BEGUN, bound_until=BEGUN + 5 * E)
    turns = Turns(raft)
    raft.step(Heartbeat(N2, N1, 1, 0, 1), BEGUN)
    [told] = [each for each in turns.settle(BEGUN) if isinstance(each, HeartbeatReply)]
    assert told.binds == E
    for now, granted in ((BEGUN + 5 * E - 1, False), (BEGUN + 5 * E, True)):
        raft.step(PreVote(N3, N1, 2, EntryId(9, 9)), now)
        assert turns.settle(now) == [PreVoteReply(N1, N3, 2 if granted else 1, granted=granted)]


def test_a_promise_from_before_a_restart_is_kept_with_leases_disabled() -> None:
    raft = make_raft(term=1, now=BEGUN, bound_until=BEGUN + 5 * E)
    turns = Turns(raft)
    raft.step(Heartbeat(N2, N1, 1, 0, 1), BEGUN)
    [told] = [each for each in turns.settle(BEGUN) if isinstance(each, HeartbeatReply)]
    assert told.binds == 0
    raft.step(PreVote(N3, N1, 2, EntryId(9, 9)), BEGUN + 5 * E - 1)
    assert turns.settle(BEGUN + 5 * E - 1) == [PreVoteReply(N1, N3, 1, granted=False)]


def test_the_leader_that_has_the_lease_may_replace_itself() -> None:
    raft, turns = bound_follower()
    raft.step(PreVote(N2, N1, 2, EntryId(9, 9)), BEGUN)
    raft.step(request(N2, 2), BEGUN)
    assert turns.settle(BEGUN) == [
        PreVoteReply(N1, N2, 2, granted=True),
        RequestVoteReply(N1, N2, 2, granted=True),
    ]


@pytest.mark.parametrize("is_higher", [False, True])
def test_LT_6_a_transfer_overrides_a_lease(is_higher: bool) -> None:
    raft, turns = bound_follower()
    if not is_higher:
        raft.step(AppendEntriesReply(N3, N1, 2, 0), BEGUN)
        turns.settle(BEGUN)
    raft.step(request(N3, 2, transfer=True), BEGUN + 1)
    assert turns.settle(BEGUN + 1)[-1] == RequestVoteReply(N1, N3, 2, granted=True)


def test_a_bound_replica_campaigns_on_timeout_now() -> None:
    raft, turns = bound_follower()
    raft.step(TimeoutNow(N2, N1, 1), BEGUN + 1)
    assert (raft.role, raft.term) == (Role.CANDIDATE, 2)
    turns.settle(BEGUN + 1)
    # This applies once. After losing that election, it is bound like the other followers.
    for source in (N2, N3):
        raft.step(RequestVoteReply(source, N1, 2, granted=False), BEGUN + 2)
    raft.step(Campaign(), BEGUN + 3)
    assert raft.role is Role.FOLLOWER


def test_without_leases_nobody_is_bound() -> None:
    raft, turns = bound_follower(GroupConfig())
    raft.step(Detach(N2, N1, 1), BEGUN + 1)
    raft.step(request(N3, 2), BEGUN + 2)
    assert turns.settle(BEGUN + 2) == [RequestVoteReply(N1, N3, 2, granted=True)]
    raft = make_raft()
    raft.step(Campaign(), 0)
    assert raft.role is Role.PRE_CANDIDATE


def test_a_heartbeat_without_a_round_binds_nobody() -> None:
    raft = make_raft(config=LEASED)
    raft.step(Heartbeat(N2, N1, 1, 0), BEGUN)
    raft.step(Detach(N2, N1, 1), BEGUN)
    raft.step(Campaign(), BEGUN)
    assert raft.role is Role.PRE_CANDIDATE


# Whole groups


def _walk(network: Network, steps: int) -> Iterator[None]:
    """Apply random faults and operations to a network, yielding after each event."""
    random = network.random
    ids = sorted(network.disks)
    for number in range(steps):
        node_id, other = random.sample(ids, 2)
        match random.randrange(10):
            case 0:
                network.cut(node_id, other, both_ways=random.random() < 0.5)
            case 1 | 2:
                network.heal()
            case 3:
                network.restart(node_id)
            case 4:
                network.campaign(node_id)
            case 5:
                network.transfer(node_id, other)
            case 6:
                # Simulate a replica with a higher term. The message type is irrelevant.
                network.inject(
                    PreVoteReply(
                        Member(other),
                        Member(node_id),
                        network.nodes[node_id].term + 1,
                        granted=False,
                    )
                )
            case _:
                network.propose(node_id, b"x")
                network.read_index(node_id, f"r{number}")
        yield
        for _ in range(random.randrange(40)):
            network.deliver_one()
            yield
        if random.random() < 0.3:
            network.wait(random.randrange(E // 2))
            yield


@pytest.mark.parametrize("seed", range(25))
def test_while_a_lease_counts_nobody_else_leads(seed: int) -> None:
    network = Network(seed=seed, config=LEASED)
    network.wait(2 * E)
    leased = 0
    for _ in _walk(network, 300):
        for node_id, raft in network.nodes.items():
            if raft.lease_until > network.now:
                leased += 1
                assert not [
                    other for other in network.leaders if network.nodes[other].term > raft.term
                ]
                assert raft.commit_index == max(
                    other.commit_index for other in network.nodes.values()
                ), node_id
    assert leased > 20
    network.heal()
    network.wait(8 * E)
    assert len(network.leaders) == 1
    assert {raft.deadline for raft in network.nodes.values()} == {NEVER}


def test_a_restarted_sole_voter_waits_out_the_removed_leaders_lease() -> None:
    """Node 2 has removed itself, does not yet know that this is committed, and holds a lease
    granted by node 1 alone.
    """
    network = Network((1, 2), config=LEASED)
    network.wait(E)
    network.elect(2)
    network.wait(3 * E)
    network.stall(1)
    network.change(2, 1)
    network.deliver()
    network.read_index(2, "read")
    network.deliver()
    assert network.answered == [("read", 1)]
    lease_until = network.nodes[2].lease_until
    assert lease_until > network.now
    # The entry becomes durable, but the acknowledgement is lost. Then node 1 restarts.
    network.cut(1, 2)
    network.sync(1)
    network.restart(1)
    while network.now <= lease_until:
        assert network.nodes[1].role is Role.FOLLOWER
        network.wait(H)
    network.wait(2 * E)
    assert network.nodes[1].role is Role.LEADER


def test_an_established_sole_voter_leads_at_once_after_a_restart() -> None:
    network = Network((1,), config=LEASED)
    network.wait(0)
    network.restart(1)
    network.wait(0)
    assert network.leaders == [1]
