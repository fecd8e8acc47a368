"""One row of a result cannot take much more memory than `result_bytes_max`."""

from __future__ import annotations

import sqlite3
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.objects.databases import Replica, look, start
from trioraft import CommandFailedError
from trioraft.objects._sqlite import _select
from trioraft.replicated._methods import Call
from trioraft.replicated._results import open_answer

LIMIT = 1 << 20
LARGE = LIMIT - 1000


def times(expression: str, count: int = 40) -> str:
    return ", ".join([expression] * count)


SCHEMA = f"""
CREATE TABLE files (id INTEGER PRIMARY KEY, a, b, c, d, e, f, size, data);
INSERT INTO files (id, size, data) VALUES (1, 1, x'ff'), (2, {LARGE}, zeroblob({LARGE}));
CREATE VIEW wide AS SELECT {times("zeroblob(size)")} FROM files;
CREATE VIEW narrow AS SELECT * FROM files;
"""

WIDE = [
    f"SELECT {times(f'zeroblob({LARGE})')}",
    f"; /* x */ VALUES ({times(f'zeroblob({LARGE})')})",
    f"\ufeffSELECT {times('data')} FROM files",  # the first row is small
    f"SELECT {times('data')} FROM files ORDER BY size DESC",
    f"WITH n(x) AS (SELECT zeroblob({LARGE})) SELECT {times('x')} FROM n",
    f"SELECT {', '.join(f'zeroblob({LARGE} + ifnull({each}, 0))' for each in 'abcdef')} FROM files",
    "SELECT * FROM wide",
    f"WITH n AS (SELECT {', '.join(f'data AS d{i}' for i in range(9))} FROM files) SELECT * FROM n",
]


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    return start(tmp_path, SCHEMA, level=5, result_bytes_max=LIMIT)


def lengths(sql: str) -> str:
    return f"[len(row[-1]) for row in db.execute({sql!r})]"


def as_client(replica: Replica, sql: str) -> Any:
    reader = replica.machine._trioraft_database.take_reader()
    with reader.lent(lambda _: None):
        return _select.select(reader.db, sql, ())[1]


def assert_rejected_early(code: Callable[[], object]) -> None:
    tracemalloc.start()
    try:
        with pytest.raises((sqlite3.DataError, CommandFailedError), match="each value may have"):
            code()
        assert tracemalloc.get_traced_memory()[1] < LIMIT
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("sql", WIDE, ids=range(len(WIDE)))
def test_a_wide_row_is_rejected_before_it_is_built(replica: Replica, sql: str) -> None:
    for _ in ("compiled", "cached"):
        assert_rejected_early(lambda: look(replica, lengths(sql)))
        assert_rejected_early(lambda: replica.do("use", lengths(sql)))
    assert_rejected_early(lambda: as_client(replica, sql))


def test_returning_is_limited_and_changes_nothing(replica: Replica) -> None:
    sql = f"UPDATE files SET a = 1 RETURNING {times('data')}"
    assert_rejected_early(lambda: replica.do("use", lengths(sql)))
    assert replica.ask("SELECT count(a) FROM files") == [(0,)]


@pytest.mark.parametrize("start", ["", "WITH n AS (SELECT 1)"])
def test_returning_works_as_in_sqlite(replica: Replica, start: str) -> None:
    sql = (
        f"{start} UPDATE files SET a = changes() WHERE id = 2 RETURNING a, b, c, files.d, data AS x"
    )
    code = (
        f"db.execute('UPDATE files SET b = 1') and [(r[0], len(r[4])) for r in db.execute({sql!r})]"
    )
    assert replica.do("use", code) == replica.do("use", code) == [(2, LARGE)]


def test_a_client_cannot_hide_a_wide_row(replica: Replica) -> None:
    assert_rejected_early(
        lambda: as_client(replica, f"SELECT length(max({times('data')})) FROM files")
    )
    assert as_client(replica, "SELECT substr(data, 1, 1) FROM files") == [(b"\xff",), (b"\0",)]


def test_a_query_rejects_a_row_of_two_large_values(replica: Replica) -> None:
    with pytest.raises(sqlite3.DataError, match="result_bytes_max"):
        look(replica, lengths("SELECT data, data FROM files"))


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM files WHERE id = 2",
        "SELECT * FROM narrow WHERE id = 2",
        "SELECT x'ff', id, a, b, c, data FROM files WHERE size > 1 ORDER BY a, b",
        "SELECT orders.*, files.* FROM files LEFT JOIN orders USING (id) WHERE files.id = 2",
        "SELECT * FROM files AS one, files AS other WHERE one.size = 1 AND other.id = 2",
    ],
)
def test_a_stored_row_may_have_one_large_value_among_many(replica: Replica, sql: str) -> None:
    assert look(replica, lengths(sql)) == replica.do("use", lengths(sql)) == [LARGE]


def test_each_cursor_has_its_own_limit(replica: Replica) -> None:
    inner = "db.execute('SELECT data FROM files WHERE id = :id', {'id': 2}).fetchone()[0]"
    code = f"[len({inner}) for _ in db.execute('SELECT {times('?1')} FROM files', [1])]"
    assert look(replica, code) == replica.do("use", code) == [LARGE, LARGE]


def test_the_limit_follows_the_schema(replica: Replica) -> None:
    code = lengths("SELECT * FROM narrow WHERE id = 2")
    assert look(replica, code) == replica.do("use", code) == [LARGE]
    widen = ("DROP VIEW narrow", f"CREATE VIEW narrow AS SELECT id, {times('data')} FROM files")
    with pytest.raises(CommandFailedError, match="each value may have"):
        replica.do("use", f"[db.execute(each) for each in {widen}] and {code}")
    assert replica.do("use", code) == [LARGE], "the new view was rolled back"
    assert replica.do("each", *widen) == []
    assert_rejected_early(lambda: look(replica, code))
    assert_rejected_early(lambda: replica.do("use", code))


def test_a_restart_does_not_change_a_result(tmp_path: Path) -> None:
    script = f"{SCHEMA} CREATE VIRTUAL TABLE texts USING fts5(a); INSERT INTO texts VALUES ('a');"
    replica = start(tmp_path, script, level=5, result_bytes_max=LIMIT)
    code = lengths(f"SELECT {times('data', 9)} FROM texts('a'), files ORDER BY rank")
    errors = set[str]()
    for _ in range(2):
        with pytest.raises(CommandFailedError, match="each value may have") as caught:
            replica.do("use", code)
        errors.add(caught.value.text)
        replica.machine._trioraft_database.guard.rows.follow(None)  # the table stays open
    assert len(errors) == 1


@pytest.mark.parametrize("level", [1, 4])
def test_an_older_entry_may_compute_a_wide_row(tmp_path: Path, level: int) -> None:
    replica = start(tmp_path, SCHEMA, level=level, result_bytes_max=LIMIT)
    call = Call("use", 1, {"code": lengths(f"SELECT {times('1')}, zeroblob(500000)")})
    assert open_answer(replica.apply(call), (), "use", 7) == [500_000]
    replica.store()
    replica.machine._trioraft.state.level = 5
    assert_rejected_early(lambda: open_answer(replica.apply(call), (), "use", 7))
