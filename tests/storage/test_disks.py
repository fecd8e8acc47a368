"""The real and the simulated disk behave alike, and the simulated faults work as documented."""

from __future__ import annotations

import errno
import os
import random
import resource
import threading
from pathlib import Path

import pytest
import trio
import trio.testing

from tests.support.children import needs_proc, open_here, open_in_child
from trioraft.observe import Repeats
from trioraft.storage import DiskCall, NoSpaceError, RealDisk, SimulatedDisk, _disk, _disk_thread
from trioraft.storage._disk import Disk


@pytest.mark.real
async def test_read_falls_back_to_a_thread_without_nonblocking_preadv(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """conda's Python on Linux lacks `os.RWF_NOWAIT`, and PyPy lacks `os.preadv`."""

    def refuse(*_: object) -> int:
        raise NotImplementedError("preadv: flags unavailable on this platform")

    with trio.fail_after(10):
        disk = RealDisk()
        await make(disk, f"{tmp_path}/x", b"0123456789")
        file = await disk.open(f"{tmp_path}/x")
        monkeypatch.setattr(os, "preadv", refuse, raising=False)
        assert disk.read_at_once(file, 2, 3) is None
        monkeypatch.delattr(os, "preadv")
        assert disk.read_at_once(file, 2, 3) is None
        assert await disk.read(file, 2, 3) == b"234"
        disk.close(file)


async def make(disk: Disk, path: str, data: bytes, *, sync: bool = True) -> None:
    file = await disk.open(path, create=True)
    await disk.append(file, 0, data, sync=sync)
    disk.close(file)


@pytest.fixture(params=["real", "simulated", "for a log"])
async def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Disk, str]:
    if request.param == "simulated":
        return SimulatedDisk(random.Random(0)).mount(), "a/b"
    disk = RealDisk()
    return disk if request.param == "real" else await disk.for_log(str(tmp_path)), f"{tmp_path}/a/b"


@pytest.mark.real
async def test_all_disks_behave_alike(place: tuple[Disk, str]) -> None:
    disk, base = place
    with pytest.raises(FileNotFoundError):
        await disk.list_directory(base)
    await disk.make_directory(base)
    await disk.make_directory(base)
    assert await disk.list_directory(base) == []
    with pytest.raises(FileNotFoundError):
        await disk.open(f"{base}/x")
    with pytest.raises(FileNotFoundError):
        await disk.read_file(f"{base}/x")
    await make(disk, f"{base}/x", b"0123456789")
    file = await disk.open(f"{base}/x")
    await disk.append(file, 5, bytearray(b"abcdefgh"), sync=True)
    await disk.append(file, 20, b"z", sync=False)
    await disk.sync(file)
    assert await disk.read_file(f"{base}/x") == b"01234abcdefgh" + bytes(7) + b"z"
    await disk.truncate(file, 7)
    disk.close(file)
    disk.close(file)
    assert await disk.read_file(f"{base}/x", settle=True) == b"01234ab"
    for offset, size, part in (2, 3, b"234"), (5, 1 << 70, b"ab"), (7, 1, b""), (9, None, b""):
        assert await disk.read_file(f"{base}/x", offset=offset, size=size) == part
    await make(disk, f"{base}/y", b"new")
    await disk.rename(f"{base}/y", f"{base}/x")
    await disk.sync_directory(base)
    assert await disk.list_directory(base) == ["x"]
    assert await disk.read_file(f"{base}/x") == b"new"
    await make(disk, f"{base}/x", b"")
    assert await disk.read_file(f"{base}/x") == b""
    file = await disk.open(f"{base}/x", create=True)
    await disk.append(file, 0, b"0123456789", sync=True)
    assert await disk.size(file) == 10
    assert [
        await disk.read(file, offset, size)
        for offset, size in ((0, 4), (4, 6), (8, 9), (10, 1), (3, 0))
    ] == [
        b"0123",
        b"456789",
        b"89",
        b"",
        b"",
    ]
    # Some file systems do not support non-blocking reads from the page cache.
    assert disk.read_at_once(file, 2, 3) in (b"234", None)
    assert disk.read_at_once(file, 8, 9) is None, "the file ends"
    await disk.remove(f"{base}/x")
    await disk.remove(f"{base}/x")
    assert await disk.read(file, 2, 3) == b"234", "what is open stays readable"
    disk.close(file)
    assert await disk.list_directory(base) == []
    disk.close(await disk.replace_file(f"{base}/z", b"old"))
    file = await disk.replace_file(f"{base}/z", b"new")
    await disk.append(file, 3, b"er", sync=True)
    disk.close(file)
    assert await disk.list_directory(base) == ["z"]
    assert await disk.read_file(f"{base}/z") == b"newer"
    await disk.remove(f"{base}/z")
    await disk.make_directory(f"{base}/c/d")
    with pytest.raises(OSError, match="not empty"):
        await disk.remove_directory(f"{base}/c")
    for path in (f"{base}/c/d", f"{base}/c/d", f"{base}/c", f"{base}/c/d"):
        await disk.remove_directory(path)
    await make(disk, f"{base}/x", b"")
    with pytest.raises(NotADirectoryError):
        await disk.remove_directory(f"{base}/x")
    await disk.remove(f"{base}/x")
    assert await disk.list_directory(base) == []
    lock = await disk.lock(base)
    with pytest.raises(BlockingIOError):
        await disk.lock(base)
    disk.close(lock)
    disk.close(await disk.lock(base))


