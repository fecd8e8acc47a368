"""What the parts of a replica work with.

`SnapshotTraffic` and `Host` are what a group needs of the node that runs it. The node (`manager`)
implements both. A group knows nothing else of its node. `Shared` has the host, and the objects of
the replica that most of its parts use.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Protocol, TypeAlias

import attrs
import trio

from .._machine import StateMachine
from .._types import GroupId, GroupKey, Millis, NodeId
from ..core import GroupConfig, Message, Raft, Timing, WallClock
from ..observe import Announcer, Counters
from ..sessions import Token
from ..storage import LogStorage
from ..wire import Comparison, RequestKind, SnapshotPiece, SnapshotReply
from ._scheduler import GroupScheduler

if TYPE_CHECKING:
    from ._applier import Applier, ApplyThreads
    from ._divergence import ComparisonPace
    from ._inbox import Inbox
    from ._nursery import Nursery
    from ._tracing import Tracing


SendSnapshotPiece: TypeAlias = Callable[[SnapshotPiece], Awaitable[None]]
"""Sends one piece on the connection of its stream."""


class SnapshotTraffic(Protocol):
    """The node's limits on snapshots that are sent and received, and the way out for their
    pieces.
    """

    @property
    def piece_bytes(self) -> int:
        """How many bytes of a snapshot's file go into one piece."""

    @property
    def reply_timeout(self) -> float:
        """Seconds to wait for the answer to an offer, or to the last piece."""

    def outgoing(self, peer: NodeId) -> AbstractAsyncContextManager[None]:
        """Hold one of the places for streams to `peer`. Entering waits until a place is free."""

    def peer_is_busy(self, peer: NodeId) -> None:
        """Note that `peer` had no room for a stream. All streams to it pause for a moment."""

    def incoming(self) -> AbstractContextManager[bool]:
        """Hold one of the places for streams to this node. Entering does not wait: it gives False
        if no place is free, and then no place is held.
        """

    def connect(self, peer: NodeId) -> AbstractAsyncContextManager[SendSnapshotPiece]:
        """Open a connection for one attempt to send a snapshot. The block gets the function that
        sends a piece, no faster than the node's bandwidth for snapshots allows.

        Raises:
            TransportError: the peer is not connected, or the connection broke. This may happen
                wherever the block waits.
        """


