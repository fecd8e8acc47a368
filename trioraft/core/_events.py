"""The outputs and inputs of the core.

The output is a `Ready`, whose fields each state when they must be processed. `CoreStatus` describes
a replica for monitoring.

The inputs are events, one class per kind; messages from peers (`_messages`) are events too. The
core's state changes only when it is stepped with an event and the current time.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, TypeAlias

import attrs

from .._errors import RaftError
from .._types import EntryId, Index, Member, Millis, NodeId, Term
from ._configuration import Configuration, Target
from ._messages import Entry, EntryKind, InstallSnapshot, Message


class Role(Enum):
    """A replica's current Raft role."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@attrs.frozen
class HardState:
    """The current term and vote, which must be persisted together."""

    term: Term = 0
    vote: NodeId | None = None
    """The node voted for in `term`, or None."""


@attrs.frozen
class RoleChange:
    """The role, term or known leader has changed since the previous `RoleChange`."""

    role: Role
    term: Term
    leader: NodeId | None


@attrs.frozen
class Relief:
    """This leader's state machine has stalled, so it is transferring leadership to a voter that has
    applied more.
    """

    target: NodeId
    since: Millis
    """When the state machine last made progress, or received work after being idle."""


@attrs.frozen
class Mismatch:
    """This replica and a peer's are incompatible, and ignore each other's messages.

    The causes are a different genesis, implausibly distant terms, or a node that rejoins while its
    former replica is still a member.
    """

    node_id: NodeId
    """The other node."""
    text: str
    """A description of the problem and its remedy."""
    until: Millis
    """When this report expires, unless the mismatch is detected again."""


@attrs.frozen
class LoadEntries:
    """A request to read evicted entries from the local disk. Completed by one `EntriesLoaded`."""

    reader: NodeId | None
    """The member that the entries will be sent to, or None if they will be applied locally."""
    first: Index
    last: Index
    """The last index needed. Unless this replica is the leader, all entries up to it are committed.
    They were durable when they were evicted.
    """
    bytes_max: int
    """Maximum payload to read. At least one entry is always read."""


@attrs.frozen
class SendSnapshot:
    """A request to stream the snapshot to a member that is new, needs compacted entries or has
    diverged (`StateWanted`). Completed by one `SnapshotSent`.
    """

    target: Member
    term: Term
    """The leader's term, which every chunk of the stream carries."""
    at: EntryId
    """This replica's latest snapshot. If a newer one is taken meanwhile, it may be sent instead."""
    covers: Index = 0
    """For a new replica: first take a snapshot that includes this index, unless `at` does."""


@attrs.frozen
class Compaction:
    """A request to discard a prefix of the log."""

    snapshot: EntryId
    """The latest snapshot, which is durable. Older ones are needed only by transfers that are still
    reading them.
    """
    start: EntryId
    """Entries at or below this position will not be requested again. Never above `snapshot`."""
    commit: Index
    """The commit index, stored as a hint for the next startup."""