@pytest.mark.real
@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, None])
async def test_a_real_write_without_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int | None
) -> None:
    """These errors, or writing zero bytes, mean a full disk, but not if a sync reports them."""
    disk = RealDisk()
    file = await disk.open(str(tmp_path / "x"), create=True)
    real, left = os.pwrite, [4]

    def pwrite(descriptor: int, data: bytes, offset: int) -> int:
        if not left:
            if number is None:
                return 0
            raise OSError(number, "simulated")
        return real(descriptor, data[: left.pop()], offset)

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", pwrite)
        with pytest.raises(NoSpaceError):
            await disk.append(file, 0, b"0123456789", sync=True)
        assert (tmp_path / "x").read_bytes() == b"0123"
        left.extend([6, 4])
        await disk.append(file, 0, b"0123456789", sync=True)
        assert (tmp_path / "x").read_bytes() == b"0123456789", (
            "a short write goes on where it stopped"
        )

    def no_sync(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "simulated")

    monkeypatch.setattr(os, "fdatasync", no_sync)
    with pytest.raises(OSError, match="simulated") as caught:
        await disk.append(file, 0, b"x", sync=True)
    assert not isinstance(caught.value, NoSpaceError)
    disk.close(file)


@pytest.mark.real
@pytest.mark.parametrize("verb", ["open", "rename", "mkdir"])
async def test_a_real_directory_without_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise OSError(errno.ENOSPC, "simulated")

    disk = RealDisk()
    monkeypatch.setattr(os, "replace" if verb == "rename" else verb, fail)
    path = str(tmp_path / "x")
    calls = {
        "open": lambda: disk.open(path, create=True),
        "rename": lambda: disk.rename(path, path),
        "mkdir": lambda: disk.make_directory(path),
    }
    with pytest.raises(NoSpaceError):
        await calls[verb]()


async def test_a_crash_keeps_what_was_synced_and_some_of_the_rest() -> None:
    outcomes = set()
    for seed in range(200):
        disk = SimulatedDisk(random.Random(seed))
        mount = disk.mount()
        await mount.make_directory("d")
        await make(mount, "d/x", b"s" * 700)
        await mount.sync_directory("d")
        file = await mount.open("d/x")
        await mount.append(file, 700, b"u" * 2000, sync=False)
        disk.crash()
        data = disk.contents("d/x")
        assert data.startswith(b"s" * 700)
        assert set(data[700:]) <= set(b"u\0")
        outcomes.add((len(data), data.count(b"u")))
    sizes = {size for size, _ in outcomes}
    assert min(sizes) == 700
    assert max(sizes) == 2700
    assert any(size % 512 for size in sizes - {700, 2700}), "cut at any byte"
    assert any(size == 2700 and 0 < kept < 2000 for size, kept in outcomes), "holes of zeros"


