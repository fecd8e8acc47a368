"""Plans a forced recovery from the surveys of the surviving nodes.

A node that has no survey and does not respond counts as lost. Each group is judged by its newest
incarnation, and is left unchanged if:

* the survivors can elect a leader;
* one survivor is already its only member, which makes the command idempotent;
* no survivor has an intact replica, or it was being deleted.

Any other group is re-created from its most up-to-date log, with one member. Its other replicas are
*stale*, and are set aside.

The group directory must then stop assigning replicas to lost nodes, and list each group where it
really is. So it is re-created together with any named group, even if it has kept its majority. That
loses nothing, because the most up-to-date log of a majority has every committed entry.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Literal, TypeAlias

import attrs

from ..._types import DIRECTORY, PLACED_IDS, EntryId, GroupId, GroupKey, Index, NodeId
from ...core import has_quorum
from ...manager import Listing, Whereabouts
from ...observe import group_word
from .._output import RefusedError, nodes
from ._survey import NodeSurvey, Replica

Verdict: TypeAlias = Literal["recover", "done", "alive", "damaged", "missing", "deleted"]
Replicas: TypeAlias = Mapping[NodeId, Replica]


@attrs.frozen
class GroupPlan:
    """The decision for one group."""

    key: GroupKey
    verdict: Verdict
    text: str
    source: NodeId = 0
    """The node with the most up-to-date log, or 0 if no replica is intact."""
    last: EntryId | None = None
    """The last entry of that log."""
    commit: Index = 0
    """The highest index that is known to be committed."""
    members: tuple[NodeId, ...] = ()
    """The members according to that log."""
    voters: tuple[NodeId, ...] = ()
    """The surviving voters after the recovery."""
    class_name: str = ""
    stale: tuple[NodeId, ...] = ()
    """The nodes whose replica or tombstone is of an earlier incarnation after the recovery."""
    had_majority: bool = False

    @property
    def id(self) -> GroupId:
        return self.key.group_id


@attrs.define(eq=False)
class Plan:
    """The decisions for all groups."""

    surveys: Mapping[NodeId, NodeSurvey]
    answering: Mapping[NodeId, str]
    groups: list[GroupPlan]
    listing: Listing
    """The contents of the most up-to-date group directory. Empty if there is none."""
    names: dict[GroupId, str]
    locations: dict[GroupId, Whereabouts]
    """Where the named groups that will serve are after the recovery."""

    def those(self, *verdicts: Verdict) -> list[GroupPlan]:
        return [group for group in self.groups if group.verdict in verdicts]

    def recreated(self) -> list[GroupPlan]:
        """Return the groups that this run or an earlier one leaves with a single member."""
        return [
            group
            for group in self.those("recover", "done")
            if group.verdict == "recover" or group.key.is_drawn
        ]

    def has_new_directory(self) -> bool:
        return any(group.id == DIRECTORY for group in self.recreated())

    def survivors(self) -> set[NodeId]:
        return {*self.surveys, *self.answering}

    def lost(self) -> list[NodeId]:
        """Return the lost members of the re-created groups. After an earlier run they are unknown,
        so return all lost peers.
        """
        members = {member for group in self.those("recover") for member in group.members}
        if self.has_new_directory() or not members:
            members.update(*(survey.peers for survey in self.surveys.values()))
        return sorted(members - self.survivors())


def members_of(surveys: Collection[NodeSurvey]) -> set[NodeId]:
    """Return every node that some replica lists as a member."""
    return {
        member
        for survey in surveys
        for replica in survey.replicas.values()
        for member in replica.configuration.members()
    }


def make_plan(
    surveys: Mapping[NodeId, NodeSurvey],
    answering: Mapping[NodeId, str],
    home: NodeId | None,
    chosen: Collection[GroupId],
    *,
    force: bool,
) -> Plan:
    """Decide about each group.

    Args:
        answering: the nodes without a survey that are running.
        home: the node that gets the re-created groups. None leaves each where its best log is.
        chosen: the groups to change. Empty means all.

    Raises:
        RefusedError: a chosen group is unknown, or two incarnations of a group can both serve.
    """
    found: dict[GroupId, dict[NodeId, Replica]] = {}
    for node_id, survey in sorted(surveys.items()):
        for group_id, replica in survey.replicas.items():
            if group_id == DIRECTORY and replica.state == "intact" and survey.listing is None:
                replica = attrs.evolve(replica, state="corrupt")
            found.setdefault(group_id, {})[node_id] = replica
    groups = {
        group_id: _plan_group(replicas, home, answering, force=force)
        for group_id, replicas in sorted(found.items())
        if any(replica.state != "removed" for replica in replicas.values())
    }
    directory = groups.get(DIRECTORY)
    source = surveys.get(directory.source) if directory else None
    listing = (source and source.listing) or Listing({}, {}, {}, {})
    _apply_listing(groups, listing, surveys.keys() | answering.keys())
    if missing := sorted({*chosen} - groups.keys()):
        raise RefusedError(f"there is no group {missing[0]} in these directories")
    names = {DIRECTORY: "directory", **listing.names}
    taken = {*names.values()}
    for group in groups.values() if source else ():
        if group.id in PLACED_IDS and group.id not in names and group.voters:
            name = f"recovered-{group.id}"
            while name in taken:
                name += "-2"
            names[group.id] = name
    wanted = {each: group for each, group in groups.items() if not chosen or each in chosen}
    named = [group for group in wanted.values() if group.id in PLACED_IDS]
    # Without a majority here, it may have one elsewhere, so it is recovered only if it is chosen.
    is_lossless = directory is not None and directory.verdict in ("alive", "done")
    if is_lossless and not answering and any(group.verdict == "recover" for group in named):
        wanted = {DIRECTORY: groups[DIRECTORY], **wanted}
    if DIRECTORY in wanted and not answering and _is_outdated(wanted, listing):
        old = wanted[DIRECTORY]
        text = "re-created without loss, to record where the groups are now"
        wanted[DIRECTORY] = attrs.evolve(old, verdict="recover", text=text, had_majority=True)
    for group_id, group in wanted.items():
        if not force:
            _check_one_history(group, found.get(group_id, {}), names)
        wanted[group_id] = _place(group, found.get(group_id, {}), home, listing)
    locations = {
        group.id: Whereabouts(
            names[group.id], group.class_name, group.key.incarnation, group.voters
        )
        for group in (groups | wanted).values()
        if group.id in names and group.id != DIRECTORY and group.voters
        if group.id in wanted or group.verdict != "recover"
    }
    return Plan(surveys, answering, [*wanted.values()], listing, names, locations)


def _plan_group(
    replicas: Replicas, home: NodeId | None, answering: Collection[NodeId], *, force: bool
) -> GroupPlan:
    """Decide whether to recover a group, and from which replica."""
    stored = [replica for replica in replicas.values() if replica.state in ("intact", "corrupt")]
    key = max(replica.key for replica in stored or replicas.values())
    current = {node_id: each for node_id, each in replicas.items() if each.key == key}
    intact = {node_id: each for node_id, each in current.items() if each.state == "intact"}
    if not intact:
        text = "no replica here is intact: add the directory of another member"
        is_missing = not stored and key.group_id in PLACED_IDS
        return GroupPlan(key, "missing" if is_missing else "damaged", text)
    # The most up-to-date log (paper 5.4.1) has everything that any of them knows to be committed.
    best = max(intact, key=lambda each: (intact[each].last, each == home, -each))
    last, members = intact[best].last, intact[best].configuration.members()
    commit = max(replica.commit for replica in current.values())
    voters = _majority(intact, answering)
    verdict: Verdict = "recover"
    if members == (best,) and voters == (best,):
        verdict, text = "done", f"node {best} is the only member"
    elif voters and not force:
        verdict, text = "alive", f"{nodes(voters)} are a majority: start them, and nothing is lost"
    elif commit > last.index:
        text = f"committed entries {last.index + 1} to {commit} are lost, and possibly more"
    else:
        text = f"known to be committed up to {commit}"
        if commit < last.index:
            text += (
                f"; entries {commit + 1} to {last.index} may never have been acknowledged, but"
                " will be committed"
            )
        text += f"; any entries after {last} on other nodes are lost"
    voters = (best,) if verdict == "recover" else voters
    return GroupPlan(
        key, verdict, text, best, last, commit, members, voters, intact[best].class_name
    )


def _majority(intact: Replicas, answering: Collection[NodeId]) -> tuple[NodeId, ...]:
    """Return the surviving voters if they can elect a leader, and otherwise nothing.

    Each candidate goes by its own configuration, which differs if a change was in flight.
    """
    for node_id, candidate in sorted(intact.items(), key=lambda each: each[1].last, reverse=True):
        configuration = candidate.configuration
        same = {each for each in intact if configuration.replicas.get(each) == intact[each].number}
        votes = {each for each in same if intact[each].last <= candidate.last}.union(answering)
        can_stand = configuration.is_voter(node_id) or not configuration.voters.isdisjoint(
            answering
        )
        if can_stand and has_quorum(configuration, votes):
            return tuple(sorted(configuration.voters & same.union(answering)))
    return ()


def _apply_listing(
    groups: dict[GroupId, GroupPlan], listing: Listing, survivors: Collection[NodeId]
) -> None:
    """Add the listed groups that have no replica here, and mark those that were being deleted."""
    for group_id, (incarnation, holders, founders) in listing.groups.items():
        if group_id in groups and groups[group_id].verdict != "missing":
            continue
        key, left = GroupKey(group_id, incarnation), {*founders}.intersection(survivors)
        if 2 * len(left) > len(holders):
            groups[group_id] = GroupPlan(key, "alive", f"{nodes(left)} have yet to bootstrap it")
        else:
            text = f"it was on {nodes(holders)}, and none of these directories has its data"
            groups[group_id] = GroupPlan(key, "missing", text)
    for group_id in listing.deleted.keys() & groups.keys():
        text = "its remaining replicas are removed when their nodes start"
        groups[group_id] = GroupPlan(groups[group_id].key, "deleted", text)


def _is_outdated(groups: Mapping[GroupId, GroupPlan], listing: Listing) -> bool:
    """Return whether a group directory that could serve does not reflect a forced recovery, which
    may be this one or an interrupted one.
    """
    return groups[DIRECTORY].verdict in ("alive", "done") and any(
        group.verdict == "recover"
        or (group.id not in listing.groups and groups[DIRECTORY].key.is_drawn)
        or (group.id in listing.groups and group.key.incarnation > listing.groups[group.id][0])
        for group in groups.values()
        if group.id in PLACED_IDS and group.id != DIRECTORY and group.voters
    )


def _check_one_history(group: GroupPlan, replicas: Replicas, names: Mapping[GroupId, str]) -> None:
    """Reject setting aside a majority, which may have writes that the new incarnation lacks."""
    if group.id == DIRECTORY:
        return  # what it lacks is restored from the replicas of the groups
    for key in {replica.key for replica in replicas.values() if replica.key < group.key}:
        old = {
            at: each for at, each in replicas.items() if (each.key, each.state) == (key, "intact")
        }
        if group.source and (voters := _majority(old, ())):
            name, word = names.get(group.id, group.id), group_word(group.id, names.get(group.id))
            raise RefusedError(
                f"group {name} was recovered on node {group.source}, although {nodes(voters)} have"
                " its earlier majority, so each side may have writes that the other lacks. To keep"
                f" the recovered group, run this command with --group {word} --force first. To keep"
                f" the earlier one, leave out the directory of node {group.source}"
            )


def _place(
    group: GroupPlan, replicas: Replicas, home: NodeId | None, listing: Listing
) -> GroupPlan:
    """Choose the node of a re-created group, and find the stale replicas."""
    if not group.source:
        return group
    if group.verdict != "recover":
        stale = (at for at, each in replicas.items() if each.key < group.key)
        return attrs.evolve(group, stale=tuple(stale))
    classes = listing.classes.get(home or 0)
    fits = group.id not in PLACED_IDS or (
        classes is not None and (group.id == DIRECTORY or group.class_name in classes)
    )
    # Re-creating a group would delete a corrupt replica, so a named one avoids such a node.
    if (own := replicas.get(home or 0)) and own.state == "corrupt" and group.id in PLACED_IDS:
        fits = False
    target = home if home is not None and fits else group.source
    stale = (at for at in replicas if (at, at) != (group.source, target))
    return attrs.evolve(group, voters=(target,), stale=tuple(stale))
