"""Connects commands to running nodes, and resolves the groups that users name."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final, NamedTuple, TypeAlias

from .._discovery import FILES, Target, discover, split_addresses
from .._errors import ConfigError, GroupNotFoundError, RaftError, RejectedError, TransportError
from .._paths import absolute_path
from .._types import DIRECTORY, GroupId, NodeId
from ..client import Cluster, Connection, connect as connect_cluster, connect_node
from ..transport import QuicAddress, TcpTransportConfig, TlsConfig, check_quic, parse_address
from ._arguments import id_or_name, loose_id

_CONNECT_TIMEOUT: Final = 10.0
"""The connect timeout, in seconds, for the node that the user named."""

_PEER_CONNECT_TIMEOUT: Final = 3.0
"""The connect timeout for other nodes. It is shorter, because commands can do without them."""

Report: TypeAlias = dict[str, Any]


def certificates_in(directory: str) -> TlsConfig:
    """Return the TLS files in a directory that `trioraft certificates` has created."""
    found = absolute_path(directory, "--certificates")
    return TlsConfig(*(found / name for name in FILES))


def target_of(options: Namespace) -> Target:
    """Return the nodes in the options, or else those that `discover` finds."""
    addresses = None if options.node is None else split_addresses(options.node)
    return discover(addresses, options.cluster or "", has_tls=bool(options.certificates))


def tls_for(options: Namespace, addresses: Iterable[str]) -> TlsConfig | None:
    """Return the TLS files in the options, if any.

    Raises:
        ConfigError: an address is remote, and neither TLS nor ``--insecure`` was given.
    """
    if options.certificates:
        return certificates_in(options.certificates)
    for address in addresses:
        if isinstance(parsed := parse_address(address), QuicAddress):
            check_quic(address, has_tls=False, advice="pass --certificates DIR")
        if not (options.insecure or parsed.is_loopback):
            raise ConfigError(
                f"{address} is on another host, and the connection would be unencrypted: pass"
                " --certificates DIR, or accept the risk with --insecure"
            )
    return None


@asynccontextmanager
async def connect(
    options: Namespace, address: str | None = None, *, node_id: NodeId = 0
) -> AsyncIterator[Connection]:
    """Connect to the first reachable node of `target_of`, or to `address` in the same cluster.

    Raises:
        ConfigError: as `tls_for`.
        TransportError: no node is reachable. This is the first node's error.
    """
    target = target_of(options)
    addresses = (address,) if address else target.addresses
    tls = tls_for(options, addresses)
    cluster_id = options.cluster or ("" if address else target.cluster_id)
    failures: list[TransportError] = []
    async with AsyncExitStack() as stack:
        for each in addresses:
            is_optional = node_id or each != addresses[-1]
            config = TcpTransportConfig(
                connect_timeout=_PEER_CONNECT_TIMEOUT if is_optional else _CONNECT_TIMEOUT,
                insecure=options.insecure,
            )
            try:
                connection = await stack.enter_async_context(
                    connect_node(
                        each,
                        cluster_id=cluster_id,
                        node_id=node_id,
                        tls=tls,
                        config=config,
                        operator=True,
                    )
                )
            except TransportError as error:
                failures.append(error)
            else:
                yield connection
                return
    raise failures[0]


def open_cluster(options: Namespace, *, patience: float) -> AbstractAsyncContextManager[Cluster]:
    """Connect as a client that follows leaders, and retries each call for `patience` seconds.

    Raises:
        ConfigError: as `tls_for`.
        TransportError: no node is reachable.
    """
    target = target_of(options)
    return connect_cluster(
        target.addresses,
        cluster_id=target.cluster_id,
        tls=tls_for(options, target.addresses),
        patience=patience,
        operator=True,
        config=TcpTransportConfig(
            connect_timeout=5, ping_interval=1, read_timeout=4, insecure=options.insecure
        ),
    )


class FoundGroup(NamedTuple):
    id: GroupId
    label: str
    nodes: list[NodeId]
    """Nodes that have a replica."""


class Nodes:
    """The connections of one command, each opened when it is first needed."""

    def __init__(
        self, options: Namespace, stack: AsyncExitStack, first: Connection, known: dict[NodeId, str]
    ) -> None:
        self._options, self._stack = options, stack
        self.first: Final = first
        self.addresses: Final = known
        self._opened: dict[NodeId, Connection | TransportError] = {first.node_id: first}

    async def any_of(self, node_ids: Iterable[NodeId]) -> Connection:
        """Return a connection to one of these nodes.

        Raises:
            TransportError: none can be reached. A node is dialed only once.
        """
        failure = TransportError("away", None, "no member of the group has a known address")
        for node_id in sorted(node_ids, key=lambda each: each != self.first.node_id):
            if node_id not in self._opened and node_id in self.addresses:
                try:
                    opening = connect(self._options, self.addresses[node_id], node_id=node_id)
                    self._opened[node_id] = await self._stack.enter_async_context(opening)
                except TransportError as error:
                    self._opened[node_id] = error
            found = self._opened.get(node_id, failure)
            if not isinstance(found, TransportError):
                return found
            failure = found
        raise failure


@asynccontextmanager
async def open_nodes(options: Namespace) -> AsyncIterator[Nodes]:
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(connect(options))
        yield Nodes(options, stack, first, await first.call("nodes"))


async def find_group(cluster: Nodes, text: str) -> FoundGroup:
    """Resolve a group as `id_or_name` does, except that a bare number may also be a name.

    Raises:
        GroupNotFoundError: there is no such group.
        ConfigError: a number is the id of one group and the name of another.
    """
    first, group = cluster.first, id_or_name(text)
    if isinstance(group, str):
        return await _look_up(first, group)
    placed = None
    if text.isdecimal():
        with suppress(ConfigError, GroupNotFoundError):  # no placement, or no such name
            placed = await _look_up(first, text)
    try:
        await first.call("group", group)
    except GroupNotFoundError:
        if placed is None:
            raise
        return placed
    if placed is not None and placed.id != group:
        raise ConfigError(
            f"{text} is the id of one group and the name of another: write id:{text} or name:{text}"
        )
    return FoundGroup(group, str(group), [first.node_id])


async def find_name(connection: Connection, text: str) -> str:
    """Resolve the argument of a command that takes only named groups. A bare number is a name.

    Raises:
        GroupNotFoundError: no named group has this id.
    """
    group = id_or_name(text)
    if group == text or text.isdecimal():
        return text
    with suppress(GroupNotFoundError):  # a group with this very name comes first
        return str((await connection.call("find-group", text))["name"])
    if isinstance(group, str):
        return group
    if (row := (await connection.call("locate-group", group))["group"]) is None:
        raise GroupNotFoundError(f"no named group has the id {group}: run `trioraft list-groups`")
    # NB: without a quorum the row may be outdated, and its name may belong to a newer group.
    if (await connection.call("find-group", row["name"]))["id"] != group:
        raise GroupNotFoundError(f"group {group} was deleted")
    return str(row["name"])


async def _look_up(connection: Connection, name: str) -> FoundGroup:
    if (number := loose_id(name)) is not None:
        with suppress(ConfigError, GroupNotFoundError):
            return await _locate(connection, name)
        return FoundGroup(number, name, [connection.node_id])
    return await _locate(connection, name)


async def _locate(connection: Connection, name: str) -> FoundGroup:
    """Look up a name, in the node's own replica of the group directory if that has no quorum."""
    try:
        row = (await connection.call("locate-group", name))["group"]
    except ConfigError:  # the node is older, or this fails in the same way
        row = await connection.call("find-group", name)
    if row is None and name == "directory":
        return FoundGroup(DIRECTORY, name, [connection.node_id])
    if row is None:
        raise GroupNotFoundError(
            f"there is no group {name!r} in the group directory of node {connection.node_id}:"
            " `trioraft list-groups` lists the names"
        )
    return FoundGroup(row["id"], row["name"], row["nodes"])


