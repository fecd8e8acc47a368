"""`ShardedMap`, which hashes keys over several `Map` groups."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Generic, TypeVar
from zlib import crc32

from .._errors import ConfigError
from ..replicated import Step, as_step, prefer_mixins, step
from ._batches import check_write, take_items, take_keys
from ._collections import check_key
from ._map import Map
from ._quota import check_quota

V = TypeVar("V")


def _on_shard(name: str) -> Callable[..., Step[Any]]:
    """Return the builder of a step that calls a method of the key's shard."""

    def build(store: ShardedMap[Any], key: str, *args: Any, **kwargs: Any) -> Step[Any]:
        return step(getattr(store.shard(key), name), key, *args, **kwargs)

    return build


class ShardedMap(Generic[V]):
    """A map that is partitioned over several groups. They commit in parallel, and their leaders can
    be on different nodes.

    `Cluster.create_sharded_map` and `Cluster.open_sharded_map`, which managers have too, return one
    over named groups. To use numbered groups, pass the shards:

    .. code-block:: python

        shards: list[Map[int]] = [Map() for _ in range(16)]
        for group_id, shard in enumerate(shards, 100):
            await manager.add_group(group_id, shard, members={1, 2, 3})
        store = ShardedMap(shards)

    A client passes proxies: ``ShardedMap([cluster.open(100 + n, Map) for n in range(16)])``. With
    those of blocking code, the methods block too. For typed values, open each shard as a
    ``Map[Order]``.

    **Never change the number or order of the shards**: they determine where each key is stored.
    Leaders and replicas may move freely. Each shard has its own versions, and changes in different
    shards are not ordered.
    """

    _trioraft_added = (
        *("replace", "increment", "touch"),
        *("remaining_ttl", "ephemeral", "delete_prefix"),
    )

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        prefer_mixins(cls)

    def __init__(self, shards: Sequence[Map[V]]) -> None:
        if not shards:
            raise ConfigError("a sharded map needs at least one shard")
        self.shards: Final = tuple(shards)
        if adapt := getattr(self.shards[0], "_trioraft_adapt", None):  # a blocking proxy
            adapt(self)

    def shard(self, key: str) -> Map[V]:
        """Return the shard that owns a key, for access to the full `Map` API."""
        # NB: CRC32, because `hash` of a string differs between processes.
        given: object = key
        if not isinstance(given, str):
            check_key(given)
        return self.shards[crc32(key.encode(errors="replace")) % len(self.shards)]

    @as_step(lambda store, key: step(store.shard(key).get, key))
    async def get(self, key: str) -> V | None:
        """See `Map.get`."""
        return await self.shard(key).get(key)

    @as_step(lambda store, key, value, ttl=None: step(store.shard(key).put, key, value, ttl))
    async def put(self, key: str, value: V, ttl: float | None = None) -> int:
        """See `Map.put`."""
        return await self.shard(key).put(key, value, ttl)

    async def put_many(self, items: Mapping[str, V], ttl: float | None = None) -> None:
        """Store up to 1,000 keys, with one `Map.put_many` for each shard in turn. **This is atomic
        only per shard**: a reader may see the keys of one shard before those of another.

        *Cancellation:* some shards may have their keys, as after an error. Call again.
        """
        put = take_items("items", items)
        check_write({}, put, [], ttl)
        for shard, keys in self._trioraft_by_shard(put):
            await shard.put_many({key: put[key] for key in keys}, ttl)

    async def get_many(self, keys: Iterable[str]) -> dict[str, V]:
        """Read up to 1,000 keys, with one `Map.get_many` for each shard in turn. **This is atomic
        only per shard**: the values of different shards are from different moments.
        """
        wanted, found = take_keys("keys", keys), dict[str, V]()
        for shard, own in self._trioraft_by_shard(wanted):
            found |= await shard.get_many(own)
        return {key: found[key] for key in wanted if key in found}

    def _trioraft_by_shard(self, keys: Iterable[str]) -> Iterable[tuple[Map[V], list[str]]]:
        groups: dict[int, tuple[Map[V], list[str]]] = {}
        for key in keys:
            shard = self.shard(key)
            groups.setdefault(id(shard), (shard, []))[1].append(key)  # a subclass may be unhashable
        return groups.values()

    @as_step(lambda store, key: step(store.shard(key).delete, key))
    async def delete(self, key: str) -> bool:
        """See `Map.delete`."""
        return await self.shard(key).delete(key)

    async def delete_prefix(self, prefix: str) -> int:
        """Call `Map.delete_prefix` on each shard in turn, and return the sum."""
        return sum([await shard.delete_prefix(prefix) for shard in self.shards])

    @as_step(_on_shard("replace"))
    async def replace(self, key: str, value: V, version: int | None = None) -> int | None:
        """See `Map.replace`."""
        return await self.shard(key).replace(key, value, version)

    @as_step(_on_shard("increment"))
    async def increment(self, key: str, amount: int = 1, ttl: float | None = None) -> int:
        """See `Map.increment`."""
        return await self.shard(key).increment(key, amount, ttl)

    @as_step(_on_shard("touch"))
    async def touch(self, key: str, ttl: float | None, version: int | None = None) -> bool:
        """See `Map.touch`."""
        return await self.shard(key).touch(key, ttl, version)

    @as_step(_on_shard("remaining_ttl"))
    async def remaining_ttl(self, key: str) -> float | None:
        """See `Map.remaining_ttl`."""
        return await self.shard(key).remaining_ttl(key)

    def ephemeral(
        self, key: str, value: V, *, ttl: float = 10.0
    ) -> AbstractAsyncContextManager[int]:
        """See `Map.ephemeral`."""
        return self.shard(key).ephemeral(key, value, ttl=ttl)

    async def set_quota(self, bytes_max: int | None) -> None:
        """Give each shard an equal share of `bytes_max`; see `Map.set_quota`. A write is rejected
        when its own shard is full, even if others have room.

        *Cancellation:* some shards may have the new limit, as after an error. Call again.
        """
        check_quota(bytes_max)
        count = len(self.shards)
        for number, shard in enumerate(self.shards):
            await shard.set_quota(None if bytes_max is None else (bytes_max + number) // count)

    async def quota(self) -> dict[str, Any]:
        """Add up all shards; see `Map.quota`. If a shard has no limit, it is None."""
        quotas = [await shard.quota() for shard in self.shards]
        limits = [each["limit"] for each in quotas]
        used = sum(each["used"] for each in quotas)
        return {"used": used, "limit": None if None in limits else sum(limits)}

    async def scan(
        self, prefix: str = "", after: str = "", limit: int = 100
    ) -> tuple[list[tuple[str, V, int]], str | None]:
        """Return a page of the keys of all shards; see `Map.scan`."""
        # Sequential, because a nursery would not work on asyncio or in blocking code.
        pages = [await shard.scan(prefix, after, limit) for shard in self.shards]
        # Some shards may have more keys than they returned. Everything after the smallest cursor is
        # left for the next page.
        end = min((stop for _, stop in pages if stop is not None), default=None)
        rows = sorted(row for page, _ in pages for row in page if end is None or row[0] <= end)
        return (rows[:limit], rows[limit - 1][0]) if len(rows) > limit else (rows, end)
