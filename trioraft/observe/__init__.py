"""Events, counters and instrumentation hooks of a node.

A component creates an event, such as `RoleChanged`, and passes it to `Announcer.announce`. The
announcer logs it to ``trioraft.node``, with the event object in the record's `trioraft_event`
attribute, and then calls `Instrument.on_event` on each instrument given to `open_manager`.

Invariants:

- Events are immutable and never contain the payload of a command, query or result.
- Instruments run sequentially on the event loop, before `announce` returns. Their exceptions are
  logged, counted and otherwise ignored.
- Each node has one `Counters` object, and counters never decrease.
- Repeated log records are limited to one per minute and subject (`Repeats`). Other layers use the
  same rate limiter.

`_events` defines all of the above, and `Observable`, a value that tasks can wait on. `_escaping`
escapes control characters in the library's log records. `_naming` replaces the ids of named groups
by their names, in events, log records and reports.

For current state, see `NodeStatus` in `manager` and `GroupStatus` in `group`. Connection statistics
are in `transport`.
"""

from ._escaping import escape_logs
from ._events import (
    Announcer as Announcer,
    CallsDelayed as CallsDelayed,
    CertificateExpires as CertificateExpires,
    CertificatesRefused as CertificatesRefused,
    Counters as Counters,
    DigestFailed as DigestFailed,
    DiskSpaceChanged as DiskSpaceChanged,
    Event as Event,
    EventLoopBlocked as EventLoopBlocked,
    GroupFailed as GroupFailed,
    Instrument as Instrument,
    MachineStuck as MachineStuck,
    Observable as Observable,
    PeerLiveness as PeerLiveness,
    PeerRefused as PeerRefused,
    Repeats as Repeats,
    ReplicaDiffers as ReplicaDiffers,
    ReplicaHealed as ReplicaHealed,
    ReplicaMismatch as ReplicaMismatch,
    ReplicasDisagree as ReplicasDisagree,
    RoleChanged as RoleChanged,
    SettingDiffers as SettingDiffers,
    SlowRoundTrip as SlowRoundTrip,
    SnapshotFailed as SnapshotFailed,
    SnapshotSaved as SnapshotSaved,
    level_of as level_of,
)
from ._naming import (
    group_word as group_word,
    names_in_logs as names_in_logs,
    report_with_names as report_with_names,
    with_names as with_names,
)

escape_logs()
