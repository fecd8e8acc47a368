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
=====  =============================================================================================

A released level never changes, because entries must replay under the level they were logged at.
"""

from typing import Final

FEATURE_LEVEL: Final = 5
"""The highest level that this code supports."""
