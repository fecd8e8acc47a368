"""``trioraft repair --keep`` under faults, and what it rejects."""

from __future__ import annotations

import io
import random
from contextlib import suppress
from functools import partial

import pytest
import trio

import trioraft
from tests.support.disasters.site import Journal
from tests.support.manager.disputes import disputed, origins, replica
from tests.support.manager.repair import cluster, set_aside, until
from trioraft.group import driver_of
from trioraft.group._divergence import ReplicaRepair
from trioraft.manager._manager_base import parts_of
from trioraft.manager.repair._keeping import adopt_state, keep_state
from trioraft.objects import ReplicatedDatabase

KEEP = "repair notes --keep 2 --yes"


@pytest.fixture
def dispute(tmp_path, monkeypatch):
    return partial(disputed, tmp_path, monkeypatch)


async def rejected(site, line, reason):
    ran = await site.run(line)
    assert ran.code != 0
    assert reason in ran.err


def halted(site):
    return {each for each in site.up if driver_of(replica(site, each)).applier.halted}


def withhold_snapshots(monkeypatch):
    """Make node 2 ignore requests for its state while the returned set has its id."""
    wanted, deaf = ReplicaRepair.wanted, {2}
    monkeypatch.setattr(
        ReplicaRepair,
        "wanted",
        lambda self, message: message.target.node_id in deaf or wanted(self, message),
    )
    return deaf


@pytest.mark.parametrize(("typed", "after"), [("y\n", [2, 2, 2]), ("\n", [1, 2, 3])])
async def test_the_prompt_decides(dispute, monkeypatch, typed, after):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    monkeypatch.setattr("sys.stdin", Terminal(typed))
    async with dispute() as site:
        assert "'lines'" in (await site.run("repair notes --keep 2")).err
        assert origins(site) == after


async def test_a_majority_cannot_be_overruled(dispute):
    async with dispute() as site:
        replica(site, 3).machine.lines[0] = -1
        await rejected(site, KEEP, "a majority of group 'notes' agrees (nodes 1, 3)")
        await until(lambda: origins(site) == [1, 1, 1])
        await rejected(site, KEEP, "all replicas")
        assert (set_aside(), replica(site, 1).is_leader) == ([], True)


async def test_a_bad_choice_or_a_missing_member_changes_nothing(dispute):
    async with dispute() as site:
        await rejected(site, "repair --keep 2 --yes", "exactly one group")
        await rejected(site, "repair notes --keep 0 --yes", "a node id")
        await rejected(site, "repair notes --keep 9 --yes", "node 9 cannot be reached")
        await rejected(site, "repair 77 --keep 2 --yes", "node 2 has no replica")
        await site.stop([3])
        await trio.sleep(5)
        await rejected(site, "repair notes --keep 3 --yes", "node 3 cannot be reached")
        await rejected(site, KEEP, "node 3 is down")
        assert (origins(site), set_aside(), replica(site, 1).is_leader) == ([1, 2], [], True)


async def test_no_state_is_replaced_unless_all_are_copied(dispute):
    async with dispute() as site:
        await trio.Path("d3/set-aside").touch()
        await rejected(site, KEEP, "d3/set-aside")
        await trio.sleep(30)
        assert origins(site) == [1, 2, 3]


async def test_changes_since_a_snapshot_at_the_same_index_are_kept_and_copied(dispute):
    async with dispute() as site:
        for node_id in site.up:
            replica(site, node_id).machine.lines[0] *= 10
        done = (await site.run("repair notes --keep 1 --yes --json")).document
        await trio.sleep(30)
        assert origins(site) == [10] * 3
        assert (
            await site.run(f"restore {done['copies'][2]['path']} --into 1=old --cluster old")
        ).code == 0
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="old",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir="old")),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
        placement=trioraft.PlacementConfig(objects=[Journal], directory=[1]),
    ) as node:
        assert await node.get_group(done["group"]).machine.add(3) == [-30, 2, 3]


@pytest.mark.parametrize("count", [3, pytest.param(5, marks=pytest.mark.slow)])
async def test_writes_in_flight_are_applied_once(dispute, count):
    async def write(node_id):
        while not is_done:
            sent.append(line := 100 + len(sent))
            await replica(site, node_id).machine.add(line)
            await trio.sleep(0.1)

    sent, is_done = [], False
    async with dispute(count=count) as site:
        site.network.set_delay(0.02)
        async with trio.open_nursery() as nursery:
            for node_id in (1, 2, 3):
                nursery.start_soon(write, node_id)
            assert (await site.run(KEEP)).code == 0
            is_done = True
        await trio.sleep(2)
        for node_id in site.up:
            assert sorted(replica(site, node_id).machine.lines) == [-2, 2, *sent]


