"""A client outlives its cluster. The new one at the same addresses reuses group and session ids."""

from contextlib import AsyncExitStack

import pytest
import trio

from tests.support.client.kit import Balancer, connect, with_maps
from tests.support.manager.placement import placing
from trioraft import GroupNotFoundError, Reset, TransportError
from trioraft.objects import Map


class Addresses:
    """A network whose addresses lead to one cluster, and later to another."""

    def __init__(self, first, second):
        self.cluster, self._second = first, second

    async def dial_client(self, address):
        return await self.cluster.network.dial_client(address)

    async def replace(self, *names):
        await self.cluster.crash(1, 2, 3)
        self.cluster = self._second
        return [await self.newcomer.create_group(name, Map) for name in names]


@pytest.fixture
async def world():
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        first, second = [await enter(placing(3, seed=n, placement=with_maps)) for n in (1, 2)]
        world = Addresses(first, second)
        world.survivor = await enter(connect(first, network=world))
        world.newcomer = await enter(connect(second))
        yield world


async def test_a_proxy_does_not_use_the_session_of_another_client(world):
    old = await world.survivor.create_group("users", Map)
    await old.put("lost with its cluster", 1)
    (new,) = await world.replace("users")
    await new.put("a", 1)
    await new.put("b", 1)
    assert await old.put("c", 1) == 3
    assert await new.put("d", 1) == 4
    assert await new.get_many([*"abcd"]) == dict.fromkeys("abcd", 1)


@pytest.mark.parametrize("was_used", [False, True])
@pytest.mark.parametrize("opens_other", [False, True])
async def test_a_proxy_does_not_use_another_group_with_its_id(world, was_used, opens_other):
    old = await world.survivor.create_group("users", Map)
    if was_used:
        await old.put("a", 1)
    prices, users = await world.replace("prices", "users")
    if opens_other:
        assert await (await world.survivor.find_group("prices", Map)).count() == 0
    with pytest.raises(GroupNotFoundError, match="'users' was deleted"):
        await old.put("b", 1)
    await world.survivor.open("users", Map).put("c", 1)
    assert (await prices.count(), await users.count()) == (0, 1)


async def test_a_tail_starts_over(world):
    await (await world.survivor.create_group("users", Map)).put("a", 1)
    tail = world.survivor.tail("users")
    while not (await anext(tail)).has_command:
        pass
    await world.replace("users")
    assert isinstance(await anext(tail), Reset)


async def test_a_call_that_is_still_connecting_learns_that_the_client_has_closed(world, nursery):
    errors = []

    async def dial():
        with pytest.raises(TransportError) as raised:
            await client._pool.connection("silent:1")
        errors.append(raised.value.kind)

    async with connect(world.cluster, network=world) as client:
        world.dial_client = Balancer(world.cluster).dial_client  # it never answers there
        nursery.start_soon(dial)
        await trio.sleep(1)
    await trio.sleep(1)
    assert errors == ["closed"]
