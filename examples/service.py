"""A service with an embedded node, configured by environment variables. To run a node without
writing a program, use ``trioraft serve`` (see ``deploy/``).

It hosts one replicated counter. You can also run a whole cluster on one host:

    TRIORAFT_NODE_ID=1 TRIORAFT_NODES=1=127.0.0.1:5001,2=127.0.0.1:5002,3=127.0.0.1:5003 \\
        TRIORAFT_DATA=data-1 TRIORAFT_HTTP=127.0.0.1:8001 python examples/service.py

TRIORAFT_NODE_ID
    This node's id. Default: one more than the number at the end of the host name, which Kubernetes
    counts from 0.
TRIORAFT_NODES
    The initial voters: ``id=host:port``, separated by commas.
TRIORAFT_JOIN
    ``true`` (or ``1``, ``yes``, ``on``) on a node that is added later or has lost its disk: it
    joins the existing group. Make it a voter with ``trioraft change-members``. Default: ``false``.
TRIORAFT_LISTEN
    Where the node listens for its peers. Default: its own address in TRIORAFT_NODES.
TRIORAFT_DATA
    The node's data directory.
TRIORAFT_CLUSTER
    The cluster id. Default: counter.
TRIORAFT_TLS
    The directory with ``node-ID/certificate.pem``, created by ``trioraft certificates``. Default:
    no TLS.
TRIORAFT_HTTP
    The address for the status page, health checks and metrics. Default: no HTTP server.
TRIORAFT_TOKEN
    The token that HTTP clients must send. Required unless TRIORAFT_HTTP is a loopback address.

An empty variable counts as unset, except for TRIORAFT_TOKEN. ``false``, ``0``, ``no`` and ``off``
turn off TRIORAFT_JOIN, TRIORAFT_TLS and TRIORAFT_HTTP. ``~`` in a path is expanded.

SIGTERM shuts the node down gracefully: it first transfers leadership of its groups. SIGHUP reloads
the certificates.
"""

from __future__ import annotations

import logging
import os
import re
import signal
import socket
import sys
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path

import trio

import trioraft

_log = logging.getLogger("service")

COUNTER = 1
"""The group id."""


class Counter(trioraft.Replicated, strict=True):
    """A replicated counter."""

    def __init__(self) -> None:
        self.total = 0

    @trioraft.command
    def add(self, amount: int) -> int:
        """Add to the counter; return the new total."""
        self.total += amount
        return self.total


_ON, _OFF = ("true", "1", "yes", "on"), ("false", "0", "no", "off", "")


def optional(environment: Mapping[str, str], name: str) -> str | None:
    """Return the value of a variable; None if it is unset or turned off."""
    value = environment.get(name, "").strip()
    return None if value.lower() in _OFF else value


def required(environment: Mapping[str, str], name: str) -> str:
    """Return the value of a variable, or exit if it is unset."""
    if not (value := environment.get(name, "").strip()):
        raise SystemExit(f"set {name}: see the top of service.py")
    return value


def joins(environment: Mapping[str, str]) -> bool:
    """Return whether this node joins an existing group."""
    value = optional(environment, "TRIORAFT_JOIN")
    if value is not None and value.lower() not in _ON:
        raise SystemExit(f"TRIORAFT_JOIN must be true or false, not {value!r}")
    return value is not None


def addresses_of(environment: Mapping[str, str]) -> dict[int, str]:
    """Return the addresses of the nodes by id."""
    addresses: dict[int, str] = {}
    for part in required(environment, "TRIORAFT_NODES").split(","):
        number, _, address = map(str.strip, part.partition("="))
        if not number.isdecimal() or not address:
            raise SystemExit(f"TRIORAFT_NODES: {part!r} is not ID=HOST:PORT")
        if int(number) in addresses:
            raise SystemExit(f"TRIORAFT_NODES: node {number} appears twice")
        addresses[int(number)] = address
    return addresses


def node_of(environment: Mapping[str, str]) -> int:
    """Return this node's id."""
    if number := environment.get("TRIORAFT_NODE_ID", "").strip():
        if not number.isdecimal():
            raise SystemExit(f"TRIORAFT_NODE_ID must be a number, not {number!r}")
        return int(number)
    ordinal = re.search(r"-(\d+)$", environment.get("HOSTNAME", socket.gethostname()))
    if ordinal is None:
        raise SystemExit("set TRIORAFT_NODE_ID: the host name does not end with a number")
    return int(ordinal[1]) + 1


def notify_systemd(state: str) -> None:
    """Report the service state to systemd, if systemd started it (see sd_notify(3))."""
    if path := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
            notify.sendto(state.encode(), path.replace("@", "\0", 1))


async def serve(environment: Mapping[str, str]) -> None:
    """Run the node until SIGTERM or SIGINT."""
    node_id, addresses, join = node_of(environment), addresses_of(environment), joins(environment)
    data = required(environment, "TRIORAFT_DATA")
    listen = environment.get("TRIORAFT_LISTEN", "").strip() or addresses.get(node_id)
    if listen is None:
        raise SystemExit(f"add node {node_id} to TRIORAFT_NODES, or set TRIORAFT_LISTEN")
    tls = None
    if certificates := optional(environment, "TRIORAFT_TLS"):
        files = Path(certificates) / f"node-{node_id}"
        names = ("certificate.pem", "key.pem", "authorities.pem")
        tls = trioraft.TlsConfig(*(files / name for name in names))
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async with AsyncExitStack() as stack:
            manager = await stack.enter_async_context(
                trioraft.open_manager(
                    node_id=node_id,
                    cluster_id=environment.get("TRIORAFT_CLUSTER") or "counter",
                    storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=data)),
                    transport=trioraft.TcpTransport(),
                    server=trioraft.RpcServerConfig(bind_addr=listen),
                    addresses=addresses,
                    tls=tls,
                    clients={"ops": trioraft.Rights({"read", "operate"})},
                )
            )
            if join:
                await manager.add_group(COUNTER, Counter(), join=True)
            else:
                await manager.add_group(COUNTER, Counter(), members=addresses)
            if http := optional(environment, "TRIORAFT_HTTP"):
                token = environment.get("TRIORAFT_TOKEN")
                page = trioraft.open_http(manager, http, token=token)
                url = await stack.enter_async_context(page)
                _log.info("status page of node %d: %s", node_id, url)
            notify_systemd("READY=1")
            async for number in signals:
                if number != signal.SIGHUP:
                    break
                try:
                    await manager.reload_certificates()
                except trioraft.ConfigError as error:
                    _log.error("reload failed, keeping the current certificates: %s", error)
            notify_systemd("STOPPING=1")


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, stream=sys.stderr)
    trio.run(serve, os.environ)
