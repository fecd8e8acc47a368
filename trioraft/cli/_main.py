"""The argument parser, and the mapping of errors to exit codes.

A command is a function that takes the parsed options and returns the exit code. To add one, write
that function in the module for its subject, and an ``_add_...`` function here.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from inspect import iscoroutinefunction
from typing import Final, TypeAlias

import trio

from .._errors import (
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    RaftError,
    StorageError,
    TransportError,
)
from . import _backup, _fsck, _inspect, _node, _objects, _recover
from ._arguments import (
    Once,
    PerNode,
    count,
    id_or_name,
    new_directories,
    node_ids,
    pairs,
    path,
    path_text,
    seconds,
)
from ._connect import FILES, NODE
from ._output import EXIT_OK, EXIT_PROBLEM, EXIT_UNUSABLE, listed, print_error, progress

_NOT_REACHED: Final = (
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    StorageError,
    TransportError,
)
"""Errors that mean bad usage, or something unreadable or unreachable: exit code 2."""

_ADVICE: Final = {
    "away": "; is the node running, and is that its `bind_addr`? Set the address with {}",
    "plain-text": "; pass your certificate directory with --certificates",
    "no-tls": "; if the node does not use TLS, omit --certificates",
    "wrong-cluster": "; pass its cluster id with --cluster, or another address as {}",
}
"""Advice to append to a `TransportError`, by its kind."""

_AUTHORITY_DAYS: Final = 3650

_EXIT_CODES: Final = (
    "Exit codes: 0 success; 1 a problem was found, or the request was rejected; 2 usage error, or"
    " something could not be read or reached."
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; return its exit code."""
    parser = _parser()
    if "_ARGCOMPLETE" in os.environ:  # invoked by the shell for tab completion
        import argcomplete

        argcomplete.autocomplete(parser)
    options = parser.parse_args(arguments)
    run = options.run
    try:
        code: int = trio.run(run, options) if iscoroutinefunction(run) else run(options)
        sys.stdout.flush()
    except RaftError as error:
        advice = _ADVICE.get(error.kind, "") if isinstance(error, TransportError) else ""
        print_error(f"{error}{advice.format('--node' if 'node' in options else 'ADDRESS')}")
        # NB: from an online command, this error means that the node reported a disk problem.
        is_remote = isinstance(error, StorageError) and "insecure" in options
        return EXIT_UNUSABLE if isinstance(error, _NOT_REACHED) and not is_remote else EXIT_PROBLEM
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except BrokenPipeError:
        # The reader of the output has closed the pipe. The rest of the output goes to the null
        # device, so that the flush at exit does not fail as well.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 128 + signal.SIGPIPE
    finally:
        progress.clear()
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="trioraft",
        description="Operate the nodes of a trioraft cluster, and check their data directories.",
        epilog=_EXIT_CODES,
    )
    commands = parser.add_subparsers(required=True, metavar="COMMAND", dest="command")
    _add_status(commands)
    _add_top(commands)
    _add_groups(commands)
    _add_members(commands)
    _add_explain(commands)
    _add_transfer(commands)
    _add_change_members(commands)
    _add_create_group(commands)
    _add_resize_group(commands)
    _add_delete_group(commands)
    _add_plan_and_rebalance(commands)
    _add_upgrade(commands)
    _add_quota(commands)
    _add_mark_ready(commands)
    _add_snapshot(commands)
    _add_forget(commands)
    _add_inspect(commands)
    _add_fsck(commands)
    _add_recover(commands)
    _add_backup(commands)
    _add_restore(commands)
    _add_certificates(commands)
    _add_completion(commands)
    return parser


def _add_completion(commands: _Commands) -> None:
    completion = commands.add_parser("completion", help="print a shell completion script")
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
    completion.set_defaults(run=_show_completion)


def _show_completion(options: argparse.Namespace) -> int:
    """Print the shell code for ``eval "$(trioraft completion bash)"``."""
    try:
        from argcomplete.shell_integration import shellcode
    except ImportError:
        text = "completion needs argcomplete: pip install 'trioraft[completion]'"
        raise ConfigError(text) from None
    sys.stdout.write(shellcode(["trioraft"], shell=options.shell) + "\n")
    return EXIT_OK


# --- shared arguments -----------------------------------------------------------------------------

_INSECURE: Final = "allow a connection to another host without TLS"
_GROUP: Final = "the id or name of a group"

