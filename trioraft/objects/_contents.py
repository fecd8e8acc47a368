"""`MapContents`, through which the commands and queries of a subclass use the keys of a `Map`.

It is a class, not a method of `Map`, so that a node whose release lacks it fails at the import,
instead of applying a command differently. That is also why it needs no feature level.
"""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from .._errors import ConfigError, repr_of
from ..replicated import logical_size, pack, unpack
from ._collections import KEY_BYTES_MAX, check_key_size
from ._map import REPAIR, Map, estimate, find, remaining_ttl, scan
from ._values import Values, untyped

V = TypeVar("V")


class MapContents(Generic[V]):
    """The keys of a `Map`, for the body of a command or query in a subclass::

        class Tags(Map[list[str]]):
            @trioraft.command
            def tag(self, key: str, tag: str) -> None:
                contents = MapContents(self)
                contents.put(key, [*(contents.get(key) or []), tag])

    The methods are those of `Map` itself, without ``await``. Versions, expiry, watches, quotas and
    typed values apply as usual. Values are copied in both directions, so store a changed one again.
    A query cannot write, and does not see keys that are due by its replica's estimate of log time.

    Raises:
        RuntimeError: it is used outside a method body of this map, or a query writes.
    """

    def __init__(self, store: Map[V]) -> None:
        given: object = store
        if not isinstance(given, Map):
            raise TypeError(f"MapContents takes `self` in a subclass of Map, not {repr_of(given)}")
        self._store = store
        # NB: only the base class counts. Replicas may differ in the subscript of a generic class.
        self._values: Values | None = getattr(untyped(type(store)), "_trioraft_values", None)

    def get(self, key: str) -> V | None:
        """See `Map.get`."""
        found = self.find(key)
        return None if found is None else found[0]

    def find(self, key: str) -> tuple[V, int] | None:
        """See `Map.find`."""
        found, _ = find(self._store, self._now(), key)
        return None if found is None else (self._decode(key, *found), found[1])

    def scan(
        self, prefix: str = "", after: str = "", limit: int = 100
    ) -> tuple[list[tuple[str, V, int]], str | None]:
        """See `Map.scan`."""
        (rows, end), _ = scan(self._store, self._now(), prefix, after, limit)
        return [(key, self._decode(key, plain, at), at) for key, plain, at in rows], end

    def remaining_ttl(self, key: str) -> float | None:
        """See `Map.remaining_ttl`."""
        return remaining_ttl(self._store, self._now(), key)[0]

    def put(self, key: str, value: V, ttl: float | None = None) -> int:
        """See `Map.put`. The key and the value together must be smaller than 8 MiB."""
        return int(Map.put.body.function(self._writable(), key, self._encode(key, value), ttl))

    def replace(self, key: str, value: V) -> int | None:
        """See `Map.replace`."""
        store = self._writable()
        version: int | None = Map.replace.body.function(store, key, self._encode(key, value))
        return version

    def increment(self, key: str, amount: int = 1, ttl: float | None = None) -> int:
        """See `Map.increment`."""
        store = self._writable()
        return int(Map.increment.body.function(store, key, self._encode(key, amount), ttl))

    def touch(self, key: str, ttl: float | None) -> bool:
        """See `Map.touch`."""
        return bool(Map.touch.body.function(self._writable(), key, ttl))

    def delete(self, key: str) -> bool:
        """See `Map.delete`."""
        return bool(Map.delete.body.function(self._writable(), key))

    def _now(self) -> float:
        if self._store._trioraft.replica.running is None:
            raise RuntimeError(
                "MapContents is for the bodies of the map's commands and queries: elsewhere, call"
                " the methods of the map"
            )
        return estimate(self._store)

    def _writable(self) -> Map[V]:
        running = self._store._trioraft.replica.running
        if running is None or running.context is None:
            raise RuntimeError(
                "only a command of the map can change its MapContents: mark the method with"
                " @trioraft.command"
            )
        return self._store

    def _encode(self, key: str, value: object) -> Any:
        check_key_size(key)
        if self._values is not None:
            value = self._values.encode(value, "value", self._store._trioraft.state)
        plain = _copy(value)
        # No entry has carried this value, so nothing else ensures that a response can.
        if (size := logical_size((key, plain))) > KEY_BYTES_MAX:
            raise ConfigError(
                f"key {repr_of(key)} and its value have {size} bytes, and the limit is"
                f" {KEY_BYTES_MAX}: split the value over several keys"
            )
        return plain

    def _decode(self, key: str, plain: Any, version: int) -> Any:
        plain = _copy(plain)
        return plain if self._values is None else self._values.decode(plain, key, version, REPAIR)


def _copy(plain: Any) -> Any:
    """Snapshots and the change history share a stored value, so it must never change in place."""
    return unpack(pack(plain, "the value"))
