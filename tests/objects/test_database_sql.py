"""SQL in a replicated database: errors, the determinism guard, migrations and feature level 0."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT, progress
from tests.support.compat.shared import checkout
from tests.support.objects.databases import Replica, Shop, look, photograph, start
from trioraft import CommandFailedError, ConfigError, QuotaExceededError, StorageError
from trioraft.objects._sqlite import _codes, _in_memory
from trioraft.replicated._methods import UPGRADE, Call
from trioraft.replicated._results import open_answer

LAST = 2**63 - 1


def upgrade(replica: Replica, version: int = 2) -> Any:
    answer = replica.apply(Call(UPGRADE, version, {}))
    replica.store()
    return open_answer(answer, (), "upgrade", 7)


def quota(replica: Replica) -> Any:
    return open_answer(replica.machine.query_stored(["trioraft.quota", {}])[0], (), "quota", 7)


# --- errors ---------------------------------------------------------------------------------------

FAULTY = """
    CREATE TABLE a (x); CREATE TABLE b (x); CREATE TABLE once (x UNIQUE ON CONFLICT ROLLBACK);
    CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE);
    CREATE TABLE docs (id INTEGER PRIMARY KEY, body); INSERT INTO docs VALUES (1, 'not indexed');
    CREATE VIRTUAL TABLE search USING fts5(body, content=docs, content_rowid=id);
    CREATE TABLE late (o REFERENCES orders DEFERRABLE INITIALLY DEFERRED);
"""

STOPPERS: list[tuple[str, list[str], str]] = [
    ("during", ["SELECT name FROM sqlite_master", "DROP TABLE a"], "is locked"),
    ("during", ["INSERT INTO a VALUES (1), (2) RETURNING x", "SAVEPOINT s"], "in progress"),
    (
        "run",
        [f"INSERT INTO counted (id) VALUES ({LAST})", "INSERT INTO counted (x) VALUES (1)"],
        "full",
    ),
    ("run", [f"INSERT OR IGNORE INTO counted VALUES (1, 1), ({LAST}, 1), (NULL, 2)"], "full"),
    (
        "run",
        [
            f"INSERT INTO sqlite_sequence VALUES ('counted', {LAST})",
            "INSERT INTO counted DEFAULT VALUES",
        ],
        "full",
    ),
    (
        "run",
        [f"INSERT INTO counted VALUES ({LAST}, 1), (NULL, 2), (NULL, abs(-{LAST} - 1))"],
        "full",
    ),
    ("run", ["DELETE FROM search WHERE rowid = 1"], "malformed"),
    ("run", ["INSERT INTO a VALUES (1)", "RELEASE TRIORAFT"], "(?i)trioraft"),
    ("run", ["INSERT INTO late VALUES (99)"], "FOREIGN KEY constraint failed"),
    (
        "each",
        ["INSERT INTO once VALUES (1), (1)", "SAVEPOINT next"],
        "trioraft|ended the transaction",
    ),
]


@pytest.mark.parametrize("level", [0, 1])
@pytest.mark.parametrize(("name", "arguments", "text"), STOPPERS)
def test_an_error_of_the_statement_is_a_result_and_keeps_the_batch(
    tmp_path: Path, level: int, name: str, arguments: list[str], text: str
) -> None:
    replica = start(tmp_path / "a", FAULTY, level=level)
    replica.do("add", "Ada", 1)
    before = replica.digest()
    replica.apply(Call("add", 1, {"customer": "Bob", "amount": 2}))
    with pytest.raises(CommandFailedError, match=text):
        replica.do(name, *arguments)
    assert replica.rows() == [(1, "Ada", 1), (2, "Bob", 2)]
    assert replica.digest() | {"orders": b""} == before | {"orders": b""}
    assert replica.do("add", "Cy", 3) == 1


@pytest.mark.parametrize("level", [0, 1])
def test_ranking_a_stale_full_text_index_is_a_result(tmp_path, level):
    replica = start(tmp_path / "a", FAULTY, level=level)
    replica.do("run", "INSERT INTO search (rowid, body) VALUES (1, 'cat')")
    replica.do("run", "INSERT INTO search (search, rowid, body) VALUES ('delete', 1, 'dog')")
    for name in ("run", "each"):
        replica.apply(Call("add", 1, {"customer": name, "amount": 2}))
        with pytest.raises(CommandFailedError, match="malformed"):
            replica.do(name, "SELECT rowid FROM search('cat') ORDER BY rank")
    assert replica.rows() == [(1, "run", 2), (2, "each", 2)]


@pytest.mark.processes
def test_an_index_that_disagrees_with_its_table_is_never_a_result(tmp_path):
    script = FAULTY + "CREATE INDEX i ON orders (customer)"
    replica = start(tmp_path / "a", script)
    replica.do("add", "Ada", 1)
    copy = photograph(replica.directory, tmp_path / "b") / "1.db"
    with contextlib.closing(sqlite3.connect(copy)) as db:
        db.execute("PRAGMA journal_mode = DELETE")
        (page,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'i'").fetchone()
    data = bytearray(copy.read_bytes())
    data[data.index(b"\x09Ada", (page - 1) * 4096)] = 8  # the entry now refers to rowid 0
    copy.write_bytes(data)
    with pytest.raises(StorageError, match="database is corrupt"):
        start(copy.parent, script).do("each", "SELECT amount FROM orders WHERE customer = 'Ada'")


def test_a_deferred_foreign_key_may_be_violated_within_a_command(tmp_path: Path) -> None:
    replica = start(tmp_path / "a", FAULTY)
    replica.do("run", "INSERT INTO late VALUES (5)", "INSERT INTO orders (id) VALUES (5)")
    with pytest.raises(CommandFailedError, match="FOREIGN KEY"):
        replica.do("run", "DELETE FROM orders")
    replica.do("run", "DELETE FROM orders", "DELETE FROM late")


def test_an_untracked_cursor_cannot_block_the_group(tmp_path: Path) -> None:
    replica = start(tmp_path / "a")
    code = "sqlite3.Cursor(db).execute('INSERT INTO orders (id) VALUES (1), (2) RETURNING id')"
    replica.do("use", f"setattr(db, 'kept', {code})")
    assert len(replica.rows()) == 2


FULL_DISK = """
import sys
from pathlib import Path
from tests.objects.test_database_sql import *
disk = Path(sys.argv[1])
replica = start(disk / "a", FAULTY)
replica.do("run", f"INSERT INTO counted (id) VALUES ({LAST})")
(disk / "ballast").write_bytes(bytes(16 << 20))
write = "INSERT INTO counted VALUES (1, zeroblob(5000000))"
for name in ("run", "each"):
    with pytest.raises(StorageError, match="no space"):
        replica.do(name, write)
