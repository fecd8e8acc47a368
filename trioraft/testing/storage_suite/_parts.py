"""Helpers for the storage suite: assertions, test entries, a group that writes like a driver, and a
comparable form of recovered state.

`StorageSuiteBase`, at the end, defines the hooks that a user of the suite implements. Tests that
need an optional hook are skipped if it is missing.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Final, NamedTuple, TypeVar

import attrs
import trio

from ..._errors import StorageError
from ..._types import NOTHING, EntryId, GroupKey, Index, Member, Millis
from ...core import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    LoadEntries,
    encode_configuration,
)
from ...storage import Disk, GroupRecord, LogStorage, MultiRaftStorage, SimulatedDisk, WriteListener
from ...wire import seal

ONE, TWO, THREE = GroupKey(1), GroupKey(2), GroupKey(3)

NODE_ID: Final = 1
CLUSTER_ID: Final = "suite"

# The timeout for one simulated process in a test, in seconds.
LIFE_SECONDS: Final = 60.0


# --- assertions that need no test runner ----------------------------------------------------------


def holds(claim: object, what: str) -> None:
    if not claim:
        raise AssertionError(what)


def same(found: object, expected: object, what: str) -> None:
    if found != expected:
        raise AssertionError(f"{what}\n  found    {found!r}\n  expected {expected!r}")


def shows(what: object, **parts: object) -> None:
    """Assert that an object's attributes have the given values."""
    for name, expected in parts.items():
        same(getattr(what, name), expected, f"`{name}` of {type(what).__name__}")


@contextmanager
def refused(error: type[BaseException], what: str, *, kind: str | None = None) -> Iterator[None]:
    """Assert that the block raises `error`, with the given `kind` if there is one."""
    try:
        yield
    except error as caught:
        if kind is not None:
            same(getattr(caught, "kind", None), kind, f"{what}: the kind of error")
    else:
        raise AssertionError(f"{what}: no {error.__name__} was raised")


# --- test data ------------------------------------------------------------------------------------


def entry(
    key: GroupKey, index: Index, term: int = 1, payload: bytes | None = None, time: Millis = 0
) -> Entry:
    made = Entry(
        index,
        term,
        EntryKind.COMMAND,
        f"{key} {index}@{term}".encode() if payload is None else payload,
        time,
    )
    seal(key, made)
    return made


def entries(
    key: GroupKey, low: Index, high: Index, term: int = 1, payload: bytes | None = None
) -> tuple[Entry, ...]:
    """Return the entries with indexes in ``[low, high)``."""
    return tuple(entry(key, index, term, payload) for index in range(low, high))


def configuration_entry(
    key: GroupKey, index: Index, term: int, configuration: Configuration
) -> Entry:
    made = Entry(index, term, EntryKind.CONFIGURATION, encode_configuration(configuration))
    seal(key, made)
    return made


def record(key: GroupKey, *voters: int) -> GroupRecord:
    return GroupRecord(key, Member(NODE_ID), Configuration.bootstrap(voters or (1, 2, 3)))


def joining(key: GroupKey, barred: EntryId = NOTHING) -> GroupRecord:
    """Return the record of a replica that joins an existing group."""
    return GroupRecord(key, Member(NODE_ID, barred), Configuration(()), awaits_number=True)


def numbered(made: GroupRecord, me: Member) -> GroupRecord:
    """Return the record of a replica after it has learned its replica number."""
    return attrs.evolve(made, me=me, awaits_number=False)


def called(term: int, index: Index) -> Member:
    """Return this node as a member with the replica number ``index@term``."""
    return Member(NODE_ID, EntryId(term, index), genesis=4_000_000_000)


def installing(at: EntryId, configuration: Configuration, time: Millis = 0) -> InstallSnapshot:
    return InstallSnapshot(Member(2), Member(NODE_ID), at.term, at, configuration, time)


# --- a group that writes --------------------------------------------------------------------------


class Listener:
    """A `WriteListener` that records its notifications, and lets a test wait for them."""

    def __init__(self) -> None:
        self.heard: list[int | bool | StorageError] = []
        """Confirmed sequence numbers, errors, and booleans from `space_changed`."""
        self.confirmed = 0
        self._change = trio.Event()

    def persisted(self, sequence: int) -> None:
        self.confirmed = max(self.confirmed, sequence)
        self._record(sequence)

    def storage_failed(self, error: StorageError) -> None:
        self._record(error)

    def space_changed(self, available: bool) -> None:
        self._record(available)

    def _record(self, what: int | bool | StorageError) -> None:
        self.heard.append(what)
        self._change.set()
        self._change = trio.Event()

    @property
    def failures(self) -> list[StorageError]:
        return [what for what in self.heard if isinstance(what, StorageError)]

    @property
    def space(self) -> list[bool]:
        return [what for what in self.heard if isinstance(what, bool)]

    async def wait_confirmed(self, sequence: int) -> None:
        while self.confirmed < sequence:
            if self.failures:
                raise AssertionError(f"write {sequence} was never confirmed") from self.failures[0]
            await self._change.wait()

    async def wait_failure(self) -> StorageError:
        while not self.failures:
            await self._change.wait()
        return self.failures[0]

    async def wait_heard(self, count: int) -> None:
        while len(self.heard) < count:
            await self._change.wait()


