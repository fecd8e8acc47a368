"""The group directory: the named groups, their nodes, and the pending work.

The directory is a replicated object in its own Raft group. Every node with placement enabled has a
replica; a few are voters and the rest are learners. Each node learns its work from its own replica,
so no requests are pushed to nodes.

The state is the **desired** placement, which `_placement` reconciles in idempotent steps:

- `groups` holds each group's desired members.
- `todo` lists, per node, the groups whose local replica it must open or remove. The node clears an
  item when it is done.
- `changing` lists the groups whose actual members may differ from `groups`. A group's leader
  changes the membership and then clears the item.

Each item carries a mark that its completion report must match, so a late report cannot clear a
newer item.

**Ids.** Named groups get ids from `PLACED_IDS`. An id is never reused, even if the directory is
lost and re-created, because each node registers with the highest id that it has ever stored.

**Versions.** Version 2 adds `resize`. Version 3 adds zones, hosts, decommissioning, admissions and
leader counts. It needs feature level 2, because earlier releases do not announce which versions
they know. Its attributes stay empty until then, so older commands may use them without diverging.
Later commands need only a feature level.

NB: attribute names, row keys, command signatures and error texts are replicated, so changing them
breaks compatibility with older nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from hashlib import blake2b
from typing import Final, NotRequired, TypeAlias, TypedDict

from ..._errors import GroupExistsError, GroupNotFoundError, PlacementError
from ..._features import NAMED_ONLY_LEVEL, SIZES_LEVEL, STALLS_LEVEL, ZONES_LEVEL
from ..._types import DIRECTORY, GroupId, NodeId
from ...client import PlacedGroup
from ...replicated import Replicated, calls_of, command, of_library
from ._layout import Layout, Location

DIRECTORY_CLASS: Final = "trioraft.Directory"
"""The directory's class name on disk. The dot keeps it distinct from any user class."""

DIRECTORY_NAME: Final = "directory"

ZONES_VERSION: Final = 3
"""The version of the directory that adds zones; the module docstring lists the rest."""


class NodeRow(TypedDict):
    """A node with placement enabled."""

    classes: list[str]
    """The names of the classes that it can host."""
    groups_max: int
    load: int
    """The number of named groups assigned to it."""
    joined: int
    """The log index at which it last registered with a new directory replica. A lower replica
    number belongs to its previous replica.
    """
    returned: int
    """The log index at which it was last found alive after being presumed dead."""
    named_only: NotRequired[str]
    """The `NodeParts.process_of` this node that has no numbered group, and can never add one."""


class GroupRow(TypedDict):
    """A named group."""

    name: str
    class_name: str
    replicas: int
    """The requested number of members."""
    nodes: list[NodeId]
    """The desired members, sorted. There may be fewer than requested."""
    founders: list[NodeId]
    """The initial voters. Emptied once all of them have bootstrapped the group."""
    unbegun: list[NodeId]
    """The initial voters that have not bootstrapped the group yet. Every other node must join
    instead: an initial voter that returns with an empty disk has forgotten its votes.
    """
    incarnation: int
    has_begun: bool
    """Whether the group has ever had a leader."""


Mark: TypeAlias = int
"""The index of the entry that created a work item. It distinguishes items for the same group."""


class Change(TypedDict):
    """A group whose members may differ from those in `GroupRow.nodes`."""

    mark: Mark
    out: NodeId | None
    """The node being replaced."""
    into: NodeId | None
    is_silent: bool
    """Whether `out` is presumed dead."""
    anew: list[NodeId]
    """Members with a new replica. The group must first remove their previous replicas."""
    also: NotRequired[list[NodeId]]
    """Nodes that join together with `into`."""
    stall: NotRequired[str]
    """Why a new member is not becoming a voter, or empty. The group's leader keeps trying."""


def joiners(change: Change) -> list[NodeId]:
    """Return the nodes that a change adds to its group."""
    return [each for each in (change["into"], *change.get("also", ())) if each is not None]


def suitable(
    nodes: Mapping[NodeId, NodeRow],
    class_name: str,
    live: Collection[NodeId],
    without: Collection[NodeId] = (),
) -> list[NodeId]:
    """Return the nodes of `live` that have a class and capacity, except those in `without`."""
    return [
        node_id
        for node_id, row in nodes.items()
        if node_id in live
        and node_id not in without
        and class_name in row["classes"]
        and row["load"] < row["groups_max"]
    ]


