"""The parsers of the commands for TLS certificates and shell completion."""

from __future__ import annotations

import argparse
from typing import Final

from .._arguments import (
    Once,
    path,
)
from ._parts import (
    Commands,
    add_command,
)

_AUTHORITY_DAYS: Final = 3650


def add_commands(commands: Commands) -> None:
    _add_certificates(commands)
    _add_completion(commands)


def _add_certificates(commands: Commands) -> None:
    text = "create and renew TLS certificates"
    certificates = commands.add_parser("certificates", help=text, description=text)
    below = certificates.add_subparsers(required=True, metavar="COMMAND", dest="command")
    _add_authority(below)
    _add_node_certificate(below)
    _add_client_certificate(below)
    _add_renew(below)


def _add_certificate_command(
    commands: Commands, name: str, text: str, days: int = 365
) -> argparse.ArgumentParser:
    command = add_command(commands, name, "_certificate_commands:run", text)
    command.add_argument(
        "directory", type=path, metavar="DIR", help="the certificate authority's directory"
    )
    command.add_argument(
        "--days", type=int, default=days, help="validity in days (default: %(default)s)"
    )
    return command


def _add_authority(commands: Commands) -> None:
    init = _add_certificate_command(
        commands, "init", "create a private certificate authority", days=_AUTHORITY_DAYS
    )
    init.add_argument(
        "--cluster", required=True, metavar="NAME", help="the cluster id of the nodes"
    )
    init.add_argument("--force", action="store_true", help="overwrite existing files")


def _add_node_certificate(commands: Commands) -> None:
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


def _add_client_certificate(commands: Commands) -> None:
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


def _add_renew(commands: Commands) -> None:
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


def _add_completion(commands: Commands) -> None:
    text = "print a shell completion script"
    completion = commands.add_parser("completion", help=text, description=text)
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
    completion.set_defaults(run="_completion:run")
