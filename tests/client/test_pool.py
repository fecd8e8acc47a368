"""The background tasks of a connection pool."""

import trio

from trioraft.client._pool import ConnectionPool


async def test_a_task_can_be_requested_at_any_moment_of_the_shutdown(monkeypatch):
    """A shielded cleanup, such as the release of a lock, may redial while the pool is cancelled."""
    monkeypatch.setattr(ConnectionPool, "__abstractmethods__", frozenset())

    async def nothing():
        pass

    for delay in range(40):  # Trio runs ready tasks in random order
        pool = ConnectionPool(None, patience=1, calls_max=1, reach_timeout=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pool.run)
            await pool._is_running.wait()
            nursery.cancel_scope.cancel()
            for _ in range(delay % 4):
                await trio.lowlevel.cancel_shielded_checkpoint()
            pool.start_soon(nothing)
        assert pool.has_ended
