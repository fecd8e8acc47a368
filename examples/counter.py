"""A replicated counter. Run it twice: the count continues, because the log is in ``raft-data``."""

import trio

from trioraft import (
    MemoryNetwork,
    MemoryTransport,
    Replicated,
    WalStorage,
    command,
    open_manager,
    query,
)


class Counter(Replicated, strict=True):
    def __init__(self) -> None:
        self.value = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    @query
    def get(self) -> int:
        return self.value


async def main() -> None:
    storage, network = WalStorage(), MemoryTransport(MemoryNetwork())
    async with open_manager(node_id=1, cluster_id="c", storage=storage, transport=network) as node:
        counter = Counter()
        await node.add_group(1, counter, members={1})
        print(await counter.add(5))


if __name__ == "__main__":
    trio.run(main)
