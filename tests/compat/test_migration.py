"""The migration of directories that the real code of b8069af wrote. That code is the oracle."""

from __future__ import annotations

import errno
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import trioraft as tr
from tests.support.compat.releases import run
from tests.support.compat.shared import build_once
from trioraft.sessions._session_table import SessionTable, encode_call
from trioraft.storage import DiskCall, SimulatedDisk, inspect_directory
from trioraft.storage._legacy._encodings import SessionRecords
from trioraft.wire import encode_value

from .programs.contents import contents

pytestmark = pytest.mark.processes

KINDS = pytest.mark.parametrize("kind", ["WalStorage", "FileStorage"])
Histories = dict[str, tuple[Path, Any]]


@pytest.fixture(scope="module")
def histories(
    release: Callable[[str], Path], tmp_path_factory: pytest.TempPathFactory
) -> Histories:
    old = release("b8069af")
    base, found = build_once(
        tmp_path_factory, "histories", lambda path: run(old, "history", path, 80, *range(1, 5))
    )
    return {name: (base / name, expected) for name, expected in found.items()}


@pytest.fixture
def old(kind: str, histories: Histories, tmp_path: Path) -> Path:
    """A copy of a directory with a torn tail."""
    return shutil.copytree(histories[f"{kind}-1"][0], tmp_path / "data")


async def read(kind: str, path: Path | str, disk: SimulatedDisk | None = None) -> Any:
    config = tr.StorageConfig(base_dir=path)
    storage = getattr(tr, kind)(config, None if disk is None else disk.mount())
    await storage.open(1, "suite")
    try:
        return await contents(storage)
    finally:
        await storage.aclose()


def files(path: Path) -> dict[str, bytes]:
    found = (each for each in path.rglob("*") if each.is_file() and each.name != "lock")
    return {str(each.relative_to(path)): each.read_bytes() for each in found}


async def check_history(name: str, source: Path, expected: Any, path: Path) -> None:
    shutil.copytree(source, path)
    before = await inspect_directory(str(path), deep=True)
    assert (before.legacy_release, before.findings) == ("b8069af", []), name
    assert files(path) == files(source)
    for _ in range(2):
        assert await read(name.partition("-")[0], path) == expected, name
    after = await inspect_directory(str(path), deep=True)
    # The random model does not say which configuration belongs in a snapshot.
    findings = [each for each in after.findings if "its configuration is not" not in each.text]
    assert (after.legacy_release, findings) == (None, []), name
    assert before.has_shared_log == after.has_shared_log
    assert {key: group.digests for key, group in before.groups.items()} == {
        key: group.digests for key, group in after.groups.items()
    }
    assert not [*path.glob("*/logs/*"), *path.rglob("*.migrated.tmp")]


async def test_random_histories_are_migrated_whole(histories: Histories, tmp_path: Path) -> None:
    for name, (source, expected) in histories.items():
        await check_history(name, source, expected, tmp_path / name)
    # The histories reach the hard cases: files at rest, removed log files, snapshots.
    shared = [path for name, (path, _) in histories.items() if name.startswith("Wal")]
    assert any(any(path.glob("*/logs/*.log")) for path in shared)
    assert any(not (path / "wal/00000001.wal").exists() for path in shared)
    assert all(any(path.glob("*/snapshots/*.snap")) for path in shared)


@pytest.mark.slow
async def test_many_long_histories(release: Callable[[str], Path], tmp_path: Path) -> None:
    found = run(release("b8069af"), "history", tmp_path / "old", 300, *range(10, 20))
    for name, expected in found.items():
        await check_history(name, tmp_path / "old" / name, expected, tmp_path / name)


async def simulated(source: Path) -> SimulatedDisk:
    disk = SimulatedDisk(random.Random(0))
    for name, data in files(source).items():
        await disk.mount().make_directory(str(Path("/data", name).parent))
        disk.overwrite(f"/data/{name}", data)
    return disk


async def states_during_a_start(kind: str, disk: SimulatedDisk) -> list[tuple[str, SimulatedDisk]]:
    """Start, and return the disk as it was before each operation that changes it."""
    states = []

    async def note(call: DiskCall) -> None:  # noqa: ASYNC124  # hooks are async
        if call.verb not in {"read", "open", "size", "list"}:
            states.append((f"{call.verb} {call.path}", disk.fork(random.Random(call.number))))

    disk.hook = note
    await read(kind, "/data", disk)
    return states


@KINDS
@pytest.mark.parametrize(
    "keep", ["random", *(pytest.param(each, marks=pytest.mark.slow) for each in ("all", "none"))]
)
async def test_a_crash_at_any_file_operation_loses_nothing(
    kind: str, keep: Any, histories: Histories
) -> None:
    source, expected = histories[f"{kind}-1"]
    original, committed = files(source), 0
    states = await states_during_a_start(kind, await simulated(source))
    for where, disk in states:
        disk.crash(keep)
        if disk.contents("/data/node.toml") == original["node.toml"]:
            # Not committed: the old release still finds every byte that it wrote.
            assert {name: disk.contents(f"/data/{name}") for name in original} == original
        committed += b"format = 2" in disk.contents("/data/node.toml")
        assert await read(kind, "/data", disk) == expected, f"crash before {where}"
    assert 0 < committed < len(states)


