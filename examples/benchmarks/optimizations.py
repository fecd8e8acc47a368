"""Turns off one optimization in a benchmark node, to measure what it gains.

Most of these have no setting, so this module patches the library's private names. Do not do that in
an application. `mock.patch` fails if a name no longer exists.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from functools import partialmethod
from typing import Any
from unittest import mock

from trioraft.storage import RealDisk

_PYTHON_THRESHOLDS = gc.get_threshold()
_INIT_WITHOUT_RING = partialmethod(RealDisk.__init__, io_uring=False)


def _patch(target: str, value: Any) -> None:
    mock.patch(f"trioraft.{target}", value).start()


OPTIMIZATIONS: dict[str, Callable[[], Any]] = {
    "gc-thresholds": lambda: gc.set_threshold(*_PYTHON_THRESHOLDS),
    "channel-bypass": lambda: _patch("manager._load.LoadGauge.is_nearly_idle", lambda _: False),
    "fast-path": lambda: _patch("group._stepper.is_steady", lambda _: False),
    "io-uring": lambda: _patch("storage._disk.RealDisk.__init__", _INIT_WITHOUT_RING),
    "preallocation": lambda: _patch("storage._log_file.AHEAD_BYTES_MAX", 0),
}
"""For each optimization, the function that turns it off in this process."""
