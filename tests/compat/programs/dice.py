"""A node whose replica diverges from all others, for any release from 2c3eebc6 on.

    dice.py NODE_ID DIRECTORY ADDRESS...

It answers each line on its standard input with its own replica's state, which it also snapshots.
The line ``roll`` runs a nondeterministic command first.
"""

from __future__ import annotations

import json
import sys

import trio
from orders import retry

import trioraft as tr


class Dice(tr.Replicated):
    def __init__(self) -> None:
        self.value = 0

    @tr.command
    def roll(self) -> None:
        self.value = int(sys.argv[1])


async def main(node_id: int, directory: str, addresses: dict[int, str]) -> None:
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
    ) as manager:
        group = await manager.add_group(1, dice := Dice(), members=addresses)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            if line == "roll\n":
                await retry(dice.roll)
            await retry(group.read_barrier)
            await group.snapshot()
            print(json.dumps({"code": tr.__file__, "value": dice.value}), flush=True)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[3:], 1)))
