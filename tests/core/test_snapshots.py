"""Eviction and reloading of entries, log compaction, and snapshot transfer and installation."""

from __future__ import annotations

import random
from collections.abc import Sequence

import attrs
import pytest

from tests.support.core.harness import E, H, Network, Turns, entries_of, make_leader, voters_of
from tests.support.core.schedule import Schedule
from trioraft._errors import InvariantError
from trioraft._types import NEVER, NOTHING, EntryId, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Applied,
    ChangeMembers,
    Compaction,
    Configuration,
    DiskSpace,
    Durable,
    EntriesLoaded,
    Entry,
    EntryKind,
    GroupConfig,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LoadEntries,
    Outline,
    PeerDown,
    PeerUp,
    Persisted,
    Propose,
    Raft,
    Role,
    SendSnapshot,
    SnapshotSent,
    SnapshotTaken,
    StateWanted,
    Target,
    TimePassed,
    Timing,
    TrimMemory,
    Unreachable,
    WentAstray,
)
from trioraft.core._progress import ProgressState
from trioraft.core._roles import become_candidate, become_leader

N1, N2, N3 = Member(1), Member(2), Member(3)
LIVE = {2: NEVER, 3: NEVER}
VOTERS = voters_of(1, 2, 3)
SHORT = GroupConfig(keep_entries=0, log_memory_bytes_max=1)
"""Evicts entries from memory, and compacts the log, as early as possible."""


def open_raft(
    start: EntryId = NOTHING,
    terms: list[int] | None = None,
    *,
    snapshot: EntryId | None = None,
    applied: int | None = None,
    term: int | None = None,
    config: GroupConfig | None = None,
    voters: Configuration = VOTERS,
    liveness: dict[int, int] | None = None,
    configurations: Sequence[tuple[int, Configuration]] = (),
    **durable: object,
) -> Raft:
    """Open node 1's replica with a log only on disk: entries of the given terms after `start`."""
    log = Outline(start)
    for term_of in terms or ():
        log.extend(log.last_index + 1, term_of)
    snapshot = start if snapshot is None else snapshot
    return Raft(
        N1,
        voters,
        Durable(
            hard_state=HardState(log.last.term if term is None else term),
            outline=Outline(log.start, log.runs, log.last_index, configurations),
            snapshot=snapshot,
            **durable,
        ),  # type: ignore[arg-type]
        config=config or GroupConfig(),
        timing=Timing(),
        random=random.Random(0),
        liveness=liveness or {},
        now=0,
        applied=snapshot.index if applied is None else applied,
    )


def lead(raft: Raft, turns: Turns, now: int = 0) -> None:
    """Let a replica win an election without any votes from other nodes."""
    become_candidate(raft, now)
    turns.settle(now)
    if raft.role is not Role.LEADER:
        become_leader(raft, {2, 3}, now)


def loaded(raft: Raft, load: LoadEntries, terms: list[int], now: int = 0) -> None:
    raft.step(EntriesLoaded(load, entries_of(terms, load.first)), now)


def accept(raft: Raft, source: Member, match: int, now: int = 0, commit: int = 0) -> None:
    raft.step(AppendEntriesReply(source, raft.me, raft.term, match, commit=commit), now)


def install(
    raft: Raft, at: EntryId, term: int, configuration: Configuration = VOTERS, now: int = 0
) -> None:
    raft.step(InstallSnapshot(N2, N1, term, at, configuration), now)


def progress_of(raft: Raft, node_id: int) -> ProgressState:
    return raft.state.members[node_id].state  # type: ignore[union-attr]  # it leads


def purged_leader(**options: object) -> tuple[Raft, Turns]:
    """Return a leader of term 2 whose log is compacted to 100@1 and holds only its no-op.

    n2 is up to date. n3 is empty and has just rejected an append.
    """
    options = {"liveness": dict(LIVE), "config": SHORT, **options}
    raft = open_raft(EntryId(1, 100), [], **options)  # type: ignore[arg-type]  # of any type
    turns = Turns(raft)
    lead(raft, turns)
    turns.settle(0)
    accept(raft, N2, 101)
    turns.settle(0)
    raft.step(HeartbeatReply(N2, N1, 2, 101), 0)
    turns.settle(0)
    raft.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=100, hint=NOTHING), 0)
    return raft, turns


# Recovery at startup


@pytest.mark.parametrize(
    "options, text",
    [
        ({"applied": 3}, "applied 3, but the log goes from 5@1 to 7@2"),
        ({"applied": 8}, "index is 8, but the log ends with 7@2"),
        (
            {"snapshot": EntryId(1, 4), "applied": 6},
            "latest snapshot on disk is 4@1, but the log goes from 5@1 to 7@2",
        ),
        (
            {"snapshot": EntryId(2, 8), "applied": 6},
            "latest snapshot on disk is 8@2, but the log goes from 5@1 to 7@2",
        ),
        (
            {"snapshot": EntryId(1, 7), "applied": 6},
            "latest snapshot on disk is 7@1, but the log has term 2 there",
        ),
        ({"commit": 9}, "index is 9, but the log ends with 7@2"),
        ({"configurations": [(8, VOTERS)]}, r"ends with 7@2 are out of order: \[8\]"),
        ({"configurations": [(5, VOTERS), (5, VOTERS)]}, r"out of order: \[5, 5\]"),
        ({"term": 1}, "the log ends with 7@2, but the durable term is 1"),
        (
            {"entries": entries_of([1, 1], first=6)},
            "5@1..7@2, but does not end with these entries: 6@1, 7@1",
        ),
        (
            {"entries": entries_of([1, 1, 2], first=5)},
            "5@1..7@2, but does not end with these entries",
        ),
    ],
)
def test_inconsistent_durable_state_is_rejected_with_both_values(
    options: dict[str, object], text: str
) -> None:
    with pytest.raises(InvariantError, match=text):
        open_raft(EntryId(1, 5), [1, 2], **options)  # type: ignore[arg-type]  # of any type


def test_applied_snapshotted_and_compacted_entries_count_as_committed() -> None:
    assert open_raft(EntryId(1, 5), [1, 2]).commit_index == 5
    assert open_raft(EntryId(1, 5), [1, 2], applied=6).commit_index == 6
    assert open_raft(EntryId(1, 5), [1, 2], snapshot=EntryId(2, 7), applied=5).commit_index == 7
    raft = open_raft(EntryId(1, 5), [1, 2], commit=6)
    assert (raft.commit_index, raft.applied_index) == (6, 5)
    assert raft.status().start == raft.status().snapshot == EntryId(1, 5)
    assert (raft.status().last, raft.log.memory_bytes, raft.status().memory_bytes) == (
        EntryId(2, 7),
        0,
        0,
    )


def test_the_replica_does_not_mutate_its_durable_argument() -> None:
    outline = Outline(EntryId(1, 5), (), 7)
    durable = Durable(hard_state=HardState(1), outline=outline, snapshot=EntryId(1, 5))
    raft = Raft(
        N1,
        VOTERS,
        durable,
        config=GroupConfig(),
        timing=Timing(),
        random=random.Random(0),
        liveness={},
        now=0,
        applied=5,
    )
    raft.step(AppendEntries(N2, N1, 2, EntryId(1, 6), 0, entries_of([2, 2], first=7)), 0)
    assert raft.log.last == EntryId(2, 8)
    assert outline == Outline(EntryId(1, 5), (), 7)


