"""The commands that read, upgrade, unblock and repair a group of a running cluster."""

import random

import pytest
import trio

import trioraft
from tests.support.cli.kit import run
from tests.support.disasters.site import Journal, open_site
from tests.support.manager.repair import VICTIM, cluster, corrupt_snapshots, repaired, set_aside
from tests.support.manager.versions import shop
from trioraft.manager.courier._sending import Sender
from trioraft.objects import ReplicatedDatabase
from trioraft.wire import decode_value


class Prices(ReplicatedDatabase):
    schema = {1: "CREATE TABLE prices AS SELECT 'tea' AS item, 4 AS price"}  # noqa: RUF012  # as users write it


@pytest.fixture
async def site(tmp_path, monkeypatch, seed):
    async with open_site(tmp_path, monkeypatch, 3, random.Random(seed)) as site:
        yield site


async def add(site, group_id, machine):
    await site.any().add_group(group_id, machine, members={1})
    return machine


async def test_sql_reads_a_database_and_cannot_change_it(site):
    await add(site, 1, Prices())
    assert (await site.run("sql 1 'DELETE FROM prices'")).code != 0
    ran = await site.run("sql 1 'SELECT item FROM prices WHERE price = ?' 4")
    assert (ran.code, ran.out.split()[-1]) == (0, "tea")


async def test_upgrade_enables_the_version_of_a_deploy(site):
    await add(site, 1, shop(1)())
    await site.any().get_group(1).read_barrier()
    await site.stop([1])
    await site.start([1])
    machine = await add(site, 1, shop(2)())
    await site.any().get_group(1).read_barrier()
    assert machine.version_in_use == 1
    assert (await site.run("upgrade 1")).code == 0
    assert machine.version_in_use == 2


async def test_settle_commits_a_transaction_whose_coordinator_is_lost(site, monkeypatch):
    send = Sender._send

    async def withhold_decision(self, cursor, channel, batch):
        if decode_value(batch[-1].payload)[0] == "decide":
            await trio.sleep_forever()
        await send(self, cursor, channel, batch)

    monkeypatch.setattr(Sender, "_send", withhold_decision)
    one, two = [await add(site, group_id, Journal()) for group_id in (1, 2)]
    await site.any().atomically(trioraft.step(one.add, 7), trioraft.step(two.add, 7))
    await site.any().remove_group(1, force=True)
    doubts = await site.run("in-doubt")
    assert (doubts.code, two.lines) == (1, [])
    assert (await site.run(f"settle {doubts.out.split()[1]} commit --yes")).code == 0
    assert two.lines == [7]


async def test_repair_rebuilds_a_replica_that_is_not_rebuilt_automatically(tmp_path, monkeypatch):
    async with cluster(tmp_path, monkeypatch, "notes", auto_repair=False) as site:
        corrupt = await corrupt_snapshots(site, site.ids["notes"], VICTIM)
        await site.start([VICTIM])
        await trio.sleep(10)
        assert set_aside() == []
        assert (await site.run("repair notes")).code == 0
        await repaired(site, "notes")
        assert corrupt in set_aside()


def test_completion_prints_a_script_for_the_shell():
    assert "complete " in run("completion", "bash").out
    assert "--command trioraft" in run("completion", "fish").out
