"""The node as its groups see it.

`Node` implements the `Host` interface, through which a group reaches the clock, peers, storage,
transport and shared limits. `LogMemory` bounds the memory used by the log entries of all groups.
Outgoing messages pass through `_dispatcher`, and incoming ones through `_router`.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import (
    Callable,
    Iterable,
    Mapping,
)
from typing import Final

import trio

from .._errors import (
    BusyError,
    EntryTooLargeError,
    GroupStoppedError,
)
from .._types import DIRECTORY, GroupId, GroupKey, Millis, NodeId
from ..core import (
    TrimMemory,
)
from ..group import (
    ApplyThreads,
    ComparisonPace,
    DeliveryError,
    Driver,
    GroupScheduler,
    ReplayRecorder,
)
from ..replicated import Command, Replicated
from ..sessions import Token
from ..storage import DirectoryStorage
from ..wire import (
    Comparison,
    Envelope,
    RequestKind,
    SnapshotReply,
    TraceParent,
)
from ._address_book import AddressBook
from ._clock import NodeClock
from ._config import NodeContext, time_of
from ._dispatcher import Dispatcher
from ._forwards import Forwards
from ._hosting import classes_of
from ._lease_promise import LeasePromise
from ._load import LoadGauge
from ._peers import Peers
from ._responses import reaches
from ._router import REFUSALS
from ._snapshot_traffic import NodeSnapshotTraffic
from ._ticker import DeadlineQueue, LoopWatch
from ._versions import CodeVersions
from .admin._monitor import HealthMonitor
from .placement._directory import Directory


class Node:
    """Implements `Host`. All methods are synchronous."""

    def __init__(
        self,
        given: NodeContext,
        groups: dict[GroupId, Driver],
        *,
        clock: NodeClock,
        deadlines: DeadlineQueue,
        peers: Peers,
        watch: LoopWatch,
        forwards: Forwards,
        book: AddressBook,
        promise: LeasePromise,
        monitor: HealthMonitor,
        due_at_heartbeat: set[GroupId],
        written: set[GroupId],
        versions: CodeVersions,
        exchange_changed: Callable[[GroupId], None],
        delivery_errors: Callable[[GroupId], Mapping[str, DeliveryError]],
        lock_error: Callable[[GroupId], str | None],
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
        self.load: Final = LoadGauge()
        self.replay: Final = (
            ReplayRecorder(storage.replay_file, time_of(config.accept_replay_before), announcer)
            if isinstance(storage, DirectoryStorage)
            else None
        )
        dispatcher = Dispatcher(transport, peers, announcer.counters, self.load, self.replay)
        self.scheduler: Final = GroupScheduler(clock.now, dispatcher)
        self.send = dispatcher.send
        self._log_memory = LogMemory(config.log_memory_bytes_max, self._trim)
        self.set_log_memory = self._log_memory.set
        self.comparison_pace: Final = ComparisonPace()
        self.counters: Final = announcer.counters
        self.liveness: Final[Mapping[NodeId, Millis]] = peers.liveness
        self._groups, self._classes = groups, classes_of(given.placement)
        self._deadlines, self._peers, self._forwards = deadlines, peers, forwards
        self._storage, self._transport = storage, transport
        self.now, self.wall_clock = clock.now, clock.wall
        self.current_time = clock.current_time
        self.next_sequence = storage.next_sequence
        self.set_deadline = deadlines.set
        self.watch = peers.watch
        self.due_at_heartbeat: Final = due_at_heartbeat
        self.written: Final = written
        self.set_address = book.set
        self.loop_blocked = watch.blocked_by
        self.doubt = monitor.doubt
        self.exchange_changed = exchange_changed
        self.delivery_errors, self.lock_error = delivery_errors, lock_error
        self._monitor = monitor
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
            return f"the disk of node {self.node_id} is full: writes resume when space is freed"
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
        # NB: the transport would drop an oversized request and report a loss, which would make the
        # outcome of all other requests to that peer unknown.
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
                    f"{text}: reduce the request rate, or raise queue_bytes_max and"
                    " queue_messages_max of the transport"
                )
            )
            return
        request = self._forwards.add(
            peer, self._groups[key.group_id], kind, payload, token, trio.current_time()
        )
        if request is not None:
            self.counters.forwards += 1
            if self.tracing is not None and (spans := self.tracing.parents(token)):
                parent = TraceParent(request.incarnation, request.number, spans)
                self._transport.send_append_entries(peer, (Envelope(key, parent),))
            self._transport.send_append_entries(peer, (Envelope(key, request),))
            if kind is RequestKind.QUERY and self._groups[key.group_id].machine.blocking:
                send = self._transport.send_append_entries
                self._forwards.cancel_later(
                    peer, request, lambda cancel: send(peer, (Envelope(key, cancel),))
                )

    def reaches(self, node_id: NodeId) -> bool:
        return reaches(self._transport, node_id)

    def why_refused(self, node_ids: Iterable[NodeId]) -> str | None:
        peers = self._transport.statistics().peers
        for node_id in sorted(peers.keys() & node_ids):
            refusal = peers[node_id].last_refusal or ""
            if not peers[node_id].connected_lanes and refusal.partition(":")[0] in REFUSALS:
                return f"node {node_id} is not connected: {refusal}"
        return None

    def level_in(self, group_id: GroupId, node_id: NodeId) -> int:
        level, replica = self.level_of(node_id) or 0, self._groups.get(DIRECTORY)
        if replica is None or node_id == self.node_id or not isinstance(replica.machine, Directory):
            return level
        return max(level, replica.machine.level_shown(group_id, node_id))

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

    def name_of(self, group_id: GroupId) -> str | None:
        group = self._groups.get(DIRECTORY)
        directory = None if group is None else group.machine
        row = directory.groups.get(group_id) if isinstance(directory, Directory) else None
        return None if row is None else row["name"]

    def lacks_command(self, target: GroupId | str, name: str) -> bool:
        kind = self._class_of(target)
        if kind is None or not issubclass(kind, Replicated):
            return False
        return not isinstance(kind._trioraft_methods.get(name), Command)

    def _class_of(self, target: GroupId | str) -> type | None:
        """Return the class of a group that runs here, or of a named group that could."""
        group, row = self._groups.get(DIRECTORY), None
        if group is not None and isinstance(directory := group.machine, Directory):
            target = directory.names.get(target, target) if isinstance(target, str) else target
            row = None if isinstance(target, str) else directory.groups.get(target)
        if not isinstance(target, str) and (group := self._groups.get(target)) is not None:
            return type(group.machine)
        return None if row is None else self._classes.get(row["class_name"])

    def knows_address(self, node_id: NodeId) -> bool:
        return node_id == self.node_id or node_id in self._peers

    def group_stopped(self, key: GroupKey) -> None:
        self._groups.pop(key.group_id, None)
        self._deadlines.forget(key.group_id)
        self._monitor.group_stopped(key.group_id)
        self.set_log_memory(key.group_id, 0)
        self._peers.detach(key)


class LogMemory:
    """Bounds the memory used by the log entries of all groups.

    Each group reports its size when it changes. Above the limit, the least recently changed groups
    are asked to evict entries that they can reload from disk. No operation scans all groups.
    """

    def __init__(self, bytes_max: int, trim: Callable[[GroupId], None]) -> None:
        """
        Args:
            trim: asks a group to evict entries. The group reports its new size later.
        """
        self._bytes_max, self._trim = bytes_max, trim
        self._sizes: OrderedDict[GroupId, int] = OrderedDict()
        self._asked: dict[GroupId, int] = {}
        self.total = 0
        """Bytes of log entries in memory, over all groups."""
        self._owed = 0  # the part of `total` whose eviction is pending

    def set(self, group_id: GroupId, size: int) -> None:
        """Record that a group now holds `size` bytes. A size of 0 stops tracking it."""
        self._forget(group_id)
        if size:
            self._sizes[group_id] = size
            self.total += size
        while self.total - self._owed > self._bytes_max and self._sizes:
            asked, its_size = self._sizes.popitem(last=False)
            # NB: do not ask again until the group reports a new size. Entries that are not durable
            # yet cannot be evicted.
            self._asked[asked] = its_size
            self._owed += its_size
            self._trim(asked)

    def _forget(self, group_id: GroupId) -> None:
        size = self._sizes.pop(group_id, None)
        if size is None:
            size = self._asked.pop(group_id, 0)
            self._owed -= size
        self.total -= size
