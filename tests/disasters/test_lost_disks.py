"""Nodes lose their disks, and the operator follows the output of ``trioraft recover``."""

from __future__ import annotations

import random
import re
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest
import trio

from tests.support.disasters.operator import ALONE, recover
from tests.support.disasters.site import Site, open_site
from trioraft._types import DIRECTORY

Holders = Mapping[str, Collection[int]]


async def holders_of(site: Site) -> dict[str, Collection[int]]:
    await site.settle()
    return {group.name: group.nodes for group in await site.any().list_groups()}


async def lose(site: Site, lost: Collection[int]) -> list[int]:
    """Stop all nodes, destroy some disks, and return the survivors."""
    await site.stop(lost, crash=True)
    await site.stop(site.node_ids, crash=True)
    for node_id in lost:
        shutil.rmtree(f"d{node_id}")
    return [node_id for node_id in site.node_ids if node_id not in lost]


async def check(site: Site, holders: Holders, lost: Collection[int], behind: Holders) -> None:
    """Check that each group with a surviving replica serves, and has what it must have.

    Args:
        holders: the voters of each group before the disaster.
        behind: the writes that a group without a majority may have lost.
    """
    for name, node_ids in holders.items():
        if left := {*node_ids}.difference(lost):
            written, found = [*site.acknowledged[name]], await site.write(name)
            may_lack = () if 2 * len(left) > len(node_ids) else behind.get(name, ())
            assert found == written[: len(found)], name
            assert {*written}.difference(found) <= {*may_lack}, name
    assert len({manager.get_group(DIRECTORY).key for manager in site.up.values()}) == 1
    if len(site.up) == len(site.node_ids):
        await site.settle()
        for group in await site.any().list_groups():
            assert group.name in holders
            assert len(group.nodes) == group.replicas
            for node_id in group.nodes:
                assert site.up[node_id].get_group(group.id).status().voters == {*group.nodes}
        await site.create("afterwards", 3)


async def lost_disks(site: Site) -> None:
    """Random disks are lost. One node has missed the last writes, a deletion, and maybe a move."""
    rng, count = site.rng, len(site.node_ids)
    for name in "abcd":
        await site.create(name, rng.choice([1, 3, 3, 3, min(count, 5)]))
    await site.create("deleted", 3)
    if rng.random() < 0.3:
        assert (await site.run("snapshot directory")).code == 0
    holders = await holders_of(site)
    lagging = rng.choice(site.node_ids)
    await site.stop([lagging], crash=True)
    await site.any().delete_group("deleted")
    behind = {}
    for name in "abcd":
        if holders[name] != (lagging,):
            await site.write(name)
            behind[name] = site.acknowledged[name][-1:]
    if count > 3 and rng.random() < 0.5:
        await site.create("late", 3)
        if rng.random() < 0.5:
            await site.run(f"rebalance --without {lagging}")
            await trio.sleep(30)
    before = holders
    holders = {group.name: group.nodes for group in await site.any().list_groups()}
    await trio.sleep(2)
    lost = rng.sample(site.node_ids, rng.randint(1, count - 1))
    survivors = await lose(site, lost)
    if survivors == [lagging]:  # it knows only the past
        holders = before
    elif lagging in survivors:  # it may have the last replica of a group that has moved away
        holders |= {
            name: (lagging, *lost)
            for name in "abcd"
            if lagging in before[name] and {*holders[name]} <= {*lost}
        }
    await recover(site, survivors, has_one_host=rng.random() < 0.5)
    await check(site, holders, lost, behind)


async def test_a_survivor_has_missed_changes_of_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    async with open_site(tmp_path, monkeypatch, 3 + (seed + 2) % 4, random.Random(seed)) as site:
        await lost_disks(site)


@pytest.mark.parametrize("lost", [(2, 3), (1, 2, 3), (4, 5)])
async def test_the_directory_loses_some_all_or_none_of_its_voters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: tuple[int, ...]
) -> None:
    async with open_site(tmp_path, monkeypatch, 5, random.Random(1)) as site:
        for name in "abc":
            await site.create(name, 3)
        holders = await holders_of(site)
        survivors = await lose(site, lost)
        paths = " ".join(f"d{each}" for each in survivors)
        assert "group directory" in (await site.run(f"recover {paths} {ALONE} --dry-run")).out
        checked = await site.run(f"fsck {paths} --json")
        assert checked.document["names"][str(site.ids["b"])] == "b"
        text = (await site.run(f"fsck {paths}")).out
        assert "  group b: safest survivor" in text or re.search(r"[( ]b[,)]", text)
        assert str(site.ids["b"]) not in text
        await recover(site, survivors, has_one_host=True)
        await check(site, holders, lost, {})
        assert list(tmp_path.glob("d*/set-aside/*.backup"))


async def test_a_survivor_turns_up_with_a_group_that_the_directory_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 5, random.Random(1)) as site:
        await site.create("early", 3)
        await site.stop([1], crash=True)
        await site.create("late", 3)
        holders = (await site.any().find_group("late")).nodes
        assert {4, 5} <= {*holders}
        await lose(site, (2, 3))
        assert (await site.run(f"recover d1 {ALONE}")).code == 0
        ran = await site.run(f"recover d1 d4 d5 {ALONE}")
        name = f"recovered-{site.ids['late']}"
        assert f"group {name}: UNCHANGED" in ran.out
        await site.follow(ran.out)
        site.acknowledged[name] = site.acknowledged["late"]
        await check(site, {"early": (1, 2, 3), name: holders}, (2, 3), {})


async def test_a_majority_that_was_overlooked_is_not_set_aside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 3, random.Random(1)) as site:
        await site.create("orders", 3)
        await lose(site, ())
        for each in (1, 2):
            assert (await site.run(f"recover d{each} --survey {each}.survey")).code == 0
        Path("torn").write_bytes(Path("2.survey").read_bytes()[:-9])
        await site.start([2])
        await trio.sleep(5)
        await site.stop([2], crash=True)
        for line, text in (
            (f"d1 2.survey {ALONE}", "pass the survey of d1 too"),
            (f"d1 1.survey 1.survey {ALONE}", "second survey of node 1"),
            (f"d1 1.survey torn {ALONE}", "neither a data directory nor an intact survey"),
            (f"1.survey {ALONE}", "pass a node's data directory too"),
            ("d1 --survey d1/node.toml", "is not a survey"),
            ("d1 d2 --survey both", "takes one directory"),
        ):
            assert text in (await site.run(f"recover {line}")).err
        assert (await site.run(f"recover d1 {ALONE}")).code == 0
        ran = await site.run(f"recover d1 d2 d3 {ALONE}")
        assert (ran.code, ran.out) == (1, "")
        assert "group orders was recovered on node 1, although nodes 2 and 3" in ran.err
        await site.start([2, 3])
        assert await site.write("orders") == [1]
        await site.stop([2, 3], crash=True)
        ran = await site.run(f"recover d2 1.survey 2.survey {ALONE}")
        assert "d2 has changed since its survey" in ran.err


async def test_recovering_one_group_does_not_split_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path, monkeypatch, 5, random.Random(1)) as site:
        for name in "ab":
            await site.create(name, 3)
        holders = await holders_of(site)
        name = next(name for name in holders if {4, 5} <= {*holders[name]})
        await lose(site, (4, 5))
        assert (await site.run(f"recover d{min(holders[name])} --group {name} {ALONE}")).code == 0
        await site.start([1, 2, 3])
        await check(site, holders, (4, 5), {})
