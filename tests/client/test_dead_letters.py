"""Listing, retrying and dropping dead letters, from a client and from a node."""

from contextlib import asynccontextmanager

import attrs
import pytest
import trio

import trioraft
from tests.support.exchange.failures import Shop, letters, lock_for_a_lost_coordinator
from tests.support.exchange.nodes import boxes, last_index, replica_of
from tests.support.manager.cluster import Journal, address_of, eventually
from tests.support.manager.groups import Nothing
from trioraft import ConfigError, GroupConfig, OutcomeUnknownError, command
from trioraft.client import connect_node
from trioraft.manager._operations import Operations
from trioraft.manager.service import NodeService, _letters
from trioraft.manager.service._methods import METHODS
from trioraft.replicated import calls_of
from trioraft.replicated.exchange import _exchange
from trioraft.transport import Caller

NAMES = ("dead-letters", "dead-letter-ids", "resolve-dead-letters")


class StrictShop(Shop, strict=True):
    pass


@asynccontextmanager
async def failed(count, machine=StrictShop, **options):
    """Yield a cluster, a client, and the object of group 1 with `count` dead letters."""
    async with boxes(machine=machine, **options) as (cluster, shop, _):
        await shop.later(0, [*range(count)])
        await trio.sleep(1)
        await eventually(lambda: not count or len(letters(shop)) == count)
        async with trioraft.connect(
            [address_of(1)], cluster_id="sim", network=cluster.network, patience=5
        ) as client:
            yield cluster, client, shop


def wrap(monkeypatch, name, run):
    method = METHODS[name]

    async def wrapped(*arguments):
        return await run(method.run, *arguments)

    monkeypatch.setitem(METHODS, name, attrs.evolve(method, run=wrapped))


@pytest.mark.parametrize("is_client", [False, True])
async def test_letters_are_listed_retried_and_dropped(is_client):
    async with failed(1, Shop, nodes=3) as (cluster, client, shop):
        leader = await cluster.leader()
        api = client if is_client else next(n for n in cluster.running() if n is not leader).up
        await shop.post(2, [("a", b"b")])
        await eventually(lambda: len(letters(shop)) == 2)
        await shop.post_handled(2, "c")
        await eventually(lambda: len(letters(shop)) == 3)
        found = await api.list_dead_letters(1)
        assert [(e.id, e.kind, e.command, e.target, e.name, e.args, e.kwargs) for e in found] == [
            (1, "timer", "work", None, "timer 0", (0,), {}),
            (2, "message", "work", 2, None, (), {"item": ("a", b"b"), "mark": "!"}),
            (3, "handler", "work", None, None, ("handler",), {}),
        ]
        assert (found[0].reason.class_name, found[0].reason.text) == ("ValueError", "closed for 0")
        assert await api.list_dead_letters(1, after=1, limit=1) == found[1:2]

        await shop.open()
        with pytest.raises(RuntimeWarning):  # as an error, the warning prevents the retry
            await api.retry_dead_letters(1, [1])
        with pytest.warns(RuntimeWarning, match="letter 1:") as caught:
            assert await api.retry_dead_letters(1, [9, 1, 1]) == {1: "retried", 9: "unknown"}
        assert caught[0].filename == __file__
        await eventually(lambda: shop.done == [(0, None)])
        assert await api.drop_dead_letters(1, []) == {}
        assert await api.drop_dead_letters(1, [1, 3]) == {1: "unknown", 3: "dropped"}
        assert await api.list_dead_letters(1) == found[1:2]


async def test_retrying_all_takes_bounded_entries_and_does_not_loop(monkeypatch):
    monkeypatch.setattr(_letters, "_IDS_MAX", 50)

    async def slowly(run, *arguments):
        await trio.sleep(1)  # letters fail again meanwhile
        return await run(*arguments)

    async with failed(300) as (cluster, client, shop):
        wrap(monkeypatch, "resolve-dead-letters", slowly)
        before = last_index(cluster.nodes[1], 1)
        assert await client.retry_dead_letters(1, "all") == dict.fromkeys(range(1, 301), "retried")
        await trio.sleep(5)
        assert [each.id for each in await client.list_dead_letters(1)] == [*range(301, 601)]
        assert last_index(cluster.nodes[1], 1) - before == 300 + 3


async def test_pages_are_bounded_in_bytes_and_omit_later_letters(monkeypatch):
    async with failed(0) as (_, client, shop):
        for item in "abcde":
            await shop.later(0, [item * 150_000])
        await eventually(lambda: len(letters(shop)) == 5)
        pages = []

        async def fail_more(run, *arguments):
            highest, page = await run(*arguments)
            pages.append(len(page))
            await shop.later(0, ["later"])
            await trio.sleep(1)
            return [highest, page]

        wrap(monkeypatch, "dead-letters", fail_more)
        assert [each.args[0][0] for each in await client.list_dead_letters(1)] == [*"abcde"]
        assert pages == [2, 2, 3]


