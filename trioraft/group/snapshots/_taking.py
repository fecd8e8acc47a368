"""Takes snapshots of a group's machine, while the group goes on.

How a snapshot is taken (`SnapshotTaker`):

1. Between two commands, the applier takes a *view* of the state (`Applier.take_view`), together
   with the term and the configuration that belong to its index.
2. A worker thread pulls records out of the view and makes bytes of them, a slice at a time
   (`Pull`). Each slice is appended to the file before the next slice is pulled, so the memory in
   use does not grow with the state.
3. When the file is durable under its name, and not before, the core is told. The core decides which
   entries are cut off the log.

Rules:

- A failure stops nothing but this snapshot: its file is discarded, the failure is announced, and
  the snapshot is tried again after a pause that doubles with each failure in a row.
- User code that hangs keeps its thread, and this group takes no other snapshot meanwhile. After
  `HANGING_SECONDS` it gives its place among the node's snapshots back, so that the other groups can
  take theirs (`Place`).

The file begins with the comparison of digests of replicas' states (`judge`, `condense`), because a
snapshot holds the digest of its state. Then come `Pull`, `SnapshotTaker` and `Place`.
"""

from __future__ import annotations

import contextlib
import threading
import time
import traceback
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from heapq import nsmallest
from typing import Any, Final, Self

import attrs
import trio

from ..._errors import InvariantError, SnapshotError, WireError, explain
from ..._machine import Digest
from ..._types import EntryId, GroupKey, Index, Millis, NodeId
from ...core import Configuration, SnapshotTaken, has_quorum
from ...observe import SnapshotFailed, SnapshotSaved
from ...sessions import Waiter
from ...wire import (
    DIGEST_BYTES,
    DIGEST_NAME_BYTES_MAX,
    DIGESTS_MAX,
    SnapshotEncoder,
    default_compression,
)
from .._context import Shared
from ._restoring import GilYielder, defines, refuse_generator, run_in_thread


@attrs.frozen
class Verdict:
    """The result of comparing the digests of several replicas."""

    agreeing: frozenset[NodeId]
    """The replicas that agree with each other, if a majority of the voters is among them; learners
    are included. Empty: there is no such majority.
    """
    astray: Mapping[NodeId, Mapping[str, bytes]]
    """The replicas that differ from that majority, each with the majority's digests of the parts
    that differ.
    """
    disputed: tuple[str, ...]
    """The names of the parts in which replicas differ, if no majority agrees."""


def judge(configuration: Configuration, states: Mapping[NodeId, Mapping[str, bytes]]) -> Verdict:
    """Compare the digests of replicas name by name, among the replicas that have the name. A
    replica without digests says nothing. Pure.
    """
    holders: dict[str, dict[bytes, set[NodeId]]] = {}
    for node_id, state in states.items():
        for name, digest in state.items():
            holders.setdefault(name, {}).setdefault(digest, set()).add(node_id)
    differing = {name: by_digest for name, by_digest in holders.items() if len(by_digest) > 1}
    majority = {
        name: digest
        for name, by_digest in differing.items()
        for digest, nodes in by_digest.items()
        if has_quorum(configuration, nodes)
    }
    astray = {
        node_id: wrong
        for node_id, state in states.items()
        if (
            wrong := {
                name: digest
                for name, digest in majority.items()
                if state.get(name, digest) != digest
            }
        )
    }
    agreeing = frozenset(
        node_id for node_id, state in states.items() if state and node_id not in astray
    )
    has_majority = has_quorum(configuration, agreeing)
    if len(majority) < len(differing) or (astray and not has_majority):
        return Verdict(frozenset(), {}, tuple(sorted(differing)))
    return Verdict(agreeing if has_majority else frozenset(), astray, ())


