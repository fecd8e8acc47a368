"""Replaces a machine's state by a snapshot from the disk, and runs users' code for snapshots.

The machine's `restore` runs in a worker thread and pulls its records through the whole chain: the
storage reads bytes, and the worker thread checks and decodes them. So only a piece of the file and
a block of records are in memory at once, and the event loop only starts the reads.

The restore decides by itself whether it succeeded, and does not depend on what the machine's
`restore` does with an exception. It fails

- if anything in the file is damaged, also behind the last record that the machine took;
- if it is cancelled at any point.

The file has three parts: helpers for the methods that users write for snapshots (`run_in_thread`,
`PrefixedView`, `GilYielder`), which taking a snapshot uses as well; the manifest at the end of a
snapshot's file (`read_manifest_of`); the restore (`restore_machine`).
"""

from __future__ import annotations

import contextlib
import inspect
import math
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Literal, TypeAlias, TypeVar

import outcome
import trio

from ..._errors import CorruptSnapshotError, SnapshotError, class_of, explain
from ..._fairness import giving_way
from ..._machine import Digest, StateMachine
from ..._types import EntryId, GroupKey
from ...sessions import SessionTable, StoredSessions
from ...storage import SnapshotReader, SnapshotStorage
from ...wire import (
    SNAPSHOT_TAIL_BYTES,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotManifest,
    read_manifest,
)

T = TypeVar("T")

MadeDigest: TypeAlias = Digest | Callable[[], Digest] | None
"""What `StateMachine.digest` returns."""

_BREATH_INTERVAL: Final = 0.001
_BREATH: Final = 50e-6

_UNLIMITED: Final = trio.CapacityLimiter(math.inf)  # callers hold a place in a limiter of the node


def defines(
    machine: StateMachine,
    method: Literal["snapshot", "restore", "stored_index", "store_state", "query_stored"],
) -> bool:
    """Tell whether the machine has a method of its own, rather than that of `StateMachine`."""
    return getattr(getattr(machine, method), "__func__", None) is not getattr(StateMachine, method)


def refuse_generator(machine: StateMachine, method: Literal["snapshot", "save"]) -> None:
    """Refuse a method that is a generator function: it should make a view of the state as it is
    now.

    Raises:
        SnapshotError: the method is a generator function.
    """
    if inspect.isgeneratorfunction(getattr(machine, method)):
        text = (
            "is a generator function, so nothing in it runs before the first record is pulled, and"
            " the state has changed by then"
        )
        raise SnapshotError(
            f"{type(machine).__name__}.{method} {text}: copy what changes, and return an iterator"
            " over the copy"
        )


def is_compared(machine: StateMachine) -> bool:
    """Tell whether the machine defines what its state is compared by. This goes by the class: an
    attribute named `digest` belongs to the user.
    """
    return type(machine).digest is not StateMachine.digest


def digest_with(machine: StateMachine, view: Iterable[Any]) -> MadeDigest:
    """The digest of the state that a view shows, taken together with the view. An error that the
    digest raises is suppressed here: it is announced when replicas are compared.
    """
    if isinstance(view, PrefixedView) and view.digest is not None:
        return view.digest  # of the same copy
    with contextlib.suppress(Exception):
        return type(machine).digest(machine) if is_compared(machine) else None
    return None


class PrefixedView:
    """A user's view of a machine's state (`StateMachine.snapshot`), preceded by records of the
    library's own.
    """

    def __init__(
        self, records: Iterable[Any], view: Iterable[Any], digest: MadeDigest = None
    ) -> None:
        self._records, self._view = records, view
        self.digest: Final = digest
        """Of the same state."""

    def __iter__(self) -> Iterator[Any]:
        yield from self._records
        yield from self._view

    def close(self) -> None:
        """Close the user's view, if its iteration has not begun."""
        close = getattr(self._view, "close", None)
        if close is not None:
            close()


def as_exception(error: BaseException) -> Exception:
    """Make an `Exception` of what a user's code raised. A `SystemExit`, for example, must not reach
    the event loop.
    """
    return (
        error
        if isinstance(error, Exception)
        else SnapshotError(f"the state machine raised {class_of(error)}")
    )


