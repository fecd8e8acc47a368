"""The members' side of joining a cluster. `_joiner` is the new node's side.

An admission is a row in the group directory, so an operator can give it through any member, and the
node can use it through any other. The first store that asks *claims* it, which makes it good for
one node and one time. That member then announces the node's address, which makes it a peer of all.

Waiting nodes are kept only in memory. Their requests write nothing before they are admitted.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import trio

from .._errors import (
    BusyError,
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    RaftError,
    VersionError,
    checked_node,
    name_nodes,
)
from .._types import DIRECTORY, NodeId
from ..group import RaftGroup, driver_of
from ..transport import Caller, Identity, check_distinct
from ..wire import NO_STORE
from ._address_book import AddressBook, KnownStores, checked_address, is_local
from ._config import NodeContext
from ._duplicates import Duplicates
from ._fence import replacement_steps
from ._peers import Peers
from ._replicas import LocalReplicas
from .placement._directory import ZONES_VERSION, Directory

if TYPE_CHECKING:
    from ._joiner import Joiner

WAITING_MAX: Final = 64
"""The most waiting nodes that a member lists. Others can be admitted all the same."""

WAITING_SECONDS: Final = 10.0
"""How long a node is listed after its last request."""

_JOIN_SECONDS: Final = 10.0
"""How long `admit` and a rebalance wait for a new node to register."""

_POLL_SECONDS: Final = 0.1

_STORE_ID: Final = re.compile("[0-9a-f]{32}")

_log = logging.getLogger("trioraft.node")


class _Waiting(NamedTuple):
    address: str
    has_placement: bool
    asked: float


class JoinRequests:
    """Admits nodes, and responds to their requests."""

    def __init__(
        self,
        given: NodeContext,
        *,
        book: AddressBook,
        stores: KnownStores,
        duplicates: Duplicates,
        peers: Peers,
        replicas: LocalReplicas,
        joiner: Joiner,
        by_certificate: bool,
    ) -> None:
        self._given, self._me = given, given.node_id
        self._book, self._peers, self._replicas, self._joiner = book, peers, replicas, joiner
        self._stores, self._by_certificate = stores, by_certificate
        self._duplicates = duplicates
        self._waiting = dict[NodeId, _Waiting]()

    def waiting(self) -> dict[NodeId, str]:
        """Return the addresses of the nodes that wait to be admitted."""
        oldest = trio.current_time() - WAITING_SECONDS
        self._waiting = {
            node_id: each
            for node_id, each in sorted(self._waiting.items())
            if each.asked > oldest and node_id not in self._peers
        }
        return {node_id: each.address for node_id, each in self._waiting.items()}

    def check_member(self, node_id: NodeId) -> None:
        """Raise `NotAllowedError` unless the node that a client's certificate names is known."""
        if not (node_id == self._me or node_id in self._peers or self._peers.is_watched(node_id)):
            raise NotAllowedError(
                f"the certificate belongs to node {node_id}, which is not admitted to the cluster:"
                f" run `trioraft admit {node_id}` with an operator's certificate"
            )

    def why_not_registered(self) -> str | None:
        """Return a reason while this node has just joined, and cannot be given groups yet."""
        if not self._joiner.has_just_joined or self._given.placement is None:
            return None
        with suppress(RaftError):
            if _can_host(self._directory()[0], self._me):
                return None
        return f"node {self._me} is admitted, and is registering in the group directory"

    # --- operators --------------------------------------------------------------------------------

    async def admit(self, node_id: NodeId) -> bool:
        """See `MultiRaftManager.admit`."""
        checked_node(node_id)
        directory, group = self._directory()
        await driver_of(group).retries.catch_up()
        if node_id == self._me or node_id in self._peers:
            return False
        waiting = self._waiting[node_id] if node_id in self.waiting() else None
        await self._upgrade(directory)
        await directory.admit(node_id, self._initial_voters(directory))
        if waiting is not None:  # so that a rebalance right after this call includes the node
            with trio.move_on_after(_JOIN_SECONDS):
                while not self._peers.is_live(node_id) or (  # noqa: ASYNC110  # has no event
                    waiting.has_placement and not _can_host(directory, node_id)
                ):
                    await trio.sleep(_POLL_SECONDS)
        return True

    async def wait_for_new_disks(self, without: Collection[NodeId]) -> None:
        """Wait until the peers that have just got a new disk can be given groups.

        Such a node is ready a moment before it has registered, and a rebalance would then leave
        its groups short of a replica. The wait ends `_JOIN_SECONDS` after the change of its disk.
        """
        for node_id, changed_at in list(self._stores.changed_at.items()):
            if node_id in without or node_id not in self._peers:
                continue
            with trio.move_on_at(changed_at + _JOIN_SECONDS), suppress(RaftError):
                while not (  # noqa: ASYNC110  # has no event
                    self._peers.is_live(node_id) and _can_host(self._directory()[0], node_id)
                ):
                    await trio.sleep(_POLL_SECONDS)

    async def cancel(self, node_id: NodeId) -> None:
        """See `MultiRaftManager.cancel_admission`."""
        checked_node(node_id)
        directory, group = self._directory()
        await driver_of(group).retries.catch_up()
        if directory.admitted.get(node_id) != "" or not await directory.revoke(node_id):
            raise ConfigError(
                f"node {node_id} has no unused admission. To remove a node that has joined, run"
                " `trioraft decommission`"
            )

    # --- new nodes --------------------------------------------------------------------------------

    async def handle(self, caller: Caller, request: Any) -> dict[str, Any]:
        """Respond to a ``join`` request; see docs/wire.md.

        Raises:
            ConfigError, NotAllowedError: the node cannot join as it is configured.
            RaftError: this node cannot decide now.
        """
        if not isinstance(request, dict):
            raise ConfigError("a join request must be a map")
        node_id, store_id = checked_node(request.get("node")), request.get("store")
        if caller.name is not None or caller.node_id not in (None, node_id):
            raise NotAllowedError(f"only the certificate of node {node_id} can ask to join as it")
        if request.get("address") is None:
            raise ConfigError(f"node {node_id} does not know its own address: add it to its list")
        address = checked_address(request["address"], self._given.transport)
        directory, _ = self._directory()
        if not (store_id is None or (type(store_id) is str and _STORE_ID.fullmatch(store_id))):
            raise ConfigError("a store id has 32 hex digits")
        self._check_id(directory, node_id, address, store_id)
        is_admitted = node_id in self._peers
        if not is_admitted:
            self._check_address(node_id, address)
            self._check_directory(directory, node_id, request.get("bootstraps"))
            if store_id is not None:
                is_admitted = await self._claim(directory, caller, node_id, store_id)
                if is_admitted:
                    await self._book.set(node_id, address)
                    _log.info("node %d at %s has joined the cluster", node_id, address)
                else:
                    self._note_waiting(node_id, address, request.get("has_placement") is True)
        members = [[each.node_id, each.version, each.address] for each in self._book.members()]
        return {"is_admitted": is_admitted and store_id is not None, "members": members}

    def _check_id(
        self, directory: Directory, node_id: NodeId, address: str, store_id: str | None
    ) -> None:
        """Reject an id that belongs to another node."""
        known, pinned = self._book.addresses().get(node_id), self._book.store_of(node_id)
        if known is None:
            if pinned not in (None, store_id):
                raise ConfigError(
                    f"the id {node_id} belonged to a node with another disk: choose an id that"
                    f" the cluster has never used, or run `trioraft forget-store {node_id}`"
                )
            return
        if pinned is not None:
            is_same = pinned == store_id
        else:  # it has not connected yet, or its disk was replaced
            is_same = known == address or directory.admitted.get(node_id, "") == store_id
        if not is_same and known == address and not self._peers.is_live(node_id):
            # It exits before any handshake, so the status would show it as merely down.
            self._duplicates.note_other_store(Identity("", node_id, NO_STORE, 0))
            steps = replacement_steps(node_id, has_placement=True, must_join=True)
            raise ConfigError(
                f"the id {node_id} is in use by the node at {known}, with another disk. If this"
                f" node has lost its disk, reattach that, or {steps}"
            )
        if node_id == self._me or not is_same:
            raise ConfigError(
                f"the id {node_id} is in use by the node at {known}: choose an id that the cluster"
                " has never used"
            )

    def _check_address(self, node_id: NodeId, address: str) -> None:
        known = self._book.addresses()
        if is_local(address) and not all(map(is_local, known.values())):
            raise ConfigError(
                f"other hosts cannot reach node {node_id} at {address}: advertise the address that"
                " they dial"
            )
        for other, at in known.items():
            try:
                check_distinct({other: at, node_id: address}, "the request")
            except ConfigError as error:
                raise ConfigError(
                    f"{error}. If node {other} is gone for good, first run `trioraft decommission"
                    f" {other}` and `trioraft forget-node {other}`. If no other node can take its"
                    " groups, join at another address instead"
                ) from None

    def _check_directory(self, directory: Directory, node_id: NodeId, bootstraps: Any) -> None:
        voters = self._initial_voters(directory)
        if bootstraps and (node_id not in voters or bootstraps != voters):
            raise ConfigError(
                f"node {node_id} has bootstrapped a group directory of its own, but the cluster"
                f" began with {name_nodes(voters)}: start it with an empty data directory and"
                " --join (`join` of open_manager)"
            )

    async def _claim(
        self, directory: Directory, caller: Caller, node_id: NodeId, store_id: str
    ) -> bool:
        """Use the node's admission, if it has one."""
        claimed = directory.admitted.get(node_id)
        is_forgotten = self._book.has_forgotten(node_id)
        if claimed:  # by an earlier request, whose member may have failed before it announced it
            return claimed == store_id and not is_forgotten
        is_certified = claimed is None
        if is_certified:
            is_known = node_id in directory.nodes or node_id in directory.decommissioned
            is_unused = not (is_forgotten or is_known)
            if not (self._by_certificate and caller.node_id == node_id and is_unused):
                return False
            await self._upgrade(directory)
        voters = self._initial_voters(directory)
        return await directory.claim(node_id, store_id, is_certified, voters)

    def _note_waiting(self, node_id: NodeId, address: str, has_placement: bool) -> None:
        listed = self.waiting()
        if node_id in listed or len(listed) < WAITING_MAX:
            self._waiting[node_id] = _Waiting(address, has_placement, trio.current_time())
        # NB: one subject for all nodes, or made-up ids could flood the log.
        text = "node %d at %s is waiting to join: to accept it, run `trioraft admit %d`"
        self._given.announcer.warn("waiting", text, node_id, address, node_id)

    # --- the directory ----------------------------------------------------------------------------

    def _directory(self) -> tuple[Directory, RaftGroup]:
        if self._given.placement is None:
            raise ConfigError(
                f"placement is not enabled on node {self._me}, and admissions are kept in the group"
                " directory: use another member, or call set_address"
            )
        if self._joiner.why_not_admitted() is not None:
            raise BusyError(f"node {self._me} is not admitted itself: use a member of the cluster")
        try:
            group = self._replicas.get(DIRECTORY)
        except GroupNotFoundError:
            raise BusyError(f"node {self._me} is still starting") from None
        return cast(Directory, group.machine), group

    def _initial_voters(self, directory: Directory) -> list[NodeId]:
        placement = self._given.placement
        return sorted(directory.initial_voters or (placement.directory if placement else ()))

    async def _upgrade(self, directory: Directory) -> None:
        if directory.version_in_use >= ZONES_VERSION:
            return
        try:
            await directory.upgrade()
        except VersionError as error:
            raise ConfigError(
                f"nodes can be admitted only once all members run this release: {error}"
            ) from None


def _can_host(directory: Directory, node_id: NodeId) -> bool:
    return node_id in directory.nodes and node_id not in directory.unlocated()
