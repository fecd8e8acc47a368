"""``trioraft admit``: lets a new node into the cluster, or lists the nodes that wait."""

from __future__ import annotations

from argparse import Namespace

from .._errors import ConfigError
from ._client import bounded
from ._connect import connect
from ._output import finish


async def admit(options: Namespace) -> int:
    node_id = options.admitted
    if node_id is None and options.cancel:
        raise ConfigError("--cancel needs the id of a node")
    async with connect(options) as connection:
        if options.cancel:
            with bounded(options.timeout, is_write=True):
                await connection.call("cancel-admission", node_id)
            text = f"node {node_id} is no longer admitted"
            return finish(options, {"node": node_id, "is_admitted": False}, [text])
        with bounded(options.timeout):
            waiting = await connection.call("waiting-nodes")
        if node_id is None:
            rows = [{"node": each, "address": address} for each, address in waiting.items()]
            lines = [f"node {each} waits at {at}" for each, at in waiting.items()]
            return finish(options, {"waiting": rows}, lines or ["no node waits to be admitted"])
        with bounded(options.timeout, is_write=True):
            is_new = await connection.call("admit", node_id)
    if not is_new:
        text = f"node {node_id} is a member already; a new node needs an id of its own"
    elif node_id in waiting:
        text = f"node {node_id} at {waiting[node_id]} is admitted"
    else:
        text = f"node {node_id} is admitted, and joins when it starts with `trioraft serve --join`"
    return finish(options, {"node": node_id, "is_admitted": True, "was_member": not is_new}, [text])