(disk / "ballast").unlink()
replica.applied = 1
assert replica.do("each", write) == []
(disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free - 100_000))
replica.do("trioraft._trioraft_vacuum")
assert "skipped" in replica.machine._trioraft_warnings()[0]
assert replica.ask("SELECT length(x) FROM counted WHERE id = 1") == [(5000000,)]
"""


@pytest.mark.processes
def test_a_full_disk_is_never_a_result(tmp_path: Path) -> None:
    mount = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=20m none "$0" && exec "$@"']
    if (
        not shutil.which("unshare")
        or subprocess.run([*mount, tmp_path, "true"], check=False).returncode
    ):
        pytest.skip("this user cannot mount a small file system")
    program = [sys.executable, "-c", FULL_DISK, tmp_path]
    progress.run([*mount, tmp_path, *program], cwd=ROOT, check=True)


def test_a_first_script_that_exhausts_a_sequence_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match=r"schema\[1\].*full"):
        start(tmp_path / "a", f"{FAULTY} INSERT INTO counted (id) VALUES ({LAST}), (NULL)")


def test_the_second_run_after_full_has_a_memory_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(_in_memory, "BYTES_MAX", 1 << 20)
    replica = start(tmp_path / "a", FAULTY)
    rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT 200)"
    statements = (
        f"{rows} INSERT INTO a SELECT zeroblob(300000) FROM n",
        f"INSERT INTO counted (id) VALUES ({LAST}), (NULL)",
    )
    sizes = itertools.count(step=100_000)  # the allocator may reuse memory that is resident already
    monkeypatch.setattr(_in_memory, "resident_bytes", lambda: next(sizes))
    with pytest.raises(StorageError, match="no space"):
        replica.do("run", *statements)
    monkeypatch.undo()
    replica.applied = 0
    with pytest.raises(CommandFailedError, match="full"):
        replica.do("run", *statements)
    assert replica.machine._trioraft_database.writer.value("PRAGMA cache_spill")


@pytest.mark.processes
def test_a_write_error_that_the_method_catches_is_never_a_result(tmp_path: Path) -> None:
    program = f"""
