"""Nodes with data, and their backup."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, ClassVar

import trio

import trioraft
from trioraft import Replicated, StorageConfig, WalStorage, command, query
from trioraft._errors import TransportError
from trioraft.cli._backup import back_up
from trioraft.manager._manager_base import parts_of
from trioraft.manager.service._backup import send_backup
from trioraft.objects import ReplicatedDatabase

NODES = (1, 2, 3)


class Table(ReplicatedDatabase):
    schema: ClassVar = {1: "CREATE TABLE notes (id INTEGER PRIMARY KEY, note TEXT)"}

    @command
    def add(self, note: str) -> int | None:
        return self.db.execute("INSERT INTO notes (note) VALUES (?)", (note,)).lastrowid

    @query
    def get(self) -> list[str]:
        return [note for (note,) in self.db.execute("SELECT note FROM notes ORDER BY id")]


class Notes(Replicated):
    def __init__(self) -> None:
        self.notes: list[str] = []

    @command
    def add(self, note: str) -> int:
        self.notes.append(note)
        return len(self.notes)

    @query
    def get(self) -> list[str]:
        return list(self.notes)


@asynccontextmanager
async def cluster(
    base_dir: Path,
    cluster_id: str,
    groups: int = 2,
    databases: Path | None = None,
    is_placing: bool = False,
) -> AsyncIterator[list[trioraft.MultiRaftManager]]:
    """Run three nodes with some groups, opened as an application would open them."""
    network = trioraft.MemoryNetwork()
    async with trio.open_nursery() as nursery:
        managers = [
            await nursery.start(
                _serve, base_dir / str(node_id), node_id, cluster_id, network, is_placing
            )
            for node_id in NODES
        ]
        for group_id in range(1, groups + 1):
            for manager in managers:
                machine = Notes() if databases is None else Table(databases / str(manager.node_id))
                await manager.add_group(group_id, machine, members=NODES)
        yield managers
        nursery.cancel_scope.cancel()


async def _serve(
    base_dir: Path,
    node_id: int,
    cluster_id: str,
    network: trioraft.MemoryNetwork,
    is_placing: bool,
    *,
    task_status: trio.TaskStatus[trioraft.MultiRaftManager],
) -> None:
    await trioraft.serve_manager(
        node_id=node_id,
        cluster_id=cluster_id,
        storage=WalStorage(StorageConfig(base_dir=base_dir)),
        transport=trioraft.MemoryTransport(network),
        addresses={each: f"127.0.0.1:{5000 + each}" for each in NODES},
        config=trioraft.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5),
        placement=trioraft.PlacementConfig(objects=[Notes], directory=NODES)
        if is_placing
        else None,
        task_status=task_status,
    )


class Direct:
    """A fake connection to a node in the same process.

    Args:
        parts: the connection breaks after this many chunks, counted across all streams.
    """

    def __init__(self, manager: trioraft.MultiRaftManager, parts: int = 1 << 30) -> None:
        self._manager, self.parts = manager, parts
        self.asked: list[tuple[Any, ...]] = []
        self.node_id, self.address = manager.node_id, "direct"

    @property
    def has_ended(self) -> bool:
        return self.parts < 0

    async def call(self, method: str, *arguments: Any) -> Any:
        assert (method, arguments[0]) == ("groups", False)
        ids = [group_id for group_id in self._manager.group_ids if group_id > arguments[1]]
        return [{"group": group_id} for group_id in ids[:1]]

    @asynccontextmanager
    async def stream(self, method: str, *arguments: Any) -> AsyncIterator[AsyncIterator[bytes]]:
        assert method == "backup"
        self.asked.append(arguments)
        pieces: list[bytes] = []

        async def send(data: bytes) -> None:
            pieces.append(data)

        await send_backup(parts_of(self._manager), send, *arguments)

        async def receive() -> AsyncIterator[bytes]:
            for data in pieces:
                self.parts -= 1
                if self.has_ended:
                    raise TransportError("closed", 1, "the connection broke")
                yield data

        yield receive()


def notes_of(manager: trioraft.MultiRaftManager, group_id: int) -> Notes:
    machine = manager.get_group(group_id).machine
    assert isinstance(machine, Notes)
    return machine


async def write(managers: list[trioraft.MultiRaftManager], size: int = 1000) -> None:
    for number in range(5):
        for group_id in (1, 2):
            note = f"{group_id}-{number}-" + str(number) * size
            await notes_of(managers[number % 3], group_id).add(note)


def make(tmp_path: Path, size: int = 1000) -> tuple[Path, dict[int, list[str]]]:
    """Back up a cluster, and return the file and the contents of its groups."""
    path, found = tmp_path / "backup", dict[int, list[str]]()

    async def work() -> None:
        with trio.fail_after(30):
            async with cluster(tmp_path / "old", "old") as managers:
                await write(managers, size)
                copies = (await back_up(Direct(managers[1]), path)).copies
                assert [copy.key.group_id for copy in copies] == [1, 2]
                for copy in copies:
                    found[copy.key.group_id] = await notes_of(managers[0], copy.key.group_id).get()

    trio.run(work)
    return path, found
