"""Opens the groups that may have timers, messages or transactions to continue after a restart.

Any command may begin such work, so only the disk can tell that a closed group has none. When a
replica has applied its commands, has no exchange and has stopped writing, the node stores the id of
its last entry: its *idle log end*. At a start, it opens every group whose log goes beyond that.

An acknowledged entry is in the log or the snapshot of a majority. So whichever majority returns,
some node has it, and no idle log end covers it if it began an exchange. One open replica is enough,
because its campaign opens the others. Losing an idle log end only opens a group needlessly, so no
command waits for one.

A group with an exchange also gets a *marker*, in the background. Marked groups are opened first,
and it is an error if one cannot be opened.

A start also opens a *sample*: one named group of each class, so that the readiness check notices
code that cannot load or replay what is stored, even if all groups are idle.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import trio

from .._errors import StorageError, explain
from .._machine import StateMachine
from .._types import DIRECTORY, EntryId, GroupId, GroupKey, Index
from ..core import EntryKind
from ..replicated import Replicated
from ..storage import MultiRaftStorage, RecoveredGroup, is_idle

if TYPE_CHECKING:
    from ..group import Driver
    from ._config import NodeContext
    from ._hosting import Hosting

IDLE_SECONDS: Final = 1.0
"""A replica is idle once it has not written for one to two times this long."""

_ADDING_TIMEOUTS: Final = 30
"""For at most this many election timeouts, unmarked groups wait for calls of `add_group` to end."""

_RETRY_SECONDS: Final = 1.0
_SCANNED_AT_ONCE: Final = 256

_INERT: Final = (EntryKind.NOOP, EntryKind.CONFIGURATION)
"""The kinds of entries that the state machine never sees."""

_log = logging.getLogger("trioraft.node")


def can_have_exchange(kind: type[StateMachine]) -> bool:
    """Whether a class can use timers, messages or transactions, if only by receiving one."""
    return issubclass(kind, Replicated) and kind.store_state is StateMachine.store_state


def _commands_to_replay(found: RecoveredGroup) -> int:
    """Return a lower bound on the number of commands after a closed replica's snapshot."""
    durable = found.durable
    last, snapshot = durable.outline.last, durable.snapshot
    changes = sum(index > snapshot.index for index, _ in durable.outline.configurations)
    # Each term has at most one leader, whose first entry is not a command.
    return last.index - snapshot.index - (last.term - snapshot.term) - changes


