"""The commands and the node handle a large state in bounded memory.

Set ``STATE_MIB=1024`` for a state of 1 GiB, which exceeds the memory limit.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.cli.kit import G1, THREE, begin, live, run
from tests.support.storage.kit import entries
from trioraft import MultiRaftStorage, StorageConfig, WalStorage
from trioraft._types import EntryId
from trioraft.core import Compaction
from trioraft.wire import SnapshotEncoder, encode_value

STATE_MIB = int(os.environ.get("STATE_MIB", "8"))
MEMORY_MIB_MAX = 128
COMMAND = encode_value("a command")

# ``getrusage`` would include the parent process's peak.
PEAK = """
def peak_mib():
    with open("/proc/self/status") as status:
        [line] = (line for line in status if line.startswith("VmHWM:"))
    return int(line.split()[1]) // 1024
"""

PROGRAM = (
    PEAK
    + """
import sys
from trioraft.cli import main
code = main()
sys.stderr.write(f"peak {peak_mib()}")
sys.exit(code)
"""
)

NODE = (
    PEAK
    + """
import random, sys, trio, trioraft

class Bulk(trioraft.StateMachine):
    '''A state that is somewhere else.'''

    def apply(self, command, context):
        pass

    def restore(self, records):
        for _ in records:
            pass

    def snapshot(self):
        rng = random.Random(2)
        return (rng.randbytes(64 << 10) for _ in range(int(sys.argv[2]) * 16))

async def main():
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="demo",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=sys.argv[1])),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"),
        machine_factory=lambda _: Bulk(),
    ) as manager:
        print(manager.bound_addresses[0], flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)
    print(peak_mib())

trio.run(main)
"""
)


def measured(*arguments: str | Path) -> None:
    """Run the command in a subprocess, and check its peak memory."""
    begun = time.monotonic()
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert done.returncode == 0, done.stderr
    peak = int(done.stderr.rpartition("peak ")[2])
    print(f"{arguments[0]}: {time.monotonic() - begun:.1f} s, {peak} MiB")
    assert peak < MEMORY_MIB_MAX


def make_large(path: Path) -> None:
    rng, at = random.Random(1), EntryId(1, 5)

    async def life(storage: MultiRaftStorage) -> None:
        group = await begin(storage, 1, G1)
        await group.write_and_wait(*entries(G1, 1, 9, payload=COMMAND))
        encoder = SnapshotEncoder(G1, at, THREE, compression="none")
        encoder.add(0)  # the number of sessions
        writer = await group.log.snapshots.create(at)
        for _ in range(STATE_MIB * 16):
            encoder.add(rng.randbytes(64 << 10))
            await writer.append(encoder.take())
        await writer.append(encoder.finish())
        await writer.commit()
        group.log.compact(Compaction(at, at, 6))
        await group.write_and_wait(*entries(G1, 9, 10, payload=COMMAND))

    live(WalStorage(StorageConfig(base_dir=str(path))), 1, life, seconds=600)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.time_limit(900)
@pytest.mark.skipif(sys.platform != "linux", reason="asks Linux for the memory taken")
def test_a_large_state_takes_little_memory(tmp_path: Path) -> None:
    home = tmp_path / "home"
    make_large(home)
    measured("recover", home, "--as-only-voter", "--yes", "--token-floor", "1000")
    [group] = run("inspect", home, "--json").document["groups"]
    assert group["snapshot"] == {"index": 1001, "term": 1}
    assert group["last"] == {"index": 1001 + 4 + 2, "term": 1}
    with subprocess.Popen(
        [sys.executable, "-c", NODE, str(home), str(STATE_MIB)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    ) as node:
        assert node.stdout is not None
        measured("backup", node.stdout.readline().strip(), tmp_path / "backup")
        out, _ = node.communicate()
    print(f"the node: {out.strip()} MiB")
    assert int(out) < MEMORY_MIB_MAX
    assert (tmp_path / "backup").stat().st_size > STATE_MIB << 20
    measured("restore", tmp_path / "backup", "--into", f"1={tmp_path / 'new'}")
