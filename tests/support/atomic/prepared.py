"""A transaction that stays prepared in two groups, until a test ends it.

Its third group, the gate, accepts no message meanwhile. So the first group is a locked coordinator,
and the second a locked participant. The gate's step decides the outcome.
"""

from contextlib import asynccontextmanager

import trio

from tests.support.atomic.kit import Account, Overdrawn, two_nodes
from tests.support.manager.cluster import eventually
from trioraft import step
from trioraft.group import driver_of
from trioraft.manager.courier import Replica
from trioraft.replicated import calls_of


def lock_of(group):
    exchange = calls_of(group.machine).state.exchange
    return exchange and exchange.transactions.locked()


async def hold(gate, seconds):
    await Replica(driver_of(gate)).propose("hold", id=1, seconds=seconds)


@asynccontextmanager
async def prepared(world, commits, make_step):
    """Keep groups 1 and 2 locked while the block runs, and then wait for the outcome."""
    await hold(world.replica(3), 1000)
    steps = *map(make_step, world.objects[:2]), step(world.objects[2].add, 0 if commits else -99)
    ended = world.start(world.client.atomically, *steps)
    await eventually(lambda: lock_of(world.replica(2)))
    yield
    await hold(world.replica(3), 0)
    await eventually(lambda: ended and not lock_of(world.replica(2)))
    assert isinstance(ended[0], tuple if commits else Overdrawn)


@asynccontextmanager
async def pair(kind, caller="client", **options):
    """Yield a world, and the objects of groups 1 and 2 as this caller has them."""
    async with two_nodes(kind, kind, Account, **{"patience": 100} | options) as world:
        members = [world.replica(group_id).machine for group_id in (1, 2)]
        yield world, members if caller == "member" else world.objects[:2]


async def results(calls):
    """Wait for calls of `World.start`, which must end promptly, and return what they gave."""
    await eventually(lambda: all(calls), 3)
    return [result for [result] in calls]


async def still_wait(calls, seconds=1):
    await trio.sleep(seconds)
    assert calls == [[]] * len(calls)
