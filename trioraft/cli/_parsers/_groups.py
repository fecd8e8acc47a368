"""The parsers of the commands that manage groups."""

from __future__ import annotations

import argparse

from .._arguments import (
    Once,
    PerNode,
    node_ids,
    pairs,
    quota_size,
    seconds,
)
from ._parts import (
    GROUP_HELP,
    Commands,
    add_online,
    add_operation,
    group_argument,
)


def add_commands(commands: Commands) -> None:
    _add_create_group(commands)
    _add_resize_group(commands)
    _add_delete_group(commands)
    _add_change_members(commands)
    _add_transfer(commands)
    _add_snapshot(commands)
    _add_upgrade(commands)
    _add_quota(commands)


def _add_create_group(commands: Commands) -> None:
    create = add_operation(
        commands, "create-group", "_named_groups:create_group", "create a named group"
    )
    create.add_argument("name", metavar="NAME", help="the name of the new group")
    create.add_argument("class_name", metavar="CLASS", help="the name of its Replicated class")
    create.add_argument(
        "--replicas", type=int, default=3, metavar="N", help="the number of replicas (default: 3)"
    )


def _add_resize_group(commands: Commands) -> None:
    resize = add_operation(
        commands,
        "resize-group",
        "_named_groups:resize_group",
        "change the replica count of a named group or the directory",
    )
    resize.add_argument("name", metavar="NAME", help=GROUP_HELP)
    resize.add_argument(
        "--replicas", type=int, required=True, metavar="N", help="the new number of replicas"
    )


def _add_delete_group(commands: Commands) -> None:
    text = "delete a named group on all nodes, including its last copy"
    delete = add_operation(
        commands,
        "delete-group",
        "_named_groups:delete_group",
        text,
        is_write=lambda options: options.yes,
    )
    delete.add_argument("name", metavar="NAME", help=GROUP_HELP)
    delete.add_argument("--yes", action="store_true", help="confirm that its data will be lost")


def _add_change_members(commands: Commands) -> None:
    change = add_operation(
        commands,
        "change-members",
        "_group:change_members",
        "change the membership of a group",
        group_argument(),
        is_long=True,
        shows_progress=True,
    )
    change.add_argument(
        "--voters",
        type=node_ids,
        action=PerNode,
        metavar="1,2,4",
        help="the complete new set of voters",
    )
    change.add_argument(
        "--learners",
        type=node_ids,
        action=PerNode,
        metavar="5",
        help="the complete new set of learners",
    )
    change.add_argument(
        "--add",
        type=pairs,
        action=PerNode,
        default=[],
        metavar="4=HOST:PORT",
        help="the address of a new node; may be repeated",
    )


def _add_transfer(commands: Commands) -> None:
    parser = add_operation(
        commands,
        "transfer",
        "_group:transfer",
        "transfer the leadership of a group",
        group_argument(),
        shows_progress=True,
    )
    parser.add_argument(
        "--to",
        type=int,
        action=Once,
        metavar="NODE",
        help="the new leader (default: the most up-to-date voter)",
    )
    # Scripts may use this abbreviation, which would also match --timeout.
    parser.add_argument("--t", dest="to", type=int, action=Once, help=argparse.SUPPRESS)


def _add_snapshot(commands: Commands) -> None:
    add_operation(
        commands,
        "snapshot",
        "_group:take_snapshot",
        "take a snapshot of a group now",
        group_argument(),
        is_long=True,
    )


def _add_upgrade(commands: Commands) -> None:
    parser = add_online(
        commands,
        "upgrade",
        "_objects:upgrade",
        "upgrade groups to the newest version of their class",
    )
    parser.add_argument("name", metavar="NAME", nargs="?", help=GROUP_HELP)
    parser.add_argument("--all", action="store_true", help="all groups of the cluster")
    parser.add_argument(
        "--force", action="store_true", help="upgrade even if that stops replicas with older code"
    )
    parser.add_argument(
        "--timeout",
        type=seconds,
        default=600.0,
        metavar="SECONDS",
        help="timeout per group (default: 600)",
    )


def _add_quota(commands: Commands) -> None:
    parser = add_operation(
        commands,
        "quota",
        "_objects:quota",
        "show or set the size limit of a group",
        is_write=lambda options: options.size is not None,
    )
    parser.add_argument("name", metavar="NAME", help=GROUP_HELP)
    parser.add_argument(
        "size", metavar="SIZE", nargs="?", type=quota_size, help="500MB, 2GiB, or none"
    )
