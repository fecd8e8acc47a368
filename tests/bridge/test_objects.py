"""The built-in types on asyncio and in blocking code, through a client of a real node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import trioraft.blocking
from tests.support.bridge.kit import node
from trioraft.objects import Change, Election, LeaseLostError, Lock, Map, Queue, ShardedMap

pytestmark = pytest.mark.real

KINDS = {1: Map, 2: Lock, 3: Election, 4: Queue, 5: Map}


@pytest.fixture
def manager() -> Iterator[Any]:
    with trioraft.blocking.open_manager(**node()) as manager:
        for group_id, kind in KINDS.items():
            manager.add_group(group_id, kind(), members={1})
        yield manager


def test_on_asyncio(manager: Any) -> None:
    async def main() -> None:
        async with (
            asyncio.timeout(30),
            trioraft.connect(manager.bound_addresses, cluster_id="demo") as cluster,
        ):
            users: Map[int] = cluster.open(1, Map)
            version = await users.put("ada", 1)
            async for change in users.watch(after=0):
                assert change == Change(version, "ada", 1)
                break
            assert await users.scan() == ([("ada", 1, version)], None)
            store = ShardedMap([users, cluster.open(5, Map)])
            for key in "abcdef":
                await store.put(key, ord(key))
            assert [await store.get(key) for key in "abcdef"] == [*range(97, 103)]

            lock = cluster.open(2, Lock)
            async with lock.hold("printer") as token:
                assert list(await lock.holders("printer")) == [token]
            assert await lock.holders("printer") == {}

            async with cluster.open(3, Election).lead("reports") as term:
                assert term.token > 0

            queue: Queue[str] = cluster.open(4, Queue)
            await queue.put("laundry")
            with pytest.raises(asyncio.CancelledError):
                async with queue.work() as job:
                    raise asyncio.CancelledError
            async with queue.work() as again:  # the job was put back, and the attempt did not count
                assert (again.id, again.body, again.attempt) == (job.id, "laundry", job.attempt)

    asyncio.run(main())


def test_a_block_is_cancelled_when_its_lock_is_lost(manager: Any) -> None:
    async def main() -> None:
        async with (
            asyncio.timeout(30),
            trioraft.connect(manager.bound_addresses, cluster_id="demo") as cluster,
        ):
            was_cancelled = False
            with pytest.raises(LeaseLostError):
                async with cluster.open(2, Lock).hold("printer", ttl=1):
                    await asyncio.to_thread(manager.close)
                    try:
                        await asyncio.sleep(25)
                    finally:
                        was_cancelled = True
            assert was_cancelled

    asyncio.run(main())


def test_in_blocking_code(manager: Any) -> None:
    with trioraft.blocking.connect(manager.bound_addresses, cluster_id="demo") as cluster:
        users = cluster.open(1, Map, timeout=20)
        version = users.put("ada", 1)
        for change in users.watch(after=0):
            assert change == Change(version, "ada", 1)
            break
        assert ShardedMap([users]).shard("ada").get("ada") == 1
        lock = cluster.open(2, Lock)
        with lock.hold("printer") as token:
            assert list(lock.holders("printer")) == [token]
            with pytest.raises(TimeoutError), cluster.open(2, Lock, timeout=0.1).hold("printer"):
                raise AssertionError("two have it")
        queue = cluster.open(4, Queue)
        queue.put("laundry")
        with queue.work() as job:
            assert job.body == "laundry"
