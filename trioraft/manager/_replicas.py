"""Creates, opens and removes local replicas at a caller's request.

`LocalReplicas` validates each request against what is on disk, so that a removed group, incarnation
or replica number cannot come back by mistake. `Hosting` then runs the group.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager, nullcontext
from typing import cast

import trio

from .._errors import (
    ConfigError,
    GroupExistsError,
    GroupNotFoundError,
    GroupStoppedError,
    RaftError,
    check_flag,
    repr_of,
)
from .._machine import StateMachine
from .._types import NOTHING, EntryId, GroupId, GroupKey, Member, NodeId
from ..client import PLACED_IDS
from ..core import Configuration, GroupConfig
from ..group import Driver, RaftGroup, defines
from ..objects import ReplicatedDatabase
from ..storage import EVERY_NUMBER, GroupRecord, MultiRaftStorage, RecoveredGroup, set_aside_of
from ._hosting import Hosting, check_machine
from ._lease_promise import LeasePromise
from ._peers import Peers


class LocalReplicas:
    """Creates, opens and removes the node's replicas on behalf of callers."""

    def __init__(
        self,
        node_id: NodeId,
        *,
        storage: MultiRaftStorage,
        hosting: Hosting,
        peers: Peers,
        promise: LeasePromise,
    ) -> None:
        self._node_id, self._storage, self._hosting = node_id, storage, hosting
        self._peers, self._promise = peers, promise
        # Databases that are being opened: what cancels that, and an event for its end.
        self._opening = dict[GroupId, tuple[trio.CancelScope, trio.Event]]()

    def get(self, group_id: GroupId) -> RaftGroup:
        """See `MultiRaftManager.get_group`."""
        group = self._hosting.handles.get(group_id)
        if group is not None:
            return group
        found = self._storage.recovered.get(group_id)
        if found is None or found.tombstone is not None or group_id in self._hosting.reserved:
            raise GroupNotFoundError(
                f"group {group_id} is not on node {self._node_id}: call add_group first"
            )
        if not self._hosting.can_open(group_id) and found.failure is None:
            text = (
                f"group {group_id} is not open on node {self._node_id}: call add_group, or pass a"
                " machine_factory to open_manager"
            )
            raise GroupNotFoundError(text)
        self._hosting.open(found)
        return self._hosting.handles[group_id]

    async def add(
        self,
        group_id: GroupId,
        machine: StateMachine | None,
        members: Iterable[NodeId],
        join: bool,
        config: GroupConfig | None,
        incarnation: int,
    ) -> RaftGroup:
        """See `MultiRaftManager.add_group`."""
        # An id of the wrong type may not even be hashable. It is rejected below.
        with self._hosting.opening(group_id) if type(group_id) is int else nullcontext():
            return await self._add_group(group_id, machine, members, join, config, incarnation)

    async def _add_group(
        self,
        group_id: GroupId,
        machine: StateMachine | None,
        members: Iterable[NodeId],
        join: bool,
        config: GroupConfig | None,
        incarnation: int,
    ) -> RaftGroup:
        check_flag("join", join)
        voters = None if join else frozenset(members)
        if join and members:
            raise ConfigError(f"group {group_id}: pass `members` or join=True, not both")
        config = self._hosting.config if config is None else config
        self._check_arguments(group_id, incarnation, voters, machine, config)
        if group_id in PLACED_IDS and not self._hosting.class_of(group_id):
            raise ConfigError(
                f"ids from {PLACED_IDS.start} to {PLACED_IDS.stop - 1} are reserved for named"
                " groups: choose another id, or call create_group"
            )
        if self._hosting.is_stopping:
            raise GroupStoppedError(group_id, RaftError(f"node {self._node_id} is stopping"))
        key = GroupKey(group_id, incarnation)
        if self._was_rebuilt(key):
            voters = None  # the application keeps passing the initial members
        if group_id in self._hosting.reserved:
            raise GroupExistsError(
                f"group {group_id} is already being opened or removed on node {self._node_id}"
            )
        if (group := self._hosting.opened.get(group_id)) is not None:
            if machine is None and group.failure is None:
                await trio.lowlevel.checkpoint()
                check_matching(self._storage.recovered[group_id].record, key, voters)
                if group_id in self._hosting.running:
                    return self._hosting.handles[group_id]
            # NB: a stopped group is rejected too, because the state recovered at startup is older
            # than what the group has written since.
            raise GroupExistsError(
                f"group {group_id} is already open on node {self._node_id}; a stopped group can be"
                " reopened only after the node restarts"
            )
        with self._hosting.reserve(group_id):
            await self._open_or_create(key, voters)
            await self._hosting.check_log(group_id, config)
            await self._promise.allow(config)
            machine = self._hosting.make_machine(group_id) if machine is None else machine
            return await self._start(group_id, machine, config)

    async def open_placed(
        self,
        key: GroupKey,
        class_name: str,
        founders: Collection[NodeId] | None,
        *,
        has_begun: bool = False,
    ) -> RaftGroup:
        """Create and start the local replica of a named group.

        Args:
            founders: the initial voters, or None to join an existing group.
            has_begun: the group runs elsewhere, and may have removed some of `founders` since.

        Raises:
            ConfigError: this node does not have the class, or an initial voter has no address.
            RaftError: as for `MultiRaftManager.add_group`.
        """
        group_id = key.group_id
        self._hosting.find_class(group_id, class_name)
        voters = None if founders is None else frozenset(founders)
        if voters is not None and not has_begun:
            self._check_members(group_id, voters)
        with self._hosting.opening(group_id), self._hosting.reserve(group_id):
            await self._open_or_create(key, voters, class_name)
            machine = self._hosting.make_machine(group_id)
            return await self._start(group_id, machine, self._hosting.config)

    async def remove(
        self,
        group_id: GroupId,
        *,
        force: bool = False,
        incarnation: int | None = None,
        replica: EntryId | None = None,
    ) -> None:
        """See `MultiRaftManager.remove_group`."""
        check_flag("force", force)
        found, group = self._storage.recovered.get(group_id), self._hosting.opened.get(group_id)
        if found is not None and found.tombstone is not None:
            # An earlier caller may have been cancelled. Write the tombstone again, so that it is
            # durable before anyone is told that the group is gone.
            await self._storage.remove_group(found.tombstone, found.barred)
            await self._hosting.remove_files(group_id)
        if found is None or (found.tombstone is not None and group is None):
            raise GroupNotFoundError(f"group {group_id} is not on node {self._node_id}")
        if found.tombstone is not None:
            self._hosting.forget(group, group_id)
            return
        if not force and (found.record is None or self._node_id in self._voters(found, group)):
            is_placed = group_id in PLACED_IDS
            step = "decommission or drain the node" if is_placed else "change its members"
            raise GroupExistsError(
                f"node {self._node_id} is a voter of group {group_id}: {step} first."
                " force=True removes it anyway, even if it is the last copy of the group"
            )
        key = removed_key(found, incarnation)
        check_replica(found, replica)
        async with self.stopped(group_id):
            await self._storage.remove_group(key, replica)
            await self._hosting.remove_files(group_id)

    @asynccontextmanager
    async def stopped(self, group_id: GroupId) -> AsyncIterator[None]:
        """Stop a replica, and keep it from opening while the block removes it from the storage."""
        group = self._hosting.opened.get(group_id)
        with self._hosting.reserve(group_id):
            if group is not None:
                await group.stop()
            elif (opening := self._opening.get(group_id)) is not None:
                opening[0].cancel()
                await opening[1].wait()
            yield
        self._hosting.forget(group, group_id)

    async def join(self, key: GroupKey) -> None:
        """Create an empty replica of a numbered group, unless there is one, without opening it."""
        if (
            self._hosting.key_of(key.group_id) is None
            and key.group_id not in self._hosting.reserved
        ):
            with self._hosting.reserve(key.group_id):
                await self._open_or_create(key, None)

    def _was_rebuilt(self, key: GroupKey) -> bool:
        """Return whether a repair has replaced the replica with one that joins."""
        files, found = set_aside_of(self._storage), self._storage.recovered.get(key.group_id)
        if files is None or found is None or not files.repairs:
            return False
        has_joined = found.record is not None and not found.record.configuration.voters
        return (has_joined or found.tombstone == key) and files.has_rebuilt(key.group_id)

    def _voters(self, found: RecoveredGroup, group: Driver | None) -> frozenset[NodeId]:
        if group is not None:
            status = group.status()
            return frozenset() if status.is_removed else status.voters | status.outgoing
        history = found.durable.outline.configurations
        configuration = history[-1][1] if history else cast(GroupRecord, found.record).configuration
        return frozenset(configuration.voter_ids())

    def _check_arguments(
        self,
        group_id: GroupId,
        incarnation: int,
        voters: frozenset[NodeId] | None,
        machine: StateMachine | None,
        config: GroupConfig,
    ) -> None:
        """Reject invalid arguments before anything is written to disk."""
        if type(group_id) is not int or not 0 <= group_id < 1 << 63:
            raise ConfigError(
                f"a group id must be an integer from 0 to 2**63 - 1, not {repr_of(group_id)}"
            )
        check_incarnation(incarnation)
        if machine is not None or not self._hosting.can_open(group_id):
            check_machine(group_id, machine)
        if not isinstance(config, GroupConfig):
            raise ConfigError(
                f"the config of group {group_id} must be a GroupConfig, not {repr_of(config)}"
            )
        if voters is not None:
            self._check_members(group_id, voters)
        self._hosting.check_frames(group_id, config)

    def _check_members(self, group_id: GroupId, voters: frozenset[NodeId]) -> None:
        if not voters:
            raise ConfigError(
                f"group {group_id} needs `members` to bootstrap it, or join=True if it exists on"
                " other nodes"
            )
        if any(type(node_id) is not int for node_id in voters):
            raise ConfigError(
                f"members of group {group_id} must be node ids, which are integers, not"
                f" {repr_of(set(voters))}"
            )
        if self._node_id not in voters:
            raise ConfigError(
                f"members of group {group_id} are {sorted(voters)}, without this node"
                f" ({self._node_id})"
            )
        unknown = sorted(
            node_id for node_id in voters - {self._node_id} if node_id not in self._peers
        )
        # An existing group may have removed these initial voters since.
        if unknown and self._hosting.key_of(group_id) is None:
            raise ConfigError(
                f"members {unknown} of group {group_id} have no address: add them to `addresses`"
                " of open_manager"
            )

    async def _start(
        self, group_id: GroupId, machine: StateMachine, config: GroupConfig
    ) -> RaftGroup:
        """Start a group that is on disk."""
        if not self._hosting.is_stopping:
            await self._hosting.openings.wait()
        found = self._storage.recovered[group_id]
        self._hosting.place(found, machine)
        # Opening a database can be slow, so do it in a thread. Later calls find it open.
        if isinstance(machine, ReplicatedDatabase):
            await self._open_database(group_id, machine)
        elif defines(machine, "store_state"):
            await trio.to_thread.run_sync(machine.stored_index)
        self._hosting.start(found, machine, config)
        return self._hosting.handles[group_id]

    def is_opening(self, group_id: GroupId) -> bool:
        """Whether the group's database is being opened, which may be cancelled."""
        return group_id in self._opening

    async def _open_database(self, group_id: GroupId, machine: ReplicatedDatabase) -> None:
        """Open a database, unless the group is removed or the node stops meanwhile."""
        scope, ended = self._opening[group_id] = trio.CancelScope(), trio.Event()
        try:
            with scope, self._hosting.cancelled_at_stop(scope):
                await machine._trioraft_open()
        finally:
            del self._opening[group_id]
            ended.set()
        if scope.cancel_called:
            raise GroupStoppedError(group_id)

    async def _open_or_create(
        self, key: GroupKey, voters: frozenset[NodeId] | None, class_name: str = ""
    ) -> None:
        """Create the group's record on disk, or check that the existing one matches."""
        found = self._storage.recovered.get(key.group_id)
        if found is not None and found.failure is not None:
            raise found.failure
        if found is not None and found.record is not None:
            check_matching(found.record, key, voters)
            return
        if voters is None:
            record = GroupRecord(
                key,
                Member(self._node_id, barred(key, found)),
                Configuration(()),
                awaits_number=True,
                class_name=class_name,
            )
        else:
            founders = Configuration.bootstrap(voters)
            record = GroupRecord(key, Member(self._node_id), founders, class_name=class_name)
            if (
                found is not None
                and found.tombstone is not None
                and key.incarnation <= found.tombstone.incarnation
            ):
                raise GroupExistsError(
                    f"group {key.group_id} was removed here in incarnation"
                    f" {found.tombstone.incarnation}: to re-create it, pass"
                    f" incarnation={found.tombstone.incarnation + 1} on all its members; to rejoin"
                    " it, pass join=True"
                )
        await self._storage.create_group(record)


