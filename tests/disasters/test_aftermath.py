"""What the commands report right after a restart or a recovery."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import trio

from tests.support.disasters.site import open_site
from trioraft import CorruptLogError
from trioraft.manager import search_groups


@pytest.mark.parametrize("corrupt", [[3], pytest.param([1, 3], marks=pytest.mark.slow)])
@pytest.mark.parametrize("files", ["wal/*.wal", "group-*/snapshots/*.snap"])
async def test_a_node_that_is_rebuilt_after_a_recovery_is_not_disputed(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    files: str,
    corrupt: list[int],
) -> None:
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        for name in "abc":  # node 3 is in some of them, which then need the recovery
            await site.create(name, len(corrupt) + 1)
            assert (await site.run(f"snapshot {name}", 3)).code == 0
        for node_id in corrupt:
            assert (await site.run("snapshot directory", node_id)).code == 0
        await site.create("jobs", 3)
        await site.stop([1, 2, 3], crash=True)
        for node_id in corrupt:
            _corrupt(tmp_path / f"d{node_id}", files)
        assert (await site.run("recover d1 d2 d3 --as-only-voter --yes")).code == 0
        await site.start([1, 2])
        await trio.sleep(10)
        # After a restart, both peers announce the recovered directory.
        await site.stop([2], crash=True)
        await site.start([2])
        await trio.sleep(5)
        await site.start([3])
        await trio.sleep(20)
        assert "recovered group directory" not in (await site.run("status", 3)).out
        assert (await site.run("rebalance --wait", 2)).code == 0
        await site.stop([2], crash=True)  # each handshake compares the directories again
        await site.start([2])
        await trio.sleep(10)
        assert "All is well" in (await site.run("status", 3)).out


def _corrupt(directory: Path, files: str) -> None:
    for path in directory.glob(files):
        data = bytearray(path.read_bytes())
        start = len(data) // 2 // 512 * 512
        data[start : start + 64] = b"X" * 64
        path.write_bytes(data)


async def test_a_snapshot_of_a_closed_group_includes_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        for name in "abc":  # a start opens one of them
            await site.create(name, 3)
            await site.write(name)
        await site.stop([1, 2, 3], crash=True)
        await site.start([2])
        assert "cannot tell whether" in (await site.run("snapshot a", 2)).err
        await site.start([1, 3])
        await site.settle()
        assert "there is no group" in (await site.run("snapshot z", 2)).err
        for name in "abc":
            ran = await site.run(f"snapshot {name}", 2)
            assert ran.code == 0, ran.err

        await site.stop([1, 3], crash=True)
        assert (await site.run("snapshot a", 2)).code == 0, "it needs no majority"


async def test_peers_report_a_corrupt_replica_by_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trioraft.manager.repair._repairer.REPAIRS_MAX", 0)
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.create("jobs", 3)
        assert (await site.run("snapshot jobs", 3)).code == 0
        await site.stop([3], crash=True)
        _corrupt(tmp_path / "d3", f"group-{site.ids['jobs']}/snapshots/*.snap")
        await site.start([3])
        await trio.sleep(8)
        ran = await site.run("ok-to-stop 1", 1)
        assert "group 'jobs' cannot be read" in ran.out
        assert str(site.ids["jobs"]) not in ran.out
        for node_id in (1, 2):
            [row] = (await search_groups(site.up[node_id], "jobs", 0, 1))["groups"]
            assert row["trouble"]["answers"]
            assert "node 3" in row["trouble"]["text"]


async def test_an_empty_node_file_names_the_next_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.stop([3], crash=True)
        await trio.Path("d3/node.toml").write_bytes(b"")
        with pytest.raises(CorruptLogError, match="lost its disk"):
            await site.start([3])
