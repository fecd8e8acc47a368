"""Building blocks for the parsers of commands."""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from ..._discovery import DEFAULT_ADDRESS, FILES
from .._arguments import id_or_name, timeout
from .._defaults import OPERATION_TIMEOUT, TIMEOUT
from .._output import listed

EXIT_CODES_HELP: Final = (
    "Exit codes: 0 success; 1 a problem was found, or the request was rejected; 2 usage error, or"
    " something could not be read or reached; 3 the key does not exist; 4 a write may or may"
    " not have been applied."
)
INSECURE_HELP: Final = "allow a connection to another host without TLS"
_NODE_HELP: Final = (
    "[quic://]HOST:PORT or unix:/PATH of a node, or several with commas (default: a running"
    f" `trioraft dev`, else {DEFAULT_ADDRESS})"
)
GROUP_HELP: Final = "the id or name of a group"

Commands: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"


def add_command(
    commands: Commands,
    name: str,
    run: str,
    text: str,
    *shared: argparse.ArgumentParser,
) -> argparse.ArgumentParser:
    """Add a command. `run` names its function in `cli`, as ``module:function``."""
    command = commands.add_parser(
        name,
        parents=shared,
        help=text,
        description=text,
        epilog=f"See docs/cli.md for details. {EXIT_CODES_HELP}",
    )
    command.add_argument("--json", action="store_true", help="print the result as JSON")
    command.set_defaults(run=run)
    return command


def connection_options(*names: str) -> argparse.ArgumentParser:
    """Return a parent parser with connection options, which default to environment variables.

    Args:
        names: any of ``node``, ``cluster`` and ``certificates``.
    """
    parser = argparse.ArgumentParser(add_help=False)
    for name, default, metavar, text in (
        ("node", None, "ADDRESS", _NODE_HELP),
        ("cluster", "", "ID", "the expected cluster id; optional for a local node, and with TLS"),
        ("certificates", None, "DIR", f"the directory with your TLS files: {listed(FILES)}"),
    ):
        if name in names:
            variable = f"TRIORAFT_{name.upper()}"
            default = os.environ.get(variable) or default
            text = f"{text} [env: {variable}]"
            parser.add_argument(f"--{name}", default=default, metavar=metavar, help=text)
    return parser


def add_online(
    commands: Commands, name: str, run: str, text: str, *shared: argparse.ArgumentParser
) -> argparse.ArgumentParser:
    """Add a command that connects to a running node."""
    connection = connection_options("node", "cluster", "certificates")
    connection.add_argument("--insecure", action="store_true", help=INSECURE_HELP)
    return add_command(commands, name, run, text, *shared, connection)


def add_client_command(
    commands: Commands, name: str, run: str, text: str
) -> argparse.ArgumentParser:
    """Add a command that has ``--timeout``."""
    parser = add_online(commands, name, run, text)
    parser.add_argument(
        "--timeout",
        type=timeout,
        default=TIMEOUT,
        metavar="SECONDS",
        help=f"the longest wait for each request, with its retries (default: {TIMEOUT:g})",
    )
    return parser


def add_operation(
    commands: Commands,
    name: str,
    run: str,
    text: str,
    *shared: argparse.ArgumentParser,
    is_write: Callable[[argparse.Namespace], bool] = lambda _: True,
    is_long: bool = False,
    shows_progress: bool = False,
) -> argparse.ArgumentParser:
    """Add a command that needs a majority, and whose ``--timeout`` limits its whole run.

    Args:
        is_write: whether a timeout with these options leaves the outcome unknown.
        is_long: its duration grows with the data, so there is no default limit.
        shows_progress: the command itself prints what it waits for.
    """
    parser = add_online(commands, name, run, text, *shared)
    limit = "none" if is_long else f"{OPERATION_TIMEOUT:g}"
    parser.add_argument(
        "--timeout",
        type=timeout,
        default=math.inf if is_long else OPERATION_TIMEOUT,
        metavar="SECONDS",
        help=f"the longest wait for the whole command (default: {limit})",
    )
    parser.set_defaults(is_write=is_write, shows_progress=shows_progress)
    return parser


def add_optional(
    parser: argparse.ArgumentParser,
    name: str,
    metavar: str,
    text: str,
    *,
    is_repeated: bool = False,
    **options: Any,
) -> None:
    """Add a last positional argument that defaults to None.

    With ``nargs="?"`` or ``"*"``, argparse in Python 3.11 rejects ``put KEY --ttl 5 VALUE``.
    """
    action = parser.add_argument(name, metavar=metavar, help=text, **options)
    action.nargs, action.required = "+" if is_repeated else None, False


def group_argument() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("group", type=id_or_name, metavar="GROUP", help=GROUP_HELP)
    return parser


def group_filter() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument(
        "--group",
        type=id_or_name,
        metavar="GROUP",
        action="append",
        default=[],
        help="only the group with this id or name; may be repeated",
    )
    return parser
