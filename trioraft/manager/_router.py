"""Routes incoming messages to their groups and to the node's other components.

- All messages of a frame are routed without a checkpoint. Groups on the fast path handle theirs
  immediately, within the time budget of a scheduler round. Other messages wait in the group's
  inbox.
- A message never creates a group. If that incarnation of the group is not on disk, the message is
  counted and dropped. A stored group that is not running yet is started.
- Until a peer's store id is durable, none of its messages reaches a group.
- A fenced node drops the messages of elections, so that a second cluster does not form.
"""

from __future__ import annotations

from collections.abc import (
    Callable,
    Sequence,
)
from functools import partial
from time import perf_counter
from typing import Final

import attrs
import trio

from .._errors import (
    BusyError,
    GroupNotFoundError,
    WireError,
)
from .._types import GroupId, GroupKey, Millis, NodeId
from ..core import (
    DELIVERY,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    Unreachable,
)
from ..group import READS, Driver, GroupScheduler
from ..observe import PeerRefused, ReplicaMismatch
from ..replicated import Replicated, newest_version
from ..sessions import Token
from ..transport import UNDECIDED, Identity
from ..wire import (
    ClassVersion,
    Comparison,
    Envelope,
    Forward,
    ForwardReply,
    GroupMessage,
    NodeAddress,
    NodeProblems,
    Origin,
    Pulse,
    PulseLine,
    ReplicaFaults,
    RequestKind,
    SnapshotAnswer,
    SnapshotReply,
    TraceParent,
    decode_piece,
    store_digest,
)
from ._address_book import AddressBook, KnownStores
from ._clock import NodeClock
from ._config import NodeContext
from ._duplicates import Duplicates
from ._fence import Fence
from ._forwards import Forwards, RemoteToken, SeenRequests, reply_with_error, unknown_reply
from ._hosting import Hosting, PendingHeartbeatLines
from ._joiner import Joiner
from ._load import LoadGauge
from ._peers import Peers, line_as_message
from ._responses import Responses
from ._snapshot_traffic import NodeSnapshotTraffic
from ._versions import CodeVersions
from .admin._census import Census

REFUSALS: Final = frozenset(
    {
        "wrong-cluster",
        "wrong-node",
        "wrong-store",
        "unknown-node",
        "old-incarnation",
        "duplicate-node",
        "is-duplicate",
        "other-store",
        "version",
        "bad-certificate",
        "wrong-certificate",
        "refused-certificate",
        "no-certificate",
        "no-tls",
        "plain-text",
        "wrong-user",
    }
)
"""Reason codes of connection failures that need an operator."""

_ELECTION: Final = (PreVote, PreVoteReply, RequestVote, RequestVoteReply)


