"""Keeps a node id with the process that holds it, for as long as that answers heartbeats.

A copy of a node's disk has its store id, so its handshake looks like that of a restart. The first
process decides which it is:

- If its connections have closed, or it has been silent for an election timeout, this is a restart.
- If it echoes a heartbeat that was sent after the second process appeared, that is a duplicate.
- Until one of the two happens, the handshake waits.

A duplicate stays rejected after the first process stops, or an ordinary restart of the original
would hand its votes to a copy that has forgotten them.

Each peer decides alone, and forgets at its own restart, so two processes could each win some peers
and vote twice. A process that one peer rejects therefore withdraws until it ends: it rejects peers
and clients, and its hellos say that it is a duplicate.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import attrs

from .._errors import BusyError, TransportError, name_nodes
from .._types import Millis, NodeId
from ..group import RaftGroup
from ..transport import UNDECIDED, Identity
from ..wire import NO_STORE
from ._clock import NodeClock
from ._config import NodeContext
from ._peers import Peers

RECENT: Final = 30_000
"""For how many milliseconds a rejection is reported. A rejected node redials more often."""

_RIVALS_MAX: Final = 8
"""The most rejected processes that are remembered per node id."""


class _Process(NamedTuple):
    store_id: str
    incarnation: int
    number: int
    """`Origin.process`. Releases up to d51722c2 announce none, and have 0."""


@attrs.define
class _Rival:
    """A process that has claimed the id of another."""

    first_seen: Millis
    last_seen: Millis = 0
    has_other_store: bool = False
    is_duplicate: bool = False


def _process_of(peer: Identity) -> _Process:
    return _Process(peer.store_id, peer.incarnation, peer.origin.process)


class Duplicates:
    """Knows which process holds each peer's id, and which others have claimed it."""

    def __init__(self, given: NodeContext, peers: Peers, clock: NodeClock) -> None:
        self._transport, self._peers, self._now = given.transport, peers, clock.now
        self._timeout = given.config.timing().election_timeout
        self._holders = dict[NodeId, tuple[_Process, Millis]]()
        """The accepted process of each peer, and when it was first accepted."""
        self._rivals = dict[NodeId, dict[_Process, _Rival]]()
        self._me = given.node_id
        self.rejecting: Final = set[NodeId]()
        """The peers that have rejected this process as a duplicate."""
        self._superseded = dict[NodeId, Millis]()
        """When each peer last rejected this process because it has seen a later one."""
        self._unconfirmed_until = self._now() + self._timeout if given.record.incarnation > 1 else 0
        """Until when this process may be a copy that awaits its rejection, or 0."""

    def check(self, peer: Identity) -> str | None:
        """Return the reason to reject a process that has the expected store id, or None."""
        node_id, process = peer.node_id, _process_of(peer)
        if peer.origin.is_duplicate:
            return self._reject(peer)
        if node_id not in self._holders or (holder := self._holders[node_id][0]) == process:
            return None
        known = self._rivals.get(node_id, {}).get(process)
        # NB: without a number, a duplicate looks like the original's next incarnation.
        is_barred = known is not None and known.is_duplicate and process.number
        if not is_barred and not self._is_held(node_id):
            is_comparable = process.number and holder.number and process.store_id == holder.store_id
            if not is_comparable or process.incarnation > holder.incarnation:
                return None
            return (
                f"old-incarnation: incarnation {process.incarnation} of node {node_id} is stale:"
                f" another process has run as incarnation {holder.incarnation}"
            )
        rival = self._note(peer)
        if not rival.is_duplicate and self._peers.answered_at(node_id) <= rival.first_seen:
            return f"{UNDECIDED}: another process may still be running as node {node_id}"
        return self._reject(peer)

    def _reject(self, peer: Identity) -> str:
        self._note(peer).is_duplicate = True
        return (
            f"duplicate-node: another process was already running as node {peer.node_id}, with the"
            " same data directory or a copy of it: stop the copy"
        )

    def accept(self, peer: Identity) -> None:
        """Make a process the holder of its node id."""
        node_id, process = peer.node_id, _process_of(peer)
        if node_id not in self._holders or self._holders[node_id][0] != process:
            self._holders[node_id] = process, self._now()
            rivals = self._rivals.get(node_id, {})
            rivals.pop(process, None)
            # The others may be earlier incarnations of this one, such as a start without its disk.
            self._rivals[node_id] = {key: each for key, each in rivals.items() if each.is_duplicate}

    def note_other_store(self, peer: Identity) -> None:
        """Record a process that was rejected for its store id."""
        self._note(peer).has_other_store = True

    def forget(self, node_id: NodeId) -> None:
        """Forget the processes of a node whose disk was replaced."""
        self._holders.pop(node_id, None)
        self._rivals.pop(node_id, None)

    def _note(self, peer: Identity) -> _Rival:
        rivals, process = self._rivals.setdefault(peer.node_id, {}), _process_of(peer)
        rival = rivals[process] = rivals.pop(process, _Rival(self._now()))
        rival.last_seen = self._now()
        if len(rivals) > _RIVALS_MAX:
            del rivals[next(iter(rivals))]
        return rival

    def _is_held(self, node_id: NodeId) -> bool:
        """Return whether the accepted process may still be answering heartbeats."""
        heard = max(self._holders[node_id][1], self._peers.answered_at(node_id))
        if self._now() - heard >= self._timeout:
            return False
        link = self._transport.statistics().peers.get(node_id)
        return link is not None and link.connected_lanes > 0

    # Responses to this node's hellos.

    def accepted(self) -> None:
        self._unconfirmed_until = 0

    def rejected_by(self, peer: NodeId, code: str) -> None:
        if code == "duplicate-node":
            self.rejecting.add(peer)
        elif code == "old-incarnation":
            self._superseded[peer] = self._now()
        elif code == "other-store":  # a rejection does not reveal the store id
            self.note_other_store(Identity("", peer, NO_STORE, 0))

    # Reports.

    def why_withdrawn(self) -> str:
        """Return the cause and the next steps, for a process that `rejecting` has withdrawn."""
        return (
            f"it is rejected by {name_nodes(self.rejecting)}, because another process with the same"
            " disk or a copy of it came first. Stop the copy. If this is the original, the copy may"
            " have voted in its place: stop both, and replace the node as if it had lost its disk"
            " (docs/troubleshooting.md)"
        )

    def why_superseded(self) -> str | None:
        """Return the cause and the next steps if peers have seen a later process of this node."""
        peers = [
            peer
            for peer, at in self._superseded.items()
            if self._now() - at < RECENT and not self._peers.is_live(peer)
        ]
        if not peers:
            return None
        return (
            f"it is rejected by {name_nodes(peers)} (old-incarnation), because another process has"
            " run with the same disk or a copy of it, and may have voted in its place: stop both,"
            " and replace the node as if it had lost its disk (docs/troubleshooting.md)"
        )

    def check_own(self) -> None:
        """Raise if this process is a duplicate. A `TransportError` makes a client move on."""
        if self.rejecting:
            text = f"this process is a duplicate of node {self._me}: {self.why_withdrawn()}"
            raise TransportError("is-duplicate", self._me, text)

    def check_confirmed(self, group: RaftGroup) -> None:
        """Raise if a group needs no peer to commit, and this process may yet prove to be a copy."""
        if not self._unconfirmed_until:
            return
        if self._now() >= self._unconfirmed_until:
            self._unconfirmed_until = 0
        elif self._peers and group.status().voters == {self._me}:
            raise BusyError(f"node {self._me} has just started, and waits for its peers: retry")

    def duplicated(self) -> list[NodeId]:
        """Return the peers whose id a second process claims."""
        return [
            node_id
            for node_id in sorted(self._rivals)
            if any(
                (each.is_duplicate or (each.has_other_store and self._peers.is_live(node_id)))
                # A single attempt may be the delayed hello of a process that has ended.
                and each.last_seen - each.first_seen >= self._timeout
                for each in self._recent(node_id)
            )
        ]

    def with_other_store(self) -> list[NodeId]:
        """Return the peers that are down, and in whose place a process with another disk runs."""
        return [
            node_id
            for node_id in sorted(self._rivals)
            if not self._peers.is_live(node_id)
            and any(each.has_other_store for each in self._recent(node_id))
        ]

    def _recent(self, node_id: NodeId) -> list[_Rival]:
        rivals = self._rivals[node_id].values() if node_id in self._peers else ()
        return [each for each in rivals if self._now() - each.last_seen < RECENT]
