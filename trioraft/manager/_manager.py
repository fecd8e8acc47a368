"""What users of a node call: `MultiRaftManager` opens, creates, finds and removes groups, reports
on the node, and changes where other nodes are.

`_admission` compares what callers ask for with what is on the disk.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext
from types import MappingProxyType
from typing import Final, TypeVar, cast

import attrs
import trio

from .._errors import (
    ConfigError,
    GroupExistsError,
    GroupNotFoundError,
    GroupStoppedError,
    RaftError,
    check_flag,
    class_of,
    repr_of,
)
from .._machine import StateMachine
from .._types import EntryId, GroupId, GroupKey, Member, NodeId
from ..core import Configuration, GroupConfig
from ..group import Driver, RaftGroup, defines
from ..observe import Counters, SettingDiffers
from ..sessions import LoopGuard
from ..storage import GroupRecord, RecoveredGroup
from ..transport import Identity, Receiver, Service
from ._address_book import AddressBook
from ._admission import (
    barred,
    check_incarnation,
    check_matching,
    check_replica,
    removed_key,
)
from ._certificates import Certificates
from ._clock import NodeClock
from ._config import NodeContext
from ._hosting import Hosting, LeasePromise, check_machine, hand_over, plan_balance
from ._node import Node
from ._peers import Peers, PeerStatus
from ._router import Router
from .admin._monitor import HealthMonitor
from .admin._service import NodeService
from .placement._directory import PLACED_IDS, PlacedGroup
from .placement._placement import Placement
from .placement._plan import PlannedMove

T = TypeVar("T", bound=StateMachine)


@attrs.frozen(kw_only=True)
class NodeStatus:
    """A node at one moment."""

    node_id: NodeId
    cluster_id: str
    store_id: str
    """The id of the node's data directory, 32 hex digits."""
    incarnation: int
    """How many times this node has been started."""
    groups: int
    """Groups that run here. A group that has not been needed since the start does not run."""
    leading: int
    """Groups that this node leads."""
    failed: tuple[int, ...]
    """Ids of the groups that stopped by themselves."""
    peers: Mapping[NodeId, PeerStatus]
    differences: tuple[SettingDiffers, ...]
    """The settings that should be the same on all nodes, and are not: one row for each setting and
    peer, as of when the peer was last met.
    """
    sync_count: int
    """Syncs of the log since the start."""
    sync_age: float
    """Seconds for which the oldest unfinished write has been with the disk; inf: the log is
    poisoned.
    """
    sync_method: str
    """How the log is written and synced: ``io_uring``, or ``thread`` where the system allows
    nothing better.
    """
    has_room: bool
    """Whether the log takes proposals."""
    log_memory: int
    """Bytes of entries that all groups hold in memory, roughly."""


