"""The operations that span several parts of a node, for both the manager and the client service.

They are not among the `NodeParts`, because they need `Placement` and the node's proxies, which are
built on those.
"""

from __future__ import annotations

from typing import Any, Final

import trio

from .._errors import ConfigError, RaftError, check_flag, repr_of
from .._machine import StateMachine
from .._types import NodeId
from ..client import PlacedGroup, is_named
from ..transport import Service
from ._calling import GroupCaller, Relay
from ._draining import drain_named
from ._parts import NodeParts
from .admin._health_checks import why_not_ready
from .placement._decommission import groups_with, survey_groups
from .placement._placement import Placement


class Operations:
    """Creates and deletes named groups, and changes what a node knows of its peers."""

    def __init__(self, parts: NodeParts, placement: Placement | None) -> None:
        self.parts: Final = parts
        self._placement = placement
        self.caller: GroupCaller  # set by `begin`, as is `_relay`
        self._relay: Relay

    def begin(self, service: Service) -> None:
        """Let the node call groups through its own `service`, which is built on this object."""
        self.caller, self._relay = GroupCaller(self.parts, service), Relay(self.parts, service)

    @property
    def placement(self) -> Placement:
        """See `ManagerBase.placement`."""
        if self._placement is None:
            raise ConfigError(
                f"placement is not enabled on node {self.parts.node_id}: pass `placement` to"
                " open_manager, or use another node"
            )
        return self._placement

    async def mark_ready(self) -> dict[str, Any]:
        """See `MultiRaftManager.mark_ready`. Return its effect, for the CLI."""
        await trio.lowlevel.checkpoint()
        was_fenced = self.parts.fence.is_up
        await self.parts.fence.lift()
        self.parts.hosting.startup.override()
        self.parts.monitor.event_history.changed()
        return {"was_fenced": was_fenced, "not_ready": why_not_ready(self.parts)}

    async def create_group(
        self, name: str, kind: type[StateMachine] | str, replicas: int
    ) -> PlacedGroup:
        """See `MultiRaftManager.create_group`."""
        group = await self.placement.create(name, kind, replicas)
        self.caller.renew(name, group)
        return group

    async def find_group(self, name: str) -> PlacedGroup:
        """See `MultiRaftManager.find_group`."""
        group = await self.placement.find(name)
        self.caller.renew(name, group)
        return group

    async def delete_group(self, name: str) -> None:
        """See `MultiRaftManager.delete_group`."""
        await drain_named(self.parts, self._relay, self.find_group, name)
        await self.placement.delete(name)
        self.caller.renew(name, None)

    async def set_address(self, node_id: NodeId, address: str) -> None:
        """See `MultiRaftManager.set_address`."""
        self._check_runs()
        await self.parts.book.set(node_id, address)
        addresses = self.parts.book.addresses()
        for other in addresses.keys() & self.parts.peers:
            if (
                other != node_id
                and addresses[other] == addresses.get(node_id)
                and not self.parts.peers.is_live(other)
                and not self.parts.hosting.has_group_with(other)
                and not groups_with(self.parts, other)
            ):
                await self.parts.book.forget(other)

    async def forget_node(self, node_id: NodeId, force: bool) -> None:
        """See `MultiRaftManager.forget_node`."""
        await self._check_released(node_id, force)
        if not force or self.parts.peers.is_live(node_id):
            self._check_no_groups(node_id, "they still need to reach it", named=True)
        await self.parts.book.forget(node_id)

    async def forget_store(self, node_id: NodeId, force: bool) -> None:
        """See `MultiRaftManager.forget_store`."""
        await self._check_released(node_id, force)
        reason = "with an empty disk it would have forgotten its votes and acknowledgements"
        # A named group's replica joins under a new number, so it cannot repeat a vote.
        self._check_no_groups(node_id, reason, named=not force)
        await self.parts.router.forget_store(node_id)

    async def _check_released(self, node_id: NodeId, force: bool) -> None:
        """Raise unless `node_id` is a known peer that placement does not need."""
        self._check_runs()
        check_flag("force", force)
        if node_id not in self.parts.peers and not self.parts.book.has_forgotten(node_id):
            raise ConfigError(f"node {repr_of(node_id)} is not a peer of node {self.parts.node_id}")
        if self._placement is not None:
            await self._placement.decommissioner.check_released(node_id, force=force)
        elif not force and any(map(is_named, await survey_groups(self.parts, node_id))):
            raise ConfigError(
                f"node {node_id} has replicas of named groups: run `trioraft decommission"
                f" {node_id}` on a node with placement first"
            )

    def _check_no_groups(self, node_id: NodeId, reason: str, *, named: bool) -> None:
        """Raise if `node_id` is a member of a local numbered group, or with `named`, of any."""
        groups = self.parts.hosting.groups_with(node_id)
        having = [each for each in groups if named or not is_named(each)]
        if having:
            shown = ", ".join(map(str, having[:10])) + (", ..." if having[10:] else "")
            step = "Let them move away" if all(map(is_named, having)) else "Change their members"
            raise ConfigError(
                f"node {node_id} is a member of {len(having)} groups on node {self.parts.node_id}:"
                f" {shown}. {step} first: {reason}"
            )

    def _check_runs(self) -> None:
        if self.parts.hosting.is_stopping:
            raise RaftError(f"node {self.parts.node_id} is stopping")
