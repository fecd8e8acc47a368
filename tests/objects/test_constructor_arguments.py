"""A group keeps the constructor arguments that it was created with."""

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.cluster import running_cluster
from tests.support.manager.deploys import kill_all
from tests.support.manager.placement import placing, settle
from trioraft import PlacementConfig
from trioraft.objects import Queue, Semaphore


def queue_with(arguments):
    class Mails(Queue):
        def __init__(self):
            super().__init__(**arguments)

    return Mails, PlacementConfig(objects=[Mails], directory=[1, 2, 3])


@pytest.mark.parametrize("change", [{"size": 3}, {"attempts": 1}], ids=str)
async def test_a_named_queue_keeps_its_jobs(change):
    arguments = {}
    mails, config = queue_with(arguments)
    async with placing(3, placement=lambda _: config) as cluster, connect(cluster) as client:
        with trio.fail_after(600):
            queue = await client.create_group("mails", mails)
            for number in range(10):
                await queue.put(number)
            assert await queue.fail((await queue.take()).key)
            await trio.sleep(1)
            await kill_all(cluster)
            arguments.update(change)
            await cluster.start()
            assert await queue.counts() == {"waiting": 10, "taken": 0, "dead": 0}


async def test_an_embedded_queue_keeps_its_jobs():
    size = 100
    async with running_cluster(machine=lambda: Queue(size), nodes=1) as cluster:
        with trio.fail_after(600):
            for number in range(10):
                await cluster.nodes[1].group(1).machine.put(number)
            await trio.sleep(1)
            await kill_all(cluster)
            size = 3
            await cluster.start()
            assert (await cluster.nodes[1].group(1).machine.counts())["waiting"] == 10


async def test_a_semaphore_keeps_its_holders():
    places = 2
    async with running_cluster(machine=lambda: Semaphore(places), nodes=1) as cluster:
        with trio.fail_after(600):
            for key in 1, 2:
                await cluster.nodes[1].group(1).machine.acquire(ttl=100, owner=str(key))
            await trio.sleep(1)
            await kill_all(cluster)
            places = 1
            await cluster.start()
            assert len(await cluster.nodes[1].group(1).machine.holders()) == 2


async def test_a_new_replica_gets_the_original_arguments():
    arguments = {}
    mails, config = queue_with(arguments)
    async with placing(3, placement=lambda _: config) as cluster, connect(cluster) as client:
        queue = await client.create_group("mails", mails, replicas=1)
        for number in range(10):
            await queue.put(number)
        await trio.sleep(1)
        tail = client.tail("mails")
        assert [(await anext(tail)).index for _ in range(10)] == [*range(1, 11)]
        await kill_all(cluster)
        arguments["size"] = 3
        await cluster.start()
        await trio.sleep(5)
        (group,) = await client.list_groups()
        assert await client.rebalance(without=group.nodes)
        await settle(cluster)
        assert (await queue.counts())["waiting"] == 10
