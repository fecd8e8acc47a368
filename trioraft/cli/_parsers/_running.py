"""The parsers of the commands that run nodes."""

from __future__ import annotations

import difflib
from argparse import BooleanOptionalAction
from typing import Final

from ...serve import TOP_KEYS
from .._arguments import (
    path_text,
)
from .._defaults import (
    NODES_DEFAULT,
    NODES_MAX,
)
from ._parts import (
    Commands,
    add_command,
)

_OWN_FLAGS: Final = ("--check", "--config", "--help", "--json", "--set", "--watch-stdin")


def add_commands(commands: Commands) -> None:
    _add_dev(commands)
    _add_serve(commands)


def _add_dev(commands: Commands) -> None:
    dev = add_command(
        commands, "dev", "_dev:run", "run a local cluster for development, until Ctrl-C"
    )
    dev.add_argument(
        "--nodes",
        type=int,
        choices=range(1, NODES_MAX + 1),
        metavar="N",
        help=f"the number of nodes, from 1 to {NODES_MAX} (default: {NODES_DEFAULT})",
    )
    dev.add_argument(
        "--data-dir",
        type=path_text,
        metavar="DIR",
        help="keep the data in this directory (default: a temporary one)",
    )
    dev.add_argument(
        "--objects",
        action="append",
        default=[],
        metavar="MODULE:CLASS",
        help="a Replicated class to host besides the built-in types; may be repeated",
    )
    dev.add_argument(
        "--port",
        type=int,
        help="the first of two consecutive ports per node, or 0 for any free ports (default: 5001"
        " and up, with the pages from 8001, if these are free)",
    )
    dev.add_argument(
        "--log-level",
        choices=("debug", "info", "warning", "error"),
        default="warning",
        help="show the nodes' log records from this level up (default: %(default)s)",
    )


def _add_serve(commands: Commands) -> None:
    parser = add_command(commands, "serve", "_serve:serve", "run a node")
    parser.set_defaults(explain_unknown=_explain_unknown)
    parser.allow_abbrev = False  # a new key must not change what a unit file means
    parser.epilog = (
        "Flags override TRIORAFT_* variables, which override the file. --data-dir is data_dir in"
        " the file, and TRIORAFT_DATA_DIR. Without --check, --json selects JSON logs. See"
        " docs/configuration.md."
    )
    parser.add_argument(
        "file", nargs="?", metavar="FILE", help="a TOML file [env: TRIORAFT_CONFIG]"
    )
    parser.add_argument(
        "-c", "--config", action="append", default=[], metavar="FILE", help="the same as FILE"
    )
    parser.add_argument(
        "--check", action="store_true", help="validate, print the effective values, and exit"
    )
    for key in TOP_KEYS:
        name = f"key_{key.name}"
        if key.is_switch:
            parser.add_argument(key.flag, dest=name, action=BooleanOptionalAction, help=key.help)
        elif not key.is_secret:
            metavar = key.name.rpartition("_")[2].upper()
            parser.add_argument(
                key.flag, dest=name, action="append", metavar=metavar, help=key.help
            )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="set any key, as in manager.election_timeout=2s; may be repeated",
    )
    parser.add_argument(
        "--watch-stdin", action="store_true", help="stop when standard input closes (for launchers)"
    )


def _explain_unknown(words: list[str]) -> str:
    """Suggest a flag. Values are not quoted, because one may be a token."""
    from ...serve import nearest_key

    flag = next((word.partition("=")[0] for word in words if word.startswith("-")), None)
    if flag is None:
        return "serve takes one file, and a flag takes one value: separate several with commas"
    key = nearest_key(flag.lstrip("-"))
    if own := difflib.get_close_matches(flag, _OWN_FLAGS, n=1, cutoff=0.8):
        advice = f"did you mean {own[0]}?"
    elif key.is_secret:
        advice = f"other users can read a command line: set {key.variable}"
    else:
        advice = f"did you mean {key.flag}{'=VALUE' if '.' in key.name else ''}?"
    return f"{flag}: unknown flag: {advice}"
