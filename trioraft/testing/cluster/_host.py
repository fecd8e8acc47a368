"""A simulated host: its disk and clock, and the node that runs on it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Literal

import attrs
import trio

from ..._errors import GroupNotFoundError
from ..._types import GroupId, NodeId
from ...group import RaftGroup
from ...manager import MultiRaftManager, open_manager
from ...manager._manager_base import parts_of
from ...storage import SimulatedDisk, StorageConfig, WalStorage
from ...transport import MemoryNetwork, MemoryTransport, TcpTransportConfig
from ._world import RunQueue, wall_clock_skew


@attrs.define(eq=False)
class Host:
    """A simulated host, and its node's process while that is running."""

    node_id: NodeId
    disk: SimulatedDisk
    network: MemoryNetwork
    queue: RunQueue
    skew: float = 0.0
    """How far the wall clock is ahead, in seconds. Takes effect at the next start."""
    manager: MultiRaftManager | None = None
    """The running node, once it is ready for use."""
    storage: WalStorage | None = None
    scope: trio.CancelScope | None = None
    """Set from `boot` until `crash`."""
    task: trio.lowlevel.Task | None = None

    def boot(
        self,
        serve: Callable[[MultiRaftManager], Awaitable[object]],
        transport_config: TcpTransportConfig | None = None,
        **options: Any,
    ) -> Callable[[], Awaitable[None]]:
        """Power the host on, and return the function that is its process. `crash` ends that
        process, even if it has not begun to run.

        Args:
            serve: the node runs until this returns. It sets `manager`.
            options: for `open_manager`.
        """
        self.scope = trio.CancelScope()
        return partial(self._run, self.scope, serve, transport_config, options)

    async def _run(
        self,
        scope: trio.CancelScope,
        serve: Callable[[MultiRaftManager], Awaitable[object]],
        transport_config: TcpTransportConfig | None,
        options: dict[str, Any],
    ) -> None:
        self.task = trio.lowlevel.current_task()
        wall_clock_skew.set(self.skew)
        self.storage = WalStorage(StorageConfig(base_dir="/data"), disk=self.disk.mount())
        with scope:
            async with open_manager(
                node_id=self.node_id,
                storage=self.storage,
                transport=MemoryTransport(self.network, transport_config),
                **options,
            ) as manager:
                # A simulated process ends only by a crash, or with the simulation.
                parts_of(manager).hosting.final_snapshots.disable()
                await serve(manager)

    def crash(self, keep: Literal["random", "all"] = "random") -> int:
        """End the process at once, and return the result of `SimulatedDisk.crash`.

        Args:
            keep: which unsynced writes survive: ``random`` in a power cut, ``all`` if only the
                process is killed.
        """
        self.network.kill(self.node_id)
        lost = self.disk.crash(keep)
        if self.scope is not None:
            self.scope.cancel()
        self.resume()  # paused tasks cannot be cancelled
        self.manager = self.storage = self.scope = self.task = None
        return lost

    def pause(self) -> None:
        if self.task is not None:
            self.queue.pause(self.task)

    def resume(self) -> None:
        if self.task is not None:
            self.queue.resume(self.task)

    def replica(self, group_id: GroupId) -> RaftGroup | None:
        """Return this node's running replica of a group, which is opened if necessary."""
        try:
            return None if self.manager is None else self.manager.get_group(group_id)
        except GroupNotFoundError:
            return None
