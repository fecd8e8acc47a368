"""The waits of `tests.support.progress` end when processes are idle, and last while they work."""

from __future__ import annotations

import sys

import pytest
import trio

from tests.support import progress

pytestmark = pytest.mark.real

WORK = "import time\nend = time.monotonic() + 1\nwhile time.monotonic() < end: pass\nprint('done')"


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "IDLE_SECONDS", 0.3)
    monkeypatch.setattr(progress, "_SAMPLE_SECONDS", 0.02)


@pytest.mark.processes
def test_an_idle_process_is_killed() -> None:
    with pytest.raises(progress.StalledError, match="sleep"):
        progress.run(["sleep", "1000"])


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_working_grandchild_may_take_longer() -> None:
    command = ["sh", "-c", '"$0" -S -c "$1"; exit 3', sys.executable, WORK]
    done = progress.run(command, capture_output=True)
    assert (done.returncode, done.stdout) == (3, b"done\n")


def test_a_condition_that_stays_false() -> None:
    assert progress.until(iter([None, 7]).__next__) == 7
    with pytest.raises(progress.StalledError):
        progress.until(lambda: False)


async def test_an_idle_task_is_cancelled() -> None:
    with pytest.raises(progress.StalledError), progress.fail_if_stalled():
        await trio.sleep_forever()
