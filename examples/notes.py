"""A list of notes replicated on three nodes, used by the recovery drill in ``docs/backup.md``.

    python notes.py 1                   runs node 1 until Ctrl-C
    python notes.py 1 "buy milk"        adds a note through node 1, prints all notes, and exits
    python notes.py 1 --cluster copy    runs node 1 of another cluster
    python notes.py 3 --join            runs node 3 after its disk was replaced

Node 1 keeps its data in ``notes-1``, and node 1 of the other cluster in ``copy-1``.
"""

import argparse
import os

import trio

from trioraft import (
    Replicated,
    RpcServerConfig,
    StorageConfig,
    TcpTransport,
    WalStorage,
    command,
    open_manager,
)

PORT = int(os.environ.get("PORT", "5001"))
ADDRESSES = {node_id: f"127.0.0.1:{PORT + node_id - 1}" for node_id in (1, 2, 3)}


class Notes(Replicated, strict=True):
    def __init__(self) -> None:
        self.notes: list[str] = []

    @command
    def add(self, note: str) -> list[str]:
        self.notes.append(note)
        return list(self.notes)


async def main(node_id: int, note: str | None, cluster: str, join: bool) -> None:
    async with open_manager(
        node_id=node_id,
        cluster_id=cluster,
        storage=WalStorage(StorageConfig(base_dir=f"{cluster}-{node_id}")),
        transport=TcpTransport(),
        server=RpcServerConfig(bind_addr=ADDRESSES[node_id]),
        addresses=ADDRESSES,
    ) as manager:
        notes = Notes()
        await manager.add_group(1, notes, members=() if join else {1, 2, 3}, join=join)
        if note is None:
            await trio.sleep_forever()
        else:
            print(*await notes.add(note), sep="\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("node", type=int, choices=ADDRESSES)
    parser.add_argument("note", nargs="?")
    parser.add_argument("--cluster", default="notes")
    parser.add_argument("--join", action="store_true")
    options = parser.parse_args()
    trio.run(main, options.node, options.note, options.cluster, options.join)
