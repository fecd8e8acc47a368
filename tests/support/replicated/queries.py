"""Classes whose queries share a request, or wait for a command."""

from collections import Counter

import trioraft
from trioraft import GroupConfig, NotYet, command, query

LEASES = GroupConfig(lease_reads=True)


class Plain(trioraft.Replicated):
    total: int

    def __init__(self):
        self.total = 600

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

    @query
    def linearizable(self, among: int) -> int:
        return self.total // among

    @query(level="lease")
    def lease(self, among: int) -> int:
        return self.total // among

    @query(level="follower")
    def follower(self, among: int) -> int:
        return self.total // among

    @query(level="stale")
    def stale(self, among: int) -> int:
        return self.total // among


class Pot(Plain, strict=True):
    pass


RUNS = Counter()


class Board(trioraft.Replicated):
    def __init__(self):
        self.notes = {}

    @command
    def pin(self, name: str, silently: bool = False) -> None:
        self.notes[name] = self.context.index
        if not silently:
            self.context.notify(name)

    @query
    def find(self, name: str) -> int:
        RUNS[name] += 1
        if name not in self.notes:
            raise NotYet(name)
        return self.notes[name]

    @query(level="stale")
    def find_here(self, name: str) -> int:
        if name not in self.notes:
            raise NotYet(name)
        return self.notes[name]

    @command
    def take(self) -> None:
        raise NotYet("a")

    @query
    def idle(self) -> None:
        raise NotYet
