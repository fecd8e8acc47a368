"""The directory: which groups the cluster has placed, on which nodes, and what is left to do.

The directory is a replicated object in a group of its own. Each node that takes part in placement
has a replica of it. A few of them vote; the others follow. So each node hears by itself what
it has to do, and does it. Nothing asks the nodes.

The state says what **should** be. `_placement` brings the nodes there, one idempotent step after
the other:

- `groups` has the members that each group should have.
- `todo` has, for each node, the groups that this node has to look at: to open its replica, or to
  remove it. The node takes a group off the list when that is done.
- `changing` has the groups whose members may differ from `groups`. The leader of such a group
  changes its members, and takes it off the list.

Each item has a mark, and what is done is reported with that mark. So a late report about an earlier
item takes no newer one off a list.

**Ids.** A placed group gets an id of `PLACED_IDS`. No id is used twice, even if the directory was
lost and begun anew: a node that registers names the highest one that was ever on its disk.

The parts, in this order: the ids, the rows, what users see of a group (`PlacedGroup`), the choice
of nodes, and `Directory`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, TypeAlias, TypedDict

import attrs

from ..._errors import GroupExistsError, GroupNotFoundError, PlacementError
from ..._types import GroupId, NodeId
from ...replicated import Replicated, command

PLACED_IDS: Final = range(10**12, 2 * 10**12)
"""The ids of groups that the cluster places. `add_group` makes no group with such an id. JavaScript
and JSON can hold them.
"""

DIRECTORY: Final[GroupId] = PLACED_IDS.start
"""The id of the directory's own group."""

DIRECTORY_CLASS: Final = "trioraft.Directory"
"""The class of that group, as the disk has it. No class of a user's has such a name."""


class NodeRow(TypedDict):
    """A node that takes part."""

    classes: list[str]
    """The classes whose groups it can run."""
    groups_max: int
    load: int
    """How many placed groups should have a replica there."""
    joined: int
    """When it last came with a new replica of the directory: an index of the log. A replica number
    from before that is of the former replica.
    """
    returned: int
    """When it was last found to be alive after others had believed it dead: an index of the log."""


class GroupRow(TypedDict):
    """A placed group."""

    name: str
    class_name: str
    replicas: int
    """How many members were asked for."""
    nodes: list[NodeId]
    """Its members, ascending. There may be fewer of them than were asked for."""
    founders: list[NodeId]
    """The members that the group begins with; empty once all of them have begun it."""
    unbegun: list[NodeId]
    """Those of the founders that have yet to begin it. Any other node joins: a founder that comes
    back with an empty disk must not vote as if it had never voted.
    """
    incarnation: int
    has_begun: bool
    """It has had a leader."""


Mark: TypeAlias = int
"""Tells an item of a list from later ones about the same group: the index of the entry that has
made it.
"""


class Change(TypedDict):
    """A group whose members may differ from those in `GroupRow.nodes`."""

    mark: Mark
    out: NodeId | None
    """The node whose place is taken."""
    into: NodeId | None
    is_silent: bool
    """`out` is believed dead."""
    anew: list[NodeId]
    """Members that have a new replica. The group must leave out the former ones first."""


@attrs.frozen(kw_only=True)
class PlacedGroup:
    """A group that the cluster has placed."""

    id: GroupId
    name: str
    class_name: str
    """The name of the class of its objects."""
    replicas: int
    """How many members were asked for. There are fewer while no node can take one."""
    nodes: tuple[NodeId, ...]
    """The nodes that have it, or are about to get it."""


def choose(
    nodes: Mapping[NodeId, NodeRow],
    class_name: str,
    live: Collection[NodeId],
    count: int,
    without: Collection[NodeId] = (),
) -> list[NodeId]:
    """Choose up to `count` nodes for a group, in ascending order: those with the fewest groups.

    Args:
        live: only these can be chosen.
        without: these cannot.
    """
    fit = sorted(
        (row["load"], node_id)
        for node_id, row in nodes.items()
        if node_id in live
        and node_id not in without
        and class_name in row["classes"]
        and row["load"] < row["groups_max"]
    )
    return sorted(node_id for _, node_id in fit[:count])


