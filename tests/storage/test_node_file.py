"""`node.toml`, the lock, and directories that cannot be used."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from tests.support.storage.kit import (
    FIRST,
    G1,
    found_on,
    record,
    serving,
    start_group,
    state_of,
    wal,
)
from trioraft._errors import ConfigError, CorruptLogError, InvariantError, StorageError
from trioraft.storage import (
    DiskCall,
    FileStorage,
    NodeRecord,
    PeerRecord,
    RealDisk,
    SimulatedDisk,
    StorageConfig,
    WalStorage,
)
from trioraft.storage._log_file import LogEnd
from trioraft.storage._node_directory import NodeFile, parse_node_file, render_node_file
from trioraft.storage.offline._lock_holder import find_lock_holder
from trioraft.testing.storage_suite._parts import entry

PATH = "data/node.toml"
SAMPLE = NodeFile(
    NodeRecord(3, 'cluster "x" \\ é', "0f" * 16, 12),
    {
        1: PeerRecord(1, "ab" * 16, "host:1", 4),
        2: PeerRecord(2),
        4: PeerRecord(4, None, "[::1]:5001", 1),
    },
    {None: LogEnd(77, 5), 7: LogEnd(300, 4), (1 << 64) - 1: LogEnd(0, 1)},
)


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


def test_round_trip() -> None:
    assert parse_node_file(render_node_file(SAMPLE), PATH) == SAMPLE


def test_every_byte_flipped_is_noticed() -> None:
    data = render_node_file(SAMPLE)
    for place in range(len(data)):
        for flip in (1, 0x80):
            rotten = data[:place] + bytes([data[place] ^ flip]) + data[place + 1 :]
            with pytest.raises(StorageError, match=PATH):
                parse_node_file(rotten, PATH)


@pytest.mark.parametrize("size", [0, 1, 30, 200, -1, -20])
def test_truncated_file_is_detected(size: int) -> None:
    with pytest.raises(CorruptLogError, match=PATH):
        parse_node_file(render_node_file(SAMPLE)[:size], PATH)


@pytest.mark.parametrize(
    "garbage",
    [b"", b"\0" * 300, b"\xff\xfe", b"format = 1", b'format = "x"', b"node_id = 1\n", b"<html>"],
)
async def test_garbage_is_rejected_and_untouched(disk: SimulatedDisk, garbage: bytes) -> None:
    async with serving(wal(disk.mount())):
        pass
    disk.overwrite(PATH, garbage)
    with pytest.raises(CorruptLogError, match=PATH):
        await found_on(disk)
    assert disk.contents(PATH) == garbage


async def test_ST_22_directory_of_a_newer_format_is_rejected_and_untouched(
    disk: SimulatedDisk,
) -> None:
    async with serving(wal(disk.mount())):
        pass
    text = (
        disk.contents(PATH).partition(b"[end]")[0].replace(b"format = 1", b"format = 2")
        + b"[end]\n"
    )
    future = text + f'checksum = "{zlib.crc32(text):08x}"\n'.encode()
    for data in (future, b"format = 2\nsomething = 'else'\n"):
        disk.overwrite(PATH, data)
        before = disk.contents(FIRST)
        with pytest.raises(StorageError, match="later version") as caught:
            await found_on(disk)
        assert caught.value.kind == "format"
        assert disk.contents(PATH) == data
        assert disk.contents(FIRST) == before


async def test_log_without_its_node_file_is_rejected(disk: SimulatedDisk) -> None:
    """Without `node.toml` the store id is lost, and the disk must not be mistaken for a new one."""
    async with serving(wal(disk.mount())):
        pass
    disk.delete(PATH)
    with pytest.raises(StorageError, match=r"node\.toml") as caught:
        await found_on(disk)
    assert caught.value.kind == "foreign"


async def test_foreign_directory_error_names_its_owner(disk: SimulatedDisk) -> None:
    async with serving(wal(disk.mount())):
        pass
    with pytest.raises(StorageError, match="cluster 'demo', this is cluster 'prod'"):
        await wal(disk.mount()).open(1, "prod")
    with pytest.raises(StorageError, match="node 1, this is node 2"):
        await wal(disk.mount()).open(2, "demo")
    assert b"incarnation = 1\n" in disk.contents(PATH), "nothing was counted"


async def test_failed_write_of_a_peer_record_can_be_retried(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        await storage.remember_peer(PeerRecord(2, "aa" * 16))

        async def fail(call: DiskCall) -> None:
            if call.path.startswith(PATH) and call.verb == "write":
                raise OSError(28, "simulated")

        disk.hook = fail
        with pytest.raises(StorageError) as caught:
            await storage.remember_peer(PeerRecord(3, "bb" * 16))
        assert caught.value.kind == "full"
        assert set(storage.peers) == {2}
        disk.hook = None
        await storage.create_group(record(G1))
        await storage.remember_peer(PeerRecord(3, "bb" * 16))
        disk.calls.clear()
        await storage.remember_peer(PeerRecord(3, "bb" * 16))
        assert not disk.calls, "what is known already costs nothing"
    disk.crash("none")
    storage = wal(disk.mount())
    async with serving(storage):
        assert set(storage.peers) == {2, 3}


@pytest.mark.parametrize("has_failed", [False, True])
async def test_node_file_is_not_written_after_the_lock_is_released(
    disk: SimulatedDisk, has_failed: bool
) -> None:
    """A user task may still set an address during shutdown.

    Another process may own the directory by then, and its incarnation must not be overwritten.
    """
    storage, second = wal(disk.mount()), wal(disk.mount())
    is_writing, goes_on = trio.Event(), trio.Event()

    async def hold(call: DiskCall) -> None:
        if call.path.startswith(PATH):
            is_writing.set()
            await goes_on.wait()

    async def come_too_late() -> None:
        with pytest.raises(StorageError, match="not open"):
            await storage.remember_peer(PeerRecord(3, "bb" * 16))

    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            await storage.open(1, "demo")
            disk.hook = hold
            nursery.start_soon(storage.remember_peer, PeerRecord(2, "aa" * 16))
            await is_writing.wait()
            if has_failed:
                storage._shared().fail(StorageError("io", "data", "simulated"))
            nursery.start_soon(storage.aclose)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(come_too_late)
            await trio.testing.wait_all_tasks_blocked()
            with pytest.raises(StorageError, match="another node uses"):
                await second.open(1, "demo")
            disk.hook = None
            goes_on.set()
        async with serving(second):
            assert set(second.peers) == {2}


async def test_node_file_is_not_written_while_the_storage_reopens(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        pass
    is_opening, goes_on = trio.Event(), trio.Event()

    async def hold(_call: DiskCall) -> None:
        if storage._node_directory._lock is not None:
            is_opening.set()
            await goes_on.wait()

    disk.hook = hold
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.open, 1, "demo")
            await is_opening.wait()
            with pytest.raises(StorageError, match="not open"):
                await storage.remember_peer(PeerRecord(2, "aa" * 16))
            goes_on.set()
    await storage.remember_peer(PeerRecord(3, "bb" * 16))
    assert set(storage.peers) == {3}
    await storage.aclose()


async def test_no_space_to_start(disk: SimulatedDisk) -> None:
    disk.capacity = 100
    with pytest.raises(StorageError) as caught:
        await wal(disk.mount()).open(1, "demo")
    assert caught.value.kind == "full"
    disk.capacity = None
    async with serving(wal(disk.mount())):
        pass


async def test_use_before_open_and_twice(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    for use in (
        lambda: storage.has_room,
        lambda: storage.sync_count,
        lambda: storage.peers,
        storage.sync_age,
    ):
        with pytest.raises(InvariantError, match="not open"):
            use()
    async with serving(storage):
        with pytest.raises(InvariantError, match="open already"):
            await storage.open(1, "demo")
    with pytest.raises(ConfigError, match="cluster_id"):
        await wal(disk.mount()).open(1, "two\nlines")


# -- real files ------------------------------------------------------------------------------------


async def test_ST_16_a_second_node_on_the_directory_fails_at_once(tmp_path: Path) -> None:
    config = StorageConfig(base_dir=str(tmp_path))
    first = WalStorage(config)
    await first.open(1, "demo")
    with pytest.raises(StorageError, match=f"held by process {os.getpid()}") as caught:
        await WalStorage(config).open(1, "demo")
    assert caught.value.kind == "locked"
    assert caught.value.path == str(tmp_path)
    await first.aclose()
    second = WalStorage(config)
    assert (await second.open(1, "demo")).incarnation == 2
    await second.aclose()


@pytest.mark.processes
async def test_ST_16_the_lock_ends_with_its_process(tmp_path: Path) -> None:
    program = (
        "import sys, trio, trioraft.storage as s\n"
        "async def main():\n"
        "    await s.WalStorage(s.StorageConfig(base_dir=sys.argv[1])).open(1, 'demo')\n"
        "    print('open', flush=True)\n"
        "    await trio.sleep(60)\n"
        "trio.run(main)\n"
    )
    async with trio.open_nursery() as nursery:
        command = [sys.executable, "-c", program, str(tmp_path)]
        process = await nursery.start(
            partial(trio.run_process, command, stdout=subprocess.PIPE, check=False)
        )
        try:
            assert (await process.stdout.receive_some()).startswith(b"open"), (
                "all that the program writes, at once or in pieces"
            )
            with pytest.raises(StorageError, match=f"held by process {process.pid}"):
                await WalStorage(StorageConfig(base_dir=str(tmp_path))).open(1, "demo")
        finally:
            process.kill()
    storage = WalStorage(StorageConfig(base_dir=str(tmp_path)))
    assert (await storage.open(1, "demo")).incarnation == 2
    await storage.aclose()


@pytest.mark.parametrize("kind", [WalStorage, FileStorage])
async def test_second_open_is_rejected_and_the_first_keeps_the_lock(
    tmp_path: Path, kind: type[WalStorage | FileStorage]
) -> None:
    config = StorageConfig(base_dir=str(tmp_path))
    storage = kind(config)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.open, 1, "demo")
        while not (tmp_path / "lock").exists():
            await trio.lowlevel.checkpoint()
        with pytest.raises(InvariantError, match="open already"):
            await storage.open(1, "demo")
    with pytest.raises(StorageError, match="held by process"):
        await kind(config).open(1, "demo")
    await storage.aclose()


@pytest.mark.parametrize("kind", [WalStorage, FileStorage])
async def test_a_storage_can_be_opened_again(
    disk: SimulatedDisk, kind: type[WalStorage | FileStorage]
) -> None:
    config = StorageConfig(base_dir="data")
    first = kind(config, disk.mount())
    await first.open(1, "demo")
    second = kind(config, disk.mount())
    with pytest.raises(StorageError, match="another node uses"):
        await second.open(1, "demo")
    await first.aclose()
    with pytest.raises(StorageError, match="belongs to cluster"):
        await second.open(1, "other")
    disk.capacity = 0
    with pytest.raises(StorageError) as caught:
        await second.open(1, "demo")
    assert caught.value.kind == "full"
    disk.capacity = None
    for incarnation in (2, 3):
        async with serving(second):
            assert f"incarnation = {incarnation}\n".encode() in disk.contents(PATH)
            group = await start_group(second, G1)
            await group.write_and_wait(entry(G1, incarnation - 1))
    async with serving(second):
        assert len((await state_of(second))[1].entries) == 2


async def test_an_unwritable_directory(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(StorageError, match="read-only") as caught:
        await WalStorage(StorageConfig(base_dir=str(tmp_path))).open(1, "demo")
    assert caught.value.kind == "unwritable"


async def test_directory_stays_locked_if_the_lock_file_is_deleted(tmp_path: Path) -> None:
    """If a symlink replaces the lock file, its target is not modified."""
    lock, other = tmp_path / "node" / "lock", tmp_path / "other"
    other.write_text("not ours")
    config = StorageConfig(base_dir=tmp_path / "node")
    first = WalStorage(config)
    await first.open(1, "demo")
    lock.unlink()
    with pytest.raises(StorageError, match="held by another process"):
        await WalStorage(config).open(1, "demo")
    lock.symlink_to(other)
    with pytest.raises(StorageError, match="held by another process"):
        await WalStorage(config).open(1, "demo")
    assert await find_lock_holder(str(tmp_path / "node")) is not None
    await first.aclose()
    assert await find_lock_holder(str(tmp_path / "node")) is None
    second = WalStorage(config)
    await second.open(1, "demo")
    await second.aclose()
    assert (other.read_text(), lock.read_text()) == ("not ours", str(os.getpid()))


# -- a directory that changes while a node runs ----------------------------------------------------


def replace_by_a_copy(directory: Path) -> None:
    directory.rename(directory.with_name("moved"))
    shutil.copytree(directory.with_name("moved"), directory)


@pytest.mark.real
@pytest.mark.parametrize(
    ("io_uring", "sync_on_write"), [(True, True), (True, False), (False, True)]
)
@pytest.mark.parametrize("kind", [WalStorage, FileStorage])
@pytest.mark.parametrize(
    ("happen", "told"),
    [
        (shutil.rmtree, "removed or renamed"),
        (lambda directory: directory.rename(directory.with_name("moved")), "removed or renamed"),
        (replace_by_a_copy, "replaced"),
        (lambda directory: directory.chmod(0o500), "read-only"),
    ],
    ids=["removed", "renamed", "replaced", "read-only"],
)
async def test_nothing_is_confirmed_in_a_directory_that_is_gone(
    tmp_path: Path,
    happen: Callable[[Path], object],
    told: str,
    kind: type[WalStorage | FileStorage],
    io_uring: bool,
    sync_on_write: bool,
) -> None:
    directory = tmp_path / "node"
    config = StorageConfig(base_dir=directory, sync_on_write=sync_on_write)
    storage = kind(config, RealDisk(io_uring=io_uring))
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(entry(G1, 1))
        happen(directory)
        group.write(entry(G1, 2))
        failure = await group.listener.wait_failure()
        assert told in str(failure)
        assert group.listener.confirmed == 1


async def test_a_file_where_the_directory_should_be(tmp_path: Path) -> None:
    (tmp_path / "node").write_text("not a directory")
    with pytest.raises(StorageError) as caught:
        await WalStorage(StorageConfig(base_dir=str(tmp_path / "node"))).open(1, "demo")
    assert caught.value.kind == "unwritable"
    assert str(tmp_path / "node") in str(caught.value)


# -- the configuration -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "field, values",
    [
        ("base_dir", ["", "a\0b", 7, b"bytes", None]),
        ("sync_on_write", [1, "yes", None]),
        ("max_log_file_size", [0, 4095, (1 << 30) + 1, 1e6, True]),
        ("queue_bytes_max", [0, -1, "1"]),
        ("batch_bytes_max", [0, 4095]),
        ("shutdown_write_timeout", [-1, float("nan"), float("inf"), "5", True]),
        ("space_poll_interval", [0, -1, float("nan"), 3601]),
    ],
)
def test_invalid_config_value_is_rejected_by_field_name(field: str, values: list[object]) -> None:
    for value in values:
        with pytest.raises(ConfigError, match=field):
            StorageConfig(**{field: value})


def test_base_dir_may_be_a_path() -> None:
    assert StorageConfig(base_dir=Path("some") / "where").base_dir == "some/where"
