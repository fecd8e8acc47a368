"""A `Lease` outside Trio: threads, closing, and callers that never receive it."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import trioraft
from trioraft.bridge._asyncio import AsyncioGateway
from trioraft.objects import Lease, Lock

pytestmark = pytest.mark.real


def options():
    transport = trioraft.MemoryTransport(trioraft.MemoryNetwork())
    storage = trioraft.MemoryStorage()
    return {"node_id": 1, "cluster_id": "demo", "storage": storage, "transport": transport}


def test_a_release_works_in_any_thread_after_a_timeout_and_after_closing():
    with trioraft.blocking.open_manager(**options()) as node, ThreadPoolExecutor(4) as pool:
        lock = node.add_group(7, Lock(), members={1}).machine
        lease = lock.acquire()
        assert sum(pool.map(lambda _: lease.release(), range(4))) == 1
        lease = lock.acquire()
        with pytest.raises(TimeoutError), trioraft.blocking.timeout(0):
            lease.release()
        lease = lock.acquire(timeout=20)
    assert lease.is_lost
    assert lease.release() is False


def test_a_lease_that_a_cancelled_task_never_received_is_released(monkeypatch):
    deliver, tasks = AsyncioGateway._queue_result, []

    def cancel_first(gateway, call, result):
        if isinstance(result.value, Lease) and tasks:
            call.future.get_loop().call_soon_threadsafe(tasks.pop().cancel)
        deliver(gateway, call, result)

    async def main():
        async with asyncio.timeout(60), trioraft.open_manager(**options()) as node:
            lock = (await node.add_group(7, Lock(), members={1})).machine
            tasks.append(asyncio.create_task(lock.acquire()))
            with pytest.raises(asyncio.CancelledError):
                await tasks[0]
            lease = await lock.acquire(timeout=20)
        assert await lease.release() is False

    monkeypatch.setattr(AsyncioGateway, "_queue_result", cancel_first)
    asyncio.run(main())