import resource
from tests.objects.test_database_sql import *
replica = start(Path({str(tmp_path)!r}) / "a")
write = "INSERT INTO orders VALUES (1, zeroblob(9000000), 1)"
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
    replica.apply(Call("each", 1, Shop.each.body.pack((write,), {{}})))
"""
    progress.run([sys.executable, "-B", "-c", program], cwd=ROOT, check=True)


@pytest.mark.parametrize("level", [0, 1])
@pytest.mark.parametrize("name", ["run", "each"])
@pytest.mark.parametrize("part", ["page", "full-text index"])
@pytest.mark.processes
def test_corruption_is_never_a_result(tmp_path: Path, level: int, name: str, part: str) -> None:
    replica = start(tmp_path / "a", FAULTY)
    replica.do("run", "INSERT INTO search (search) VALUES ('rebuild')")
    copy = photograph(replica.directory, tmp_path / "b") / "1.db"
    with contextlib.closing(sqlite3.connect(copy)) as db, db:
        (page,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'docs'").fetchone()
        if part != "page":
            db.execute("UPDATE search_data SET block = x'0000ffff00' WHERE id > 10")
    if part == "page":
        with copy.open("r+b") as file:
            file.seek((page - 1) * 4096)
            file.write(b"\xff" * 64)
    damaged = start(copy.parent, FAULTY, level=level)
    with pytest.raises(StorageError, match="database is corrupt"):
        damaged.do(name, "SELECT body FROM search WHERE search MATCH 'indexed'")


def test_the_documentation_has_a_rule_for_each_result_code() -> None:
    table = (ROOT / "docs" / "sqlite.md").read_text().partition("| result code |")[2]
    primary = [
        "ERROR",
        "INTERNAL",
        "PERM",
        "ABORT",
        "BUSY",
        "LOCKED",
        "NOMEM",
        "READONLY",
        "INTERRUPT",
        "IOERR",
        "CORRUPT",
        "NOTFOUND",
        "FULL",
        "CANTOPEN",
        "PROTOCOL",
        "EMPTY",
        "SCHEMA",
        "TOOBIG",
        "CONSTRAINT",
        "MISMATCH",
        "MISUSE",
        "NOLFS",
        "AUTH",
        "FORMAT",
        "RANGE",
        "NOTADB",
        "NOTICE",
        "WARNING",
    ]
    assert [getattr(sqlite3, f"SQLITE_{name}") for name in primary] == [*range(1, 29)]
    rules = {
        name: row.split("|")[2].strip()
        for row in table.partition("\n\n")[0].splitlines()[2:]
        for name in re.findall(r"`(\w+)`", row.split("|")[1])
    }
    assert rules.keys() >= {*primary}
    for name, rule in rules.items():
        error = sqlite3.Error()
        error.sqlite_errorcode = getattr(sqlite3, f"SQLITE_{name}")
        assert _codes.is_of_the_statement(error) == rule.startswith("always"), name


# --- the guard ------------------------------------------------------------------------------------

PATHS = {
    "statement": ["SELECT {}"],
    "default": ["CREATE TABLE t (a, b DEFAULT ({}))", "INSERT INTO t (a) VALUES (1)"],
    "check": ["CREATE TABLE t (a CHECK ({} IS NOT 1))", "INSERT INTO t VALUES (1)"],
    "view": ["CREATE VIEW v AS SELECT {} AS a", "CREATE TABLE t AS SELECT a FROM v"],
    "trigger": [
        "CREATE TRIGGER g AFTER INSERT ON orders BEGIN UPDATE orders SET amount = {}; END",
        "INSERT INTO orders DEFAULT VALUES",
    ],
}
LOCAL = [
    *("random()", "hex(randomblob(4))", "total_changes()", "sqlite_version()", "fts5_source_id()"),
    *("date('2020-01-01', 'localtime')", "date('2020-01-01', CAST('utc' AS BLOB))"),
]
REJECTED = [[each.format(value) for each in path] for path in PATHS.values() for value in LOCAL] + [
    [f"INSERT INTO orders (id) VALUES ({LAST}), (NULL)"],
    ["CREATE TABLE t (a)", f"INSERT INTO t (rowid) VALUES ({LAST})", "INSERT INTO t VALUES (1)"],
    [
        "CREATE VIRTUAL TABLE t USING fts5(a)",
        f"INSERT INTO t (rowid, a) VALUES ({LAST}, 'x')",
        "INSERT INTO t VALUES ('y')",
    ],
    ["CREATE TABLE t (a)", "CREATE INDEX i ON t (date(a))", "INSERT INTO t VALUES ('now')"],
    ["CREATE TABLE t (a)", "INSERT INTO t VALUES (1)", "CREATE INDEX i ON t (a) WHERE a < date()"],
    ["CREATE TABLE t (a, b AS (julianday('NOW')) STORED)", "INSERT INTO t VALUES (1)"],
    ["CREATE TABLE t AS SELECT * FROM dbstat"],
    ["CREATE TABLE t AS SELECT * FROM pragma_database_list"],
    ["ATTACH ':memory:' AS other"],
]
NOT_LASTING = [
    ["CREATE TABLE temp.t (a)"],
    ["CREATE VIRTUAL TABLE temp.t USING fts5(a)"],
    ["CREATE TRIGGER temp.g AFTER INSERT ON main.orders BEGIN SELECT 1; END"],
    ["SELECT * FROM sqlite_temp_master"],
    ["PRAGMA main.data_version"],
    ["PRAGMA case_sensitive_like = ON"],
    ["ALTER TABLE orders RENAME TO trioraft_settings"],
    ["CREATE VIRTUAL TABLE t USING fts5(a)", "DELETE FROM main.'t_data'"],
]


def test_one_guard_covers_commands_migrations_and_the_first_script(tmp_path: Path) -> None:
    for number, statements in enumerate(REJECTED + NOT_LASTING):
        replica = start(tmp_path / str(number), "", ";".join(statements))
        before = replica.digest()
        why = "may not use|dbstat"  # some builds lack dbstat
        with pytest.raises(CommandFailedError, match=why):
            replica.do("run", *statements)
        with pytest.raises(CommandFailedError, match=why):
            upgrade(replica)
        assert replica.digest() == before
        if statements in REJECTED:
            with pytest.raises(ConfigError, match=why):
                start(tmp_path / f"first {number}", ";".join(statements))


def test_no_time_function_reads_the_clock_of_the_host(tmp_path: Path) -> None:
    replica, plain = start(tmp_path / "a"), sqlite3.connect(":memory:")
    for value in ("'now'", "'NoW'", "x'6e6f77'", "'now' || char(0) || 'x'", "'subsec'", "' now'"):
        for call in ("date({})", "strftime('%Y-%m-%d', {})", "date(julianday({}))"):
            statement = f"SELECT {call.format(value)}"
            expected = plain.execute(statement).fetchone()[0] and "2023-11-14"
            assert replica.do("run", statement) == [(expected,)], statement
    assert replica.do("run", "SELECT strftime('now', '2000-01-01')") == [("now",)]
    plain.close()


@pytest.mark.parametrize(
    "code",
    [
        "db.create_function('f', 0, int)",
        "db.create_collation('c', max)",
        "db.set_authorizer(None)",
        "db.setlimit(0, 5)",
        "setattr(db, 'isolation_level', None)",
        "db.backup(db)",
        "db.blobopen('trioraft_sessions', 'record', 1)",
    ],
)
def test_a_command_cannot_change_its_connection(tmp_path: Path, code: str) -> None:
    with pytest.raises(CommandFailedError, match="a command may not use"):
        start(tmp_path / "a").do("use", code)


def test_a_query_cannot_write_or_leave_state_behind(tmp_path: Path) -> None:
    replica = start(tmp_path / "a")
    with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
        replica.ask("PRAGMA query_only = OFF")
    assert look(replica, "db.create_function('f', 0, int) or db.execute('SELECT f()').fetchone()")
    with pytest.raises(sqlite3.OperationalError, match="no such function"):
        replica.ask("SELECT f()")


def test_nothing_is_committed_after_a_rollback(tmp_path: Path) -> None:
    replica = start(tmp_path / "a", FAULTY)
    write = "WITH n AS (SELECT 7) INSERT INTO a SELECT * FROM n"
    with pytest.raises(CommandFailedError, match="ended the transaction"):
        replica.do("each", write, "INSERT INTO once VALUES (1), (1)", write)
    assert replica.ask("SELECT * FROM a") == []
    with pytest.raises(CommandFailedError, match="not authorized"):
        replica.do("script_after", "INSERT INTO once VALUES (1), (1)", write)
    assert replica.ask("SELECT * FROM a") == []


def test_a_change_of_the_schema_ends_the_batch(tmp_path: Path) -> None:
    replica = start(tmp_path / "a")
    replica.apply(Call("add", 1, {"customer": "Ada", "amount": 1}))
    assert not replica.machine._trioraft_must_store(b"")
    replica.apply(Call("run", 1, Shop.run.body.pack(("CREATE TABLE t (a)",), {})))
    assert replica.machine._trioraft_must_store(b"")
    replica.store()
    assert not replica.machine._trioraft_must_store(b"")


def _set_up(db: sqlite3.Connection) -> None:
    db.create_function("fold", 1, str.casefold, deterministic=True)
    db.create_function("read", 1, lambda path: Path(path).read_text())
    db.create_collation("short", lambda a, b: len(a) - len(b))


def test_on_connect_runs_on_every_connection(tmp_path: Path) -> None:
    script = """CREATE TABLE t (a COLLATE short, b AS (fold(a))); CREATE INDEX i ON t (a, fold(a));
        INSERT INTO t VALUES (fold('AA'))"""
    replica, other = (start(tmp_path / name, script, on_connect=_set_up) for name in "ab")
    replica.do("run", "INSERT INTO t VALUES ('Z')")
    replica.do("trioraft._trioraft_vacuum")
    other.restore(replica.records(), replica.applied)
    other.begin()
    assert other.ask("SELECT b FROM t ORDER BY a") == [("z",), ("aa",)]
    assert other.digest() == replica.digest()
    with pytest.raises(FileNotFoundError):
        replica.do("each", f"SELECT read('{tmp_path}/missing')")
    with pytest.raises(ConfigError, match="on_connect .* not authorized"):
        start(tmp_path / "c", on_connect=lambda db: db.execute("CREATE TABLE t (a)"))


def test_a_subclass_may_use_the_new_names(tmp_path: Path) -> None:
    names = ["vacuum", "analyze", "import_file", "copy_to", "quota", "set_quota", "on_connect"]
    replica = Replica(tmp_path / "a", type("Mine", (Shop,), dict.fromkeys(names, 5)))
    assert replica.do("add", "Ada", 1) == 1


# --- migrations -----------------------------------------------------------------------------------

FAMILY = """CREATE TABLE items (o REFERENCES orders ON DELETE CASCADE);
    INSERT INTO orders (id) VALUES (1), (2); INSERT INTO items VALUES (1), (2);"""
REBUILD = """CREATE TABLE new (id INTEGER PRIMARY KEY, customer TEXT, amount);
    INSERT INTO new SELECT * FROM orders {}; DROP TABLE orders; ALTER TABLE new RENAME TO orders;"""


@pytest.mark.parametrize(
    "frame", ["{}", "PRAGMA foreign_keys=OFF; BEGIN; {} PRAGMA foreign_key_check; COMMIT; -- end"]
)
def test_a_rebuild_keeps_child_rows(tmp_path: Path, frame: str) -> None:
    replica = start(tmp_path / "a", FAMILY, frame.format(REBUILD.format("")))
    assert upgrade(replica) == 2
    assert replica.ask("SELECT * FROM items") == [(1,), (2,)]
    replica.do("run", "DELETE FROM orders WHERE id = 1")
    assert replica.ask("SELECT * FROM items") == [(2,)]


@pytest.mark.parametrize(
    ("script", "text"),
    [
        (REBUILD.format("WHERE id = 1"), "row 2 of items refers to a row that orders does not"),
        ("DELETE FROM items; CREATE TRIGGER g AFTER INSERT ON items BEGIN SELECT 1;", "incomplete"),
        ("DELETE FROM items; SELECT '\0';", "null character"),
    ],
)
def test_a_migration_that_fails_changes_nothing(tmp_path: Path, script: str, text: str) -> None:
    replica = start(tmp_path / "a", FAMILY, script)
    before = replica.digest()
    with pytest.raises(CommandFailedError, match=text):
        upgrade(replica)
    assert (replica.digest(), replica.machine.version_in_use) == (before, 1)
    with pytest.raises(CommandFailedError, match="FOREIGN KEY"):
        replica.do("run", "INSERT INTO items VALUES (9)")


def test_a_new_column_may_have_a_check(tmp_path: Path) -> None:
    replica = start(tmp_path / "a", FAMILY, "ALTER TABLE items ADD n DEFAULT 1 CHECK (n) -- last")
    upgrade(replica)
    assert replica.ask("SELECT n FROM items") == [(1,), (1,)]


@pytest.mark.parametrize("is_used", [False, True])
def test_the_last_schema_statement_runs_unless_level_0_has_used_the_database(
    tmp_path: Path, is_used: bool
) -> None:
    replica = start(tmp_path / "a", "INSERT INTO orders (id) VALUES (9) -- seed", level=0)
    replica.do("run", "INSERT INTO orders (id) VALUES (1)" if is_used else "SELECT 1")
    replica.machine._trioraft.state.level = 1
    replica.store(b"session")
    assert replica.ask("SELECT id FROM orders") == [(1 if is_used else 9,)]
    assert list(replica.machine.stored_sessions()) == [b"session"]
    replica.do("run", "DELETE FROM orders")
    replica.begin()
    assert replica.do("run", "SELECT id FROM orders") == []


# --- level 0, against the released code -----------------------------------------------------------

REPLAY = """
import ast, sys
from trioraft import ApplyContext
from trioraft.objects import ReplicatedDatabase, command
from trioraft.objects import Call
directory, first, second, log = ast.literal_eval(sys.stdin.read())
class Shop(ReplicatedDatabase):
    schema = {1: first, 2: second}
    @command
    def each(self, statements, catches):
        rows = []
        for statement in statements:
            try:
                rows.append(self.db.execute(statement).fetchall())
            except Exception as error:
                if not catches:
                    raise
                rows.append(str(error))
        return rows
