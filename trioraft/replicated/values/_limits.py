"""Limits on the values of replicated objects, and how they depend on the feature level."""

from __future__ import annotations

from typing import Final, NamedTuple

from ...wire import VALUE_DEPTH_MAX

DEPTH_MAX: Final = 56
"""The maximum nesting depth of an argument."""

STORED_DEPTH_MAX: Final = VALUE_DEPTH_MAX - 2
"""The maximum nesting depth of attributes and results. The margin above `DEPTH_MAX` lets a class
store an argument inside its own containers. A snapshot record uses the last two levels.
"""


class Limits(NamedTuple):
    """The limits that differ between feature levels."""

    command_result_depth: int
    weighs_sorted_dicts: bool
    """Whether the contents of a `SortedDict` count toward what a `Map` retains for watchers."""
    splits_records: bool
    """Whether an item that is too large for one snapshot record is written in parts."""


# Feature level 0: old replicas may apply the same entries and read the same snapshots.
_LEVEL_0: Final = Limits(DEPTH_MAX, weighs_sorted_dicts=False, splits_records=False)
_CURRENT: Final = Limits(STORED_DEPTH_MAX, weighs_sorted_dicts=True, splits_records=True)


def limits_at(level: int) -> Limits:
    """Return the limits of a group at a feature level."""
    return _CURRENT if level else _LEVEL_0
