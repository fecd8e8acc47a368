"""Takes a node out of the cluster: decommissions it, and checks that it may be forgotten.

A decommission is only a mark in the group directory, on which the directory's leader acts
(`_directory_leader`). This module sets the mark, and reports what the node still holds.

The directory knows nothing about numbered groups, so every reachable node is asked for the groups
that have the node as a member. A numbered group whose nodes are all down goes unnoticed.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final, cast

import attrs
import trio

from ..._errors import (
    BusyError,
    ConfigError,
    NotLeaderError,
    PlacementError,
    RaftError,
    check_flag,
    repr_of,
)
from ..._types import DIRECTORY, GroupId, NodeId
from ...client import (
    PLACED_IDS,
    STALL_SECONDS,
    PlannedMove,
    Progress,
    describe_blocked,
)
from .._config import PlacementConfig
from .._parts import NodeParts
from ._advice import decommission_steps, needs_new_node
from ._directory import Directory, joiners
from ._progress import MOVES_MAX, blocked_move, remaining_moves, why_nothing_moves, why_voter_stays

GROUPS_MAX: Final = 1000
"""The most groups in one response."""

_ASK_SECONDS: Final = 3.0
_REGISTER_SECONDS: Final = 10.0
_PAUSE: Final = 0.5

_REUSE_SECONDS: Final = 0.005
"""How long a report is reused, per pending move. A report costs a plan and a survey of all groups,
so at a fixed rate their total cost would be quadratic. A move takes longer than this, so the end is
not reported late.
"""


class Decommissioner:
    """One node's part in a decommission or a rebalance that a caller follows."""

    def __init__(self, parts: NodeParts, config: PlacementConfig) -> None:
        self._parts, self._config = parts, config
        self._deleting = dict[NodeId, tuple[int, float]]()
        """Per decommissioned node, how many replicas it has yet to delete, and since when."""
        self._reports = dict[NodeId | None, tuple[Progress, object, float]]()
        """The latest report per node, or None for a rebalance, with its inputs and its expiry."""

    async def begin(self, node_id: NodeId, force: bool) -> None:
        """Mark a node as decommissioned, unless some group could not leave it."""
        check_flag("force", force)
        deadline = trio.current_time() + STALL_SECONDS
        while True:
            directory = await self._read_directory()
            _check_known(directory, node_id)
            if node_id in directory.decommissioned and not force:
                return
            live = self._parts.directory.live()
            if not directory.nodes.keys() - directory.draining() - {node_id}:
                raise PlacementError(
                    f"no node would be left without node {node_id}: add another one first"
                )
            try:
                moves = [] if force else await self._moves_off(directory, node_id)
            except BusyError:
                if trio.current_time() >= deadline:
                    raise
                await trio.sleep(_PAUSE)
                continue
            if not (blocked := [move for move in moves if move.is_blocked]):
                break
            needs_node = needs_new_node(directory, live, node_id)
            # A node that is restarting may be all that is missing, but cannot replace itself.
            awaited = directory.nodes.keys() - live - ({node_id} if needs_node else set())
            if not awaited or trio.current_time() >= deadline:
                step = "Add a node first (docs/deployment.md)" if needs_node else "Resolve this"
                raise PlacementError(
                    f"node {node_id} was not decommissioned: {describe_blocked(blocked)}. {step},"
                    " or pass --force (force=True): groups then lose replicas or zone safety,"
                    " and those that still cannot move are left behind, even a last copy"
                )
            await trio.sleep(_PAUSE)
        await directory.upgrade()
        await directory.decommission(node_id, force)

    async def cancel(self, node_id: NodeId) -> None:
        """See `MultiRaftManager.cancel_decommission`."""
        directory = await self._read_directory()
        _check_known(directory, node_id)
        if node_id in directory.decommissioned:
            await directory.cancel_decommission(node_id)
        # A node that has just restarted must register again before a rebalance includes it.
        with trio.move_on_after(_REGISTER_SECONDS):
            while self._parts.peers.is_live(node_id) and (  # noqa: ASYNC110  # no event for this
                node_id not in directory.nodes or node_id in directory.unlocated()
            ):
                await trio.sleep(_PAUSE)

    async def progress(self, node_id: NodeId) -> Progress:
        """Report what must happen before a decommissioned node may be stopped.

        Raises:
            PlacementError: the node is not decommissioned.
        """
        directory = await self._read_directory()
        _check_known(directory, node_id)
        if (report := self._recall(node_id, directory)) is not None:
            return report
        moves = await self._moves_off(directory, node_id)
        if node_id not in directory.decommissioned:
            raise PlacementError(f"the decommission of node {node_id} was cancelled")
        live = self._parts.directory.live()
        blocked = {move.group: move for move in moves if move.is_blocked}
        status = self._parts.replicas.get(DIRECTORY).status()
        obstacle = ""
        if pending := _describe_pending(moves):
            obstacle = why_nothing_moves(directory, live)
        elif DIRECTORY in blocked:  # not even force leaves it behind
            obstacle = describe_blocked([blocked[DIRECTORY]])
        elif node_id in live and (stalled := _stalled_last_copies(directory, node_id, blocked)):
            obstacle = describe_blocked(stalled)  # nor these: the new replica may only be slow
        elif node_id in status.voters | status.outgoing:
            pending = f"node {node_id} is handing over its vote in the group directory"
        elif node_id in live and self._is_deleting(directory, node_id):
            pending = f"node {node_id} is deleting its former replicas"
        report = _progress(pending, obstacle, blocked.values(), directory.decommissioned[node_id])
        self._remember(node_id, directory, report, len(moves) - len(blocked))
        return report

    async def rebalance_progress(self) -> Progress:
        """Report what is left of the current rebalance."""
        directory, live = await self._read_directory(), self._parts.directory.live()
        if (report := self._recall(None, directory)) is not None:
            return report
        moves = remaining_moves(
            directory, live, directory.leaving, is_balancing=directory.is_balancing
        )
        blocked = [move for move in moves if move.is_blocked]
        obstacle = why_nothing_moves(directory, live) if moves or directory.is_balancing else ""
        pending = _describe_pending(moves)
        if pending and len(moves) >= MOVES_MAX:
            pending = f"at least {pending}"
        report = _progress(pending, obstacle, blocked, False)
        self._remember(None, directory, report, len(moves) - len(blocked))
        return report

    def _remember(
        self, subject: NodeId | None, directory: Directory, report: Progress, moves: int
    ) -> None:
        """Keep a report on which its follower only continues to wait."""
        if report["pending"] and not report["obstacle"]:
            expiry = trio.current_time() + _REUSE_SECONDS * moves
            self._reports[subject] = report, self._inputs(directory), expiry

    def _recall(self, subject: NodeId | None, directory: Directory) -> Progress | None:
        if subject in self._reports:
            report, inputs, expiry = self._reports[subject]
            if trio.current_time() < expiry and inputs == self._inputs(directory):
                return report
            del self._reports[subject]
        return None

    def _inputs(self, directory: Directory) -> object:
        marks = [*directory.leaving], {**directory.decommissioned}
        return self._parts.directory.live(), directory.is_balancing, marks

    async def check_released(self, node_id: NodeId, *, force: bool) -> None:
        """Raise `ConfigError` unless placement no longer needs a node.

        A drained node stays a learner of the directory until it is found silent, so wait for that.

        Args:
            force: ignore the named groups that it holds.
        """
        with trio.move_on_after(_ASK_SECONDS), suppress(RaftError):  # or use the local state
            await self._parts.directory.caught_up()
        if (directory := _local_directory(self._parts)) is None:
            return
        if not force and (held := _held_by(directory, node_id)):
            only = [each for each in held if _is_only_holder(directory, each, node_id)]
            names = [repr(directory.groups[each]["name"]) for each in only or held]
            steps = decommission_steps(directory, self._parts.directory.live(), node_id)
            raise ConfigError(
                f"node {node_id} has {'the only' if only else 'a'} replica of"
                f" {_groups(len(names))}: {', '.join(names[:10])}{', ...' * (len(names) > 10)}."
                f" Either {steps}, or pass --force (force=True) to give these replicas up, even a"
                " last copy"
            )
        hosting = self._parts.hosting
        is_drained = node_id in directory.draining() or node_id not in directory.nodes
        with trio.move_on_after(STALL_SECONDS if is_drained else 0):
            while node_id in hosting.members_of(DIRECTORY):  # noqa: ASYNC110  # no event for this
                await trio.sleep(_PAUSE)
        if node_id in hosting.members_of(DIRECTORY):
            step = "stop it" if is_drained else f"run `trioraft decommission {node_id}`"
            raise ConfigError(f"node {node_id} is a member of the group directory: {step} first")

    async def _moves_off(self, directory: Directory, node_id: NodeId) -> list[PlannedMove]:
        """Return a move, which may be blocked, for each group that still depends on a node."""
        found = await survey_groups(self._parts, node_id)
        moves = remaining_moves(
            directory,
            self._parts.directory.live(),
            directory.leaving,
            decommissioning=node_id,
            is_balancing=False,
        )
        moves = [move for move in moves if move.out == node_id]
        held = {*_held_by(directory, node_id)}
        for group_id in sorted((found | held) - {move.group for move in moves}):
            if group_id not in PLACED_IDS:
                moves.append(blocked_move(group_id, "", node_id, _NUMBERED))
            elif group_id in held or group_id in directory.changing:
                # Its move is beyond the end of the plan, or a later change has hidden it.
                name = directory.groups[group_id]["name"]
                moves.append(
                    PlannedMove(group=group_id, name=name, out=node_id, into=None, reason="")
                )
        voters = self._parts.replicas.get(DIRECTORY).status().voters
        wanted = len(self._config.directory or directory.initial_voters)
        if reason := why_voter_stays(
            directory, voters, wanted, self._parts.directory.live(), node_id
        ):
            moves.append(blocked_move(DIRECTORY, "directory", node_id, reason))
        return moves

    def _is_deleting(self, directory: Directory, node_id: NodeId) -> bool:
        """Whether a node is still deleting replicas. It keeps those that are corrupt or stopped."""
        count, now = len(directory.todo.get(node_id, ())), trio.current_time()
        if count != self._deleting.get(node_id, (None,))[0]:
            self._deleting[node_id] = count, now
        return count > 0 and now < self._deleting[node_id][1] + STALL_SECONDS

    async def _read_directory(self) -> Directory:
        with trio.move_on_after(STALL_SECONDS):
            return await self._parts.directory.caught_up()
        raise NotLeaderError(
            None, "the group directory has no quorum: `trioraft explain directory` says why"
        )


