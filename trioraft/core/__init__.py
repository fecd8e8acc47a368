"""One replica of one Raft group, as a deterministic state machine without I/O: `Raft`.

As in etcd/raft, the caller steps the core with events, takes a `Ready`, and processes it::

    core = Raft(me, configuration, durable, now=clock(), **options)
    sequence = 0
    while True:
        events = inbox.wait(until=core.deadline)  # `TimePassed` comes last, when it is due
        now = clock()  # integer milliseconds
        for event in events:
            core.step(event, now)
        while core.has_ready:
            sequence += 1
            process(core.take_ready(sequence))

`process` does the following, in order. The fields of `Ready` have the details.

1. Resolve requests: `accepted`, `answered`, `refused`.
2. Submit `hard_state`, `me`, `install` and `entries` to storage as one write, without waiting for
   it. Step `Persisted(sequence)` when the write is durable.
3. Send `messages` immediately, and `after_write` once this write and all earlier ones are durable.
   In each heartbeat interval, if `core.has_commit_to_tell`, send the result of `core.tell_commits`.
   Optionally, while callers wait for entries to be applied, send `core.request_commit()`.
4. Pass `restore` and then `committed` to the state machine. Step `Applied(index)` when it has
   applied them.
5. Start `compaction`, `loads` and `send_snapshots`. Complete each load with one `EntriesLoaded`,
   and each snapshot transfer with one `SnapshotSent`.
6. Notify observers of `relief` and `mismatches`, and finally of `role_change`.

Invariants:

- The same sequence of calls produces the same outputs.
- A term has at most one leader. A replica votes once per term, and a vote counts only when it is
  durable.
- A leader commits an entry of its own term once a quorum has it durably, and earlier entries with
  it. A committed entry is never overwritten.
- The state machine receives only entries that are committed and locally durable.
- Every request is resolved exactly once, unless the replica stops (`Raft.waiting`).
- If safety is at risk, `step` raises `InvariantError`, and the core must not be used again.

Groups send no periodic heartbeats. Each node sends one *node heartbeat* per peer for all its
groups, and a follower that relies on it is called *attached* (`_following`).

Comments write E for the election timeout and H for the heartbeat interval. "Paper" is the extended
Raft paper, and "dissertation" is Ongaro's.

Suggested reading order:

1. `_messages` and `_events`: log entries, inputs and outputs.
2. `_configuration`, `_outline`, `_log`: membership and the log.
3. `_roles`, `_progress`, `_replica`: a replica's state. `_config`: its limits and timeouts.
4. `_raft`: `step`, the per-role handler tables, and `take_ready`.
5. The protocol: `_election`, `_replication`, `_snapshots`, `_following`, `_reads`, `_membership`,
   `_promotion`.
6. `_fast_path`: cheaper equivalents of the most common steps.

This package uses no Trio, threads, clocks, files, sockets or global randomness. Encoding is in
`wire`, persistence in `storage`, networking in `transport`, the real loop in `group`, client
sessions in `sessions`, and node liveness in `manager`.
"""

from ._config import (
    ENTRY_BYTES_LIMIT as ENTRY_BYTES_LIMIT,
    GroupConfig as GroupConfig,
    Timing as Timing,
    WallClock as WallClock,
)
from ._configuration import (
    BadConfigurationError as BadConfigurationError,
    Configuration as Configuration,
    Target as Target,
    decode_configuration as decode_configuration,
    encode_configuration as encode_configuration,
    has_quorum as has_quorum,
)
from ._deprecated import Terms as Terms
from ._election import (
    age_of as age_of,
    why_behind as why_behind,
    why_no_leader as why_no_leader,
    why_not_committed as why_not_committed,
)
from ._events import (
    Applied as Applied,
    Campaign as Campaign,
    ChangeMembers as ChangeMembers,
    Compaction as Compaction,
    CoreStatus as CoreStatus,
    DiskSpace as DiskSpace,
    EntriesLoaded as EntriesLoaded,
    Event as Event,
    HardState as HardState,
    LeaderWanted as LeaderWanted,
    LoadEntries as LoadEntries,
    Mismatch as Mismatch,
    PeerDown as PeerDown,
    PeerUp as PeerUp,
    Persisted as Persisted,
    Propose as Propose,
    Read as Read,
    Ready as Ready,
    Relief as Relief,
    Request as Request,
    Role as Role,
    RoleChange as RoleChange,
    SendSnapshot as SendSnapshot,
    SnapshotSent as SnapshotSent,
    SnapshotTaken as SnapshotTaken,
    StateWanted as StateWanted,
    TimePassed as TimePassed,
    TransferLeadership as TransferLeadership,
    TrimMemory as TrimMemory,
    Unreachable as Unreachable,
    WentAstray as WentAstray,
)
from ._fast_path import (
    acknowledge as acknowledge,
    append as append,
    commit as commit,
    follows as follows,
    is_open as is_open,
    is_steady as is_steady,
    note_applied as note_applied,
    persisted as persisted,
    serve_commit_request as serve_commit_request,
    take as take,
    take_committed as take_committed,
    take_messages as take_messages,
    trim_memory as trim_memory,
)
from ._log import Durable as Durable
from ._membership import why_not_changed as why_not_changed
from ._messages import (
    DELIVERY as DELIVERY,
    AppendEntries as AppendEntries,
    AppendEntriesReply as AppendEntriesReply,
    Attach as Attach,
    AttachRefused as AttachRefused,
    CommitNotice as CommitNotice,
    CommitRequest as CommitRequest,
    Committed as Committed,
    Delivery as Delivery,
    Detach as Detach,
    Entry as Entry,
    EntryKind as EntryKind,
    Heartbeat as Heartbeat,
    HeartbeatReply as HeartbeatReply,
    InstallSnapshot as InstallSnapshot,
    Message as Message,
    OtherGroup as OtherGroup,
    PreVote as PreVote,
    PreVoteReply as PreVoteReply,
    Removed as Removed,
    RequestVote as RequestVote,
    RequestVoteReply as RequestVoteReply,
    TimeoutNow as TimeoutNow,
)
from ._outline import Outline as Outline
from ._promotion import (
    receiving_learners as receiving_learners,
    why_not_promoted as why_not_promoted,
)
from ._raft import Raft as Raft
