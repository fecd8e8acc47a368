"""Feature levels: the revision of the library's own apply logic that a group uses.

Changing how a logged command is applied would make old and new replicas diverge during a rolling
upgrade. Such a change therefore takes effect only at a new feature level, which is part of the
group's replicated state. Feature levels are independent of an application's command versions.

=====  =============================================================================================
level  adds
=====  =============================================================================================
0      the behavior of releases that announce no level
1      client session owners, quotas, and the current rules of `ReplicatedDatabase`
2      typed values in calls, results and snapshots; logs that continue above a token floor
3      waiting in line for locks and jobs, `Queue.put_new`, and operations on several keys of a map
4      timers, messages and transactions across groups
5      strict groups, finished values, exact trials, the types of pathlib, ipaddress and numpy,
       secrets, the limit for wide SQL rows, dead letters, messages that wait for a full queue,
       timers that are due in the past, the marks of unavailable participants, the counters and
       ephemeral keys of maps, revoked locks, rejected jobs and logged sizes of queues, batches and
       call numbers
6      the directory's records of stalled moves, and of nodes that host only named groups; cached
       properties of slotted attrs classes that are not stored; placeholders without a text, and
       the field in the error about a shared value
=====  =============================================================================================

A released level never changes, because entries must replay under the level they were logged at.
"""

from typing import Final

FEATURE_LEVEL: Final = 6
"""The highest level that this code supports."""

# --- level 1 --------------------------------------------------------------------------------------

CODE_VERSIONS_LEVEL: Final = 1
"""A node announces the versions of its classes, and responds to requests for them."""
MAINTENANCE_LEVEL: Final = 1
"""A database can be analyzed, vacuumed and imported."""
MIGRATIONS_LEVEL: Final = 1
"""An upgrade runs migrations, and may be a trial."""
OWNERS_LEVEL: Final = 1
"""Sessions have owners."""
QUOTA_LEVEL: Final = 1
"""Collections and databases have quotas."""

# --- level 2 --------------------------------------------------------------------------------------

CENSUS_LEVEL: Final = 2
"""A node sends and understands `ReplicaFaults`."""
RENUMBERING_LEVEL: Final = 2
"""A log may continue above a token floor."""
SELECT_LEVEL: Final = 2
"""A database runs an operator's query."""
TYPED_LEVEL: Final = 2
"""Typed values in calls, results and snapshots."""
ZONES_LEVEL: Final = 2
"""The group directory can be upgraded to `ZONES_VERSION`."""

# --- level 3 --------------------------------------------------------------------------------------

COMMIT_REQUEST_LEVEL: Final = 3
"""A node understands `CommitRequest`."""
LINE_LEVEL: Final = 3
"""Callers of a lock and idle workers of a queue wait in line."""
MAP_LEVEL: Final = 3
"""A map has calls with several keys, parked watchers, and a summary of its evicted changes."""

# --- level 4 --------------------------------------------------------------------------------------

EXCHANGE_LEVEL: Final = 4
"""Timers, messages and transactions."""

# --- level 5 --------------------------------------------------------------------------------------

ABORT_LEVEL: Final = 5
"""`Step.or_abort`."""
BATCH_LEVEL: Final = 5
"""Batches and call numbers."""
CLOCK_LEVEL: Final = 5
"""A node accepts a clock in a node heartbeat."""
EXACT_LEVEL: Final = 5
"""The copy for a trial includes hidden values."""
FINISHED_LEVEL: Final = 5
"""Finished values (see `replicated.values._finished`), and the *external* types: paths, IP
addresses, secrets and numpy scalars. Below it, annotations are read as if those had no converter,
so that an entry fails as it did when it was logged, and with the same text.
"""
LETTERS_LEVEL: Final = 5
"""Dead letters, messages that wait for a queue, timers that are due in the past, and unavailable
participants.
"""
PEER_PROBLEMS_LEVEL: Final = 5
"""A node sends and understands `NodeProblems`."""
QUEUE_CONTROL_LEVEL: Final = 5
"""`Queue.reject` and `Queue.set_size`."""
REVOKE_LEVEL: Final = 5
"""A lock's slot can be revoked, and a release reports that."""
ROW_LIMIT_LEVEL: Final = 5
"""A database limits the size of wide rows."""
SIZES_LEVEL: Final = 5
"""A named group may start without some members, and may get smaller."""
STRICT_LEVEL: Final = 5
"""Strict groups."""
TTL_LEVEL: Final = 5
"""All replicas of a map report keys that are due, and calls can keep or move a key's expiry."""

# --- level 6 --------------------------------------------------------------------------------------

CACHES_LEVEL: Final = 6
"""The cached properties of a slotted attrs class are neither evaluated nor stored. Placeholders
have no text, and the error about a shared value names its field.
"""
NAMED_ONLY_LEVEL: Final = 6
"""The group directory records the nodes that host only named groups."""
STALLS_LEVEL: Final = 6
"""The group directory records stalled moves, and keeps a move when one of its nodes restarts."""
