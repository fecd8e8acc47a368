"""Slow and endless statements of a database, on a real node with real threads."""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, ClassVar

import pytest
import trio

import trioraft
from tests.support.manager.cluster import eventually
from trioraft import ConfigError, MultiRaftConfig, RaftError
from trioraft.objects import ReplicatedDatabase, _database, command, query
from trioraft.objects._sqlite import _interrupt

pytestmark = pytest.mark.real

COUNT = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT bound())"
ENDLESS = f"{COUNT} SELECT count(*) FROM n"
FILL = f"INSERT INTO notes {COUNT} SELECT count(*) FROM n"


class Control:
    """What the test and the node's threads share."""

    def __init__(self) -> None:
        self.bound = -1
        """The rows that a statement counts. Negative: it never ends."""
        self.begun = 0
        self.waiting = list[str]()
        self.go_on = threading.Event()


CONTROL = Control()


@pytest.fixture
def control(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setitem(globals(), "CONTROL", control := Control())
    yield control
    control.go_on.set()


def _bound() -> int:
    CONTROL.begun += 1
    return CONTROL.bound


def _set_up(db: sqlite3.Connection) -> None:
    db.create_function("bound", 0, _bound)


class Notes(ReplicatedDatabase, on_connect=_set_up):
    schema: ClassVar = {1: "CREATE TABLE notes (value)", 2: FILL}

    @command
    def add(self) -> None:
        self.db.execute("INSERT INTO notes VALUES (0)")

    @command
    def fill(self) -> None:
        self.db.execute(FILL)

    @command
    def fill_or_not(self) -> None:
        with contextlib.suppress(sqlite3.Error):
            self.db.execute(FILL)

    @command
    def fill_unobserved(self) -> None:
        """The library does not see the errors of this cursor."""
        with contextlib.suppress(sqlite3.Error):
            self.db.execute(
                "INSERT INTO notes VALUES (?)", sqlite3.Cursor(self.db).execute(ENDLESS).fetchone()
            )

    @command
    def fill_by_short_statements(self) -> None:
        while (bound := self.db.execute("SELECT bound()").fetchone()[0]) < 0:
            pass
        self.db.execute("INSERT INTO notes VALUES (?)", (bound,))

    @query
    def values(self) -> list[int]:
        return [value for (value,) in self.db.execute("SELECT value FROM notes")]

    @query
    def count(self) -> None:
        self.db.execute(ENDLESS)

    @query
    def wait(self) -> None:
        CONTROL.waiting.append(str(self.database_path))
        assert CONTROL.go_on.wait(60)


class Plain(Notes):
    schema: ClassVar = {1: Notes.schema[1]}


class Seeded(Notes):
    schema: ClassVar = {1: f"CREATE TABLE notes (value); {FILL};"}


@contextlib.asynccontextmanager
async def node(base: Path, threads: int = 40) -> AsyncIterator[trioraft.MultiRaftManager]:
    """A node that would wait for a hung thread for longer than a test may take."""
    with trio.fail_after(30):
        async with trioraft.open_manager(
            node_id=1,
            cluster_id="test",
            storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=base)),
            transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
            config=MultiRaftConfig(
                heartbeat_interval=0.02,
                election_timeout=0.2,
                apply_threads=threads,
                shutdown_timeout=40,
            ),
            placement=trioraft.PlacementConfig(objects=[Plain, Seeded], directory=[1]),
        ) as manager:
            yield manager


async def add(manager: trioraft.MultiRaftManager, group_id: int = 1, kind: Any = Notes) -> Any:
    return (await manager.add_group(group_id, kind(), members={1})).machine


async def fails(call: Any, *arguments: Any) -> None:
    with pytest.raises(RaftError) as caught:
        await call(*arguments)
    assert not isinstance(caught.value, trioraft.CommandFailedError)


async def test_slow_queries_delay_neither_commands_nor_a_quiet_database(
    tmp_path: Path, control: Control
) -> None:
    async with node(tmp_path, threads=3) as manager, trio.open_nursery() as nursery:
        one, other, quiet = [await add(manager, group_id) for group_id in (1, 2, 3)]
        for busy in (one, other) * 4:
            nursery.start_soon(busy.wait)
        await eventually(lambda: len(control.waiting) == 2 + 3)
        await quiet.add()
        await one.add()
        async with trio.open_nursery() as queries:
            for _ in range(10):
                queries.start_soon(quiet.values)
        assert await quiet.values() == [0]
        assert len(control.waiting) == 2 + 3
        control.go_on.set()
    assert len(control.waiting) == 8


