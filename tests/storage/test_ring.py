"""Writes and syncs through io_uring. A full pipe that nobody reads simulates a hung disk."""

from __future__ import annotations

import errno
import fcntl
import gc
import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
import trio.testing

from trioraft._errors import StorageError
from trioraft.storage import (
    FileStorage,
    NoSpaceError,
    RealDisk,
    StorageConfig,
    WalStorage,
    _disk,
    _disk_thread,
)
from trioraft.storage._disk import Disk
from trioraft.storage._disk_thread import Ring
from trioraft.testing.storage_suite._parts import (
    CLUSTER_ID,
    NODE_ID,
    ONE,
    entry,
    serving,
    start_group,
)

pytestmark = pytest.mark.real


@pytest.fixture
async def disk(tmp_path: Path) -> Disk:
    disk = await RealDisk().for_log(str(tmp_path))
    if disk.sync_method != "io_uring":
        pytest.skip("the system has no io_uring")
    return disk


class HangingDisk:
    """A full pipe, on which writes block until `go_on` is called."""

    def __init__(self) -> None:
        self.source, self.descriptor = os.pipe()
        os.set_blocking(self.descriptor, False)
        self._size = 0
        try:
            while True:
                self._size += os.write(self.descriptor, bytes(1 << 12))
        except BlockingIOError:
            os.set_blocking(self.descriptor, True)

    @property
    def file(self) -> _disk.DiskFile:
        path = f"/proc/self/fd/{self.descriptor}"
        return _disk.DiskFile(path, self.descriptor, os.fstat(self.descriptor))

    def go_on(self) -> None:
        os.read(self.source, self._size)

    async def read(self, size: int) -> bytes:
        """Read the data that was written after `go_on`."""
        data = b""
        while len(data) < size:
            await trio.lowlevel.wait_readable(self.source)
            data += os.read(self.source, size)
        return data


@pytest.fixture
def hanging() -> Iterator[HangingDisk]:
    disk = HangingDisk()
    yield disk
    # Closing the pipe fails any write that is still blocked.
    os.close(disk.source)
    os.close(disk.descriptor)


async def test_large_write_is_split_into_chunks(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_disk_thread, "_PIECE_BYTES", 1000)
    file = await disk.open(path := str(tmp_path / "x"), create=True)
    data = bytearray(os.urandom(4321))
    await disk.append(file, 100, data, sync=True)
    disk.close(file)
    assert await disk.read_file(path) == bytes(100) + data


async def test_ring_and_thread_can_use_each_others_files(disk: Disk, tmp_path: Path) -> None:
    """This happens in a pool for which the system denied some of the rings."""
    other = await RealDisk(io_uring=False).for_log(str(tmp_path))
    for first, second in ((other, disk), (disk, other)):
        file = await first.open(path := str(tmp_path / "x"), create=True)
        await second.append(file, 0, b"x", sync=True)
        assert await disk.read_file(path) == b"x"
        disk.close(file)