def test_entries_to_apply_are_loaded_in_batches() -> None:
    raft = open_raft(
        EntryId(1, 5), [1, 1, 2, 2, 2], commit=9, config=GroupConfig(apply_entries_max=3)
    )
    turns = Turns(raft)
    ready = turns.take()
    assert ready.loads == (LoadEntries(None, 6, 8, 1 << 20),)
    assert not raft.has_ready
    loaded(raft, ready.loads[0], [1, 1])
    ready = turns.take()
    assert [entry.index for entry in ready.committed] == [6, 7]
    # The limit allows one more entry in flight before any is applied.
    assert ready.loads == (LoadEntries(None, 8, 8, 1 << 20),)
    raft.step(Applied(7), 0)
    loaded(raft, ready.loads[0], [2])
    ready = turns.take()
    assert [entry.index for entry in ready.committed] == [8]
    assert ready.loads == (LoadEntries(None, 9, 9, 1 << 20),)
    raft.step(Applied(8), 0)
    loaded(raft, ready.loads[0], [2])
    assert [entry.index for entry in turns.take().committed] == [9]
    assert not raft.has_ready


def test_unapplied_bytes_reduce_the_size_of_the_next_load() -> None:
    raft = open_raft(EntryId(1, 5), [1, 1, 1], commit=8, config=GroupConfig(apply_bytes_max=10))
    turns = Turns(raft)
    (load,) = turns.take().loads
    raft.step(EntriesLoaded(load, (Entry(6, 1, EntryKind.COMMAND, bytes(4)),)), 0)
    ready = turns.take()
    assert ready.loads == (LoadEntries(None, 7, 8, 6),)
    raft.step(EntriesLoaded(ready.loads[0], (Entry(7, 1, EntryKind.COMMAND, bytes(60)),)), 0)
    assert [entry.index for entry in turns.take().committed] == [7]
    assert not raft.has_ready
    raft.step(Applied(7), 0)
    assert turns.take().loads == (LoadEntries(None, 8, 8, 10),)


def test_loaded_and_cached_entries_are_applied_together() -> None:
    raft = open_raft(EntryId(1, 5), [1, 1])
    turns = Turns(raft)
    raft.step(AppendEntries(N2, N1, 1, EntryId(1, 7), 8, entries_of([1, 1], first=8)), 0)
    ready = turns.take()
    assert ready.loads == (LoadEntries(None, 6, 7, 1 << 20),)
    raft.step(Persisted(ready.sequence), 0)
    assert turns.take().committed == ()
    loaded(raft, ready.loads[0], [1, 1])
    assert [entry.index for entry in turns.take().committed] == [6, 7, 8]


@pytest.mark.parametrize("answer", [[], [2]])
def test_a_disk_that_lacks_what_is_committed_stops_the_group(answer: list[int]) -> None:
    raft = open_raft(EntryId(1, 5), [1, 1], commit=7)
    (load,) = Turns(raft).take().loads
    with pytest.raises(
        InvariantError, match="entry 6@1 is committed and durable here, but its disk has"
    ):
        loaded(raft, load, answer)


def test_a_sole_voter_recommits_its_log_without_caching_it() -> None:
    network = Network((1,), logs={1: [1, 1, 2]})
    network.wait(0)
    assert network.nodes[1].commit_index == 4
    assert [entry.index for entry in network.applied[1]] == [1, 2, 3, 4]
    network.snapshot(1)
    network.propose(1, b"a")
    network.wait(0)
    network.restart(1)
    network.wait(0)
    assert network.restored[1] == EntryId(3, 4)
    assert [entry.index for entry in network.applied[1]] == [5, 6]


# Memory


def test_durable_committed_entries_are_evicted() -> None:
    leader, turns = make_leader(liveness=LIVE, config=GroupConfig(log_memory_bytes_max=10_000))
    for token in range(100):
        leader.step(Propose(token, bytes(100)), 0)
    ready = turns.take()
    full = leader.log.memory_bytes
    assert full > 2 * 100 * 100
    accept(leader, N2, 101)
    assert turns.take().committed == ()
    assert leader.log.memory_bytes == full, "it is not on the own disk"
    leader.step(Persisted(ready.sequence), 0)
    assert len(turns.take().committed) == 100
    # Eviction goes down to three quarters of the limit, or just below.
    assert 7_000 < leader.log.memory_bytes <= 7_500
    leader.step(TrimMemory(1_200), 0)
    assert leader.log.memory_bytes <= 900
    leader.step(TrimMemory(1_200), 0)
    leader.step(TrimMemory(0), 0)
    assert leader.log.memory_bytes == 0
    assert leader.log.last == EntryId(1, 101)
    assert leader.term_at(50) == 1


def test_a_slow_state_machine_does_not_prevent_eviction() -> None:
    leader, turns = make_leader(
        liveness=LIVE, config=GroupConfig(log_memory_bytes_max=1, apply_entries_max=2)
    )
    for token in range(10):
        leader.step(Propose(token, b"x"), 0)
    ready = turns.take()
    leader.step(Persisted(ready.sequence), 0)
    accept(leader, N2, 11)
    accept(leader, N3, 11)
    assert [entry.index for entry in turns.take().committed] == [2, 3]
    assert leader.log.memory_bytes == 0
    leader.step(Applied(3), 0)
    assert turns.take().loads == (LoadEntries(None, 4, 5, 1 << 20),)


def test_a_lagging_follower_is_served_from_disk_within_its_window() -> None:
    config = GroupConfig(log_memory_bytes_max=1, append_entries_max=3, window_messages=2)
    leader, turns = make_leader(log=[1] * 9, liveness=LIVE, config=config, is_settled=False)
    ready = turns.take()
    leader.step(Persisted(ready.sequence), 0)
    accept(leader, N2, 10)
    turns.settle(0)
    leader.step(Applied(10), 0)
    turns.take()
    assert leader.log.memory_bytes == 0
    leader.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=9, hint=NOTHING), 0)
    assert turns.take().loads == (LoadEntries(3, 1, 3, 256 << 10),)
    leader.step(TimePassed(), 1)
    assert not leader.has_ready, "one piece at a time"
    loaded(leader, LoadEntries(3, 1, 3, 256 << 10), [1, 1, 1])
    ready = turns.take()
    (append,) = (m for m in ready.messages if isinstance(m, AppendEntries))
    assert (append.previous, append.entries, append.commit) == (NOTHING, entries_of([1, 1, 1]), 10)
    # The follower is being probed, so nothing more is loaded until it responds.
    assert ready.loads == ()
    accept(leader, N3, 3)
    (load,) = turns.take().loads
    assert (load.first, load.last) == (4, 9), "as many appends as the window has room for"
    loaded(leader, load, [1, 1])
    (load,) = turns.take().loads
    assert (load.first, load.last) == (6, 8)
    loaded(leader, load, [1, 1, 1])
    # Two appends are in flight. The window is full, so nothing more is loaded.
    assert turns.take().loads == ()
    accept(leader, N3, 8)
    (load,) = turns.take().loads
    assert (load.first, load.last) == (9, 10)


def catching_up(config: GroupConfig) -> tuple[Raft, Turns, LoadEntries]:
    """Return a leader with 100 entries on disk, and its load for n3, which has accepted entry 1."""
    config = attrs.evolve(config, log_memory_bytes_max=1)
    leader, turns = make_leader(log=[1] * 99, liveness=LIVE, config=config, is_settled=False)
    turns.settle(0)
    accept(leader, N2, 100)
    turns.settle(0)
    leader.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=99, hint=NOTHING), 0)
    loaded(leader, *turns.take().loads, [1])
    turns.take()
    accept(leader, N3, 1)
    (load,) = turns.take().loads
    return leader, turns, load


