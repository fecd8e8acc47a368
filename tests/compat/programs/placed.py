"""A node with named groups, for any release from 39edcf2 on. It sets its zone where it can.

    placed.py NODE_ID DIRECTORY ZONE ADDRESS...

It answers each line on its standard input with a line of JSON that describes its replica of the
group directory. The line ``lead`` makes it the directory's leader first, ``create NAME`` creates a
group, ``resize NAME [COUNT]`` asks for COUNT or three replicas, and ``add`` increments its own
groups. ``try`` before any of these returns a `PlacementError` as the result, and ``levels`` returns
the feature levels of its replicas. After ``log``, the node does not wait for the directory.
"""

from __future__ import annotations

import json
import logging
import sys
from logging.handlers import BufferingHandler
from typing import Any

import attrs
import trio
from orders import retry

import trioraft as tr
from trioraft.objects import Counter

DIRECTORY = 10**12


async def carry_out(manager: Any, node_id: int, words: list[str]) -> Any:
    group = manager.get_group(DIRECTORY)
    match words:
        case ["lead"]:
            while await group.wait_leader() != node_id:
                await retry(group.transfer_leadership, node_id)
        case ["create", name]:
            await manager.create_group(name, Counter)
        case ["resize", name]:
            await manager.resize_group(name, replicas=3)
        case ["resize", name, count]:
            await manager.resize_group(name, replicas=int(count))
        case ["try", *rest]:
            try:
                await carry_out(manager, node_id, rest)
            except tr.PlacementError as error:
                return str(error)
        case ["levels"]:
            return [manager.get_group(each).status().feature_level for each in manager.group_ids]
        case ["add"]:
            own = [each for each in await manager.list_groups() if node_id in each.nodes]
            return {each.name: await manager.get_group(each.id).machine.add() for each in own}
    return None


async def main(node_id: int, base: str, zone: str, addresses: dict[int, str]) -> None:
    logging.getLogger("trioraft").addHandler(log := BufferingHandler(10**6))
    labels = {"zone": zone} if "zone" in attrs.fields_dict(tr.PlacementConfig) else {}
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=base)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
        # Nodes that were away need a snapshot of the directory, from a leader of either release.
        group_config=tr.GroupConfig(snapshot_entries=4, keep_entries=1),
        placement=tr.PlacementConfig(objects=[Counter], directory=[1, 2, 3], **labels),
    ) as manager:
        group = manager.get_group(DIRECTORY)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            if line != "log\n":
                await retry(group.read_barrier)
            result = await carry_out(manager, node_id, line.split())
            directory = group.machine
            report = {
                "code": tr.__file__,
                "result": result,
                "live": [each for each, peer in manager.status().peers.items() if peer.live],
                "replicas": len(manager.group_ids),
                "version": directory.version_in_use,
                "voters": sorted(group.status().voters),
                "state": {
                    name: getattr(directory, name)
                    for name in ("nodes", "groups", "names", "next_id", "todo", "changing")
                },
                "logged": [each.getMessage() for each in log.buffer],
            }
            print(json.dumps(report), flush=True)


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), *sys.argv[2:4], dict(enumerate(sys.argv[4:], 1)))
