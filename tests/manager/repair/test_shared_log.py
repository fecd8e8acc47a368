"""The shared log is set aside only after each group that it may hold has removed this node."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.disasters.site import Journal, Site
from tests.support.manager.repair import (
    VICTIM,
    batches,
    cluster,
    corrupt_batch,
    flip,
    members,
    problems,
    repaired,
    set_aside,
    until,
)
from trioraft._types import DIRECTORY, NOTHING
from trioraft.storage import _cleaner
from trioraft.transport import Caller

Patch = pytest.MonkeyPatch

FIRST = Path("d1/wal/00000001.wal")


async def is_sound(site: Site, corrupt: bytes | None, *names: str) -> None:
    """Check that the corrupt file has moved, and that the rest survives a restart."""
    await repaired(site, *names)
    await until(lambda: corrupt is None or corrupt in set_aside())
    await site.create("later", len(site.up))
    await site.settle()
    before = {name: members(site, site.ids[name], VICTIM) for name in (*names, "later")}
    await site.stop([VICTIM], crash=True)
    assert (await site.run("fsck d1")).code == 0
    await site.start([VICTIM])
    await repaired(site, *before)
    assert before == {name: members(site, site.ids[name], VICTIM) for name in before}


async def stays(site: Site, corrupt: bytes, *facts: str) -> None:
    await trio.sleep(60)
    assert FIRST.read_bytes() == corrupt
    text = problems(site)["corrupt-log"]
    assert all(fact in text for fact in facts), text


async def test_a_corrupt_batch_costs_only_its_groups(tmp_path: Path, monkeypatch: Patch) -> None:
    async with cluster(tmp_path, monkeypatch, "kv", "other") as site:
        await site.stop([VICTIM], crash=True)
        corrupt = corrupt_batch(site.ids["kv"])
        await site.start([VICTIM])
        await is_sound(site, corrupt, "kv", "other")
        assert (
            members(site, site.ids["other"])[VICTIM] == NOTHING < members(site, site.ids["kv"])[1]
        )


@pytest.mark.parametrize("fault", ["header", "missing"])
async def test_corruption_that_could_hide_any_group_costs_all(
    tmp_path: Path, monkeypatch: Patch, fault: str
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv", "other", "deleted") as site:
        await site.any().delete_group("deleted")
        await site.settle()
        await site.stop([VICTIM], crash=True)
        corrupt = corrupt_batch(site.ids["kv"], header=True) if fault == "header" else None
        if fault == "missing":
            shutil.rmtree("d1/wal")
        await site.start([VICTIM])
        await is_sound(site, corrupt, "kv", "other")
        for group_id in (DIRECTORY, site.ids["kv"], site.ids["other"]):
            assert members(site, group_id)[VICTIM] > NOTHING


@pytest.mark.parametrize("header", [False, True])
async def test_clients_pass_over_a_node_with_a_corrupt_log(
    tmp_path: Path, monkeypatch: Patch, header: bool
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv", auto_repair=False) as site:
        await site.stop([VICTIM], crash=True)
        corrupt_batch(site.ids["kv"], header=header)
        await site.start([VICTIM])
        for method, rest in (("object", []), ("read", [b"", "stale"])):
            with pytest.raises(trioraft.GroupStoppedError, match="corrupt"):  # clients retry it
                await site.up[VICTIM].service.call(
                    Caller("test"), method, [site.ids["kv"], *rest], None
                )
        async with site.connect(["node-1:1"]) as client:
            assert await client.open("kv", Journal).add(2) == [1, 2]
        assert (await site.run("call kv add 3")).code == 0
        assert (await site.run("backup all.backup")).code == 0


async def test_the_status_names_the_group_that_keeps_the_log(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch) as site:
        await site.create("solo", 1)
        await site.create("kv", 3)
        assert (await site.any().find_group("solo")).nodes == (VICTIM,)
        await site.stop([VICTIM], crash=True)
        corrupt = corrupt_batch(site.ids["kv"], header=True)
        await site.start([VICTIM])
        await stays(site, corrupt, "group 'solo'")
        assert members(site, site.ids["kv"])[VICTIM] > NOTHING
        assert "trioraft repair solo --node node-1:1 --abandon" in problems(site)["repair-blocked"]
        assert (await site.run("repair")).code == 1
        await stays(site, corrupt, "group 'solo'")
        assert (await site.run("repair solo --abandon")).code == 0
        assert (await site.run("delete-group solo --yes")).code == 0
        await is_sound(site, corrupt, "kv")


@pytest.mark.parametrize("place", ["after its tombstone", "in its tombstone"])
async def test_a_deleted_group_does_not_keep_the_log(
    tmp_path: Path, monkeypatch: Patch, place: str
) -> None:
    async with cluster(tmp_path, monkeypatch, "deleted") as site:
        await site.any().delete_group("deleted")
        await site.settle()
        await site.create("kv", 3)
        await site.settle()
        await site.stop([VICTIM], crash=True)
        if place == "after its tombstone":
            corrupt = corrupt_batch(site.ids["kv"], header=True)
        else:
            last = max(at for at, groups in batches(FIRST) if site.ids["deleted"] in groups)
            corrupt = flip(FIRST, last + 20)
        await site.start([VICTIM])
        if place == "in its tombstone":  # it looks like a group that the directory has lost
            await stays(site, corrupt)
            assert "--abandon" in problems(site)["repair-blocked"]
            assert (await site.run(f"repair {site.ids['deleted']} --abandon")).code == 0
        await is_sound(site, corrupt, "kv")


async def test_the_last_copy_of_a_group_that_has_shrunk_can_be_abandoned(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "solo", "kv") as site:
        await site.any().resize_group("solo", replicas=1)
        await site.any().rebalance()
        await site.settle()
        assert (await site.any().find_group("solo")).nodes == (VICTIM,)
        await site.stop([VICTIM], crash=True)
        corrupt = corrupt_batch(site.ids["kv"], header=True)
        await site.start([VICTIM])
        await stays(site, corrupt, "group 'solo'")
        assert "--abandon" in problems(site)["repair-blocked"]
        assert (await site.run("repair solo --abandon")).code == 0
        assert (await site.run("delete-group solo --yes")).code == 0
        await is_sound(site, corrupt, "kv")


async def test_a_numbered_group_without_a_local_trace_keeps_the_log(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    opener = partial(trioraft.open_manager, machine_factory=lambda _: Journal())
    monkeypatch.setattr("trioraft.open_manager", opener)
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        await site.stop([VICTIM], crash=True)
        older = FIRST.read_bytes()
        await site.start([VICTIM])
        for node_id in site.up:
            await site.up[node_id].add_group(7, members=[1, 2, 3])
        await site.up[2].get_group(7).machine.add(5)
        await site.stop([VICTIM], crash=True)
        shutil.rmtree("d1/group-7", ignore_errors=True)
        FIRST.write_bytes(older)
        await site.start([VICTIM])
        await stays(site, older, "group 7")
        with pytest.raises(trioraft.CorruptLogError):
            await site.up[VICTIM].add_group(7, members=[1, 2, 3])
        assert (await site.run("repair")).code == 0
        await is_sound(site, older, "kv")
        assert members(site, 7)[VICTIM] > NOTHING


async def test_the_log_stays_while_a_peer_cannot_be_asked(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv", count=4) as site:
        await site.stop([VICTIM, 4], crash=True)
        corrupt = corrupt_batch(site.ids["kv"], header=True)
        await site.start([VICTIM])
        await stays(site, corrupt, "node 4", "no new groups")
        await site.start([4])
        await is_sound(site, corrupt, "kv")


@pytest.mark.parametrize("moved", [0, 1])
async def test_a_restart_resumes_the_move_of_the_log(
    tmp_path: Path, monkeypatch: Patch, moved: int
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        await site.stop([VICTIM], crash=True)
        corrupt, reached, move = corrupt_batch(site.ids["kv"], header=True), [], _cleaner.move_file

        async def hang(*arguments: Any) -> None:
            reached.append(arguments)
            if len(reached) > moved:
                await trio.sleep_forever()
            await move(*arguments)

        with monkeypatch.context() as crashing:
            crashing.setattr(_cleaner, "move_file", hang)
            await site.start([VICTIM])
            await until(lambda: len(reached) > moved)
            await site.write("kv")
            await site.stop([VICTIM], crash=True)
        await site.start([VICTIM])
        await is_sound(site, corrupt, "kv")
        assert Path("d1/set-aside/wal/00000002.wal").exists()


async def test_corruption_that_the_cleaner_finds_is_repaired(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    monkeypatch.setattr(
        "trioraft.StorageConfig", partial(trioraft.StorageConfig, max_log_file_size=32 << 10)
    )
    async with cluster(tmp_path, monkeypatch, "busy", "quiet") as site:
        line = 0x1122334455667788
        site.acknowledged["quiet"] = await site.up[2].get_group(site.ids["quiet"]).machine.add(line)
        await trio.sleep(1)
        path = max(Path("d1/wal").glob("*.wal"))
        with path.open("r+b") as file:
            file.seek(file.read().rindex(line.to_bytes(8)))
            file.write(b"damage")
        machine = site.up[2].get_group(site.ids["busy"]).machine
        for number in range(250):
            site.acknowledged["busy"] = await machine.add(-number)
        await repaired(site, "busy", "quiet")
        await until(lambda: any(b"damage" in each for each in set_aside()))
        assert members(site, site.ids["quiet"])[VICTIM] > members(site, site.ids["busy"])[VICTIM]
