"""A replicated key-value store, which is the object of the examples. Keys are text, values are
bytes.

The store also keeps a running digest, a hash chain over everything it applied. Two replicas that
have applied the same index must have the same digest. So a check compares one number instead of a
whole store.

Versions, positions and digest are part of the state, so they are in its snapshots. A replica that
was restored from a snapshot goes on with the chain, and a write that is applied a second time after
that still shows.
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
"""The approximate size of one record of a snapshot. A larger value goes alone."""


class Row(NamedTuple):
    """The entry of the store under one key."""

    value: bytes
    version: int
    """How often the key has been put since it was made. A key that is put once and has
    version 2 was applied twice.
    """
    log_index: int
    """The index of the last put."""


@attrs.define
class Store:
    """The whole state at one index."""

    rows: dict[str, Row] = attrs.Factory(dict)
    index: int = 0
    """The index of the last command. Entries of Raft itself (a new leader's no-op) do not count."""
    chain: bytes = bytes(_DIGEST_BYTES)

    @property
    def digest(self) -> str:
        """The hash chain over all commands up to `index`, as hex digits."""
        return self.chain.hex()

    def page(self, offset: int, limit: int) -> Iterator[tuple[str, Row]]:
        """Some of the keys, in the order in which they were made, which is
        the same on every replica.
        """
        return islice(self.rows.items(), offset, offset + limit)


class KeyValueStore(Replicated):
    """One group's keys, in memory; a restart begins with the newest snapshot and
    replays the log behind it.
    """

    def __init__(self) -> None:
        self.store = Store()
        """The state. Commands change it, and `load`, which runs in a thread, replaces it as a
        whole. Code that reads more than one field takes the state once.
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
        """Remove a key; return whether there was one."""
        return self._log(["delete", key]).rows.pop(key, None) is not None

    def _log(self, command: list[Any]) -> Store:
        """Add a command to the chain; return the store, so that the caller can change it."""
        store, context = self.store, self.context
        link = store.chain + _POSITION.pack(context.index, context.term) + encode_value(command)
        store.chain = hashlib.blake2b(link, digest_size=_DIGEST_BYTES).digest()
        store.index = context.index
        return store

    @query
    def get(self, key: str) -> tuple[bytes, int, int] | None:
        """Return the `Row` under a key, with everything that was acknowledged before."""
        return self._find(key)

    @query(level="follower")
    def get_from_follower(self, key: str) -> tuple[bytes, int, int] | None:
        """Return the same, answered by this node's replica."""
        return self._find(key)

    @query(level="stale")
    def get_stale(self, key: str) -> tuple[bytes, int, int] | None:
        """Return the present state of this node's replica, however old that is."""
        return self._find(key)

    def _find(self, key: str) -> tuple[bytes, int, int] | None:
        row = self.store.rows.get(key)
        return None if row is None else (row.value, row.version, row.log_index)

    def save(self) -> Iterable[Any]:
        """Return the store as it is now. Rows are values, so a copy of the dict is a frozen view:
        it takes a millisecond for 100,000 keys.
        """
        return _records(Store(self.store.rows.copy(), self.store.index, self.store.chain))

    def load(self, records: Iterator[Any]) -> None:
        """Replace the store in one step, once everything has been read."""
        index, chain = next(records)
        store = Store({}, index, chain)
        for record in records:
            for key, *row in record:
                store.rows[key] = Row(*row)
        self.store = store


def _records(store: Store) -> Iterator[Any]:
    """Yield index and chain first, then the rows in their order, some in each record."""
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