async def test_a_cancelled_query_frees_its_thread(tmp_path: Path, control: Control) -> None:
    async with node(tmp_path, threads=1) as manager:
        notes = await add(manager)
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(notes.count)
            await eventually(lambda: control.begun == 2)
            nursery.cancel_scope.cancel()
        assert await notes.values() == []


@pytest.mark.parametrize(
    "method", ["fill", "fill_or_not", "fill_unobserved", "fill_by_short_statements"]
)
async def test_a_stop_interrupts_a_command_and_the_restart_applies_it(
    tmp_path: Path, control: Control, method: str
) -> None:
    async with trio.open_nursery() as nursery, node(tmp_path) as manager:
        nursery.start_soon(fails, getattr(await add(manager), method))
        await eventually(lambda: control.begun)
    control.bound = 7
    async with node(tmp_path) as manager:
        assert await (await add(manager)).values() == [7]


async def test_a_stop_interrupts_a_migration(tmp_path: Path, control: Control) -> None:
    async with trio.open_nursery() as nursery, node(tmp_path) as manager:
        nursery.start_soon(fails, (await add(manager)).upgrade)
        await eventually(lambda: control.begun)
    control.bound = 7
    async with node(tmp_path) as manager:
        notes = await add(manager)
        assert await notes.upgrade() == 2
        assert await notes.values() == [7]


async def test_a_stop_interrupts_the_first_script(tmp_path: Path, control: Control) -> None:
    async with trio.open_nursery() as nursery, node(tmp_path) as manager:
        nursery.start_soon(fails, add, manager, 1, Seeded)
        await eventually(lambda: control.begun)
    control.bound = 7
    async with node(tmp_path) as manager:
        assert await (await add(manager, 1, Seeded)).values() == [7]


@pytest.mark.parametrize("method", ["fill", "count", "upgrade", "first script"])
async def test_removing_a_group_frees_its_thread(
    tmp_path: Path, control: Control, method: str
) -> None:
    async with node(tmp_path, threads=1) as manager:
        async with trio.open_nursery() as nursery:
            if method == "first script":
                nursery.start_soon(fails, add, manager, 1, Seeded)
            else:
                nursery.start_soon(fails, getattr(await add(manager), method))
            await eventually(lambda: control.begun)
            await manager.remove_group(1, force=True)
        assert not (tmp_path / "databases" / "1").exists()
        other = await add(manager, 2)
        await other.add()
        assert await other.values() == [0]


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_named_group_with_an_endless_first_script_can_be_deleted(
    tmp_path: Path, control: Control, is_restarted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def create(manager: trioraft.MultiRaftManager) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: manager.create_group("seeded", Seeded, replicas=1))
            await eventually(lambda: control.begun)
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(_database, "_SCRIPT_SECONDS", 0.05)
    if is_restarted:
        async with node(tmp_path) as manager:
            await create(manager)
    async with node(tmp_path) as manager:
        if is_restarted:
            (directory,) = (tmp_path / "databases").iterdir()
            with pytest.raises(ConfigError, match=r"schema\[1\] of Seeded"):
                manager.get_group(int(directory.name))
        else:
            await create(manager)
        await manager.delete_group("seeded")
        placed = await manager.create_group("plain", Plain, replicas=1)
        assert await manager.get_group(placed.id).machine.values() == []


async def test_an_interrupt_does_not_wait_for_the_next_poll(
    tmp_path: Path, control: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A few instructions can take long, as with large values."""
    monkeypatch.setattr(_interrupt, "_CHECK_STEPS", 0)
    async with trio.open_nursery() as nursery, node(tmp_path) as manager:
        nursery.start_soon(fails, (await add(manager)).fill)
        await eventually(lambda: control.begun)
    with contextlib.closing(sqlite3.connect(tmp_path / "databases/1/1.db", timeout=0)) as db:
        assert db.execute("DELETE FROM notes").rowcount == 0, "the write lock is free"
