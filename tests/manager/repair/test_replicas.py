"""A corrupt replica is rebuilt from a healthy majority, and only then."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.disasters.operator import Operator
from tests.support.disasters.site import Journal, Site
from tests.support.manager.repair import (
    VICTIM,
    cluster,
    corrupt_batch,
    corrupt_snapshots,
    flip,
    members,
    problems,
    repaired,
    set_aside,
    unready,
    until,
)
from trioraft._types import DIRECTORY, NOTHING
from trioraft.manager._manager_base import parts_of
from trioraft.manager.service._methods import METHODS
from trioraft.objects import ReplicatedDatabase
from trioraft.storage import SetAside

Patch = pytest.MonkeyPatch


async def is_left_alone(site: Site, group_id: int, *facts: str) -> str:
    """Check that the victim keeps its place and its files, and return what its status says."""
    await until(lambda: "repair-blocked" in problems(site))
    before = members(site, group_id), set_aside()
    await trio.sleep(30)
    assert (members(site, group_id), set_aside()) == before
    assert VICTIM in before[0]
    text = problems(site)["repair-blocked"]
    assert all(fact in text for fact in facts), text
    return text


async def test_the_group_removes_the_replica_before_its_files_move(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv", "other") as site:
        kv, seen, move = site.ids["kv"], [], SetAside.move

        async def watch(self: SetAside, repair: Any) -> None:
            groups = [site.up[each].get_group(kv).status() for each in (2, 3)]
            leader = next(each for each in groups if each.role is trioraft.Role.LEADER)
            seen.append(({*leader.replicas}, leader.commit_index >= leader.configuration_index))
            await move(self, repair)

        monkeypatch.setattr(SetAside, "move", watch)
        corrupt = await corrupt_snapshots(site, kv, VICTIM)
        await site.write("kv")
        await site.start([VICTIM])
        await repaired(site, "kv", "other")
        assert seen == [({2, 3}, True)]
        assert corrupt in set_aside()
        assert members(site, kv)[VICTIM] > NOTHING == members(site, site.ids["other"])[VICTIM]
        note = problems(site, key="notes")["repaired"]
        assert "'kv'" in note
        assert "d1/set-aside" in note
        await site.stop([2], crash=True)
        assert await site.write("kv") == site.acknowledged["kv"][:-1]


async def test_the_node_is_unready_until_the_new_replica_has_caught_up(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv, reasons, texts = site.ids["kv"], set(), set()
        await corrupt_snapshots(site, kv, VICTIM)
        await site.start([VICTIM])
        with trio.fail_after(60):
            while (reason := unready(site)) is not None:
                reasons.add(reason)
                texts.add(problems(site).get("repair", ""))
                await trio.sleep(0.01)
        group = site.up[VICTIM].get_group(kv)
        assert group.machine.lines == site.acknowledged["kv"]
        assert VICTIM in group.status().voters
        assert any("is being rebuilt" in each for each in reasons)
        assert any("'kv'" in each and "d1/set-aside" in each for each in texts)


async def test_two_corrupt_replicas_of_three_are_left_alone(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv = site.ids["kv"]
        await corrupt_snapshots(site, kv, VICTIM, 2)
        await site.start([VICTIM, 2])
        await is_left_alone(site, kv, "'kv'", "node 2 has no working replica", "trioraft recover")
        assert members(site, kv) == dict.fromkeys((1, 2, 3), NOTHING)
        assert set_aside(1) == set_aside(2) == []
        assert (await site.run("repair kv --timeout 20")).code == 1
        assert set_aside(1) == []


async def test_a_group_of_two_is_recovered_as_the_status_says(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch) as site:
        await site.create("pair", 2)
        await site.settle()
        corrupt = await corrupt_snapshots(site, site.ids["pair"], VICTIM)
        await site.start([VICTIM])
        await Operator(site).repair()
        await repaired(site, "pair")
        assert corrupt in set_aside()


async def test_a_replica_that_is_still_restoring_is_not_healthy(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    """It votes and acknowledges, but its own snapshot may turn out to be corrupt."""
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv, restoring = site.ids["kv"], trio.Event()
        reading = trioraft.group.snapshots._restoring.read_manifest_of

        async def slowly(reader: Any, *arguments: Any) -> Any:
            if f"d2/group-{kv}" in reader.path:
                await restoring.wait()
            return await reading(reader, *arguments)

        await corrupt_snapshots(site, kv, VICTIM, 2)
        monkeypatch.setattr("trioraft.group.snapshots._restoring.read_manifest_of", slowly)
        await site.start([VICTIM, 2])
        await is_left_alone(site, kv, "node 2 is catching up")
        restoring.set()


async def test_the_repair_waits_for_a_node_that_is_down(tmp_path: Path, monkeypatch: Patch) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        await corrupt_snapshots(site, site.ids["kv"], VICTIM)
        await site.stop([2], crash=True)
        await site.start([VICTIM])
        await is_left_alone(site, site.ids["kv"], "node 2 is down")
        await site.start([2])
        await repaired(site, "kv")


async def test_the_repair_waits_for_peers_with_an_older_release(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        await corrupt_snapshots(site, site.ids["kv"], VICTIM)
        with monkeypatch.context() as older:
            for method in ("replica-states", "release-replica"):
                older.delitem(METHODS, method)
            await site.start([VICTIM])
            await is_left_alone(site, site.ids["kv"], "node 2 runs an older release")
        await repaired(site, "kv")


async def test_the_directory_replica_is_rebuilt(tmp_path: Path, monkeypatch: Patch) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        corrupt = await corrupt_snapshots(site, DIRECTORY, VICTIM)
        await site.start([VICTIM])
        await repaired(site, "kv")
        await site.settle()
        assert corrupt in set_aside()
        assert members(site, DIRECTORY)[VICTIM] > NOTHING
        await site.create("later", 3)  # through the victim, and with a replica on it
        await repaired(site, "later")


async def test_draining_a_node_does_not_delete_its_corrupt_files(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        corrupt = await corrupt_snapshots(site, site.ids["kv"], VICTIM)
        with monkeypatch.context() as waiting:
            waiting.delitem(METHODS, "replica-states")
            await site.start([VICTIM])
            await site.up[2].rebalance(without=[VICTIM])
            await until(lambda: VICTIM not in members(site, site.ids["kv"]))
            await trio.sleep(10)
        await until(lambda: corrupt in set_aside())
        await site.up[2].rebalance()
        await until(lambda: VICTIM in site.up[3].get_group(site.ids["kv"]).status().voters)
        await repaired(site, "kv")


@pytest.mark.parametrize("fault", ["restore", "its own file", "compression"])
async def test_only_corrupt_storage_is_rebuilt(
    tmp_path: Path, monkeypatch: Patch, fault: str
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv = site.ids["kv"]
        await site.up[VICTIM].get_group(kv).snapshot()
        await site.stop([VICTIM], crash=True)

        def fail(*_: Any) -> Any:
            if fault == "its own file":
                raise trioraft.CorruptLogError("/srv/app/index", 0, "its checksum is wrong")
            raise (
                trioraft.ConfigError("install the package") if fault == "compression" else KeyError
            )

        target = {
            "restore": "tests.support.disasters.site.Journal.restore",
            "its own file": "tests.support.disasters.site.Journal.__init__",
            "compression": "trioraft.wire._snapshot_file.open_decompressor",
        }
        monkeypatch.setattr(target[fault], fail)
        await site.start([VICTIM])
        await trio.sleep(30)
        assert parts_of(site.up[VICTIM]).hosting.failure_of(kv) is not None
        assert (members(site, kv)[VICTIM], set_aside()) == (NOTHING, [])
        assert not problems(site).keys() & {"repair", "repair-blocked"}
        ran = await site.run(f"repair {kv}")
        assert ran.code == 1
        assert "not for corrupt storage" in ran.err


async def test_repeated_corruption_stops_the_repairs_across_restarts(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv, files = site.ids["kv"], []
        for count in range(4):
            files.append(await corrupt_snapshots(site, kv, VICTIM))
            await site.start([VICTIM])
            if count < 3:
                await repaired(site, "kv")
        await is_left_alone(site, kv, "3 times", "`trioraft repair kv --node node-1:1`")
        assert (await site.run("repair kv")).code == 0
        await repaired(site, "kv")
        assert {*files} <= {*set_aside()}


async def test_many_corrupt_files_stop_the_repairs(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr("trioraft.manager.repair._repairer.FILES_MAX", 1)
    async with cluster(tmp_path, monkeypatch, "first", "second") as site:
        await corrupt_snapshots(site, site.ids["first"], VICTIM)
        await site.start([VICTIM])
        await repaired(site, "first", "second")
        await corrupt_snapshots(site, site.ids["second"], VICTIM)
        await site.start([VICTIM])
        await is_left_alone(site, site.ids["second"], "'second'", "the disk may be failing")


async def test_the_repair_waits_for_space(tmp_path: Path, monkeypatch: Patch) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        await corrupt_snapshots(site, site.ids["kv"], VICTIM)
        usage = shutil.disk_usage(tmp_path)._replace(free=64 << 20)
        with monkeypatch.context() as short:
            short.setattr("shutil.disk_usage", lambda _: usage)
            await site.start([VICTIM])
            await is_left_alone(site, site.ids["kv"], "65 MiB")
        await repaired(site, "kv")


async def test_without_auto_repair_the_command_does_it(tmp_path: Path, monkeypatch: Patch) -> None:
    async with cluster(tmp_path, monkeypatch, "kv", "other", auto_repair=False) as site:
        corrupt = await corrupt_snapshots(site, site.ids["kv"], VICTIM)
        await site.start([VICTIM])
        await is_left_alone(site, site.ids["kv"], "auto_repair", "trioraft repair kv")
        assert unready(site) is not None
        for line, fact in [
            ("other", "is not corrupt"),
            ("kv other", "is not corrupt"),
            ("nothing", "knows no group 'nothing'"),
            ("77", "has no replica"),
            ("--abandon", "name each group"),
        ]:
            ran = await site.run(f"repair {line}")
            assert ran.code
            assert fact in ran.err
        await is_left_alone(site, site.ids["kv"])
        ran = await site.run("repair")
        assert ran.code == 0
        assert "d1/set-aside" in ran.out
        assert unready(site) is None
        await repaired(site, "kv")
        assert corrupt in set_aside()
        assert "no corrupt replica" in (await site.run("repair")).out


STEPS = {
    "journaled": ("trioraft.storage.SetAside.store", 1),
    "released": ("trioraft.storage.SetAside.move", 0),
    "moved": ("trioraft.storage.SetAside.move", 1),
    "removed": ("trioraft.storage.WalStorage.remove_group", 1),
    "rejoining": ("trioraft.storage.SetAside.store", 2),
    "created": ("trioraft.storage.WalStorage.create_group", 1),
}
"""A function, and the number of its calls that complete before the crash."""


@pytest.mark.parametrize("group", ["kv", pytest.param("directory", marks=pytest.mark.slow)])
@pytest.mark.parametrize("step", STEPS)
async def test_a_restart_resumes_the_repair(
    tmp_path: Path, monkeypatch: Patch, step: str, group: str
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        group_id, (target, left) = site.ids.get(group, DIRECTORY), STEPS[step]
        corrupt = await corrupt_snapshots(site, group_id, VICTIM)
        kind, name = target.split(".")[-2:]
        original, reached = getattr(getattr(trioraft.storage, kind), name), trio.Event()

        async def hang(*arguments: Any) -> None:
            nonlocal left
            if left:
                await original(*arguments)
                left -= 1
            if not left:
                reached.set()
                await trio.sleep_forever()

        with monkeypatch.context() as crashing:
            crashing.setattr(target, hang)
            await site.start([VICTIM])
            await until(reached.is_set)
            await site.stop([VICTIM], crash=True)
        await site.write("kv")
        await site.start([VICTIM])
        await repaired(site, "kv")
        await site.settle()
        assert corrupt in set_aside()
        assert members(site, group_id)[VICTIM] > NOTHING
        assert len([*parts_of(site.up[VICTIM]).repairs.history()]) == 1


async def test_the_tombstone_bars_a_number_that_the_corrupt_log_has_lost(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv, barred, create = site.ids["kv"], [], trioraft.WalStorage.create_group
        await corrupt_snapshots(site, kv, VICTIM)
        await site.start([VICTIM])
        await repaired(site, "kv")
        former = members(site, kv)[VICTIM]
        await site.stop([VICTIM], crash=True)
        shutil.rmtree("d1/wal")

        async def watch(self: Any, record: Any) -> None:
            barred.extend([record] if record.key.group_id == kv else [])
            await create(self, record)

        monkeypatch.setattr(trioraft.WalStorage, "create_group", watch)
        await site.start([VICTIM])
        await repaired(site, "kv")
        [record] = barred
        assert record.awaits_number
        assert not record.configuration.voters
        assert former < record.me.replica < members(site, kv)[VICTIM]


class Notes(ReplicatedDatabase):
    schema = {1: "CREATE TABLE notes (n INTEGER)"}  # noqa: RUF012

    @trioraft.command
    def add(self, n: int) -> int:
        self.db.execute("INSERT INTO notes VALUES (?)", (n,))
        return int(self.db.execute("SELECT sum(n) FROM notes").fetchone()[0])


async def test_a_corrupt_database_is_set_aside(tmp_path: Path, monkeypatch: Patch) -> None:
    config = trioraft.PlacementConfig
    monkeypatch.setattr(
        "trioraft.PlacementConfig",
        lambda **given: config(**given | {"objects": [Journal, Notes]}),
    )
    async with cluster(tmp_path, monkeypatch) as site:
        db = (await site.any().create_group("db", Notes)).id
        await site.up[2].get_group(db).machine.add(7)
        await trio.sleep(2)
        await site.stop([VICTIM], crash=True)
        for journal in Path(f"d1/databases/{db}").glob("1.db-*"):
            journal.unlink()  # it has a copy of the first page
        corrupt = flip(Path(f"d1/databases/{db}/1.db"), 3)
        await site.start([VICTIM])
        await repaired(site)
        assert corrupt in set_aside()
        assert await site.up[VICTIM].get_group(db).machine.add(8) == 15


async def test_a_log_of_its_own_is_set_aside(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr("trioraft.WalStorage", trioraft.FileStorage)
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv = site.ids["kv"]
        await site.stop([VICTIM], crash=True)
        corrupt = corrupt_batch(kv, header=True, log=f"d1/group-{kv}/wal")
        await site.start([VICTIM])
        await repaired(site, "kv")
        assert corrupt in set_aside()


async def test_a_custom_storage_is_left_alone(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr("trioraft.manager.repair._book.set_aside_of", lambda _: None)
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        await corrupt_snapshots(site, site.ids["kv"], VICTIM)
        await site.start([VICTIM])
        await is_left_alone(site, site.ids["kv"], "custom storage")
        assert "custom storage" in (await site.run("repair")).out


async def add_numbered(site: Site, *node_ids: int) -> None:
    for node_id in node_ids:
        await site.up[node_id].add_group(7, Journal(), members=[1, 2, 3])


@pytest.mark.parametrize("has_factory", [True, False])
async def test_a_numbered_group_is_rebuilt_on_request(
    tmp_path: Path, monkeypatch: Patch, has_factory: bool
) -> None:
    if has_factory:
        opener = partial(trioraft.open_manager, machine_factory=lambda _: Journal())
        monkeypatch.setattr("trioraft.open_manager", opener)
    async with cluster(tmp_path, monkeypatch) as site:
        await add_numbered(site, 1, 2, 3)
        await site.up[VICTIM].get_group(7).machine.add(5)
        corrupt = await corrupt_snapshots(site, 7, VICTIM)
        await site.start([VICTIM])
        await add_numbered(site, VICTIM)
        await is_left_alone(site, 7, "`trioraft repair 7 --node node-1:1`")
        ran = await site.run("repair 7")
        assert (ran.code, "restart the node" in ran.out) == (
            (0, False) if has_factory else (1, True)
        )
        await site.stop([VICTIM], crash=True)
        await site.start([VICTIM])
        await add_numbered(site, VICTIM)  # the application does not know of the repair
        await repaired(site)
        group = site.up[VICTIM].get_group(7)
        assert (group.machine.lines, group.status().voters) == ([5], {1, 2, 3})
        assert members(site, 7)[VICTIM] > NOTHING
        assert corrupt in set_aside()


async def test_a_replica_with_an_impossible_term_is_rebuilt_on_request(
    tmp_path: Path, monkeypatch: Patch
) -> None:
    async with cluster(tmp_path, monkeypatch, "kv") as site:
        kv = site.ids["kv"]
        if site.up[2].get_group(kv).leader == VICTIM:
            await site.up[2].get_group(kv).transfer_leadership(2)
        parts_of(site.up[VICTIM]).hosting.opened[kv].core.ballot.term += 1 << 40
        await site.write("kv")
        await trio.sleep(10)
        assert (await site.run("repair kv")).code == 0
        await repaired(site, "kv")
        assert site.up[VICTIM].get_group(kv).status().term < 100
