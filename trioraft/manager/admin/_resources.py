"""Samples the free space of the data directory's file system, and the memory limits."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ...storage import MultiRaftStorage
from ._memory import find_shortage

INTERVAL: Final = 5.0
"""Seconds between samples."""

_LOW_PERCENT: Final = 10
_LOW_BYTES_MAX: Final = 10 << 30
"""Space is low below `_LOW_PERCENT` of the file system, but on a large one only below this."""
_RECOVERED: Final = 1.2
"""The multiple of that threshold at which space is no longer low. Free space fluctuates as logs
grow and are compacted.
"""


class Space(NamedTuple):
    """The space of a file system, in bytes."""

    free: int
    """What an unprivileged process may use."""
    size: int
    is_low: bool


class Resources:
    """The latest sample."""

    def __init__(self) -> None:
        self.space: Space | None = None
        """None if it is unknown, as with a storage that is not on a real file system."""
        self.shortage: str | None = None
        """See `find_shortage`."""

    async def run(self, storage: MultiRaftStorage) -> None:
        """Take samples until cancelled."""
        directory = storage.machine_directory(0)
        limiter = trio.CapacityLimiter(1)  # the application's threads may fill the default one
        while True:
            if directory is not None:
                was_low = self.space is not None and self.space.is_low
                # NB: statvfs can block indefinitely on a network file system or a failing disk.
                self.space = await trio.to_thread.run_sync(
                    _measure, Path(directory), was_low, abandon_on_cancel=True, limiter=limiter
                )
            await trio.sleep(INTERVAL)
            self.shortage = find_shortage()


def _measure(directory: Path, was_low: bool) -> Space | None:
    with suppress(OSError):
        # The directory may not exist yet, but its nearest ancestor is in the data directory.
        size, _, free = shutil.disk_usage(next(filter(Path.exists, directory.parents), directory))
        threshold = min(size * _LOW_PERCENT // 100, _LOW_BYTES_MAX)
        if size:  # some virtual file systems report none
            return Space(free, size, free < threshold * (_RECOVERED if was_low else 1))
    return None


def describe_low_space(space: Space) -> str:
    return (
        f"{space.free >> 20:,} of {space.size >> 20:,} MiB are free, and the node accepts no writes"
        " once the disk is full: free some space, or enlarge the volume. `trioraft groups` lists"
        " the largest groups"
    )
