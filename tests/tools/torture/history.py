"""The calls that clients made, and whether registers could have given these answers.

Each key is a register that clients write, read, and change if it has an expected value. A history
is *linearizable* if a single register would have given the same answers (`trioraft.testing`). Keys
are independent, so each is checked alone.

No two writes have the same value. So it is known of each value that was read which call wrote it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable

import attrs

from trioraft.testing._histories import Place, Search, shortest_violation


@attrs.define
class Call:
    """One call of a client. Times are in seconds."""

    client: int
    node: int
    """Where it was made."""
    key: str
    """Group and register."""
    kind: str
    """``read``, ``write`` or ``change``."""
    how: str
    """The level of a read; whether a write was made in a session."""
    began: float
    value: int | None = None
    """What was read, or is written."""
    expected: int | None = None
    """``change``: the value for which the register is changed."""
    done: bool | None = True
    """``change``: whether it was. None: unknown."""
    ended: float = math.inf
    """Infinite: no answer came, and a write may have happened or may still happen."""

    def __str__(self) -> str:
        end = "no answer" if self.ended == math.inf else f"{self.ended:.4f}"
        what = {
            "read": f"read {self.value}",
            "write": f"wrote {self.value}",
            "change": f"changed {self.expected} to {self.value}: {self.done}",
        }[self.kind]
        who = f"client {self.client} at node {self.node}"
        return f"{self.began:.4f} to {end}: {who} {what} ({self.how})"


def settle(calls: Iterable[Call]) -> list[Call]:
    """Decide about the calls without an answer. If the value was seen, the call happened before
    the first one that saw it had ended. Otherwise it stays open whether the call ever happened: a
    change that was refused may be all that shows it.
    """
    calls = list(calls)
    seen: dict[int | None, float] = defaultdict(lambda: math.inf)
    for call in calls:
        if call.ended == math.inf:
            continue
        if call.kind == "read":
            seen[call.value] = min(seen[call.value], call.ended)
        elif call.kind == "change" and call.done:
            seen[call.expected] = min(seen[call.expected], call.ended)
    # A value may be seen only by a call without an answer, whose own value was seen. So this goes
    # on until nothing is new.
    open_calls = [call for call in calls if call.ended == math.inf and call.kind != "read"]
    has_news = True
    while has_news:
        has_news = False
        for call in open_calls:
            end = seen[call.value]
            if call.kind == "change" and end < seen[call.expected]:
                seen[call.expected], has_news = end, True
    answered = [call for call in calls if call.ended < math.inf]
    return answered + [attrs.evolve(call, ended=seen[call.value], done=True) for call in open_calls]


def step(call: Call, value: int | None) -> tuple[bool, int | None]:
    """Return whether a register with `value` could give this answer, and its value after that."""
    if call.kind == "read":
        return call.value == value, value
    if call.kind == "write":
        return True, call.value
    if call.done:
        return call.expected == value, call.value
    return call.expected != value, value


def is_linearizable(calls: Iterable[Call]) -> bool:
    """Whether one register could have given all these answers. A call that has not ended may have
    happened at any time since it began, or never.
    """
    return _Search(calls).finds_order(None)


class _Search(Search[Call]):
    def __init__(self, calls: Iterable[Call]) -> None:
        super().__init__(calls)
        self._needing: defaultdict[int | None, int] = defaultdict(int)
        """The calls that show that a register had this value, as bits."""
        for number, call in enumerate(self.calls):
            if call.ended < math.inf:
                if call.kind == "read":
                    self._needing[call.value] |= 1 << number
                elif call.kind == "change" and call.done:
                    self._needing[call.expected] |= 1 << number

    def following(
        self, placed: int, state: int | None, possible: list[tuple[int, Call]]
    ) -> list[Place]:
        steps = [(bit, call, *step(call, state)) for bit, call in possible]
        # A call that fits and changes nothing is in the way of no other one.
        idle = sum(bit for bit, _, fits, after in steps if fits and after == state)
        if idle:
            return [(placed | idle, state)]
        # The value never comes back, so all calls that show it come before the next write. A write
        # without an answer, whose value was not seen, is of use only to a change that was refused
        # although the register has the expected value.
        needing = self._needing[state] & ~placed
        is_refused = any(not call.done and call.expected == state for _, call in possible)
        steps.sort(key=lambda each: -each[1].ended)
        return [
            (placed | bit, after)
            for bit, call, fits, after in steps
            if fits and not needing & ~bit and (call.ended < math.inf or is_refused)
        ]


def find_violation(calls: Iterable[Call]) -> list[Call] | None:
    """Return the shortest beginning of a register's history that no register could have given;
    None: there is none.
    """
    by_key: dict[str, list[Call]] = defaultdict(list)
    for call in calls:
        by_key[call.key].append(call)
    found = [
        shortest_violation(
            history,
            lambda part: is_linearizable(settle(part)),
            _reopen,
        )
        for history in by_key.values()
    ]
    return min(filter(None, found), key=lambda history: history[-1].ended, default=None)


def _reopen(call: Call) -> Call | None:
    return None if call.kind == "read" else attrs.evolve(call, ended=math.inf, done=None)