@asynccontextmanager
async def at_member(options: Namespace) -> AsyncIterator[tuple[Connection, GroupId]]:
    """Connect to a node that hosts `options.group`, and yield the connection and the group id.

    An id is not looked up in the group directory, so it also works while that has no leader.
    """
    if isinstance(options.group, int):
        async with connect(options) as connection:
            yield connection, options.group
    else:
        async with open_nodes(options) as cluster:
            group = await _look_up(cluster.first, options.group)
            yield await cluster.any_of(group.nodes), group.id


_ADVICE: Final = {
    "away": (
        "; is the node running, and is that its `listen` address? It needs quic:// if and only if"
        " the node uses QUIC. Set the address with --node"
    ),
    "plain-text": "; pass your certificate directory with --certificates",
    "no-tls": "; if the node does not use TLS, omit --certificates",
    "wrong-cluster": "; pass its cluster id with --cluster, or another address as --node",
}
"""Advice to append to a `TransportError`, by its kind."""


def with_advice(error: RaftError) -> str:
    """Return the error's text and the next step."""
    if not isinstance(error, TransportError):
        return str(error)
    # A client of the whole cluster reports "away" whatever the reasons of the single nodes are.
    if error.kind == "away" and isinstance(error, RejectedError):
        return f"{error}; check --certificates and --cluster"
    return f"{error}{_ADVICE.get(error.kind, '')}"
