"""`MultiRaftManager`, the public API of a node.

The manager mostly delegates: to `LocalReplicas` for adding and removing groups, to `Placement` for
named groups, and to `Operations` for what spans several parts of the node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, Literal, TypeVar, cast

import attrs
import trio

from .._errors import (
    ConfigError,
    check_flag,
    class_of,
    repr_of,
)
from .._machine import StateMachine
from .._types import EntryId, GroupId, NodeId
from ..client import DeadLetter, PlacedGroup, PlannedMove, ShardedMaps, check_target, follow_moves
from ..core import GroupConfig
from ..group import RaftGroup
from ..objects import Map, ShardedMap, view_as
from ..observe import Counters, SettingDiffers
from ..replicated import Calls, Replicated, Transactor, calls_of
from ..transport import Service
from ._balance import hand_over, plan_balance
from ._manager_base import ManagerBase
from ._operations import Operations
from ._peers import PeerStatus

V = TypeVar("V")
T = TypeVar("T", bound=StateMachine)
R = TypeVar("R", bound=Replicated)


@attrs.frozen(kw_only=True)
class NodeStatus:
    """A point-in-time view of a node, returned by `MultiRaftManager.status`."""

    node_id: NodeId
    cluster_id: str
    store_id: str
    """The id of the node's data directory, 32 hex digits."""
    incarnation: int
    """How many times this node has started."""
    groups: int
    """The number of running groups. Groups on disk that have not been opened yet are not counted.
    """
    leading: int
    """The number of groups that this node leads."""
    failed: tuple[int, ...]
    """The ids of groups that stopped with an error."""
    peers: Mapping[NodeId, PeerStatus]
    differences: tuple[SettingDiffers, ...]
    """Settings that should be equal on all nodes but differ: one item per setting and peer, as of
    the last handshake with that peer.
    """
    sync_count: int
    """The number of log syncs since the node started."""
    sync_age: float
    """The age of the oldest unfinished disk write in seconds, or infinity if the log has failed."""
    sync_method: str
    """How the log is written and synced: ``io_uring``, or ``thread`` where that is unavailable."""
    has_room: bool
    """Whether the log has capacity for more proposals."""
    log_memory: int
    """The approximate size in bytes of the log entries that all groups hold in memory."""


