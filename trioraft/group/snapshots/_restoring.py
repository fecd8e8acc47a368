"""Restores a state machine from a snapshot file, and provides helpers that run users' snapshot
code.

`StateMachine.restore` runs in a worker thread and pulls records on demand. That thread verifies and
decodes them, and the event loop only starts the reads, so just one chunk of the file and one block
of records are in memory at a time.

A restore fails, even if `restore` swallows the exception,

- if any part of the file is corrupt, even after the last record that `restore` consumed;
- if it is cancelled at any point.
"""

from __future__ import annotations

import contextlib
import inspect
import math
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, TypeVar

import outcome
import trio

from ..._errors import CorruptSnapshotError, SnapshotError, class_of, explain
from ..._exit import finish_before_exit
from ..._fairness import yielding_gil
from ..._machine import Digest, StateMachine
from ..._types import EntryId, GroupKey
from ...sessions import SessionTable, StoredSessions
from ...wire import (
    SNAPSHOT_TAIL_BYTES,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotManifest,
    read_manifest,
)

if TYPE_CHECKING:
    from ...storage import SnapshotReader, SnapshotStorage

T = TypeVar("T")

MadeDigest: TypeAlias = Digest | Callable[[], Digest] | None
"""What `StateMachine.digest` returns."""

_SLEEP_INTERVAL: Final = 0.001
_SLEEP_SECONDS: Final = 50e-6

_UNLIMITED: Final = trio.CapacityLimiter(math.inf)  # callers hold a slot of the node


def defines(
    machine: StateMachine,
    method: Literal["snapshot", "restore", "stored_index", "store_state", "query_stored"],
) -> bool:
    """Return whether the state machine overrides a method of `StateMachine`."""
    return getattr(getattr(machine, method), "__func__", None) is not getattr(StateMachine, method)


def supports_snapshots(machine: StateMachine) -> bool:
    """Return whether the state machine can both take and restore a snapshot."""
    return defines(machine, "snapshot") and defines(machine, "restore")


def refuse_generator(machine: StateMachine, method: Literal["snapshot", "save"]) -> None:
    """Reject a generator function, because the method must capture the state when it is called.

    Raises:
        SnapshotError: the method is a generator function.
    """
    if inspect.isgeneratorfunction(getattr(machine, method)):
        text = (
            "is a generator function, so it would not run until the first record is read, when"
            " the state may have changed"
        )
        raise SnapshotError(
            f"{type(machine).__name__}.{method} {text}: copy what changes, and return an iterator"
            " over the copy"
        )


def is_compared(machine: StateMachine) -> bool:
    """Return whether the state machine's class overrides `digest`. An instance attribute of that
    name is the user's own data.
    """
    return type(machine).digest is not StateMachine.digest


def digest_with(machine: StateMachine, view: Iterable[Any]) -> MadeDigest:
    """Return the digest of the state that `view` was just taken from. Errors are suppressed here,
    because the divergence check reports them.
    """
    if isinstance(view, PrefixedView) and view.digest is not None:
        return view.digest  # computed from the same copy
    with contextlib.suppress(Exception):
        return type(machine).digest(machine) if is_compared(machine) else None
    return None


class PrefixedView:
    """A user's view of the state (`StateMachine.snapshot`), preceded by the library's records."""

    def __init__(
        self,
        records: Iterable[Any],
        view: Iterable[Any],
        digest: MadeDigest = None,
        encoded: Iterable[Any] | None = None,
    ) -> None:
        """
        Args:
            encoded: a faster equivalent of `view`, in which a record may be an `EncodedRecord`.
        """
        self._records, self._view, self._encoded = records, view, encoded
        self.digest: Final = digest
        """The digest of the same state."""

    def __iter__(self) -> Iterator[Any]:
        yield from self._records
        yield from self._view

    def for_file(self) -> Iterator[Any]:
        """Yield the records for a `SnapshotEncoder`. Use this instead of iterating."""
        yield from self._records
        yield from records_for_file(self._view) if self._encoded is None else self._encoded

    def close(self) -> None:
        """Close the user's view, for when iteration has not started."""
        close = getattr(self._view, "close", None)
        if close is not None:
            close()