# NB: not frozen, because one is built for every batch of steps. Treat it as immutable.
@attrs.define
class Ready:
    """The output of a batch of steps. The caller must process all of it, exactly once."""

    sequence: int = 0
    """The sequence number of the write of `hard_state`, `me`, `install` and `entries`, or 0 if
    there is nothing to write.
    """

    hard_state: HardState | None = None
    """Write atomically with `entries`."""

    me: Member | None = None
    """Write together with `hard_state`: this replica's identity with its new replica number."""

    install: InstallSnapshot | None = None
    """Write before `entries`: the log now starts after this snapshot, whose file is already
    complete and durable. If the log contains the snapshot's last entry with the same term, the
    entries after it are kept. Otherwise the log becomes empty.
    """

    entries: tuple[Entry, ...] = ()
    """Write to the log. The first entry replaces everything at and above its index."""

    messages: tuple[Message, ...] = ()
    """Send immediately, in order. These do not depend on the local write (dissertation 10.2.1)."""

    after_write: tuple[Message, ...] = ()
    """Send only after *every* write of this group so far, including this Ready's, is durable. These
    messages assert that it is.
    """

    restore: EntryId | None = None
    """Restore the state machine from this snapshot before applying `committed`. Its installation is
    durable. Step `Applied` when done.
    """

    committed: tuple[Entry, ...] = ()
    """Apply in order, possibly later. These entries are committed and locally durable. Step
    `Applied` when done.
    """

    loads: tuple[LoadEntries, ...] = ()
    """Read from the local log, possibly later."""

    compaction: Compaction | None = None
    """Pass to storage at any time after `entries`."""

    send_snapshots: tuple[SendSnapshot, ...] = ()
    """Start these snapshot transfers, possibly later."""

    accepted: tuple[tuple[Any, EntryId], ...] = ()
    """The token and log position of each proposal or membership change that this leader has
    appended. They are not committed yet.
    """

    answered: tuple[tuple[Any, Any], ...] = ()
    """The token and result of each other request that has completed."""

    refused: tuple[tuple[Any, RaftError], ...] = ()
    """The token and error of each failed request. A rejected proposal is not in any log. A
    membership change may be partly done, in which case its error says so.
    """

    relief: Relief | None = None
    """Report to observers."""

    mismatches: tuple[Mismatch, ...] = ()
    """Report to observers with rate limiting: a mismatch is detected repeatedly while it lasts."""

    role_change: RoleChange | None = None
    """Report to observers, after everything else."""


@attrs.frozen
class CoreStatus:
    """A point-in-time view of a replica's state."""

    role: Role
    term: Term
    vote: NodeId | None
    """The node voted for in `term`, or None."""
    leader: NodeId | None
    start: EntryId
    """The position just before the first entry of the log."""
    last: EntryId
    snapshot: EntryId
    """The latest snapshot on this replica's disk, or 0@0 if there is none."""
    memory_bytes: int
    """Approximate memory used by entries, in bytes."""
    persisted_index: Index
    commit_index: Index
    me: Member
    """This node and its replica number. The number is also `NOTHING` while it is still unknown."""
    configuration: Configuration
    """The latest configuration in the log."""
    is_removed: bool
    """Whether this replica knows, from a peer or from its log, that it was removed."""
    transfer_target: NodeId | None
    """Leader only: the target of the leadership transfer in progress."""
    match: dict[NodeId, Index]
    """Leader only: each member's match index. Empty in other roles."""
    applied: dict[NodeId, Index]
    """Leader only: the applied index that each other member last reported. Empty in other roles."""
    mismatches: dict[NodeId, str]
    """The text of each current `Mismatch`, by node."""


@attrs.define
class TimePassed:
    """`now` may have reached the core's `deadline`. Stepping this early is harmless."""


@attrs.define
class Propose:
    """Append a command. The next Ready has `token` in `accepted` or `refused`."""

    token: Any
    """An opaque value by which the caller identifies the result."""
    payload: bytes
    kind: EntryKind = EntryKind.COMMAND


@attrs.define
class ChangeMembers:
    """Change the group's membership, in one or more steps. The leader starts each step when the
    previous one is committed. New voters that are not yet members join as learners, and are
    promoted when they have caught up.

    Resolved exactly once, in:

    - `Ready.accepted`, when the entry with the target configuration is appended;
    - `Ready.answered`, with the configuration's index, if it already equals the target; or
    - `Ready.refused`.
    """

    token: Any
    target: Target
    expect: Index | None = None
    """Reject the change unless this is the current `Configuration.index`. None skips the check."""


@attrs.define
class TransferLeadership:
    """Transfer leadership. Resolved exactly once: in `Ready.answered` (with None) when this replica
    is no longer the leader, or in `Ready.refused`.
    """

    token: Any
    target: NodeId | None = None
    """None picks the live voter that could start serving requests soonest."""