_NUMBERED: Final = (
    "it is a numbered group, which placement never moves; change its members, or remove it"
)


def groups_with(parts: NodeParts, node_id: NodeId) -> list[GroupId]:
    """Return the first groups that have a node as a member, as far as this node knows."""
    hosting, directory = parts.hosting, _local_directory(parts)
    local = [
        group_id
        for group_id in hosting.groups_with(node_id)
        if group_id != DIRECTORY
        and parts.node_id in hosting.members_of(group_id)
        and not (group_id in hosting.running and hosting.running[group_id].core.is_removed)
    ]
    return sorted({*local, *(_held_by(directory, node_id) if directory is not None else ())})[
        :GROUPS_MAX
    ]


def _local_directory(parts: NodeParts) -> Directory | None:
    group = parts.hosting.handles.get(DIRECTORY)
    return None if group is None else cast(Directory, group.machine)


async def survey_groups(parts: NodeParts, node_id: NodeId) -> set[GroupId]:
    """Return the groups that have a node as a member, according to all live nodes.

    Raises:
        BusyError: a live node is too busy to respond, so the list could lack a group.
    """
    found, busy = {*groups_with(parts, node_id)}, list[NodeId]()

    async def ask(peer: NodeId, address: str) -> None:
        try:
            with trio.fail_after(_ASK_SECONDS):
                async with parts.connect(peer, address) as link:
                    found.update(await link.call("groups-with", node_id))
        except (BusyError, trio.TooSlowError):
            busy.append(peer)
        except RaftError:
            pass  # it is older, or has just died

    async with trio.open_nursery() as nursery:
        for peer, address in parts.book.addresses().items():
            if peer != parts.node_id and parts.peers.is_live(peer):
                nursery.start_soon(ask, peer, address)
    for peer in filter(parts.peers.is_live, busy):
        raise BusyError(f"node {peer} is too busy to list the groups of node {node_id}: retry")
    return found