def records_for_file(view: Iterable[Any]) -> Iterable[Any]:
    """Return the records of a view, in the form that a `SnapshotEncoder` takes fastest."""
    return view.for_file() if isinstance(view, PrefixedView) else view


def as_exception(error: BaseException) -> Exception:
    """Convert what user code raised into an `Exception`, so that a `SystemExit`, for example,
    cannot reach the event loop.
    """
    return (
        error
        if isinstance(error, Exception)
        else SnapshotError(f"the state machine raised {class_of(error)}")
    )


class GilYielder:
    """Lets the event loop run while a thread is computing.

    A busy thread releases the GIL only every 5 ms, and each wakeup of the event loop would wait for
    that. During a snapshot of small records, this raised the median wakeup latency from 1 ms to 7
    ms, for all groups of the node.
    """

    def __init__(self) -> None:
        self._next = 0.0

    def breathe(self) -> None:
        """Sleep briefly, at most once per millisecond. Call this often from the thread."""
        if time.monotonic() >= self._next:
            time.sleep(_SLEEP_SECONDS)
            self._next = time.monotonic() + _SLEEP_INTERVAL


def _nothing() -> None:
    pass


async def run_in_thread(
    code: Callable[[], T],
    *,
    patience: float,
    stop: Callable[[], None] = _nothing,
    hanging_seconds: float = math.inf,
    on_hanging: Callable[[], None] = _nothing,
) -> T:
    """Run user code in a worker thread.

    Args:
        patience: how many seconds a cancelled caller waits before abandoning the thread.
        stop: called on cancellation, to make `code` return soon.
        on_hanging: called once `code` has run for `hanging_seconds`. `code` keeps running.

    Raises:
        SnapshotError: `code` raised a `BaseException` such as `SystemExit`.
        Exception: `code` raised it, or no thread could be started.

    *Cancellation:* the result of `code` is lost, even if it has returned.
    """
    finished = trio.Event()
    shield = trio.CancelScope(shield=True)
    answers: list[outcome.Outcome[T]] = []

    async def call() -> None:
        with shield, yielding_gil():
            try:
                answer = await trio.to_thread.run_sync(
                    finish_before_exit,
                    outcome.capture,
                    code,
                    abandon_on_cancel=True,
                    limiter=_UNLIMITED,
                )
            except Exception as error:  # noqa: BLE001  # no thread could be started
                answer = outcome.Error(error)
            answers.append(answer)
        finished.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        try:
            with trio.move_on_after(hanging_seconds):
                await finished.wait()
            if not finished.is_set():
                on_hanging()
                await finished.wait()
        except trio.Cancelled:
            stop()
            shield.deadline = trio.current_time() + patience
            raise
    answer = answers[0]
    if isinstance(answer, outcome.Error) and not isinstance(answer.error, Exception):
        raise as_exception(answer.error) from answer.error
    return answer.unwrap()


async def read_manifest_of(reader: SnapshotReader, key: GroupKey, at: EntryId) -> SnapshotManifest:
    """Read the manifest at the end of a snapshot file, and check that it matches `key` and `at`.

    Raises:
        CorruptSnapshotError: the file is corrupt, or belongs to another group or entry.
        StorageError: the file cannot be read.
    """
    tail = min(reader.size, SNAPSHOT_TAIL_BYTES)
    try:
        manifest = read_manifest(await reader.read(reader.size - tail, tail), reader.size)
    except SnapshotBytesError as error:
        raise CorruptSnapshotError(reader.path, error.offset, str(error)) from error
    if (manifest.group, manifest.at) != (key, at):
        text = (
            f"this is the snapshot at {manifest.at} of group {manifest.group}, instead of the one"
            f" at {at} of group {key}"
        )
        raise CorruptSnapshotError(reader.path, manifest.stored_bytes, text)
    return manifest


_PIECE_BYTES: Final = 256 << 10
"""How many bytes of the file are read at once."""


