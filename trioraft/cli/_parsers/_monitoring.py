"""The parsers of the commands that show the state of a cluster."""

from __future__ import annotations

from .._arguments import (
    count,
    seconds,
)
from ._parts import (
    Commands,
    add_client_command,
    add_online,
    group_argument,
)


def add_commands(commands: Commands) -> None:
    _add_status(commands)
    _add_top(commands)
    _add_groups(commands)
    text = "list the named groups of the cluster"
    add_client_command(commands, "list-groups", "_named_groups:list_groups", text)
    _add_members(commands)
    _add_explain(commands)


def _add_status(commands: Commands) -> None:
    add_online(commands, "status", "_status:show_status", "show a node's health, problems first")


def _add_top(commands: Commands) -> None:
    top = add_online(commands, "top", "_status:show_top", "refresh the status until Ctrl-C")
    top.add_argument(
        "--interval",
        type=seconds,
        default=2.0,
        metavar="SECONDS",
        help="time between refreshes (default: 2)",
    )
    top.add_argument("--times", type=count, metavar="N", help="exit after N refreshes")


def _add_groups(commands: Commands) -> None:
    groups = add_online(
        commands, "groups", "_group_list:show_groups", "list a node's groups, problems first"
    )
    groups.add_argument("--troubled", action="store_true", help="only groups with a problem")
    groups.add_argument(
        "--count",
        type=count,
        default=50,
        metavar="N",
        help="list at most N groups (default: 50; 0 lists all)",
    )


def _add_members(commands: Commands) -> None:
    add_online(
        commands,
        "members",
        "_group:show_members",
        "show a group's members and their replication lag",
        group_argument(),
    )


def _add_explain(commands: Commands) -> None:
    add_online(
        commands,
        "explain",
        "_group:explain",
        "explain why a group cannot serve requests, and what it waits for",
        group_argument(),
    )
