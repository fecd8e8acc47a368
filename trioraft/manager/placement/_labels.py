"""Publishes a node's zone and host in the directory, and whether it hosts only named groups."""

from __future__ import annotations

import logging
from typing import Final

import trio

from ..._errors import VersionError, explain
from ..._features import NAMED_ONLY_LEVEL, ZONES_LEVEL
from ..._types import DIRECTORY
from ...replicated import calls_of, upgrade_to
from .._config import PlacementConfig
from .._parts import NodeParts
from ._directory import ZONES_VERSION, Directory
from ._exposure import layout_warnings

_log = logging.getLogger("trioraft.node")

_STARTUP: Final = 5
"""For this many election timeouts after a start, other nodes may still be reporting labels."""


class Labels:
    """One node's zone and host."""

    def __init__(self, parts: NodeParts, config: PlacementConfig) -> None:
        self._me, self._peers = parts.node_id, parts.peers
        self._zone, self._host = config.zone, config.host
        self._election_timeout = parts.node.timing.election_timeout / 1000
        self._settled_at = trio.current_time() + _STARTUP * self._election_timeout
        self._warnings = list[str]()
        self._parts, self._has_unlisted = parts, False

    async def publish(self, directory: Directory, *, is_leader: bool) -> bool:
        """Upgrade the directory and record the labels, where due. Return whether to check again."""
        if directory.version_in_use < ZONES_VERSION:
            if not is_leader or calls_of(directory).state.level < ZONES_LEVEL:
                return False  # the entry that changes this wakes the caller
            try:
                await upgrade_to(directory, ZONES_VERSION, force=False)
            except VersionError as error:
                self._warn([f"the group directory keeps its version: {explain(error)}"])
                return True
        own = {"zone": self._zone, "host": self._host}
        if self._me in directory.nodes and directory.locations.get(self._me) != own:
            await directory.locate(self._me, self._zone, self._host)
        await self._mark_named_only(directory)
        if is_leader and trio.current_time() >= self._settled_at:
            self._warn(layout_warnings(directory))
        return False

    async def _mark_named_only(self, directory: Directory) -> None:
        """Record that the directory lists all groups of this process, now and in future."""
        parts, row = self._parts, directory.nodes.get(self._me)
        process, repairs = parts.process_of(self._me), parts.repairs
        if (
            not parts.directory.is_named_only
            or self._has_unlisted
            or calls_of(directory).state.level < NAMED_ONLY_LEVEL
            or row is None
            or process is None
            or row.get("named_only") == process
            or (repairs.files is not None and repairs.files.log_corruption)  # it may hide groups
        ):
            return
        listed = {DIRECTORY, *directory.groups, *directory.todo.get(self._me, ())}
        self._has_unlisted = not {*parts.hosting.on_disk(), *repairs.pending} <= listed
        if not self._has_unlisted:
            await directory.mark_named_only(self._me, process)

    def _warn(self, warnings: list[str]) -> None:
        for text in warnings:
            if text not in self._warnings:
                _log.warning("placement: %s", text)
        self._warnings = warnings

    async def wait_for_peers(self, directory: Directory) -> None:
        """Just after a start, wait for the labels of the live peers, so that the first groups do
        not have to move at once.
        """
        while (self._zone or self._host) and trio.current_time() < self._settled_at:
            if {self._me, *filter(self._peers.is_live, self._peers)} <= directory.locations.keys():
                return
            await trio.sleep(self._election_timeout / 10)
