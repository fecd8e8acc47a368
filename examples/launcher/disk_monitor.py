"""Watches the nodes' directories while the cluster runs: their present sizes, their largest sizes,
and whether they stay under their bound.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio
from kv_node.log_limits import DirectorySize, LogLimits

from launcher.disk_usage import DirectoryUse, measure_directory
from launcher.ledger import ENTRY_BYTES_MAX, ROW_BYTES_MAX
from launcher.nodes import ClusterNodes
from launcher.observer import Observer

LOOK_SECONDS = 1.0


@attrs.define
class WatchedDirectory:
    """One node's directory over the run."""

    now: DirectoryUse = attrs.Factory(DirectoryUse)
    largest: int = 0
    """The sizes at the look when there were most bytes."""
    log_files_most: int = 0

    def take(self, use: DirectoryUse) -> None:
        """Add the result of one look."""
        self.now = use
        self.largest = max(self.largest, use.total)
        self.log_files_most = max(self.log_files_most, use.log_files)


class DirectoryWatch:
    """All directories of a run."""

    def __init__(
        self,
        nodes: ClusterNodes,
        observer: Observer,
        limits: LogLimits,
        groups: int,
        tell: Callable[[str], None],
    ) -> None:
        self._nodes, self._observer, self._limits, self._groups = nodes, observer, limits, groups
        self._tell = tell
        self.directories = {node_id: WatchedDirectory() for node_id in nodes.nodes}
        self.problems: list[str] = []
        self._beyond: set[tuple[int, str]] = set()

    @property
    def bound(self) -> DirectorySize:
        """Return the present bound of each directory. The state, and with it its snapshots, only
        grows in these runs.
        """
        state_bytes = self._observer.keys * ROW_BYTES_MAX
        return self._limits.bound(
            groups=self._groups, entry_bytes=ENTRY_BYTES_MAX, state_bytes=state_bytes
        )

    async def run(self) -> None:
        """Look every second, until cancelled."""
        while True:
            await self.look()
            await trio.sleep(LOOK_SECONDS)

    async def look(self) -> None:
        """Measure all directories now."""
        for node_id, directory in self.directories.items():
            use = await trio.to_thread.run_sync(
                measure_directory, self._nodes.nodes[node_id].directory
            )
            directory.take(use)
            for text in use.size.beyond(self.bound):
                self._report(node_id, text)

    def _report(self, node_id: int, text: str) -> None:
        """Report once for each node and part: the size stays beyond the bound for a while."""
        part = text.partition(":")[0]
        if (node_id, part) not in self._beyond:
            self._beyond.add((node_id, part))
            self.problems.append(f"the directory of node {node_id} has grown too large: {text}")
            self._tell(self.problems[-1])
