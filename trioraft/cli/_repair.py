"""``trioraft repair``: has a node rebuild its corrupt replicas, and follows the progress. With
``--keep``, it has a node give its state to the other replicas of a group.
"""

from __future__ import annotations

from argparse import Namespace
from typing import Any, Final

import trio

from .._errors import (
    ConfigError,
    GroupNotFoundError,
    TransportError,
    UnknownMethodError,
    checked_node,
)
from .._types import GroupId
from ._client import bounded
from ._connect import connect, find_member, open_nodes
from ._output import EXIT_OK, EXIT_PROBLEM, RefusedError, confirm, finish, nodes, print_stderr

_POLL_SECONDS: Final = 0.5

_REQUEST_SECONDS: Final = 60.0
"""The limit for one request, in which the node may open replicas and ask its peers."""


async def repair(options: Namespace) -> int:
    if options.keep is not None:
        return await _keep(options)
    async with connect(options) as connection:
        node_id = connection.node_id
        with bounded(_REQUEST_SECONDS):
            try:
                begun = await connection.call("repair", options.groups, options.abandon)
            except UnknownMethodError as error:
                raise UnknownMethodError(
                    f"node {node_id} runs a release without `repair`: upgrade it first", "repair"
                ) from error
        only = begun["groups"] if options.groups else None
        deadline, told = trio.current_time() + options.timeout, list[str]()
        while True:
            with bounded(_REQUEST_SECONDS):
                report = await connection.call("repair-progress", only)
            lines = _lines(report)
            is_done = not report["count"] and (only is not None or report["log"] is None)
            if is_done or report["is_stuck"] or trio.current_time() >= deadline:
                break
            for line in () if options.json else lines:
                if line not in told:
                    print_stderr(line)
            told = lines
            await trio.sleep(_POLL_SECONDS)
    count = len(begun["groups"])
    if not is_done:
        state = "cannot finish the repair" if report["is_stuck"] else "continues the repair"
        headline = f"node {node_id} {state}"
    elif count:
        verb = "given up or repaired" if options.abandon else "repaired"
        headline = (
            f"node {node_id} has {verb} {count:,} replica{'s' * (count > 1)}; the corrupt files"
            f" are in {report['set_aside']}"
        )
    else:
        headline = f"node {node_id} knows of no corrupt replica"
    document = {"node": node_id, "is_done": is_done, **begun, **report}
    return finish(options, document, [headline, *lines], EXIT_OK if is_done else EXIT_PROBLEM)


def _lines(report: dict[str, Any]) -> list[str]:
    lines = [f"group {row['name'] or row['group']!r}: {row['text']}" for row in report["waiting"]]
    if more := report["count"] - len(lines):
        lines.append(f"and {more:,} more groups")
    return [*lines, f"the shared log: {report['log']}"] if report["log"] else lines


async def _keep(options: Namespace) -> int:
    if len(options.groups) != 1:
        raise ConfigError("--keep needs exactly one group: trioraft repair GROUP --keep NODE")
    kept, group = checked_node(options.keep), options.groups[0]
    label = f"group {group!r}"
    if not options.yes:
        plan = await _call_kept(options, group, is_confirmed=False)
        group = plan["group"]  # the name may belong to another group after the prompt
        without = plan["without_copy"]
        print_stderr(
            f"The replicas of {label} differ in {', '.join(map(repr, plan['differing']))}. Results"
            f" that clients got from {nodes(plan['replaced'])} may no longer hold afterwards. "
            + (
                f"The storage of {nodes(without)} cannot set a copy aside."
                if without
                else "Each node sets a copy of its state aside."
            )
        )
        if not confirm(f"Replace the state on {nodes(plan['replaced'])} with that of node {kept}?"):
            raise RefusedError("nothing was changed")
    done = await _call_kept(options, group, is_confirmed=True)
    lines = [f"{label}: {nodes(done['replaced'])} restored the state of node {kept}"]
    lines += [
        f"node {e['node']} has copied its former state to {e['path']}" for e in done["copies"]
    ]
    if done["differing"]:
        lines.append(
            f"the replicas already differ again in {', '.join(map(repr, done['differing']))}: fix"
            " the cause, and repeat the repair"
        )
    return finish(
        options, {"node": kept, **done}, lines, EXIT_PROBLEM if done["differing"] else EXIT_OK
    )


async def _call_kept(
    options: Namespace, group: GroupId | str, *, is_confirmed: bool
) -> dict[str, Any]:
    """Call the chosen node. The connection is not reused, since a prompt blocks the event loop."""
    kept = options.keep
    async with open_nodes(options) as cluster:
        with bounded(options.timeout):
            _, group_id = await find_member(cluster, group)
        try:
            connection = await cluster.reach(kept)
        except TransportError as error:
            raise RefusedError(
                f"node {kept} cannot be reached, so start it or choose another node: {error}"
            ) from error
        try:
            with bounded(options.timeout, is_write=is_confirmed):
                result = await connection.call(
                    "keep-state", group_id, is_confirmed, options.timeout
                )
        except UnknownMethodError as error:
            text = f"node {kept} runs a release without `repair --keep`: upgrade it first"
            raise UnknownMethodError(text, "keep-state") from error
        except GroupNotFoundError as error:
            raise GroupNotFoundError(
                f"node {kept} has no replica of group {options.groups[0]!r}: `trioraft members`"
                " lists the nodes that have one"
            ) from error
    return {"group": group_id, **result}
