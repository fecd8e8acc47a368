"""The reports of `admin._report` for the layers above, which hold a manager and not its parts."""

from __future__ import annotations

from .._types import GroupId, NodeId
from ._manager import MultiRaftManager
from ._manager_base import parts_of
from .admin import _report, _stopping
from .admin._monitor import EventHistory
from .admin._report import ROWS_MAX, Report


def node_report(manager: MultiRaftManager) -> Report:
    """Return a node's health, problems and statistics."""
    return _report.node_report(parts_of(manager))


def group_rows(
    manager: MultiRaftManager, *, troubled: bool = False, after: GroupId = -1, count: int = ROWS_MAX
) -> list[Report]:
    """List a node's groups in order of id; see `_report.group_rows`."""
    return _report.group_rows(parts_of(manager), troubled=troubled, after=after, count=count)


def group_report(manager: MultiRaftManager, group_id: GroupId) -> Report:
    """Describe a node's replica of a group; see `_report.group_report`."""
    return _report.group_report(parts_of(manager), group_id)


def event_history_of(manager: MultiRaftManager) -> EventHistory:
    """Return a node's recent events."""
    return parts_of(manager).monitor.event_history


async def ok_to_stop(manager: MultiRaftManager, node_id: NodeId) -> Report:
    """Check that no group would lose its majority without a node; see `_stopping.ok_to_stop`."""
    return await _stopping.ok_to_stop(parts_of(manager), node_id)


def why_not_live(manager: MultiRaftManager) -> str | None:
    """Return why the process must be restarted, or None if it need not be."""
    return _report.why_not_live(parts_of(manager))


def why_not_ready(manager: MultiRaftManager) -> str | None:
    """Return why requests should go to other nodes for now, or None if this node is ready."""
    return _report.why_not_ready(parts_of(manager))
