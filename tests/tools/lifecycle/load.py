"""A steady load from clients that are never restarted. The first call that fails ends the run."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import ModuleType
from typing import Any

import trio

import trioraft
import trioraft.blocking

from . import shop_v1, shop_v2
from .blocking import AsyncProxy, run_to_end
from .kinds import kind_of, open_object
from .ledger import Account

BURSTING = "bursting"
"""A Trio client of this name makes every other write as four at once, so that they form a batch."""


class Load:
    """Each client has `workers`, which share the groups and write to theirs in turn."""

    def __init__(self, names: Sequence[str], *, workers: int, pause: float) -> None:
        self.accounts = {name: Account(name) for name in names}
        self.seconds: list[float] = []
        """The duration of each write."""
        self.is_stopping = False
        self._workers, self._pause = workers, pause
        self._begun: dict[str, int] = {}
        """The number of writes that each worker has begun."""

    async def wait_for_clients(self, count: int) -> None:
        while len(self._begun) < count * self._workers:  # noqa: ASYNC110  # they start at once
            await trio.sleep(0.1)

    async def wait_for_round(self) -> None:
        """Wait until every client has written to every group, with calls that begin from now."""
        share = -(-len(self.accounts) // self._workers)
        goals = {worker: begun + share for worker, begun in self._begun.items()}
        while any(self._begun[worker] <= goal for worker, goal in goals.items()):  # noqa: ASYNC110  # the workers are in several threads
            await trio.sleep(0.1)

    def writes_by_client(self) -> Counter[str]:
        counts = Counter[str]()
        for worker, begun in self._begun.items():
            counts[worker.partition("/")[0]] += begun
        return counts

    def _enroll(self, client: str) -> list[str]:
        workers = [f"{client}/{number}" for number in range(self._workers)]
        self._begun |= dict.fromkeys(workers, 0)
        return workers

    async def _work(
        self, worker: str, open_: Callable[[str], Any], sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        names = [*self.accounts][int(worker.partition("/")[2]) :: self._workers]
        objects = {name: open_(name) for name in names}
        for turn in itertools.count():
            for name, target in objects.items():
                if self.is_stopping:
                    return
                self._begun[worker] += 1
                began = time.monotonic()
                try:
                    if worker.startswith(BURSTING) and turn % 2 == 0:
                        async with trio.open_nursery() as nursery:
                            for part in "abcd":
                                key = f"{worker}{part}/{turn}"
                                nursery.start_soon(self._write, name, target, key)
                    else:
                        await self._write(name, target, f"{worker}/{turn}")
                except Exception as error:
                    error.add_note(f"in a write of {worker} to {name}")
                    self.is_stopping = True
                    raise
                self.seconds.append(time.monotonic() - began)
                await sleep(self._pause)

    async def _write(self, name: str, target: Any, key: str) -> None:
        account = self.accounts[name]
        highest = account.highest_token()
        account.record(await kind_of(name).write(target, key), highest)

    async def run_trio(
        self, options: dict[str, Any], client: str = "trio", shop: ModuleType = shop_v2
    ) -> None:
        workers = self._enroll(client)
        async with trioraft.connect(**options) as cluster, trio.open_nursery() as nursery:
            open_ = partial(open_object, cluster, shop=shop)
            for worker in workers:
                nursery.start_soon(self._work, worker, open_, trio.sleep)

    async def run_asyncio(self, options: dict[str, Any]) -> None:
        workers = self._enroll("asyncio")

        async def main() -> None:
            async with trioraft.connect(**options) as cluster, asyncio.TaskGroup() as tasks:
                open_ = partial(open_object, cluster, shop=shop_v2)
                for worker in workers:
                    tasks.create_task(self._work(worker, open_, asyncio.sleep))

        await self._in_thread(lambda: asyncio.run(main()))

    async def run_blocking(self, options: dict[str, Any]) -> None:
        """This client keeps the first release of the application."""
        workers = self._enroll("blocking")

        async def sleep(seconds: float) -> None:
            time.sleep(seconds)  # noqa: ASYNC251  # `run_to_end` has no event loop

        def main() -> None:
            with trioraft.blocking.connect(**options) as cluster, ThreadPoolExecutor(16) as pool:

                def open_(name: str) -> AsyncProxy:
                    return AsyncProxy(open_object(cluster, name, shop_v1))

                [*pool.map(lambda worker: run_to_end(self._work(worker, open_, sleep)), workers)]

        await self._in_thread(main)

    async def _in_thread(self, main: Callable[[], None]) -> None:
        try:
            await trio.to_thread.run_sync(main, abandon_on_cancel=True)
        finally:
            self.is_stopping = True
