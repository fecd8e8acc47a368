"""Opens the groups that may have timers, messages or transactions to continue after a restart.

Other groups stay closed. A group is resumed if it has a *marker* in the storage, or if it is a
named group whose class sets timers or sends messages. One open replica is enough, because its
campaign opens the others. A replica gets a marker:

- When it starts, if its class uses the exchange and is not stored with the group. Its writes are
  not confirmed until the marker is durable, so every majority that has a timer also has a marker.
- When its object first has an exchange, as any class can by receiving a message or a transaction.
  A crash can lose this marker. A locked group then still contacts its coordinator once it is used.
- From a restore or a forced recovery.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

import trio

from .._errors import StorageError
from .._types import GroupId
from ..replicated import uses_exchange
from ..storage import MultiRaftStorage, WriteListener

if TYPE_CHECKING:
    from ..group import Driver
    from ._config import NodeContext
    from ._hosting import Hosting

_RETRY_SECONDS: Final = 1.0
_SCANNED_AT_ONCE: Final = 256

_log = logging.getLogger("trioraft.node")


class Resumption:
    """Keeps a node's markers, and opens the marked groups. Without any, it runs no task."""

    def __init__(self, given: NodeContext, hosting: Hosting, classes: Collection[type]) -> None:
        self._storage, self._hosting = given.storage, hosting
        self._warn = given.announcer.warn
        self._delay = given.config.timing().election_timeout / 1000
        self._class_names = {each.__name__ for each in classes if uses_exchange(each)}
        is_derived = isinstance(given.storage, MultiRaftStorage)
        markers = given.storage.resume_markers if is_derived else None
        self._is_supported = markers is not None
        self._durable = set(markers or ())
        self._changes: dict[GroupId, bool] = {}
        self._held: dict[GroupId, HeldWrites] = {}
        self._is_writing = self._has_warned = False
        self._nursery: trio.Nursery  # set by `begin`

    def begin(self, nursery: trio.Nursery) -> None:
        """Start opening groups in the background."""
        self._nursery = nursery
        if self._durable or self._class_names:
            nursery.start_soon(self._resume)

    def may_have_work(self, group_id: GroupId) -> bool:
        """Return whether a closed group is one that this node resumes."""
        return group_id in self._durable or self._hosting.class_of(group_id) in self._class_names

    async def _resume(self) -> None:
        hosting = self._hosting
        # A program that calls `add_group` with its own state machine or configuration goes first.
        await trio.sleep(self._delay)
        group_ids = [*self._storage.recovered] if self._class_names else []
        for number, group_id in enumerate([*sorted(self._durable), *group_ids], 1):
            if number % _SCANNED_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
            if group_id in hosting.opened or not self.may_have_work(group_id):
                continue
            await hosting.openings.wait()
            if (key := hosting.key_of(group_id)) is not None:
                hosting.find(key)

    # --- markers ----------------------------------------------------------------------------------

    def listener_for(self, driver: Driver) -> WriteListener:
        """Return the listener for the writes of a replica that is about to start."""
        if not uses_exchange(type(driver.machine)) or self.may_have_work(driver.id):
            return driver
        self.mark(driver.id)
        if not self._is_supported:
            return driver
        held = self._held[driver.id] = HeldWrites(driver)
        return held

    def mark(self, group_id: GroupId) -> None:
        """Give a group a marker in the background, unless it has one."""
        if self._is_supported:
            if group_id not in self._durable:
                self._change(group_id, True)
        elif not self._has_warned and not self.may_have_work(group_id):
            self._has_warned = True
            _log.warning(
                "%s has no resume_markers, so the timers and messages of groups such as %d wait"
                " after a restart until the group is opened: call add_group for it at each start",
                *(type(self._storage).__name__, group_id),
            )

    def forget(self, group_id: GroupId) -> None:
        """Drop the marker of a group that was removed from this node."""
        self._held.pop(group_id, None)
        if self._is_supported and (group_id in self._durable or self._is_writing):
            self._durable.discard(group_id)
            self._change(group_id, False)

    def _change(self, group_id: GroupId, is_marked: bool) -> None:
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
                text = "cannot mark group %d to be opened after a restart; retrying: %s"
                self._warn("resume markers", text, min(changes), error)
                await trio.sleep(_RETRY_SECONDS)
                continue
            for group_id, is_marked in changes.items():
                if is_marked and self._changes.get(group_id, True):
                    self._durable.add(group_id)
                    if (held := self._held.pop(group_id, None)) is not None:
                        held.release()
        self._is_writing = False


class HeldWrites:
    """A `WriteListener` that withholds confirmations until `release`."""

    def __init__(self, listener: WriteListener) -> None:
        self._listener = listener
        self._sequence = 0
        self._is_held = True

    def release(self) -> None:
        self._is_held = False
        if self._sequence:
            self._listener.persisted(self._sequence)

    def persisted(self, sequence: int) -> None:
        if self._is_held:
            self._sequence = sequence
        else:
            self._listener.persisted(sequence)

    def storage_failed(self, error: StorageError) -> None:
        self._listener.storage_failed(error)

    def space_changed(self, available: bool) -> None:
        self._listener.space_changed(available)
