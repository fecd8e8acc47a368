"""Connects commands to running nodes, and resolves the groups that users name."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final, NamedTuple, TypeAlias, cast

import trio

from .._discovery import FILES, Target, discover, split_addresses
from .._errors import (
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    QuotaExceededError,
    RaftError,
    RejectedError,
    TransportError,
    name_nodes,
)
from .._paths import absolute_path
from .._tasks import open_tasks
from .._types import DIRECTORY, GroupId, NodeId
from ..client import Cluster, Connection, RelayedLink, connect as connect_cluster, connect_node
from ..transport import QuicAddress, TcpTransportConfig, TlsConfig, check_quic, parse_address
from ._arguments import id_or_name, loose_id

_CONNECT_TIMEOUT: Final = 10.0
"""The connect timeout, in seconds, for the node that the user named."""

_PEER_CONNECT_TIMEOUT: Final = 3.0
"""The connect timeout for other nodes. It is shorter, because commands can do without them."""

Report: TypeAlias = dict[str, Any]

Dial: TypeAlias = Callable[[NodeId, str], AbstractAsyncContextManager[Connection]]
"""Connects to the node with an id, at an address."""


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


def _dial(
    options: Namespace, address: str, cluster_id: str, node_id: NodeId, timeout: float
) -> AbstractAsyncContextManager[Connection]:
    return connect_node(
        address,
        cluster_id=cluster_id,
        node_id=node_id,
        tls=tls_for(options, [address]),
        config=TcpTransportConfig(connect_timeout=timeout, insecure=options.insecure),
        operator=True,
    )


@asynccontextmanager
async def connect(options: Namespace) -> AsyncIterator[Connection]:
    """Connect to the first reachable node of `target_of`. `open_nodes` also reaches the others.

    Raises:
        ConfigError: as `tls_for`.
        TransportError: no node is reachable. This is the first node's error.
    """
    target = target_of(options)
    tls_for(options, target.addresses)  # an error must not depend on which nodes are up
    failures: list[TransportError] = []
    async with AsyncExitStack() as stack:
        for each in target.addresses:
            timeout = _CONNECT_TIMEOUT if each == target.addresses[-1] else _PEER_CONNECT_TIMEOUT
            try:
                opening = _dial(options, each, target.cluster_id, 0, timeout)
                connection = await stack.enter_async_context(opening)
            except TransportError as error:
                failures.append(error)
            else:
                yield connection
                return
    raise failures[0]


async def dial_peers(options: Namespace, first: Connection) -> Dial:
    """Return the function that connects to other nodes of the same cluster as `first`."""
    # A node of another cluster may have the address of one of ours, as behind a port forward.
    cluster_id = target_of(options).cluster_id
    if not cluster_id:
        with suppress(NotAllowedError):  # then the certificate names the cluster
            cluster_id = (await first.call("status"))["node"]["cluster"]
    return lambda node_id, address: _dial(
        options, address, cluster_id, node_id, _PEER_CONNECT_TIMEOUT
    )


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
    """The connections of one command, each opened when it is first needed. A node that cannot be
    reached directly, as behind a port forward, is called through the first node.

    Args:
        dial: None restricts the command to the node of `first`.
        nursery: holds the other connections.
    """

    def __init__(self, first: Connection, dial: Dial | None, nursery: trio.Nursery) -> None:
        self.first: Final = first
        self._dial, self._nursery = dial, nursery
        self.addresses: dict[NodeId, str] = {}
        self._opened: dict[NodeId, Connection] = {first.node_id: first}
        self._failures: dict[NodeId, TransportError] = {}

    async def any_of(self, node_ids: Iterable[NodeId]) -> Connection:
        """Return a connection to one of these nodes.

        Raises:
            ConfigError: as `reach`.
            TransportError: none can be reached. A node that was unreachable is not tried again.
        """
        failure = TransportError("away", None, "no member of the group has a known address")
        for node_id in sorted(node_ids, key=lambda each: each != self.first.node_id):
            if node_id not in self._failures:
                try:
                    return await self.reach(node_id)
                except TransportError as error:
                    self._failures[node_id] = error
            failure = self._failures[node_id]
        raise failure

    async def reach(self, node_id: NodeId) -> Connection:
        """Return an open connection to a node, or a stand-in that has its `call` and `stream`.

        Raises:
            ConfigError: as `tls_for`, and the first node cannot relay.
            TransportError: the node is unreachable.
        """
        connection = self._opened.get(node_id)
        if connection is None or connection.has_ended:
            try:
                connection = await self._connect(node_id)
            except RaftError as error:
                connection = await self._relay(node_id, error)
            self._opened[node_id] = connection
        return connection

    def drop(self, node_id: NodeId) -> None:
        """Make `reach` choose a path again, after a call through the first node has failed."""
        if isinstance(self._opened.get(node_id), RelayedLink):
            del self._opened[node_id]

    async def _connect(self, node_id: NodeId) -> Connection:
        is_first = node_id == self.first.node_id
        address = self.first.address if is_first else self.addresses.get(node_id)
        if self._dial is None or address is None:
            text = "the connection was closed" if is_first else "its address is unknown"
            raise TransportError("away", node_id, f"node {node_id} is unreachable: {text}")
        connection: Connection = await self._nursery.start(_keep, self._dial(node_id, address))
        return connection

    async def _relay(self, node_id: NodeId, failure: RaftError) -> Connection:
        """Return a path through the first node, or else raise the error that says most."""
        if node_id != self.first.node_id:
            link = RelayedLink(self._opened[self.first.node_id], node_id)
            try:
                with trio.move_on_after(_PEER_CONNECT_TIMEOUT):
                    await link.call("nodes")
                    return cast(Connection, link)
            except RaftError as error:  # the node is down, or one of the two is too old
                is_down = isinstance(error, TransportError) and error.kind == "away"
                if is_down and isinstance(failure, ConfigError):  # TLS would not help
                    raise
        raise failure


async def _keep(
    opening: AbstractAsyncContextManager[Connection], *, task_status: trio.TaskStatus[Connection]
) -> None:
    async with opening as connection:
        task_status.started(connection)
        await connection.ended.wait()


@asynccontextmanager
async def open_nodes(options: Namespace) -> AsyncIterator[Nodes]:
    async with connect(options) as first, open_tasks() as nursery:
        cluster = Nodes(first, await dial_peers(options, first), nursery)
        cluster.addresses = await first.call("nodes")
        yield cluster
        nursery.cancel_scope.cancel()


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
        found = await connection.call("locate-group", name)
        row, is_current = found["group"], found["is_current"]
    except ConfigError:  # the node is older, or this fails in the same way
        row, is_current = await connection.call("find-group", name), True
    if row is None and name == "directory":
        return FoundGroup(DIRECTORY, name, [connection.node_id])
    if row is None and not is_current:
        raise GroupNotFoundError(
            f"node {connection.node_id} cannot tell whether there is a group {name!r}, because no"
            " leader has confirmed its group directory: try again, or run `trioraft explain"
            " directory`"
        )
    if row is None:
        raise GroupNotFoundError(
            f"there is no group {name!r} in the group directory of node {connection.node_id}:"
            " `trioraft list-groups` lists the names"
        )
    return FoundGroup(row["id"], row["name"], row["nodes"])


async def find_member(cluster: Nodes, group: GroupId | str) -> tuple[Connection, GroupId]:
    """Return a connection to a node that hosts a group, and the group's id.

    An id is not looked up in the group directory, so it also works while that has no leader.
    """
    if isinstance(group, int):
        return cluster.first, group
    found = await _look_up(cluster.first, group)
    try:
        return await cluster.any_of(found.nodes), found.id
    except TransportError as error:
        if error.kind != "away":
            raise
        text = (
            f"group {group!r} has no replica that can be reached: start {name_nodes(found.nodes)}."
            f" If the disks are lost, restore the group from a backup (docs/backup.md). {error}"
        )
        raise TransportError("no-member", None, text) from None


@asynccontextmanager
async def at_member(options: Namespace) -> AsyncIterator[tuple[Connection, GroupId]]:
    """Yield the result of `find_member` for `options.group`."""
    async with open_nodes(options) as cluster:
        yield await find_member(cluster, options.group)


async def find_leader(
    cluster: Nodes, group: GroupId | str, *, is_explaining: bool = False
) -> tuple[Connection, Report]:
    connection, group_id = await find_member(cluster, group)
    report = await connection.call("group", group_id)
    leader = report["leader"]
    # Only the node itself knows why its replica has stopped.
    has_stopped = (report["trouble"] or {}).get("kind") == "stopped"
    if leader not in (None, connection.node_id) and not (has_stopped and is_explaining):
        with suppress(RaftError):
            other = await cluster.any_of([leader])
            return other, await other.call("group", group_id)
    return connection, report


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


QUOTA_ADVICE: Final = " or `trioraft quota GROUP SIZE`"
"""Continues the text of a `QuotaExceededError`, which replicas store and so cannot change."""


def with_advice(error: RaftError) -> str:
    """Return the error's text and the next step."""
    if isinstance(error, QuotaExceededError):
        return f"{error}{QUOTA_ADVICE}"
    if not isinstance(error, TransportError):
        return str(error)
    # A client of the whole cluster reports "away" whatever the reasons of the single nodes are.
    if error.kind == "away" and isinstance(error, RejectedError):
        return f"{error}; check --certificates and --cluster"
    return f"{error}{_ADVICE.get(error.kind, '')}"
