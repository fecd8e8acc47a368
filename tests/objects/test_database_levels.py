"""The feature level of a database, which is stored with its state."""

from __future__ import annotations

import contextlib
import gc
import shutil
import sqlite3
from contextlib import asynccontextmanager
from pathlib import Path
from typing import ClassVar
from unittest.mock import patch

import pytest
import trio

import trioraft
from tests.support.manager.cluster import eventually
from trioraft._features import FEATURE_LEVEL
from trioraft.objects import ReplicatedDatabase, calls_of
from trioraft.testing import LocalObject

REBUILD = """
CREATE TABLE new (id INTEGER PRIMARY KEY, note TEXT);
INSERT INTO new (id) SELECT id FROM parents;
DROP TABLE parents;
ALTER TABLE new RENAME TO parents;
"""


class Family(ReplicatedDatabase):
    schema = {  # noqa: RUF012  # a class variable of the base class
        1: """
        CREATE TABLE parents (id INTEGER PRIMARY KEY);
        CREATE TABLE children (parent REFERENCES parents ON DELETE CASCADE);
        """,
        2: REBUILD,
    }

    @trioraft.command
    def add(self):
        parent = self.db.execute("INSERT INTO parents (id) VALUES (NULL)").lastrowid
        self.db.execute("INSERT INTO children VALUES (?)", (parent,))

    @trioraft.query
    def children(self):
        return self.db.execute("SELECT count(*) FROM children").fetchone()[0]


@asynccontextmanager
async def node(base, network, node_id, members):
    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="test",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=f"{base}/{node_id}")),
        transport=trioraft.MemoryTransport(network),
        addresses={each: f"node-{each}:1" for each in members},
        config=trioraft.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5),
    ) as manager:
        yield await manager.add_group(1, Family(), members=members)


async def test_a_table_rebuild_waits_for_level_1_and_keeps_the_children(tmp_path):
    with trio.fail_after(60):
        with patch("trioraft._features.FEATURE_LEVEL", 0):
            async with node(tmp_path, trioraft.MemoryNetwork(), 1, {1}) as group:
                await group.machine.add()
                with pytest.raises(trioraft.VersionError, match="needs feature level 1"):
                    await group.machine.upgrade()
        async with node(tmp_path, trioraft.MemoryNetwork(), 1, {1}) as group:
            assert await group.machine.upgrade() == 2
            assert await group.machine.children() == 1


async def test_a_restarted_database_knows_its_level_without_a_new_entry(tmp_path):
    network = trioraft.MemoryNetwork()
    with trio.fail_after(60):
        async with node(tmp_path, network, 1, {1, 2}) as group, node(tmp_path, network, 2, {1, 2}):
            await group.machine.add()
            await group.read_barrier()
        async with node(tmp_path, network, 1, {1, 2}) as group:
            await eventually(lambda: group.status().feature_level == FEATURE_LEVEL)
            assert calls_of(group.machine).state.level == FEATURE_LEVEL


async def test_a_failed_migration_stays_failed_when_a_corrected_script_replays_the_log(tmp_path):
    broken = {**Family.schema, 2: "ALTER TABLE missing ADD COLUMN note"}
    with trio.fail_after(60):
        with patch.object(Family, "schema", broken):
            async with node(tmp_path, trioraft.MemoryNetwork(), 1, {1}) as group:
                with pytest.raises(trioraft.CommandFailedError, match="no such table"):
                    await group.machine.upgrade()
                await group.machine.add()
        shutil.rmtree(group.machine.database_path.parent)
        async with node(tmp_path, trioraft.MemoryNetwork(), 1, {1}) as group:
            await group.machine.set_quota(1000)
            assert group.machine.version_in_use == 1
            assert await group.machine.upgrade() == 2
            assert await group.machine.children() == 1
            assert await group.machine.quota() == {"used": 32, "limit": 1000}


def test_the_schema_may_be_set_on_the_instance(tmp_path):
    class Late(Family):
        schema: ClassVar = {}

        def __init__(self):
            super().__init__(tmp_path)
            self.schema = Family.schema

    local = LocalObject(Late())
    assert local.call(local.object.children) == 0


@pytest.mark.parametrize(
    ("left_out", "expected"),
    [
        (" PRIMARY KEY", r"primary key of a \(id\)"),
        (" NOT NULL", r"NOT NULL on a\.name"),
        (" UNIQUE", r"UNIQUE on a \(name\)"),
        (" ON DELETE CASCADE", r"foreign key from a\.up to a with the action CASCADE"),
    ],
)
async def test_an_import_cannot_drop_a_constraint(tmp_path, left_out, expected):
    script = (
        "CREATE TABLE a (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE,"
        " up REFERENCES a ON DELETE CASCADE);"
    )
    (tmp_path / "lax.sql").write_text(script.replace(left_out, ""))
    (tmp_path / "same.sql").write_text(script.lower())
    with trio.fail_after(60), patch.object(Family, "schema", {1: script}):
        async with node(tmp_path, trioraft.MemoryNetwork(), 1, {1}) as group:
            with pytest.raises(trioraft.CommandFailedError, match=expected):
                await group.machine.import_file(tmp_path / "lax.sql")
            await group.machine.import_file(tmp_path / "same.sql")


async def test_a_database_that_is_no_longer_used_closes_its_files(tmp_path):
    def open_files():
        links = Path("/proc/self/fd").iterdir()
        return [link for link in links if str(link.resolve()).startswith(str(tmp_path))]

    with trio.fail_after(60):
        async with node(tmp_path, trioraft.MemoryNetwork(), 1, {1}) as group:
            await group.machine.add()
            assert await group.machine.children() == 1
            assert open_files()
    del group
    for _ in range(2):  # the first pass frees the cycle that holds the connections
        gc.collect()
    assert open_files() == []


async def test_a_generated_value_of_another_type_does_not_prevent_snapshots(tmp_path):
    script = "CREATE TABLE t (a ANY, b INT AS (a) VIRTUAL) STRICT; INSERT INTO t VALUES ('text');"
    with contextlib.closing(sqlite3.connect(":memory:")) as plain:
        try:
            plain.executescript(script)
        except sqlite3.IntegrityError:
            pytest.skip("this version of SQLite rejects such a row")
    with trio.fail_after(60), patch.object(Family, "schema", {1: script}):
        async with node(tmp_path, trioraft.MemoryNetwork(), 1, {1}) as group:
            await group.machine.analyze()
            assert (await group.snapshot()).index > 0
