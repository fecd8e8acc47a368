"""Calls, context managers and iterators through the bridge, on asyncio."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

import pytest

import trioraft
from tests.support.bridge.things import Lost, Things
from trioraft import OutcomeUnknownError, TransportError
from trioraft.bridge import _asyncio, open_on_asyncio
from trioraft.bridge._asyncio import AsyncioGateway
from trioraft.bridge._thread import Bridge

pytestmark = pytest.mark.real


def run(body: Callable[[Any, Things], Awaitable[None]]) -> None:
    """Run `body` on asyncio, passing it a proxy and the object behind the proxy."""

    async def main() -> None:
        async with asyncio.timeout(20):
            async with open_things() as things:
                await body(things, things._target)
        assert "trioraft" not in {thread.name for thread in threading.enumerate()}

    asyncio.run(main())


@asynccontextmanager
async def open_things() -> AsyncIterator[Any]:
    async with open_on_asyncio(Things.opened(), is_node=False) as things:
        yield things
    assert things._target.log[-1] == "closed"


async def until(condition: Callable[[], object]) -> None:
    """Poll until the bridge's Trio loop has made `condition` true."""
    while not condition():
        await asyncio.sleep(0.001)


def test_creating_a_context_manager_does_not_wait_for_the_trio_loop() -> None:
    async def body(things: Any, inside: Things) -> None:
        created, waits = threading.Event(), []
        things._bridge.post(lambda: waits.append(created.wait(5)))
        holding = things.hold()
        with pytest.raises(TypeError, match="unknown"):
            things.hold(unknown=1)
        created.set()
        async with holding:
            assert waits == [True]

    run(body)


def test_methods() -> None:
    async def body(things: Any, inside: Things) -> None:
        assert isinstance(things, Things)
        assert things.name == "things"
        assert await asyncio.gather(*map(things.double, range(100))) == [*range(0, 200, 2)]
        async with asyncio.TaskGroup() as group:
            task = group.create_task(things.double(3))
        assert task.result() == 6
        with pytest.raises(Lost, match="in the loop"):
            await things.fail()
        assert things.thread() != threading.get_ident()
        assert await things.other().double(1) == 2
        with pytest.raises(AttributeError):
            things.none  # noqa: B018  # it raises

    run(body)


def test_a_cancelled_call_finishes_before_its_task_resumes() -> None:
    async def body(things: Any, inside: Things) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.02):
                await things.sleep()
        assert inside.log == ["asleep", "woken"]
        task = asyncio.create_task(things.sleep())
        await until(lambda: len(inside.log) == 3)
        task.cancel()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert inside.log[2:] == ["asleep", "woken"]
        never = asyncio.create_task(things.sleep())
        never.cancel()  # before it starts
        with pytest.raises(asyncio.CancelledError):
            await never
        assert len(inside.log) == 4

    run(body)


def test_an_exception_in_a_block_reaches_the_context_manager() -> None:
    async def body(things: Any, inside: Things) -> None:
        async with things.hold() as held:
            assert held == "it"
        with pytest.raises(ValueError, match="mine"):
            async with things.hold():
                raise ValueError("mine")
        async with things.hold():
            raise LookupError  # the context manager suppresses this one
        first, second, third = ["left"], ["ValueError", "left"], ["LookupError", "left"]
        assert inside.log == ["held", *first, "held", *second, "held", *third]

    run(body)


def test_a_block_is_cancelled_when_its_resource_is_lost() -> None:
    async def body(things: Any, inside: Things) -> None:
        cleaned_up = False
        with pytest.raises(Lost, match="while it was held"):
            async with things.hold():
                things.let_go()
                try:
                    await asyncio.sleep(30)
                finally:
                    assert "left" not in inside.log
                    await asyncio.sleep(0.01)
                    assert "left" not in inside.log, "the manager waits for the block"
                    cleaned_up = True
        assert cleaned_up
        task = asyncio.current_task()
        assert task is not None
        assert not task.cancelling()
        async with things.hold(is_told=False):
            await asyncio.sleep(30)
        assert not task.cancelling()

        async def clean_up() -> None:
            try:
                await asyncio.sleep(30)
            finally:  # the task is already cancelled here, and the block is cancelled again
                async with things.hold(is_told=False):
                    await asyncio.sleep(30)
                inside.log.append("cleaned up")

        cleaning = asyncio.create_task(clean_up())
        await asyncio.sleep(0)
        cleaning.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cleaning
        assert inside.log[-1] == "cleaned up"

    run(body)


def test_a_cancelled_block_stays_cancelled() -> None:
    async def body(things: Any, inside: Things) -> None:
        waits = 0

        async def hold(is_lost: bool) -> None:
            nonlocal waits
            async with things.hold(is_told=False):
                waits += 1
                if is_lost:
                    things.let_go()
                    with suppress(asyncio.CancelledError):
                        await asyncio.sleep(30)
                    waits += 1
                await asyncio.sleep(30)

        for is_lost, awaited in (False, 1), (True, 3):
            task = asyncio.create_task(hold(is_lost))
            await until(lambda awaited=awaited: waits == awaited)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert inside.log[-1] == "left"

    run(body)


