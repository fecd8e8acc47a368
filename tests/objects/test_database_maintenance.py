"""Database maintenance on real nodes: import, vacuum, copies and interrupted queries."""

from __future__ import annotations

import random
import sqlite3
import threading
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, ClassVar

import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.manager.cluster import Cluster, running_cluster
from tests.support.objects.databases import kill
from trioraft import (
    CommandFailedError,
    ConfigError,
    GroupConfig,
    MultiRaftConfig,
    QuotaExceededError,
    RaftError,
)
from trioraft.objects import ReplicatedDatabase, command, query
from trioraft.objects._sqlite import _store

TABLES = """
    CREATE TABLE users (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT);
    CREATE TABLE files (user REFERENCES users ON DELETE CASCADE, data);
"""

BEGUN, ENDED = threading.Event(), threading.Event()


class Files(ReplicatedDatabase):
    schema: ClassVar = {1: TABLES + "INSERT INTO users VALUES (1, 'seed') -- the last statement"}

    @command
    def run(self, statement: str) -> Any:
        return self.db.execute(statement).fetchall()

    @query
    def ask(self, statement: str) -> Any:
        return self.db.execute(statement).fetchall()

    @query
    def report(self) -> None:
        rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300000000)"
        BEGUN.set()
        try:
            self.db.execute(f"{rows} SELECT sum(i) FROM n").fetchone()
        except sqlite3.OperationalError:
            ENDED.set()
            raise


class Rebuilt(Files):
    schema: ClassVar = Files.schema | {
        2: """CREATE TABLE new (id INTEGER PRIMARY KEY, name); INSERT INTO new SELECT * FROM users;
            DROP TABLE users; ALTER TABLE new RENAME TO users"""
    }


@pytest.fixture
def options(tmp_path: Path) -> dict[str, Any]:
    return {"machine_of": lambda node_id: Files(tmp_path / str(node_id))}


def member(cluster: Cluster, node_id: int) -> Any:
    return cluster.nodes[node_id].machines[1]


def dump(path: Path) -> list[str]:
    with closing(sqlite3.connect(path)) as db:
        return sorted(line for line in db.iterdump() if "trioraft_" not in line)


def make_source(path: Path, more: str = "") -> Path:
    with closing(sqlite3.connect(path)) as db, db:
        db.executescript(f"{TABLES} INSERT INTO users VALUES (7, 'a;\r\nb'); {more}")
        blobs = [(random.Random(n).randbytes(10_000),) for n in range(12)]
        db.executemany("INSERT INTO files (user, data) VALUES (7, ?)", blobs)
    return path


@pytest.mark.parametrize("form", ["file", "dump"])
async def test_an_import_larger_than_an_entry_reaches_all_replicas(
    options: dict[str, Any], tmp_path: Path, form: str
) -> None:
    path = source = make_source(tmp_path / "old.db")
    if form == "dump":
        with closing(sqlite3.connect(source)) as db:
            (path := tmp_path / "old.sql").write_bytes("\n".join(db.iterdump()).encode())
    config = GroupConfig(entry_bytes_max=40_000, snapshot_entries=4, keep_entries=1)
    async with (
        running_cluster(**options, group_config=config) as cluster,
        connect(cluster) as client,
    ):
        with trio.fail_after(300):
            await cluster.leader()
            await member(cluster, 1).set_quota(1 << 20)
            await kill(cluster, 3)
            await client.open(1, Files).import_file(path)
            await cluster.start(3)
            for node_id in cluster.nodes:
                await member(cluster, node_id).copy_to(copy := tmp_path / f"copy {node_id}")
                assert dump(copy) == dump(source)
                assert copy.stat().st_mode & 0o077 == 0
                assert member(cluster, node_id)._trioraft_usage() == (12 * 10_016 + 21, 1 << 20)
            assert await member(cluster, 3).run(
                "INSERT INTO users (name) VALUES (1) RETURNING id"
            ) == [(8,)]
            with pytest.raises(ConfigError, match="exists"):
                await member(cluster, 1).copy_to(source)
            with pytest.raises(ConfigError, match="for members"):
                await client.open(1, Files).copy_to(tmp_path / "new")


