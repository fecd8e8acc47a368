"""A queue with typed jobs and workers. Jobs arrive by call, message, timer and transaction.

Producers give no ids, so a job that is queued twice shows as one task under two ids.
"""

from __future__ import annotations

import enum
import math
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import attrs

from tests.tools.models.queues import JobError
from tests.tools.models.world import require
from tests.tools.transactions.workload import NO_EFFECT
from trioraft import OutcomeUnknownError, Replicated, command, query
from trioraft.objects import LeaseLostError, Queue, SortedDict

from .clients import Attempt, Backup, Client, as_of, now

QUEUE: Final = "jobs"
DESK: Final = "desk"
LEASE: Final = 3.0
ATTEMPTS: Final = 5
"""The default of `Queue`."""
IDLE_SECONDS_MAX: Final = 60
"""How long the check waits for missing jobs to arrive in an empty queue."""


class Route(enum.Enum):
    CALL = "call"
    MESSAGE = "message"
    TIMER = "timer"
    TRANSACTION = "transaction"


@dataclass(frozen=True)
class Task:
    number: int
    route: Route
    is_poison: bool = False
    """Whether every attempt fails."""


class Desk(Replicated):
    """Takes part in all routes but the direct call, and notes the tasks that it has accepted."""

    def __init__(self) -> None:
        self.numbers = SortedDict()

    @command
    def note(self, task: Task) -> None:
        self.numbers[task.number] = None

    @command
    def submit(self, task: Task) -> None:
        self.numbers[task.number] = None
        if task.route is Route.TIMER:
            self.context.call_later(task.number % 4, Desk.forward, task)
        else:
            self.context.send(QUEUE, Queue[Task].put, task)

    @command
    def forward(self, task: Task) -> None:
        self.context.send(QUEUE, Queue[Task].put, task)

    @query
    def noted(self) -> list[int]:
        return [*self.numbers]


@attrs.define
class Put(Attempt):
    task: Task


@attrs.define
class Delivery:
    """One attempt of a job, with the events at which it progressed."""

    task: Task
    id: str
    token: int
    attempt: int = 1
    began: float = attrs.Factory(now)
    finished: float = math.inf
    """When the worker reached the end of its block."""
    acknowledged: float = math.inf
    """When the queue had confirmed that."""


class Queues:
    def __init__(self) -> None:
        self.groups = {QUEUE: Queue[Task], DESK: Desk}
        self.actions = (self._produce, self._work, self._work)
        self._puts: list[Put] = []
        self._deliveries: list[Delivery] = []

    async def _produce(self, client: Client, rng: random.Random) -> None:
        queue, desk = client.open(QUEUE, Queue[Task]), client.open(DESK, Desk)
        task = Task(now(), rng.choice([*Route]), is_poison=rng.random() < 0.04)
        self._puts.append(put := Put(task))

        async def send() -> Any:
            if task.route is Route.TRANSACTION:
                return await client.atomically((desk.note, task), (queue.put, task))
            return await (queue.put if task.route is Route.CALL else desk.submit)(task)

        await client.call(put, rng, send)
        await client.sleep(0.3)  # lets the workers keep up

    async def _work(self, client: Client, rng: random.Random) -> None:
        patience, seconds = rng.choice((0.05, 5, 5, 5)), rng.choice((0.0,) * 19 + (LEASE / 2,))
        await _run_job(client, self._deliveries, patience, seconds, fails=rng.random() < 0.1)

    async def check(self, client: Client, backup: Backup | None) -> Counter[str]:
        """Run the remaining jobs, and wait for those that timers and messages still hold."""
        queue, desk = client.open(QUEUE, Queue[Task]), client.open(DESK, Desk)
        puts, deliveries = as_of(self._puts, backup), [*self._deliveries]
        excused = set[int]()
        if backup is not None:
            excused = {each.task.number for each in deliveries if each.finished < backup.ended}
            deliveries = deliveries_before(deliveries, backup.began)
        idle_seconds = 0
        while True:
            counts = await queue.counts()
            if counts["waiting"] or counts["taken"]:
                await _run_job(client, deliveries, 2 * LEASE, 0.0, fails=False)
                continue
            dead: list[tuple[str, Task, str]] = []
            while page := await queue.dead_letters(dead[-1][0] if dead else ""):
                dead += page
            letters, noted = [letter[:2] for letter in dead], await desk.noted()
            missing = _missing(puts, deliveries, letters, noted, excused)
            if not missing or idle_seconds == IDLE_SECONDS_MAX:
                return check_jobs(puts, deliveries, letters, noted, excused)
            idle_seconds += 1
            await client.sleep(1)


