"""What an operator does with the CLI, on nodes that have real data directories."""

import random
import shutil

import pytest

from tests.support.disasters.site import open_site
from tests.support.manager.repair import VICTIM, corrupt_snapshots, repaired, set_aside


@pytest.fixture
async def site(tmp_path, monkeypatch, seed):
    async with open_site(tmp_path, monkeypatch, 3, random.Random(seed)) as site:
        await site.create("notes", 3)
        yield site


async def succeed(site, line):
    ran = await site.run(line)
    assert ran.code == 0
    return ran


async def has_all_writes(site):
    return await site.write("notes") == site.acknowledged["notes"][:-1]


async def test_a_new_node_replaces_an_old_one(site):
    site.node_ids, site.joining = range(1, 5), {4}
    await succeed(site, "admit 4")
    await site.start([4])
    await site.settle()
    await succeed(site, "decommission 3")
    await succeed(site, "ok-to-stop 3")
    await site.stop([3])
    await succeed(site, "transfer notes --to 4")
    status = site.up[4].get_group(site.ids["notes"]).status()
    assert (status.leader, status.voters) == (4, {1, 2, 4})
    assert await has_all_writes(site)
    assert (await succeed(site, "call notes add 0 --json")).document["result"] == [1, 2, 0]
    for line in ("groups", "list-groups", "members notes", "explain notes"):
        assert "notes" in (await succeed(site, line)).out


async def test_a_group_is_resized_and_a_node_is_drained(site):
    await succeed(site, "resize-group notes --replicas 1")
    await succeed(site, "rebalance --wait")
    (host,) = (await site.any().find_group("notes")).nodes
    assert "notes" in (await succeed(site, f"plan --without {host}")).out
    await succeed(site, f"rebalance --without {host} --wait")
    assert host not in (await site.any().find_group("notes")).nodes
    assert await has_all_writes(site)


async def test_a_backup_is_restored_as_another_cluster(site):
    await succeed(site, "backup all.backup")
    await site.stop([1, 2, 3])
    await succeed(site, "fsck d1 d2 d3")
    for name in ("d1", "d2", "d3"):
        shutil.rmtree(name)
    await succeed(site, "restore all.backup --cluster copy --into 1=d1 2=d2 3=d3")
    site.cluster_id = "copy"
    await site.start([1, 2, 3])
    assert await has_all_writes(site)
    assert "nothing is in doubt" in (await succeed(site, "in-doubt")).out


async def test_a_survivor_is_recovered_after_the_loss_of_the_majority(site):
    await site.up[1].get_group(site.ids["notes"]).read_barrier()
    await site.stop([1, 2, 3], crash=True, abrupt=True)
    await succeed(site, "recover d1 --as-only-voter --yes")
    await site.start([1])
    assert await has_all_writes(site)


async def test_a_corrupt_replica_is_rebuilt_from_the_others(site):
    await site.up[VICTIM].get_group(site.ids["notes"]).read_barrier()
    corrupt = await corrupt_snapshots(site, site.ids["notes"], VICTIM)
    await site.start([VICTIM])
    await repaired(site, "notes")
    assert corrupt in set_aside()
    assert "d1/set-aside" in (await succeed(site, "status")).out