@pytest.mark.parametrize(
    ("limits", "appends"),
    [({}, 8), ({"window_messages": 3}, 3), ({"window_bytes": 550}, 5), ({"window_bytes": 50}, 1)],
)
def test_a_load_covers_the_appends_that_fit_the_window(
    limits: dict[str, int], appends: int
) -> None:
    *_, load = catching_up(GroupConfig(append_bytes_max=100, append_entries_max=4, **limits))
    assert load == LoadEntries(3, 2, 1 + 4 * appends, 100 * appends)


@pytest.mark.parametrize(
    ("window_messages", "expected"),
    [(64, [[2, 3], [4], [5], [6, 7, 8, 9], [10]]), (3, [[2, 3], [4], [5]])],
)
def test_a_load_is_sent_in_appends_within_the_limits(
    window_messages: int, expected: list[list[int]]
) -> None:
    leader, turns, load = catching_up(
        GroupConfig(append_bytes_max=100, append_entries_max=4, window_messages=window_messages)
    )
    sizes = enumerate([40, 60, 1, 150, 0, 0, 0, 0, 0], load.first)
    entries = tuple(Entry(index, 1, EntryKind.COMMAND, bytes(size)) for index, size in sizes)
    leader.step(EntriesLoaded(load, entries), 0)
    appends = [each for each in turns.take().messages if isinstance(each, AppendEntries)]
    assert [[entry.index for entry in each.entries] for each in appends] == expected
    assert [each.previous for each in appends] == [EntryId(1, each[0] - 1) for each in expected]
    progress = leader.state.members[3]  # type: ignore[union-attr]  # it leads
    assert (progress.next, progress.window.bytes) == (expected[-1][-1] + 1, 251)


def test_nothing_is_loaded_for_members_that_are_down() -> None:
    liveness = {2: NEVER, 3: 0}
    leader, turns = make_leader(
        log=[1] * 9, liveness=liveness, config=SHORT, is_settled=False, now=5 * E
    )
    turns.settle(5 * E)
    accept(leader, N2, 10, 5 * E)
    turns.settle(5 * E)
    leader.state.members[3].next = 4  # type: ignore[union-attr]  # it leads
    leader.state.members[3].waiting = False  # type: ignore[union-attr]  # it leads
    leader.step(HeartbeatReply(N2, N1, 2, 10), 7 * E)
    leader.state.wants_append = True  # type: ignore[union-attr]  # it leads
    assert turns.take().loads == ()
    liveness[3] = NEVER
    leader.step(PeerUp(3), 7 * E)
    assert [load.first for load in turns.take().loads] == [4]


def lagging() -> tuple[Raft, Turns, LoadEntries]:
    """Return a leader of term 2 that is loading entries 1 to 9, of term 1, for n3."""
    leader, turns = make_leader(log=[1] * 9, liveness=LIVE, config=SHORT, is_settled=False)
    turns.settle(0)
    accept(leader, N2, 10)
    turns.settle(0)
    leader.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=9, hint=NOTHING), 0)
    (load,) = turns.take().loads
    return leader, turns, load


def test_a_load_is_dropped_if_the_follower_has_advanced() -> None:
    leader, turns, load = lagging()
    accept(leader, N3, 5)
    loaded(leader, load, [1] * 9)
    ready = turns.take()
    assert leader.dropped["late load"] == 1
    assert [again.first for again in ready.loads] == [6]
    loaded(leader, ready.loads[0], [1] * 4)
    assert [m.previous.index for m in turns.take().messages if isinstance(m, AppendEntries)] == [5]


def test_an_unrequested_load_is_dropped() -> None:
    leader, turns, load = lagging()
    loaded(leader, LoadEntries(3, 1, 8, 1), [1] * 8)
    loaded(leader, LoadEntries(None, 1, 8, 1), [1] * 8)
    assert leader.dropped["unexpected load"] == 2
    assert not leader.has_ready
    loaded(leader, load, [1] * 9)
    loaded(leader, load, [1] * 9)
    assert leader.dropped["unexpected load"] == 3
    assert len([m for m in turns.take().messages if isinstance(m, AppendEntries)]) == 1


def test_a_piece_that_was_cut_off_meanwhile_is_dropped() -> None:
    """The load's first entry is now the start of the log. Its term is still known, but the
    preceding entries are gone.
    """
    leader, turns = make_leader(
        log=[1] * 9, liveness=LIVE, config=attrs.evolve(SHORT, keep_entries=5), is_settled=False
    )
    turns.settle(0)
    accept(leader, N2, 10)
    turns.settle(0)
    leader.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=9, hint=EntryId(1, 4)), 0)
    (load,) = turns.take().loads
    assert (load.first, load.last) == (5, 10)
    leader.step(SnapshotTaken(EntryId(2, 10)), 0)
    assert leader.status().start == EntryId(1, 5)
    loaded(leader, load, [1, 1, 1, 1, 1, 2])
    ready = turns.take()
    assert not [m for m in ready.messages if isinstance(m, AppendEntries)]
    assert ready.send_snapshots == (SendSnapshot(N3, 2, EntryId(2, 10)),)


def test_a_load_from_an_earlier_term_is_used_only_if_it_matches_the_log() -> None:
    raft = open_raft(EntryId(1, 5), [1, 1, 2], term=2, commit=5, liveness=dict(LIVE))
    turns = Turns(raft)
    lead(raft, turns)
    turns.settle(0)
    raft.step(AppendEntriesReply(N3, N1, 3, match=0, rejected=8, hint=EntryId(1, 5)), 0)
    (load,) = (load for load in turns.take().loads if load.reader == 3)
    assert (load.first, load.last) == (6, 8)
    # The leader is deposed, and 8@2 and the no-op are overwritten. It is then re-elected while the
    # load is still pending.
    raft.step(AppendEntries(N2, N1, 4, EntryId(1, 7), 5, entries_of([4, 4], first=8)), 0)
    turns.settle(0)
    loaded_entries = entries_of([1, 1, 2], first=6)
    lead(raft, turns)
    turns.settle(0)
    raft.step(AppendEntriesReply(N3, N1, 5, match=0, rejected=9, hint=EntryId(1, 5)), 0)
    assert [again for again in turns.take().loads if again.reader == 3] == [], (
        "one at a time, whoever asked"
    )
    raft.step(EntriesLoaded(load, loaded_entries), 0)
    assert raft.dropped["late load"] == 1
    ready = turns.take()
    assert not [m for m in ready.messages if isinstance(m, AppendEntries)]
    assert [(again.first, again.last) for again in ready.loads if again.reader == 3] == [(6, 7)]
    # The reissued load matches the log, and is used.
    loaded(raft, next(again for again in ready.loads if again.reader == 3), [1, 1])
    (append,) = (m for m in turns.take().messages if isinstance(m, AppendEntries))
    assert append.previous == EntryId(1, 5)


def test_a_load_for_a_follower_is_ignored_after_stepping_down() -> None:
    leader, turns, load = lagging()
    leader.step(Heartbeat(N2, N1, 3, 0), 0)
    loaded(leader, load, [1] * 9)
    assert not [m for m in turns.take().messages if isinstance(m, AppendEntries)]


def test_an_empty_load_means_that_the_log_was_compacted() -> None:
    """The storage may have compacted further than the core knows."""
    raft = open_raft(NOTHING, [1] * 9, snapshot=EntryId(1, 9), liveness=dict(LIVE))
    turns = Turns(raft)
    lead(raft, turns)
    turns.settle(0)
    raft.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=9, hint=NOTHING), 0)
    (load,) = turns.take().loads
    loaded(raft, load, [])
    assert turns.take().send_snapshots == (SendSnapshot(N3, 2, EntryId(1, 9)),)


