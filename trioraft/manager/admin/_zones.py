"""Tracks the groups that the loss of one zone or host would stop, for status reports."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Final

import trio

from ..._types import DIRECTORY, GroupId
from ...client import PLACED_IDS
from ...group import Driver
from ..placement._directory import Directory
from ..placement._exposure import Exposure, exposed_groups
from ..placement._layout import Layout
from ._monitor import REPORT_AGE_MAX


class Exposures:
    """Caches the list, because computing it visits every group."""

    def __init__(self, running: Mapping[GroupId, Driver]) -> None:
        self._running: Final = running
        self._named, self._unnamed = list[Exposure](), list[Exposure]()
        self._version, self._due = -1, -math.inf

    def find(self) -> list[Exposure]:
        """Return the exposed named groups of the cluster, and this node's other open groups."""
        group = self._running.get(DIRECTORY)
        directory = None if group is None else group.machine
        if group is None or not isinstance(directory, Directory) or not directory.has_labels():
            return []
        now, version = trio.current_time(), group.applier.applied_index
        if version != self._version:
            self._named = exposed_groups(directory, group.core.configuration.voters)
        if version != self._version or now >= self._due:
            self._unnamed = list(self._find_unnamed(Layout(directory.locations)))
            self._version, self._due = version, now + REPORT_AGE_MAX
        return self._named + self._unnamed

    def _find_unnamed(self, layout: Layout) -> Iterator[Exposure]:
        weak_points = cache(layout.weak_points)
        for group_id, group in self._running.items():
            if group_id not in PLACED_IDS:
                for level, label in weak_points(frozenset(group.core.configuration.voters)).items():
                    yield Exposure(group_id, "", level, label, is_avoidable=False)
