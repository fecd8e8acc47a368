"""Clients on Windows and macOS, and a node on macOS, simulated by hiding what they lack."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import trio

import trioraft
from tests.support import progress
from tests.support.real_node import node
from trioraft.objects import Counter, Lock, Map, Queue

HERE = Path(__file__).parent


async def run_on(platform, *arguments):
    paths = os.pathsep.join([str(HERE / "site"), str(HERE.parents[1])])
    with progress.fail_if_stalled():
        done = await trio.run_process(
            [sys.executable, *map(str, arguments)],
            env=os.environ | {"PRETEND_PLATFORM": platform, "PYTHONPATH": paths},
            capture_stdout=True,
            stderr=subprocess.STDOUT,
            check=False,
        )
    return done.returncode, done.stdout.decode()


CLIENTS = """
import asyncio, sys, trio, trioraft
from trioraft.objects import Counter, Lock, Map, Queue

async def main():
    async with trioraft.connect(sys.argv[1], cluster_id="test") as cluster:
        async with cluster.open(2, Lock).hold("printer"):
            await cluster.open(3, Map).put("key", await cluster.open(1, Counter).add(1))
        await cluster.open(4, Queue).put("job")
        print(await cluster.open(3, Map).get("key"))

trio.run(main)
asyncio.run(main())
with trioraft.blocking.connect(sys.argv[1], cluster_id="test") as cluster:
    print(cluster.open(1, Counter).add(1))
"""


@pytest.mark.parametrize("platform", ["win32", "darwin"])
@pytest.mark.processes
async def test_clients_and_the_cli_work(platform, tmp_path):
    async with trioraft.open_manager(**node(tmp_path)) as manager:
        for group_id, kind in enumerate([Counter, Lock, Map, Queue], 1):
            await manager.add_group(group_id, kind(), members={1})
        address = manager.bound_addresses[0]
        assert await run_on(platform, "-c", CLIENTS, address) == (0, "1\n2\n3\n")
        status, text = await run_on(platform, "-m", "trioraft", "groups", "--node", address)
        assert status == 0, text


IMPORT_ALL = """
import importlib, pkgutil, trioraft
for module in pkgutil.walk_packages(trioraft.__path__, "trioraft."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
try:
    trioraft.WalStorage(trioraft.StorageConfig(base_dir="data"))
except trioraft.ConfigError as error:
    print(error)
"""


@pytest.mark.processes
async def test_every_module_imports_on_windows_and_storage_is_rejected():
    status, text = await run_on("win32", "-c", IMPORT_ALL)
    assert status == 0, text
    assert "use WSL" in text


NODE = """
import sys, trio, trioraft
from tests.support.real_node import node
from trioraft.objects import Counter, ReplicatedDatabase

class Notes(ReplicatedDatabase):
    schema = {1: "CREATE TABLE notes (text)"}

    @trioraft.command
    def add(self):
        return self.db.execute("INSERT INTO notes VALUES ('a')").lastrowid

async def main():
    async with trioraft.open_manager(**node(sys.argv[1])) as manager:
        groups = [
            await manager.add_group(1, counter := Counter(), members={1}),
            await manager.add_group(2, notes := Notes(), members={1}),
        ]
        print(await counter.add(1), await notes.add())
        for group in groups:
            await group.snapshot()

trio.run(main)
trio.run(main)
"""


@pytest.mark.processes
async def test_a_node_on_macos_keeps_its_data(tmp_path):
    assert await run_on("darwin", "-c", NODE, tmp_path) == (0, "1 1\n2 2\n")
