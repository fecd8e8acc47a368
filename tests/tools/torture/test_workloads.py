"""The workloads of `application` that can run in virtual time do so, and pass their checks."""

from __future__ import annotations

import random

import pytest
import trio

from trioraft.testing import raft_cluster

from .clients import Client
from .counts import Counts, Tickets
from .locks import Locks
from .maps import Maps
from .queues import Queues


@pytest.mark.parametrize(
    ("make", "event"),
    [
        (Maps, "map writes by transaction"),
        (Counts, "increments"),
        (Tickets, "log entries saved by batches"),
        (Locks, "lock grants by acquire"),
        (Queues, "jobs finished that came by timer"),
    ],
)
async def test_a_workload_passes_its_check(make, event):
    workload = make()

    async def repeat(action, rng):
        for _ in range(10):
            await action(client, rng)

    async with raft_cluster(workload.groups, seed=1) as cluster:
        client = Client(cluster)
        async with trio.open_nursery() as nursery:
            for seed, action in enumerate(workload.actions):
                nursery.start_soon(repeat, action, random.Random(seed))
        assert (await workload.check(client, None))[event] > 1
