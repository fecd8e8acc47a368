"""Polls ``GET /status`` on all nodes to track leaders, commit rates and replica digests.

Each new (group, term, leader) counts as one election. A term that starts and ends between two polls
is missed, so the count is a lower bound.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter
from typing import Any

import attrs
import trio

from launcher.http_client import HttpConnection, HttpResponse, NoResponseError, NotSentError
from launcher.node_process import HOST, NodeProcess, NodeState
from launcher.nodes import ClusterNodes

POLL_SECONDS = 0.25
_RESPONSE_SECONDS = 1.0
_SAMPLES_MAX = 200_000


@attrs.define
class NodeView:
    """The observer's knowledge of one node."""

    node_id: int
    groups: dict[int, dict[str, Any]] = attrs.Factory(dict)
    """The node's replicas, from its last response."""
    responded: bool = False
    """Whether the last poll got a response."""
    commit_rate: float = 0.0
    """Entries committed per second in all groups, between the last two polls."""
    syncs_by_incarnation: dict[int, int] = attrs.Factory(dict)
    """The last seen number of log syncs, by node incarnation."""
    counters_by_incarnation: dict[int, dict[str, int]] = attrs.Factory(dict)
    """The last seen counters, by node incarnation. Events between the last poll and a kill are
    lost.
    """
    restored: int = 0
    """The number of replicas that already had a snapshot at the first poll after a start."""
    _polled_at: float = 0.0

    @property
    def led(self) -> int:
        """The number of groups that the node reports leading."""
        return (
            sum(1 for group in self.groups.values() if group["role"] == "leader")
            if self.responded
            else 0
        )

    @property
    def syncs(self) -> int:
        """The number of syncs, summed across restarts."""
        return sum(self.syncs_by_incarnation.values())

    def counted(self, name: str) -> int:
        """Return one of the node's counters, summed across restarts."""
        return sum(counters[name] for counters in self.counters_by_incarnation.values())

    def take(self, status: dict[str, Any], now: float) -> None:
        """Store the node's status."""
        groups = {int(group_id): group for group_id, group in status["groups"].items()}
        incarnation = status["node"]["incarnation"]
        is_same_incarnation = incarnation in self.syncs_by_incarnation
        if not is_same_incarnation:
            self.restored += sum(1 for group in groups.values() if group["snapshot"] > 0)
        committed = sum(
            max(0, group["commit"] - self.groups[group_id]["commit"])
            for group_id, group in groups.items()
            if group_id in self.groups
        )
        self.commit_rate = (
            committed / max(now - self._polled_at, 1e-3) if is_same_incarnation else 0.0
        )
        self.groups, self.responded, self._polled_at = groups, True, now
        self.syncs_by_incarnation[incarnation] = status["syncs"]
        self.counters_by_incarnation[incarnation] = status["counters"]


