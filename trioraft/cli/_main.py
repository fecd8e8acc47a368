"""The command line: all commands with their arguments, and what becomes of their errors.

A command is a function that gets the options and returns the exit code. To add one, write the
function in the file of its subject, and name it here.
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
from ._output import FOUND, UNREADABLE, WELL, complain, listed, progress

_NOT_REACHED: Final = (
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    StorageError,
    TransportError,
)
"""Errors that tell of wrong usage, or of what cannot be read or reached."""

_ADVICE: Final = {
    "away": "; does the node run, and is this where it listens (`bind_addr`)? Name it by {}",
    "plain-text": "; name the directory with yours by --certificates",
    "no-tls": "; if it has no certificates, leave out --certificates",
    "wrong-cluster": "; name its cluster by --cluster, or another node by {}",
}
"""The next step, by the kind of a `TransportError`."""

_AUTHORITY_DAYS: Final = 3650

_EXIT_CODES: Final = (
    "Exit code: 0 all is well, or it is done; 1 something is wrong, or it was refused; 2 wrong"
    " usage, or what was asked for cannot be read or reached."
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; return its exit code."""
    parser = _parser()
    if "_ARGCOMPLETE" in os.environ:  # a shell asks how the line may go on
        import argcomplete

        argcomplete.autocomplete(parser)
    options = parser.parse_args(arguments)
    run = options.run
    try:
        code: int = trio.run(run, options) if iscoroutinefunction(run) else run(options)
        sys.stdout.flush()
    except RaftError as error:
        advice = _ADVICE.get(error.kind, "") if isinstance(error, TransportError) else ""
        complain(f"{error}{advice.format('--node' if 'node' in options else 'ADDRESS')}")
        # NB: a command that asks a node has reached it, and tells what is wrong with a disk.
        is_told = isinstance(error, StorageError) and "insecure" in options
        return UNREADABLE if isinstance(error, _NOT_REACHED) and not is_told else FOUND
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
        description="Looks after the nodes of a cluster, and after their directories.",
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
    completion = commands.add_parser("completion", help="let a shell complete these commands")
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
    completion.set_defaults(run=_show_completion)


def _show_completion(options: argparse.Namespace) -> int:
    """Print what the shell has to run: ``eval "$(trioraft completion bash)"``."""
    try:
        from argcomplete.shell_integration import shellcode
    except ImportError:
        text = "completion needs argcomplete: pip install 'trioraft[completion]'"
        raise ConfigError(text) from None
    sys.stdout.write(shellcode(["trioraft"], shell=options.shell) + "\n")
    return WELL


# --- arguments that several commands have ---------------------------------------------------------

_INSECURE: Final = "plain text may go to another machine"
_GROUP: Final = "the id of a group, or the name of a placed group"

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
        epilog=f"docs/cli.md is the manual. {_EXIT_CODES}",
    )
    command.add_argument(
        "--json", action="store_true", help="print one JSON document; docs/cli.md has it"
    )
    command.set_defaults(run=run)
    return command


def _connection(*names: str) -> argparse.ArgumentParser:
    """Return arguments that say which node is asked, and how. Each may also be in the environment.

    Args:
        names: some of ``node``, ``cluster`` and ``certificates``.
    """
    parser = argparse.ArgumentParser(add_help=False)
    for name, default, metavar, text in (
        ("node", NODE, "ADDRESS", f"HOST:PORT or unix:/PATH of a node ({NODE})"),
        ("cluster", "", "ID", "the cluster; not needed on the machine of the node, or with TLS"),
        ("certificates", None, "DIR", f"for TLS: the directory with your {listed(FILES)}"),
    ):
        if name in names:
            variable = f"TRIORAFT_{name.upper()}"
            default = os.environ.get(variable, default)
            text = f"{text}; else ${variable}"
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
        "--group", type=int, metavar="ID", action="append", default=[], help="only this group"
    )
    return parser


# --- offline commands -----------------------------------------------------------------------------


def _add_inspect(commands: _Commands) -> None:
    inspect = _add(commands, "inspect", _inspect.run, "show what is in a node's directory")
    inspect.add_argument("directory", metavar="DIR", type=path_text, help="a node's directory")
    inspect.add_argument(
        "--group", type=int, action=Once, metavar="ID", help="this group only, in detail"
    )


def _add_fsck(commands: _Commands) -> None:
    fsck = _add(commands, "fsck", _fsck.run, "check every byte of directories, and that they agree")
    fsck.add_argument(
        "directories",
        metavar="DIR",
        nargs="+",
        type=path_text,
        help="directories of nodes of one cluster",
    )


# --- backup and recovery --------------------------------------------------------------------------


