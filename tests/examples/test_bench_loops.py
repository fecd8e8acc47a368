"""The event loop benchmark prints its tables."""

from __future__ import annotations

import pytest
from benchmarks import loops


@pytest.mark.processes
@pytest.mark.slow
def test_each_variant_has_a_row(capsys: pytest.CaptureFixture[str]) -> None:
    loops.main(["--rounds", "1", "--seconds", "0.01"])
    rows = [line.split("|")[1:-1] for line in capsys.readouterr().out.splitlines() if line]
    assert [row[0].strip() for row in rows if row[1].strip()[:1].isdigit()] == [
        "",
        *loops.ECHOES,
        "",
        *loops.CLIENTS,
    ]
    assert {len(row) for row in rows} == {7}
