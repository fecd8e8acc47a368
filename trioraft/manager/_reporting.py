"""The reports of `admin` for the layers above, which hold a manager and not its parts."""

from __future__ import annotations

import attrs

from .._types import GroupId, NodeId
from ..observe import with_names
from . import _listing
from ._manager import MultiRaftManager
from ._manager_base import parts_of
from .admin import _groups, _health_checks, _report, _stopping
from .admin._format import Report
from .admin._groups import ROWS_MAX
from .admin._monitor import EventHistory, RecordedEvent


def node_report(manager: MultiRaftManager) -> Report:
    """Return a node's health, problems and statistics."""
    return _report.node_report(parts_of(manager))


def group_rows(
    manager: MultiRaftManager, *, troubled: bool = False, after: GroupId = -1, count: int = ROWS_MAX
) -> list[Report]:
    """List a node's groups in order of id; see `_groups.group_rows`."""
    return _groups.group_rows(parts_of(manager), troubled=troubled, after=after, count=count)


def group_report(manager: MultiRaftManager, group_id: GroupId) -> Report:
    """Describe a node's replica of a group; see `_groups.group_report`."""
    return _groups.group_report(parts_of(manager), group_id)


async def search_groups(manager: MultiRaftManager, search: str, start: int, count: int) -> Report:
    """List groups by name; see `_listing.search_groups`."""
    return await _listing.search_groups(parts_of(manager), search, start, count)


def event_report(manager: MultiRaftManager, event: RecordedEvent) -> Report:
    """Return an event as JSON. One from before the directory was loaded gets its name now."""
    name = event.group_name
    if name is None and event.group is not None:
        name = parts_of(manager).directory.name_of(event.group)
    return attrs.asdict(event) | {"text": with_names_of(manager, event.text), "group_name": name}


def with_names_of(manager: MultiRaftManager, text: str) -> str:
    """Replace the ids of named groups in a message."""
    return with_names(text, parts_of(manager).directory.name_of)


def event_history_of(manager: MultiRaftManager) -> EventHistory:
    """Return a node's recent events."""
    return parts_of(manager).monitor.event_history


async def ok_to_stop(manager: MultiRaftManager, node_id: NodeId) -> Report:
    """Check that no group would lose its majority without a node; see `_stopping.ok_to_stop`."""
    return await _stopping.ok_to_stop(parts_of(manager), node_id)


def why_not_live(manager: MultiRaftManager) -> str | None:
    """Return why the process must be restarted, or None if it need not be."""
    return _health_checks.why_not_live(parts_of(manager))


def why_not_ready(manager: MultiRaftManager) -> str | None:
    """Return why requests should go to other nodes for now, or None if this node is ready."""
    return _health_checks.why_not_ready(parts_of(manager))
