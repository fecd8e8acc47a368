"""A distributed lock, and a printer that uses fencing tokens to reject stale holders.

`Lock.hold` cancels its block before another process can acquire the lock. But a process can be
suspended and then resume in the middle of its code, unaware that it lost the lock. Each holder
therefore gets a higher token than all earlier ones, and the printer rejects any token below the
highest that it has seen.
"""

from __future__ import annotations

import trio

from trioraft import MemoryNetwork, MemoryStorage, MemoryTransport, open_manager
from trioraft.objects import Lock


class StaleToken(Exception):
    """The writer no longer holds the lock."""


class Printer:
    """The resource that the lock protects. It only has to remember the highest token."""

    def __init__(self) -> None:
        self.newest = 0

    def write(self, token: int, text: str) -> None:
        if token < self.newest:
            raise StaleToken(f"token {token} is older than token {self.newest}")
        self.newest = token
        print(text)


async def main() -> None:
    transport = MemoryTransport(MemoryNetwork())
    async with open_manager(
        node_id=1, cluster_id="lock", storage=MemoryStorage(), transport=transport
    ) as manager:
        lock, printer = Lock(), Printer()
        await manager.add_group(1, lock, members={1})
        async with lock.hold("printer", owner="Ada") as ada:
            printer.write(ada, "Ada prints")
        async with lock.hold("printer", owner="Bob") as bob:
            printer.write(bob, "Bob prints")
            try:
                printer.write(ada, "Ada prints")  # as if Ada had been suspended
            except StaleToken:
                print("Ada: too late")


if __name__ == "__main__":
    trio.run(main)
