"""All that a group knows of its node: `Host`, and the resources that the node's groups share.

`manager` implements the protocols.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

import attrs
import trio

from .._types import GroupId, GroupKey, Millis, NodeId
from ..core import Message, Timing, WallClock
from ..observe import Announcer, Counters
from ..sessions import Token
from ..wire import Comparison, RequestKind, SnapshotPiece, SnapshotReply
from ._scheduler import GroupScheduler

if TYPE_CHECKING:
    from ._replay import ReplayRecorder

_SHARE: Final = 100
"""After a comparison, a node pauses for this multiple of its cost."""


class QueryThreads:
    """The threads that a node provides for `query_stored`. Commands never need them.

    A state machine's first thread and its further ones have separate limits, so that a few state
    machines with many slow queries cannot delay the queries of the others.
    """

    def __init__(self, count: float) -> None:
        self.first: Final = trio.CapacityLimiter(count)
        self.further: Final = trio.CapacityLimiter(count)
        self.unlimited: Final = trio.CapacityLimiter(math.inf)
        """Replaces Trio's default limiter for a thread that holds one of the other two."""


@attrs.frozen
class ApplyThreads:
    """The worker threads that a node provides to its blocking state machines."""

    limiter: trio.CapacityLimiter
    patience: float
    """How many seconds a stopping group waits for its thread before abandoning it."""
    queries: QueryThreads = attrs.field(init=False)

    @queries.default
    def _make_query_threads(self) -> QueryThreads:
        return QueryThreads(self.limiter.total_tokens)


class ComparisonPace:
    """Limits the comparisons of all groups that a node leads to about 1 % of its time."""

    def __init__(self) -> None:
        self.places: Final = trio.CapacityLimiter(1)
        """A node computes one digest at a time."""
        self._next: Millis = 0

    def book(self, now: Millis, earliest: Millis, seconds: float) -> Millis:
        """Reserve time for a comparison of about `seconds`, and return when it may start."""
        # The reservation follows the previous one, regardless of `earliest`, so that one group's
        # delay does not postpone the others.
        turn = max(now, self._next)
        self._next = turn + round(_SHARE * 1000 * seconds)
        return max(turn, earliest)


class DeliveryError(Protocol):
    """Why the leader's last attempt to deliver a channel's messages has failed."""

    @property
    def error(self) -> str: ...

    @property
    def is_stopped(self) -> bool:
        """Whether the positions of the two groups do not match, which needs an operator."""


SendSnapshotPiece: TypeAlias = Callable[[SnapshotPiece], Awaitable[None]]
"""Sends one snapshot chunk on its transfer's connection."""


class SnapshotTraffic(Protocol):
    """The node's limits on snapshot transfers, and their connections."""

    @property
    def piece_bytes(self) -> int:
        """The size of one chunk of a snapshot file."""

    @property
    def reply_timeout(self) -> float:
        """Seconds to wait for the response to an offer or to the last chunk."""

    def outgoing(self, peer: NodeId) -> AbstractAsyncContextManager[None]:
        """Hold a slot for a transfer to `peer`. Entering waits for a free slot."""

    def peer_is_busy(self, peer: NodeId) -> None:
        """Briefly pause all transfers to `peer`, which has reported that it has no free slot."""

    def incoming(self) -> AbstractContextManager[bool]:
        """Hold a slot for an incoming transfer. Entering does not wait: it returns False, and holds
        nothing, if no slot is free.
        """

    def connect(self, peer: NodeId) -> AbstractAsyncContextManager[SendSnapshotPiece]:
        """Open a connection for one transfer attempt. The block gets a function that sends a chunk,
        within the node's snapshot bandwidth limit.

        Raises:
            TransportError: the peer is not connected or the connection broke. Any await in the
                block may raise this.
        """


