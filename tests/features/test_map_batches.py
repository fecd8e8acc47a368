"""The calls of `Map` and `ShardedMap` that take several keys, without nodes."""

from __future__ import annotations

from decimal import Decimal
from itertools import count
from typing import Any

import pytest

from tests.support.objects.kit import changes_of
from tests.support.replicated.kit import OneLog
from trioraft import ConfigError, QuotaExceededError, VersionError, WireError
from trioraft.objects import Map, ShardedMap, StoredValueError, _history, calls_of, view_as


async def test_a_write_happens_only_if_all_versions_match() -> None:
    users = Map[Any]()
    OneLog(users, Map[Any]())
    assert await users.put_many({}) == 0
    assert await users.put_many({"b": 1, "a": (2,)}) == 2
    assert await users.find_many(["a", "x", "b", "a"]) == {"a": ((2,), 2), "b": (1, 1)}
    for expected in {"a": 2, "b": 2}, {"a": 2, "b": 0}, {"x": 1}:
        assert await users.write_if(expected, {"c": 3}, ["a"]) is None
    assert await users.write_if({"a": 2, "c": 0}, {"c": 3}, ["a", "x", "a"]) == 4
    assert await users.get_many([*"abc"]) == {"b": 1, "c": 3}
    assert await changes_of(users, after=2) == [(3, "a", None), (4, "c", 3)]


async def test_each_key_gets_the_ttl() -> None:
    users = Map[int]()
    log = OneLog(users)
    await users.put_many({"a": 1, "b": 2, "c": 3}, ttl=10)
    await users.write_if({}, {"b": 4}, ["c"])
    log.now = 10.0
    assert await users.get_many([*"abc"]) == {"b": 4}
    assert await users.write_if({"a": 0}) == 6


@pytest.mark.parametrize(
    "bad",
    [
        {"put": {"a": 1, "": 2}},
        {"put": {"a": 1, "b": None}},
        {"put": [("a", 1)]},
        {"put": {"a": 1}, "ttl": "1"},
        {"put": {"a": 1}, "delete": ["a"]},
        {"put": {"a": 1}, "expected": {"a": None}},
        {"put": {"a": 1}, "delete": [f"{number}" for number in range(1000)]},
        {"delete": "abc"},
    ],
)
async def test_bad_input_changes_nothing(bad: dict[str, Any]) -> None:
    users = Map[Any]()
    log = OneLog(users)
    arguments = {"expected": {}, "put": {}, "delete": [], "ttl": None} | bad
    with pytest.raises(ConfigError):
        await users.write_if(**arguments)
    assert log.log == []
    with pytest.raises(ConfigError):
        await users._trioraft_write(**arguments)
    assert await users.version() == 0


async def test_reads_are_bounded() -> None:
    users = Map[Any]()
    OneLog(users)
    with pytest.raises(ConfigError, match="more than 1000 keys"):
        await users.get_many(map(str, count()))
    await users.put_many(dict.fromkeys("ab", b"x" * (4 << 20)))
    with pytest.raises(ConfigError, match="read fewer"):
        await users.get_many(["a", "b"])


async def test_the_quota_counts_the_whole_write() -> None:
    users = Map[str]()
    OneLog(users)
    await users.put_many({"a": "x" * 100})
    await users.set_quota((await users.quota())["used"] + 60)
    with pytest.raises(QuotaExceededError):
        await users.put_many({"b": "x", "c": "x"})
    assert await users.version() == 1
    assert await users.write_if({}, {"b": "x", "c": "x"}, ["a"]) == 4


async def test_a_write_keeps_its_own_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_history, "CHANGES_BYTES_MAX", 100)
    users = Map[str]()
    OneLog(users)
    await users.put_many(dict.fromkeys("abc", "x" * 100))
    assert len(await changes_of(users, after=0)) == 3


async def test_typed_values_are_converted() -> None:
    plain = Map[Any]()
    OneLog(plain)
    prices = view_as(plain, Map[Decimal])
    assert prices is not None
    with pytest.raises(WireError, match=r"key 'tea'.*Map\[Order\]"):
        await plain.put_many({"tea": Decimal(1)})
    await prices.put_many({"tea": Decimal("1.5")})
    assert await prices.get_many(["tea"]) == {"tea": Decimal("1.5")}
    await plain.put("bad", [])
    with pytest.raises(StoredValueError, match="'bad'"):
        await prices.find_many(["bad"])


async def test_an_older_group_rejects_the_call() -> None:
    users = Map[int]()
    OneLog(users)
    calls_of(users).state.level = 2
    with pytest.raises(VersionError, match=r"Map.put_many\(\) needs feature level 3"):
        await users.put_many({"a": 1})


async def test_a_mixin_keeps_its_own_method() -> None:
    class Mixin:
        def find_many(self) -> str:
            return "mine"

    users = type("Users", (Map, Mixin), {})()
    OneLog(users)
    await users.put("a", 1)
    assert (users.find_many(), await users.get_many(["a"])) == ("mine", {"a": 1})


async def test_a_sharded_map_makes_one_call_per_shard() -> None:
    store = ShardedMap([Map[int]() for _ in range(3)])
    logs = [OneLog(shard) for shard in store.shards]
    items = {f"{number}": number for number in range(30)}
    with pytest.raises(ConfigError):
        await store.put_many({**items, "last": None})
    await store.put_many(items)
    assert [len(log.log) for log in logs] == [1, 1, 1]
    assert [*(await store.get_many([*items, "x"])).items()] == [*items.items()]
    assert await store.get("7") == 7
