"""The HTTP client of the ``--churn`` operator.

The operator keeps no state: it fetches a group's state from the leader before each action. A
request either succeeds, is rejected without effect (`RejectedError`), or has an unknown outcome
(`NoOutcomeError`).
"""

from __future__ import annotations

import json
from typing import Any

import attrs
import trio

from launcher.http_client import HttpConnection, HttpResponse, NoResponseError, NotSentError
from launcher.node_process import HOST
from launcher.nodes import ClusterNodes

POLL_SECONDS = 1.0
RESPONSE_SECONDS = 35.0
"""Longer than the node's own timeout (`http_admin.ADMIN_SECONDS`), so that a node never executes a
request after the operator has given up on it.
"""


class RejectedError(Exception):
    """The request was rejected and had no effect. `kind` is the reason code."""

    def __init__(self, kind: str, text: str) -> None:
        self.kind = kind
        super().__init__(f"{kind}: {text}")


class NoOutcomeError(Exception):
    """The outcome is unknown: the node did not respond, or could not determine it."""


@attrs.frozen(kw_only=True)
class GroupView:
    """A group's membership according to its leader, and the nodes that have replicas."""

    leader: int
    voters: frozenset[int]
    learners: frozenset[int]
    configuration: int
    incarnation: int
    up: frozenset[int]
    """The nodes that responded."""
    with_replica: frozenset[int]
    """The nodes that responded and have a replica, including former members."""
    with_entries: frozenset[int]
    """The nodes in `with_replica` whose replica has applied at least one entry."""

    @property
    def members(self) -> frozenset[int]:
        return self.voters | self.learners

    @property
    def reachable_members(self) -> frozenset[int]:
        """The members that responded. Any of them can forward a request to the leader."""
        return self.members & self.with_replica

    @property
    def outside(self) -> frozenset[int]:
        """The nodes that could be added."""
        return self.up - self.members


class OperatorClient:
    """Sends admin requests. They are rare, so each uses a new connection."""

    def __init__(self, nodes: ClusterNodes) -> None:
        self._nodes = nodes

    async def request(
        self,
        node_id: int,
        method: str,
        path: str,
        value: Any = None,
        *,
        seconds: float = RESPONSE_SECONDS,
    ) -> HttpResponse:
        """Send a request to a node, and return its successful response.

        Raises:
            RejectedError: the node rejected the request.
            NoOutcomeError: the outcome is unknown.
        """
        body = (
            value
            if isinstance(value, bytes)
            else b""
            if value is None
            else json.dumps(value).encode()
        )
        try:
            with trio.fail_after(seconds):
                async with HttpConnection(HOST, self._nodes.nodes[node_id].http_port) as connection:
                    response = await connection.request(method, path, body)
        except (NotSentError, NoResponseError, trio.TooSlowError) as error:
            raise NoOutcomeError(str(error)) from error
        if response.status < 300:
            return response
        details = response.json()
        if response.status == 504:
            raise NoOutcomeError(details["text"])
        raise RejectedError(details.get("kind", details["error"]), details["text"])

    async def view(self, group_id: int) -> GroupView | None:
        """Query all nodes about a group. Return None if it has no leader, or is in a joint
        configuration.
        """
        rows: dict[int, dict[str, Any] | None] = {}

        async def query(node_id: int) -> None:
            try:
                rows[node_id] = (
                    await self.request(node_id, "GET", f"/groups/{group_id}", seconds=POLL_SECONDS)
                ).json()
            except RejectedError:
                rows[node_id] = None
            except NoOutcomeError:
                pass

        async with trio.open_nursery() as nursery:
            for node in self._nodes.up():
                nursery.start_soon(query, node.node_id)
        leading = [
            (row["term"], node_id)
            for node_id, row in rows.items()
            if row is not None and row["role"] == "leader"
        ]
        if not leading:
            return None
        leader = max(leading)[1]
        row = rows[leader]
        if row is None or row["outgoing"]:
            return None
        view = GroupView(
            leader=leader,
            voters=frozenset(row["voters"]),
            learners=frozenset(row["learners"]),
            configuration=row["configuration"],
            incarnation=row["incarnation"],
            up=frozenset(rows),
            with_replica=frozenset(node_id for node_id, row in rows.items() if row is not None),
            with_entries=frozenset(
                node_id for node_id, row in rows.items() if row is not None and row["applied"]
            ),
        )
        return view if view.reachable_members else None