@attrs.define
class Read:
    """Request a read index (dissertation 6.4): state applied up to that index reflects every write
    acknowledged so far. One event serves many callers.

    Each token is resolved exactly once: in `Ready.answered` (with the index) after a quorum has
    confirmed this leader, or in `Ready.refused`.
    """

    tokens: list[Any]


@attrs.define
class Persisted:
    """All writes of this group numbered up to `sequence` are durable."""

    sequence: int


@attrs.define
class Applied:
    """The state machine has applied everything up to `index`."""

    index: Index


@attrs.define
class EntriesLoaded:
    """The result of a `LoadEntries`. There is exactly one per load, and it may arrive late."""

    load: LoadEntries
    entries: tuple[Entry, ...]
    """Consecutive entries from `load.first`: as many as fit the load's limits, and at least one.
    Empty if the log no longer has them.
    """


@attrs.define
class SnapshotTaken:
    """A complete snapshot is durable on the local disk, so the log can be compacted."""

    at: EntryId
    """The last entry included in the snapshot."""
    is_required: bool = False
    """Discard at least the first entry, so that a new replica gets a snapshot, and no replay."""


@attrs.define
class SnapshotSent:
    """The result of a `SendSnapshot`. There is exactly one per transfer."""

    target: Member
    at: EntryId
    """The snapshot that was sent."""
    arrived: bool
    """True if the target received the whole snapshot; it then sends its own response. False if the
    transfer ended early for any reason.
    """
    is_unavailable: bool = False
    """There is no snapshot for a new replica, and none can be taken, so it gets the log."""


@attrs.define
class WentAstray:
    """This replica's state machine has diverged from the majority. It must be replaced from another
    member's snapshot, even one that adds nothing to the log.

    Until a snapshot is restored, the replica remains a full member, but becomes leader only if no
    other voter can.
    """

    is_withdrawn: bool = False
    """Undoes an earlier event: the state machine continues with its own state."""


@attrs.define
class LeaderWanted:
    """Callers are waiting for a leader. A voter that has just been reopened requests an election.

    A replica that has no leader and cannot campaign polls the voters. This is the only way for a
    learner to discover that it missed the leader's `Attach`, or its own removal.
    """


@attrs.define
class StateWanted:
    """A diverged member requests the latest snapshot, while log replication to it continues. The
    only response, if any, is the transfer itself.
    """

    target: Member


@attrs.define
class TrimMemory:
    """The node's log cache is full: keep at most `bytes_max` bytes of evictable entries."""

    bytes_max: int


@attrs.define
class PeerDown:
    """The node is no longer live: ``liveness[node_id] <= now``."""

    node_id: NodeId


@attrs.define
class PeerUp:
    """The node is live again, or it restarted without being seen as down. A leader sends it
    whatever it is missing.
    """

    node_id: NodeId
    restarted: bool = True
    """The node may be a new process, which has lost its commit indexes. False only if it is known
    to be the same process.
    """


@attrs.define
class Unreachable:
    """Messages to the node may have been lost to a queue overflow or a broken connection. The
    leader goes back to probing it.
    """

    node_id: NodeId


@attrs.define
class DiskSpace:
    """The node's disk has become full, or has space again. While it is full, the replica does not
    append, vote or campaign, and a leader steps down.
    """

    available: bool


@attrs.define
class Campaign:
    """Start a pre-vote immediately. Peers that have a leader reject it as usual. Used for newly
    bootstrapped groups and in tests.
    """


Request: TypeAlias = Propose | ChangeMembers | TransferLeadership
"""A request identified by its `token`. It is resolved exactly once, unless the replica stops."""

Event: TypeAlias = (
    Message
    | TimePassed
    | Propose
    | ChangeMembers
    | TransferLeadership
    | Read
    | Persisted
    | Applied
    | EntriesLoaded
    | SnapshotTaken
    | SnapshotSent
    | WentAstray
    | LeaderWanted
    | StateWanted
    | TrimMemory
    | PeerDown
    | PeerUp
    | Unreachable
    | DiskSpace
    | Campaign
)