def test_a_block_that_is_cancelled_while_it_is_entered_holds_nothing() -> None:
    async def body(things: Any, inside: Things) -> None:
        async def hold() -> None:
            async with things.hold():
                await asyncio.sleep(30)

        for pauses in range(40):  # cancel at every possible suspension point
            task = asyncio.create_task(hold())
            for _ in range(pauses):
                await asyncio.sleep(0)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        await until(lambda: inside.log.count("held") == inside.log.count("left"))

    run(body)


def test_the_end_of_a_block_can_be_cancelled() -> None:
    async def body(things: Any, inside: Things) -> None:
        async def stay() -> None:
            async with things.stay():
                pass

        task = asyncio.create_task(stay())
        await until(lambda: inside.log == ["stays"])
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert inside.log == ["stays", "ended"]

    run(body)


def test_misuse_raises() -> None:
    async def body(things: Any, inside: Things) -> None:
        assert repr(things) == "<Things, for asyncio>"
        with pytest.raises(AttributeError):
            things._private  # noqa: B018  # it raises
        held = things.hold()
        async with held:
            with pytest.raises(RuntimeError, match="in use by another `async with`"):
                await held.__aenter__()

    run(body)
    opening = trioraft.connect(["127.0.0.1:1"], cluster_id="demo").__aenter__()
    with pytest.raises(RuntimeError, match="no Trio or asyncio event loop is running"):
        opening.send(None)  # type: ignore[attr-defined]  # it is a coroutine


def test_iterations() -> None:
    async def body(things: Any, inside: Things) -> None:
        assert [number async for number in things.count(3)] == [0, 1, 2]
        async for _ in things.count(3):
            break
        await until(lambda: inside.log == ["counted", "counted"])
        async with aclosing(things.count(3)) as numbers:
            assert await anext(numbers) == 0
        assert len(inside.log) == 3

    run(body)


def test_a_cancelled_iteration_loses_nothing() -> None:
    async def body(things: Any, inside: Things) -> None:
        slow = things.slow()
        numbers: list[int] = []
        for attempt in range(10_000):
            if len(numbers) == 30:
                break
            slow.push()
            try:
                async with asyncio.timeout(0.0001 * (attempt % 20)):
                    numbers.append(await anext(slow))
            except TimeoutError:
                pass
        assert numbers == [*range(1, 31)]

    run(body)


def test_pending_tasks_fail_when_the_connection_closes() -> None:
    async def main() -> None:
        async def hold(things: Any) -> None:
            async with things.hold():
                await things.sleep()

        async with asyncio.timeout(20):
            async with open_on_asyncio(Things.opened(), is_node=False) as things:
                tasks = [asyncio.create_task(each) for each in (things.sleep(), hold(things))]
                await until(lambda: things._target.log.count("asleep") == 2)
            for task in tasks:
                with pytest.raises(OutcomeUnknownError, match="the connection was closed"):
                    await task
            with pytest.raises(TransportError, match="closed before this call"):
                await things.double(1)

    asyncio.run(main())


class Clock:
    """A fake `time` module."""

    now = used = 0.0

    def __init__(self) -> None:
        self.pauses = 0

    def perf_counter(self) -> float:
        return self.now

    def thread_time(self) -> float:
        return self.used

    def sleep(self, seconds: float) -> None:
        self.pauses += 1


def test_a_busy_loop_yields_the_gil(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unless a busy asyncio loop yields the GIL, a call through the bridge takes seconds."""
    clock = Clock()
    monkeypatch.setattr(_asyncio, "time", clock)

    async def main() -> None:
        gateway = AsyncioGateway(Bridge())
        delays: list[float] = []
        monkeypatch.setattr(gateway.loop, "call_later", lambda delay, _: delays.append(delay))
        gateway.yield_gil()
        for elapsed, used, is_busy in (
            (0.05, 0.02, False),
            (0.05, 0.05, True),  # CPU-bound for the whole interval
            (0.001, 0.0005, False),
            (0.06, 0.001, True),  # late, as when other processes compete for the CPU
        ):
            before = clock.pauses
            clock.now, clock.used = clock.now + elapsed, clock.used + used
            gateway.yield_gil()
            assert clock.pauses == before + is_busy
            assert (delays[-1] < 0.01) is is_busy

    asyncio.run(main())


@pytest.mark.parametrize("is_orderly", [True, False])
def test_an_unclosed_connection_does_not_block_shutdown(is_orderly: bool) -> None:
    """Shutdown does not wait for a block whose task or event loop is gone."""

    async def main() -> tuple[Any, Any]:
        opened = open_on_asyncio(Things.opened(), is_node=False)
        things = await opened.__aenter__()
        await things.hold().__aenter__()
        return opened, things

    begun = time.monotonic()
    loop = asyncio.new_event_loop()
    opened, things = loop.run_until_complete(main())
    if is_orderly:  # as `asyncio.run` does
        loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()
    things._gateway.bridge.end()
    assert things._target.log[-1] == "left"
    assert time.monotonic() < begun + 8
    del opened


def test_each_event_loop_needs_its_own_connection() -> None:
    async def body(things: Any, inside: Things) -> None:
        def elsewhere() -> None:
            with pytest.raises(RuntimeError, match="open one in each loop"):
                asyncio.run(things.double(1))

        await asyncio.to_thread(elsewhere)

    run(body)
