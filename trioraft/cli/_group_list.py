"""``trioraft groups``: lists the groups of a running node, problems first."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from .._errors import ConfigError
from .._types import NodeId
from ..client import Connection
from ._connect import Report, connect
from ._output import NONE, duration, finish, label_of, size, table

_PAGE: Final = 100
"""The number of groups fetched per request."""


async def read_groups(
    connection: Connection, *, troubled: bool = False, count: int = sys.maxsize
) -> list[Report]:
    """Fetch the reports of up to `count` groups from a node, page by page."""
    rows: list[Report] = []
    while len(rows) < count:
        after = rows[-1]["group"] if rows else -1
        page = await connection.call("groups", troubled, after, min(count - len(rows), _PAGE))
        if not page:
            break
        rows += page
    return rows


async def show_groups(options: Namespace) -> int:
    count = options.count or sys.maxsize
    async with connect(options) as connection:
        # Fetch one extra to find out whether there are more.
        rows = await read_groups(connection, troubled=True, count=count + 1)
        if not options.troubled and len(rows) <= count:
            known = {row["group"] for row in rows}
            others = await read_groups(connection, count=count + 1)
            rows += [row for row in others if row["group"] not in known]
        rankings: Report = {}
        if not options.troubled:
            with suppress(ConfigError):  # an older node has no such method
                rankings = await connection.call("group-rankings")
    more = f"showing the first {count:,} groups: --count 0 shows all"
    lines = [*group_lines(rows[:count]), *(["", more] if len(rows) > count else [])]
    return finish(options, {"groups": rows[:count], **rankings}, [*lines, *ranking_lines(rankings)])


def ranking_lines(rankings: Report) -> Iterator[str]:
    """Format a node's largest and busiest groups."""
    if largest := rankings.get("largest"):
        yield ""
        sizes = [(_label(row), size(row["size"])) for row in largest]
        yield from table(("largest", "snapshot and log"), sizes, indent="")
    if busiest := rankings.get("busiest"):
        yield ""
        rates = [(_label(row), f"{row['rate']:,.1f}") for row in busiest]
        yield from table(("busiest", "writes per second"), rates, indent="")


def _label(row: Report) -> str:
    return str(row["name"] or f"group {row['group']}")


def group_lines(rows: Sequence[Report]) -> Iterator[str]:
    """Format a table of groups, and explain the first occurrence of each kind of problem."""
    if not rows:
        yield "no groups"
        return
    pending = ("timers", "messages") if any("timers" in row for row in rows) else ()
    cells = [
        (
            row["group"],
            _node(row["leader"]),
            row["term"] or NONE,
            ", ".join(map(str, row.get("voters", ()))) or NONE,
            ", ".join(map(str, row.get("learners", ()))) or NONE,
            row.get("commit_index", NONE),
            *(row.get(key, NONE) for key in pending),
            ", ".join(filter(None, (_trouble(row), row.get("at_risk") and "at risk"))),
        )
        for row in rows
    ]
    titles = ("group", "leader", "term", "voters", "learners", "committed", *pending, "problem")
    if any("name" in row for row in rows):  # some are named groups
        named = [(row.get("name", NONE), *cell) for row, cell in zip(rows, cells, strict=True)]
        yield from table(("name", *titles), named, indent="")
    else:
        yield from table(titles, cells, indent="")
    explained = set[str]()
    for row in rows:
        trouble = row["trouble"]
        if trouble is not None and trouble["kind"] not in explained:
            explained.add(trouble["kind"])
            yield ""
            yield f"{label_of(row)}: {trouble['text']}"
    if at_risk := [row for row in rows if row.get("at_risk")]:
        yield ""
        yield f"{label_of(at_risk[0])} is at risk: {at_risk[0]['at_risk']['text']}"


def _node(node_id: NodeId | None) -> str:
    return NONE if node_id is None else f"node {node_id}"


def _trouble(row: Report) -> str:
    trouble = row["trouble"]
    if trouble is None:
        return "" if row["role"] else "not open yet"
    since = "" if trouble["since"] is None else f" for {duration(trouble['since'])}"
    return f"{trouble['kind'].replace('-', ' ')}{since}"