def _why_unfit(
    nodes: Mapping[NodeId, NodeRow],
    class_name: str,
    live: Collection[NodeId],
    leaving: Collection[NodeId],
) -> str:
    """Say for each node that cannot take a group why not."""
    reasons = list[str]()
    for node_id, row in sorted(nodes.items()):
        if node_id not in live:
            reasons.append(f"node {node_id} is silent")
        elif node_id in leaving:
            reasons.append(f"node {node_id} is to be left out")
        elif class_name not in row["classes"]:
            reasons.append(f"node {node_id} does not name {class_name} in its `objects`")
        elif row["load"] >= row["groups_max"]:
            reasons.append(f"node {node_id} has its {row['groups_max']} groups (`groups_max`)")
    return "; ".join(reasons) or "no other node takes part in placement"


class Directory(Replicated):
    """Which groups there should be, and where. The commands are called by `Placement` only."""

    declared_errors = (GroupExistsError, GroupNotFoundError, PlacementError)

    def __init__(self) -> None:
        self.nodes: dict[NodeId, NodeRow] = {}
        self.groups: dict[GroupId, GroupRow] = {}
        self.names: dict[str, GroupId] = {}
        self.next_id: GroupId = DIRECTORY + 1
        self.todo: dict[NodeId, dict[GroupId, Mark]] = {}
        """By node, the groups that it has to look at."""
        self.changing: dict[GroupId, Change] = {}
        self.leaving: list[NodeId] = []
        """Nodes that should have no groups."""
        self.is_balancing = False
        """Whether groups are to be moved until the nodes have equally many."""

    # --- nodes ------------------------------------------------------------------------------------

    @command
    def register(
        self,
        node_id: NodeId,
        classes: list[str],
        groups_max: int,
        newest_id: GroupId,
        joins: bool,
    ) -> None:
        """A process of a node has begun.

        Args:
            joins: its replica of the directory is new, or was left out.
            newest_id: the highest id of a placed group that was ever on its disk; 0: there is none.
        """
        known = self.nodes.get(node_id)
        self.nodes[node_id] = {
            "classes": classes,
            "groups_max": groups_max,
            "load": known["load"] if known else 0,
            "joined": self.context.index if joins else known["joined"] if known else 0,
            "returned": known["returned"] if known else 0,
        }
        self.next_id = max(self.next_id, newest_id + 1)

    @command
    def forget(self, node_id: NodeId) -> None:
        """Forget a node that is gone, if it has no groups."""
        if self.is_free(node_id):
            del self.nodes[node_id]
            self.todo.pop(node_id, None)
            self.leaving = [each for each in self.leaving if each != node_id]

    def is_free(self, node_id: NodeId) -> bool:
        """Return whether no group has a replica on a node, or could get one back there."""
        return (
            node_id in self.nodes
            and not self.nodes[node_id]["load"]
            and all(change["out"] != node_id for change in self.changing.values())
        )

    @command
    def compare(self, node_id: NodeId, found: dict[GroupId, int], differing: list[GroupId]) -> None:
        """A node that has started compares its disk with the directory.

        Args:
            found: groups that it has and should not have, or should have and has not. With each the
                incarnation that it has, or 0.
            differing: groups whose members are others than they should be, as far as it knows.
        """
        for group_id, incarnation in found.items():
            row = self.groups.get(group_id)
            if row is None:
                continue
            if incarnation > row["incarnation"]:  # it was begun anew, by a recovery or a restore
                row["incarnation"] = incarnation
                for member in row["nodes"]:
                    self._add_todo(member, group_id)
            self._add_todo(node_id, group_id)
            is_anew = not incarnation and node_id not in row["unbegun"]
            self._change(group_id, anew=[node_id] if is_anew else [])
        for group_id in differing:
            if group_id in self.groups:
                self._change(group_id)

    @command
    def report(
        self, node_id: NodeId, done: dict[GroupId, Mark], settled: dict[GroupId, Mark]
    ) -> None:
        """A node has done something.

        Args:
            done: groups that it has looked at, each with the mark in `todo`.
            settled: groups that it leads and that have the members that they should have, each with
                the mark in `changing`.
        """
        todo = self.todo.get(node_id, {})
        for group_id, mark in done.items():
            if todo.get(group_id) == mark:
                del todo[group_id]
                self._strike_founders(group_id, {node_id})
        for group_id, mark in settled.items():
            if group_id in self.changing and self.changing[group_id]["mark"] == mark:
                del self.changing[group_id]
                row = self.groups[group_id]
                row["has_begun"] = True
                self._strike_founders(group_id, {*row["unbegun"]} - {*row["nodes"]})

    # --- groups -----------------------------------------------------------------------------------

    @command
    def create(self, name: str, class_name: str, replicas: int, live: list[NodeId]) -> GroupId:
        """Make a group, or return the one of that name.

        Args:
            live: the nodes that the caller's node hears.

        Raises:
            GroupExistsError: there is another one of that name.
            PlacementError: there are too few nodes for it.
        """
        known = self.names.get(name)
        if known is not None:
            row = self.groups[known]
            if (row["class_name"], row["replicas"]) != (class_name, replicas):
                raise GroupExistsError(
                    f"group {name!r} exists with class {row['class_name']} and {row['replicas']}"
                    f" replicas, not {class_name} and {replicas}: choose another name"
                )
            return known
        nodes = choose(self.nodes, class_name, live, replicas, self.leaving)
        if len(nodes) < replicas:
            raise PlacementError(
                f"group {name!r} needs {replicas} nodes, and {len(nodes)} can take it:"
                f" {_why_unfit(self.nodes, class_name, live, self.leaving)}"
            )
        group_id = self.next_id
        self.next_id += 1
        self.names[name] = group_id
        self.groups[group_id] = {
            "name": name,
            "class_name": class_name,
            "replicas": replicas,
            "nodes": nodes,
            "founders": nodes.copy(),
            "unbegun": nodes.copy(),
            "incarnation": 1,
            "has_begun": False,
        }
        for node_id in nodes:
            self.nodes[node_id]["load"] += 1
            self._add_todo(node_id, group_id)
        self._change(group_id)
        return group_id

    @command(version=2)
    def resize(self, name: str, replicas: int) -> None:
        """Have a group get more members while groups are balanced.

        Raises:
            GroupNotFoundError: there is none of that name.
            PlacementError: it would get fewer.
        """
        if name not in self.names:
            raise GroupNotFoundError(_no_group(name))
        row = self.groups[self.names[name]]
        if replicas < row["replicas"]:
            raise PlacementError(
                f"group {name!r} has {row['replicas']} replicas, and can only get more, not"
                f" {replicas}"
            )
        row["replicas"] = replicas

    @command
    def delete(self, name: str) -> None:
        """Delete a group with all its data.

        Raises:
            GroupNotFoundError: there is none of that name.
        """
        group_id = self.names.pop(name, None)
        if group_id is None:
            raise GroupNotFoundError(_no_group(name))
        self.changing.pop(group_id, None)
        nodes = self.groups.pop(group_id)["nodes"]
        for node_id in nodes:
            self.nodes[node_id]["load"] -= 1
        for node_id in self.nodes:
            if node_id in nodes or group_id in self.todo.get(node_id, {}):
                self._add_todo(node_id, group_id)

    @command
    def move(
        self, group_id: GroupId, out: NodeId | None, into: NodeId | None, is_silent: bool
    ) -> bool:
        """Let a group have other members; return whether that could be begun.

        A node that is not silent takes part in one move at a time.

        Args:
            out: leaves the group. None: `into` is one member more.
            into: joins it. None: there is one member fewer.
            is_silent: `out` is believed dead.
        """
        if not self.makes_sense(group_id, out, into) or self.must_wait(
            group_id, out, into, is_silent=is_silent
        ):
            return False
        self._replace(group_id, self.groups[group_id], out, into)
        self._change(group_id, out, into, is_silent=is_silent)
        return True

    def makes_sense(self, group_id: GroupId, out: NodeId | None, into: NodeId | None) -> bool:
        """Return whether a move fits the members that the group has now."""
        nodes = self.groups[group_id]["nodes"] if group_id in self.groups else []
        return (out is None or (out in nodes and (into is not None or len(nodes) > 1))) and (
            into is None or (bool(nodes) and into not in nodes and into in self.nodes)
        )

    def must_wait(
        self, group_id: GroupId, out: NodeId | None, into: NodeId | None, *, is_silent: bool
    ) -> bool:
        """Return whether a move has to wait for another one of the group, or of these nodes. It
        does not wait for a node that has died while it joined the group: it replaces that node.
        """
        own = self.changing.get(group_id)
        if own is not None and not (is_silent and out is not None and out == own["into"]):
            return True
        return any(
            node_id is not None
            and node_id in (change["into"], None if change["is_silent"] else change["out"])
            for node_id in (into, None if is_silent else out)
            for change in self.changing.values()
            if change is not own
        )

    @command
    def take_back(self, group_id: GroupId, mark: Mark) -> None:
        """Take back a move, because the node that was believed dead is alive."""
        change = self.changing.get(group_id)
        if change is None or change["mark"] != mark or not change["is_silent"]:
            return
        out, into = change["out"], change["into"]
        self._replace(group_id, self.groups[group_id], into, out)
        self._change(group_id)
        if out is not None and out in self.nodes:
            self.nodes[out]["returned"] = self.context.index

    @command
    def balance(self, leaving: list[NodeId]) -> None:
        """Move groups until no node of `leaving` has any, and the others have equally many."""
        self.leaving = sorted(set(leaving))
        self.is_balancing = True

    @command
    def balanced(self) -> None:
        """There is nothing left to move."""
        self.is_balancing = False

    # --- what one replica knows -------------------------------------------------------------------

    def find(self, name: str) -> PlacedGroup:
        """Return the group of that name, as far as this replica knows.

        Raises:
            GroupNotFoundError: there is none.
        """
        group_id = self.names.get(name)
        if group_id is None:
            raise GroupNotFoundError(_no_group(name))
        return self.describe(group_id)

    def describe(self, group_id: GroupId) -> PlacedGroup:
        """Return a group that there is."""
        row = self.groups[group_id]
        return PlacedGroup(
            id=group_id,
            name=row["name"],
            class_name=row["class_name"],
            replicas=row["replicas"],
            nodes=tuple(row["nodes"]),
        )

    # --- parts of commands ------------------------------------------------------------------------

    def _add_todo(self, node_id: NodeId, group_id: GroupId) -> None:
        self.todo.setdefault(node_id, {})[group_id] = self.context.index

    def _strike_founders(self, group_id: GroupId, begun: Collection[NodeId]) -> None:
        """Note that some nodes will not begin a group from now on: they have, or have left it."""
        row = self.groups.get(group_id)
        if row is not None and row["unbegun"]:
            row["unbegun"] = [each for each in row["unbegun"] if each not in begun]
            if not row["unbegun"]:
                row["founders"] = []

    def _change(
        self,
        group_id: GroupId,
        out: NodeId | None = None,
        into: NodeId | None = None,
        *,
        is_silent: bool = False,
        anew: Sequence[NodeId] = (),
    ) -> None:
        before = self.changing[group_id]["anew"] if group_id in self.changing else []
        self.changing[group_id] = {
            "mark": self.context.index,
            "out": out,
            "into": into,
            "is_silent": is_silent,
            "anew": sorted({*before, *anew}),
        }

    def _replace(
        self, group_id: GroupId, row: GroupRow, out: NodeId | None, into: NodeId | None
    ) -> None:
        """Put one node in the place of another one, and have both look at the group."""
        nodes = {*row["nodes"]} - {out}
        row["nodes"] = sorted(nodes if into is None else nodes | {into})
        for node_id, change in ((out, -1), (into, 1)):
            if node_id is not None and node_id in self.nodes:
                self.nodes[node_id]["load"] += change
                self._add_todo(node_id, group_id)


def _no_group(name: str) -> str:
    return f"there is no group {name!r}: `trioraft groups` lists those that there are"
