"""A linearizability checker for histories of calls.

A history is linearizable if each call can be assigned an instant between its start and its end,
such that a single object executing the calls in that order returns the same results (Herlihy and
Wing 1990). The search is that of Wing and Gong, with memoization of visited states (Lowe 2017), as
in Porcupine.

A *model*, a function of a state and a call, specifies the object. Check independent objects, such
as the keys of a map, separately: that is much faster.

If a log already gives the order of the writes, `find_misplaced` checks it without a search.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

import attrs

UNKNOWN: Any = type("Unknown", (), {"__repr__": lambda _: "unknown"})()
"""The result of a call that never returned. The call may have taken effect, or may do so later."""


class Timed(Protocol):
    """The part of a call that the search needs. Times are in seconds."""

    @property
    def began(self) -> float: ...

    @property
    def ended(self) -> float:
        """Infinite if the call never returned, so that its outcome is unknown."""


@attrs.frozen
class TimedCall:
    """One call by a client. Times are in seconds."""

    client: int
    name: str
    """The name of the operation."""
    args: tuple[Any, ...]
    began: float
    ended: float = math.inf
    """Infinite if the call never returned, so that its outcome is unknown."""
    result: Any = UNKNOWN
    """The return value, or the class of the raised exception."""
    is_query: bool = False
    """Whether the call is read-only."""
    node: int | None = None
    """The node that received the call, for display only."""

    def fits(self, result: Any) -> bool:
        """Whether `result` is consistent with what the client observed."""
        return self.result is UNKNOWN or bool(self.result == result)

    def __str__(self) -> str:
        end = "..." if self.ended == math.inf else f"{self.ended:.4f}"
        text = f"{self.name}({', '.join(map(repr, self.args))}) -> {self.result!r}"
        where = "" if self.node is None else f" at node {self.node}"
        return f"{self.began:.4f} to {end}: client {self.client}{where}: {text}"


C = TypeVar("C", bound=Timed)
Place: TypeAlias = tuple[int, Any]
"""A search state: a bit mask of the calls linearized so far, and the object's state after them."""


class Search(Generic[C]):
    """A depth-first search for a linearization. Subclasses implement `following`."""

    def __init__(self, calls: Iterable[C]) -> None:
        self.calls = sorted(calls, key=lambda call: call.began)

    def finds_order(self, initial: Hashable) -> bool:
        """Whether some order explains all results. A call that never returned may take effect at
        any time after its start, or not at all.
        """
        places: list[Place] = [(0, initial)]
        tried = set(places)
        while places:
            placed, state = places.pop()
            possible = self.possible(placed)
            if possible is None:
                return True
            following = self.following(placed, state, possible)
            places += [place for place in following if place not in tried]
            tried.update(following)
        return False

    def possible(self, placed: int) -> list[tuple[int, C]] | None:
        """Return the calls whose timing allows them to come next, each with its bit. Return None if
        all completed calls are linearized.
        """
        found: list[tuple[int, C]] = []
        first_end = math.inf
        for number in range((~placed & (placed + 1)).bit_length() - 1, len(self.calls)):
            if placed >> number & 1:
                continue
            call = self.calls[number]
            if call.began > first_end:
                break  # a pending call ended before this one began
            first_end = min(first_end, call.ended)
            found.append((1 << number, call))
        return None if first_end == math.inf else found

    def following(self, placed: int, state: Any, possible: list[tuple[int, C]]) -> list[Place]:
        """Return the successor states, the most promising one last."""
        raise NotImplementedError


Model: TypeAlias = Callable[[Any, TimedCall], Iterable[Hashable]]
"""A function that takes the object's state and a call, and returns the possible states after the
call. It returns no states if the call's result is impossible in the given state.
"""


class _ModelSearch(Search[TimedCall]):
    def __init__(self, calls: Iterable[TimedCall], model: Model) -> None:
        super().__init__(call for call in calls if call.ended < math.inf or not call.is_query)
        self._model = model

    def following(
        self, placed: int, state: Any, possible: list[tuple[int, TimedCall]]
    ) -> list[Place]:
        steps = [(bit, call, list(self._model(state, call))) for bit, call in possible]
        # A matching query that leaves the state unchanged can be linearized immediately.
        idle = sum(bit for bit, call, after in steps if call.is_query and after == [state])
        if idle:
            return [(placed | idle, state)]
        steps.sort(key=lambda step: -step[1].ended)
        return [(placed | bit, after) for bit, _, states in steps for after in states]


def find_violation(
    calls: Iterable[TimedCall], model: Model, initial: Hashable
) -> list[TimedCall] | None:
    """Check a history for linearizability.

    Return None if it is linearizable. Otherwise return its shortest prefix that is not, with the
    offending call last.

    Args:
        calls: the calls in any order, including those that never returned.
        model: the specification of the object; see `Model`.
        initial: the object's state before the first call. States must be hashable.
    """
    return shortest_violation(
        calls,
        lambda history: _ModelSearch(history, model).finds_order(initial),
        lambda call: None if call.is_query else attrs.evolve(call, ended=math.inf, result=UNKNOWN),
    )


def shortest_violation(
    calls: Iterable[C], is_possible: Callable[[list[C]], bool], reopen: Callable[[C], C | None]
) -> list[C] | None:
    """Return the shortest impossible prefix of a history, with the last call to complete at its
    end, or None if the whole history is possible.

    Args:
        reopen: returns a call as it was while still in flight, or None for a query, which carries
            no information without its result.
    """
    history = sorted(calls, key=lambda call: call.ended)
    if is_possible(history):
        return None
    low, high = 0, len(history)  # lengths of a valid and an invalid prefix
    while high - low > 1:
        middle = (low + high) // 2
        if is_possible(_until(history, middle, reopen)):
            low = middle
        else:
            high = middle
    found = _until(history, high, reopen)
    return [*sorted(found[:-1], key=lambda call: call.began), found[-1]]


def _until(history: Sequence[C], count: int, reopen: Callable[[C], C | None]) -> list[C]:
    """Return the first `count` calls to complete, and the calls in flight at that time."""
    ended = list(history[:count])
    moment = ended[-1].ended if ended else -math.inf
    under_way = (reopen(call) for call in history[count:] if call.began < moment)
    return [*(call for call in under_way if call is not None), *ended]


class Placeable(NamedTuple):
    """A call and its possible positions in the linearization."""

    call: Any
    began: Any
    ended: Any
    """`began` and `ended` can be of any ordered type."""
    places: Sequence[int]
    """In ascending order. A write has one position; a query may have several."""


def find_misplaced(calls: Iterable[Placeable]) -> tuple[Any, int] | None:
    """Check results against a known order of writes, in O(n log n).

    Return None if the history is linearizable in that order. Otherwise return the first offending
    call and the lowest position that it would be allowed to have.

    A call must not precede one that ended before it began. Each call greedily takes its earliest
    allowed position, which leaves the most freedom to later calls.
    """
    ended: list[tuple[Any, int]] = []
    least = 0
    for call, began, end, places in sorted(calls, key=lambda each: each.began):
        while ended and ended[0][0] < began:
            least = max(least, heapq.heappop(ended)[1])
        found = bisect_left(places, least)
        if found == len(places):
            return call, least
        heapq.heappush(ended, (end, places[found]))
    return None