def condense(made: Digest | Callable[[], Digest], at: Index) -> dict[str, bytes]:
    """Make the digests that travel from the digests that a machine gave: short ones with short
    names, and at most `DIGESTS_MAX` of them.

    If the machine gave more, each index selects others of them, the same on all replicas. For a
    worker thread.
    """
    digest = made() if callable(made) else made
    named = (
        {"state": digest}
        if isinstance(digest, bytes)
        else {_short(name): part for name, part in digest.items()}
    )
    names: Iterable[str] = named
    if len(named) > DIGESTS_MAX:
        names = nsmallest(
            DIGESTS_MAX, named, key=lambda name: zlib.crc32(name.encode(), at & 0xFFFFFFFF)
        )
    return {name: blake2b(named[name], digest_size=DIGEST_BYTES).digest() for name in names}


def _short(name: str) -> str:
    """The name, or its beginning and a checksum if it is longer than `DIGEST_NAME_BYTES_MAX`."""
    data = name.encode(errors="replace")
    if len(data) > DIGEST_NAME_BYTES_MAX:
        data = data[: DIGEST_NAME_BYTES_MAX - 12] + f"...{zlib.crc32(data):08x}".encode()
    return data.decode(errors="ignore")


_SLICE_BYTES: Final = 256 << 10
"""Bytes after which a slice ends."""
_SLICE_SECONDS: Final = 0.02
"""Seconds after which a slice ends."""


class Pull:
    """Pulls records out of a view of a machine's state, and makes the bytes of a snapshot of them.

    This runs users' code: the view is iterated and, if it is a generator, closed, in worker threads
    only. A slice takes a moment, and longer if that code takes longer. So a cancelled caller can
    leave a slice to itself (`stop`), and the event loop can run between records (`GilYielder`).

    All methods but `stop` are for worker threads. They are called one at a time, except `close`.
    """

    def __init__(
        self,
        view: Iterable[Any],
        key: GroupKey,
        at: EntryId,
        configuration: Configuration,
        time: Millis = 0,
    ) -> None:
        self._view, self._index = view, at.index
        self._records: Iterator[Any] | None = None
        self._encoder = SnapshotEncoder(
            key, at, configuration, time=time, compression=default_compression()
        )
        self._count = 0
        self._breather = GilYielder()
        self._in_use = threading.Lock()
        self._is_stopped = self._is_closed = False
        self.is_finished = False

    def slice(self) -> bytes:
        """Return the next bytes of the file; b"" if none are ready yet.

        Raises:
            WireError: a record that cannot be in a snapshot.
            BaseException: what the view raised.
        """
        try:
            with self._in_use:
                return self._slice()
        finally:
            if self._is_stopped:
                self.close()

    def _slice(self) -> bytes:
        if self._is_closed:
            raise InvariantError("a view that was closed is not read")
        if self._records is None:
            self._records = iter(self._view)
        deadline = time.monotonic() + _SLICE_SECONDS
        finished, size = list[bytes](), 0
        for record in self._records:
            self._add(record)
            self._breather.breathe()
            data = self._encoder.take()
            if data:
                finished.append(data)
                size += len(data)
            if size >= _SLICE_BYTES or self._is_stopped or time.monotonic() >= deadline:
                break
        else:
            finished.append(self._encoder.finish(self._digests()))
            self.is_finished = True
        return b"".join(finished)

    def _digests(self) -> dict[str, bytes]:
        digest = getattr(self._view, "digest", None)
        with contextlib.suppress(Exception):  # it is announced when replicas are compared
            return {} if digest is None else condense(digest, self._index)
        return {}

    def _add(self, record: Any) -> None:
        try:
            self._encoder.add(record)
        except WireError as error:
            raise WireError(f"record {self._count} of the snapshot: {error}") from error
        self._count += 1

    def stop(self) -> None:
        """Have a slice that runs end soon, and close the view: its caller has left. For the event
        loop.
        """
        self._is_stopped = True

    def close(self) -> None:
        """Release the view, and close it if it is a generator. If a slice still runs, the slice
        does this when it ends.
        """
        if not self._in_use.acquire(blocking=False):
            self._is_stopped = True
            return
        try:
            close = getattr(self._view if self._records is None else self._records, "close", None)
            self._view, self._records, self._is_closed = (), None, True
            if close is not None:
                # The view has been read, so an error that it raises now changes nothing.
                with contextlib.suppress(Exception):
                    close()
        finally:
            self._in_use.release()


