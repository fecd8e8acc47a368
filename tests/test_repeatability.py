"""A seed repeats a cluster test step for step."""

from __future__ import annotations

import importlib
import json
import os
import sys
import threading
import time
import zlib

import pytest
import trio
import trio.testing

import trioraft
from tests.support import ROOT, progress
from tests.support.manager.cluster import running_cluster
from tests.support.plugins.clocks import virtual
from trioraft import GroupConfig
from trioraft.objects import Lock
from trioraft.testing.cluster._world import EPOCH, virtual_world


class Steps(trio.abc.Instrument):
    def __init__(self):
        self.seen = []

    def before_task_step(self, task):
        self.seen.append((trio.current_time(), task.name))


async def scenario():
    """Uses a client, random keys, a crash, and snapshots, which worker threads write."""
    options = {"machine": Lock, "group_config": GroupConfig(snapshot_entries=5, keep_entries=2)}
    async with (
        running_cluster(**options) as cluster,
        trioraft.connect(
            ["node-1:1", "node-2:1"], cluster_id="sim", network=cluster.network
        ) as client,
    ):
        lock = client.open(1, Lock)

        async def contend():
            for _ in range(4):
                async with lock.hold("door"):
                    await trio.Path(__file__).read_bytes()

        for _ in range(2):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(contend)
            leader = await cluster.leader()
            assert leader.group().status().snapshot.index
            await cluster.crash(leader.node_id)
            await cluster.start(leader.node_id)


def steps_of(seed):
    steps = Steps()

    async def traced():
        trio.lowlevel.add_instrument(steps)
        with trio.fail_after(600):
            await scenario()
        trio.lowlevel.remove_instrument(steps)

    with virtual(seed):
        trio.run(traced)
    return steps.seen


def checksum_of(seed):
    return zlib.crc32(json.dumps(steps_of(seed)).encode())


def test_a_seed_repeats_a_cluster_test_step_for_step(seed):
    first = steps_of(seed)
    assert len(first) > 1000
    assert steps_of(seed + 1) != first
    assert steps_of(seed) == first


@pytest.mark.processes
@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_a_seed_repeats_it_in_another_process(seed, hash_seed):
    code = f"from tests.test_repeatability import checksum_of; print(checksum_of({seed}))"
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    done = progress.run(
        [sys.executable, "-c", code], cwd=ROOT, env=environment, capture_output=True, check=True
    )
    assert int(done.stdout) == checksum_of(seed)


async def test_the_fixture_enters_the_virtual_world():
    await trio.sleep(3600)
    assert time.time() == EPOCH + 3600


@pytest.fixture
def unguarded(seed):
    with virtual(seed):
        yield


@pytest.mark.real
async def test_virtual_time_waits_for_trio_path(unguarded, tmp_path):
    with virtual_world(2):  # leaving a world must not undo another
        pass
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Timer(0.05, pipe.write_text, ["late"])  # a slow disk
    writer.start()
    with trio.fail_after(1):
        assert await trio.Path(pipe).read_text() == "late"
    assert trio.current_time() == 0
    writer.join()


@pytest.mark.real
async def test_a_module_that_is_first_imported_in_the_world_gets_the_real_clock_back(
    tmp_path, monkeypatch
):
    (tmp_path / "late.py").write_text("from time import monotonic, perf_counter")
    monkeypatch.setattr(trioraft, "__path__", [*trioraft.__path__, str(tmp_path)])
    with virtual_world(1):
        late = importlib.import_module("trioraft.late")
    del sys.modules["trioraft.late"], trioraft.late
    assert (late.monotonic, late.perf_counter) == (time.monotonic, time.perf_counter)
