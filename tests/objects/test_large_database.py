"""A database that exceeds its node's memory limit. ``STATE_MIB=4096`` makes it 4 GiB, and ``-s``
shows the time of each step.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real

STATE_MIB = int(os.environ.get("STATE_MIB", "96"))
MEMORY_MIB_MAX = 96

PROGRAM = """
import random, sys, time, trio, trioraft
from contextlib import AsyncExitStack
from trioraft.objects import ReplicatedDatabase, command, query

BASE, MIB = sys.argv[1], int(sys.argv[2])

class Blobs(ReplicatedDatabase):
    schema = {1: "CREATE TABLE blobs (id INTEGER PRIMARY KEY, data BLOB)"}

    @command
    def add(self, seed: int) -> int:
        randbytes = random.Random(seed).randbytes
        added = self.db.executemany(
            "INSERT INTO blobs (data) VALUES (?)", ((randbytes(65536),) for _ in range(16))
        )
        return added.rowcount

    @query
    def count(self) -> int:
        return self.db.execute("SELECT count(*) FROM blobs").fetchone()[0]

async def main():
    network, begun = trioraft.MemoryNetwork(), time.perf_counter()

    def note(step):
        nonlocal begun
        seconds, begun = time.perf_counter() - begun, time.perf_counter()
        with open("/proc/self/status") as status:
            [line] = (line for line in status if line.startswith("VmHWM:"))
        print(f"{step}: {seconds:.1f} s, peak {int(line.split()[1]) // 1024} MiB", flush=True)

    async with AsyncExitStack() as stack:
        async def start(node_id, **options):
            manager = await stack.enter_async_context(
                trioraft.open_manager(
                    node_id=node_id,
                    cluster_id="large",
                    storage=trioraft.WalStorage(
                        trioraft.StorageConfig(base_dir=f"{BASE}/{node_id}")
                    ),
                    transport=trioraft.MemoryTransport(network),
                    addresses={1: "127.0.0.1:1", 2: "127.0.0.1:2"},
                )
            )
            blobs = Blobs(f"{BASE}/blobs {node_id}")
            config = trioraft.GroupConfig(keep_entries=0)
            return blobs, await manager.add_group(1, blobs, config=config, **options)

        first, group = await start(1, members={1})
        note("started")
        for seed in range(MIB):
            await first.add(seed)
        note("written")
        await group.snapshot()
        note("snapshot")
        second, _ = await start(2, join=True)
        await group.change_membership(voters={1, 2})
        assert await second.count() == MIB * 16
        note("sent and restored")

trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.time_limit(60 + STATE_MIB)
@pytest.mark.processes
def test_a_database_larger_than_the_memory_is_sent_and_restored(tmp_path: Path) -> None:
    ran = subprocess.run(
        [sys.executable, "-c", PROGRAM, tmp_path, str(STATE_MIB)],
        capture_output=True,
        text=True,
        check=False,
    )
    print(ran.stdout)
    assert ran.returncode == 0, ran.stderr
    # NB: SQLite, the compressor and the interpreter take 60 MiB, however large the state is.
    assert int(ran.stdout.split()[-2]) < MEMORY_MIB_MAX