def _add_recover(commands: _Commands) -> None:
    recover = _add(
        commands,
        "recover",
        _recover.run,
        "go on with one node when a majority is lost for good",
        _group_filter(),
        _connection("certificates"),
    )
    recover.add_argument(
        "directories",
        metavar="DIR",
        nargs="+",
        type=path_text,
        help="the directory of the node that goes on, then those of other survivors, which may have"
        " better logs",
    )
    recover.add_argument(
        "--as-only-voter",
        action="store_true",
        help="make the first node the only member of each group whose majority is lost",
    )
    recover.add_argument(
        "--new-node",
        metavar="NODE=DIR",
        nargs="+",
        type=new_directories,
        action=PerNode,
        default=[],
        help="make directories for nodes that join the recovered groups",
    )
    recover.add_argument(
        "--address",
        metavar="NODE=ADDRESS",
        type=pairs,
        action=PerNode,
        default=[],
        help="where to ask for a member, if the directories do not know it",
    )
    recover.add_argument(
        "--force",
        action="store_true",
        help="recover groups whose majority answers, too. DANGER: the old group goes on beside the"
        " new one, and what each acknowledges the other never gets",
    )
    recover.add_argument("--dry-run", action="store_true", help="show the plan, change nothing")
    recover.add_argument("--yes", action="store_true", help="do not ask")


def _add_backup(commands: _Commands) -> None:
    connection = _connection("cluster", "certificates")
    backup = _add(
        commands,
        "backup",
        _backup.back_up_groups,
        "copy groups of a node to a file",
        _group_filter(),
        connection,
    )
    backup.add_argument("address", metavar="ADDRESS", help="HOST:PORT or unix:/PATH of a node")
    backup.add_argument("file", metavar="FILE", type=path, help="a new file")
    backup.add_argument(
        "--stale",
        action="store_true",
        help="take the state that the node has, however old: for a group without a leader",
    )

    backup.add_argument("--insecure", action="store_true", help=_INSECURE)


def _add_restore(commands: _Commands) -> None:
    restore = _add(
        commands,
        "restore",
        _backup.restore,
        "make the directories of a new cluster from a backup",
        _group_filter(),
    )
    restore.add_argument(
        "file", metavar="FILE", type=path_text, help="what `trioraft backup` has made"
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
        help="that of the new cluster (the old one and eight hexadecimal digits)",
    )
    restore.add_argument(
        "--file-storage", action="store_true", help="for a program that uses FileStorage"
    )


# --- commands for a running node ------------------------------------------------------------------


def _add_status(commands: _Commands) -> None:
    _add_online(
        commands, "status", _node.show_status, "show how a running node is, the worst first"
    )


def _add_top(commands: _Commands) -> None:
    top = _add_online(commands, "top", _node.show_top, "the same, again and again, until Ctrl-C")
    top.add_argument("--interval", type=seconds, default=2.0, metavar="SECONDS", help="2")
    top.add_argument("--times", type=count, metavar="N", help="end after so many")


def _add_groups(commands: _Commands) -> None:
    groups = _add_online(
        commands, "groups", _node.show_groups, "list its groups, those in trouble first"
    )
    groups.add_argument("--troubled", action="store_true", help="only those in trouble")
    groups.add_argument("--count", type=count, default=50, metavar="N", help="so many (50); 0: all")


def _add_members(commands: _Commands) -> None:
    _add_online(
        commands,
        "members",
        _node.show_members,
        "show who is in a group, and who is behind",
        _group_argument(),
    )


def _add_explain(commands: _Commands) -> None:
    _add_online(
        commands,
        "explain",
        _node.explain,
        "say why a group cannot commit or answer",
        _group_argument(),
    )


def _add_transfer(commands: _Commands) -> None:
    transfer = _add_online(
        commands,
        "transfer",
        _node.transfer,
        "hand over the leadership of a group",
        _group_argument(),
    )
    transfer.add_argument(
        "--to", type=int, action=Once, metavar="NODE", help="a voter; else the readiest one"
    )


def _add_change_members(commands: _Commands) -> None:
    change = _add_online(
        commands,
        "change-members",
        _node.change_members,
        "change who is in a group",
        _group_argument(),
    )
    change.add_argument(
        "--voters", type=node_ids, action=PerNode, metavar="1,2,4", help="all that shall vote"
    )
    change.add_argument(
        "--learners",
        type=node_ids,
        action=PerNode,
        metavar="5",
        help="all that shall have the log and no vote",
    )
    change.add_argument(
        "--add",
        type=pairs,
        action=PerNode,
        default=[],
        metavar="4=HOST:PORT",
        help="where a new node is; may be repeated",
    )


def _add_create_group(commands: _Commands) -> None:
    create = _add_online(
        commands, "create-group", _node.create_group, "have the cluster make a group"
    )
    create.add_argument("name", metavar="NAME", help="a new one")
    create.add_argument("class_name", metavar="CLASS", help="the class of its objects")
    create.add_argument("--replicas", type=int, default=3, metavar="N", help="3")


def _add_resize_group(commands: _Commands) -> None:
    resize = _add_online(
        commands, "resize-group", _node.resize_group, "give such a group more members"
    )
    resize.add_argument("name", metavar="NAME", help="its name")
    resize.add_argument("--replicas", type=int, required=True, metavar="N", help="how many")


