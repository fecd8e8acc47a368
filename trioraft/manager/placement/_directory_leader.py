"""The work of the node that leads the group directory: starts moves, and chooses its members.

The `Reconciler` calls it, and `_reconciler` lists the rules that it follows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final

import trio

from ..._errors import RaftError
from ..._types import NodeId
from ...client import PlannedMove
from ...group import RaftGroup
from .._config import PlacementConfig
from .._parts import NodeParts
from ._local import applied_index
from ._moves import check_remaining, first_moves, start_moves
from ._plan import Planner
from ._progress import MOVES_MAX, why_nothing_moves
from ._voters import choose_voters

_PLAN_INTERVAL: Final = 1.0
"""The minimum time in seconds between two plans with the same inputs."""

_GAP_MAX: Final = 10.0
"""After a gap of this many seconds between checks, the directory's leader discards its record of
how long nodes have been unreachable.
"""


class DirectoryLeader:
    """Plans moves and replaces unreachable nodes. None of its state has to survive it."""

    def __init__(
        self,
        parts: NodeParts,
        config: PlacementConfig,
        log_failure: Callable[[object, Exception], None],
    ) -> None:
        self._config, self._local, self._log_failure = config, parts.directory, log_failure
        self._me: Final = parts.node_id
        self._releasing = parts.repairs.releasing
        self._is_changing = False
        """Whether this node is currently changing the directory's membership."""
        self._silent_since = dict[NodeId, float]()
        self._returned = dict[NodeId, int]()
        self._checked_at = -math.inf
        self._moves = list[PlannedMove]()
        self._purpose: object = None
        """The inputs of the current plan. A change discards the plan."""
        self._planned = -1, -math.inf
        """The directory's applied index and the time at the last planning."""

    async def lead(self, group: RaftGroup, nursery: trio.Nursery) -> bool:
        """Plan and start moves. Return whether to check again soon."""
        directory, live = self._local.directory, self._local.live()
        gone = self._find_gone(live)
        unfit = gone | directory.draining()
        is_in_order = self._choose_members(group, live, unfit, nursery)
        if not why_nothing_moves(directory, live):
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
        now, nodes = trio.current_time(), self._local.directory.nodes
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
        self,
        group: RaftGroup,
        live: Collection[NodeId],
        unfit: Collection[NodeId],
        nursery: trio.Nursery,
    ) -> bool:
        """Make every node a voter or learner of the directory. Return whether all already are."""
        status, nodes = group.status(), self._local.directory.nodes
        former = {  # have a new replica: remove first, re-add later
            node_id
            for node_id, at in status.replicas.items()
            if node_id in nodes and at.index < nodes[node_id]["joined"]
        } - {self._me}
        wanted = len(self._config.directory or self._local.directory.initial_voters)
        voters = choose_voters(
            self._local.directory,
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
        if not self._is_changing and group.id not in self._releasing:
            self._is_changing = True
            nursery.start_soon(self._change_directory, group, voters, learners)
        return False

    async def _change_directory(
        self, group: RaftGroup, voters: Collection[NodeId], learners: Collection[NodeId]
    ) -> None:
        try:
            await check_remaining(group, voters, self._me)
            await group.change_membership(voters=voters, learners=learners)
        except RaftError as error:
            self._log_failure("directory", error)
        finally:
            self._is_changing = False

    async def _move(
        self, group: RaftGroup, live: frozenset[NodeId], gone: frozenset[NodeId]
    ) -> None:
        """Start the moves that can run now."""
        directory = self._local.directory
        marks = directory.leaving, {**directory.decommissioned}, {**directory.locations}
        purpose = live, gone, directory.is_balancing, marks
        if purpose != self._purpose:
            self._purpose, self._moves, self._planned = purpose, [], (-1, -math.inf)
        applied, now, (planned, planned_at) = (
            applied_index(group),
            trio.current_time(),
            self._planned,
        )
        if not self._moves and applied != planned and now >= planned_at + _PLAN_INTERVAL:
            self._planned = applied, now
            planner = Planner(directory, live, leaving=directory.leaving, gone=gone)
            moves = planner.moves(is_balancing=directory.is_balancing)
            self._moves = first_moves(directory, moves, MOVES_MAX)
            if directory.is_balancing and not self._moves and not directory.changing:
                await directory.balanced()
        self._moves = await start_moves(directory, self._moves, live)
