"""Helpers for CLI tests: build real data directories, and run the command in this process."""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import trio
import trio.testing

from tests.support.storage.kit import Group, entries, hold
from trioraft._types import NOTHING, EntryId, GroupKey, Member
from trioraft.cli import main
from trioraft.core import Compaction, Configuration, Entry, HardState
from trioraft.storage import FileStorage, GroupRecord, MultiRaftStorage, StorageConfig, WalStorage
from trioraft.storage._cleaner import OldestFile
from trioraft.testing.storage_suite._parts import called
from trioraft.wire import SnapshotEncoder

G1, G2, G3, G4 = GroupKey(1), GroupKey(2), GroupKey(3), GroupKey(4)
THREE = Configuration.bootstrap((1, 2, 3))

Storage = type[WalStorage] | type[FileStorage]


class Ran(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def document(self) -> Any:
        return json.loads(self.out)


def run(*arguments: str | Path) -> Ran:
    """Run the command, and return its exit code and output."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            code = main([str(each) for each in arguments])
        except SystemExit as error:
            code = int(error.code or 0)
    return Ran(code, out.getvalue(), err.getvalue())


async def begin(
    storage: MultiRaftStorage, node_id: int, key: GroupKey, configuration: Configuration = THREE
) -> Group:
    await storage.create_group(GroupRecord(key, Member(node_id), configuration))
    return hold(storage, key)


async def take_snapshot(
    group: Group,
    at: EntryId,
    *,
    configuration: Configuration = THREE,
    records: Sequence[object] = ("state",) * 20,
    digests: dict[str, bytes] | None = None,
) -> None:
    """Write a snapshot file."""
    encoder = SnapshotEncoder(group.key, at, configuration, compression="zlib")
    for each in records:
        encoder.add(each)
    writer = await group.log.snapshots.create(at)
    await writer.append(encoder.finish(digests))
    await writer.commit()


def live(
    storage: MultiRaftStorage,
    node_id: int,
    life: Callable[[MultiRaftStorage], Any],
    *,
    cluster_id: str = "demo",
    seconds: float = 30,
) -> None:
    """Open a storage, run `life` against it, and close it cleanly."""

    async def whole_life() -> None:
        with trio.fail_after(seconds):
            await storage.open(node_id, cluster_id)
            try:
                async with trio.open_nursery() as nursery:
                    await nursery.start(storage.serve)
                    await life(storage)
                    nursery.cancel_scope.cancel()
            finally:
                await storage.aclose()

    trio.run(whole_life)


def make_rich_directory(path: Path, kind: Storage = WalStorage) -> Path:
    """Build a data directory with several log files, segment files, snapshots and a tombstone."""

    async def life(storage: MultiRaftStorage) -> None:
        for key in (G1, G2, G3):
            group = await begin(storage, 1, key)
            for low in range(1, 40, 3):
                await group.write_and_wait(*entries(key, low, low + 3, 1 + low // 15))
        group = hold(storage, G1)
        await take_snapshot(group, EntryId(2, 20))
        group.log.compact(Compaction(EntryId(2, 20), EntryId(2, 20), 30))
        gone = await begin(storage, 1, G4)
        await gone.write_and_wait(*entries(G4, 1, 3), me=called(2, 9))
        await storage.remove_group(G4)
        if isinstance(storage, WalStorage):
            await until_cleaned(storage)
        # Entries that were not moved to segment files exist only in log files.
        await group.write_and_wait(*entries(G1, 40, 42, 7))
        if isinstance(storage, WalStorage):
            await until_cleaned(storage)

    config = StorageConfig(base_dir=str(path), max_log_file_size=4096)
    live(kind(config), 1, life)
    trio.run(start_once, kind(config))
    return path


async def start_once(storage: MultiRaftStorage) -> None:
    """Open the storage once, so that it records the extent of its log.

    It does not serve, so no new log file is started afterwards.
    """
    await storage.open(1, "demo")
    await storage.aclose()


async def until_cleaned(storage: WalStorage) -> None:
    """Wait until log cleaning has finished and every log file holds live data."""
    table = storage._opened().metadata_index
    while len(table.files.numbers) > 2 or OldestFile(table).is_unused():
        await trio.lowlevel.checkpoint()


def make_node(
    path: Path,
    node_id: int,
    log: Sequence[Entry],
    *,
    term: int = 0,
    vote: int | None = None,
    commit: int = 0,
    snapshot: EntryId = NOTHING,
    start: EntryId = NOTHING,
    configuration: Configuration = THREE,
    cluster_id: str = "demo",
    kind: Storage = WalStorage,
    records: Sequence[object] = ("state",) * 20,
    digests: dict[str, bytes] | None = None,
    begun_with: Configuration = THREE,
) -> Path:
    """Build a data directory with one group that has the given log, term, vote and commit index."""

    async def life(storage: MultiRaftStorage) -> None:
        group = await begin(storage, node_id, G1, begun_with)
        if log:
            await group.write_and_wait(*log, state=HardState(max(term, log[-1].term), vote))
        else:
            await group.write_and_wait(state=HardState(term, vote))
        if snapshot != NOTHING:
            await take_snapshot(
                group, snapshot, configuration=configuration, records=records, digests=digests
            )
        if commit or snapshot != NOTHING:
            group.log.compact(Compaction(snapshot, start, commit))
            await group.write_and_wait(state=HardState(max(term, log[-1].term if log else 0), vote))

    live(kind(StorageConfig(base_dir=str(path))), node_id, life, cluster_id=cluster_id)
    return path


def made_of(*runs: tuple[int, int], payload: bytes | None = None) -> tuple[Entry, ...]:
    """Build a log from (term, number of entries) pairs."""
    made: list[Entry] = []
    for term, count in runs:
        first = len(made) + 1
        made += entries(G1, first, first + count, term, payload)
    return tuple(made)


class State(NamedTuple):
    """The attributes of a file that a read-only command must not change."""

    content: bytes | None
    mtime: int
    mode: int


def state_of(directory: Path) -> dict[str, State]:
    found = {}
    for path in sorted([directory, *directory.rglob("*")]):
        status = path.stat()
        found[str(path)] = State(
            path.read_bytes() if path.is_file() else None, status.st_mtime_ns, status.st_mode
        )
    return found


def files_of(directory: Path) -> list[Path]:
    """Return all durable files, which excludes the lock file."""
    return [path for path in sorted(directory.rglob("*")) if path.is_file() and path.name != "lock"]
