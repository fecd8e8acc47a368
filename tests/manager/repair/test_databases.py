"""A corrupt database is rebuilt wherever it is met, and a sound one never is."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.disasters.site import Site
from tests.support.manager.repair import VICTIM, cluster, problems, repaired, set_aside, until
from trioraft.manager.service._methods import METHODS
from trioraft.objects import ReplicatedDatabase

Patch = pytest.MonkeyPatch

BY_NAME = "SELECT amount FROM orders WHERE name = 'Ada'"
SEARCH = "SELECT rowid FROM search('cat') ORDER BY rank"
fold = str.lower


def register(db: sqlite3.Connection) -> None:
    db.create_function("fold", 1, lambda text: fold(text), deterministic=True)  # noqa: PLW0108


class Shop(ReplicatedDatabase, on_connect=register):
    schema = {  # noqa: RUF012
        1: """
        CREATE TABLE orders (name TEXT, amount INT);
        CREATE INDEX by_name ON orders (name);
        CREATE INDEX folded ON orders (fold(name));
        CREATE TABLE other (n INT);
        CREATE VIRTUAL TABLE search USING fts5(body, content='');
        """
    }

    @trioraft.command
    def run(self, sql: str) -> None:
        self.db.execute(sql).fetchall()

    @trioraft.query(level="follower")
    def rows(self, sql: str) -> Any:
        try:
            return [each for (each,) in self.db.execute(sql)]
        except sqlite3.DatabaseError as error:
            return str(error)

    @trioraft.command
    def pretend(self, as_storage: bool) -> None:
        if self.database_path.parents[2].name == f"d{VICTIM}":
            if as_storage:
                raise trioraft.StorageError("corrupt", str(self.database_path), "pretended")
            error = sqlite3.DatabaseError("database disk image is malformed")
            error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
            raise error


def group(site: Site, node_id: int = VICTIM) -> Any:
    return site.up[node_id].get_group(site.ids["db"])


@asynccontextmanager
async def shop(path: Path, monkeypatch: Patch, replicas: int = 3) -> AsyncIterator[Site]:
    config = trioraft.PlacementConfig
    monkeypatch.setattr(
        "trioraft.PlacementConfig", lambda **given: config(**given | {"objects": [Shop]})
    )
    async with cluster(path, monkeypatch) as site:
        with trio.fail_after(600):
            site.ids["db"] = (await site.any().create_group("db", Shop, replicas=replicas)).id
            await group(site).machine.run("INSERT INTO orders VALUES ('Ada', 7)")
            await group(site).machine.run("INSERT INTO search (rowid, body) VALUES (1, 'cat')")
            await trio.sleep(2)
            yield site


def damage(path: Path, part: str) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        if part == "full text":
            db.execute("UPDATE search_data SET block = x'0000ffff00' WHERE id > 10")
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        starts = dict(db.execute("SELECT name, (rootpage - 1) * 4096 FROM sqlite_master"))
    data = bytearray(path.read_bytes())
    if part == "key":
        data[data.index(b"\x09Ada", starts["by_name"])] = 8  # it now refers to rowid 0
    elif part == "schema":
        data[data.index(b"TABLE orders")] = 0xFF
    elif part == "format":
        data[47] = 0xFF
    elif part != "full text":
        data[starts[part] : starts[part] + 4096] = b"\xff" * 4096
    path.write_bytes(data)


async def restart_damaged(site: Site, part: str, *node_ids: int) -> None:
    paths = [group(site, each).machine.database_path for each in node_ids]
    await site.stop(node_ids, crash=True)
    for path in paths:
        damage(path, part)
    await site.start(node_ids)
    await trio.sleep(5)


async def lead(site: Site, node_id: int) -> None:
    await until(lambda: group(site, node_id).status().leader)
    if (leader := group(site, node_id).status().leader) != node_id:
        await group(site, leader).transfer_leadership(node_id)


async def is_rebuilt(site: Site) -> None:
    await repaired(site)
    assert await group(site).machine.rows(BY_NAME) == [7]
    assert await group(site).machine.rows(SEARCH) == [1]
    assert any(each.startswith(b"SQLite format 3") for each in set_aside())
    assert set_aside(2) == set_aside(3) == []


async def is_left_alone() -> None:
    await trio.sleep(30)
    assert set_aside(1) == set_aside(2) == set_aside(3) == []


@pytest.mark.parametrize("leader", [VICTIM, 2])
@pytest.mark.parametrize(
    ("part", "finder"),
    [
        ("by_name", "command"),
        ("by_name", "query"),
        ("by_name", "snapshot"),
        ("key", "command"),
        ("full text", "query"),
    ],
)
async def test_a_corrupt_page_is_rebuilt(
    tmp_path: Path, monkeypatch: Patch, part: str, finder: str, leader: int
) -> None:
    async with shop(tmp_path, monkeypatch) as site:
        await restart_damaged(site, part, VICTIM)
        await lead(site, leader)
        assert set_aside() == []
        if finder == "command":
            await group(site, 2).machine.run(BY_NAME)
        elif finder == "query":
            found = await group(site).machine.rows(SEARCH if part == "full text" else BY_NAME)
            assert "malformed" in found
        else:
            with pytest.raises(trioraft.SnapshotError, match="corrupt"):
                await group(site).snapshot()
        await is_rebuilt(site)


@pytest.mark.parametrize(
    "part", ["orders", "schema", "format", "trioraft_state", "trioraft_sessions"]
)
async def test_a_digest_or_a_start_finds_it(tmp_path: Path, monkeypatch: Patch, part: str) -> None:
    async with shop(tmp_path, monkeypatch) as site:
        await restart_damaged(site, part, VICTIM)
        await group(site, 2).machine.run("INSERT INTO other VALUES (1)")
        await is_rebuilt(site)


async def test_peers_without_the_check_count_if_they_run(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    monkeypatch.delitem(METHODS, "check-database")
    async with shop(tmp_path, monkeypatch) as site:
        await restart_damaged(site, "by_name", VICTIM)
        await group(site, 2).machine.run(BY_NAME)
        await is_rebuilt(site)


@pytest.mark.parametrize(
    ("replicas", "corrupt", "reason"),
    [(1, [1], "last copy"), (3, [1, 2], "on node 2 does not pass"), (3, [1, 2, 3], "not pass")],
)
async def test_without_a_sound_majority_it_keeps_serving(
    tmp_path: Path, monkeypatch: Patch, replicas: int, corrupt: list[int], reason: str
) -> None:
    async with shop(tmp_path, monkeypatch, replicas) as site:
        await restart_damaged(site, "key", *corrupt)
        assert "malformed" in await group(site).machine.rows(BY_NAME)
        await is_left_alone()
        assert reason in problems(site)["repair-blocked"]
        await group(site).machine.run("INSERT INTO other VALUES (1)")
        assert await group(site).machine.rows("SELECT amount FROM orders") == [7]


@pytest.mark.parametrize("as_storage", [False, True])
async def test_an_error_that_a_method_raises_is_not_corruption(
    tmp_path: Path, monkeypatch: Patch, as_storage: bool
) -> None:
    async with shop(tmp_path, monkeypatch) as site:
        await group(site, 2).machine.pretend(as_storage)
        await is_left_alone()
        with pytest.raises(trioraft.GroupStoppedError):
            await group(site).snapshot()


async def test_an_error_that_sql_provokes_is_not_corruption(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with shop(tmp_path, monkeypatch) as site:
        machine = group(site).machine
        await machine.run("INSERT INTO search (search, rowid, body) VALUES ('delete', 1, 'dog')")
        assert "malformed" in await machine.rows(SEARCH)
        await is_left_alone()
        assert problems(site) == {}
        monkeypatch.setitem(globals(), "fold", str.upper)
        with pytest.raises(trioraft.RaftError, match="malformed"):
            await machine.run("DELETE FROM orders WHERE amount = 7")
        await is_left_alone()
        assert not {"repair", "repair-blocked"} & problems(site).keys()
