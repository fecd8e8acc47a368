"""Operating system features that are missing on Windows or macOS."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from typing import Final

from ._errors import ConfigError

try:
    import resource
except ImportError:
    resource = None  # type: ignore[assignment]  # otherwise a module

SUSPENSION_CLOCK: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", None)
"""The id of a clock that keeps running while the host is suspended. Only Linux has one."""


def at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork`, on systems that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


def resource_limit(name: str) -> float:
    """Return a soft limit such as ``RLIMIT_NOFILE``, or infinity if there is none."""
    if resource is None:
        return math.inf  # type: ignore[unreachable]
    limit, _ = resource.getrlimit(getattr(resource, name))
    return math.inf if limit == resource.RLIM_INFINITY else limit


def require_posix_files() -> None:
    """Raise `ConfigError` on a system without directory syncs and `flock`, which storage needs."""
    if not hasattr(os, "O_DIRECTORY"):
        raise ConfigError(
            "trioraft cannot store data or backups on Windows: use WSL or a container for that."
            " Clients, and tests with in-memory storage, work on Windows"
        )
