"""The built-in types convert and read large values in a worker thread."""

from __future__ import annotations

from tests.support.atomic.kit import two_nodes
from tests.support.group.walks import ROWS, Item, applier_of, returns_to_loop, spying
from tests.support.manager.cluster import eventually
from tests.support.plugins.clocks import Gate
from trioraft.objects import Map, _values, _watch
from trioraft.replicated import _methods, _replica

ITEMS = [Item(number) for number in range(6000)]


async def test_a_typed_map_converts_off_the_loop_and_keeps_its_commands_in_order():
    async with two_nodes(Map[list[Item]]) as world:
        (store,), gate = world.objects, Gate()
        await store.put("items", [])
        with spying((_values, "to_shared"), (_values, "from_shared"), gate=gate) as seen:
            large = world.start(store.put, "items", ITEMS)
            await gate.reached.wait()
            small = world.start(store.put, "other", [])
            assert await store.count() == 1
            gate.set()
            await eventually(lambda: large and small)
            assert (large, small) == ([2], [3])
            assert await store.get("items") == ITEMS
            assert await store.get_many(["items"]) == {"items": ITEMS}
            assert await store.scan("items") == ([("items", ITEMS, 2)], None)
        assert seen == {"to_shared": False, "from_shared": False}


async def test_a_watch_decodes_a_large_change_off_the_loop():
    async with two_nodes(Map) as world:
        store = world.replica(1).machine
        await store.put("rows", ROWS)
        with spying((_watch, "open_answer")) as seen:
            assert (await anext(store.watch(after=0))).value == ROWS
        assert seen == {"open_answer": False}


async def test_many_values_that_are_large_only_together_are_read_off_the_loop():
    async with two_nodes(Map) as world:
        (store,), items = world.objects, {str(number): ROWS[:500] for number in range(30)}
        await store.put_many(items)
        assert await returns_to_loop(world, store.count)
        with spying((_replica, "encode_result")) as seen:
            assert await store.get_many(items) == items
        assert seen == {"encode_result": False}
        assert applier_of(world).walk is None


async def test_a_tail_passes_on_a_large_entry_off_the_loop():
    async with two_nodes(Map) as world:
        first = world.log_ends()[0] + 1
        await world.objects[0].put("rows", ROWS)
        with spying((_methods, "decode_value")) as seen:
            async for entry in world.replica(1).tail(first):
                if entry.has_command:
                    break
        assert entry.command.name == "put"
        assert seen == {"decode_value": False}
