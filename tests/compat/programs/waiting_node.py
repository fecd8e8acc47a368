"""A node with a lock, a queue and a map, for any release from 39edcf2 on.

    waiting_node.py NODE_ID DIRECTORY ADDRESS...

It answers each line on its standard input with a line of JSON that describes its own replicas.
The line ``lead`` makes it the leader first. It stops when the input ends.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import trio
from orders import retry

import trioraft as tr
from trioraft.objects import Lock, Map, Queue

CLASSES = {1: Lock, 2: Queue, 3: Map}


def describe(group: Any) -> dict[str, Any]:
    return {
        "applied": group.status().applied_index,
        "digests": {name: digest.hex() for name, digest in group.machine.digest()().items()},
        "snapshot": [repr(record) for record in group.machine.snapshot()],
    }


async def main(node_id: int, directory: str, addresses: dict[int, str]) -> None:
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
        # Followers that were away need a snapshot, from a leader of either release.
        group_config=tr.GroupConfig(snapshot_entries=10, keep_entries=2),
    ) as manager:
        groups = [
            await manager.add_group(group_id, kind(), members=addresses)
            for group_id, kind in CLASSES.items()
        ]
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            for group in groups:
                while line.strip() and await group.wait_leader() != node_id:
                    await retry(group.transfer_leadership, node_id)
                await retry(group.read_barrier)
            report = {
                "code": tr.__file__,
                "levels": [getattr(group.status(), "feature_level", 0) for group in groups],
                "replicas": [describe(group) for group in groups],
            }
            print(json.dumps(report), flush=True)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[3:], 1)))
