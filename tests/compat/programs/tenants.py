"""Four nodes with named groups on three of them, in one process. Uses only what 39edcf2 offered.

placed.py BASE    prints the addresses as JSON, and runs until its input ends
"""

from __future__ import annotations

import json
import socket
import sys
from contextlib import AsyncExitStack

import trio

import trioraft as tr
from trioraft.objects import Counter


async def main(base: str) -> None:
    # Placement needs the addresses in advance. A bound socket that does not listen reserves a port.
    reserved = {node_id: socket.socket() for node_id in (1, 2, 3, 4)}
    for each in reserved.values():
        each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        each.bind(("127.0.0.1", 0))
    addresses = {n: f"127.0.0.1:{each.getsockname()[1]}" for n, each in reserved.items()}
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(
                tr.open_manager(
                    node_id=node_id,
                    cluster_id="old",
                    storage=tr.WalStorage(tr.StorageConfig(base_dir=f"{base}/{node_id}")),
                    transport=tr.TcpTransport(),
                    server=tr.RpcServerConfig(bind_addr=address),
                    addresses=addresses,
                    placement=tr.PlacementConfig(objects=[Counter], directory=[1, 2, 3]),
                )
            )
            for node_id, address in addresses.items()
        ]
        while True:
            try:
                await nodes[3].create_group("wide", Counter, replicas=4)
                break
            except tr.RaftError:  # a node has not registered yet
                await trio.sleep(0.1)
        await nodes[3].delete_group("wide")
        async with tr.connect(addresses.values(), cluster_id="old") as cluster:
            for number in range(4):
                await (await cluster.create_group(f"tenant-{number}", Counter)).add(number + 1)
        print(json.dumps(list(addresses.values())), flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