def test_an_empty_load_beyond_the_snapshot_means_that_entries_are_lost() -> None:
    raft = open_raft(NOTHING, [1] * 9, liveness=dict(LIVE))
    turns = Turns(raft)
    lead(raft, turns)
    turns.settle(0)
    raft.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=9, hint=NOTHING), 0)
    (load,) = turns.take().loads
    with pytest.raises(InvariantError, match="entry 1@1 is in the log after the snapshot 0@0"):
        loaded(raft, load, [])


# Compaction


def compacting(keep: int, hold: int = 1000) -> tuple[Raft, Turns]:
    config = GroupConfig(keep_entries=keep, stream_hold_entries=hold)
    leader, turns = make_leader(log=[1] * 9, liveness=dict(LIVE), config=config)
    return leader, turns


@pytest.mark.parametrize(
    "keep, start", [(0, EntryId(2, 10)), (3, EntryId(1, 7)), (10, NOTHING), (99, NOTHING)]
)
def test_compaction_keeps_entries_before_the_snapshot(keep: int, start: EntryId) -> None:
    leader, turns = compacting(keep)
    leader.step(SnapshotTaken(EntryId(2, 10)), 0)
    assert turns.take().compaction == Compaction(EntryId(2, 10), start, 10)
    assert leader.status().start == start
    assert leader.status().snapshot == EntryId(2, 10)
    assert turns.take().compaction is None
    # A repeated or older snapshot is ignored.
    leader.step(SnapshotTaken(EntryId(2, 10)), 0)
    leader.step(SnapshotTaken(EntryId(1, 9)), 0)
    assert not leader.has_ready


@pytest.mark.parametrize(
    "keep, start", [(0, 20), (99, 20), (100, 19), (550, 15), (1000, 10), (1 << 30, 10)]
)
@pytest.mark.parametrize("in_memory", [True, False])
def test_retained_entries_respect_both_count_and_byte_limits(
    keep: int, start: int, in_memory: bool
) -> None:
    """At most 10 entries of 100 bytes are kept, whether their sizes are known exactly or estimated
    from the total at startup.
    """
    config = GroupConfig(keep_entries=10, keep_bytes=keep)
    entries = tuple(Entry(index, 1, EntryKind.COMMAND, bytes(100)) for index in range(1, 23))
    raft = open_raft(
        NOTHING,
        [1] * 22,
        applied=20,
        config=config,
        log_bytes=2200,
        entries=entries if in_memory else (),
    )
    raft.step(SnapshotTaken(EntryId(1, 20)), 0)
    assert Turns(raft).take().compaction == Compaction(EntryId(1, 20), EntryId(1, start), 20)


def test_evicted_entries_count_toward_keep_bytes() -> None:
    leader, turns = make_leader(
        liveness=dict(LIVE), config=GroupConfig(keep_bytes=1 << 20, log_memory_bytes_max=1)
    )
    for _ in range(20):
        leader.step(Propose("a", bytes(200 << 10)), 0)
        turns.settle(0)
        accept(leader, N2, leader.log.last_index)
        accept(leader, N3, leader.log.last_index)
        turns.settle(0)
    assert leader.log.memory_bytes == 0
    leader.step(SnapshotTaken(EntryId(1, 21)), 0)
    assert leader.status().start == EntryId(1, 16)


def test_nothing_is_compacted_during_a_restore() -> None:
    """The snapshot being restored may be older than the newest one, and a compaction would let the
    storage delete it.
    """
    raft, turns = purged_leader()
    assert turns.take().send_snapshots == (SendSnapshot(N3, 2, EntryId(1, 100)),)
    for index, restore in ((200, EntryId(3, 200)), (300, None)):
        install(raft, EntryId(3, index), 3)
        raft.step(Persisted(turns.take().sequence), 0)
        assert turns.take().restore == restore
    # Re-elected in the meantime, it learns that its stream has failed. The entries retained for
    # that stream can be compacted, but only after the restore.
    lead(raft, turns)
    turns.settle(0)
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=False), 0)
    assert turns.take().compaction is None
    raft.step(Applied(200), 0)
    ready = turns.take()
    assert (ready.restore, ready.compaction) == (EntryId(3, 300), None)
    raft.step(Applied(300), 0)
    assert turns.take().compaction == Compaction(EntryId(3, 300), EntryId(3, 300), 300)


def test_a_snapshot_that_does_not_match_the_log_is_rejected() -> None:
    leader, _ = compacting(0)
    leader.step(Propose("a", b"a"), 0)
    with pytest.raises(InvariantError, match="a snapshot at 11@2, but only 10 has been handed out"):
        leader.step(SnapshotTaken(EntryId(2, 11)), 0)
    with pytest.raises(InvariantError, match="a snapshot at 9@2, but the log has term 1 there"):
        leader.step(SnapshotTaken(EntryId(2, 9)), 0)


def test_a_dead_follower_does_not_keep_the_log() -> None:
    """RS-5: the follower gets a snapshot when it returns."""
    network = Network(config=SHORT)
    network.elect(1)
    network.wait(E)
    network.crash(3)
    for number in range(30):
        network.propose(1, b"%d" % number)
        network.wait(H)
        if number % 5 == 4:
            network.snapshot(1)
            network.snapshot(2)
    assert network.nodes[1].status().start == EntryId(1, 31)
    assert network.nodes[1].log.memory_bytes == 0
    network.restart(3)
    network.wait(E)
    assert network.restored[3] == EntryId(1, 31)
    assert network.nodes[3].commit_index == 31
    assert network.nodes[1].deadline == NEVER


def test_a_stream_holds_the_log_until_the_follower_has_caught_up() -> None:
    network = Network(config=attrs.evolve(SHORT, stream_hold_entries=20))
    network.holds_streams = True
    network.elect(1)
    network.wait(E)
    network.isolate(3)
    network.propose(1, *[b"x"] * 9)
    network.wait(E)
    network.snapshot(1)
    network.heal()
    network.wait(E)
    assert [send.at for _, send in network.streams] == [EntryId(1, 10)]
    network.propose(1, *[b"y"] * 10)
    network.wait(H)
    network.snapshot(1)
    leader = network.nodes[1]
    network.wait(H)
    assert (leader.status().snapshot, leader.status().start) == (EntryId(1, 20), EntryId(1, 10))
    # The snapshot arrives, but its acknowledgement is delayed. A new snapshot must still keep the
    # entries that the follower needs next.
    network.stall(3)
    # NB: the stream delivers the newer snapshot, which has replaced the older one.
    network.end_stream()
    network.propose(1, *[b"z"] * 5)
    network.wait(H)
    network.snapshot(1)
    network.wait(H)
    assert leader.status().start == EntryId(1, 20)
    network.sync(3)
    network.wait(E)
    assert network.nodes[3].commit_index == 25
    assert network.restored[3] == EntryId(1, 20)
    network.propose(1, b"end")
    network.wait(E)
    network.snapshot(1)
    network.wait(0)
    assert leader.status().start == EntryId(1, 26)


