"""Feature levels: which revision of the library's own rules a group follows.

A change in how a logged command is applied would make old and new replicas diverge during a rolling
upgrade. So such a change takes effect at a feature level, which is replicated state of the group.
It is separate from the versions of an application's commands.

=====  =============================================================================================
level  what it brings
=====  =============================================================================================
0      the behavior of releases that announce no level
1      owners of client sessions, quotas, and the current rules of `ReplicatedDatabase`
=====  =============================================================================================

A level never changes once it is released: entries that were logged under it replay under it.
"""

from typing import Final

FEATURE_LEVEL: Final = 1
"""The highest level that this code supports."""
