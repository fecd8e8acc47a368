"""`MultiRaftManager`, the public API of a node.

The manager mostly delegates to the node's parts (`NodeParts`): `Admission` for adding and removing
groups, `Placement` for named groups, and `AddressBook` for the addresses of peers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TypeVar

import attrs
import trio

from .._errors import (
    ConfigError,
    RaftError,
    class_of,
    repr_of,
)
from .._machine import StateMachine
from .._types import EntryId, GroupId, NodeId
from ..core import GroupConfig
from ..group import RaftGroup
from ..observe import Counters, SettingDiffers
from ._balance import hand_over, plan_balance
from ._config import Rights
from ._parts import ManagerBase, NodeParts
from ._peers import PeerStatus
from .admin._service import NodeService
from .placement._directory import PlacedGroup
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


class MultiRaftManager(ManagerBase):
    """Runs any number of Raft groups in this process. Made by `open_manager`."""

    def __init__(
        self, parts: NodeParts, clients: Mapping[str, Rights], placement: Placement | None
    ) -> None:
        super().__init__(parts, NodeService(self, clients), placement)
        self.bound_addresses: tuple[str, ...] = ()
        """Where the node listens, with the ports that were bound."""

    @property
    def node_id(self) -> NodeId:
        return self.identity.node_id

    @property
    def groups(self) -> Mapping[GroupId, RaftGroup]:
        """All groups opened in this process, including those that stopped by themselves."""
        return MappingProxyType(self._parts.hosting.handles)

    @property
    def group_ids(self) -> list[GroupId]:
        """All groups that this node has a replica of, opened or not, in ascending order."""
        return sorted(self._parts.hosting.on_disk())

    @property
    def addresses(self) -> Mapping[NodeId, str]:
        """The addresses of all nodes that this node knows."""
        return MappingProxyType(self._parts.book.addresses())

    @property
    def counters(self) -> Counters:
        return self._parts.node.counters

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
        return self._parts.admission.get(group_id)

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
            groups=len(self._parts.hosting.running),
            leading=sum(group.is_leader for group in self._parts.hosting.running.values()),
            failed=tuple(
                sorted(
                    group.id
                    for group in self._parts.hosting.opened.values()
                    if group.failure is not None
                )
            ),
            peers=self._parts.peer_status(),
            differences=self._parts.peers.differences(),
            sync_count=self._parts.storage.sync_count,
            sync_age=self._parts.storage.sync_age(),
            sync_method=self._parts.storage.sync_method,
            has_room=self._parts.storage.has_room,
            log_memory=self._parts.node.log_memory,
        )

    async def mark_ready(self) -> None:
        """Let ``/health/ready`` pass although groups have not replayed their logs, or stopped while
        they did. This lasts until the node stops. The groups stay as they are, and the status still
        reports them. The other conditions of readiness still apply.

        *Cancellation:* nothing has changed.
        """
        self._guard.check()
        await trio.lowlevel.checkpoint()
        self._parts.hosting.startup.override()
        self._parts.monitor.chronicle.changed()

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
        self._guard.check()
        return await self._parts.admission.add(
            group_id, machine, members, join, config, incarnation
        )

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
        self._guard.check()
        await self._parts.admission.remove(
            group_id, force=force, incarnation=incarnation, replica=replica
        )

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
        self._guard.check()
        prefer = prefer or {}
        if not all(map(_are_node_ids, prefer.values())):
            raise ConfigError("prefer is a list of node ids by group")
        await trio.lowlevel.checkpoint()
        led, leaders = dict[GroupId, list[NodeId]](), Counter[NodeId]()
        for group in self._parts.hosting.running.values():
            if group.leader is not None:
                leaders[group.leader] += 1
            if group.is_leader:
                led[group.id] = group.successors()
        moves = plan_balance(led, leaders, self.node_id, prefer)
        done = await hand_over(
            {self._parts.hosting.running[group_id]: target for group_id, target in moves.items()}
        )
        return {group_id: moves[group_id] for group_id in done}

    # --- groups that the cluster places -----------------------------------------------------------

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
        self._guard.check()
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
        self._guard.check()
        await self.placement.resize(name, replicas)

    async def find_group(self, name: str) -> PlacedGroup:
        """Return the group that the cluster has placed under a name.

        Raises:
            GroupNotFoundError: there is none.
            ConfigError, GroupStoppedError: as `create_group`.

        *Cancellation:* nothing is left behind.
        """
        self._guard.check()
        return await self.placement.find(name)

    async def list_groups(self) -> list[PlacedGroup]:
        """Return all groups that the cluster has placed, in the order of their names.

        Raises:
            ConfigError, GroupStoppedError: as `create_group`.

        *Cancellation:* nothing is left behind.
        """
        self._guard.check()
        return await self.placement.list_groups()

    async def delete_group(self, name: str) -> None:
        """Delete a group that the cluster has placed, **with all its data**. The name is free when
        this returns. The nodes remove their replicas soon after that, or when they are up again.

        Raises:
            GroupNotFoundError: there is none of that name.
            ConfigError, GroupStoppedError: as `create_group`.

        *Cancellation:* the group may be deleted.
        """
        self._guard.check()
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
        self._guard.check()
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
        self._guard.check()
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
        self._guard.check()
        self._check_runs()
        await self._parts.book.set(node_id, address)
        addresses = self._parts.book.addresses()
        for other in addresses.keys() & self._parts.peers:
            if (
                other != node_id
                and addresses[other] == addresses.get(node_id)
                and not self._parts.peers.is_live(other)
                and not self._parts.hosting.has_group_with(other)
            ):
                await self._parts.book.forget(other)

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
        self._guard.check()
        self._check_forgettable(node_id, "they have to reach it")
        await self._parts.book.forget(node_id)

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
        self._guard.check()
        self._check_forgettable(node_id, "with an empty disk it would break what it promised them")
        await self._parts.router.forget_store(node_id)

    async def reload_certificates(self) -> None:
        """Read the files of `tls` again, now. New connections use what they hold; open ones go on
        as they are. The node does so by itself within half a minute after the files have changed.

        Raises:
            ConfigError: what is in the files cannot be used, and the text says why; the
                certificates that were in use stay. Or the node was started without `tls`.

        *Cancellation:* either the old or the new certificates are in use.
        """
        self._guard.check()
        if self._parts.certificates is None:
            raise ConfigError(f"node {self.node_id} has no certificates: give open_manager `tls`")
        await self._parts.certificates.reload()

    def _check_forgettable(self, node_id: NodeId, reason: str) -> None:
        """Refuse to forget something of a node that is unknown, or that groups rely on."""
        self._check_runs()
        if node_id not in self._parts.peers and not self._parts.book.has_forgotten(node_id):
            raise ConfigError(f"node {repr_of(node_id)} is no peer of node {self.node_id}")
        having = self._parts.hosting.groups_with(node_id)
        if having:
            shown = ", ".join(map(str, having[:10])) + (", ..." if having[10:] else "")
            raise ConfigError(
                f"node {node_id} is a member of {len(having)} groups of node {self.node_id}:"
                f" {shown}. Change their members first: {reason}"
            )

    def _check_runs(self) -> None:
        if self._parts.hosting.is_stopping:
            raise RaftError(f"node {self.node_id} is stopping")


def _are_node_ids(nodes: object) -> bool:
    return isinstance(nodes, Sequence) and all(type(node_id) is int for node_id in nodes)
