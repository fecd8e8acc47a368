"""`Queue`: jobs, each of which a worker has for a time, until one of them has done it.

A job is *due* from some moment on: at once, or after its delay. A worker that takes a job gets a
*lease*: until that ends, the job is not due. So a job whose worker has crashed comes back by
itself, and there is one rule for delays, retries and leases. A job that was tried too often is a
*dead letter*, and waits for an operator.

Times are those of the log (`ApplyContext.time`), because a lease may last for longer than any
process runs that could watch it. If the next leader's clock is ahead, jobs come back too early, and
two workers may have one job. So what a job changes must be safe to be done twice, or must compare
the jobs' tokens.
"""

from __future__ import annotations

import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar

import trio

from .._errors import (
    ConfigError,
    OutcomeUnknownError,
    RaftError,
    check_seconds,
    check_whole,
    explain,
    repr_of,
)
from ..replicated import SortedDict, checked, command, query
from ._collections import take_page
from ._lock import (
    GRACE,
    LEASE_MAX,
    LEASE_MIN,
    LeaseLostError,
    News,
    check_holder_key,
    check_lease,
    check_text,
    give_back,
    keep_lease,
)
from ._quota import WithQuota, check_room

# NB: commands go by these numbers, so other numbers need other versions of the commands.
DELAY_MAX: Final = 10 * 365 * 86_400.0
"""Seconds."""

SIZE_MAX: Final = 1_000_000
REASON_MAX: Final = 1_000
"""Characters that are kept of the reason why a job has failed."""

REMEMBERED: Final = 10_000
"""Ids of finished jobs that are remembered at least."""

ATTEMPTS_MAX: Final = 1_000

_NAMELESS: Final = "#"
"""What the ids begin with that the queue makes."""

_BURIED_MAX: Final = 100
"""Jobs that one command declares dead at most."""

_KEYS: Final = random.SystemRandom()

V = TypeVar("V")


class QueueFullError(RaftError):
    """The queue has as many jobs as it may have. The new one is not in it."""


class Job(NamedTuple, Generic[V]):
    """A job that a worker has."""

    id: str
    body: V
    attempt: int
    """1 for the first time that a worker has the job."""
    token: int
    """Higher than the token of each earlier attempt, of this job and of others."""
    key: int
    """By this the worker tells the queue what became of the job."""


class Record(NamedTuple):
    """What the state has of a job: a plain tuple of these."""

    body: Any
    attempts: int
    place: str
    """In the schedule."""
    key: int
    """Of the worker that has the job; 0: none has it."""
    reason: str
    """Why the last attempt has failed."""


