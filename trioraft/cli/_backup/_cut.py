"""Copies the groups that exchange messages as a consistent cut.

Snapshots are consistent if no target has accepted a message that its source has not sent, and no
source has dropped a message that its target has not accepted. Transactions consist of messages.
Both conditions are met if all snapshots are from a period in which no target accepted anything:

1. *Hold* the deliveries to every member, and read what it has accepted.
2. Take a snapshot of every member, and pin it on its node.
3. Read again what each member has accepted, and release it. Start over if the two reads differ.
4. Copy the snapshots.

Only the comparison makes a cut correct. A hold merely lets it succeed under load, so it may expire,
and its entry may be repeated. A channel whose ends do not match is copied as it is.

The members include each other's peers. Every other group was copied *before* the cut, without an
exchange, or is absent. So it has sent and accepted nothing, and no member assumes that it has.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import trio

from ..._errors import RaftError
from ..._tasks import open_tasks
from ..._types import GroupId, NodeId
from .._output import progress
from ._copier import Copier, Pin
from ._inventory import GroupInventory

ATTEMPTS: Final = 5
_HOPS_MAX: Final = 20
"""How often an attempt follows new members to their peers."""

HOLD_SECONDS: Final = 15.0
"""How long a dead backup holds up deliveries."""
_RENEW_SECONDS: Final = 5.0
_STALL_SECONDS: Final = 300.0
"""The longest time for which an attempt holds up deliveries, unless the timeout is longer."""
_CLEANUP_SECONDS: Final = 5.0
_PAUSE: Final = 1.0
"""Seconds between attempts, in which deliveries catch up."""

_AT_ONCE: Final = 128
_COPIES_AT_ONCE: Final = 8

_Responses = dict[GroupId, tuple[NodeId, Any]]


class CutError(RaftError):
    """There is no consistent cut."""


class _TooSlowError(CutError):
    """A retry would only stall the deliveries again."""


class Cut:
    """The attempts of one backup to take a cut.

    Args:
        members: the groups that are known to have an exchange.
        ignored: the groups that the backup lacks anyway.
        find_gone: refreshes the inventory, and returns which of some groups no longer exist.
    """

    def __init__(
        self,
        inventory: GroupInventory,
        copier: Copier,
        members: set[GroupId],
        ignored: set[GroupId],
        find_gone: Callable[[set[GroupId]], Awaitable[set[GroupId]]],
    ) -> None:
        self._inventory, self._copier, self._find_gone = inventory, copier, find_gone
        self.members, self._ignored = {*members}, {*ignored}
        self._unavailable = set[GroupId]()
        """The members that the current attempt does without."""

    async def make(self, patience: float) -> None:
        """Copy the members, except those that stay unavailable for `patience` seconds.

        Raises:
            CutError: all attempts have failed.
        """
        for left in reversed(range(ATTEMPTS)):
            try:
                await self._gather(patience)
                await self._attempt(max(patience, _STALL_SECONDS))
            except CutError as error:
                if not left or isinstance(error, _TooSlowError):
                    raise
                await trio.sleep(_PAUSE)
            else:
                return

    async def _gather(self, patience: float) -> None:
        """Find the members and wait for their leaders, while deliveries still continue."""
        deadline = trio.current_time() + patience
        while True:
            await self._admit(self.members)
            self._unavailable = set()
            await self._ask_with_peers(self._unavailable, "backup-read")
            is_final = all(map(self._copier.is_hopeless, self._unavailable))
            if is_final or trio.current_time() >= deadline:
                return
            await trio.sleep(_PAUSE)

    async def _admit(self, group_ids: set[GroupId]) -> None:
        candidates = self.members | group_ids
        gone = await self._find_gone(candidates)
        outdated = self._inventory.exchanging() & self._copier.copies.keys()
        self.members = (candidates | outdated) - gone - self._ignored
        self._ignored |= gone

    def _strangers(self, responses: _Responses) -> set[GroupId]:
        peers = {each for _, summary in responses.values() for each in summary["peers"]}
        return peers - self.members - self._ignored

    async def _ask_with_peers(
        self, failed: set[GroupId] | None, method: str, *arguments: Any
    ) -> _Responses:
        """Like `_ask` for all members, and make members of the peers in their responses."""
        responses: _Responses = {}
        for _ in range(_HOPS_MAX):
            pending = self.members - self._unavailable - responses.keys()
            if not pending:
                return {each: responses[each] for each in responses.keys() & self.members}
            responses |= await self._ask(pending, failed, method, *arguments)
            if strangers := self._strangers(responses):
                await self._admit(strangers)
        raise CutError("more and more groups got their first messages")

    async def _ask(
        self, group_ids: Collection[GroupId], failed: set[GroupId] | None, method: str, *more: Any
    ) -> _Responses:
        """Call a method for each group. Add failures to `failed`, or without it raise the first."""
        responses: _Responses = {}

        async def ask(group_id: GroupId) -> None:
            if (response := await self._copier.ask(group_id, method, *more)) is not None:
                responses[group_id] = response
                progress.show(f"taking a consistent cut: {len(responses):,} of {len(group_ids):,}")
            elif failed is None:
                raise self._failure(group_id)
            else:
                failed.add(group_id)

        await _for_each(group_ids, ask, _AT_ONCE)
        return responses

    def _failure(self, group_id: GroupId) -> CutError:
        return CutError(f"group {group_id} has failed: {self._copier.reason(group_id)}")

    async def _attempt(self, stall_seconds: float) -> None:
        backup = secrets.randbits(63)

        async def copy(group_id: GroupId) -> None:
            node_id, snapshot = pins[group_id]
            if not await self._copier.copy_pinned(group_id, Pin(node_id, snapshot, backup)):
                raise self._failure(group_id)

        try:
            async with _repeating(partial(self._keep_pins, backup, keep=True)):
                pins = await self._take(backup, stall_seconds)
                await self._copier.discard(self.members)
                await _for_each(pins, copy, _COPIES_AT_ONCE)
        finally:
            with trio.move_on_after(_CLEANUP_SECONDS, shield=True):
                await self._keep_pins(backup, keep=False)

    async def _take(self, backup: int, stall_seconds: float) -> _Responses:
        """Return pinned snapshots of the members that are a consistent cut."""

        async def hold(seconds: float) -> None:
            await self._ask(self.members - self._unavailable, set(), "backup-hold", backup, seconds)

        try:
            with trio.move_on_after(stall_seconds) as stall:
                async with _repeating(partial(hold, HOLD_SECONDS)):
                    before = await self._ask_with_peers(None, "backup-hold", backup, HOLD_SECONDS)
                    pins = await self._ask(before, None, "backup-pin", backup)
            if stall.cancelled_caught:
                raise _TooSlowError(
                    f"the snapshots took more than {stall_seconds:g} s (a higher --timeout allows"
                    " more)"
                )
            after = await self._ask(before, None, "backup-hold", backup, 0)
        except BaseException:
            with trio.move_on_after(_CLEANUP_SECONDS, shield=True):
                await hold(0)
            raise
        self._verify(before, after)
        return pins

    def _verify(self, before: _Responses, after: _Responses) -> None:
        for group_id, (_, summary) in sorted(after.items()):
            if summary["accepted"] != before[group_id][1]["accepted"]:
                raise CutError(f"group {group_id} accepted a message during the snapshots")
        if strangers := self._strangers(after):
            raise CutError(f"group {min(strangers)} got its first message during the snapshots")

    async def _keep_pins(self, backup: int, *, keep: bool) -> None:
        async def call(node_id: NodeId) -> None:
            if (connection := self._inventory.connections.get(node_id)) is not None:
                with suppress(RaftError):  # if that node had pins, the copy fails
                    await connection.call("backup-keep", backup, keep)

        await _for_each(self._inventory.connections, call, _AT_ONCE)


async def _for_each(
    ids: Iterable[int], run: Callable[[int], Awaitable[None]], at_once: int
) -> None:
    ordered = sorted(ids)
    pending = iter(ordered)

    async def work() -> None:
        for each in pending:
            await run(each)

    async with open_tasks() as tasks:
        for _ in range(min(at_once, len(ordered))):
            tasks.start_soon(work)


@asynccontextmanager
async def _repeating(renew: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Run `renew` periodically. A renewal in flight finishes, or it could overtake the release."""
    ended = trio.Event()

    async def repeat() -> None:
        while True:
            with trio.move_on_after(_RENEW_SECONDS):
                await ended.wait()
                return
            await renew()

    async with open_tasks() as tasks:
        tasks.start_soon(repeat)
        yield
        ended.set()
