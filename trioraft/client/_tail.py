"""A client's view of the entries that a group applies."""

from __future__ import annotations

from collections import deque
from typing import Any, Final, Self

import trio

from .._errors import WireError
from .._types import EntryId, GroupKey, Index
from ..group import AppliedEntry, Reset
from ..replicated import CallCodec, in_thread_if_long
from ._group import RemoteGroup

_FETCH_SECONDS: Final = 10.0


class RemoteTail:
    """An endless iterator over a group's applied entries, for one task. It needs no closing."""

    def __init__(self, group: RemoteGroup, after: Index) -> None:
        self._group, self._after = group, after
        self._ready: deque[AppliedEntry | Reset] = deque()
        self._generation: int | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AppliedEntry | Reset:
        """Wait for the next applied entry, and return it or a `Reset`.

        Raises:
            RaftError: no node could serve the request within `patience`.

        *Cancellation:* no entry is skipped.
        """
        self._group.loop_guard.check("Cluster.tail")
        if self._ready:
            await trio.lowlevel.checkpoint()
        while not self._ready:
            self._ready.extend(await self._group.retry(self._fetch))
        entry = self._ready.popleft()
        self._after = entry.index if isinstance(entry, AppliedEntry) else entry.snapshot.index
        return entry

    async def _fetch(self) -> list[AppliedEntry | Reset]:
        connection, rows = await self._group.member(), []
        before, self._generation = self._generation, self._group.generation
        if before not in {None, self._generation}:  # the group was re-created: start over
            return [Reset(EntryId(0, 0))]
        # NB: a partitioned member receives no entries, so time out and try the next one.
        with trio.move_on_after(_FETCH_SECONDS):
            key = self._group.key or GroupKey(self._group.id)
            rows = await connection.call("tail", key.group_id, self._after, key.incarnation)
        size = sum(len(part) for row in rows for part in row if type(part) is bytes)
        return await in_thread_if_long(size, lambda: [*map(_read_entry, rows)])


def _read_entry(row: Any) -> AppliedEntry | Reset:
    match row:
        case [int(index), int(term), None]:
            return AppliedEntry(index, term, False)
        case [int(index), int(term), bytes(command)]:
            return AppliedEntry(index, term, True, CallCodec().decode(command))
        case [int(index), int(term)]:
            return Reset(EntryId(term, index))
    raise WireError("the node sent a malformed log entry")
