"""Replicas of a database apply one log with different batches and restarts, without nodes. Their
results and stored states must be equal.
"""

from __future__ import annotations

import random
import re
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from tests.support.objects.databases import ORDERS, Orders, Replica, photograph
from trioraft import CommandFailedError, ConfigError, StorageError, VersionError
from trioraft.objects import ReplicatedDatabase, command, query
from trioraft.objects._sqlite import _files, _store
from trioraft.replicated._methods import UPGRADE, Call
from trioraft.replicated._results import open_answer
from trioraft.testing import LocalObject


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    return Replica(tmp_path / "orders")


# --- persistence ----------------------------------------------------------------------------------


@pytest.mark.processes
def test_a_process_killed_at_any_step_resumes_from_the_last_batch(tmp_path: Path) -> None:
    calls = [Call("add", 1, {"customer": str(n % 7), "amount": n}) for n in range(12)]
    calls[5] = Call("add", 1, {"customer": "nothing", "amount": None})
    whole, photos = Replica(tmp_path / "whole"), list[tuple[Path, int]]()
    states = {0: whole.rows()}

    def take_photo() -> None:
        photos.append((photograph(whole.directory, tmp_path / str(len(photos))), max(states)))

    answers = []
    for number, call in enumerate(calls, 1):
        answers.append(whole.apply(call))
        take_photo()
        if number % 4 == 0:
            whole.store(b"%d" % number, replace=number == 8)
            states[number] = whole.rows()
            take_photo()
    sessions = {0: [], 4: [b"4"], 8: [b"8"], 12: [b"8", b"12"]}
    for directory, stored in photos:
        replica = Replica(directory)
        assert (replica.applied, replica.rows()) == (stored, states[stored])
        assert list(replica.machine.stored_sessions()) == sessions[stored]
        assert [replica.apply(call) for call in calls[stored:]] == answers[stored:]
        replica.store()
        assert replica.rows() == states[12]


@pytest.mark.processes
def test_a_power_cut_loses_only_whole_trailing_batches(tmp_path: Path, seed: int) -> None:
    generator, replica = random.Random(seed), Replica(tmp_path / "orders")
    states = {0: replica.rows()}
    for number in range(1, 31):
        replica.apply(Call("add", 1, {"customer": str(number), "amount": number}))
        if number % 3 == 0:
            replica.store()
            states[number] = replica.rows()
    seen = set()
    for number in range(25):
        cut = photograph(replica.directory, tmp_path / f"cut {number}")
        with (cut / "1.db-wal").open("r+b") as log:
            size = generator.randrange(log.seek(0, 2))
            log.truncate(size)
            log.write(bytes(generator.choice([0, 5000])))
        (cut / "1.db-shm").unlink()
        after = Replica(cut)
        assert after.rows() == states[after.applied]
        seen.add(after.applied)
    assert len(seen) > 3