class MultiRaftManager(ManagerBase, Transactor):
    """Runs any number of Raft groups in this process. Created by `open_manager`."""

    def __init__(self, operations: Operations, service: Service) -> None:
        super().__init__(operations, service)
        self._caller = operations.caller

    @property
    def bound_addresses(self) -> tuple[str, ...]:
        """The addresses that the node listens on, with the ports actually bound."""
        return tuple(self._parts.bound_addresses)

    @property
    def node_id(self) -> NodeId:
        """This node's id."""
        return self.identity.node_id

    @property
    def groups(self) -> Mapping[GroupId, RaftGroup]:
        """All groups opened in this process, including those that stopped with an error."""
        return MappingProxyType(self._parts.hosting.handles)

    @property
    def group_ids(self) -> list[GroupId]:
        """The sorted ids of all groups with a replica on this node, whether open or not."""
        return sorted(self._parts.hosting.on_disk())

    @property
    def addresses(self) -> Mapping[NodeId, str]:
        """The addresses of all nodes that this node knows."""
        return MappingProxyType(self._parts.book.addresses())

    @property
    def counters(self) -> Counters:
        """This node's counters since it started."""
        return self._parts.node.counters

    def get_group(self, group_id: GroupId) -> RaftGroup:
        """Return a group, opening it with the `machine_factory` if it is on disk but not open yet.

        Raises:
            GroupNotFoundError: the group is not on this node, or it has not been opened with
                `add_group` and there is no `machine_factory`.
            CorruptLogError: the group's log is corrupt.
            GroupStoppedError: an earlier attempt to open the group failed, or the node is stopping.
            RaftError: the group cannot be opened.
        """
        return self._parts.replicas.get(group_id)

    def open(self, group_id: GroupId | str, kind: type[T]) -> T:
        """Return the replicated object of a group, wherever its replicas are.

        For a name, or the id of a group that is not on this node, the result is a proxy like that
        of `Cluster.open`, but its calls have no timeout. It uses the local replica whenever there
        is one, and follows the group when it moves. It has all rights.

        For the id of a group on this node, the result is the replica's own object, which has the
        attributes too. It stops with that replica, so open a named group by its name.

        Args:
            group_id: the group's name or id.

        Raises:
            ConfigError: an argument is invalid, or the local object is not an instance of `kind`.
            GroupNotFoundError, CorruptLogError: as for `get_group`, if the group is on this node's
                disk or the node has no peers. Otherwise, the proxy's calls raise the errors.
        """
        check_target(group_id)
        if isinstance(group_id, str) or self._is_elsewhere(group_id, kind):
            return cast(T, self._caller.open(group_id, cast(Any, kind)))
        machine = self.get_group(group_id).machine
        if (found := view_as(machine, kind)) is None:
            raise ConfigError(
                f"group {group_id} has an object of class {class_of(machine)}, not {repr_of(kind)}"
            )
        return found

    def _is_elsewhere(self, group_id: GroupId, kind: Any) -> bool:
        """Whether only other nodes can have the group, and a proxy could call it there."""
        found = self._parts.storage.recovered.get(group_id)
        if group_id in self.groups or (found is not None and found.tombstone is None):
            return False
        has_no_proxy = isinstance(kind, type) and not issubclass(kind, Replicated)
        return not has_no_proxy and bool(self.addresses.keys() - {self.node_id})

    def _trioraft_has_opened(self, calls: Calls) -> bool:
        if self._caller.has_opened(calls):
            return True
        group = None if calls.group is None else self.groups.get(calls.group.id)
        machine = None if group is None else group.machine
        return isinstance(machine, Replicated) and calls_of(machine) is calls

    def status(self) -> NodeStatus:
        """Return the node's current status."""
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
        """Let ``/health/ready`` pass even if groups have not replayed their logs or failed to.

        The override lasts until the node stops. It does not affect the groups, the status report or
        the other readiness conditions. It also lifts the fence of a node that a peer has shown to
        be in a second cluster; stop that peer first.

        *Cancellation:* the fence may be lifted.
        """
        self._guard.check()
        await self._operations.mark_ready()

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
        """Open a group, creating it if this node has no replica of it yet.

        To bootstrap a group, call this with the same `members` on each of them. To add a node
        later, call it there with ``join=True``, which creates an empty replica that is not yet a
        member. Then call `RaftGroup.change_membership` on any member, and the leader brings the new
        replica up to date. A node whose replica was removed with `remove_group` rejoins the same
        way, and starts empty.

        Args:
            machine: a new state machine, into which the latest snapshot and the rest of the log are
                replayed. If None, the `machine_factory` creates one, and a group that an incoming
                message has already opened is returned as it is.
            config: defaults to the `group_config` of `open_manager`.
            members: the node ids of the initial voters, including this node. Pass the same ids on
                every node and at every start, even after ``trioraft recover`` or ``trioraft
                restore``.
            join: pass this instead of `members` if other nodes bootstrapped the group. A group that
                is already on disk is opened with its stored membership.
            incarnation: distinguishes successive groups with the same id. To re-create a removed
                group, it must exceed the removed incarnation; to rejoin, it need not. Keep it below
                2**31.

        Returns: the running group. It may not have a leader yet; see `RaftGroup.wait_leader`.

        Raises:
            GroupExistsError: `machine` was given but the group has already been opened, even if it
                has since stopped; the group is on disk with different initial voters or another
                incarnation; or this incarnation was removed.
            ConfigError: there is no state machine and no factory; `members` omits this node or
                names a node without an address; not exactly one of `members` and `join` was given;
                or `config` allows commands too large for the transport, or is too small for a
                command already in the log.
            CorruptLogError: the group's log is corrupt. Nothing was changed.
            StorageError: the group could not be written.
            GroupStoppedError: the node is stopping.

        *Cancellation:* the group may have been created on disk. Calling again opens it.
        """
        self._guard.check()
        return await self._parts.replicas.add(group_id, machine, members, join, config, incarnation)

    async def remove_group(
        self,
        group_id: GroupId,
        *,
        force: bool = False,
        incarnation: int | None = None,
        replica: EntryId | None = None,
    ) -> None:
        """Stop a group's local replica and delete it.

        A tombstone keeps late messages from reviving it. The other members are not notified, so
        remove this node with `RaftGroup.change_membership` first if they are to continue.

        Args:
            force: required if this replica believes that it is a voter, because the group loses
                that vote permanently. Also required if the group's log is corrupt.
            replica: for a corrupt group only: this node's replica number, from `replicas` in
                another member's `RaftGroup.status`. This and all lower numbers are never reused.
                Without it, this node cannot rejoin this incarnation of the group.
            incarnation: the incarnation to remove; by default, the stored one. Required if
                corruption has made that unreadable. This and all earlier incarnations are barred
                permanently. If it is too low, the same replica could be re-created without the
                record of its vote.

        Raises:
            GroupNotFoundError: the group is not on this node.
            ConfigError: `incarnation` is required but missing, or `replica` was given for a group
                that is not corrupt.
            GroupExistsError: this replica is a voter and `force` is false.
            StorageError: the tombstone could not be written. The group has stopped; call again.

        *Cancellation:* the group may have stopped. If it was not yet removed, it returns at the
        next start.
        """
        self._guard.check()
        await self._parts.replicas.remove(
            group_id, force=force, incarnation=incarnation, replica=replica
        )

    async def balance_leaders(
        self, prefer: Mapping[GroupId, Sequence[NodeId]] | None = None
    ) -> dict[GroupId, NodeId]:
        """Transfer leaderships away from this node to even out the number of leaders per node.

        Returns the new leader of each transferred group. A node transfers only the groups that it
        leads, so call this periodically on every node. All groups open on this node are counted. A
        node whose state machine is slow or still replaying the log is never chosen.

        Args:
            prefer: for each group, its preferred leaders, best first. Groups without a preference
                are spread evenly.

        Raises:
            ConfigError: a preference is not a list of node ids.

        *Cancellation:* some groups may have been transferred.
        """
        self._guard.check()
        prefer = prefer or {}
        if not all(map(_are_node_ids, prefer.values())):
            raise ConfigError("prefer must map group ids to lists of node ids")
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

    # --- named groups -----------------------------------------------------------------------------

    async def create_group(
        self, name: str, kind: type[StateMachine] | str, *, replicas: int = 3
    ) -> PlacedGroup:
        """Create a named group, or return the existing one with the same name, class and size.

        Call it on any node with placement enabled. It returns once the group has a leader and
        serves requests.

        Among the live nodes that have the class, the cluster chooses those that spread the group
        best over zones and hosts, then those with the fewest groups. If they are too few but a
        majority of `replicas`, nodes that are down get the other replicas when they return.
        Otherwise the call waits up to `forward_timeout` for more. The group starts at the newest
        version of its class that all nodes with that class support.

        Args:
            name: 1 to 200 characters.
            kind: the class of the group's object, or its name. Nodes that can host the group list
                it in `PlacementConfig.objects`.
            replicas: the number of members.

        Raises:
            PlacementError: too few nodes can host the group. The message gives each node's reason.
                Also if its members do not start it in time, by default after 43 seconds, and
                0.5 more for each group that is starting or moving. The group then stays listed.
            GroupExistsError: a different group has this name.
            GroupNotFoundError: the group was deleted during the call.
            ConfigError: an argument is invalid, or placement is not enabled on this node. Also if
                the class's `__init__` raises or sets an attribute that cannot be stored. The group
                then stays listed, and starts when the nodes have a corrected class.
            GroupStoppedError: the group directory is not running on this node.

        *Cancellation:* the group may still be created. Calling again returns it.
        """
        self._guard.check()
        return await self._operations.create_group(name, kind, replicas)

    async def resize_group(self, name: str, *, replicas: int) -> None:
        """Raise or lower a named group's target number of replicas.

        The next `rebalance` adds members, as far as suitable nodes exist, or removes them. Call
        this only when all nodes run a release that has this method, because the group directory
        stops on older ones.

        Unless a group has that name, ``"directory"`` sets the number of voters of the group
        directory, which needs no rebalance.

        Raises:
            PlacementError: a lower target, or one for the directory, while a node has yet to be
                upgraded to feature level 5.
            GroupNotFoundError: no group has this name.
            ConfigError, GroupStoppedError: as for `create_group`.

        *Cancellation:* the change may still take effect.
        """
        self._guard.check()
        await self.placement.resize(name, replicas)

    async def find_group(self, name: str) -> PlacedGroup:
        """Look up a named group.

        Raises:
            GroupNotFoundError: no group has this name.
            ConfigError, GroupStoppedError: as for `create_group`.

        *Cancellation:* has no effect.
        """
        self._guard.check()
        return await self._operations.find_group(name)

    async def list_groups(self) -> list[PlacedGroup]:
        """Return all named groups, sorted by name.

        Raises:
            ConfigError, GroupStoppedError: as for `create_group`.

        *Cancellation:* has no effect.
        """
        self._guard.check()
        return await self.placement.list_groups()

    async def delete_group(self, name: str) -> None:
        """Delete a named group **and all its data**.

        The name can be reused once this returns. Nodes remove their replicas shortly afterwards, or
        when they are next up. A group with unfinished transactions or undelivered messages first
        gets up to 15 seconds for them, and takes part in no new transaction.

        Raises:
            GroupNotFoundError: no group has this name.
            ConfigError, GroupStoppedError: as for `create_group`.

        *Cancellation:* the group may still be deleted.
        """
        self._guard.check()
        await self._operations.delete_group(name)

    async def create_sharded_map(
        self, name: str, kind: type[Map[V]] = Map, *, shards: int, replicas: int = 3
    ) -> ShardedMap[V]:
        """See `Cluster.create_sharded_map`. *Cancellation:* calling again creates the rest."""
        self._guard.check()
        return await self._sharded_maps().create(name, kind, shards, replicas)

    async def open_sharded_map(self, name: str, kind: type[Map[V]] = Map) -> ShardedMap[V]:
        """See `Cluster.open_sharded_map`. *Cancellation:* has no effect."""
        self._guard.check()
        return await self._sharded_maps().open(name, kind)

    async def delete_sharded_map(self, name: str) -> None:
        """See `Cluster.delete_sharded_map`. *Cancellation:* calling again deletes the rest."""
        self._guard.check()
        await self._sharded_maps().delete(name)

    def _sharded_maps(self) -> ShardedMaps:
        """Return the operations on sharded maps, in terms of named groups."""

        async def create(name: str, kind: type[R], *, replicas: int) -> R:
            await self.create_group(name, kind.__name__, replicas=replicas)
            return self._caller.open(name, kind)

        async def find(name: str, kind: type[R]) -> R:
            await self.find_group(name)
            return self._caller.open(name, kind)

        return ShardedMaps(create, find, self.delete_group)

    async def plan(self, *, without: Iterable[NodeId] = ()) -> list[PlannedMove]:
        """Return the moves that `rebalance` would make, with their reasons, without making them.

        Args:
            without: nodes to drain of all groups.

        Returns: at most 1000 items. First come the replicas that should move but cannot
            (`PlannedMove.is_blocked`), then the moves in progress, then the planned ones.

        Raises:
            ConfigError: a node in `without` does not have placement enabled, or as for
                `create_group`.
            GroupStoppedError: as for `create_group`.

        *Cancellation:* has no effect.
        """
        self._guard.check()
        return await self.placement.plan(without)

    async def rebalance(
        self, *, without: Iterable[NodeId] = (), wait: bool = False
    ) -> list[PlannedMove]:
        """Spread named groups evenly over the nodes, and bring each to its target replica count.

        Returns the plan, as `plan` does. The moves run one after another in the background.

        Args:
            without: nodes to drain for a while, for example because they lost their disks. They get
                no groups until the next call. If no other node can replace one of them, the group
                continues with fewer members, but at least a majority of its `replicas`. To retire a
                node, use `decommission`.
            wait: return only when the moves are done.

        Raises:
            PlacementError: with `wait`, the remaining groups could not move for 15 seconds. The
                message gives the reasons.
            ConfigError, GroupStoppedError: as for `plan`.

        *Cancellation:* the moves may still be made.
        """
        self._guard.check()
        check_flag("wait", wait)
        moves = await self.placement.rebalance(without)
        if wait:
            await follow_moves(self.placement.decommissioner.rebalance_progress)
        return moves

    # --- dead letters -----------------------------------------------------------------------------

    async def list_dead_letters(
        self, group_id: GroupId | str, *, after: int = 0, limit: int | None = None
    ) -> list[DeadLetter]:
        """See `Cluster.list_dead_letters`. The group may be on any node. As with the proxies of
        `open`, there is no timeout.

        *Cancellation:* has no effect.
        """
        self._guard.check()
        return await self._caller.letters(group_id).read(after, limit)

    async def retry_dead_letters(
        self, group_id: GroupId | str, ids: Iterable[int] | Literal["all"]
    ) -> dict[int, Literal["retried", "unknown", "full"]]:
        """See `Cluster.retry_dead_letters`. *Cancellation:* some letters may be retried."""
        self._guard.check()
        return await self._caller.letters(group_id).retry(ids)

    async def drop_dead_letters(
        self, group_id: GroupId | str, ids: Iterable[int] | Literal["all"]
    ) -> dict[int, Literal["dropped", "unknown"]]:
        """See `Cluster.drop_dead_letters`. *Cancellation:* some letters may be dropped."""
        self._guard.check()
        return await self._caller.letters(group_id).drop(ids)

    # --- nodes ------------------------------------------------------------------------------------

    async def admit(self, node_id: NodeId) -> bool:
        """Let a new node join the cluster. Call it on any member, before or after the node starts
        with `join`.

        The admission is durable when the call returns, and is good for one node. If that node is
        among `waiting_nodes`, the call also waits up to 10 seconds for it to join. It then gets new
        groups, and existing ones at the next `rebalance`.

        Returns: False if the node is a member already, in which case nothing was changed.

        Raises:
            ConfigError: the id is invalid, placement is not enabled on this node, or a member runs
                a release that does not support joining.
            BusyError: this node is not admitted itself.

        *Cancellation:* the node may have been admitted. The call is idempotent.
        """
        self._guard.check()
        return await self._parts.join_requests.admit(node_id)

    async def cancel_admission(self, node_id: NodeId) -> None:
        """Withdraw an admission that no node has used.

        Raises:
            ConfigError: there is no such admission.
            BusyError: this node is not admitted itself.

        *Cancellation:* the admission may have been withdrawn.
        """
        self._guard.check()
        await self._parts.join_requests.cancel(node_id)

    @property
    def waiting_nodes(self) -> Mapping[NodeId, str]:
        """The addresses of up to 64 nodes that have asked to join, and wait for `admit`."""
        return self._parts.join_requests.waiting()

    async def decommission(self, node_id: NodeId, *, force: bool = False) -> list[PlannedMove]:
        """Move all named groups off a node for good, and wait until it may be stopped.

        The node may be up or down. It gets no groups and no vote in the group directory until
        `cancel_decommission`. Once you have stopped it, call `forget_node`.

        Args:
            force: let groups lose a replica or zone safety where no better node exists, and leave
                behind those that still cannot move. No group is deleted.

        Returns: the replicas that were left behind, which is none without `force`.

        Raises:
            PlacementError: some groups cannot move, and the message gives each one's reason. If
                that is clear from the start, nothing was changed. Otherwise they could not move for
                15 seconds, and the decommission resumes when they can. Also raised if it is
                cancelled meanwhile.
            NotLeaderError: the group directory had no quorum for 15 seconds.
            VersionError: a node runs a release without this method. Nothing was changed.
            ConfigError, GroupStoppedError: as for `plan`.

        *Cancellation:* the decommission may continue. Call again to wait for it.
        """
        self._guard.check()
        decommissioner = self.placement.decommissioner
        await decommissioner.begin(node_id, force)
        return await follow_moves(partial(decommissioner.progress, node_id))

    async def cancel_decommission(self, node_id: NodeId) -> None:
        """Let a decommissioned node have groups again. They return at the next `rebalance`.

        Raises:
            NotLeaderError, ConfigError, GroupStoppedError: as for `decommission`.

        *Cancellation:* the call may still take effect.
        """
        self._guard.check()
        await self.placement.decommissioner.cancel(node_id)

    async def set_address(self, node_id: NodeId, address: str) -> None:
        """Set a node's address throughout the cluster. Call it on any one node.

        Group membership is not affected. The address is durable on this node when the call returns,
        and is propagated to the other nodes, which store it and connect to it. After a restart it
        overrides `addresses`, unless the node in question has since been configured with another
        address for itself. Concurrent updates for one node converge to the same address everywhere.

        Args:
            node_id: any node, including this one. An unknown node becomes a peer.
            address: in a format that the transport supports. It may be another node's address, as
                when two nodes swap; update that node too. If that node is down and in no group, it
                is forgotten as by `forget_node`.

        Raises:
            ConfigError: the node id or the address is invalid.
            StorageError: the address could not be written. Nothing was changed.
            RaftError: this node is stopping.

        *Cancellation:* the address may have taken effect, here and on other nodes.
        """
        self._guard.check()
        await self._operations.set_address(node_id, address)

    async def forget_node(self, node_id: NodeId, *, force: bool = False) -> None:
        """Forget a permanently removed node, so that peers stop connecting to it.

        Call it on any one node; the change propagates. First `decommission` the node, take it out
        of numbered groups with `RaftGroup.change_membership`, stop it, and delete it from
        `addresses`. To bring it back, call `admit` or `set_address`.

        Args:
            force: forget a node that is down although it has replicas, even a group's last one.
                Such a group stays listed, and unavailable, until `delete_group`.

        Raises:
            ConfigError: there is no such peer, or it is a member of the group directory, of a named
                group or of a numbered group on this node. The message lists the groups.
            StorageError: the change could not be written. Call again.
            RaftError: this node is stopping.

        *Cancellation:* the node may have been forgotten. Call again.
        """
        self._guard.check()
        await self._operations.forget_node(node_id, force)

    async def forget_store(self, node_id: NodeId, *, force: bool = False) -> None:
        """Forget a peer's store id after its disk was replaced, and accept the next one it
        presents.

        A node that lost its disk has lost its votes and acknowledged entries, so follow this order:

        1. Make sure that its old process is gone, and remove it from its groups, so that it counts
           towards no majority: from named ones with `rebalance`, and from numbered ones with
           `RaftGroup.change_membership`.
        2. Call `forget_store` on every other node.
        3. Start the node with the new disk, and call `rebalance`. For its numbered groups, call
           `add_group` with ``join=True``, and add it to them again.

        Args:
            force: give up its replicas of named groups, even a group's last one.

        Raises:
            ConfigError: as for `forget_node`.
            StorageError: the change could not be written. Call again.
            RaftError: this node is stopping.

        *Cancellation:* the store id may have been forgotten. Call again.
        """
        self._guard.check()
        await self._operations.forget_store(node_id, force)

    async def reload_certificates(self) -> None:
        """Reload the certificate files of `tls` now.

        New connections use the new certificates, and open ones are unaffected. The node also
        reloads changed files automatically, within 30 seconds.

        Raises:
            ConfigError: the files are unusable, so the old certificates remain in use; or the node
                was started without `tls`.

        *Cancellation:* either the old or the new certificates are in use.
        """
        self._guard.check()
        if self._parts.certificates is None:
            raise ConfigError(
                f"node {self.node_id} has no certificates: pass `tls` to open_manager"
            )
        await self._parts.certificates.reload()


def _are_node_ids(nodes: object) -> bool:
    return isinstance(nodes, Sequence) and all(type(node_id) is int for node_id in nodes)