@KINDS
@pytest.mark.slow
async def test_a_kill_and_then_a_power_cut_lose_nothing(kind: str, histories: Histories) -> None:
    source, expected = histories[f"{kind}-1"]
    rng = random.Random(0)
    for first, killed in await states_during_a_start(kind, await simulated(source)):
        states = await states_during_a_start(kind, killed)
        for second, disk in (*states[2:4], rng.choice(states)):
            disk.crash()
            assert await read(kind, "/data", disk) == expected, f"{first}, then {second}"


@KINDS
async def test_a_full_disk_changes_nothing(kind: str, histories: Histories) -> None:
    source, expected = histories[f"{kind}-1"]
    disk = await simulated(source)
    used = disk._used()
    disk.capacity = used + 10_000
    with pytest.raises(tr.StorageError, match="no space.*changed no data") as caught:
        await read(kind, "/data", disk)
    assert (caught.value.kind, disk._used()) == ("full", used)
    disk.capacity = None
    assert await read(kind, "/data", disk) == expected


@KINDS
async def test_an_interrupted_migration_is_named_and_finished(
    kind: str, old: Path, histories: Histories, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:  # noqa: ASYNC124  # replaces an async method
        raise OSError(errno.EIO, "broken")

    with monkeypatch.context() as patch:
        patch.setattr("trioraft.storage.RealDisk.remove_directory", fail)
        with pytest.raises(tr.StorageError, match="broken"):
            await read(kind, old)
    with pytest.raises(tr.StorageError, match="migration from version b8069af.*start the node"):
        await inspect_directory(str(old))
    assert await read(kind, old) == histories[f"{kind}-1"][1]


@KINDS
async def test_the_wrong_storage_or_node_changes_nothing(kind: str, old: Path) -> None:
    before = files(old)
    with pytest.raises(tr.StorageError, match=f"version b8069af.*open it with {kind}"):
        await read("WalStorage" if kind == "FileStorage" else "FileStorage", old)
    with pytest.raises(tr.StorageError, match="belongs to node 1"):
        await getattr(tr, kind)(tr.StorageConfig(base_dir=old)).open(2, "suite")
    assert files(old) == before


@pytest.mark.parametrize(
    "kind, pattern, offset",
    [
        ("WalStorage", "wal/*.wal", 600),
        ("WalStorage", "group-101/logs/*.log", 600),
        ("WalStorage", "*/snapshots/*.snap", 70),
        ("FileStorage", "*/snapshots/*.snap", -40),
        ("FileStorage", "group-101/logs/entries-*.log", 600),
        ("FileStorage", "group-101/logs/vote.dat", 70),
        ("FileStorage", "group-101/logs/vote.dat", None),
        ("FileStorage", "group-101/logs/entries-*.log", None),
    ],
)
async def test_corrupt_data_is_reported_and_left_alone(
    kind: str, old: Path, pattern: str, offset: int | None
) -> None:
    for path in old.glob(pattern):
        data = bytearray(path.read_bytes())
        path.unlink()
        if offset is not None:
            data[offset] ^= 1
            path.write_bytes(data)
    before = files(old)
    assert (await inspect_directory(str(old), deep=True)).findings
    with pytest.raises(tr.StorageError, match="version b8069af was abandoned") as caught:
        await read(kind, old)
    assert (caught.value.kind, files(old)) == ("corrupt", before)


@pytest.mark.parametrize("kind", ["FileStorage"])
async def test_a_group_whose_creation_was_interrupted_does_not_exist(
    kind: str, old: Path, histories: Histories
) -> None:
    (old / "group-200/logs").mkdir(parents=True)
    (old / "group-200/logs/entries-00000001.log").write_bytes(bytes(512))
    (old / "group-201/logs").mkdir(parents=True)
    assert await read(kind, old) == histories[f"{kind}-1"][1]


def test_a_session_that_spans_records_keeps_its_results() -> None:
    translator, kept = SessionRecords(), encode_value([None, "one"])
    old = [3, [4, 0, {1: kept}], [4, 0, {2: encode_value([])}], [9, 2, {}], "state"]
    records = (record for each in old for record in translator.translate(each))
    table = SessionTable(()).restored(records)
    assert list(records) == ["state"]

    def retry(session: int, sequence: int) -> Any:
        return table.apply(20, encode_call(session, sequence, 0, b""), pytest.fail)

    assert retry(4, 1) == ("one", None)
    assert isinstance(retry(4, 2)[1], tr.ResultError)
    assert isinstance(retry(9, 2)[1], tr.SessionExpiredError)