@pytest.mark.processes
def test_a_restore_is_atomic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source, replica = Replica(tmp_path / "source"), Replica(tmp_path / "orders")
    for n in range(300):
        source.do("add", f"{n}" * 100, n)
    replica.do("add", "old", 1)
    old, new, photos = (1, replica.rows()), (300, source.rows()), list[Path]()

    def with_photo(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            for _ in range(2):
                photos.append(photograph(replica.directory, tmp_path / str(len(photos))))
            return function(*arguments, **options)

        return call

    with monkeypatch.context() as patch:
        for owner, name in (
            (_store, "connect"),
            (_files, "sync"),
            (_store, "_write_state"),
            (Path, "rename"),
            (Path, "unlink"),
        ):
            patch.setattr(owner, name, with_photo(getattr(owner, name)))
        replica.restore(source.records(), 300)
    assert (replica.applied, replica.rows()) == new
    replica.do("add", "another", 5)
    found = list[bool]()
    for directory in photos:
        after = Replica(directory)
        assert (after.applied, after.rows()) in (old, new)
        found.append(after.applied == 300)
        assert len([path for path in directory.iterdir() if path.suffix == ".db"]) == 1
    assert found == sorted(found)
    assert {*found} == {False, True}
    assert not list(replica.directory.glob("*.part*"))


def test_a_restore_that_fails_leaves_the_old_state(replica: Replica) -> None:
    replica.do("add", "Ada", 5)
    records = replica.records()

    def broken() -> Iterator[Any]:
        yield from records[:2]
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        replica.machine.restore(broken())
    replica.begin()
    assert (replica.applied, replica.rows()) == (1, [(1, "Ada", 5)])
    with pytest.raises(Exception, match="attributes, and no database"):
        replica.machine.restore(iter([records[0], ["value", 0, [5]]]))


def test_a_constraint_may_compare_with_the_time_of_the_command(replica: Replica) -> None:
    replica.do("run", "CREATE TABLE late (at TEXT CHECK (at <= datetime('now')))")
    replica.do("run", "INSERT INTO late VALUES ('2020-01-01')")
    with pytest.raises(CommandFailedError, match="CHECK constraint"):
        replica.do("run", "INSERT INTO late VALUES ('2024-01-01')")
    other = Replica(replica.directory.parent / "other")
    other.restore(replica.records(), replica.applied)
    assert other.digest() == replica.digest()


def test_a_snapshot_is_isolated_from_later_commands(replica: Replica) -> None:
    replica.do("add", "Ada", 5)
    view: Any = replica.machine.snapshot()
    digest: Any = replica.machine.digest()
    replica.do("add", "Bob", 7)
    records = list(view)
    other = Replica(replica.directory.parent / "other")
    other.restore(records, 1)
    assert other.rows() == [(1, "Ada", 5)]
    assert digest() == other.digest() != replica.digest()
    assert not list(replica.directory.glob("copy-*"))


# --- determinism ----------------------------------------------------------------------------------

STATEMENTS = [
    "INSERT OR IGNORE INTO orders (customer, amount) VALUES ('{n}', last_insert_rowid())",
    "INSERT OR ROLLBACK INTO orders (customer, amount) VALUES ('{n}', {n})",
    "INSERT OR REPLACE INTO orders (customer, amount) VALUES ('{n}', changes())",
    "INSERT INTO orders (customer, amount) VALUES ('{n}', unixepoch()) RETURNING *",
    "INSERT INTO orders (customer, amount) VALUES ('{n}', unixepoch('now')), ('{n}', 1)",
    "UPDATE orders SET amount = amount + {n} WHERE id % 3 = 1",
    "DELETE FROM orders WHERE id % 5 = {n}",
    "CREATE TABLE IF NOT EXISTS more (at TEXT DEFAULT CURRENT_TIMESTAMP, c{n})",
    "INSERT INTO more DEFAULT VALUES",
    "CREATE TEMP TABLE mine (x)",
    "SELECT last_insert_rowid(), changes(), strftime('%s', 'now', '+1 day')",
]


def test_replicas_are_equal_whatever_their_batches_and_restarts_are(
    tmp_path: Path, seed: int
) -> None:
    generator = random.Random(seed)
    replicas = [Replica(tmp_path / str(number)) for number in range(3)]
    for _ in range(400):
        statements = [
            generator.choice(STATEMENTS).format(n=generator.randrange(9))
            for _ in range(generator.choice([1, 1, 2, 3]))
        ]
        name = generator.choice(["run", "run", "leave", "suppress"])
        body = Orders._trioraft_methods[name].body
        call = Call(name, 1, body.pack(tuple(statements if name == "run" else statements[:1]), {}))
        answers = {replica.apply(call) for replica in replicas}
        assert len(answers) == 1, call
        for number, replica in enumerate(replicas):
            if number == 0 or generator.random() < 0.1:
                replica.store()
                if number and generator.random() < 0.2:
                    replica.begin()
        if generator.random() < 0.02:
            replicas[0].store()
            replicas[2].restore(replicas[0].records(), replicas[0].applied)
    for replica in replicas:
        replica.store()
    digests = [replica.digest() for replica in replicas]
    assert digests[0].keys() == {"orders", "more"}
    assert digests[0] == digests[1] == digests[2]
    assert replicas[0].applied == 400


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("SELECT random()", r"may not use random\(\)"),
        ("PRAGMA journal_mode = DELETE", "may not use PRAGMA journal_mode"),
        ("COMMIT", "may not use COMMIT: it is a transaction already"),
        ("ROLLBACK TO trioraft", "may not use ROLLBACK"),
        ("SELECT * FROM trioraft_state", "may not use trioraft_state"),
        ("DROP TABLE trioraft_sessions", "may not use"),
        (
            "CREATE TRIGGER t AFTER UPDATE ON trioraft_state BEGIN DELETE FROM orders; END",
            "may not use t:",
        ),
        ("ATTACH ':memory:' AS other", "may not use ATTACH"),
        ("CREATE TEMP VIEW v AS SELECT 1", "may not use temporary objects"),
        ("SELECT date('now', 'localtime')", "zones differ"),
    ],
)
def test_nondeterministic_or_unsafe_sql_is_rejected(
    replica: Replica, statement: str, reason: str
) -> None:
    replica.do("add", "Ada", 5)
    before = replica.digest()
    with pytest.raises(CommandFailedError, match=reason):
        replica.do("run", "DELETE FROM orders", statement)
    assert replica.digest() == before
    replica.do("add", "Bob", 5)