machine = Shop(directory)
getattr(machine._trioraft, "state", machine._trioraft).level = 0  # the release has no `state`
applied = machine.stored_index()
for index, entry in list(enumerate(log, 1))[applied:]:
    call = Call("", 2, {}) if entry is None else Call("each", 1, Shop.each.body.pack(entry, {}))
    try:
        answer = machine.apply(call, ApplyContext(1, index, 1, 1, 1.7e9 + 10 * index))
        machine.store_state(index, (), replace=False)
    except Exception:
        sys.exit(print("stopped"))
    print(answer, machine.digest()())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return checkout(tmp_path_factory, "39edcf2")


def replay(code: Path, directory: Path, log: list[Any]) -> list[str]:
    first = f"{Shop.schema[1]}; {FAMILY} {FAULTY} INSERT INTO a VALUES (date()); DROP TABLE b -- x"
    second = REBUILD.format("") + "DROP TABLE a -- skipped"
    if log[0] == "no deferred key":
        first, log = first.replace("DEFERRABLE INITIALLY DEFERRED", ""), log[1:]
    return progress.run(
        [sys.executable, "-c", REPLAY],
        input=repr((str(directory), first, second, log)),
        cwd=code,
        env=os.environ | {"PYTHONPATH": str(code)},
        capture_output=True,
        text=True,
        check=True,
    ).stdout.splitlines()


