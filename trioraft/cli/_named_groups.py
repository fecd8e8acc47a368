"""The commands that list, create, resize and delete the groups of the group directory."""

from __future__ import annotations

from argparse import Namespace
from contextlib import suppress
from typing import Final

import trio

from .._errors import ConfigError, GroupNotFoundError, RaftError, UnknownMethodError
from ..client import Connection
from ._arguments import id_or_name
from ._client import bounded
from ._connect import Nodes, Report, connect, find_leader, find_name, open_nodes
from ._output import counted, finish, listed, table

_UNFINISHED: Final = {"messages": "undelivered message", "dead_letters": "dead letter"}
"""What `delete-group` counts, by its key in a group's ``pending``."""

_COUNT_TIMEOUT: Final = 8.0


async def list_groups(options: Namespace) -> int:
    groups = list[Report]()
    async with connect(options) as connection:
        while True:
            with bounded(options.timeout):
                page = await connection.call("list-groups", groups[-1]["name"] if groups else "")
            if not page:
                break
            groups += page
    rows = [
        (row["name"], row["id"], row["class_name"], row["replicas"], listed(row["nodes"]))
        for row in groups
    ]
    lines = table(("name", "group", "class", "replicas", "nodes"), rows, indent="")
    return finish(options, {"groups": groups}, lines if groups else ["no named groups"])


async def create_group(options: Namespace) -> int:
    async with connect(options) as connection:
        group = await connection.call(
            "create-group", options.name, options.class_name, options.replicas
        )
    nodes = f"node{'s' * (len(group['nodes']) != 1)} {listed(group['nodes'])}"
    return finish(options, group, [f"group {group['name']} is on {nodes}"])


async def resize_group(options: Namespace) -> int:
    async with connect(options) as connection:
        options.name = await find_name(connection, options.name)
        found = await connection.call("resize-group", options.name, options.replicas)
    count = counted(options.replicas, "replica")
    text = f"group {options.name} will have {count} after `trioraft rebalance`"
    if found and found["is_directory"]:  # older nodes return None
        text = (
            f"the group directory will have {counted(options.replicas, 'voter')}, as far as live"
            " nodes allow: `trioraft members directory` lists them"
        )
    return finish(options, {"name": options.name, "replicas": options.replicas}, [text])


async def delete_group(options: Namespace) -> int:
    async with open_nodes(options) as cluster:
        name: str | GroupNotFoundError
        try:
            name = await find_name(cluster.first, options.name)
        except GroupNotFoundError as error:
            name = error
        if isinstance(name, GroupNotFoundError):
            with suppress(GroupNotFoundError, UnknownMethodError):
                return await _delete_leftover(options, cluster.first)
            raise name
        counts = await _count_unfinished(cluster, name)
        unfinished = " and ".join(
            counted(count, _UNFINISHED[key]) for key, count in counts.items() if count
        )
        if not options.yes:
            text = f"this removes the last copy of group {name!r}, too: pass --yes"
            if None in counts.values():
                text += ". Its undelivered messages and dead letters could not be counted"
            raise ConfigError(text + f". It has {unfinished}" * any(counts.values()))
        await cluster.first.call("delete-group", name)
    had = f"; it had {unfinished} when the deletion began" * any(counts.values())
    return finish(options, {"name": name, **counts}, [f"group {name} is deleted{had}"])


async def _delete_leftover(options: Namespace, connection: Connection) -> int:
    group_id = id_or_name(options.name)
    await connection.call("delete-leftover", group_id, options.yes)
    text = f"the leftover replica of group {group_id} on node {connection.node_id} is deleted"
    return finish(options, {"name": None, **dict.fromkeys(_UNFINISHED)}, [text])


async def _count_unfinished(cluster: Nodes, name: str) -> dict[str, int | None]:
    """Return the `_UNFINISHED` counts, or None for each: a broken group must remain deletable."""
    with suppress(RaftError), trio.move_on_after(_COUNT_TIMEOUT):
        _, report = await find_leader(cluster, name)
        if "pending" in report:  # the replica is open
            return {key: (report["pending"] or {}).get(key, 0) for key in _UNFINISHED}
    return dict.fromkeys(_UNFINISHED)
