"""Durable state: what a node must still know after it was killed or lost its power.

For each group that is its term and vote, its log and its snapshots; for the node, who it is. The
main storage is `WalStorage`: one log for all groups, so that one sync covers what many of them
write. `FileStorage` has such a log for each group, in a directory of its own, and `MemoryStorage`
needs no disk.

How a write travels:

1. The driver of a group calls `LogStorage.write` with a sequence number and goes on.
2. `GroupLog` encodes the write as segments and puts them into the queue of the `Committer`.
3. The committer, a single task, makes one *batch* of what all groups have queued. It appends the
   batch to the newest log file and syncs the file.
4. The `Table`, which has a *row* for each group, applies the batch.
5. The group's `WriteListener` hears up to which number its writes are durable. Only now does the
   group send the vote or the acknowledgement that depends on them.

The loop of the committer::

    while True:
        wait until a group has queued a write
        batch = all that is queued; if that is too much, the groups take turns
        if the newest log file is full:
            begin a new file, with the table in it as its checkpoint
        append the batch to the newest file, and sync it
        apply the batch to the table
        tell each group the number of its last write in the batch

Invariants:

* A write is confirmed after its sync, never before (unless the user turns `sync_on_write` off).
  After a crash a write is there as a whole, or not at all.
* The table changes only by what was written to the log. A restart reads the same bytes and gets the
  same table.
* After a failed sync the log takes no more writes and confirms none. A full disk only delays them.
* A damaged group is refused: it neither votes nor acknowledges. The other groups go on.
* The tombstone of a removed replica stays, so a replica that may have voted never comes back under
  its old number.

How to read the files:

1. `_contract`: what the groups rely on. `_wal`: the log that joins the parts, and `WalStorage`.
2. `_committer`: the loop above. `_log_file`, `_segment`: the bytes that it writes.
3. `_metadata_index`, `_group_metadata`: what the log says of each group. `_recovery`: reading the
log at a start.
4. `_group_log`: one group's part of the log. `_group_files`, `_folder`: its own files.
5. `_cleaner`: keeping the log short. `_node_directory`: the lock and `node.toml`.
6. `_disk`, `_disk_thread`, `_disk_wrappers`: all file operations.
7. Beside all this: `_file_storage`, `_memory` (with a simulated disk that has faults), and
   `_inspection` and `_rebuild` for tools. `_legacy` migrates directories of an earlier format.

What is not here: when an entry is committed (`core`), what a snapshot contains and when one is made
(`group`), the encoding of a single entry (`wire`), the specification of the disk format
(``docs/disk.md``), and the tests that any storage must pass (`testing.storage_suite`).
"""

import typing as _typing
from importlib import import_module as _import_module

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
from ._memory import (
    DiskCall as DiskCall,
    MemoryStorage as MemoryStorage,
    SimulatedDisk as SimulatedDisk,
    SimulatedMount as SimulatedMount,
)
from ._wal import DirectoryStorage as DirectoryStorage, WalStorage as WalStorage

# Only the CLI needs `offline`, so its names are imported on first use.
_LAZY: _typing.Final = {
    "fill_group": ".offline._copies",
    "known_commit": ".offline._copies",
    "read_backup": ".offline._copies",
    "take_groups": ".offline._copies",
    "verify": ".offline._copies",
    "inspect_directory": ".offline._inspection",
    "make_directories": ".offline._new_directories",
    "Renewal": ".offline._rebuild",
    "at_work": ".offline._rebuild",
    "draw_incarnation": ".offline._rebuild",
    "has_copies": ".offline._rebuild",
    "members_of": ".offline._rebuild",
    "AtRestReport": ".offline._reports",
    "DirectoryReport": ".offline._reports",
    "Finding": ".offline._reports",
    "GroupReport": ".offline._reports",
    "LogFileReport": ".offline._reports",
    "SnapshotReport": ".offline._reports",
}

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
else:

    def __getattr__(name: str) -> object:
        if name == "__all__":  # `import *` includes the lazy names
            return [each for each in __dir__() if not each.startswith("_")]
        if name not in _LAZY:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = getattr(_import_module(_LAZY[name], __name__), name)
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *_LAZY})
