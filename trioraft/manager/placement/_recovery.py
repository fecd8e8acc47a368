"""Rewrites the group directory for a forced recovery, so that it matches the surviving replicas.

The surviving copy may be older than a group's creation or move, and it assigns replicas to lost
nodes. Reconciling the groups with it would wait for those nodes forever. So the replicas are the
truth here, and the directory is changed to fit them. It keeps everything else.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from ..._types import EntryId, GroupId, GroupKey, NodeId
from ...core import Configuration, Entry
from ...replicated import calls_of
from ...wire import SnapshotEncoder
from ._replay import reading_directory, replay_with_sessions


class Listing(NamedTuple):
    """What a recovery's plan needs to know about the directory."""

    names: dict[GroupId, str]
    groups: dict[GroupId, tuple[int, list[NodeId], list[NodeId]]]
    """Each group's incarnation, desired members, and initial voters that have yet to bootstrap."""
    deleted: dict[GroupId, NodeId]
    """Deleted groups, each with a node that has yet to remove its replica."""
    classes: dict[NodeId, list[str]]


class Whereabouts(NamedTuple):
    """A named group after a recovery."""

    name: str
    class_name: str
    incarnation: int
    """It may be too low. The group's node then corrects it when it starts."""
    voters: tuple[NodeId, ...]


class StoredDirectory:
    """A stored replica of the group directory, with all of its log applied.

    Raises:
        SnapshotBytesError, RaftError: the data is corrupt, or from a newer release.
    """

    def __init__(self, snapshot: bytes, entries: Iterable[Entry]) -> None:
        self._state, self._sessions = replay_with_sessions(snapshot, entries)
        rows, todo = self._state.groups, self._state.todo
        with reading_directory():
            self.listing: Final = Listing(
                {group_id: row["name"] for group_id, row in rows.items()},
                {
                    at: (row["incarnation"], row["nodes"], row["unbegun"])
                    for at, row in rows.items()
                },
                {each: node_id for node_id in todo for each in todo[node_id] if each not in rows},
                {node_id: row["classes"] for node_id, row in self._state.nodes.items()},
            )

    def recover(
        self,
        groups: Mapping[GroupId, Whereabouts],
        survivors: Collection[NodeId],
        key: GroupKey,
        at: EntryId,
    ) -> bytes:
        """Change the state, and return it as a snapshot file for `key` at `at`.

        Args:
            groups: the groups that will serve. Any other listed group keeps its nodes, in case one
                of their directories turns up.
        """
        state = self._state
        for group_id, found in groups.items():
            self._relocate(group_id, found, at)
        for row in state.groups.values():
            # A lost node may have bootstrapped the group and voted since, so it may only join.
            row["unbegun"] = [each for each in row["unbegun"] if each in survivors]
        needed = {*survivors}.union(*(row["nodes"] for row in state.groups.values()))
        needed.update(change["out"] or 0 for change in state.changing.values())
        for node_id in state.nodes.keys() - needed:
            for table in (state.nodes, state.todo, state.locations):
                table.pop(node_id, None)
        for node in state.nodes.values():
            node["load"] = node["joined"] = 0  # all replica numbers start over
        for row in state.groups.values():
            for node_id in row["nodes"]:
                state.nodes[node_id]["load"] += 1
        state.leaders.clear()
        state.is_balancing = False
        calls_of(state).state.level = self._sessions.level
        encoder = SnapshotEncoder(key, at, Configuration(()), compression="zlib")
        for record in (*self._sessions.records(), *state.snapshot()):
            encoder.add(record)
        return encoder.finish()

    def _relocate(self, group_id: GroupId, found: Whereabouts, at: EntryId) -> None:
        """Make a group's surviving voters its desired members, which cancels any move."""
        state, old = self._state, self._state.groups.get(group_id)
        state.groups[group_id] = {
            "name": found.name,
            "class_name": found.class_name,
            "replicas": old["replicas"] if old else max(3, len(found.voters)),
            "nodes": [*found.voters],
            "founders": [],
            "unbegun": [],
            "incarnation": found.incarnation,
            "has_begun": old["has_begun"] if old else True,
        }
        state.names[found.name] = group_id
        state.next_id = max(state.next_id, group_id + 1)
        if old is None or old["nodes"] != [*found.voters] or group_id in state.changing:
            state.changing[group_id] = {
                "mark": at.index,
                "out": None,
                "into": None,
                "is_silent": False,
                "anew": [],
            }
        for node_id in found.voters:
            # An unknown node reports its real classes and limit when it starts.
            state.nodes.setdefault(
                node_id, {"classes": [], "groups_max": 0, "load": 0, "joined": 0, "returned": 0}
            )
