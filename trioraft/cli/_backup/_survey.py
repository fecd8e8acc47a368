"""Finds the nodes of a cluster, and the groups that each of them holds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Final, TypeAlias, cast

import trio

from ..._errors import NotAllowedError, RaftError, TransportError
from ..._tasks import open_tasks
from ..._types import GroupId, NodeId
from ...client import Connection
from .._connect import Report
from .._node import read_groups

Dial: TypeAlias = Callable[[NodeId, str], AbstractAsyncContextManager[Connection]]
"""Connects to the node with an id, at an address."""

_RELAY_TIMEOUT: Final = 3.0


class _Relayed:
    """Stands in for a connection, and calls a node through another."""

    def __init__(self, via: Connection, node_id: NodeId) -> None:
        self._via, self.node_id = via, node_id
        self.call = partial(via.call, "relay", node_id)
        self.stream = partial(via.stream, "relay", node_id)

    @property
    def has_ended(self) -> bool:
        return self._via.has_ended


class Survey:
    """The connections to a cluster's nodes, and their latest lists of groups.

    Args:
        dial: None restricts the survey to the node of `first`.
        nursery: holds the other connections.
    """

    def __init__(self, first: Connection, dial: Dial | None, nursery: trio.Nursery) -> None:
        self.first, self._dial, self._nursery = first, dial, nursery
        self.connections: dict[NodeId, Connection] = {first.node_id: first}
        self._addresses: dict[NodeId, str] = {}
        self.failures: dict[NodeId, RaftError] = {}
        """The nodes that did not respond to the latest survey."""
        self.listed = set[NodeId]()
        """The nodes that have listed their groups at least once."""
        self.denial: NotAllowedError | None = None
        """Set if this client may not list groups."""
        self.replicas = defaultdict[GroupId, dict[NodeId, Report]](dict)

    async def refresh(self) -> None:
        """Ask every node that any node knows for its groups."""
        self.failures, self.replicas = {}, defaultdict(dict)
        asked = set[NodeId]()
        pending = {self.first.node_id, *self.connections}
        # NB: nodes that no live node names any more were forgotten, and are not asked again.
        while pending:
            asked |= pending
            named = set[NodeId]()
            async with open_tasks() as tasks:
                for node_id in sorted(pending):
                    tasks.start_soon(self._ask, node_id, named)
            pending = set() if self._dial is None else named - asked

    async def _ask(self, node_id: NodeId, named: set[NodeId]) -> None:
        try:
            connection = self.connections.get(node_id)
            if connection is None or connection.has_ended:
                connection = self.connections[node_id] = await self._connect(node_id)
            if self._dial is not None:
                addresses = await connection.call("nodes")
                self._addresses |= addresses
                named.update(addresses)
            try:
                rows = await read_groups(connection)
            except NotAllowedError as error:
                self.denial = error
                return
        except RaftError as error:
            self.connections.pop(node_id, None)
            self.failures[node_id] = error
            return
        self.listed.add(node_id)
        for row in rows:
            self.replicas[row["group"]][node_id] = row
            if row.get("role") == "leader":  # other replicas may name members that have left
                named.update(row["voters"], row["learners"])

    async def _connect(self, node_id: NodeId) -> Connection:
        """Connect directly or, as behind a port forward, through the first node."""
        try:
            return await self._connect_directly(node_id)
        except RaftError:
            if (via := self.connections.get(self.first.node_id)) and via.node_id != node_id:
                relayed = cast(Connection, _Relayed(via, node_id))
                # This fails if the node is down, or if the first node's release cannot relay.
                with suppress(RaftError), trio.move_on_after(_RELAY_TIMEOUT):
                    await relayed.call("nodes")
                    return relayed
            raise

    async def _connect_directly(self, node_id: NodeId) -> Connection:
        is_first = node_id == self.first.node_id
        if is_first and not self.first.has_ended:
            return self.first
        address = self.first.address if is_first else self._addresses.get(node_id)
        if self._dial is None or address is None:
            text = "the connection was closed" if is_first else "its address is unknown"
            raise TransportError("away", node_id, text)
        connection: Connection = await self._nursery.start(_keep, self._dial(node_id, address))
        return connection

    def sources(self, group_id: GroupId) -> list[NodeId]:
        """Return the nodes to copy a group from, best first."""
        rows = self.replicas.get(group_id, {})
        if self.denial is not None:
            return list(self.connections)
        return sorted(
            rows,
            key=lambda node_id: (
                bool(rows[node_id].get("trouble")),
                node_id != self.first.node_id,
                -rows[node_id].get("applied_index", 0),
                node_id,
            ),
        )

    def exchanging(self) -> set[GroupId]:
        """Return the groups with an open replica that has an exchange."""
        return {
            group_id
            for group_id, rows in self.replicas.items()
            if any(row.get("has_exchange") for row in rows.values())
        }

    def separate_groups(self, group_id: GroupId) -> list[NodeId]:
        """Return the leaders if an id belongs to several groups that share no voter."""
        rows = self.replicas.get(group_id, {})
        led = {each: {*row["voters"]} for each, row in rows.items() if row.get("role") == "leader"}
        is_split = any(one.isdisjoint(other) for one in led.values() for other in led.values())
        return sorted(led) if is_split and len(led) > 1 else []


async def _keep(
    opening: AbstractAsyncContextManager[Connection], *, task_status: trio.TaskStatus[Connection]
) -> None:
    async with opening as connection:
        task_status.started(connection)
        await connection.ended.wait()