def barred(key: GroupKey, found: RecoveredGroup | None) -> EntryId:
    """Return the highest replica number of this group that this node must not reuse.

    Raises:
        GroupExistsError: a later incarnation was removed here, or all numbers are barred.
    """
    if found is None or found.tombstone is None or found.tombstone.incarnation < key.incarnation:
        return NOTHING
    if found.tombstone.incarnation > key.incarnation:
        raise GroupExistsError(
            f"group {key.group_id} was removed here in incarnation {found.tombstone.incarnation}:"
            " join that incarnation or a later one"
        )
    if found.barred == EVERY_NUMBER:
        raise GroupExistsError(
            f"group {key.group_id} was corrupt when it was removed here, and `remove_group` was"
            f" called without `replica`: this node cannot rejoin incarnation {key.incarnation}"
        )
    return found.barred


def check_matching(
    record: GroupRecord | None, key: GroupKey, voters: frozenset[NodeId] | None
) -> None:
    """Check that the group on disk is the one that the caller asked for.

    A group re-created by a forced recovery or a restore always matches, so that the application can
    keep passing its original incarnation and members.

    Raises:
        GroupExistsError: it is a different group. The message says how.
    """
    if record is None:
        raise GroupExistsError(
            f"group {key.group_id} has stopped, but its removal was interrupted: call remove_group"
            " again"
        )
    if record.key.is_drawn and not key.is_drawn:
        return
    if record.key != key:
        raise GroupExistsError(
            f"group {key.group_id} exists here in incarnation {record.key.incarnation}, not"
            f" {key.incarnation}"
        )
    if voters is None:
        return
    if not record.configuration.voters:
        raise GroupExistsError(
            f"group {record.key.group_id} was joined, not bootstrapped, on this node: open it with"
            " join=True"
        )
    if record.configuration.voters != voters:
        raise GroupExistsError(
            f"group {key.group_id} was created with members {sorted(record.configuration.voters)},"
            f" not {sorted(voters)}: open it with its initial members, and change them with"
            " `change_membership`"
        )


