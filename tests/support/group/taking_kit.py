"""Shared fakes: state machines, a snapshot store with injected faults, a group without a core."""

from __future__ import annotations

import math
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, Self, cast

import attrs
import trio

import trioraft
from trioraft import (
    ApplyContext,
    GroupConfig,
    GroupStoppedError,
    Instrument,
    StateMachine,
    StorageError,
)
from trioraft._types import NOTHING, EntryId, GroupKey
from trioraft._wakeup import Wakeup
from trioraft.core import Configuration, Entry, EntryKind, SnapshotTaken
from trioraft.group._applier import Applier
from trioraft.group._codec import ValueCodec
from trioraft.group._context import Shared
from trioraft.group._driver import Driver
from trioraft.group._host import ApplyThreads, Host
from trioraft.group._inbox import Inbox
from trioraft.group.snapshots._taking import SnapshotTaker
from trioraft.observe import Announcer, Counters, SnapshotFailed
from trioraft.sessions._waiter import Proposals
from trioraft.storage import LogStorage, SnapshotReader, SnapshotStorage, SnapshotWriter
from trioraft.wire import SnapshotDecoder, SnapshotEncoder, SnapshotManifest, encode_value

KEY = GroupKey(7, 2)


def entry(
    index: int, command: Any = "x", kind: EntryKind = EntryKind.COMMAND, term: int = 1
) -> Entry:
    return Entry(index, term, kind, encode_value(command))


class Caller:
    def __init__(self, begun: float = math.inf) -> None:
        self.begun = begun
        self.result: Any = None
        self.error: Exception | None = None

    def succeed(self, result: Any) -> None:
        self.result = result

    def fail(self, error: Exception) -> None:
        self.error = error


def shared(key: GroupKey = KEY, **parts: Any) -> Shared:
    """Return a fake `Shared` with only the attributes that the code under test uses."""
    return cast(Shared, SimpleNamespace(key=key, **parts))


LEADING = cast(
    Driver,
    SimpleNamespace(
        stopped_error=lambda: GroupStoppedError(7),
        can_be_asked=lambda leader: True,
        applier=SimpleNamespace(parking=None),
    ),
)
"""A fake driver for `Leadership`, for which every leader is reachable."""


class Recorder(StateMachine):
    """A state machine whose state is the list of applied commands."""

    declared_errors = (ValueError,)

    def __init__(self) -> None:
        self.seen: list[tuple[int, Any]] = []

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "declared":
            raise ValueError("no")
        if command == "bug":
            raise RuntimeError("oops")
        self.seen.append((context.index, command))
        return command

    def snapshot(self) -> Iterable[Any]:
        return iter(list(self.seen))

    def restore(self, records: Iterator[Any]) -> None:
        self.seen = [(index, command) for index, command in records]


class BlockingRecorder(Recorder):
    blocking = True


# --- snapshot storage -----------------------------------------------------------------------------


@attrs.define(eq=False)
class Shelf(SnapshotStorage):
    """In-memory snapshot storage. `trouble` is called with the name of each operation before it
    runs, and may raise or return an awaitable.
    """

    files: dict[EntryId, bytes] = attrs.Factory(dict)
    trouble: Callable[[str], Any] = lambda operation: None
    unfinished: int = 0
    open_readers: int = 0
    largest_append: int = 0
    keeps: bool = True

    async def _do(self, operation: str) -> None:
        await trio.lowlevel.checkpoint()
        waiting = self.trouble(operation)
        if waiting is not None:
            await waiting

    async def create(self, at: EntryId) -> SnapshotWriter:
        await self._do("create")
        self.unfinished += 1
        return _Writer(self, at)

    async def open(self, at: EntryId) -> SnapshotReader:
        await self._do("open")
        if at not in self.files:
            raise StorageError("missing", str(at), "there is no such snapshot")
        self.open_readers += 1
        return _Reader(self, f"shelf/{at}", self.files[at])

    async def remove(self, at: EntryId) -> None:
        await self._do("remove")
        self.files.pop(at, None)