def _add_delete_group(commands: _Commands) -> None:
    text = "remove such a group everywhere, its last copy too"
    delete = _add_online(commands, "delete-group", _node.delete_group, text)
    delete.add_argument("name", metavar="NAME", help="its name")
    delete.add_argument("--yes", action="store_true", help="do not keep its data")


def _add_plan_and_rebalance(commands: _Commands) -> None:
    text = "show which groups would be moved to other nodes, and why"
    for moving in (
        _add_online(commands, "plan", _node.show_moves, text),
        _add_online(commands, "rebalance", _node.show_moves, "move them"),
    ):
        moving.add_argument(
            "--without",
            type=node_ids,
            action=PerNode,
            default=[],
            metavar="3",
            help="nodes that shall have none",
        )


def _add_upgrade(commands: _Commands) -> None:
    upgrade = _add_online(
        commands, "upgrade", _objects.upgrade, "have groups use the newest version of their code"
    )
    upgrade.add_argument("name", metavar="NAME", nargs="?", help=_GROUP)
    upgrade.add_argument("--all", action="store_true", help="all groups of the cluster")
    upgrade.add_argument(
        "--force", action="store_true", help="even if replicas with older code stop"
    )
    upgrade.add_argument(
        "--timeout", type=seconds, default=600.0, metavar="SECONDS", help="for each group (600)"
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
        "let /health/ready pass although a group did not replay",
    )


def _add_snapshot(commands: _Commands) -> None:
    _add_online(
        commands,
        "snapshot",
        _node.take_snapshot,
        "have the node take a snapshot of a group now",
        _group_argument(),
    )


def _add_forget(commands: _Commands) -> None:
    for forget in (
        _add_online(
            commands, "forget-node", _node.forget_node, "forget a node that is gone for good"
        ),
        _add_online(
            commands, "forget-store", _node.forget_store, "let a node come back with an empty disk"
        ),
    ):
        forget.add_argument("forgotten", type=int, metavar="NODE", help="its id")


# --- certificates ---------------------------------------------------------------------------------


def _add_certificates(commands: _Commands) -> None:
    """Add the commands for TLS."""
    certificates = commands.add_parser(
        "certificates", help="make and renew the certificates with which nodes know each other"
    )
    below = certificates.add_subparsers(required=True, metavar="COMMAND", dest="command")
    _add_authority(below)
    _add_node_certificate(below)
    _add_client_certificate(below)
    _add_renew(below)


def _add_certificate_command(
    commands: _Commands, name: str, text: str, days: int = 365
) -> argparse.ArgumentParser:
    command = _add(commands, name, _make_certificates, text)
    command.add_argument("directory", type=path, metavar="DIR", help="the authority's directory")
    command.add_argument(
        "--days", type=int, default=days, help="how long it is good (default: %(default)s)"
    )
    return command


def _add_authority(commands: _Commands) -> None:
    init = _add_certificate_command(
        commands, "init", "make a private authority", days=_AUTHORITY_DAYS
    )
    init.add_argument(
        "--cluster", required=True, metavar="NAME", help="the cluster id of the nodes"
    )
    init.add_argument("--force", action="store_true", help="replace files that are there")


def _add_node_certificate(commands: _Commands) -> None:
    node = _add_certificate_command(commands, "add-node", "make the certificate of a node")
    node.add_argument(
        "--node", required=True, type=int, action=Once, metavar="ID", help="the id of the node"
    )
    node.add_argument(
        "--host",
        action="append",
        default=[],
        help="a DNS name or address for other programs, such as browsers; may be repeated",
    )
    node.add_argument("--out", type=path, metavar="OUT", help="write there, and not below DIR")
    node.add_argument("--force", action="store_true", help="replace files that are there")


def _add_client_certificate(commands: _Commands) -> None:
    client = _add_certificate_command(
        commands, "add-client", "make the certificate of a program or person"
    )
    client.add_argument(
        "--name", required=True, action=Once, help="letters, digits, '.', '_' and '-'"
    )
    client.add_argument("--out", type=path, metavar="OUT", help="write there, and not below DIR")
    client.add_argument("--force", action="store_true", help="replace files that are there")


def _add_renew(commands: _Commands) -> None:
    renew = _add_certificate_command(
        commands, "renew", "give certificates a later end; keys and names stay"
    )
    renew.add_argument(
        "paths",
        nargs="*",
        type=path,
        metavar="CERTIFICATE",
        help="files of certificates; without any, all below DIR",
    )
    renew.add_argument(
        "--authority",
        action="store_const",
        const=_AUTHORITY_DAYS,
        help="renew the authority as well, for ten years or more",
    )


def _make_certificates(options: argparse.Namespace) -> int:
    try:
        from . import _certificates
    except ModuleNotFoundError as error:
        raise ConfigError(
            "this command needs the package cryptography: pip install 'trioraft[certificates]'"
        ) from error
    return _certificates.run(options)
