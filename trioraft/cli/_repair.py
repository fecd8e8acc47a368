"""``trioraft repair``: has a node rebuild its corrupt replicas, and follows the progress."""

from __future__ import annotations

from argparse import Namespace
from typing import Any, Final

import trio

from .._errors import UnknownMethodError
from ._client import bounded
from ._connect import connect
from ._output import EXIT_OK, EXIT_PROBLEM, finish, print_stderr

_POLL_SECONDS: Final = 0.5

_REQUEST_SECONDS: Final = 60.0
"""The limit for one request, in which the node may open replicas and ask its peers."""


async def repair(options: Namespace) -> int:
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
