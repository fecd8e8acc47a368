"""`acquire` and its `Lease`, `revoke`, and the two causes of a timeout."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.levels import machine, nodes
from tests.support.objects.kit import locks
from trioraft import ConfigError, VersionError
from trioraft.objects import (
    Call,
    CallCodec,
    Election,
    LeaseLostError,
    Lock,
    LockTakenError,
    LockUnreachableError,
    Semaphore,
    check_call,
)
from trioraft.testing import raft_cluster


@pytest.mark.parametrize("make", [Lock, Election, partial(Semaphore, 1)])
async def test_a_lease_is_renewed_until_it_is_released_once(make):
    async def release(lease, results):
        results.append(await lease.release())

    async with locks(make) as (cluster, member), connect(cluster) as client:
        for lock in (member, client.open(1, type(member))):
            with trio.move_on_after(1):  # the caller's scope does not cover the renewals
                lease = await lock.acquire(ttl=2)
                await trio.sleep_forever()
            with pytest.raises(LockTakenError):
                await lock.acquire(timeout=6)
            results = []
            async with trio.open_nursery() as nursery:
                for _ in range(2):
                    nursery.start_soon(release, lease, results)
            assert sorted(results) == [False, True]
            assert await lock.holders() == {}
            await trio.sleep(3)
            assert not lease.is_lost


async def test_a_cancelled_release_frees_the_lock():
    async with locks() as (cluster, lock):
        async with connect(cluster) as client:
            lease = await client.open(1, Lock).acquire()
            with trio.move_on_after(0):
                await lease.release()
        assert await lock.holders() == {}


@pytest.mark.parametrize("end", ["client", "node", "partition", "pause"])
async def test_a_lease_is_lost_before_the_next_holder_starts(end):
    async with locks() as (cluster, lock):
        async with connect(cluster) as client:
            lease = await (client.open(1, Lock) if end == "client" else lock).acquire(ttl=4)
        if end == "node":
            await cluster.quit(1, crash=True)
        elif end != "client":
            (cluster.stop_process if end == "pause" else cluster.network.isolate)(1)
            await trio.sleep(4)
        assert lease.is_lost
        assert [*await cluster.object(2).holders()] == [lease.token]
        successor = await cluster.object(2).acquire(timeout=6)
        await cluster.repair()
        assert not await lease.release()
        assert await successor.release()


async def test_revoking_serves_the_next_waiter_and_ends_the_lease_at_its_renewal():
    async with locks(partial(Semaphore, 2)) as (cluster, lock):
        one, two = [await lock.acquire(ttl=9, owner=owner) for owner in "ab"]
        with trio.fail_after(1):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(lock.acquire, owner="c"))
                await trio.sleep(0.3)
                assert await lock.revoke(token=one.token) == {one.token: "a"}
        assert await lock.revoke(token=one.token) == {}
        assert not one.is_lost
        await trio.sleep(3)
        assert (one.is_lost, two.is_lost) == (True, False)
        assert sorted((await lock.revoke()).values()) == ["b", "c"]
        assert not await two.release()
        await cluster.check_replicas()


@pytest.mark.parametrize("seconds", [0, 1000])
async def test_a_revoked_block_raises(seconds):
    async with locks() as (_, lock):
        with pytest.raises(LeaseLostError, match="revoked"), trio.fail_after(4):
            async with lock.hold():
                await lock.revoke()
                await trio.sleep(seconds)


async def test_revoking_needs_valid_arguments_and_the_right_to_operate():
    async with locks() as (_, lock):
        for arguments in ([5], ["a", "1"], ["a", True]):
            with pytest.raises(ConfigError):
                await lock.revoke(*arguments)
        call = Call(Lock.revoke.name, 1, {"name": "", "token": None})
        assert check_call(lock, CallCodec().encode(call)) == "revoke"


@pytest.mark.parametrize("old", [[], [3]])
@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize("timeout", [1, 5])
async def test_an_outage_is_not_a_taken_lock(old, is_client, timeout):
    async def cut():
        await trio.sleep(timeout - 0.2)
        for node_id in (1, 2):
            cluster.network.isolate(node_id)

    new = sorted({1, 2, 3} - {*old})
    async with nodes(new=new, old=old, machine=Lock) as cluster, connect(cluster) as client:
        lock = client.open(1, Lock) if is_client else machine(cluster, 1)
        await lock.acquire(ttl=100)
        for seconds in (0, timeout):
            with pytest.raises(LockTakenError):
                await lock.acquire(timeout=seconds)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut)
            for seconds in (timeout, 0):
                with pytest.raises(LockUnreachableError):
                    await lock.acquire(timeout=seconds)


async def test_only_revoking_needs_the_new_feature_level():
    async with nodes(new=[1, 2], old=[3], machine=Lock) as cluster:
        lock = machine(cluster, 1)
        lease = await lock.acquire()
        with pytest.raises(VersionError, match=r"Lock\.revoke\(\) needs feature level 5"):
            await lock.revoke()
        assert await lease.release()
        assert await lock.holders() == {}
        assert vars(lock).keys() == {"_places", "_taken"}


async def test_leases_pass_the_checks_of_the_test_cluster():
    async with raft_cluster(Lock) as cluster:
        lease = await cluster.object.acquire(ttl=2)
        await trio.sleep(5)
        assert await lease.release()
        lease = await cluster.object.acquire()
        assert await cluster.object.revoke()
        assert not await lease.release()
        await cluster.object.acquire()
