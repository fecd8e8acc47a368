"""What clients and nodes both know about named groups."""

from __future__ import annotations

import attrs

from .._errors import ConfigError, repr_of
from .._types import PLACED_IDS, GroupId, NodeId


@attrs.frozen(kw_only=True)
class PlacedGroup:
    """A named group and its placement."""

    id: GroupId
    name: str
    class_name: str
    """The class name of its replicated object."""
    replicas: int
    """The requested number of members. The group has fewer while suitable nodes are lacking."""
    nodes: tuple[NodeId, ...]
    """The nodes that host the group or are about to."""


@attrs.frozen(kw_only=True)
class PlannedMove:
    """A planned replacement, addition or removal of one group member."""

    group: GroupId
    name: str
    out: NodeId | None
    """The node that leaves the group, or None if a member is only added."""
    into: NodeId | None
    """The node that joins the group, or None if no replacement is available."""
    reason: str

    @property
    def is_blocked(self) -> bool:
        """Whether the replica should move but cannot. `into` then equals `out`, and `reason` says
        why.
        """
        return self.out == self.into


def is_named(group_id: object) -> bool:
    """Whether this id can belong to a named group."""
    return type(group_id) is int and PLACED_IDS.start < group_id < PLACED_IDS.stop


def check_name(name: object) -> None:
    """Raise `ConfigError` unless a group can have this name."""
    if type(name) is not str or not name.isprintable() or not 1 <= len(name) <= 200:
        raise ConfigError(
            f"a group name must be a printable string of 1 to 200 characters, not {repr_of(name)}"
        )
