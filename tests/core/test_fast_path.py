"""The fast path is equivalent to the slow path, and is disabled when it must be."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import attrs
import pytest

from tests.support.core.fast_path import N1, N2, N3, Driven, append, command, follower
from tests.support.core.harness import E, H, make_raft, voters_of
from trioraft._errors import InvariantError
from trioraft._types import NEVER, EntryId, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    CommitNotice,
    CommitRequest,
    Committed,
    Entry,
    EntryKind,
    Event,
    GroupConfig,
    Heartbeat,
    PeerDown,
    Persisted,
    PreVoteReply,
    Propose,
    Raft,
    Read,
    Ready,
    RequestVoteReply,
    Role,
    TimePassed,
    WentAstray,
    encode_configuration,
    take,
)
from trioraft.core._progress import Progress
from trioraft.group import _stepper


def acknowledge(source: Member, match: int, **fields: Any) -> AppendEntriesReply:
    return AppendEntriesReply(source, N1, 1, match, **fields)


def leader(*, is_short: bool, live_until: int = NEVER, config: GroupConfig | None = None) -> Driven:
    """Node 1 leads term 1. All members have its first entry."""
    raft = make_raft(liveness={2: live_until, 3: live_until}, config=config)
    driven = Driven(raft, is_short=is_short)
    driven.take(TimePassed(), now=3 * E)
    now = 3 * E + 1
    for kind, term in ((PreVoteReply, 1), (RequestVoteReply, 1)):
        driven.settle(now)
        for voter in (N2, N3):
            driven.take(kind(voter, raft.me, term, granted=True), now=now)
    assert raft.role is Role.LEADER
    for _ in range(2):
        driven.settle(now)
        driven.take(acknowledge(N2, 1, commit=1), acknowledge(N3, 1, commit=1), now=now)
    driven.settle(now)
    assert raft.is_steady, raft.status()
    return driven


def outcome(driven: Driven) -> Any:
    noted, raft = driven.noted, driven.raft
    members = getattr(raft.state, "members", {})
    return (
        raft.status(),
        raft.deadline,
        raft.dropped,
        [
            [getattr(progress, field.name) for field in attrs.fields(Progress)[4:]]
            for progress in members.values()
        ],
        noted.messages,
        [attrs.evolve(ready, sequence=0) for ready in noted.writes if isinstance(ready, Ready)],
        noted.to_apply,
        [token for token, _ in noted.accepted_at],
        [(token, str(error)) for token, error in noted.refusals],
    )


def by(source: Member, *entries: Entry, term: int = 1) -> Event:
    return AppendEntries(source, N1, term, EntryId(1, 3), 3, entries)


CONFIGURED = Entry(
    4, 1, EntryKind.CONFIGURATION, encode_configuration(attrs.evolve(voters_of(1, 2), index=4))
)
FOLLOWING: dict[str, tuple[bool, Sequence[Event]]] = {
    "the next entries": (True, [append(4, 6, 3)]),
    "several messages in a turn": (True, [append(4, 4, 3), append(5, 6, 4)]),
    "a commit index beyond what is proven": (True, [append(4, 4, 9)]),
    "a commit index by the pulse": (True, [append(4, 5, 3), Committed(N2, N1, 1, 4)]),
    "a commit index of another term": (False, [Committed(N2, N1, 2, 3)]),
    "a commit notice": (True, [append(4, 5, 3), CommitNotice(N2, N1, 1, 4)]),
    "a commit notice of another term": (False, [CommitNotice(N2, N1, 2, 3)]),
    "a commit request to a follower": (False, [CommitRequest(N3, N1, 1, 3)]),
    "no entries": (False, [append(4, 3, 3)]),
    "entries behind a gap": (False, [append(6, 7, 3)]),
    "the next entry behind a wrong position": (
        False,
        [AppendEntries(N2, N1, 1, EntryId(1, 5), 3, (command(4),))],
    ),
    "entries that it has": (False, [append(2, 4, 3)]),
    "a newer term": (False, [append(4, 5, 3, term=2)]),
    "an older term": (False, [by(N2, command(4), term=0)]),
    "another leader": (False, [by(N3, command(4, 2), term=2)]),
    "a hole": (False, [by(N2, command(4), command(6))]),
    "a configuration": (False, [by(N2, CONFIGURED)]),
    "a heartbeat": (False, [Heartbeat(N2, N1, 1, 3)]),
}
LEADING: dict[str, tuple[bool, Sequence[Event]]] = {
    "commands": (True, [Propose("a", b"a"), Propose("b", b"b")]),
    "a command that is too large": (False, [Propose("a", bytes(1 << 24)), Propose("b", b"b")]),
    "acknowledgements": (True, [acknowledge(N2, 1, commit=1), acknowledge(N3, 1, applied=1)]),
    "an acknowledgement of what never was": (False, [acknowledge(N2, 99)]),
    "a rejection": (False, [acknowledge(N2, 0, rejected=1, hint=EntryId(0, 0))]),
    "a former replica": (False, [AppendEntriesReply(Member(2, EntryId(1, 1)), N1, 1, 1)]),
    "a commit request": (True, [CommitRequest(N2, N1, 1, 1), CommitRequest(N3, N1, 1, 2)]),
    "a commit request of another term": (False, [CommitRequest(N2, N1, 2, 1)]),
    "a commit request of a former replica": (
        False,
        [CommitRequest(Member(2, EntryId(1, 1)), N1, 1, 1)],
    ),
    "an answer of another term": (False, [AppendEntriesReply(N2, N1, 2, 1)]),
}


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each batch of events offered to the fast path, whether it handled all of them."""
    taken: list[bool] = []

    def offer(raft: Raft, events: Sequence[Event], now: int) -> int:
        count = take(raft, events, now)
        taken.append(count == len(events) and raft.is_steady)
        return count

    monkeypatch.setattr(_stepper, "take", offer)
    return taken