@attrs.define(eq=False)
class _Writer(SnapshotWriter):
    shelf: Shelf
    at: EntryId
    data: bytearray = attrs.Factory(bytearray)
    is_done: bool = False

    async def append(self, data: bytes) -> None:
        await self.shelf._do("append")
        self.shelf.largest_append = max(self.shelf.largest_append, len(data))
        if self.shelf.keeps:
            self.data += data

    async def commit(self) -> str:
        await self.shelf._do("commit")
        self.shelf.files[self.at] = bytes(self.data)
        self._end()
        return f"shelf/{self.at}"

    async def discard(self) -> None:
        self._end()
        await trio.lowlevel.checkpoint()

    def _end(self) -> None:
        self.shelf.unfinished -= not self.is_done
        self.is_done = True


@attrs.define(eq=False)
class _Reader(SnapshotReader):
    shelf: Shelf
    path: str
    data: bytes
    is_reading: bool = False
    is_closed: bool = False

    @property
    def size(self) -> int:
        return len(self.data)

    async def read(self, offset: int, size: int) -> bytes:
        if self.is_closed:
            raise RuntimeError("read after close")
        self.is_reading = True
        try:
            await self.shelf._do("read")
            return self.data[offset : offset + size]
        finally:
            self.is_reading = False

    def close(self) -> None:
        if self.is_reading:
            raise RuntimeError("closed while it is read")
        self.shelf.open_readers -= not self.is_closed
        self.is_closed = True


def encoded(records: Iterable[Any], at: EntryId, key: GroupKey = KEY) -> bytes:
    """Encode a state machine's records as the snapshot of a group without sessions."""
    encoder = SnapshotEncoder(key, at, Configuration.bootstrap({1, 2, 3}), compression="none")
    data = bytearray()
    for record in (0, *records):
        encoder.add(record)
        data += encoder.take()
    return bytes(data + encoder.finish())


def decoded(data: bytes) -> tuple[list[Any], SnapshotManifest]:
    decoder = SnapshotDecoder(len(data))
    records = list(decoder.feed(data))
    return records, decoder.finish()


# --- a group without its core ---------------------------------------------------------------------


@attrs.define(eq=False)
class Events(Instrument):
    seen: list[tuple[float, trioraft.Event]] = attrs.Factory(list)
    listeners: list[Callable[[], None]] = attrs.Factory(list)

    def on_event(self, event: trioraft.Event) -> None:
        self.seen.append((trio.current_time(), event))
        for listener in self.listeners:
            listener()


@attrs.define(eq=False)
class FakeHost:
    """The subset of a node that `SnapshotTaker` and `Applier` use."""

    apply_threads: ApplyThreads = attrs.Factory(lambda: ApplyThreads(trio.CapacityLimiter(2), 0.2))
    snapshot_threads: trio.CapacityLimiter = attrs.Factory(lambda: trio.CapacityLimiter(2))
    snapshot_retry_interval: float = 1.0
    node_id = 1
    counters: Counters = attrs.Factory(Counters)
    events: Events = attrs.Factory(Events)

    @property
    def announcer(self) -> Announcer:
        return Announcer(self.counters, [self.events])

    def loop_blocked(self, group_id: int, code: str, seconds: float) -> None:
        """Ignore the report: on a busy host, any code can be slow."""


@attrs.define(eq=False)
class FakeCore:
    """A log with term 1 up to index 10, then term 2. Each index has its own configuration."""

    snapshot: EntryId = NOTHING

    def term_at(self, index: int) -> int:
        return 1 if index <= 10 else 2

    last_time = 1_700_000_000_123

    def configuration_at(self, index: int) -> Configuration:
        return Configuration.bootstrap({1, 2, index + 100})


