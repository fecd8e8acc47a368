"""Words this node's repairs for the status and for ``trioraft repair``."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Collection, Iterator
from typing import Final

from ..._errors import explain
from ..._types import DIRECTORY, GroupId
from ...observe import group_word
from ...storage import REMEMBERED_SECONDS
from .._parts import NodeParts
from ..admin._format import Problem
from ..placement._directory import DIRECTORY_NAME

_NAMED: Final = 5

_ADVICE: Final = re.compile(r": (?:put (?:it|the missing file) back|stop the node)")
"""Starts the manual steps in a storage error, which are left out beside those of a repair."""


def name_of(parts: NodeParts, group_id: GroupId) -> str | None:
    return DIRECTORY_NAME if group_id == DIRECTORY else parts.directory.name_of(group_id)


def label_of(parts: NodeParts, group_id: GroupId) -> str:
    """Return a group's quoted name, or its id if this node knows no name."""
    return repr(name_of(parts, group_id) or group_id)


def command_for(parts: NodeParts, group_id: GroupId | None) -> str:
    """Return the command that repairs this node's replica of a group, or of all groups."""
    words, address = ["trioraft", "repair"], parts.book.addresses().get(parts.node_id)
    if group_id is not None:
        words.append(group_word(group_id, name_of(parts, group_id)))
    return " ".join([*words, "--node", shlex.quote(address)] if address else words)


def _listed(parts: NodeParts, group_ids: Collection[GroupId]) -> str:
    labels = [label_of(parts, each) for each in sorted(group_ids)[:_NAMED]]
    more = f" and {len(group_ids) - _NAMED:,} more" if len(group_ids) > _NAMED else ""
    return f"group{'s' * (len(group_ids) > 1)} {', '.join(labels)}{more}"


def describe(parts: NodeParts, group_id: GroupId) -> str | None:
    """Return the state of a replica's repair, or None if it needs none."""
    book = parts.repairs
    if (obstacle := book.obstacles.get(group_id)) is not None:
        return obstacle.text
    if (repair := book.pending.get(group_id)) is not None and book.files is not None:
        if repair.step == "removing":
            return "the group is removing the corrupt replica"
        return f"a new replica is catching up, and the former files are in {book.files.path}"
    is_due = group_id in book.requested or book.corruption(group_id) is not None
    return "the node is checking the other replicas" if is_due else None


def describe_log(parts: NodeParts) -> str | None:
    """Return what keeps the corrupt files of the shared log in place, if there are any."""
    book, files = parts.repairs, parts.repairs.files
    if files is None:
        return None
    holding = [
        group_id for group_id, error in book.corrupt().items() if files.is_in_shared_log(error.path)
    ]
    if holding:
        return (
            "it holds the entries and votes of all groups, so it stays in place until this node's"
            f" replicas are removed from {_listed(parts, holding)}"
        )
    if files.log_corruption is None:
        return None
    if book.log_obstacle is not None:
        return f"it stays in place until all its groups are known, but {book.log_obstacle}"
    if book.is_automatic or book.is_all_requested or files.is_log_moving:
        return "the node is checking which groups it may hold"
    return f"no group needs it. To set it aside, run `{command_for(parts, None)}`"


def find_repairs(parts: NodeParts) -> Iterator[Problem]:
    """Report the replicas that are being rebuilt, and those that cannot be."""
    book, me = parts.repairs, parts.node_id
    reasons = {group_id: repair.reason for group_id, repair in book.pending.items()}
    reasons |= {group_id: explain(error) for group_id, error in book.corrupt().items()}
    blocked = reasons.keys() & book.obstacles.keys()
    for kind, verb, group_ids in (
        ("repair-blocked", "cannot rebuild", blocked),
        ("repair", "is rebuilding", reasons.keys() - blocked),
    ):
        if group_ids:
            # An obstacle that needs the operator comes first.
            first = min(group_ids, key=lambda e: (e not in blocked or not book.obstacles[e][1], e))
            title = f"Node {me} {verb} its replica of {_listed(parts, group_ids)}"
            text = f"group {label_of(parts, first)}: {describe(parts, first)}"
            cause = _ADVICE.split(reasons[first])[0]
            yield Problem(kind, title, f"{text}. The cause: {cause}", kind == "repair-blocked")
    if (state := describe_log(parts)) is not None:
        if book.files is not None and book.files.log_corruption is not None:
            state += ". Until then, the node takes no new groups"
        yield Problem("corrupt-log", f"The shared log of node {me} is corrupt", state)


def find_rebuilt(parts: NodeParts) -> Iterator[Problem]:
    """Note the recent repairs, and where their files are."""
    book, since = parts.repairs, 1000 * (time.time() - REMEMBERED_SECONDS)
    done = {each.group_id for each in book.history() if each.step == "done" and each.time >= since}
    if done and book.files is not None:
        text = (
            f"the corrupt files are in {book.files.path}. Check the disk, and keep them until you"
            " have a new backup"
        )
        title = f"Node {parts.node_id} has repaired its replica of {_listed(parts, done)}"
        yield Problem("repaired", title, text)