_Commands: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"
_Run: TypeAlias = Callable[[argparse.Namespace], int | Awaitable[int]]


def _add(
    commands: _Commands,
    name: str,
    run: _Run,
    text: str,
    *shared: argparse.ArgumentParser,
) -> argparse.ArgumentParser:
    """Add a command."""
    command = commands.add_parser(
        name,
        parents=shared,
        help=text,
        description=text,
        epilog=f"See docs/cli.md for details. {_EXIT_CODES}",
    )
    command.add_argument("--json", action="store_true", help="print the result as JSON")
    command.set_defaults(run=run)
    return command


def _connection(*names: str) -> argparse.ArgumentParser:
    """Return a parent parser with connection options, which default to environment variables.

    Args:
        names: any of ``node``, ``cluster`` and ``certificates``.
    """
    parser = argparse.ArgumentParser(add_help=False)
    for name, default, metavar, text in (
        ("node", NODE, "ADDRESS", f"HOST:PORT or unix:/PATH of a node (default: {NODE})"),
        ("cluster", "", "ID", "the expected cluster id; optional for a local node, and with TLS"),
        ("certificates", None, "DIR", f"the directory with your TLS files: {listed(FILES)}"),
    ):
        if name in names:
            variable = f"TRIORAFT_{name.upper()}"
            default = os.environ.get(variable, default)
            text = f"{text} [env: {variable}]"
            parser.add_argument(f"--{name}", default=default, metavar=metavar, help=text)
    return parser


def _add_online(
    commands: _Commands, name: str, run: _Run, text: str, *shared: argparse.ArgumentParser
) -> argparse.ArgumentParser:
    """Add a command that connects to a running node."""
    connection = _connection("node", "cluster", "certificates")
    connection.add_argument("--insecure", action="store_true", help=_INSECURE)
    return _add(commands, name, run, text, *shared, connection)


def _group_argument() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("group", type=id_or_name, metavar="GROUP", help=_GROUP)
    return parser


def _group_filter() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument(
        "--group",
        type=int,
        metavar="ID",
        action="append",
        default=[],
        help="only this group; may be repeated",
    )
    return parser


# --- offline commands -----------------------------------------------------------------------------


def _add_inspect(commands: _Commands) -> None:
    inspect = _add(commands, "inspect", _inspect.run, "show the contents of a data directory")
    inspect.add_argument("directory", metavar="DIR", type=path_text, help="a node's data directory")
    inspect.add_argument(
        "--group", type=int, action=Once, metavar="ID", help="show only this group, in detail"
    )


def _add_fsck(commands: _Commands) -> None:
    fsck = _add(commands, "fsck", _fsck.run, "verify data directories, and compare them")
    fsck.add_argument(
        "directories",
        metavar="DIR",
        nargs="+",
        type=path_text,
        help="data directories from one cluster",
    )


# --- backup and recovery --------------------------------------------------------------------------


