"""A linearizability checker for registers with read, write and compare-and-set.

Each key is an independent register, and is checked separately. Written values are unique, so every
value that is read identifies its write.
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
    """The node that received the call."""
    key: str
    """Group and register."""
    kind: str
    """``read``, ``write``, or ``change`` (compare-and-set)."""
    how: str
    """The level of a read, or whether a write used a session."""
    began: float
    value: int | None = None
    """The value read or written."""
    expected: int | None = None
    """The value that a ``change`` compares against."""
    done: bool | None = True
    """Whether a ``change`` succeeded, or None if that is unknown."""
    ended: float = math.inf
    """Infinite if the call never returned, so that a write may take effect at any later time."""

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
    """Resolve calls with an unknown outcome where possible.

    If a call's value was observed, the call took effect before the first observer returned.
    Otherwise it stays unknown, because a failed compare-and-set may be the only evidence of it.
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
    # The observer may itself be an unknown call whose value was observed, so iterate to a fixed
    # point.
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
    """Return whether the call's result is possible with `value`, and the new value."""
    if call.kind == "read":
        return call.value == value, value
    if call.kind == "write":
        return True, call.value
    if call.done:
        return call.expected == value, call.value
    return call.expected != value, value


def is_linearizable(calls: Iterable[Call]) -> bool:
    """Whether the calls on one register are linearizable. A call that never returned may take
    effect at any time after its start, or not at all.
    """
    return _Search(calls).finds_order(None)


class _Search(Search[Call]):
    def __init__(self, calls: Iterable[Call]) -> None:
        super().__init__(calls)
        self._needing: defaultdict[int | None, int] = defaultdict(int)
        """For each value, a bit mask of the calls that observed it."""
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
        # A matching call that changes nothing can be linearized immediately.
        idle = sum(bit for bit, _, fits, after in steps if fits and after == state)
        if idle:
            return [(placed | idle, state)]
        # Values never recur, so all observers of this one precede the next write. An unobserved
        # write with an unknown outcome is needed only to explain a failed compare-and-set that
        # expected the current value.
        needing = self._needing[state] & ~placed
        is_refused = any(not call.done and call.expected == state for _, call in possible)
        steps.sort(key=lambda each: -each[1].ended)
        return [
            (placed | bit, after)
            for bit, call, fits, after in steps
            if fits and not needing & ~bit and (call.ended < math.inf or is_refused)
        ]


def find_violation(calls: Iterable[Call]) -> list[Call] | None:
    """Return the shortest non-linearizable prefix of a register's history, or None."""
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
