"""The parsers of the commands that back up, check and repair data."""

from __future__ import annotations

import argparse
from argparse import ArgumentTypeError
from contextlib import suppress

from ..._types import GroupId, NodeId
from .._arguments import (
    Once,
    PerNode,
    count,
    id_or_name,
    new_directories,
    node_ids,
    pairs,
    path_text,
    timeout,
)
from .._defaults import (
    BACKUP_TIMEOUT,
)
from ._parts import (
    GROUP_HELP,
    INSECURE_HELP,
    Commands,
    add_client_command,
    add_command,
    add_online,
    add_optional,
    connection_options,
    group_filter,
)


def add_commands(commands: Commands) -> None:
    _add_backup(commands)
    _add_restore(commands)
    _add_inspect(commands)
    _add_fsck(commands)
    _add_repair(commands)
    _add_recover(commands)
    _add_settle_commands(commands)
    _add_dead_letters(commands)


def _add_backup(commands: Commands) -> None:
    parser = add_command(
        commands,
        "backup",
        "_backup:back_up_groups",
        "back up all groups of a cluster to a file, or verify a backup",
        group_filter(),
        connection_options("node", "cluster", "certificates"),
    )
    # NB: with nargs="?", no option could stand between the two.
    for positional in (
        parser.add_argument("address", metavar="ADDRESS", help="optional; the same as --node"),
        parser.add_argument(
            "file", metavar="FILE", type=path_text, help="a new file, or s3://BUCKET/NAME"
        ),
    ):
        positional.required = False
    parser.add_argument(
        "--verify",
        metavar="FILE",
        nargs="+",
        type=path_text,
        help="check these backups and list their groups; takes no ADDRESS",
    )
    parser.add_argument(
        "--stale",
        action="store_true",
        help="use the replicas' local state, however stale; works without a leader",
    )
    parser.add_argument("--local", action="store_true", help="only the groups of that node")
    parser.add_argument(
        "--timeout",
        type=timeout,
        default=BACKUP_TIMEOUT,
        metavar="SECONDS",
        help=f"how long to retry groups that cannot be copied (default: {BACKUP_TIMEOUT:g})",
    )
    parser.add_argument("--insecure", action="store_true", help=INSECURE_HELP)


def _add_restore(commands: Commands) -> None:
    parser = add_command(
        commands,
        "restore",
        "_backup:restore",
        "create the data directories of a new cluster from backups",
        group_filter(),
    )
    parser.add_argument(
        "file",
        metavar="FILE",
        type=path_text,
        help="a backup: a file, or s3://BUCKET/NAME. More may follow",
    )
    parser.set_defaults(more_files=[])
    parser.add_argument(
        "--into",
        metavar="NODE=DIR",
        nargs="+",
        type=new_directories,
        action=PerNode,
        required=True,
        help="a new directory for each node of the new cluster: 1=data-1 2=data-2 3=data-3",
    )
    parser.add_argument(
        "--cluster",
        metavar="NAME",
        help="the new cluster id (default: the old one with a random suffix)",
    )
    parser.add_argument(
        "--incomplete", action="store_true", help="restore what there is, if groups are missing"
    )
    parser.add_argument(
        "--members",
        metavar="GROUP=NODES",
        type=_members,
        action="append",
        default=[],
        help="the voters of a numbered group, as in 7=1,2,3; may be repeated",
    )
    _add_floor_option(parser)
    parser.add_argument(
        "--file-storage",
        action="store_true",
        help="create directories for FileStorage instead of WalStorage",
    )


def _members(text: str) -> tuple[GroupId, list[NodeId]]:
    group, _, voters = text.partition("=")
    if not (group.isascii() and group.isdecimal() and voters and (found := node_ids(voters))):
        raise ArgumentTypeError(f"{text!r} is not a group id with its nodes, such as 7=1,2,3")
    return int(group), found


def _add_inspect(commands: Commands) -> None:
    inspect = add_command(
        commands, "inspect", "_inspect:run", "show the contents of a data directory"
    )
    inspect.add_argument("directory", metavar="DIR", type=path_text, help="a node's data directory")
    inspect.add_argument(
        "--group",
        type=id_or_name,
        action=Once,
        metavar="GROUP",
        help="show only the group with this id or name, in detail",
    )


def _add_fsck(commands: Commands) -> None:
    fsck = add_command(commands, "fsck", "_fsck:run", "verify data directories, and compare them")
    fsck.add_argument(
        "directories",
        metavar="DIR",
        nargs="+",
        type=path_text,
        help="data directories from one cluster",
    )


