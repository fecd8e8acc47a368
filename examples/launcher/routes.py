"""Where clients send their requests. The routes remember which nodes lead, and which nodes do not
answer.

A stopped node accepts connections and answers nothing. Each client that sends it a request would
wait for its whole time limit. But the clients share these routes. If a node has answered no client
for a while, though some are waiting, it counts as hung. The clients that wait for it give up at
once (the outcome is unknown, as after any time limit). From then on the node gets one request at a
time until it answers.

Members of groups change. A node without a replica of a group says so, and is not asked for that
group for a while.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

import attrs
import trio

SILENCE_SECONDS = 4.0
"""A node counts as hung if it gave no answer for this time, though it was asked. The time is longer
than calls wait for an election.
"""
_ANY_NODE_SHARE = 0.05
"""The share of requests that go to a random node although the leader is known."""
_PROBE_SECONDS = 0.5
"""The pause between two requests to a node that failed."""
_ABSENT_SECONDS = 2.0
"""How long a node that has no replica of a group is not asked for it."""
_LOOK_SECONDS = 0.1


@attrs.define(eq=False)
class Route:
    """One node, as its clients know it."""

    node_id: int
    waiting: dict[trio.CancelScope, float] = attrs.Factory(dict)
    """Requests under way, and since when."""
    heard: float = float("-inf")
    """When the node last answered anything."""
    failed_at: float | None = None
    """When the node last failed to answer; None if it has answered since."""
    absent: dict[int, float] = attrs.Factory(dict)
    """Groups of which the node said that it has no replica, and when it said so."""

    def may_take_one(self, group_id: int, now: float) -> bool:
        """Return whether to send a request: freely while the node answers, one at a time after a
        failure.
        """
        if now < self.absent.get(group_id, float("-inf")) + _ABSENT_SECONDS:
            return False
        return self.failed_at is None or (
            not self.waiting and now >= self.failed_at + _PROBE_SECONDS
        )

    def is_silent(self, now: float) -> bool:
        """Return whether clients wait for this node and none of them got an answer."""
        return any(
            now - max(since, self.heard) > SILENCE_SECONDS for since in self.waiting.values()
        )


class Routes:
    """All nodes, and the leader of each group, as far as the answers told."""

    def __init__(self, node_ids: Iterable[int]) -> None:
        self._routes = {node_id: Route(node_id) for node_id in node_ids}
        self._leaders: dict[int, int] = {}

    def choose(self, group_id: int, rng: random.Random) -> Route | None:
        """Choose a node for a request to that group: mostly its leader, sometimes any node. Return
        None when no node should be asked now.
        """
        now = trio.current_time()
        candidates = [route for route in self._routes.values() if route.may_take_one(group_id, now)]
        if not candidates:
            return None
        leader = self._leaders.get(group_id)
        if (
            leader is not None
            and self._routes[leader] in candidates
            and rng.random() >= _ANY_NODE_SHARE
        ):
            return self._routes[leader]
        return rng.choice(candidates)

    def answered(self, route: Route, group_id: int, leader: bytes) -> None:
        """Note an answer of the node, and the leader that the answer names. If it names none, the
        node is not the leader itself, and nothing else is known.
        """
        route.heard, route.failed_at = trio.current_time(), None
        if leader.isdigit() and int(leader) in self._routes:
            self._leaders[group_id] = int(leader)
        elif self._leaders.get(group_id) == route.node_id:
            del self._leaders[group_id]

    def absent(self, route: Route, group_id: int) -> None:
        """Note that the node answered that it has no replica of the group."""
        self.answered(route, group_id, b"")
        route.absent[group_id] = trio.current_time()

    def failed(self, route: Route) -> None:
        """Note that the node did not answer: it no longer counts as the leader of any group."""
        route.failed_at = trio.current_time()
        self._leaders = {
            group_id: leader
            for group_id, leader in self._leaders.items()
            if leader != route.node_id
        }

    async def watch(self) -> None:
        """Free the clients of silent nodes, until cancelled."""
        while True:
            now = trio.current_time()
            for route in self._routes.values():
                if route.is_silent(now):
                    for scope in route.waiting:
                        scope.cancel()
            await trio.sleep(_LOOK_SECONDS)
