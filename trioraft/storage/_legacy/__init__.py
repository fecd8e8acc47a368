"""Reads and migrates the directories of release b8069af. No other module knows that layout.

* `_encodings` translates its configurations, records, segments and snapshots.
* `_directory` recognizes such a directory and reads it without changing it.
* `_migration` rewrites it in the current format, and survives a crash at any point.

``docs/disk.md`` lists the differences between the two layouts.
"""

from ._directory import (
    RELEASE as RELEASE,
    LegacyDirectory as LegacyDirectory,
    find_legacy as find_legacy,
)
from ._migration import finish_migration as finish_migration, migrate as migrate