@pytest.mark.processes
def test_level_0_has_the_effects_and_results_of_the_released_code(
    tmp_path: Path, released: Path
) -> None:
    commands = [
        ["CREATE TRIGGER g AFTER UPDATE ON a BEGIN UPDATE a SET x = x; END", "UPDATE a SET x = 1"],
        ["INSERT INTO once VALUES (1), (1)", "WITH n AS (SELECT 7) INSERT INTO b SELECT * FROM n"],
        ["CREATE TABLE temp.t (a)", "INSERT INTO t VALUES (1)", "INSERT INTO b SELECT * FROM t"],
        ["SELECT strftime('now', ' now '), date('now', 'utc')", "SELECT random()", "ANALYZE"],
        ["CREATE TABLE d (o REFERENCES orders DEFERRABLE INITIALLY DEFERRED)"],
        [f"INSERT INTO counted (id) VALUES ({LAST - 1})", "PRAGMA user_version = 5", "VACUUM"],
        ["CREATE TABLE c (x, y AS (date('now')) STORED)", "INSERT INTO c VALUES (changes())"],
        ["ALTER TABLE b ADD n CHECK (n)", "SELECT * FROM trioraft_state", "COMMIT"],
    ]
    log: list[Any] = [(each, catches) for each in commands for catches in (False, True)]
    full = ["INSERT INTO counted (x) VALUES (1)", "INSERT INTO counted (x) VALUES (2)", "SELECT 1"]
    log = ["no deferred key", *log, (full, True), None, (["SELECT count(*) FROM items"], False)]
    old = replay(released, tmp_path / "old", log)
    assert len(old) == len(log) - 1
    assert re.search("trigger recursion|nested too deep", old[0])
    assert replay(ROOT, tmp_path / "new", log) == old