class Resumption:
    """Keeps a node's idle log ends and markers, and opens the groups that they call for."""

    def __init__(self, given: NodeContext, hosting: Hosting) -> None:
        storage = self._storage = given.storage
        self._hosting, self._warn = hosting, given.announcer.warn
        self._delay = given.config.timing().election_timeout / 1000
        is_derived = isinstance(storage, MultiRaftStorage)
        markers = storage.resume_markers if is_derived else None
        ends = storage.idle_log_ends if is_derived else None
        self._keeps_markers, self._keeps_ends = markers is not None, ends is not None
        self._marked, self._ends = set(markers or ()), dict(ends or {})
        self._changes: dict[GroupId, bool] = {}
        self._is_writing = False
        self.written: Final = set[GroupId]()
        """Groups add themselves when they write to their log."""
        self._settling = set[GroupId]()  # have written earlier, and may not be idle yet
        self._unopened = set(storage.recovered)
        self.is_sampling = bool(given.config.ready_after_replay and self._unopened)
        """Whether the sample has yet to be opened."""
        self._added_at = 0.0
        self._nursery: trio.Nursery  # set by `begin`

    def begin(self, nursery: trio.Nursery) -> None:
        """Start opening groups, and noting idle ones, in the background."""
        self._nursery, self._added_at = nursery, trio.current_time()
        nursery.start_soon(self._note_idle_groups)
        if self._unopened:
            nursery.start_soon(self._resume)

    def may_have_work(self, group_id: GroupId) -> bool:
        """Return whether the local replica, open or not, has an exchange, or may have one once it
        has applied its log.
        """
        if group_id in self._marked:
            return True
        if (driver := self._hosting.opened.get(group_id)) is not None:
            return not self._lacks_exchange(driver)
        found = self._storage.recovered.get(group_id)
        if found is None or found.record is None or found.failure is not None:
            return False
        kind = self._hosting.classes.get(found.record.class_name)
        return (kind is None or can_have_exchange(kind)) and not is_idle(found, self._ends)

    # --- opening groups ---------------------------------------------------------------------------

    def opened(self, group_id: GroupId) -> None:
        """Note a replica that has started."""
        self.written.add(group_id)
        if group_id in self._unopened:
            self._unopened.remove(group_id)
            if group_id in self._hosting.reserved:
                self._added_at = trio.current_time()

    async def _resume(self) -> None:
        begin_at = trio.current_time() + self._delay
        sample = await self._choose_sample() if self.is_sampling else []
        self.is_sampling = bool(sample)
        await trio.sleep_until(begin_at)
        for key in sample:
            await self._hosting.openings.wait()
            self._hosting.find(key)
        self.is_sampling = False
        await self._open(sorted(self._marked))
        # A program that calls `add_group` with its own state machine or configuration goes first.
        with trio.move_on_after(_ADDING_TIMEOUTS * self._delay):
            while trio.current_time() < (deadline := self._added_at + self._delay):  # noqa: ASYNC110  # the deadline moves
                await trio.sleep_until(deadline)
        group_ids, self._unopened = sorted(self._unopened), set()
        if (count := await self._open(group_ids)) and not self._keeps_ends:
            _log.warning(
                "%s has no idle_log_ends, so each start opens all replicated objects, in case they"
                " have timers or messages: %d this time",
                *(type(self._storage).__name__, count),
            )

    async def _choose_sample(self) -> list[GroupKey]:
        """Return the named group of each class that has the most commands to replay."""
        best: dict[str, tuple[int, Index, GroupKey]] = {}
        for number, group_id in enumerate([*self._unopened], 1):
            if number % _SCANNED_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
            found = self._storage.recovered.get(group_id)
            if found is None or found.failure is not None or (record := found.record) is None:
                continue
            if record.class_name and not record.awaits_number and group_id != DIRECTORY:
                rank = _commands_to_replay(found), found.durable.snapshot.index, record.key
                best[record.class_name] = max(rank, best.get(record.class_name, rank))
        return [key for *_, key in best.values()]

    async def _open(self, group_ids: Iterable[GroupId]) -> int:
        """Open those of the groups that may have work, and return their number."""
        hosting, count = self._hosting, 0
        for number, group_id in enumerate(group_ids, 1):
            if number % _SCANNED_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
            if group_id in hosting.opened or not self.may_have_work(group_id):
                continue
            await hosting.openings.wait()
            key = hosting.key_of(group_id)
            if key is not None and (group_id in self._marked or self._is_worth_opening(key)):
                count += hosting.find(key) is not None
        return count

    def _is_worth_opening(self, key: GroupKey) -> bool:
        """Whether this node has the class of a closed group, and that class can have an exchange.

        A group that probably has no work must not keep the node unready, so a failure is left to
        whoever needs the group.
        """
        hosting, group_id = self._hosting, key.group_id
        if group_id in hosting.opened or group_id in hosting.reserved or hosting.is_stopping:
            return False
        if hosting.failure_of(group_id) is not None or not hosting.can_open(group_id):
            return False
        try:
            machine = hosting.preview_machine(group_id)
        except Exception as error:  # noqa: BLE001  # from the user's factory
            text = "cannot open group %d to continue any timers or messages that it has: %s"
            self._warn("resuming", text, group_id, explain(error))
            return False
        if can_have_exchange(type(machine)):
            return True
        self._note({key: self._storage.recovered[group_id].durable.outline.last})
        return False

    # --- idle log ends ----------------------------------------------------------------------------

    async def _note_idle_groups(self) -> None:
        try:
            while True:
                await trio.sleep(IDLE_SECONDS)
                quiet, ends = [*self._settling - self.written], dict[GroupKey, EntryId]()
                self._settling |= self.written
                self.written.clear()
                for start in range(0, len(quiet), _SCANNED_AT_ONCE):
                    await trio.lowlevel.checkpoint()
                    ends |= self._find_ends(quiet[start : start + _SCANNED_AT_ONCE])
                self._note(ends)
        finally:
            self._note(self._find_ends([*self._hosting.opened]))

    def _find_ends(self, group_ids: Iterable[GroupId]) -> dict[GroupKey, EntryId]:
        """Return the new idle log ends of these groups. Those that have yet to apply commands are
        checked again later.
        """
        ends = {}
        for group_id in group_ids:
            driver = self._hosting.opened.get(group_id)
            if driver is not None and self._lacks_exchange(driver):
                if (last := driver.core.log.last).index and last != self._ends.get(driver.key):
                    ends[driver.key] = last
            elif group_id in self._hosting.running and group_id not in self._marked:
                continue
            self._settling.discard(group_id)
        return ends

    def _lacks_exchange(self, driver: Driver) -> bool:
        """Whether a replica is certain to have no exchange once it has applied its whole log."""
        machine, applier, log = driver.machine, driver.applier, driver.core.log
        if not can_have_exchange(type(machine)):
            return True
        if machine._trioraft_has_exchange() or applier.halted is not None:
            return False
        known = 0 if applier.is_restoring or driver.failure is not None else applier.applied_index
        if (end := self._ends.get(driver.key)) is not None and log.holds(end):
            known = max(known, end.index)
        # The nodes of a cluster that stops often elect leaders whose first entry never commits.
        return all(
            index > log.evicted_index and log.entry_at(index).kind in _INERT
            for index in range(log.last_index, known, -1)
        )

    def _note(self, ends: dict[GroupKey, EntryId]) -> None:
        self._ends |= ends
        if ends and self._keeps_ends:
            self._storage.note_idle_log_ends(ends)

    # --- markers ----------------------------------------------------------------------------------

    def mark(self, group_id: GroupId) -> None:
        """Give a group a marker in the background, unless it has one."""
        if group_id not in self._marked:
            self._marked.add(group_id)
            self._change(group_id, True)

    def forget(self, group: Driver | None, group_id: GroupId) -> None:
        """Forget a group that was removed from this node."""
        if group is not None:
            self._ends.pop(group.key, None)
        if group_id in self._marked:
            self._marked.remove(group_id)
            self._change(group_id, False)

    def _change(self, group_id: GroupId, is_marked: bool) -> None:
        if not self._keeps_markers:
            return
        self._changes[group_id] = is_marked
        if not self._is_writing and not self._hosting.is_stopping:
            self._is_writing = True
            self._nursery.start_soon(self._write)

    async def _write(self) -> None:
        while self._changes:
            changes, self._changes = self._changes, {}
            try:
                await self._storage.write_resume_markers(changes)
            except StorageError as error:
                self._changes = changes | self._changes
                text = "cannot mark group %d to be opened first after a restart; retrying: %s"
                self._warn("resume markers", text, min(changes), error)
                await trio.sleep(_RETRY_SECONDS)
        self._is_writing = False
