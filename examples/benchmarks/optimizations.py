"""Turns off one optimization in a benchmark node, to measure what it gains.

Most of these have no setting, so this module patches the library's private names. Do not do that in
an application. `mock.patch` fails if a name no longer exists.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any
from unittest import mock

from trioraft.storage import RealDisk

_PYTHON_THRESHOLDS = gc.get_threshold()


def _patch(target: str, value: Any) -> None:
    mock.patch(f"trioraft.{target}", value).start()


def _without_fast_path() -> None:
    for module in "core._fast_path", "group._stepper":
        _patch(f"{module}.is_steady", lambda _replica: False)


OPTIMIZATIONS: dict[str, Callable[[], Any]] = {
    "gc-thresholds": lambda: gc.set_threshold(*_PYTHON_THRESHOLDS),
    "channel-bypass": lambda: _patch("manager._load.LoadGauge.is_nearly_idle", lambda _: False),
    "fast-path": _without_fast_path,
    "io-uring": mock.patch.dict(RealDisk.__init__.__kwdefaults__, io_uring=False).start,
    "preallocation": lambda: _patch("storage._log_file.AHEAD_BYTES_MAX", 0),
}
"""For each optimization, the function that turns it off in this process."""