_: type[WriteListener] = Listener


@attrs.define(eq=False)
class HeldGroup:
    """A group's log with an attached listener, used the way a driver uses it."""

    storage: MultiRaftStorage
    key: GroupKey
    log: LogStorage
    listener: Listener
    term: int = 0

    def write(
        self,
        *new: Entry,
        state: HardState | None = None,
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> int:
        """Submit a write and return its sequence number. Like a driver, write a new term no later
        than its entries.
        """
        term = max([each.term for each in new] + ([install.at.term] if install else []), default=0)
        if state is None and term > self.term:
            state = HardState(term)
        if state is not None:
            self.term = state.term
        sequence = self.storage.next_sequence()
        self.log.write(sequence, state, new, install, me)
        return sequence

    async def write_and_wait(
        self,
        *new: Entry,
        state: HardState | None = None,
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        await self.listener.wait_confirmed(self.write(*new, state=state, install=install, me=me))

    async def save_snapshot(self, at: EntryId, data: bytes = b"snapshot") -> None:
        writer = await self.log.snapshots.create(at)
        await writer.append(data)
        await writer.commit()

    async def load_snapshot(self, at: EntryId) -> bytes:
        reader = await self.log.snapshots.open(at)
        try:
            return await reader.read(0, reader.size)
        finally:
            reader.close()


def hold(storage: MultiRaftStorage, key: GroupKey) -> HeldGroup:
    """Attach a new listener to an existing group."""
    log, listener = storage.get_log_storage(key.group_id), Listener()
    log.attach(listener)
    return HeldGroup(
        storage, key, log, listener, storage.recovered[key.group_id].durable.hard_state.term
    )


async def start_group(
    storage: MultiRaftStorage, key: GroupKey, made: GroupRecord | None = None
) -> HeldGroup:
    """Create a group if it does not exist, and attach a new listener."""
    await storage.create_group(made or record(key))
    return hold(storage, key)


@asynccontextmanager
async def serving(storage: MultiRaftStorage) -> AsyncIterator[trio.Nursery]:
    """Open and serve a storage for the duration of the block, as one process would."""
    with trio.fail_after(LIFE_SECONDS):
        await storage.open(NODE_ID, CLUSTER_ID)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(storage.serve)
                yield nursery
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + LIFE_SECONDS):
                await storage.aclose()


# --- recovered state ------------------------------------------------------------------------------


class Found(NamedTuple):
    """The recovered state of a group, in comparable form."""

    record: GroupRecord | None
    tombstone: GroupKey | None
    hard_state: HardState = HardState()
    start: EntryId = EntryId(0, 0)
    snapshot: EntryId = EntryId(0, 0)
    commit: Index = 0
    log: tuple[tuple[Entry, bytes], ...] = ()
    """The entries after `start`, each with its encoded record."""
    configurations: tuple[Configuration, ...] = ()
    """The configuration in effect at `start`, and at each later entry."""
    barred: EntryId = NOTHING

    @property
    def last(self) -> EntryId:
        return self.log[-1][0].id if self.log else self.start

    @property
    def ids(self) -> list[str]:
        return [str(each) for each, _ in self.log]


def fresh(made: GroupRecord) -> Found:
    """Return the expected recovered state of a group that has written nothing."""
    return Found(made, None, configurations=(made.configuration,))


async def find(storage: MultiRaftStorage, key: GroupKey) -> Found:
    """Return the state that `open` recovered for a group, including its entries.

    Raises:
        AssertionError: the outline does not match the entries.
        StorageError: the group is corrupt.
    """
    recovered = storage.recovered.get(key.group_id)
    if recovered is None:
        raise AssertionError(f"{key} was not recovered")
    if recovered.failure is not None:
        raise recovered.failure
    if recovered.record is None:
        return Found(None, recovered.tombstone, barred=recovered.barred)
    durable, terms = recovered.durable, recovered.durable.outline
    log = await read_log(
        storage.get_log_storage(key.group_id), terms.start.index + 1, terms.last_index
    )
    same(
        [each.id for each in log],
        [EntryId(terms.at(index), index) for index in _indexes_of(terms)],
        f"terms and entries of {key}",
    )
    at: dict[Index, Configuration] = {
        0: recovered.record.configuration,
        **dict(durable.outline.configurations),
    }
    configurations = [
        at[max(known for known in at if known <= index)]
        for index in (terms.start.index, *_indexes_of(terms))
    ]
    log_found = tuple((each, each.record) for each in log)
    return Found(
        recovered.record,
        recovered.tombstone,
        durable.hard_state,
        terms.start,
        durable.snapshot,
        durable.commit,
        log_found,
        tuple(configurations),
    )


def _indexes_of(terms: Any) -> range:
    return range(terms.start.index + 1, terms.last_index + 1)


async def read_log(
    log: LogStorage, first: Index, last: Index, bytes_max: int = 1 << 20
) -> tuple[Entry, ...]:
    """Read ``[first, last]`` in batches, as a driver would, and check each batch."""
    found: list[Entry] = []
    while first <= last:
        piece = await log.read(LoadEntries(None, first, last, bytes_max))
        holds(piece, f"entry {first} was not returned, although the log ends at {last}")
        same(
            [each.index for each in piece],
            list(range(first, first + len(piece))),
            "the indexes that were read",
        )
        holds(piece[-1].index <= last, f"the read returned {piece[-1]}, beyond index {last}")
        holds(
            len(piece) == 1 or sum(len(each.payload) for each in piece) <= bytes_max,
            f"the read returned more than {bytes_max} bytes",
        )
        found += piece
        first = piece[-1].index + 1
    return tuple(found)


async def find_all(storage: MultiRaftStorage) -> dict[int, Found]:
    return {group_id: await find(storage, GroupKey(group_id)) for group_id in storage.recovered}


# --- base classes ---------------------------------------------------------------------------------

Test = TypeVar("Test", bound=Callable[..., Awaitable[None]])


def needs(has: Callable[[Any], bool], reason: str) -> Callable[[Test], Test]:
    """Mark a test to be skipped, with `reason`, in classes for which `has` returns false."""

    def mark(test: Test) -> Test:
        test.needs = has, reason  # type: ignore[attr-defined]  # read by Suite
        return test

    return mark


class Suite:
    """A collection of tests that does not depend on a particular test runner."""

    @classmethod
    def names(cls) -> list[str]:
        """Return the names of the tests, which are asynchronous methods without arguments."""
        return sorted(name for name in dir(cls) if name.startswith("test_"))

    def __init_subclass__(cls) -> None:
        for name in cls.names():
            has, reason = getattr(getattr(cls, name), "needs", (None, ""))
            if has is not None and not has(cls):
                setattr(cls, name, _skipped(name, reason))


def _skipped(name: str, reason: str) -> Callable[[object], Awaitable[None]]:
    import pytest  # imported late, so that the suite works without pytest

    async def skipped(self: object) -> None:  # async, like the test that it replaces
        await trio.lowlevel.checkpoint()
        pytest.skip(reason)

    skipped.__name__ = name
    # NB: the mark is needed too, because a skip raised inside Trio loses its reason.
    return pytest.mark.skip(reason=reason)(skipped)


def implements(hook: str) -> Callable[[type[StorageSuiteBase]], bool]:
    """Return a predicate for `needs`: whether a concrete suite class overrides `hook`."""
    return lambda place: (
        place.make_storage is StorageSuiteBase.make_storage
        or getattr(place, hook) is not getattr(StorageSuiteBase, hook)
    )


class StorageSuiteBase(Suite, ABC):
    """The hooks through which the suite creates storages and restarts them."""

    seeds: range = range(1, 4)
    """The seeds of the random histories. More seeds are more thorough, and slower."""

    @abstractmethod
    async def make_storage(self) -> MultiRaftStorage:
        """Return a new, unopened storage. Each call must use a new, empty location."""

    @abstractmethod
    async def cut_power(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        """Simulate a power cut under `storage`, and return the storage that the next process opens.

        The old storage may be in the middle of a write. If a real power cut is impossible, as on a
        real file system, approximate it: return a storage on a copy of the files, or on the same
        files. After this call, the suite cancels the old storage's `serve` and calls its `aclose`,
        before it opens the new one. Work done during that shutdown must not benefit the new
        storage.
        """

    async def open_second(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        """Return a second process's storage on the location that `storage` has open. Optional."""
        raise NotImplementedError

    def storage_on(self, disk: Disk) -> MultiRaftStorage:
        """Return a storage that does all file I/O on `disk`, always in the same directory.
        Optional.

        Configure it to rotate its files after a few kilobytes. It must be deterministic, so seed
        any randomness.
        """
        raise NotImplementedError

    def is_spare(self, path: str) -> bool:
        """Return whether no data depends on this file, so that its corruption may go undetected."""
        return False

    def mounted(self, disk: SimulatedDisk) -> MultiRaftStorage:
        """Return the storage that the next process opens on a simulated disk."""
        return self.storage_on(disk.mount())

    _next: MultiRaftStorage | None = None
    """The storage that the next process opens, or None before the first process."""

    @asynccontextmanager
    async def _life(self) -> AsyncIterator[MultiRaftStorage]:
        """Run the node's next process, and cut its power when the block exits."""
        storage = self._next or await self.make_storage()
        async with serving(storage):
            yield storage
            self._next = await self.cut_power(storage)

    @asynccontextmanager
    async def _group(
        self, key: GroupKey = ONE, made: GroupRecord | None = None
    ) -> AsyncIterator[HeldGroup]:
        """Run the next process with one group, creating the group if needed."""
        async with self._life() as storage:
            yield await start_group(storage, key, made)

    async def _found(self, key: GroupKey = ONE) -> Found:
        """Run the next process, and return the state that it recovers for a group."""
        async with self._life() as storage:
            return await find(storage, key)
