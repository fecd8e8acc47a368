"""The register checker, on fixed histories and against a brute-force search."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Sequence

import pytest

from .history import Call, find_violation, is_linearizable, settle, step


def read(value: int | None, began: float, ended: float) -> Call:
    return Call(1, 1, "x", "read", "linearizable", began, value, ended=ended)


def write(value: int, began: float, ended: float = math.inf) -> Call:
    return Call(1, 1, "x", "write", "plain", began, value, ended=ended)


def change(expected: int | None, value: int, done: bool, began: float, ended: float) -> Call:
    return Call(1, 1, "x", "change", "plain", began, value, expected, done, ended)


OPEN = Call(1, 1, "x", "change", "plain", 2, 2, 1, None)
GOOD = {
    "nothing": [],
    "in order": [read(None, 0, 1), write(1, 2, 3), read(1, 4, 5)],
    "beside a write": [write(1, 0, 9), read(None, 1, 2), read(1, 3, 4)],
    "a write without an answer, seen late": [
        write(1, 0),
        write(2, 1, 2),
        read(2, 3, 4),
        read(1, 5, 6),
    ],
    "never seen": [write(1, 0), read(None, 1, 2)],
    "a change": [
        write(1, 0, 1),
        change(1, 2, True, 2, 3),
        change(1, 3, False, 4, 5),
        read(2, 6, 7),
    ],
    "changed without an answer": [write(1, 0, 1), OPEN, change(1, 3, False, 4, 5)],
}
BAD = {
    "from the past": [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)],
    "lost": [write(1, 0, 1), read(None, 2, 3)],
    "seen and gone": [write(1, 0), read(1, 1, 2), read(None, 3, 4)],
    "from the future": [read(1, 0, 1), write(1, 2, 3)],
    "changed twice": [write(1, 0, 1), change(1, 2, True, 2, 3), change(1, 3, True, 4, 5)],
    "refused although it was so": [write(1, 0, 1), change(1, 2, False, 2, 3)],
    "never written": [read(7, 0, 1)],
}


@pytest.mark.parametrize("name", GOOD)
def test_a_linearizable_history_is_accepted(name: str) -> None:
    assert find_violation(GOOD[name]) is None


@pytest.mark.parametrize("name", BAD)
def test_a_non_linearizable_history_is_rejected(name: str) -> None:
    assert find_violation(BAD[name])


def test_the_reported_history_ends_at_the_first_wrong_result() -> None:
    wrong = read(1, 4, 5)
    found = find_violation([*BAD["from the past"], read(2, 6, 7)])
    assert found is not None
    assert found[-1] == wrong


def _is_possible(calls: list[Call]) -> bool:
    """Try every order consistent with real time, with and without the calls that never returned."""
    answered = [call for call in calls if call.ended < math.inf]
    others = [call for call in calls if call.ended == math.inf and call.kind != "read"]
    return any(
        _is_possible_order(order)
        for count in range(len(others) + 1)
        for happened in itertools.combinations(others, count)
        for order in itertools.permutations([*answered, *happened])
    )


def _is_possible_order(order: Sequence[Call]) -> bool:
    if any(later.ended < earlier.began for earlier, later in itertools.combinations(order, 2)):
        return False
    value: int | None = None
    for call in order:
        fits, value = step(call, value)
        if not fits:
            return False
    return True


def test_the_checker_agrees_with_brute_force() -> None:
    rng = random.Random(1)
    verdicts = []
    for _ in range(1500):
        calls = []
        for value in range(1, rng.randint(2, 6)):
            began = rng.randint(0, 12)
            ended = began + rng.randint(1, 6) if rng.random() < 0.8 else math.inf
            known = rng.choice([None, 1, 2, 3])
            done = ended == math.inf or rng.random() < 0.6
            calls.append(
                rng.choice(
                    [
                        read(known, began, ended),
                        write(value, began, ended),
                        change(known, value, done, began, ended),
                    ]
                )
            )
        verdicts.append(is_linearizable(settle(calls)))
        assert verdicts[-1] == _is_possible(calls), "\n".join(map(str, calls))
    assert 100 < sum(verdicts) < 1400


def possible_history(rng: random.Random, key: str) -> list[Call]:
    """Return a linearizable history of 15 clients that call one register continuously.

    Some calls never return.
    """
    free = [rng.random() for _ in range(15)]
    moments = []
    for value in range(1, 151):
        client = free.index(min(free))
        call = Call(client, 1, key, rng.choice(("read", "write", "change")), "plain", free[client])
        call.value = value
        call.ended = free[client] = call.began + rng.expovariate(1)
        moments.append((rng.uniform(call.began, call.ended), value, call))
    register = seen = None
    for _, value, call in sorted(moments):
        if rng.random() < 0.03:
            call.ended = math.inf
            if rng.random() < 0.5:
                continue  # it never takes effect
        if call.kind == "change":
            call.expected = rng.choice((register, seen))
            call.done = call.expected == register
        if call.kind == "read":
            call.value = seen = register
        elif call.done:
            register = value
    return [call for *_, call in moments]


def test_long_histories_of_many_clients() -> None:
    """100,000 calls take about ten seconds, so this uses a tenth as many."""
    rng = random.Random(2)
    histories = [possible_history(rng, str(number)) for number in range(70)]
    assert find_violation(itertools.chain.from_iterable(histories)) is None
    for history in histories:
        answered = [call for call in history if call.kind == "read" and call.ended < math.inf]
        last = max(answered, key=lambda call: call.began)
        last.value = min(answered, key=lambda call: call.ended).value
    assert all(map(find_violation, histories))
