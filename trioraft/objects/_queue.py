"""`Queue`: a job queue with leases and at-least-once delivery.

Every job has a *due time*. Taking a job moves that to the end of the worker's lease, so the job of
a crashed worker becomes due again automatically, and delays, retries and leases share one
mechanism. A job that runs out of attempts becomes a *dead letter*, and waits for an operator.

Due times are in log time (`ApplyContext.time`), because a lease can outlast any process that could
watch it. If most voters' clocks jump ahead, leases expire early, and two workers may hold the same
job. Jobs must therefore be idempotent, or check their fencing tokens.

Idle workers wait in a line on a replica (`NotYet`), and the first one sleeps until the next due
time. Each new job wakes one worker per replica. If many jobs become due at once, each worker that
takes one wakes two more. Below feature level 3, every change wakes all workers.
"""

from __future__ import annotations

import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, NamedTuple, TypeVar

import trio

from .._errors import (
    ConfigError,
    LostResultError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    check_seconds,
    check_whole,
    explain,
    repr_of,
)
from .._features import LINE_LEVEL, QUEUE_CONTROL_LEVEL
from ..group import in_thread_if_large
from ..replicated import Body, NotYet, SortedDict, checked, command, of_library, query
from ._collections import take_page
from ._dispatch import Dispatch, LogClock
from ._leases import (
    ATTEMPT_SECONDS,
    GRACE,
    LEASE_MAX,
    LEASE_MIN,
    NO_RESPONSE,
    ChangeWaiter,
    LeaseLostError,
    check_holder_key,
    check_lease,
    check_text,
    keep_lease,
    release_lease,
)
from ._quota import WithQuota, check_room
from ._values import StoredValueError, Typed, Values, decoding, encoding, specialize

# NB: commands depend on these values, so changing one requires new versions of the commands.
DELAY_MAX: Final = 10 * 365 * 86_400.0
"""The maximum delay, in seconds."""

SIZE_MAX: Final = 1_000_000
REASON_MAX: Final = 1_000
"""Failure reasons are truncated to this many characters."""

REMEMBERED: Final = 10_000
"""At least this many ids of finished jobs are remembered, for deduplication."""

ATTEMPTS_MAX: Final = 1_000

_GENERATED_PREFIX: Final = "#"
"""The prefix of generated job ids."""

_DEAD_LETTERS_PER_COMMAND: Final = 100
"""The maximum number of jobs that one command turns into dead letters."""

_RETAKES: Final = 3
"""How often a worker asks again after a lost result. Then the attempt counts."""

_MISFIT_DELAY: Final = 1.0
"""Seconds until a job whose body did not fit a worker's type is due again. Without a pause, that
worker would use up the attempts before one with newer code got the job.
"""

_BACKOFF: Final = 2.0
_BACKOFF_MAX: Final = 600.0
"""The default delay after the first failed attempt, and its limit, in seconds."""

_LINE: Final = "trioraft.queue"
"""The topic of that line."""

_FAN_OUT: Final = 2
"""How many workers per replica are woken by one that leaves due jobs behind."""

_PUTS: Final = ("Queue.put", "Queue.put_new")
"""A message for these bodies waits for room. One that overrides them may not need any."""

_KEYS: Final = random.SystemRandom()

T = TypeVar("T")
V = TypeVar("V")


class QueueFullError(RaftError):
    """The queue is at its maximum size. The job was not added."""


class QueueEmptyError(RaftError, TimeoutError):
    """No job was due within the `timeout` of `Queue.take`."""