def test_a_stream_does_not_hold_the_log_for_ever() -> None:
    raft, turns = purged_leader(config=GroupConfig(keep_entries=0, stream_hold_entries=5))
    assert turns.take().send_snapshots == (SendSnapshot(N3, 2, EntryId(1, 100)),)
    for upto in (106, 107):
        while raft.log.last_index < upto:
            raft.step(Propose("x", b"x"), 0)
        turns.settle(0)
        accept(raft, N2, upto)
        turns.settle(0)
        raft.step(SnapshotTaken(EntryId(2, upto)), 0)
        turns.settle(0)
    assert raft.status().start == EntryId(2, 107)
    # The snapshot arrives, but is now too old, so a newer one is sent.
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=True), 0)
    accept(raft, N3, 100)
    assert turns.take().send_snapshots == (SendSnapshot(N3, 2, EntryId(2, 107)),)


@pytest.mark.parametrize("hold, start", [(599, 106), (600, 100)])
def test_a_stream_retains_at_most_stream_hold_bytes(hold: int, start: int) -> None:
    raft, turns = purged_leader(config=GroupConfig(keep_entries=0, stream_hold_bytes=hold))
    assert turns.take().send_snapshots == (SendSnapshot(N3, 2, EntryId(1, 100)),)
    while raft.log.last_index < 107:
        raft.step(Propose("x", bytes(100)), 0)
    turns.settle(0)
    accept(raft, N2, 106)
    turns.settle(0)
    raft.step(SnapshotTaken(EntryId(2, 106)), 0)
    assert raft.status().start.index == start


def test_a_member_that_is_down_retains_no_entries() -> None:
    raft, turns = purged_leader()
    turns.settle(0)
    accept(raft, N3, 100, commit=100)
    turns.settle(0)
    assert raft.state.members[3].holds_log  # type: ignore[union-attr]  # it leads
    raft.liveness[3] = 5 * E  # type: ignore[index]  # a dict, here
    raft.step(PeerDown(3), 5 * E)
    assert not raft.state.members[3].holds_log  # type: ignore[union-attr]  # it leads


# Streams


def test_SN_5_an_idle_leader_with_an_empty_log_sends_its_snapshot() -> None:
    """SN-5: the log is empty after 100, the follower is at 0, and there are no proposals."""
    network = Network(config=SHORT)
    network.isolate(3)
    network.elect(1)
    network.propose(1, *[b"x"] * 99)
    network.wait(E)
    network.snapshot(1)
    network.wait(E)
    leader = network.nodes[1]
    assert (leader.status().start, leader.log.last) == (EntryId(1, 100), EntryId(1, 100))
    assert leader.deadline == NEVER
    before = len(network.sent)
    network.heal()
    network.wait(E)
    assert network.restored[3] == EntryId(1, 100)
    assert network.nodes[3].commit_index == network.nodes[3].applied_index == 100
    assert {raft.deadline for raft in network.nodes.values()} == {NEVER}
    assert len(network.sent) - before < 20


def test_SN_5_the_leader_probes_if_the_snapshot_response_is_lost() -> None:
    """No entry follows the snapshot, so the leader probes the follower with an empty append."""
    network = Network(config=SHORT)
    network.isolate(3)
    network.elect(1)
    network.propose(1, *[b"x"] * 99)
    network.wait(E)
    network.snapshot(1)
    network.heal()
    network.holds_streams = True
    network.wait(H)
    network.stall(3)
    network.end_stream()
    network.cut(3, 1, both_ways=False)
    network.sync(3)
    network.deliver()
    network.heal()
    network.wait(E)
    assert network.nodes[3].commit_index == 100
    probes = [
        m
        for m in network.sent
        if isinstance(m, AppendEntries) and m.target == N3 and m.previous == EntryId(1, 100)
    ]
    # One probe when its node comes back, and one after the snapshot.
    assert [m.entries for m in probes] == [(), ()]
    assert network.nodes[1].deadline == NEVER


def test_nothing_is_resent_while_a_snapshot_is_in_flight() -> None:
    raft, turns = purged_leader()
    assert turns.take().send_snapshots == (SendSnapshot(N3, 2, EntryId(1, 100)),)
    raft.step(HeartbeatReply(N2, N1, 2, 101), 0)
    assert progress_of(raft, 3) is ProgressState.SNAPSHOT
    assert raft.tell_commits(H) == [], "n3 holds nothing that it could be told of"
    for event in (
        TimePassed(),
        HeartbeatReply(N3, N1, 2, 0),
        Unreachable(3),
        PeerUp(3),
        PeerDown(3),
        TimePassed(),
    ):
        raft.step(event, 3 * E)
    raft.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=100, hint=NOTHING), 3 * E)
    assert [type(m) for m in turns.settle(3 * E)] in ([], [Heartbeat])
    assert progress_of(raft, 3) is ProgressState.SNAPSHOT
    assert raft.state.members[3].resend_at == NEVER  # type: ignore[union-attr]  # it leads
    raft.step(Propose("a", b"a"), 3 * E)
    assert not [m for m in turns.settle(3 * E) if m.target == N3 and isinstance(m, AppendEntries)]


def test_an_unacknowledged_snapshot_is_followed_by_a_probe() -> None:
    raft, turns = purged_leader()
    turns.settle(0)
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=True), 1000)
    turns.settle(1000)
    assert raft.state.members[3].resend_at == 1000 + E // 2  # type: ignore[union-attr]  # it leads
    raft.step(TimePassed(), 1000 + E // 2)
    assert progress_of(raft, 3) is ProgressState.PROBE
    (load,) = turns.take().loads
    loaded(raft, load, [2], 1000 + E // 2)
    (append,) = (
        m for m in turns.settle(1000 + E // 2) if isinstance(m, AppendEntries) and m.target == N3
    )
    assert append.previous == EntryId(1, 100)
    # The follower does not have the snapshot after all.
    raft.step(AppendEntriesReply(N3, N1, 2, match=0, rejected=100, hint=NOTHING), 2000)
    assert turns.take().send_snapshots == (SendSnapshot(N3, 2, EntryId(1, 100)),)


def test_a_newer_snapshot_may_have_been_sent() -> None:
    raft, turns = purged_leader()
    turns.settle(0)
    raft.step(Propose("a", b"a"), 0)
    turns.settle(0)
    accept(raft, N2, 102)
    turns.settle(0)
    raft.step(SnapshotTaken(EntryId(2, 102)), 0)
    raft.step(SnapshotSent(N3, EntryId(2, 102), arrived=True), 0)
    view = raft.state.members[3]  # type: ignore[union-attr]  # it leads
    assert (view.pending_snapshot, view.next) == (102, 103)
    accept(raft, N3, 102)
    assert progress_of(raft, 3) is ProgressState.REPLICATE


def test_failed_streams_are_retried_with_backoff() -> None:
    raft, turns = purged_leader()
    now, delays = 10 * E, []
    raft.step(HeartbeatReply(N2, N1, 2, 101), now)
    for _ in range(6):
        assert len(turns.take().send_snapshots) == 1
        raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=False), now)
        assert progress_of(raft, 3) is ProgressState.PROBE
        assert turns.take().send_snapshots == ()
        due = raft.state.members[3].resend_at  # type: ignore[union-attr]  # it leads
        raft.step(TimePassed(), due - 1)
        assert turns.take().send_snapshots == ()
        raft.step(TimePassed(), due)
        delays.append(due - now)
        now = due
    assert delays == [H, 2 * H, 4 * H, 8 * H, E, E]
    assert len(turns.take().send_snapshots) == 1
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=True), now)
    assert raft.state.members[3].streams_failed == 0  # type: ignore[union-attr]  # it leads


