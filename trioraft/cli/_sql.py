"""``trioraft sql``: a read-only query on a `ReplicatedDatabase`."""

from __future__ import annotations

import sys
from argparse import Namespace
from typing import Any

from .._errors import ConfigError, QueryFailedError, printable
from ..objects import ReplicatedDatabase
from ._arguments import utf8
from ._client import add_client_command, bounded, open_object
from ._output import RefusedError, finish, table
from ._parsing import GROUP_HELP, Commands, add_optional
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


def add_commands(commands: Commands) -> None:
    parser = add_client_command(commands, "sql", run, "run a read-only query on a database")
    parser.add_argument("group", metavar="GROUP", help=GROUP_HELP)
    parser.add_argument("query", type=utf8, metavar="QUERY", help="one SQL statement")
    add_optional(
        parser,
        "parameters",
        "PARAMETER",
        "a value for ?, or NAME=VALUE for :NAME; read as JSON if possible, and otherwise as text",
        is_repeated=True,
    )
