"""Describes the plan of a forced recovery, and the operator's next steps."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from ..._types import PLACED_IDS, GroupId, GroupKey, NodeId
from ...observe import group_word
from .._output import listed, nodes, position
from ._plan import GroupPlan, Plan, Verdict

GROUPS_SHOWN: Final = 50

_VERDICTS: Final[dict[Verdict, str]] = {
    "recover": "lost its majority",
    "done": "needs nothing",
    "alive": "UNCHANGED",
    "damaged": "CORRUPT",
    "missing": "NO REPLICA",
    "deleted": "was deleted",
}


def plan_lines(plan: Plan, silent: Sequence[NodeId], unasked: Sequence[NodeId]) -> Iterator[str]:
    """Describe the plan.

    Args:
        silent: members that were probed and did not respond.
        unasked: members whose address is not known.
    """
    groups = sorted(plan.groups, key=lambda group: group.verdict in ("alive", "done"))
    for group in groups[:GROUPS_SHOWN]:
        verdict = "has its majority" if group.had_majority else _VERDICTS[group.verdict]
        log = "" if group.last is None else f", log up to {group.last}"
        where = f" of node {group.source}" if group.source and len(plan.surveys) > 1 else ""
        where *= group.verdict == "recover"
        is_new = group.id in plan.locations and group.id not in plan.listing.names
        note = "; its name is lost, so it gets this one" * is_new
        name = plan.names.get(group.id, group.key)
        yield f"  group {name}: {verdict}{log}{where}; {group.text}{note}"
    if (more := len(groups) - GROUPS_SHOWN) > 0:
        rest = Counter(group.verdict for group in groups[GROUPS_SHOWN:])
        kinds = ", ".join(f"{count:,} {_VERDICTS[verdict]}" for verdict, count in rest.items())
        yield f"  and {more:,} more groups: {kinds}; --json lists them all"
    for node_id, answer in sorted(plan.answering.items()):
        yield f"  node {node_id} is alive: {answer}"
    if silent:
        yield f"  {nodes(silent)}: no response"
    if unasked:
        yield (
            f"  {nodes(unasked)}: not probed, because no address is known; pass --address"
            f" {unasked[0]}=HOST:PORT"
        )


def warnings(plan: Plan) -> Iterator[str]:
    """Yield the warnings that precede the confirmation."""
    if lost := plan.lost():
        yield (
            f"This plan assumes that the data of {nodes(lost)} is permanently lost. If any of it"
            " exists, pass that directory too, or from another host its survey (`trioraft recover"
            " DIR --survey FILE`). Otherwise groups that still have a majority lose writes."
        )
    others = sorted({*lost, *plan.answering})
    yield (
        "Make sure that the old replicas of these groups on"
        f" {nodes(others) if others else 'other nodes'} never run again. Otherwise the old and the"
        " new groups could accept different writes (split brain)."
    )


def next_steps(plan: Plan, paths: Mapping[NodeId, str], files: Sequence[str]) -> Iterator[str]:
    """Yield the operator's next steps after a recovery, in order. A command ends its line.

    Args:
        paths: the data directories on this host.
        files: the surveys that the plan was made from.
    """
    here, lost = [*paths.values()], plan.lost()
    if elsewhere := plan.surveys.keys() - paths.keys():
        yield (
            f"Unless that is done, run this on the host of {nodes(elsewhere)}, each with its data"
            f" directory as DIR: trioraft recover DIR {shlex.join(files)} --as-only-voter"
        )
    if plan.answering:
        yield (
            f"Stop {nodes(plan.answering)} (still running), and repeat this command with the"
            " directories or surveys of all survivors, to recover the groups that are there."
        )
    copies = f" If any of {listed(here)} is a copy, put it in place of its original first."
    yield f"Start {nodes(plan.surveys)} as before.{copies * (len(here) > 1)}"
    missing = [group for group in plan.those("missing") if group.id in plan.listing.names]
    for group in missing[:GROUPS_SHOWN]:
        name = plan.names[group.id]
        yield (
            f"Free the name of group {shlex.quote(name)}, unless a node that was left out may have"
            " its last copy:"
            f" trioraft delete-group {group_word(group.id, name, named_only=True)} --yes"
        )
    if len(missing) > GROUPS_SHOWN:
        yield "Do the same for the other groups without a replica, which --json lists."
    if lost:
        new = " ".join(f"{node_id}=NEW-DIRECTORY-{node_id}" for node_id in lost)
        yield (
            f"To replace {nodes(lost)}, create new directories: trioraft recover"
            f" {shlex.quote(here[0])} --new-node {new}"
        )
        yield (
            f"Make each the data directory of its node, and start {nodes(lost)} as before. Keep"
            " whatever is left of the old directories, but out of use, together with any state that"
            " their state machines store elsewhere."
        )
    if any(group.id in PLACED_IDS for group in plan.recreated()):
        yield "Give the named groups all their replicas again: trioraft rebalance --wait"
    yield from _numbered_steps(plan, lost)


def _numbered_steps(plan: Plan, lost: Sequence[NodeId]) -> Iterator[str]:
    def voters(group: GroupPlan) -> set[NodeId]:
        others = group.members if group.verdict == "recover" else (*lost, *group.stale)
        return {*group.voters, *others}

    short = [
        each
        for each in plan.recreated()
        if each.id not in PLACED_IDS and voters(each) != {*each.voters}
    ]
    for group in short[:GROUPS_SHOWN]:
        ids = ",".join(map(str, sorted(voters(group))))
        yield f"Restore the voters: trioraft change-members {group.id} --voters {ids}"
    if len(short) > GROUPS_SHOWN:
        yield "Do the same for the other numbered groups that were recovered, which --json lists."
    intact = (group for group in plan.those("alive") if group.id not in PLACED_IDS)
    if held := {member for group in intact for member in group.members}.intersection(lost):
        yield (
            f"The survivors reject a new disk of {nodes(held)} while an unchanged numbered group"
            " lists it: see docs/troubleshooting.md#replaced-disks."
        )


def groups_document(plan: Plan, recovered: Mapping[GroupId, GroupKey]) -> list[dict[str, Any]]:
    new = {group_id: key.incarnation for group_id, key in recovered.items()}
    return [
        {
            "group": group.id,
            "name": plan.names.get(group.id),
            "incarnation": group.key.incarnation,
            "verdict": group.verdict,
            "text": group.text,
            "source": group.source or None,
            "last": group.last and position(group.last),
            "committed": group.commit,
            "new_incarnation": new.get(group.id),
        }
        for group in plan.groups
    ]
