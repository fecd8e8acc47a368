"""Group commit, and its behavior when the disk fails, fills up or hangs."""

from __future__ import annotations

import errno
import math
import random
from collections.abc import Awaitable, Callable

import pytest
import trio
import trio.testing

from tests.support.storage.kit import (
    BASE,
    FIRST,
    G1,
    G2,
    LOG,
    SECOND,
    Listener,
    UncleanedStorage,
    batches,
    entries,
    found_on,
    log_of,
    read,
    record,
    serving,
    start_group,
    wal,
)
from trioraft._errors import GroupNotFoundError, InvariantError, StorageError
from trioraft._types import GroupKey
from trioraft.core import Entry, EntryKind, HardState
from trioraft.storage import DiskCall, RealDisk, SimulatedDisk, StorageConfig, WalStorage
from trioraft.storage._committer import SyncPoint
from trioraft.storage._disk_thread import DiskThread
from trioraft.storage._log_file import decode_batch_header


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


class Gate:
    """Blocks one kind of disk operation until `may_pass` is set."""

    def __init__(self, disk: SimulatedDisk, verb: str) -> None:
        self.verb, self.reached, self.may_pass = verb, trio.Event(), trio.Event()
        disk.hook = self

    async def __call__(self, call: DiskCall) -> None:
        if call.verb == self.verb and not self.may_pass.is_set():
            self.reached.set()
            await self.may_pass.wait()


# -- batches ---------------------------------------------------------------------------------------


