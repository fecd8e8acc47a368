"""Reconciles the actual placement of named groups with the group directory.

Each node with placement enabled runs one task, which sleeps until its directory replica changes.
The task has three roles:

- **Every node** works through its `Directory.todo` list, opening the replicas that it should have
  and removing the others.
- **A group's leader** changes that group's membership (`Directory.changing`). The group itself
  ensures that a new member catches up before it votes.
- **The directory's leader** plans moves and chooses the directory's voters (`_directory_leader`).

Every step is idempotent, so a restarted node or a new leader simply resumes the work.

**Rules**

1. A replica is removed only if its group confirms that it is no longer a member, or if the group
   was deleted. The directory's desired state alone is not enough.
2. Nothing moves unless a majority of the nodes is live. Drained nodes that are down do not count.
3. A live node takes part in one move at a time. A move whose new member has stalled does not count.
4. A node is replaced once a single directory leader has not heard from it for `replace_after`
   seconds. A group's leader reverts the move if it can still reach the node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

import trio

from ..._errors import (
    ChangeRefusedError,
    CommandFailedError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    VersionError,
    explain,
)
from ..._features import STALLS_LEVEL
from ..._types import DIRECTORY, GroupId, GroupKey, NodeId
from ...client import PLACED_IDS
from ...core import Campaign, why_not_promoted
from ...group import RaftGroup, driver_of
from ...observe import Repeats
from ...replicated import Call, Replicated, calls_of, library_method, upgrade_to
from ...sessions import Waiter
from ...wire import RequestKind
from .._config import PlacementConfig
from .._parts import NodeParts
from ._directory import DIRECTORY_CLASS, Change, Directory, GroupRow, Mark, joiners
from ._directory_leader import DirectoryLeader
from ._incarnation import directory_key
from ._labels import Labels
from ._leaders import even_leaders
from ._local import applied_index
from ._moves import check_remaining

_log = logging.getLogger("trioraft.node")

_AT_ONCE: Final = 256
"""The maximum number of replicas that a node opens or removes concurrently."""

_PAUSE_MIN: Final = 0.02
_PAUSE_MAX: Final = 1.0
"""Bounds of the retry delay in seconds while work is pending. It doubles while nothing changes."""

_ADDED_TIMEOUTS: Final = 10
"""After how many election timeouts without a leader a new node registers again. The leader drops a
drained node that it does not see as live yet, even one that has just registered.
"""

_REASON_MAX: Final = 1000
"""The most characters that the directory stores about a stalled change."""

_TRANSIENT: Final = {"change_pending", "joint_in_progress", "learner_behind", "term_not_begun"}
"""Kinds of `ChangeRefusedError` that are transient."""


class Reconciler:
    """One node's placement task."""

    def __init__(self, parts: NodeParts, config: PlacementConfig, labels: Labels) -> None:
        self._parts, self._config, self._labels = parts, config, labels
        self._replicas, self._local = parts.replicas, parts.directory
        self._node, self._storage = parts.node, parts.storage
        self._me: Final = parts.node_id
        self._hosting, self._peers = parts.hosting, parts.peers
        self._election_timeout = parts.node.timing.election_timeout / 1000
        self._repeats = Repeats(trio.lowlevel.current_clock().current_time)
        self._leader = DirectoryLeader(parts, config, self._log_failure)
        self._nursery: trio.Nursery | None = None
        self._task = trio.CancelScope(), trio.Lock()
        """What cancels the task, and the lock that it holds while it runs."""
        self._in_flight = set[GroupId]()
        """Groups whose membership this node is currently changing."""
        self._renewed = dict[GroupId, Mark]()
        """The changes for which this node has removed the previous replicas (`Change.anew`)."""
        self._reported = dict[GroupId, Mark]()
        """The reported items of `Directory.todo` that the local replica may still list."""

    async def start(self, nursery: trio.Nursery) -> None:
        """Open the local directory replica, creating it if needed, and start the task in `nursery`.

        Raises:
            ConfigError: an initial voter of the directory has no address.
            StorageError: the replica could not be created.
        """
        storage = self._storage
        if DIRECTORY in self._hosting.on_disk():
            try:
                self._local.group = self._replicas.get(DIRECTORY)
            except RaftError as error:  # existing groups keep running without the directory
                _log.error("placement has stopped on node %d: %s", self._me, explain(error))
            else:
                nursery.start_soon(self._run, self._local.group)
            return
        # A tombstone means that this node had a replica before, so it must join.
        begins = self._me in self._config.directory and DIRECTORY not in storage.recovered
        founders = self._config.directory if begins else None
        found = storage.recovered.get(DIRECTORY)
        key = (found and found.tombstone) or GroupKey(DIRECTORY)
        if self._parts.repairs.corruption(DIRECTORY) is not None:
            return  # the corrupt log may hold a replica
        self._local.group = await self._replicas.open_placed(key, DIRECTORY_CLASS, founders)
        nursery.start_soon(self._run, self._local.group)

    async def restart(self) -> None:
        """End the task, and start it with a new directory replica, after a repair."""
        scope, running = self._task
        scope.cancel()
        async with running:
            self._task = trio.CancelScope(), trio.Lock()
        await self.start(self._parts.nursery)

    async def _run(self, group: RaftGroup) -> None:
        scope, running = self._task
        with scope:
            async with running:
                await self._serve_replicas(group)

    async def _serve_replicas(self, group: RaftGroup) -> None:
        while (key := await self._serve(group)) is not None:
            try:
                await self._replicas.remove(DIRECTORY, force=True)  # it never received any data
                group = self._local.group = await self._replicas.open_placed(
                    key, DIRECTORY_CLASS, None
                )
            except RaftError as error:
                _log.error("placement has stopped on node %d: %s", self._me, explain(error))
                self._local.group = None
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
        while self._me in self._local.directory.nodes:
            applied = applied_index(group)
            is_busy = await self._labels.publish(self._local.directory, is_leader=group.is_leader)
            is_busy |= await self._reconcile()
            if group.is_leader:
                is_busy |= await self._leader.lead(group, cast(trio.Nursery, self._nursery))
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
                await self._local.directory.register(**facts, joins=False)
                break
            if await self._introduce(group, facts | {"joins": True}):
                with trio.move_on_after(_ADDED_TIMEOUTS * self._election_timeout):
                    await driver_of(group).retries.catch_up()
                    return None
                if group.leader is not None:
                    break
            if not status.voters:
                key = await directory_key(self._parts)
                if key > group.key and not group.status().voters:
                    return key
            await trio.sleep(self._election_timeout / 2)
        await driver_of(group).retries.catch_up()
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
        directory, hosting, me = self._local.directory, self._hosting, self._me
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
                " re-created. The node keeps them, as each may be the last copy. `trioraft groups`"
                " lists them there, and `trioraft delete-group id:%d` removes one",
                *(len(strays), me, strays[0], strays[0]),
            )
        if found or differing:
            await directory.compare(me, found, differing)

    async def _reconcile(self) -> bool:
        """Do the pending work of this node and the groups that it leads. Return whether any
        remains.
        """
        directory = self._local.directory
        done = dict[GroupId, Mark]()
        todo = directory.todo.get(self._me, {})
        self._reported = dict(self._reported.items() & todo.items())
        items = [item for item in todo.items() if item[0] not in self._reported]
        for start in range(0, len(items), _AT_ONCE):
            async with trio.open_nursery() as nursery:
                for group_id, mark in items[start : start + _AT_ONCE]:
                    nursery.start_soon(self._reconcile_replica, group_id, mark, done)
        is_busy = len(done) < len(items)
        self._renewed = {g: mark for g, mark in self._renewed.items() if g in directory.changing}
        for group_id, change in list(directory.changing.items()):
            if group_id not in self._hosting.opened and self._hosting.key_of(group_id) is None:
                continue
            is_busy = True
            row = directory.groups[group_id]
            # Of a new group's members, only the one that campaigns expects to lead.
            may_win = row["has_begun"] or self._campaign(group_id, row)
            is_taken = group_id in self._in_flight or group_id in self._parts.repairs.releasing
            if not is_taken and self._may_lead(group_id, may_win=may_win):
                self._in_flight.add(group_id)
                cast(trio.Nursery, self._nursery).start_soon(self._settle, group_id, row, change)
        if done:
            await directory.report(self._me, done, {})
            self._reported |= done
        await self._report_stalls()
        return is_busy

    async def _reconcile_replica(
        self, group_id: GroupId, mark: Mark, done: dict[GroupId, Mark]
    ) -> None:
        row = self._local.directory.groups.get(group_id)
        async with trio.open_nursery() as nursery:
            if row is not None:
                nursery.start_soon(self._cancel_if_deleted, group_id, nursery.cancel_scope)
            try:
                if await self._open_or_remove(group_id, row):
                    done[group_id] = mark
            except Exception as error:  # noqa: BLE001  # user code: fail only this group
                self._log_failure(f"group {group_id}", error)
            nursery.cancel_scope.cancel()

    async def _cancel_if_deleted(self, group_id: GroupId, scope: trio.CancelScope) -> None:
        """End the opening of a deleted group, because a database's first script may never end."""
        while not scope.cancel_called:
            await trio.sleep(self._election_timeout)
            if group_id not in self._local.directory.groups and self._replicas.is_opening(group_id):
                scope.cancel()

    async def _open_or_remove(self, group_id: GroupId, row: GroupRow | None) -> bool:
        """Open or remove the local replica to match the directory. Return whether it now does."""
        found = self._storage.recovered.get(group_id)
        is_here = found is not None and found.tombstone is None
        repairs = self._parts.repairs
        if repairs.is_removing(group_id) or (row is not None and repairs.claims(group_id)):
            return False
        if row is None:
            if is_here:
                await self._replicas.remove(group_id, force=True)
            return True
        if self._me not in row["nodes"]:
            if is_here and (not await self._is_removed(group_id) or repairs.claims(group_id)):
                return False
            if is_here:
                await self._replicas.remove(group_id, force=True)
            return True
        if found is not None and found.record is not None:
            record = found.record
            if record.key.incarnation >= row["incarnation"] or not record.awaits_number:
                return True
            await self._replicas.remove(group_id, force=True)  # it never received any data
        elif is_here:
            return True  # corrupt, which the node's status reports
        key = GroupKey(group_id, row["incarnation"])
        # A tombstone means that this node had a replica before, so it must join.
        begins = self._me in row["unbegun"] and found is None
        founders = row["founders"] if begins else None
        await self._replicas.open_placed(
            key, row["class_name"], founders, has_begun=row["has_begun"]
        )
        return True

    async def _is_removed(self, group_id: GroupId) -> bool:
        """Return whether the local replica is certainly not a member of its group."""
        group = self._replicas.get(group_id)
        status = group.status()
        if status.is_removed or not status.voters:
            return True
        if group.leader is None and group.failure is None:
            # Waiting for a leader makes the replica contact its peers, which tell it if it was
            # removed.
            with trio.move_on_after(self._election_timeout):
                await group.wait_leader()
        return group.status().is_removed or await self._is_left_behind(group_id, group)

    async def _is_left_behind(self, group_id: GroupId, group: RaftGroup) -> bool:
        """Return whether the group has settled without this node, according to the directory.

        The peers that a replica knows may all have left the group too, and then none can tell it.
        Nor can they tell a stopped replica, which still names the last leader that it knew.
        """
        before = group.status()
        is_led = before.leader is not None and group.failure is None
        if is_led or group_id in self._local.directory.changing:
            return False
        with trio.move_on_after(self._election_timeout):
            directory = await self._local.caught_up()
            row, after = directory.groups.get(group_id), group.status()
            # NB: a move back to this node may have begun since that read. It cannot have made this
            # replica a voter unless a leader has reached it.
            return (
                row is not None
                and self._me not in row["nodes"]
                and group_id not in directory.changing
                and (after.leader, after.last_index) == (before.leader, before.last_index)
            )
        return False

    # --- a group's leader -------------------------------------------------------------------------

    async def _report_stalls(self) -> None:
        """Tell the directory which changes of the groups led here have stalled or resumed."""
        directory, rejections = self._local.directory, self._local.rejections()
        if calls_of(directory).state.level < STALLS_LEVEL:
            return
        marks, reasons = dict[GroupId, Mark](), dict[GroupId, str]()
        for group_id, change in directory.changing.items():
            driver = self._hosting.running.get(group_id)
            if driver is None or driver.leader != self._me or len(marks) == _AT_ONCE:
                continue
            rejection = rejections.get(group_id)
            reason = rejection or why_not_promoted(driver.core, self._node.now()) or ""
            reason = reason and (driver.why_learner_stopped() or reason)[:_REASON_MAX]
            if reason != directory.why_stalled(group_id):
                marks[group_id], reasons[group_id] = change["mark"], reason
        if marks:
            await directory.report_stalls(marks, reasons)

    def _may_lead(self, group_id: GroupId, *, may_win: bool) -> bool:
        """Return whether this node leads a group, or `may_win` the election that it needs.

        Opens the group if needed, since an unopened group may have no leader anywhere.
        """
        group = self._hosting.handles.get(group_id)
        if group is None and self._hosting.key_of(group_id) is not None:
            try:
                group = self._replicas.get(group_id)
            except Exception as error:  # noqa: BLE001  # user code: fail only this group
                self._log_failure(f"group {group_id}", error)
        if group is None or group.failure is not None:
            return False
        return group.is_leader or (may_win and group.leader is None)

    async def _wait_elected(self, group: RaftGroup, row: GroupRow) -> bool:
        """Wait a while for a group's election, and return whether this node has won it."""
        driver = driver_of(group)
        if row["has_begun"]:  # after a restart, a move may be what opens the group
            driver.requests.seek_leader()
        with trio.move_on_after(self._election_timeout):
            async for each in driver.leadership.changes():
                if each.leader is not None:
                    break
        return group.is_leader

    def _campaign(self, group_id: GroupId, row: GroupRow) -> bool:
        """Have one node campaign as soon as a majority has bootstrapped a new group.

        This saves an election timeout. If it fails, a normal election follows.

        Returns:
            Whether this node now campaigns.
        """
        group, nodes = self._hosting.running.get(group_id), row["nodes"]
        if group is None or group.leader is not None or group.core.term:
            return False
        first = group_id % len(nodes)
        begun = [each for each in nodes[first:] + nodes[:first] if each not in row["unbegun"]]
        is_chosen = 2 * len(begun) > len(nodes) and begun[0] == self._me
        if is_chosen:
            group.inbox.put_completion(Campaign())
        return is_chosen

    async def _settle(self, group_id: GroupId, row: GroupRow, change: Change) -> None:
        """Change the membership of a group to the desired one, if this node leads it."""
        directory, mark, out = self._local.directory, change["mark"], change["out"]
        try:
            group = self._replicas.get(group_id)
            if not group.is_leader and (
                not await self._wait_elected(group, row)
                or directory.changing.get(group_id) != change
                or group_id in self._parts.repairs.releasing
            ):
                return
            if change["is_silent"] and out is not None and self._peers.is_live(out):
                await directory.take_back(group_id, mark)
                return
            await driver_of(group).requests.wait_barrier()  # confirm that the group is available
            if not row["has_begun"]:
                await self._choose_version(group, row["class_name"])
                await self._set_quota(group)
            former = {*change["anew"]} - {self._me}
            if former and self._renewed.get(group_id) != mark:
                await self._remove_former(group, row, former)
                self._renewed[group_id] = mark
            # An append that arrives before the replica exists is resent only after a timeout.
            await self._wait_briefly(
                lambda: all(group_id not in directory.todo.get(n, ()) for n in joiners(change))
            )
            is_current = directory.changing.get(group_id) == change
            if not is_current or group_id in self._parts.repairs.releasing:
                return
            await check_remaining(group, row["nodes"], self._me)
            await group.change_membership(voters=row["nodes"])
            await directory.report(self._me, {}, {group_id: mark})
            # Until the local replica has applied the report, the work would be repeated.
            await self._wait_briefly(lambda: directory.changing.get(group_id) != change)
        except RaftError as error:
            if isinstance(error, ChangeRefusedError) and error.kind == "node_too_old":
                retried_at = trio.current_time() + 3 * (_PAUSE_MAX + self._election_timeout)
                self._local.note_rejection(group_id, str(error), until=retried_at)
            if group_id in directory.groups:
                self._log_failure(f"group {group_id}", error)
        finally:
            self._in_flight.discard(group_id)

    async def _remove_former(self, group: RaftGroup, row: GroupRow, former: set[NodeId]) -> None:
        """Remove the previous replicas of the nodes in `former`.

        A live voter that is moving away stays, because one of these nodes may be its replacement.
        """
        staying = group.status().voters & self._local.live()
        await group.change_membership(voters={*row["nodes"], *staying, self._me} - former)

    async def _wait_briefly(self, is_done: Callable[[], bool]) -> None:
        """Wait for a state of the local directory replica that only saves time or work."""
        group = cast(RaftGroup, self._local.group)
        with trio.move_on_after(self._election_timeout / 2), suppress(RaftError):
            while not is_done():
                await group.wait_applied(applied_index(group) + 1)

    async def _choose_version(self, group: RaftGroup, class_name: str) -> None:
        """Bring a new group to the newest version that every node with its class has, because the
        group may move to any of them. A node whose version is unknown counts as version 1.
        """
        versions = self._node.versions
        version = min(
            (
                versions.of_node(node_id).get(class_name, 1)
                for node_id, row in self._local.directory.nodes.items()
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