async def test_a_crash_can_keep_each_change_alone() -> None:
    kept = []
    for keep in ("none", 0, 1, 2, 3):
        disk = SimulatedDisk(random.Random(0))
        mount = disk.mount()
        await mount.make_directory("d")
        await make(mount, "d/x", b"")
        await mount.sync_directory("d")
        await mount.append(await mount.open("d/x"), 0, b"a" * 512 + b"b" * 512 + b"c", sync=False)
        await make(mount, "d/y", b"")
        assert disk.crash(keep) == 4
        kept.append((disk.names("d"), disk.contents("d/x").lstrip(b"\0")))
    assert kept == [
        (["x"], b""),
        (["x", "y"], b""),
        (["x"], b"a" * 512),
        (["x"], b"b" * 512),
        (["x"], b"c"),
    ]


async def test_file_names_need_a_directory_sync() -> None:
    kept = set()
    for seed in range(40):
        disk = SimulatedDisk(random.Random(seed))
        mount = disk.mount()
        await mount.make_directory("d")
        await make(mount, "d/x", b"old")
        await mount.sync_directory("d")
        await make(mount, "d/x.tmp", b"new")
        await mount.rename("d/x.tmp", "d/x")
        await make(mount, "d/y", b"")
        disk.crash()
        kept.add((disk.contents("d/x"), *disk.names("d")))
    assert kept >= {(b"old", "x"), (b"new", "x"), (b"old", "x", "x.tmp"), (b"new", "x", "y")}


async def test_a_dead_process_has_no_effect() -> None:
    disk = SimulatedDisk(random.Random(0))
    mount = disk.mount()
    await mount.make_directory("d")
    file = await mount.open("d/x", create=True)
    await mount.append(file, 0, b"1", sync=True)
    await mount.sync_directory("d")
    lock = await mount.lock("d")
    disk.crash()
    calls = (
        lambda: mount.append(file, 0, b"2", sync=True),
        lambda: mount.truncate(file, 0),
        lambda: mount.rename("d/x", "d/y"),
        lambda: mount.remove("d/x"),
        lambda: mount.open("d/x", create=True),
        lambda: mount.sync_directory("d"),
        lambda: mount.read_file("d/x"),
    )
    for dead_calls in ("block", "raise"):
        disk.dead_calls = dead_calls
        for call in calls:
            with trio.move_on_after(0.001 if dead_calls == "block" else 60) as scope:
                with (
                    pytest.raises(OSError, match="dead")
                    if dead_calls == "raise"
                    else trio.CancelScope()
                ):
                    await call()
            assert scope.cancelled_caught == (dead_calls == "block")
    mount.close(lock)
    assert disk.names("d") == ["x"]
    assert disk.contents("d/x") == b"1"
    await disk.mount().lock("d")


async def test_call_in_flight_during_a_power_failure_has_no_further_effect() -> None:
    disk = SimulatedDisk(random.Random(0), write_seconds=5.0, sync_seconds=5.0)
    mount = disk.mount()
    await mount.make_directory("d")
    file = await mount.open("d/x", create=True)
    await mount.sync_directory("d")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: mount.append(file, 0, b"1", sync=True))
        await trio.sleep(7)
        disk.crash("none")
        assert disk.contents("d/x") == b""
        await trio.sleep(20)
        assert disk.contents("d/x") == b""
        nursery.cancel_scope.cancel()


async def test_the_same_seed_crashes_in_the_same_way() -> None:
    async def outcome() -> bytes:
        disk = SimulatedDisk(random.Random(11))
        mount = disk.mount()
        await make(mount, "x", b"u" * 5000, sync=False)
        await mount.sync_directory("/")
        disk.crash()
        return disk.contents("x")

    assert await outcome() == await outcome()


async def test_data_lost_by_a_failed_sync_is_not_restored_by_the_next() -> None:
    lost = 0
    for seed in range(20):
        disk = SimulatedDisk(random.Random(seed))
        mount = disk.mount()
        file = await mount.open("x", create=True)
        await mount.sync_directory("/")
        await mount.append(file, 0, b"u" * 3000, sync=False)
        disk.failing_syncs = 1
        with pytest.raises(OSError, match="sync failure"):
            await mount.sync(file)
        await mount.sync(file)
        assert await mount.read_file("x") == b"u" * 3000, "the cache still shows it"
        disk.crash("all")
        lost += disk.contents("x") != b"u" * 3000
    assert lost > 10


