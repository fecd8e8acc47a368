"""A workload for `Queue`, and its model.

`raft_cluster` checks that the log is a linearization of all calls. The model therefore replays the
log, whose timestamps make each result exact, and must get the results that the callers got.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import attrs
import trio

from trioraft.objects import Job, LeaseLostError, Queue
from trioraft.replicated import open_answer

from .world import Process, World, open_world, require

WORKERS: Final = 4
ATTEMPTS: Final = 3
LEASE: Final = 3.0
BACKOFF: Final = 0.5
WAKE_SECONDS: Final = 1.0
"""How soon an idle worker must get a due job when there are no faults."""


@attrs.define
class Entry:
    body: Any
    due: tuple[float, int, float]
    """The due time to the millisecond, the index of the command that set it, and the exact time."""
    attempts: int = 0
    key: int | None = None


class Model:
    """The queue of the manual. Each public method is a command."""

    def __init__(self) -> None:
        self.time, self.index = 0.0, 0
        self.jobs: dict[str, Entry] = {}
        self.dead: set[str] = set()
        self.finished: set[str] = set()
        self.deliveries: dict[int, tuple[str, Any, int]] = {}
        """The id, body and attempt, by token."""
        self.totals = Counter[str]()

    def put_new(self, body: Any, delay: float, id: str) -> str | None:
        if id in self.jobs or id in self.dead or id in self.finished:
            self.totals["duplicate jobs"] += 1
            return None
        self.jobs[id] = Entry(body, self._after(delay))
        return id

    def put(self, body: Any, delay: float, id: str) -> str:
        self.put_new(body, delay, id)
        return id

    def take(self, key: int, lease: float) -> tuple[str, Any, int, int] | None:
        for id, job in sorted(self.jobs.items(), key=lambda item: item[1].due):
            if job.due[2] > self.time:
                break
            self.totals["expired leases"] += job.key is not None
            if job.attempts == ATTEMPTS:
                self._bury(id)
                continue
            job.attempts, job.key, job.due = job.attempts + 1, key, self._after(lease)
            self.deliveries[self.index] = id, job.body, job.attempts
            return id, job.body, job.attempts, self.index
        return None

    def extend(self, key: int, lease: float) -> None:
        self.jobs[self._held(key)].due = self._after(lease)

    def done(self, key: int) -> None:
        id = self._held(key)
        del self.jobs[id]
        self.finished.add(id)

    def fail(self, key: int, reason: str, delay: float) -> bool:
        id = self._held(key)
        job = self.jobs[id]
        longest = BACKOFF * 2 ** (job.attempts - 1)
        require(longest / 2 <= delay <= longest, "backoff", f"{delay} s for {job}: {reason}")
        job.key, job.due = None, self._after(delay)
        if job.attempts == ATTEMPTS:
            self._bury(id)
        return id in self.jobs

    def put_back(self, key: int) -> None:
        job = self.jobs[self._held(key)]
        job.attempts, job.key, job.due = job.attempts - 1, None, self._after(0)

    def _after(self, seconds: float) -> tuple[float, int, float]:
        return round(self.time + seconds, 3), self.index, self.time + seconds

    def _bury(self, id: str) -> None:
        del self.jobs[id]
        self.dead.add(id)

    def _held(self, key: int) -> str:
        for id, job in self.jobs.items():
            if job.key == key:
                return id
        raise LeaseLostError


def outcome(call: Callable[[], Any]) -> Any:
    try:
        return call()
    except LeaseLostError:
        return LeaseLostError


def replay(world: World) -> Model:
    """Apply the log to the model, and compare each result."""
    model = Model()
    for index, entry in sorted(world.cluster.history.applied.items()):
        name = entry.call.name.removeprefix("trioraft.").removeprefix("_trioraft").lstrip("_")
        found = outcome(partial(open_answer, entry.answer, Queue.declared_errors, name, 1))
        if entry.call.name == "_take":  # before the feature level rose; no job gives the time
            found = found if isinstance(found, tuple) else None
        elif name == "take":  # its result also has a hint for the worker
            found = found[0]
        model.time, model.index = entry.context.time, index
        expected = outcome(partial(getattr(model, name), **entry.call.arguments))
        require(found == expected, "queue results", f"{entry} -> {found}, not {expected}")
    return model


class JobError(Exception):
    pass


class Workload:
    def __init__(self, world: World) -> None:
        self.world = world
        self.acknowledged: set[str] = set()
        self.started: list[tuple[float, Job[int]]] = []
        self.completed: set[str] = set()

    async def produce(self, process: Process) -> None:
        rng = process.rng

        async def add() -> None:
            put = rng.choice((process.object.put, process.object.put_new))
            id, delay = str(rng.randrange(40)), rng.choice((0.0, 0.0, 2 * rng.random()))
            with trio.move_on_after(rng.choice((0.005, 3.0, 3.0, 3.0))):
                await put(rng.randrange(1000), delay, id)
                self.acknowledged.add(id)

        while not self.world.is_calm:
            async with trio.open_nursery() as nursery:
                for _ in range(rng.choice((1, 1, 1, 4))):
                    nursery.start_soon(add)
            await trio.sleep(rng.choice((0.0, 3 * rng.random())))

    async def work(self, process: Process) -> None:
        rng = process.rng
        while True:
            patience = rng.choice((0.01, 1.0, math.inf, math.inf, math.inf))
            with (
                trio.move_on_after(math.inf if self.world.is_calm else patience),
                suppress(JobError, LeaseLostError),
            ):
                async with process.object.work(LEASE, backoff=BACKOFF) as job:
                    self.started.append((trio.current_time(), job))
                    if not self.world.is_calm:
                        await trio.sleep(rng.choice((0.0, 0.1, 0.5, 1.5)))
                        if rng.random() < 0.45:
                            raise JobError
                    self.completed.add(job.id)


async def run(seed: int, make: Callable[[], Any] | None = None) -> Counter[str]:
    async with open_world(make or partial(Queue, attempts=ATTEMPTS), seed) as world:
        workload, queue = Workload(world), world.cluster.object
        for _ in range(WORKERS):
            world.nursery.start_soon(world.keep_running, workload.work, 0.5)
        async with trio.open_nursery() as producers:
            for _ in range(2):
                producers.start_soon(world.keep_running, workload.produce, 0.2)
            await world.inject_faults()
        # Log time may run 10 % slow, and a lease may be taken by a request of a dead worker.
        with trio.move_on_after(3 * LEASE + 5):
            while (counts := await queue.counts())["waiting"] or counts["taken"]:  # noqa: ASYNC110  # nothing to wait for
                await trio.sleep(0.5)
        model = replay(world)
        require(not model.jobs, "liveness", f"jobs remain: {model.jobs}")
        lost = workload.acknowledged - model.dead - (model.finished & workload.completed)
        require(not lost, "at least once", f"jobs {lost} never ran to their end")
        letters = {id for id, _, _ in await queue.dead_letters()}
        require(letters == model.dead, "dead letters", f"{letters}, not {model.dead}")
        for _, job in workload.started:
            delivery = model.deliveries.pop(job.token, None)
            require(delivery == job[:3], "deliveries", f"a worker got {job}, not {delivery}")
        for delay in (0.0, 1.0):
            await queue.put(0, delay, id := f"last after {delay}")
            await trio.sleep(delay / 0.9 + WAKE_SECONDS)
            require(id in workload.completed, "wake-ups", f"no idle worker took {id!r}")
        world.totals.update(
            model.totals, jobs=len(model.finished), deliveries=len(workload.started)
        )
        world.totals["dead letters"] += len(model.dead)
    return world.totals
