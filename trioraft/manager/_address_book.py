"""What a node stores durably about other nodes: their addresses and store ids.

**Addresses.** Each node id has one address for all groups, and the latest announcement wins.

- `set_address` announces an address, and `forget_node` an empty one. A node announces its own
  address at startup if its entry in `addresses` has changed.
- An announcement's version is its timestamp, raised above any version that its author knows. The
  highest version wins, with ties broken by the address text, so all nodes converge in any order of
  delivery.
- The configured `addresses` of *other* nodes are not announced, because during a rolling move they
  may be ahead or behind. They have version 0, and serve as fallbacks if the announced address
  fails.
- A node syncs a newer announcement to disk before it uses it and gossips it, so a crash cannot undo
  what a peer has heard.
- Messages may be lost, so nodes exchange all announcements whenever they connect.
- A node with a known address is a peer: it is dialled and its connections are accepted. A forgotten
  node that returns announces itself and becomes a peer again, unless placement is enabled: then it
  needs an admission (`_join_requests`) or `set_address`.

**Store ids.** The first store id seen for a node is pinned, and any other is rejected. Otherwise a
wiped node would vote and acknowledge as if it still had its data. A peer's messages are dropped
until its store id is durable, so that a crash cannot lose the pin.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping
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
    """Serializes read-modify-write updates of the storage's peer records."""

    def __init__(self, storage: MultiRaftStorage) -> None:
        self._storage = storage
        self._lock = trio.Lock()

    def find(self, node_id: NodeId) -> PeerRecord:
        return self._storage.peers.get(node_id, PeerRecord(node_id))

    def node_ids(self) -> list[NodeId]:
        """Return the nodes that have a record, in ascending order."""
        return sorted(self._storage.peers)

    async def change(self, node_id: NodeId, change: Callable[[PeerRecord], PeerRecord]) -> None:
        """Replace a node's record with ``change(record)``, and wait for the sync. An unchanged
        record is not written.

        Raises:
            StorageError: the write failed. The old record remains, and retrying is safe.

        *Cancellation:* either record may be on disk.
        """
        async with self._lock:
            before = self.find(node_id)
            if (record := change(before)) != before:
                await self._storage.remember_peer(record)


ADDRESSES_MAX: Final = 4096
"""The limit on known addresses. A peer can name any number of nodes."""

GOSSIP_SECONDS: Final = 0.1
"""Delay for batching announcements. A connecting peer opens several connections in quick
succession.
"""

RETRY_SECONDS: Final = 1.0
"""Delay before retrying a failed write of an address or store id."""

# Addresses per call of the transport. Even the longest then fit into one frame's header.
_CHUNK: Final = 256

_VERSION_MAX: Final = 1 << 62
"""The highest version accepted from a peer. No real clock reaches it, and it leaves room for later
versions.
"""

_SHOWN_MAX: Final = 10
"""The most nodes listed in one log line."""

_log = logging.getLogger("trioraft.node")


class VersionedAddress(NamedTuple):
    """A versioned address. The newer of two compares greater."""

    version: int
    """When it was announced, in microseconds since the epoch. 0 for a locally configured address,
    which is not gossiped.
    """
    address: str
    """Empty if the node is forgotten or unknown."""


_NO_ADDRESS: Final = VersionedAddress(0, "")


def check_addresses(
    addresses: Mapping[NodeId, str], transport: MultiplexedTransport
) -> dict[NodeId, str]:
    """Return the configured addresses in normalized form.

    Raises:
        ConfigError: an address cannot be dialled, or two nodes share one.
    """
    normal = dict[NodeId, str]()
    for node_id, text in addresses.items():
        try:
            normal[node_id] = checked_address(text, transport)
        except ConfigError as error:
            raise ConfigError(f"`addresses` of node {node_id}: {error}") from None
    check_distinct(normal)
    return normal