class Host(Protocol):
    """The node as its groups see it. Every call is synchronous and returns at once."""

    @property
    def node_id(self) -> NodeId: ...

    @property
    def timing(self) -> Timing: ...

    @property
    def election_timeout_max(self) -> Millis:
        """The longest election timeout of all nodes: an election may take as long as that of a node
        whose vote is needed.
        """

    @property
    def bound_until(self) -> Millis:
        """Until when promises may hold that replicas of this node gave before its start."""

    @property
    def random(self) -> random.Random: ...

    @property
    def liveness(self) -> Mapping[NodeId, Millis]:
        """Until when each peer counts as live. The node updates this, and the cores read it."""

    @property
    def wall_clock(self) -> WallClock: ...

    @property
    def counters(self) -> Counters: ...

    @property
    def announcer(self) -> Announcer: ...

    @property
    def tracing(self) -> Tracing | None:
        """Makes spans for requests. None: nothing is traced."""

    @property
    def forward_timeout(self) -> float:
        """Seconds within which requests are answered."""

    @property
    def engine(self) -> GroupScheduler:
        """What gives the groups their turns."""

    def has_room(self) -> bool:
        """False while the log cannot take proposals."""

    def why_no_room(self) -> str:
        """Say why the log cannot take proposals, and what to do about it."""

    @property
    def apply_threads(self) -> ApplyThreads:
        """The threads that blocking machines run in."""

    @property
    def snapshot_traffic(self) -> SnapshotTraffic:
        """The limits on when and how fast snapshots are streamed."""

    @property
    def snapshot_threads(self) -> trio.CapacityLimiter:
        """The threads that users' snapshot code runs in. They are separate, so that snapshot code
        that hangs does not hold up any `apply`.
        """

    @property
    def snapshot_retry_interval(self) -> float:
        """Seconds from a failed snapshot to the next try. Each further failure in a row doubles the
        time, up to 64 times the interval.
        """

    def loop_blocked(self, group_id: GroupId, code: str, seconds: float) -> None:
        """Report that code of the group's machine held up the event loop for so many seconds."""

    def set_log_memory(self, group_id: GroupId, size: int) -> None:
        """Report how many bytes of entries the group holds in memory."""

    def doubt(self, group_id: GroupId) -> None:
        """Have the node look whether this group is in trouble: callers wait, and nothing moves."""

    def now(self) -> Millis: ...

    def current_time(self) -> float:
        """Return the time on Trio's clock."""

    def next_sequence(self) -> int:
        """Return the number of this group's next write."""

    def set_deadline(self, group_id: GroupId, deadline: Millis) -> None:
        """Have the group look at the clock at `deadline` (`Driver.look`). This replaces the
        deadline that was set before.
        """

    def watch(self, group_id: GroupId, nodes: frozenset[NodeId]) -> None:
        """Have the group's inbox told when one of `nodes` goes down or comes back. This replaces
        the nodes that were watched before.
        """

    @property
    def due_at_pulse(self) -> set[GroupId]:
        """The groups to call `tell_commits` of before the next pulse. A group puts itself in."""

    def send(self, key: GroupKey, messages: Sequence[Message]) -> None:
        """Hand messages to the senders of their targets, in order."""

    @property
    def comparison_pace(self) -> ComparisonPace:
        """The limits on when this node may compare the replicas of one of its groups."""

    def send_comparison(self, key: GroupKey, message: Comparison) -> None:
        """Hand a message about the states of replicas to the sender of its target. The message may
        be lost.
        """

    def send_snapshot_reply(self, key: GroupKey, reply: SnapshotReply) -> None:
        """Hand the answer to a snapshot's pieces to the sender of its target. The answer may be
        lost.
        """

    def forward(
        self, peer: NodeId, key: GroupKey, kind: RequestKind, payload: bytes, token: Token
    ) -> None:
        """Pass a request on to `peer`, once. The token gets the answer."""

    def reaches(self, node_id: NodeId) -> bool:
        """Whether there is a connection to a peer on which requests can leave, even if it is full
        now.
        """

    def why_refused(self, node_ids: Iterable[NodeId]) -> str | None:
        """Return why one of these nodes and this one refuse each other; None: none does."""

    def level_of(self, node_id: NodeId) -> int | None:
        """Return the feature level that a node announced last; None if it has not been met."""

    @property
    def older_nodes(self) -> Mapping[NodeId, int]:
        """The peers that announced a lower feature level than this node's, with that level."""

    def with_older_code(self, group_id: GroupId, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Return those of `nodes` whose code is known to lack the version that a group uses."""

    async def code_versions(self, group_id: GroupId) -> dict[NodeId, int | None]:
        """Return the newest version in the code of each member of a group; None if unknown."""

    def knows_address(self, node_id: NodeId) -> bool:
        """Whether messages can be sent to a node. The address of this node is always known."""

    async def set_address(self, node_id: NodeId, address: str) -> None:
        """See `MultiRaftManager.set_address`."""

    def group_stopped(self, key: GroupKey) -> None:
        """Forget a group that has stopped: route nothing to it, do not wake it, and detach it from
        its peers.
        """


@attrs.frozen
class Shared:
    """What most parts of one replica use. The driver makes it."""

    key: GroupKey
    machine: StateMachine
    config: GroupConfig
    core: Raft
    applier: Applier
    log: LogStorage
    inbox: Inbox
    host: Host
    tasks: Nursery
    """Takes work that takes time, at any moment until the replica stops."""


async def pause(host: Host) -> None:
    """Wait for a heartbeat interval before a refusal is raised. Without that, a program that asks
    again at once would keep the event loop busy.
    """
    await trio.sleep(host.timing.heartbeat_interval / 1000)
