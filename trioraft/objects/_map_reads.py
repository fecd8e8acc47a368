"""How a replica reads the keys of a `Map`, and by which time.

Each read hides the keys that have expired at `now`, and also returns the earliest expiry time of
the others. Only a query may use `estimate`'s clock: commands and steps have their entry's time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from .._errors import ConfigError
from ..group import Postponed
from ..replicated import logical_size
from ._batches import take_keys
from ._collections import PAGE_BYTES, check_key, page_bytes_max, take_page

if TYPE_CHECKING:
    from ._map import Map

DUE: Final = -math.inf
"""Replaces an expiry time that has passed by the replica's estimate. It is in the past by any
clock, so callers of earlier releases understand it too.
"""

_MISSING: Final[tuple[Any, int, float]] = (None, 0, -math.inf)
"""An item that counts as expired."""


def logged_time(store: Map[Any]) -> float:
    """Return the time of the running command or step, and in a query that of the last command."""
    running = store._trioraft.replica._running
    return store._time if running is None or running.context is None else running.context.time


def estimate(store: Map[Any]) -> float:
    """Like `logged_time`, but a query gets this replica's estimate of the log's time."""
    calls = store._trioraft
    if _is_logged(store):
        return logged_time(store)
    # One reading per query. A test cluster records it, and sets it to repeat the query.
    if calls.group is not None and (
        calls.replica.local is None or calls.replica.local[0] is not calls.replica._running
    ):
        calls.replica.local = calls.replica._running, calls.group.time()
    return (
        store._time
        if calls.replica.local is None
        else max(store._time, float(calls.replica.local[1]))
    )


def _is_logged(store: Map[Any]) -> bool:
    running = store._trioraft.replica._running
    return running is not None and running.context is not None


def _or_due(store: Map[Any], expires: float) -> float:
    return DUE if expires < math.inf and expires <= estimate(store) else expires


def find(store: Map[Any], now: float, key: str) -> tuple[tuple[Any, int] | None, float]:
    check_key(key)
    value, version, expires = store._items.get(key, _MISSING)
    return ((value, version), _or_due(store, expires)) if expires > now else (None, math.inf)


def remaining_ttl(store: Map[Any], now: float, key: str) -> tuple[float | None, float]:
    found, expires = find(store, now, key)
    return None if found is None else seconds_until(expires, estimate(store)), expires


def seconds_until(expires: float, now: float) -> float:
    return max(0.0, round(expires - now, 3))  # log time counts milliseconds


def find_many(
    store: Map[Any], now: float, keys: list[str]
) -> tuple[dict[str, tuple[Any, int]], float]:
    found: dict[str, tuple[Any, int]] = {}
    earliest, room = math.inf, page_bytes_max(store)
    long_room = room - PAGE_BYTES // 2
    for key in dict.fromkeys(take_keys("keys", keys)):
        value, version, expires = store._items.get(key, _MISSING)
        if expires <= now:
            continue
        room -= logical_size((key, value, version))
        if found and room < 0:
            raise ConfigError(
                f"these keys and their values exceed {page_bytes_max(store)} bytes: read fewer"
                " of them in one call"
            )
        if room < long_room and store._trioraft.replica.may_postpone and not _is_logged(store):
            raise Postponed  # many values, each too small to move the group to a thread
        found[key], earliest = (value, version), min(earliest, expires)
    return found, _or_due(store, earliest)


def scan(
    store: Map[Any], now: float, prefix: str, after: str, limit: int
) -> tuple[tuple[list[tuple[str, Any, int]], str | None], float]:
    page, end = take_page(store, store._items, prefix, after, limit, lambda item: item[2] > now)
    rows = [(key, value, version) for key, (value, version, _) in page]
    earliest = min((expires for _, (_, _, expires) in page), default=math.inf)
    return (rows, end), _or_due(store, earliest)


BY_QUERY: Final[dict[str, Callable[..., tuple[Any, float]]]] = {
    "Map._find": find,
    "Map._scan": scan,
    "Map._trioraft_find": find_many,
    "Map._trioraft_ttl": remaining_ttl,
}