async def test_only_a_write_raises_no_space_error(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = await disk.open("/dev/full")
    with pytest.raises(NoSpaceError):
        await disk.append(full, 0, b"x", sync=True)
    disk.close(full)
    syncs = 0

    async def fail(self: Ring, descriptor: int, *paths: str) -> None:
        nonlocal syncs
        syncs += 1
        raise OSError(errno.ENOSPC, "simulated")

    monkeypatch.setattr(Ring, "sync", fail)
    file = await disk.open(str(tmp_path / "x"), create=True)
    with pytest.raises(OSError, match="simulated") as caught:
        await disk.append(file, 0, b"x", sync=True)
    assert not isinstance(caught.value, NoSpaceError)
    assert syncs == 1, "a second sync could succeed and prove nothing"
    disk.close(file)


@pytest.fixture
async def dsync_disk(tmp_path: Path) -> Disk:
    disk = await RealDisk().for_log(str(tmp_path), sync_on_write=True)
    asking = ["df", "--output=fstype", str(tmp_path)]
    system = (await trio.run_process(asking, capture_stdout=True)).stdout.split()[-1]
    if (disk.sync_method, system) != ("io_uring", b"ext4") or not hasattr(os, "RWF_NOWAIT"):
        pytest.skip("a batch takes two submissions here")
    return disk


def syncs_writes(file: _disk.DiskFile) -> bool:
    return bool(fcntl.fcntl(file.handle, fcntl.F_GETFL) & os.O_DSYNC)


async def test_a_batch_is_one_write_that_syncs(
    dsync_disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, submissions = Ring._run, list[int]()

    async def count(self: Ring, *operations: object) -> object:
        submissions.append(len(operations))
        return await run(self, *operations)

    file = await dsync_disk.replace_file(str(tmp_path / "x"), b"01")
    monkeypatch.setattr(Ring, "_run", count)
    await dsync_disk.append(file, 2, b"23", sync=True)
    assert (submissions, syncs_writes(file)) == ([1], True)
    assert (tmp_path / "x").read_bytes() == b"0123"
    dsync_disk.close(file)


async def test_writes_do_not_sync_on_another_device_or_without_sync_on_write(
    dsync_disk: Disk, tmp_path: Path
) -> None:
    disk = await RealDisk().for_log(str(tmp_path))
    for each, path in ((dsync_disk, "/dev/null"), (disk, str(tmp_path / "x"))):
        file = await each.open(path, create=True)
        assert not file.syncs_writes
        assert not syncs_writes(file)
        each.close(file)


async def test_writes_do_not_sync_where_the_event_loop_might_wait_for_them(
    dsync_disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pwritev", lambda *_: 1)  # as on XFS
    disk = await RealDisk().for_log(str(tmp_path), sync_on_write=True)
    file = await disk.open(str(tmp_path / "x"), create=True)
    assert not syncs_writes(file)
    disk.close(file)


@pytest.mark.parametrize(("taken", "is_full"), [(0, True), (3, True), (4, False)])
async def test_a_write_that_syncs_tells_a_full_disk_from_a_failed_sync(
    dsync_disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, taken: int, is_full: bool
) -> None:
    async def fail(self: Ring, descriptor: int, data: memoryview, offset: int) -> int:
        os.pwrite(descriptor, data[:taken], offset)
        raise OSError(errno.ENOSPC, "simulated")

    file = await dsync_disk.replace_file(str(tmp_path / "x"), b"01")
    monkeypatch.setattr(Ring, "write", fail)
    with pytest.raises(OSError, match="simulated") as caught:
        await dsync_disk.append(file, 2, b"2345", sync=True)
    assert isinstance(caught.value, NoSpaceError) is is_full
    dsync_disk.close(file)


@pytest.mark.parametrize("number", [errno.EINTR, errno.EAGAIN])
async def test_interrupted_write_is_retried_but_a_sync_is_not(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    run, put_off = Ring._run, [1]

    async def put_off_once(self: Ring, *operations: object) -> object:
        if put_off:
            put_off.pop()
            raise OSError(number, "simulated")
        return await run(self, *operations)

    file = await disk.open(path := str(tmp_path / "x"), create=True)
    monkeypatch.setattr(Ring, "_run", put_off_once)
    await disk.append(file, 0, b"0123", sync=False)
    assert await disk.read_file(path) == b"0123"
    put_off.append(1)
    with pytest.raises(OSError, match="simulated"):
        await disk.sync(file)
    disk.close(file)


async def test_abandoned_write_continues_and_keeps_its_buffer(
    disk: Disk, hanging: HangingDisk
) -> None:
    file = hanging.file
    data = os.urandom(3000)
    with trio.move_on_after(0.05) as scope:
        await disk.append(file, 0, data, sync=False)
    assert scope.cancelled_caught
    with pytest.raises(OSError, match="earlier operation"):
        await disk.sync(file)
    disk.leave()
    with trio.fail_after(10):
        hanging.go_on()
        assert await hanging.read(len(data)) == data


@pytest.mark.parametrize("kind", [WalStorage, FileStorage])
async def test_hung_batch_is_abandoned_at_shutdown(
    disk: Disk,
    hanging: HangingDisk,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: type[WalStorage | FileStorage],
) -> None:
    """The event loop keeps running, and the lock is kept because the kernel may still write."""
    config = StorageConfig(base_dir=tmp_path / "data", shutdown_write_timeout=0.05)
    storage, write = kind(config), Ring.write

    async def hang(self: Ring, descriptor: int, data: memoryview, offset: int) -> int:
        return await write(self, hanging.descriptor, data, 0)

    with trio.fail_after(10):
        async with serving(storage):
            group = await start_group(storage, ONE)
            monkeypatch.setattr(Ring, "write", hang)
            group.write(entry(ONE, 1))
            while storage.sync_age() < 0.02:
                await trio.sleep(0.001)
        assert [error.kind for error in group.listener.failures] == ["hung"]
        with pytest.raises(StorageError) as caught:
            await kind(config).open(NODE_ID, CLUSTER_ID)
        assert caught.value.kind == "locked"


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.processes
async def test_forked_child_does_not_consume_the_completion(
    disk: Disk, hanging: HangingDisk
) -> None:
    file = hanging.file
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def write() -> None:
                await disk.append(file, 0, b"x", sync=False)

            await trio.testing.wait_all_tasks_blocked()
            child = os.fork()
            if child == 0:
                for ring in list(_disk_thread._rings):
                    ring._context = None
                gc.collect()
                os._exit(0)
            os.waitpid(child, 0)  # noqa: ASYNC222  # the child exits immediately
            hanging.go_on()


async def test_a_log_that_is_removed_while_a_write_hangs_is_noticed(
    disk: Disk, hanging: HangingDisk, tmp_path: Path
) -> None:
    file, link = hanging.file, tmp_path / "log"
    link.symlink_to(file.path)
    file.path = str(link)

    async def remove() -> None:
        await trio.testing.wait_all_tasks_blocked(0.01)
        link.unlink()
        hanging.go_on()

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(remove)
            with pytest.raises(OSError, match="removed or renamed"):
                await disk.append(file, 0, b"x", sync=False)


async def test_ring_descriptors_are_closed(tmp_path: Path) -> None:
    def rings() -> int:
        return sum(
            "io_uring" in str(link.readlink())
            for link in Path("/proc/self/fd").iterdir()
            if link.is_symlink()
        )

    gc.collect()
    before = rings()
    for kind in (WalStorage, FileStorage):
        storage = kind(StorageConfig(base_dir=tmp_path / kind.__name__))
        async with serving(storage):
            assert rings() > before or storage.sync_method == "thread"
        assert rings() == before


@pytest.mark.parametrize("reason", ["no module", "no ring", "no answer", "other data"])
async def test_writes_fall_back_to_a_thread_if_io_uring_fails(
    tmp_path: Path,
    hanging: HangingDisk,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    reason: str,
) -> None:
    write = Ring.write

    async def hang(self: Ring, descriptor: int, data: memoryview, offset: int) -> int:
        return await write(self, hanging.descriptor, data, 0)

    async def lie(self: Ring, descriptor: int, data: memoryview, offset: int) -> int:
        return len(data)

    def refuse(max_requests: int) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    match reason:
        case "no module":
            monkeypatch.setattr(_disk_thread, "linux_uring", None)
        case "no ring" if _disk_thread.linux_uring is not None:
            monkeypatch.setattr(_disk_thread.linux_uring, "Context", refuse)
        case "no answer":
            monkeypatch.setattr(_disk, "TRIAL_SECONDS", 0.05)
            monkeypatch.setattr(Ring, "write", hang)
        case "other data":
            monkeypatch.setattr(Ring, "write", lie)
    caplog.set_level(logging.INFO, "trioraft.storage")
    storage = FileStorage(StorageConfig(base_dir=tmp_path))
    async with serving(storage):
        group = await start_group(storage, ONE)
        await group.write_and_wait(entry(ONE, 1))
        assert storage.sync_method == "thread"
    assert len(caplog.messages) == 1
    assert "the log is written by a thread, because io_uring does not work: " in caplog.text
    assert not [path for path in tmp_path.iterdir() if "io_uring" in path.name]