@pytest.mark.slow
@pytest.mark.parametrize(
    "log",
    [
        *([(arguments, name == "each")] for name, arguments, _ in STOPPERS if name != "during"),
        [
            (["CREATE INDEX i ON b (x) WHERE x <= datetime('now')"], False),
            (["INSERT INTO b VALUES (datetime('now', '+2 seconds'))"], False),
            (["DELETE FROM b WHERE rowid = 1"], False),
        ],
    ],
)
@pytest.mark.processes
def test_a_database_that_stopped_the_released_code_continues(
    tmp_path: Path, released: Path, log: list[Any]
) -> None:
    log = [*log, (["SELECT 'continued'"], False)]
    assert replay(released, tmp_path / "a", log)[-1] == "stopped"
    failed, last = replay(ROOT, tmp_path / "a", log)
    assert "Error" in failed
    assert "continued" in last


# --- files ----------------------------------------------------------------------------------------


def test_files_are_private_and_stay_where_they_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    replicas = [start(Path("~/home/a")), start(Path("relative"))]
    monkeypatch.chdir("/")
    for replica in replicas:
        replica.do("add", "Ada", 1)
        replica.restore(replica.records(), 1)
        assert replica.rows() == [(1, "Ada", 1)]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["home", "relative"]
    assert {path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")} == {0}
    (path := replicas[0].machine.database_path).chmod(0o644)
    replicas[0].begin()
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.skipif(sys.platform != "linux", reason="needs locks of open file descriptions")
@pytest.mark.processes
def test_copying_the_files_in_the_process_does_no_harm(tmp_path: Path) -> None:
    replica = start(tmp_path / "a")
    replica.do("add", "Ada", 1)
    shutil.copytree(replica.directory, tmp_path / "copy")
    read = (
        "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]);"
        " db.execute('SELECT 1 FROM orders').fetchall(); db.close()"
    )
    subprocess.run([sys.executable, "-c", read, replica.machine.database_path], check=True)
    assert (replica.directory / "1.db-wal").exists()
    replica.do("add", "Bob", 2)
    assert len(replica.rows()) == 2


def test_a_foreign_file_is_rejected_untouched(tmp_path: Path) -> None:
    with contextlib.closing(sqlite3.connect(path := tmp_path / "1.db")) as db:
        db.execute("CREATE TABLE mine (a)")
    before = path.read_bytes()
    for given in (tmp_path, path):
        with pytest.raises(ConfigError, match="import_file"):
            start(given)
    assert path.read_bytes() == before


# --- limits ---------------------------------------------------------------------------------------

COUNTED = """
    CREATE TABLE plain (a, b UNIQUE, c NOT NULL DEFAULT 'x', d AS (a || b));
    CREATE TABLE keyed (a TEXT COLLATE NOCASE, b, c, PRIMARY KEY (a, b)) WITHOUT ROWID;
    CREATE TABLE odd (a, b, c); CREATE UNIQUE INDEX low ON odd (lower(a)) WHERE b > 1;
    CREATE TABLE tree (a INTEGER PRIMARY KEY,
        b REFERENCES tree ON UPDATE CASCADE ON DELETE CASCADE, c);
    CREATE VIRTUAL TABLE words USING fts5(a, b, c);
    CREATE TRIGGER touch AFTER INSERT ON tree BEGIN UPDATE tree SET c = 'seen' WHERE a = NEW.a; END;
"""
CHANGES = [
    *["INSERT {conflict} INTO {table} (a, b, c) VALUES ({v}, {v}, {v}), ({v}, {v}, {v})"] * 5,
    *["UPDATE {conflict} {table} SET {column} = {v} WHERE {column} != {v}"] * 2,
    "REPLACE INTO {table} (rowid, a, b, c) VALUES (2, {v}, {v}, {v})",
    "INSERT INTO {table} (a, b) VALUES ({v}, {v}) ON CONFLICT DO UPDATE SET c = {v}",
    "DELETE FROM {table} WHERE {column} = {v}",
    *("SAVEPOINT s", "ROLLBACK TO s", "DELETE FROM {table}", "DROP TABLE more"),
    *("CREATE TABLE more AS SELECT a, b, c FROM {table}", "ALTER TABLE {table} ADD e DEFAULT {v}"),
    *("ALTER TABLE {table} DROP e", "ALTER TABLE more RENAME TO less", "DROP TABLE less"),
]
VALUES = ["NULL", "1", "2", "3", "2.5", "'a'", "'A'", "'größer'", "x'0102'"]


def count_in_python(replica: Replica) -> int:
    used = 0
    for (table,) in replica.ask(
        "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'trioraft%'"
        " AND name NOT IN ('words', 'words_data', 'words_idx', 'words_config')"
    ):
        columns = ", ".join(row[1] for row in replica.ask(f"PRAGMA table_info({table})"))
        for row in replica.ask(f"SELECT {columns} FROM {table}"):
            values = [one.encode() if type(one) is str else one for one in row if one is not None]
            used += 8 + sum(len(one) if type(one) is bytes else 8 for one in values)
    return used


def test_tracked_usage_matches_a_full_count(tmp_path: Path, seed: int) -> None:
    generator = random.Random(seed)
    replica, unlimited = start(tmp_path / "a", COUNTED), start(tmp_path / "b", COUNTED)
    replica.do("trioraft.set_quota", 1 << 30)
    choices = {
        "conflict": ["", "OR REPLACE", "OR REPLACE", "OR IGNORE", "OR FAIL", "OR ROLLBACK"],
        "table": ["plain", "keyed", "odd", "tree", "words", "more"],
        "column": "abc",
        "v": VALUES,
    }
    for step in range(150):
        statements = [
            re.sub(r"{(\w+)}", lambda name: generator.choice(choices[name[1]]), change)
            for change in generator.choices(CHANGES, k=3)
        ]
        for each in (replica, unlimited):
            with contextlib.suppress(CommandFailedError):
                each.do("each", *statements)
        used = count_in_python(replica)
        assert replica.machine._trioraft_usage() == (used, 1 << 30), statements
        if step % 50 == 49:
            assert replica.digest() == unlimited.digest()
            assert quota(unlimited) == {"used": used, "limit": None}
            replica.do("trioraft._trioraft_vacuum")
            replica.restore(replica.records(), replica.applied)
            replica.begin()


def test_vacuum_changes_nothing_that_a_command_can_see(tmp_path: Path) -> None:
    replica = start(tmp_path / "a", "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT)")
    replica.do("run", "DROP TABLE t", "CREATE TABLE u (a)", "INSERT INTO u (rowid) VALUES (5)")
    before = replica.digest()
    replica.do("trioraft._trioraft_vacuum")
    assert (replica.machine.database_path.name, replica.digest()) == ("2.db", before)


def test_a_quota_rejects_only_growth(tmp_path: Path) -> None:
    grow = "ALTER TABLE orders ADD note DEFAULT 'more bytes than the quota allows'"
    replica = start(tmp_path / "a", "", grow)
    replica.do("add", "x" * 100, 1)
    replica.do("trioraft.set_quota", 50)
    assert quota(replica) == {"used": 124, "limit": 50}
    many = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT 20)"
    for statement in (
        "INSERT INTO orders DEFAULT VALUES",
        "UPDATE orders SET customer = customer || 'x'",
        "CREATE TABLE copy AS SELECT * FROM orders",
        f"{many} INSERT INTO orders (customer) SELECT zeroblob(1000000) FROM n",
    ):
        with pytest.raises(QuotaExceededError, match="its quota is 50"):
            replica.do("each", statement)
    replica.do("run", "REPLACE INTO orders VALUES (1, zeroblob(90), 1)")
    replica.do("run", "DELETE FROM orders")
    replica.do("add", "Ada", 1)
    assert upgrade(replica) == 2
    assert quota(replica)["used"] > 50
    replica.do("trioraft.set_quota", None)
    replica.do("add", "x" * 100, 1)
    assert replica.machine._trioraft_usage() is None


def test_an_oversized_result_is_rejected_before_it_is_built(tmp_path: Path) -> None:
    replica = start(tmp_path / "a", result_bytes_max=1 << 20)
    rows = (
        "db.execute('WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {})"
        " SELECT zeroblob(999), 1 FROM n')"
    )
    large = rows.format(100_000)
    for code in (
        f"{large}.fetchall()",
        f"{large}.fetchmany(10**9)",
        f"list({large})",
        f"[{{'a': a}} for a, _ in {large}]",
        "db.execute('SELECT zeroblob(900000000)').fetchone()",
    ):
        with pytest.raises(sqlite3.DataError, match="result_bytes_max"):
            look(replica, code)
        with pytest.raises(CommandFailedError, match="result_bytes_max"):
            replica.do("use", code)
    assert look(replica, f"sum(n for _, n in {rows.format(9000)})") == 9000
