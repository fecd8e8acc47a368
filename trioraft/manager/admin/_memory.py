"""Detects that this process is near a memory limit, using Linux's procfs and cgroup files.

The limits are ``RLIMIT_AS``, ``RLIMIT_DATA``, those of the process's cgroup and its ancestors (v1
and v2), and physical memory. These are virtual files, so reading them does not block. A missing or
unparsable file counts as no limit.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from ..._platform import resource_limit

PROC = Path("/proc")

WARNING_PERCENT: Final = 80
"""Warn when the process uses this share of the memory available to it."""
_SHARED_PERCENT: Final = 95
"""Warn when this share of a shared limit is in use, by any process."""

_NO_LIMIT: Final = 1 << 60
"""cgroup v1 reports a number above this instead of ``max``."""


class Limit(NamedTuple):
    """A limit on memory, in bytes."""

    name: str
    size: int
    used: int
    """Unreclaimable memory that counts against the limit, from all processes."""
    own: int
    """This process's share of `used`."""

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
        " process will die if memory runs out: store less, set quotas, or give it more memory"
    )


def read_limits() -> list[Limit]:
    """Return all limits that apply to this process."""
    status, host = _read_table(PROC / "self/status"), _read_table(PROC / "meminfo")
    resident = status.get("RssAnon", status.get("VmRSS", 0))
    limits = list[Limit]()
    for name, field in (("RLIMIT_AS", "VmSize"), ("RLIMIT_DATA", "VmData")):
        if (rlimit := resource_limit(name)) < math.inf and field in status:
            limits.append(Limit(name, int(rlimit), status[field], status[field]))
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
        limits.append(Limit("cgroup limit", size, max(0, used), resident))
    return limits


def _cgroup_directories() -> Iterator[tuple[Path, bool]]:
    """Yield ``(directory, is_v2)`` for the process's memory cgroup and its visible ancestors."""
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
            # In a container, the mount may be rooted at the container's own cgroup.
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
