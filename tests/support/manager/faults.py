"""Lost disks, corrupt logs and lost responses in a `Cluster`, and what its nodes then see."""

from __future__ import annotations

import pytest
import trio

from tests.support.manager.cluster import Cluster, SimNode
from trioraft.manager import _responses, node_report
from trioraft.storage import SimulatedDisk


async def lose_disks(cluster: Cluster, *node_ids: int) -> None:
    for node_id in node_ids:
        await replace_disk(cluster, node_id)
    await cluster.start(*node_ids)


def damage(node: SimNode, command: bytes) -> None:
    """Flip one bit of a command in the log of a stopped node."""
    path = "/data/wal/00000001.wal"
    data = bytearray(node.disk.contents(path))
    data[data.rindex(command)] ^= 1
    node.disk.overwrite(path, bytes(data))


def resend_no_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the loss of a response final."""
    monkeypatch.setattr(_responses.Responses, "flush", lambda _: None)


def sees(cluster: Cluster, node_id: int, *others: int) -> bool:
    peers = cluster.nodes[node_id].up.status().peers
    return all(peers[other].live for other in others)


async def replace_disk(cluster: Cluster, node_id: int) -> SimulatedDisk:
    """Cut the power and put in an empty disk; return the old one."""
    await cluster.crash(node_id)
    old, cluster.nodes[node_id].disk = cluster.nodes[node_id].disk, SimulatedDisk(cluster.rng)
    return old


def problems(cluster: Cluster, node_id: int) -> dict[str, str]:
    found = node_report(cluster.nodes[node_id].up)["problems"]
    return {each["kind"]: f"{each['title']}. {each['text']}" for each in found}


def live_peers(node):
    return {node_id for node_id, peer in node.status().peers.items() if peer.live}


async def until(condition):
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.25)