async def test_entries_fit_a_small_limit():
    async with failed(0) as (cluster, client, _):
        shop, config = Shop(), GroupConfig(entry_bytes_max=200)
        await cluster.nodes[1].up.add_group(3, shop, members={1}, config=config)
        for _ in range(100):
            await shop.later(0, [1])
            await trio.sleep(0.01)
        await eventually(lambda: len(letters(shop)) == 100)
        assert [*(await client.drop_dead_letters(3, "all")).values()] == ["dropped"] * 100


async def test_a_letter_is_kept_while_its_backlog_is_full(monkeypatch):
    async with failed(2, Shop) as (_, client, shop):
        await shop.later(1000, ["waiting"])
        monkeypatch.setattr(_exchange, "TIMERS_MAX", 2)
        with pytest.warns(RuntimeWarning):
            assert await client.retry_dead_letters(1, "all") == {1: "retried", 2: "full"}
        assert 2 in letters(shop)


async def test_a_lost_response_runs_no_letter_twice(monkeypatch):
    losses = 1

    async def lose(run, *arguments):
        nonlocal losses
        result = await run(*arguments)
        if (losses := losses - 1) >= 0:
            await trio.sleep(1)
            raise OutcomeUnknownError("the connection was lost")
        return result

    async with failed(3) as (_, client, shop):
        wrap(monkeypatch, "resolve-dead-letters", lose)
        assert await client.retry_dead_letters(1, [1]) == {1: "retried"}
        assert [*letters(shop)] == [2, 3, 4], "it has failed again, once"
        await shop.open()
        losses = 100
        with pytest.raises(OutcomeUnknownError, match="list them again"):
            await client.retry_dead_letters(1, "all")
        assert sorted(item for item, _ in shop.done) == [0, 1, 2]


async def test_a_locked_object_does_not_hold_up_an_operator():
    class Locked(StrictShop):
        @command
        def add(self, amount):
            pass

    async with failed(2, Locked) as (cluster, client, shop):
        await shop.open()
        await lock_for_a_lost_coordinator(cluster.nodes[1], 1)
        assert calls_of(shop).state.exchange.transactions.lock
        with trio.fail_after(1):
            assert len(await client.list_dead_letters(1)) == 2
            assert await client.retry_dead_letters(1, [1]) == {1: "retried"}
            assert await client.drop_dead_letters(1, [2]) == {2: "dropped"}
        await replica_of(cluster.nodes[1], 1).propose("settle", key=5, is_committed=False)
        await eventually(lambda: shop.done == [(0, None)])


async def test_nothing_is_proposed_to_a_group_without_letters(monkeypatch):
    async with failed(0) as (cluster, client, shop):
        node = cluster.nodes[1]
        await node.up.add_group(3, Journal(), members={1})
        before = last_index(node, 1)
        async with connect_node(address_of(1), cluster_id="sim", network=cluster.network) as link:
            assert await link.call("resolve-dead-letters", 1, 1, "retry", [1]) == ["unknown"]
            with pytest.raises(trioraft.GroupNotFoundError, match="re-created"):
                await link.call("resolve-dead-letters", 1, 2, "drop", [1])
            for arguments in (("tick", [1]), ("drop", ["1"]), ("drop", 1)):
                with pytest.raises(ConfigError):
                    await link.call("resolve-dead-letters", 1, 1, *arguments)
        assert (last_index(node, 1), calls_of(shop).state.exchange) == (before, None)
        with pytest.raises(ConfigError, match="not a Replicated"):
            await client.drop_dead_letters(3, [1])
        with pytest.raises(trioraft.GroupNotFoundError):
            await node.up.list_dead_letters(4)

        for name in NAMES:
            monkeypatch.delitem(METHODS, name)
        with pytest.raises(ConfigError, match="knows no method"):
            await client.list_dead_letters(1)
        calls_of(shop).state.level = 4
        assert await client.list_dead_letters(1) == []
        assert await client.retry_dead_letters(1, [1]) == {1: "unknown"}


async def test_bad_arguments_are_rejected():
    async with failed(1) as (_, client, shop):
        for ids in (None, 1, "1", b"1", [True], [-1], [2**64], await client.list_dead_letters(1)):
            with pytest.raises(ConfigError, match="dead letter"):
                await client.drop_dead_letters(1, ids)
        for name, value in (("after", -1), ("after", None), ("limit", 0), ("limit", "1")):
            with pytest.raises(ConfigError, match=name):
                await client.list_dead_letters(1, **{name: value})
        assert len(letters(shop)) == 1


@pytest.mark.parametrize("method", NAMES)
async def test_the_right_to_read_is_not_enough(method):
    service = NodeService(Operations(Nothing(), None), {})
    with pytest.raises(trioraft.NotAllowedError, match="no right to operate"):
        await service.call(Caller("here", "reader"), method, [1, 1, 0], None)
