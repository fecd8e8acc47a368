"""The members of the manager that users do not call."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from .._types import GroupId, GroupKey, NodeId
from ..group import RaftGroup
from ..sessions import LoopGuard
from ..transport import Receiver, Service
from ._operations import Operations
from ._parts import NodeParts
from .placement._placement import Placement


class ManagerBase:
    """The members of `MultiRaftManager` that only the library needs.

    They were released without an underscore, so they must keep working. Defining them on a base
    class keeps them out of the API reference.
    """

    def __init__(self, operations: Operations, service: Service) -> None:
        parts = operations.parts
        self._parts, self._operations = parts, operations
        self._guard = LoopGuard()
        self.identity: Final = parts.identity
        self.receiver: Final[Receiver] = parts.router
        """Receives the messages that arrive at a listener."""
        self.service: Final = service
        """Serves requests from clients."""

    @property
    def placement(self) -> Placement:
        """This node's placement service.

        Raises:
            ConfigError: placement is not enabled on this node.
        """
        return self._operations.placement

    def name_of(self, group_id: GroupId) -> str | None:
        """Return a named group's name from the local directory replica, or None if it has none."""
        return self._parts.directory.name_of(group_id)

    async def open_placed(
        self, key: GroupKey, class_name: str, founders: Collection[NodeId] | None
    ) -> RaftGroup:
        """See `LocalReplicas.open_placed`."""
        self._guard.check()
        return await self._parts.replicas.open_placed(key, class_name, founders)


def parts_of(manager: ManagerBase) -> NodeParts:
    """Return the parts behind a manager, for functions whose public signature takes a manager."""
    return manager._parts


def promise_named_only(manager: ManagerBase) -> None:
    """Promise that nothing will call `add_group`, so that a backup may do without this node."""
    parts_of(manager).directory.is_named_only = True
