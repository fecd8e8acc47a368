"""`Step.or_abort`: a failed condition of a map aborts its transaction."""

from decimal import Decimal
from unittest.mock import patch

import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, Order, two_nodes
from trioraft import ConditionFailedError, step
from trioraft.objects import Map, Queue, Set, ShardedMap
from trioraft.replicated import make_stub

TEA = Order(Decimal("2.50"))


class Similar(Map[int]):
    """Has names of its own that the library uses too."""

    declared_errors = (type("ConditionFailedError", (Exception,), {}),)

    @trioraft.command
    def or_abort(self):
        return None


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(("kind", "value"), [(Map, 7), (Map[Order], TEA), (Similar, 7)])
async def test_a_failed_condition_undoes_all_steps(kind, value, is_first):
    async with two_nodes(*[kind, Account][:: 1 if is_first else -1]) as world:
        store, ada = world.objects[:: 1 if is_first else -1]
        await store.put("a", value)
        for failing, facts in [
            (step(store.put_if, "a", value, 0), ("a", 0, 1)),
            (step(store.put_if, "b", version=4, value=value), ("b", 4, 0)),
            (step(store.write_if, {"a": 1, "new": 0}, {"c": value}), ("new", 0, 2)),
            (step(store.delete, "a", 9), ("a", 9, 1)),
            (step(store.delete, "b"), ("b", None, 0)),
        ]:
            others = step(ada.add, 1), step(store.put, "new", value)
            with pytest.raises(ConditionFailedError, match=f"key '{facts[0]}'") as raised:
                await world.client.atomically(*others, failing.or_abort())
            assert (raised.value.key, raised.value.expected, raised.value.found) == facts
            assert not isinstance(raised.value, trioraft.TransactionAbortedError)
        assert (await ada.get(), await store.version()) == (10, 1)

        assert await world.client.atomically(
            step(store.put_if, "b", value, 0, ttl=5).or_abort().or_abort(),
            step(store.write_if, {"b": 2}, {"c": value}).or_abort(),
            step(store.delete, "a", 1).or_abort(),
            step(ada.add, 1),
        ) == (2, 3, True, 11)
        assert await store.get_many(["a", "b", "c"]) == {"b": value, "c": value}
        await trio.sleep(6)
        assert await world.client.atomically(step(store.put_if, "b", value, 0).or_abort()) == (6,)


async def test_a_sharded_map_and_the_step_that_it_was_made_from():
    async with two_nodes(Map, Map) as world:
        store = ShardedMap(world.objects)
        puts, missing = [step(store.put, key, 1) for key in "abcdef"], step(store.delete, "x")
        for failing in missing, step(store.shard("x").put_if, "x", 1, 5):
            with pytest.raises(ConditionFailedError, match="'x' does not exist"):
                await world.client.atomically(*puts, failing.or_abort())
        assert await store.get_many([*"abcdef"]) == {}
        assert (await world.client.atomically(*puts, missing))[-1] is False
        assert len(await store.get_many([*"abcdef"])) == 6


def test_other_methods_and_overrides_are_rejected():
    class Guarded(Map):
        @trioraft.command
        def delete(self, key, version=None):
            return False

    guarded = make_stub(Guarded)
    step(guarded.put_if, "a", 1, 0).or_abort()
    for method in guarded.delete, guarded.get, make_stub(Set).add, make_stub(Queue).put_new:
        with pytest.raises(TypeError, match=f"not for .*{method.__name__}"):
            step(method, "a").or_abort()


async def test_a_group_below_the_feature_level_is_left_unchanged():
    with patch("trioraft._features.FEATURE_LEVEL", 4):
        async with two_nodes(Account, Map) as world:
            (ada, store), before = world.objects, world.log_ends()
            claim = step(store.put_if, "a", 1, 0)
            with pytest.raises(trioraft.VersionError, match=r"put_if\(\) with or_abort.* level 5"):
                await world.client.atomically(step(ada.add, 1), claim.or_abort())
            assert world.log_ends() == before
            assert await world.client.atomically(step(ada.add, 1), claim) == (11, 1)
