"""Large arguments of queries, and large typed values in batches, watches and jobs, are
walked in a worker thread.
"""

from __future__ import annotations

import pytest
import trio

import trioraft
from tests.support.atomic.kit import two_nodes
from tests.support.group.walks import ROWS, Item, spying
from tests.support.manager.cluster import eventually
from tests.support.plugins.clocks import Gate
from trioraft import step
from trioraft.client import _group
from trioraft.group import _walks
from trioraft.manager.service import _plans
from trioraft.objects import Map, Queue, StoredValueError, _batches, _values, _watch
from trioraft.replicated import _body, _by_name, _methods
from trioraft.wire import EncodedRequest, _call, encode_value

ITEMS = [Item(number) for number in range(6000)]
MISFIT = [*ITEMS, "no item"]


class Tally(trioraft.Replicated):
    @trioraft.query
    def count(self, rows):
        return len(rows)

    @trioraft.query(level="follower")
    def at_follower(self, rows):
        return len(rows)

    @trioraft.query(level="stale")
    def stale(self, rows):
        return len(rows)

    @trioraft.command
    def add(self, rows):
        return len(rows)


async def cancel_at_thread(module, call):
    """Cancel a call when `module` waits for a worker thread."""

    async def cancel(_code):
        scope.cancel()
        await trio.sleep_forever()

    with pytest.MonkeyPatch.context() as patch, trio.CancelScope() as scope:
        patch.setattr(module, "in_thread", cancel)
        await call()
    assert scope.cancelled_caught


async def test_a_client_encodes_a_large_query_off_the_loop():
    async with two_nodes(Tally) as world:
        with spying((_group, "encode_value")) as seen:
            assert await world.objects[0].count(ROWS) == len(ROWS)
        assert seen == {"encode_value": False}


@pytest.mark.parametrize("name", ["at_follower", "stale"])
async def test_a_large_read_at_a_member_is_encoded_and_decoded_off_the_loop(name):
    async with two_nodes(Tally) as world:
        with spying((_call, "encode_value"), (_call, "decode_value"), (_body, "unpack")) as seen:
            assert await getattr(world.objects[0], name)(ROWS) == len(ROWS)
        assert not seen.pop("unpack", False)
        assert seen == {"encode_value": False, "decode_value": False}


async def test_a_connection_serves_other_calls_while_one_is_decoded_and_can_cancel_it():
    async with two_nodes(Tally) as world:
        (tally,), gate, scope = world.objects, Gate(), trio.CancelScope()

        async def read():
            with scope:
                return await tally.stale(ROWS)

        with spying((_call, "decode_value"), gate=gate):
            large = world.start(read)
            await gate.reached.wait()
            assert await tally.stale([1]) == 1
            scope.cancel()
            await eventually(lambda: large)
        assert large == [None]
        assert await tally.stale(ROWS) == len(ROWS)


async def test_a_large_malformed_request_fails_alone(monkeypatch):
    async with two_nodes(Tally) as world:
        (tally,) = world.objects
        monkeypatch.setattr(
            "trioraft.client._connection.EncodedRequest",
            lambda number, data: EncodedRequest(number, data[:-1]),
        )
        with pytest.raises(trioraft.WireError, match="CBOR"):
            await tally.stale(ROWS)
        assert await tally.stale([1]) == 1


async def test_the_rights_of_a_call_with_a_long_name_are_checked_without_decoding_it():
    name = "a_method_with_a_rather_long_name"
    query, command = encode_value([name, {"rows": ROWS}]), encode_value([name, 1, {"rows": ROWS}])
    with spying((_plans, "decode_value"), (_methods, "decode_value")) as seen:
        assert _plans.own_encoded_question("ada", query) is query
        assert _plans.rights_for(command) == []
    assert seen == {}


