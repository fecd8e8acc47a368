from __future__ import annotations

import os
import sys
from contextlib import ExitStack

import pytest

from tests.support.serve.processes import Node


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    """Run in an empty directory without our variables, and forget the modules imported there."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", sys.dont_write_bytecode)
    for name in [*os.environ]:
        if name.startswith(("TRIORAFT_", "WATCHDOG_", "NOTIFY_SOCKET")):
            monkeypatch.delenv(name)
    before = {*sys.modules}
    yield
    for name in {*sys.modules} - before:
        if str(getattr(sys.modules[name], "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


@pytest.fixture
def start():
    with ExitStack() as stack:
        yield lambda *arguments, prefix=(), **variables: Node(stack, arguments, variables, prefix)
