"""Detects a data directory on a file system that lives in memory, where a sync protects nothing."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from ...storage import MultiRaftStorage

ALLOW_TMPFS: Final = "TRIORAFT_ALLOW_TMPFS"
"""The environment variable that declares the data disposable, if it is 1."""

MOUNTS: Final = Path("/proc/self/mountinfo")


def find_volatility(storage: MultiRaftStorage) -> str | None:
    """Return a warning if the storage's files would not survive a reboot. Only Linux is checked."""
    # NB: only storage on a real file system offers this directory, two levels below its own.
    inner = storage.machine_directory(0)
    if inner is None or os.environ.get(ALLOW_TMPFS) == "1":
        return None
    directory = Path(inner).parent.parent
    if (kind := _file_system_of(directory)) not in ("tmpfs", "ramfs"):
        return None
    return (
        f"the data directory {directory} is on {kind}, so a reboot loses its log and votes: stop"
        " the node and move the directory to a disk. If the data is disposable, set"
        f" {ALLOW_TMPFS}=1"
    )


def _file_system_of(directory: Path) -> str | None:
    try:
        device, mounts = directory.stat().st_dev, MOUNTS.read_text(errors="replace")
    except OSError:
        return None
    number = f"{os.major(device)}:{os.minor(device)}"
    for line in mounts.splitlines():
        mount, _, source = line.partition(" - ")
        if mount.split(" ")[2:3] == [number]:
            return source.partition(" ")[0]
    return None
