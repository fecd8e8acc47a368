"""Copies groups from their replicas into a backup file."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from typing import Any, Final

import attrs
import trio

from ..._errors import (
    BusyError,
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    StorageError,
    TransportError,
)
from ..._tasks import open_tasks
from ..._types import EntryId, GroupId, GroupKey, NodeId
from ...client import Connection
from ...manager import DIRECTORY, DirectoryCopy
from ...wire import BackupHead, GroupCopy, SnapshotBytesError, decode_value
from .._output import progress, size
from .._waiting import announced
from ._inventory import GroupInventory
from ._part_file import PIECE_BYTES, PartFile

_STAGGER: Final = 0.25
"""Seconds after which the next group is requested, although a node has not responded yet. Without
that, groups that lack a majority would add up their timeouts. After a small group there is no such
wait: its time goes into round trips, syncs and perhaps an election, which can all overlap.
"""
_AT_ONCE: Final = 32
_SMALL_AT_ONCE: Final = 8
"""How many overlap in that way. Any of them may turn out to need a large snapshot."""

_SNAPSHOT_SECONDS: Final = 3600.0
"""The longest wait for a replica to catch up and take its snapshot."""

_TRANSIENT: Final = (
    BusyError,
    GroupNotFoundError,
    NotLeaderError,
    OutcomeUnknownError,
    TransportError,
)


@attrs.frozen
class _Offer:
    """A node's response: the description of a snapshot, and its chunks from `offset`."""

    head: BackupHead
    copy: GroupCopy
    offset: int
    pieces: AsyncIterator[bytes]


@attrs.frozen
class FetchedDirectory:
    """The group directory, held in memory until the backup has all of its groups."""

    head: BackupHead
    copy: GroupCopy
    snapshot: bytes
    state: DirectoryCopy
    is_stale: bool


@attrs.frozen
class Pin:
    """A snapshot that a node keeps for a backup."""

    node_id: NodeId
    snapshot: list[int]
    """Its index and term."""
    backup: int


class _FatalError(Exception):
    """Carries an error that no other replica can help with, such as one of the local file."""

    def __init__(self, error: RaftError) -> None:
        self.error = error


