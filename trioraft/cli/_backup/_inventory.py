"""Finds the nodes of a cluster, and the groups that each of them holds."""

from __future__ import annotations

from collections import defaultdict

import trio

from ..._errors import NotAllowedError, RaftError
from ..._tasks import open_tasks
from ..._types import GroupId, NodeId
from ...client import Connection
from .._connect import Dial, Nodes, Report
from .._group_list import read_groups


class GroupInventory:
    """The connections to a cluster's nodes, and their latest lists of groups.

    Args:
        dial: None restricts the inventory to the node of `first`.
        nursery: holds the other connections.
    """

    def __init__(self, first: Connection, dial: Dial | None, nursery: trio.Nursery) -> None:
        self.first, self._is_local = first, dial is None
        self._nodes = Nodes(first, dial, nursery)
        self.connections: dict[NodeId, Connection] = {first.node_id: first}
        self.failures: dict[NodeId, RaftError] = {}
        """The nodes that did not respond to the latest `refresh`."""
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
            pending = set() if self._is_local else named - asked

    async def _ask(self, node_id: NodeId, named: set[NodeId]) -> None:
        try:
            connection = self.connections[node_id] = await self._nodes.reach(node_id)
            if not self._is_local:
                addresses = await connection.call("nodes")
                self._nodes.addresses |= addresses
                named.update(addresses)
            try:
                rows = await read_groups(connection)
            except NotAllowedError as error:
                self.denial = error
                return
        except RaftError as error:
            self.connections.pop(node_id, None)
            self._nodes.drop(node_id)
            self.failures[node_id] = error
            return
        self.listed.add(node_id)
        for row in rows:
            self.replicas[row["group"]][node_id] = row
            if row.get("role") == "leader":  # other replicas may name members that have left
                named.update(row["voters"], row["learners"])

    async def confirm(self, processes: dict[NodeId, str]) -> set[NodeId]:
        """Return the nodes whose given process is the last that the responding nodes have seen."""
        seen = defaultdict[NodeId, set[str | None]](set)
        for connection in self.connections.values() if processes else ():
            try:
                found = (await connection.call("topology")).get("processes")
            except RaftError:
                return set()
            if found is None:  # an older node, which may have seen another process
                return set()
            for node_id in processes:
                seen[node_id].add(found.get(node_id))
        return {each for each, process in processes.items() if seen[each] - {None} == {process}}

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
