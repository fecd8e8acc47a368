"""The new node's side of joining a cluster. `_join_requests` is the members' side.

Members reject the peer connections of a node that they do not know. So a new node calls ``join`` as
a client, once a second, until an operator has admitted it. The response lists the members. The node
then calls all of them, so that each can show it as waiting and none is indispensable.

A node has joined once it has stored a peer's store id, which takes a handshake that both sides
accepted. From then on it starts like any other node, from its stored address book.

A node that was started with a full address list, or that was forgotten, is rejected as
``unknown-node``. It then asks in the same way.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import trio

from .._errors import (
    ConfigError,
    NotAllowedError,
    RaftError,
    StorageError,
    TransportError,
    UnknownMethodError,
    WireError,
    checked_node,
    name_nodes,
    repr_of,
)
from .._types import NodeId
from ..client import connect_peer
from ..transport import MemoryTransport, MultiplexedTransport, RpcServerConfig
from ..wire import NodeAddress
from ._address_book import AddressBook, KnownStores, checked_address
from ._config import NodeContext
from ._peers import Peers

ASK_SECONDS: Final = 1.0
"""The pause between two rounds of requests."""

_ANSWER_SECONDS: Final = 5.0

_UNREACHED_ROUNDS: Final = 5
"""The rounds that members get to dial a new node before it logs a warning."""

_ASKED_MAX: Final = 64
"""The most members that one round asks."""

_FINAL_KINDS: Final = frozenset({"wrong-cluster", "version", "plain-text"})
"""Kinds of `TransportError` that waiting does not cure."""

_log = logging.getLogger("trioraft.node")


class _Response(NamedTuple):
    is_admitted: bool
    members: list[NodeAddress]


def check_join(
    join: str | Sequence[str],
    node_id: NodeId,
    addresses: Mapping[NodeId, str],
    server: RpcServerConfig | None,
    transport: MultiplexedTransport,
) -> tuple[list[str], str]:
    """Return the members' addresses in `join`, and the address that this node advertises.

    Raises:
        ConfigError: an address is malformed, or other nodes could not dial this one.
    """
    given: object = [join] if isinstance(join, str) else join
    if not isinstance(given, list | tuple):
        raise ConfigError(f"`join` must be an address or a list of them, not {repr_of(join)}")
    try:
        members = [checked_address(each, transport) for each in given]
    except ConfigError as error:
        raise ConfigError(f"`join`: {error}") from None
    own = addresses.get(node_id) or _default_address(node_id, server, transport)
    if not (members := [each for each in members if each != own]):
        raise ConfigError(f"`join` must name a member of the cluster, and not this node, {own}")
    return members, own


def _default_address(
    node_id: NodeId, server: RpcServerConfig | None, transport: MultiplexedTransport
) -> str:
    advice = f"pass the address at which they reach it as addresses={{{node_id}: ...}}"
    if server is None:
        if isinstance(transport, MemoryTransport):
            return f"node-{node_id}:1"
        raise ConfigError(f"the members need the address of node {node_id}: {advice}")
    try:
        return checked_address(str(server.address), transport)
    except ConfigError:
        text = f"other nodes cannot dial {server.address}, where node {node_id} listens: {advice}"
        raise ConfigError(text) from None


async def check_joinable(
    transport: MultiplexedTransport,
    cluster_id: str,
    members: Sequence[str],
    node_id: NodeId,
    address: str,
) -> None:
    """Ask whether a node with an empty disk could join. Nothing is changed on either side.

    Raises:
        ConfigError: the members that responded would not admit it as it is configured.
    """
    request = {"node": node_id, "address": address}
    targets = {member: 0 for member in members if member != address}
    try:
        await _ask_all(transport, cluster_id, targets, request)
    except ConfigError:
        raise
    except RaftError:
        pass  # the node starts, and keeps asking


async def _ask_all(
    transport: MultiplexedTransport,
    cluster_id: str,
    members: Mapping[str, NodeId],
    request: Mapping[str, Any],
) -> _Response:
    """Send a request to members, whose ids are 0 if unknown. Return the best response.

    Raises:
        RaftError: as `_ask`, if none accepted the request.
    """
    responses, errors = list[_Response](), list[RaftError]()

    async def ask(member: str, member_id: NodeId) -> None:
        try:
            responses.append(await _ask(transport, cluster_id, member, member_id, request))
        except RaftError as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        for target in islice(members.items(), _ASKED_MAX):
            nursery.start_soon(ask, *target)
    if not responses:
        raise max(errors, key=lambda error: isinstance(error, ConfigError))
    return max(responses, key=lambda response: response.is_admitted)


async def _ask(
    transport: MultiplexedTransport,
    cluster_id: str,
    member: str,
    member_id: NodeId,
    request: Mapping[str, Any],
) -> _Response:
    """Send one ``join`` request.

    Raises:
        ConfigError: the member will not admit this node as it is configured.
        RaftError: the member is unreachable, or cannot decide now.
    """
    opener = partial(transport.open_client_stream, member_id, member)
    try:
        with trio.fail_after(_ANSWER_SECONDS):
            async with connect_peer(opener, member, cluster_id, member_id) as connection:
                return _decode(await connection.call("join", dict(request)))
    except trio.TooSlowError:
        text = f"{member} did not respond within {_ANSWER_SECONDS:g} s"
        raise TransportError("timeout", None, text) from None
    except TransportError as error:
        if error.kind not in _FINAL_KINDS:
            raise
        advice = ": check the cluster id and the address" if error.kind == "wrong-cluster" else ""
        raise ConfigError(f"cannot join through {error}{advice}") from error
    except (ConfigError, NotAllowedError) as error:
        reason = "".join(each if each.isprintable() else "?" for each in str(error)[:500])
        if isinstance(error, UnknownMethodError) and error.method == "join":
            reason = (
                "it runs an older release, which does not support joining: upgrade all members, or"
                " add this node to their address lists"
            )
        raise ConfigError(f"cannot join through {member}: {reason}") from None


def _decode(response: Any) -> _Response:
    try:
        members = [NodeAddress(*row) for row in response["members"]]
        for member in members:
            checked_node(member.node_id)
            if type(member.version) is not int or type(member.address) is not str:
                raise TypeError
        return _Response(response["is_admitted"] is True, members)
    except (TypeError, LookupError, ConfigError):
        raise WireError("the response to a join request is malformed") from None


class Joiner:
    """Knows whether this node is admitted, and asks the members while it is not."""

    def __init__(
        self,
        given: NodeContext,
        join: Sequence[str],
        book: AddressBook,
        stores: KnownStores,
        peers: Peers,
        has_leader: Callable[[], bool],
    ) -> None:
        """
        Args:
            join: addresses of members. Empty for a node that relies on its address list.
            has_leader: returns whether any local group has a leader.
        """
        self._given, self._join, self._book = given, join, book
        self._stores, self._peers, self._has_leader = stores, peers, has_leader
        self._is_admitted = False
        """Whether a member said so in the last round that got a response."""
        self._members = dict[NodeId, str]()
        """As of the last response. They are not peers before this node is admitted."""
        self._obstacle: RaftError | None = None
        """Why no member accepted the last round of requests."""
        self._was_reached = False
        """Whether any member has connected since the start. It may have been forgotten since."""

    @property
    def has_just_joined(self) -> bool:
        """Whether this node was admitted since it started."""
        return self._is_admitted

    @property
    def is_new(self) -> bool:
        """Whether this node was started with `join`, and has never connected to a member."""
        return bool(self._join) and not self._stores.known

    def _rejecting(self) -> list[NodeId]:
        """Return the peers that do not know this node, unless it works without them."""
        if self._has_leader():
            return []
        return [
            node_id
            for node_id, peer in sorted(self._given.transport.statistics().peers.items())
            if not peer.connected_lanes and (peer.last_refusal or "").startswith("unknown-node:")
        ]

    def why_not_admitted(self) -> str | None:
        """Return the cause and the next step if the cluster does not accept this node."""
        rejecting, me = self._rejecting(), self._given.node_id
        if self._is_admitted or not (self.is_new or rejecting):
            return None
        text = f"node {me} is not admitted to the cluster"
        if rejecting:
            text += f" (rejected by {name_nodes(rejecting)})"
        if self._obstacle is None:
            return f"{text}: run `trioraft admit {me}` on any member"
        return f"{text}: {self._obstacle}. Once that is resolved, run `trioraft admit {me}`"

    def why_not_reached(self) -> str | None:
        """Return the cause and the next step if this node has joined, but no member has reached it
        since it started, although they are up.
        """
        if not self._join or self._was_reached:
            return None
        if any(map(self._peers.newest_incarnation, self._peers)):
            self._was_reached = True
            return None
        links = self._given.transport.statistics().peers.values()
        if not (self._is_admitted or any(link.connected_lanes for link in links)):
            return None
        me = self._given.node_id
        return (
            f"node {me} reaches the members, but none has connected to it at"
            f" {self._given.addresses[me]}: if this lasts, check the firewall, or restart it with"
            " the address that they can dial (--advertise)"
        )

    async def start(self, nursery: trio.Nursery) -> None:
        """Ask once if this node is new, and keep asking in `nursery` whenever that is needed.

        Raises:
            ConfigError: the members will not admit this node as it is configured.
        """
        if self.is_new:
            await self._ask_members()
            if isinstance(self._obstacle, ConfigError):
                raise self._obstacle
        nursery.start_soon(self._run)

    async def _run(self) -> None:
        warn, unreached = self._given.announcer.warn, 0
        while True:
            unreached = 0 if (why := self.why_not_reached()) is None else unreached + 1
            if (reason := self.why_not_admitted()) is not None:
                warn(f"not admitted {type(self._obstacle)}", "%s", reason)
            elif unreached > _UNREACHED_ROUNDS:
                warn("not reached", "%s", why)
            await trio.sleep(ASK_SECONDS)
            if self.is_new or self._rejecting():
                await self._ask_members()

    async def _ask_members(self) -> None:
        known = self._members | self._book.addresses()
        known.pop(self._given.node_id, None)
        targets = dict.fromkeys(self._join, 0) | {at: node_id for node_id, at in known.items()}
        transport, record = self._given.transport, self._given.record
        placement = self._given.placement
        voters = [] if placement is None else sorted(placement.directory)
        request = {
            "node": record.node_id,
            "address": self._book.addresses().get(record.node_id)
            or self._given.addresses.get(record.node_id),
            "store": record.store_id,
            "has_placement": placement is not None,
            "bootstraps": voters if record.node_id in voters else [],
        }
        try:
            response = await _ask_all(transport, record.cluster_id, targets, request)
        except RaftError as error:
            self._is_admitted, self._obstacle = False, error
            return
        self._members = {each.node_id: each.address for each in response.members[:_ASKED_MAX]}
        self._obstacle = None
        if response.is_admitted:
            try:
                await self._book.learn(response.members)
            except (StorageError, ConfigError) as error:
                self._obstacle = error
                return
            if not self._is_admitted:
                _log.info("node %d is admitted to the cluster", record.node_id)
        self._is_admitted = response.is_admitted
