"""What a node tells about itself: events, counters, and hooks for them.

The way of an event:

1. Some part of the node notices something, for instance that a replica has a new role. It makes an
   event (`RoleChanged`) and calls `Announcer.announce`.
2. The announcer writes the event to the log ``trioraft.node``, as a sentence. The event itself is
   in the record's `trioraft_event`.
3. It calls `Instrument.on_event` of each instrument that was passed to `open_manager`.

Invariants:

- Events are frozen, and contain no payloads of commands, queries or results.
- Instruments run on the event loop, one after the other, before `announce` returns. An exception of
  an instrument is logged and counted, and stops nothing.
- Counters only ever rise. There is one `Counters` object for each node.
- What repeats itself is logged once a minute for each subject, with a count (`Repeats`). Other
  floors use the same for their own records.

`_events` has the events, counters, the announcer, and `Observable`, a value on which tasks can
wait. `_escaping` escapes control characters in all of our log records.

Not here: the present state of a node or a group (`NodeStatus` in `manager`, `GroupStatus` in
`group`), and the statistics of connections (`transport`).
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

escape_logs()
