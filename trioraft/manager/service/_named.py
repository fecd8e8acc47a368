"""The service methods that create, find and move named groups."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Any, Final, cast

import attrs
import trio

from ..._errors import ConfigError, GroupNotFoundError, RaftError, check_flag, repr_of
from ..._types import DIRECTORY, PLACED_IDS, GroupId, NodeId
from ...client import CONFIRM_TIMEOUT, PlacedGroup, Progress, check_target
from ...group import driver_of
from .._operations import Operations
from ..placement._directory import Directory
from ._arguments import check_node_id

NAMES_MAX: Final = 1000
"""The maximum page size of a list of named groups."""


async def create_group(
    operations: Operations, name: str, class_name: str, replicas: int = 3
) -> dict[str, Any]:
    return _describe(await operations.create_group(name, class_name, replicas))


async def find_group(operations: Operations, name: str) -> dict[str, Any]:
    return _describe(await operations.find_group(name))


async def locate_group(operations: Operations, target: GroupId | str) -> dict[str, Any]:
    """Look up a named group by name or id, even if the directory has no quorum.

    Returns the ``group`` or None, whether the directory's leader confirmed that this
    ``is_current``, and the ``index`` that it reflects.
    """
    check_target(target)
    _ = operations.placement  # raises if this node has none
    replica, is_current = operations.parts.replicas.get(DIRECTORY), False
    driver = driver_of(replica)
    with trio.move_on_after(CONFIRM_TIMEOUT), suppress(RaftError):
        await driver.retries.catch_up()
        is_current = True
    directory = cast(Directory, replica.machine)
    group_id = directory.names.get(target) if isinstance(target, str) else target
    group = _describe(directory.describe(group_id)) if group_id in directory.groups else None
    return {"group": group, "is_current": is_current, "index": driver.applier.applied_index}


async def list_groups(
    operations: Operations, after: str = "", count: int = NAMES_MAX
) -> list[dict[str, Any]]:
    """Return a page of named groups, sorted by name and starting after `after`."""
    if type(after) is not str or type(count) is not int or not 1 <= count <= NAMES_MAX:
        raise ConfigError(f"a page of names has 1 to {NAMES_MAX} rows, and `after` must be a name")
    groups = (group for group in await operations.placement.list_groups() if group.name > after)
    return [_describe(group) for group in islice(groups, count)]


def _describe(group: PlacedGroup) -> dict[str, Any]:
    """Encode a named group as ``id``, ``name``, ``class_name``, ``replicas`` and ``nodes``."""
    return attrs.asdict(group) | {"nodes": list(group.nodes)}


async def resize_group(operations: Operations, name: str, replicas: int) -> dict[str, bool]:
    return {"is_directory": await operations.placement.resize(name, replicas)}


async def delete_group(operations: Operations, name: str) -> None:
    await operations.delete_group(name)


async def delete_leftover(operations: Operations, group_id: GroupId, is_confirmed: bool) -> None:
    """Delete this node's replica of a named group that the group directory does not list.

    Raises:
        GroupNotFoundError: the node has no such replica.
        ConfigError: it has one, and the caller has not confirmed.
    """
    check_flag("is_confirmed", is_confirmed)
    _ = operations.placement  # raises if this node has none
    parts = operations.parts
    directory = await parts.directory.caught_up()
    if (
        type(group_id) is not int
        or group_id not in PLACED_IDS
        or group_id == DIRECTORY
        or group_id in directory.groups
        or group_id not in parts.hosting.on_disk()
    ):
        raise GroupNotFoundError(
            f"node {parts.node_id} has no leftover replica of group {repr_of(group_id)}"
        )
    if not is_confirmed:
        raise ConfigError(
            f"group {group_id} is not in the group directory, and its replica on node"
            f" {parts.node_id} may be the last copy: pass --yes to delete that replica"
        )
    await parts.replicas.remove(group_id, force=True)


async def plan(operations: Operations, without: list[NodeId]) -> list[dict[str, Any]]:
    nodes = _nodes(without)
    return [attrs.asdict(move) for move in await operations.placement.plan(nodes)]


async def rebalance(operations: Operations, without: list[NodeId]) -> list[dict[str, Any]]:
    nodes = _nodes(without)
    await operations.parts.join_requests.wait_for_new_disks(nodes)
    return [attrs.asdict(move) for move in await operations.placement.rebalance(nodes)]


async def rebalance_progress(operations: Operations) -> Progress:
    return await operations.placement.decommissioner.rebalance_progress()


def _nodes(nodes: Any) -> list[NodeId]:
    if not isinstance(nodes, list):
        raise ConfigError(f"nodes must be a list of node ids, not {repr_of(nodes)}")
    for node_id in nodes:
        check_node_id(node_id)
    return nodes
