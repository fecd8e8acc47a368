"""The calls of a `Map` that read, keep or move a key's expiry, and whose clock decides."""

from __future__ import annotations

import math
from datetime import date
from typing import Any

import pytest
import trio

from tests.support.objects.kit import changes_of
from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import ConfigError, QuotaExceededError, VersionError, WireError
from trioraft.client._group import RemoteGroup
from trioraft.group import LocalGroup
from trioraft.objects import LeaseLostError, Map, ShardedMap, _map, calls_of
from trioraft.testing import raft_cluster


async def test_increment_and_replace_keep_the_expiry() -> None:
    store = Map[int]()
    log = OneLog(store, Map[int]())
    assert await store.replace("a", 1) is await store.remaining_ttl("a") is None
    assert await store.increment("a", ttl=10) == 1
    log.now = 4.0
    assert await store.remaining_ttl("a") == 6
    assert await store.increment("a", -3, ttl=10) == -2
    assert (await store.replace("a", 7, 1), await store.replace("a", 7, 2)) == (None, 3)
    assert await store.remaining_ttl("a") == 6
    log.now = 10.0
    assert await store.remaining_ttl("a") is None
    assert (await store.increment("a"), await store.remaining_ttl("a")) == (1, math.inf)
    assert [each.value for each in await changes_of(store, after=0)] == [1, -2, 7, None, 1]


async def test_touch_changes_only_the_expiry() -> None:
    store = Map[int]()
    log = OneLog(store)
    await store.put_many({"long": 1, "short": 1, "kept": 1}, ttl=10)
    await store.put("new", 1)
    assert not await store.touch("long", 1, version=2)
    assert not await store.touch("missing", 1)
    for key, ttl in {"long": 20, "short": 5, "kept": None, "new": 15}.items():
        assert await store.touch(key, ttl)
    log.now = 20.0
    changes = await changes_of(store, after=4)
    assert changes == [(5, "short", None), (6, "new", None), (7, "long", None)]
    assert (await store.find("kept"), len(store._due)) == ((1, 3), 0)


async def test_an_expired_key_that_is_still_in_memory_counts_as_missing() -> None:
    store = Map[int]()
    log = OneLog(store)
    await store.put_many({f"{number:03}": 5 for number in range(1000)}, ttl=1)
    await store._trioraft_hold("held", 1, 1, 7)
    log.now = 1.0
    assert not await store._trioraft_renew("held", 7, 1)
    assert (await store.touch("999", 9), await store.replace("999", 1)) == (False, None)
    assert (await store.increment("999"), await store.delete_prefix("9")) == (1, 1)


@pytest.mark.parametrize(
    "call",
    [
        *[("increment", "text"), ("increment", "flag"), ("increment", "n", 2**63 - 1)],
        *[("increment", "n", 1.0), ("increment", "n", 1, 0), ("increment", "")],
        *[("replace", "n", None), ("replace", [], 1), ("replace", "n", 2, "1")],
        *[("touch", "n", "1"), ("touch", "n", math.nan), ("touch", ["n"], 1)],
        *[("delete_prefix", ""), ("_trioraft_delete_prefix", ""), ("remaining_ttl", 1)],
    ],
    ids=str,
)
async def test_bad_input_changes_nothing(call: tuple[Any, ...]) -> None:
    store = Map[Any]()
    OneLog(store)
    await store.put_many({"n": 1, "text": "1", "flag": True})
    with pytest.raises(ConfigError):
        await getattr(store, call[0])(*call[1:])
    assert (await store.version(), len(store._due)) == (3, 0)


async def test_a_full_map_allows_what_does_not_grow_it() -> None:
    store = Map[Any]()
    OneLog(store)
    await store.increment("a")
    await store.set_quota(0)
    for call in store.increment, store.replace:
        assert await call("a", 5)
    for grow in lambda: store.increment("b"), lambda: store.replace("a", "long"):
        with pytest.raises(QuotaExceededError):
            await grow()
    with pytest.raises(QuotaExceededError):
        await store.ephemeral("b", 1).__aenter__()
    assert (await store.touch("a", 1), await store.delete_prefix("a")) == (True, 1)
    assert (await store.quota())["used"] == 0


async def test_a_prefix_is_deleted_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_map, "BATCH_MAX", 10)
    store, keys = Map[int](), [f"b/{number:02}" for number in range(30)]
    log = OneLog(store)
    version = await store.put_many(dict.fromkeys(["b", *keys, "c"], 1), ttl=5)
    assert (await store.delete_prefix("b/"), len(log.log)) == (30, 1 + 3)
    assert [each.key for each in await changes_of(store, after=version)] == keys
    assert (await store.count(), len(store._due)) == (2, 2)


async def test_a_sharded_map_converts_typed_values() -> None:
    store = ShardedMap([Map[date]() for _ in range(3)])
    for shard in store.shards:
        OneLog(shard)
    async with store.ephemeral("a", date.min):
        assert await store.get("a") == date.min
        assert await store.replace("a", date.max)
        assert await store.touch("a", 30)
        assert (await store.get("a"), await store.remaining_ttl("a")) == (date.max, 30)
    for target in store, store.shard("a"):
        with pytest.raises(WireError, match="amount"):
            await target.increment("a")
    await store.put_many({f"a{number}": date.min for number in range(9)})
    assert await store.delete_prefix("a") == 9


