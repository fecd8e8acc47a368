"""Checks one replica's state in the background for two mistakes in a replicated class.

- **A command leaves the state unserializable.** The check encodes a view of the state as a snapshot
  would, without writing it.
- **A query mutates the state.** The check hashes what it encodes. If the state is small, some
  queries are *sampled*: views from before and after them are compared later. Otherwise a hash is
  compared with the previous one if no entry was applied in between.

Commands do no extra work. The driver reports the first use after the check was armed, and the node
decides when the check runs (`manager.admin._checker`).
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar

import trio

from .._errors import GroupStoppedError, explain
from .._machine import StateMachine
from .._types import EntryId, Index
from ..core import Raft
from ..wire import SNAPSHOT_RECORD_BYTES_MAX, encode_value
from ._applier import Applier
from ._host import Host
from .snapshots._restoring import GilYielder, run_in_thread
from .snapshots._taking import SnapshotTaker

T = TypeVar("T")


class SizeClass(NamedTuple):
    """A range of state sizes. Each has its own queue, so small states never wait for large ones."""

    bytes_max: float
    samples_per_query: int
    samples_max: int
    """Both sample limits apply per interval between two checks."""


SIZE_CLASSES: Final = (
    SizeClass(16 << 10, 8, 32),
    SizeClass(256 << 10, 1, 4),
    SizeClass(math.inf, 0, 0),
)

_VIEW_SECONDS_MAX: Final = 0.005
"""If views have taken more CPU time than this, sampling stops until the next check."""

_SAMPLE_BYTES_MAX: Final = 2 << 20
"""The limit for all samples of one check, in case the state has just grown."""

_SUSPECTS_MAX: Final = 5
"""The maximum number of queries that a warning lists."""

_THREAD_SECONDS: Final = 0.0005
"""The approximate fixed cost of a check, for a step, a task and a thread."""

_LOOP_WEIGHT: Final = 10
"""Time that blocks commands weighs this much more than time in a worker thread."""

_View: TypeAlias = Iterable[Any] | str
"""A view of the state, or the error message if taking it failed."""

_Position: TypeAlias = tuple[Index, EntryId]
"""The applied index and the latest snapshot. The state must not change while these do not."""


class _Hash(NamedTuple):
    """The result of encoding a view."""

    digest: bytes | None = None
    failure: str | None = None
    size: int = 0


_TOO_LARGE: Final = _Hash()


class _Sample(NamedTuple):
    name: str
    position: _Position
    before: _View
    after: _View


class _Queries:
    """The queries that ran since the last check."""

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self.samples = list[_Sample]()
        self.seconds = 0.0


class _Replica(Protocol):
    """What the check needs of `Driver`."""

    @property
    def applier(self) -> Applier: ...

    @property
    def core(self) -> Raft: ...

    @property
    def host(self) -> Host: ...

    @property
    def machine(self) -> StateMachine: ...

    @property
    def taker(self) -> SnapshotTaker: ...

    def work_at_next_entry(self) -> None: ...


R = TypeVar("R", bound=_Replica)


class StateCheck:
    """The findings for one replica, and the input of its next check."""

    __slots__ = (
        *("_baseline", "_checked", "_replica", "_names", "_on_use", "_permits", "_queries"),
        *("_seen", "changed_by", "changed_near", "failure", "is_armed", "is_running", "size_class"),
    )

    def __init__(
        self,
        driver: R,
        names: frozenset[str] | None,
        on_use: Callable[[R], None],
        permits: threading.Semaphore,
    ) -> None:
        """
        Args:
            names: the queries to examine, or None to only report uses without checking the state.
            on_use: called at the first use of the state machine after `arm`.
            permits: limits the samples that all groups of the node keep in memory.
        """
        self._replica: _Replica = driver
        self._on_use: Callable[[Any], None] = on_use
        self._names, self._permits = names, permits
        self._queries: _Queries | None = None
        self._baseline: tuple[_Position, _Hash] | None = None
        self._seen = 0  # `_activity`, when armed
        self._checked = (0, 0)  # uses and applied bytes at the last check
        self.is_armed, self.is_running = True, False
        self.size_class = 0
        self.failure: str | None = None
        """Why the state cannot be serialized."""
        self.changed_by: str | None = None
        """A query that mutated the state. Never reset, because only a code change fixes that."""
        self.changed_near: str | None = None
        """Queries that ran while the state changed without a command. Reset by `healed`."""

    # --- when a check is due ----------------------------------------------------------------------

    def _activity(self) -> int:
        applier = self._replica.applier
        return applier.uses + applier.applied_index

    def arm(self) -> None:
        """Report the next use."""
        self.is_armed, self._seen = True, self._activity()
        self._replica.work_at_next_entry()

    def work(self) -> None:
        """Report a use if there was one. The driver calls this while the check is armed."""
        if self._activity() != self._seen or self._queries is not None:
            self._report_use()
        else:
            self._replica.work_at_next_entry()

    def _report_use(self) -> None:
        self.is_armed = False
        self._on_use(self._replica)

    @property
    def is_due(self) -> bool:
        """Whether a command or an examined query has run since the last check."""
        applier, (uses, applied_bytes) = self._replica.applier, self._checked
        # Restoring a snapshot applies no bytes, but may have cleared the failure.
        has_changed = applier.applied_bytes != applied_bytes or self.failure is not None
        return self._names is not None and (
            self._queries is not None or (applier.uses != uses and has_changed)
        )

    def healed(self) -> None:
        """Reset the comparison, because the replica was repaired from the majority's state."""
        self._baseline = self.changed_near = None

    def close(self) -> None:
        self._release(self._take_queries())

    # --- in the thread that applies commands ------------------------------------------------------

    def query(self, query: Any) -> Any:
        """Call `StateMachine.query`, and sample the call if the limits allow."""
        machine, applier = self._replica.machine, self._replica.applier
        name = query[0] if isinstance(query, list) and query else None
        if type(name) is not str or self._names is None or name not in self._names:
            return machine.query(query)
        queries = self._queries
        if queries is None:
            queries = self._queries = _Queries()
            # In a worker thread, the step after the query reports the use.
            if self.is_armed and not machine.blocking and applier.walk is None:
                self._report_use()
        queries.counts[name] += 1
        limits = SIZE_CLASSES[self.size_class]
        if (
            queries.counts[name] > limits.samples_per_query
            or len(queries.samples) >= limits.samples_max
            or queries.seconds > _VIEW_SECONDS_MAX
            or self.changed_by is not None
            # A custom `save` must stay on the event loop, and a state may have just become large.
            or applier.walk is not None
            or ((walkable := applier.walkable) is not None and walkable.has_large_state())
            or not self._permits.acquire(blocking=False)
        ):
            return machine.query(query)
        before = self._take_view(queries)
        machine._trioraft_detach_views()
        try:
            return machine.query(query)
        finally:
            sample = _Sample(name, self._position(), before, self._take_view(queries))
            queries.samples.append(sample)

    def _position(self) -> _Position:
        return self._replica.applier.applied_index, self._replica.core.snapshot

    def _take_view(self, queries: _Queries) -> _View:
        began = time.thread_time()
        try:
            return self._replica.machine.snapshot()
        except (KeyboardInterrupt, trio.Cancelled):
            raise  # these concern the whole program
        except BaseException as error:  # noqa: BLE001  # user code: the error is the finding
            return explain(error)
        finally:
            queries.seconds += time.thread_time() - began

    def _take_queries(self) -> _Queries:
        queries, self._queries = self._queries, None
        return queries or _Queries()

    def _release(self, queries: _Queries) -> None:
        for _ in queries.samples:
            self._permits.release()
        queries.samples = []

    def _begin(self) -> tuple[_Position, _View, _Queries]:
        applier, queries = self._replica.applier, self._take_queries()
        self._checked = applier.uses, applier.applied_bytes
        return self._position(), self._take_view(queries), queries

    # --- the check --------------------------------------------------------------------------------

    async def run(self) -> float:
        """Check the current state, and return the cost in CPU seconds.

        If the state has outgrown its size class, it moves to the next class and stays due.
        """
        encoder, queries = _Encoder(self._replica.host.apply_threads.patience), _Queries()
        try:
            position, view, queries = await self._between_commands(self._begin)
            (found,) = await encoder.hash([view], SIZE_CLASSES[self.size_class].bytes_max)
            if found == _TOO_LARGE:
                self.size_class, self._checked = self.size_class + 1, (-1, -1)
            else:
                self._note_result(found, position[0])
            views = [view for each in queries.samples for view in (each.before, each.after)]
            hashes = await encoder.hash(views, _SAMPLE_BYTES_MAX) if views else []
            changed_by, changed_near = self._compare(queries, hashes, position, found)
            if (changed_by or changed_near) and await self._is_repeatable(encoder, queries):
                self.changed_by = self.changed_by or changed_by
                self.changed_near = self.changed_near or changed_near
        except (GroupStoppedError, RuntimeError, MemoryError):
            pass  # the group stopped or no thread could start; the next use retries
        finally:
            self._release(queries)
        return encoder.seconds + _LOOP_WEIGHT * queries.seconds

    async def _between_commands(self, read: Callable[[], T]) -> T:
        applier = self._replica.applier
        request = applier.views.request(lambda _index: None, read, copies=True)
        try:
            result: T = (await request.waiter.wait())[1]
        finally:
            applier.views.forget(request)
        return result

    def _note_result(self, found: _Hash, index: Index) -> None:
        if found.failure is not None:
            self.failure = f"the state at index {index} cannot be serialized: {found.failure}"
            return
        self.failure = None
        self.size_class = sum(found.size > limits.bytes_max for limits in SIZE_CLASSES)
        self._replica.taker.retry()

    def _compare(
        self, queries: _Queries, hashes: list[_Hash], position: _Position, found: _Hash
    ) -> tuple[str | None, str | None]:
        """Return the values that `changed_by` and `changed_near` should get."""
        changed_by, has_changed = None, False

        def follow(position: _Position, before: _Hash, after: _Hash) -> None:
            nonlocal has_changed
            if self._baseline is not None and self._baseline[0] == position:
                has_changed |= _differ(self._baseline[1], before)
            self._baseline = position, after

        for sample, before, after in zip(queries.samples, hashes[::2], hashes[1::2], strict=True):
            if changed_by is None and _differ(before, after):
                changed_by = self._name(sample.name)
            follow(sample.position, before, after)
        follow(position, found, found)
        suspects = " or ".join(map(self._name, sorted(queries.counts)[:_SUSPECTS_MAX]))
        return changed_by, suspects if has_changed and suspects else None

    def _name(self, query: str) -> str:
        return self._replica.machine._trioraft_code("query", [query, {}])

    async def _is_repeatable(self, encoder: _Encoder, queries: _Queries) -> bool:
        """Whether two views of the same state are equal. A custom `save` might add a timestamp."""
        views = await self._between_commands(lambda: [self._take_view(queries) for _ in range(2)])
        return not _differ(*await encoder.hash(views, math.inf))


