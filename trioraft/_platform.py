"""What differs between operating systems, or between versions of Python."""

from __future__ import annotations

import inspect
import math
import os
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from ._errors import ConfigError

try:
    import resource
except ImportError:
    resource = None  # type: ignore[assignment]  # otherwise a module

SUSPENSION_CLOCK: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", None)
"""The id of a clock that keeps running while the host is suspended. Only Linux has one."""

# The values of `annotationlib.Format`, which is new in Python 3.14.
_FORWARDREF: Final = 3
_STRING: Final = 4


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, which from Python 3.14 fails if an annotation has a name that is
    not defined yet. Use this for all functions and classes of the user.
    """
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=_STRING)
    return inspect.signature(function)


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or class body. One that cannot be evaluated yet is a
    string, as under ``from __future__ import annotations``.
    """
    try:
        return inspect.get_annotations(owner)
    except (NameError, AttributeError):  # the second from a module that is still being imported
        if sys.version_info >= (3, 14):
            texts = inspect.get_annotations(owner, format=_STRING)
            return {
                name: texts[name] if "ForwardRef(" in repr(annotation) else annotation
                for name, annotation in inspect.get_annotations(owner, format=_FORWARDREF).items()
            }
        raise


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
