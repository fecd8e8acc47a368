"""The task that rebuilds this node's corrupt replicas. It sleeps while there are none.

**Steps.** Each is idempotent, and the journal (`SetAside`) lets a restart resume them.

1. A survey shows a healthy majority without this node. If a database is corrupt, the files of that
   majority must also pass the check that it failed. The repair is journaled.
2. The replica is stopped. Then the group's leader commits its removal.
3. Its files are moved aside, and a tombstone bars every replica number that it may have used.
4. An empty replica joins as a learner. Placement does this for named groups and the directory.
5. The repair is done when the replica has caught up and has its former role.

**Rules**

- Steps 2 and 3 run together, while nothing can open the replica. After an interruption both are
  repeated, because the replica may have run again and adopted a newer number.
- If the shared log is corrupt at a place that could hold any group, it stays until every group that
  has this node as a member, according to any peer or the directory, has passed step 3.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import chain
from typing import Any, Final, cast

import attrs
import trio

from ..._errors import PlacementError, RaftError, StorageError, explain, name_nodes
from ..._types import DIRECTORY, PLACED_IDS, EntryId, GroupId, GroupKey, NodeId
from ...client import Connection
from ...storage import EVERY_NUMBER, REMEMBERED_SECONDS, Repair, SetAside
from .._parts import NodeParts
from ..admin._survey import survey
from ..placement._directory import Directory
from ._book import Obstacle
from ._health import Health, check_databases, check_health
from ._leader import RELEASE_TIMEOUTS
from ._problems import command_for, label_of

_log = logging.getLogger("trioraft.node")

REPAIRS_MAX: Final = 3
"""How often one group's replica is rebuilt automatically within `REMEMBERED_SECONDS`."""
FILES_MAX: Final = 10
"""How many different corrupt files are tolerated in that time. One log file counts once."""
SPARE_BYTES: Final = 64 << 20
"""The space that must remain free after the rebuilt replicas have reached their former size."""

_AT_ONCE: Final = 128
_PAUSE_TIMEOUTS_MAX: Final = 8


