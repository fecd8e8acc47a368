"""Durable state: each group's term, vote, log and snapshots, and the identity of the node.

`WalStorage`, the default, has one write-ahead log for all groups, so one sync covers the writes of
many groups. `FileStorage` has a separate log for each group. `MemoryStorage` runs on a simulated
disk.

The path of a write:

1. A group's driver calls `LogStorage.write` with a sequence number, and does not wait.
2. `GroupLog` encodes the write as *segments* (typed records that each concern one group), and
   queues them with the `Committer`.
3. The committer task combines all queued segments into one *batch*, appends it to the newest log
   file, and syncs the file. If that file is full, it first starts a new one with a *checkpoint*: a
   copy of the metadata of all groups, which makes older files removable.
4. The batch is applied to the `MetadataIndex`, which holds each group's metadata in memory.
5. The write is *confirmed*: the group's `WriteListener` receives the highest durable sequence
   number. Only then does the group send the vote or acknowledgement that depends on the write.

Invariants:

* A write is confirmed only after its sync, unless `sync_on_write` is off. Writes are atomic.
* The metadata index changes only by applying batches from the log, so a restart rebuilds the same
  index.
* After a failed sync, the log accepts and confirms no more writes. A full disk only delays them.
* A corrupt group does not start, so it cannot vote or acknowledge. Other groups keep running.
* A removed replica leaves a permanent tombstone, so a replica that may have voted never rejoins
  under its old replica number.

The modules, in reading order:

1. `_contract`: the interfaces. `_wal`: `WalStorage`, which connects the parts below.
2. `_committer`: the write loop. `_log_file`, `_segment`: the encodings (see ``docs/disk.md``).
3. `_metadata_index`, `_group_metadata`: the in-memory state. `_recovery`: rebuilds it at startup.
4. `_group_log`: one group's view of the log. `_group_files`, `_folder`, `_segment_files`,
   `_snapshot_files`: the files in a group's directory.
5. `_cleaner`: reclaims space. `_node_directory`, `_base_dir`: the lock and ``node.toml``.
   `_idle_file`, `_resume_markers`: which groups a node opens when it starts. `_replay_file`: which
   commands raised. `_set_aside`: the files and the journal of repairs.
6. `_disk`, `_disk_thread`, `_disk_wrappers`: all file operations.
7. `_file_storage`, `_memory`: the other two storages, and the simulated disk.
8. `_legacy`: migration from an earlier format. `offline`: inspection and forced recovery.

Entries are encoded by `wire`, and snapshots are taken by `group`. The contract tests for any
storage are in `testing.storage_suite`.
"""

import typing as _typing

from .. import _lazy
from .._types import GroupKey as GroupKey, Member as Member
from ._base_dir import locate as locate
from ._contract import (
    EVERY_NUMBER as EVERY_NUMBER,
    GroupRecord as GroupRecord,
    LogStorage as LogStorage,
    MultiRaftStorage as MultiRaftStorage,
    NodeRecord as NodeRecord,
    PeerRecord as PeerRecord,
    RecoveredGroup as RecoveredGroup,
    SnapshotReader as SnapshotReader,
    SnapshotStorage as SnapshotStorage,
    SnapshotWriter as SnapshotWriter,
    StorageConfig as StorageConfig,
    WriteListener as WriteListener,
)
from ._disk import (
    Disk as Disk,
    DiskFile as DiskFile,
    NoSpaceError as NoSpaceError,
    RealDisk as RealDisk,
)
from ._file_storage import FileStorage as FileStorage
from ._idle_file import is_idle as is_idle
from ._memory import (
    DiskCall as DiskCall,
    MemoryStorage as MemoryStorage,
    SimulatedDisk as SimulatedDisk,
    SimulatedMount as SimulatedMount,
)
from ._replay_file import ReplayFile as ReplayFile, Run as Run
from ._set_aside import (
    REMEMBERED_SECONDS as REMEMBERED_SECONDS,
    Repair as Repair,
    SetAside as SetAside,
)
from ._wal import (
    DirectoryStorage as DirectoryStorage,
    WalStorage as WalStorage,
    set_aside_of as set_aside_of,
)

if _typing.TYPE_CHECKING:
    from .offline._copies import (
        fill_group as fill_group,
        known_commit as known_commit,
        read_backup as read_backup,
        take_groups as take_groups,
        verify as verify,
    )
    from .offline._inspection import inspect_directory as inspect_directory
    from .offline._new_directories import make_directories as make_directories
    from .offline._rebuild import (
        Renewal as Renewal,
        at_work as at_work,
        draw_incarnation as draw_incarnation,
        has_copies as has_copies,
        members_of as members_of,
    )
    from .offline._reports import (
        AtRestReport as AtRestReport,
        DirectoryReport as DirectoryReport,
        Finding as Finding,
        GroupReport as GroupReport,
        LogFileReport as LogFileReport,
        SnapshotReport as SnapshotReport,
    )

# Only the CLI needs `offline`.
_lazy.export(
    globals(),
    {
        ".offline._copies": "fill_group known_commit read_backup take_groups verify",
        ".offline._inspection": "inspect_directory",
        ".offline._new_directories": "make_directories",
        ".offline._rebuild": "Renewal at_work draw_incarnation has_copies members_of",
        ".offline._reports": (
            "AtRestReport DirectoryReport Finding GroupReport LogFileReport SnapshotReport"
        ),
    },
)