@pytest.mark.parametrize("name", [*FOLLOWING, *LEADING])
def test_either_way_comes_to_the_same(name: str, taken: list[bool]) -> None:
    make = follower if name in FOLLOWING else leader
    expects_short, events = {**FOLLOWING, **LEADING}[name]
    outcomes = []
    for is_short in (True, False):
        driven = make(is_short=is_short)
        taken.clear()
        driven.take(*events, now=4 * E)
        assert (taken == [True]) is (is_short and expects_short)
        outcomes.append(outcome(driven))
        driven.settle(4 * E + 1)
        outcomes[-1] += outcome(driven)
    assert outcomes[0] == outcomes[1]


def test_a_follower_that_diverges_between_steps_reports_nothing_applied() -> None:
    driven = follower(is_short=True)
    driven.raft.step(WentAstray(), 40)
    driven.noted.take()
    driven.take(append(4, 5, 3), now=50)
    driven.take(Persisted(driven.noted.sequence), now=50)
    assert [message.applied for message in driven.noted.messages] == [0]  # type: ignore[union-attr]  # replies


def test_a_leader_looks_at_the_clock_although_its_clients_keep_it_busy() -> None:
    driven = leader(is_short=True, live_until=4 * E)
    for number in range(40):
        driven.take(Propose(number, b"x"), now=3 * E + number * H)
    assert driven.raft.role is Role.FOLLOWER


def test_nothing_is_acknowledged_before_it_is_durable() -> None:
    driven = follower(is_short=True)
    driven.noted.take()
    driven.take(append(4, 5, 3), now=4 * E)
    assert driven.noted.messages == []
    driven.take(Persisted(driven.noted.sequence), now=4 * E)
    assert [message.match for message in driven.noted.messages] == [5]  # type: ignore[union-attr]  # replies


def test_a_slow_member_gets_the_commit_index_once_it_acknowledges() -> None:
    driven = leader(is_short=True)
    now = 3 * E + 2
    driven.take(Propose("a", b"a"), now=now)
    driven.take(acknowledge(N2, 2), now=now)
    driven.settle(now)
    assert driven.raft.tell_commits(now + H) == [Committed(N1, N2, 1, 2)]  # too early for node 3
    assert driven.raft.has_commit_to_tell
    assert driven.raft.tell_commits(now + H) == []
    driven.take(acknowledge(N3, 2, commit=1), now=now + 2 * H)
    assert driven.raft.tell_commits(now + 2 * H) == [Committed(N1, N3, 1, 2)]
    assert not driven.raft.has_commit_to_tell


@pytest.mark.parametrize("name", [*FOLLOWING, *LEADING])
def test_a_single_message_is_handled_inline(name: str) -> None:
    make = follower if name in FOLLOWING else leader
    expects_short, events = {**FOLLOWING, **LEADING}[name]
    outcomes = []
    for at_once in (True, False):
        driven = make(is_short=at_once)
        driven.took_at_once = [] if at_once else None
        for event in events:
            driven.take(event, now=4 * E)
            outcomes.append(outcome(driven))
            if at_once and type(event) is not Propose:
                assert driven.took_at_once == [expects_short]
                driven.took_at_once = []
        driven.settle(4 * E + 1)
        outcomes.append(outcome(driven))
    half = len(outcomes) // 2
    assert outcomes[:half] == outcomes[half:]


def test_an_ack_that_completes_a_quorum_applies_entries_inline() -> None:
    driven = leader(is_short=True)
    driven.take(Propose("a", b"a"), now=3 * E + 2)
    driven.take(Persisted(driven.noted.sequence), now=3 * E + 2)
    driven.noted.take()
    driven.took_at_once = []
    driven.take(acknowledge(N2, 2), now=3 * E + 2)
    assert driven.took_at_once == [True]
    assert [entry.payload for entry in driven.noted.to_apply] == [b"a"]


def test_an_ack_that_frees_the_window_sends_more_inline() -> None:
    driven = leader(is_short=True, config=GroupConfig(window_messages=1))
    for token in "ab":
        driven.take(Propose(token, b"x"), now=3 * E + 2)
    driven.noted.take()
    driven.took_at_once = []
    driven.take(acknowledge(N2, 2), now=3 * E + 2)
    assert driven.took_at_once == [True]
    [message] = driven.noted.messages
    assert isinstance(message, AppendEntries)
    assert (message.target, [entry.index for entry in message.entries]) == (N2, [3])


