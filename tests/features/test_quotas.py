"""Quotas of the built-in collections."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import ConfigError, QuotaExceededError, command
from trioraft.objects import Map, Queue, Set, ShardedMap, SortedDict
from trioraft.objects._history import CHANGES_BYTES_MAX
from trioraft.testing import raft_cluster
from trioraft.wire import encode_value


def restored(machine: Any) -> Any:
    other = type(machine)()
    OneLog(other)
    other.restore(through_bytes(machine.snapshot()))
    return other


async def test_a_full_map_rejects_growth_and_nothing_else() -> None:
    store = Map[Any]()
    OneLog(store, Map())
    assert await store.quota() == {"used": 0, "limit": None}
    await store.put("a", "ü" * 50, ttl=100)
    assert await store.quota() == {"used": 45 + 1 + 100, "limit": None}, "as documented"
    assert store._trioraft_usage() is None
    await store.set_quota(2 * 146)
    await store.put("b", bytes(100))
    assert store._trioraft_usage() == (292, 292), "the limit itself is allowed"
    before = store.digest()()
    with pytest.raises(QuotaExceededError, match="uses 292 of the 292 bytes.*needs 46 more"):
        await store.put("c", 1)
    with pytest.raises(QuotaExceededError):
        await store.put_if("a", "x" * 101, version=1)
    assert store.digest()() == before
    await store.set_quota(10)
    await store.put("a", "y" * 100)
    await store.put("a", "y")
    assert await store.get("a") == "y"
    assert await store.delete("b")
    assert await store.quota() == {"used": 47, "limit": 10}
    await store.set_quota(None)
    await store.put("c", bytes(1000))


async def test_expired_keys_free_quota() -> None:
    store = Map[bytes]()
    log = OneLog(store)
    await store.set_quota(200)
    await store.put("a", bytes(100), ttl=5)
    with pytest.raises(QuotaExceededError):
        await store.put("b", bytes(100))
    log.now = 6
    await store.put("b", bytes(100))


async def test_a_full_set() -> None:
    online = Set()
    OneLog(online)
    await online.add("ada")
    await online.set_quota(0)
    assert await online.add("ada") is False
    with pytest.raises(QuotaExceededError):
        await online.add("bob")
    assert await online.scan() == (["ada"], None)
    assert await online.discard("ada")
    assert await online.quota() == {"used": 0, "limit": 0}


async def test_workers_drain_a_full_queue() -> None:
    queue = Queue[bytes](attempts=2)
    OneLog(queue)
    await queue.put(bytes(100), id="job")
    await queue.set_quota((await queue.quota())["used"])
    with pytest.raises(QuotaExceededError):
        await queue.put(b"")
    assert await queue.put(bytes(100), id="job") == "job", "a repeated put adds nothing"
    job = await queue.take()
    await queue.extend(job.key)
    await queue.put_back(job.key)
    for _ in range(2):
        await queue.fail((await queue.take()).key, "a long reason " * 50)
    assert await queue.counts() == {"waiting": 0, "taken": 0, "dead": 1}
    with pytest.raises(QuotaExceededError):
        await queue.put(b"")  # dead letters count
    assert await queue.retry("job")
    await queue.done((await queue.take()).key)
    assert (await queue.quota())["used"] == 0
    await queue.put(bytes(100), id="new")
    usage = await queue.quota()
    assert usage["used"] == usage["limit"]


async def test_shards_share_a_quota() -> None:
    store = ShardedMap([Map[bytes]() for _ in range(3)])
    for shard in store.shards:
        OneLog(shard)
    await store.set_quota(1000)
    await store.put("a", bytes(200))
    with pytest.raises(QuotaExceededError):
        await store.put("a", bytes(400))
    assert await store.quota() == {"used": 246, "limit": 1000}
    await store.set_quota(None)
    assert await store.quota() == {"used": 246, "limit": None}


@pytest.mark.parametrize("limit", [-1, True, 1.5, "1G", 2**63])
async def test_an_invalid_limit_is_never_appended(limit: Any) -> None:
    store = Map[int]()
    log = OneLog(store)
    for target in (store, ShardedMap([store])):
        with pytest.raises(ConfigError, match="bytes_max must be a whole number of bytes"):
            await target.set_quota(limit)
    assert log.log == []


async def test_the_running_count_equals_that_of_a_restored_replica() -> None:
    rng, store = random.Random(1), Map[Any]()
    log = OneLog(store)
    await store.set_quota(3000)
    rejected = 0
    for step in range(600):
        log.now, key = step, f"é{rng.randrange(40)}"
        value = rng.choice([1, "ж" * rng.randrange(90), {"a": [b"x", (None, 2.5)]}])
        try:
            await (store.delete(key) if step % 5 == 0 else store.put(key, value, ttl=60))
        except QuotaExceededError:
            rejected += 1
        if step % 50 == 0:
            assert restored(store)._trioraft_usage() == store._trioraft_usage()
    assert 0 < rejected < 400


class Custom(Map[Any]):
    """Shadows the quota attributes, replaces the items, and has a custom snapshot format."""

    def __init__(self) -> None:
        super().__init__()
        self.quota, self._quota, self._used = "mine", 1, 2  # type: ignore[assignment]

    @command
    def clear(self) -> None:
        self._items = SortedDict()

    def save(self) -> Iterable[Any]:
        return [[key, value] for key, (value, _, _) in self._items.items_from()]

    def load(self, records: Iterator[Any]) -> None:
        self._items = SortedDict((key, (value, 1, float("inf"))) for key, value in records)


async def test_a_subclass_keeps_its_names_and_its_quota() -> None:
    store = Custom()
    OneLog(store)
    await store.set_quota(200)
    await store.put("a", bytes(100))
    await store.clear()
    await store.put("b", bytes(100))
    other = restored(store)
    assert (other.quota, other._quota, other._used) == ("mine", 1, 2)
    with pytest.raises(QuotaExceededError):
        await other.put("c", bytes(100))


async def test_a_snapshot_without_a_quota_removes_it_and_has_the_first_format() -> None:
    old, store = Map[int](), Map[int]()
    OneLog(old)
    OneLog(store)
    await old.put("a", 1)
    await store.set_quota(5)
    assert next(iter(old.snapshot())) == ["replicated object", 1, 1]
    assert next(iter(store.snapshot())) == ["replicated object", 2, 1, 5]
    store.restore(through_bytes(old.snapshot()))
    assert await store.quota() == {"used": 46, "limit": None}


@pytest.mark.parametrize("wrap", [bytes, lambda data: SortedDict([("k", data)])])
async def test_what_a_map_retains_for_watchers_is_bounded(wrap: Any) -> None:
    store = Map[Any]()
    OneLog(store)
    for _ in range(12):
        await store.put("key", wrap(bytes(1 << 20)))
    assert sum(len(encode_value(record)) for record in store.snapshot()) < CHANGES_BYTES_MAX * 1.3


async def test_a_quota_holds_for_clients_and_after_restarts() -> None:
    with trio.fail_after(300):
        async with running_cluster(machine=Map) as cluster, connect(cluster) as client:
            store = client.open(1, Map)
            await store.set_quota(1000)
            await store.put("a", bytes(800))
            await (await cluster.leader()).group().snapshot()
            for node_id in cluster.node_ids:
                await cluster.stop(node_id, crash=True)
                await cluster.start(node_id)
                with pytest.raises(QuotaExceededError):
                    await store.put("b", bytes(800))
            maps: list[Any] = [node.machines[1] for node in cluster.running()]
            await eventually(lambda: {each._trioraft_usage() for each in maps} == {(846, 1000)})


async def test_raft_cluster_supports_quotas() -> None:
    async with raft_cluster(Set) as cluster:
        await cluster.object.set_quota(40)
        for item in "abc":
            with contextlib.suppress(QuotaExceededError):
                await cluster.object.add(item)
        assert await cluster.object.count() == 2