async def test_an_import_that_fails_changes_nothing(
    options: dict[str, Any], tmp_path: Path
) -> None:
    good = make_source(tmp_path / "good")
    (tmp_path / "truncated").write_text(f"BEGIN; {TABLES}")
    (tmp_path / "corrupt").write_bytes(
        good.read_bytes()[:12288] + b"\xff" * 64 + good.read_bytes()[12352:]
    )
    make_source(tmp_path / "orphan", "INSERT INTO files VALUES (99, 1)")
    make_source(tmp_path / "other", "ALTER TABLE users DROP name")
    async with running_cluster(**options, nodes=1) as cluster:
        with trio.fail_after(300):
            await cluster.leader()
            files = member(cluster, 1)
            await files.set_quota(1000)
            before = dump(files.database_path)
            for name, error, text in [
                ("missing", ConfigError, "No such file"),
                ("truncated", ConfigError, "truncated"),
                ("corrupt", CommandFailedError, "the file is corrupt"),
                ("orphan", CommandFailedError, "FOREIGN KEY"),
                ("other", CommandFailedError, "lacks the column users.name"),
                ("good", QuotaExceededError, "quota is 1000"),
            ]:
                with pytest.raises(error, match=text):
                    await files.import_file(tmp_path / name)
                assert dump(files.database_path) == before
            await files.set_quota(None)
            # As if the caller and the node had crashed in the middle.
            await files._trioraft_begin_import("token", False)
            await files._trioraft_add_piece("token", 0, b"half")
            await kill(cluster, 1)
            await cluster.start(1)
            files = member(cluster, 1)
            with pytest.raises(CommandFailedError, match="only 4 of 8 bytes"):
                await files._trioraft_import("token", 8, False)
            await files.run("INSERT INTO users VALUES (2, 'mine')")
            with pytest.raises(CommandFailedError, match="users has rows"):
                await files.import_file(good)
            await files.import_file(good, replace=True)
            assert dump(files.database_path) == dump(good)


async def test_vacuum_and_analyze_among_other_commands(options: dict[str, Any]) -> None:
    async with running_cluster(**options) as cluster:
        with trio.fail_after(300):
            await cluster.leader()
            files = member(cluster, 1)
            await files.run("INSERT INTO files VALUES (1, zeroblob(5000000)), (1, 'stays')")
            await files.run("DELETE FROM files WHERE rowid = 1")
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(files.run, f"INSERT INTO users (name) VALUES ({number})")
                nursery.start_soon(files._trioraft_vacuum)
            await files.vacuum()
            await files.analyze()
            for node_id in cluster.nodes:
                await cluster.nodes[node_id].group().read_barrier()
                directory = member(cluster, node_id).database_path.parent
                assert sum(path.stat().st_size for path in directory.iterdir()) < 500_000
            assert await files.ask("SELECT rowid, data FROM files") == [(2, "stays")]
            assert await files.ask("SELECT tbl, stat FROM sqlite_stat1 ORDER BY 1") == [
                ("files", "1"),
                ("users", "21"),
            ]


async def test_a_migration_has_a_transaction_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Commands that were committed without their index would be applied again after a crash."""
    prepare, early_commits = _store.Database.prepare, list[bool]()

    def note(*arguments: Any, **options: Any) -> bool:
        early_commits.append(prepare(*arguments, **options))
        return early_commits[-1]

    monkeypatch.setattr(_store.Database, "prepare", note)
    async with running_cluster(machine_of=lambda node: Rebuilt(tmp_path / str(node))) as cluster:
        with trio.fail_after(300):
            await cluster.leader()
            files = member(cluster, 1)
            await files.run("INSERT INTO files VALUES (1, 0)")
            await kill(cluster, 3)  # it will apply the following entries in one batch
            await files.run("INSERT INTO files VALUES (1, 1)")
            await files.upgrade()
            await files.run("INSERT INTO files VALUES (1, 2)")
            await cluster.start(3)
            await member(cluster, 3).run("SELECT 1")
            await cluster.nodes[3].group().read_barrier()
            assert await files.ask("SELECT count(*) FROM files") == [(3,)]
            await files.run("DELETE FROM users")
            assert await files.ask("SELECT count(*) FROM files") == [(0,)]
    assert not any(early_commits)


@pytest.mark.real
@pytest.mark.parametrize("how", ["leader", "follower", "client", "client that disconnects"])
async def test_a_query_is_interrupted_when_its_caller_cancels_or_disconnects(
    options: dict[str, Any], how: str
) -> None:
    BEGUN.clear()
    ENDED.clear()
    config = MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5, forward_timeout=60)
    async with running_cluster(**options, config=config) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            follower = next(node for node in cluster.running() if node is not leader)
            async with trio.open_nursery() as outer, connect(cluster) as client:
                asked: Any = {"leader": leader.machines[1], "follower": follower.machines[1]}.get(
                    how, client.open(1, Files)
                )
                await asked.run("SELECT 1")
                scope = trio.CancelScope()

                async def call() -> None:
                    with scope, suppress(RaftError):
                        await asked.report()

                outer.start_soon(call)
                assert await trio.to_thread.run_sync(BEGUN.wait, 20)
                if how != "client that disconnects":
                    scope.cancel()
                    assert await trio.to_thread.run_sync(ENDED.wait, 5)
                    assert await asked.ask("SELECT 1") == [(1,)]
            assert await trio.to_thread.run_sync(ENDED.wait, 5)