@pytest.mark.parametrize("name", ["count", "add"])
async def test_a_call_by_name_packs_and_encodes_off_the_loop(name):
    async with two_nodes(Tally) as world:
        spied = (_by_name, "pack"), (_by_name, "open_answer"), (_methods, "encode_value")
        with spying(*spied) as seen:
            assert await _by_name.call_by_name(world.objects[0], name, [ROWS], {}) == len(ROWS)
        assert not seen.pop("encode_value", False)
        assert seen == {"pack": False, "open_answer": False}


async def test_a_clients_tail_decodes_a_large_entry_off_the_loop():
    async with two_nodes(Tally) as world:
        first = world.log_ends()[0] + 1
        await world.objects[0].add(ROWS)
        with spying((_methods, "decode_value")) as seen:
            async for entry in world.client.tail(1, after=first - 1):
                if entry.has_command:
                    break
        assert entry.command.name == "add"
        assert seen == {"decode_value": False}


async def test_a_typed_batch_is_converted_off_the_loop_and_is_not_overtaken():
    async with two_nodes(Map[list[Item]]) as world:
        (store,), gate = world.objects, Gate()
        await store.put("items", [])
        with spying((_values, "to_shared"), gate=gate) as seen:
            large = world.start(store.put_many, {"items": ITEMS})
            await gate.reached.wait()
            small = world.start(store.put, "other", [])
            assert await store.count() == 1
            gate.set()
            await eventually(lambda: large and small)
            assert (large, small) == ([2], [3])
            assert await store.write_if({"other": 3}, {"other": ITEMS}, ["items"]) == 5
            with pytest.raises(trioraft.WireError, match="'bad'"):
                await store.put_many({"bad": MISFIT})
        assert seen == {"to_shared": False}
        assert await store.get_many(["items", "other", "bad"]) == {"other": ITEMS}


async def test_the_bad_value_of_a_large_batch_is_found_off_the_loop():
    async with two_nodes(Map) as world:
        (store,), items = world.objects, {"good": ROWS, "bad": object()}
        with spying((_batches, "pack")) as seen, pytest.raises(trioraft.WireError, match="'bad'"):
            await store.put_many(items)
        assert seen == {"pack": False}


async def test_a_step_has_the_typed_value_as_it_was_when_the_step_was_made():
    async with two_nodes(Map[list[Item]]) as world:
        (store,), items = world.objects, [*ITEMS]
        steps = step(store.put, "a", items), step(store.put_many, {"b": items})
        items.clear()
        await world.client.atomically(*steps)
        assert await store.get_many(["a", "b"]) == {"a": ITEMS, "b": ITEMS}


async def test_a_large_query_step_is_encoded_off_the_loop():
    async with two_nodes(Tally) as world:
        with spying((_methods, "encode_value")) as seen:
            assert await world.client.atomically(step(world.objects[0].count, ROWS)) == (len(ROWS),)
        assert seen == {"encode_value": False}


async def test_a_typed_watch_converts_off_the_loop_and_loses_nothing_if_cancelled():
    async with two_nodes(Map[list[Item]]) as world:
        (store,) = world.objects
        await store.put("a", ITEMS)
        await world.client.open(1, Map).put("b", ROWS)
        await store.delete("a")
        watch = store.watch(after=0)
        await cancel_at_thread(_watch, watch.__anext__)
        with spying((_values, "from_shared")) as seen:
            assert watch.position == 0
            assert await anext(watch) == (1, "a", ITEMS)
            with pytest.raises(StoredValueError) as raised:
                await anext(watch)
            assert (raised.value.key, watch.position) == ("b", 2)
            assert await anext(watch) == (3, "a", None)
        assert seen == {"from_shared": False}


async def test_a_worker_converts_off_the_loop_and_puts_the_job_back_if_cancelled():
    async with two_nodes(Queue[list[Item]]) as world:
        (queue,) = world.objects
        await queue.put(ITEMS)
        await cancel_at_thread(_walks, queue.take)
        with spying((_values, "from_shared")) as seen:
            assert await queue.counts() == {"waiting": 1, "taken": 0, "dead": 0}
            async with queue.work() as job:
                assert (job.body, job.attempt) == (ITEMS, 1)
        assert seen == {"from_shared": False}