def _differ(one: _Hash, other: _Hash) -> bool:
    return _TOO_LARGE not in (one, other) and one.digest != other.digest


class _Encoder:
    """Encodes and hashes views in a worker thread, and accumulates the CPU time."""

    def __init__(self, patience: float) -> None:
        self._patience, self._is_stopped = patience, False
        self.seconds = _THREAD_SECONDS

    async def hash(self, views: list[_View], bytes_max: float) -> list[_Hash]:
        """Hash the views in order, up to a total of `bytes_max`, and close them."""
        return await run_in_thread(
            partial(self._hash_all, views, bytes_max), patience=self._patience, stop=self._stop
        )

    def _stop(self) -> None:
        self._is_stopped = True

    def _hash_all(self, views: list[_View], bytes_max: float) -> list[_Hash]:
        began, yielder, hashes = time.thread_time(), GilYielder(), list[_Hash]()
        for view in views:
            try:
                found = self._hash(view, bytes_max, yielder)
            except BaseException as error:  # noqa: BLE001, ASYNC103  # user code, in a thread
                found = _Hash(failure=explain(error))
            with contextlib.suppress(Exception):  # a string has no `close`, and user code may raise
                view.close()  # type: ignore[union-attr]  # as above
            bytes_max = -1 if found == _TOO_LARGE else bytes_max - found.size
            hashes.append(found)
        self.seconds += time.thread_time() - began
        return hashes

    def _hash(self, view: _View, bytes_max: float, yielder: GilYielder) -> _Hash:
        if isinstance(view, str):
            return _Hash(failure=view)
        if bytes_max < 0:
            return _TOO_LARGE
        digest, size = blake2b(digest_size=16), 0
        for record in view:
            data = encode_value(record)
            if len(data) > SNAPSHOT_RECORD_BYTES_MAX:
                text = f"a record has {len(data)} bytes, and the limit is"
                return _Hash(failure=f"{text} {SNAPSHOT_RECORD_BYTES_MAX}")
            size += len(data)
            if size > bytes_max or self._is_stopped:
                return _TOO_LARGE
            digest.update(data)
            yielder.breathe()
        return _Hash(digest.digest(), size=size)
