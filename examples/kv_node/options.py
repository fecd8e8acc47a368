"""Command line of ``raft_multi_node.py``."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

import attrs

from kv_node.addresses import Address, AddressError, make_address, number_nodes
from kv_node.log_limits import LogLimits, add_limits, read_limits
from kv_node.paths import typed_path

GROUPS_MAX = 10_000


@attrs.frozen(kw_only=True)
class NodeOptions:
    """The parsed command line."""

    node_id: int
    own: Address
    nodes: dict[int, Address]
    """All nodes, this one included."""
    data_dir: Path
    cluster_id: str = "demo"
    groups: int = 8
    replicas: int | None = None
    """The number of initial voters per group, or None for all nodes."""
    limits: LogLimits = attrs.Factory(LogLimits)
    http: Address | None = None
    insecure: bool = False
    """Whether to allow plaintext TCP on addresses other than loopback."""
    quic: Path | None = None
    """The directory with this node's certificate files, if it uses QUIC."""
    watch_stdin: bool = False
    """Whether to exit when stdin is closed, which means that the parent process is gone."""

    def first_members(self, group_id: int) -> list[int]:
        """Return the initial voters of a group, rotating so that replicas are spread evenly."""
        nodes = sorted(self.nodes)
        return [
            nodes[(group_id + number) % len(nodes)] for number in range(self.replicas or len(nodes))
        ]


def parse_options(arguments: Sequence[str] | None = None) -> NodeOptions:
    """Parse the command line. Invalid options exit with status 2 and a message on stderr."""
    parser = argparse.ArgumentParser(
        description="One node of a Multi-Raft cluster with a replicated key-value store."
    )
    parser.add_argument("--node-id", type=int, required=True, help="this node's id, from 1")
    parser.add_argument("--port", type=int, required=True, help="the port for Raft traffic")
    parser.add_argument(
        "--host",
        default="127.0.0.1",
        help="the address at which the peers reach this node (default %(default)s)",
    )
    parser.add_argument(
        "--peer",
        action="append",
        default=[],
        metavar="[ID=]HOST:PORT",
        help="another node (repeatable); without ids, nodes are numbered in address order",
    )
    parser.add_argument(
        "--data-dir",
        type=typed_path,
        help="the node's data directory (default raft-data/node-ID)",
    )
    parser.add_argument(
        "--cluster-id",
        default="demo",
        help="nodes of different clusters reject each other (default %(default)s)",
    )
    parser.add_argument(
        "--groups",
        type=int,
        default=8,
        help="number of groups, with ids from 1 (default %(default)s)",
    )
    parser.add_argument(
        "--replicas",
        type=int,
        metavar="N",
        help="initial voters per group (default: all nodes)",
    )
    add_limits(parser)
    parser.add_argument(
        "--http", type=int, metavar="PORT", help="serve the key-value store over HTTP"
    )
    parser.add_argument(
        "--http-host",
        default="127.0.0.1",
        help="HTTP listen address; there is no authentication (default %(default)s)",
    )
    parser.add_argument(
        "--insecure",
        action="store_true",
        help="allow a --host other than loopback, without encryption or authentication",
    )
    parser.add_argument(
        "--quic",
        type=typed_path,
        metavar="DIR",
        help="use QUIC, with this node's directory from `trioraft certificates add-node`",
    )
    parser.add_argument(
        "--watch-stdin", action="store_true", help="exit when stdin is closed (for launchers)"
    )
    given = parser.parse_args(arguments)
    for name, port in (("--port", given.port), ("--http", given.http)):
        if port is not None and not 1 <= port <= 65535:
            parser.error(f"{name} must be from 1 to 65535, not {port}")
    if not 1 <= given.groups <= GROUPS_MAX:
        parser.error(f"--groups must be from 1 to {GROUPS_MAX}, not {given.groups}")
    try:
        own = make_address(given.host, given.port)
        nodes = number_nodes(given.node_id, own, given.peer)
    except AddressError as error:
        parser.error(str(error))
    if given.replicas is not None and not 1 <= given.replicas <= len(nodes):
        parser.error(
            f"--replicas must be from 1 to {len(nodes)}, the number of nodes, not {given.replicas}"
        )
    return NodeOptions(
        node_id=given.node_id,
        own=own,
        nodes=nodes,
        data_dir=given.data_dir
        if given.data_dir is not None
        else Path("raft-data") / f"node-{given.node_id}",
        cluster_id=given.cluster_id,
        groups=given.groups,
        replicas=given.replicas,
        limits=read_limits(parser, given),
        http=None if given.http is None else Address(given.http_host, given.http),
        insecure=given.insecure,
        quic=given.quic,
        watch_stdin=given.watch_stdin,
    )