async def test_an_older_group_can_only_read_the_ttl() -> None:
    store = Map[int]()
    log = OneLog(store)
    calls_of(store).state.level = 4
    for name in "increment", "replace", "touch", "delete_prefix", "ephemeral":
        call = getattr(store, name)(*["a"] if name == "delete_prefix" else ["a", 1])
        with pytest.raises(VersionError, match=rf"Map.{name}\(\) needs feature level 5"):
            await (call.__aenter__() if name == "ephemeral" else call)
    assert log.log == []
    await store.put("a", 1, ttl=10)
    log.now = 4.0
    assert (await store.remaining_ttl("a"), await store.remaining_ttl("b")) == (6, None)


# --- clocks ---------------------------------------------------------------------------------------


def shift(monkeypatch: pytest.MonkeyPatch, kind: Any, seconds: float) -> None:
    time = kind.time
    monkeypatch.setattr(kind, "time", lambda group: time(group) + seconds)


@pytest.mark.parametrize("error", [-1e10, 1e10])
async def test_the_clock_of_a_client_does_not_matter(
    monkeypatch: pytest.MonkeyPatch, error: float
) -> None:
    shift(monkeypatch, RemoteGroup, error)
    async with raft_cluster(Map) as cluster:
        store = cluster.object
        for read, argument, nothing in [
            *[(store.get, "a", None), (store.remaining_ttl, "a", None)],
            *[(store.get_many, ["a"], {}), (store.scan, "a", ([], None))],
        ]:
            await store.put("a", 1, ttl=3)
            await trio.sleep(1)
            index = await store.wait_change(0)
            assert await read(argument) != nothing
            assert 1.5 < await store.remaining_ttl("a") <= 2.01
            assert await store.wait_change(0) == index, "these reads write nothing"
            await trio.sleep(2.1)
            assert await read(argument) == nothing
        watch = store.watch(after=await store.put("a", 1, ttl=3))
        with trio.fail_after(3.5):
            assert (await anext(watch)).value is None


async def test_an_estimate_that_is_ahead_expires_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    shift(monkeypatch, LocalGroup, 60)
    async with raft_cluster(Map, nodes=1) as cluster:
        store, began = cluster.object, trio.current_time()
        watch = store.watch(after=await store.put("a", 1, ttl=5))
        assert await store.get("a") == 1
        with trio.fail_after(6):
            await anext(watch)
        assert trio.current_time() - began > 4.9
        assert await store.wait_change(0) < 40


# --- ephemeral keys -------------------------------------------------------------------------------


async def test_renewals_outlast_a_leader_and_wake_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    async with raft_cluster(Map) as cluster:
        store, topics = cluster.object, list[str]()
        watch = cluster.on(1).watch(after=0)
        async with store.ephemeral("a", 1, ttl=20) as version:
            assert await anext(watch) == (version, "a", 1)
            with monkeypatch.context() as patch, trio.move_on_after(30):
                patch.setattr(
                    type(calls_of(store).replica), "notify", lambda *call: topics.append(call[2])
                )
                await anext(watch)
            assert not topics
            await store.replace("a", 2)
            cluster.network.isolate(cluster.leader)
            await trio.sleep(30)
            cluster.network.heal_all()
            assert await store.increment("a") == 3
        assert [(await anext(watch)).value for _ in range(3)] == [2, 3, None]


@pytest.mark.parametrize("call", [("put", "a", 2, 99), ("delete", "a"), ("touch", "a", None)])
async def test_a_key_that_was_taken_away_is_left_alone(call: Any) -> None:
    store = Map[int]()
    OneLog(store)
    with trio.fail_after(4), pytest.raises(LeaseLostError, match="key 'a'"):
        async with store.ephemeral("a", 1):
            await getattr(store, call[0])(*call[1:])
            left = await store.find("a"), await store.remaining_ttl("a")
            await trio.sleep_forever()
    assert (await store.find("a"), await store.remaining_ttl("a")) == left
    assert not store._trioraft_holders


async def test_a_holder_that_is_cut_off_loses_its_key() -> None:
    async with raft_cluster(Map) as cluster:
        await cluster.object.put("b", 1)
        leader = cluster.leader
        with trio.fail_after(8), pytest.raises(LeaseLostError):
            async with cluster.on(leader % 3 + 1).ephemeral("a", 1, ttl=5):
                cluster.network.isolate(leader % 3 + 1)
                await trio.sleep_forever()
        assert await cluster.on(leader).get("a") is None
        cluster.network.heal_all()


@pytest.mark.parametrize("seconds", [1, 30])
async def test_cancellation_deletes_the_key(seconds: float) -> None:
    class SlowAtFirst(OneLog):
        async def propose(self, command: Any) -> Any:
            answer = await super().propose(command)
            await trio.sleep(11 if len(self.log) == 1 else 0)
            return answer

    store = Map[int]()
    SlowAtFirst(store)
    with trio.move_on_after(seconds):
        async with store.ephemeral("a", 1):
            store.restore(through_bytes(store.snapshot()))
            await trio.sleep_forever()
    assert [each.value for each in await changes_of(store, after=0)] == [1, None]
