"""The commands and queries that the plain methods of `Map` stand for in a transaction.

A read needs no call of `expire` here, because a step sees the log time of its transaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ..replicated import Step, step
from ._batches import check_write, name_bad_value, take_items, take_keys

if TYPE_CHECKING:
    from ._map import Map


def get(store: Map[Any], key: str) -> Step[Any]:
    # NB: `Map.get` calls `find`, so an override of that must not be bypassed.
    return step(store.find, key)._then(lambda found: None if found is None else found[0])


def find(store: Map[Any], key: str) -> Step[Any]:
    def finish(result: tuple[Any, float]) -> Any:
        return result[0] and store._trioraft_decode({key: result[0]})[key]

    return step(store._find, key)._then(finish)


def remaining_ttl(store: Map[Any], key: str) -> Step[Any]:
    return step(store._trioraft_ttl, key)._then(lambda result: result[0])


def get_many(store: Map[Any], keys: Iterable[str]) -> Step[Any]:
    return find_many(store, keys)._then(lambda found: {key: found[key][0] for key in found})


def find_many(store: Map[Any], keys: Iterable[str]) -> Step[Any]:
    read = step(store._trioraft_find, take_keys("keys", keys))
    return read._then(lambda result: store._trioraft_decode(result[0]))


def scan(store: Map[Any], prefix: str = "", after: str = "", limit: int = 100) -> Step[Any]:
    def finish(result: tuple[Any, float]) -> Any:
        rows, end = result[0]
        found = store._trioraft_decode({key: (value, version) for key, value, version in rows})
        return [(key, *item) for key, item in found.items()], end

    return step(store._scan, prefix, after, limit)._then(finish)


def put_many(store: Map[Any], items: Mapping[str, Any], ttl: float | None = None) -> Step[Any]:
    return write_if(store, {}, take_items("items", items), (), ttl)


def write_if(
    store: Map[Any],
    expected: Mapping[str, int],
    put: Mapping[str, Any] | None = None,
    delete: Iterable[str] = (),
    ttl: float | None = None,
) -> Step[Any]:
    items = take_items("put", {} if put is None else put)
    versions, keys = take_items("expected", expected), take_keys("delete", delete)
    check_write(versions, items, keys, ttl)
    items = store._trioraft_encode(items)
    name_bad_value(items)
    return step(store._trioraft_write, versions, items, keys, ttl)