class Job(NamedTuple, Generic[V]):
    """A job that is leased to a worker."""

    id: str
    body: V
    attempt: int
    """The number of this attempt, from 1."""
    token: int
    """A fencing token, greater than that of every earlier attempt of any job."""
    key: int
    """Identifies the lease in `Queue.extend`, `Queue.done`, `Queue.fail` and `Queue.put_back`."""

    def backoff(self, first: float = _BACKOFF, limit: float = _BACKOFF_MAX) -> float:
        """Return a delay for `Queue.fail`, in seconds. It is `first` after the first attempt, and
        doubles with each further one, up to `limit`. Jitter then shortens it by up to half.

        Raises:
            ConfigError: an argument is negative, or more than ten years.
        """
        check_seconds("first", first, 0, DELAY_MAX)
        check_seconds("limit", limit, 0, DELAY_MAX)
        jitter = random.Random(self.token).uniform(0.5, 1)  # seeded, so that simulations replay
        return min(first * 2.0 ** (self.attempt - 1), limit) * jitter


class Record(NamedTuple):
    """The state of a job, stored as a plain tuple."""

    body: Any
    attempts: int
    place: str
    """The job's key in the schedule."""
    key: int
    """The key of the current lease, or 0. After `Queue.reject`, its complement (``~key``)."""
    reason: str
    """Why the last attempt failed."""


def _check_size(size: object) -> None:
    check_whole("size", size, 1, SIZE_MAX)


def _check_reason(reason: object) -> None:
    if type(reason) is not str:
        raise ConfigError(f"a reason must be a text, not {repr_of(reason)}")