def _add_repair(commands: Commands) -> None:
    text = "rebuild a running node's corrupt replicas, or make diverged ones agree"
    parser = add_online(commands, "repair", "_repair:repair", text)
    parser.add_argument(
        "groups",
        type=id_or_name,
        nargs="*",
        metavar="GROUP",
        help="a group's id or name (default: all corrupt replicas on the node)",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--abandon",
        action="store_true",
        help="set a corrupt replica aside although it is the group's last one",
    )
    mode.add_argument(
        "--keep",
        type=int,
        action=Once,
        metavar="NODE",
        help="if no majority of the group's replicas agrees, give all of them this node's state",
    )
    parser.add_argument(
        "--yes", action="store_true", help="with --keep, do not ask for confirmation"
    )
    parser.add_argument(
        "--timeout",
        type=timeout,
        default=60.0,
        metavar="SECONDS",
        help="how long to wait. Without --keep, the repair continues afterwards (default: 60)",
    )


def _add_recover(commands: Commands) -> None:
    recover = add_command(
        commands,
        "recover",
        "_recover:run",
        "force recovery after the permanent loss of a majority",
        group_filter(),
        connection_options("certificates"),
    )
    recover.add_argument(
        "directories",
        metavar="DIR",
        nargs="+",
        type=path_text,
        help="the data directories of all surviving nodes; across hosts, the local one and the"
        " surveys of all",
    )
    recover.add_argument(
        "--as-only-voter",
        action="store_true",
        help="make one survivor the only member of each group that has lost its majority",
    )
    recover.add_argument(
        "--survey",
        metavar="FILE",
        type=path_text,
        help="write a summary of DIR, which stands for it on the other survivors' hosts",
    )
    recover.add_argument(
        "--new-node",
        metavar="NODE=DIR",
        nargs="+",
        type=new_directories,
        action=PerNode,
        default=[],
        help="create data directories for nodes that will join the recovered groups",
    )
    recover.add_argument(
        "--address",
        metavar="NODE=ADDRESS",
        type=pairs,
        action=PerNode,
        default=[],
        help="the address at which to probe a member, if the directories do not have it",
    )
    recover.add_argument(
        "--force",
        action="store_true",
        help="also recover groups whose majority responds. DANGER: causes split brain, with the"
        " old and the new group accepting different writes",
    )
    _add_floor_option(recover)
    recover.add_argument(
        "--dry-run", action="store_true", help="show the plan without changing anything"
    )
    recover.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _add_settle_commands(commands: Commands) -> None:
    text = "list the cluster's transactions and channels that need an operator"
    add_client_command(commands, "in-doubt", "_settle:list_doubts", text)
    text = "resolve a transaction or channel that is in doubt"
    parser = add_client_command(commands, "settle", "_settle:settle", text)
    parser.add_argument("id", metavar="ID", help="an id from `trioraft in-doubt`")
    parser.add_argument(
        "action",
        choices=("commit", "abort", "resend", "fail"),
        metavar="ACTION",
        help="commit or abort for a transaction; resend or fail for a channel's messages",
    )
    parser.add_argument("--yes", action="store_true", help="accept the risk that is shown")
    parser.add_argument(
        "--force",
        action="store_true",
        help="contradict a known decision, preempt a coordinator, or end a working channel",
    )


def _add_dead_letters(commands: Commands) -> None:
    text = "list, retry or drop the timers and messages that have failed"
    parser = add_client_command(commands, "dead-letters", "_letters:run", text)
    text = f"{GROUP_HELP} (default: list the groups that have any)"
    add_optional(parser, "group", "GROUP", text, type=id_or_name)
    text = "retry or drop (default: list the group's dead letters)"
    add_optional(parser, "action", "ACTION", text, choices=("retry", "drop"))
    add_optional(parser, "ids", "ID", "the dead letters to act on", is_repeated=True, type=count)
    parser.add_argument("--all", action="store_true", help="act on all that the group has now")
    parser.add_argument(
        "--after", type=count, default=0, metavar="ID", help="list only those with a higher id"
    )
    parser.add_argument("--limit", type=count, metavar="N", help="list at most this many")


def _add_floor_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--token-floor",
        metavar="NUMBER",
        type=_floor,
        help="new fencing tokens and versions will be above this (default: the Unix time in"
        " microseconds). 0 raises nothing, so they may repeat",
    )


def _floor(text: str) -> int:
    from ...wire import FLOOR_MAX

    with suppress(ValueError):
        if 0 <= (number := int(text)) <= FLOOR_MAX:
            return number
    raise argparse.ArgumentTypeError(f"{text!r} is not an integer from 0 to 2**60")
