"""What a node remembers durably about the other nodes: where each of them is, and which disk is
theirs.

**Addresses.** There is one address per node id, for all groups, in a book on every node's disk. The
rule is that *the latest statement wins*:

- `set_address` states where a node is, and `forget_node` that it is nowhere. A node states its own
  address when it starts and its entry in `addresses` has changed since its last start.
- The version of a statement is its time, and always above the versions that its author knows. The
  highest version wins; of two statements with one version, the one with the larger text wins. So
  all nodes agree, in any order of hearing.
- What `addresses` says of *other* nodes is no statement, because in a rolling move it is ahead of
  them or behind. It has version 0 and stays on this node. A peer that is not found where it was
  stated to be is dialled there instead, and the handshake tells whether it is the right node.

How statements travel:

- A node that hears a newer statement writes it to its disk, uses it, and only then tells all its
  peers. So a peer never hears a statement that a crash could undo.
- A message may be lost. Therefore two nodes that meet tell each other every statement they know.
- A node becomes a peer when its address is known: from then on it is dialled, and its connections
  are accepted.
- A forgotten node that comes back says where it is, and is known again.

**Disks.** The first store id that is seen of a node is remembered, and every other one is refused.
A wiped disk under an old node id would vote and acknowledge as if it still had what it lost.
Messages of a peer are dropped until its store id is on this node's disk. If it were only in memory,
a crash would forget it, and a wiped disk would be believed after that.

The parts in order: `PeerRecords` (what is on the disk, for both), `AddressBook`, `KnownStores`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import attrs
import trio

from .._errors import ConfigError, StorageError, checked_node, repr_of
from .._types import NodeId
from ..observe import Announcer
from ..storage import MultiRaftStorage, PeerRecord
from ..transport import MultiplexedTransport, check_distinct, parse_address
from ..wire import ADDRESS_BYTES_MAX, NO_GROUP, Envelope, NodeAddress
from ._config import NodeContext
from ._peers import Peers


class PeerRecords:
    """The storage's records of peers.

    A record is written as a whole. Several tasks change records, so one change at a time is made,
    each from what the change before it left.
    """

    def __init__(self, storage: MultiRaftStorage) -> None:
        self._storage = storage
        self._turn = trio.Lock()

    def find(self, node_id: NodeId) -> PeerRecord:
        return self._storage.peers.get(node_id, PeerRecord(node_id))

    def node_ids(self) -> list[NodeId]:
        """Return the nodes that have a record, in ascending order."""
        return sorted(self._storage.peers)

    async def change(self, node_id: NodeId, change: Callable[[PeerRecord], PeerRecord]) -> None:
        """Replace the record of a node by what `change` makes of it. Returns after the sync. A
        record that stays the same is not written.

        Raises:
            StorageError: it could not be written. The old record stands, and it is safe to try
                again.

        *Cancellation:* either record may be on the disk.
        """
        async with self._turn:
            before = self.find(node_id)
            if (record := change(before)) != before:
                await self._storage.remember_peer(record)


ADDRESSES_MAX: Final = 4096
"""Nodes whose addresses are taken from peers and told to peers. A peer may name any number of
nodes, so there is a limit.
"""

TELL_SECONDS: Final = 0.1
"""Time for which addresses are gathered before they are told. A peer that connects opens several
connections within a moment.
"""

RETRY_SECONDS: Final = 1.0
"""Time between two tries to write down what a peer told: an address, or its store id."""

# Addresses that are handed to the transport at once. Even the longest ones then fit into the header
# of one frame.
_PORTION: Final = 256

_VERSION_MAX: Final = 1 << 62
"""The highest version that is taken from a peer. No clock shows such a time, and no statement could
follow the highest number of a message.
"""

_SHOWN_MAX: Final = 10
"""Nodes that one line of the log names."""

_log = logging.getLogger("trioraft.node")


class Place(NamedTuple):
    """Where a node is, or was. Of two places the larger one is the newer one."""

    version: int
    """When it was stated, in microseconds since 1970. 0: it is configured here, and told to no
    other node.
    """
    address: str
    """Empty: the node was forgotten, or has never been known."""


_NOWHERE: Final = Place(0, "")


def check_addresses(
    addresses: Mapping[NodeId, str], transport: MultiplexedTransport
) -> dict[NodeId, str]:
    """Return the configured addresses in their normal form.

    Raises:
        ConfigError: one of them is no address to dial, or two nodes are at one address.
    """
    normal = dict[NodeId, str]()
    for node_id, text in addresses.items():
        try:
            normal[node_id] = _checked(text, transport)
        except ConfigError as error:
            raise ConfigError(f"`addresses` of node {node_id}: {error}") from None
    check_distinct(normal)
    return normal


def _checked(address: str, transport: MultiplexedTransport) -> str:
    if (
        type(address) is not str
        or not address.isprintable()
        or len(address.encode()) > ADDRESS_BYTES_MAX
    ):
        raise ConfigError(
            f"an address is printable text of up to {ADDRESS_BYTES_MAX} bytes, not"
            f" {repr_of(address):.100}"
        )
    return transport.check_address(address)


class AddressBook:
    """The addresses of all known nodes, this one included."""

    def __init__(
        self, given: NodeContext, records: PeerRecords, *, peers: Peers, nursery: trio.Nursery
    ) -> None:
        self._node_id, self._transport = given.node_id, given.transport
        self._counters, self._warn = given.announcer.counters, given.announcer.warn
        self._records, self._peers, self._nursery = records, peers, nursery
        self._configured = given.addresses
        self._places = {peer: Place(0, address) for peer, address in given.addresses.items()}
        self._heard: dict[NodeId, Place] = {}  # addresses on their way to the disk
        self._setting = trio.Lock()
        self._met: set[NodeId] = set()
        self._news: set[NodeId] = set()
        self._to_tell = trio.Event()
        self._recall()
        for node_id in self.addresses().keys() - {given.node_id}:
            peers.add(node_id)

    def _recall(self) -> None:
        """Take what was stated from the disk."""
        overruled = list[str]()
        for node_id in self._records.node_ids():
            place = _place_of(self._records.find(node_id))
            if not place.version:
                continue
            try:
                if place.address:
                    self._transport.check_address(place.address)
            except ConfigError as error:
                _log.warning(
                    "the address that is remembered of node %d is not used: %s", node_id, error
                )
                continue
            self._places[node_id] = place
            configured = self._configured.get(node_id, place.address)
            if configured != place.address and not (node_id == self._node_id and self._has_moved):
                overruled.append(
                    f"node {node_id} ({place.address or 'forgotten'}, not {configured})"
                )
        if overruled:
            _log.warning(
                "`addresses` differs from what this node was told later of %s%s. What was told"
                " wins; a node that is not there is dialled where `addresses` has it. While nodes"
                " move one after the other, this settles itself; otherwise correct `addresses`, or"
                " call set_address",
                ", ".join(overruled[:_SHOWN_MAX]),
                ", ..." if overruled[_SHOWN_MAX:] else "",
            )

    def __getitem__(self, node_id: NodeId) -> list[str]:
        """Return where a peer is dialled: where it is, and where else it may be."""
        address = self._places[node_id].address
        return list(dict.fromkeys((address, self._configured.get(node_id, address))))

    def addresses(self) -> dict[NodeId, str]:
        return {
            node_id: place.address
            for node_id, place in sorted(self._places.items())
            if place.address
        }

    def has_forgotten(self, node_id: NodeId) -> bool:
        place = self._newest(node_id)
        return place.version > 0 and not place.address

    def dial(self) -> None:
        """Tell the transport the addresses of all peers. Called only once the transport serves this
        node: a transport that already serves another node refuses to, and its peers must not be
        moved.
        """
        for peer in self._peers:
            self._transport.set_address(peer, *self[peer])
        self._claim()

    # --- what this node's user says ---------------------------------------------------------------

    @property
    def _has_moved(self) -> bool:
        """Whether the configuration has another address for this node than at its last start."""
        address = self._configured.get(self._node_id)
        return address is not None and address != self._records.find(self._node_id).configured

    def _claim(self) -> None:
        """State where this node is, if it has moved."""
        if not self._has_moved:
            return
        address = self._configured[self._node_id]
        if _is_local(address) and not all(map(_is_local, self._configured.values())):
            _log.warning(
                "`addresses` has this node, %d, at %s, where no other machine can dial it, so the"
                " others are not told. Name the address that they dial",
                self._node_id,
                address,
            )
            return
        self._heard[self._node_id] = self._next(self._node_id, address)
        self._nursery.start_soon(self._take, self._node_id)

    async def set(self, node_id: NodeId, address: str) -> None:
        """See `MultiRaftManager.set_address`."""
        checked_node(node_id)
        address = _checked(address, self._transport)
        async with self._setting:
            newest = self._newest(node_id)
            if node_id not in self._places and len(self._places) >= ADDRESSES_MAX:
                raise ConfigError(
                    f"node {self._node_id} knows the addresses of {len(self._places)} nodes"
                    " already: no room for more"
                )
            # NB: this is written even if the address is known already, because the address may only
            # have been heard and not be on the disk yet.
            is_known = newest.version and newest.address == address
            await self._adopt(node_id, newest if is_known else self._next(node_id, address))
        self._news.add(node_id)
        self._to_tell.set()

    async def forget(self, node_id: NodeId) -> None:
        """See `MultiRaftManager.forget_node`, which has checked that the node may be forgotten."""
        async with self._setting:
            await self._adopt(node_id, self._next(node_id, ""))

    def _next(self, node_id: NodeId, address: str) -> Place:
        """Return a statement that is made now."""
        known = max(self._newest(node_id).version, self._records.find(node_id).address_version)
        return Place(max(known + 1, time.time_ns() // 1000), address)

    def _newest(self, node_id: NodeId) -> Place:
        return max(self._places.get(node_id, _NOWHERE), self._heard.get(node_id, _NOWHERE))

    # --- what others say --------------------------------------------------------------------------

    def hear(self, peer: NodeId, told: NodeAddress) -> None:
        """Take an address that a peer has told."""
        node_id, place = told.node_id, Place(told.version, told.address)
        if place.version > _VERSION_MAX:
            text = "the address that node %d told of node %d is not taken: its time cannot be right"
            self._warn(f"told time {peer}", text, peer, node_id)
            return
        newest = self._newest(node_id)
        if place.address and node_id == peer and self.has_forgotten(node_id):
            place = max(place, self._next(node_id, place.address))  # it has come back
        if place <= newest:
            return
        is_in_use = self._peers.is_live(node_id) and self._peers.is_watched(node_id)
        if not place.address and newest.address and (is_in_use or node_id == self._node_id):
            # It was forgotten by mistake, on a node that is in no group with it.
            place = Place(place.version + 1, newest.address)
        if (
            node_id not in self._places
            and len(self._places.keys() | self._heard.keys()) >= ADDRESSES_MAX
        ):
            self._warn(
                "addresses",
                "the address of node %d is not taken: those of %d nodes are known already",
                node_id,
                ADDRESSES_MAX,
            )
            return
        try:
            if place.address:
                _checked(place.address, self._transport)
        except ConfigError as error:
            text = "the address that a peer told of node %d is not taken: %s"
            self._warn(f"told address {node_id}", text, node_id, error)
            return
        is_being_taken = node_id in self._heard
        self._heard[node_id] = place
        if not is_being_taken:
            self._nursery.start_soon(self._take, node_id)

    async def _take(self, node_id: NodeId) -> None:
        while (place := self._heard[node_id]) > self._places.get(node_id, _NOWHERE):
            try:
                await self._adopt(node_id, place)
            except StorageError as error:
                self._warn(
                    f"new address {node_id}",
                    "the new address of node %d cannot be remembered, so it is not used; trying"
                    " again: %s",
                    node_id,
                    error,
                )
                await trio.sleep(RETRY_SECONDS)
        del self._heard[node_id]

    async def _adopt(self, node_id: NodeId, place: Place) -> None:
        """Write an address to the disk, use it, and have the peers told."""
        own = self._configured.get(node_id) if node_id == self._node_id else None
        await self._records.change(node_id, lambda record: _with_place(record, place, own))
        before = self._places.get(node_id, _NOWHERE)
        if place <= before:
            return  # a newer address was adopted in the meantime
        self._places[node_id] = place
        if place.address != before.address:
            _log.info(
                "node %d is at %s from now on; it was at %s",
                node_id,
                place.address or "no known place",
                before.address or "no known place",
            )
        if node_id == self._node_id:
            pass
        elif place.address:
            if node_id not in self._peers:
                self._peers.add(node_id)
            self._transport.set_address(node_id, *self[node_id])
        elif node_id in self._peers:
            self._peers.remove(node_id)
            self._transport.remove_peer(node_id)
        self._news.add(node_id)
        self._to_tell.set()

    # --- what others hear -------------------------------------------------------------------------

    def greet(self, peer: NodeId) -> None:
        """A connection with the peer was opened: the peer may not know the addresses that this node
        knows.
        """
        if any(place.version for place in self._places.values()):
            self._met.add(peer)
            self._to_tell.set()

    async def tell(self) -> None:
        """Tell the peers addresses that they may not know, until cancelled.

        This is a task of its own, because `set` may be called while the node stops, when no new
        task can be started.
        """
        while True:
            await self._to_tell.wait()
            await trio.sleep(TELL_SECONDS)
            self._to_tell = trio.Event()
            await self._tell_news()

    async def _tell_news(self) -> None:
        met, self._met = self._met, set()
        news, self._news = self._news, set()
        book = [node_id for node_id, place in sorted(self._places.items()) if place.version]
        for peer in sorted(self._peers):
            self._say(
                peer, book if peer in met else [node_id for node_id in book if node_id in news]
            )
            await trio.lowlevel.checkpoint()

    def _say(self, peer: NodeId, node_ids: list[NodeId]) -> None:
        self._counters.messages_out += len(node_ids)
        for start in range(0, len(node_ids), _PORTION):
            told = (
                NodeAddress(node_id, *self._places[node_id])
                for node_id in node_ids[start : start + _PORTION]
            )
            self._transport.send_vote(peer, [Envelope(NO_GROUP, address) for address in told])


def _is_local(address: str) -> bool:
    """Whether only this machine can dial an address. A transport may have forms of its own: these
    count as no such address.
    """
    try:
        return parse_address(address).is_loopback
    except ConfigError:
        return False


def _place_of(record: PeerRecord) -> Place:
    return Place(record.address_version, record.address or "")


def _with_place(record: PeerRecord, place: Place, configured: str | None) -> PeerRecord:
    """Return the record with that place, or with a newer one that it has by now."""
    if configured is not None:
        record = attrs.evolve(record, configured=configured)
    if _place_of(record) >= place:
        return record
    return attrs.evolve(record, address=place.address or None, address_version=place.version)


class KnownStores:
    """The store ids of nodes: which disk may speak for which node."""

    def __init__(self, records: PeerRecords, nursery: trio.Nursery, announcer: Announcer) -> None:
        self._records, self._nursery, self._warn = records, nursery, announcer.warn
        self._pending: dict[NodeId, str] = {}
        self.known = {
            node_id for node_id in records.node_ids() if records.find(node_id).store_id is not None
        }
        """The nodes whose store id is on this node's disk."""

    def check(self, node_id: NodeId, store_id: str) -> str | None:
        """Return why this store must not speak for the node; None: it may. The first store id that
        is seen of a node is remembered from here on.
        """
        known = self._records.find(node_id).store_id or self._pending.get(node_id)
        if known is None:
            self._pending[node_id] = store_id
            self._nursery.start_soon(self._remember, node_id, store_id)
        elif known != store_id:
            return (
                f"wrong-store: node {node_id} has another store id than before: its disk was wiped"
                " or replaced. Give it back its disk; without it, it is another node, and needs"
                " another id, or to be removed from all groups and then forgotten by forget_store"
                " on every node"
            )
        return None

    async def forget(self, node_id: NodeId) -> None:
        """Forget which store speaks for the node. The next one that is seen is remembered instead.

        Raises:
            StorageError: it could not be written.
        """
        try:
            await self._records.change(node_id, lambda record: attrs.evolve(record, store_id=None))
        finally:
            # NB: there is no checkpoint between the end of that write and this line, so no store
            # can begin to be remembered in between.
            if self._records.find(node_id).store_id is None:
                self.known.discard(node_id)
                self._pending.pop(node_id, None)

    async def _remember(self, node_id: NodeId, store_id: str) -> None:
        def with_store(record: PeerRecord) -> PeerRecord:
            return (
                attrs.evolve(record, store_id=store_id)
                if self._pending.get(node_id) == store_id
                else record
            )

        # The store may be forgotten while its id waits to be written. Then the next store that is
        # seen is remembered instead.
        while self._pending.get(node_id) == store_id:
            try:
                await self._records.change(node_id, with_store)
            except StorageError as error:
                self._warn(
                    f"store id {node_id}",
                    "the store id of node %d cannot be remembered, so its messages are dropped;"
                    " trying again: %s",
                    node_id,
                    error,
                )
                await trio.sleep(RETRY_SECONDS)
            else:
                if self._pending.pop(node_id, None) == store_id:
                    self.known.add(node_id)
