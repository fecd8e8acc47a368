"""Backups of whole clusters, and restores onto other nodes, in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.cli.cluster_backups import restored, running, tenants
from tests.support.cli.kit import run
from trioraft.cli._backup import back_up, make_cluster, read_contents
from trioraft.cli._output import RefusedError
from trioraft.manager import DIRECTORY, node_report
from trioraft.objects import Counter

pytestmark = pytest.mark.usefixtures("crashes")

FOUR, SIX = (1, 2, 3, 4), (2, 5, 6, 7, 8, 9)


@pytest.mark.parametrize(
    "ids",
    [(7, 8), *(pytest.param(each, marks=pytest.mark.slow) for each in [(9,), FOUR, SIX])],
)
async def test_a_restore_onto_other_nodes(
    tmp_path: Path, ids: tuple[int, ...], caplog: pytest.LogCaptureFixture
) -> None:
    async with running(FOUR) as old:
        values = await tenants(old)
        await old.add(7, 70, {4})
        await old.any.delete_group((await old.create("gone", 0)).name)
        highest = old.any.get_group(DIRECTORY).machine.next_id
        await old.any.rebalance(without=[2])  # leaves a mark, and moves in flight
        outcome = await old.back_up(tmp_path / "backup")
        assert outcome.is_complete
    caplog.clear()
    async with restored([tmp_path / "backup"], ids) as new:
        assert await new.values() == values
        holders = [each for each in ids if 7 in new.managers[each].group_ids]
        assert holders == ([4] if ids == FOUR else list(ids))
        assert await new.managers[holders[0]].open(7, Counter).add(0) == 70
        directory = new.any.get_group(DIRECTORY).machine
        assert directory.nodes.keys() == {*ids}
        assert (directory.leaving, directory.changing) == ([], {})
        assert not any(directory.todo.values())
        for group in await new.any.list_groups():
            assert (group.replicas, len(group.nodes)) == (3, min(3, len(ids)))
            on_disk = [each for each in ids if group.id in new.managers[each].group_ids]
            assert on_disk == list(group.nodes)
        if len(ids) == 6:
            assert {row["load"] for row in directory.nodes.values()} == {3}
        await trio.sleep(3)  # peers confirm their replicas
        for manager in new.managers.values():
            kinds = [each["kind"] for each in node_report(manager)["problems"]]
            assert kinds == (["too-few-replicas"] if len(ids) < 3 else [])
        assert [each for each in caplog.messages if "placement" in each] == []
        assert (await new.create("later", 5, replicas=1)).id >= highest
        if len(ids) > 3:
            await new.any.rebalance(without=[ids[-1]])
            while {*new.managers[ids[-1]].group_ids} - {DIRECTORY, 7} or directory.is_balancing:
                await trio.sleep(1)
            assert directory.nodes[ids[-1]]["load"] == 0
            assert await new.values() == values | {"later": 5}


async def test_groups_that_are_created_and_deleted_meanwhile(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    async with running(FOUR) as old:
        copied = await old.create("copied", 1)
        values, is_deleted = await tenants(old, 2), False
        doomed = [(await old.create(f"doomed-{number}", 1)).name for number in range(2)]

        async def churn() -> None:
            for number in range(1000):
                await old.any.create_group(f"new-{number}", Counter)
                doomed.append(f"new-{number}")
                await old.any.delete_group(doomed.pop(chance.randrange(len(doomed))))
                await trio.sleep(chance.uniform(0, 0.2))

        async def delay(_: int, group_id: int) -> None:
            nonlocal is_deleted
            if group_id == copied.id + 1 and not is_deleted:
                is_deleted = True
                await trio.sleep(1)
                await old.any.delete_group(copied.name)
            await trio.sleep(chance.uniform(0, 0.1))

        old.on_piece = delay
        async with trio.open_nursery() as nursery:
            nursery.start_soon(churn)
            outcome = await old.back_up(tmp_path / "backup")
            nursery.cancel_scope.cancel()
    assert outcome.is_complete
    assert copied.id in outcome.deleted
    contents = await read_contents([tmp_path / "backup"])
    assert contents.is_complete
    assert contents.sources.keys() == {DIRECTORY, *contents.directory.groups} - {*outcome.deleted}
    async with restored([tmp_path / "backup"], (5, 6, 7)) as new:
        assert (await new.values()).items() >= values.items()
        listed = {group.id for group in await new.any.list_groups()}
        assert {*new.any.group_ids} == {DIRECTORY, *listed} == contents.sources.keys()


async def test_a_group_that_leaves_all_its_nodes_meanwhile(tmp_path: Path) -> None:
    async with running(FOUR) as old:
        await old.add(5, 50, {1})
        await old.add(7, 70, {2})

        async def move(_: int, group_id: int) -> None:
            if group_id == 5:
                old.on_piece = None
                await old.managers[3].add_group(7, Counter(), join=True)
                await old.managers[2].get_group(7).change_membership(voters={3})
                await old.managers[2].remove_group(7, force=True)

        await old.add(6, 60, {1})
        old.on_piece = move
        assert (await old.back_up(tmp_path / "backup")).is_complete
        assert old.on_piece is None
    async with restored([tmp_path / "backup"], (8,)) as new:
        assert await new.any.open(7, Counter).add(0) == 70


@pytest.mark.slow
async def test_the_first_node_dies_in_the_middle_of_a_group(tmp_path: Path) -> None:
    async with running(FOUR) as old:
        values, pieces = await tenants(old), []

        async def kill(node_id: int, group_id: int) -> None:
            pieces.append(group_id)
            if node_id == 1 and group_id > DIRECTORY and pieces.count(group_id) == 2:
                old.kill(1)
                await trio.sleep(1)
                raise trioraft.TransportError("closed", 1, "the rest was lost with the node")

        old.on_piece = kill
        assert (await old.back_up(tmp_path / "backup")).is_complete
        assert 1 not in old.managers
    async with restored([tmp_path / "backup"], (5,)) as new:
        assert await new.values() == values


async def test_an_unreachable_node_makes_a_backup_incomplete(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    async with running(FOUR) as old:
        values = await tenants(old, 2)
        lone = await old.create("lone", 1, replicas=1)
        [dead] = lone.nodes
        await old.add(7, 70, {dead})
        await old.back_up(tmp_path / "local", dead, local=True)
        await old.back_up(tmp_path / "chosen", dead, groups=["lone"])
        old.kill(dead)
        await trio.sleep(5)
        outcome = await old.back_up(path, old.any.node_id, patience=2)
    assert ([*outcome.missing], [*outcome.unreachable]) == ([lone.id], [dead])
    assert path.read_bytes()[8] == 3
    gap = f"it lacks group 'lone', and any groups that only node {dead} held"
    verified = await trio.to_thread.run_sync(run, "backup", "--verify", path)
    assert (verified.code, verified.out.splitlines()[-1]) == (1, f"INCOMPLETE: {gap}")
    assert "(tenant-1): up to" in verified.out
    with pytest.raises(RefusedError, match=gap):
        await make_cluster(await read_contents([path]), {1: str(tmp_path / "new")})
    assert not (tmp_path / "new").exists()
    partly = await read_contents([path, tmp_path / "chosen"])
    assert (partly.missing, partly.unreachable) == ([], [dead])
    async with restored([path], (5,), incomplete=True) as new:
        assert await new.values() == values
        await new.create("lone", 2, replicas=1)
    async with restored([path, tmp_path / "local"], (5,)) as new:
        assert await new.values() == values | {"lone": 1}
        assert await new.any.open(7, Counter).add(0) == 70


@pytest.mark.slow
async def test_without_a_majority_only_a_stale_backup_has_the_groups(tmp_path: Path) -> None:
    async with running((1, 2, 3)) as old:
        values = await tenants(old, 12)
        await old.add(7, 70, {1})
        await trio.sleep(1)
        old.kill(2)
        old.kill(3)
        began = trio.current_time()
        outcome = await old.back_up(tmp_path / "backup", patience=1)
        assert trio.current_time() - began < 60, "the timeouts of the groups must not add up"
        assert {outcome.names[each] for each in outcome.missing} == {"directory", *values}
        stale = await old.back_up(tmp_path / "stale", stale=True)
        assert (stale.missing, [*stale.unreachable]) == ({}, [2, 3])
    async with restored([tmp_path / "stale"], (5,), incomplete=True) as new:
        assert await new.values() == values


@pytest.mark.slow
async def test_the_files_of_single_nodes_are_checked_against_the_directory(tmp_path: Path) -> None:
    paths = [tmp_path / "1", tmp_path / "2"]
    async with running(FOUR) as old:
        values = await tenants(old)
        await old.back_up(paths[0], 1, local=True)
        shared = [each.name for each in await old.any.list_groups() if {1, 2} <= {*each.nodes}]
        await old.any.delete_group(shared[0])
        del values[shared[0]]
        values[shared[1]] = await old.any.open(shared[1], Counter).add(100)
        await trio.sleep(1)
        await old.back_up(paths[1], 2, local=True)
        await old.back_up(tmp_path / "3", 3, local=True)
    assert (await read_contents(paths[:1])).missing
    async with restored([*paths, tmp_path / "3"], (5,)) as new:
        assert await new.values() == values
        assert len(new.any.group_ids) == len(values) + 1
        await new.back_up(tmp_path / "other", 5)
    with pytest.raises(RefusedError, match="pass the files of one cluster"):
        await read_contents([paths[0], tmp_path / "other"])


async def test_a_group_that_leaves_a_single_node_is_not_deleted(tmp_path: Path) -> None:
    paths = [tmp_path / "1", tmp_path / "2"]
    async with running((1, 2, 3)) as old:
        await old.add(8, 2, {1, 2})
        async with old.dial(1, "node-1:1") as connection:
            stream = connection.stream

            @asynccontextmanager
            async def moved(method: str, group_id: int, *rest: Any) -> AsyncIterator[Any]:
                if group_id == 8:
                    await old.managers[2].get_group(8).change_membership(voters={2})
                    await old.managers[1].remove_group(8, force=True)
                async with stream(method, group_id, *rest) as parts:
                    yield parts

            connection.stream = moved
            first = await back_up(connection, paths[0])
        assert [copy.key.group_id for copy in first.copies] == [DIRECTORY]
        await old.back_up(paths[1], 2, local=True)
    assert (await read_contents(paths)).sources.keys() == {8, DIRECTORY}


async def test_a_resumed_backup_has_the_groups_of_its_last_run(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    async with running((1,)) as old:
        await old.create("kept", 1, replicas=1)
        await old.create("gone", 2, replicas=1)
        await old.back_up(path)
        path.rename(tmp_path / "backup.part")
        await old.any.delete_group("gone")
        await old.create("late", 3, replicas=1)
        with pytest.raises(trioraft.StorageError, match="a partial backup of the whole cluster"):
            await old.back_up(path, groups=["late"])
        assert (await old.back_up(path)).is_complete
    async with restored([path], (5,)) as new:
        assert await new.values() == {"kept": 1, "late": 3}
        assert len(new.any.group_ids) == 3


async def test_separate_groups_with_one_id_are_reported(tmp_path: Path) -> None:
    async with running((1, 2)) as old:
        await old.add(7, 1, {1})
        await old.add(7, 2, {2})
        outcome = await old.back_up(tmp_path / "backup")
    assert "nodes 1 and 2 lead separate groups" in str(outcome.missing[7])
    assert (await read_contents([tmp_path / "backup"])).missing == [7]


async def test_nodes_that_only_their_peers_can_reach(tmp_path: Path) -> None:
    async with running((1, 2, 3)) as old:
        await tenants(old, 1)
        await old.add(7, 70, {3})
        old.hidden = {2, 3}
        assert (await old.back_up(tmp_path / "backup")).is_complete
    async with restored([tmp_path / "backup"], (5,)) as new:
        assert await new.any.open(7, Counter).add(0) == 70


@pytest.mark.slow
async def test_chosen_groups_and_members(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    async with running((1, 2, 3)) as old:
        await tenants(old, 2)
        await old.add(7, 70, {3})
        assert [each.key.group_id for each in (await old.back_up(path, groups=[7])).copies] == [7]
        with pytest.raises(trioraft.GroupNotFoundError, match="8 is not on nodes 1, 2 and 3"):
            await old.back_up(tmp_path / "none", groups=[8])
        await old.back_up(path := tmp_path / "all")
    async with restored([path], (5, 6), groups=["tenant-1", 7], members={7: [6]}) as new:
        assert await new.values() == {"tenant-1": 2}
        assert [7 in each.group_ids for each in new.managers.values()] == [False, True]
    for members, text in (({7: [9]}, "no directory for node 9"), ({8: [5]}, "8 is not a numbered")):
        with pytest.raises(RefusedError, match=text):
            await make_cluster(
                await read_contents([path]), {5: str(tmp_path / "5")}, members=members
            )
