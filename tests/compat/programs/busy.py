"""A node or a client with work that outlasts an upgrade, for any release from d51722c2 on.

    busy.py NODE_ID DIRECTORY ADDRESS...    a node; with the id 0, a client

It takes the requests of payments.py, and those of `Program` below.
"""

from __future__ import annotations

import os
import sys
from typing import Any

import accounts
import payments
import trio

import trioraft as tr
from trioraft.objects import Counter, Lock

COORDINATOR, PARTICIPANT, LOAD, LOCK = range(3, 7)
GROUPS = {COORDINATOR: Counter, PARTICIPANT: Counter, LOAD: Counter, LOCK: Lock}
CALLS = 8


class Program(payments.Program):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.objects = {id: self.host.open(id, kind) for id, kind in GROUPS.items()}
        self.totals: dict[int, list[int]] = {LOAD: [], PARTICIPANT: []}
        self.is_over, self.ended = False, trio.Event()

    # --- for a client -----------------------------------------------------------------------------

    async def start(self) -> int:
        """Hold a lock and make concurrent calls until `finish`. Return the lock's token."""
        return await self.nursery.start(self._work)

    async def _work(self, task_status: Any) -> None:
        async with self.objects[LOCK].hold(str(os.getpid()), ttl=30) as token:
            task_status.started(token)
            while not self.is_over:
                await self._add_together(LOAD)
                await trio.sleep(0.02)
        self.ended.set()

    async def _add_together(self, group_id: int) -> None:
        async def add() -> None:
            self.totals[group_id].append(await self.objects[group_id].add(1))

        async with trio.open_nursery() as nursery:
            for _ in range(CALLS):
                nursery.start_soon(add)

    async def advance(self) -> list[int]:
        """Wait for some more calls, and return the tokens of those who hold this client's lock."""
        goal = len(self.totals[LOAD]) + 5 * CALLS
        await until(lambda: len(self.totals[LOAD]) >= goal)
        return [*await self.objects[LOCK].holders(str(os.getpid()))]

    async def finish(self) -> list[int]:
        self.is_over = True
        await self.ended.wait()
        return self.totals[LOAD]

    # --- for a node -------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Commit a transaction, but keep the decision from its participant until `decide`. An
        undecided transaction would time out.
        """
        first, second = self.objects[COORDINATOR], self.objects[PARTICIPANT]
        await self._hold(600.0, first)
        async with trio.open_nursery() as nursery:
            steps = tr.step(first.add, 100), tr.step(second.add, 100)
            nursery.start_soon(self.host.atomically, *steps)
            state = accounts.state_of(second)
            await until(lambda: state.exchange and state.exchange.transactions.lock)
            await self._hold(3600.0, second)
            await self._hold(0.0, first)

    async def decide(self) -> list[int]:
        """Let concurrent calls wait for the participant, unlock it, and return their results."""
        second = self.objects[PARTICIPANT]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._add_together, PARTICIPANT)
            await until(lambda: len(accounts.state_of(second).exchange.line) == CALLS)
            await self._hold(0.0, second)
        return self.totals[PARTICIPANT]


async def until(condition: Any) -> None:
    while not condition():  # noqa: ASYNC110  # has no event
        await trio.sleep(0.02)


if __name__ == "__main__":
    addresses = dict(enumerate(sys.argv[3:], 1))
    trio.run(
        accounts.main, int(sys.argv[1]), sys.argv[2], addresses, payments.Account, Program, GROUPS
    )