class Observer:
    """The observer's knowledge of all nodes."""

    def __init__(self, nodes: ClusterNodes, log: Callable[[str], None]) -> None:
        self._nodes, self._log = nodes, log
        self.views = {node_id: NodeView(node_id) for node_id in nodes.nodes}
        self.violations: list[str] = []
        """A message for each invariant violation."""
        self.diverged = False
        """Whether two replicas had different digests at the same index."""
        # The keys include the incarnation, because a re-created group is a different group.
        self._leaders: dict[tuple[int, int, int], int] = {}
        self._current: dict[int, tuple[int, int]] = {}
        self._digests: dict[tuple[int, int, int], tuple[str, int]] = {}

    @property
    def elections(self) -> int:
        """The elections that were seen, the first one of each group included."""
        return len(self._leaders)

    async def run(self) -> None:
        """Poll all nodes until cancelled."""
        async with trio.open_nursery() as nursery:
            for node in self._nodes.nodes.values():
                nursery.start_soon(self._watch, node)

    async def _watch(self, node: NodeProcess) -> None:
        view = self.views[node.node_id]
        async with HttpConnection(HOST, node.http_port) as connection:
            while True:
                if (
                    node.state in (NodeState.UP, NodeState.STARTING)
                    and (response := await _get_status(connection)) is not None
                ):
                    self.take(node.node_id, response.json(), trio.current_time())
                else:
                    view.responded, view.commit_rate = False, 0.0
                await trio.sleep(POLL_SECONDS)

    def take(self, node_id: int, status: dict[str, Any], now: float) -> None:
        """Store one node's status, and check it against everything seen before."""
        view = self.views[node_id]
        view.take(status, now)
        for group_id, group in view.groups.items():
            self._check_leader(node_id, group_id, group)
            self._check_digest(node_id, group_id, group)
            if group["failure"]:
                self._violation(f"group {group_id} failed on node {node_id}: {group['failure']}")

    def _check_leader(self, node_id: int, group_id: int, group: dict[str, Any]) -> None:
        """Record a leader, and check Election Safety: at most one leader per term."""
        if group["role"] != "leader":
            return
        known = self._leaders.setdefault((group_id, group["incarnation"], group["term"]), node_id)
        if known != node_id:
            self._violation(
                f"two leaders: nodes {known} and {node_id} both led group {group_id} in term"
                f" {group['term']}"
            )
        before = self._current.get(group_id)
        if before is None or before < (group["incarnation"], group["term"]):
            self._current[group_id] = (group["incarnation"], group["term"])
            self._log(f"group {group_id}: node {node_id} elected in term {group['term']}")

    def _check_digest(self, node_id: int, group_id: int, group: dict[str, Any]) -> None:
        """Check that replicas at the same index have the same digest."""
        if len(self._digests) >= _SAMPLES_MAX:
            self._digests.clear()
        place = (group_id, group["incarnation"], group["index"])
        digest, first_node = self._digests.setdefault(place, (group["digest"], node_id))
        if digest != group["digest"]:
            self.diverged = True
            self._violation(
                f"diverged: group {group_id} at index {group['index']}: nodes {first_node} and"
                f" {node_id} have different digests"
            )

    def _violation(self, text: str) -> None:
        if text not in self.violations:
            self.violations.append(text)
            self._log(text)

    def leader_row(self, group_id: int) -> dict[str, Any] | None:
        """Return the last status of the group's leader. If two nodes claim to lead, the higher term
        wins.
        """
        rows = [
            view.groups[group_id]
            for view in self.views.values()
            if view.responded and group_id in view.groups
        ]
        return max(
            (row for row in rows if row["role"] == "leader"), key=itemgetter("term"), default=None
        )

    def members(self, group_id: int) -> list[int]:
        """Return the group's members according to its leader, or all nodes if it has none."""
        row = self.leader_row(group_id)
        return (
            sorted(self.views)
            if row is None
            else sorted({*row["voters"], *row["outgoing"], *row["learners"]})
        )

    def leaderless(self, groups: int) -> list[int]:
        """Return the groups that no node reports leading."""
        return [group_id for group_id in range(1, groups + 1) if self.leader_row(group_id) is None]

    @property
    def keys(self) -> int:
        """The total number of keys, counting the largest replica of each group."""
        most: dict[int, int] = {}
        for view in self.views.values():
            for group_id, group in view.groups.items():
                most[group_id] = max(most.get(group_id, 0), group["keys"])
        return sum(most.values())

    def commits(self) -> dict[int, int]:
        """Return the highest commit index seen for each group."""
        furthest: dict[int, int] = {}
        for view in self.views.values():
            for group_id, group in view.groups.items():
                furthest[group_id] = max(furthest.get(group_id, 0), group["commit"])
        return furthest

    def is_settled(self, groups: int) -> bool:
        """Return whether all nodes respond, all groups have leaders, and all members have
        converged.
        """
        return (
            all(view.responded for view in self.views.values())
            and not self.leaderless(groups)
            and not self.unsettled(groups)
        )

    def unsettled(self, groups: int) -> list[int]:
        """Return the groups in which some member has not applied the whole, identical log."""
        return [group_id for group_id in range(1, groups + 1) if not self._is_equal(group_id)]

    def _is_equal(self, group_id: int) -> bool:
        replicas = [self.views[node_id].groups.get(group_id) for node_id in self.members(group_id)]
        ends = {
            None if replica is None else (replica["applied"], replica["commit"], replica["last"])
            for replica in replicas
        }
        if len(ends) != 1 or (end := ends.pop()) is None:
            return False
        applied, _commit, last = end
        return bool(applied == last)


async def _get_status(connection: HttpConnection) -> HttpResponse | None:
    response = None
    with trio.move_on_after(_RESPONSE_SECONDS):
        try:
            response = await connection.request("GET", "/status")
        except (NotSentError, NoResponseError):
            return None
    return response if response is not None and response.status == 200 else None
