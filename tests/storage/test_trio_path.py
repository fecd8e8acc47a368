"""The storage accepts and uses `trio.Path`, but never waits for Trio's default thread limiter."""

from __future__ import annotations

import os
import random
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support import progress
from tests.support.storage.kit import G1, G2, serving, start_group
from trioraft import StorageError
from trioraft._types import EntryId
from trioraft.core import HardState
from trioraft.storage import (
    FileStorage,
    RealDisk,
    SimulatedDisk,
    StorageConfig,
    WalStorage,
    has_copies,
    inspect_directory,
    locate,
    make_directories,
)
from trioraft.testing.storage_suite._parts import entries

pytestmark = pytest.mark.real

KINDS = pytest.mark.parametrize("kind", [WalStorage, FileStorage])


@pytest.fixture
def path_calls(monkeypatch: pytest.MonkeyPatch) -> set[tuple[str, str]]:
    """The method and file name of each `trio.Path` call."""
    calls = set()

    def record(name: str) -> None:
        original = getattr(trio.Path, name)

        async def method(path: trio.Path, *arguments: Any) -> Any:
            calls.add((name, path.name))
            return await original(path, *arguments)

        monkeypatch.setattr(trio.Path, name, method)

    for name in ("iterdir", "read_bytes", "unlink", "rmdir", "stat"):
        record(name)
    return calls


@asynccontextmanager
async def saturated_limiter() -> AsyncIterator[None]:
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    async with limiter:
        yield


async def use(storage: WalStorage | FileStorage) -> None:
    """Start, vote, append, take snapshots, compact, remove a group and shut down."""
    base = trio.Path(storage.config.base_dir)
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        for index in range(1, 9):
            await one.write_and_wait(
                *entries(G1, index, index + 1, payload=bytes(3000)), state=HardState(1, 1)
            )
        for group, index in (one, 4), (one, 8), (two, 1):
            writer = await group.log.snapshots.create(EntryId(1, index))
            await writer.append(b"state")
            await writer.commit()
        await (await one.log.snapshots.create(EntryId(1, 9))).discard()
        one.compact(8)
        await storage.remove_group(G2)
        while os.listdir(base / "group-1/snapshots") != ["8-1.snap"]:  # noqa: PTH208, ASYNC110  # no thread is free, and the cleaner has no event
            await trio.lowlevel.checkpoint()


@KINDS
async def test_housekeeping_uses_trio_path(
    kind: type[WalStorage], tmp_path: Path, path_calls: set[tuple[str, str]]
) -> None:
    (tmp_path / "node.toml.tmp").touch()
    await use(kind(StorageConfig(base_dir=trio.Path(tmp_path))))
    assert path_calls >= {
        ("read_bytes", "node.toml"),
        ("unlink", "node.toml.tmp"),
        ("unlink", "9-1.snap.3.tmp"),
    }
    assert ("unlink", "4-1.snap") not in path_calls, "a shutdown can abandon the cleaner's calls"

    path_calls.clear()
    (tmp_path / "empty").mkdir()
    await RealDisk().remove_directory(tmp_path / "empty")
    assert path_calls == {("rmdir", "empty")}
    report = await inspect_directory(trio.Path(tmp_path))
    assert (report.base_dir, sorted(report.groups)) == (str(tmp_path), [1, 2])
    assert path_calls >= {("stat", tmp_path.name)}


async def test_listing_does_not_use_trio_path(
    tmp_path: Path, path_calls: set[tuple[str, str]]
) -> None:
    """`trio.Path.iterdir` would build an object for each entry on the event loop."""
    for name in "ba":
        (tmp_path / name).touch()
    assert await RealDisk().list_directory(trio.Path(tmp_path)) == ["a", "b"]
    assert path_calls == set()