def test_a_transaction_that_a_command_ended_keeps_the_commands_before_it(replica: Replica) -> None:
    for number in range(3):
        replica.apply(Call("add", 1, {"customer": str(number), "amount": number}))
    with pytest.raises(CommandFailedError, match="use no ROLLBACK, but ABORT"):
        replica.do("suppress", "INSERT OR ROLLBACK INTO orders VALUES (1, 1, 1)")
    assert replica.rows() == [(1, "0", 0), (2, "1", 1), (3, "2", 2)]


class Habits(Orders):
    """Ends the transaction, as ordinary `sqlite3` code does."""

    @command
    def use(self, habit: str) -> None:
        self.db.execute("INSERT INTO orders VALUES (1, 'Ada', 5)")
        HABITS[habit](self.db)

    @query
    def look(self, habit: str) -> None:
        HABITS[habit](self.db)


def _with_the_database(db: sqlite3.Connection) -> None:
    with db:
        raise LookupError


HABITS: dict[str, Callable[[sqlite3.Connection], object]] = {
    "`with self.db`": _with_the_database,
    "close()": lambda db: db.close(),
    "commit()": lambda db: db.commit(),
    "rollback()": lambda db: db.rollback(),
    "executescript()": lambda db: db.executescript("DELETE FROM orders"),
}


@pytest.mark.parametrize("habit", HABITS)
def test_a_method_cannot_end_its_transaction(tmp_path: Path, habit: str) -> None:
    replica = Replica(tmp_path / "orders", Habits)
    with pytest.raises(CommandFailedError, match=re.escape(f"leave out {habit}: ")):
        replica.do("use", habit)
    with pytest.raises(sqlite3.ProgrammingError, match=re.escape(f"leave out {habit}: ")):
        replica.machine.query_stored(["look", {"habit": habit}])
    assert replica.rows() == []
    assert replica.do("add", "Ada", 5) == 1


def test_a_schema_can_be_repaired(tmp_path: Path) -> None:
    class Slip(Orders):
        schema: ClassVar = {1: ORDERS.replace("TABLE", "TABLES")}

    with pytest.raises(ConfigError, match='near "TABLES"') as caught:
        Replica(tmp_path / "orders", Slip)
    # A log record may retain the error, and so a connection that would later delete its journal.
    assert caught.value.__traceback__ is not None
    assert [path.name for path in (tmp_path / "orders").iterdir()] == []
    assert Replica(tmp_path / "orders").do("add", "Ada", 5) == 1


def test_a_class_may_forget_the_init_of_its_base(tmp_path: Path) -> None:
    class Forgetful(Orders):
        def __init__(self) -> None:
            self.limit = 5

    with pytest.raises(ConfigError, match="needs a directory"):
        Forgetful().stored_index()


