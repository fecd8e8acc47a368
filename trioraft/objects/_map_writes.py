"""How the commands of a `Map` change its keys and its expiry index."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from .._machine import ApplyContext
from ..replicated import logical_size
from ._batches import check_write
from ._history import EXPIRY_TOPIC
from ._quota import check_growth, check_room

if TYPE_CHECKING:
    from ._map import Map


def context_of(store: Map[Any]) -> ApplyContext:
    """Return `store.context`, without the cost of creating it."""
    running = store._trioraft.replica.running
    return (running and running.context) or store.context


def has_key(store: Map[Any], key: str, version: int | None) -> bool:
    """Whether a key exists, with this version if one is given."""
    found = store._version_of(key)
    if version is not None:
        check_write({key: version}, {}, [], None)
    return bool(found) and version in (None, found)


def holder_of(store: Map[Any], key: str) -> int | None:
    holders = store._trioraft_holders
    return holders.get(key) if holders and store._version_of(key) else None


def replace_value(store: Map[Any], key: str, value: Any) -> int:
    _, version, expires = store._items[key]
    check_room(store, store._items, key, (value, version, expires))
    version = store._note(key, value)
    store._items[key] = value, version, expires
    return version


def set_expiry(store: Map[Any], key: str, ttl: float | None) -> None:
    value, version, before = store._items[key]
    expires = math.inf if ttl is None else store._time + ttl
    if ttl is None:
        store._forget_time(key)
    elif before < math.inf:
        del store._due[due_key(before, key)]
    store._items[key] = value, version, expires
    if expires < before:
        schedule(store, key, expires)
    elif ttl is not None:
        store._due[due_key(expires, key)] = key  # no watcher has to wake earlier


def check_batch_room(store: Map[Any], put: dict[str, Any], delete: list[str]) -> None:
    """Like `check_room`, for the net growth of a write of several keys."""
    if store._trioraft.state.quota is None:
        return
    items = store._items
    growth = sum(items._growth(key, (value, 0, math.inf)) for key, value in put.items())
    growth -= sum(logical_size(key) + logical_size(items[key]) for key in delete)
    check_growth(store, growth)


def schedule(store: Map[Any], key: str, expires: float) -> None:
    """Add a key to the expiry index, and wake a watcher if it is the next to expire."""
    place = due_key(expires, key)
    store._due[place] = key
    if store._trioraft.replica.parking is not None and store._due.first() == (place, key):
        store._trioraft.replica.notify(context_of(store).index, EXPIRY_TOPIC)


def next_expiry(store: Map[Any]) -> float:
    due = store._due.first()
    return math.inf if due is None else store._items[due[1]][2]


def due_key(expires: float, key: str) -> str:
    """Return a key's sort key in the expiry index."""
    return f"{expires:015.3f}{key}"