async def test_writes_during_a_sync_form_the_next_batch(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        before = storage.sync_count
        gate = Gate(disk, "sync")
        first = one.write(*entries(G1, 1, 3))
        await gate.reached.wait()
        later = [
            one.write(*entries(G1, 3, 4)),
            two.write(*entries(G2, 1, 2)),
            one.write(*entries(G1, 4, 5)),
        ]
        await trio.testing.wait_all_tasks_blocked()
        assert one.listener.heard == two.listener.heard == [], (
            "nothing is confirmed before its sync"
        )
        gate.may_pass.set()
        await one.listener.wait_confirmed(later[2])
        assert one.listener.heard == [first, later[2]], "each group is told once for each batch"
        assert two.listener.heard == [later[1]]
        assert storage.sync_count - before == 2


async def test_listener_is_notified_of_writes_but_not_of_sync_points(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        before = storage.sync_count
        group.write(*entries(G1, 1, 2))
        last = group.write(*entries(G1, 2, 3))
        mark = SyncPoint()
        storage._opened().committer.submit(1, b"", sync_point=mark)
        await mark.wait()
        assert storage.sync_count == before + 1, "one batch"
        assert group.listener.heard == [last]


async def test_a_batch_is_one_write_and_one_sync(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        groups = [await start_group(storage, GroupKey(number)) for number in range(1, 21)]
        disk.calls.clear()
        for group in groups:
            group.write(*entries(group.key, 1, 5))
        await groups[-1].listener.wait_confirmed(20)
        assert disk.calls == {"write": 1, "sync": 1}
    recovery = await read(disk)
    assert all(len(log_of(recovery, number)) == 4 for number in range(1, 21))


@pytest.mark.real
@pytest.mark.parametrize("method", ["io_uring", "thread"])
async def test_a_real_batch_is_one_thread_hop_or_none(
    tmp_path: object, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    hops = 0

    def count(run: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
        async def counted(*arguments: object, **options: object) -> object:
            nonlocal hops
            hops += 1
            return await run(*arguments, **options)

        return counted

    storage = WalStorage(
        StorageConfig(base_dir=f"{tmp_path}/node"), RealDisk(io_uring=method == "io_uring")
    )
    async with serving(storage):
        if storage.sync_method != method:
            pytest.skip("the system has no io_uring")
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        monkeypatch.setattr(trio.to_thread, "run_sync", count(trio.to_thread.run_sync))
        monkeypatch.setattr(DiskThread, "run", count(DiskThread.run))
        for index in range(1, 4):
            two.write(*entries(G2, index, index + 1))
            await one.write_and_wait(*entries(G1, index, index + 1))
            assert hops == (index if method == "thread" else 0)


@pytest.mark.real
async def test_rollover_with_io_uring_uses_no_thread(
    tmp_path: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = UncleanedStorage(StorageConfig(base_dir=f"{tmp_path}/node", max_log_file_size=4096))
    async with serving(storage):
        if storage.sync_method != "io_uring":
            pytest.skip("the system has no io_uring")
        group = await start_group(storage, G1)

        def refuse(*arguments: object, **options: object) -> None:
            pytest.fail("a thread has a part in it")

        with monkeypatch.context() as patch:
            patch.setattr(trio.to_thread, "run_sync", refuse)
            patch.setattr(DiskThread, "run", refuse)
            for index in range(1, 10):
                await group.write_and_wait(*entries(G1, index, index + 1, payload=bytes(1000)))
        assert storage._opened().file.end.number > 2


async def test_batch_bytes_max_bounds_a_batch_but_never_splits_a_write(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount(), batch_bytes_max=8192)
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        for index in range(1, 9):
            one.write(*entries(G1, index, index + 1, payload=bytes(3000)))
        two.write(*entries(G2, 1, 5, payload=bytes(5000)), state=HardState(1, 1))
        await one.listener.wait_confirmed(8)
        assert len(one.listener.heard) == 4
        assert two.listener.heard == [9]
    data = disk.contents(FIRST)
    sizes = [decode_batch_header(data, start, data[32:48]).body_bytes for start in batches(data)]  # type: ignore[union-attr]  # never None here
    *others, largest = sorted(sizes)
    assert others[-1] <= 8192
    assert largest > 20_000


async def test_has_room_until_queue_exceeds_queue_bytes_max(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount(), queue_bytes_max=10_000)
    async with serving(storage):
        group = await start_group(storage, G1)
        gate = Gate(disk, "sync")
        group.write(*entries(G1, 1, 2, payload=bytes(9000)))
        assert storage.has_room
        await gate.reached.wait()
        last = group.write(*entries(G1, 2, 3, payload=bytes(2000)))
        assert not storage.has_room, "what is on its way to the disk counts too"
        gate.may_pass.set()
        await group.listener.wait_confirmed(last)
        assert storage.has_room


async def test_sync_age_is_the_age_of_the_batch_in_flight(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        assert storage.sync_age() == 0.0
        disk.sync_seconds = 3.0
        group.write(*entries(G1, 1, 2))
        await trio.sleep(2.0)
        assert storage.sync_age() == pytest.approx(2.0)
        await trio.sleep(1.5)
        assert group.listener.confirmed == 1
        assert storage.sync_age() == 0.0


async def test_writes_must_be_sealed_and_for_an_existing_group(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        with pytest.raises(InvariantError, match="unsealed"):
            group.write(Entry(1, 1, EntryKind.COMMAND, b""))
        await storage.remove_group(G1)
        with pytest.raises(InvariantError, match="removed"):
            group.write(*entries(G1, 1, 2))
        with pytest.raises(GroupNotFoundError):
            storage.get_log_storage(1)


# -- without sync_on_write -------------------------------------------------------------------------


async def test_without_sync_on_write_only_sync_points_rollover_and_close_sync(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount(), sync_on_write=False, max_log_file_size=4096)
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 2))
        twin = disk.fork(random.Random(2))
        twin.crash("none")
        assert log_of(await read(twin), 1) == [], "the group is a mark"
        disk.calls.clear()
        await group.write_and_wait(*entries(G1, 2, 6, payload=b"p" * 1000))
        assert disk.calls == {"write": 1}
        # The file is full, so it is synced before the next one is created.
        await group.write_and_wait(*entries(G1, 6, 7))
        await group.write_and_wait(*entries(G1, 7, 8))
        twin = disk.fork(random.Random(2))
        twin.crash("none")
        assert len(log_of(await read(twin), 1)) == 6, "so is the first batch in the new one"
    disk.crash("none")
    assert len(log_of(await read(disk), 1)) == 7


# -- ST-5: a sync fails ----------------------------------------------------------------------------


async def test_ST_5_a_failed_sync_poisons_the_log(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        await one.write_and_wait(*entries(G1, 1, 3))
        synced = disk.contents(FIRST)
        disk.failing_syncs = 1
        disk.calls.clear()
        one.write(*entries(G1, 3, 4))
        await trio.testing.wait_all_tasks_blocked()
        one.write(*entries(G1, 4, 5))
        two.write(*entries(G2, 1, 2))
        for listener, expected in ((one.listener, [1]), (two.listener, [])):
            *confirmed, error = listener.heard
            assert confirmed == expected, "nothing of the batch is acknowledged"
            assert isinstance(error, StorageError)
            assert error.kind == "io"
            assert error.path == LOG
        assert storage.sync_age() == math.inf
        assert not storage.has_room
        with pytest.raises(StorageError):
            await storage.create_group(record(GroupKey(3)))
        late = Listener()
        storage.get_log_storage(1).attach(late)
        assert len(late.heard) == 1, "who comes late is told as well"
        await trio.testing.wait_all_tasks_blocked()
        assert disk.calls == {"write": 1, "sync": 1}, (
            "the same data is not synced again, and nothing is written any more"
        )
    assert disk.calls == {"write": 1, "sync": 1}, "not even at the end"
    assert disk.contents(FIRST).startswith(synced)
    for keep in ("none", "all", "random"):
        twin = disk.fork(random.Random(3))
        twin.crash(keep)
        assert log_of(await read(twin), 1)[:2] == ["1@1", "2@1"]


async def test_ST_5_data_only_in_the_page_cache_is_not_treated_as_durable(
    disk: SimulatedDisk,
) -> None:
    """After a failed sync, cached data is missing from the disk, yet later syncs succeed."""
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        disk.failing_syncs = 1
        group.write(*entries(G1, 1, 20, payload=b"p" * 500))
        await trio.testing.wait_all_tasks_blocked()
        assert storage.sync_age() == math.inf
    disk.kill()
    found = await found_on(disk)
    disk.crash("none")
    assert await found_on(disk) == found


@pytest.mark.parametrize("verb", ["sync_directory", "rename", "create", "sync"])
async def test_error_while_creating_a_file_poisons_the_log(disk: SimulatedDisk, verb: str) -> None:
    storage = wal(disk.mount(), max_log_file_size=4096)
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 5, payload=b"p" * 1000))

        async def fail(call: DiskCall) -> None:
            if call.verb == verb:
                raise OSError(errno.EIO, "simulated")

        disk.hook = fail
        group.write(*entries(G1, 5, 6))
        await trio.testing.wait_all_tasks_blocked()
        assert isinstance(group.listener.heard[-1], StorageError)
        disk.hook = None
    disk.crash("none")
    assert log_of(await read(disk), 1) == ["1@1", "2@1", "3@1", "4@1"]


# -- ST-6: the disk is full ------------------------------------------------------------------------


@pytest.mark.parametrize("room", [0, 1, 63, 64, 500, 512, 513, 1024, 1100, 1535])
async def test_ST_6_full_disk_is_recoverable(disk: SimulatedDisk, room: int) -> None:
    storage = wal(disk.mount(), space_poll_interval=2.0)
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        await one.write_and_wait(*entries(G1, 1, 3), state=HardState(1, 1))
        synced = disk.contents(FIRST)
        disk.capacity = disk._used() + room
        first = one.write(*entries(G1, 3, 6, payload=b"p" * 300))
        await trio.sleep(1.0)
        second = two.write(*entries(G2, 1, 2))
        third = one.write(*entries(G1, 6, 7))
        assert one.listener.heard == [1, False], "told once, and nothing of the batch is confirmed"
        assert two.listener.heard == [False]
        assert not storage.has_room
        assert storage.sync_age() == 0.0, "nothing is in the hands of the disk"
        assert disk.contents(FIRST) == synced, "cut to the last synced end"
        await trio.sleep(60.0)
        assert one.listener.heard == [1, False]
        assert disk.names(LOG)[:1] == ["00000001.wal"]
        assert len(disk.names(LOG)) <= 2, "a full disk is not littered with empty files"

        disk.capacity = None
        await trio.sleep(3.0)
        assert one.listener.heard == [1, False, True, first, third]
        assert two.listener.heard == [False, True, second]
        assert storage.has_room
        assert disk.names(LOG) == ["00000001.wal", "00000002.wal"]
    disk.crash("none")
    recovery = await read(disk)
    assert log_of(recovery, 1) == ["1@1", "2@1", "3@1", "4@1", "5@1", "6@1"]
    assert log_of(recovery, 2) == ["1@1"]


@pytest.mark.parametrize("verb", ["write", "create", "rename"])
@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
async def test_ST_6_no_space_for_a_new_file(disk: SimulatedDisk, verb: str, number: int) -> None:
    storage = wal(disk.mount(), max_log_file_size=4096)
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 5, payload=b"p" * 1000))

        async def fail(call: DiskCall) -> None:
            if call.verb == verb:
                raise OSError(number, "simulated")

        disk.hook = fail
        last = group.write(*entries(G1, 5, 6))
        await trio.sleep(10)
        assert group.listener.heard == [1, False]
        disk.hook = None
        await trio.sleep(2)
        assert group.listener.heard == [1, False, True, last]
    disk.crash("none")
    assert len(log_of(await read(disk), 1)) == 5


async def test_ST_6_truncation_that_cannot_be_synced_poisons_the_log(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        disk.capacity = disk._used() + 100
        disk.failing_syncs = 1
        group.write(*entries(G1, 1, 3))
        await trio.testing.wait_all_tasks_blocked()
        assert [type(heard) for heard in group.listener.heard] == [StorageError]
        assert storage.sync_age() == math.inf


async def test_ST_6_a_crash_while_the_disk_is_full_loses_nothing_confirmed(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 3))
        disk.capacity = disk._used() + 700
        group.write(*entries(G1, 3, 6, payload=b"p" * 300))
        await trio.sleep(5)
        disk.crash("random")
        disk.capacity = None
        assert log_of(await read(disk), 1) == ["1@1", "2@1"]


# -- ST-8: new files -------------------------------------------------------------------------------


async def test_ST_8_name_of_a_new_file_is_durable_before_its_first_batch(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount(), max_log_file_size=4096)
    async with serving(storage):
        group = await start_group(storage, G1)
        await group.write_and_wait(*entries(G1, 1, 5, payload=b"p" * 1000))
        steps: list[tuple[str, str]] = []

        async def note(call: DiskCall) -> None:
            steps.append((call.verb, call.path.removeprefix(f"{LOG}/")))

        disk.hook = note
        await group.write_and_wait(*entries(G1, 5, 6))
        new = "00000002.wal"
        assert steps == [
            ("create", f"{new}.tmp"),
            ("write", f"{new}.tmp"),
            ("sync", f"{new}.tmp"),
            ("rename", new),
            ("sync_directory", LOG),
            ("write", new),
            ("sync", new),
            ("write", new),
            ("sync", new),
            ("create", f"{BASE}/node.toml.tmp"),
            ("write", f"{BASE}/node.toml.tmp"),
            ("sync", f"{BASE}/node.toml.tmp"),
            ("rename", f"{BASE}/node.toml"),
            ("sync_directory", BASE),
        ], "its name and its checkpoint are durable before the next batch, which is remembered"
    disk.crash("none")
    assert len(log_of(await read(disk), 1)) == 5
    assert disk.contents(SECOND)


# -- cancellation and shutdown ---------------------------------------------------------------------


async def test_a_cancelled_committer_waits_for_its_write(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount(), shutdown_write_timeout=5.0)
    await storage.open(1, "demo")
    async with trio.open_nursery() as nursery:
        await nursery.start(storage.serve)
        group = await start_group(storage, G1)
        disk.sync_seconds = 3.0
        first = group.write(*entries(G1, 1, 2))
        await trio.sleep(1.0)
        group.write(*entries(G1, 2, 3))
        nursery.cancel_scope.cancel()
    assert group.listener.heard == [first], "the write in flight is confirmed, the queue is dropped"
    await storage.aclose()
    await storage.aclose()
    disk.crash("none")
    assert log_of(await read(disk), 1) == ["1@1"]


async def test_a_committer_under_steady_load_can_be_cancelled(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    await storage.open(1, "demo")
    async with trio.open_nursery() as nursery:
        await nursery.start(storage.serve)
        group = await start_group(storage, G1)
        index = 0

        async def keep_writing(call: DiskCall) -> None:
            nonlocal index
            index += 1
            group.write(*entries(G1, index, index + 1))
            if index == 20:
                nursery.cancel_scope.cancel()

        disk.hook = keep_writing
        group.write()
    disk.hook = None
    await storage.aclose()
    assert index < 25


async def test_hung_write_is_abandoned_at_shutdown(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount(), shutdown_write_timeout=5.0)
    await storage.open(1, "demo")
    outcome: list[BaseException] = []

    async def create() -> None:
        try:
            await storage.create_group(record(G2))
        except StorageError as error:
            outcome.append(error)

    async with trio.open_nursery() as outer:
        async with trio.open_nursery() as nursery:
            await nursery.start(storage.serve)
            group = await start_group(storage, G1)
            disk.sync_seconds = math.inf
            group.write(*entries(G1, 1, 2))
            outer.start_soon(create)
            await trio.sleep(100)
            start = trio.current_time()
            nursery.cancel_scope.cancel()
        assert trio.current_time() - start == pytest.approx(5.0)
    (error,) = group.listener.heard
    assert isinstance(error, StorageError)
    assert error.kind == "hung"
    assert outcome == [error], "who waits is told that the outcome is unknown"
    assert storage.sync_age() == math.inf
    await storage.aclose()
    disk.sync_seconds = 0.0
    with pytest.raises(StorageError, match="another node") as caught:
        await wal(disk.mount()).open(1, "demo")
    assert caught.value.kind == "locked", "the lock is kept until the process ends"
    disk.kill()
    await wal(disk.mount()).open(1, "demo")


async def test_sync_point_reports_completion_once_on_success_or_failure() -> None:
    told: list[str] = []
    for act in ("durable", "fail"):
        mark = SyncPoint(
            lambda: told.append("durable"), lambda act=act: told.append(f"end of {act}")
        )  # type: ignore[misc]  # the default binds it
        for _ in range(2):
            mark.durable() if act == "durable" else mark.fail(StorageError("closed", "", ""))
    assert told == ["durable", "end of durable", "end of fail"]


async def test_closing_works_while_cancelled(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    await storage.open(1, "demo")
    with trio.CancelScope() as scope:
        scope.cancel()
        await storage.aclose()
    assert scope.cancelled_caught
    await wal(disk.mount()).open(1, "demo")


async def test_a_cancelled_open_releases_the_directory(disk: SimulatedDisk) -> None:
    for verb in (
        "lock",
        "mkdir",
        "list",
        "create",
        "write",
        "sync",
        "rename",
        "sync_directory",
        "read",
    ):
        Gate(disk, verb)
        with trio.move_on_after(1):
            await wal(disk.mount()).open(1, "demo")
        disk.hook = None
        storage = wal(disk.mount())
        await storage.open(1, "demo")
        await storage.aclose()


# -- creating and removing groups ------------------------------------------------------------------


async def test_cancelled_create_may_take_effect_and_can_be_retried(
    disk: SimulatedDisk,
) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        gate = Gate(disk, "sync")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.create_group, record(G1))
            await gate.reached.wait()
            nursery.cancel_scope.cancel()
        assert 1 not in storage.recovered
        before = storage.sync_count
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.create_group, record(G1))
            await trio.testing.wait_all_tasks_blocked()
            gate.may_pass.set()
        assert storage.recovered[1].record == record(G1)
        await storage.create_group(record(G1))
        assert storage.sync_count == before + 1, "it was written once"
    disk.crash("none")
    assert (await read(disk)).groups[1].record == record(G1)


async def test_create_waits_for_the_tombstone_of_a_pending_removal(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        await storage.create_group(record(G1))
        gate = Gate(disk, "sync")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.remove_group, G1)
            await gate.reached.wait()
            nursery.cancel_scope.cancel()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.create_group, record(GroupKey(1, 2)))
            await trio.testing.wait_all_tasks_blocked()
            gate.may_pass.set()
        assert storage.recovered[1].record == record(GroupKey(1, 2))
    disk.crash("none")
    found = (await read(disk)).groups[1]
    assert found.failure is None
    assert found.record == record(GroupKey(1, 2))


async def test_writes_before_a_removal_do_not_reappear(disk: SimulatedDisk) -> None:
    storage = wal(disk.mount())
    async with serving(storage):
        group = await start_group(storage, G1)
        group.write(*entries(G1, 1, 9), state=HardState(3, 1))
        await storage.remove_group(G1)
        anew = await start_group(storage, GroupKey(1, 2))
        await anew.write_and_wait(state=HardState(1, 2))
        assert group.listener.heard == []
    found = (await read(disk)).groups[1]
    assert found.durable.hard_state == HardState(1, 2)
    assert list(found.durable.entries) == []
