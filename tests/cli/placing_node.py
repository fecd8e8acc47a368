"""A node with placement, for `test_placed_groups`. Takes its id and the base directory of all
nodes, and exits at the end of standard input.
"""

from __future__ import annotations

import sys

import trio

import trioraft


class Jobs(trioraft.Replicated):
    """Counts finished jobs."""

    def __init__(self) -> None:
        self.done = 0

    @trioraft.command
    def finish(self) -> int:
        self.done += 1
        return self.done


async def main(node_id: int, base: str) -> None:
    addresses = {each: f"unix:{base}/{each}.sock" for each in (1, 2, 3)}
    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="demo",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=f"{base}/{node_id}")),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
        config=trioraft.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5),
        placement=trioraft.PlacementConfig(objects=[Jobs], directory=[1, 2, 3]),
    ):
        await trio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), sys.argv[2])
