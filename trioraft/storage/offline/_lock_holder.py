"""Finds the process that has locked a node's directory, without taking the lock."""

from __future__ import annotations

import os
from contextlib import suppress

import trio

from .._disk import LOCK_NAME, read_holder

_SYSTEM_LOCKS = "/proc/locks"


async def find_lock_holder(base_dir: str) -> str | None:
    """Describe the process that has locked a directory, or return None if none is visible.

    We do not try to take the lock, because that could make a starting node fail. Instead we read
    the system's list of locks. The file ``lock`` outlives its process, so it is relied on only
    where there is no such list.
    """
    holder = await trio.to_thread.run_sync(read_holder, base_dir)
    name = f"process {holder}" if holder else "a process"
    try:
        status = await trio.Path(base_dir).stat()
        listed = await trio.Path(_SYSTEM_LOCKS).read_text("ascii", "replace")
    except OSError:
        return name if holder and _is_alive(int(holder)) else None
    if _is_listed(listed, status, holder):
        return name
    with suppress(OSError):  # b8069af locks this file instead of the directory
        if _is_listed(listed, await trio.Path(base_dir, LOCK_NAME).stat(), holder):
            return name
    return None


def _is_listed(listed: str, status: os.stat_result, holder: str) -> bool:
    # Each line is: number, FLOCK, ADVISORY, WRITE, pid, major:minor:inode, ... Some file systems
    # report a different device here than in `status`, so a matching pid is accepted too.
    device = (os.major(status.st_dev), os.minor(status.st_dev))
    for fields in map(str.split, listed.splitlines()):
        if len(fields) > 5 and fields[1] == "FLOCK" and fields[5].count(":") == 2:
            major, minor, inode = fields[5].split(":")
            if int(inode) == status.st_ino and (
                (int(major, 16), int(minor, 16)) == device or fields[4] == holder
            ):
                return True
    return False


def _is_alive(process: int) -> bool:
    try:
        os.kill(process, 0)
    except PermissionError:
        return True
    except (OSError, OverflowError):
        return False
    return True
