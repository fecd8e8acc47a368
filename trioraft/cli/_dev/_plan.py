"""Chooses the identity and the ports of a development cluster."""

from __future__ import annotations

import json
import random
import secrets
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

from ..._errors import ConfigError
from ..._types import NodeId
from ...serve import Override, resolve
from .._defaults import NODES_DEFAULT, NODES_MAX
from .._output import counted

HOST: Final = "127.0.0.1"

_FIRST_PORT, _FIRST_PAGE_PORT = 5001, 8001

# Below the ephemeral ranges of Linux and macOS, so that no outgoing connection takes the port of a
# node that is down.
_OTHER_PORTS: Final = range(15_000, 32_000)
_PORT_ATTEMPTS: Final = 100

_MANIFEST: Final = "trioraft-dev.json"


@attrs.frozen
class Plan:
    """Everything that the nodes are started with."""

    cluster_id: str
    directory: Path
    addresses: dict[NodeId, str]
    pages: dict[NodeId, str]
    """The addresses of the HTTP servers."""
    objects: Sequence[str]

    def url(self, node_id: NodeId) -> str:
        return f"http://{self.pages[node_id]}/"

    def flags(self, node_id: NodeId) -> dict[str, str]:
        """Return a node's flags for ``trioraft serve``, with their values."""
        flags = {
            "--node-id": str(node_id),
            "--cluster-id": self.cluster_id,
            "--data-dir": str(self.directory / f"node-{node_id}"),
            "--nodes": ",".join(f"{each}={at}" for each, at in self.addresses.items()),
            "--http": self.pages[node_id],
            "--http-pages": ",".join(f"{each}={self.url(each)}" for each in self.pages),
        }
        return flags | ({"--objects": ",".join(self.objects)} if self.objects else {})

    def check(self) -> None:
        """Raise the `ConfigError` that every node would print, such as for a missing class."""
        flags = self.flags(1).items()
        resolve(
            None, {}, [Override(flag[2:].replace("-", "_"), text, flag) for flag, text in flags]
        )

    def save(self) -> None:
        """Record what a later start in this directory must keep."""
        manifest, draft = self.directory / _MANIFEST, self.directory / f"{_MANIFEST}.new"
        document = {"cluster_id": self.cluster_id, "nodes": len(self.addresses)}
        try:
            if not manifest.exists():
                self.directory.mkdir(parents=True, exist_ok=True)
                draft.write_text(json.dumps(document) + "\n")
                draft.replace(manifest)
        except OSError as error:
            raise _unusable(self.directory, error.strerror) from None


def make_plan(directory: Path, nodes: int | None, port: int | None, objects: Sequence[str]) -> Plan:
    """Plan a new cluster, or the restart of the one in `directory`. This writes nothing.

    Raises:
        ConfigError: the directory does not fit, or the ports are in use.
    """
    cluster_id, count = _identity(directory, nodes)
    addresses = [f"{HOST}:{each}" for each in _ports(count, port)]
    return Plan(
        cluster_id,
        directory,
        dict(enumerate(addresses[:count], 1)),
        dict(enumerate(addresses[count:], 1)),
        objects,
    )


def _identity(directory: Path, nodes: int | None) -> tuple[str, int]:
    """Return the cluster id and the number of nodes."""
    try:
        document = json.loads((directory / _MANIFEST).read_bytes())
    except FileNotFoundError:
        if any(directory.glob("node-[0-9]")):
            raise _unusable(directory, "it has nodes that `trioraft dev` did not create") from None
        # A unique id keeps two clusters apart when one takes over a port of the other.
        return f"dev-{secrets.token_hex(3)}", nodes or NODES_DEFAULT
    except OSError as error:
        raise _unusable(directory, error.strerror) from None
    except (ValueError, RecursionError):
        document = None
    match document:
        case {"cluster_id": str(cluster_id), "nodes": int(count)} if 1 <= count <= NODES_MAX:
            if nodes not in (None, count):
                raise ConfigError(
                    f"{directory} holds a cluster of {counted(count, 'node')}: omit --nodes, or"
                    " choose another --data-dir"
                )
            return cluster_id, count
    raise _unusable(directory, f"its {_MANIFEST} is corrupt")


def _unusable(directory: Path, reason: str | None) -> ConfigError:
    return ConfigError(f"cannot use {directory} ({reason}): choose another --data-dir")


def _ports(count: int, first: int | None) -> Sequence[int]:
    """Return `count` ports for the nodes, followed by `count` for their pages."""
    if first:
        wanted = range(first, first + 2 * count)
        if (taken := next((port for port in wanted if not _is_free(port)), None)) is not None:
            raise ConfigError(
                f"port {taken} is not available, and the cluster needs {first} to {wanted[-1]}:"
                " choose another --port, or 0 for any free ports"
            )
        return wanted
    if first is None:
        usual = [base + each for base in (_FIRST_PORT, _FIRST_PAGE_PORT) for each in range(count)]
        if all(map(_is_free, usual)):
            return usual
    for base in random.SystemRandom().sample(_OTHER_PORTS, _PORT_ATTEMPTS):
        if all(map(_is_free, found := range(base, base + 2 * count))):
            return found
    raise ConfigError(f"found no free ports on {HOST}: is the loopback interface up?")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the node's listener does
        try:
            probe.bind((HOST, port))
        except (OSError, OverflowError):
            return False
    return True
