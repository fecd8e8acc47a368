"""The timeline is a self-contained page that shows the violation."""

from __future__ import annotations

import math

from tests.tools.torture.history import Call, find_violation
from trioraft.testing._timeline import Record, Span, render


def test_the_page_shows_the_first_wrong_result_and_its_history() -> None:
    record = Record("3 nodes", ["node 1", "leader of 1"], seconds=20.0)
    record.spans = [
        Span("node 1", "killed <at once>", "down", 11.0, 13.0),
        Span("leader of 1", "node 1 leads term 1", "n1", 0.5),
    ]
    record.calls = [
        Call(1, 1, "1/x", "write", "plain", 1.0, 7, ended=2.0),
        Call(2, 1, "1/x", "write", "plain", 3.0, 8, ended=math.inf),
        Call(3, 1, "1/x", "read", "lease", 15.0, None, ended=15.5),
    ]
    record.violation = find_violation(record.calls) or ()
    record.complaint = "No register could have given these answers"
    page = render([record], "Test")
    assert "15.0000 to 15.5000: client 3 at node 1 read None (lease)" in page
    assert "killed &lt;at once&gt;" in page
    assert page.count("aria-label='timeline'") == 2
    assert not any(word in page for word in ("http", "src=", "<script", "@import"))
    record.complaint = ""
    assert "All results were correct." in render([record], "Test")
