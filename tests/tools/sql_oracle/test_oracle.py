"""A short run of the differential test, and checks that it can fail. ``nox -s sql`` runs more."""

from __future__ import annotations

import logging
import sqlite3
from collections import Counter
from pathlib import Path

import pytest

from tests.tools.mutants import ROOT, Mutant
from trioraft.objects._sqlite import _guard

from . import plain
from .compare import Counts
from .faults import FAULTS, run_with
from .generate import generate
from .program import Commands, Migration, Program, Statement
from .run import Failure, check, describe, failures

pytestmark = pytest.mark.skipif(not plain.is_available(), reason="SQLite is linked statically")

SEEDS = range(570, 600)
"""Their outlines have migrations, restarts, and a replica that catches up by snapshot."""


def one_command(*statements: str) -> Program:
    schema = Migration(("CREATE TABLE t1 (a)", "CREATE TABLE t2 (a DEFAULT (random()))"))
    return Program(0, schema, (Commands((tuple(map(Statement, statements)),), 1),))


def test_a_few_programs_agree_with_plain_sqlite(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "trioraft")  # each failed command is logged
    counts = Counts(Counter)
    if failure := next(failures(SEEDS[:6], counts), None):
        pytest.fail(str(failure.shrunk()), pytrace=False)
    assert counts["statements"].total() > 200


@pytest.mark.slow
def test_replicas_agree_with_plain_sqlite(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "trioraft")  # each failed command is logged
    counts = Counts(Counter)
    if failure := next(failures(SEEDS, counts), None):
        pytest.fail(str(failure.shrunk()), pytrace=False)
    print(describe(counts))
    assert counts["statements"].total() > 1000
    assert len(counts["errors"]) >= 10
    assert len(counts["rejections"]) >= 5
    assert counts["calls"]["migration"]
    assert counts["events"]["snapshots received"]
    assert counts["events"]["commands that shared a batch"] > 100


def test_a_seed_determines_the_program(tmp_path: Path) -> None:
    one, again, other = (generate(seed, tmp_path / str(n)) for n, seed in enumerate((7, 7, 8)))
    assert one == again
    assert one.steps != other.steps


def test_the_oracle_has_sqlites_own_time_functions(tmp_path: Path) -> None:
    with plain.connect(tmp_path / "plain.db", 86_400.25) as db:
        found = db.execute("SELECT CURRENT_DATE, strftime('%s %f')").fetchone()
        assert found == ("1970-01-02", "86400 00.250")
        db.execute("CREATE TABLE t (a, b AS (date(a)))")
        with pytest.raises(sqlite3.OperationalError, match="non-deterministic"):
            db.execute("INSERT INTO t VALUES ('now')")


def test_a_rejection_without_a_rule_is_found_and_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    program = one_command(
        "INSERT INTO t1 VALUES (1)", "SELECT abs(-1)", "INSERT INTO t2 DEFAULT VALUES"
    )
    assert check([program], Counts(Counter)) == [None]
    monkeypatch.setitem(_guard._FUNCTIONS, "abs", 1)
    (difference,) = check([program], Counts(Counter))
    assert difference is not None
    assert difference.kind == "rejected without a rule"
    shrunk = Failure(program, difference, "").shrunk()
    assert shrunk.program.steps == one_command("SELECT abs(-1)").steps


@pytest.mark.parametrize(
    "function, statement, kind",
    [
        ("sqlite_version", "SELECT sqlite_version()", "not rejected"),
        ("random", "INSERT INTO t2 DEFAULT VALUES", "contents differ"),
    ],
)
def test_a_missing_rejection_is_found(
    monkeypatch: pytest.MonkeyPatch, function: str, statement: str, kind: str
) -> None:
    monkeypatch.delitem(_guard._FUNCTIONS, function)
    (difference,) = check([one_command(statement)], Counts(Counter))
    assert difference is not None
    assert difference.kind == kind


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_a_fault_still_applies_to_the_source(fault: Mutant) -> None:
    text = (ROOT / "trioraft" / fault.path).read_text()
    compile(changed := fault.apply(text), fault.path, "exec")
    assert changed != text


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.time_limit(600)
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_generated_programs_find_a_fault(fault: Mutant) -> None:
    assert "to replay" in run_with(fault, "--programs", "200", "--no-shrink")
