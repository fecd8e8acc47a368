"""Expensive test data, which is built once per run and shared by all xdist workers."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.compat.releases import unpack, why_no_history


def build_once(
    factory: pytest.TempPathFactory, name: str, build: Callable[[Path], Any]
) -> tuple[Path, Any]:
    """Return a directory that `build` has filled, and its JSON result. Tests must not change it."""
    import fcntl  # Windows lacks it, and must still collect the tests

    base = factory.getbasetemp()
    if base.name == f"popen-{os.environ.get('PYTEST_XDIST_WORKER')}":
        base = base.parent
    path = base / "shared" / name
    path.parent.mkdir(exist_ok=True)
    result = path.with_name(f"{name}.json")
    with path.with_name(f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not result.exists():
            shutil.rmtree(path, ignore_errors=True)  # what a failed attempt has left
            path.mkdir()
            result.write_text(json.dumps(build(path)))
        return path, json.loads(result.read_text())


def require_history() -> None:
    if reason := why_no_history():
        pytest.skip(reason)


def checkout(factory: pytest.TempPathFactory, commit: str) -> Path:
    """Return the code of a commit, or skip the test if there is no history."""
    require_history()
    return build_once(factory, commit, lambda path: unpack(path, commit))[0]
