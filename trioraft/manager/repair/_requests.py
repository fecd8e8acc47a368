"""The service methods behind ``trioraft repair``."""

from __future__ import annotations

from typing import Any, Final

import trio

from ..._errors import ConfigError, GroupNotFoundError, StorageError, check_flag
from ..._types import DIRECTORY, GroupId
from .._parts import NodeParts
from ..placement._directory import DIRECTORY_NAME
from ._health import check_health
from ._problems import describe, describe_log, label_of, name_of

_ROWS_MAX: Final = 100


async def request_repair(parts: NodeParts, groups: Any, abandon: bool = False) -> dict[str, Any]:
    """Start the repair of these replicas, or of all corrupt ones. Return the groups' ids.

    Raises:
        ConfigError: a replica is not corrupt. No repair was started.
        GroupNotFoundError: this node has no such replica.
    """
    check_flag("abandon", abandon)
    if not isinstance(groups, list) or any(type(each) not in (int, str) for each in groups):
        raise ConfigError("the groups must be a list of ids and names")
    if abandon and not groups:
        raise ConfigError("name each group that you abandon")
    parts.fence.check()
    book, group_ids = parts.repairs, [_id_of(parts, each) for each in groups]
    errors = {each: await _find_fault(parts, each) for each in group_ids}
    if not groups:
        errors |= book.corrupt()
        book.is_all_requested = book.files is not None and book.files.log_corruption is not None
    for group_id, error in errors.items():
        book.obstacles.pop(group_id, None)
        if error is not None and not book.is_removing(group_id):
            book.requested[group_id] = error
    book.abandoned.update(group_ids if abandon else ())
    book.changed.set()
    return {"groups": sorted({*errors} if groups else {*errors, *book.pending})}


def repair_progress(parts: NodeParts, only: Any = None) -> dict[str, Any]:
    """Describe the unfinished repairs of these groups, or of all and the shared log."""
    if only is not None and not (isinstance(only, list) and all(type(e) is int for e in only)):
        raise ConfigError("the groups must be a list of ids")
    book, files = parts.repairs, parts.repairs.files
    waiting = {*book.corrupt(), *book.pending}
    waiting = waiting if only is None else waiting.intersection(only)
    final = {each for each, obstacle in book.obstacles.items() if obstacle.is_final}
    log = describe_log(parts)
    if log is None and files is not None and files.is_log_moving:
        log = "its corrupt files are being set aside"
    return {
        "count": len(waiting),
        "is_stuck": bool(waiting) and waiting <= final,
        "waiting": [
            {"group": each, "name": name_of(parts, each), "text": describe(parts, each)}
            for each in sorted(waiting)[:_ROWS_MAX]
        ],
        "log": log,
        "set_aside": files and files.path,
    }


def _id_of(parts: NodeParts, group: GroupId | str) -> GroupId:
    if not isinstance(group, str):
        return group
    names = {} if parts.directory.group is None else parts.directory.directory.names
    if group in names or group == DIRECTORY_NAME:
        return names.get(group, DIRECTORY)
    raise GroupNotFoundError(
        f"node {parts.node_id} knows no group {group!r}. To repair all its corrupt replicas, name"
        " no group"
    )


async def _find_fault(parts: NodeParts, group_id: GroupId) -> StorageError | None:
    """Return why a replica must be rebuilt, or None if it is being rebuilt."""
    book, hosting, timing = parts.repairs, parts.hosting, parts.node.timing
    # Only opening a replica shows whether its snapshot is corrupt.
    group = (key := hosting.key_of(group_id)) and hosting.find(key)
    with trio.move_on_after(2 * timing.election_timeout / 1000):
        while (  # noqa: ASYNC110  # has no event
            group and not group.failure and group.applier.applied_index < group.core.snapshot.index
        ):
            await trio.sleep(timing.heartbeat_interval / 1000)
    if (error := book.corruption(group_id)) is not None or group_id in book.pending:
        return error
    label = label_of(parts, group_id)
    if key is None:
        raise GroupNotFoundError(
            f"node {parts.node_id} has no replica of group {label}: pass the node with the corrupt"
            " replica as --node"
        )
    if (group := hosting.opened.get(group_id)) is not None:
        health = (await check_health(parts, [group_id]))[group_id]
        if health.group is not None and health.why_not is None:
            terms = [health.group.replicas[each].last_term for each in health.healthy]
            if not any(map(group.core.is_within_reach, terms)):
                text = f"its term is {group.core.term}, and that of the majority is {max(terms)}"
                return StorageError("corrupt", f"group {label}", text)
    if book.databases.is_pending(group_id):
        raise ConfigError(
            f"node {parts.node_id} is still checking the database of group {label}: try again later"
        )
    is_failed = hosting.failure_of(group_id) is not None
    raise ConfigError(
        f"the replica of group {label} on node {parts.node_id} "
        + (
            "has stopped, but not for corrupt storage, so a rebuild would not help: see `trioraft"
            " status`"
            if is_failed
            else "is not corrupt: pass the node with the corrupt replica as --node"
        )
    )