@pytest.mark.parametrize("seed", range(20))
def test_fast_and_slow_paths_agree_on_random_events(seed: int) -> None:
    draw = random.Random(seed)
    make, kinds = draw.choice([(follower, FOLLOWING), (leader, LEADING)])
    chosen = [draw.choice([*kinds.values()])[1] for _ in range(12)]
    both = [make(is_short=True), make(is_short=False), make(is_short=True)]
    both[2].took_at_once = []
    for number, events in enumerate(chosen):
        errors = []
        for driven in both:
            try:
                driven.take(*events, now=4 * E + number * 30)
                if number % 3 == 0:
                    driven.settle(4 * E + number * 30)
            except InvariantError as error:  # these fake leaders can conflict
                errors.append(str(error))
        outcomes = [outcome(driven) for driven in both]
        assert outcomes == outcomes[:1] * 3, f"after {chosen[: number + 1]}"
        if errors:
            assert len(errors) == 3
            break


def test_a_stale_append_from_the_same_leader_is_rejected() -> None:
    outcomes = []
    for is_short in (True, False):
        driven = follower(is_short=is_short)
        driven.take(Attach(N2, N1, 2), now=4 * E)
        driven.settle(4 * E)
        driven.take(Heartbeat(N2, N1, 2, 3), now=4 * E)
        driven.settle(4 * E)
        assert driven.raft.is_steady
        driven.take(append(4, 5, 3), now=4 * E)
        assert driven.raft.log.last_index == 3
        outcomes.append(outcome(driven))
    assert outcomes[0] == outcomes[1]


def test_the_short_way_is_closed_while_members_change() -> None:
    driven = follower(is_short=True)
    driven.take(by(N2, CONFIGURED), now=4 * E)
    driven.settle(4 * E)
    assert not driven.raft.is_steady
    driven.take(Heartbeat(N2, N1, 1, 4), now=4 * E)
    driven.settle(4 * E)
    assert driven.raft.is_steady


def test_a_commit_by_a_local_write_is_announced_while_applying_is_blocked() -> None:
    """The driver skips the step after a write that has no effects. Here a step is needed, or the
    next node heartbeat would not carry the new commit index.
    """
    driven = leader(is_short=True, config=GroupConfig(apply_entries_max=1))
    raft, noted, turn = driven.raft, driven.noted, driven._stepper
    driven.take(Propose(None, b"1"), now=4000)
    driven.take(Persisted(noted.sequence), acknowledge(N2, 2), now=4000)
    assert raft.applying.handed_index == 2, "the machine is busy with it from here on"
    driven.take(Propose(None, b"2"), Read([None]), now=4000)
    driven.take(acknowledge(N2, 3), now=4000)
    raft.tell_commits(4000)
    assert not raft.is_steady
    assert raft.commit_index == 2
    assert turn.persisted(noted.sequence, 4000)
    assert raft.commit_index == 3
    assert [told.index for told in raft.tell_commits(4000)] == [3]


def test_a_member_that_is_down_does_not_close_the_short_way(taken: list[bool]) -> None:
    outcomes = []
    for is_short in (True, False):
        driven = leader(is_short=is_short)
        driven.raft.liveness[3] = 4 * E  # type: ignore[index]  # normally set by the node
        driven.take(PeerDown(3), now=5 * E)
        driven.noted.take()
        taken.clear()
        driven.take(Propose("a", b"a"), now=5 * E)
        driven.take(Persisted(driven.noted.sequence), acknowledge(N2, 2), now=5 * E)
        assert [message.target for message in driven.noted.messages] == [N2]
        assert driven.raft.commit_index == 2
        driven.take(acknowledge(N3, 1), now=5 * E)
        assert taken == ([True, True, False] if is_short else [])
        outcomes.append(outcome(driven))
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("seed", range(30))
def test_many_commands_of_a_turn_meet_the_same_limits_either_way(seed: int) -> None:
    config = GroupConfig(entry_bytes_max=8, uncommitted_bytes_max=24, uncommitted_entries_max=6)
    draw, kinds = random.Random(seed), [EntryKind.COMMAND, EntryKind.SESSION]
    both = [leader(is_short=is_short, config=config) for is_short in (True, False)]
    for now in range(4 * E, 4 * E + 20):
        sizes = draw.choices(range(10), k=draw.randint(2, 5))
        events: list[Event] = [Propose(object(), bytes(size), draw.choice(kinds)) for size in sizes]
        if draw.random() < 0.5:
            events = [*events[2:], acknowledge(N2, both[0].raft.log.last_index)]
        offset = draw.randrange(9)
        for driven in both:
            driven.raft.state.time_offset = offset  # type: ignore[union-attr]  # it leads
            driven.take(*events, now=now)
            driven.settle(now)
        short, long = (
            (outcome(each), each.noted.accepted_at, each.raft.last_time) for each in both
        )
        assert short == long