class Repairer:
    """One node's repair task."""

    def __init__(
        self, parts: NodeParts, restart_placement: Callable[[], Awaitable[None]] | None
    ) -> None:
        self._parts, self._book, self._hosting = parts, parts.repairs, parts.hosting
        self._me: Final = parts.node_id
        self._restart_placement = restart_placement
        self._timeout = parts.node.timing.election_timeout / 1000
        self._announced = set[GroupId]()
        """The rejoining groups that placement has been told about."""
        self._has_moved = False
        if (files := self._book.files) is not None and files.log_corruption is not None:
            self._add_untraced([*files.traces(), *[DIRECTORY] * self._book.has_placement])
        for group_id in self._book.pending:
            self._hosting.startup.rebuilding(group_id)

    @property
    def _files(self) -> SetAside:
        return cast(SetAside, self._book.files)

    async def run(self) -> None:
        """Repair until cancelled."""
        async with self._book.databases.running():
            await self._repair()

    async def _repair(self) -> None:
        book, pause = self._book, 0.0
        while True:
            book.changed, self._has_moved, is_busy = trio.Event(), False, True
            try:
                is_busy = await self._work()
            except RaftError as error:
                self._parts.node.announcer.warn("repair", "repair: %s", explain(error))
            except Exception:  # noqa: BLE001  # a bug here must not stop the groups
                _log.exception("the repair on node %d failed and is restarting", self._me)
            is_joining = any(each not in book.obstacles for each in book.pending)
            longest = self._timeout * (0.5 if is_joining else _PAUSE_TIMEOUTS_MAX)
            pause = self._timeout / 8 if self._has_moved or not pause else min(2 * pause, longest)
            with trio.move_on_after(pause if is_busy else math.inf):
                await book.changed.wait()
                pause = 0.0

    async def _work(self) -> bool:
        """Take every step that is possible now. Return whether any remains."""
        book, files = self._book, self._book.files
        is_log_corrupt = files is not None and files.log_corruption is not None
        if not (book.suspects or book.requested or book.pending or is_log_corrupt):
            await trio.lowlevel.checkpoint()
            return False
        if self._parts.fence.is_up:
            return True  # its peers are not its cluster
        is_complete = is_log_corrupt and await self._find_untraced()
        corrupt = book.corrupt()
        book.suspects.intersection_update(corrupt)
        for group_id in book.obstacles.keys() - corrupt.keys() - book.pending.keys():
            del book.obstacles[group_id]
        due = self._select(corrupt)
        for start in range(0, len(due), _AT_ONCE):
            await self._remove_all(due[start : start + _AT_ONCE], corrupt)
            await self._rejoin_all()
        await self._rejoin_all()
        is_allowed = book.is_automatic or book.is_all_requested or (files and files.is_log_moving)
        if is_complete and is_allowed and not book.corrupt():
            await self._files.release_log()
            book.untraced.clear()
        is_log_corrupt = files is not None and files.log_corruption is not None
        book.is_all_requested &= is_log_corrupt
        return bool(due or book.pending or is_log_corrupt)

    def _block(self, group_id: GroupId, text: str, *, is_final: bool = False) -> None:
        if self._book.obstacles.get(group_id) != (obstacle := Obstacle(text, is_final)):
            self._book.obstacles[group_id] = obstacle
            self._parts.monitor.event_history.changed()

    async def _store(self, repairs: Collection[Repair]) -> None:
        if not repairs:
            return
        await self._files.store(repairs, _now())
        for repair in repairs:
            if repair.step != "done":
                self._book.pending[repair.group_id] = repair
            elif (known := self._book.pending.get(repair.group_id)) and known.time == repair.time:
                del self._book.pending[repair.group_id]
            self._book.obstacles.pop(repair.group_id, None)
        self._has_moved = True
        self._parts.monitor.event_history.changed()

    async def _directory(self) -> Directory | None:
        """Return the local directory replica once it is up to date, or None if it is not soon."""
        with trio.move_on_after(2 * self._timeout), suppress(RaftError):
            return await self._parts.directory.caught_up()
        return None

    # --- what to repair ---------------------------------------------------------------------------

    def _add_untraced(self, group_ids: Collection[GroupId]) -> None:
        for group_id in group_ids:
            if group_id not in self._parts.storage.recovered:
                self._book.untraced.add(group_id)
                self._hosting.startup.rebuilding(group_id)

    async def _find_untraced(self) -> bool:
        """Find the groups of which the corrupt log may be the only local trace. Return whether the
        list is complete.
        """
        book, me = self._book, self._me
        found = await survey(self._parts)
        self._add_untraced(
            [
                group_id
                for group_id, replicas in found.replicas.items()
                if any(me in chain(e.voters, e.outgoing, e.learners) for e in replicas.values())
            ]
        )
        directory = await self._directory() if book.has_placement else None
        if directory is not None:
            self._add_untraced([g for g, row in directory.groups.items() if me in row["nodes"]])
        causes = [f"node {node_id} {why}" for node_id, why in sorted(found.silent.items())]
        if found.down:
            causes.append(f"there is no contact with {name_nodes(found.down)}")
        if book.has_placement and directory is None:
            causes.append("the group directory is not available")
        book.log_obstacle = ", and ".join(causes) or None
        return not causes

    def _select(self, corrupt: dict[GroupId, StorageError]) -> list[GroupId]:
        """Return the replicas that may be removed, and record why the others may not."""
        book, due = self._book, [*filter(self._book.is_removing, self._book.pending)]
        since = _now() - 1000 * REMEMBERED_SECONDS
        recent = [each for each in book.history() if each.time >= since]
        counts, paths = Counter(each.group_id for each in recent), {each.path for each in recent}
        for group_id, error in corrupt.items():
            if book.is_removing(group_id):
                continue
            by_hand = f"run `{command_for(self._parts, group_id)}`"
            if book.files is None:
                text = "a custom storage cannot set its files aside: see docs/troubleshooting.md"
            elif group_id in book.requested or book.is_all_requested:
                text = None
            elif group_id not in PLACED_IDS:
                text = f"a numbered group is rebuilt only on request: {by_hand}"
            elif not book.is_automatic:
                text = f"`auto_repair` is off: {by_hand}"
            elif counts[group_id] >= REPAIRS_MAX:
                text = (
                    f"it was rebuilt {counts[group_id]} times within a day, so the disk may be"
                    f" failing. Replace the disk, or {by_hand}"
                )
            elif error.path not in paths and len(paths) >= FILES_MAX:
                text = (
                    f"{len(paths)} other files were corrupt within a day, so the disk may be"
                    f" failing. Replace the disk, or {by_hand}"
                )
            else:
                text = None
                paths.add(error.path)
            if text is None:
                due.append(group_id)
            else:
                self._block(group_id, text, is_final=True)
        return sorted(due)

    # --- steps 1 to 3 -----------------------------------------------------------------------------

    async def _remove_all(
        self, group_ids: Sequence[GroupId], corrupt: dict[GroupId, StorageError]
    ) -> None:
        book, health = self._book, await check_health(self._parts, group_ids)
        databases = [
            each
            for each in group_ids
            if not book.is_removing(each) and corrupt[each].path.endswith(".db")
        ]
        undecided = await check_databases(self._parts, databases, health)
        group_ids = [each for each in group_ids if each not in undecided]
        is_stray = any(each in PLACED_IDS and health[each].why_not for each in group_ids)
        directory = await self._directory() if is_stray else None
        gone = {each for each in group_ids if self._is_gone(each, health[each], directory)}
        for group_id in {*group_ids} - gone:
            if health[group_id].why_not is not None:
                self._block_without_majority(group_id, health[group_id])
        able = [each for each in group_ids if each in gone or health[each].why_not is None]
        able = await self._with_space(able, gone)
        begun = list[Repair]()
        for group_id in able:
            if not book.is_removing(group_id):
                begun += self._begin(group_id, corrupt[group_id], health[group_id])
        await self._store(begun)
        for repair in begun:
            book.requested.pop(repair.group_id, None)
            if repair.step == "removing":
                self._hosting.startup.rebuilding(repair.group_id)
                label = label_of(self._parts, repair.group_id)
                _log.warning("rebuilding the replica of group %s: %s", label, repair.reason)
        await self._files.keep_logs(each for each in able if self._is_in_log(book.pending[each]))
        removed = list[Repair]()

        async def remove(group_id: GroupId) -> None:
            repair = book.pending[group_id]
            try:
                await self._remove(repair, None if group_id in gone else health[group_id], call)
            except RaftError as error:
                self._block(group_id, f"{explain(error)}. The node keeps trying")
            else:
                is_member = repair.is_member and group_id not in gone
                removed.append(attrs.evolve(repair, step="rejoining", is_member=is_member))

        async with self._calling() as call, trio.open_nursery() as nursery:
            for group_id in able:
                nursery.start_soon(remove, group_id)
        await self._store(removed)

    def _is_in_log(self, repair: Repair) -> bool:
        found = self._parts.storage.recovered.get(repair.group_id)
        is_failed = found is None or found.failure is not None
        return is_failed or self._files.is_in_log(repair.group_id, repair.path)

    def _is_gone(self, group_id: GroupId, health: Health, directory: Directory | None) -> bool:
        """Return whether there is no group that could commit a removal, and none is wanted."""
        if group_id == DIRECTORY:
            return False
        if group_id in self._book.abandoned and health.is_last:
            return True
        if directory is None or group_id not in PLACED_IDS or group_id in directory.groups:
            return False
        # Otherwise the directory may have been re-created without this group.
        is_deleted = group_id in directory.todo.get(self._me, {})
        return is_deleted or (health.is_last and self._hosting.key_of(group_id) is None)

    def _block_without_majority(self, group_id: GroupId, health: Health) -> None:
        if health.is_last:
            text = (
                "no other node has a replica, so these files are the last copy. Copy the data"
                " directory, and restore from a backup (docs/backup.md)"
            )
            if group_id != DIRECTORY:
                text += f", or give the group up: `{command_for(self._parts, group_id)} --abandon`"
        elif health.group and not health.group.has_majority({*self._parts.peers}):
            text = (
                "the group has too few other voters to remove it. Stop all nodes and run `trioraft"
                " recover` with all their data directories (docs/backup.md). The repair then"
                " continues"
            )
        elif health.unsound:
            text = (
                f"the group has no healthy majority without it, because {health.why_not}. Its files"
                " stay in place. To rebuild a database from its node's own snapshot and log, see"
                ' "the database is corrupt" in docs/troubleshooting.md'
            )
        else:
            text = (
                f"the group has no healthy majority without it, because {health.why_not}. Its files"
                " stay in place until it has one. If that majority is lost for good, see `trioraft"
                " recover` in docs/backup.md"
            )
        self._block(group_id, text, is_final=health.is_last)

    async def _with_space(
        self, group_ids: list[GroupId], gone: Collection[GroupId]
    ) -> list[GroupId]:
        """Return the groups for whose second copy the disk has space."""
        measured = await self._files.sizes(group_ids) if group_ids else None
        sizes, free = measured or (dict.fromkeys(group_ids, 0), SPARE_BYTES)
        fitting, free = list[GroupId](), 0 if self._parts.storage.is_full else free
        for group_id in group_ids:
            if group_id in gone or self._book.is_removing(group_id):
                fitting.append(group_id)
            elif (needed := sizes[group_id] + SPARE_BYTES) <= free:
                fitting.append(group_id)
                free -= sizes[group_id]
            else:
                text = (
                    f"a second copy needs {math.ceil(needed / 2**20):,} MiB of free space. Free"
                    f" some, for example in {self._files.path}, and the repair continues"
                )
                self._block(group_id, text)
        return fitting

    def _begin(self, group_id: GroupId, error: StorageError, health: Health) -> list[Repair]:
        """Return the journal entries that start a repair, and end the one that it supersedes."""
        newest = None if health.group is None else health.group.newest
        before = self._book.pending.get(group_id)
        is_voter = newest is not None and self._me in chain(newest.voters, newest.outgoing)
        is_learner = newest is not None and self._me in newest.learners
        repair = Repair(
            group_id=group_id,
            time=_now(),
            path=error.path,
            reason=explain(error),
            is_learner=before.is_learner if before else is_learner,
            is_member=before.is_member if before else is_voter or is_learner,
        )
        while (group_id, repair.time) in self._files.repairs:
            repair = attrs.evolve(repair, time=repair.time + 1)
        return [repair] if before is None else [attrs.evolve(before, step="done"), repair]

    async def _remove(self, repair: Repair, health: Health | None, call: _Call) -> None:
        """Steps 2 and 3. Without `health`, there is no group to ask."""
        group_id, replicas = repair.group_id, self._parts.replicas
        async with replicas.stopped(group_id):
            own = self._hosting.key_of(group_id)
            found = self._parts.storage.recovered.get(group_id)
            is_damaged = found is None or found.failure is not None
            key, barred = own or GroupKey(group_id), None
            if health is None:
                barred = None if is_damaged else EVERY_NUMBER  # the default for a damaged one
            else:
                arguments = group_id, self._me, sorted(health.healthy)
                with trio.move_on_after((RELEASE_TIMEOUTS + 2) * self._timeout) as waiting:
                    released = await call(health.healthy, "release-replica", *arguments)
                if waiting.cancelled_caught:
                    raise PlacementError("its leader has not confirmed the removal")
                if own is not None and own.incarnation > released["incarnation"]:
                    raise PlacementError("the other replicas are from before its recovery")
                # An intact record proves that the replica never ran in a later incarnation.
                if is_damaged or key.incarnation == released["incarnation"]:
                    key = GroupKey(group_id, released["incarnation"])
                    barred = EntryId(*released["barred"])
            await self._files.move(repair)
            await self._parts.storage.remove_group(key, barred)
        self._book.abandoned.discard(group_id)
        self._announced.discard(group_id)

    @asynccontextmanager
    async def _calling(self) -> AsyncIterator[_Call]:
        """Yield a function that calls a group's leader, with one connection per peer."""
        parts, links, lock = self._parts, dict[NodeId, Connection](), trio.Lock()

        async def _keep(peer: NodeId, task_status: trio.TaskStatus[Connection]) -> None:
            address = parts.book.addresses().get(peer, "")
            async with parts.connect(peer, address) as link:
                task_status.started(link)
                await trio.sleep_forever()

        async def call(members: Collection[NodeId], method: str, *arguments: Any) -> Any:
            peer = min(members)
            for _ in range(3):
                async with lock:
                    if peer not in links:
                        links[peer] = cast(Connection, await nursery.start(_keep, peer))
                response = await links[peer].call(method, *arguments)
                if "leader" not in response:
                    return response
                if (peer := response["leader"]) in (None, self._me):
                    break
            raise PlacementError("the group is electing a leader")

        async with trio.open_nursery() as nursery:
            yield call
            nursery.cancel_scope.cancel()

    # --- steps 4 and 5 ----------------------------------------------------------------------------

    async def _rejoin_all(self) -> None:
        book = self._book
        joining = [
            each
            for each in book.pending.values()
            if each.step == "rejoining" and book.corruption(each.group_id) is None
        ]
        done = [
            each for each in joining if each.group_id == DIRECTORY and await self._join_directory()
        ]
        if named := [e for e in joining if e.group_id in PLACED_IDS and e.group_id != DIRECTORY]:
            done += await self._join_named(named)
        for repair in joining:
            if repair.group_id not in PLACED_IDS:
                try:
                    done += [repair] * await self._join_numbered(repair)
                except RaftError as error:
                    self._block(repair.group_id, f"{explain(error)}. The node keeps trying")
        await self._store([attrs.evolve(each, step="done") for each in done])
        for repair in done:
            self._hosting.startup.rebuilt(repair.group_id)
            label = label_of(self._parts, repair.group_id)
            text = "the repair of group %s is done; its former files are in %s"
            _log.warning(text, label, self._files.path)

    def _has_caught_up(self, group_id: GroupId, *, as_voter: bool) -> bool:
        key = self._hosting.key_of(group_id)
        if (group := key and self._hosting.find(key)) is None:
            failure = self._hosting.failure_of(group_id)
            if failure is not None:
                text = f"the new replica has failed: {explain(failure)}. Correct that, and restart"
                self._block(group_id, text, is_final=True)
            return False
        core = group.core
        return (
            core.has_place
            and group.leader is not None
            and (not as_voter or core.configuration.is_voter(self._me))
            and group.applier.applied_index >= core.configuration.index
        )

    async def _join_directory(self) -> bool:
        """Let placement replace the directory replica. Return whether that has caught up."""
        if self._restart_placement is None:
            return True
        if self._hosting.key_of(DIRECTORY) is None:
            await self._restart_placement()
        return self._has_caught_up(DIRECTORY, as_voter=False)

    async def _join_named(self, repairs: Sequence[Repair]) -> list[Repair]:
        """Have placement add the replicas again. Return the repairs that are done."""
        if not self._book.has_placement:
            return [*repairs]
        if (directory := await self._directory()) is None:
            for repair in repairs if DIRECTORY not in self._book.pending else ():
                text = "the group directory is not available: start a majority of its voters"
                self._block(repair.group_id, text)
            return []
        rows = {each.group_id: directory.groups.get(each.group_id) for each in repairs}
        wanted = {each for each, row in rows.items() if row and self._me in row["nodes"]}
        wanted -= {each.group_id for each in repairs if self._is_abandoned(each)}
        if new := wanted - self._announced:
            here = sorted(each for each in new if self._hosting.key_of(each) is not None)
            with trio.move_on_after(4 * self._timeout):
                await directory.compare(self._me, dict.fromkeys(new.difference(here), 0), here)
                self._announced |= new
        for group_id in wanted:
            self._book.obstacles.pop(group_id, None)
        return [
            each
            for each in repairs
            if each.group_id not in wanted
            or (
                self._has_caught_up(each.group_id, as_voter=True)
                and each.group_id in self._announced
                and each.group_id not in directory.changing
            )
        ]

    def _is_abandoned(self, repair: Repair) -> bool:
        found = self._parts.storage.recovered.get(repair.group_id)
        return found is not None and found.barred == EVERY_NUMBER

    async def _join_numbered(self, repair: Repair) -> bool:
        """Join a numbered group, and ask its leader for the former role. Return whether the replica
        has it.
        """
        group_id, hosting = repair.group_id, self._hosting
        if not repair.is_member:
            return True
        if self._has_caught_up(group_id, as_voter=not repair.is_learner):
            return True
        health = (await check_health(self._parts, [group_id]))[group_id]
        if health.is_last:
            return True  # the group was removed everywhere
        if health.group is None or not health.healthy:
            self._block(group_id, f"the group cannot add it again, because {health.why_not}")
            return False
        await self._parts.replicas.join(GroupKey(group_id, health.group.newest.incarnation))
        if group_id not in hosting.opened and not hosting.can_open(group_id):
            text = "only the application can open the new replica: restart the node"
            self._block(group_id, text, is_final=True)
        elif hosting.failure_of(group_id) is None:
            self._book.obstacles.pop(group_id, None)
            arguments = group_id, self._me, repair.is_learner
            async with self._calling() as call:
                # The change continues after the timeout, and a second one is rejected meanwhile.
                with trio.move_on_after(self._timeout), suppress(RaftError):
                    await call(health.healthy, "readmit-replica", *arguments)
        return False


_Call = Callable[..., Awaitable[Any]]


def _now() -> int:
    return int(time.time() * 1000)
