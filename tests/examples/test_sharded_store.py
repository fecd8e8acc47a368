from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
import sharded_store
from sharded_store import open_store

from tests.support import progress
from tests.support.examples.three_nodes import three_nodes, until_done


@pytest.mark.processes
def test_the_program_finds_what_it_put(tmp_path: Path) -> None:
    for seed in ("1", "2"):
        done = progress.run(
            [sys.executable, "-X", "dev", "-W", "error", sharded_store.__file__],
            cwd=tmp_path,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
        )
        assert (done.stdout, done.stderr, done.returncode) == ("b'BEE' True None\n", "", 0)


async def test_keys_go_through_any_node() -> None:
    async with three_nodes() as managers:
        stores = [await open_store(manager, {1, 2, 3}, shards=4) for manager in managers]
        for i in range(12):
            await until_done(lambda i=i: stores[i % 3].put(f"key {i}", bytes([i])))
        assert all([await shard.count() for shard in stores[0].shards])
        for i in range(12):
            assert await until_done(lambda i=i: stores[(i + 1) % 3].get(f"key {i}")) == bytes([i])
        assert await until_done(lambda: stores[0].delete("key 3")) is True
        assert await until_done(lambda: stores[1].delete("key 3")) is False
        assert await until_done(lambda: stores[2].get("key 3")) is None
