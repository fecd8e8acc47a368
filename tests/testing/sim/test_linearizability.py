"""The simulator's linearizability check, on fixed histories and against a brute-force search."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from contextlib import nullcontext
from itertools import pairwise
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings, strategies as st

from trioraft.core import Entry, EntryKind
from trioraft.testing import PropertyViolation
from trioraft.testing._histories import Placeable, find_misplaced
from trioraft.testing.sim._clients import Clients, Operation, Reading
from trioraft.testing.sim._disk import Command


class Write(NamedTuple):
    """A write to the register. Values are consecutive numbers."""

    value: int
    called: int
    returned: int | None
    is_refused: bool = False


class Read(NamedTuple):
    value: int | None
    called: int
    returned: int


Case = tuple[list[Write], list[int], list[Read]]
"""The writes, numbered from 0; the log, as the values that took effect; and the reads."""

GOOD: dict[str, Case] = {
    "nothing": ([], [], []),
    "reads before any write": ([], [], [Read(None, 1, 2), Read(None, 3, 4)]),
    "one after the other": (
        [Write(0, 1, 2), Write(1, 5, 6)],
        [0, 1],
        [Read(0, 3, 4), Read(1, 7, 8)],
    ),
    "a read beside a write sees the old": ([Write(0, 1, 4)], [0], [Read(None, 2, 3)]),
    "a read beside a write sees the new": ([Write(0, 1, 4)], [0], [Read(0, 2, 3), Read(0, 5, 6)]),
    "two writes at once in one order": ([Write(0, 1, 4), Write(1, 2, 3)], [1, 0], [Read(0, 5, 6)]),
    "two writes at once in the other": ([Write(0, 1, 4), Write(1, 2, 3)], [0, 1], [Read(1, 5, 6)]),
    "an unknown write never happens": ([Write(0, 1, None), Write(1, 2, 3)], [1], [Read(1, 9, 10)]),
    "an unknown write happens late": (
        [Write(0, 1, None), Write(1, 2, 3)],
        [1, 0],
        [Read(1, 4, 5), Read(0, 8, 9)],
    ),
    "a refused write": ([Write(0, 1, None, is_refused=True)], [], [Read(None, 2, 3)]),
}
BAD: dict[str, Case] = {
    "stale": ([Write(0, 1, 2), Write(1, 3, 4)], [0, 1], [Read(0, 5, 6)]),
    "nothing after an acknowledged write": ([Write(0, 1, 2)], [0], [Read(None, 3, 4)]),
    "back again": (
        [Write(0, 1, None), Write(1, 2, None)],
        [0, 1],
        [Read(0, 3, 4), Read(1, 5, 6), Read(0, 7, 8)],
    ),
    "gone again": ([Write(0, 1, None)], [0], [Read(0, 1, 2), Read(None, 4, 5)]),
    "from the future": ([Write(0, 3, 4)], [0], [Read(0, 1, 2)]),
    "a value that was never written": ([Write(0, 1, 2)], [0], [Read(7, 3, 4)]),
    "refused, and read": ([Write(0, 1, None, is_refused=True)], [], [Read(0, 2, 3)]),
    "a write lost in the middle of another's time": (
        [Write(0, 1, 2), Write(1, 4, 5)],
        [0, 1],
        [Read(0, 3, 4), Read(0, 6, 7)],
    ),
    "applied twice": ([Write(0, 1, 2), Write(1, 3, 4)], [0, 1], [Read(1, 5, 6), Read(0, 7, 8)]),
    "in the log before it was called": ([Write(0, 1, 2), Write(1, 3, 4)], [1, 0], []),
}


def check(writes: Sequence[Write], order: Sequence[int], reads: Sequence[Read]) -> None:
    """Run the simulator's linearizability check on a history."""
    nothing: Any = None
    clients, places = Clients(nothing, random.Random(0)), {v: n for n, v in enumerate(order, 1)}
    for value, called, returned, is_refused in writes:
        fate = "refused" if is_refused else "unknown" if returned is None else "acknowledged"
        command, place = Command(value, 0), places.get(value, 0)
        clients.operations.append(
            Operation(1, command, command.encode(8), called, returned, fate, place=place)
        )
    clients.readings = [
        Reading(1, 0, "linearizable", called, clients, returned, value)
        for value, called, returned in reads
    ]
    log = [
        Entry(index, 1, EntryKind.COMMAND, clients.operations[value].payload)
        for index, value in enumerate(order, 1)
    ]
    clients.check({1: log})


@pytest.mark.parametrize("name", GOOD)
def test_a_linearizable_history_is_accepted(name: str) -> None:
    check(*GOOD[name])


@pytest.mark.parametrize("name", BAD)
def test_a_non_linearizable_history_is_rejected(name: str) -> None:
    with pytest.raises(PropertyViolation, match="linearizability"):
        check(*BAD[name])


def _has_order(left: list[Write | Read], order: Sequence[int], held: int | None) -> bool:
    """Try every position for each read. The order of the writes is fixed."""
    if not left:
        return True
    for one in left:
        if any(other.returned is not None and other.returned < one.called for other in left):
            continue
        if one.value != (held if isinstance(one, Read) else order[0]):
            continue
        behind = order if isinstance(one, Read) else order[1:]
        if _has_order([other for other in left if other is not one], behind, one.value):
            return True
    return False


@st.composite
def _histories(draw: st.DrawFn) -> Case:
    count, reads = draw(st.integers(0, 4)), draw(st.integers(0, 4))
    moments = draw(st.permutations(range(1, 2 * (count + reads) + 1)))
    pairs = [sorted(moments[2 * place : 2 * place + 2]) for place in range(count + reads)]
    writes, done = [], []
    for value, (called, returned) in enumerate(pairs[:count]):
        outcome = draw(st.sampled_from(["ok", "ok", "unknown", "lost", "refused"]))
        writes.append(Write(value, called, returned if outcome == "ok" else None, False))
        if outcome == "refused":
            writes[-1] = writes[-1]._replace(is_refused=True)
        elif outcome != "lost":
            done.append(value)
    order = draw(st.permutations(done))
    values = st.sampled_from([None, *range(count)])
    return writes, order, [Read(draw(values), called, back) for called, back in pairs[count:]]


@settings(max_examples=500, deadline=None)
@given(_histories())
def test_the_checker_agrees_with_brute_force(history: Case) -> None:
    writes, order, reads = history
    is_possible = _has_order([*(writes[value] for value in order), *reads], order, None)
    with (
        nullcontext() if is_possible else pytest.raises(PropertyViolation, match="linearizability")
    ):
        check(writes, order, reads)


@pytest.mark.real
def test_thousands_of_calls_are_checked_quickly() -> None:
    calls = [Placeable(place, 4 * place, 4 * place + 5, [2 * place]) for place in range(1, 5001)]
    calls += [
        Placeable(one, one.began + 2, end.began + 3, [*one.places, one.places[0] + 1])
        for one, end in pairwise(calls)
    ]
    begin = time.perf_counter()
    assert find_misplaced(calls) is None
    late = Placeable("late", 30_000, 30_001, range(100))
    assert find_misplaced([*calls, late]) == ("late", 10_000)
    assert time.perf_counter() - begin < 2