@attrs.define(eq=False)
class FakeGroup:
    """An applier and a snapshot taker, with a loop that steps them."""

    machine: StateMachine
    shelf: Shelf = attrs.Factory(Shelf)
    host: FakeHost = attrs.Factory(FakeHost)
    config: GroupConfig = attrs.Factory(lambda: GroupConfig(snapshot_entries=5))
    core: FakeCore = attrs.Factory(FakeCore)
    taken: list[EntryId] = attrs.Factory(list)
    failure: Exception | None = None
    inbox: Inbox = attrs.field(init=False)
    _woken: Wakeup = attrs.field(init=False)
    applier: Applier = attrs.field(init=False)
    taker: SnapshotTaker = attrs.field(init=False)
    next_index: int = 1
    _changed: trio.Event = attrs.Factory(trio.Event)
    start_soon: Callable[..., None] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.host.events.listeners.append(self._tell)
        self._woken = Wakeup()
        self.inbox = Inbox(100, 1 << 20, self._woken.set)
        log = cast(LogStorage, SimpleNamespace(snapshots=self.shelf))
        self.applier = Applier(
            KEY,
            self.machine,
            ValueCodec(),
            Proposals(),
            log,
            self.inbox,
            cast(Host, self.host),
        )
        self.taker = SnapshotTaker(
            shared(
                machine=self.machine,
                config=self.config,
                core=self.core,
                applier=self.applier,
                log=log,
                inbox=self.inbox,
                host=self.host,
                tasks=self,
            )
        )

    def add(self, count: int, command: Any = "x") -> None:
        """Commit `count` more entries."""
        indexes = range(self.next_index, self.next_index + count)
        self.next_index += count
        self.applier.add([entry(index, command) for index in indexes])
        self.inbox.wake()

    async def apply(self, count: int, command: Any = "x") -> None:
        self.add(count, command)
        await self.until(lambda: self.applier.applied_index == self.next_index - 1)

    async def until(self, condition: Callable[[], Any]) -> None:
        """Check `condition` after each step or event until it holds. This uses no timer, so a mock
        clock can jump to the group's own deadlines.
        """
        while not condition():
            await self._changed.wait()

    def _tell(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def install(self, at: EntryId) -> None:
        """Replace the log with the leader's snapshot."""
        self.core.snapshot = at
        self.taker.saved(at)
        self.applier.restore(at)
        self.next_index = at.index + 1
        self.inbox.wake()

    @property
    def failures(self) -> list[tuple[float, SnapshotFailed]]:
        return [
            (time, event)
            for time, event in self.host.events.seen
            if isinstance(event, SnapshotFailed)
        ]

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            self.start_soon = nursery.start_soon
            try:
                while True:
                    await self._woken.wait()
                    for event in self.inbox.take():
                        if isinstance(event, SnapshotTaken):
                            self.taken.append(event.at)
                            self.core.snapshot = max(
                                self.core.snapshot, event.at, key=lambda at: at.index
                            )
                    self.applier.work(nursery)
                    self.taker.work()
                    self._tell()
            except Exception as error:  # noqa: BLE001  # as the driver does
                self.failure = error
            finally:
                self.close()

    def close(self) -> None:
        error = trioraft.GroupStoppedError(7)
        self.applier.close(error)
        self.taker.close(error)


@asynccontextmanager
async def running(*groups: FakeGroup) -> AsyncIterator[None]:
    """Run the groups for the duration of the block, then stop them as a node would."""
    async with trio.open_nursery() as nursery:
        for group in groups:
            nursery.start_soon(group.run)
        yield
        nursery.cancel_scope.cancel()


async def until(condition: Callable[[], Any]) -> None:
    """Poll until another thread has made `condition` true."""
    while not condition():
        await trio.sleep(0.001)


class RealGate:
    """Blocks a thread until opened. It opens automatically at the end of a `with` block, so that no
    thread leaks.
    """

    def __init__(self) -> None:
        self._open = threading.Event()
        self._reached = threading.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.open()

    def pass_through(self) -> None:
        self._reached.set()
        if not self._open.wait(30):
            raise RuntimeError("nobody opened the gate")

    def open(self) -> None:
        self._open.set()

    async def reached(self) -> None:
        await until(self._reached.is_set)