class Copier:
    """Copies groups, and records the outcome for each."""

    def __init__(
        self, inventory: GroupInventory, file: PartFile, *, stale: bool, scope: str
    ) -> None:
        self._inventory, self._file, self._stale = inventory, file, stale
        self._scope = scope
        self._writing = trio.Lock()
        self._was_small = False
        """Whether the latest snapshot that a node offered fits into one chunk."""
        self._expected = set[GroupId]()
        """The groups that the progress line counts."""
        self._unable = defaultdict[GroupId, set[NodeId]](set)
        """The replicas that failed in a way that a retry would not change."""
        self.copies = {copy.key.group_id: copy for copy in file.copies.values()}
        self.defers = scope == "cluster" and not stale
        """Whether groups with an exchange are left to a consistent cut."""
        self.deferred = set[GroupId]()
        self.errors: dict[GroupId, RaftError] = {}
        """The most telling error of each group that has failed."""

    def is_hopeless(self, group_id: GroupId) -> bool:
        """Return whether every reachable replica has failed permanently."""
        sources = self._inventory.sources(group_id)
        return bool(sources) and self._unable[group_id].issuperset(sources)

    async def copy(self, group_ids: Iterable[GroupId]) -> None:
        """Try each replica of each group once, until the group is copied.

        Raises:
            StorageError: the file cannot be written.
            NotAllowedError: the client lacks the right.
        """
        pending, begun = sorted(group_ids), self._file.begun
        self._expected.update(pending, self.copies, self.deferred)
        if begun is not None and begun.key.group_id in pending:  # any other group would discard it
            pending.remove(begun.key.group_id)
            await self._from_any(begun.key.group_id, self._stale, self._store, resumes=True)
        slots = trio.Semaphore(_AT_ONCE)
        finished = trio.lowlevel.ParkingLot()

        async def copy_one(group_id: GroupId, done: trio.Event) -> None:
            await self._from_any(group_id, self._stale, self._store)
            slots.release()
            finished.unpark_all()
            done.set()

        async with open_tasks() as tasks:
            for group_id in pending:
                await slots.acquire()
                if self._was_small:
                    with trio.move_on_after(_STAGGER):
                        while _AT_ONCE - slots.value > _SMALL_AT_ONCE:
                            await finished.park()
                if self._was_small:
                    tasks.start_soon(copy_one, group_id, trio.Event())
                    continue
                async with self._writing:  # request nothing while a large group is arriving
                    tasks.start_soon(copy_one, group_id, done := trio.Event())
                with trio.move_on_after(_STAGGER):
                    await done.wait()

    async def discard(self, group_ids: Collection[GroupId]) -> None:
        """Forget the copies of groups that will be copied again."""
        self.deferred.update(group_ids)
        self._expected.update(group_ids, self.copies)
        for group_id in group_ids:
            self.copies.pop(group_id, None)
        await self._file.drop_last(group_ids)

    async def copy_pinned(self, group_id: GroupId, pin: Pin) -> bool:
        """Copy a pinned snapshot, and return whether that has succeeded."""

        async def request(connection: Connection) -> None:
            await self._request(
                connection, group_id, (False, pin.snapshot, 0, pin.backup), self._write
            )

        return await self._try(group_id, [pin.node_id], request)

    async def ask(self, group_id: GroupId, method: str, *more: Any) -> tuple[NodeId, Any] | None:
        """Call a method on a replica. Return its node and the result, or None if all fail."""
        found: tuple[NodeId, Any] | None = None

        async def request(connection: Connection) -> None:
            nonlocal found
            found = connection.node_id, await connection.call(method, group_id, *more)

        await self._try(group_id, self._inventory.sources(group_id), request)
        return found

    def reason(self, group_id: GroupId) -> RaftError:
        """Return why a group has failed."""
        error = self.errors.get(group_id)
        return error or TransportError("away", None, "no reachable node has a replica of it")

    async def _store(self, offer: _Offer) -> None:
        self._was_small = offer.copy.snapshot_bytes <= PIECE_BYTES
        if self.defers and offer.copy.has_exchange:
            self.deferred.add(offer.copy.key.group_id)
            await trio.lowlevel.checkpoint()
        else:
            await self._write(offer)

    async def _write(self, offer: _Offer) -> None:
        file, copy = self._file, offer.copy
        async with self._writing:
            if offer.offset and (file.begun, file.begun_bytes) != (copy, offer.offset):
                raise BusyError("the node resumed another snapshot than the requested one")
            await _local(file.begin(offer.head))
            if not offer.offset:
                await _local(file.begin_group(copy))
            async for data in offer.pieces:
                await _local(file.add_piece(data))
                progress.show(
                    f"copying group {len(self.copies) + 1:,} of {len(self._expected):,}:"
                    f" {size(file.begun_bytes)} of {size(copy.snapshot_bytes)}"
                )
            if not file.has_valid_snapshot:
                # Two replicas may encode one state differently, so a resumed copy can be a mix.
                await _local(file.begin_group(copy))
                raise BusyError("the snapshot that arrived does not match its checksums")
            await _local(file.end_group())
        self.copies[copy.key.group_id] = copy

    async def fetch_directory(self, *, stale: bool) -> FetchedDirectory | None:
        """Read the group directory into memory. Return None if no replica could provide it."""
        found: FetchedDirectory | None = None

        async def take(offer: _Offer) -> None:
            nonlocal found
            snapshot = b"".join([data async for data in offer.pieces])
            try:
                state = DirectoryCopy(snapshot)
            except (SnapshotBytesError, RaftError) as error:
                raise ConfigError(
                    f"cannot read the group directory ({error}): use the nodes' release of trioraft"
                ) from error
            found = FetchedDirectory(offer.head, offer.copy, snapshot, state, stale)

        await self._from_any(DIRECTORY, stale, take)
        return found

    async def store_directory(self, directory: FetchedDirectory) -> None:
        await self._file.begin(directory.head)
        await self._file.begin_group(directory.copy)
        for start in range(0, len(directory.snapshot), PIECE_BYTES):
            await self._file.add_piece(directory.snapshot[start : start + PIECE_BYTES])
        await self._file.end_group()
        self.copies[DIRECTORY] = directory.copy

    async def _from_any(
        self,
        group_id: GroupId,
        stale: bool,
        take: Callable[[_Offer], Awaitable[None]],
        *,
        resumes: bool = False,
    ) -> None:
        sources = self._inventory.sources(group_id)
        if stale:  # no read barrier makes up for a replica that lags
            rows = self._inventory.replicas.get(group_id, {})
            sources.sort(key=lambda node_id: -rows.get(node_id, {}).get("applied_index", 0))
        begun = self._file.begun if resumes else None

        async def request(connection: Connection) -> None:
            nonlocal begun
            known = None if begun is None else [begun.snapshot.index, begun.snapshot.term]
            have, begun = 0 if begun is None else self._file.begun_bytes, None
            await self._request(connection, group_id, (stale, known, have), take)

        await self._try(group_id, sources, request)

    async def _try(
        self,
        group_id: GroupId,
        sources: list[NodeId],
        request: Callable[[Connection], Awaitable[None]],
    ) -> bool:
        """Send a request to one node after the other, and return whether one has served it."""
        for node_id in sources:
            connection = self._inventory.connections.get(node_id)
            if connection is None or node_id in self._unable[group_id]:
                continue
            try:
                await request(connection)
            except _FatalError as fatal:
                raise fatal.error from fatal.error.__cause__
            except NotAllowedError:
                raise
            except RaftError as error:
                is_transient = isinstance(error, _TRANSIENT) or (
                    isinstance(error, StorageError) and error.kind == "missing"
                )
                if not is_transient:
                    self._unable[group_id].add(node_id)
                if not is_transient or group_id not in self.errors:
                    self.errors[group_id] = error
            else:
                return True
        return False

    async def _request(
        self,
        connection: Connection,
        group_id: GroupId,
        arguments: tuple[Any, ...],
        take: Callable[[_Offer], Awaitable[None]],
    ) -> None:
        async with connection.stream("backup", group_id, *arguments) as pieces:
            with announced(), trio.move_on_after(_SNAPSHOT_SECONDS) as waiting:
                head: dict[str, Any] = decode_value(await anext(pieces))
            if waiting.cancelled_caught:
                raise RaftError(
                    f"node {connection.node_id} took no snapshot within {_SNAPSHOT_SECONDS:g} s"
                )
            index, term = head["snapshot"]
            at, key = EntryId(term, index), GroupKey(group_id, head["incarnation"])
            # Whatever replaces an earlier copy must have the flag.
            has_exchange = head.get("has_exchange", False) or group_id in self.deferred
            name = head.get("class", "")
            copy = GroupCopy(key, at, head["size"], at, index, term, name, has_exchange)
            source = BackupHead(
                head["cluster"], self._inventory.first.node_id, head["time"], self._scope
            )
            await take(_Offer(source, copy, head["offset"], pieces))


async def _local(operation: Awaitable[None]) -> None:
    """Keep an error of the backup file apart from those that nodes report."""
    try:
        await operation
    except StorageError as error:
        raise _FatalError(error) from None
