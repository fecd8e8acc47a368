"""Nodes fire timers, deliver messages and finish transactions, in virtual time."""

import trio

from tests.manager.cluster import eventually, running_cluster
from trioraft import Replicated, command, query


class Box(Replicated):
    def __init__(self):
        self.items = []
        self.errors = []

    @command
    def put(self, item):
        self.items.append(item)

    @command
    def later(self, delay, item):
        self.context.call_later(delay, Box.put, item)

    @command
    def post(self, target, items):
        for item in items:
            self.context.send(target, Box.put, item).on_error(Box.failed, item)

    @command
    def failed(self, item):
        self.errors.append((item, *self.context.failure))

    @query
    def all(self):
        return self.items


async def test_first(autojump_clock):
    from trioraft.replicated import Call, calls_of
    from trioraft.replicated.exchange import transact

    async with running_cluster(nodes=3, groups=2, machine=Box) as cluster:
        a, b = (cluster.nodes[1].up.open(id, Box) for id in (1, 2))
        await a.put(0)
        await a.later(2, 1)
        await a.post(2, [*range(300)])
        await eventually(lambda: b.items == [*range(300)] and a.items == [0, 1])
        c = calls_of(a)
        with trio.fail_after(1):
            put = Call("put", 1, {"item": 5})
            assert (await transact(c, c.group, [(1, [put, put]), (2, [put])]))[0]
        await eventually(lambda: not [*c.exchange.channels.busy()])