def test_a_stream_to_a_node_that_is_gone_is_tried_again_when_it_is_back() -> None:
    raft, turns = purged_leader()
    turns.take()
    raft.liveness[3] = 5 * E  # type: ignore[index]  # a dict, here
    raft.step(PeerDown(3), 5 * E)
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=False), 5 * E)
    raft.step(TimePassed(), 9 * E)
    assert turns.take().send_snapshots == ()
    raft.liveness[3] = NEVER  # type: ignore[index]  # a dict, here
    raft.step(PeerUp(3), 9 * E)
    # It may be a different replica by now, or have more entries, so it is probed first.
    ready = turns.take()
    assert ready.send_snapshots == ()
    assert [
        (m.target, m.previous.index) for m in ready.messages if isinstance(m, AppendEntries)
    ] == [(N3, 101)]
    raft.step(AppendEntriesReply(N3, raft.me, 2, 0, rejected=101), 9 * E)
    assert len(turns.take().send_snapshots) == 1


def test_a_follower_that_catches_up_leaves_the_snapshot_state_at_once() -> None:
    raft, turns = purged_leader()
    assert len(turns.take().send_snapshots) == 1
    # Index 50 is not enough, since the entries after it are compacted.
    accept(raft, N3, 50)
    assert progress_of(raft, 3) is ProgressState.SNAPSHOT
    accept(raft, N3, 100)
    assert progress_of(raft, 3) is ProgressState.REPLICATE
    assert [(load.first, load.last) for load in turns.take().loads] == [(101, 101)]
    # The end of the stream no longer changes anything.
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=False), 0)
    assert progress_of(raft, 3) is ProgressState.REPLICATE


def test_one_stream_at_a_time_goes_to_a_node_whoever_started_it() -> None:
    raft, turns = purged_leader()
    assert len(turns.take().send_snapshots) == 1
    raft.step(Heartbeat(N2, N1, 3, 0), 0)
    turns.settle(0)
    lead(raft, turns)
    turns.settle(0)
    raft.step(AppendEntriesReply(N3, N1, raft.term, match=0, rejected=101, hint=NOTHING), 0)
    assert turns.take().send_snapshots == ()
    assert progress_of(raft, 3) is ProgressState.PROBE
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=True), 0)
    assert turns.take().send_snapshots == (SendSnapshot(N3, raft.term, EntryId(1, 100)),)


def test_a_stream_may_end_after_the_leader_steps_down() -> None:
    raft, turns = purged_leader()
    turns.take()
    raft.step(Heartbeat(N2, N1, 3, 0), 0)
    turns.settle(0)
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived=True), 0)
    assert not raft.has_ready
    assert raft.streams == ()


@pytest.mark.parametrize("arrived", [True, False])
def test_a_stream_may_end_after_its_target_is_removed(arrived: bool) -> None:
    raft, turns = purged_leader()
    assert len(turns.take().send_snapshots) == 1
    raft.step(ChangeMembers("change", Target(frozenset({1, 2}))), 0)
    turns.settle(0)
    assert list(raft.state.members) == [2]  # type: ignore[union-attr]  # it leads
    raft.step(SnapshotSent(N3, EntryId(1, 100), arrived), 0)
    assert raft.streams == ()
    assert turns.take().send_snapshots == ()


def test_no_stream_is_sent_to_a_node_that_is_down() -> None:
    raft, turns = purged_leader(liveness={2: NEVER, 3: 0})
    raft.state.members[3].contact = -9 * E  # type: ignore[union-attr]  # it leads
    assert turns.take().send_snapshots == ()


# Installing


def test_SN_1_an_install_over_a_divergent_tail() -> None:
    """SN-1: log 1..20 of term 2 uncommitted, snapshot (15, t3): the log starts at 16, empty."""
    raft = open_raft(NOTHING, [2] * 20, term=3)
    turns = Turns(raft)
    install(raft, EntryId(3, 15), 3)
    assert (raft.status().start, raft.log.last, raft.commit_index) == (
        EntryId(3, 15),
        EntryId(3, 15),
        15,
    )
    ready = turns.take()
    assert ready.install is not None
    assert (ready.sequence > 0, ready.install.at, ready.messages) == (True, EntryId(3, 15), ())
    assert ready.after_write == (AppendEntriesReply(N1, N2, 3, match=15, commit=15),)
    assert ready.restore is None, "the install is not durable yet"
    assert not raft.has_ready
    raft.step(Persisted(ready.sequence), 0)
    ready = turns.take()
    assert (ready.restore, ready.committed, ready.sequence) == (EntryId(3, 15), (), 0)
    raft.step(Applied(15), 0)
    # Older snapshots are no longer needed.
    assert turns.take().compaction == Compaction(EntryId(3, 15), EntryId(3, 15), 15)
    assert raft.applied_index == 15


@pytest.mark.parametrize("in_memory", [True, False])
def test_SN_1_an_install_keeps_a_tail_that_matches(in_memory: bool) -> None:
    """SN-1: with (15, t2) matching, 16..20 are kept."""
    entries = entries_of([2] * 5, first=16) if in_memory else ()
    raft = open_raft(NOTHING, [2] * 20, term=3, entries=entries)
    turns = Turns(raft)
    install(raft, EntryId(2, 15), 3)
    assert (raft.status().start, raft.log.last, raft.commit_index) == (
        EntryId(2, 15),
        EntryId(2, 20),
        15,
    )
    ready = turns.take()
    assert (ready.install is not None, ready.entries) == (True, ())
    assert ready.after_write == (AppendEntriesReply(N1, N2, 3, match=15, commit=15),)
    raft.step(Heartbeat(N2, N1, 3, 18), 0)
    turns.settle(0)
    raft.step(Persisted(ready.sequence), 0)
    ready = turns.take()
    assert ready.restore == EntryId(2, 15)
    if in_memory:
        assert [entry.index for entry in ready.committed] == [16, 17, 18]
    else:
        assert [(load.first, load.last) for load in ready.loads] == [(16, 18)]


def test_SN_2_an_old_snapshot_is_ignored_and_the_reply_says_commit() -> None:
    raft = open_raft(EntryId(1, 5), [1, 1, 2], commit=8)
    turns = Turns(raft)
    (load,) = turns.take().loads
    for at in (EntryId(1, 3), EntryId(1, 5), EntryId(1, 7), EntryId(2, 8)):
        install(raft, at, 2)
        ready = turns.take()
        assert (ready.install, ready.messages) == (None, ())
        # Like any acknowledgement, it waits for pending writes.
        assert ready.after_write == (AppendEntriesReply(N1, N2, 2, match=8, commit=8),)
    assert (raft.status().start, raft.status().snapshot) == (EntryId(1, 5), EntryId(1, 5))
    with pytest.raises(InvariantError, match=r"entry 7@1 is committed here .* 7@2"):
        install(raft, EntryId(2, 7), 2)
    loaded(raft, load, [1])
    assert [entry.index for entry in turns.take().committed] == [6]


