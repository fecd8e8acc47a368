"""Identifier and time types shared by all packages.

Index 0 and term 0 mean *none*: the first entry of a log is 1@1. Index ranges are half-open, `[low,
high)`.
"""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

NodeId: TypeAlias = int
"""Chosen by the operator, 1 to 2**32 - 1."""

GroupId: TypeAlias = int
"""Chosen by the application, 0 to 2**63 - 1."""

Term: TypeAlias = int
Index: TypeAlias = int

Millis: TypeAlias = int
"""A timestamp or duration in integer milliseconds on the node's own clock. Timestamps are never
compared across nodes.
"""

NEVER: Millis = 1 << 62
"""A timestamp later than any other."""

LONG_AGO: Millis = -NEVER
"""A timestamp earlier than any other."""

PLACED_IDS: Final = range(10**12, 2 * 10**12)
"""The id range reserved for named groups, which `add_group` cannot create. JavaScript numbers
represent these ids exactly. The first id belongs to the group directory.
"""

DIRECTORY: Final[GroupId] = PLACED_IDS.start
"""The id of the group directory's own group."""


class EntryId(NamedTuple):
    """The position of a log entry, shown as ``7@2`` (index@term).

    The term comes first, so tuple comparison is Raft's "at least as up-to-date" (paper 5.4.1).
    """

    term: Term
    index: Index  # type: ignore[assignment]  # hides tuple.index, which is not used here

    def __str__(self) -> str:
        return f"{self.index}@{self.term}"


NOTHING = EntryId(0, 0)
"""The position before the first entry. Also the replica number of a group's initial members."""


class Member(NamedTuple):
    """A group member: its node, its replica number and the group's genesis.

    The *replica number* is the position of the entry that added the member, or `NOTHING` for an
    initial member. Numbers are never reused, so messages that a node sent before it was removed and
    re-added do not count for its new replica.

    The *genesis* is a checksum of the initial voters. It distinguishes groups that have the same id
    but were bootstrapped with different voters. It is 0 while a joining replica does not know it.
    """

    node_id: NodeId
    replica: EntryId = NOTHING
    genesis: int = 0

    def __str__(self) -> str:
        return f"n{self.node_id}" if self.replica == NOTHING else f"n{self.node_id}/{self.replica}"


RANDOM_INCARNATION_MIN: Final = 1 << 31
"""Incarnations from this value up are generated randomly by forced recovery or by restoring a
backup. Applications choose lower ones.
"""


class GroupKey(NamedTuple):
    """The identity of a group. Groups with the same id but different incarnations are unrelated."""

    group_id: GroupId
    incarnation: int = 1

    @property
    def is_drawn(self) -> bool:
        """Whether the group was re-created by forced recovery or from a backup."""
        return self.incarnation >= RANDOM_INCARNATION_MIN

    def __str__(self) -> str:
        return (
            f"g{self.group_id}" if self.incarnation == 1 else f"g{self.group_id}.{self.incarnation}"
        )
