"""``trioraft sql``: a read-only query on a `ReplicatedDatabase`."""

from __future__ import annotations

import sys
from argparse import Namespace
from typing import Any

from .._errors import ConfigError, QueryFailedError, printable
from ..objects import ReplicatedDatabase
from ._client import bounded, open_object
from ._output import RefusedError, finish, table
from ._values import parse_arguments, print_row, to_json


async def run(options: Namespace) -> int:
    positional, named = parse_arguments(options.parameters or [])
    if positional and named:
        raise ConfigError("give either values for ?, or NAME=VALUE for :NAME, but not both")
    async with open_object(options, ReplicatedDatabase, seconds=options.timeout) as database:
        try:
            with bounded(options.timeout):
                columns, rows = await database._trioraft_select(options.query, named or positional)
        except QueryFailedError as error:
            raise RefusedError(f"the query failed: {error.text or error.class_name}") from None
    if options.json:
        return finish(options, {"columns": columns, "rows": to_json(rows)}, [])
    cells = [[_cell(value) for value in row] for row in rows]
    if sys.stdout.isatty():
        return finish(options, {}, table([*map(printable, columns)], cells, indent=""))
    for row in cells:
        print_row(*row)
    return finish(options, {}, [])


def _cell(value: Any) -> Any:
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    if isinstance(value, float):
        return str(value)
    return "NULL" if value is None else value