@pytest.mark.parametrize("index", [12, 15, 20])
def test_a_diverged_state_machine_is_restored_from_a_snapshot_within_the_log(
    index: int,
) -> None:
    """The state machine was passed all 20 entries and has applied 12. Entries after the snapshot
    are passed to it again.
    """
    raft = open_raft(NOTHING, [2] * 20, term=3, entries=entries_of([2] * 20), commit=20)
    turns = Turns(raft)
    assert turns.take().committed[-1].index == 20
    raft.step(Applied(12), 0)
    at = EntryId(2, index)
    install(raft, at, 3)
    assert turns.take().install is None, "it is not astray"
    raft.step(WentAstray(), 0)
    install(raft, EntryId(2, 11), 3)
    assert turns.take().install is None, "what was applied would be taken back"
    install(raft, at, 3)
    ready = turns.take()
    assert ready.install is not None
    assert (ready.install.at, ready.restore) == (at, None)
    raft.step(Persisted(ready.sequence), 0)
    ready = turns.take()
    assert (ready.restore, [entry.index for entry in ready.committed]) == (
        at,
        [*range(index + 1, 21)],
    )
    assert raft.log.last == EntryId(2, 20)
    raft.step(Applied(index), 0)
    assert (raft.is_astray, raft.applied_index, raft.snapshot) == (False, index, at)
    install(raft, EntryId(2, 20), 3)
    assert turns.take().install is None, "it is astray no more"


def test_repairing_a_diverged_replica_does_not_roll_back_its_log() -> None:
    """A new leader sends an older snapshot than the one that is being restored."""
    raft = open_raft(EntryId(1, 40), term=1)
    turns = Turns(raft)
    raft.step(WentAstray(), 0)
    install(raft, EntryId(1, 100), 1)
    raft.step(AppendEntries(N2, N1, 1, EntryId(1, 100), 101, entries_of([1, 1], first=101)), 0)
    for restore in (None, EntryId(1, 100)):
        raft.step(InstallSnapshot(N3, N1, 2, EntryId(1, 60), VOTERS), 0)
        ready = turns.take()
        assert (ready.restore, raft.log.start, raft.log.last) == (
            restore,
            EntryId(1, 100),
            EntryId(1, 102),
        )
        raft.step(Persisted(ready.sequence), 0)
    raft.step(Applied(100), 0)
    assert (raft.is_astray, raft.snapshot) == (False, EntryId(1, 100))


def test_a_member_that_requests_a_snapshot_keeps_receiving_entries() -> None:
    raft, turns = purged_leader()
    accept(raft, N2, 101, commit=101)
    raft.step(StateWanted(N2), 0)
    raft.step(StateWanted(N2), 0)
    raft.step(StateWanted(Member(2, EntryId(7, 7))), 0)
    ready = turns.take()
    assert [request for request in ready.send_snapshots if request.target == N2] == [
        SendSnapshot(N2, 2, EntryId(1, 100))
    ]
    raft.step(Propose("t", b"x"), 0)
    assert [
        message.target for message in turns.take().messages if isinstance(message, AppendEntries)
    ] == [N2]
    raft.step(SnapshotSent(N2, EntryId(1, 100), arrived=False), 0)
    assert progress_of(raft, 2) is ProgressState.REPLICATE
    raft.step(StateWanted(N2), 0)
    assert [request.target for request in turns.take().send_snapshots] == [N2]


def test_an_install_while_entries_are_being_loaded_and_applied() -> None:
    raft = open_raft(NOTHING, [1] * 9, commit=9, config=GroupConfig(apply_entries_max=4))
    turns = Turns(raft)
    (load,) = turns.take().loads
    loaded(raft, load, [1, 1])
    ready = turns.take()
    assert [entry.index for entry in ready.committed] == [1, 2]
    (load,) = ready.loads
    install(raft, EntryId(2, 30), 2)
    written = turns.take()
    raft.step(Applied(1), 0)
    # The load completes too late: nothing more is applied until the snapshot is restored.
    loaded(raft, load, [1, 1])
    assert raft.dropped == {"late load": 1}
    assert not raft.has_ready
    raft.step(Persisted(written.sequence), 0)
    assert turns.take().restore == EntryId(2, 30)
    raft.step(Applied(2), 0)
    assert not raft.has_ready
    raft.step(Applied(30), 0)
    raft.step(AppendEntries(N2, N1, 2, EntryId(2, 30), 31, entries_of([2], first=31)), 0)
    written = turns.take()
    raft.step(Persisted(written.sequence), 0)
    assert [entry.index for entry in turns.take().committed] == [31]


def test_entries_loaded_before_an_install_are_applied_first() -> None:
    raft = open_raft(NOTHING, [1] * 9, commit=9)
    turns = Turns(raft)
    (load,) = turns.take().loads
    loaded(raft, load, [1] * 9)
    install(raft, EntryId(2, 30), 2)
    ready = turns.take()
    assert (len(ready.committed), ready.restore) == (9, None)
    raft.step(Persisted(ready.sequence), 0)
    assert turns.take().restore == EntryId(2, 30)


def test_restores_run_one_at_a_time_and_skip_to_the_newest() -> None:
    raft = open_raft()
    turns = Turns(raft)
    install(raft, EntryId(1, 10), 1)
    raft.step(Persisted(turns.take().sequence), 0)
    assert turns.take().restore == EntryId(1, 10)
    for index in (20, 30):
        install(raft, EntryId(1, index), 1)
        raft.step(Persisted(turns.take().sequence), 0)
        assert not raft.has_ready
    raft.step(Applied(10), 0)
    # NB: no compaction yet: it would remove what is being restored.
    ready = turns.take()
    assert (ready.restore, ready.compaction) == (EntryId(1, 30), None)
    raft.step(Applied(30), 0)
    assert turns.take().compaction == Compaction(EntryId(1, 30), EntryId(1, 30), 30)


def test_an_install_cancels_a_pending_compaction() -> None:
    raft = open_raft(NOTHING, [1] * 9, applied=9, config=SHORT)
    turns = Turns(raft)
    raft.step(SnapshotTaken(EntryId(1, 9)), 0)
    install(raft, EntryId(2, 30), 2)
    ready = turns.take()
    assert (ready.compaction, ready.install is not None) == (None, True)
    # A local snapshot that was in progress is now obsolete.
    raft.step(SnapshotTaken(EntryId(1, 9)), 0)
    assert not raft.has_ready


@pytest.mark.parametrize("unwritten", [True, False])
@pytest.mark.parametrize("at", [EntryId(1, 6), EntryId(2, 6)])
def test_an_install_over_entries_that_are_being_written(at: EntryId, unwritten: bool) -> None:
    """The disk ends up matching the log, whether or not the entries' write was already issued."""
    raft = open_raft(NOTHING, [1, 1, 1], term=2)
    turns = Turns(raft)
    disk = list(entries_of([1, 1, 1]))
    raft.step(AppendEntries(N2, N1, 2, EntryId(1, 3), 3, entries_of([1] * 5, first=4)), 0)
    first = None if unwritten else turns.take()
    install(raft, at, 2)
    second = turns.take()
    assert raft.log.persisted_index < 6
    # Retained entries that are not yet written go in the same write as the install, so the disk
    # need not already have them.
    kept = at.term == 1
    assert [entry.index for entry in second.entries] == ([7, 8] if kept and unwritten else [])
    if first is not None:
        disk += first.entries
        raft.step(Persisted(first.sequence), 0)
        assert not turns.take().restore
    disk = [entry for entry in disk if entry.index > 6 and kept and first is not None] + list(
        second.entries
    )
    raft.step(Persisted(second.sequence), 0)
    assert [(entry.index, entry.term) for entry in disk] == [
        (index, raft.term_at(index)) for index in range(7, raft.log.last_index + 1)
    ]
    assert raft.log.persisted_index == raft.log.last_index == (8 if kept else 6)
    assert turns.take().restore == at


def test_an_install_brings_its_configuration() -> None:
    old, new = voters_of(1, 2, 3), voters_of(1, 2, 3, 4)
    raft = open_raft(NOTHING, [1] * 9, voters=old)
    install(raft, EntryId(2, 30), 2, new)
    assert raft.configuration == new
    assert raft.configuration_at(30) == new
    assert raft.is_counted(Member(4))
    for index in (29, 31):
        with pytest.raises(
            InvariantError, match=f"configuration at {index} is outside the log from 30@2 to 30@2"
        ):
            raft.configuration_at(index)