def _is_only_holder(directory: Directory, group_id: GroupId, node_id: NodeId) -> bool:
    """Return whether a node has a group's only replica, before or after any move in flight."""
    nodes, change = directory.groups[group_id]["nodes"], directory.changing.get(group_id)
    before = {*nodes} if change is None else {*nodes, change["out"]} - {None, *joiners(change)}
    return nodes == [node_id] or before == {node_id}


def _stalled_last_copies(
    directory: Directory, node_id: NodeId, blocked: dict[GroupId, PlannedMove]
) -> list[PlannedMove]:
    return [
        move
        for group_id, move in blocked.items()
        if directory.why_stalled(group_id) and _is_only_holder(directory, group_id, node_id)
    ]


def _held_by(directory: Directory, node_id: NodeId) -> list[GroupId]:
    moving = {each for each, change in directory.changing.items() if change["out"] == node_id}
    return [
        group_id
        for group_id, row in directory.groups.items()
        if node_id in row["nodes"] or group_id in moving
    ]


def _check_known(directory: Directory, node_id: object) -> None:
    known = {*directory.nodes, *directory.decommissioned, *directory.leaving}
    if type(node_id) is not int or node_id not in known:
        raise ConfigError(
            f"placement is not enabled on node {repr_of(node_id)}, only on:"
            f" {', '.join(map(str, sorted(directory.nodes)))}"
        )


def _progress(
    pending: str, obstacle: str, blocked: Collection[PlannedMove], is_forced: bool
) -> Progress:
    rows = [attrs.asdict(move) for move in [*blocked][:GROUPS_MAX]]
    return {"pending": pending, "obstacle": obstacle, "blocked": rows, "is_forced": is_forced}


def _describe_pending(moves: Collection[PlannedMove]) -> str:
    """Count the groups that can move. Name the first, which shows a move that hangs."""
    blocked = {move.group for move in moves if move.is_blocked}
    names = list({move.name: None for move in moves if move.group not in blocked})
    return f"{_groups(len(names))} left to move, starting with {names[0]!r}" if names else ""


def _groups(count: int) -> str:
    return f"{count:,} group{'s' * (count != 1)}"
