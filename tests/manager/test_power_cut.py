"""ST-20, P1: acknowledged writes survive a power cut on all nodes at any moment.

Only time, sockets and disks are simulated. The managers, drivers, log, senders and codec are real.
"""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, running_cluster, slow
from trioraft import RaftGroup
from trioraft.storage import WriteListener, _committer as committer_module

SEEDS = 10


class LostWriteError(Exception):
    """A write was acknowledged and is gone."""


async def client(group: RaftGroup, name: str, rng: random.Random, acknowledged: list[Any]) -> None:
    """Write fresh values until the node dies; note what was acknowledged."""
    for n in range(10_000):
        value = f"{name}-{n}"
        try:
            await group.propose(value)
        except trioraft.GroupStoppedError:
            return
        except trioraft.RaftError:
            await trio.sleep(rng.random() * 0.2)
        else:
            acknowledged.append(value)
            await trio.sleep(rng.random() * 0.03)


async def run_power_cuts(seed: int, *, cuts: int = 2, groups: int = 2) -> int:
    """Cut the power `cuts` times at random moments under load; return how many writes
    were acknowledged in all.
    """
    rng = random.Random(seed)
    acknowledged: dict[int, list[Any]] = {g: [] for g in range(1, groups + 1)}
    async with running_cluster(
        seed=seed, groups=groups, sync_seconds=rng.choice([0.001, 0.01])
    ) as cluster:
        for cut in range(cuts):
            with trio.fail_after(120):
                for group_id in cluster.group_ids:
                    await cluster.leader(group_id)
                    check(cluster, group_id, await cluster.settle(group_id), acknowledged[group_id])
            async with trio.open_nursery() as clients:
                for node in cluster.running():
                    for group_id in cluster.group_ids:
                        name = f"c{cut}n{node.node_id}"
                        clients.start_soon(
                            client, node.group(group_id), name, rng, acknowledged[group_id]
                        )
                await trio.sleep(rng.uniform(0.0, 0.5))
                if rng.random() < 0.5:
                    await cluster.crash(rng.choice(list(cluster.node_ids)))
                    await trio.sleep(rng.uniform(0.0, 3.0))
                await cluster.crash(
                    *(node.node_id for node in cluster.running()),
                    keep=rng.choice(["none", "random", "all"]),
                )
            await cluster.start()
        with trio.fail_after(120):
            for group_id in cluster.group_ids:
                await cluster.leader(group_id)
                check(cluster, group_id, await cluster.settle(group_id), acknowledged[group_id])
    return sum(map(len, acknowledged.values()))


def check(cluster: Cluster, group_id: int, applied: list[Any], acknowledged: list[Any]) -> None:
    lost = set(acknowledged) - set(applied)
    if lost:
        raise LostWriteError(
            f"{len(lost)} of {len(acknowledged)} acknowledged writes are gone from group"
            f" {group_id}: {sorted(lost)[:5]}"
        )
    assert len(set(applied)) == len(applied), "one call of propose was applied twice"
    assert cluster


@pytest.mark.parametrize("seed", [0, 1, *slow(*range(2, SEEDS))])
async def test_ST_20_acknowledged_writes_survive_power_cuts(seed: int) -> None:
    assert await run_power_cuts(seed) > 0


async def test_acknowledging_before_the_sync_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug that reports writes as durable on submission. The test above must detect it."""
    plant_early_completion(monkeypatch)
    with pytest.RaisesGroup(LostWriteError, flatten_subgroups=True, allow_unwrapped=True):
        for seed in range(SEEDS):
            await run_power_cuts(seed)


def plant_early_completion(monkeypatch: pytest.MonkeyPatch) -> None:
    submit = committer_module.Committer.submit

    def submit_and_lie(
        self: committer_module.Committer, group_id: int, data: Any, sequence: int = 0, **more: Any
    ) -> None:
        submit(self, group_id, data, sequence, **more)
        listener: WriteListener | None = self._shared_state.listeners.get(group_id)
        if listener is not None and sequence:
            listener.persisted(sequence)

    monkeypatch.setattr(committer_module.Committer, "submit", submit_and_lie)
