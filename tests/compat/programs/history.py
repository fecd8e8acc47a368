"""Fills directories with random histories, using the storages and the test model of b8069af.

    history.py BASE STEPS SEED...

Each seed gives ``BASE/WalStorage-SEED`` and ``BASE/FileStorage-SEED``. The process that wrote the
directory of an odd seed was killed during a write. Prints what b8069af itself finds in each.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import sys
from pathlib import Path
from typing import Any

import trio
from contents import contents

import trioraft
from trioraft.core import HardState
from trioraft.storage import GroupKey, PeerRecord
from trioraft.testing import (
    _storage_history_tests as model,
    _storage_parts as parts,
    _storage_steps,
)
from trioraft.wire import SnapshotEncoder, encode_value

SESSIONS = [2, [4, 0, {1: encode_value([None, 7])}], [9, 2, {}]]


async def save(key: GroupKey, group: Any, at: Any) -> None:
    """Write a real snapshot. The model would write arbitrary bytes."""
    encoder = SnapshotEncoder(key, at, parts.record(key).configuration, compression="zlib")
    for record in (*SESSIONS, f"{key} {at}".encode() * 20):
        encoder.add(record)
    await group.save_snapshot(at, encoder.finish())


def storage_in(path: Path) -> Any:
    kind = getattr(trioraft, path.name.partition("-")[0])
    return kind(trioraft.StorageConfig(base_dir=str(path), max_log_file_size=16384))


async def write(path: Path, steps: int, seed: int) -> dict[str, Any]:
    rng, storage = random.Random(seed), storage_in(path)
    history = model.NodeHistory(rng)
    async with parts.serving(storage):
        await storage.remember_peer(PeerRecord(2, "ab" * 16, "127.0.0.1:7002", 3))
        # Idle groups, whose entries the cleaner has to move: to a file at rest, or within the log.
        for number, size in ((101, 9000), (102, 10)):
            key = GroupKey(number)
            idle = await parts.start_group(storage, key)
            await idle.write_and_wait(*parts.entries(key, 1, 4, payload=rng.randbytes(size)))
        await storage.create_group(parts.joining(GroupKey(103)))
        await storage.create_group(parts.record(GroupKey(104, 5)))
        await storage.remove_group(GroupKey(104, 5))
        for step in range(steps):
            await history.step(storage)
            if step % 2:
                await idle.write_and_wait(state=HardState(idle.term + 1, 2))
        await idle.write_and_wait(*parts.entries(key, 4, 5, idle.term, rng.randbytes(2000)))
    if seed % 2:
        logs = ("wal/*.wal", "group-102/logs/entries-*.log")
        newest = max(file for pattern in logs for file in path.glob(pattern))
        with newest.open("ab") as file:
            file.write(rng.choice((bytes(1024), b"TRIORBAT")))
    # Opening repairs the directory, so a copy is opened.
    copy = shutil.copytree(path, f"{path}-copy")
    async with parts.serving(storage := storage_in(Path(copy))):
        found = await contents(storage)
    shutil.rmtree(copy)
    return found


async def main(base: str, steps: str, *seeds: str) -> None:
    paths = {
        Path(base, f"{kind}-{seed}"): int(seed)
        for kind in ("WalStorage", "FileStorage")
        for seed in seeds
    }
    print(json.dumps({path.name: await write(path, int(steps), paths[path]) for path in paths}))


if __name__ == "__main__":
    _storage_steps.save = save
    os.fsync = os.fdatasync = lambda descriptor: None  # nothing here has to survive a power cut
    trio.run(main, *sys.argv[1:])
