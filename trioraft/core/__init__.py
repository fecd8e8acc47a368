"""One replica of one Raft group as a pure state machine, `Raft`.

Events go in, one `Ready` a turn comes out, and the caller carries it out. The whole loop::

    core = Raft(me, configuration, durable, now=clock(), **options)
    sequence = 0
    while True:
        events = inbox.wait(until=core.deadline)  # `TimePassed` comes last, when it is due
        now = clock()  # whole milliseconds
        for event in events:
            core.step(event, now)
        while core.has_ready:
            sequence += 1
            carry_out(core.take_ready(sequence))

`carry_out` does these things in this order. Each field of `Ready` says more:

1. Answer requests: `accepted`, `answered`, `refused`.
2. Hand `hard_state`, `me`, `install` and `entries` to the disk, as one write, and do not wait for
   it. Step `Persisted(sequence)` when the write is durable.
3. Send `messages` at once, and `after_write` when this write and all earlier ones are durable. In
   each heartbeat interval, send what `core.tell_commits` returns if `core.has_commit_to_tell`.
4. Give `restore` and then `committed` to the state machine. Step `Applied(index)` when it has
   applied them.
5. Begin `compaction`, `loads` and `send_snapshots`. Answer each load by one `EntriesLoaded`, each
   stream by one `SnapshotSent`.
6. Tell observers of `relief` and `mismatches`, and last of `role_change`.

What always holds:

- The same calls in the same order give the same outputs.
- A term has at most one leader. A replica votes once in a term, and the vote is durable before it
  counts.
- A leader commits an entry of its own term when a quorum holds it durably, and earlier entries
  along with it. A committed entry is never replaced.
- The state machine is given only entries that are committed, and durable on this replica's disk.
- Each request is answered exactly once, unless the replica stops (`Raft.waiting`).
- When safety is in danger, `step` raises `InvariantError`. The core must not be used after that.

How to read the files:

1. `_messages` (with the entries of the log) and `_events`: what goes in and what comes out.
2. `_configuration`, `_outline`, `_log`: the log, and who is in the group.
3. `_roles`, `_progress`, `_replica`: the state of a replica. `_config`: its limits and intervals.
4. `_raft`: `step`, the tables of what each role does with each event, and `take_ready`.
5. The rules of the protocol: `_election`, `_replication`, `_snapshots`, `_following`, `_reads`,
   `_membership`.

What is not here: Trio, threads, clocks, files, sockets and global randomness. Bytes of messages and
entries are in `wire`, the disk in `storage`, connections in `transport`. The real loop, the state
machine and the sessions of clients are in `group`; the liveness of nodes is in `manager`.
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
from ._raft import Raft as Raft