async def test_capacity_and_hooks() -> None:
    disk = SimulatedDisk(random.Random(0), capacity=100)
    mount = disk.mount()
    seen: list[DiskCall] = []

    async def note(call: DiskCall) -> None:
        seen.append(call)

    disk.hook = note
    file = await mount.open("x", create=True)
    with pytest.raises(NoSpaceError):
        await mount.append(file, 0, b"u" * 150, sync=True)
    assert len(disk.contents("x")) == 100
    await mount.append(file, 0, b"v" * 100, sync=True)
    assert [(call.verb, call.path) for call in seen] == [
        ("create", "x"),
        ("write", "x"),
        ("write", "x"),
        ("sync", "x"),
    ]
    assert [call.number for call in seen] == [1, 2, 3, 4]


@pytest.mark.real
async def test_reads_and_writes_do_not_block_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both writer threads may be stuck in a sync; reads and the log writer use other threads."""
    disk = RealDisk()
    log = disk.abandoning()
    await make(disk, str(tmp_path / "x"), b"0123456789")
    files = [await disk.open(str(tmp_path / "x")) for _ in range(4)]
    may_pass, sync = threading.Event(), os.fdatasync

    def slow_sync(descriptor: int) -> None:
        may_pass.wait(15)
        sync(descriptor)

    monkeypatch.setattr(os, "fdatasync", slow_sync)
    try:
        async with trio.open_nursery() as nursery:
            for file in files[:3]:
                nursery.start_soon(disk.sync, file)
            with trio.fail_after(10):
                assert await disk.read(files[3], 3, 3) == b"345"
                found = await disk.open(str(tmp_path / "x"))
                assert await disk.size(found) == 10
            disk.close(found)
            await log.append(files[3], 0, b"ab", sync=False)
            assert await disk.read(files[3], 0, 3) == b"ab2"
            may_pass.set()
    finally:
        may_pass.set()
    for file in files:
        disk.close(file)


@needs_proc
@pytest.mark.parametrize("for_log", [False, True])
@pytest.mark.processes
async def test_a_forked_child_keeps_no_file_open(for_log: bool, tmp_path: Path) -> None:
    """Otherwise a killed node could not restart while one of its children is alive."""
    disk: Disk = RealDisk()
    lock = await disk.lock(f"{tmp_path}")
    if for_log:
        disk = await disk.for_log(str(tmp_path))
    file = await disk.replace_file(f"{tmp_path}/a", b"a")
    assert {f"{tmp_path}", f"{tmp_path}/a"} <= open_here()
    assert not [path for path in open_in_child() if path.startswith(str(tmp_path))]
    await disk.append(file, 1, b"b", sync=True)
    assert await disk.read_file(f"{tmp_path}/a") == b"ab", "the parent goes on"
    disk.close(file)
    disk.close(lock)
    disk.leave()


@needs_proc
@pytest.mark.processes
async def test_child_forked_during_startup_does_not_keep_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = list[set[str]]()
    monkeypatch.setattr(_disk, "_name_holder", lambda _: found.append(open_in_child()))
    disk = RealDisk()
    disk.close(await disk.lock(str(tmp_path)))
    assert str(tmp_path) not in found[0]


@pytest.mark.real
async def test_lock_is_released_despite_a_duplicated_descriptor(tmp_path: Path) -> None:
    disk = RealDisk()
    lock = await disk.lock(f"{tmp_path}")
    copy = os.dup(lock.handle)
    disk.close(lock)
    disk.close(await disk.lock(f"{tmp_path}"))
    os.close(copy)


@pytest.mark.real
@pytest.mark.parametrize("for_log", [False, True])
async def test_open_is_retried_when_descriptors_run_out(
    for_log: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(_disk_thread, "_repeats", Repeats(trio.current_time))
    disk: Disk = RealDisk()
    if for_log:
        disk = await disk.for_log(str(tmp_path))

    async def write(data: bytes) -> None:
        disk.close(await disk.replace_file(f"{tmp_path}/a", data))

    await write(b"older")
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            # So low that a descriptor which the garbage collector closes makes no room.
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
            try:
                nursery.start_soon(write, b"new")
                await trio.sleep(0.15)
                # Check before a retry can succeed. `stat` needs no descriptor.
                assert Path(f"{tmp_path}/a").stat().st_size == len(b"older")
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert Path(f"{tmp_path}/a").read_bytes() == b"new"
    disk.leave()
    (record,) = caplog.records
    assert (record.levelname, "ulimit -n" in record.getMessage()) == ("ERROR", True)
