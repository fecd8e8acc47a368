"""Stops nodes with empty disks from becoming a second cluster beside the one that has the data.

An initial voter cannot tell a lost disk from its first start, so it bootstraps, and relies on its
peers to object. An *objection* is a handshake in which a peer knows this node under another store
id, or has another group directory. A peer that is merely up or down proves nothing.

An objection shows that one of the two sides is wrong. A node that joined through a membership
change, or whose directory was restored or recovered, was put there on purpose, and only warns. A
node that bootstrapped on this disk is *fenced* if

- its cluster has no groups yet, so that there is nothing to lose; or
- the peer is an initial voter and knows an earlier cluster, so that the others began without it; or
- the peer knows this node with another disk, and either it is in the address book, or such peers
  are as many as the nodes of this cluster; or
- a majority of the directory's voters objects.

The first three do not apply to a peer that has registered in this node's directory. It has accepted
this cluster before, so what objects now is a stale or misconfigured process. Without placement
there is no directory: a node is fenced by an initial voter of one of its groups that is still a
member, and that it has not met before.

A fenced node is not ready, rejects clients, takes no part in elections, and deletes nothing. The
fence is durable, because the objecting peer has to be stopped for a forced recovery.
"""

from __future__ import annotations

import enum
import math
import secrets
from collections.abc import Collection
from functools import partial
from typing import Final

import attrs
import trio

from .._errors import StorageError, TransportError, name_nodes
from .._types import DIRECTORY, NOTHING, GroupKey, NodeId
from .._wakeup import Wakeup
from ..core import Configuration
from ..transport import Identity
from ..wire import Origin, store_digest
from ._address_book import RETRY_SECONDS, AddressBook, PeerRecords
from ._config import NodeContext
from ._duplicates import RECENT
from ._hosting import Hosting
from .placement._local import LocalDirectory

_OBJECTIONS_MAX: Final = 64
"""Without TLS, anyone can claim any id."""

_POLL_SECONDS: Final = 0.1


class Objection(enum.StrEnum):
    """What a peer's handshake has shown. The values are stored."""

    STORE = "store"
    """It knows this node under another store id."""
    RECOVERED = "recovered"
    """Its directory comes from a later restore or forced recovery."""
    VOTERS = "voters"
    """Its directory was bootstrapped with other voters."""


ASK_A_MEMBER: Final = (
    "If `trioraft status` on a member has other steps, such as `trioraft recover`, follow those"
    " instead"
)
"""An empty node cannot know whether other disks are lost too, or which groups depended on it."""


def replacement_steps(*node_ids: NodeId, has_placement: bool, must_join: bool) -> str:
    """Return the commands that bring back the nodes that have lost their disks.

    Args:
        must_join: they cannot join with the directory that their configuration bootstraps.
    """
    forget = " and ".join(f"`trioraft forget-store {each}`" for each in node_ids)
    who, it, verb = name_nodes(node_ids), "it", "is"
    if len(node_ids) > 1:
        it, verb = f"each of {who}", "are"
    if not has_placement:
        return (
            f"take {it} out of each group with `trioraft change-members`, run {forget}, and add it"
            " again as a joining member"
        )
    drain, refill = (
        f"`trioraft rebalance --without {','.join(map(str, node_ids))} --wait`",
        "`trioraft rebalance --wait`",
    )
    if must_join:
        return (
            f"stop {it} and move its data directory aside, run {drain} and {forget} on a member,"
            f" start {it} with --join instead of `nodes` and `directory`, and run {refill}"
        )
    return f"run {drain} and {forget} on a member, and {refill} once {who} {verb} ready"


def _origin_of(given: NodeContext) -> Origin:
    """Return what this process announces, including a directory that it is about to bootstrap."""
    # NB: not from the node's generator, which a copy may seed alike.
    process = 1 << 62 | secrets.randbits(62)
    found = given.storage.recovered.get(DIRECTORY)
    if given.placement is None:
        return Origin(process)
    if found is None and given.node_id in given.placement.directory:
        return Origin(process, 1, Configuration.bootstrap(given.placement.directory).genesis)
    if found is None or found.record is None:
        return Origin(process)
    record = found.record
    genesis = record.configuration.genesis or record.me.genesis
    return Origin(process, record.key.incarnation, genesis) if genesis else Origin(process)


