"""What is corrupt on this node, which repairs are in progress, and what prevents the others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import attrs
import trio

from ..._errors import StorageError
from ..._types import PLACED_IDS, GroupId
from ...storage import Repair, set_aside_of
from ...wire import UnsupportedSnapshotError
from .._config import NodeContext
from .._hosting import Hosting
from ._databases import DatabaseChecks


class Obstacle(NamedTuple):
    """Why a repair does not continue, and the next step."""

    text: str
    is_final: bool = False
    """Whether only the operator can remove it."""


class RepairBook:
    """The state of this node's repairs. The `Repairer` maintains it."""

    def __init__(self, given: NodeContext, hosting: Hosting) -> None:
        self._storage, self._hosting = given.storage, hosting
        self.files: Final = set_aside_of(given.storage)
        """None for a custom storage, whose files the node cannot move."""
        self.has_placement: Final = given.placement is not None
        self.is_automatic: Final = given.placement is not None and given.placement.auto_repair
        self.pending: Final[dict[GroupId, Repair]] = {}
        """The journaled repairs that are not done."""
        self.suspects: Final = set(hosting.corrupt())
        """The groups that may have a `corruption`."""
        self.untraced: Final[set[GroupId]] = set()
        """Groups that the corrupt log may hold, although no readable record names them."""
        self.requested: Final[dict[GroupId, StorageError]] = {}
        """The repairs that an operator has asked for, and that have not begun."""
        self.abandoned: Final[set[GroupId]] = set()
        self.is_all_requested = False
        """Whether the request extends to the groups that turn out to be in the corrupt log."""
        self.obstacles: Final[dict[GroupId, Obstacle]] = {}
        self.log_obstacle: str | None = None
        """What keeps the node from knowing all groups that the corrupt log may hold."""
        self.releasing: Final[Counter[GroupId]] = Counter()
        """The groups led here that are removing another node's replica. Placement must not
        compete for their membership.
        """
        self.changed = trio.Event()
        self.databases: Final = DatabaseChecks(hosting, self.suspect)
        hosting.on_failure = self.suspect
        if self.files is not None:
            self.files.on_unreadable = self.suspect
        for repair in () if self.files is None else self.files.repairs.values():
            found = self._storage.recovered.get(repair.group_id)
            if repair.step == "removing" and found is not None and found.tombstone is not None:
                self.pending[repair.group_id] = attrs.evolve(repair, step="rejoining")
            elif repair.step != "done":
                self.pending[repair.group_id] = repair

    def suspect(self, group_id: GroupId) -> None:
        """Note that a group has failed, for whatever reason, or shows signs of corruption."""
        if self.corruption(group_id) is not None:
            self.suspects.add(group_id)
            self.changed.set()
        else:
            self.databases.request(group_id)

    def corruption(self, group_id: GroupId) -> StorageError | None:
        """Return the error that shows a replica's stored data to be corrupt, if there is one."""
        files, found = self.files, self._storage.recovered.get(group_id)
        if found is None:
            return files.log_corruption if files and group_id in self.untraced else None
        error = (
            found.failure
            or self.databases.corruption(group_id)
            or self._hosting.failure_of(group_id)
        )
        if (
            isinstance(error, StorageError)
            and error.kind in ("corrupt", "missing")
            # Neither an error about a file of the application, nor a file of a later release.
            and (files is None or files.holds(group_id, error.path))
            and not isinstance(error.__cause__, UnsupportedSnapshotError)
        ):
            return error
        return None if files is None else files.unreadable(group_id)

    def corrupt(self) -> dict[GroupId, StorageError]:
        """Return the corrupt replicas that are still in place."""
        errors = {each: self.corruption(each) for each in sorted(self.suspects | self.untraced)}
        return {each: error for each, error in errors.items() if error is not None} | self.requested

    def is_removing(self, group_id: GroupId) -> bool:
        return group_id in self.pending and self.pending[group_id].step == "removing"

    def claims(self, group_id: GroupId) -> bool:
        """Return whether a repair will remove a replica, so that placement must not delete it."""
        if self.is_removing(group_id):
            return True
        obstacle = self.obstacles.get(group_id)
        return (
            self.is_automatic
            and group_id in PLACED_IDS
            and not (obstacle and obstacle.is_final)
            and self.corruption(group_id) is not None
        )

    @contextmanager
    def release(self, group_id: GroupId) -> Iterator[None]:
        """List a group in `releasing` while the block runs."""
        self.releasing[group_id] += 1
        try:
            yield
        finally:
            self.releasing[group_id] -= 1
            if not self.releasing[group_id]:
                del self.releasing[group_id]

    def history(self) -> Iterable[Repair]:
        return () if self.files is None else self.files.repairs.values()