class Host(Protocol):
    """The node, as its groups see it. The synchronous methods never block."""

    @property
    def node_id(self) -> NodeId: ...

    @property
    def timing(self) -> Timing: ...

    @property
    def election_timeout_max(self) -> Millis:
        """The longest election timeout of any node. An election that needs its vote may take that
        long.
        """

    @property
    def bound_until(self) -> Millis:
        """Until when lease promises from before this node's restart may still be in force."""

    @property
    def random(self) -> random.Random: ...

    @property
    def liveness(self) -> Mapping[NodeId, Millis]:
        """Until when each peer counts as live. The node updates this and the cores read it."""

    @property
    def wall_clock(self) -> WallClock: ...

    @property
    def counters(self) -> Counters: ...

    @property
    def announcer(self) -> Announcer: ...

    @property
    def forward_timeout(self) -> float:
        """The request timeout, in seconds."""

    @property
    def scheduler(self) -> GroupScheduler:
        """The scheduler that steps the groups."""

    def has_room(self) -> bool:
        """Whether the log can accept proposals."""

    def why_no_room(self) -> str:
        """Explain why the log cannot accept proposals, and what to do about it."""

    @property
    def apply_threads(self) -> ApplyThreads:
        """The threads that run blocking state machines."""

    @property
    def snapshot_traffic(self) -> SnapshotTraffic:
        """The limits on concurrency and bandwidth of snapshot transfers."""

    @property
    def snapshot_threads(self) -> trio.CapacityLimiter:
        """The threads that run users' snapshot code. They are separate so that hung snapshot code
        cannot block `apply`.
        """

    @property
    def snapshot_retry_interval(self) -> float:
        """Seconds before a failed snapshot is retried. Doubles with each consecutive failure, up to
        64 times this value.
        """

    @property
    def replay(self) -> ReplayRecorder | None:
        """Records which commands raised. None if the storage cannot keep that."""

    def loop_blocked(self, group_id: GroupId, code: str, seconds: float) -> None:
        """Report that the group's state machine blocked the event loop."""

    def set_log_memory(self, group_id: GroupId, size: int) -> None:
        """Report how many bytes of entries the group holds in memory."""

    def doubt(self, group_id: GroupId) -> None:
        """Ask the health monitor to examine a group whose callers are waiting without progress."""

    def exchange_changed(self, group_id: GroupId) -> None:
        """Report that the timers, messages or transactions of a group may have changed."""

    def now(self) -> Millis: ...

    def current_time(self) -> float:
        """Return the time on Trio's clock."""

    def next_sequence(self) -> int:
        """Return the next write sequence number."""

    def set_deadline(self, group_id: GroupId, deadline: Millis) -> None:
        """Call `Driver.poll` at `deadline`, replacing the group's previous deadline."""

    def watch(self, group_id: GroupId, nodes: frozenset[NodeId]) -> None:
        """Notify the group when one of `nodes` goes down or comes back. Replaces the old set."""

    @property
    def due_at_heartbeat(self) -> set[GroupId]:
        """Groups add themselves to get a `tell_commits` call before the next node heartbeat."""

    @property
    def written(self) -> set[GroupId]:
        """Groups add themselves when they write to their log, so that the node finds idle ones."""

    def send(self, key: GroupKey, messages: Sequence[Message]) -> None:
        """Send messages, in order."""

    @property
    def comparison_pace(self) -> ComparisonPace:
        """The rate limit on this node's divergence checks."""

    def send_comparison(self, key: GroupKey, message: Comparison) -> None:
        """Send a message of the divergence check. It may be lost."""

    def send_snapshot_reply(self, key: GroupKey, reply: SnapshotReply) -> None:
        """Send the response to a snapshot chunk. It may be lost."""

    def forward(
        self, peer: NodeId, key: GroupKey, kind: RequestKind, payload: bytes, token: Token
    ) -> None:
        """Forward a request to `peer`, without retries. `token` receives the result."""

    def reaches(self, node_id: NodeId) -> bool:
        """Whether the connection that carries requests to a peer is open, even if its queue is
        full.
        """

    def why_refused(self, node_ids: Iterable[NodeId]) -> str | None:
        """Explain why the handshake with one of these nodes is rejected, or return None."""

    def level_of(self, node_id: NodeId) -> int | None:
        """Return the feature level that a node last announced, or None if it never connected."""

    def level_in(self, group_id: GroupId, node_id: NodeId) -> int:
        """Return the feature level that a group's member is known to support."""

    @property
    def older_nodes(self) -> Mapping[NodeId, int]:
        """The peers that announced a lower feature level than this node's, with that level."""

    def with_older_code(self, group_id: GroupId, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Return those `nodes` whose code is known to lack the group's class version."""

    async def code_versions(self, group_id: GroupId) -> dict[NodeId, int | None]:
        """Return the newest class version that each member's code supports, or None if unknown."""

    def name_of(self, group_id: GroupId) -> str | None:
        """Return a named group's name, if this node knows it."""

    def lacks_command(self, target: GroupId | str, name: str) -> bool:
        """Whether this node knows the class of a group, and that has no such command."""

    def delivery_errors(self, group_id: GroupId) -> Mapping[str, DeliveryError]:
        """Return the last errors of a group's channels, by key. Only its leader has any."""

    def lock_error(self, group_id: GroupId) -> str | None:
        """Return why a locked group's leader cannot contact its coordinator, if it runs here."""

    def knows_address(self, node_id: NodeId) -> bool:
        """Whether a node's address is known. Always true for this node."""

    async def set_address(self, node_id: NodeId, address: str) -> None:
        """See `MultiRaftManager.set_address`."""

    def group_stopped(self, key: GroupKey) -> None:
        """Forget a stopped group: drop its route and deadline, and detach it from peers."""


async def pause(host: Host) -> None:
    """Sleep for a heartbeat interval before raising a rejection, so that a caller's tight retry
    loop cannot monopolize the event loop.
    """
    await trio.sleep(host.timing.heartbeat_interval / 1000)
