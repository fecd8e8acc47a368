"""The path of a proposal, as `trace_proposal.py` shows it."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from benchmarks import trace_proposal

from tests.support import progress


def test_steps_are_summed_for_each_task() -> None:
    steps = [
        (0, 3_000, "client", 2, 0),
        (5_000, 7_000, "disk", 1, 1),
        (7_000, 9_000, trace_proposal.LOOP, 0, 1),
        (9_000, 11_000, "disk", 3, 0),
        (20_000, 21_000, "disk", 9, 9),
    ]
    assert trace_proposal.summarise(steps, [(1_000, 10_000)]) == {
        "client": [0, 1, 2, 0, 2],
        "disk": [4, 2, 4, 1, 3],
        trace_proposal.LOOP: [6, 1, 0, 1, 2],
    }


@pytest.mark.processes
@pytest.mark.slow
def test_the_path_of_a_proposal_is_shown_as_a_table(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(trace_proposal, "PROPOSALS", 5)
    trace_proposal.show_steps()
    shown = capsys.readouterr().out
    for node in ("leader", "follower"):
        assert f"| {node} | `storage." in shown
        assert f"| {node} | `{trace_proposal.LOOP}`" in shown
    assert "| leader | `client`" in shown


@pytest.mark.processes
def test_the_path_of_a_proposal_stays_short() -> None:
    program = Path(trace_proposal.__file__)
    run = progress.run([sys.executable, program], capture_output=True, text=True, check=True)
    shown = re.search(r"(\d+) files, (\d+) calls at the leader", run.stdout)
    assert shown is not None
    files, calls = map(int, shown.groups())
    assert files > 0
    assert calls <= 220
