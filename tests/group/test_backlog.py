"""Admission control for a slow state machine, with a simulated clock and apply rate."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.support.group.taking_kit import Caller, shared
from trioraft import BusyError, GroupConfig, GroupStoppedError
from trioraft._types import NEVER
from trioraft.core import Event, Propose, TimePassed
from trioraft.group._backlog import HELD_MAX, HOLD_TIMEOUT, LIFO_AFTER, UNAPPLIED_MIN, Backlog

SLOW = 0.1


class Bench:
    """A leader that appends every admitted proposal."""

    def __init__(self, pace: float = SLOW, **config: int) -> None:
        # Entries from previous leaders also wait to be applied, but do not count.
        self.core: Any = SimpleNamespace(unapplied=0, log=SimpleNamespace(last_index=10**9))
        self.machine: Any = SimpleNamespace(pace=pace, stalled=0.0, applied_index=0)
        self.backlog = Backlog(
            shared(config=GroupConfig(**config), core=self.core, applier=self.machine)
        )

    def turn(self, *events: Event, now: int = 0) -> list[Event]:
        admitted = self.backlog.admit(list(events), now)
        self.core.unapplied += sum(type(event) is Propose for event in admitted)
        return admitted


def commands(count: int, size: int = 1) -> list[Propose]:
    return [Propose(Caller(), bytes(size)) for _ in range(count)]


def error_of(command: Propose) -> Exception | None:
    return cast(Caller, command.token).error


def test_a_fast_state_machine_admits_everything_at_once() -> None:
    bench, events = Bench(pace=0.00002), commands(10_000)
    assert bench.turn(*events) == events
    assert (bench.backlog.held, bench.backlog.deadline, bench.backlog.has_next) == (0, NEVER, False)


def test_a_slow_state_machine_queues_only_proposals_in_order() -> None:
    bench, events = Bench(), commands(200)
    clock = TimePassed()
    assert bench.turn(*events, clock) == [clock, *events[:UNAPPLIED_MIN]]
    assert bench.backlog.held == 200 - UNAPPLIED_MIN
    assert not bench.backlog.has_next
    bench.core.unapplied -= 10
    assert bench.backlog.has_next
    late = commands(1)
    assert bench.turn(*late) == events[UNAPPLIED_MIN : UNAPPLIED_MIN + 10], (
        "first come, first served"
    )
    assert bench.backlog.delay == pytest.approx(
        (UNAPPLIED_MIN + 200 - UNAPPLIED_MIN - 10 + 1) * SLOW
    )


def test_when_many_have_waited_for_long_the_newest_go_first() -> None:
    """The newest callers are the least likely to have timed out."""
    bench, early, late = Bench(), commands(UNAPPLIED_MIN + 2), commands(2)
    bench.turn(*early, now=0)
    bench.core.unapplied -= 1
    assert bench.turn(*late, now=LIFO_AFTER) == [early[UNAPPLIED_MIN]]
    bench.core.unapplied -= 1
    assert bench.turn(now=LIFO_AFTER + 1) == [late[1]]


def test_a_proposal_held_for_five_seconds_is_rejected_as_busy() -> None:
    bench, (*early, late) = Bench(), commands(UNAPPLIED_MIN + 3)
    bench.turn(*early, now=100)
    bench.turn(late, now=200)
    assert bench.backlog.deadline == 100 + HOLD_TIMEOUT
    assert bench.turn(now=100 + HOLD_TIMEOUT - 1) == []
    assert not any(map(error_of, early))
    assert bench.turn(now=100 + HOLD_TIMEOUT) == []
    refused = [error for error in map(error_of, early) if error is not None]
    assert [type(error) for error in refused] == [BusyError, BusyError]
    assert (
        str(refused[0])
        == "the state machine of group 7 is 18 commands behind, about 1.8 s: retry later"
    )
    assert error_of(late) is None
    assert bench.backlog.deadline == 200 + HOLD_TIMEOUT


def test_a_hung_state_machine_admits_few_proposals_whatever_its_pace() -> None:
    bench, events = Bench(pace=0.00001), commands(500)
    bench.machine.stalled = 3.0
    assert bench.turn(*events) == events[:UNAPPLIED_MIN]
    assert bench.backlog.delay == 3.0
    bench.machine.stalled = 0.0
    assert bench.turn() == events[UNAPPLIED_MIN:]


@pytest.mark.parametrize(("size", "held"), [(1, HELD_MAX), (30_000, 3)])
def test_held_proposals_are_bounded(size: int, held: int) -> None:
    bench, events = Bench(inbox_bytes_max=100_000), commands(UNAPPLIED_MIN + held + 3, size)
    bench.turn(*events)
    assert bench.backlog.held == held
    assert [type(error_of(event)) for event in events[UNAPPLIED_MIN + held :]] == [BusyError] * 3
    bench.core.unapplied -= 2
    assert len(bench.turn()) == 2
    bench.turn(*commands(2, size))
    assert bench.backlog.held == held, "what was let in takes no place"


def test_held_proposals_fail_on_close() -> None:
    bench, events = Bench(), commands(UNAPPLIED_MIN + 1)
    bench.turn(*events)
    bench.backlog.close(GroupStoppedError(7))
    assert isinstance(error_of(events[-1]), GroupStoppedError)
    assert not any(map(error_of, events[:-1])), "these are no longer its own"
