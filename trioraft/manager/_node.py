"""The node as its groups and its transport see it.

**The way out.** `Node` puts clock, peers, log, transport and limits behind the `Host` contract,
which is all that a group knows of its node. `Dispatcher` collects their messages. `NodeClock` is
the one clock of all groups. `LogMemory` bounds the memory that the entries of all groups take.

**The way in.** `Router` gives what the transport receives to the groups and to the parts of the
node:

- All messages of a frame are routed in one synchronous stretch. Busy groups take theirs without a
  turn (`Driver.take_at_once`), for as long as a round of turns may last. What the others get waits
  for their turns. If these are few, they follow at once, too (`Engine`).
- A message never creates a group. If the group, or that incarnation of it, is not on this node's
  disk, the message is counted and dropped.
- A message for a group that is on the disk and does not run yet starts that group.
- From a peer whose store id is not on this node's disk yet, the router takes only addresses.

The parts, in this order: `Node`, `Dispatcher`, `NodeClock`, `LogMemory`, `Router`.
"""

from __future__ import annotations

import time
from collections import OrderedDict, defaultdict
from collections.abc import (
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractContextManager, nullcontext
from time import perf_counter
from typing import Final, TypeAlias, cast

import trio

from .._errors import (
    BusyError,
    EntryTooLargeError,
    GroupNotFoundError,
    GroupStoppedError,
    WireError,
)
from .._types import GroupId, GroupKey, Millis, NodeId
from ..core import (
    DELIVERY,
    Delivery,
    Message,
    TrimMemory,
    Unreachable,
    WallClock,
)
from ..group import ApplyThreads, ComparisonPace, Engine, RaftGroup, Token
from ..objects import Replicated, newest_version
from ..observe import Counters, PeerRefused, ReplicaMismatch
from ..transport import Identity, MultiplexedTransport
from ..wire import (
    ClassVersion,
    Comparison,
    Envelope,
    Forward,
    ForwardReply,
    GroupMessage,
    NodeAddress,
    Pulse,
    PulseLine,
    RequestKind,
    SnapshotAnswer,
    SnapshotReply,
    TraceParent,
    decode_piece,
)
from ._address_book import AddressBook, KnownStores
from ._config import Given
from ._forwards import Forwards, RemoteToken, SeenRequests, unknown_reply
from ._hosting import Hosting, LeasePromise, WakingLines
from ._lookout import Lookout
from ._peers import Peers, PulseMessage, line_as_message
from ._snapshot_traffic import NodeSnapshotTraffic
from ._ticker import DeadlineQueue, LoopWatch
from ._versions import CodeVersions

_LANES: Final = 2

_Lane: TypeAlias = defaultdict[NodeId, list[Envelope]]

_new: Final = tuple.__new__
"""Makes a named tuple in half the time that its class takes."""

_REFUSALS: Final = frozenset(
    {
        "wrong-cluster",
        "wrong-node",
        "wrong-store",
        "unknown-node",
        "old-incarnation",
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
"""Ends of a connection that do not pass by themselves."""


def _reaches(transport: MultiplexedTransport, peer: NodeId) -> bool:
    """Whether the lane for entries, forwards and answers is open, even if it is full."""
    if transport.has_room(peer):
        return True
    statistics = transport.statistics().peers.get(peer)
    return statistics is not None and statistics.connected_lanes >= _LANES


class Node:
    """Implements `Host`. All methods are synchronous."""

    def __init__(
        self,
        given: Given,
        groups: dict[GroupId, RaftGroup],
        *,
        clock: NodeClock,
        deadlines: DeadlineQueue,
        peers: Peers,
        watch: LoopWatch,
        forwards: Forwards,
        book: AddressBook,
        promise: LeasePromise,
        lookout: Lookout,
        due_at_pulse: set[GroupId],
        versions: CodeVersions,
    ) -> None:
        config, storage, transport = given.config, given.storage, given.transport
        announcer = given.announcer
        self.node_id: Final = given.node_id
        self.timing: Final = config.timing()
        self.bound_until: Final = promise.bound_until
        self.random: Final = given.generator
        self.announcer: Final = announcer
        self.apply_threads: Final = ApplyThreads(
            trio.CapacityLimiter(config.apply_threads), config.shutdown_timeout
        )
        self.snapshot_threads: Final = trio.CapacityLimiter(config.snapshot_threads)
        self.snapshot_traffic: Final = NodeSnapshotTraffic(config, transport, announcer.counters)
        self.snapshot_retry_interval: Final = config.snapshot_retry_interval
        self.forward_timeout: Final = config.forward_timeout
        self.tracing: Final = given.tracing
        dispatcher = Dispatcher(transport, peers, announcer.counters)
        self.engine: Final = Engine(clock.now, dispatcher)
        self.send = dispatcher.send
        self._log_memory = LogMemory(config.log_memory_bytes_max, self._trim)
        self.set_log_memory = self._log_memory.set
        self.comparison_pace: Final = ComparisonPace()
        self.counters: Final = announcer.counters
        self.liveness: Final[Mapping[NodeId, Millis]] = peers.liveness
        self._groups = groups
        self._deadlines, self._peers, self._forwards = deadlines, peers, forwards
        self._storage, self._transport = storage, transport
        self.now, self.wall_clock = clock.now, clock.wall
        self.current_time = clock.current_time
        self.next_sequence = storage.next_sequence
        self.set_deadline = deadlines.set
        self.watch = peers.watch
        self.due_at_pulse: Final = due_at_pulse
        self.set_address = book.set
        self.loop_blocked = watch.blocked_by
        self.doubt = lookout.doubt
        self._lookout = lookout
        self.versions: Final = versions
        self.level_of = peers.level_of
        self.older_nodes: Final[Mapping[NodeId, int]] = peers.older

    @property
    def election_timeout_max(self) -> Millis:
        return self._peers.election_timeout_max

    def _trim(self, group_id: GroupId) -> None:
        group = self._groups.get(group_id)
        if group is not None:
            group.inbox.put_completion(TrimMemory(0))

    @property
    def log_memory(self) -> int:
        return self._log_memory.total

    def has_room(self) -> bool:
        return self._storage.has_room

    def why_no_room(self) -> str:
        if self._storage.is_full:
            return (
                f"the disk of node {self.node_id} is full: nothing is written before there is space"
                " again"
            )
        return (
            f"more than queue_bytes_max waits for the disk of node {self.node_id}: propose more"
            " slowly"
        )

    def send_comparison(self, key: GroupKey, message: Comparison) -> None:
        self.counters.messages_out += 1
        self._transport.send_vote(message.target.node_id, (Envelope(key, message),))

    def send_snapshot_reply(self, key: GroupKey, reply: SnapshotReply) -> None:
        self.counters.messages_out += 1
        self._transport.send_vote(reply.target.node_id, (Envelope(key, reply),))

    def forward(
        self, peer: NodeId, key: GroupKey, kind: RequestKind, payload: bytes, token: Token
    ) -> None:
        # NB: a request that fits into no frame would be dropped by the transport and told as a
        # loss. All other requests to that peer would then have an unknown outcome.
        if len(payload) > (payload_bytes_max := self._transport.payload_bytes_max):
            token.fail(
                EntryTooLargeError(
                    f"the request has {len(payload)} bytes; the transport carries at most"
                    f" {payload_bytes_max}"
                )
            )
            return
        if not self._transport.has_room(peer):
            text = (
                f"the queue of messages to node {peer}, which leads group {key.group_id}, is full"
            )
            token.fail(
                BusyError(
                    f"{text}: ask more slowly, or raise queue_bytes_max and queue_messages_max of"
                    " the transport"
                )
            )
            return
        request = self._forwards.add(
            peer, self._groups[key.group_id], kind, payload, token, trio.current_time()
        )
        if request is not None:
            self.counters.forwards += 1
            if self.tracing is not None and (span := self.tracing.parent()):
                parent = TraceParent(request.incarnation, request.number, span)
                self._transport.send_append_entries(peer, (Envelope(key, parent),))
            self._transport.send_append_entries(peer, (Envelope(key, request),))
            if kind is RequestKind.QUERY and self._groups[key.group_id].machine.blocking:
                send = self._transport.send_append_entries
                self._forwards.cancel_later(
                    peer, request, lambda cancel: send(peer, (Envelope(key, cancel),))
                )

    def reaches(self, node_id: NodeId) -> bool:
        return _reaches(self._transport, node_id)

    def why_refused(self, node_ids: Iterable[NodeId]) -> str | None:
        peers = self._transport.statistics().peers
        for node_id in sorted(peers.keys() & node_ids):
            refusal = peers[node_id].last_refusal or ""
            if not peers[node_id].connected_lanes and refusal.partition(":")[0] in _REFUSALS:
                return f"node {node_id} is not connected: {refusal}"
        return None

    def with_older_code(self, group_id: GroupId, nodes: Iterable[NodeId]) -> list[NodeId]:
        group = self._groups.get(group_id)
        return [] if group is None else self.versions.older_than_in_use(group.machine, nodes)

    async def code_versions(self, group_id: GroupId) -> dict[NodeId, int | None]:
        group = self._groups.get(group_id)
        if group is None:
            raise GroupStoppedError(group_id)

        def forward(peer: NodeId, token: Token) -> None:
            if self._groups.get(group_id) is group and self.reaches(peer):
                self.forward(peer, group.key, RequestKind.CODE_VERSION, b"", token)
            else:
                token.fail(BusyError(f"node {peer} is not connected"))

        return await self.versions.ask(group, forward)

    def knows_address(self, node_id: NodeId) -> bool:
        return node_id == self.node_id or node_id in self._peers

    def group_stopped(self, key: GroupKey) -> None:
        self._groups.pop(key.group_id, None)
        self._deadlines.forget(key.group_id)
        self._lookout.group_stopped(key.group_id)
        self.set_log_memory(key.group_id, 0)
        self._peers.detach(key)


class Dispatcher:
    """Sends the core's messages of all groups. Implements the `Rounds` of the engine.

    In a round, hundreds of groups may each say one thing to the same peer. These messages are
    collected, and handed to the transport with one call for each lane and peer.

    - The messages of a lane to a peer keep their order. Forwards, comparisons and the answers to
      snapshots do not pass here, and may overtake them.
    - Nothing waits beyond the end of the round, which is one synchronous stretch. So the round
      bounds what is collected, and the transport's limits apply at its end.
    - Outside of a round, messages are handed over at once.
    """

    def __init__(self, transport: MultiplexedTransport, peers: Peers, counters: Counters) -> None:
        self._transport, self._peers, self._counters = transport, peers, counters
        self._appends: _Lane = defaultdict(list)
        self._votes: _Lane = defaultdict(list)
        lanes = {Delivery.APPEND: self._appends, Delivery.VOTE: self._votes}
        self._lanes = {kind: lanes.get(delivery) for kind, delivery in DELIVERY.items()}
        self._is_in_round = False

    def send(self, key: GroupKey, messages: Sequence[Message]) -> None:
        """See `Host.send`."""
        self._counters.messages_out += len(messages)
        for message in messages:
            lane = self._lanes[type(message)]
            if lane is None:
                self._peers.put(key, cast(PulseMessage, message))
            else:
                lane[message.target.node_id].append(_new(Envelope, (key, message)))
        if not self._is_in_round:
            self._hand_over()

    def begin_round(self) -> None:
        self._is_in_round = True
        self._transport.begin_round()

    def end_round(self, *, at_once: bool) -> None:
        self._is_in_round = False
        self._hand_over()
        self._transport.end_round(at_once=at_once)

    def _hand_over(self) -> None:
        while self._appends:
            self._transport.send_append_entries(*self._appends.popitem())
        while self._votes:
            self._transport.send_vote(*self._votes.popitem())


_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A clock that goes on while the machine is suspended. Only its distance from the monotonic clock
is used.
"""

# The first distance between the two clocks is the least of so many measurements: the scheduler may
# interrupt some of them between the two readings.
_TRIES = 3


def _offset_at_least() -> float:
    """Return how far `_BOOTTIME` is ahead of the monotonic clock, or more: the time that passes
    between the two readings is added.
    """
    behind = time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.clock_gettime(_BOOTTIME) - behind


class NodeClock:
    """Milliseconds since the node started, suspended time included.

    The time is Trio's plus the time for which the machine was suspended. Linux's monotonic clock
    stands still during a suspension, but a lease must not outlive one.
    """

    def __init__(self) -> None:
        self.current_time: Final = trio.lowlevel.current_clock().current_time
        """Returns what `trio.current_time` does, with two calls less."""
        self._start = self.current_time()
        self._offset = min(_offset_at_least() for _ in range(_TRIES))
        self._slept = 0.0
        self._began = time.perf_counter()
        self.wall: Final = WallClock()
        """The distance to the wall clock, as of the last `follow_wall_clock`."""
        self.follow_wall_clock()

    def now(self) -> Millis:
        # NB: what is added is the suspended time or less: the time that passes between the two
        # readings is subtracted, so time under a mock clock stays exact. It never falls, or `now`
        # would go back.
        ahead = time.clock_gettime(_BOOTTIME)
        slept = ahead - time.clock_gettime(time.CLOCK_MONOTONIC) - self._offset
        if slept > self._slept:
            self._slept = slept
        return int((self.current_time() - self._start + self._slept) * 1000) + 1

    def follow_wall_clock(self) -> None:
        """Notice that the wall clock was set; called once an interval."""
        # NB: this compares two clocks of the system, and not the wall clock with `now`. So entries
        # get the time of a mock clock, if Trio runs on one.
        ahead = time.time() - time.perf_counter()
        self.wall.offset = int((ahead + self._began - self._slept) * 1000)

    def trio_time(self, moment: Millis) -> float:
        """Return the time on Trio's clock at which `now` reaches `moment`, if the machine is not
        suspended until then.
        """
        self.now()
        return self._start - self._slept + moment / 1000


class LogMemory:
    """Bounds the memory that the entries of all groups take.

    A group tells its size when it changes. Beyond the limit, the groups that have not changed for
    the longest time are asked to drop what they can read back from the disk. Nothing here looks at
    all groups.
    """

    def __init__(self, bytes_max: int, trim: Callable[[GroupId], None]) -> None:
        """
        Args:
            trim: asks a group to drop entries; the group tells its new size later.
        """
        self._bytes_max, self._trim = bytes_max, trim
        self._sizes: OrderedDict[GroupId, int] = OrderedDict()
        self._asked: dict[GroupId, int] = {}
        self.total = 0
        """Bytes that the entries of all groups take in memory."""
        self._owed = 0  # the part of `total` that groups have been asked to drop and still hold

    def set(self, group_id: GroupId, size: int) -> None:
        """A group now holds `size` bytes in memory; 0: it needs no place here."""
        self._forget(group_id)
        if size:
            self._sizes[group_id] = size
            self.total += size
        while self.total - self._owed > self._bytes_max and self._sizes:
            asked, its_size = self._sizes.popitem(last=False)
            # NB: a group is not asked again before it has told its new size. Entries that are not
            # durable yet stay in memory, however often the group is asked.
            self._asked[asked] = its_size
            self._owed += its_size
            self._trim(asked)

    def _forget(self, group_id: GroupId) -> None:
        size = self._sizes.pop(group_id, None)
        if size is None:
            size = self._asked.pop(group_id, 0)
            self._owed -= size
        self.total -= size


class Router:
    """The node's `Receiver`: everything that the transport receives comes in here."""

    def __init__(
        self,
        given: Given,
        *,
        hosting: Hosting,
        peers: Peers,
        forwards: Forwards,
        stores: KnownStores,
        book: AddressBook,
        clock: NodeClock,
        engine: Engine,
        snapshot_traffic: NodeSnapshotTraffic,
        versions: CodeVersions,
        ring: Callable[[], None],
    ) -> None:
        """
        Args:
            ring: arranges that `waking.wake_some` is called soon.
        """
        self._node_id: Final = given.node_id
        self._groups, self._opened, self._find = hosting.running, hosting.opened, hosting.find
        self._has_group_with, self._key_of = hosting.has_group_with, hosting.key_of
        self.waking: Final = WakingLines(self._put_line, ring)
        self._peers, self._forwards, self._stores, self._book = peers, forwards, stores, book
        self._transport = given.transport
        self._announcer, self._counters = given.announcer, given.announcer.counters
        self._now, self._engine = clock.now, engine
        self._snapshot_traffic, self._versions = snapshot_traffic, versions
        self._seen: dict[NodeId, SeenRequests] = {}
        self._tracing = given.tracing
        self._parents: dict[NodeId, TraceParent] = {}  # of the next request of each peer

    # --- who is there -----------------------------------------------------------------------------

    def check_peer(self, peer: Identity) -> str | None:
        reason = self._reason_against(peer)
        if reason is not None:
            self._announcer.announce(PeerRefused(peer.node_id, reason))
        else:
            self._peers.introduced(peer.node_id, peer.settings)
            self._versions.introduced(peer.node_id, peer.incarnation)
        return reason

    def _reason_against(self, peer: Identity) -> str | None:
        # A member of a group that was led elsewhere may not be known yet, and a forgotten node may
        # come back. Both say where they are once they are let in.
        if (
            peer.node_id not in self._peers
            and not self._peers.is_watched(peer.node_id)
            and not self._book.has_forgotten(peer.node_id)
        ):
            return (
                f"unknown-node: node {peer.node_id} is in no address book here: name it in"
                " `addresses`, or call set_address"
            )
        # NB: an empty disk counts its starts from 1 again, so this comes first.
        if (reason := self._stores.check(peer.node_id, peer.store_id)) is not None:
            return reason
        newest = self._peers.newest_incarnation(peer.node_id)
        if peer.incarnation < newest:
            return (
                f"old-incarnation: start {peer.incarnation} of node {peer.node_id} speaks, but a"
                " newer start has been heard"
            )
        return None

    def connected(self, peer: NodeId) -> None:
        self._transport.retry_now(peer)
        self._book.greet(peer)
        self._versions.greet(peer)
        for group_id in self._peers.watchers(peer):
            group = self._groups.get(group_id)
            if group is not None:
                group.connected()

    def is_needed(self, peer: NodeId) -> bool:
        return self._peers.is_watched(peer) or self._has_group_with(peer)

    def unreachable(self, peer: NodeId) -> None:
        # NB: a node that has just started loses messages to the lane that is not open yet. That
        # does not concern requests, which have the other lane.
        if not self._transport.has_room(peer):
            self._forwards.lost(peer)
        for group_id in self._peers.watchers(peer):
            group = self._groups.get(group_id)
            if group is not None:
                group.inbox.put_peer(Unreachable(peer))

    async def forget_store(self, node_id: NodeId) -> None:
        """See `MultiRaftManager.forget_store`, which has checked that the store may be
        forgotten.
        """
        await self._stores.forget(node_id)
        self._seen.pop(node_id, None)
        self._forwards.lost(node_id)
        if node_id not in self._peers:
            return  # the node itself was forgotten
        self._peers.forget(node_id, self._now())
        # The peer introduces itself anew on new connections. Its own connections to this node end
        # when another store opens one.
        self._transport.remove_peer(node_id)
        self._transport.set_address(node_id, *self._book[node_id])

    # --- what they say ----------------------------------------------------------------------------

    def messages(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        if peer not in self._stores.known:
            self._hear_addresses(peer, envelopes)
            return
        with self._engine as (now, end):
            self._route(peer, envelopes, now, end)

    def _route(self, peer: NodeId, envelopes: Sequence[Envelope], now: Millis, end: float) -> None:
        counters = self._counters
        counters.messages_in += len(envelopes)
        for envelope in envelopes:
            key, message = envelope.group, envelope.message  # NB: to unpack it takes longer
            # NB: nearly all messages are of the core, and one look-up tells them from the others.
            if type(message) not in DELIVERY:
                self._take(peer, key, message)
                continue
            group = self._groups.get(key.group_id)
            if group is None or group.key != key:
                group = self._find(key)
            if group is None:
                self._miss(peer, key)
            elif not (
                (perf_counter() < end and group.driver.take_at_once(message, now))  # type: ignore[arg-type]  # it is of the core
                or group.inbox.put_message(message)  # type: ignore[arg-type]  # as above
            ):
                counters.messages_no_room += 1

    def _take(self, peer: NodeId, key: GroupKey, message: GroupMessage) -> None:
        """Take a message that is not of the core."""
        if isinstance(message, ForwardReply):
            self._forwards.answer(peer, message)
        elif isinstance(message, NodeAddress):
            self._book.hear(peer, message)
        elif isinstance(message, ClassVersion):
            self._versions.hear(peer, message)
        elif isinstance(message, Forward):
            self._hand_over(peer, key, self._find(key), message)
        elif isinstance(message, TraceParent):
            if self._tracing is not None:
                self._parents[peer] = message
        elif (group := self._find(key)) is None:
            self._miss(peer, key)
        elif isinstance(message, SnapshotReply):
            group.snapshot_replied(message)
        elif isinstance(message, Comparison):
            group.compared(message)

    def _miss(self, peer: NodeId, key: GroupKey) -> None:
        """Count a message for a group that is not here. If one side has the group from before it
        was begun anew, say so: neither takes anything from the other.
        """
        self._counters.messages_unknown_group += 1
        own = self._key_of(key.group_id)
        if own is None or own == key or not max(own, key).is_drawn:
            return
        old, new = (peer, self._node_id) if key < own else (self._node_id, peer)
        text = (
            f"node {old} has this group from before it was begun anew, and node {new} from after"
            f" that: stop node {old}, and have it join with a new directory (`trioraft recover"
            " --new-node`). Keep the old one"
        )
        self._announcer.announce_rarely(ReplicaMismatch(key.group_id, peer, text))

    def _hear_addresses(self, peer: NodeId, envelopes: Sequence[Envelope]) -> None:
        """Take only addresses and class versions from a peer whose store is not known yet. Neither
        depends on what the peer has on its disk, and both are sent at the first meeting.
        """
        for _, message in envelopes:
            if isinstance(message, NodeAddress):
                self._book.hear(peer, message)
            elif isinstance(message, ClassVersion):
                self._versions.hear(peer, message)

    def pulse(self, peer: NodeId, pulse: Pulse) -> None:
        if peer not in self._stores.known:
            return
        with self._engine as (now, end):
            for line in self._peers.receive(peer, pulse, now):
                group_id = line.group.group_id
                if group_id in self._groups and group_id not in self.waking:
                    self._put_line(peer, line, now if perf_counter() < end else None)
                else:
                    self.waking.put(peer, line)

    def _put_line(self, peer: NodeId, line: PulseLine, now: Millis | None = None) -> None:
        """Give a line to its group.

        Args:
            now: the group may take the line at once. None: it has to wait for its turn.
        """
        group = self._find(line.group)
        if group is None:
            self._miss(peer, line.group)
            self._peers.answer_unknown(peer, line)
        else:
            group.put_line(line_as_message(line, peer, self._node_id), now)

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
        # Without an answer the peer would offer the snapshot again and again, and take a place
        # among the streams each time.
        text = f"node {self._node_id} does not run {piece.group}"
        reply = SnapshotReply(
            piece.target, piece.source, piece.at, piece.sha256, SnapshotAnswer.REFUSED, 0, text
        )
        self._transport.send_vote(peer, (Envelope(piece.group, reply),))

    def _hand_over(
        self, peer: NodeId, key: GroupKey, group: RaftGroup | None, request: Forward
    ) -> None:
        """Give a request that a peer passed on to the group. The first copy of a request is always
        answered, with an error if need be; later copies are counted and dropped.
        """
        seen = self._seen.get(peer)
        if seen is None or seen.incarnation < request.incarnation:
            seen = self._seen[peer] = SeenRequests(request.incarnation)
        if seen.incarnation != request.incarnation or not seen.is_news(request.number):
            self._counters.messages_duplicate += 1
            return

        def reply(answer: ForwardReply) -> None:
            # NB: once the peer's store is forgotten, another store may speak for that node. Its
            # processes and requests are numbered from 1 again, so an old answer would be taken for
            # a new one.
            if self._seen.get(peer) is not seen:
                return
            self._counters.messages_out += 1
            if len(answer.body) > self._transport.payload_bytes_max:
                answer = unknown_reply(answer, "no frame could hold the answer")
            # NB: a peer that has just started may ask before this node has opened both lanes to it.
            send = (
                self._transport.send_append_entries
                if _reaches(self._transport, peer)
                else self._transport.send_vote
            )
            send(peer, (Envelope(key, answer),))

        stopped = self._opened.get(key.group_id) if group is None else None
        if stopped is not None and stopped.key == key and stopped.failure is not None:
            RemoteToken(request, reply, ()).fail(stopped.driver.stopped_error())
        elif group is None:
            RemoteToken(request, reply, ()).fail(
                GroupNotFoundError(f"node {self._node_id} runs no {key}")
            )
        elif request.kind is RequestKind.CODE_VERSION:
            kind = type(group.machine)
            version = newest_version(kind) if issubclass(kind, Replicated) else None
            RemoteToken(request, reply, ()).succeed(version)
        else:
            token = RemoteToken(
                request, reply, group.machine.declared_errors, trio.current_time(), self._announcer
            )
            if (
                request.kind is RequestKind.QUERY
                and group.machine.blocking
                and not self._forwards.serve_query(peer, request, token)
            ):
                return
            with self._continued(peer, request):
                group.hand_over(request.kind, request.payload, token, forwarded=True)

    def _continued(self, peer: NodeId, request: Forward) -> AbstractContextManager[None]:
        """Let the span of a request be the present one, if the peer has sent it before."""
        parent = self._parents.pop(peer, None) if self._parents else None
        if (
            self._tracing is None
            or parent is None
            or (parent.incarnation, parent.number) != (request.incarnation, request.number)
        ):
            return nullcontext()
        return self._tracing.continued(parent.span)