class Router:
    """The node's `Receiver`, which handles everything that the transport receives."""

    def __init__(
        self,
        given: NodeContext,
        *,
        hosting: Hosting,
        peers: Peers,
        forwards: Forwards,
        stores: KnownStores,
        book: AddressBook,
        joiner: Joiner,
        duplicates: Duplicates,
        fence: Fence,
        clock: NodeClock,
        scheduler: GroupScheduler,
        snapshot_traffic: NodeSnapshotTraffic,
        versions: CodeVersions,
        census: Census,
        ring: Callable[[], None],
        load: LoadGauge,
    ) -> None:
        """
        Args:
            ring: schedules a call of `waking.wake_some`.
        """
        self._node_id: Final = given.node_id
        self._groups, self._opened, self._find = hosting.running, hosting.opened, hosting.find
        self._has_group_with, self._key_of = hosting.has_group_with, hosting.key_of
        self.waking: Final = PendingHeartbeatLines(self._put_line, ring)
        self._peers, self._forwards, self._stores, self._book = peers, forwards, stores, book
        self._transport, self._joiner = given.transport, joiner
        self._duplicates, self._fence = duplicates, fence
        self._announcer, self._counters = given.announcer, given.announcer.counters
        self._now, self._scheduler = clock.now, scheduler
        self._snapshot_traffic, self._versions = snapshot_traffic, versions
        self._seen: dict[NodeId, SeenRequests] = {}
        self._responses: dict[NodeId, Responses] = {}
        self._forward_timeout: Final = given.config.forward_timeout
        self._tracing = given.tracing
        self._load, self._census = load, census
        # For the next request. By group too, because groups share a connection round-robin.
        self._parents: dict[tuple[NodeId, GroupId], TraceParent] = {}

    # Connections.

    def check_peer(self, peer: Identity) -> str | None:
        reason = self._reason_against(peer)
        if reason is None:
            self._duplicates.accept(peer)
            self._fence.compare(peer)
            self._peers.introduced(peer.node_id, peer.settings)
            self._versions.introduced(peer.node_id, peer.incarnation)
        elif not reason.startswith(UNDECIDED):
            self._announcer.announce(PeerRefused(peer.node_id, reason))
        return reason

    def origin_for(self, peer: NodeId) -> Origin:
        known = self._book.store_of(peer)
        return attrs.evolve(
            self._fence.origin,
            receiver_store=store_digest(known) if known else 0,
            is_duplicate=int(bool(self._duplicates.rejecting)),
        )

    def rejected_by(self, peer: NodeId, code: str) -> None:
        was_duplicate = bool(self._duplicates.rejecting)
        self._duplicates.rejected_by(peer, code)
        self._fence.rejected_by(peer, code)
        if self._duplicates.rejecting and not was_duplicate:
            for each in self._peers:  # some may have accepted this process
                self._reconnect(each)

    def accepted_by(self, peer: Identity) -> None:
        self._duplicates.accepted()
        self._fence.accepted_by(peer)

    def _reason_against(self, peer: Identity) -> str | None:
        if self._duplicates.rejecting:
            return f"is-duplicate: this process is a duplicate of node {self._node_id}: stop it"
        # Also accept a group member whose address is not known yet, and a forgotten node that
        # returns. Both announce their address once connected.
        if (
            peer.node_id not in self._peers
            and not self._peers.is_watched(peer.node_id)
            and not self._book.may_return(peer.node_id)
        ):
            if self._joiner.is_new:  # it has yet to learn the members
                return f"busy: node {self._node_id} is still joining the cluster"
            if self._fence.knows_other_store(peer):
                # A cluster's first node may be configured without those that have joined it.
                self._fence.compare(peer)
                return f"other-store: node {self._node_id} has another disk than the caller knows"
            return (
                f"unknown-node: node {peer.node_id} is not in the address book yet: unless it has"
                f" just joined, run `trioraft admit {peer.node_id}`, or call set_address"
            )
        # NB: check the store first, because an empty disk restarts its incarnations from 1.
        if (reason := self._stores.check(peer.node_id, peer.store_id)) is not None:
            self._duplicates.note_other_store(peer)
            return reason
        if (reason := self._duplicates.check(peer)) is not None:
            return reason
        newest = self._peers.newest_incarnation(peer.node_id)
        if peer.incarnation < newest:
            return (
                f"old-incarnation: incarnation {peer.incarnation} of node {peer.node_id} is"
                " stale: a newer one has been seen"
            )
        return None

    def connected(self, peer: NodeId) -> None:
        self._transport.retry_now(peer)
        self._book.greet(peer)
        self._versions.greet(peer)
        self._forwards.suspect(peer, trio.current_time())
        if (responses := self._responses.get(peer)) is not None:
            responses.flush()
        for group_id in self._peers.watchers(peer):
            group = self._groups.get(group_id)
            if group is not None:
                group.peer_connected()

    def is_needed(self, peer: NodeId) -> bool:
        return self._peers.is_watched(peer) or self._has_group_with(peer)

    def unreachable(self, peer: NodeId) -> None:
        # NB: with capacity on the append connection, the loss was probably on the control
        # connection, which carries no requests. But the queue may also have drained since.
        if self._transport.has_room(peer):
            self._forwards.suspect(peer, trio.current_time())
        else:
            self._forwards.lost(peer)
        if (responses := self._responses.get(peer)) is not None:
            responses.lost()
        for group_id in self._peers.watchers(peer):
            group = self._groups.get(group_id)
            if group is not None:
                group.inbox.put_peer(Unreachable(peer))

    async def forget_store(self, node_id: NodeId) -> None:
        """See `MultiRaftManager.forget_store`, which has checked that the store may be
        forgotten.
        """
        await self._stores.forget(node_id)
        self._duplicates.forget(node_id)
        self._seen.pop(node_id, None)
        # NB: a new store numbers its incarnations and requests from 1 again, and would mistake an
        # old response for its own.
        if (responses := self._responses.pop(node_id, None)) is not None:
            responses.close()
        self._forwards.lost(node_id)
        if node_id not in self._peers:
            return  # the node itself was forgotten
        self._peers.forget(node_id, self._now())
        # The peer's incoming connections are closed when its new store connects.
        self._reconnect(node_id)

    def _reconnect(self, node_id: NodeId) -> None:
        """Close the connections to a peer, to repeat the handshake."""
        self._transport.remove_peer(node_id)
        self._transport.set_address(node_id, *self._book[node_id])

    # Messages.

    def is_nearly_idle(self) -> bool:
        return self._load.is_nearly_idle()

    def messages(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        if peer not in self._stores.known:
            self._route_unverified(peer, envelopes)
            return
        if self._fence.objections and self._fence.is_up:
            envelopes = [each for each in envelopes if not isinstance(each.message, _ELECTION)]
        self._load.record(envelopes)
        with self._scheduler as (now, end):
            self._route(peer, envelopes, now, end)

    def _route(self, peer: NodeId, envelopes: Sequence[Envelope], now: Millis, end: float) -> None:
        counters = self._counters
        counters.messages_in += len(envelopes)
        for envelope in envelopes:
            key, message = envelope.group, envelope.message  # NB: faster than unpacking
            # NB: nearly all messages are for the Raft core, and one lookup identifies them.
            if type(message) not in DELIVERY:
                self._take(peer, key, message)
                continue
            group = self._groups.get(key.group_id)
            if group is None or group.key != key:
                group = self._find(key)
            if group is None:
                self._miss(peer, key)
            elif not (
                (perf_counter() < end and group.take_at_once(message, now))  # type: ignore[arg-type]  # it is of the core
                or group.inbox.put_message(message)  # type: ignore[arg-type]  # as above
            ):
                counters.messages_no_room += 1

    def _take(self, peer: NodeId, key: GroupKey, message: GroupMessage) -> None:
        """Handle a message that is not for the Raft core."""
        if isinstance(message, ForwardReply):
            self._forwards.answer(peer, message)
        elif isinstance(message, NodeAddress):
            self._book.hear(peer, message)
        elif isinstance(message, ClassVersion):
            self._versions.hear(peer, message)
        elif isinstance(message, ReplicaFaults | NodeProblems):
            self._census.hear(peer, message)
        elif isinstance(message, Forward):
            self._submit_forward(peer, key, self._find(key), message)
        elif isinstance(message, TraceParent):
            if self._tracing is not None and self._find(key) is not None:
                self._parents[peer, key.group_id] = message
        elif (group := self._find(key)) is None:
            self._miss(peer, key)
        elif isinstance(message, SnapshotReply):
            group.receive_snapshot_reply(message)
        elif isinstance(message, Comparison):
            group.receive_comparison(message)

    def _miss(self, peer: NodeId, key: GroupKey) -> None:
        """Count a message for an unknown group. Report it if one side's replica predates a forced
        recovery, since the two will ignore each other.
        """
        self._counters.messages_unknown_group += 1
        own = self._key_of(key.group_id)
        if own is None or own == key or not max(own, key).is_drawn:
            return
        old, new = (peer, self._node_id) if key < own else (self._node_id, peer)
        text = (
            f"node {old} has this group from before its forced recovery or restore, and node"
            f" {new} from after it: stop node {old} and have it join with a new directory"
            " (`trioraft recover --new-node`). Keep the old directory"
        )
        self._announcer.announce_rarely(ReplicaMismatch(key.group_id, peer, text))

    def _route_unverified(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Handle the messages of a peer whose store id is not durable yet.

        Addresses, class versions and health reports are accepted: no group depends on them, and
        they are sent on first contact. Requests get an error, so that their callers do not wait.
        """
        for key, message in envelopes:
            if isinstance(message, NodeAddress):
                self._book.hear(peer, message)
            elif isinstance(message, ClassVersion):
                self._versions.hear(peer, message)
            elif isinstance(message, ReplicaFaults | NodeProblems):
                self._census.hear(peer, message)
            elif isinstance(message, ForwardReply):
                self._forwards.answer(peer, message)
            elif isinstance(message, Forward):
                self._reject_unverified(peer, key, message)

    def _reject_unverified(self, peer: NodeId, key: GroupKey, request: Forward) -> None:
        # NB: the number is not recorded, because the request may come from a forgotten store. So a
        # duplicate could still be executed, and only a read can be rejected for certain.
        text = f"node {self._node_id} has not stored the store id of node {peer} yet"
        reply = (
            reply_with_error(request, BusyError(f"{text}: retry later"), ())
            if request.kind in READS
            else unknown_reply(request, text)
        )
        self._counters.messages_out += 1
        self._transport.send_vote(peer, (Envelope(key, reply),))

    def pulse(self, peer: NodeId, pulse: Pulse) -> None:
        if peer not in self._stores.known:
            return
        with self._scheduler as (now, end):
            for line in self._peers.receive(peer, pulse, now):
                group_id = line.group.group_id
                if group_id in self._groups and group_id not in self.waking:
                    self._put_line(peer, line, now if perf_counter() < end else None)
                else:
                    self.waking.put(peer, line)
            if (responses := self._responses.get(peer)) is not None:
                responses.flush()
            # NB: reads are not resent in `connected`, which may run before the peer has finished
            # the handshake. A heartbeat proves that it can respond.
            if (
                peer in self._forwards.suspects
                and self._transport.has_room(peer)
                and (reads := self._forwards.renumber_reads(peer))
            ):
                self._transport.send_append_entries(peer, reads)

    def _put_line(self, peer: NodeId, line: PulseLine, now: Millis | None = None) -> None:
        """Pass a line of a node heartbeat to its group.

        Args:
            now: the current time if the group may handle the line immediately, or None to queue it.
        """
        group = self._find(line.group)
        if group is None:
            self._miss(peer, line.group)
            self._peers.answer_unknown(peer, line)
        else:
            group.receive_heartbeat(line_as_message(line, peer, self._node_id), now)

    async def snapshot(self, peer: NodeId, data: bytes) -> None:
        try:
            piece = decode_piece(data, peer, self._node_id)
        except WireError:
            self._counters.messages_not_understood += 1
            return
        await trio.lowlevel.checkpoint()
        if peer not in self._stores.known:
            return
        group = self._find(piece.group)
        if group is not None:
            self._snapshot_traffic.note_piece(piece, peer, is_sent=False)
            await group.receive_snapshot(piece)
            return
        self._counters.messages_unknown_group += 1
        # Without a response the peer would keep offering the snapshot, using a transfer slot each
        # time.
        text = f"node {self._node_id} does not run {piece.group}"
        reply = SnapshotReply(
            piece.target, piece.source, piece.at, piece.sha256, SnapshotAnswer.REFUSED, 0, text
        )
        self._transport.send_vote(peer, (Envelope(piece.group, reply),))

    def _submit_forward(
        self, peer: NodeId, key: GroupKey, group: Driver | None, request: Forward
    ) -> None:
        """Submit a forwarded request to its group. The first copy always gets a response, possibly
        an error. Duplicates are counted and dropped.
        """
        parent = self._parents.pop((peer, key.group_id), None) if self._parents else None
        seen = self._seen.get(peer)
        if seen is None or seen.incarnation < request.incarnation:
            seen = self._seen[peer] = SeenRequests(request.incarnation)
            if peer in self._responses:
                self._responses[peer].close()
            self._responses[peer] = Responses(
                self._transport, peer, self._forward_timeout, self._counters
            )
        now = trio.current_time()
        reply = partial(self._responses[peer].send, key, now, request.kind)
        if seen.incarnation != request.incarnation or not seen.is_news(request.number):
            if seen.incarnation != request.incarnation or not seen.is_too_old(request.number):
                self._counters.messages_duplicate += 1
                return
            if request.kind not in READS:
                text = f"node {self._node_id} got the request too late to rule out a duplicate"
                reply(unknown_reply(request, text))
                return
        stopped = self._opened.get(key.group_id) if group is None else None
        if stopped is not None and stopped.key == key and stopped.failure is not None:
            RemoteToken(request, reply, ()).fail(stopped.stopped_error())
        elif group is None:
            RemoteToken(request, reply, ()).fail(
                GroupNotFoundError(f"node {self._node_id} does not run {key}")
            )
        elif request.kind is RequestKind.CODE_VERSION:
            kind = type(group.machine)
            version = newest_version(kind) if issubclass(kind, Replicated) else None
            RemoteToken(request, reply, ()).succeed(version)
        else:
            token = RemoteToken(request, reply, group.machine.declared_errors, now, self._announcer)
            if (
                request.kind is RequestKind.QUERY
                and group.machine.blocking
                and not self._forwards.serve_query(peer, request, token)
            ):
                return
            traced = self._continued(token, request, parent)
            group.submit(request.kind, request.payload, traced, forwarded=True)

    def _continued(self, token: Token, request: Forward, parent: TraceParent | None) -> Token:
        """Continue the request's traces, if the peer sent its parent spans."""
        if (
            self._tracing is None
            or parent is None
            or (parent.incarnation, parent.number) != (request.incarnation, request.number)
        ):
            return token
        return self._tracing.continued(token, parent.span)