@KINDS
@pytest.mark.parametrize("io_uring", [True, False])
@pytest.mark.time_limit(30)
async def test_nothing_waits_for_a_saturated_default_limiter(
    kind: type[WalStorage], io_uring: bool, tmp_path: Path, path_calls: set[tuple[str, str]]
) -> None:
    config = StorageConfig(base_dir=tmp_path, max_log_file_size=4096)
    async with saturated_limiter():
        await use(kind(config, RealDisk(io_uring=io_uring)))
        async with serving(storage := kind(config)):
            durable = storage.recovered[1].durable
    assert (durable.hard_state, durable.outline.last_index) == (HardState(1, 1), 8)
    assert path_calls == set()


@pytest.mark.time_limit(30)
async def test_the_application_cannot_take_the_token_after_the_check(tmp_path: Path) -> None:
    """A task takes the last default thread and keeps it, at each possible moment of a call."""
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1

    async def occupy(delay: int) -> None:
        for _ in range(delay):
            await trio.lowlevel.checkpoint()
        async with limiter:
            await trio.sleep_forever()

    for delay in [*range(6)] * 10:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(occupy, delay)
            await trio.lowlevel.checkpoint()
            await RealDisk().remove(tmp_path / "missing")
            nursery.cancel_scope.cancel()


@pytest.mark.time_limit(30)
async def test_a_hung_removal_can_be_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    released, scope = threading.Event(), trio.CancelScope()
    token = trio.lowlevel.current_trio_token()
    returned = []

    def hang(path: object) -> None:
        token.run_sync_soon(scope.cancel)
        released.wait(20)
        returned.append(path)

    with monkeypatch.context() as patch, scope:
        patch.setattr(os, "remove", hang)
        patch.setattr(os, "unlink", hang)
        await RealDisk().abandoning().remove("file")
    assert (scope.cancelled_caught, returned) == (True, [])
    released.set()


@pytest.mark.parametrize("kind", ["real", "log", "simulated"])
async def test_disks_accept_trio_path(kind: str, tmp_path: Path) -> None:
    simulated, base = SimulatedDisk(random.Random(0)), trio.Path(tmp_path, "node")
    disk: Any = simulated.mount() if kind == "simulated" else RealDisk()
    await disk.make_directory(base)
    if kind == "log":
        disk = await disk.for_log(base)
    files = [
        await disk.lock(base),
        await disk.replace_file(base / "a", b"data"),
        await disk.open(base / "a"),
    ]
    assert [file.path for file in files] == [str(base), f"{base}/a", f"{base}/a"]
    for file in files:
        disk.close(file)
    await disk.rename(base / "a", base / "b")
    await disk.sync_directory(base)
    assert await disk.read_file(base / "b") == b"data"
    if kind == "simulated":
        assert (simulated.names(base), simulated.contents(base / "b")) == (["b"], b"data")
    for name in await disk.list_directory(base):
        await disk.remove(base / name)
    await disk.remove_directory(base)
    assert await disk.list_directory(base.parent) == []
    disk.leave()


async def test_functions_accept_trio_path(tmp_path: Path) -> None:
    base = trio.Path(tmp_path, "node")

    async def fill(path: trio.Path) -> None:
        await (path / "data").touch()

    assert locate(base) == str(base)
    await make_directories(RealDisk(), "a test", [base], fill)
    assert await (base / "data").exists()
    assert not has_copies(base)
    with pytest.raises(StorageError) as raised:
        await make_directories(RealDisk(), "a test", [base], fill)
    assert (raised.value.kind, raised.value.path) == ("foreign", str(base))


@pytest.mark.processes
def test_the_offline_tools_are_imported_on_first_use() -> None:
    program = """
import sys, trioraft.storage as storage
assert not [name for name in sys.modules if ".offline" in name]
assert "inspect_directory" in dir(storage) and not hasattr(storage, "no_such_name")
from trioraft.storage import *
assert WalStorage and inspect_directory is storage.inspect_directory and Renewal
"""
    progress.run([sys.executable, "-c", program], check=True)