class Queue(WithQuota, Generic[V]):
    """A job queue for any number of workers. Each job is delivered at least once, in order of due
    time.

    .. code-block:: python

        mails = await cluster.create_group("mails", Queue)
        await mails.put({"to": "ada@example.com"}, id="welcome-ada")

        while True:
            job = None
            try:
                async with mails.work() as job:
                    await send_mail(job.body)
            except Exception:
                logging.exception("job %s failed", job and job.id)
                if job is None:  # the queue itself has failed
                    await asyncio.sleep(1)

    A worker holds a lease on its job, which `work` renews. If the worker crashes or is partitioned,
    another one gets the job when the lease expires. **So a job may run twice**, even concurrently:
    a paused worker can resume without knowing that it lost the lease. Leases use log time, so they
    can also expire early if most voters' clocks jump ahead. Where that matters, the job's side
    effects must check `Job.token`.

    A job that fails in `work` is retried with exponential backoff, until it runs out of attempts
    and becomes a dead letter. List those with `dead_letters`, and resolve them with `retry` or
    `remove`.

    A ``Queue[Mail]``, as in ``cluster.open("mails", Queue[Mail])`` or ``Queue[Mail]()``,
    converts the bodies at the caller. If a stored body does not fit, `take` and `work` count a
    failed attempt and raise `StoredValueError`. The next call gets the next job.
    """

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (
        ConfigError,
        LeaseLostError,
        QueueFullError,
    )
    _trioraft_counted = ("_jobs", "_dead")
    _trioraft_has_settings = True  # so a new group takes a snapshot at once

    if not TYPE_CHECKING:

        def __class_getitem__(cls, arguments):
            return specialize(super().__class_getitem__(arguments), Queue, lambda: _TypedQueue)

    def __init__(self, size: int = 10_000, attempts: int = 5) -> None:
        """Both arguments must be equal on all nodes, and apply only to a new group.

        Args:
            size: the maximum number of jobs including dead letters, up to a million. All are kept
                in memory. `set_size` changes it later.
            attempts: the maximum number of attempts per job, up to 1,000.
        """
        _check_size(size)
        check_whole("attempts", attempts, 1, ATTEMPTS_MAX)
        self._size, self._attempts = size, attempts
        self._jobs: SortedDict[str, tuple[Any, ...]] = SortedDict()
        self._dead: SortedDict[str, tuple[Any, ...]] = SortedDict()
        """Jobs by id: `_jobs` has the due, leased and delayed ones, and `_dead` the rest."""
        self._schedule: SortedDict[str, tuple[float, str]] = SortedDict()
        """The due time and id of each job, earliest first."""
        self._taken: SortedDict[int, str] = SortedDict()
        """The ids of leased jobs, by lease key."""
        self._finished: SortedDict[str, None] = SortedDict()
        self._finished_before: SortedDict[str, None] = SortedDict()
        """The ids of recently finished jobs, in two generations."""

    # --- producers --------------------------------------------------------------------------------

    @command
    def put(self, body: V, delay: float = 0.0, id: str = "") -> str:
        """Add a job, and return its id.

        Args:
            body: any serializable value.
            delay: seconds until the job is due, up to ten years.
            id: an idempotency key of up to 256 characters, not starting with ``#``. Nothing is
                added if a job with this id is in the queue or among the last 10,000 finished, so a
                producer can retry safely; `put_new` reports that case. If empty, an id is
                generated.

        Raises:
            QueueFullError: the queue is full.
            QuotaExceededError: the queue would exceed its quota.
            ConfigError: an argument is out of range.
        """
        return self._trioraft_add(body, delay, id) or id

    @of_library(LINE_LEVEL, is_operation=False)
    @command
    def put_new(self, body: V, delay: float = 0.0, id: str = "") -> str | None:
        """Like `put`, but return None if nothing was added, because a job with this id is in the
        queue or was recently finished.

        Raises:
            VersionError: a member of the group runs a release of trioraft without this method.
            RaftError: see `put`.

        *Cancellation:* the job may still be added. Calling again with its id then returns None.
        """
        return self._trioraft_add(body, delay, id)

    def _trioraft_room(self, body: Body | None) -> int | None:
        """Return how many calls of this body fit, if a message for it is to wait for room."""
        is_put = body is not None and body.is_built_in and body.name in _PUTS
        return self._size - len(self._jobs) - len(self._dead) if is_put else None

    def _trioraft_add(self, body: V, delay: float, id: str) -> str | None:
        check_seconds("delay", delay, 0, DELAY_MAX)
        check_text("an id", id)
        if id.startswith(_GENERATED_PREFIX):
            raise ConfigError(
                f"ids that begin with {_GENERATED_PREFIX} are made by the queue, not {id!r}"
            )
        known = (self._jobs, self._dead, self._finished, self._finished_before)
        if any(id in ids for ids in known):
            return None
        if (count := len(self._jobs) + len(self._dead)) >= self._size:
            count = count if self._trioraft.state.level >= QUEUE_CONTROL_LEVEL else self._size
            raise QueueFullError(
                f"the queue has {count} jobs, {len(self._dead)} of them dead letters, and no"
                " room for more: put the job again later, start more workers, or remove dead"
                " letters"
            )
        id = id or f"{_GENERATED_PREFIX}{self.context.index}"
        record = Record(body, 0, _place(self.context.time + delay, self.context.index), 0, "")
        check_room(self, self._jobs, id, tuple(record))
        self._plan(id, record, delay)
        return id

    # --- workers ----------------------------------------------------------------------------------

    @asynccontextmanager
    async def work(
        self, lease: float = 60.0, *, backoff: float = _BACKOFF, backoff_max: float = _BACKOFF_MAX
    ) -> AsyncIterator[Job[V]]:
        """Wait for a job, and hold its lease while the block runs.

        The job is marked done when the block finishes. If the block raises, the attempt is marked
        as failed, the job is retried after a delay, and the exception propagates. A job that the
        block passes to `reject` stays a dead letter.

        Args:
            lease: the lease duration, from 1 to 86,400 seconds. It is renewed three times per
                duration for as long as the job runs. After a crash, the job is redelivered this
                much later.
            backoff: the delay after the first failed attempt, in seconds. It doubles with each
                further attempt, and jitter shortens it by up to half. 0 retries at once.
            backoff_max: the longest delay, in seconds.

        Raises:
            ConfigError: an argument is out of range.
            LeaseLostError: the lease could not be renewed and the block was cancelled, or another
                worker took the job before the block finished.
            ResultError: see `take`.

        *Cancellation:* the job is put back without counting the attempt, or marked done if the
        block had finished. If the group does not respond within a second, the job is redelivered
        when its lease expires.
        """
        check_seconds("backoff", backoff, 0, DELAY_MAX)
        check_seconds("backoff_max", backoff_max, 0, DELAY_MAX)
        sent, job = await self._wait_for_job(lease)
        report, has_ended = partial(self._trioraft_report, job), False
        renew = partial(report, partial(self.extend, job.key, lease))
        try:
            async with keep_lease(f"job {job.id!r}", lease, sent, renew):
                yield job
                has_ended = True
            await report(partial(self.done, job.key))
        except BaseException as error:
            settle: Callable[[], Awaitable[object]]
            if has_ended:
                settle = partial(self.done, job.key)
            elif isinstance(error, Exception):
                settle = partial(
                    self.fail, job.key, explain(error), job.backoff(backoff, backoff_max)
                )
            else:
                settle = partial(self.put_back, job.key)
            release_timeout = GRACE if isinstance(error, LeaseLostError) else lease
            await release_lease(settle, release_timeout)  # noqa: ASYNC102  # shielded
            raise

    async def _trioraft_report(self, job: Job[V], call: Callable[[], Awaitable[object]]) -> object:
        """Make a call for `work`. A lease that the block has ended with `reject` is not lost."""
        try:
            return await call()
        except LeaseLostError:
            has_level = self._trioraft.state.level >= QUEUE_CONTROL_LEVEL
            if has_level and await self._trioraft_is_rejected(job.id, job.key):
                return None
            raise

    @of_library(QUEUE_CONTROL_LEVEL, is_operation=False)
    @query
    def _trioraft_is_rejected(self, id: str, key: int) -> bool:
        return id in self._dead and ~Record(*self._dead[id]).key == key

    async def take(self, lease: float = 60.0, *, timeout: float | None = None) -> Job[V]:  # noqa: ASYNC109, RUF100  # cancelling could leave a job leased
        """Wait for a job, and return it. Call `extend` before the lease expires, and report the
        outcome with `done`, `fail` or `put_back`. `work` does all of this for you.

        Args:
            lease: seconds until another worker may take the job, from 1 to 86,400.
            timeout: the longest wait for a job to become due, in seconds. 0 makes one attempt, and
                None waits indefinitely. A request for a job that is in flight is awaited like any
                command, so the timeout never leaves a job leased or uses an attempt.

        Raises:
            QueueEmptyError: no job was due when `timeout` expired.
            NotLeaderError: the group did not respond within 2 s after that.
            ResultError: the job cannot be sent, for example because it exceeds `frame_bytes_max`,
                or four results in a row were lost. It stays leased, and has used an attempt.
            ConfigError: an argument is out of range.

        *Cancellation:* no job is taken. If the group does not respond within a second, a job may
        stay leased until the lease expires.
        """
        if timeout is not None:
            check_seconds("timeout", timeout, 0, math.inf)
        return (await self._wait_for_job(lease, math.inf if timeout is None else timeout))[1]

    async def _wait_for_job(self, lease: float, seconds: float = math.inf) -> tuple[float, Job[V]]:
        """Lease a job within `seconds`. Return when the request was sent, and the job."""
        check_seconds("lease", lease, LEASE_MIN, LEASE_MAX)
        key, calls = _KEYS.getrandbits(63), self._trioraft
        calls.check("take").loop_guard.check(f"{type(self).__name__}.take")
        # NB: only queries are cancelled at this time. A command might still lease a job.
        until = trio.current_time() + seconds
        if calls.state.level < LINE_LEVEL and (
            taken := await self._trioraft_poll(key, lease, until)
        ):
            return taken
        backlog = self._trioraft_dispatch().backlog
        while trio.current_time() < until:
            if until < math.inf or not backlog.is_expected():
                with trio.move_on_at(until) as waiting:
                    await self._trioraft_wait_due()
                if waiting.cancelled_caught:
                    break
            sent = trio.current_time()
            job, has_more = await self._trioraft_ask(self._trioraft_take, key, lease)
            backlog.report(has_more=has_more)
            if job is not None:
                return sent, Job(*job, key)
        if taken := await self._trioraft_try(key, lease):
            return taken
        raise QueueEmptyError(f"no job was due within {seconds:g} s")

    async def _trioraft_try(self, key: int, lease: float) -> tuple[float, Job[V]] | None:
        """Lease a job if one is due now."""
        now = math.inf
        while True:  # a command that meets many dead letters may stop before a due job
            with trio.move_on_after(ATTEMPT_SECONDS) as asking:
                due = await self._next_due()
            if asking.cancelled_caught:
                raise NotLeaderError(None, f"no job was taken: {NO_RESPONSE}")
            if due is None or due > now:
                return None
            sent = trio.current_time()
            answer = await self._trioraft_ask(self._take, key, lease)
            if isinstance(answer, tuple):
                return sent, Job(*answer, key)
            now = min(now, answer)

    async def _trioraft_poll(
        self, key: int, lease: float, until: float
    ) -> tuple[float, Job[V]] | None:
        """Lease a job in a group without a line. Return None once it has one, or at `until`."""
        calls, changes = self._trioraft, ChangeWaiter(self)
        group = calls.check("take")
        # The offset of log time from Trio's clock.
        ahead: float | None = None
        while trio.current_time() < until:
            with trio.move_on_at(until) as asking:
                due = await self._next_due()
                await group.retry(group.read_barrier)  # refreshes the level
            if asking.cancelled_caught or calls.state.level >= LINE_LEVEL:
                break
            sent = trio.current_time()
            if due is not None and (ahead is None or due <= sent + ahead):
                answer = await self._trioraft_ask(self._take, key, lease)
                if isinstance(answer, tuple):
                    return sent, Job(*answer, key)
                ahead = answer - trio.current_time()
            await changes.wait(until if due is None or ahead is None else min(until, due - ahead))
        return None

    async def _trioraft_ask(
        self, take: Callable[[int, float], Awaitable[T]], key: int, lease: float
    ) -> T:
        """Ask for a job, and put it back if the result does not arrive."""
        try:
            for _ in range(_RETAKES):
                with suppress(LostResultError):
                    return await take(key, lease)
                with suppress(LeaseLostError):
                    await self.put_back(key)
            return await take(key, lease)
        except (trio.Cancelled, OutcomeUnknownError):
            await release_lease(partial(self.put_back, key), lease)  # noqa: ASYNC102  # shielded
            raise

    @of_library(LINE_LEVEL, is_operation=False)
    @query
    def _trioraft_wait_due(self) -> None:
        """Wait in line until a job is probably due."""
        first = self._schedule.first()
        if first is None:
            raise NotYet(line=_LINE)
        clock = self._trioraft_clock()
        if clock and (seconds := clock.wait_for(first[1][0])):
            raise NotYet(line=_LINE, timeout=seconds)

    @of_library(LINE_LEVEL, is_operation=False)
    @checked(key=check_holder_key, lease=check_lease)
    @command
    def _trioraft_take(self, key: int, lease: float) -> tuple[tuple[str, V, int, int] | None, bool]:
        """Lease the job that has been due longest. Return it or None, and whether more are due."""
        job, now = self._trioraft_lease(key, lease), self.context.time
        if clock := self._trioraft_clock():
            clock.observe_request(now, found_job=job is not None)
        more = sum(due <= now for _, (due, _) in islice(self._schedule.items_from(), _FAN_OUT))
        for _ in range(more):
            self.context.notify(_LINE)
        return job, more > 0

    @query
    def _next_due(self) -> float | None:
        """Return the earliest due time, in log time, or None if there are no jobs."""
        first = self._schedule.first()
        return None if first is None else first[1][0]

    @checked(key=check_holder_key, lease=check_lease)
    @command
    def _take(self, key: int, lease: float) -> tuple[str, V, int, int] | float:
        """Lease and return the job that has been due longest, or the log time if none is due."""
        return self._trioraft_lease(key, lease) or self.context.time

    def _trioraft_lease(self, key: int, lease: float) -> tuple[str, V, int, int] | None:
        now = self.context.time
        for _ in range(_DEAD_LETTERS_PER_COMMAND):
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
        return None

    @command
    def extend(self, key: int, lease: float = 60.0) -> None:
        """Renew a job's lease for `lease` seconds from now.

        Raises:
            LeaseLostError: this `Job.key` no longer holds the job.
        """
        check_seconds("lease", lease, LEASE_MIN, LEASE_MAX)
        id = self._find(key)
        self._plan(id, self._remove(id), lease)

    @command
    def done(self, key: int) -> None:
        """Mark a job as done, and remove it.

        Raises:
            LeaseLostError: see `extend`. Another worker may run the job again.
        """
        id = self._find(key)
        self._remove(id)
        if not id.startswith(_GENERATED_PREFIX):
            if len(self._finished) >= REMEMBERED:
                self._finished_before, self._finished = self._finished, SortedDict()
            self._finished[id] = None

    @command
    def fail(self, key: int, reason: str = "", delay: float = 0.0) -> bool:
        """Report a failed attempt. Return True if the job will be retried, and False if it is now a
        dead letter.

        Args:
            reason: a message for operators, truncated to 1,000 characters.
            delay: seconds until the next attempt. Pass ``job.backoff()`` to back off like `work`.

        Raises:
            LeaseLostError: see `extend`.
        """
        _check_reason(reason)
        check_seconds("delay", delay, 0, DELAY_MAX)
        id = self._find(key)
        record = self._remove(id)._replace(key=0, reason=reason[:REASON_MAX])
        if record.attempts >= self._attempts:
            self._dead[id] = tuple(record)
            return False
        self._plan(id, record, delay)
        return True

    @of_library(QUEUE_CONTROL_LEVEL, is_operation=False)
    @command
    def reject(self, key: int, reason: str = "") -> None:
        """Make a leased job a dead letter at once, because another attempt would not help. It can
        be called inside a `work` block.

        Args:
            reason: see `fail`.

        Raises:
            LeaseLostError: see `extend`.
            VersionError: a member of the group runs a release of trioraft without this method.

        *Cancellation:* the job may still become a dead letter.
        """
        check_holder_key(key)
        _check_reason(reason)
        id = self._find(key)
        self._dead[id] = tuple(self._remove(id)._replace(key=~key, reason=reason[:REASON_MAX]))

    @command
    def put_back(self, key: int) -> None:
        """Make a job available to other workers immediately, without counting the attempt.

        Raises:
            LeaseLostError: see `extend`.
        """
        id = self._find(key)
        record = self._remove(id)
        self._plan(id, record._replace(attempts=record.attempts - 1, key=0), 0.0)

    # --- operators --------------------------------------------------------------------------------

    @of_library(QUEUE_CONTROL_LEVEL)
    @checked(size=_check_size)
    @command
    def set_size(self, size: int) -> int:
        """Set the maximum number of jobs including dead letters, and return the previous one. A
        queue that has more keeps them. A client needs the ``operate`` right.

        Raises:
            ConfigError: `size` is not an integer from 1 to a million.
            VersionError: a member of the group runs a release of trioraft without this method.

        *Cancellation:* the size may still be set. Calling again is harmless.
        """
        _check_size(size)
        previous, self._size = self._size, size
        return previous

    @query
    def counts(self) -> dict[str, int]:
        """Return the number of jobs that are ``waiting``, leased (``taken``) and ``dead``."""
        taken = len(self._taken)
        return {"waiting": len(self._jobs) - taken, "taken": taken, "dead": len(self._dead)}

    @query
    def dead_letters(self, after: str = "", limit: int = 100) -> list[tuple[str, V, str]]:
        """Return dead letters as ``(id, body, reason)``, sorted by id.

        Args:
            after: the last id of the previous page.
            limit: the maximum number, up to 1,000. Fewer are returned if they are large.
        """
        page, _ = take_page(self, self._dead, "", after, limit)
        letters = [(id, Record(*one)) for id, one in page]
        return [(id, letter.body, letter.reason) for id, letter in letters]

    @command
    def retry(self, id: str) -> bool:
        """Requeue a dead letter with a fresh set of attempts. Return whether it existed."""
        if id not in self._dead:
            return False
        self._plan(id, Record(*self._dead.pop(id))._replace(attempts=0, key=0), 0.0)
        return True

    @command
    def remove(self, id: str) -> bool:
        """Remove a job or dead letter, and return whether it existed. A worker that holds the job
        gets a `LeaseLostError`.
        """
        if id in self._jobs:
            self._remove(id)
            return True
        return self._dead.pop(id, None) is not None

    # --- the state --------------------------------------------------------------------------------

    def _find(self, key: int) -> str:
        """Return the id of the job that is leased under `key`."""
        if key not in self._taken:
            raise LeaseLostError(
                "this worker does not have the job: its lease ended and another worker took it, or"
                " the job is done or was removed"
            )
        return self._taken[key]

    def _plan(self, id: str, record: Record, delay: float) -> None:
        """Schedule a job to become due after `delay` seconds."""
        context = self.context
        due = context.time + delay
        place = _place(due, context.index)
        if clock := self._trioraft_clock():
            clock.observe(context.time)
        first = self._schedule.first()
        # The first worker in line sleeps until the earliest due time that it has seen.
        is_postponed = record.key and place > record.place
        if not is_postponed and (not delay or first is None or place < first[0]):
            context.notify(_LINE)
        self._jobs[id] = tuple(record._replace(place=place))
        self._schedule[place] = due, id
        if record.key:
            self._taken[record.key] = id

    def _trioraft_clock(self) -> LogClock | None:
        """Return this replica's clock, set to now. Return None for an object without a group, on
        which the testing tools replay calls.
        """
        if (group := self._trioraft.group) is None:
            return None
        clock = self._trioraft_dispatch().clock
        clock.advance(group.time())
        return clock

    def _trioraft_dispatch(self) -> Dispatch:
        dispatch: Dispatch | None = self._trioraft.replica.local
        if dispatch is None:
            dispatch = self._trioraft.replica.local = Dispatch()
        return dispatch

    def _remove(self, id: str) -> Record:
        record = Record(*self._jobs.pop(id))
        del self._schedule[record.place]
        self._taken.pop(record.key, None)
        return record


