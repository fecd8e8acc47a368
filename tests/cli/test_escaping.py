"""Application text reaches terminals and logs escaped. Results and JSON keep it as it is."""

from __future__ import annotations

import logging
import re
from argparse import Namespace
from pathlib import Path

import pytest
import trio

import trioraft
from tests.support.cli.kit import run
from tests.support.real_node import node
from trioraft.cli._output import finish, table
from trioraft.cli._status import Screen
from trioraft.observe._escaping import LOGGERS

EVIL = "é\x1b[2J\x07\x9b\r\nFORGED\u202e"
SHOWN = r"é\x1b[2J\x07\x9b\r\nFORGED\u202e"


def is_harmless(text: str) -> bool:
    return all(line.isprintable() and not line.startswith("FORGED") for line in text.split("\n"))


class Failing(trioraft.Replicated):
    @trioraft.command
    def fail(self) -> None:
        raise ValueError(EVIL)

    @trioraft.query
    def ask(self) -> None:
        raise ValueError(EVIL)


class Stopping(trioraft.StateMachine):
    def apply(self, command: object, context: trioraft.ApplyContext) -> None:
        raise ValueError(EVIL)


@pytest.mark.real
async def test_errors_logs_and_commands(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with trioraft.open_manager(**node(tmp_path)) as manager:
        await manager.add_group(1, failing := Failing(), members={1})
        for call in (failing.fail, failing.ask):
            with pytest.raises((trioraft.CommandFailedError, trioraft.QueryFailedError)) as caught:
                await call()
            assert (caught.value.text, SHOWN in str(caught.value)) == (EVIL, True)
        group = await manager.add_group(2, Stopping(), members={1})
        with pytest.raises(trioraft.RaftError):
            await group.propose(b"x")
        where = "--node", manager.bound_addresses[0]
        for words in (
            ["status"],
            ["top", "--times=1"],
            ["groups"],
            ["explain", "2"],
            ["snapshot", "2"],
        ):
            ran = await trio.to_thread.run_sync(run, *words, *where)
            assert SHOWN in ran.out + ran.err, words
            assert is_harmless(ran.out + ran.err), words
        ran = await trio.to_thread.run_sync(run, "explain", "2", "--json", *where)
        assert EVIL in ran.document["trouble"]["text"]
    assert f"ValueError: {SHOWN}" in caplog.text
    assert is_harmless(caplog.text)


def test_causes_groups_and_notes_in_a_traceback(caplog: pytest.LogCaptureFixture) -> None:
    inner = type("Odd\x1b", (Exception,), {})(EVIL)
    inner.add_note(EVIL)
    error = ExceptionGroup(EVIL, [inner])
    error.__cause__ = ValueError(EVIL)
    logging.getLogger("trioraft.web").error("%s failed", EVIL, exc_info=error)
    assert caplog.text.count(SHOWN) == 5
    assert is_harmless(caplog.text)
    assert caplog.records[0].exc_info == (ExceptionGroup, error, None)


def test_every_logger_has_the_filter() -> None:
    sources = "".join(path.read_text() for path in Path(trioraft.__file__).parent.rglob("*.py"))
    names = set(re.findall(r"getLogger\((.*?)\)", sources))
    known = {f'"trioraft.{name}"' for name in LOGGERS} | {'"trioraft"', 'f"trioraft.{name}"'}
    known.add("logger")  # `repeat_with_names` reuses the logger of a filtered record
    assert names - known == {'"quic"'}  # aioquic's, which `serve` only silences


def test_tables_and_the_live_screen(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    finish(Namespace(json=False), {}, table(("name", "id"), [(EVIL, "1")]))
    head, row = capsys.readouterr().out.splitlines()
    assert (head.index("id"), SHOWN in row) == (row.rindex("1"), True)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    Screen().show([EVIL])
    assert SHOWN in capsys.readouterr().out
