"""Takes snapshots of a state machine while its group keeps running.

1. Between two commands, the applier takes a *view* of the state (`Views.take`), along with the term
   and configuration at its index.
2. A worker thread encodes the view's records one slice at a time (`ViewEncoder`). Each slice is
   written before the next is encoded, so memory use does not grow with the state.
3. Once the file is durable under its final name, the core is notified and decides how far to
   compact the log.

Rules:

- A failure affects only this snapshot. The file is discarded, an event is emitted, and the snapshot
  is retried with exponential backoff.
- Hung user code keeps its thread, and the group takes no other snapshot meanwhile. After
  `HANGING_SECONDS` it releases its slot, so that other groups can take theirs (`LimiterSlot`).

The functions that shorten and compare digests (`condense`, `judge`) are here too, because a
snapshot includes the digests of its state.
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
from ..._types import PLACED_IDS, EntryId, GroupKey, Index, Millis, NodeId
from ...core import Compaction, Configuration, SnapshotTaken, has_quorum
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
from .._object import hosted_object
from .._replay import replays_user_code, runs_user_code
from ._restoring import (
    GilYielder,
    as_exception,
    defines,
    records_for_file,
    refuse_generator,
    run_in_thread,
)


@attrs.frozen
class Verdict:
    """The result of comparing the digests of several replicas."""

    agreeing: frozenset[NodeId]
    """The replicas that agree, including learners. Empty unless they include a majority of voters.
    """
    astray: Mapping[NodeId, Mapping[str, bytes]]
    """The replicas that differ from that majority, each with the majority's digests of the
    differing parts.
    """
    disputed: tuple[str, ...]
    """The names of the differing parts, if no majority agrees."""


def judge(configuration: Configuration, states: Mapping[NodeId, Mapping[str, bytes]]) -> Verdict:
    """Compare digests name by name, among the replicas that have each name. Replicas without
    digests are ignored. A pure function.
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
    """Convert a state machine's digests to their wire form: short hashes with short names, at most
    `DIGESTS_MAX` of them. Runs in a worker thread.

    If there are more, the index selects a subset, which is the same on all replicas.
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
    """Return `name`, shortened to a prefix and a checksum if it exceeds `DIGEST_NAME_BYTES_MAX`."""
    data = name.encode(errors="replace")
    if len(data) > DIGEST_NAME_BYTES_MAX:
        data = data[: DIGEST_NAME_BYTES_MAX - 12] + f"...{zlib.crc32(data):08x}".encode()
    return data.decode(errors="ignore")


_SLICE_BYTES: Final = 256 << 10
"""A slice ends after this many bytes."""
_SLICE_SECONDS: Final = 0.02
"""A slice ends after this many seconds."""


class ViewEncoder:
    """Encodes the records of a view into the bytes of a snapshot file.

    Iterating and closing the view runs user code, so both happen only in worker threads. That code
    may be slow, so a cancelled caller can abandon a slice (`stop`), and the event loop can run
    between records (`GilYielder`).

    All methods except `stop` run in worker threads. Only `close` may overlap with another.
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
        self._yielder = GilYielder()
        self._in_use = threading.Lock()
        self._is_stopped = self._is_closed = False
        self.is_finished = False

    def slice(self) -> bytes:
        """Return the next bytes of the file, or b"" if none are ready yet.

        Raises:
            WireError: a record cannot be serialized.
            BaseException: whatever the view raised.
        """
        try:
            with self._in_use:
                return self._slice()
        finally:
            if self._is_stopped:
                self.close()

    def _slice(self) -> bytes:
        if self._is_closed:
            raise InvariantError("a closed view must not be read")
        if self._records is None:
            self._records = iter(records_for_file(self._view))
        deadline = time.monotonic() + _SLICE_SECONDS
        finished, size = list[bytes](), 0
        for record in self._records:
            self._add(record)
            self._yielder.breathe()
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
        with contextlib.suppress(Exception):  # the divergence check reports it
            return {} if digest is None else condense(digest, self._index)
        return {}

    def _add(self, record: Any) -> None:
        try:
            self._encoder.add(record)
        except WireError as error:
            raise WireError(f"record {self._count} of the snapshot: {error}") from error
        self._count += 1

    def stop(self) -> None:
        """Make a running slice end soon and close the view. Called from the event loop."""
        self._is_stopped = True

    def close(self) -> None:
        """Release the view, closing it if it is a generator. If a slice is running, this is
        deferred until it ends.
        """
        if not self._in_use.acquire(blocking=False):
            self._is_stopped = True
            return
        try:
            close = getattr(self._view if self._records is None else self._records, "close", None)
            self._view, self._records, self._is_closed = (), None, True
            if close is not None:
                # The view is no longer needed, so an error here is harmless.
                with contextlib.suppress(Exception):
                    close()
        finally:
            self._in_use.release()


