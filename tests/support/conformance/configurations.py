"""Translate the configuration changes of the conformance tables."""

from __future__ import annotations

from collections.abc import Iterable

from trioraft.core import Configuration
from trioraft.core._configuration import Target

SETS = ("voters", "outgoing", "learners", "learners_next")


def target_after(configuration: Configuration, changes: Iterable[str]) -> Target:
    """Apply the change tokens in order, and return the resulting voters and learners."""
    target = Target.of(configuration)
    voters, learners = set(target.voters), set(target.learners)
    for token in changes:
        kind, node_id = token[0], int(token[1:])
        if node_id == 0 or kind == "u":
            continue
        voters.discard(node_id)
        learners.discard(node_id)
        if kind != "r":
            {"v": voters, "l": learners}[kind].add(node_id)
    return Target(frozenset(voters), frozenset(learners))
