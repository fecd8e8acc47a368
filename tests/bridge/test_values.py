"""What crosses the bridge as itself, and what as a proxy."""

from __future__ import annotations

import asyncio
import dataclasses
from contextlib import asynccontextmanager

import attrs
import pytest

import trioraft
from tests.support.bridge.kit import node
from tests.support.bridge.things import Customer, Mailing, Order, State
from trioraft.bridge import Portal, open_on_asyncio
from trioraft.objects import Counter, Map, ShardedMap

pytestmark = pytest.mark.real


@attrs.frozen
class Item(Mailing):
    price: int


@dataclasses.dataclass
class Handle(Mailing):
    counter: Counter


class Echo:
    limit = 1

    async def echo(self, value):
        return value

    def other(self):
        return Echo()

    async def types(self, *args, **kwargs):
        return [type(each) for each in (*args, *kwargs.values())]


@asynccontextmanager
async def open_echo():
    yield Echo()


def test_records_are_not_proxied_unless_they_hold_an_object():
    with Portal(open_echo(), is_node=False) as echo:
        ada = Customer(name="ada")
        for value in Order(1, State.OPEN, ada), Item(2), ada, State.OPEN:
            assert echo.echo(value) is value
        assert echo.echo(Handle(Counter())).send() is None


def test_proxies_are_unwrapped_as_arguments():
    with Portal(open_echo(), is_node=False) as echo:
        assert echo.types(echo, echo.other(), named=echo.other()) == [Echo] * 3

    async def main():
        async with open_on_asyncio(open_echo(), is_node=False) as echo:
            assert await echo.types(echo.other(), named=echo) == [Echo] * 2

    asyncio.run(main())


def test_an_assignment_reaches_the_target():
    with Portal(open_echo(), is_node=False) as echo:
        echo.limit = 2
        assert echo._target.limit == 2


def test_the_groups_of_a_node_are_a_live_view_of_proxies():
    with trioraft.blocking.open_manager(**node()) as manager:
        groups = manager.groups
        manager.add_group(1, Counter(), members={1})
        for group_id, group in groups.items():
            manager.add_group(group_id + 1, Counter(), members={1})
            assert group.wait_leader() == 1
        assert ([*groups], len(groups), groups.get(3)) == ([1, 2], 2, None)
        assert [group.machine.add() for group in groups.values()] == [1, 1]
        with pytest.raises(TypeError):
            groups[3] = None
    assert (manager.node_id, group.failure) == (1, None), "properties outlast the node"


def test_a_sharded_map_may_span_connections_and_be_subclassed():
    class ByInitial(ShardedMap):
        def __init__(self, shards, initials):
            super().__init__(shards)
            self.initials = initials

        def shard(self, key):
            return self.shards[self.initials.index(key[0])]

    with (
        trioraft.blocking.open_manager(**node()) as manager,
        trioraft.blocking.connect(manager.bound_addresses, cluster_id="demo") as cluster,
    ):
        for group_id in 1, 2:
            manager.add_group(group_id, Map(), members={1})
        store = ByInitial([manager.open(1, Map), cluster.open(2, Map)], "ab")
        assert store.put("bob", 2) == store.put("ada", 1) == 1
        assert store.scan() == ([("ada", 1, 1), ("bob", 2, 1)], None)
        assert store.shards[1].get("bob") == 2
