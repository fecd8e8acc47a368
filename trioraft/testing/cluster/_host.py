"""A simulated host: its disk and clock, and the node that runs on it."""

from __future__ import annotations

import time

import attrs
import trio

from ..._errors import GroupNotFoundError
from ..._types import GroupId, NodeId
from ...group import RaftGroup
from ...manager import MultiRaftManager
from ...storage import SimulatedDisk, WalStorage
from ._world import wall_clock_skew


@attrs.define(eq=False)
class Host:
    """A simulated host, and its node's process while that is running."""

    node_id: NodeId
    disk: SimulatedDisk
    skew: float = 0.0
    """How far the wall clock is ahead, in seconds. Takes effect at the next start."""
    manager: MultiRaftManager | None = None
    storage: WalStorage | None = None
    scope: trio.CancelScope | None = None
    task: trio.lowlevel.Task | None = None

    def replica(self, group_id: GroupId) -> RaftGroup | None:
        """Return this node's running replica of a group, which is opened if necessary."""
        try:
            return None if self.manager is None else self.manager.get_group(group_id)
        except GroupNotFoundError:
            return None

    def wall_time(self) -> float:
        """Return the time of day on this node, in seconds."""
        skew = 0.0 if self.task is None else self.task.context.get(wall_clock_skew, 0.0)
        return time.time() - wall_clock_skew.get() + skew
