"""Nodes on real sockets, and the commands that tests run against them."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import trio

import trioraft
from tests.support import ROOT, progress
from tests.support.cli.kit import Ran, run
from tests.support.manager.cluster import Journal
from tests.support.manager.versions import shop
from trioraft.objects import Map


class Box(trioraft.Replicated):
    def __init__(self) -> None:
        self.value: Any = 0

    @trioraft.command
    def put(self, kind: str) -> None:
        if kind == "stop":
            raise MemoryError
        self.value = {1} if kind == "set" else 1


@asynccontextmanager
async def open_node(*kinds: str) -> AsyncIterator[tuple[trioraft.MultiRaftManager, str]]:
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="demo",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"),
    ) as manager:
        for group_id, kind in enumerate(kinds, 1):
            group = await manager.add_group(group_id, box := Box(), members={1})
            try:
                await box.put(kind)
            except trioraft.OutcomeUnknownError:
                assert group.failure is not None
        yield manager, manager.bound_addresses[0]


async def command(*arguments: str | Path) -> Ran:
    return await trio.to_thread.run_sync(run, *arguments)


@contextmanager
def four_nodes() -> Iterator[dict[int, str]]:
    """Run four nodes for the duration of the block, and yield their addresses."""
    with subprocess.Popen(
        [sys.executable, str(ROOT / "tests/cli/four_nodes.py")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env={"PYTHONPATH": str(ROOT)},
    ) as process:
        assert process.stdout is not None
        try:
            addresses = json.loads(progress.read_line(process))
            yield {int(node_id): address for node_id, address in addresses.items()}
        finally:
            progress.communicate(process)  # closes its stdin, which makes it exit


FAST = trioraft.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5)


@asynccontextmanager
async def node(base, node_id, version, kind=None):
    """Run one of three nodes, with a plain state machine in group 1 and a `Shop` in group 2."""
    addresses = {each: f"unix:{base}/{each}.sock" for each in (1, 2, 3)}
    kind = kind or shop(version)
    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="test",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=f"{base}/{node_id}")),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
        config=FAST,
        placement=trioraft.PlacementConfig(objects=[kind, Map], directory=[1, 2, 3]),
    ) as manager:
        await manager.add_group(1, Journal(), members={1, 2, 3})
        await manager.add_group(2, kind(), members={1, 2, 3})
        yield manager


async def cli(base, *arguments):
    return await trio.to_thread.run_sync(run, *arguments, "--node", f"unix:{base}/1.sock")
