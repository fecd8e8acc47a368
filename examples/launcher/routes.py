"""Request routing for the load generator: tracks leaders and unresponsive nodes.

A paused node accepts connections but never responds, so every client that picks it would wait for a
full timeout. Clients therefore share this state. If a node has pending requests and has not
responded to anyone for a while, those requests are cancelled with an unknown outcome. The node then
gets one probe request at a time until it responds.

Membership changes during a run. A node that reports having no replica of a group is skipped for
that group for a while.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

import attrs
import trio

SILENCE_SECONDS = 4.0
"""A node counts as hung after this long without a response. It is longer than an election."""
_ANY_NODE_SHARE = 0.05
"""The share of requests that go to a random node although the leader is known."""
_PROBE_SECONDS = 0.5
"""The pause between probes of a failed node."""
_ABSENT_SECONDS = 2.0
"""How long to skip a node for a group after it reported having no replica."""
_POLL_SECONDS = 0.1


@attrs.define(eq=False)
class Route:
    """What the clients know about one node."""

    node_id: int
    waiting: dict[trio.CancelScope, float] = attrs.Factory(dict)
    """The requests in flight, with their start times."""
    responded_at: float = float("-inf")
    """The time of the node's last response."""
    failed_at: float | None = None
    """The time of the last failure, or None if the node has responded since."""
    absent: dict[int, float] = attrs.Factory(dict)
    """When the node last reported having no replica, by group id."""

    def is_available(self, group_id: int, now: float) -> bool:
        """Return whether the node may get a request. After a failure, allow one at a time."""
        if now < self.absent.get(group_id, float("-inf")) + _ABSENT_SECONDS:
            return False
        return self.failed_at is None or (
            not self.waiting and now >= self.failed_at + _PROBE_SECONDS
        )

    def is_silent(self, now: float) -> bool:
        """Return whether requests have been pending too long without any response."""
        return any(
            now - max(since, self.responded_at) > SILENCE_SECONDS for since in self.waiting.values()
        )


class Routes:
    """All nodes, and the last known leader of each group."""

    def __init__(self, node_ids: Iterable[int]) -> None:
        self._routes = {node_id: Route(node_id) for node_id in node_ids}
        self._leaders: dict[int, int] = {}

    def choose(self, group_id: int, rng: random.Random) -> Route | None:
        """Choose a node for a request: usually the leader, sometimes a random one. Return None if
        no node is available.
        """
        now = trio.current_time()
        candidates = [route for route in self._routes.values() if route.is_available(group_id, now)]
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

    def responded(self, route: Route, group_id: int, leader: bytes) -> None:
        """Record a response and its leader hint. Without a hint, we only know that this node is not
        the leader.
        """
        route.responded_at, route.failed_at = trio.current_time(), None
        if leader.isdigit() and int(leader) in self._routes:
            self._leaders[group_id] = int(leader)
        elif self._leaders.get(group_id) == route.node_id:
            del self._leaders[group_id]

    def absent(self, route: Route, group_id: int) -> None:
        """Record that the node has no replica of the group."""
        self.responded(route, group_id, b"")
        route.absent[group_id] = trio.current_time()

    def failed(self, route: Route) -> None:
        """Record that the node did not respond, and forget it as a leader."""
        route.failed_at = trio.current_time()
        self._leaders = {
            group_id: leader
            for group_id, leader in self._leaders.items()
            if leader != route.node_id
        }

    async def watch(self) -> None:
        """Cancel requests to hung nodes. Runs until cancelled."""
        while True:
            now = trio.current_time()
            for route in self._routes.values():
                if route.is_silent(now):
                    for scope in route.waiting:
                        scope.cancel()
            await trio.sleep(_POLL_SECONDS)