def preference(
    nodes: Mapping[NodeId, NodeRow], group_id: GroupId
) -> Callable[[NodeId], tuple[int, bytes, NodeId]]:
    """Return a sort key for a group's candidates: the least loaded first.

    Empty nodes fill in the order of their ids. Other ties are broken differently for each group, or
    the same nodes would share all their groups, and a failed node's work would fall on two others.
    """

    def rank(node_id: NodeId) -> tuple[int, bytes, NodeId]:
        load = nodes[node_id]["load"]
        lot = blake2b(b"%d %d" % (group_id, node_id), digest_size=8).digest() if load else b""
        return load, lot, node_id

    return rank


def why_unfit(
    nodes: Mapping[NodeId, NodeRow],
    class_name: str,
    live: Collection[NodeId],
    leaving: Collection[NodeId],
) -> str:
    """Explain why each unsuitable node cannot host a group."""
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


class Directory(Replicated, is_base=True):
    """The desired placement of all named groups. Only `Placement` calls its commands."""

    declared_errors = (GroupExistsError, GroupNotFoundError, PlacementError)

    voter_count = 0
    """The requested number of the directory's own voters, or 0. NB: `__init__` must not set it,
    because the state of older replicas lacks it.
    """

    def __init__(self) -> None:
        self.nodes: dict[NodeId, NodeRow] = {}
        self.groups: dict[GroupId, GroupRow] = {}
        self.names: dict[str, GroupId] = {}
        self.next_id: GroupId = DIRECTORY + 1
        self.todo: dict[NodeId, dict[GroupId, Mark]] = {}
        """Per node, the groups whose replica it must open or remove."""
        self.changing: dict[GroupId, Change] = {}
        self.leaving: list[NodeId] = []
        """Nodes being drained."""
        self.is_balancing = False
        """Whether a rebalance is in progress."""
        self.locations: dict[NodeId, Location] = {}
        """The labels of the registered nodes that have reported them."""
        self.decommissioned: dict[NodeId, bool] = {}
        """The decommissioned ids, and whether each was forced. It outlasts the node's row."""
        self.leaders: dict[NodeId, int] = {}
        """How many groups each node leads, if it takes part in leader balancing; see `_leaders`."""
        self.admitted: dict[NodeId, str] = {}
        """Per admitted id, the store id that has used the admission, or "" while it is unused."""
        self.initial_voters: list[NodeId] = []
        """`PlacementConfig.directory`, for nodes that joined without it."""

    def _trioraft_upgrade_level(self, version: int) -> int:
        return ZONES_LEVEL if version >= ZONES_VERSION else 0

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
        """Register a node's newly started process.

        Args:
            joins: its directory replica is new, or was removed from the group.
            newest_id: the highest named group id that it has ever stored, or 0.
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
        self.leaders.pop(node_id, None)

    @command(version=ZONES_VERSION)
    def count_leaders(self, counts: dict[NodeId, int], before: dict[NodeId, int | None]) -> bool:
        """Update `leaders` if it still has the values in `before`, and return whether it had."""
        is_current = all(
            node_id in self.nodes and self.leaders.get(node_id) == before[node_id]
            for node_id in counts
        )
        if is_current:
            self.leaders |= counts
        return is_current

    @command(version=ZONES_VERSION)
    def locate(self, node_id: NodeId, zone: str | None, host: str | None) -> None:
        """Record the labels of a registered node."""
        if node_id in self.nodes:
            self.locations[node_id] = {"zone": zone, "host": host}

    @of_library(NAMED_ONLY_LEVEL)
    @command
    def mark_named_only(self, node_id: NodeId, process: str) -> None:
        """Record that a node's process hosts only named groups. `register` clears that."""
        if node_id in self.nodes:
            self.nodes[node_id]["named_only"] = process

    @command(version=ZONES_VERSION)
    def decommission(self, node_id: NodeId, force: bool) -> None:
        """Drain a node, and keep groups off it until `cancel_decommission`.

        Args:
            force: its groups may lose a replica or become more skewed.

        Raises:
            PlacementError: the node is neither registered nor decommissioned.
        """
        if node_id not in self.nodes and node_id not in self.decommissioned:
            known = ", ".join(map(str, sorted(self.nodes)))
            raise PlacementError(f"placement is not enabled on node {node_id}, only on: {known}")
        self.decommissioned[node_id] = force

    @command(version=ZONES_VERSION)
    def cancel_decommission(self, node_id: NodeId) -> None:
        """Let a node take groups again."""
        self.decommissioned.pop(node_id, None)
        self.leaving = [each for each in self.leaving if each != node_id]

    def draining(self) -> set[NodeId]:
        """Return the nodes that are left out by a rebalance, or registered and decommissioned."""
        return {*self.leaving} | (self.decommissioned.keys() & self.nodes.keys())

    def has_labels(self) -> bool:
        """Return whether any node has a zone or host."""
        return any(at["zone"] or at["host"] for at in self.locations.values())

    def unlocated(self) -> set[NodeId]:
        """Return the nodes that have yet to report labels, if any has one. They get no groups."""
        return self.nodes.keys() - self.locations.keys() if self.has_labels() else set()

    @command(version=ZONES_VERSION)
    def admit(self, node_id: NodeId, initial_voters: list[NodeId]) -> None:
        """Allow one data directory to join the cluster with this id."""
        self.admitted[node_id] = ""
        self.initial_voters = self.initial_voters or initial_voters

    @command(version=ZONES_VERSION)
    def claim(
        self, node_id: NodeId, store_id: str, by_certificate: bool, initial_voters: list[NodeId]
    ) -> bool:
        """Use an admission for a data directory. Return whether that directory is admitted.

        Args:
            by_certificate: admit the id first, if the cluster has never had it.
        """
        known = self.admitted, self.nodes, self.decommissioned
        if by_certificate and not any(node_id in each for each in known):
            self.admitted[node_id] = ""
        self.initial_voters = self.initial_voters or initial_voters
        if self.admitted.get(node_id) == "":
            self.admitted[node_id] = store_id
        return self.admitted.get(node_id) == store_id

    @command(version=ZONES_VERSION)
    def revoke(self, node_id: NodeId) -> bool:
        """Withdraw an unused admission. Return whether there was one."""
        is_unused = self.admitted.get(node_id) == ""
        if is_unused:
            del self.admitted[node_id]
        return is_unused

    @command
    def forget(self, node_id: NodeId) -> None:
        """Forget a node that is gone, if it has no groups."""
        if self.is_free(node_id):
            del self.nodes[node_id]
            self.todo.pop(node_id, None)
            self.locations.pop(node_id, None)
            self.leaders.pop(node_id, None)
            if self.version_in_use < ZONES_VERSION:  # later, a drained node returns as drained
                self.leaving = [each for each in self.leaving if each != node_id]

    def is_free(self, node_id: NodeId) -> bool:
        """Return whether a node has no groups, and no pending move could return one to it."""
        return (
            node_id in self.nodes
            and not self.nodes[node_id]["load"]
            and all(change["out"] != node_id for change in self.changing.values())
        )

    @command
    def compare(self, node_id: NodeId, found: dict[GroupId, int], differing: list[GroupId]) -> None:
        """Record the differences that a starting node found between its disk and the directory.

        Args:
            found: groups that it has but should not, or lacks but should have, each with its local
                incarnation or 0.
            differing: groups whose locally known members differ from the desired ones.
        """
        for group_id, incarnation in found.items():
            row = self.groups.get(group_id)
            if row is None:
                continue
            if incarnation > row["incarnation"]:  # re-created by a forced recovery or a restore
                row["incarnation"] = incarnation
                for member in row["nodes"]:
                    self._add_todo(member, group_id)
            self._add_todo(node_id, group_id)
            is_anew = not incarnation and node_id not in row["unbegun"]
            self._recheck(group_id, [node_id] if is_anew else [])
        for group_id in differing:
            if group_id in self.groups:
                self._recheck(group_id, [])

    @command
    def report(
        self, node_id: NodeId, done: dict[GroupId, Mark], settled: dict[GroupId, Mark]
    ) -> None:
        """Clear the work items that a node has completed.

        Args:
            done: groups whose replica it opened or removed, with their marks in `todo`.
            settled: groups that it leads and that now have the desired members, with their marks in
                `changing`.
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

    @of_library(STALLS_LEVEL)
    @command
    def report_stalls(self, marks: dict[GroupId, Mark], reasons: dict[GroupId, str]) -> None:
        """Record why the changes with these marks have stalled. An empty reason ends a stall."""
        for group_id, mark in marks.items():
            if group_id in self.changing and self.changing[group_id]["mark"] == mark:
                self.changing[group_id]["stall"] = reasons.get(group_id, "")

    def why_stalled(self, group_id: GroupId) -> str:
        """Return why a group's change has stalled, or an empty string."""
        return self.changing[group_id].get("stall", "") if group_id in self.changing else ""

    # --- groups -----------------------------------------------------------------------------------

    @command
    def create(self, name: str, class_name: str, replicas: int, live: list[NodeId]) -> GroupId:
        """Create a group, or return the matching one with this name.

        Args:
            live: the nodes that the caller considers live.

        Raises:
            GroupExistsError: a different group has this name.
            PlacementError: there are too few suitable nodes.
        """
        return self._create(name, class_name, replicas, live, ())

    @of_library(SIZES_LEVEL)
    @command
    def place(
        self, name: str, class_name: str, replicas: int, live: list[NodeId], absent: list[NodeId]
    ) -> GroupId:
        """Like `create`, but if `live` has too few nodes, take a minority from `absent`."""
        return self._create(name, class_name, replicas, live, absent)

    def _create(
        self,
        name: str,
        class_name: str,
        replicas: int,
        live: list[NodeId],
        absent: Collection[NodeId],
    ) -> GroupId:
        known = self.names.get(name)
        if known is not None:
            row = self.groups[known]
            if (row["class_name"], row["replicas"]) != (class_name, replicas):
                raise GroupExistsError(
                    f"group {name!r} exists with class {row['class_name']} and {row['replicas']}"
                    f" replicas, not {class_name} and {replicas}: choose another name"
                )
            return known
        live = sorted({*live} - self.unlocated())
        fit = suitable(self.nodes, class_name, live, self.draining())
        layout, rank = Layout(self.locations), preference(self.nodes, self.next_id)
        if self.version_in_use >= ZONES_VERSION:
            nodes = sorted(layout.pick((), fit, replicas, rank))
        else:
            fit.sort(key=lambda node_id: (self.nodes[node_id]["load"], node_id))
            nodes = sorted(fit[:replicas])
        if 2 * len(nodes) > replicas:
            live = [*live, *({*absent} - self.unlocated())]
            fit = suitable(self.nodes, class_name, live, self.draining())
            nodes = sorted([*nodes, *layout.pick(nodes, fit, replicas - len(nodes), rank)])
        if len(nodes) < replicas:
            raise PlacementError(
                f"group {name!r} needs {replicas} nodes, and {len(nodes)} can take it:"
                f" {why_unfit(self.nodes, class_name, live, self.draining())}"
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
        """Raise a group's requested replica count. The next rebalance adds the members.

        Raises:
            GroupNotFoundError: no group has this name.
            PlacementError: `replicas` is lower than the current count.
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

    @of_library(SIZES_LEVEL)
    @command
    def set_replicas(self, name: str, replicas: int) -> bool:
        """Raise or lower a group's requested replica count, or the directory's number of voters.

        Returns:
            Whether `name` meant the directory, as it does unless a group has that name.

        Raises:
            GroupNotFoundError: no group has this name.
        """
        if name in self.names:
            self.groups[self.names[name]]["replicas"] = replicas
        elif name == DIRECTORY_NAME:
            self.voter_count = replicas
        else:
            raise GroupNotFoundError(_no_group(name))
        return name not in self.names

    @command
    def delete(self, name: str) -> None:
        """Delete a group and all its data.

        Raises:
            GroupNotFoundError: no group has this name.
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
        """Start moving a replica. Return whether the move was accepted.

        A live node takes part in one move at a time.

        Args:
            out: the node that leaves, or None to add a member.
            into: the node that joins, or None to remove a member.
            is_silent: `out` is presumed dead.
        """
        if not self.makes_sense(group_id, out, into) or self.must_wait(
            group_id, out, into, is_silent=is_silent
        ):
            return False
        before = self.changing.get(group_id)
        self._replace(group_id, self.groups[group_id], out, into)
        self._change(group_id, out, into, is_silent=is_silent)
        if before is not None and "also" in before:  # these have not joined yet either
            self.changing[group_id]["also"] = [each for each in joiners(before) if each != out]
        return True

    @command(version=ZONES_VERSION)
    def grow(self, group_id: GroupId, nodes: list[NodeId]) -> bool:
        """Start adding several members in one membership change. Return whether it was accepted.

        Added one by one, two of four voters would share one of three zones.
        """
        if not nodes or any(
            not self.makes_sense(group_id, None, into)
            or self.must_wait(group_id, None, into, is_silent=False)
            for into in nodes
        ):
            return False
        for into in nodes:
            self._replace(group_id, self.groups[group_id], None, into)
        self._change(group_id, None, nodes[0])
        self.changing[group_id]["also"] = nodes[1:]
        return True

    @of_library(SIZES_LEVEL)
    @command
    def shrink(self, group_id: GroupId, nodes: list[NodeId]) -> bool:
        """Start removing surplus members in one membership change. Return whether it was accepted.

        See `grow` for why they do not leave one by one.
        """
        if not 0 < len(nodes) <= self.surplus(group_id) or any(
            not self.makes_sense(group_id, out, None)
            or self.must_wait(group_id, out, None, is_silent=False)
            for out in nodes
        ):
            return False
        for out in nodes:
            self._replace(group_id, self.groups[group_id], out, None)
        self._change(group_id, nodes[0])
        return True

    def surplus(self, group_id: GroupId) -> int:
        """Return how many more members a group has than requested, or 0 while it is changing."""
        row = self.groups.get(group_id)
        if row is None or group_id in self.changing:
            return 0
        return max(0, len(row["nodes"]) - row["replicas"])

    def makes_sense(self, group_id: GroupId, out: NodeId | None, into: NodeId | None) -> bool:
        """Return whether a move is valid for the group's current members."""
        if into in self.decommissioned:
            return False
        nodes = self.groups[group_id]["nodes"] if group_id in self.groups else []
        return (out is None or (out in nodes and (into is not None or len(nodes) > 1))) and (
            into is None or (bool(nodes) and into not in nodes and into in self.nodes)
        )

    def must_wait(
        self, group_id: GroupId, out: NodeId | None, into: NodeId | None, *, is_silent: bool
    ) -> bool:
        """Return whether another move of this group or these nodes must finish first.

        Replacing a node that died while joining the group does not wait for that join. A stalled
        move does not occupy its nodes.
        """
        own = self.changing.get(group_id)
        if own is not None and not (is_silent and out in joiners(own)):
            return True
        return any(
            node_id is not None
            and node_id in (*joiners(change), None if change["is_silent"] else change["out"])
            for node_id in (into, None if is_silent else out)
            for change in self.changing.values()
            if change is not own and not change.get("stall")
        )

    @command
    def take_back(self, group_id: GroupId, mark: Mark) -> None:
        """Revert a move, because the node that was presumed dead is alive."""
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
        """Start a rebalance that drains the nodes in `leaving` and evens out the others."""
        self.leaving = sorted(set(leaving))
        self.is_balancing = True

    @command
    def balanced(self) -> None:
        """End the rebalance."""
        self.is_balancing = False

    # --- local reads ------------------------------------------------------------------------------

    def find(self, name: str) -> PlacedGroup:
        """Look up a group by name in this replica's state.

        Raises:
            GroupNotFoundError: no group has this name.
        """
        group_id = self.names.get(name)
        if group_id is None:
            raise GroupNotFoundError(_no_group(name))
        return self.describe(group_id)

    def level_shown(self, group_id: GroupId, node_id: NodeId) -> int:
        """Return a feature level that a member supports, even if it has not connected to this node.

        An initial voter bootstraps its replica only after it has applied the group's creation, and
        with it the directory's level. With an older release, it never gets that far.
        """
        row = self.groups.get(group_id)
        return calls_of(self).state.level if row is not None and node_id in row["unbegun"] else 0

    def describe(self, group_id: GroupId) -> PlacedGroup:
        """Describe an existing group."""
        row = self.groups[group_id]
        return PlacedGroup(
            id=group_id,
            name=row["name"],
            class_name=row["class_name"],
            replicas=row["replicas"],
            nodes=tuple(row["nodes"]),
        )

    # --- helpers for commands ---------------------------------------------------------------------

    def _add_todo(self, node_id: NodeId, group_id: GroupId) -> None:
        self.todo.setdefault(node_id, {})[group_id] = self.context.index

    def _strike_founders(self, group_id: GroupId, begun: Collection[NodeId]) -> None:
        """Record that some initial voters have bootstrapped the group or have left it."""
        row = self.groups.get(group_id)
        if row is not None and row["unbegun"]:
            row["unbegun"] = [each for each in row["unbegun"] if each not in begun]
            if not row["unbegun"]:
                row["founders"] = []

    def _recheck(self, group_id: GroupId, anew: Sequence[NodeId]) -> None:
        """Have a group's leader check its members. A move in flight remains one."""
        change = self.changing.get(group_id)
        if change is None or calls_of(self).state.level < STALLS_LEVEL:
            self._change(group_id, anew=anew)
        else:
            # NB: a new object, because a reconciler compares it with the one that it works on.
            renewed = sorted({*change["anew"], *anew})
            self.changing[group_id] = {**change, "mark": self.context.index, "anew": renewed}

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
        """Replace one member with another, and give both nodes a work item."""
        nodes = {*row["nodes"]} - {out}
        row["nodes"] = sorted(nodes if into is None else nodes | {into})
        for node_id, change in ((out, -1), (into, 1)):
            if node_id is not None and node_id in self.nodes:
                self.nodes[node_id]["load"] += change
                self._add_todo(node_id, group_id)


def _no_group(name: str) -> str:
    return f"there is no group {name!r}: `trioraft groups` lists those that there are"
