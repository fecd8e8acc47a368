"""Compares the responses that clients received with the contents of the replicas.

Each replica is read locally, after all have applied the same index. The audit reports:

- *lost*: an acknowledged write is missing on a replica, or has another value or index;
- *duplicated*: a write was applied more than once, so its key has a version above 1;
- *phantom*: a replica has a write that was rejected, or that no client sent;
- *diverged*: replicas of a group have different digests at the same index, or different indexes.

A write with an unknown outcome may be present or absent, but the digests check that all replicas
agree on it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import attrs

from launcher.ledger import Ledger, Outcome, Write


class StoredRow(NamedTuple):
    """What a replica holds under a key."""

    version: int
    log_index: int
    value: str | None


@attrs.frozen
class ReplicaCopy:
    """The contents of one replica at one index."""

    node_id: int
    group_id: int
    index: int
    """The index of the last command that it applied."""
    digest: str
    rows: dict[str, StoredRow]


@attrs.frozen
class Findings:
    """The problems that the audit found, as messages grouped by kind."""

    lost: dict[str, str]
    duplicated: dict[str, str]
    phantom: dict[str, str]
    diverged: tuple[str, ...]
    unknown_applied: int
    """How many writes with an unknown outcome were applied."""

    @property
    def digests_equal(self) -> bool:
        """Whether all replicas of each group are equal."""
        return not self.diverged

    def problems(self) -> list[str]:
        """Return all findings as text."""
        return [
            *self.lost.values(),
            *self.duplicated.values(),
            *self.phantom.values(),
            *self.diverged,
        ]


def audit(ledger: Ledger, copies: Sequence[ReplicaCopy]) -> Findings:
    """Compare every write with every copy of its group."""
    by_group: dict[int, list[ReplicaCopy]] = {}
    for copy in copies:
        by_group.setdefault(copy.group_id, []).append(copy)
    lost: dict[str, str] = {}
    for write in ledger:
        if write.outcome is Outcome.ACKNOWLEDGED and (
            reason := _why_lost(write, by_group.get(write.group_id, []))
        ):
            lost[write.key] = (
                f"lost: {write.key} of group {write.group_id} was acknowledged at index"
                f" {write.index}, but {reason}"
            )
    duplicated, phantom = _unexpected_rows(ledger, copies)
    return Findings(
        lost=lost,
        duplicated=duplicated,
        phantom=phantom,
        diverged=tuple(
            text for group_id in sorted(by_group) for text in _differences(by_group[group_id])
        ),
        unknown_applied=sum(
            1
            for write in ledger
            if write.outcome is Outcome.UNKNOWN
            and _is_held(write, by_group.get(write.group_id, []))
        ),
    )


def _why_lost(write: Write, copies: Sequence[ReplicaCopy]) -> str | None:
    if not copies:
        return "no replica of the group could be read"
    for copy in copies:
        held = copy.rows.get(write.key)
        if held is None:
            return f"node {copy.node_id} does not have it"
        if held.value != write.value:
            return f"node {copy.node_id} has another value: {held.value!r}"
        if held.log_index != write.index:
            return f"node {copy.node_id} has it at index {held.log_index}"
    return None


def _is_held(write: Write, copies: Iterable[ReplicaCopy]) -> bool:
    return any(write.key in copy.rows for copy in copies)


def _unexpected_rows(
    ledger: Ledger, copies: Sequence[ReplicaCopy]
) -> tuple[dict[str, str], dict[str, str]]:
    duplicated: dict[str, str] = {}
    phantom: dict[str, str] = {}
    for copy in copies:
        for key, held in copy.rows.items():
            if not ledger.is_ours(key):
                continue
            where = f"{key} on node {copy.node_id}, group {copy.group_id}, index {held.log_index}"
            if held.version > 1:
                duplicated[key] = f"duplicated: {where}: sent once, applied {held.version} times"
            write = ledger.get(key)
            if write is None or write.group_id != copy.group_id:
                phantom[key] = f"phantom: {where}: no client sent it to this group"
            elif write.outcome is Outcome.REJECTED:
                phantom[key] = f"phantom: {where}: the write was reported as rejected"
    return duplicated, phantom


def _differences(copies: Sequence[ReplicaCopy]) -> list[str]:
    """Describe how replicas of one group differ from the first of them."""
    first = copies[0]
    texts = []
    for other in copies[1:]:
        pair = f"diverged: group {first.group_id} on nodes {first.node_id} and {other.node_id}"
        if other.index != first.index:
            texts.append(f"{pair}: applied up to {first.index} and {other.index}")
        elif other.digest != first.digest:
            texts.append(
                f"{pair}: digests {first.digest} and {other.digest} at index {first.index}"
            )
    return texts