async def restore_machine(
    machine: StateMachine,
    sessions: SessionTable,
    snapshots: SnapshotStorage,
    key: GroupKey,
    at: EntryId,
    limiter: trio.CapacityLimiter,
    *,
    patience: float,
) -> SessionTable:
    """Restore `machine` from the snapshot at `at`, and return the snapshot's session table, which
    replaces `sessions`.

    Args:
        patience: how many seconds a cancelled restore waits for the worker thread.

    Raises:
        CorruptSnapshotError: the snapshot is corrupt, or belongs to another group or entry. In the
            latter case the state machine is untouched.
        StorageError: the snapshot is ``missing`` or unreadable.
        SnapshotError: the state machine has no `restore`, or it raised the error's cause.

    *Cancellation:* the state is undefined and the thread may still be running, so do not use the
    state machine again.
    """
    reader = await snapshots.open(at)
    file = _File(reader)
    try:
        if not (await read_manifest_of(reader, key, at)).records:
            return sessions  # the initial state of a recovered group (`wire._renumbering`)
        if not defines(machine, "restore"):
            raise SnapshotError(
                f"{type(machine).__name__} must define restore(): group {key} has to resume from"
                f" the snapshot at {at}"
            )
        records = _Records(file)

        def restore() -> SessionTable:
            table = sessions.restored(records)
            machine._trioraft_set_level(table.level)
            try:
                machine.restore(records)
                if isinstance(table, StoredSessions):
                    records.check_rest()  # storing cannot be undone
                    table.store_restored(at.index)
            except BaseException as error:  # noqa: ASYNC103  # runs in a thread, not in a task
                if records.failure is None:
                    text = (
                        f"{type(machine).__name__}.restore() of group {key} failed with the"
                        f" snapshot at {at} ({file.path})"
                    )
                    # As above: this runs in a thread.
                    raise SnapshotError(f"{text}: {explain(error)}") from error  # noqa: ASYNC104
            records.check_rest()
            return table

        async with limiter:
            return await run_in_thread(restore, patience=patience, stop=records.stop)
    finally:
        file.close()


class _File:
    """A snapshot file whose `close` is deferred until a read in flight ends, even if that read's
    caller was cancelled.
    """

    def __init__(self, reader: SnapshotReader) -> None:
        self._reader = reader
        self._is_read = self._is_closed = False
        self.path: Final = reader.path
        self.size: Final = reader.size

    async def read(self, offset: int, size: int) -> bytes:
        self._is_read = True
        try:
            return await self._reader.read(offset, size)
        finally:
            self._is_read = False
            if self._is_closed:
                self._reader.close()

    def close(self) -> None:
        self._is_closed = True
        if not self._is_read:
            self._reader.close()


class _StoppedError(BaseException):
    """Ends the iteration in `restore` after a cancellation. Not an `Exception`, which `restore`
    might catch.
    """


class _Records(Iterator[Any]):
    """The iterator that `restore` consumes in its thread. It ends only after the whole file has
    been verified.
    """

    def __init__(self, file: _File) -> None:
        self._file = file
        self._records = self._read()
        self._is_stopped = False
        self.failure: BaseException | None = None
        """The error that ended the iteration. Every further attempt raises it again."""

    def __next__(self) -> Any:
        if self.failure is not None:
            raise self.failure
        return next(self._records)

    def _read(self) -> Iterator[Any]:
        file, decoder, yielder = self._file, SnapshotDecoder(self._file.size), GilYielder()
        offset = 0
        try:
            while offset < file.size:
                # The read runs in a Trio system task, because the task that waits for this thread
                # may have been cancelled.
                data = trio.from_thread.run(
                    file.read, offset, min(_PIECE_BYTES, file.size - offset)
                )
                if not data:
                    raise SnapshotBytesError(
                        offset, f"the file ends here; it had {file.size} bytes"
                    )
                offset += len(data)
                for record in decoder.feed(data):
                    if self._is_stopped:
                        raise _StoppedError
                    yielder.breathe()
                    yield record
            decoder.finish()
        except SnapshotBytesError as error:
            self.failure = CorruptSnapshotError(file.path, error.offset, str(error))
            self.failure.__cause__ = error
            raise self.failure from error
        except BaseException as error:
            self.failure = error
            raise

    def check_rest(self) -> None:
        """Read the rest of the file to verify its checksums.

        Raises:
            CorruptSnapshotError, StorageError: an error occurred now or earlier, even if the state
                machine caught it.
        """
        for _ in self:
            pass

    def stop(self) -> None:
        """Stop yielding records. Called from the event loop."""
        self._is_stopped = True
