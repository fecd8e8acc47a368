"""Tells a full disk from an exhausted AUTOINCREMENT sequence. SQLite reports both as FULL.

The command runs again on a connection that writes to no file before it commits. If that run gets
FULL as well, the disk is not the cause. Triggers cannot provide this evidence, because they change
the order in which SQLite evaluates rows, and so which error comes first.
"""

from __future__ import annotations

import mmap
import sys
from pathlib import Path
from typing import Final

from ._connection import Connection
from ._schema import Schema

PRAGMAS: Final = ("cache_spill = OFF", "temp_store = MEMORY")

BYTES_MAX: Final = 256 << 20
"""The run is abandoned when the process has grown by this much, and FULL counts as a full disk."""

STEPS_PER_CHECK: Final = 100
"""Instructions of SQLite's virtual machine between two checks of the memory."""


def can_decide(db: Connection, schema: Schema) -> bool:
    """Whether a sequence may be the cause of FULL, and a run in memory excludes all others."""
    pages_left = db.value("PRAGMA max_page_count") - db.value("PRAGMA page_count")
    return (
        any(table.has_sequence for table in schema.tables)
        and pages_left * db.value("PRAGMA page_size") > 16 * BYTES_MAX
        and ("TEMP_STORE=0",) not in db.run("PRAGMA compile_options").fetchall()  # always files
    )


def resident_bytes() -> int:
    """Return the memory that this process uses; its peak on systems without ``/proc``."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        import resource  # clients import this module on any platform

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024
