"""Reconciles the actual placement of named groups with the group directory.

Each node with placement enabled runs one task, which sleeps until its directory replica changes.
The task has three roles:

- **Every node** works through its `Directory.todo` list, opening the replicas that it should have
  and removing the others.
- **A group's leader** changes that group's membership (`Directory.changing`). The group itself
  ensures that a new member catches up before it votes.
- **The directory's leader** plans moves (`_plan`) and chooses the directory's voters.

Every step is idempotent, so a restarted node or a new leader simply resumes the work.

**Rules**

1. A replica is removed only if its group confirms that it is no longer a member, or if the group
   was deleted. The directory's desired state alone is not enough.
2. Nothing moves unless a majority of the nodes is live.
3. A live node takes part in one move at a time.
4. A node is replaced once a single directory leader has not heard from it for `replace_after`
   seconds. A group's leader reverts the move if it can still reach the node.

In file order: the manager's API, the task, and the three roles.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any, Final, cast

import trio

from ..._errors import (
    ChangeRefusedError,
    CommandFailedError,
    ConfigError,
    GroupNotFoundError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    PlacementError,
    RaftError,
    VersionError,
    explain,
    repr_of,
)
from ..._machine import StateMachine
from ..._types import GroupId, GroupKey, NodeId
from ...client import PLACED_IDS, PlacedGroup, PlannedMove, check_name
from ...core import Campaign
from ...group import RaftGroup, driver_of
from ...objects import ReplicatedDatabase, place_database, untyped
from ...observe import Repeats
from ...replicated import Call, Replicated, library_method, upgrade_to
from ...sessions import Waiter
from ...wire import RequestKind
from .._config import PlacementConfig
from .._hosting import check_machine
from ._decommission import Decommissioner
from ._directory import (
    DIRECTORY,
    DIRECTORY_CLASS,
    Change,
    Directory,
    GroupRow,
    Mark,
)
from ._incarnation import directory_key
from ._labels import Labels
from ._leaders import even_leaders
from ._moves import first_moves, start_moves
from ._plan import Planner
from ._progress import MOVES_MAX, remaining_moves
from ._voters import choose_voters

if TYPE_CHECKING:
    from .._parts import NodeParts

_log = logging.getLogger("trioraft.node")

_AT_ONCE: Final = 256
"""The maximum number of replicas that a node opens or removes concurrently."""

_PAUSE_MIN: Final = 0.02
_PAUSE_MAX: Final = 1.0
"""Bounds of the retry delay in seconds while work is pending. It doubles while nothing changes."""

_START_SECONDS: Final = 30.0
"""How long a new group may take to start, beyond ten election timeouts. With default timing,
the sum is below a client's `patience`, so that the client learns the cause.
"""
_START_SECONDS_EACH: Final = 0.5
"""The extra time per group that is starting or moving, because a node reports a whole batch of new
replicas at once.
"""

_GAP_MAX: Final = 10.0
"""After a gap of this many seconds between checks, the directory's leader discards its record of
how long nodes have been unreachable.
"""


_TRANSIENT: Final = {"change_pending", "joint_in_progress", "learner_behind", "term_not_begun"}
"""Kinds of `ChangeRefusedError` that are transient."""


class Placement:
    """One node's placement service."""

    def __init__(self, parts: NodeParts, config: PlacementConfig) -> None:
        self._config, self._admission = config, parts.admission
        self._node, self._storage = parts.node, parts.storage
        self._me: Final = parts.node_id
        self._hosting, self._peers = parts.hosting, parts.peers
        self._election_timeout = parts.node.timing.election_timeout / 1000
        self._repeats = Repeats(trio.lowlevel.current_clock().current_time)
        self.decommissioner: Final = Decommissioner(parts, config, self._caught_up, self._live)
        self._parts, self._labels = parts, Labels(parts, config)
        self._group: RaftGroup | None = None
        self._nursery: trio.Nursery | None = None
        self._in_flight = set[GroupId]()
        """Groups whose membership this node is currently changing."""
        # The remaining state is used only while this node leads the directory.
        self._silent_since = dict[NodeId, float]()
        self._returned = dict[NodeId, int]()
        self._checked_at = -math.inf
        self._moves = list[PlannedMove]()
        self._purpose: object = None
        """The inputs of the current plan. A change discards the plan."""
        self._planned = -1, -math.inf
        """The directory's applied index and the time at the last planning."""

    # --- the manager's API ------------------------------------------------------------------------

    async def create(self, name: str, kind: type[StateMachine] | str, replicas: int) -> PlacedGroup:
        """See `MultiRaftManager.create_group`."""
        class_name = kind if isinstance(kind, str) else self._class_name(kind)
        _check_request(name, class_name, replicas)
        directory, group = await self._wait_directory()
        await self._labels.wait_for_peers(directory)
        deadline = trio.current_time() + self._node.forward_timeout
        group_id = None
        while group_id is None:
            try:
                group_id = await directory.create(name, class_name, replicas, sorted(self._live()))
            except PlacementError:
                # Nodes that start together may not all have registered yet.
                if trio.current_time() >= deadline:
                    raise
                await trio.sleep(self._election_timeout / 2)
        await driver_of(group).retries.read(group.read_barrier)
        with trio.move_on_after(3 * self._election_timeout) as waiting:
            await _wait_created(directory, group, group_id)
        if waiting.cancelled_caught:
            self._check_class(name, group_id, class_name)
            await self._wait_late(directory, group, group_id)
        if group_id not in directory.groups:
            raise GroupNotFoundError(f"group {name!r} was deleted while it was being created")
        return directory.describe(group_id)

    def _check_class(self, name: str, group_id: GroupId, class_name: str) -> None:
        """Raise a `ConfigError` if a new group cannot start because of its class.

        Its members only log that, and this node may not be one, so it makes an object of its own.
        That runs the user's code once more, so do it only for a group that is late.
        """
        kind = next((each for each in self._config.objects if each.__name__ == class_name), None)
        if kind is None:
            return
        try:
            check_machine(group_id, machine := kind())
            if isinstance(machine, ReplicatedDatabase):  # this touches no file
                path = self._storage.machine_directory(group_id)
                place_database(group_id, machine, path, is_new=False)
        except Exception as error:  # user code
            raise ConfigError(
                f"group {name!r} cannot start, because {class_name}() is unusable on node"
                f" {self._me}: {explain(error)}. Correct the class and restart the nodes"
            ) from error

    async def _wait_late(self, directory: Directory, group: RaftGroup, group_id: GroupId) -> None:
        """Like `_wait_created`, but raise a `PlacementError` at a time limit."""
        began, seconds = trio.current_time(), 0.0
        usual = _START_SECONDS + 10 * self._election_timeout
        while seconds < (limit := usual + _START_SECONDS_EACH * len(directory.changing)):
            seconds = limit
            with trio.move_on_at(began + seconds):
                await _wait_created(directory, group, group_id)
                return
        await driver_of(group).retries.read(group.read_barrier)  # this node may be cut off
        if _is_pending(directory, group_id):
            row = directory.groups[group_id]
            raise PlacementError(
                f"group {row['name']!r} has not started on nodes {row['nodes']} within"
                f" {seconds:.0f} s: check that they are up, and see their logs. The group stays"
                " listed, and starts when they can run it"
            )

    async def resize(self, name: str, replicas: int) -> None:
        """See `MultiRaftManager.resize_group`."""
        _check_request(name, "", replicas)
        directory, _ = await self._wait_directory()
        await upgrade_to(directory, 2, force=False)  # a later one would fail among older nodes
        await directory.resize(name, replicas)

    async def delete(self, name: str) -> None:
        """See `MultiRaftManager.delete_group`."""
        directory, _ = await self._wait_directory()
        await directory.delete(name)

    async def find(self, name: str) -> PlacedGroup:
        """See `MultiRaftManager.find_group`."""
        return (await self._caught_up()).find(name)

    async def list_groups(self) -> list[PlacedGroup]:
        """See `MultiRaftManager.list_groups`."""
        directory = await self._caught_up()
        return [directory.describe(group_id) for _, group_id in sorted(directory.names.items())]

    async def plan(self, without: Iterable[NodeId]) -> list[PlannedMove]:
        """See `MultiRaftManager.plan`."""
        directory, leaving = await self._caught_up(), {*without}
        drained = {*directory.leaving, *directory.decommissioned}  # they may have been dropped
        if unknown := sorted(leaving - directory.nodes.keys() - drained, key=repr_of):
            known = ", ".join(map(str, sorted(directory.nodes)))
            raise ConfigError(f"placement is not enabled on nodes {unknown}, only on: {known}")
        return remaining_moves(directory, self._live(), leaving, is_balancing=True)[:MOVES_MAX]

    async def rebalance(self, without: Iterable[NodeId]) -> list[PlannedMove]:
        """See `MultiRaftManager.rebalance`."""
        leaving = {*without}
        plan = await self.plan(leaving)
        directory, _ = await self._wait_directory()
        await directory.balance(sorted(leaving))
        return plan

    def name_of(self, group_id: GroupId) -> str | None:
        """Return a named group's name from the local directory replica."""
        if self._group is None or group_id not in PLACED_IDS:
            return None
        row = self._directory.groups.get(group_id)
        return "directory" if group_id == DIRECTORY else None if row is None else row["name"]

    def _class_name(self, kind: type[StateMachine]) -> str:
        if untyped(kind) not in map(untyped, self._config.objects):
            raise ConfigError(
                f"{repr_of(kind)} is not in `objects` on node {self._me}: add it on every node"
                " that should host such groups (in the configuration file, --objects or"
                " PlacementConfig)"
            )
        return kind.__name__

    async def _wait_directory(self) -> tuple[Directory, RaftGroup]:
        """Return the local directory replica and its group, once `_run` can no longer replace it.

        Raises:
            GroupStoppedError: the replica is not running.
        """
        await trio.lowlevel.checkpoint()
        while not self._replica()[1].status().voters and not self._hosting.is_stopping:  # noqa: ASYNC110  # has no event
            await trio.sleep(self._election_timeout / 10)
        return self._replica()

    def _replica(self) -> tuple[Directory, RaftGroup]:
        """Like `_wait_directory`, but also return an empty replica."""
        if self._group is None or self._group.failure is not None:
            reason = None if self._group is None else self._group.failure
            raise GroupStoppedError(DIRECTORY, reason)
        return self._directory, self._group

    async def _caught_up(self) -> Directory:
        """Return the local directory replica after a linearizable read barrier."""
        deadline = trio.current_time() + self._node.forward_timeout + 4 * self._election_timeout
        with trio.move_on_at(deadline):
            await self._wait_directory()
        directory, group = self._replica()
        while True:
            try:
                await driver_of(group).retries.read(group.read_barrier)
            except (NotLeaderError, OutcomeUnknownError):
                # This node was dropped from the directory, and the task is registering it again.
                if trio.current_time() >= deadline:
                    raise
                await trio.sleep(self._election_timeout / 2)
            else:
                return directory

    @property
    def _directory(self) -> Directory:
        return cast(Directory, cast(RaftGroup, self._group).machine)

    def _live(self) -> frozenset[NodeId]:
        """Return the registered nodes that this node considers live."""
        return frozenset(filter(self._peers.is_live, self._directory.nodes))

    # --- the task ---------------------------------------------------------------------------------

    async def start(self, nursery: trio.Nursery) -> None:
        """Open the local directory replica, creating it if needed, and start the task in `nursery`.

        Raises:
            ConfigError: an initial voter of the directory has no address.
            StorageError: the replica could not be created.
        """
        storage = self._storage
        if DIRECTORY in self._hosting.on_disk():
            try:
                self._group = self._admission.get(DIRECTORY)
            except RaftError as error:  # existing groups keep running without the directory
                _log.error("placement has stopped on node %d: %s", self._me, explain(error))
            else:
                nursery.start_soon(self._run, self._group)
            return
        # A tombstone means that this node had a replica before, so it must join.
        begins = self._me in self._config.directory and DIRECTORY not in storage.recovered
        founders = self._config.directory if begins else None
        found = storage.recovered.get(DIRECTORY)
        key = (found and found.tombstone) or GroupKey(DIRECTORY)
        self._group = await self._admission.open_placed(key, DIRECTORY_CLASS, founders)
        nursery.start_soon(self._run, self._group)

    async def _run(self, group: RaftGroup) -> None:
        while (key := await self._serve(group)) is not None:
            try:
                await self._admission.remove(DIRECTORY, force=True)  # it never received any data
                group = self._group = await self._admission.open_placed(key, DIRECTORY_CLASS, None)
            except RaftError as error:
                _log.error("placement has stopped on node %d: %s", self._me, explain(error))
                self._group = None
                return

    async def _serve(self, group: RaftGroup) -> GroupKey | None:
        """Serve with one directory replica. Return a key if the replica must be replaced."""
        key = None
        async with trio.open_nursery() as self._nursery:
            if self._config.even_leaders:
                self._nursery.start_soon(even_leaders, self._parts, group)
            while group.failure is None and not self._hosting.is_stopping:
                try:
                    if (key := await self._register(group)) is not None:
                        self._nursery.cancel_scope.cancel()
                        break
                    await self._compare()
                    await self._work(group)
                except NotLeaderError:
                    pass  # removed from the directory's group: register again
                except RaftError as error:
                    self._log_failure("directory", error)
                except Exception:  # noqa: BLE001  # a placement bug must not stop the groups
                    _log.exception("placement on node %d failed and is restarting", self._me)
                await trio.sleep(self._election_timeout)
        if group.failure is not None:
            reason = explain(group.failure)
            _log.error("placement has stopped on node %d: %s", self._me, reason)
        return key

    async def _work(self, group: RaftGroup) -> None:
        """Work until this node has to register again, because it was dropped while silent."""
        pause = _PAUSE_MIN
        while self._me in self._directory.nodes:
            applied = _applied(group)
            is_busy = await self._labels.publish(self._directory, is_leader=group.is_leader)
            is_busy |= await self._reconcile()
            if group.is_leader:
                is_busy |= await self._lead(group)
            with trio.move_on_after(pause if is_busy else self._election_timeout) as waiting:
                await group.wait_applied(applied + 1)
            # A replica that was removed unawares gets no more entries, so it has to ask.
            if waiting.cancelled_caught and group.leader is None:
                driver_of(group).requests.seek_leader()
            pause = min(2 * pause, _PAUSE_MAX) if waiting.cancelled_caught else _PAUSE_MIN

    def _log_failure(self, subject: object, error: Exception) -> None:
        """Log a failed step, unless the cause is transient. The step is retried either way."""
        if isinstance(error, NotLeaderError | OutcomeUnknownError) or (
            isinstance(error, ChangeRefusedError) and error.kind in _TRANSIENT
        ):
            return
        text = "placement: %s: %s"
        self._repeats.log(_log, logging.WARNING, subject, text, subject, explain(error))

    # --- every node -------------------------------------------------------------------------------

    async def _register(self, group: RaftGroup) -> GroupKey | None:
        """Register this process, and wait until the local directory replica has caught up.

        Returns:
            The key of the cluster's directory instead, if the local replica is empty and has an
            older one. A restore or a forced recovery changes it, which a new node cannot know.
        """
        known = self._storage.recovered
        facts: dict[str, Any] = {
            "node_id": self._me,
            "classes": sorted(each.__name__ for each in self._config.objects),
            "groups_max": self._config.groups_max,
            "newest_id": max((each for each in known if each in PLACED_IDS), default=0),
        }
        while True:
            status = group.status()
            if self._me in status.voters | status.learners and not status.is_removed:
                await self._directory.register(**facts, joins=False)
                break
            if await self._introduce(group, facts | {"joins": True}):
                break
            if not status.voters:
                key = await directory_key(self._parts)
                if key > group.key and not group.status().voters:
                    return key
            await trio.sleep(self._election_timeout / 2)
        await driver_of(group).retries.read(group.read_barrier)
        return None

    async def _introduce(self, group: RaftGroup, facts: dict[str, Any]) -> bool:
        """Register through any live peer, and return whether one accepted.

        A node that is not yet a member of the directory's group does not know its leader.
        """
        packed = Directory.register.body.pack((), facts)
        command = Directory.codec.encode(Call("register", 1, packed))  # type: ignore[union-attr]  # never None
        for peer in list(self._peers):
            if not self._peers.is_live(peer):
                continue
            waiter = Waiter()
            self._node.forward(peer, group.key, RequestKind.COMMAND, command, waiter)
            with trio.move_on_after(self._election_timeout):
                try:
                    await waiter.wait()
                except RaftError:
                    continue  # not the leader, or placement is disabled there
                return True
        return False

    async def _compare(self) -> None:
        """Compare the local disk with the directory, once per process.

        The disk may have been replaced, or the node may have been down for a long time.
        """
        directory, hosting, me = self._directory, self._hosting, self._me
        found, differing, strays = dict[GroupId, int](), list[GroupId](), list[GroupId]()
        here = set[GroupId]()
        for number, group_id in enumerate(list(self._storage.recovered), 1):
            if number % _AT_ONCE == 0:  # a node may have very many groups
                await trio.lowlevel.checkpoint()
            on_disk = self._storage.recovered[group_id]
            record = on_disk.record
            if on_disk.tombstone is None:
                here.add(group_id)
            if group_id == DIRECTORY or record is None or not record.class_name:
                continue
            row = directory.groups.get(group_id)
            if row is None:
                if group_id not in directory.todo.get(me, {}):
                    strays.append(group_id)
            elif me not in row["nodes"] or record.key.incarnation > row["incarnation"]:
                found[group_id] = record.key.incarnation
            elif {*hosting.members_of(group_id)} != {*row["nodes"]}:
                differing.append(group_id)
        todo = directory.todo.get(me, {})
        for group_id, row in directory.groups.items():
            if me in row["nodes"] and group_id not in here and group_id not in todo:
                found[group_id] = 0
        if strays:
            _log.warning(
                "placement: %d groups on node %d are not in the group directory, such as group %d:"
                " either they were deleted during a long outage of the node, or the directory was"
                " re-created. The node keeps them; see docs/troubleshooting.md",
                *(len(strays), me, strays[0]),
            )
        if found or differing:
            await directory.compare(me, found, differing)

    async def _reconcile(self) -> bool:
        """Do the pending work of this node and the groups that it leads. Return whether any
        remains.
        """
        directory = self._directory
        done = dict[GroupId, Mark]()
        items = list(directory.todo.get(self._me, {}).items())
        for start in range(0, len(items), _AT_ONCE):
            async with trio.open_nursery() as nursery:
                for group_id, mark in items[start : start + _AT_ONCE]:
                    nursery.start_soon(self._reconcile_replica, group_id, mark, done)
        is_busy = len(done) < len(items)
        for group_id, change in list(directory.changing.items()):
            if group_id not in self._hosting.opened and self._hosting.key_of(group_id) is None:
                continue
            is_busy = True
            row = directory.groups[group_id]
            if not row["has_begun"]:
                self._campaign(group_id, row)
            if group_id not in self._in_flight and self._leads(group_id):
                self._in_flight.add(group_id)
                cast(trio.Nursery, self._nursery).start_soon(self._settle, group_id, row, change)
        if done:
            await directory.report(self._me, done, {})
        return is_busy

    async def _reconcile_replica(
        self, group_id: GroupId, mark: Mark, done: dict[GroupId, Mark]
    ) -> None:
        try:
            if await self._open_or_remove(group_id, self._directory.groups.get(group_id)):
                done[group_id] = mark
        except Exception as error:  # noqa: BLE001  # user code: fail only this group
            self._log_failure(f"group {group_id}", error)

    async def _open_or_remove(self, group_id: GroupId, row: GroupRow | None) -> bool:
        """Open or remove the local replica to match the directory. Return whether it now does."""
        found = self._storage.recovered.get(group_id)
        is_here = found is not None and found.tombstone is None
        if row is None:
            if is_here:
                await self._admission.remove(group_id, force=True)
            return True
        if self._me not in row["nodes"]:
            if is_here and not await self._is_removed(group_id):
                return False
            if is_here:
                await self._admission.remove(group_id, force=True)
            return True
        if found is not None and found.record is not None:
            record = found.record
            if record.key.incarnation >= row["incarnation"] or not record.awaits_number:
                return True
            await self._admission.remove(group_id, force=True)  # it never received any data
        elif is_here:
            return True  # corrupt, which the node's status reports
        key = GroupKey(group_id, row["incarnation"])
        # A tombstone means that this node had a replica before, so it must join.
        begins = self._me in row["unbegun"] and found is None
        founders = row["founders"] if begins else None
        await self._admission.open_placed(key, row["class_name"], founders)
        return True

    async def _is_removed(self, group_id: GroupId) -> bool:
        """Return whether the local replica is certainly not a member of its group."""
        group = self._admission.get(group_id)
        status = group.status()
        if status.is_removed or not status.voters:
            return True
        if group.leader is None:
            # Waiting for a leader makes the replica contact its peers, which tell it if it was
            # removed.
            with trio.move_on_after(self._election_timeout):
                await group.wait_leader()
        return group.status().is_removed or await self._is_left_behind(group_id, group)

    async def _is_left_behind(self, group_id: GroupId, group: RaftGroup) -> bool:
        """Return whether the group has settled without this node, according to the directory.

        The peers that a replica knows may all have left the group too, and then none can tell it.
        """
        before = group.status()
        if before.leader is not None or group_id in self._directory.changing:
            return False
        with trio.move_on_after(self._election_timeout):
            directory = await self._caught_up()
            row, after = directory.groups.get(group_id), group.status()
            # NB: a move back to this node may have begun since that read. It cannot have made this
            # replica a voter unless a leader has reached it.
            return (
                row is not None
                and self._me not in row["nodes"]
                and group_id not in directory.changing
                and (after.leader, after.last_index) == (None, before.last_index)
            )
        return False

    # --- a group's leader -------------------------------------------------------------------------

    def _leads(self, group_id: GroupId) -> bool:
        """Return whether this node leads a group.

        Opens the group if needed, since an unopened group may have no leader anywhere.
        """
        group = self._hosting.handles.get(group_id)
        if group is None and self._hosting.key_of(group_id) is not None:
            try:
                group = self._admission.get(group_id)
            except Exception as error:  # noqa: BLE001  # user code: fail only this group
                self._log_failure(f"group {group_id}", error)
        return group is not None and group.is_leader

    def _campaign(self, group_id: GroupId, row: GroupRow) -> None:
        """Have one node campaign as soon as a majority has bootstrapped a new group.

        This saves an election timeout. If it fails, a normal election follows.
        """
        group, nodes = self._hosting.running.get(group_id), row["nodes"]
        first = group_id % len(nodes)
        begun = [each for each in nodes[first:] + nodes[:first] if each not in row["unbegun"]]
        if (
            group is not None
            and group.leader is None
            and 2 * len(begun) > len(nodes)
            and begun[0] == self._me
            and group.status().term == 0
        ):
            group.inbox.put_completion(Campaign())

    async def _settle(self, group_id: GroupId, row: GroupRow, change: Change) -> None:
        """Change the membership of a group that this node leads to the desired one."""
        directory, mark, out = self._directory, change["mark"], change["out"]
        try:
            if change["is_silent"] and out is not None and self._peers.is_live(out):
                await directory.take_back(group_id, mark)
                return
            group = self._admission.get(group_id)
            await group.read_barrier()  # confirm that the group is available
            if not row["has_begun"]:
                await self._choose_version(group, row["class_name"])
                await self._set_quota(group)
            if former := {*change["anew"]} - {self._me}:
                await group.change_membership(voters={*row["nodes"]} - former)
            await group.change_membership(voters=row["nodes"])
            await directory.report(self._me, {}, {group_id: mark})
        except RaftError as error:
            if group_id in directory.groups:
                self._log_failure(f"group {group_id}", error)
        finally:
            self._in_flight.discard(group_id)

    async def _choose_version(self, group: RaftGroup, class_name: str) -> None:
        """Bring a new group to the newest version that every node with its class has, because the
        group may move to any of them. A node whose version is unknown counts as version 1.
        """
        versions = self._node.versions
        version = min(
            (
                versions.of_node(node_id).get(class_name, 1)
                for node_id, row in self._directory.nodes.items()
                if class_name in row["classes"]
            ),
            default=1,
        )
        machine = group.machine
        if isinstance(machine, Replicated):
            failures: tuple[type[Exception], ...] = (CommandFailedError, *machine.declared_errors)
            try:
                await upgrade_to(machine, version, force=False)
            except failures as error:
                # A failing migration would fail on every retry and block the group's creation.
                self._log_failure(f"group {group.id} stays at version 1", error)

    async def _set_quota(self, group: RaftGroup) -> None:
        """Give a new group the default quota, unless a former leader or a client has set one."""
        machine = group.machine
        if self._config.quota is None or not isinstance(machine, Replicated):
            return
        quota, set_quota = library_method(machine, "quota"), library_method(machine, "set_quota")
        if quota is None or set_quota is None:
            return
        try:
            if (await quota())["limit"] is None:
                await set_quota(self._config.quota)
        except VersionError as error:  # a member runs a release without quotas
            self._log_failure(f"group {group.id} has no quota", error)

    # --- the directory's leader -------------------------------------------------------------------

    async def _lead(self, group: RaftGroup) -> bool:
        """Plan and start moves. Return whether to check again soon."""
        directory, live = self._directory, self._live()
        gone = self._find_gone(live)
        unfit = gone | directory.draining()
        is_in_order = self._choose_members(group, live, unfit)
        if 2 * len(live) > len(directory.nodes):
            await self._move(group, live, gone)
            status = group.status()
            for node_id in unfit - live - status.voters - status.learners:
                if directory.is_free(node_id):
                    await directory.forget(node_id)
        return (
            not is_in_order
            or self._config.replace_after is not None
            or directory.is_balancing
            or not directory.draining().isdisjoint(directory.nodes)
        )

    def _find_gone(self, live: Collection[NodeId]) -> frozenset[NodeId]:
        """Return the nodes that have been unreachable for at least `replace_after`."""
        if self._config.replace_after is None:
            return frozenset()
        now, nodes = trio.current_time(), self._directory.nodes
        if now - self._checked_at > _GAP_MAX:
            self._silent_since.clear()
        self._checked_at = now
        for node_id, row in nodes.items():
            if node_id in live or self._returned.get(node_id) != row["returned"]:
                self._silent_since.pop(node_id, None)
                self._returned[node_id] = row["returned"]
            if node_id not in live:
                self._silent_since.setdefault(node_id, now)
        limit = now - self._config.replace_after
        return frozenset(
            node_id
            for node_id, since in self._silent_since.items()
            if node_id in nodes and since <= limit
        )

    def _choose_members(
        self, group: RaftGroup, live: Collection[NodeId], unfit: Collection[NodeId]
    ) -> bool:
        """Make every node a voter or learner of the directory. Return whether all already are."""
        status, nodes = group.status(), self._directory.nodes
        former = {  # have a new replica: remove first, re-add later
            node_id
            for node_id, at in status.replicas.items()
            if node_id in nodes and at.index < nodes[node_id]["joined"]
        } - {self._me}
        wanted = len(self._config.directory or self._directory.initial_voters)
        voters = choose_voters(
            self._directory,
            status.voters,
            wanted,
            leader=self._me,
            live=live,
            unfit=unfit,
            former=former,
        )
        learners = {each for each in nodes if each in live or each not in unfit} - voters - former
        is_current = voters == status.voters and learners == status.learners
        if is_current and not status.outgoing:
            return True
        if DIRECTORY not in self._in_flight:
            self._in_flight.add(DIRECTORY)
            cast(trio.Nursery, self._nursery).start_soon(
                self._change_directory, group, voters, learners
            )
        return False

    async def _change_directory(
        self, group: RaftGroup, voters: Collection[NodeId], learners: Collection[NodeId]
    ) -> None:
        try:
            await group.change_membership(voters=voters, learners=learners)
        except RaftError as error:
            self._log_failure("directory", error)
        finally:
            self._in_flight.discard(DIRECTORY)

    async def _move(
        self, group: RaftGroup, live: frozenset[NodeId], gone: frozenset[NodeId]
    ) -> None:
        """Start the moves that can run now."""
        directory = self._directory
        marks = directory.leaving, {**directory.decommissioned}, {**directory.locations}
        purpose = live, gone, directory.is_balancing, marks
        if purpose != self._purpose:
            self._purpose, self._moves, self._planned = purpose, [], (-1, -math.inf)
        applied, now, (planned, planned_at) = _applied(group), trio.current_time(), self._planned
        if not self._moves and applied != planned and now >= planned_at + _PAUSE_MAX:
            self._planned = applied, now
            planner = Planner(directory, live, leaving=directory.leaving, gone=gone)
            moves = planner.moves(is_balancing=directory.is_balancing)
            self._moves = first_moves(moves, MOVES_MAX)
            if directory.is_balancing and not self._moves and not directory.changing:
                await directory.balanced()
        self._moves = await start_moves(directory, self._moves, live)


async def _wait_created(directory: Directory, group: RaftGroup, group_id: GroupId) -> None:
    """Wait until a new group is available or deleted. `group` is the directory's."""
    while _is_pending(directory, group_id):
        await group.wait_applied(_applied(group) + 1)


def _is_pending(directory: Directory, group_id: GroupId) -> bool:
    return group_id in directory.groups and not directory.groups[group_id]["has_begun"]


def _applied(group: RaftGroup) -> int:
    return driver_of(group).applier.applied_index


def _check_request(name: object, class_name: object, replicas: object) -> None:
    check_name(name)
    if type(class_name) is not str:
        raise ConfigError(f"`kind` must be a class or a class name, not {repr_of(class_name)}")
    if type(replicas) is not int or not 1 <= replicas <= 99:
        raise ConfigError(f"replicas must be an integer from 1 to 99, not {repr_of(replicas)}")
