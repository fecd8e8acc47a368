"""Lists and searches groups by name, for the status page.

The list covers every named group in the local directory replica, wherever its replicas are, and the
other groups on this node's disk. It opens no group and contacts no peer, so it works without a
majority.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from .._errors import GroupNotFoundError
from .._types import DIRECTORY, GroupId
from ._parts import NodeParts
from .admin._cluster_problems import TOO_FEW_REPLICAS, describe_loss, describe_shortfall
from .admin._format import Report
from .admin._groups import group_report
from .admin._risk import report_risk
from .placement._directory import DIRECTORY_NAME

_BATCH: Final = 1000
"""The number of groups that are searched between two checkpoints."""


async def search_groups(parts: NodeParts, search: str, start: int, count: int) -> Report:
    """Return one page of the groups whose name contains `search`, ignoring case.

    An exact match of a name or an id comes first. The directory follows, then names in alphabetical
    order, and then numbered groups.
    """
    directory, recovered = parts.census.directory, parts.storage.recovered
    named = {} if directory is None else directory.groups
    ids = [*named, *(each for each in recovered if each not in named)]
    wanted, total = search.casefold(), 0
    found = list[tuple[bool, int, str, GroupId]]()
    for first in range(0, len(ids), _BATCH):
        await trio.lowlevel.checkpoint()
        batch = []
        for group_id in ids[first : first + _BATCH]:
            if (row := named.get(group_id)) is not None:
                rank, name = 1, row["name"]
            elif (stored := recovered.get(group_id)) is None or stored.tombstone is not None:
                continue
            else:
                rank, name = (0, DIRECTORY_NAME) if group_id == DIRECTORY else (2, "")
            total += 1
            is_exact = bool(search) and search in (name, str(group_id))
            if is_exact or wanted in (name.casefold() or str(group_id)):
                batch.append((not is_exact, rank, name.casefold(), group_id))
        found += sorted(batch)
    await trio.lowlevel.checkpoint()
    found.sort()  # only merges the batches
    await trio.lowlevel.checkpoint()
    rows = [_row(parts, each[-1]) for each in found[start : start + count]]
    return {"total": total, "matching": len(found), "groups": rows}


def _row(parts: NodeParts, group_id: GroupId) -> Report:
    directory = parts.census.directory
    placed = None if directory is None else directory.groups.get(group_id)
    local: Report = {}
    with suppress(GroupNotFoundError):
        local = group_report(parts, group_id)
    trouble = local.get("trouble")
    # The census names the nodes at fault, which a replica that lacks a leader cannot.
    lost = parts.census.lost.get(group_id)
    if lost and lost.is_certain and (trouble is None or trouble["kind"] == "no-leader"):
        text = describe_loss(lost)
        trouble = {"kind": "no-majority", "text": text, "answers": False, "since": None}
    elif trouble is None and (short := parts.census.short.get(group_id)):
        text = describe_shortfall(parts, short)
        trouble = {"kind": TOO_FEW_REPLICAS, "text": text, "answers": True, "since": None}
    return {
        "group": group_id,
        "name": DIRECTORY_NAME if group_id == DIRECTORY else placed and placed["name"],
        "class_name": placed and placed["class_name"],
        "nodes": list(placed["nodes"]) if placed else local.get("voters", []),
        "replica": "open" if local.get("role") else "closed" if local else None,
        "leader": local.get("leader"),
        "trouble": trouble,
        "at_risk": report_risk(parts, group_id, trouble),
    }