async def _run_job(
    client: Client, deliveries: list[Delivery], patience: float, seconds: float, *, fails: bool
) -> None:
    queue = client.open(QUEUE, Queue[Task])
    with suppress(TimeoutError, JobError, LeaseLostError, OutcomeUnknownError, *NO_EFFECT):
        async with client.timeout(patience), queue.work(LEASE, backoff=0.1) as job:
            deliveries.append(delivery := Delivery(job.body, job.id, job.token, job.attempt))
            await client.sleep(seconds)
            if fails or job.body.is_poison:
                raise JobError
            delivery.finished = now()
        delivery.acknowledged = now()


def deliveries_before(deliveries: Sequence[Delivery], event: float) -> list[Delivery]:
    """Return what the workers knew at an event."""

    def known(time: float) -> float:
        return time if time < event else math.inf

    return [
        attrs.evolve(each, finished=known(each.finished), acknowledged=known(each.acknowledged))
        for each in deliveries
        if each.began < event
    ]


def _missing(
    puts: Sequence[Put],
    deliveries: Sequence[Delivery],
    letters: Sequence[tuple[str, Task]],
    noted: Collection[int],
    excused: Collection[int],
) -> set[int]:
    queued = {put.task.number for put in puts if put.outcome == "done"}
    queued |= {*noted, *(each.task.number for each in deliveries)}
    finished = (each.task.number for each in deliveries if each.finished < math.inf)
    return queued - {*finished, *excused, *(task.number for _, task in letters)}


def check_jobs(
    puts: Sequence[Put],
    deliveries: Sequence[Delivery],
    letters: Sequence[tuple[str, Task]],
    noted: Collection[int],
    excused: Collection[int] = (),
) -> Counter[str]:
    """Check the history of a queue that is empty but for its dead `letters`.

    Args:
        noted: the numbers that the desk has.
        excused: the numbers of tasks that may have been finished while a backup was taken.
    """
    missing = _missing(puts, deliveries, letters, noted, excused)
    require(not missing, "at least once", f"tasks {missing} are neither finished nor dead letters")
    possible = {put.task for put in puts if put.outcome != "no effect"}
    noted, ids = {*noted}, dict[Task, str]()
    unknown = noted - {task.number for task in possible}
    require(not unknown, "only what was put", f"the desk has tasks {unknown}")
    for id, task in (*letters, *((each.id, each.task) for each in deliveries)):
        require(task in possible, "only what was put", f"job {id} is {task}")
        is_whole = task.route is Route.CALL or task.number in noted
        require(is_whole, "atomicity", f"{task} was queued, but the desk lacks it")
        require(ids.setdefault(task, id) == id, "queued once", f"{task} is {id} and {ids[task]}")
    _check_attempts(deliveries, {task for _, task in letters})
    finished = {each.task for each in deliveries if each.finished < math.inf}
    totals = Counter(f"jobs finished that came by {task.route.value}" for task in finished)
    # Faults and timeouts may use up all attempts of a healthy job, but only rarely.
    unlucky = totals["dead letters that were not poison"] = sum(not t.is_poison for _, t in letters)
    text = f"{unlucky} healthy jobs are dead letters, and {len(finished)} were finished"
    require(unlucky <= 2 + 0.03 * len(finished), "attempts", text)
    return totals + Counter({"job attempts": len(deliveries), "dead letters": len(letters)})


def _check_attempts(deliveries: Sequence[Delivery], dead: Collection[Task]) -> None:
    tokens = Counter(each.token for each in deliveries)
    by_task = defaultdict[Task, list[Delivery]](list)
    for each in sorted(deliveries, key=lambda each: each.token):
        require(tokens[each.token] == 1, "rising tokens", f"another job has the token of {each}")
        require(1 <= each.attempt <= ATTEMPTS, "attempts", each)
        by_task[each.task].append(each)
    for task, attempts in by_task.items():
        for each in attempts:
            if each.acknowledged < math.inf:
                is_last = each is attempts[-1] and task not in dead
                require(is_last, "done is final", f"the job of {each} came back")
