"""Finds out whether this process is close to a limit on its memory, from the files of Linux.

The limits are ``RLIMIT_AS``, ``RLIMIT_DATA``, those of the process's cgroup and its ancestors
(versions 1 and 2), and the physical memory. The files are in memory, so reading them does not
block. A file that is missing or not understood means that there is no such limit.
"""

from __future__ import annotations

import contextlib
import re
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

PROC = Path("/proc")

WARNING_PERCENT: Final = 80
"""Of the memory that the process has and could still get."""
_SHARED_PERCENT: Final = 95
"""Of a limit that other processes count against as well, no matter who uses the memory."""

_NO_LIMIT: Final = 1 << 60
"""Version 1 of cgroups writes a number above this instead of ``max``."""


class Limit(NamedTuple):
    """A limit on memory, in bytes."""

    name: str
    size: int
    used: int
    """What counts against the limit and cannot be reclaimed, of all processes."""
    own: int
    """The part of that which belongs to this process."""

    @property
    def left(self) -> int:
        return max(0, self.size - self.used)

    @property
    def is_near(self) -> bool:
        return (
            100 * self.own >= WARNING_PERCENT * (self.own + self.left)
            or 100 * self.used >= _SHARED_PERCENT * self.size
        )


def find_shortage() -> str | None:
    """Describe the limit that the process is closest to, if it is near; otherwise return None."""
    near = [limit for limit in read_limits() if limit.is_near]
    if not near:
        return None
    limit = min(near, key=lambda limit: limit.left)
    return (
        f"{limit.used >> 20:,} of {limit.size >> 20:,} MiB are in use ({limit.name}), and the"
        " process ends when memory runs out: store less, set quotas, or give it more memory"
    )


def read_limits() -> list[Limit]:
    """Return all limits that apply to this process."""
    status, host = _read_table(PROC / "self/status"), _read_table(PROC / "meminfo")
    resident = status.get("RssAnon", status.get("VmRSS", 0))
    limits = list[Limit]()
    for name, field in (("RLIMIT_AS", "VmSize"), ("RLIMIT_DATA", "VmData")):
        size = resource.getrlimit(getattr(resource, name))[0]
        if size != resource.RLIM_INFINITY and field in status:
            limits.append(Limit(name, size, status[field], status[field]))
    if {"MemTotal", "MemAvailable"} <= host.keys():
        used = host["MemTotal"] - host["MemAvailable"]
        limits.append(Limit("physical memory", host["MemTotal"], used, resident))
    for directory, is_v2 in _cgroup_directories():
        size = _read_number(directory / ("memory.max" if is_v2 else "memory.limit_in_bytes"))
        if not 0 < size < _NO_LIMIT:
            continue
        used = _read_number(directory / ("memory.current" if is_v2 else "memory.usage_in_bytes"))
        # The page cache counts against the limit, but the kernel reclaims it before it kills.
        stat, prefix = _read_table(directory / "memory.stat"), "" if is_v2 else "total_"
        used -= sum(stat.get(f"{prefix}{name}_file", 0) for name in ("active", "inactive"))
        limits.append(Limit("the limit of the cgroup", size, max(0, used), resident))
    return limits


def _cgroup_directories() -> Iterator[tuple[Path, bool]]:
    """Yield the directories of the process's memory cgroup and of its visible ancestors, each with
    whether it is of version 2.
    """
    paths = dict[bool, PurePosixPath]()
    for controllers, path in re.findall(r"(?m)^\d+:([^:\n]*):(.*)$", _read(PROC / "self/cgroup")):
        if not controllers or "memory" in controllers.split(","):
            paths[not controllers] = PurePosixPath(path)
    mounts = re.findall(
        r"(?m)^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S+ (\S+)$", _read(PROC / "self/mountinfo")
    )
    for root, mount_point, kind, options in mounts:
        is_v2 = kind == "cgroup2"
        if is_v2 in paths and (is_v2 or "memory" in options.split(",")):
            # In a container, the mount may begin at the container's cgroup, or show only that.
            own = paths[is_v2]
            below = own.relative_to(root) if own.is_relative_to(root) else PurePosixPath()
            for part in (below, *below.parents):
                yield Path(mount_point, part), is_v2


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(errors="replace")
    return ""


def _read_number(path: Path) -> int:
    """Return the number in a file; 0 if there is none."""
    found = re.fullmatch(r"[0-9]+", _read(path).strip())
    return int(found[0]) if found else 0


def _read_table(path: Path) -> dict[str, int]:
    """Read lines such as ``VmSize: 4 kB`` or ``active_file 4096``, and return bytes by name."""
    rows = re.findall(r"(?m)^(\w+):?[ \t]+([0-9]+)( kB)?$", _read(path))
    return {name: int(number) << (10 if unit else 0) for name, number, unit in rows}
