"""A replicated key-value store with string keys and bytes values.

The store keeps a digest, a hash chain over all commands that it has applied. Replicas at the same
index must have the same digest, so they are cheap to compare.

Snapshots include the versions, indexes and digest. A restored replica therefore continues the
chain, and a write that is applied twice remains detectable.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

import attrs

from trioraft import Replicated, command, query
from trioraft.wire import encode_value

_DIGEST_BYTES = 16
_POSITION = struct.Struct("<QQ")
_RECORD_BYTES = 64 * 1024
"""The target size of a snapshot record. A larger value is not split."""


class Row(NamedTuple):
    """The data stored under one key."""

    value: bytes
    version: int
    """The number of puts since the key was created. Version 2 after a single put means that the put
    was applied twice.
    """
    log_index: int
    """The index of the last put."""


@attrs.define
class Store:
    """The whole state at one index."""

    rows: dict[str, Row] = attrs.Factory(dict)
    index: int = 0
    """The index of the last command. Raft's own entries, such as no-ops, do not count."""
    chain: bytes = bytes(_DIGEST_BYTES)

    @property
    def digest(self) -> str:
        """The hash chain over all commands up to `index`, as hex digits."""
        return self.chain.hex()

    def page(self, offset: int, limit: int) -> Iterator[tuple[str, Row]]:
        """Return a range of keys in insertion order, which is the same on every replica."""
        return islice(self.rows.items(), offset, offset + limit)


class KeyValueStore(Replicated):
    """The keys of one group, in memory. A restart loads the latest snapshot and replays the log
    after it.
    """

    def __init__(self) -> None:
        self.store = Store()
        """Commands mutate this, and `load` replaces it from a thread. To read several fields
        consistently, fetch this attribute once.
        """

    @command
    def put(self, key: str, value: bytes) -> dict[str, int]:
        """Set a key; return ``{"version", "index"}``."""
        store = self._log(["put", key, value])
        before = store.rows.get(key)
        version = 1 if before is None else before.version + 1
        store.rows[key] = Row(value, version, store.index)
        return {"version": version, "index": store.index}

    @command
    def delete(self, key: str) -> bool:
        """Remove a key; return whether it existed."""
        return self._log(["delete", key]).rows.pop(key, None) is not None

    def _log(self, command: list[Any]) -> Store:
        """Add a command to the hash chain, and return the store for the caller to update."""
        store, context = self.store, self.context
        link = store.chain + _POSITION.pack(context.index, context.term) + encode_value(command)
        store.chain = hashlib.blake2b(link, digest_size=_DIGEST_BYTES).digest()
        store.index = context.index
        return store

    @query
    def get(self, key: str) -> tuple[bytes, int, int] | None:
        """Return the `Row` of a key, with a linearizable read."""
        return self._find(key)

    @query(level="follower")
    def get_from_follower(self, key: str) -> tuple[bytes, int, int] | None:
        """Like `get`, but served by the local replica."""
        return self._find(key)

    @query(level="stale")
    def get_stale(self, key: str) -> tuple[bytes, int, int] | None:
        """Return the `Row` of a key from the local replica, which may be stale."""
        return self._find(key)

    def _find(self, key: str) -> tuple[bytes, int, int] | None:
        row = self.store.rows.get(key)
        return None if row is None else (row.value, row.version, row.log_index)

    def save(self) -> Iterable[Any]:
        """Return a point-in-time view. Rows are immutable, so a shallow copy is enough; it takes a
        millisecond for 100,000 keys.
        """
        return _records(Store(self.store.rows.copy(), self.store.index, self.store.chain))

    def load(self, records: Iterator[Any]) -> None:
        """Read all records, then replace the store atomically."""
        index, chain = next(records)
        store = Store({}, index, chain)
        for record in records:
            for key, *row in record:
                store.rows[key] = Row(*row)
        self.store = store


def _records(store: Store) -> Iterator[Any]:
    """Yield the index and the hash chain, then the rows in batches."""
    yield [store.index, store.chain]
    record: list[list[Any]] = []
    size = 0
    for key, row in store.rows.items():
        record.append([key, *row])
        size += len(key) + len(row.value)
        if size >= _RECORD_BYTES:
            yield record
            record, size = [], 0
    if record:
        yield record