class Queue(WithQuota, Generic[V]):
    """Jobs for any number of workers. Each job is done at least once, and those that have been due
    for longest come first.

    .. code-block:: python

        mails: Queue[dict[str, str]] = Queue()
        await manager.add_group(7, mails, members={1, 2, 3})
        await mails.put({"to": "ada@example.com"}, id="welcome-ada")

        while True:
            async with mails.work() as job:
                await send_mail(job.body)

    A worker has a job for the time of its lease, and `work` renews it. If the worker crashes, or is
    cut off, another worker gets the job after that time. **So a job may be done twice**, also at
    the same time: a worker that was stopped goes on, and does not know. The lease runs by the time
    of the log, so it may also end early when another node leads whose clock is ahead. Where that
    does harm, what the job changes must compare `Job.token`.

    A job that has failed is tried again, until it has had its last attempt and is a dead letter:
    `dead_letters` lists them, `retry` and `remove` settle them.
    """

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (
        ConfigError,
        LeaseLostError,
        QueueFullError,
    )
    _trioraft_counted = ("_jobs", "_dead")

    def __init__(self, size: int = 10_000, attempts: int = 5) -> None:
        """
        Args:
            size: the number of jobs that the queue may have, dead letters included: up to a
                million. All of them are in memory. Alike on all nodes, as the next one.
            attempts: how often a job is tried, up to 1,000 times.
        """
        check_whole("size", size, 1, SIZE_MAX)
        check_whole("attempts", attempts, 1, ATTEMPTS_MAX)
        self._size, self._attempts = size, attempts
        self._jobs: SortedDict[str, tuple[Any, ...]] = SortedDict()
        self._dead: SortedDict[str, tuple[Any, ...]] = SortedDict()
        """Jobs by id; those that are due, taken or delayed, and the dead letters."""
        self._schedule: SortedDict[str, tuple[float, str]] = SortedDict()
        """When each job is due, and its id. The first one is due next."""
        self._taken: SortedDict[int, str] = SortedDict()
        """The ids of the jobs that workers have, by the workers' keys."""
        self._finished: SortedDict[str, None] = SortedDict()
        self._finished_before: SortedDict[str, None] = SortedDict()
        """The ids of jobs that were done lately, and of those before them."""

    # --- producers --------------------------------------------------------------------------------

    @command
    def put(self, body: V, delay: float = 0.0, id: str = "") -> str:
        """Add a job, and return its id.

        Args:
            body: any plain value.
            delay: seconds until a worker may have the job, up to ten years.
            id: a text of up to 256 characters that does not begin with ``#``. If the queue has a
                job of this id, or had one lately, nothing is added: so a producer that does not
                know whether it has put the job puts it again. The last 10,000 jobs that were done
                count. Empty: the queue makes an id.

        Raises:
            QueueFullError: the queue has no room.
            QuotaExceededError: the queue would grow beyond its quota.
            ConfigError: an argument is out of range.
        """
        check_seconds("delay", delay, 0, DELAY_MAX)
        check_text("an id", id)
        if id.startswith(_NAMELESS):
            raise ConfigError(f"ids that begin with {_NAMELESS} are made by the queue, not {id!r}")
        known = (self._jobs, self._dead, self._finished, self._finished_before)
        if any(id in ids for ids in known):
            return id
        if len(self._jobs) + len(self._dead) >= self._size:
            raise QueueFullError(
                f"the queue has {self._size} jobs, {len(self._dead)} of them dead letters, and no"
                " room for more: put the job again later, start more workers, or remove dead"
                " letters"
            )
        id = id or f"{_NAMELESS}{self.context.index}"
        record = Record(body, 0, _place(self.context.time + delay, self.context.index), 0, "")
        check_room(self, self._jobs, id, tuple(record))
        self._plan(id, record, delay)
        return id

    # --- workers ----------------------------------------------------------------------------------

    @asynccontextmanager
    async def work(self, lease: float = 60.0) -> AsyncIterator[Job[V]]:
        """Wait for a job, and have it while the block runs. When the block ends, the job is done;
        if it raises, the job has failed, and the exception goes on.

        Args:
            lease: seconds from 1 to 86,400. It is renewed three times within that time, however
                long the job takes. After a crash, another worker gets the job that much later.

        Raises:
            LeaseLostError: the lease could not be renewed, so the block was cancelled; or another
                worker had the job before the block ended.

        *Cancellation:* the job is put back, and the attempt does not count. If the block had ended
        already, the job is done. If the group does not answer within a second, the job comes back
        when its lease ends.
        """
        sent, job = await self._wait_for_job(lease)
        renew, has_ended = partial(self.extend, job.key, lease), False
        try:
            async with keep_lease(f"job {job.id!r}", lease, sent, renew):
                yield job
                has_ended = True
            await self.done(job.key)
        except BaseException as error:
            settle: Callable[[], Awaitable[object]]
            if has_ended:
                settle = partial(self.done, job.key)
            elif isinstance(error, Exception):
                settle = partial(self.fail, job.key, explain(error))
            else:
                settle = partial(self.put_back, job.key)
            patience = GRACE if isinstance(error, LeaseLostError) else lease
            await give_back(settle, patience)  # noqa: ASYNC102  # it shields
            raise

    async def take(self, lease: float = 60.0) -> Job[V]:
        """Wait for a job, and return it. Tell the queue by `done`, `fail` or `put_back` what became
        of it, and call `extend` before the lease ends. `work` does all that.

        Args:
            lease: seconds from 1 to 86,400, after which another worker may have the job.

        *Cancellation:* no job is taken. If the group does not answer within a second, a job may be
        taken all the same, and comes back when its lease ends.
        """
        return (await self._wait_for_job(lease))[1]

    async def _wait_for_job(self, lease: float) -> tuple[float, Job[V]]:
        """Return a job, and when the request was sent that got it."""
        check_seconds("lease", lease, LEASE_MIN, LEASE_MAX)
        key, news = _KEYS.getrandbits(63), News(self)
        # By how much the time of the log is ahead of Trio's clock.
        ahead: float | None = None
        while True:
            due = await self._next_due()
            sent = trio.current_time()
            if due is not None and (ahead is None or due <= sent + ahead):
                try:
                    answer = await self._take(key, lease)
                except (trio.Cancelled, OutcomeUnknownError):
                    await give_back(partial(self.put_back, key), lease)  # noqa: ASYNC102  # it shields
                    raise
                if isinstance(answer, tuple):
                    return sent, Job(*answer, key)
                ahead = answer - trio.current_time()
            await news.wait(math.inf if due is None or ahead is None else due - ahead)

    @query
    def _next_due(self) -> float | None:
        """Return when a job is due next, by the time of the log; None: there is no job."""
        first = self._schedule.first()
        return None if first is None else first[1][0]

    @checked(key=check_holder_key, lease=check_lease)
    @command
    def _take(self, key: int, lease: float) -> tuple[str, V, int, int] | float:
        """Give a worker the job that has been due for longest, and return it. If no job is due,
        return the time of the log.
        """
        now = self.context.time
        for _ in range(_BURIED_MAX):
            first = self._schedule.first()
            if first is None or first[1][0] > now:
                break
            id = first[1][1]
            record = self._remove(id)
            if record.attempts < self._attempts:
                attempt = record.attempts + 1
                self._plan(id, record._replace(attempts=attempt, key=key), lease)
                return id, record.body, attempt, self.context.index
            self._dead[id] = tuple(record._replace(reason="its lease ended"))
        return now

    @command
    def extend(self, key: int, lease: float = 60.0) -> None:
        """Let the lease of a job end in `lease` seconds from now.

        Raises:
            LeaseLostError: the worker with this `Job.key` does not have the job.
        """
        check_seconds("lease", lease, LEASE_MIN, LEASE_MAX)
        id = self._find(key)
        self._plan(id, self._remove(id), lease)

    @command
    def done(self, key: int) -> None:
        """Remove a job that is done.

        Raises:
            LeaseLostError: as `extend`. Another worker may do the job, too.
        """
        id = self._find(key)
        self._remove(id)
        if not id.startswith(_NAMELESS):
            if len(self._finished) >= REMEMBERED:
                self._finished_before, self._finished = self._finished, SortedDict()
            self._finished[id] = None

    @command
    def fail(self, key: int, reason: str = "", delay: float = 0.0) -> bool:
        """Say that an attempt has failed. Return whether there will be another one: if not, the job
        is a dead letter.

        Args:
            reason: for operators. Its first 1,000 characters are kept.
            delay: seconds until the next attempt.

        Raises:
            LeaseLostError: as `extend`.
        """
        if type(reason) is not str:
            raise ConfigError(f"a reason must be a text, not {repr_of(reason)}")
        check_seconds("delay", delay, 0, DELAY_MAX)
        id = self._find(key)
        record = self._remove(id)._replace(key=0, reason=reason[:REASON_MAX])
        if record.attempts >= self._attempts:
            self._dead[id] = tuple(record)
            return False
        self._plan(id, record, delay)
        return True

    @command
    def put_back(self, key: int) -> None:
        """Let another worker have a job at once. The attempt does not count.

        Raises:
            LeaseLostError: as `extend`.
        """
        id = self._find(key)
        record = self._remove(id)
        self._plan(id, record._replace(attempts=record.attempts - 1, key=0), 0.0)

    # --- operators --------------------------------------------------------------------------------

    @query
    def counts(self) -> dict[str, int]:
        """Return the number of jobs that wait (``waiting``), that workers have (``taken``), and
        that are dead letters (``dead``).
        """
        taken = len(self._taken)
        return {"waiting": len(self._jobs) - taken, "taken": taken, "dead": len(self._dead)}

    @query
    def dead_letters(self, after: str = "", limit: int = 100) -> list[tuple[str, V, str]]:
        """Return dead letters in the order of their ids: each with its id, its body, and why its
        last attempt has failed.

        Args:
            after: the id of the last one that was seen.
            limit: how many to return at most, up to 1,000. Large ones are fewer.
        """
        page, _ = take_page(self, self._dead, "", after, limit)
        letters = [(id, Record(*one)) for id, one in page]
        return [(id, letter.body, letter.reason) for id, letter in letters]

    @command
    def retry(self, id: str) -> bool:
        """Have a dead letter tried again, as often as a new job. Return whether there is one with
        this id.
        """
        if id not in self._dead:
            return False
        self._plan(id, Record(*self._dead.pop(id))._replace(attempts=0, key=0), 0.0)
        return True

    @command
    def remove(self, id: str) -> bool:
        """Remove a job, be it a dead letter or not. Return whether there was one with this id. A
        worker that has the job gets a `LeaseLostError`.
        """
        if id in self._jobs:
            self._remove(id)
            return True
        return self._dead.pop(id, None) is not None

    # --- the state --------------------------------------------------------------------------------

    def _find(self, key: int) -> str:
        """Return the id of the job that a worker has."""
        if key not in self._taken:
            raise LeaseLostError(
                "this worker does not have the job: its lease ended and another worker took it, or"
                " the job is done or was removed"
            )
        return self._taken[key]

    def _plan(self, id: str, record: Record, delay: float) -> None:
        """Add a job that is due after some seconds."""
        due = self.context.time + delay
        place = _place(due, self.context.index)
        self._jobs[id] = tuple(record._replace(place=place))
        self._schedule[place] = due, id
        if record.key:
            self._taken[record.key] = id

    def _remove(self, id: str) -> Record:
        record = Record(*self._jobs.pop(id))
        del self._schedule[record.place]
        self._taken.pop(record.key, None)
        return record


def _place(due: float, index: int) -> str:
    """Return the key of a job in the schedule."""
    return f"{due:015.3f} {index:020}"