HANGING_SECONDS: Final = 30.0
"""A slice that takes longer counts as hung, and releases its slot for other groups."""

ENTRY_BYTES: Final = 64
"""The approximate size of a log entry, excluding its command."""

FINAL_PATIENCE: Final = 0.1
"""Seconds that a stopping node waits for a slice once the time for its snapshots is up."""

_DOUBLINGS_MAX: Final = 6
"""How often the backoff after a failure may double."""


@attrs.frozen
class _ViewMetadata:
    """The entry, configuration, log time and applied bytes at which a view was taken."""

    at: EntryId
    configuration: Configuration
    time: Millis
    applied_bytes: int


class _SupersededError(Exception):
    """The snapshot is obsolete: the leader sent a newer one, or the replica has diverged."""


class SnapshotTaker:
    """Takes a group's snapshots, one at a time, when enough has been applied or on request."""

    def __init__(self, shared: Shared) -> None:
        self._key, self._machine, self._config = shared.key, shared.machine, shared.config
        self._core, self._applier, self._log = shared.core, shared.applier, shared.log
        self._host, self._inbox, self._tasks = shared.host, shared.inbox, shared.tasks
        self._is_supported = defines(shared.machine, "snapshot")
        self._last = shared.core.snapshot
        # `Applier.applied_bytes` at the last snapshot.
        self._bytes_then = 0
        self._wanted: Index = 0
        self._asked: trio.Event | None = None
        self._waiting: dict[Waiter, Index] = {}
        self._metadata: _ViewMetadata | None = None
        self._scope: trio.CancelScope | None = None
        self.has_work = True
        """Whether the next step must call `work`."""
        self.due_index: Index = 0
        """`work` must be called when the applied index reaches this."""
        self.due_bytes = 0
        """`work` must be called when `Applier.applied_bytes` reaches this."""
        self._is_running = False
        self._is_distrusted = self._is_hanging = False
        self._stopped: Exception | None = None
        self._failures = 0
        self._patience = shared.host.apply_threads.patience
        # `_weight` is the last snapshot's size if the state machine is durable. Such a state
        # machine needs no snapshot to start, so the next one waits until the log has grown as
        # large.
        self._stores = defines(shared.machine, "store_state")
        self._weight = 0
        self.failure: BaseException | None = None
        """Why the last snapshot failed, or None if it succeeded."""
        self.is_writing = False
        """Whether a view has been taken and its snapshot may still be committed."""
        self.running_since: float | None = None
        """When the snapshot in progress started, on Trio's clock, or None."""

    async def take(self) -> EntryId:
        """Return the id of a snapshot that covers everything applied so far, taking one if
        necessary.

        Concurrent callers share a snapshot. If the one in progress started too early, another
        follows.

        Raises:
            SnapshotError: the state machine does not support snapshots, nothing has been applied
                yet, or the snapshot failed (see the cause).
            GroupStoppedError: the group stopped.

        *Cancellation:* the snapshot is still taken.
        """
        return await self._take(self._applier.applied_index)

    @property
    def has_snapshot(self) -> bool:
        """Whether the core knows of a snapshot that is not known to be unreadable."""
        return self._core.snapshot.index > 0 and not self._is_distrusted

    async def cover(self, index: Index) -> None:
        """Wait until the core knows of a snapshot that includes `index`, taking one if necessary.

        Raises:
            SnapshotError: as for `take`, or the snapshot in progress hangs.
        """
        while not self.has_snapshot or self._core.snapshot.index < index:
            if self._is_hanging:
                raise SnapshotError(f"snapshot() has hung for over {HANGING_SECONDS:g} s")
            await self._applier.wait_applied(index)
            await self._take(index)

    async def _take(self, index: Index) -> EntryId:
        if (
            self._stopped is not None
            or not self._is_supported
            or (index <= self._last.index and not self._is_distrusted)
        ):
            await trio.lowlevel.checkpoint()
            return self._answer_at_once()
        self._wanted = max(self._wanted, index)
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
        if not self._is_supported:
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
        """Start a snapshot if one is due, and complete the callers whose snapshot the core now
        knows. Called after the applier, as requested by `has_work`, `due_index` and `due_bytes`.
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
        """Compute when the next snapshot is due."""
        config, weight = self._config, self._weight
        entries = max(config.snapshot_entries, weight // ENTRY_BYTES)
        size = max(config.snapshot_bytes, weight)
        self.due_index, self.due_bytes = self._last.index + entries, self._bytes_then + size
        self._applier.call_bytes = size // entries  # a batched call counts like an entry
        if not self._last.index and self._needs_early_snapshot():
            # A replay may yet show that the code has changed, and its state must not be saved then.
            if self._applier.applied_index < self._applier.replay_to:
                self.due_index = min(self.due_index, self._applier.replay_to)
            else:
                self.due_bytes = 1

    def _needs_early_snapshot(self) -> bool:
        """Whether a deploy can change an object's initial state. That state is not in the log, so
        only an early snapshot keeps a replay from starting with another.
        """
        is_object = hosted_object(self._machine) is not None
        return self._has_settings() or (is_object and replays_user_code(self._machine))

    def _has_settings(self) -> bool:
        """Whether this is a built-in type with constructor arguments that a deploy can change."""
        # A named group is constructed without arguments, so only a subclass can pass any.
        is_fixed = not runs_user_code(self._machine) and self._key.group_id in PLACED_IDS
        hosted = hosted_object(self._machine)
        return hosted is not None and hosted.has_settings and not is_fixed

    def saved(self, at: EntryId) -> None:
        """Record a new snapshot, taken here or received, from which the next interval counts."""
        if at.index > self._last.index:
            self._last = at
            self._is_distrusted, self.has_work = False, True
            self._bytes_then = self._applier.applied_bytes

    def retry(self) -> None:
        """Retry a failed snapshot, because the cause may be gone. The backoff still applies."""
        if self.failure is not None:
            self._wanted, self.has_work = self._applier.applied_index, True
            self._inbox.wake()

    def distrust(self, at: EntryId) -> None:
        """Take the snapshot at `at` again if it is the latest, because its file is unreadable."""
        if at == self._last and self._is_supported:
            self._is_distrusted = self.has_work = True
            self._inbox.wake()

    def close(self, error: Exception) -> None:
        """Stop taking snapshots, and fail waiting callers with `error`."""
        self._stopped = error
        if self._scope is not None:
            self._scope.cancel()
        for waiter in self._take_waiting(None):
            waiter.fail(error)

    def _take_waiting(self, index: Index | None) -> list[Waiter]:
        """Remove and return the callers that a snapshot at `index` satisfies; all if None."""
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
        if not self._is_supported or applied <= 0:
            return False
        self._plan()
        is_due = (
            self._applier.applied_index >= self.due_index
            or self._applier.applied_bytes >= self.due_bytes
            or self._wanted > self._last.index
        )
        # A joining replica has no voters until it has applied its first configuration entry.
        return is_due and bool(self._core.configuration_at(self._applier.applied_index).voters)

    # --- the snapshot of a stopping node ----------------------------------------------------------

    @property
    def has_new_payloads(self) -> bool:
        """Whether anything but elections was applied since the snapshot that the log refers to."""
        return self._applier.applied_bytes > self._bytes_then or self._last != self._core.snapshot

    async def take_final(self) -> bool:
        """Snapshot a replica that has stopped, and queue the compaction that makes it count. Return
        whether that succeeded. See `Driver.prepare_final_snapshot` for the conditions.
        """
        core, index = self._core, self._applier.applied_index
        if not core.configuration_at(index).voters:
            return False
        try:
            if self._last.index < index:
                refuse_generator(self._machine, "snapshot")
                metadata = self._describe(index)
                self._taken(metadata, await self._write_final(metadata))
            core.step(SnapshotTaken(self._last, self._has_settings()), self._host.now())
            self._log.compact(Compaction(self._last, core.log.start, self._last.index))
        except Exception as error:  # noqa: BLE001  # user code or the disk; other groups continue
            self._failed(error)
            return False
        return True

    async def _write_final(self, metadata: _ViewMetadata) -> int:
        """Unlike `_write`, hold a slot only while encoding, so that many groups share syncs."""
        size, writer = 0, await self._log.snapshots.create(metadata.at)
        try:
            async with self._host.snapshot_threads:
                view = await self._view_stopped()
                encoder = ViewEncoder(
                    view, self._key, metadata.at, metadata.configuration, metadata.time
                )
                while not encoder.is_finished:
                    if data := await run_in_thread(
                        encoder.slice, patience=FINAL_PATIENCE, stop=encoder.stop
                    ):
                        await writer.append(data)
                        size += len(data)
                del view, encoder  # a copy of the state
            await writer.commit()
        finally:
            with trio.move_on_after(FINAL_PATIENCE, shield=True):
                await writer.discard()
        return size

    async def _view_stopped(self) -> Iterable[Any]:
        read = self._applier.views.view
        if self._machine.blocking:
            return await run_in_thread(read, patience=FINAL_PATIENCE)
        try:
            return read()
        except SystemExit as error:
            raise as_exception(error) from error

    # --- the background task ----------------------------------------------------------------------

    async def _run(self) -> None:
        with trio.CancelScope() as self._scope:
            if self._stopped is not None:
                return
            while self._is_due():
                # A caller that is still waiting after a failure arrived after that attempt started,
                # so retry immediately.
                if not await self._try() and not self._waiting:
                    self._asked = trio.Event()
                    with trio.move_on_after(
                        self._host.snapshot_retry_interval
                        * (1 << min(self._failures - 1, _DOUBLINGS_MAX))
                    ):
                        await self._asked.wait()
        self._is_running = False

    async def _try(self) -> bool:
        """Take one snapshot, and return False if that failed."""
        self._metadata = None
        try:
            await self._take_one()
        except _SupersededError:
            return True
        except Exception as error:  # noqa: BLE001  # user code or the disk; the group continues
            self._failed(error)
            return False
        finally:
            self.running_since, self._is_hanging = None, False
        self._failures = 0
        self.failure = None
        return True

    async def _take_one(self) -> None:
        refuse_generator(self._machine, "snapshot")
        async with LimiterSlot(self._host.snapshot_threads) as slot:
            self.running_since = trio.current_time()
            metadata, view = await self._applier.views.take(self._describe)
            encoder = ViewEncoder(
                view, self._key, metadata.at, metadata.configuration, metadata.time
            )
            self.is_writing = True
            try:
                size = await self._write(encoder, metadata.at, slot)
            finally:
                self.is_writing = False
                with trio.move_on_after(self._patience, shield=True):
                    await run_in_thread(encoder.close, patience=0)
        if metadata.at.index < self._last.index:
            await self._log.snapshots.remove(metadata.at)
            raise _SupersededError
        self._taken(metadata, size)

    def _taken(self, metadata: _ViewMetadata, size: int) -> None:
        self._is_distrusted = False
        self._weight = size if self._stores else 0
        self.saved(metadata.at)
        self._bytes_then, self.has_work = metadata.applied_bytes, True
        self._host.counters.snapshots_taken += 1
        self._inbox.put_completion(SnapshotTaken(metadata.at, self._has_settings()))
        self._host.announcer.announce(
            SnapshotSaved(self._key.group_id, metadata.at, size, received=False)
        )

    def _describe(self, index: Index) -> _ViewMetadata:
        """Collect the metadata for a view at `index`.

        Raises:
            _SupersededError: a newer snapshot exists, or a readable one at this index.
        """
        if index < self._last.index or (index == self._last.index and not self._is_distrusted):
            raise _SupersededError
        term = self._core.term_at(index)
        if term == 0:
            raise InvariantError(
                f"index {index} of group {self._key} was applied and is not in its log"
            )
        if (numbers := self._applier.numbers).is_used:
            numbers.forget(self._core.log.start.index)
        self._metadata = _ViewMetadata(
            EntryId(term, index),
            self._core.configuration_at(index),
            self._core.last_time,
            self._applier.applied_bytes,
        )
        return self._metadata

    async def _write(self, encoder: ViewEncoder, at: EntryId, slot: LimiterSlot) -> int:
        def hangs() -> None:
            self._is_hanging = True
            slot.release()

        size = 0
        writer = await self._log.snapshots.create(at)
        try:
            while not encoder.is_finished:
                data = await run_in_thread(
                    encoder.slice,
                    patience=self._patience,
                    stop=encoder.stop,
                    hanging_seconds=HANGING_SECONDS,
                    on_hanging=hangs,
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

    def _failed(self, error: Exception) -> None:
        self.failure = error
        self._failures += 1
        _clear_frames(error)
        reached = None if self._metadata is None else self._metadata.at.index
        for waiter in self._take_waiting(reached):
            refusal = SnapshotError(
                f"no snapshot of group {self._key} could be taken: {explain(error)}"
            )
            refusal.__cause__ = error
            waiter.fail(refusal)
        self._wanted = max(self._waiting.values(), default=0)
        self._host.announcer.announce(SnapshotFailed(self._key.group_id, "taking", error))


def _clear_frames(error: BaseException | None) -> None:
    """Clear the locals in an error's traceback, which may hold a view of the whole state."""
    # The chain may contain a cycle: `raise error from error`.
    chain = list[BaseException]()
    # A custom exception class can make any operation raise, even a truth test.
    with contextlib.suppress(Exception):
        while error is not None and all(error is not seen for seen in chain):
            chain.append(error)
            traceback.clear_frames(error.__traceback__)
            cause = error.__cause__
            error = error.__context__ if cause is None else cause


class LimiterSlot:
    """A slot of a `trio.CapacityLimiter` that can be released before its context exits."""

    def __init__(self, limiter: trio.CapacityLimiter) -> None:
        self._limiter = limiter
        self._is_held = False

    async def __aenter__(self) -> Self:
        await self._limiter.acquire_on_behalf_of(self)
        self._is_held = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        """Release the slot if it is still held."""
        if self._is_held:
            self._is_held = False
            self._limiter.release_on_behalf_of(self)
