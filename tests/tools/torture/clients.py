"""Runs the same programs on a Trio, an asyncio and a blocking client, and records their calls."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, Literal, NamedTuple, Self, TypeVar

import attrs
import trio

import trioraft
import trioraft.blocking
from tests.tools.lifecycle.blocking import AsyncProxy, run_to_end
from tests.tools.transactions.workload import NO_EFFECT

now: Final = itertools.count().__next__
"""Numbers the events of all threads in real-time order."""


class Backup(NamedTuple):
    """The events at which a backup began and ended."""

    began: float
    ended: float


@attrs.define(kw_only=True)
class Attempt:
    """A call, as its caller saw it. Each workload adds its arguments."""

    began: float = attrs.Factory(now)
    ended: float = math.inf
    outcome: Literal["done", "no effect", "unknown"] = "unknown"
    result: Any = None

    def forgotten(self) -> Self:
        return attrs.evolve(self, ended=math.inf, outcome="unknown", result=None)


A = TypeVar("A", bound=Attempt)


def as_of(attempts: Iterable[A], backup: Backup | None) -> list[A]:
    """Return the history that leads to a backup, or all of it for None.

    A backup may or may not contain a call that overlaps it. That includes a transaction that was
    aborted later, because the restored cluster decides it again.
    """
    if backup is None:
        return [*attempts]
    earlier = (each for each in attempts if each.began < backup.ended)
    return [each if each.ended < backup.began else each.forgotten() for each in earlier]


class Client:
    """A connection, with the timeouts and sleeps of Trio. Subclasses replace those."""

    def __init__(self, cluster: Any) -> None:
        self.cluster: Final = cluster

    def open(self, name: str, kind: Any) -> Any:
        return self.cluster.open(name, kind)

    async def atomically(self, *steps: tuple[Any, ...]) -> Any:
        """Each step is a method of an opened object, followed by its arguments."""
        return await self.cluster.atomically(*(trioraft.step(*each) for each in steps))

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    async def at_once(self, count: int, action: Callable[[], Awaitable[None]]) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(action)

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[None]:
        with trio.move_on_after(seconds) as scope:
            yield
        if scope.cancelled_caught:
            raise TimeoutError

    async def call(
        self, attempt: Attempt, rng: random.Random, send: Callable[[], Awaitable[Any]]
    ) -> None:
        """Make a call, and record its outcome. A fifth of the calls get a short timeout."""
        try:
            if rng.random() < 0.2:
                async with self.timeout(rng.uniform(0.001, 0.1)):
                    attempt.result = await send()
            else:
                attempt.result = await send()
        except (TimeoutError, trioraft.OutcomeUnknownError):
            return
        except NO_EFFECT:
            attempt.outcome = "no effect"
        else:
            attempt.outcome = "done"
        attempt.ended = now()


class AsyncioClient(Client):
    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def at_once(self, count: int, action: Callable[[], Awaitable[None]]) -> None:
        await asyncio.gather(*(action() for _ in range(count)))

    def timeout(self, seconds: float) -> Any:
        return asyncio.timeout(seconds)


class BlockingClient(Client):
    def open(self, name: str, kind: Any) -> Any:
        return AsyncProxy(self.cluster.open(name, kind))

    async def atomically(self, *steps: tuple[Any, ...]) -> Any:
        bound = (trioraft.step(method.__wrapped__, *args) for method, *args in steps)
        return self.cluster.atomically(*bound)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  # `run_to_end` has no event loop

    async def at_once(self, count: int, action: Callable[[], Awaitable[None]]) -> None:
        await action()  # a thread makes one call at a time

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[None]:
        with trioraft.blocking.timeout(seconds):
            yield


Program = Callable[[Client], Coroutine[Any, Any, None]]
_in_thread: Final = partial(trio.to_thread.run_sync, abandon_on_cancel=True)


async def run_trio(options: dict[str, Any], programs: Sequence[Program]) -> None:
    async with trioraft.connect(**options) as cluster, trio.open_nursery() as nursery:
        for program in programs:
            nursery.start_soon(program, Client(cluster))


async def run_asyncio(options: dict[str, Any], programs: Sequence[Program]) -> None:
    async def main() -> None:
        async with trioraft.connect(**options) as cluster, asyncio.TaskGroup() as tasks:
            for program in programs:
                tasks.create_task(program(AsyncioClient(cluster)))

    await _in_thread(asyncio.run, main())


async def run_blocking(options: dict[str, Any], programs: Sequence[Program]) -> None:
    cluster = await _in_thread(partial(trioraft.blocking.connect, **options))
    try:
        async with trio.open_nursery() as nursery:
            for program in programs:
                nursery.start_soon(_in_thread, run_to_end, program(BlockingClient(cluster)))
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(cluster.close)