def removed_key(found: RecoveredGroup, incarnation: int | None) -> GroupKey:
    """Return the key of the incarnation to remove.

    Raises:
        ConfigError: the stored incarnation is unreadable, and the caller gave none.
        GroupNotFoundError: the caller's incarnation does not match the stored one.
    """
    own = None if found.record is None else found.record.key
    if incarnation is None:
        if own is None:
            raise ConfigError(
                f"group {found.group_id} is corrupt, and its incarnation cannot be read: pass the"
                " highest one ever given to add_group, which is incarnation=1 by default"
            )
        return own
    check_incarnation(incarnation)
    # The corrupt records may belong to a later replica than the readable ones, so a later
    # incarnation is allowed.
    if own is not None and (
        incarnation < own.incarnation or (incarnation > own.incarnation and found.failure is None)
    ):
        raise GroupNotFoundError(
            f"group {found.group_id} is here in incarnation {own.incarnation}, not {incarnation}"
        )
    return GroupKey(found.group_id, incarnation)


def check_replica(found: RecoveredGroup, replica: EntryId | None) -> None:
    """Reject a replica number where none is needed, since the caller has probably mistaken the node
    or the group.
    """
    if replica is None:
        return
    if not isinstance(replica, EntryId):
        raise ConfigError(
            "`replica` must be an EntryId, from `replicas` in another member's `RaftGroup.status`,"
            f" not {repr_of(replica)}"
        )
    if found.failure is None:
        raise ConfigError(
            f"group {found.group_id} is not corrupt and knows its own replica number: remove it"
            " without `replica`"
        )


def check_incarnation(incarnation: int) -> None:
    if type(incarnation) is not int or not 1 <= incarnation < 1 << 32:
        raise ConfigError(
            f"an incarnation must be an integer from 1 to 2**32 - 1, not {repr_of(incarnation)}"
        )
