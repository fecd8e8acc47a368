"""The commands that move named groups between nodes, and that take nodes out of the cluster."""

from __future__ import annotations

import math
from argparse import Namespace
from functools import partial
from typing import Any

import attrs
import trio

from .._errors import ConfigError, TransportError
from .._types import NodeId
from ..client import PlannedMove, describe_blocked, follow_moves, read_move
from ._connect import connect, open_nodes
from ._defaults import OPERATION_TIMEOUT
from ._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    NONE,
    counted,
    finish,
    listed,
    print_error,
    print_stderr,
    progress,
    table,
)
from ._waiting import announced, timed_out


async def _call(options: Namespace, method: str, *arguments: Any) -> Any:
    """Call a method over a new connection, so that a long wait outlasts the restart of a node."""
    # The moves may take any time, but a single request may not.
    limit = OPERATION_TIMEOUT if options.timeout == math.inf else math.inf
    async with connect(options) as connection:
        with announced(), trio.move_on_after(limit):
            return await connection.call(method, *arguments)
    raise timed_out(limit, is_write=True)


async def show_moves(options: Namespace) -> int:
    """Run ``plan`` or ``rebalance``, and list the moves."""
    rows = await _call(options, options.command, options.without)
    moves = [*map(read_move, rows)]
    lines = _move_lines(moves) if moves else ["nothing to move"]
    blocked = sum(move.is_blocked for move in moves)
    if options.command == "rebalance" and options.wait:
        await follow_moves(partial(_call, options, "rebalance-progress"), print_stderr)
        blocked = 0
        lines += ["", "all moves are done"] if moves else []
    elif options.command == "rebalance" and len(moves) > blocked:
        lines += ["", "the moves continue in the background: pass --wait to follow them"]
    if blocked:
        lines += ["", f"{counted(blocked, 'replica')} cannot move"]
    return finish(options, {"moves": rows}, lines, EXIT_PROBLEM if blocked else EXIT_OK)


def _move_lines(moves: list[PlannedMove]) -> list[str]:
    def node(node_id: NodeId | None) -> str:
        return NONE if node_id is None else f"node {node_id}"

    rows = [
        (
            move.name or NONE,
            move.group,
            node(move.out),
            "stays" if move.is_blocked else node(move.into),
            move.reason,
        )
        for move in moves
    ]
    return table(("name", "group", "from", "to", "reason"), rows, indent="")


async def decommission(options: Namespace) -> int:
    node_id = options.retired
    if options.cancel:
        if options.force:
            raise ConfigError("pass either --cancel or --force")
        await _call(options, "cancel-decommission", node_id)
        text = f"node {node_id} may have groups again: `trioraft rebalance` moves some to it"
        return finish(options, {"node": node_id, "is_decommissioned": False}, [text])
    await _call(options, "decommission", node_id, options.force)
    if not options.json:
        print_stderr(
            f"node {node_id} is being decommissioned, even if this command is interrupted;"
            " --cancel undoes that"
        )
    poll = partial(_call, options, "decommission-progress", node_id)
    left = await follow_moves(poll, progress.show if options.json else print_stderr)
    lines = [f"left behind: {describe_blocked([move])}" for move in left]
    lines.append(
        f"node {node_id} may be stopped. Once it is down, run: trioraft forget-node {node_id}"
        + " --force" * bool(left)
    )
    document = {"node": node_id, "is_decommissioned": True, "left": [*map(attrs.asdict, left)]}
    return finish(options, document, lines)


def _forgotten(options: Namespace) -> list[Any]:
    """Return the arguments of a forget method. Older nodes take only the first."""
    return [options.forgotten, True] if options.force else [options.forgotten]


async def forget_node(options: Namespace) -> int:
    await _call(options, "forget-node", *_forgotten(options))
    text = f"node {options.forgotten} is forgotten; the other nodes will be notified"
    return finish(options, {"node": options.forgotten}, [text])


async def forget_store(options: Namespace) -> int:
    """Make all other nodes forget a node's store id, so that it can rejoin with an empty disk."""
    missed = list[NodeId]()
    async with open_nodes(options) as cluster:
        connection = cluster.first
        await connection.call("forget-store", *_forgotten(options))
        asked = [connection.node_id]
        for node in (await connection.call("status"))["nodes"]:
            if node["node"] in (connection.node_id, options.forgotten):
                continue
            try:
                other = await cluster.any_of([node["node"]])
                await other.call("forget-store", *_forgotten(options))
                asked.append(node["node"])
            except TransportError as error:
                print_error(str(error), error)
                missed.append(node["node"])
    asked.sort()
    text = f"node {options.forgotten} may rejoin with an empty disk (notified: {listed(asked)})"
    lines = [text]
    if missed:
        lines.append(f"no response from: {listed(missed)}. Run this again when all nodes are up")
    document = {"node": options.forgotten, "asked": asked, "missed": missed}
    return finish(options, document, lines, EXIT_PROBLEM if missed else EXIT_OK)