HANGING_SECONDS: Final = 30.0
"""A slice that takes longer counts as hanging, and holds up no other group."""

ENTRY_BYTES: Final = 64
"""Bytes that an entry takes in the log beside its command, about."""

_DOUBLINGS_MAX: Final = 6
"""Of the pause after a failure."""


@attrs.frozen
class _Moment:
    """The entry, the configuration, the time and the applied bytes that belong to a view."""

    at: EntryId
    configuration: Configuration
    time: Millis
    applied_bytes: int


class _SupersededError(Exception):
    """The snapshot is not needed: a newer one came from the leader meanwhile, or the state turned
    out to be wrong.
    """


class SnapshotTaker:
    """Takes one snapshot at a time of one group: when enough was applied since the last snapshot,
    or when a caller asks for one.
    """

    def __init__(self, shared: Shared) -> None:
        self._key, self._machine, self._config = shared.key, shared.machine, shared.config
        self._core, self._applier, self._log = shared.core, shared.applier, shared.log
        self._host, self._inbox, self._tasks = shared.host, shared.inbox, shared.tasks
        self._is_able = defines(shared.machine, "snapshot")
        self._last = shared.core.snapshot
        # Bytes that had been applied in this process when the last snapshot was taken.
        self._bytes_then = 0
        self._wanted: Index = 0
        self._asked: trio.Event | None = None
        self._waiting: dict[Waiter, Index] = {}
        self._moment: _Moment | None = None
        self._scope: trio.CancelScope | None = None
        self.has_work = True
        """`work` has to be called in the next turn."""
        self.due_index: Index = 0
        """`work` has to be called once so much is applied."""
        self.due_bytes = 0
        """`work` has to be called once `Applier.applied_bytes` has come so far."""
        self._is_running = False
        self._is_distrusted = False
        self._stopped: Exception | None = None
        self._failures = 0
        # Bytes of the last snapshot, if the machine stores its state by itself: its start needs no
        # snapshot. So the next one waits until the log behind the last one is as large.
        self._stores = defines(shared.machine, "store_state")
        self._weight = 0
        self.failure: BaseException | None = None
        """Why the last snapshot could not be taken; None if it could."""
        self.is_writing = False
        """A view was taken, and its snapshot may still get its name."""
        self.running_since: float | None = None
        """When the snapshot that is being taken was begun, on Trio's clock; None: there is none."""

    async def take(self) -> EntryId:
        """Take a snapshot that holds everything applied by now, and return its id. If the newest
        snapshot holds all of that already, return its id.

        Callers share snapshots. If a snapshot is being taken already, the call waits for it; if
        that one began too early, another follows.

        Raises:
            SnapshotError: the machine takes none, or the snapshot could not be taken (the cause
                says why), or nothing has been applied yet.
            GroupStoppedError: the group stopped.

        *Cancellation:* the snapshot is taken all the same.
        """
        index = self._applier.applied_index
        if (
            self._stopped is not None
            or not self._is_able
            or (index <= self._last.index and not self._is_distrusted)
        ):
            await trio.lowlevel.checkpoint()
            return self._answer_at_once()
        self._wanted = index
        if self._asked is not None:
            self._asked.set()
        self.has_work = True
        self._inbox.wake()
        waiter = Waiter()
        self._waiting[waiter] = index
        try:
            at: EntryId = await waiter.wait()
        finally:
            self._waiting.pop(waiter, None)
        return at

    def _answer_at_once(self) -> EntryId:
        if self._stopped is not None:
            raise self._stopped
        if not self._is_able:
            raise SnapshotError(
                f"{type(self._machine).__name__} must define snapshot() for group {self._key} to be"
                " snapshotted"
            )
        if self._last.index == 0:
            raise SnapshotError(
                f"nothing has been applied in group {self._key} yet: there is nothing to take a"
                " snapshot of"
            )
        return self._last

    def work(self) -> None:
        """Begin a snapshot that is due, and answer the callers whose snapshot the core knows by
        now. Called after the applier, if `has_work` or if enough was applied.
        """
        if self._waiting and not self._is_distrusted:
            known = self._core.snapshot
            for waiter in self._take_waiting(known.index):
                waiter.succeed(known)
        self.has_work = bool(self._waiting)
        self._plan()
        if not self._is_running and self._is_due():
            self._is_running = True
            self._tasks.start_soon(self._run, name="take snapshot")

    def _plan(self) -> None:
        """Set when the next snapshot is due."""
        config, weight = self._config, self._weight
        self.due_index = self._last.index + max(config.snapshot_entries, weight // ENTRY_BYTES)
        self.due_bytes = self._bytes_then + max(config.snapshot_bytes, weight)

    def saved(self, at: EntryId) -> None:
        """Note that a snapshot is in place, taken here or received from the leader: the next one
        counts from there.
        """
        if at.index > self._last.index:
            self._last = at
            self._is_distrusted, self.has_work = False, True
            self._bytes_then = self._applier.applied_bytes

    def retry(self) -> None:
        """Take a snapshot if the last one failed, because the cause may be gone. The pause after a
        failure still applies.
        """
        if self.failure is not None:
            self._wanted, self.has_work = self._applier.applied_index, True
            self._inbox.wake()

    def distrust(self, at: EntryId) -> None:
        """Note that a snapshot of this replica cannot be read: if it is the newest, take it
        again.
        """
        if at == self._last and self._is_able:
            self._is_distrusted = self.has_work = True
            self._inbox.wake()

    def close(self, error: Exception) -> None:
        """Take no more snapshots, because the group stops; callers that wait get `error`."""
        self._stopped = error
        if self._scope is not None:
            self._scope.cancel()
        for waiter in self._take_waiting(None):
            waiter.fail(error)

    def _take_waiting(self, index: Index | None) -> list[Waiter]:
        """Remove and return the callers that wait for a snapshot up to `index`; None: all
        callers.
        """
        reached = [
            waiter for waiter, wanted in self._waiting.items() if index is None or wanted <= index
        ]
        for waiter in reached:
            del self._waiting[waiter]
        return reached

    def _is_due(self) -> bool:
        if self._applier.halted is not None:
            return False
        applied = self._applier.applied_index - self._last.index
        if self._is_distrusted and applied >= 0:
            return True
        if not self._is_able or applied <= 0:
            return False
        self._plan()
        is_due = (
            self._applier.applied_index >= self.due_index
            or self._applier.applied_bytes >= self.due_bytes
            or self._wanted > self._last.index
        )
        # NB: without voters, this replica has joined the group and has not yet applied the entry
        # that says who is in the group.
        return is_due and bool(self._core.configuration_at(self._applier.applied_index).voters)

    # --- the child task ---------------------------------------------------------------------------

    async def _run(self) -> None:
        with trio.CancelScope() as self._scope:
            if self._stopped is not None:
                return
            while self._is_due():
                # After a failure, a caller that still waits asked after the failed snapshot had
                # begun: try again at once.
                if not await self._try() and not self._waiting:
                    self._asked = trio.Event()
                    with trio.move_on_after(
                        self._host.snapshot_retry_interval
                        * (1 << min(self._failures - 1, _DOUBLINGS_MAX))
                    ):
                        await self._asked.wait()
        self._is_running = False

    async def _try(self) -> bool:
        """Take one snapshot; False: it failed."""
        self._moment = None
        try:
            await self._take_one()
        except _SupersededError:
            return True
        except Exception as error:  # noqa: BLE001  # users' code or the disk: stops nothing else
            self._failed(error)
            return False
        finally:
            self.running_since = None
        self._failures = 0
        self.failure = None
        return True

    async def _take_one(self) -> None:
        refuse_generator(self._machine, "snapshot")
        async with Place(self._host.snapshot_threads) as place:
            self.running_since = trio.current_time()
            moment, view = await self._applier.views.take(self._describe)
            pull = Pull(view, self._key, moment.at, moment.configuration, moment.time)
            self.is_writing = True
            try:
                size = await self._write(pull, moment.at, place)
            finally:
                self.is_writing = False
                with trio.move_on_after(self._patience, shield=True):
                    await run_in_thread(pull.close, patience=0)
        if moment.at.index < self._last.index:
            await self._log.snapshots.remove(moment.at)
            raise _SupersededError
        self._is_distrusted = False
        self._weight = size if self._stores else 0
        self.saved(moment.at)
        self._bytes_then, self.has_work = moment.applied_bytes, True
        self._host.counters.snapshots_taken += 1
        self._inbox.put_completion(SnapshotTaken(moment.at))
        self._host.announcer.announce(
            SnapshotSaved(self._key.group_id, moment.at, size, received=False)
        )

    def _describe(self, index: Index) -> _Moment:
        """Describe the view that is taken at `index`.

        Raises:
            _SupersededError: there is a newer snapshot, or one at this index that can be read.
        """
        if index < self._last.index or (index == self._last.index and not self._is_distrusted):
            raise _SupersededError
        term = self._core.term_at(index)
        if term == 0:
            raise InvariantError(
                f"index {index} of group {self._key} was applied and is not in its log"
            )
        self._moment = _Moment(
            EntryId(term, index),
            self._core.configuration_at(index),
            self._core.last_time,
            self._applier.applied_bytes,
        )
        return self._moment

    async def _write(self, pull: Pull, at: EntryId, place: Place) -> int:
        size = 0
        writer = await self._log.snapshots.create(at)
        try:
            while not pull.is_finished:
                data = await run_in_thread(
                    pull.slice,
                    patience=self._patience,
                    stop=pull.stop,
                    hanging_seconds=HANGING_SECONDS,
                    on_hanging=place.give_back,
                )
                if at.index < self._last.index or self._applier.halted is not None:
                    raise _SupersededError
                if data:
                    await writer.append(data)
                    size += len(data)
            await writer.commit()
        finally:
            with trio.move_on_after(self._patience, shield=True):
                await writer.discard()
        return size

    @property
    def _patience(self) -> float:
        return self._host.apply_threads.patience

    def _failed(self, error: Exception) -> None:
        self.failure = error
        self._failures += 1
        _forget_state(error)
        reached = None if self._moment is None else self._moment.at.index
        for waiter in self._take_waiting(reached):
            refusal = SnapshotError(
                f"no snapshot of group {self._key} could be taken: {explain(error)}"
            )
            refusal.__cause__ = error
            waiter.fail(refusal)
        self._wanted = max(self._waiting.values(), default=0)
        self._host.announcer.announce(SnapshotFailed(self._key.group_id, "taking", error))


def _forget_state(error: BaseException | None) -> None:
    """Release what the frames of an error hold, which may be a view of the whole state. The lines
    of its traceback stay.
    """
    # The chain may end in a circle: `raise error from error`.
    chain = list[BaseException]()
    # NB: all that is asked of an exception, even whether it is true, is up to its class.
    with contextlib.suppress(Exception):
        while error is not None and all(error is not seen for seen in chain):
            chain.append(error)
            traceback.clear_frames(error.__traceback__)
            cause = error.__cause__
            error = error.__context__ if cause is None else cause


class Place:
    """A place among the snapshots that a node takes at once. It is held until the context ends, or
    until it is given back early.
    """

    def __init__(self, limiter: trio.CapacityLimiter) -> None:
        self._limiter = limiter
        self._is_held = False

    async def __aenter__(self) -> Self:
        await self._limiter.acquire_on_behalf_of(self)
        self._is_held = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self.give_back()

    def give_back(self) -> None:
        """Give the place back, if it is still held."""
        if self._is_held:
            self._is_held = False
            self._limiter.release_on_behalf_of(self)
