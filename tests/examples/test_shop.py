from __future__ import annotations

import runpy
from pathlib import Path

import trio

PROGRAM = Path(__file__).parents[2] / "examples" / "shop.py"


async def test_the_program_pays_rejects_and_expires_an_order(capsys):
    with trio.fail_after(60):
        await runpy.run_path(str(PROGRAM))["main"]()
    assert capsys.readouterr().out.splitlines() == [
        "credits: 6 14",
        "Ada: b1 is paid",
        "Eve: b3 is cancelled, sold out",
        "Bob: b2 is cancelled, not paid in time",
    ]
