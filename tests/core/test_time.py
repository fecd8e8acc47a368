"""Entry timestamps never decrease, even if the leaders' clocks differ."""

from __future__ import annotations

import random

import pytest

from tests.support.core.harness import TIMING, make_leader, make_raft, voters_of
from trioraft._types import EntryId, Member
from trioraft.core import (
    Attach,
    Campaign,
    Configuration,
    Durable,
    Entry,
    EntryKind,
    GroupConfig,
    HardState,
    InstallSnapshot,
    Outline,
    Persisted,
    Propose,
    Raft,
    Role,
    TimeoutNow,
    WallClock,
)

DAY = 86_400_000
ALONE = voters_of(1)


def times_of(raft: Raft) -> list[int]:
    log = raft.log
    return [entry.time for entry in log.slice(log.evicted_index + 1, 1 << 20)[0]]


def lead_alone(last_time: int, clock: WallClock, now: int) -> Raft:
    """Return a newly elected sole voter, with none of its ten entries in memory."""
    outline = Outline(EntryId(0, 0), [(1, 1)], 10, [(0, ALONE)], last_time)
    raft = Raft(
        Member(1),
        ALONE,
        Durable(hard_state=HardState(1), outline=outline, commit=10),
        config=GroupConfig(),
        timing=TIMING,
        random=random.Random(0),
        liveness={},
        now=now,
        clock=clock,
        applied=10,
    )
    raft.step(Campaign(), now)
    raft.step(Persisted(raft.take_ready(1).sequence), now)
    assert raft.role is Role.LEADER
    return raft


def test_an_entry_has_the_time_of_the_leaders_clock() -> None:
    clock = WallClock(DAY)
    raft = lead_alone(DAY, clock, 1000)
    raft.step(Propose(None, b"x"), 1500)
    clock.offset += 60_000  # the wall clock jumps
    raft.step(Propose(None, b"x"), 1600)
    assert times_of(raft) == [DAY + 1000, DAY + 1500, DAY + 61_600]


def test_time_runs_a_tenth_slower_if_a_new_leaders_clock_is_behind() -> None:
    raft = lead_alone(DAY + 5000, WallClock(DAY), 1000)
    for now in range(1100, 60_000, 100):
        raft.step(Propose(None, b"x"), now)
    times = times_of(raft)
    assert times[0] == DAY + 5000
    assert times == sorted(times)
    assert times[100] == DAY + 5000 + 9000
    assert times[-1] == DAY + 59_900, "the clock has caught up after ten times as long"


def test_time_advances_if_the_leaders_clock_is_set_back() -> None:
    clock = WallClock(DAY)
    raft = lead_alone(0, clock, 1000)
    clock.offset = -DAY
    for now in (2000, 2099, 2100, 3000, 3001):
        raft.step(Propose(None, b"x"), now)
    assert times_of(raft) == [DAY + each for each in (1000, 1900, 1999, 1999, 2800, 2801)]


def test_last_time_follows_received_entries_and_snapshots() -> None:
    """The time comes from both replicated entries and installed snapshots."""
    raft, _ = make_leader(now=10)
    entry = Entry(raft.log.last_index + 1, 5, EntryKind.COMMAND, b"x", DAY)
    raft.log.merge(raft.log.last, [entry])
    assert raft.last_time == DAY
    source = raft.other_members()[0]
    at = EntryId(6, 50)
    raft.step(InstallSnapshot(source, raft.me, 6, at, raft.configuration, 2 * DAY), 20)
    assert raft.last_time == 2 * DAY


@pytest.mark.parametrize(
    "voters, own, peers, median",
    [
        (1, 60, {2: 0, 3: 0}, 60),
        (3, 60, {2: 0, 3: 1}, 1),
        (3, -60, {2: 0, 3: 1}, 0),
        (3, 0, {2: 60, 3: 61}, 60),
        (3, 60, {2: 1}, 1),
        (3, 1, {2: -60}, 1),
        (2, -60, {2: 1}, 1),
        (4, 60, {2: 60, 3: 1, 4: 0}, 1),
        (5, 60, {2: 60, 3: 1}, 1),  # two are a majority of the samples, but not of the voters
        (5, 60, {2: 60}, None),
        (3, 60, {7: 60}, None),
        (3, 60, {2: 0, 3: None}, 60),
        (3, 60, {2: 0, 3: 0, 7: None}, 0),
    ],
)
def test_the_median_of_the_voters_clocks(voters, own, peers, median) -> None:
    assert WallClock(own, peers).median(1, range(1, voters + 1), near=0) == median


def test_a_leader_without_a_majority_of_clocks_only_continues_the_time() -> None:
    raft, _ = make_leader(now=10)
    raft.clock.offset, raft.clock.peers = DAY, {}
    raft.step(Propose(None, b"x"), 300)
    raft.clock.peers[2] = DAY
    raft.step(Propose(None, b"x"), 500)
    assert times_of(raft)[-2:] == [300, DAY + 500]


@pytest.mark.parametrize("is_transfer", [False, True])
def test_no_campaign_starts_before_a_majority_of_clocks_is_known(is_transfer) -> None:
    raft, _ = make_leader(now=10)
    leader = raft.other_members()[0]
    raft.step(Attach(leader, raft.me, 9), 20)
    event = TimeoutNow(leader, raft.me, 9) if is_transfer else Campaign()
    raft.clock.peers = {}
    raft.step(event, 30)
    assert raft.role is Role.FOLLOWER
    raft.clock.peers[2] = 0
    raft.step(event, 40)
    assert raft.role is not Role.FOLLOWER


def test_the_smallest_quorum_of_a_joint_configuration_knows_the_time() -> None:
    raft = make_raft(1, Configuration({1, 2, 4}, outgoing={1, 2, 3}))
    raft.clock.offset, raft.clock.peers = 2 * DAY, {2: DAY}
    raft.step(Campaign(), 10)
    assert (raft.role, raft.next_time(10)) == (Role.PRE_CANDIDATE, DAY + 10)
