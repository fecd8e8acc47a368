"""`Map` and `ShardedMap`, without nodes: each command is applied at once."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.support.objects.kit import changes_of
from tests.support.replicated.kit import OneLog
from trioraft import (
    ConfigError,
    MemoryNetwork,
    MemoryStorage,
    MemoryTransport,
    NotAllowedError,
    open_manager,
)
from trioraft.objects import ChangesLostError, Map, ShardedMap, _history, _map as map_module


async def test_versions_count_the_changes() -> None:
    users, other = Map[Any](), Map[Any]()
    OneLog(users, other)
    assert await users.put("ada", [1]) == 1
    assert await users.put_if("ada", 2, version=0) is None
    assert await users.put_if("ada", 2, version=1) == 2
    assert await users.put_if("bob", 3, version=0) == 3
    assert await users.delete("bob", version=2) is False
    assert await users.delete("bob", version=3) is True
    assert await users.delete("bob") is False
    assert await users.find("ada") == (2, 2)
    assert (await users.get("ada"), await users.get("bob"), await users.count()) == (2, None, 1)
    assert await users.version() == 4
    assert await changes_of(users, after=1) == [(2, "ada", 2), (3, "bob", 3), (4, "bob", None)]
    assert await changes_of(users, after=0, prefix="a") == [(1, "ada", [1]), (2, "ada", 2)]


@pytest.mark.parametrize(
    "args",
    [("", 1), (5, 1), ("x", None), ("x", 1, 0), ("x", 1, -1), ("x", 1, float("nan"))],
    ids=str,
)
async def test_a_rejected_put_changes_nothing(args: tuple[Any, ...]) -> None:
    users = Map[Any]()
    OneLog(users)
    with pytest.raises(ConfigError):
        await users.put(*args)
    assert (await users.version(), await users.count()) == (0, 0)


async def test_pages_are_in_order_and_bounded() -> None:
    users = Map[Any]()
    OneLog(users)
    for number in range(25):
        await users.put(f"b{24 - number:02}", number)
    for key in ("a", "c"):
        await users.put(key, 0)
    after: str | None = ""
    pages = []
    while after is not None:
        page, after = await users.scan("b", after, limit=10)
        pages.append([key for key, _, _ in page])
    keys = [f"b{number:02}" for number in range(25)]
    assert pages == [keys[:10], keys[10:20], keys[20:]]
    for number in range(4):
        await users.put(f"large{number}", "x" * 400_000)
    page, after = await users.scan("large")
    assert ([key for key, _, _ in page], after) == (["large0", "large1", "large2"], "large2")
    with pytest.raises(ConfigError, match="from 1 to 1000"):
        await users.scan(limit=1001)


async def test_keys_expire_by_log_time() -> None:
    sessions = Map[int]()
    log = OneLog(sessions)
    await sessions.put("a", 1, ttl=10)
    await sessions.put("b", 1, ttl=10)
    await sessions.put("b", 2)  # clears the TTL
    await sessions.put("c", 1, ttl=10)
    log.now = 9.9
    await sessions.put("c", 3, ttl=10)
    assert await sessions.get("a") == 1
    log.now = 10.0
    assert await sessions.get("a") is None, "no command was needed but that of the reader"
    assert await sessions.scan() == ([("b", 2, 3), ("c", 3, 5)], None)
    log.now = 20.0
    assert (await sessions.scan("c"), await sessions.version()) == (([], None), 7)
    assert await changes_of(sessions, after=5) == [(6, "a", None), (7, "c", None)]


async def test_mass_expiry_does_bounded_work_per_command() -> None:
    sessions = Map[int]()
    log = OneLog(sessions)
    for number in range(2000):
        await sessions.put(f"{number:04}", number, ttl=60)
    log.now = 60.0
    await sessions.expire()
    assert await sessions.count() == 2000 - map_module.EXPIRED_MAX
    assert await sessions.get("1999") is None
    assert await sessions.put_if("1999", 1, version=0) is not None
    assert await sessions.delete("1998") is False
    page, after = await sessions.scan()
    assert (page, after is None) == ([], False), "a page looks at a bounded number of keys"
    assert (await sessions.scan(after=after or ""))[0][0][0] == "1999"
    while await sessions.count() > 1:
        await sessions.expire()


async def test_a_read_only_client_sees_no_expired_key() -> None:
    class ReadOnly(OneLog):
        async def propose(self, command: Any) -> Any:
            if self.now:
                raise NotAllowedError("may only read")
            return await super().propose(command)

    sessions = Map[int]()
    log = ReadOnly(sessions)
    await sessions.put("a", 1, ttl=10)
    log.now = 20.0
    assert (await sessions.get("a"), await sessions.remaining_ttl("a")) == (None, None)
    assert (await sessions.scan(), await sessions.get_many(["a"])) == (([], None), {})
    assert len(await changes_of(sessions, after=0)) == 1
    sessions._trioraft.state.level = 4
    assert await sessions.get("a") == 1, "an older replica can only return the last state"
    assert len(await changes_of(sessions, after=0)) == 1


async def test_a_watcher_that_is_too_far_behind_gets_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_history, "CHANGES_MAX", 10)
    monkeypatch.setattr(_history, "CHANGES_BYTES_MAX", 1000)
    users = Map[Any]()
    OneLog(users)
    for number in range(15):
        await users.put("a", number)
    assert len(await changes_of(users, after=5)) == 10
    with pytest.raises(ChangesLostError, match="after version 4 are lost: .* version 6"):
        await users.watch(after=4).__anext__()
    await users.put("b", "x" * 2000)
    assert len(await changes_of(users, after=15)) == 1, "the last change is always kept"
    with pytest.raises(ChangesLostError):
        await users.watch(after=14).__anext__()
    for number in range(20):
        await users.put("a", number)
    assert len(await changes_of(users, after=26)) == 10
    with pytest.raises(ConfigError, match="the last change of the map has version 36"):
        await users.watch(after=37).__anext__()


async def test_a_watcher_gets_thousands_of_changes_at_once() -> None:
    users = Map[int]()
    OneLog(users)
    for number in range(2500):
        await users.put("a", number)
    await users.put("b", 0)
    assert len(await changes_of(users, after=0)) == 2501
    assert await changes_of(users, after=0, prefix="b") == [(2501, "b", 0)]


def test_the_key_to_shard_mapping_is_stable() -> None:
    store = ShardedMap([Map[int]() for _ in range(16)])
    found = [store.shards.index(store.shard(key)) for key in ("ant", "bee", "cat", "\N{HONEYBEE}")]
    assert found == [9, 9, 8, 5]
    assert len({store.shard(str(number)) for number in range(200)}) == 16


async def test_the_keys_of_all_shards_come_in_order() -> None:
    store = ShardedMap([Map[int]() for _ in range(5)])
    for shard in store.shards:
        OneLog(shard)
    keys = [f"{number:03}" for number in range(0, 1000, 7)]
    for key in keys:
        await store.put(key, int(key))
    assert (await store.get("007"), await store.delete("007"), await store.get("007")) == (
        7,
        True,
        None,
    )
    keys.remove("007")
    for limit in (1, 10, 1000):
        after: str | None = ""
        found = []
        while after is not None:
            page, after = await store.scan("", after, limit)
            assert len(page) <= limit
            found += page
        assert [(key, value) for key, value, _ in found] == [(key, int(key)) for key in keys]
    with pytest.raises(ConfigError, match="limit"):
        await store.scan(limit=0)
    with pytest.raises(ConfigError, match="at least one shard"):
        ShardedMap([])


@pytest.mark.real
def test_maps_on_asyncio() -> None:
    async def main() -> None:
        storage, transport = MemoryStorage(), MemoryTransport(MemoryNetwork())
        async with open_manager(
            node_id=1, cluster_id="asyncio", storage=storage, transport=transport
        ) as manager:
            shards = [Map[int]() for _ in range(2)]
            for group_id, shard in enumerate(shards):
                await manager.add_group(group_id, shard, members={1})
            store = ShardedMap([manager.open(group_id, Map) for group_id in range(2)])
            assert await store.put("a", 5) == 1
            assert await store.scan() == ([("a", 5, 1)], None)
            async for change in store.shard("a").watch(after=0):
                assert change == (1, "a", 5)
                break

    asyncio.run(main())