@pytest.mark.parametrize("fault", ["timeout", "kept node crashes", "restarted member leads"])
async def test_after_an_interruption_each_replica_serves_its_own_state(dispute, monkeypatch, fault):
    deaf = withhold_snapshots(monkeypatch)
    async with dispute() as site:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rejected, site, KEEP, "--timeout" if fault == "timeout" else "node")
            await until(lambda: halted(site) == {1, 3})
            await site.write("notes")
            if fault == "kept node crashes":
                await site.stop([2], crash=True, abrupt=True)
                await until(lambda: not halted(site), 30)
                await site.write("notes")
                await site.start([2])
            elif fault == "restarted member leads":
                await site.stop([3], crash=True, abrupt=True)
                await site.start([3])
                await trio.sleep(3)
                await replica(site, 2).transfer_leadership(3)
        await site.write("notes")
        await trio.sleep(70)
        assert (origins(site), halted(site)) == ([1, 2, 3], set())
        for node_id in site.up:
            assert replica(site, node_id).machine.lines[1:] == site.acknowledged["notes"][1:]
        if not replica(site, 1).is_leader:
            assert await replica(site, 1).transfer_leadership(1) == 1
        deaf.clear()
        assert (await site.run(KEEP)).code == 0
        assert origins(site) == [2] * 3


@pytest.mark.parametrize("victim", [1, 2])
async def test_a_crash_at_any_moment_spares_the_kept_state(dispute, seed, victim):
    async with dispute() as site:
        site.network.set_delay(0.05)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.run, KEEP, 3)
            with trio.fail_after(30):
                while not halted(site):  # noqa: ASYNC110  # virtual time
                    await trio.sleep(0.01)
            await trio.sleep(random.Random(seed).uniform(0, 0.4))
            await site.stop([victim], crash=True, abrupt=True)
            await site.start([victim])
        await site.write("notes")
        await trio.sleep(90)
        if origins(site) == [1, 2, 3]:
            assert (await site.run(KEEP)).code == 0
        assert origins(site) == [2] * 3


@pytest.mark.parametrize("delay", [0, 0.9])
async def test_at_most_one_of_two_choices_takes_effect(dispute, delay):
    async def choose(node_id):
        with suppress(trioraft.RaftError):
            await keep_state(parts_of(site.up[node_id]), site.ids["notes"], True, 60)
            winners.append(node_id)

    winners = []
    async with dispute() as site:
        site.network.set_delay(0.02)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(choose, 2)
            await trio.sleep(delay)
            await choose(3)
        await trio.sleep(30)
        assert origins(site) == (winners * 3 or [1, 2, 3])


async def test_a_request_from_an_earlier_term_is_rejected(dispute):
    async with dispute() as site:
        adopt = partial(adopt_state, parts_of(site.up[3]), site.ids["notes"], 1)
        term = replica(site, 1).status().term
        with pytest.raises(trioraft.BusyError):
            await adopt(term - 1, {}, 60)
        with pytest.raises(trioraft.ConfigError):
            await adopt(term, {"lines": b"short"}, 60)
        assert (origins(site), halted(site)) == ([1, 2, 3], set())


class Rolls(ReplicatedDatabase):
    schema = {1: "CREATE TABLE rolls (value INTEGER);"}  # noqa: RUF012  # as in the base class

    @trioraft.command
    def roll(self) -> None:
        self.db.execute("INSERT INTO rolls VALUES (?)", (id(self),))

    @trioraft.query(level="stale")
    def rolls(self) -> list:
        return self.db.execute("SELECT value FROM rolls").fetchall()


async def test_a_database_with_two_voters_and_a_learner(tmp_path, monkeypatch):
    async def roll_forever():
        while True:
            await groups[1].machine.roll()
            await trio.sleep(0.1)

    async with cluster(tmp_path, monkeypatch) as site:
        groups = [await site.up[n].add_group(5, Rolls(), members=[1, 2, 3]) for n in (1, 2, 3)]
        await groups[0].machine.roll()
        await groups[0].change_membership(voters=[1, 2], learners=[3])
        await trio.sleep(5)
        await rejected(site, "repair 5 --keep 3 --yes", "node 3 is not a voter")
        await rejected(site, "repair 5 --keep 3 --yes", "choose a voter")
        kept = await groups[1].machine.rolls()
        assert (await site.run("repair 5 --keep 2 --yes")).code == 0
        assert [await each.machine.rolls() for each in groups] == [kept] * 3

        await groups[1].machine.roll()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(roll_forever)
            ran = await site.run("repair 5 --keep 2 --yes")
            nursery.cancel_scope.cancel()
        assert (ran.code, "differ again" in ran.out) == (1, True)
