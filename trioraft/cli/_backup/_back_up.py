"""Backs up every group of a cluster, while groups move, appear and disappear.

A backup works in rounds. Each round asks all nodes for their groups, reads the group directory, and
copies the groups that the file still lacks from any of their replicas.

- **Named groups** are those in the directory. It is written last, in the state that the backup has
  caught up with. Only the first rounds accept new groups, so that a backup ends however fast they
  are created. A group that is deleted meanwhile is recorded as such, and a restore leaves it out.
- **Numbered groups** are those that any node lists. There are at least two rounds, because a group
  may move between the responses of two nodes. A node that never responds may hold a group that no
  other node knows, so it makes the backup incomplete. The exception is a node whose last process
  has recorded in the directory that it hosts only named groups.

Groups with an exchange are copied after the rounds, as a consistent cut (`_cut`).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

import attrs
import trio

from ..._errors import ConfigError, GroupNotFoundError, RaftError
from ..._tasks import open_tasks
from ..._types import GroupId, NodeId
from ...client import PLACED_IDS, Connection
from ...manager import DIRECTORY
from ...wire import BackupGaps, GroupCopy
from .._connect import Dial
from .._defaults import BACKUP_TIMEOUT
from .._names import ids_of
from .._output import nodes
from .._waiting import announced
from ._copier import Copier, FetchedDirectory
from ._cut import Cut, CutError
from ._inventory import GroupInventory
from ._part_file import PartFile

_OPEN_ROUNDS: Final = 3
"""The number of rounds that accept new groups."""

_PAUSE: Final = 0.5
"""Seconds between rounds that copy nothing."""


@attrs.frozen
class Outcome:
    """What a backup contains and lacks."""

    copies: list[GroupCopy]
    """Sorted by group id."""
    names: dict[GroupId, str]
    missing: dict[GroupId, RaftError]
    unreachable: dict[NodeId, RaftError]
    deleted: list[GroupId]
    is_cut: bool | None = None
    """Whether the groups with an exchange are a consistent cut. None if there are none, or if this
    kind of backup makes no cut.
    """
    cut_error: RaftError | None = None

    @property
    def exchanging(self) -> list[GroupId]:
        return [copy.key.group_id for copy in self.copies if copy.has_exchange]

    @property
    def is_complete(self) -> bool:
        return not (self.missing or self.unreachable or self.cut_error)


async def back_up(
    first: Connection,
    path: Path,
    *,
    dial: Dial | None = None,
    groups: Sequence[GroupId | str] = (),
    stale: bool = False,
    patience: float = BACKUP_TIMEOUT,
) -> Outcome:
    """Copy groups to a file. The file is also written if the outcome is incomplete.

    Args:
        first: a connection to any node.
        dial: connects to the other nodes. None copies only the groups of the first node.
        groups: the ids or names of the groups to copy. Empty means all.
        stale: use the replicas' local state, without a read barrier.
        patience: the seconds without progress after which the remaining groups count as missing.

    Raises:
        StorageError: ``exists``: the file exists; ``locked``: another backup is writing it; ``io``;
            ``backup``: the partial file is not a backup of this cluster.
        RaftError: no group could be copied, or no node is reachable any more.

    *Cancellation:* as after an error, the partial file is kept, and the next run resumes it.
    """
    async with open_tasks() as connections:
        inventory = GroupInventory(first, dial, connections)
        await _refresh(inventory)
        with announced():
            chosen = await _resolve(inventory, groups)
        file = await PartFile.open(path)
        try:
            scope = "chosen" if chosen else "node" if dial is None else "cluster"
            copier = Copier(inventory, file, stale=stale, scope=scope)
            run = _Run(inventory, copier, chosen, stale, dial is None)
            await run.copy_all(patience)
            if copier.defers:
                await run.copy_cut(patience)
            outcome = await run.conclude()
            gaps = BackupGaps(
                missing=tuple(sorted(outcome.missing)),
                unreachable=tuple(sorted(outcome.unreachable)),
                deleted=tuple(outcome.deleted),
                created=tuple(sorted(run.created - {*outcome.deleted})),
                exchanging=tuple(
                    sorted({c.key.group_id for c in file.copies.values() if c.has_exchange})
                ),
                is_cut=outcome.is_cut,
            )
            await file.finish(gaps)
        finally:
            file.close()
        connections.cancel_scope.cancel()
    return outcome


async def _refresh(inventory: GroupInventory) -> None:
    await inventory.refresh()
    if not inventory.connections:
        raise inventory.failures[inventory.first.node_id]


def _names(inventory: GroupInventory) -> dict[GroupId, str]:
    return {
        group_id: row["name"]
        for group_id, rows in inventory.replicas.items()
        for row in rows.values()
        if "name" in row
    }


async def _resolve(inventory: GroupInventory, groups: Sequence[GroupId | str]) -> set[GroupId]:
    """Return the ids of the groups that the user chose."""
    if inventory.denial is not None and not groups:
        raise inventory.denial
    names = {name: group_id for group_id, name in _names(inventory).items()}
    for name in groups:
        if isinstance(name, str) and name not in names and name != "directory":
            with suppress(GroupNotFoundError, ConfigError):  # `ids_of` lists the choices
                connection = next(iter(inventory.connections.values()))
                names[name] = (await connection.call("find-group", name))["id"]
    where = f"the groups of {nodes(inventory.connections)}"
    chosen = {*ids_of(groups, names, where)}
    for group_id in chosen:
        if group_id in groups and not (
            inventory.replicas.get(group_id) or inventory.denial or inventory.failures
        ):
            raise GroupNotFoundError(
                f"group {group_id} is not on {nodes(inventory.connections)}: run `trioraft groups`"
                " to list the groups"
            )
    return chosen


class _Run:
    """The state of one backup.

    Args:
        chosen: the groups to copy. Empty means all.
        is_local: only one node's groups are wanted, whatever the directory lists.
    """

    def __init__(
        self,
        inventory: GroupInventory,
        copier: Copier,
        chosen: set[GroupId],
        stale: bool,
        is_local: bool,
    ) -> None:
        self._inventory, self._copier, self._chosen = inventory, copier, chosen
        self._stale, self._is_local = stale, is_local
        self._found = {*chosen}
        """The groups to copy besides those that the directory lists."""
        self._directory: FetchedDirectory | None = None
        """The state of the directory that goes into the file."""
        self._deleted = set[GroupId]()
        self._seen = set[GroupId]()
        """The named groups that nodes have listed. They count if the directory is unavailable."""
        self._listed = set[NodeId]()
        """The nodes that had listed their groups by the previous round."""
        self._absent = set[GroupId]()
        """The groups that no node listed in the previous round."""
        self._names: dict[GroupId, str] = {}
        self.created = set[GroupId]()
        """The named groups that were created after the rounds, and that the cut does not need."""
        self._has_guessed = False
        """Whether the cut took a named group for deleted while the directory was unavailable."""
        self._is_cut: bool | None = None
        self._cut_error: RaftError | None = None

    async def copy_all(self, patience: float) -> None:
        inventory, copier = self._inventory, self._copier
        deadline = trio.current_time() + patience
        for number in count(1):
            is_open = number <= _OPEN_ROUNDS
            if not self._chosen:
                self._note_replicas(is_open=is_open)
            self._names |= _names(inventory)
            if DIRECTORY in self._found:
                await self._read_directory(is_open=is_open)
            if copier.defers:
                copier.deferred |= inventory.exchanging() & self._wanted()
            lacking = self._lacking() - copier.deferred
            pending = {each for each in lacking if not copier.is_hopeless(each)}
            if not pending and (number > 1 or self._chosen):
                return
            if number > _OPEN_ROUNDS and trio.current_time() >= deadline:
                return
            before = len(copier.copies) + len(copier.deferred)
            # A copy must not be older than the end of a creation that the directory records.
            early = self._unbegun() if number < _OPEN_ROUNDS else set()
            await copier.copy(pending - early - {DIRECTORY})
            if len(copier.copies) + len(copier.deferred) > before:
                deadline = trio.current_time() + patience
            elif pending and trio.current_time() < deadline:
                await trio.sleep(_PAUSE)
            elif pending and not early and number > 1:
                return
            await _refresh(inventory)

    async def copy_cut(self, patience: float) -> None:
        """Copy the groups with an exchange. If no cut succeeds, copy them one by one."""
        copier = self._copier
        resumed = {each for each, copy in copier.copies.items() if copy.has_exchange}
        members = (copier.deferred | resumed) - self._deleted
        if not members:
            return
        cut = Cut(self._inventory, copier, members, self._lacking() - members, self._find_gone)
        try:
            await cut.make(patience)
        except CutError as error:
            self._cut_error, copier.defers = error, False
            await copier.discard(cut.members)
            await _refresh(self._inventory)
            await copier.copy(cut.members)
        self._is_cut = self._cut_error is None
        self.created -= cut.members
        self._found |= cut.members - self._wanted()

    async def _find_gone(self, group_ids: set[GroupId]) -> set[GroupId]:
        """Return which of these groups no longer exist. The directory then lists the named ones
        among the others.

        Raises:
            CutError: the directory is needed, and unavailable.
        """
        inventory, copier = self._inventory, self._copier
        known, before = (
            self._wanted() | copier.copies.keys() | copier.deferred,
            {*inventory.replicas},
        )
        await _refresh(inventory)
        absent = group_ids - before - inventory.replicas.keys()
        if inventory.failures:  # `conclude` accounts for a node that was never listed
            absent = absent - known if inventory.listed.isdisjoint(inventory.failures) else set()
        gone = absent
        if self._directory is not None and not self._is_doubtful():
            named = {each for each in group_ids - self._found if each in PLACED_IDS}
            if (newest := await copier.fetch_directory(stale=False)) is not None:
                self._directory, listed = newest, newest.state.groups
                self._names |= {group.id: group.name for group in listed.values()}
                self.created = listed.keys() - known - self._deleted
            unlisted = named - self._directory.state.groups.keys()
            if newest is None and unlisted - absent:
                raise CutError(f"the group directory is unavailable: {copier.reason(DIRECTORY)}")
            self._has_guessed |= newest is None and bool(unlisted)
            gone = (absent - named) | unlisted
        self._deleted |= gone & known
        return gone

    def _note_replicas(self, *, is_open: bool) -> None:
        """Take new and removed groups from the latest inventory."""
        inventory, directory = self._inventory, self._directory
        for group_id, rows in inventory.replicas.items():
            is_unlisted = group_id <= DIRECTORY or group_id not in PLACED_IDS or self._is_local
            is_stray = directory is not None and directory.state.is_stray(group_id)
            # A node that responds late may hold groups that are not new.
            is_late = not rows.keys() <= self._listed
            if is_open or is_late:
                (self._found if is_unlisted or is_stray else self._seen).add(group_id)
        self._listed = {*inventory.listed}
        absent = self._found - inventory.replicas.keys() - {DIRECTORY}
        if not inventory.failures:
            gone = (absent & self._absent) - self._copier.copies.keys()
            if self._is_local:  # it may have moved, and a restore must take another node's copy
                self._found -= gone
            else:
                self._deleted |= gone
        self._absent = set() if inventory.failures else absent

    async def _read_directory(self, *, is_open: bool) -> None:
        copier, kept = self._copier, self._directory
        newest = await copier.fetch_directory(stale=self._stale)
        if newest is None and kept is None and not self._stale:
            newest = await copier.fetch_directory(stale=True)  # outdated names are better than none
        if newest is None:
            return
        if kept is None or self._is_doubtful() or (is_open and newest.copy.last > kept.copy.last):
            self._directory = kept = newest
        self._names |= {group.id: group.name for group in kept.state.groups.values()}
        if newest.copy.last >= kept.copy.last:
            gone = kept.state.groups.keys() - newest.state.groups.keys()
            self._deleted |= gone - copier.copies.keys()

    def _is_doubtful(self) -> bool:
        """Whether the directory may lack groups, because no leader has confirmed it."""
        return self._directory is None or (self._directory.is_stale and not self._stale)

    def _unbegun(self) -> set[GroupId]:
        state = self._directory and self._directory.state
        return {each for each in state.groups if not state.has_begun(each)} if state else set()

    def _wanted(self) -> set[GroupId]:
        if self._chosen or self._is_local:
            return self._found - self._deleted
        listed = self._directory.state.groups.keys() if self._directory else set()
        seen = self._seen if self._is_doubtful() else set()
        return (self._found | listed | seen) - self._deleted - self.created

    def _lacking(self) -> set[GroupId]:
        has_directory = set() if self._is_doubtful() else {DIRECTORY}
        return self._wanted() - self._copier.copies.keys() - has_directory

    async def conclude(self) -> Outcome:
        """Write the directory, and determine what the backup lacks."""
        inventory, copier, directory = self._inventory, self._copier, self._directory
        missing = {group_id: copier.reason(group_id) for group_id in sorted(self._lacking())}
        if directory is not None:
            await copier.store_directory(directory)
            if not self._chosen and not self._is_doubtful():
                named = {each for each in copier.copies if each in PLACED_IDS}
                self._deleted |= named - self._found - directory.state.groups.keys()
        if not copier.copies:
            none = GroupNotFoundError(f"there is no group to back up on {nodes(inventory.listed)}")
            raise next(iter(missing.values()), none)
        for group_id in copier.copies.keys() - self._deleted:
            if leaders := inventory.separate_groups(group_id):
                missing[group_id] = RaftError(
                    f"{nodes(leaders)} lead separate groups with this id, and a file holds only"
                    " one: back up each node with --local"
                )
        unreachable = {
            node_id: error
            for node_id, error in sorted(inventory.failures.items())
            if node_id not in inventory.listed and not self._chosen
        }
        if directory is not None and not (directory.is_stale or self._has_guessed):
            marks = directory.state.named_only
            silent = {each: marks[each] for each in unreachable if each in marks}
            for node_id in await inventory.confirm(silent):
                del unreachable[node_id]
        copies = [copy for each, copy in sorted(copier.copies.items()) if each not in self._deleted]
        deleted = sorted(self._deleted)
        return Outcome(
            copies, self._names, missing, unreachable, deleted, self._is_cut, self._cut_error
        )
