"""Four nodes on loopback sockets, for the tests of online commands. Groups 1 to 30 are on nodes 1
to 3, and node 4 is ready to join group 7. Prints the addresses as JSON, and exits at the end of
standard input.
"""

from __future__ import annotations

import json
import sys
from contextlib import AsyncExitStack

import trio

import trioraft


class Journal(trioraft.StateMachine):
    def __init__(self) -> None:
        self.commands: list[object] = []

    def apply(self, command: object, context: trioraft.ApplyContext) -> int:
        self.commands.append(command)
        return len(self.commands)

    def snapshot(self) -> list[object]:
        return list(self.commands)

    def restore(self, records: object) -> None:
        self.commands = list(records)  # type: ignore[call-overload]  # an iterator


async def main() -> None:
    async with AsyncExitStack() as stack:
        managers = {
            node_id: await stack.enter_async_context(
                trioraft.open_manager(
                    node_id=node_id,
                    cluster_id="demo",
                    storage=trioraft.MemoryStorage(),
                    transport=trioraft.TcpTransport(),
                    server=trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"),
                )
            )
            for node_id in (1, 2, 3, 4)
        }
        addresses = {node_id: each.bound_addresses[0] for node_id, each in managers.items()}
        for manager in managers.values():
            for node_id, address in addresses.items():
                await manager.set_address(node_id, address)
        for group_id in range(1, 31):
            for node_id in (1, 2, 3):
                await managers[node_id].add_group(group_id, Journal(), members={1, 2, 3})
        await managers[4].add_group(7, Journal(), join=True)
        group = managers[1].get_group(7)
        while True:
            try:
                await group.propose("begin")
                break
            except trioraft.RaftError:
                await trio.sleep(0.1)
        for group_id in range(1, 31):
            await managers[1].get_group(group_id).wait_leader()
        print(json.dumps(addresses), flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)


if __name__ == "__main__":
    trio.run(main)
