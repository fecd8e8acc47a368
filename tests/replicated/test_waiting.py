"""Queries that wait for a command."""

from collections import Counter

import trio

import trioraft
from trioraft import NotYet, command, query
from trioraft.testing import raft_cluster

RUNS = Counter()


class Board(trioraft.Replicated):
    def __init__(self):
        self.notes = {}

    @command
    def pin(self, name: str) -> None:
        self.notes[name] = self.context.index
        self.context.notify(name)

    @query
    def find(self, name: str) -> int:
        RUNS[name] += 1
        if name not in self.notes:
            raise NotYet(name)
        return self.notes[name]


async def test_a_command_wakes_only_the_queries_of_its_topic(autojump_clock):
    found = {}

    async def find(node_id, name):
        await cluster.on(node_id).find(name)
        found[name] = trio.current_time()

    async with raft_cluster(Board) as cluster, trio.open_nursery() as nursery:
        await cluster.object.pin("first")
        for node_id in (1, 2, 3):
            nursery.start_soon(find, node_id, f"note/{node_id}")
        await trio.sleep(1)
        RUNS.clear()
        for number in range(5):
            await cluster.object.pin(f"other/{number}")
        assert (RUNS, found) == ({}, {})
        began = trio.current_time()
        for node_id in (1, 2, 3):
            await cluster.object.pin(f"note/{node_id}")
    assert max(found.values()) < began + 1
