"""The commands that change a group's replicated object: ``upgrade`` and ``quota``.

They take a group id or name. A named group may not be on the contacted node, so they connect to one
of its members.
"""

from __future__ import annotations

from argparse import Namespace
from contextlib import suppress

import trio

from .._errors import ConfigError, RaftError, TransportError
from .._types import DIRECTORY, GroupId, NodeId
from ..replicated import covers
from ._connect import FoundGroup, Nodes, Report, find_group, open_nodes
from ._defaults import NO_QUOTA
from ._group_list import read_groups
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    RefusedError,
    counted,
    finish,
    nodes,
    print_error,
    print_line,
    size,
)
from ._waiting import announced

# --- upgrade --------------------------------------------------------------------------------------


async def upgrade(options: Namespace) -> int:
    if options.all == (options.name is not None):
        raise ConfigError("name one group, or pass --all")
    async with open_nodes(options) as cluster:
        groups, missed = (
            await _find_all(cluster)
            if options.all
            else ([await find_group(cluster, options.name)], [])
        )
        rows = list[Report]()
        for number, group in enumerate(groups, 1):
            with announced():
                rows.append(await _try_upgrade(cluster, group, options))
            if not options.json:
                print_line(f"[{number}/{len(groups)}] group {group.label}: {_outcome(rows[-1])}")
    failed = sum(row["error"] is not None for row in rows)
    raised = sum(row["before"] != row["after"] or bool(_other_changes(row)) for row in rows)
    lines = [f"{counted(raised, 'group')} upgraded" + f", {failed:,} failed" * (failed > 0)]
    if missed:
        lines.append(f"{nodes(missed)} did not respond, and may have more groups: run this again")
    document = {"groups": rows, "missed": missed}
    return finish(options, document, lines, EXIT_PROBLEM if failed or missed else EXIT_OK)


async def _find_all(cluster: Nodes) -> tuple[list[FoundGroup], list[NodeId]]:
    """Return the groups of all nodes, and the nodes that could not be asked."""
    groups, missed = dict[GroupId, FoundGroup](), list[NodeId]()
    for node_id in sorted({*cluster.addresses, cluster.first.node_id}):
        try:
            rows = await read_groups(await cluster.any_of([node_id]))
        except TransportError as error:
            print_error(str(error), error)
            missed.append(node_id)
            continue
        for row in rows:
            group = FoundGroup(row["group"], row.get("name", str(row["group"])), [])
            groups.setdefault(group.id, group).nodes.append(node_id)
    groups.pop(DIRECTORY, None)  # its version belongs to the library
    return [groups[group_id] for group_id in sorted(groups)], missed


async def _try_upgrade(cluster: Nodes, group: FoundGroup, options: Namespace) -> Report:
    """Upgrade one group. A failure is a result, so that it does not hold up the other groups."""
    row: Report = {"group": group.id, "before": None, "after": None, "error": None}
    try:
        # Connecting has a time limit of its own.
        connection = await cluster.any_of(group.nodes)
        found = await connection.call("code-versions", group.id)
        if found is None:
            return row
        row["before"] = row["after"] = found["in_use"]
        newest = _newest(found["members"], found["in_use"], force=options.force)
        if not newest and "fields" in found:
            newest = await _with_new_fields(cluster, group, found["members"], force=options.force)
        if newest:
            connection = await cluster.any_of(newest)
            found = await connection.call("code-versions", group.id)
        if newest or found.get("lacks_strictness"):
            with trio.fail_after(options.timeout):
                row["after"] = await connection.call("upgrade", group.id, options.force)
            if found.get("lacks_strictness"):
                row["made_strict"] = True
            if found.get("lacks_fields") and row["before"] == row["after"]:
                row["enabled_fields"] = True
    except trio.TooSlowError:
        row["error"] = f"no result after {options.timeout:g} s; the upgrade may still complete"
    except RaftError as error:
        row["error"] = str(error)
    return row


def _newest(members: dict[NodeId, int | None], in_use: int, *, force: bool) -> list[NodeId]:
    """Return the members that run the newest code; none if the group uses that version already.

    Raises:
        RefusedError: a member runs older code, or may.
    """
    version = max(filter(None, members.values()), default=in_use)
    if version <= in_use:
        return []
    older = [node_id for node_id, known in members.items() if known and known < version]
    unknown = [node_id for node_id, known in members.items() if known is None]
    if not force:
        _check_members(f"not upgraded to version {version}", older, unknown)
    return [node_id for node_id, known in members.items() if known == version]


async def _with_new_fields(
    cluster: Nodes, group: FoundGroup, members: dict[NodeId, int | None], *, force: bool
) -> list[NodeId]:
    """Like `_newest`, for fields and enum members that are not in use. They have no version that
    members would announce, so each one is asked.
    """
    reports = dict[NodeId, Report]()
    for node_id in members:
        with suppress(RaftError):
            connection = await cluster.any_of([node_id])
            if "fields" in (found := await connection.call("code-versions", group.id) or {}):
                reports[node_id] = found
    # A replica that lags behind lacks fields that another one knows to be in use.
    used = [each["fields"] for each in reports.values() if not each["lacks_fields"]]
    new = {
        node_id: each["fields"]
        for node_id, each in reports.items()
        if not any(covers(fields, each["fields"]) for fields in used)
    }
    if new and not force:
        older = [
            node_id
            for node_id, each in reports.items()
            if not all(covers(each["fields"], fields) for fields in new.values())
        ]
        _check_members("new fields not enabled", older, sorted(members.keys() - reports.keys()))
    return [*new]


def _check_members(refusal: str, older: list[NodeId], unknown: list[NodeId]) -> None:
    reasons = [
        *[f"the code on {nodes(older)} is older"] * bool(older),
        *[f"the code on {nodes(unknown)} is unknown (down, or an older trioraft)"] * bool(unknown),
    ]
    if reasons:
        raise RefusedError(
            f"{refusal}: {'; '.join(reasons)}. Start the new code there, or pass --force, which"
            " stops replicas with older code"
        )


def _other_changes(row: Report) -> str:
    texts = {"made_strict": "made strict", "enabled_fields": "new fields enabled"}
    return "".join(f"{text}, " for key, text in texts.items() if key in row)


def _outcome(row: Report) -> str:
    if row["error"] is not None:
        return str(row["error"])
    if row["before"] is None:
        return "has no versions, because it is not a replicated object"
    if row["before"] == row["after"]:
        return f"{_other_changes(row) or 'already '}at version {row['after']}"
    also = ", and made strict" if "made_strict" in row else ""
    return f"upgraded from version {row['before']} to {row['after']}{also}"


# --- quota ----------------------------------------------------------------------------------------


async def quota(options: Namespace) -> int:
    async with open_nodes(options) as cluster:
        group = await find_group(cluster, options.name)
        connection = await cluster.any_of(group.nodes)
        if options.size is not None:
            limit = None if options.size == NO_QUOTA else options.size
            await connection.call("set-quota", group.id, limit)
        found = await connection.call("quota", group.id)
    limit = "and has no quota" if found["limit"] is None else f"of {size(found['limit'])}"
    text = f"group {group.label} uses {size(found['used'])} {limit}"
    return finish(options, {"group": group.id, **found}, [text])
