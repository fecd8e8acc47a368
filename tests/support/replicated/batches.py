"""Objects on complete nodes, and concurrent calls that form batches."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing

import trioraft
from trioraft import NotYet, command, query
from trioraft.client._tail import RemoteTail
from trioraft.replicated import calls_of
from trioraft.testing import raft_cluster


class Plain(trioraft.Replicated):
    notes: dict[int, int]

    def __init__(self):
        self.notes = {}

    @command
    def pin(self, key: int, padding: bytes = b"") -> int:
        self.notes[key] = self.context.index
        if key < 0:
            raise ValueError(key)
        self.context.notify(str(key))
        return self.context.index

    @command
    def blob(self, size: int) -> bytes:
        self.notes[len(self.notes)] = self.context.index
        return bytes(size)

    @command
    def rows(self, count: int) -> list[int]:
        return [self.context.index] * count

    @query
    def get(self, key: int) -> int:
        return self.notes[key]

    @query
    def find(self, key: int) -> int:
        if key not in self.notes:
            raise NotYet(str(key))
        return self.notes[key]

    @query
    def keys(self) -> list[int]:
        return [*self.notes]

    @query
    def zeros(self, size: int) -> bytes:
        return bytes(size)


class Board(Plain, strict=True):
    pass


@asynccontextmanager
async def running(kind=Board, **options):
    async with raft_cluster(kind, **options) as cluster:
        with trio.fail_after(600):
            await cluster.settle()
            yield cluster


async def gather(function, values):
    """Call a function for all values at once, and return the results or exceptions."""
    results = {}

    async def run(number, value):
        try:
            results[number] = await function(value)
        except trioraft.RaftError as error:
            results[number] = error

    async with trio.open_nursery() as nursery:
        for number, value in enumerate(values):
            nursery.start_soon(run, number, value)
    return [result for _, result in sorted(results.items())]


def caller_of(cluster, where):
    leader = cluster.leader
    return {
        "client": cluster.object,
        "leader": cluster.on(leader),
        "follower": cluster.on(leader % 3 + 1),
    }[where]


def group_of(cluster):
    return calls_of(cluster.on(cluster.leader)).group._group


everywhere = pytest.mark.parametrize("where", ["client", "leader", "follower"])


async def read_one_by_one(tail_after, last):
    """Read up to `last`, with a new stream for each item, as a reader that keeps crashing would."""
    seen, items = 0, []
    while seen < last:
        items.append(item := await anext(tail_after(seen)))
        if isinstance(item, trioraft.Reset):
            seen = item.snapshot.index
        else:
            seen += 1
            assert item.index == seen
    return items


def tails_of(cluster):
    groups = [calls_of(cluster.on(node)).group._group for node in (1, 2, 3)]
    return [
        partial(RemoteTail, calls_of(cluster.object).group),
        *(lambda seen, group=group: group.tail(seen + 1) for group in groups),
    ]
