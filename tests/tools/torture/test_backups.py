"""What the application's run requires of a backup that keeps failing."""

import random
import threading
from types import SimpleNamespace

import pytest
import trio

from tests.tools.lifecycle.in_process import Outcome
from trioraft.testing import PropertyViolation

from . import application
from .faults import Faults


async def back_up(monkeypatch, folder, succeeds):
    """Take one backup, whose attempts succeed when ``succeeds(faults)``. Return the totals."""
    addresses = dict.fromkeys(application.NODES, "unused")
    servers = SimpleNamespace(folder=folder, proxies=SimpleNamespace(addresses=addresses))
    faults = Faults(servers, random.Random(1), threading.Event())

    async def run_command(*_):
        await trio.sleep(20)
        return Outcome(0 if succeeds(faults) else 2, "", "no node is reachable")

    monkeypatch.setattr(application, "run_command", run_command)
    run = application.Application(60, 1, folder)
    with trio.fail_after(1000):
        await run._back_up(servers, faults, 0)
    assert not faults.are_suspended
    return run._totals


async def test_a_repeated_backup_counts_as_taken_under_faults(
    autojump_clock, monkeypatch, tmp_path
):
    totals = await back_up(monkeypatch, tmp_path, lambda _: trio.current_time() > 100)
    assert totals["backups taken under faults"] == 1


async def test_one_that_needs_the_faults_suspended_does_not(autojump_clock, monkeypatch, tmp_path):
    totals = await back_up(monkeypatch, tmp_path, lambda faults: faults.are_suspended)
    assert totals == {"backups that failed and were repeated": 9}


async def test_one_that_fails_without_faults_is_a_violation(autojump_clock, monkeypatch, tmp_path):
    with pytest.raises(PropertyViolation, match=r"(?s)liveness.*no node is reachable"):
        await back_up(monkeypatch, tmp_path, lambda _: False)