def test_sql_time_functions_use_the_commands_timestamp(replica: Replica) -> None:
    asked = "SELECT datetime(), date('now', '+1 day'), CURRENT_TIMESTAMP, julianday('2000-01-01')"
    assert [replica.do("run", asked) for _ in range(2)] == [
        [("2023-11-14 22:13:21", "2023-11-15", "2023-11-14 22:13:21", 2451544.5)],
        [("2023-11-14 22:13:22", "2023-11-15", "2023-11-14 22:13:22", 2451544.5)],
    ]


def test_the_class_of_the_documentation(tmp_path: Path) -> None:
    page = (Path(__file__).parents[2] / "docs" / "sqlite.md").read_text()
    code = page.partition("<!-- name: orders -->\n```python\n")[2].partition("```")[0]
    names: dict[str, Any] = {}
    exec(code, names)  # the documented code must run
    replica = Replica(tmp_path / "orders", names["Orders"])
    assert [replica.do("add", "Ada", amount) for amount in (5, 7)] == [1, 2]
    answer, _ = replica.machine.query_stored(["total", {"customer": "Ada"}])
    assert open_answer(answer, (), "total", 7) == 12
    with pytest.raises(CommandFailedError, match="CHECK constraint failed"):
        replica.do("add", "Ada", 0)


def test_a_unit_test_needs_no_group(tmp_path: Path) -> None:
    local = LocalObject(Orders(tmp_path), time=86400.0)
    orders = local.object
    assert local.call(orders.add, "Ada", 5) == 1
    with pytest.raises(sqlite3.IntegrityError, match="NOT NULL"):
        local.call(orders.add, "Bob", None)
    with pytest.raises(sqlite3.Error, match="not authorized") as caught:
        local.call(orders.run, "SELECT random()")
    assert "may not use random()" in caught.value.__notes__[0]
    assert local.call(orders.run, "SELECT date('now')") == [("1970-01-02",)]
    assert local.call(orders.ask, "SELECT customer FROM orders") == [("Ada",)]


def test_a_database_needs_a_directory() -> None:
    local = LocalObject(Orders())
    with pytest.raises(ConfigError, match="needs a directory"):
        local.call(local.object.add, "Ada", 5)


def test_savepoints_of_a_command(replica: Replica) -> None:
    replica.do(
        "run",
        "SAVEPOINT mine",
        "INSERT INTO orders VALUES (1, 'Ada', 5)",
        "ROLLBACK TO mine",
        "INSERT INTO orders VALUES (2, 'Bob', 5)",
    )
    replica.begin()
    assert replica.rows() == [(2, "Bob", 5)]


# --- versions -------------------------------------------------------------------------------------


class Newer(Orders):
    schema: ClassVar = {
        1: ORDERS,
        2: "ALTER TABLE orders ADD note TEXT DEFAULT 'none; yet'; CREATE INDEX i ON orders (id)",
        3: "UPDATE orders SET note = customer; INSERT INTO orders VALUES (9, 'nine', 9, '')",
    }


def test_an_upgrade_changes_the_tables(tmp_path: Path) -> None:
    replica = Replica(tmp_path / "orders", Newer)
    replica.do("add", "Ada", 5)
    assert open_answer(replica.apply(Call(UPGRADE, 2, {})), (), "upgrade", 7) == 2
    replica.store()
    assert replica.ask("SELECT note FROM orders") == [("none; yet",)]
    replica.begin()
    assert replica.machine.version_in_use == 2
    replica.do("run", "INSERT INTO orders (id, customer, amount) VALUES (9, 'no', 9)")
    with pytest.raises(CommandFailedError, match=r"upgrade.* UNIQUE constraint failed: orders.id"):
        open_answer(replica.apply(Call(UPGRADE, 3, {})), (), "upgrade", 7)
    replica.store()
    assert replica.machine.version_in_use == 2
    assert replica.ask("SELECT DISTINCT note FROM orders") == [("none; yet",)]
    replica.do("run", "DELETE FROM orders WHERE id = 9")
    replica.apply(Call(UPGRADE, 3, {}))
    replica.store()
    assert replica.ask("SELECT note FROM orders ORDER BY id") == [("Ada",), ("",)]
    with pytest.raises(VersionError, match="is of version 3 of Orders, and the code .* at 1"):
        Replica(replica.directory)