class MultiRaftManager:
    """Runs any number of Raft groups in this process. Made by `open_manager`."""

    def __init__(
        self,
        given: NodeContext,
        *,
        node: Node,
        router: Router,
        book: AddressBook,
        peers: Peers,
        clock: NodeClock,
        hosting: Hosting,
        promise: LeasePromise,
        lookout: HealthMonitor,
        certificates: Certificates | None,
    ) -> None:
        record = given.record
        self.identity: Final = Identity(
            record.cluster_id,
            record.node_id,
            record.store_id,
            record.incarnation,
            given.settings(),
        )
        self.receiver: Final[Receiver] = router
        """Takes what arrives at a listener."""
        self.service: Final[Service] = NodeService(self, given.clients)
        """Answers callers that are no nodes."""
        self._node, self._storage, self._peers, self._clock = node, given.storage, peers, clock
        self._book, self._forget_store = book, router.forget_store
        self._hosting, self._promise, self._lookout = hosting, promise, lookout
        self._certificates = certificates
        self._home = LoopGuard()
        self._placement = None if given.placement is None else Placement(self, given.placement)
        self.bound_addresses: tuple[str, ...] = ()
        """Where the node listens, with the ports that were bound."""

    @property
    def node_id(self) -> NodeId:
        return self.identity.node_id

    @property
    def groups(self) -> Mapping[GroupId, RaftGroup]:
        """All groups opened in this process, including those that stopped by themselves."""
        return MappingProxyType(self._hosting.handles)

    @property
    def group_ids(self) -> list[GroupId]:
        """All groups that this node has a replica of, opened or not, in ascending order."""
        return sorted(self._hosting.on_disk())

    @property
    def addresses(self) -> Mapping[NodeId, str]:
        """The addresses of all nodes that this node knows."""
        return MappingProxyType(self._book.addresses())

    @property
    def counters(self) -> Counters:
        return self._node.counters

    def get_group(self, group_id: GroupId) -> RaftGroup:
        """Return a group. A group that is on this node's disk and not open yet is opened, with a
        machine of the `machine_factory`.

        Raises:
            GroupNotFoundError: the group is not on this node; or there is no `machine_factory`, and
                `add_group` was not called for it.
            CorruptLogError: the group's log is damaged.
            GroupStoppedError: the group could not be opened before in this process; or the node is
                stopping.
            RaftError: the group cannot be opened.
        """
        group = self._hosting.handles.get(group_id)
        if group is not None:
            return group
        found = self._storage.recovered.get(group_id)
        if found is None or found.tombstone is not None or group_id in self._hosting.reserved:
            raise GroupNotFoundError(
                f"group {group_id} is not on node {self.node_id}: call add_group first"
            )
        if not self._hosting.can_open(group_id) and found.failure is None:
            text = (
                f"group {group_id} is not open on node {self.node_id}: call add_group, or give"
                " open_manager a machine_factory"
            )
            raise GroupNotFoundError(text)
        self._hosting.open(found)
        return self._hosting.handles[group_id]

    def open(self, group_id: GroupId, kind: type[T]) -> T:
        """Return the replicated object of a group on this node, as `Cluster.open` does for a
        program that is no member.

        Raises:
            ConfigError: the group has an object of another class.
            GroupNotFoundError, CorruptLogError: as `get_group`.
        """
        machine = self.get_group(group_id).machine
        if not isinstance(machine, kind):
            raise ConfigError(
                f"group {group_id} has an object of class {class_of(machine)}, not {repr_of(kind)}"
            )
        return machine

    def status(self) -> NodeStatus:
        """Return the state of the node at this moment."""
        identity = self.identity
        return NodeStatus(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            store_id=identity.store_id,
            incarnation=identity.incarnation,
            groups=len(self._hosting.running),
            leading=sum(group.is_leader for group in self._hosting.running.values()),
            failed=tuple(
                sorted(
                    group.id for group in self._hosting.opened.values() if group.failure is not None
                )
            ),
            peers=self._peers.status(self._clock.now()),
            differences=self._peers.differences(),
            sync_count=self._storage.sync_count,
            sync_age=self._storage.sync_age(),
            sync_method=self._storage.sync_method,
            has_room=self._storage.has_room,
            log_memory=self._node.log_memory,
        )

    async def mark_ready(self) -> None:
        """Let ``/health/ready`` pass although groups have not replayed their logs, or stopped while
        they did. This lasts until the node stops. The groups stay as they are, and the status still
        reports them. The other conditions of readiness still apply.

        *Cancellation:* nothing has changed.
        """
        self._home.check()
        await trio.lowlevel.checkpoint()
        self._hosting.startup.override()
        self._lookout.chronicle.changed()

    async def add_group(
        self,
        group_id: GroupId,
        machine: StateMachine | None = None,
        *,
        members: Iterable[NodeId] = (),
        join: bool = False,
        config: GroupConfig | None = None,
        incarnation: int = 1,
    ) -> RaftGroup:
        """Open a group, or create it where neither the group nor its tombstone exists.

        A group begins with its `members`: call this with the same `members` on each of them. A node
        that comes later joins. There, ``join=True`` makes a replica that has nothing and is no
        member yet. `RaftGroup.change_membership`, called at any member, then makes it a member, and
        the leader sends it everything. A node whose replica was removed (`remove_group`) comes back
        the same way; the new replica takes nothing over from the old one.

        Args:
            machine: a fresh one: it gets the newest snapshot and the log behind it. None: the
                `machine_factory` makes it. If the group runs already, because a message came first,
                it is then returned as it is.
            config: None: the `group_config` of `open_manager`.
            members: node ids of the voters that begin the group, this node among them. Equal on all
                of them, and the same at each start, also after the group was begun anew by
                ``trioraft recover`` or ``trioraft restore``.
            join: instead of `members`: other nodes have begun the group. If the group is on the
                disk already, it is opened with the members that it has.
            incarnation: of the group. To begin a group anew, it must exceed that of a tombstone; to
                join the group, it need not. Choose one below 2**31.

        Returns: the group, running. Its leader may not be known yet: `RaftGroup.wait_leader`.

        Raises:
            GroupExistsError: the group was opened before (it may have stopped since) and a machine
                was given; or it is on the disk with other members or another incarnation; or it was
                removed in this incarnation.
            ConfigError: there is no machine and no factory; or `members` lacks this node, or names
                one without an address; or neither or both of `members` and `join` were given; or a
                command could be too large to send, or the log has a larger one than `config`
                allows.
            CorruptLogError: the group's log is damaged; nothing was changed.
            StorageError: the group could not be written.
            GroupStoppedError: the node is stopping.

        *Cancellation:* a new group may have been created on disk; calling again opens it.
        """
        self._home.check()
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
            raise ConfigError(
                f"group {group_id} is either begun with `members` or joined: not both"
            )
        config = self._hosting.config if config is None else config
        self._check_arguments(group_id, incarnation, voters, machine, config)
        if group_id in PLACED_IDS and not self._hosting.class_of(group_id):
            raise ConfigError(
                f"ids from {PLACED_IDS.start} to {PLACED_IDS.stop - 1} belong to groups that the"
                " cluster places: choose another one, or call create_group"
            )
        if self._hosting.is_stopping:
            raise GroupStoppedError(group_id, RaftError(f"node {self.node_id} is stopping"))
        key = GroupKey(group_id, incarnation)
        if group_id in self._hosting.reserved:
            raise GroupExistsError(
                f"group {group_id} is being opened or removed on node {self.node_id} already"
            )
        if (group := self._hosting.opened.get(group_id)) is not None:
            if machine is None and group.failure is None:
                await trio.lowlevel.checkpoint()
                check_matching(self._storage.recovered[group_id].record, key, voters)
                if group_id in self._hosting.running:
                    return self._hosting.handles[group_id]
            # NB: a group that has stopped is refused too. What this process found on the disk at
            # its start is older than what the group has written since.
            raise GroupExistsError(
                f"group {group_id} is open on node {self.node_id} already; one that stopped opens"
                " at the node's next start"
            )
        with self._hosting.reserve(group_id):
            await self._open_or_create(key, voters)
            await self._hosting.check_log(group_id, config)
            await self._promise.allow(config)
            machine = self._hosting.make_machine(group_id) if machine is None else machine
            return await self._start(group_id, machine, config)

    async def remove_group(
        self,
        group_id: GroupId,
        *,
        force: bool = False,
        incarnation: int | None = None,
        replica: EntryId | None = None,
    ) -> None:
        """Stop a group on this node and leave a tombstone, so that no late message brings the group
        back. The other members are not told. If they shall go on without this replica, call
        `RaftGroup.change_membership` first.

        Args:
            force: needed while this replica is a voter, as far as it knows: the group loses one
                vote for good. Also needed for a group whose log is damaged.
            replica: only for a damaged group: the number of this node in `replicas` of
                `RaftGroup.status` of another member. This number and all before it never come
                again. Without it, this node cannot join the group again in this incarnation.
            incarnation: the incarnation to remove. None: the one that is here. It must be given
                where damage has made it unreadable. This incarnation and all before it are barred
                for good. If the number given is too low, the same replica can come again and has
                forgotten its vote.

        Raises:
            GroupNotFoundError: there is no such group here.
            ConfigError: no incarnation was given, and it cannot be read; or `replica` was given for
                a group that is not damaged, which knows its number.
            GroupExistsError: this replica is a voter and `force` was not given.
            StorageError: the tombstone could not be written; the group has stopped: call again.

        *Cancellation:* the group may be stopped and removed, or stopped and there again at the next
        start.
        """
        self._home.check()
        check_flag("force", force)
        found, group = self._storage.recovered.get(group_id), self._hosting.opened.get(group_id)
        if found is not None and found.tombstone is not None:
            # The first caller may have been cancelled. Write the tombstone again, so that it is
            # durable before any caller hears that the group is gone.
            await self._storage.remove_group(found.tombstone, found.barred)
            await self._hosting.remove_files(group_id)
        if found is None or (found.tombstone is not None and group is None):
            raise GroupNotFoundError(f"group {group_id} is not on node {self.node_id}")
        if found.tombstone is not None:
            self._hosting.forget(group, group_id)
            return
        if not force and (found.record is None or self.node_id in self._voters(found, group)):
            raise GroupExistsError(
                f"node {self.node_id} is a voter of group {group_id}: change its members first."
                " force=True removes it all the same, even if it is the last copy of the group"
            )
        key = removed_key(found, incarnation)
        check_replica(found, replica)
        with self._hosting.reserve(group_id):
            if group is not None:
                await group.stop()
            await self._storage.remove_group(key, replica)
            await self._hosting.remove_files(group_id)
        self._hosting.forget(group, group_id)

    async def balance_leaders(
        self, prefer: Mapping[GroupId, Sequence[NodeId]] | None = None
    ) -> dict[GroupId, NodeId]:
        """Hand over the leadership of some groups, so that the nodes lead equally many. Return the
        groups that were handed over, each with its new leader.

        A node hands over only groups that it leads: call this on each node from time to time. All
        groups that are open here are counted. No group goes to a node that could not answer at once
        because its machine replays the log after a restart, or is slow.

        Args:
            prefer: by group, the nodes that should lead it, the best first. Groups without a
                preference are spread evenly.

        Raises:
            ConfigError: a preference is no list of node ids.

        *Cancellation:* some groups may have been handed over.
        """
        self._home.check()
        prefer = prefer or {}
        if not all(map(_are_node_ids, prefer.values())):
            raise ConfigError("prefer is a list of node ids by group")
        await trio.lowlevel.checkpoint()
        led, leaders = dict[GroupId, list[NodeId]](), Counter[NodeId]()
        for group in self._hosting.running.values():
            if group.leader is not None:
                leaders[group.leader] += 1
            if group.is_leader:
                led[group.id] = group.successors()
        moves = plan_balance(led, leaders, self.node_id, prefer)
        done = await hand_over(
            {self._hosting.running[group_id]: target for group_id, target in moves.items()}
        )
        return {group_id: moves[group_id] for group_id in done}

    # --- groups that the cluster places -----------------------------------------------------------

    @property
    def placement(self) -> Placement:
        """What this node does for groups that the cluster places.

        Raises:
            ConfigError: it takes no part.
        """
        if self._placement is None:
            raise ConfigError(
                f"node {self.node_id} takes no part in placement: give open_manager `placement`, or"
                " ask another node"
            )
        return self._placement

    def name_of(self, group_id: GroupId) -> str | None:
        """Return the name of a group that the cluster has placed, as far as this node knows; None:
        it has none.
        """
        return None if self._placement is None else self._placement.name_of(group_id)

    async def create_group(
        self, name: str, kind: type[StateMachine] | str, *, replicas: int = 3
    ) -> PlacedGroup:
        """Have the cluster make a group, or return the one that has this name, class and number of
        replicas. Any node that takes part in placement can be asked. Returns when the group has a
        leader and answers.

        The cluster chooses the nodes: those that are up, have the class, and have the fewest
        groups. If there are too few, this waits up to `forward_timeout` for more of them.

        The group starts at the newest version of its class that all nodes with that class have.

        Args:
            name: 1 to 200 characters.
            kind: the class of the group's objects, or its name. `PlacementConfig.objects` has it on
                the nodes that can run the group.
            replicas: how many members the group gets.

        Raises:
            PlacementError: too few nodes can take it. The text says for each node why it cannot.
            GroupExistsError: there is another group of that name.
            GroupNotFoundError: the group was deleted meanwhile.
            ConfigError: an argument is impossible, or this node takes no part in placement.
            GroupStoppedError: the directory does not run on this node.

        *Cancellation:* the group may exist, or come to exist; calling again returns it.
        """
        self._home.check()
        return await self.placement.create(name, kind, replicas)

    async def resize_group(self, name: str, *, replicas: int) -> None:
        """Have a placed group get more members, as when a cluster has grown. They are added by the
        next `rebalance`, as far as there are nodes for them.

        Call this only when all nodes have this method: the directory stops on a node whose version
        of trioraft is older.

        Raises:
            PlacementError: the group would get fewer members.
            GroupNotFoundError: there is none of that name.
            ConfigError, GroupStoppedError: as `create_group`.

        *Cancellation:* the group may get the members all the same.
        """
        self._home.check()
        await self.placement.resize(name, replicas)

    async def find_group(self, name: str) -> PlacedGroup:
        """Return the group that the cluster has placed under a name.

        Raises:
            GroupNotFoundError: there is none.
            ConfigError, GroupStoppedError: as `create_group`.

        *Cancellation:* nothing is left behind.
        """
        self._home.check()
        return await self.placement.find(name)

    async def list_groups(self) -> list[PlacedGroup]:
        """Return all groups that the cluster has placed, in the order of their names.

        Raises:
            ConfigError, GroupStoppedError: as `create_group`.

        *Cancellation:* nothing is left behind.
        """
        self._home.check()
        return await self.placement.list_groups()

    async def delete_group(self, name: str) -> None:
        """Delete a group that the cluster has placed, **with all its data**. The name is free when
        this returns. The nodes remove their replicas soon after that, or when they are up again.

        Raises:
            GroupNotFoundError: there is none of that name.
            ConfigError, GroupStoppedError: as `create_group`.

        *Cancellation:* the group may be deleted.
        """
        self._home.check()
        await self.placement.delete(name)

    async def plan(self, *, without: Iterable[NodeId] = ()) -> list[PlannedMove]:
        """Return what `rebalance` would move, and why. Nothing is changed.

        Args:
            without: nodes that should have no groups.

        Returns: the first 1000 moves.

        Raises:
            ConfigError: a node of `without` takes no part in placement; or as `create_group`.
            GroupStoppedError: as `create_group`.

        *Cancellation:* nothing is left behind.
        """
        self._home.check()
        return await self.placement.plan(without)

    async def rebalance(self, *, without: Iterable[NodeId] = ()) -> list[PlannedMove]:
        """Have the cluster move groups until the nodes have equally many, and each group has all of
        its replicas. Returns the plan at once; the moves follow one after the other.

        Args:
            without: nodes that should have no groups, because they are to be stopped or their disks
                are lost. They get none until the next call. If no other node can take the place of
                one of them, the group goes on with fewer members.

        Raises:
            ConfigError, GroupStoppedError: as `plan`.

        *Cancellation:* the moves may be made all the same.
        """
        self._home.check()
        return await self.placement.rebalance(without)

    # --- nodes ------------------------------------------------------------------------------------

    async def set_address(self, node_id: NodeId, address: str) -> None:
        """Set the address of a node, known or new. Call it on any one node. No group is touched.

        The address is on this node's disk when this returns. It wins over `addresses` at the next
        start, unless the node itself is configured to be at another address by then. This node
        tells the other nodes, which remember the address too and dial the node there. If two
        addresses are given to one node at the same time, the same one wins everywhere.

        Args:
            node_id: any node. This node too: the others must hear where it moves to. A node that
                was not known becomes a peer.
            address: of a form that the transport knows. It may be the address of another node, as
                when two nodes swap theirs: give that one its new address, too. If that one is away
                and in no group, it is forgotten (`forget_node`).

        Raises:
            ConfigError: a bad node id or a bad address.
            StorageError: it could not be written; nothing has changed.
            RaftError: this node is stopping.

        *Cancellation:* the address may be in force, here and on other nodes.
        """
        self._home.check()
        self._check_runs()
        await self._book.set(node_id, address)
        addresses = self._book.addresses()
        for other in addresses.keys() & self._peers:
            if (
                other != node_id
                and addresses[other] == addresses.get(node_id)
                and not self._peers.is_live(other)
                and not self._hosting.has_group_with(other)
            ):
                await self._book.forget(other)

    async def forget_node(self, node_id: NodeId) -> None:
        """Forget where a node is that is gone for good, so that it is dialled no more. Call it on
        any one node: the others hear of it.

        Remove the node from its groups first (`RaftGroup.change_membership`), stop it, and take it
        out of `addresses`. If it comes back and names itself in its own `addresses`, it is known
        again. Otherwise call `set_address`.

        Raises:
            ConfigError: there is no such peer; or a group of this node still has it as a member.
                The text names the groups.
            StorageError: it could not be written; call again.
            RaftError: this node is stopping.

        *Cancellation:* the node may be forgotten; call again.
        """
        self._home.check()
        self._check_forgettable(node_id, "they have to reach it")
        await self._book.forget(node_id)

    async def forget_store(self, node_id: NodeId) -> None:
        """Forget which disk belongs to a node, because the disk was replaced. The next disk that is
        seen is then that node's.

        A node that lost its disk has lost its votes and the entries that it acknowledged. So follow
        this order:

        1. Remove the node from its groups (`RaftGroup.change_membership`), which takes it out of
           every majority. Its former process must be gone.
        2. Call `forget_store` on every other node.
        3. Start the node with the new disk, have it join its groups (`add_group` with
           ``join=True``), and add it to them again.

        Raises:
            ConfigError: there is no such peer; or a group of this node still has it as a member.
                The text names the groups.
            StorageError: it could not be written; call again.
            RaftError: this node is stopping.

        *Cancellation:* the store may be forgotten; call again.
        """
        self._home.check()
        self._check_forgettable(node_id, "with an empty disk it would break what it promised them")
        await self._forget_store(node_id)

    async def reload_certificates(self) -> None:
        """Read the files of `tls` again, now. New connections use what they hold; open ones go on
        as they are. The node does so by itself within half a minute after the files have changed.

        Raises:
            ConfigError: what is in the files cannot be used, and the text says why; the
                certificates that were in use stay. Or the node was started without `tls`.

        *Cancellation:* either the old or the new certificates are in use.
        """
        self._home.check()
        if self._certificates is None:
            raise ConfigError(f"node {self.node_id} has no certificates: give open_manager `tls`")
        await self._certificates.reload()

    def _check_forgettable(self, node_id: NodeId, reason: str) -> None:
        """Refuse to forget something of a node that is unknown, or that groups rely on."""
        self._check_runs()
        if node_id not in self._peers and not self._book.has_forgotten(node_id):
            raise ConfigError(f"node {repr_of(node_id)} is no peer of node {self.node_id}")
        having = self._hosting.groups_with(node_id)
        if having:
            shown = ", ".join(map(str, having[:10])) + (", ..." if having[10:] else "")
            raise ConfigError(
                f"node {node_id} is a member of {len(having)} groups of node {self.node_id}:"
                f" {shown}. Change their members first: {reason}"
            )

    def _check_runs(self) -> None:
        if self._hosting.is_stopping:
            raise RaftError(f"node {self.node_id} is stopping")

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
        """Refuse arguments that would fail later, when the group is on the disk already."""
        if type(group_id) is not int or not 0 <= group_id < 1 << 63:
            raise ConfigError(
                f"a group id is a whole number from 0 to 2**63 - 1, not {repr_of(group_id)}"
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
                f"group {group_id} needs `members` to begin with, or join=True if others have"
                " begun it"
            )
        if any(type(node_id) is not int for node_id in voters):
            raise ConfigError(
                f"members of group {group_id} must be node ids, which are whole numbers, not"
                f" {repr_of(set(voters))}"
            )
        if self.node_id not in voters:
            raise ConfigError(
                f"members of group {group_id} are {sorted(voters)}, without this node"
                f" ({self.node_id})"
            )
        strangers = sorted(
            node_id for node_id in voters - {self.node_id} if node_id not in self._peers
        )
        # A group that has begun may have lost these members since.
        if strangers and self._hosting.key_of(group_id) is None:
            raise ConfigError(
                f"members {strangers} of group {group_id} have no address: name them in `addresses`"
                " of open_manager"
            )

    async def open_placed(
        self, key: GroupKey, class_name: str, founders: Collection[NodeId] | None
    ) -> RaftGroup:
        """Make this node's replica of a group that the cluster has placed, and run it.

        Args:
            founders: the members that begin the group. None: this node joins it.

        Raises:
            ConfigError: this node does not have the class, or knows no address of a founder.
            RaftError: as `add_group`.
        """
        self._home.check()
        group_id = key.group_id
        self._hosting.find_class(group_id, class_name)
        voters = None if founders is None else frozenset(founders)
        if voters is not None:
            self._check_members(group_id, voters)
        with self._hosting.opening(group_id), self._hosting.reserve(group_id):
            await self._open_or_create(key, voters, class_name)
            machine = self._hosting.make_machine(group_id)
            return await self._start(group_id, machine, self._hosting.config)

    async def _start(
        self, group_id: GroupId, machine: StateMachine, config: GroupConfig
    ) -> RaftGroup:
        """Run a group that is on the disk."""
        if not self._hosting.is_stopping:
            await self._hosting.openings.wait()
        found = self._storage.recovered[group_id]
        self._hosting.place(found, machine)
        if defines(machine, "store_state"):
            # Opening a database may take a while. A second call finds it open.
            await trio.to_thread.run_sync(machine.stored_index)
        self._hosting.start(found, machine, config)
        return self._hosting.handles[group_id]

    async def _open_or_create(
        self, key: GroupKey, voters: frozenset[NodeId] | None, class_name: str = ""
    ) -> None:
        """Make sure that the group is on the disk."""
        found = self._storage.recovered.get(key.group_id)
        if found is not None and found.failure is not None:
            raise found.failure
        if found is not None and found.record is not None:
            check_matching(found.record, key, voters)
            return
        if voters is None:
            record = GroupRecord(
                key,
                Member(self.node_id, barred(key, found)),
                Configuration(()),
                awaits_number=True,
                class_name=class_name,
            )
        else:
            founders = Configuration.bootstrap(voters)
            record = GroupRecord(key, Member(self.node_id), founders, class_name=class_name)
            if (
                found is not None
                and found.tombstone is not None
                and key.incarnation <= found.tombstone.incarnation
            ):
                raise GroupExistsError(
                    f"group {key.group_id} was removed here in incarnation"
                    f" {found.tombstone.incarnation}: a new one needs"
                    f" incarnation={found.tombstone.incarnation + 1} on all its members; join=True"
                    " comes back to the one that is there"
                )
        await self._storage.create_group(record)


def _are_node_ids(nodes: object) -> bool:
    return isinstance(nodes, Sequence) and all(type(node_id) is int for node_id in nodes)
