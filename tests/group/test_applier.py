"""The applier: commands, and the restores and views that run between them."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import trio

import trioraft
from tests.support.group.applier import AT, Bench
from tests.support.group.taking_kit import (
    BlockingRecorder,
    Caller,
    RealGate,
    Recorder,
    encoded,
    entry,
    until,
)
from trioraft import ApplyContext, StateMachineError, StorageError
from trioraft._errors import CorruptSnapshotError, SnapshotError
from trioraft._types import EntryId
from trioraft.core import Entry, EntryKind
from trioraft.group._applier import SLICE, SLICE_SECONDS
from trioraft.group._views import IndexPassedError
from trioraft.sessions._waiter import Question


class TestCommands:
    async def test_results_and_declared_errors_reach_their_callers(self) -> None:
        bench = Bench(Recorder())
        good, bad = Caller(), Caller()
        bench.proposals.add(good, EntryId(1, 1))
        bench.proposals.add(bad, EntryId(1, 2))
        bench.applier.add([entry(1), entry(2, "declared"), entry(3, kind=EntryKind.NOOP)])
        await bench.turn()
        assert good.result == "x"
        assert isinstance(bad.error, ValueError)
        assert bench.applier.applied_index == 3
        assert bench.machine.seen == [(1, "x")], "a no-op is not the machine's business"

    @pytest.mark.parametrize(
        "error", [MemoryError(), RecursionError(), ImportError(), OSError(errno.EIO, "no")]
    )
    async def test_a_process_local_error_is_not_a_result_even_if_declared(
        self, error: Exception
    ) -> None:
        class Failing(Recorder):
            declared_errors = (Exception,)

            def apply(self, command: Any, context: ApplyContext) -> Any:
                raise error

        bench, caller = Bench(Failing()), Caller()
        bench.proposals.add(caller, EntryId(1, 1))
        bench.applier.add([entry(1)])
        with pytest.raises(StateMachineError):
            await bench.turn()
        assert (bench.applier.applied_index, caller.error) == (0, None)

    async def test_a_long_replay_is_done_in_slices(self, monkeypatch: pytest.MonkeyPatch) -> None:
        # Freeze the clock, or a busy host would end a slice early.
        monkeypatch.setattr("trioraft.group._applier.perf_counter", lambda: 0.0)
        bench = Bench(Recorder())
        bench.applier.add([entry(i) for i in range(1, 2 * SLICE + 2)])
        for done in (SLICE, 2 * SLICE, 2 * SLICE + 1):
            await bench.turn()
            assert bench.applier.applied_index == done
        assert bench.wakes == 2, "woken for the rest, and not after it"

    async def test_slow_code_on_the_event_loop_is_reported(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        passed = [0.0]
        for module in ("_applier", "_queries", "_views"):
            monkeypatch.setattr(f"trioraft.group.{module}.perf_counter", lambda: passed[0])

        class Slow(Recorder):
            def apply(self, command: Any, context: ApplyContext) -> Any:
                passed[0] += command
                return super().apply(command, context)

            def query(self, query: Any) -> Any:
                passed[0] += query

            def snapshot(self) -> Iterable[Any]:
                passed[0] += 3
                return []

        class SlowInThread(Slow):
            blocking = True

        for machine in (Slow(), SlowInThread()):
            bench = Bench(machine)
            bench.applier.add([entry(1, 0.01), entry(2, 0.02), entry(3, 2), entry(4, 0.04)])
            bench.applier.views.request(lambda index: None, machine.snapshot)
            for _ in range(3):
                await bench.turn()
            for seconds, index in (0.01, 0), (4, 0), (5, 5):
                bench.applier.queries.ask(
                    index, Question(seconds, Caller(), bench.applier.queries.ask)
                )
            bench.applier.add([entry(5, 0.01), entry(6, 0.01)])
            await bench.turn()
            assert bench.applier.applied_index == 6
            named = [
                ("Slow.snapshot()", 3),
                ("Slow.apply()", 2),
                ("Slow.query()", 4),
                ("Slow.query()", 5),
            ]
            assert [(code, round(seconds)) for code, seconds in bench.slow] == (
                [] if machine.blocking else named
            )

    async def test_a_stalled_process_is_not_blamed_on_the_state_machine(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        passed = iter(range(100))
        monkeypatch.setattr("trioraft.group._applier.perf_counter", lambda: next(passed))
        bench = Bench(Recorder())
        bench.applier.add(
            [entry(1, kind=EntryKind.NOOP), Entry(2, 1, EntryKind.CONFIGURATION, b"\xff"), entry(3)]
        )
        for _ in range(3):
            await bench.turn()
        assert [code for code, _ in bench.slow] == ["Recorder.apply()"], (
            "for the third, which is its command"
        )

    async def test_applied_bytes_are_counted(self) -> None:
        bench = Bench(Recorder())
        entries = [entry(1, "one"), entry(2, "three"), entry(3, kind=EntryKind.NOOP)]
        bench.applier.add(entries)
        await bench.turn()
        assert bench.applier.applied_bytes == sum(len(each.payload) for each in entries)

    @pytest.mark.parametrize("machine", [Recorder, BlockingRecorder])
    async def test_an_undeclared_exception_names_its_index_and_keeps_what_was_done_before(
        self, machine: type[Recorder]
    ) -> None:
        bench = Bench(machine())
        bench.applier.add([entry(1), entry(2, "bug"), entry(3)])
        with pytest.raises(StateMachineError) as caught:
            await bench.turn()
            await bench.turn()  # an error in a thread surfaces one step later
        assert caught.value.index == 2
        assert isinstance(caught.value.__cause__, RuntimeError)
        assert bench.applier.applied_index == 1

    async def test_an_undecodable_command_stops_the_group(self) -> None:
        bench = Bench(Recorder())
        bench.applier.add([Entry(1, 1, EntryKind.COMMAND, b"\xc1")])
        with pytest.raises(StateMachineError):
            await bench.turn()

    async def test_a_blocking_state_machine_applies_one_batch_at_a_time_in_a_thread(self) -> None:
        bench, caller = Bench(BlockingRecorder()), Caller()
        bench.proposals.add(caller, EntryId(1, 2))
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                bench.applier.add([entry(1), entry(2)])
                bench.applier.work(nursery)
                assert bench.applier.applied_index == 0
                bench.applier.add([entry(3)])
                bench.applier.work(nursery)  # the first batch still runs
        assert bench.applier.applied_index == 2
        assert caller.result == "x"
        assert bench.wakes
        await bench.turn()
        assert bench.applier.applied_index == 3

    @pytest.mark.real
    async def test_a_slow_commands_result_is_delivered_before_the_batch_ends(self) -> None:
        with RealGate() as gate:
            bench, first, last = Bench(Sleepy(gate)), Caller(), Caller()
            bench.proposals.add(first, EntryId(1, 1))
            bench.proposals.add(last, EntryId(1, 3))
            bench.applier.add([entry(1, "sleep"), entry(2, "wait"), entry(3)])
            with trio.fail_after(10):
                async with trio.open_nursery() as nursery:
                    bench.applier.work(nursery)
                    await gate.reached()
                    await until(lambda: bench.wakes)
                    bench.applier.work(nursery)
                    assert (first.result, last.result, bench.applier.applied_index) == (
                        "sleep",
                        None,
                        1,
                    )
                    gate.open()
            assert last.result == "x"

    @pytest.mark.real
    async def test_a_query_need_not_wait_for_a_slow_batch(self) -> None:
        with RealGate() as gate:
            bench, caller = Bench(Sleepy(gate)), Caller()
            bench.applier.add(
                [entry(1, "wait"), entry(2, "sleep"), *(entry(index) for index in range(3, 10))]
            )
            with trio.fail_after(10):
                async with trio.open_nursery() as nursery:
                    bench.applier.work(nursery)
                    await gate.reached()
                    bench.applier.queries.ask(
                        0, Question("how many", caller, bench.applier.queries.ask)
                    )
                    gate.open()
            assert bench.applier.applied_index == 2
            await bench.turn()
            assert (caller.result, bench.applier.applied_index) == (2, 9), (
                "and what was left comes behind it, in order"
            )
            assert [index for index, _ in bench.machine.seen] == list(range(1, 10))

    @pytest.mark.real
    async def test_a_slow_inline_state_machine_yields_between_commands(self) -> None:
        bench = Bench(Dozing())
        bench.applier.add([entry(1, "sleep"), entry(2)])
        await bench.turn()
        assert (bench.applier.applied_index, bench.wakes) == (1, 1)
        await bench.turn()
        assert bench.applier.applied_index == 2

    @pytest.mark.real
    async def test_one_slow_command_does_not_mark_the_state_machine_as_slow(self) -> None:
        bench = Bench(Dozing())
        for index, command in enumerate(["x", "sleep", "x"], 1):
            bench.applier.add([entry(index, command)])
            await bench.turn()
            assert bench.applier.pace < SLICE_SECONDS / 2
        for index in (4, 5):
            bench.applier.add([entry(index, "sleep")])
            await bench.turn()
        assert bench.applier.pace >= SLICE_SECONDS

    async def test_index_waiters_are_notified(self) -> None:
        bench = Bench(Recorder())
        first, second, late = Caller(), Caller(), Caller()
        bench.applier.notify(2, second)
        bench.applier.notify(1, first)
        bench.applier.notify(9, late)
        first.result = second.result = "waiting"
        bench.applier.add([entry(1), entry(2)])
        await bench.turn()
        assert (first.result, second.result) == (1, 2)
        bench.applier.close(trioraft.GroupStoppedError(7))
        assert isinstance(late.error, trioraft.GroupStoppedError)


class Dozing(Recorder):
    """A state machine with a command that takes a whole time slice."""

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "sleep":
            time.sleep(SLICE_SECONDS)
        return super().apply(command, context)


class Sleepy(Dozing):
    """A blocking `Dozing`, with another command that waits for the test."""

    blocking = True

    def __init__(self, gate: RealGate) -> None:
        super().__init__()
        self.gate = gate

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "wait":
            self.gate.pass_through()
        return super().apply(command, context)

    def query(self, query: Any) -> int:
        return len(self.seen)


class Slow(BlockingRecorder):
    """A blocking state machine that can wait at a gate, and that detects concurrent calls."""

    def __init__(self, gate: RealGate) -> None:
        super().__init__()
        self.gate = gate
        self.at_once = threading.Lock()
        self.threads: set[int | None] = set()

    def apply(self, command: Any, context: ApplyContext) -> Any:
        with self._alone():
            if command == "wait":
                self.gate.pass_through()
            return super().apply(command, context)

    def snapshot(self) -> Iterable[Any]:
        with self._alone():
            self.threads.add(threading.current_thread().ident)
            if self.seen[-1][1] == "view waits":
                self.gate.pass_through()
            return super().snapshot()

    def restore(self, records: Iterator[Any]) -> None:
        with self._alone():
            super().restore(records)

    def _alone(self) -> Slow:
        return self

    def __enter__(self) -> None:
        if not self.at_once.acquire(blocking=False):
            raise RuntimeError("two things at once")

    def __exit__(self, *_: object) -> None:
        self.at_once.release()


class TestRestoring:
    @pytest.mark.parametrize("machine", [Recorder, BlockingRecorder])
    async def test_rd_5_a_snapshot_replaces_the_state_and_wakes_waiters(
        self, machine: type[Recorder]
    ) -> None:
        bench = Bench(machine())
        bench.shelf.files[AT] = encoded([[9, "from afar"]], AT)
        in_it, behind_it, reader, late = Caller(), Caller(), Caller(), Caller()
        bench.proposals.add(in_it, EntryId(1, 9))
        bench.proposals.add(behind_it, EntryId(2, 11))
        bench.applier.notify(10, reader)
        bench.applier.notify(12, late)
        reader.result = late.result = "waiting"
        bench.applier.add([entry(1), entry(2)])
        bench.applier.restore(AT)
        bench.applier.add([entry(11, "after", term=2)])
        await bench.turn()
        assert bench.applier.applied_index == 10
        assert bench.machine.seen == [(9, "from afar")]
        assert isinstance(in_it.error, trioraft.OutcomeUnknownError)
        assert reader.result == 10
        await bench.turn()
        assert bench.machine.seen == [(9, "from afar"), (11, "after")]
        assert behind_it.result == "after"
        assert late.result == "waiting"

    async def test_the_applied_index_advances_only_after_the_startup_restore(self) -> None:
        bench, reader = Bench(Recorder()), Caller()
        bench.shelf.files[AT] = encoded([[9, "kept"]], AT)
        bench.applier.begin(AT.index, AT)
        assert bench.wakes == 1, (
            "nobody else would wake the driver of a group that has just started"
        )
        reader.result = "waiting"
        bench.applier.notify(10, reader)
        assert (bench.applier.applied_index, reader.result) == (0, "waiting")
        await bench.turn()
        assert (bench.applier.applied_index, reader.result) == (10, 10)

    async def test_a_durable_state_machine_starts_at_its_stored_index(self) -> None:
        bench = Bench(Recorder())
        bench.applier.begin(12, None)
        assert bench.applier.applied_index == 12

    @pytest.mark.real
    async def test_a_batch_that_runs_is_finished_first(self) -> None:
        with RealGate() as gate:
            bench = Bench(Slow(gate))
            bench.shelf.files[AT] = encoded([[9, "from afar"]], AT)
            caller = Caller()
            bench.proposals.add(caller, EntryId(1, 1))
            with trio.fail_after(10):
                async with trio.open_nursery() as nursery:
                    bench.applier.add([entry(1, "wait"), entry(2)])
                    bench.applier.work(nursery)
                    await gate.reached()
                    bench.applier.restore(AT)
                    bench.applier.work(nursery)
                    gate.open()
            assert bench.applier.applied_index == 2
            assert caller.result == "wait", "it was applied, and this is its result"
            await bench.turn()
            assert bench.applier.applied_index == 10
            assert bench.machine.seen == [(9, "from afar")]

    async def test_nothing_is_applied_after_a_corrupt_snapshot(self) -> None:
        bench = Bench(Recorder())
        data = encoded([[9, "from afar"]], AT)
        bench.shelf.files[AT] = data[:40] + bytes([data[40] ^ 1]) + data[41:]
        waiting = Caller()
        waiting.result = "waiting"
        bench.applier.notify(10, waiting)
        bench.applier.restore(AT)
        bench.applier.add([entry(11)])
        await bench.turn()
        assert (bench.applier.applied_index, waiting.result) == (0, "waiting")
        with pytest.raises(CorruptSnapshotError):
            await bench.turn()

    async def test_a_newer_snapshot_replaces_a_deleted_one(self) -> None:
        bench = Bench(Recorder())
        newer = EntryId(2, 20)
        bench.shelf.files[newer] = encoded([[19, "newer"]], newer)
        bench.applier.restore(AT)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                bench.applier.work(nursery)
                bench.applier.restore(newer)
        await bench.turn()
        assert bench.applier.applied_index == 20
        assert bench.machine.seen == [(19, "newer")]

    async def test_a_missing_snapshot_fails_the_group(self) -> None:
        bench = Bench(Recorder())
        bench.applier.restore(AT)
        await bench.turn()
        with pytest.raises(StorageError) as caught:
            await bench.turn()
        assert caught.value.kind == "missing"

    @pytest.mark.real
    @pytest.mark.parametrize("opened", [True, False])
    async def test_an_interrupted_restore_does_not_advance_the_applied_index(
        self, opened: bool
    ) -> None:
        with RealGate() as gate:

            class Hanging(Recorder):
                def restore(self, records: Iterator[Any]) -> None:
                    super().restore(records)
                    gate.pass_through()

            bench, caller = Bench(Hanging()), Caller()
            bench.shelf.files[AT] = encoded([[9, "x"]], AT)
            bench.proposals.add(caller, EntryId(1, 5))
            bench.applier.restore(AT)
            with trio.fail_after(10):
                async with trio.open_nursery() as nursery:
                    bench.applier.work(nursery)
                    await gate.reached()
                    bench.applier.close(trioraft.GroupStoppedError(7))
                    if opened:
                        gate.open()
            assert bench.applier.applied_index == 0
            assert caller.error is None, "whoever stops the group answers its callers"


class TestViews:
    @pytest.mark.parametrize("machine", [Recorder, BlockingRecorder])
    async def test_a_view_shows_exactly_what_was_applied(self, machine: type[Recorder]) -> None:
        bench = Bench(machine())
        total = 3 * SLICE
        bench.applier.add([entry(i) for i in range(1, total + 1)])
        seen: list[tuple[int, int]] = []

        async def look() -> None:
            for _ in range(2):
                index, view = await bench.applier.views.take(lambda index: index)
                seen.append((index, len(list(view)) - 1))
                await trio.sleep(0.002)

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(look)
                while len(seen) < 2 or bench.applier.applied_index < total:
                    bench.applier.work(nursery)
                    await trio.sleep(0.002)
        assert all(index == count for index, count in seen)

    @pytest.mark.real
    async def test_a_blocking_view_is_taken_in_a_thread_between_batches(self) -> None:
        with RealGate() as gate:
            machine = Slow(gate)
            bench = Bench(machine)
            views: list[Any] = []

            async def look() -> None:
                views.append(await bench.applier.views.take(lambda index: index))

            with trio.fail_after(10):
                async with trio.open_nursery() as nursery:
                    bench.applier.add([entry(1, "wait"), entry(2)])
                    bench.applier.work(nursery)
                    await gate.reached()
                    nursery.start_soon(look)
                    await trio.sleep(0.01)
                    bench.applier.add([entry(3)])
                    bench.applier.work(nursery)
                    assert not views
                    gate.open()
                    while bench.applier.applied_index < 3:
                        bench.applier.work(nursery)
                        await trio.sleep(0.001)
            index, view = views[0]
            assert index == len(list(view)) - 1
            assert threading.main_thread().ident not in machine.threads

    @pytest.mark.real
    async def test_no_batch_runs_while_a_view_is_taken_in_the_thread(self) -> None:
        with RealGate() as gate:
            bench = Bench(Slow(gate))
            views: list[Any] = []

            async def look() -> None:
                views.append(await bench.applier.views.take(lambda index: index))

            bench.applier.add([entry(1, "view waits")])
            await bench.turn()
            with trio.fail_after(10):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(look)
                    await trio.sleep(0.01)
                    bench.applier.work(nursery)
                    await gate.reached()
                    bench.applier.add([entry(2)])
                    bench.applier.work(nursery)
                    assert bench.applier.applied_index == 1
                    gate.open()
            await bench.turn()
            assert bench.applier.applied_index == 2
            assert views[0][0] == 1
            assert list(views[0][1]) == [0, (1, "view waits")], (
                "no sessions, then the machine's records"
            )

    async def test_a_view_waits_for_a_restore(self) -> None:
        bench = Bench(Recorder())
        bench.shelf.files[AT] = encoded([[9, "from afar"]], AT)
        bench.applier.restore(AT)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                views: list[Any] = []

                async def look() -> None:
                    views.append(await bench.applier.views.take(lambda index: index))

                nursery.start_soon(look)
                await trio.sleep(0.01)
                while not views:
                    bench.applier.work(nursery)
                    await trio.sleep(0.001)
        assert views[0][0] == 10
        assert list(views[0][1]) == [0, (9, "from afar")]

    # On the event loop, SystemExit really exits, so that case is omitted.
    @pytest.mark.parametrize(
        "blocking, error",
        [(False, RuntimeError("no")), (True, RuntimeError("no")), (True, SystemExit(1))],
        ids=["inline", "thread", "exit"],
    )
    async def test_an_error_in_snapshot_reaches_only_its_caller(
        self, blocking: bool, error: BaseException
    ) -> None:
        class Failing(Recorder):
            def snapshot(self) -> Iterable[Any]:
                raise error

        Failing.blocking = blocking
        bench = Bench(Failing())
        bench.applier.add([entry(1)])
        await bench.turn()
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:

                async def look() -> None:
                    with pytest.raises(
                        RuntimeError if isinstance(error, Exception) else SnapshotError
                    ):
                        await bench.applier.views.take(lambda index: index)

                nursery.start_soon(look)
                await trio.sleep(0.01)
                bench.applier.work(nursery)
        bench.applier.add([entry(2)])
        await bench.turn()
        assert bench.applier.applied_index == 2

    async def test_a_view_request_can_be_cancelled_and_fails_on_stop(self) -> None:
        bench = Bench(Recorder())
        with trio.fail_after(10):
            with trio.move_on_after(0.01):
                await bench.applier.views.take(lambda index: index)
            async with trio.open_nursery() as nursery:
                bench.applier.work(nursery)  # and takes no view for a caller that has left

                async def look() -> None:
                    with pytest.raises(trioraft.GroupStoppedError):
                        await bench.applier.views.take(lambda index: index)

                nursery.start_soon(look)
                await trio.sleep(0.01)
                bench.applier.close(trioraft.GroupStoppedError(7))


class TestStates:
    """The state machine is inspected at an exact applied index, and is not used while diverged."""

    @pytest.mark.parametrize("machine", [Recorder, BlockingRecorder])
    async def test_the_state_at_an_index_is_captured_before_more_is_applied(
        self, machine: type[Recorder]
    ) -> None:
        bench = Bench(machine())
        seen = [
            bench.applier.views.request(lambda index: index, lambda: len(bench.machine.seen), at=at)
            for at in (3, 5, 5, 9)
        ]
        bench.applier.add([entry(i) for i in range(1, 8)])
        with trio.fail_after(10):
            while bench.applier.applied_index < 7:
                await bench.turn()
            assert [await request.waiter.wait() for request in seen[:3]] == [(3, 3), (5, 5), (5, 5)]
            late = bench.applier.views.request(lambda index: index, lambda: None, at=6)
            await bench.turn()
            with pytest.raises(IndexPassedError):
                await late.waiter.wait()
            bench.wakes = 0
            await bench.turn()
            assert not bench.wakes, "what is wanted of an index to come needs no turns"

    @pytest.mark.parametrize("machine", [Recorder, BlockingRecorder])
    async def test_a_diverged_state_machine_is_halted_until_restored(
        self, machine: type[Recorder]
    ) -> None:
        bench = Bench(machine())
        applier = bench.applier
        applier.add([entry(i) for i in range(1, 11)])
        while applier.applied_index < 10:
            await bench.turn()
        proposal, due, stale, later, barrier = (Caller() for _ in range(5))
        bench.proposals.add(proposal, EntryId(1, 11))
        applier.halt(ValueError("astray"))
        assert isinstance(proposal.error, trioraft.OutcomeUnknownError)
        applier.queries.ask(10, Question("x", due, applier.queries.ask))
        applier.queries.ask(0, Question("x", stale, applier.queries.ask))
        applier.notify(10, barrier)
        applier.notify(12, later)
        assert (
            str(due.error),
            str(stale.error),
            barrier.result,
            applier.queries.may_answer(0),
        ) == (
            "astray",
            "astray",
            None,
            False,
        )
        applier.add([entry(11)])
        await bench.turn()
        assert applier.applied_index == 10
        # The snapshot's last entry is already applied, but to a diverged state. It counts as
        # unapplied until the restore finishes.
        bench.shelf.files[AT] = encoded([[10, "from afar"]], AT)
        applier.restore(AT)
        assert applier.applied_index == 9
        applier.add([entry(11), entry(12)])
        for _ in range(3):
            await bench.turn()
        assert (applier.halted, applier.applied_index, barrier.result, later.result) == (
            None,
            12,
            10,
            12,
        )
        assert bench.machine.seen == [(10, "from afar"), (11, "x"), (12, "x")]