class GilYielder:
    """Lets the event loop run while a thread computes.

    By itself, such a thread gives up the interpreter's lock every 5 ms, and each wake-up of the
    event loop would wait for that. Measured beside a snapshot of small records, a wake-up took 7 ms
    in the median instead of 1 ms, which slows down all other groups of the node.
    """

    def __init__(self) -> None:
        self._next = 0.0

    def breathe(self) -> None:
        """Sleep for a moment if the last sleep was long enough ago. Call this often, in the
        thread.
        """
        if time.monotonic() >= self._next:
            time.sleep(_BREATH)
            self._next = time.monotonic() + _BREATH_INTERVAL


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
    """Run a user's code in a worker thread.

    Args:
        patience: seconds that a cancelled caller waits for the thread; after that the thread is
            left to itself.
        stop: called when the caller is cancelled, to make `code` return soon.
        on_hanging: called when `code` has been running for `hanging_seconds`; `code` goes on.

    Raises:
        SnapshotError: `code` raised what is no `Exception`, such as `SystemExit`, which must not
            reach the event loop.
        Exception: what `code` raised, or why there was no thread for it.

    *Cancellation:* what `code` returns is lost, even if it returned.
    """
    finished = trio.Event()
    shield = trio.CancelScope(shield=True)
    answers: list[outcome.Outcome[T]] = []

    async def call() -> None:
        with shield, giving_way():
            try:
                answer = await trio.to_thread.run_sync(
                    outcome.capture, code, abandon_on_cancel=True, limiter=_UNLIMITED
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
    """Return the manifest of what should be the snapshot at `at` of the group `key`. The manifest
    stands at the end of the file and says what the file is.

    Raises:
        CorruptSnapshotError: the file is damaged, or is of another group or entry.
        StorageError: the file cannot be read.
    """
    tail = min(reader.size, SNAPSHOT_TAIL_BYTES)
    try:
        manifest = read_manifest(await reader.read(reader.size - tail, tail), reader.size)
    except SnapshotBytesError as error:
        raise CorruptSnapshotError(reader.path, error.offset, str(error)) from error
    if (manifest.group, manifest.at) != (key, at):
        text = (
            f"this is the snapshot at {manifest.at} of group {manifest.group}, in the place of that"
            f" at {at} of group {key}"
        )
        raise CorruptSnapshotError(reader.path, manifest.stored_bytes, text)
    return manifest


_PIECE_BYTES: Final = 256 << 10
"""Bytes of the file that are read at once."""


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
    """Replace the state of `machine` by the snapshot at `at` of the group `key`. Return the
    snapshot's table of sessions, which replaces `sessions`.

    Args:
        patience: seconds that a cancelled restore waits for the machine's thread.

    Raises:
        CorruptSnapshotError: the snapshot is damaged, or is of another group or entry. In the
            latter case the machine was not touched.
        StorageError: the snapshot is ``missing``, or cannot be read.
        SnapshotError: the machine has no `restore`, or it raised; the error is the cause.

    *Cancellation:* the machine's state is undefined, and its thread may still work on it: do not
    use the machine again.
    """
    if not defines(machine, "restore"):
        raise SnapshotError(
            f"{type(machine).__name__} must define restore(): group {key} goes on from the snapshot"
            f" at {at}"
        )
    reader = await snapshots.open(at)
    file = _File(reader)
    try:
        await read_manifest_of(reader, key, at)
        records = _Records(file)

        def restore() -> SessionTable:
            table = sessions.restored(records)
            machine._trioraft_set_level(table.level)
            try:
                machine.restore(records)
                if isinstance(table, StoredSessions):
                    records.check_rest()  # what follows cannot be taken back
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
    """A snapshot's file. If it is closed while a read is under way, the reader is closed when that
    read has ended, even if the caller of the read has left.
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
    """Ends the iteration of `restore` after a cancellation. It is no `Exception`, because `restore`
    may handle those.
    """


class _Records(Iterator[Any]):
    """The records that `restore` iterates over, in its thread. The iteration ends only when the
    whole file has proved to be as it was written.
    """

    def __init__(self, file: _File) -> None:
        self._file = file
        self._records = self._read()
        self._is_stopped = False
        self.failure: BaseException | None = None
        """Why the iteration failed. It is raised again at each further attempt to iterate."""

    def __next__(self) -> Any:
        if self.failure is not None:
            raise self.failure
        return next(self._records)

    def _read(self) -> Iterator[Any]:
        file, decoder, breather = self._file, SnapshotDecoder(self._file.size), GilYielder()
        offset = 0
        try:
            while offset < file.size:
                # NB: the read runs in a system task of Trio, not in the task that waits for this
                # thread: that task may have been cancelled.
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
                    breather.breathe()
                    yield record
            decoder.finish()
        except SnapshotBytesError as error:
            self.failure = CorruptSnapshotError(file.path, error.offset, str(error))
            raise self.failure from error
        except BaseException as error:
            self.failure = error
            raise

    def check_rest(self) -> None:
        """Read on to the end of the file, to verify its checksums.

        Raises:
            CorruptSnapshotError, StorageError: now, or earlier while the machine iterated, even if
                the machine handled the error.
        """
        for _ in self:
            pass

    def stop(self) -> None:
        """Yield no more records. For the event loop."""
        self._is_stopped = True
