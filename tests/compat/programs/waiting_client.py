"""A client of `waiting_node`, for any release from 39edcf2 on. Any error ends it.

    waiting_client.py NAME ADDRESS...

It always works the queue and watches the map. Each line on its standard input names a method of
`Client` to run, and is answered with a line of JSON that has everything observed so far.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from typing import Any

import trio
from waiting_node import CLASSES

import trioraft as tr

TTL = 60
"""Outlasts every election, so that no lease is lost."""


class Client:
    def __init__(self, name: str, cluster: Any, nursery: trio.Nursery) -> None:
        self.name, self.nursery = name, nursery
        self.lock, self.queue, self.map = (cluster.open(*each) for each in CLASSES.items())
        self.seen: dict[str, list[Any]] = defaultdict(list)
        self.may_release = trio.Event()

    async def work(self) -> None:
        while True:
            async with self.queue.work(lease=TTL) as job:
                pass
            self.seen["worked"].append(job.body)

    async def watch(self, prefix: str) -> None:
        async for change in self.map.watch(prefix, after=0):
            self.seen[f"watched {prefix}"].append(change.value)

    async def count(self) -> None:
        """Increment a number that only the lock protects, and make a job of each result."""
        for _ in range(2):
            async with self.lock.hold("count", ttl=TTL) as token:
                number = (await self.map.get("count") or 0) + 1
                await self.map.put("count", number)
            await self.queue.put(number)
            self.seen["counted"].append([number, token])

    async def enter(self) -> None:
        """Start waiting for the gate, and hold it until `release`."""
        self.nursery.start_soon(self._hold_gate)

    async def _hold_gate(self) -> None:
        async with self.lock.hold("gate", ttl=TTL) as token:
            self.seen["gate"].append(token)
            await self.may_release.wait()
            await self.map.put(f"quiet/{self.name}", self.name)

    async def release(self) -> None:
        self.may_release.set()


async def main(name: str, addresses: list[str]) -> None:
    async with tr.connect(addresses, cluster_id="upgrade") as cluster, trio.open_nursery() as tasks:
        client = Client(name, cluster, tasks)
        tasks.start_soon(client.work)
        tasks.start_soon(client.watch, "count")
        tasks.start_soon(client.watch, "quiet/")
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            if line.strip():
                await getattr(client, line.strip())()
            print(json.dumps({"code": tr.__file__, **client.seen}), flush=True)
        tasks.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, sys.argv[1], sys.argv[2:])