def _decode_letters(values: Values, letters: list[tuple[str, Any, str]]) -> list[Any]:
    advice = "Open the group as an untyped Queue to list it"
    return [(id, values.decode(body, id, None, advice), reason) for id, body, reason in letters]


class _TypedQueue(Typed, Queue[V]):
    """What ``Queue[Mail]`` adds to `Queue`."""

    put = encoding(Queue.put, "body")
    put_new = encoding(Queue.put_new, "body")
    dead_letters = decoding(Queue.dead_letters, _decode_letters)

    async def _wait_for_job(self, lease: float, seconds: float = math.inf) -> tuple[float, Job[V]]:
        sent, job = await super()._wait_for_job(lease, seconds)
        advice = (
            "The attempt has failed, and the job becomes a dead letter if no worker can read it"
        )
        try:
            decode = self._trioraft_values.decode
            body = await in_thread_if_large(decode, job.body, job.id, None, advice)
        except trio.Cancelled:
            await release_lease(partial(self.put_back, job.key), lease)  # noqa: ASYNC102  # shielded
            raise
        except StoredValueError as error:
            reason = str(error).removesuffix(f". {advice}")
            await release_lease(partial(self.fail, job.key, reason, _MISFIT_DELAY), lease)
            raise
        return sent, job._replace(body=body)


def _place(due: float, index: int) -> str:
    """Return the key of a job in the schedule."""
    return f"{due:015.3f} {index:020}"
