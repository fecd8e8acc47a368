"""One node whose command raises for one amount. It prints the balance, or why it has stopped.

limited.py BASE REJECTED stop|kill AMOUNT...
"""

import contextlib
import json
import os
import sys

import trio

import trioraft as tr
from trioraft import _features

# As if another member ran d51722c2, so that this node can go back to it.
_features.FEATURE_LEVEL = 4


class Account(tr.Replicated):
    def __init__(self) -> None:
        self.balance = 0

    @tr.command
    def receive(self, amount: int) -> int:
        if amount == int(sys.argv[2]):
            raise ValueError(amount)
        self.balance += amount
        return self.balance


async def main(base: str, _rejected: str, ending: str, *amounts: str) -> None:
    async with tr.open_manager(
        node_id=1,
        cluster_id="c",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=base)),
        transport=tr.MemoryTransport(tr.MemoryNetwork()),
        config=tr.MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2),
    ) as manager:
        group = await manager.add_group(1, account := Account(), members={1})
        for amount in amounts:
            with contextlib.suppress(tr.RaftError):
                await account.receive(int(amount))
        failure = group.failure and type(group.failure.__cause__).__name__
        print(json.dumps(failure or account.balance), flush=True)
        if ending == "kill":
            os._exit(0)


trio.run(main, *sys.argv[1:])
