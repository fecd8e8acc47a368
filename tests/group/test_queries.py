"""When and in which thread queries run, and which index they reflect."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import trio
import trio.testing

import trioraft
from tests.support.group.applier import AT, Bench
from tests.support.group.taking_kit import BlockingRecorder, Caller, Recorder, encoded, entry
from trioraft import ApplyContext, QueryFailedError
from trioraft.sessions._waiter import Question


class Asked(Recorder):
    def query(self, query: Any) -> Any:
        if isinstance(query, BaseException):
            raise query
        return len(self.seen)


class BlockingAsked(BlockingRecorder, Asked):
    """Records the thread that runs each query."""

    def __init__(self) -> None:
        super().__init__()
        self.threads: list[int] = []

    def query(self, query: Any) -> Any:
        self.threads.append(threading.get_ident())
        return super().query(query)


def ask(bench: Bench, index: int, query: Any = None) -> Caller:
    caller = Caller()
    question = Question(query, caller, bench.applier.queries.ask)
    caller.question = question  # type: ignore[attr-defined]  # attached by `ask`
    question.succeed(index)
    return caller


async def test_an_inline_machine_is_asked_at_once_and_never_before_its_index() -> None:
    bench = Bench(Asked())
    assert ask(bench, 0).result == 0
    early, late = ask(bench, 2), ask(bench, 9)
    bench.applier.add([entry(1), entry(2), entry(3)])
    await bench.turn()
    assert early.result == 2, "between two commands, and not after the batch"
    assert (late.result, late.error) == (None, None)
    assert ask(bench, 3).result == 3
    # The fast-path check agrees.
    assert [bench.applier.queries.may_answer(index) for index in (2, 3, 4)] == [True, True, False]


@pytest.mark.parametrize(
    ("raised", "arrives"),
    [
        (ValueError("a"), ValueError),
        (KeyError("b"), QueryFailedError),
        (MemoryError(), QueryFailedError),
        (SystemExit(), QueryFailedError),
        (GeneratorExit(), QueryFailedError),
    ],
)
@pytest.mark.parametrize("machine", [Asked, BlockingAsked])
async def test_a_query_error_reaches_the_caller_and_does_not_stop_the_group(
    machine: type[Recorder], raised: BaseException, arrives: type[Exception]
) -> None:
    bench = Bench(machine())
    caller = ask(bench, 0, raised)
    await bench.turn()
    assert type(caller.error) is arrives
    if isinstance(caller.error, QueryFailedError):
        assert (caller.error.class_name, caller.error.text) == (type(raised).__name__, str(raised))
        assert caller.error.__cause__ is raised
    bench.applier.add([entry(1)])
    await bench.turn()
    assert bench.applier.applied_index == 1


async def test_keyboard_interrupt_in_a_query_propagates() -> None:
    bench = Bench(Asked())
    with pytest.raises(KeyboardInterrupt):
        ask(bench, 0, KeyboardInterrupt())


async def test_due_blocking_queries_run_in_one_thread_hop() -> None:
    machine = BlockingAsked()
    bench = Bench(machine)
    callers = [ask(bench, 0) for _ in range(5)]
    assert bench.wakes == 5
    await bench.turn()
    assert [caller.result for caller in callers] == [0] * 5
    assert len(set(machine.threads)) == 1
    assert machine.threads[0] != threading.get_ident()


async def test_queries_do_not_starve_commands() -> None:
    bench = Bench(BlockingAsked())
    bench.applier.add([entry(1), entry(2)])
    caller = ask(bench, 0)
    await bench.turn()
    assert bench.applier.applied_index == 2, "in the same hop"
    assert caller.result == 0
    assert caller.question.applied_index == 0, "and it says what it showed"  # type: ignore[attr-defined]  # attached by `ask`


async def test_a_query_waits_for_a_restore_and_sees_its_state() -> None:
    bench = Bench(Asked())
    bench.shelf.files[AT] = encoded([[9, "from afar"], [10, "too"]], AT)
    in_it = ask(bench, 7)
    bench.applier.restore(AT)
    at_once = ask(bench, 0)
    assert at_once.result is None, "the state is about to be another"
    await bench.turn()
    await bench.turn()
    assert (in_it.result, at_once.result) == (2, 2)
    assert at_once.question.applied_index == AT.index  # type: ignore[attr-defined]  # attached by `ask`


@pytest.mark.real
@pytest.mark.parametrize("index", [0, 5])
async def test_a_cancelled_query_never_runs(index: int) -> None:
    machine = BlockingAsked()
    bench = Bench(machine)
    caller = ask(bench, index)
    question = caller.question  # type: ignore[attr-defined]  # attached by `ask`
    bench.applier.forget(question)
    assert bench.applier.waiting == 0
    bench.applier.add([entry(n) for n in range(1, 6)])
    await bench.turn()
    assert machine.threads == []
    assert (caller.result, caller.error) == (None, None)


class Held(BlockingAsked):
    def __init__(self) -> None:
        super().__init__()
        self.is_reached, self.may_go = threading.Event(), threading.Event()

    def apply(self, command: Any, context: ApplyContext) -> Any:
        self.is_reached.set()
        self.may_go.wait(10)
        return super().apply(command, context)


@pytest.mark.real
async def test_a_stop_fails_running_due_and_waiting_queries() -> None:
    machine = Held()
    bench = Bench(machine, patience=5)
    try:
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                callers = [ask(bench, 0)]
                bench.applier.add([entry(1)])
                bench.applier.work(nursery)
                await trio.to_thread.run_sync(machine.is_reached.wait)
                callers += [ask(bench, 0), ask(bench, 9)]
                bench.applier.close(trioraft.GroupStoppedError(7))
                told = [caller.error for caller in callers]
                machine.may_go.set()
    finally:
        machine.may_go.set()
    assert [type(error) for error in told] == [trioraft.GroupStoppedError] * 3
    assert [caller.error for caller in callers] == told, "once"
    assert [caller.result for caller in callers] == [None] * 3
    assert isinstance(ask(bench, 0).error, trioraft.GroupStoppedError)
    with trio.fail_after(5), pytest.raises(trioraft.GroupStoppedError):
        await bench.applier.wait_applied(0)
