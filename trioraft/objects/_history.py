"""The change history of a `Map`: what it retains for watchers, and how they read it.

`Map._changes` holds the recent changes by version, as ``(key, value)``. From `MAP_LEVEL` on, each
also has the index of its log entry, and evicted changes leave a bounded **summary**: key ranges,
each with the highest version that was evicted from it. Ranges only ever widen, so the summary may
report a loss that did not happen, but never hides one.

All of this is replicated state, so the limits below cannot change without a new feature level.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any, Final, Protocol

from .._features import MAP_LEVEL
from ..replicated import Calls, SortedDict, limits_at, logical_size, weigh
from ._collections import PAGE_BYTES, PAGE_MAX, ChangesLostError

CHANGES_MAX: Final = 4096
CHANGES_BYTES_MAX: Final = 4 << 20
"""Approximate limits on the change history that is retained for watchers."""
RANGES_MAX: Final = 256
"""The number of key ranges in the summary."""
LOOSE_MAX: Final = 1024
"""How many evicted keys are collected before they are merged into the ranges."""
_KEY_LENGTH: Final = 64
"""The summary distinguishes keys by this many bytes."""

_GAP: Final = ""
"""The key of a record in the change history that skips versions. Its value is the version before
it.
"""

KEY_TOPIC: Final = "trioraft.key/"
"""A change notifies this topic, followed by its key."""
GAP_TOPIC: Final = "trioraft.gap"
"""Notified when versions are skipped, which may invalidate the position of any watcher."""
EXPIRY_TOPIC: Final = "trioraft.expiry"
"""Notified when the next expiry time may be earlier than a watcher believes."""

Range = tuple[bytes, bytes, int]
"""The lowest and the highest key, both padded, and the highest evicted version."""
Summary = tuple[int, tuple[Range, ...], dict[str, int]]
"""The version after which evictions are covered, the ranges, and keys that are not merged yet."""


class Changes(Protocol):
    """The attributes of a `Map` that its history uses."""

    _trioraft: Calls
    _version: int
    _changes: SortedDict[int, tuple[Any, ...]]
    _changes_bytes: int
    _trioraft_evicted: Summary | None
    _trioraft_floor: int


def record(store: Changes, key: str, value: Any, index: int) -> int:
    """Add a change by the command at `index`, and return its version. Call `trim` afterwards."""
    calls = store._trioraft
    if store._trioraft_floor:
        last, store._version = store._version, store._trioraft_floor - 1
        store._trioraft_floor = 0
        record(store, _GAP, last, index)
    version = store._version = store._version + 1
    index = calls.replica.log_index(index)  # a new watch compares it with the end of the log
    if calls.state.level >= MAP_LEVEL:
        store._changes[version] = key, value, index
        store._changes_bytes += len(key) + 6 + weigh(value, True)
    else:
        store._changes[version] = key, value
        store._changes_bytes += weigh(
            (key, value), limits_at(calls.state.level).weighs_sorted_dicts
        )
    if calls.replica.parking is not None:
        calls.replica.notify(index, KEY_TOPIC + key, version)
    return version


def trim(store: Changes, kept: int = 1) -> None:
    """Evict the changes that exceed the limits, but not the last `kept` ones."""
    changes, size, level = store._changes, store._changes_bytes, store._trioraft.state.level
    count = len(changes)
    if count <= CHANGES_MAX and size <= CHANGES_BYTES_MAX:
        return
    is_deep = limits_at(level).weighs_sorted_dicts
    while count > kept and (count > CHANGES_MAX or size > CHANGES_BYTES_MAX):
        version, change = changes.popitem()
        count -= 1
        key = change[0]
        # A change from a lower feature level may have been added with less weight.
        size = max(0, size - len(key) - 6 - weigh(change[1], is_deep))
        if level < MAP_LEVEL:
            continue
        summary = store._trioraft_evicted
        if key == _GAP:  # the positions that it skips must stay invalid
            store._trioraft_evicted = version, (), {}
        elif summary is None:
            store._trioraft_evicted = version - 1, (), {key[:_KEY_LENGTH]: version}
        else:
            floor, ranges, loose = summary
            loose[key[:_KEY_LENGTH]] = version
            if len(loose) >= LOOSE_MAX:
                store._trioraft_evicted = floor, _merge(ranges, loose), {}
    store._changes_bytes = size


def _padded(key: str, fill: bytes = b"\0") -> bytes:
    return key[:_KEY_LENGTH].encode(errors="replace")[:_KEY_LENGTH].ljust(_KEY_LENGTH, fill)


def _merge(ranges: tuple[Range, ...], loose: dict[str, int]) -> tuple[Range, ...]:
    """Return at most `RANGES_MAX` ranges that cover both arguments. The widest gaps are kept."""
    points = [*map(_padded, loose)]
    lows, highs, versions = list[bytes](), list[bytes](), list[int]()
    end = b""
    for low, high, version in sorted([*ranges, *zip(points, points, loose.values(), strict=True)]):
        if low > end:
            lows.append(low)
            highs.append(end := high)
            versions.append(version)
            continue
        if high > end:
            highs[-1] = end = high
        if version > versions[-1]:
            versions[-1] = version
    number = int.from_bytes
    gaps = [0, *[number(low) - number(high) for high, low in zip(highs, lows[1:], strict=False)]]
    widest = sorted(range(1, len(lows)), key=gaps.__getitem__, reverse=True)[: RANGES_MAX - 1]
    return tuple(
        (lows[start], highs[stop - 1], max(versions[start:stop]))
        for start, stop in pairwise([0, *sorted(widest), len(lows)])
    )


def end_history(store: Changes, index: int, is_committed: bool) -> None:
    """See `Map._trioraft_end_history`."""
    exchange = store._trioraft.state.exchange
    if exchange is not None and exchange.transactions.postpone_boundary(index, is_committed):
        return
    floor = max(store._version + 1, store._trioraft_floor, index)
    store._trioraft.replica.notify(index, GAP_TOPIC)
    store._trioraft_floor = floor if is_committed else 0
    if not is_committed:
        store._version = floor
        store._changes, store._changes_bytes = SortedDict(), 0
        if store._trioraft_evicted is not None:
            store._trioraft_evicted = None


# --- reading --------------------------------------------------------------------------------------


def read_page(
    store: Changes, version: int, prefix: str, size_max: int
) -> tuple[list[tuple[int, str, Any]], int]:
    """Return the next changes after `version` under a prefix, and the last version scanned.

    Raises:
        ChangesLostError: some of them may be missing.
    """
    _check_position(store, version, prefix)
    page: list[tuple[int, str, Any]] = []
    size = 0
    for count, (number, change) in enumerate(store._changes.items_from(version + 1), 1):
        key = change[0]
        if key != _GAP and key.startswith(prefix):
            size += logical_size(row := (number, key, change[1]))
            if page and size > size_max:
                break
            page.append(row)
        version = number
        if size >= PAGE_BYTES or count == PAGE_MAX:
            break
    return page, version


def version_at(store: Changes, version: int, index: int) -> int:
    """Advance `version` over the retained changes of the log entries up to `index`."""
    for number, change in store._changes.items_from(version + 1):
        if change[2:] > (index,):
            break
        version = number
    return version


def _check_position(store: Changes, version: int, prefix: str) -> None:
    """Raise `ChangesLostError` unless all changes after `version` under a prefix are retained."""
    if store._version < version < store._trioraft_floor:
        raise ChangesLostError(
            f"the changes after version {store._version} were undone by a restore or a recovery."
            " Read the map again, and watch it from the version that it had before"
        )
    if version >= store._version:
        return
    following = next(store._changes.items_from(version + 1), None)
    number, (key, value, *_) = following or (store._version + 1, (None, None))
    before = value if key == _GAP else number - 1
    if version == before:
        return
    summary = store._trioraft_evicted
    if version < before and summary is not None and _is_untouched(summary, version, prefix):
        return
    raise ChangesLostError(
        f"the changes after version {version} are lost: the next one that is kept has"
        f" version {number}. Read the map again, and watch it from the version that it had"
        " before"
    )


def _is_untouched(summary: Summary, version: int, prefix: str) -> bool:
    """Whether it is certain that no change after `version` under a prefix was evicted."""
    floor, ranges, loose = summary
    start, first, last = prefix[:_KEY_LENGTH], _padded(prefix), _padded(prefix, b"\xff")
    return not (
        version < floor
        or any(at > version and key.startswith(start) for key, at in loose.items())
        or any(at > version and low <= last and high >= first for low, high, at in ranges)
    )