def test_invalid_classes_are_rejected(tmp_path: Path) -> None:
    for name in ("db", "save", "blocking", "apply"):
        with pytest.raises(TypeError, match=f"Mine.{name} is reserved by Replicated"):
            type("Mine", (ReplicatedDatabase,), {name: None})
    with pytest.raises(TypeError, match="from 1, to SQL scripts, not 0"):
        type("Mine", (ReplicatedDatabase,), {"schema": {0: ""}})
    broken: Any = type("Broken", (Orders,), {"schema": {1: "CREATE TABLET x"}})
    with pytest.raises(ConfigError, match=r"schema\[1\] .*TABLET"):
        broken(tmp_path).stored_index()
    assert not list(tmp_path.glob("*.db"))


# --- failures -------------------------------------------------------------------------------------


def test_a_full_disk_rolls_back_to_the_last_batch(replica: Replica) -> None:
    replica.do("add", "Ada", 5)
    database = replica.machine._trioraft_database
    (pages,) = database.writer.execute("PRAGMA page_count").fetchone()
    database.writer.execute(f"PRAGMA max_page_count = {pages}")
    replica.apply(Call("add", 1, {"customer": "Bob", "amount": 5}))
    with pytest.raises(StorageError, match="no space for the database") as caught:
        replica.do("add", "x" * 100_000, 5)
    assert caught.value.kind == "full"
    assert replica.rows() == [(1, "Ada", 5)]
    database.writer.execute("PRAGMA max_page_count = 100000")
    replica.applied = 1
    replica.do("add", "Bob", 5)
    assert replica.rows() == [(1, "Ada", 5), (2, "Bob", 5)]


@pytest.mark.processes
def test_a_corrupt_file_is_reported_with_its_path(replica: Replica) -> None:
    replica.do("add", "Ada", 5)
    path, directory = replica.machine.database_path, replica.directory
    damaged = photograph(directory, directory.parent / "damaged")
    for each in damaged.glob("*-*"):
        each.unlink()
    (damaged / path.name).write_bytes(b"no database" * 1000)
    with pytest.raises(
        StorageError, match="database is corrupt.*leave its files in place.*troubleshooting"
    ) as caught:
        Replica(damaged)
    assert " away" not in str(caught.value)
    assert caught.value.kind == "corrupt"
    shutil.rmtree(damaged)
    assert Replica(damaged).applied == 0


def test_two_replicas_in_one_directory(replica: Replica) -> None:
    other = Replica(replica.directory)
    replica.do("add", "Ada", 5)
    with pytest.raises(StorageError, match="another replica writes to this directory") as caught:
        other.do("add", "Bob", 5)
    assert caught.value.kind == "foreign"
    replica.do("add", "Bob", 5)


def test_database_access_is_limited_to_method_bodies(replica: Replica) -> None:
    with pytest.raises(RuntimeError, match="Orders.db is for the bodies"):
        _ = replica.machine.db
    with sqlite3.connect(replica.machine.database_path) as db:
        assert db.execute("SELECT count(*) FROM orders").fetchone() == (0,)
    db.close()

    class Careless(Orders):
        @command
        def remember(self) -> None:
            self.last = 5

    careless = Replica(replica.directory.parent / "careless", Careless)
    with pytest.raises(CommandFailedError, match="Careless.last would be lost"):
        careless.do("remember")
    with pytest.raises(Exception, match="readonly"):
        careless.ask("DELETE FROM orders")
    for statement in ("COMMIT", "ROLLBACK"):
        with pytest.raises(sqlite3.ProgrammingError, match="leave out COMMIT and ROLLBACK"):
            careless.ask(statement)
    assert careless.ask("SELECT count(*) FROM orders")
