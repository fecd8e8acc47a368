"""A leader's view of a follower: rules, and invariants under any sequence of events."""

from __future__ import annotations

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from tests.support.core.harness import E, H, make_progress
from tests.support.properties import for_all, short_and_full
from trioraft._errors import InvariantError
from trioraft._types import NEVER
from trioraft.core._progress import Progress, ProgressState, Window


def is_paused(progress: Progress) -> bool:
    """Read the property through a call, so that the type checker does not narrow its value."""
    return progress.is_paused


def indexes(window: Window) -> list[int]:
    """The last index of each append in flight, oldest first."""
    return [index for index, _ in window._sent]


def test_begins_by_probing_one_append_at_a_time() -> None:
    progress = make_progress(10)
    assert (progress.state, progress.match, progress.next) == (ProgressState.PROBE, 0, 11)
    assert not is_paused(progress)
    progress.sent(20, 100, 0)
    assert is_paused(progress)
    assert (progress.next, progress.window.count) == (11, 0)
    with pytest.raises(InvariantError):
        progress.sent(20, 100, 0)
    assert progress.retry(E // 2)
    progress.sent(20, 100, 0)


def test_a_probe_without_entries_waits_too() -> None:
    progress = make_progress(10)
    progress.sent(10, 0, 0)
    assert is_paused(progress)


def test_replication_advances_next_optimistically() -> None:
    """Dissertation 10.2.1: `next` advances optimistically with each append, up to the window."""
    progress = make_progress(0, messages=2)
    progress.become_replicate()
    progress.sent(3, 10, 0)
    assert (progress.next, progress.window.count, progress.is_paused) == (4, 1, False)
    progress.sent(4, 10, 0)
    assert (progress.next, progress.window.count, progress.is_paused) == (5, 2, True)
    with pytest.raises(InvariantError):
        progress.sent(5, 10, 0)
    assert progress.acknowledged(3)
    assert (progress.match, progress.next, progress.window.count, progress.is_paused) == (
        3,
        5,
        1,
        False,
    )
    assert progress.acknowledged(4)
    assert progress.window.count == 0


def test_an_append_without_entries_passes_a_full_window() -> None:
    """An empty append carries only the commit index, so it takes no space in the window."""
    progress = make_progress(0, messages=1)
    progress.become_replicate()
    progress.sent(1, 10, 0)
    assert is_paused(progress)
    progress.sent(1, 0, 0)
    assert (progress.next, progress.window.count) == (2, 1)


def test_rs_3_the_last_append_may_overshoot_the_bytes() -> None:
    """RS-3: an append above the whole window is still sent, alone."""
    progress = make_progress(0, messages=10, size=100)
    progress.become_replicate()
    progress.sent(1, 99, 0)
    assert not is_paused(progress)
    progress.sent(2, 5000, 0)
    assert is_paused(progress)
    progress.acknowledged(1)
    assert is_paused(progress)
    progress.acknowledged(2)
    assert not is_paused(progress)


def test_lr_9_one_of_ten_appends_is_lost() -> None:
    """LR-9: the follower rejects the appends after the lost one. The leader backs up once."""
    progress = make_progress(100, messages=10)
    progress.become_replicate()
    for batch in range(1, 11):
        progress.sent(batch * 10, 10, 0)
    for batch in (1, 2, 3):
        assert progress.acknowledged(batch * 10)
    assert progress.rejected(40, 30)
    assert (progress.next, progress.window.count) == (31, 0)
    for batch in range(5, 10):
        assert not progress.rejected(batch * 10, 30)
    progress.sent(40, 10, 0)
    assert is_paused(progress)
    assert progress.acknowledged(40)
    assert progress.next == 41
    # Rejections still in flight from the first attempt are stale, and cause no further backoff.
    assert not progress.rejected(90, 30)


def test_the_resend_timeout_is_twice_the_last_response_time() -> None:
    progress = make_progress(0)
    progress.become_replicate()
    for index, (now, took, patience) in enumerate(
        [(0, 700, 1400), (1000, 10, E // 2), (2000, 9 * E, 2 * E)], 1
    ):
        progress.sent(index, 10, now)
        progress.heard(now + took)
        assert progress.acknowledged(index)
        assert progress.patience == patience


def test_downtime_does_not_count_as_response_time() -> None:
    progress, liveness = make_progress(1), dict[int, int]()
    progress._liveness = liveness
    progress.become_replicate()
    progress.sent(1, 10, 0)
    progress.went_down(2 * E)
    liveness[2] = NEVER
    assert progress.retry(99 * E)
    progress.sent(1, 10, 99 * E)
    progress.heard(99 * E + 10)
    assert progress.acknowledged(1)
    assert progress.patience == E // 2


def test_a_rejection_of_what_was_acknowledged_is_late() -> None:
    """A follower cannot retract entries that it has acknowledged as durable."""
    progress = make_progress(5)
    progress.match = 5
    progress.waiting = True
    assert not progress.rejected(5, 3)
    assert (progress.match, progress.next, progress.waiting) == (5, 6, True)


@for_all(st.integers(1, 1000), st.integers(0, 1100))
def test_lr_6_each_genuine_rejection_gets_somewhere(first: int, hint: int) -> None:
    """LR-6: for any hint, a probe goes back by at least one, and never below 1."""
    progress = make_progress(first)
    rejections = 0
    while progress.next > 1:
        before = progress.next
        progress.sent(progress.next, 1, 0)
        assert progress.rejected(progress.next - 1, hint)
        assert 1 <= progress.next < before
        assert not is_paused(progress)
        rejections += 1
    assert rejections <= first
    assert not progress.rejected(0, hint)


def test_a_snapshot_pauses_appends() -> None:
    progress = make_progress(30)
    progress.sent(11, 1, 0)
    progress.snapshot_started(20)
    assert is_paused(progress)
    assert (progress.next, progress.pending_snapshot, progress.waiting) == (21, 20, False)
    assert not progress.rejected(20, 0)
    assert progress.resend_at == NEVER
    assert not progress.retry(E)
    assert is_paused(progress)
    with pytest.raises(InvariantError):
        progress.sent(21, 1, 0)
    assert progress.acknowledged(20)
    assert (progress.next, progress.pending_snapshot) == (21, 0)


def test_a_lost_snapshot_leads_back_to_the_match() -> None:
    progress = make_progress(30)
    progress.acknowledged(3)
    progress.snapshot_started(20)
    progress.snapshot_failed(0)
    assert (progress.state, progress.next, progress.pending_snapshot) == (ProgressState.PROBE, 4, 0)
    assert is_paused(progress)
    assert progress.resend_at == H
    assert progress.retry(H)
    assert not is_paused(progress)


def test_a_snapshot_requires_a_follower_that_is_behind_it() -> None:
    progress = make_progress(30)
    progress.acknowledged(20)
    with pytest.raises(InvariantError):
        progress.snapshot_started(20)


def test_a_log_starts_at_one() -> None:
    assert make_progress(0).next == 1


def test_a_window_holds_its_appends_in_order() -> None:
    window = Window(3)
    window.add(5, 1)
    with pytest.raises(InvariantError):
        window.add(5, 1)


@for_all(
    st.lists(st.tuples(st.booleans(), st.integers(1, 9), st.integers(0, 50)), max_size=60),
    st.integers(1, 6),
    st.integers(0, 120),
)
def test_a_window_counts_what_is_in_it(
    script: list[tuple[bool, int, int]], count_max: int, bytes_max: int
) -> None:
    window, model, last = Window(count_max, bytes_max), [], 0
    for is_add, step, size in script:
        if is_add and not window.is_full:
            last += step
            window.add(last, size)
            model.append((last, size))
        elif not is_add:
            window.free_to(last - step)
            model = [(index, held) for index, held in model if index > last - step]
        assert indexes(window) == [index for index, _ in model]
        assert (window.count, window.bytes) == (len(model), sum(held for _, held in model))
        assert window.is_full == (
            len(model) >= count_max or (bytes_max > 0 and window.bytes >= bytes_max)
        )


class AnyEvents(RuleBasedStateMachine):
    """A leader with 100 entries takes any legal action and receives any delayed response."""

    def __init__(self) -> None:
        super().__init__()
        self.progress = make_progress(100, size=64)
        self.liveness = self.progress._liveness
        self.match = self.now = 0

    @precondition(lambda self: not self.progress.is_paused)
    @rule(count=st.integers(0, 10), size=st.integers(0, 100))
    def send(self, count: int, size: int) -> None:
        before = self.progress.next
        self.progress.sent(min(before - 1 + count, 100), size, self.now)
        assert self.progress.next >= before

    @rule(index=st.integers(0, 100))
    def acknowledge(self, index: int) -> None:
        news = index > self.progress.match
        assert self.progress.acknowledged(index) == news
        assert self.progress.match == max(self.match, index)

    @rule(rejected=st.integers(0, 110), hint=st.integers(0, 110))
    def reject(self, rejected: int, hint: int) -> None:
        before = self.progress.next
        genuine = self.progress.rejected(rejected, hint)
        assert self.progress.next <= before
        assert genuine or self.progress.next == before
        assert not (genuine and self.progress.state is ProgressState.REPLICATE)

    @rule()
    def probe(self) -> None:
        self.progress.become_probe()

    @rule()
    def replicate(self) -> None:
        self.progress.become_replicate()

    @rule(after=st.integers(0, 2 * E))
    def retry(self, after: int) -> None:
        self.now += after
        if self.progress.retry(self.now):
            assert not self.progress.waiting
            assert self.progress.resend_at == self.now + self.progress.patience
            assert E // 2 <= self.progress.patience <= 2 * E
        else:
            assert self.progress.resend_at == NEVER

    @rule()
    def answer(self) -> None:
        self.progress.heard(self.now)
        self.progress.settle(self.now)
        assert (self.progress.resend_at != NEVER) == (
            self.progress.has_unacknowledged and not self.progress.is_streaming
        )

    @rule()
    def unreachable(self) -> None:
        self.progress.unreachable(self.now)

    @rule(is_up=st.booleans())
    def node(self, is_up: bool) -> None:
        """The follower's node is detected as down, or comes back up."""
        self.liveness[2] = NEVER if is_up else 0
        if is_up:
            self.progress.came_back(restarted=False)
        else:
            self.progress.went_down(self.now)

    @precondition(lambda self: self.progress.match < 100)
    @rule(data=st.data())
    def snapshot(self, data: st.DataObject) -> None:
        self.progress.snapshot_started(data.draw(st.integers(self.progress.match + 1, 100)))

    @precondition(lambda self: self.progress.state is ProgressState.SNAPSHOT)
    @rule()
    def snapshot_failed(self) -> None:
        self.progress.snapshot_failed(self.now)

    @precondition(lambda self: self.progress.state is ProgressState.SNAPSHOT)
    @rule(index=st.integers(1, 100))
    def snapshot_arrived(self, index: int) -> None:
        self.progress.snapshot_arrived(index, self.now)

    @invariant()
    def holds(self) -> None:
        progress = self.progress
        assert progress.match < progress.next
        assert progress.match >= self.match
        self.match = progress.match
        assert progress.window.count == 0 or progress.state is ProgressState.REPLICATE
        assert progress.window.count <= 4
        assert all(progress.match < index < progress.next for index in indexes(progress.window))
        assert not progress.waiting or progress.state is ProgressState.PROBE
        assert (progress.pending_snapshot > 0) == (progress.state is ProgressState.SNAPSHOT)
        assert not progress.is_streaming or progress.state is ProgressState.SNAPSHOT


@short_and_full(100)
def test_invariants_hold_under_any_events(examples: int) -> None:
    run_state_machine_as_test(AnyEvents, settings=settings(max_examples=examples))
