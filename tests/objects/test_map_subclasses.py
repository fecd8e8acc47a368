"""Subclasses of `Map`: with commands of their own, and with names that `Map` got later."""

from __future__ import annotations

from datetime import date, timedelta
from typing import Any

import pytest
import trio

from tests.support.objects.kit import changes_of
from tests.support.replicated.kit import OneLog, through_bytes
from trioraft import ConditionFailedError, ConfigError, QuotaExceededError, command, query, step
from trioraft.objects import Map, MapContents, ShardedMap, calls_of
from trioraft.testing import check, raft_cluster


class Tags(Map[Any]):
    @command
    def tag(self, key: str, tag: str) -> int:
        contents = MapContents(self)
        tags = contents.get(f"tags/{key}") or []
        tags.append(tag)
        if contents.replace(f"tags/{key}", tags) is None:
            contents.put(f"tags/{key}", tags, ttl=10)
        tags.clear()
        return contents.increment("calls")

    @command
    def retire(self, key: str) -> tuple[bool, bool]:
        return MapContents(self).touch(f"tags/{key}", 1), MapContents(self).delete("calls")

    @query
    def ttls(self) -> dict[str, float | None]:
        contents = MapContents(self)
        return {key: contents.remaining_ttl(key) for key, _, _ in contents.scan("tags/")[0]}


async def test_a_command_uses_keys_like_a_caller() -> None:
    store = Tags()
    log = OneLog(store, Tags())
    assert [await store.tag("a", tag) for tag in "xy"] == [1, 2]
    assert [each.value for each in await changes_of(store, after=0)] == [["x"], 1, ["x", "y"], 2]
    with pytest.raises(ConfigError, match="split the value"):
        await store.tag("a", "x" * (8 << 20))
    await store.set_quota(0)
    with pytest.raises(QuotaExceededError):
        await store.tag("a", "z")
    assert (await store.retire("a"), await store.ttls()) == ((True, True), {"tags/a": 1})
    log.now = 1.0
    assert await store.ttls() == {}


@pytest.mark.processes
def test_such_commands_are_deterministic() -> None:
    check(Tags)


async def test_values_are_typed_and_only_commands_write() -> None:
    class Days(Map[date]):
        @command
        def postpone(self, key: str) -> None:
            MapContents(self).put(key, MapContents(self).get(key) + timedelta(1))

        @query
        def drop(self, key: str) -> None:
            MapContents(self).delete(key)

    days = Days()
    OneLog(days)
    await days.put("a", date(2020, 1, 1))
    await days.postpone("a")
    with pytest.raises(RuntimeError, match="only a command"):
        await days.drop("a")
    with pytest.raises(RuntimeError, match="bodies"):
        MapContents(days).get("a")
    assert await days.get("a") == date(2020, 1, 2)


async def test_steps_are_undone_and_queries_are_checked() -> None:
    async with raft_cluster(Tags) as cluster:
        store, atomically = cluster.object, cluster.client.atomically
        steps = step(store.tag, "a", "x"), step(store.increment, "n", 2, 5)
        steps += step(store.touch, "n", 7).or_abort(), step(store.replace, "n", 4).or_abort()
        async with store.ephemeral("held", 1, ttl=3):
            for failing in step(store.touch, "x", 1), step(store.replace, "x", 1):
                with pytest.raises(ConditionFailedError, match="'x'"):
                    await atomically(*steps, step(store.delete, "held"), failing.or_abort())
            left = step(ShardedMap([store]).remaining_ttl, "n")
            assert await atomically(*steps, left) == (1, 2, True, 5, 7)
            await store.tag("a", "y")
            await trio.sleep(4)
        await trio.sleep(1)
        assert 4 < (await store.ttls())["tags/a"] <= 5
        await trio.sleep(6)
        assert await store.ttls() == {}


NAMES = "increment", "replace", "touch", "remaining_ttl", "ephemeral", "delete_prefix"


@pytest.mark.parametrize("base", [Map, Map[int | date]], ids=["plain", "typed"])
@pytest.mark.parametrize("form", ["command", "query", "method", "attribute"])
@pytest.mark.parametrize("is_mixin", [False, True])
async def test_a_subclass_keeps_its_names(base: Any, form: str, is_mixin: bool) -> None:
    for name in NAMES:

        def own(self: Any) -> str:
            return "mine"

        def init(self: Any, name: str = name) -> None:
            Map.__init__(self)
            setattr(self, name, "mine")

        own.__name__ = name
        members = {name: {"command": command(own), "query": query(own)}.get(form, own)}
        if form == "attribute":
            store = type("Old", (base,), {"__init__": init})()
        elif is_mixin:
            store = type("Old", (base, type("Mixin", (), members)), {})()
        else:
            store = type("Old", (base,), members)()
        log = OneLog(store)
        store.restore(through_bytes(store.snapshot()))
        calls_of(store).state.level = 4
        found = getattr(store, name) if form == "attribute" else getattr(store, name)()
        assert (await found if form in {"command", "query"} else found) == "mine"
        assert [store.codec.decode(each).name for each in log.log] == [name] * (form == "command")

        calls_of(store).state.level = 5
        async with Map.ephemeral(store, "a", 1):
            for method in Map.increment, Map.replace, Map.touch:
                assert await method.__get__(store)("a", 5)
            assert await Map.remaining_ttl(store, "a") == 5
            assert await Map.delete_prefix(store, "a") == 1


def test_a_mixin_of_a_sharded_map_keeps_its_names() -> None:
    kind = type("Old", (ShardedMap, type("Mixin", (), dict.fromkeys(NAMES, "mine"))), {})
    assert {getattr(kind([Map()]), name) for name in NAMES} == {"mine"}
