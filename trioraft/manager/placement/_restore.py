"""Reads the group directory of a backup, and builds the directory of the restored cluster.

The new directory starts empty, and is filled by its own commands. So it inherits only the groups,
and nothing about the old nodes: no moves, marks, zones or forgotten ids. Like the directory of any
new cluster, it is at version 1 until its leader upgrades it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from ..._errors import InvariantError
from ..._machine import ApplyContext
from ..._types import DIRECTORY, EntryId, GroupId, GroupKey, NodeId
from ...client import PlacedGroup
from ...core import Configuration, Entry
from ...replicated import Call
from ...sessions import SessionTable
from ...wire import SnapshotEncoder
from ._directory import Directory
from ._replay import reading_directory, replay_directory


class DirectoryCopy:
    """The state of the group directory in a backup.

    Raises:
        SnapshotBytesError, RaftError: the data is corrupt, or from a newer release.
    """

    def __init__(self, snapshot: bytes, entries: Iterable[Entry] = ()) -> None:
        self._old: Final = replay_directory(snapshot, entries)
        with reading_directory():
            self.groups: Final[dict[GroupId, PlacedGroup]] = {
                group_id: self._old.describe(group_id) for group_id in sorted(self._old.groups)
            }
            self.nodes: Final = frozenset(self._old.nodes)
            self.named_only: Final = {
                node_id: row["named_only"]
                for node_id, row in self._old.nodes.items()
                if "named_only" in row
            }

    def has_begun(self, group_id: GroupId) -> bool:
        """Return whether the creation of a group has finished."""
        return self._old.groups[group_id]["has_begun"]

    def is_stray(self, group_id: GroupId) -> bool:
        """Return whether a replica that exists after this copy was taken belongs to a group that
        the directory neither lists nor is about to remove.
        """
        old = self._old
        return (
            DIRECTORY < group_id < old.next_id
            and group_id not in old.groups
            and not any(group_id in todo for todo in old.todo.values())
        )

    def restored(
        self,
        keys: Mapping[GroupId, GroupKey],
        node_ids: Collection[NodeId],
        configuration: Configuration,
        at: EntryId,
    ) -> tuple[bytes, dict[GroupId, tuple[NodeId, ...]]]:
        """Place the groups on new nodes. Return the directory's snapshot file, and the nodes of
        each group.

        Nodes with the same ids as before keep their groups. With fewer nodes than replicas, a group
        keeps its requested count, so that a later rebalance completes it.

        Args:
            keys: the restored groups, including the directory. All others are left out.
            configuration: the members of the directory's own group.
            at: the position of the snapshot.
        """
        new, context = Directory(), ApplyContext(DIRECTORY, at.index, at.term, 0, 0)

        def run(command: str, /, **arguments: Any) -> None:
            body = getattr(Directory, command).bodies[1]
            new.apply(Call(command, 1, body.pack((), arguments)), context)

        groups = [group for group in self.groups.values() if group.id in keys]
        # Each node replaces these with its real classes and limit when it starts.
        facts = {"classes": sorted({group.class_name for group in groups}), "groups_max": len(keys)}
        for node_id in sorted(node_ids):
            run("register", node_id=node_id, **facts, newest_id=0, joins=False)
        is_same = self.nodes == {*node_ids}
        for group in groups:
            live = sorted(group.nodes if is_same else node_ids)
            new.next_id, count = group.id, min(group.replicas, len(live))
            run("create", name=group.name, class_name=group.class_name, replicas=count, live=live)
            if group.id not in new.groups:
                raise InvariantError(f"the new directory did not accept group {group.name!r}")
            new.groups[group.id]["replicas"] = group.replicas
            new.groups[group.id]["incarnation"] = keys[group.id].incarnation
        new.next_id = self._old.next_id
        # The restore creates all replicas. A group's leader finishes an interrupted creation.
        settled = {group.id: at.index for group in groups if self.has_begun(group.id)}
        for node_id in sorted(node_ids):
            run("report", node_id=node_id, done=dict(new.todo.get(node_id, {})), settled=settled)

        encoder = SnapshotEncoder(keys[DIRECTORY], at, configuration, compression="zlib")
        for record in (*SessionTable(Directory.declared_errors).records(), *new.snapshot()):
            encoder.add(record)
        return encoder.finish(), {group.id: new.describe(group.id).nodes for group in groups}