def checked_address(address: str, transport: MultiplexedTransport) -> str:
    """Return an address in normalized form, or raise `ConfigError` if it cannot be dialled."""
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
        self._entries = {
            peer: VersionedAddress(0, address) for peer, address in given.addresses.items()
        }
        self._pending: dict[NodeId, VersionedAddress] = {}  # not yet durable
        self._setting = trio.Lock()
        self._met: set[NodeId] = set()
        self._changed: set[NodeId] = set()
        self._gossip_due = trio.Event()
        self._has_admissions = given.placement is not None  # they are kept in the group directory
        self._load()
        for node_id in self.addresses().keys() - {given.node_id}:
            peers.add(node_id)

    def _load(self) -> None:
        """Load the stored announcements."""
        overruled = list[str]()
        for node_id in self._records.node_ids():
            entry = _address_of(self._records.find(node_id))
            if not entry.version:
                continue
            try:
                if entry.address:
                    self._transport.check_address(entry.address)
            except ConfigError as error:
                _log.warning("ignoring the stored address of node %d: %s", node_id, error)
                continue
            self._entries[node_id] = entry
            configured = self._configured.get(node_id, entry.address)
            if configured != entry.address and not (node_id == self._node_id and self._has_moved):
                overruled.append(
                    f"node {node_id} ({entry.address or 'forgotten'}, not {configured})"
                )
        if overruled:
            _log.warning(
                (
                    "`addresses` differs from the address announced later for %s%s. The"
                    " announced address is used, with the configured one as a fallback. This"
                    " resolves itself during a rolling move; otherwise correct `addresses`"
                    " (`nodes` of the configuration file), and restart"
                ),
                ", ".join(overruled[:_SHOWN_MAX]),
                ", ..." if overruled[_SHOWN_MAX:] else "",
            )

    def __getitem__(self, node_id: NodeId) -> list[str]:
        """Return the addresses to dial for a peer: the current one, then the configured one."""
        address = self._entries[node_id].address
        return list(dict.fromkeys((address, self._configured.get(node_id, address))))

    def addresses(self) -> dict[NodeId, str]:
        return {
            node_id: entry.address
            for node_id, entry in sorted(self._entries.items())
            if entry.address
        }

    def has_forgotten(self, node_id: NodeId) -> bool:
        entry = self._newest(node_id)
        return entry.version > 0 and not entry.address

    def may_return(self, node_id: NodeId) -> bool:
        """Return whether a node was forgotten, and becomes a peer again by connecting."""
        return self.has_forgotten(node_id) and not self._has_admissions

    def store_of(self, node_id: NodeId) -> str | None:
        """Return a node's pinned store id."""
        return self._records.find(node_id).store_id

    def members(self) -> list[NodeAddress]:
        """Return the addresses for a joining node. Version 0 marks one that is only configured."""
        is_one_host = all(map(is_local, self.addresses().values()))
        return [
            NodeAddress(node_id, *entry)
            for node_id, entry in sorted(self._entries.items())
            if entry.address and (entry.version or is_one_host or not is_local(entry.address))
        ]

    def dial(self) -> None:
        """Give the transport all peer addresses. Call this only after its `serve` has started, so
        that a transport that is in use by another node is not modified.
        """
        for peer in self._peers:
            self._transport.set_address(peer, *self[peer])
        self._announce_own()

    # Local changes.

    @property
    def _has_moved(self) -> bool:
        """Whether this node's configured address has changed since its last start."""
        address = self._configured.get(self._node_id)
        return address is not None and address != self._records.find(self._node_id).configured

    def _announce_own(self) -> None:
        """Announce this node's address if it has changed."""
        if not self._has_moved:
            return
        address = self._configured[self._node_id]
        if is_local(address) and not all(map(is_local, self._configured.values())):
            _log.warning(
                (
                    "`addresses` has this node, %d, at %s, which other hosts cannot reach, so it"
                    " is not announced. Use the address that they dial"
                ),
                self._node_id,
                address,
            )
            return
        self._pending[self._node_id] = self._next(self._node_id, address)
        self._nursery.start_soon(self._take, self._node_id)

    async def set(self, node_id: NodeId, address: str) -> None:
        """See `MultiRaftManager.set_address`."""
        checked_node(node_id)
        address = checked_address(address, self._transport)
        async with self._setting:
            newest = self._newest(node_id)
            if node_id not in self._entries and len(self._entries) >= ADDRESSES_MAX:
                raise ConfigError(
                    f"the address book of node {self._node_id} is full: it has"
                    f" {len(self._entries)} nodes"
                )
            # NB: write even a known address, because it may not be durable yet.
            is_known = newest.version and newest.address == address
            await self._adopt(node_id, newest if is_known else self._next(node_id, address))
        self._changed.add(node_id)
        self._gossip_due.set()

    async def learn(self, members: Iterable[NodeAddress]) -> None:
        """Store the result of a member's `members`, and make those nodes peers.

        Raises:
            ConfigError: an address cannot be dialled from here.
            StorageError: a write failed.
        """
        for told in members:
            if told.node_id == self._node_id or len(self._entries) >= ADDRESSES_MAX:
                continue
            # Version 1 is stored, unlike 0, and yields to any real announcement.
            version = min(max(told.version, 1), _VERSION_MAX)
            address = checked_address(told.address, self._transport)
            await self._adopt(told.node_id, VersionedAddress(version, address))
            self._transport.retry_now(told.node_id)

    async def forget(self, node_id: NodeId) -> None:
        """See `MultiRaftManager.forget_node`, which has checked that the node may be forgotten."""
        async with self._setting:
            await self._adopt(node_id, self._next(node_id, ""))

    def _next(self, node_id: NodeId, address: str) -> VersionedAddress:
        """Create an announcement that supersedes all known ones."""
        known = max(self._newest(node_id).version, self._records.find(node_id).address_version)
        return VersionedAddress(max(known + 1, time.time_ns() // 1000), address)

    def _newest(self, node_id: NodeId) -> VersionedAddress:
        return max(self._entries.get(node_id, _NO_ADDRESS), self._pending.get(node_id, _NO_ADDRESS))

    # Incoming announcements.

    def hear(self, peer: NodeId, told: NodeAddress) -> None:
        """Handle an announcement from a peer."""
        node_id, entry = told.node_id, VersionedAddress(told.version, told.address)
        if entry.version > _VERSION_MAX:
            text = (
                "ignoring the address that node %d announced for node %d: its timestamp is"
                " implausible"
            )
            self._warn(f"told time {peer}", text, peer, node_id)
            return
        newest = self._newest(node_id)
        if entry.address and node_id == peer and self.may_return(node_id):
            entry = max(entry, self._next(node_id, entry.address))  # a forgotten node has returned
        if entry <= newest:
            return
        is_in_use = self._peers.is_live(node_id) and self._peers.is_watched(node_id)
        if not entry.address and newest.address and (is_in_use or node_id == self._node_id):
            # It was forgotten by mistake, on a node that shares no group with it. Announce it
            # again.
            entry = VersionedAddress(entry.version + 1, newest.address)
        if (
            node_id not in self._entries
            and len(self._entries.keys() | self._pending.keys()) >= ADDRESSES_MAX
        ):
            self._warn(
                "addresses",
                "ignoring the address of node %d: the address book is full with %d nodes",
                node_id,
                ADDRESSES_MAX,
            )
            return
        try:
            if entry.address:
                checked_address(entry.address, self._transport)
        except ConfigError as error:
            text = "ignoring the address that a peer announced for node %d: %s"
            self._warn(f"told address {node_id}", text, node_id, error)
            return
        is_being_taken = node_id in self._pending
        self._pending[node_id] = entry
        if not is_being_taken:
            self._nursery.start_soon(self._take, node_id)

    async def _take(self, node_id: NodeId) -> None:
        while (entry := self._pending[node_id]) > self._entries.get(node_id, _NO_ADDRESS):
            try:
                await self._adopt(node_id, entry)
            except StorageError as error:
                self._warn(
                    f"new address {node_id}",
                    (
                        "cannot store the new address of node %d, so it is not used yet;"
                        " retrying: %s"
                    ),
                    node_id,
                    error,
                )
                await trio.sleep(RETRY_SECONDS)
        del self._pending[node_id]

    async def _adopt(self, node_id: NodeId, entry: VersionedAddress) -> None:
        """Persist an address, start using it, and schedule its gossip."""
        own = self._configured.get(node_id) if node_id == self._node_id else None
        await self._records.change(node_id, lambda record: _with_address(record, entry, own))
        before = self._entries.get(node_id, _NO_ADDRESS)
        if entry <= before:
            return  # a newer address was adopted in the meantime
        self._entries[node_id] = entry
        if entry.address != before.address:
            _log.info(
                "node %d is at %s from now on; it was at %s",
                node_id,
                entry.address or "no known address",
                before.address or "no known address",
            )
        if node_id == self._node_id:
            pass
        elif entry.address:
            if node_id not in self._peers:
                self._peers.add(node_id)
            self._transport.set_address(node_id, *self[node_id])
        elif node_id in self._peers:
            self._peers.remove(node_id)
            self._transport.remove_peer(node_id)
        self._changed.add(node_id)
        self._gossip_due.set()

    # Outgoing announcements.

    def greet(self, peer: NodeId) -> None:
        """Schedule sending all announcements to a newly connected peer."""
        if any(entry.version for entry in self._entries.values()):
            self._met.add(peer)
            self._gossip_due.set()

    async def tell(self) -> None:
        """Gossip announcements until cancelled.

        This is a long-lived task because `set` may be called during shutdown, when no new task can
        be started.
        """
        while True:
            await self._gossip_due.wait()
            await trio.sleep(GOSSIP_SECONDS)
            self._gossip_due = trio.Event()
            await self._gossip()

    async def _gossip(self) -> None:
        met, self._met = self._met, set()
        news, self._changed = self._changed, set()
        book = [node_id for node_id, entry in sorted(self._entries.items()) if entry.version]
        for peer in sorted(self._peers):
            self._send(
                peer, book if peer in met else [node_id for node_id in book if node_id in news]
            )
            await trio.lowlevel.checkpoint()

    def _send(self, peer: NodeId, node_ids: list[NodeId]) -> None:
        self._counters.messages_out += len(node_ids)
        for start in range(0, len(node_ids), _CHUNK):
            told = (
                NodeAddress(node_id, *self._entries[node_id])
                for node_id in node_ids[start : start + _CHUNK]
            )
            self._transport.send_vote(peer, [Envelope(NO_GROUP, address) for address in told])


def is_local(address: str) -> bool:
    """Return whether an address is local to this host. False for custom address formats."""
    try:
        return parse_address(address).is_loopback
    except ConfigError:
        return False


def _address_of(record: PeerRecord) -> VersionedAddress:
    return VersionedAddress(record.address_version, record.address or "")


def _with_address(
    record: PeerRecord, entry: VersionedAddress, configured: str | None
) -> PeerRecord:
    """Return `record` updated with `entry`, unless it already has a newer address."""
    if configured is not None:
        record = attrs.evolve(record, configured=configured)
    if _address_of(record) >= entry:
        return record
    return attrs.evolve(record, address=entry.address or None, address_version=entry.version)


class KnownStores:
    """Pins each node id to one store id."""

    def __init__(self, records: PeerRecords, nursery: trio.Nursery, announcer: Announcer) -> None:
        self._records, self._nursery, self._warn = records, nursery, announcer.warn
        self._pending: dict[NodeId, str] = {}
        self.known = {
            node_id for node_id in records.node_ids() if records.find(node_id).store_id is not None
        }
        """The nodes whose store id is durable."""
        self.changed_at = dict[NodeId, float]()
        """When this process last pinned or unpinned each node's store id."""

    def check(self, node_id: NodeId, store_id: str) -> str | None:
        """Return the reason to reject this store for the node, or None. Pins the first store id
        seen.
        """
        known = self._records.find(node_id).store_id or self._pending.get(node_id)
        if known is None:
            self._pending[node_id], self.changed_at[node_id] = store_id, trio.current_time()
            self._nursery.start_soon(self._remember, node_id, store_id)
        elif known != store_id:
            return (
                f"wrong-store: node {node_id} has a different store id than before: its disk"
                " was wiped or replaced. Reattach its original disk, or remove it from all groups"
                f" and run `trioraft forget-store {node_id}` (forget_store on every node)."
                " `trioraft status` lists the steps"
            )
        return None

    async def forget(self, node_id: NodeId) -> None:
        """Unpin a node's store id. The next one seen is pinned instead.

        Raises:
            StorageError: the write failed.
        """
        try:
            await self._records.change(node_id, lambda record: attrs.evolve(record, store_id=None))
        finally:
            # NB: there is no checkpoint between the write and this line, so no new store id can be
            # pinned in between.
            if self._records.find(node_id).store_id is None:
                self.known.discard(node_id)
                self._pending.pop(node_id, None)
                self.changed_at[node_id] = trio.current_time()

    async def _remember(self, node_id: NodeId, store_id: str) -> None:
        def with_store(record: PeerRecord) -> PeerRecord:
            return (
                attrs.evolve(record, store_id=store_id)
                if self._pending.get(node_id) == store_id
                else record
            )

        # The store id may be forgotten while this write is pending.
        while self._pending.get(node_id) == store_id:
            try:
                await self._records.change(node_id, with_store)
            except StorageError as error:
                self._warn(
                    f"store id {node_id}",
                    (
                        "cannot store the store id of node %d, so its messages are dropped;"
                        " retrying: %s"
                    ),
                    node_id,
                    error,
                )
                await trio.sleep(RETRY_SECONDS)
            else:
                if self._pending.pop(node_id, None) == store_id:
                    self.known.add(node_id)