class Fence:
    """Collects the objections of peers, and decides whether they fence this node."""

    def __init__(
        self,
        given: NodeContext,
        records: PeerRecords,
        book: AddressBook,
        hosting: Hosting,
        directory: LocalDirectory,
    ) -> None:
        self._given, self._me = given, given.node_id
        self._records, self._book, self._hosting, self._local = records, book, hosting, directory
        self.origin: Final = _origin_of(given)
        self._had_groups = self._has_other_groups()
        self._binding = {
            peer: Objection(stored)
            for peer in records.node_ids()
            if peer != self._me and (stored := records.find(peer).configured or "") in {*Objection}
        }
        """The objections that fence this node. They outlast their peer and this process."""
        self.objections = dict(self._binding)
        """Those, and the recent ones that are only reported."""
        self._heard_at = dict[NodeId, float]()
        self._handshakes = dict[NodeId, Identity]()
        """The handshakes that objected, to compare again after a repair of the directory."""
        self._overruled = set[NodeId]()
        """Peers that cannot fence this process, because of `lift`."""
        self._met = {peer for peer in records.node_ids() if book.store_of(peer) is not None}
        """Peers that an earlier process has met, or that have accepted this one."""
        self._changed = Wakeup()

    # Handshakes.

    def compare(self, peer: Identity) -> None:
        """Note what the handshake of a peer shows."""
        if (objection := self._objection_of(peer)) is not None:
            self._note(peer.node_id, objection)
            if peer.node_id in self.objections:
                self._handshakes[peer.node_id] = peer

    def knows_other_store(self, peer: Identity) -> bool:
        """Return whether a peer's hello expects another store id of this node."""
        return peer.origin.receiver_store not in (0, store_digest(self._given.record.store_id))

    def rejected_by(self, peer: NodeId, code: str) -> None:
        if code == "wrong-store":
            self._note(peer, Objection.STORE)

    def accepted_by(self, peer: Identity) -> None:
        node_id = peer.node_id
        self._met.add(node_id)
        if node_id not in self.objections or self._objection_of(peer) is not None:
            return
        # NB: a directory that has elected its own leader must not merge with the peer's.
        if node_id not in self._binding or not (self.is_up and self._has_entries()):
            self._drop(node_id)

    def _objection_of(self, peer: Identity) -> Objection | None:
        ours, theirs = self._current_origin(), peer.origin
        if self.knows_other_store(peer):
            return Objection.STORE
        if not (ours.genesis and theirs.genesis):
            return None
        if theirs.directory > ours.directory:
            return Objection.RECOVERED
        is_other = theirs.directory == ours.directory and theirs.genesis != ours.genesis
        return Objection.VOTERS if is_other else None

    def _current_origin(self) -> Origin:
        """Return `origin`, unless a repair has since replaced the directory with a later one."""
        key = self._hosting.key_of(DIRECTORY)
        is_replaced = key is not None and key.incarnation > self.origin.directory
        return _origin_of(self._given) if self.origin.genesis and is_replaced else self.origin

    def _is_outdated(self, peer: NodeId) -> bool:
        """Return whether this node has joined the recovered directory of an objecting peer."""
        return (
            self.objections[peer] is Objection.RECOVERED
            and peer in self._handshakes
            and self._objection_of(self._handshakes[peer]) is None
        )

    def _note(self, peer: NodeId, objection: Objection) -> None:
        if peer not in self.objections and len(self.objections) >= _OBJECTIONS_MAX:
            return
        self.objections[peer], self._heard_at[peer] = objection, trio.current_time()
        if peer in self._binding:
            self._binding[peer] = objection
        self._decide()
        self._changed.set()

    def _drop(self, peer: NodeId) -> None:
        for each in (self.objections, self._binding, self._heard_at, self._handshakes):
            each.pop(peer, None)
        self._changed.set()

    # The decision.

    @property
    def is_up(self) -> bool:
        """Whether this node is fenced."""
        return bool(self._binding) and self._has_bootstrapped()

    def _decide(self) -> None:
        peers = self.objections.keys() - self._binding.keys() - self._overruled
        if peers and self._has_bootstrapped():
            self._binding |= {each: self.objections[each] for each in peers if self._binds(each)}

    def _has_bootstrapped(self) -> bool:
        """Return whether this node is an initial voter that no membership change has added."""
        if self._given.placement is None:
            records = (each.record for each in self._given.storage.recovered.values())
            has_joined = any(each is not None and each.me.replica != NOTHING for each in records)
            return not has_joined and self._has_group_begun_with(self._me)
        if not self.origin.genesis or GroupKey(DIRECTORY, self.origin.directory).is_drawn:
            return False
        if (group := self._local.group) is None:
            return bool(self._binding)
        return not group.key.is_drawn and group.status().replicas.get(self._me) == NOTHING

    def _binds(self, peer: NodeId) -> bool:
        if self._given.placement is None:  # there is no record of who has been a member
            is_awaited = peer not in self._met and self._hosting.has_group_with(peer)
            return is_awaited and self._has_group_begun_with(peer)
        if (group := self._local.group) is None:
            return False
        status, directory = group.status(), self._local.directory
        # A recovery leaves a survivor's corrupt replica to the repair, which a fence would prevent.
        # Until the snapshot is restored, it may still turn out to be corrupt.
        if self.objections[peer] is Objection.RECOVERED and (
            isinstance(group.failure, StorageError)
            or (group.failure is None and status.applied_index < status.snapshot.index)
        ):
            return False
        if 2 * len(status.voters & self.objections.keys()) > len(status.voters):
            return True
        is_current = status.leader is not None and status.applied_index == status.last_index
        if (status.last_index and not is_current) or peer in directory.nodes:
            return False
        if self.objections[peer] is not Objection.VOTERS and status.replicas.get(peer) == NOTHING:
            return True
        known = directory.nodes.keys() | directory.decommissioned.keys()
        survivors = {
            each for each, why in self.objections.items() if why is Objection.STORE
        } - known
        if peer in survivors and (peer in self._book.addresses() or len(survivors) >= len(known)):
            return True
        has_groups = self._has_other_groups() if status.last_index else self._had_groups
        return not (has_groups or directory.groups)

    def _has_group_begun_with(self, node_id: NodeId) -> bool:
        """Return whether this node has bootstrapped a group with `node_id` as an initial voter."""
        records = (each.record for each in self._given.storage.recovered.values())
        return any(
            each is not None and not each.key.is_drawn and node_id in each.configuration.voters
            for each in records
        )

    def _has_other_groups(self) -> bool:
        return any(group_id != DIRECTORY for group_id in self._hosting.on_disk())

    def _has_entries(self) -> bool:
        return self._local.group is not None and self._local.group.status().last_index > 0

    async def run(self) -> None:
        """Decide, store, log and expire the objections until cancelled."""
        warn = self._given.announcer.warn
        while True:
            for peer in list(self.objections):
                is_old = trio.current_time() - self._heard_at.get(peer, 0) > RECENT / 1000
                is_old = is_old or self._is_outdated(peer)
                is_kept = peer in self._binding and (self.is_up or self._local.group is None)
                if self._book.has_forgotten(peer) or (is_old and not is_kept):
                    self._drop(peer)
            self._decide()
            if (reason := self.why_up()) is not None:
                warn("fenced", "%s", reason)
            try:
                await self._store()
            except StorageError as error:
                warn("objection", "cannot store the objection of a peer; retrying: %s", error)
                await trio.sleep(RETRY_SECONDS)
                continue
            with trio.move_on_after(_POLL_SECONDS if self.objections else math.inf):
                await self._changed.wait()

    async def _store(self) -> None:
        for peer in {*self._records.node_ids(), *self._binding} - {self._me}:
            # NB: not a field of its own, because custom storages have one column per field.
            objection = self._binding[peer].value if peer in self._binding else None
            if self._records.find(peer).configured != objection:
                await self._records.change(peer, partial(attrs.evolve, configured=objection))

    async def lift(self) -> None:
        """Overrule the objections so far, until their peers repeat them after a restart.

        Raises:
            StorageError: the write failed.
        """
        if self._binding:
            self._overruled |= self.objections.keys()
            self._binding.clear()
            await self._store()

    # Reports.

    def check(self) -> None:
        """Raise if this node is fenced. A `TransportError` makes a client try another node."""
        if self._binding and (reason := self.why_up()) is not None:
            raise TransportError("fenced", self._me, reason)

    def why_up(self) -> str | None:
        """Return the cause and the next steps if this node is fenced."""
        if not self.is_up:
            return None
        me, objections = self._me, {*self._binding.values()}
        has_placement = self._given.placement is not None
        must_join = objections != {Objection.STORE} or self._has_entries()
        steps = replacement_steps(me, has_placement=has_placement, must_join=must_join)
        return (
            f"node {me} rejects clients, because {self.describe(self._binding)}. If another process"
            f" runs as node {me}, stop this one. If it has lost its disk, reattach that, or"
            f" {steps}. {ASK_A_MEMBER}. If this node's cluster is the one to keep, stop"
            f" {name_nodes(sorted(self._binding))} and run `trioraft mark-ready` here"
        )

    def describe(self, peers: Collection[NodeId]) -> str:
        """Return the objections of `peers` as a clause."""
        clauses = list[str]()
        for objection, verbs, what in (
            (Objection.STORE, ("knows", "know"), "it with another disk (wrong-store)"),
            (Objection.RECOVERED, ("has", "have"), "a restored or recovered group directory"),
            (Objection.VOTERS, ("has", "have"), "a group directory with other initial voters"),
        ):
            if nodes := sorted(each for each in peers if self.objections[each] is objection):
                clauses.append(f"{name_nodes(nodes)} {verbs[len(nodes) > 1]} {what}")
        return ", and ".join(clauses)