def test_a_snapshot_whose_configuration_contradicts_the_log_is_rejected() -> None:
    raft = open_raft(NOTHING, [1] * 9)
    with pytest.raises(
        InvariantError,
        match=r"configuration at 5@1 is \(1 2 3\) here, but \(1 2 3 4\) in the leader's snapshot",
    ):
        install(raft, EntryId(1, 5), 1, voters_of(1, 2, 3, 4))


@pytest.mark.parametrize("at", [NOTHING, EntryId(3, 5)])
def test_LR_12_an_impossible_snapshot_is_dropped_unseen(at: EntryId) -> None:
    raft = open_raft(NOTHING, [1] * 3)
    install(raft, at, 2)
    assert raft.dropped == {"malformed": 1}
    assert raft.term == 1


def test_a_snapshot_from_a_former_leader_is_rejected_with_the_current_term() -> None:
    raft = open_raft(NOTHING, [1] * 3, term=5)
    install(raft, EntryId(2, 9), 2)
    (reply,) = Turns(raft).take().messages
    assert reply == AppendEntriesReply(N1, N2, 5, match=0)
    assert raft.dropped == {"stale term": 1}


def test_nothing_is_installed_on_a_full_disk() -> None:
    raft = open_raft()
    turns = Turns(raft)
    raft.step(Heartbeat(N2, N1, 1, 0), 0)
    turns.settle(0)
    raft.step(DiskSpace(False), 0)
    install(raft, EntryId(1, 9), 1)
    assert raft.dropped == {"disk full": 1}
    assert not turns.settle(0)


def test_a_leader_that_gets_a_snapshot_of_its_own_term_stops() -> None:
    leader, _ = make_leader()
    with pytest.raises(InvariantError, match="two leaders in term 1"):
        install(leader, EntryId(1, 9), 1)


# Appends to a compacted log


def test_an_append_overlapping_the_compacted_prefix_is_accepted() -> None:
    raft = open_raft(EntryId(1, 5), [1, 1, 2], commit=7)
    turns = Turns(raft)
    turns.take()
    raft.step(
        AppendEntries(N2, N1, 3, EntryId(1, 3), 9, entries_of([1, 1, 1, 1, 3, 3], first=4)), 0
    )
    assert (raft.log.last, raft.commit_index) == (EntryId(3, 9), 9)
    ready = turns.take()
    assert [str(entry) for entry in ready.entries] == ["8@3", "9@3"]
    assert ready.after_write == (AppendEntriesReply(N1, N2, 3, match=9, commit=9, applied=5),)
    # An append entirely within the compacted prefix is stale, but is still acknowledged.
    raft.step(AppendEntries(N2, N1, 3, EntryId(1, 1), 2, entries_of([1, 1], first=2)), 0)
    assert turns.take().after_write == (
        AppendEntriesReply(N1, N2, 3, match=3, commit=9, applied=5),
    )
    raft.step(AppendEntries(N2, N1, 3, NOTHING, 0), 0)
    raft.step(AppendEntries(N2, N1, 3, EntryId(1, 5), 9, ()), 0)
    assert [reply.match for reply in turns.take().after_write] == [0, 5]  # type: ignore[union-attr]  # of that kind
    assert raft.log.last == EntryId(3, 9)


def test_LR_3_a_conflict_at_the_compaction_boundary_is_fatal() -> None:
    raft = open_raft(EntryId(1, 5), [1, 1, 2], commit=7)
    with pytest.raises(InvariantError, match=r"entry 5@1 is committed here .* 5@2"):
        raft.step(AppendEntries(N2, N1, 3, EntryId(2, 5), 0), 0)
    with pytest.raises(InvariantError, match=r"entry 6@1 is committed here .* 6@2"):
        raft.step(AppendEntries(N2, N1, 3, EntryId(1, 3), 0, entries_of([1, 1, 2], first=4)), 0)


def test_a_rejection_hint_is_never_below_the_log_start() -> None:
    raft = open_raft(EntryId(1, 5), [2, 2], term=3)
    turns = Turns(raft)
    raft.step(AppendEntries(N2, N1, 3, EntryId(1, 7), 0), 0)
    raft.step(AppendEntries(N2, N1, 3, EntryId(3, 9), 0), 0)
    assert [reply.hint for reply in turns.take().messages] == [EntryId(1, 5), EntryId(2, 7)]  # type: ignore[union-attr]  # of that kind


def test_a_tail_on_the_disk_is_replaced_without_being_read() -> None:
    raft = open_raft(EntryId(1, 5), [1, 2, 2, 2])
    turns = Turns(raft)
    raft.step(AppendEntries(N2, N1, 3, EntryId(1, 6), 6, entries_of([3], first=7)), 0)
    ready = turns.take()
    assert [str(entry) for entry in ready.entries] == ["7@3"]
    assert [(load.first, load.last) for load in ready.loads] == [(6, 6)]
    raft.step(Persisted(ready.sequence), 0)
    assert (raft.log.last, raft.log.persisted_index, raft.log.uncommitted_bytes) == (
        EntryId(3, 7),
        7,
        0,
    )


# Whole groups


def test_a_restart_at_each_point_of_an_install() -> None:
    for point in range(4):
        network = Network(config=SHORT)
        network.isolate(3)
        network.elect(1)
        network.propose(1, *[b"x"] * 9)
        network.wait(E)
        network.snapshot(1)
        network.holds_streams = True
        network.heal()
        network.wait(E)
        if point == 0:
            network.restart(3)
        network.stall(3)
        network.end_stream()
        if point == 1:
            # The snapshot is on disk, but the log does not refer to it yet.
            network.restart(3)
        network.deliver()
        if point == 2:
            network.restart(3)
        network.holds_streams = False
        network.sync(3)
        if point == 3:
            network.restart(3)
        network.propose(1, b"end")
        network.wait(5 * E)
        assert network.nodes[3].applied_index == network.nodes[1].log.last_index, f"point {point}"
        assert network.applied[3][-1].payload == b"end"
        assert network.restored[3].index == 10


@pytest.mark.parametrize("seed", range(40))
def test_random_schedules_with_short_logs_converge(seed: int) -> None:
    """Cuts, crashes, slow disks, late reads, lost streams and snapshots at random;
    afterwards all are equal.
    """
    generator = random.Random(seed)
    config = GroupConfig(
        append_bytes_max=20,
        append_entries_max=3,
        window_messages=3,
        apply_entries_max=generator.choice([2, 100]),
        keep_entries=generator.choice([0, 3, 20]),
        stream_hold_entries=generator.choice([0, 10, 1000]),
        log_memory_bytes_max=generator.choice([1, 2000, 1 << 20]),
    )
    network = Network((1, 2, 3, 4, 5), seed=seed, config=config)
    schedule = Schedule(network, generator)
    actions = (
        "cut heal crash restart stall sync wait snapshot snapshot hold_loads hold_streams"
        " end_stream propose propose"
    )
    schedule.run(250, actions, deliveries_max=1)
    schedule.settle()
    assert [entries[-1].payload for entries in network.applied.values()] == [b"end"] * 5
    assert len({(raft.log.last, raft.applied_index) for raft in network.nodes.values()}) == 1
    assert {raft.deadline for raft in network.nodes.values()} == {NEVER}
