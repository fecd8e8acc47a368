"""Tracks the current and peak size of each data directory, and checks it against its bound."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio
from kv_node.log_limits import DirectorySize, LogLimits

from launcher.disk_usage import DirectoryUse, measure_directory
from launcher.ledger import ENTRY_BYTES_MAX, ROW_BYTES_MAX
from launcher.nodes import ClusterNodes
from launcher.observer import Observer

POLL_SECONDS = 1.0


@attrs.define
class WatchedDirectory:
    """One node's directory over the run."""

    now: DirectoryUse = attrs.Factory(DirectoryUse)
    largest: int = 0
    """The peak total size in bytes."""
    log_files_most: int = 0

    def take(self, use: DirectoryUse) -> None:
        """Record one sample."""
        self.now = use
        self.largest = max(self.largest, use.total)
        self.log_files_most = max(self.log_files_most, use.log_files)


class DiskMonitor:
    """All directories of a run."""

    def __init__(
        self,
        nodes: ClusterNodes,
        observer: Observer,
        limits: LogLimits,
        groups: int,
        log: Callable[[str], None],
    ) -> None:
        self._nodes, self._observer, self._limits, self._groups = nodes, observer, limits, groups
        self._log = log
        self.directories = {node_id: WatchedDirectory() for node_id in nodes.nodes}
        self.problems: list[str] = []
        self._beyond: set[tuple[int, str]] = set()

    @property
    def bound(self) -> DirectorySize:
        """The current size bound of a directory. It never shrinks, because these runs only add
        keys.
        """
        state_bytes = self._observer.keys * ROW_BYTES_MAX
        return self._limits.bound(
            groups=self._groups, entry_bytes=ENTRY_BYTES_MAX, state_bytes=state_bytes
        )

    async def run(self) -> None:
        """Take a sample every second until cancelled."""
        while True:
            await self.sample()
            await trio.sleep(POLL_SECONDS)

    async def sample(self) -> None:
        """Measure all directories now."""
        for node_id, directory in self.directories.items():
            use = await trio.to_thread.run_sync(
                measure_directory, self._nodes.nodes[node_id].directory
            )
            directory.take(use)
            for text in use.size.beyond(self.bound):
                self._report(node_id, text)

    def _report(self, node_id: int, text: str) -> None:
        """Report an exceeded bound once per node and part, since it shows in several samples."""
        part = text.partition(":")[0]
        if (node_id, part) not in self._beyond:
            self._beyond.add((node_id, part))
            self.problems.append(f"the directory of node {node_id} has grown too large: {text}")
            self._log(self.problems[-1])