def _add_recover(commands: _Commands) -> None:
    recover = _add(
        commands,
        "recover",
        _recover.run,
        "force recovery after the permanent loss of a majority",
        _group_filter(),
        _connection("certificates"),
    )
    recover.add_argument(
        "directories",
        metavar="DIR",
        nargs="+",
        type=path_text,
        help="the surviving node's data directory, followed by those of other survivors, whose"
        " logs may be more up to date",
    )
    recover.add_argument(
        "--as-only-voter",
        action="store_true",
        help="make the first node the only member of each group that has lost its majority",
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
    recover.add_argument(
        "--dry-run", action="store_true", help="show the plan without changing anything"
    )
    recover.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _add_backup(commands: _Commands) -> None:
    connection = _connection("cluster", "certificates")
    backup = _add(
        commands,
        "backup",
        _backup.back_up_groups,
        "back up a node's groups to a file",
        _group_filter(),
        connection,
    )
    backup.add_argument("address", metavar="ADDRESS", help="HOST:PORT or unix:/PATH of a node")
    backup.add_argument("file", metavar="FILE", type=path, help="the backup file to create")
    backup.add_argument(
        "--stale",
        action="store_true",
        help="use the node's local state, however stale; works without a leader",
    )

    backup.add_argument("--insecure", action="store_true", help=_INSECURE)


def _add_restore(commands: _Commands) -> None:
    restore = _add(
        commands,
        "restore",
        _backup.restore,
        "create the data directories of a new cluster from a backup",
        _group_filter(),
    )
    restore.add_argument(
        "file", metavar="FILE", type=path_text, help="a file from `trioraft backup`"
    )
    restore.add_argument(
        "--into",
        metavar="NODE=DIR",
        nargs="+",
        type=new_directories,
        action=PerNode,
        required=True,
        help="a new directory for each node of the new cluster: 1=data-1 2=data-2 3=data-3",
    )
    restore.add_argument(
        "--cluster",
        metavar="NAME",
        help="the new cluster id (default: the old one with a random suffix)",
    )
    restore.add_argument(
        "--file-storage",
        action="store_true",
        help="create directories for FileStorage instead of WalStorage",
    )


# --- commands for a running node ------------------------------------------------------------------


def _add_status(commands: _Commands) -> None:
    _add_online(commands, "status", _node.show_status, "show a node's health, problems first")


def _add_top(commands: _Commands) -> None:
    top = _add_online(commands, "top", _node.show_top, "refresh the status until Ctrl-C")
    top.add_argument(
        "--interval",
        type=seconds,
        default=2.0,
        metavar="SECONDS",
        help="time between refreshes (default: 2)",
    )
    top.add_argument("--times", type=count, metavar="N", help="exit after N refreshes")


def _add_groups(commands: _Commands) -> None:
    groups = _add_online(
        commands, "groups", _node.show_groups, "list a node's groups, problems first"
    )
    groups.add_argument("--troubled", action="store_true", help="only groups with a problem")
    groups.add_argument(
        "--count",
        type=count,
        default=50,
        metavar="N",
        help="list at most N groups (default: 50; 0 lists all)",
    )


def _add_members(commands: _Commands) -> None:
    _add_online(
        commands,
        "members",
        _node.show_members,
        "show a group's members and their replication lag",
        _group_argument(),
    )


def _add_explain(commands: _Commands) -> None:
    _add_online(
        commands,
        "explain",
        _node.explain,
        "explain why a group cannot commit or serve requests",
        _group_argument(),
    )


def _add_transfer(commands: _Commands) -> None:
    transfer = _add_online(
        commands,
        "transfer",
        _node.transfer,
        "transfer the leadership of a group",
        _group_argument(),
    )
    transfer.add_argument(
        "--to",
        type=int,
        action=Once,
        metavar="NODE",
        help="the new leader (default: the most up-to-date voter)",
    )


def _add_change_members(commands: _Commands) -> None:
    change = _add_online(
        commands,
        "change-members",
        _node.change_members,
        "change the membership of a group",
        _group_argument(),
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


def _add_create_group(commands: _Commands) -> None:
    create = _add_online(commands, "create-group", _node.create_group, "create a named group")
    create.add_argument("name", metavar="NAME", help="the name of the new group")
    create.add_argument("class_name", metavar="CLASS", help="the name of its Replicated class")
    create.add_argument(
        "--replicas", type=int, default=3, metavar="N", help="the number of replicas (default: 3)"
    )


def _add_resize_group(commands: _Commands) -> None:
    resize = _add_online(
        commands, "resize-group", _node.resize_group, "increase the replica count of a named group"
    )
    resize.add_argument("name", metavar="NAME", help="the name of the group")
    resize.add_argument(
        "--replicas", type=int, required=True, metavar="N", help="the new number of replicas"
    )


def _add_delete_group(commands: _Commands) -> None:
    text = "delete a named group on all nodes, including its last copy"
    delete = _add_online(commands, "delete-group", _node.delete_group, text)
    delete.add_argument("name", metavar="NAME", help="the name of the group")
    delete.add_argument("--yes", action="store_true", help="confirm that its data will be lost")


def _add_plan_and_rebalance(commands: _Commands) -> None:
    text = "show which replicas `rebalance` would move, and why"
    for moving in (
        _add_online(commands, "plan", _node.show_moves, text),
        _add_online(
            commands, "rebalance", _node.show_moves, "move replicas of named groups between nodes"
        ),
    ):
        moving.add_argument(
            "--without",
            type=node_ids,
            action=PerNode,
            default=[],
            metavar="3",
            help="move all replicas off these nodes",
        )


def _add_upgrade(commands: _Commands) -> None:
    upgrade = _add_online(
        commands, "upgrade", _objects.upgrade, "upgrade groups to the newest version of their class"
    )
    upgrade.add_argument("name", metavar="NAME", nargs="?", help=_GROUP)
    upgrade.add_argument("--all", action="store_true", help="all groups of the cluster")
    upgrade.add_argument(
        "--force", action="store_true", help="upgrade even if that stops replicas with older code"
    )
    upgrade.add_argument(
        "--timeout",
        type=seconds,
        default=600.0,
        metavar="SECONDS",
        help="timeout per group (default: 600)",
    )


def _add_quota(commands: _Commands) -> None:
    quota = _add_online(commands, "quota", _objects.quota, "show or set the size limit of a group")
    quota.add_argument("name", metavar="NAME", help=_GROUP)
    quota.add_argument(
        "size", metavar="SIZE", nargs="?", type=_objects.parse_size, help="500MB, 2GiB, or none"
    )


def _add_mark_ready(commands: _Commands) -> None:
    _add_online(
        commands,
        "mark-ready",
        _node.mark_ready,
        "let /health/ready pass although a group has not replayed its log",
    )


def _add_snapshot(commands: _Commands) -> None:
    _add_online(
        commands,
        "snapshot",
        _node.take_snapshot,
        "take a snapshot of a group now",
        _group_argument(),
    )


def _add_forget(commands: _Commands) -> None:
    for forget in (
        _add_online(
            commands, "forget-node", _node.forget_node, "forget a node that is permanently gone"
        ),
        _add_online(
            commands, "forget-store", _node.forget_store, "let a node rejoin with an empty disk"
        ),
    ):
        forget.add_argument("forgotten", type=int, metavar="NODE", help="the id of that node")


# --- certificates ---------------------------------------------------------------------------------


def _add_certificates(commands: _Commands) -> None:
    """Add the commands for TLS."""
    certificates = commands.add_parser("certificates", help="create and renew TLS certificates")
    below = certificates.add_subparsers(required=True, metavar="COMMAND", dest="command")
    _add_authority(below)
    _add_node_certificate(below)
    _add_client_certificate(below)
    _add_renew(below)


def _add_certificate_command(
    commands: _Commands, name: str, text: str, days: int = 365
) -> argparse.ArgumentParser:
    command = _add(commands, name, _make_certificates, text)
    command.add_argument(
        "directory", type=path, metavar="DIR", help="the certificate authority's directory"
    )
    command.add_argument(
        "--days", type=int, default=days, help="validity in days (default: %(default)s)"
    )
    return command


def _add_authority(commands: _Commands) -> None:
    init = _add_certificate_command(
        commands, "init", "create a private certificate authority", days=_AUTHORITY_DAYS
    )
    init.add_argument(
        "--cluster", required=True, metavar="NAME", help="the cluster id of the nodes"
    )
    init.add_argument("--force", action="store_true", help="overwrite existing files")


def _add_node_certificate(commands: _Commands) -> None:
    node = _add_certificate_command(commands, "add-node", "create a node certificate")
    node.add_argument(
        "--node", required=True, type=int, action=Once, metavar="ID", help="the id of the node"
    )
    node.add_argument(
        "--host",
        action="append",
        default=[],
        help="an additional DNS name or IP address, for example for browsers; may be repeated",
    )
    node.add_argument(
        "--out",
        type=path,
        metavar="OUT",
        help="the output directory (default: a subdirectory of DIR)",
    )
    node.add_argument("--force", action="store_true", help="overwrite existing files")


def _add_client_certificate(commands: _Commands) -> None:
    client = _add_certificate_command(
        commands, "add-client", "create a client certificate for a program or person"
    )
    client.add_argument(
        "--name", required=True, action=Once, help="letters, digits, '.', '_' and '-'"
    )
    client.add_argument(
        "--out",
        type=path,
        metavar="OUT",
        help="the output directory (default: a subdirectory of DIR)",
    )
    client.add_argument("--force", action="store_true", help="overwrite existing files")


def _add_renew(commands: _Commands) -> None:
    renew = _add_certificate_command(
        commands, "renew", "renew certificates, keeping their keys and names"
    )
    renew.add_argument(
        "paths",
        nargs="*",
        type=path,
        metavar="CERTIFICATE",
        help="certificate files (default: all under DIR)",
    )
    renew.add_argument(
        "--authority",
        action="store_const",
        const=_AUTHORITY_DAYS,
        help="also renew the authority, for at least ten years",
    )


def _make_certificates(options: argparse.Namespace) -> int:
    try:
        from . import _certificates
    except ModuleNotFoundError as error:
        raise ConfigError(
            "this command needs the package cryptography: pip install 'trioraft[certificates]'"
        ) from error
    return _certificates.run(options)
