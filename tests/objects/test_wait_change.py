"""`Replicated.wait_change`, at replicas that lead, follow, lag and stop."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from tests.support.client.kit import connect
from tests.support.objects.kit import running_objects
from trioraft import ConfigError, GroupStoppedError, Replicated, command, query


class Register(Replicated):
    def __init__(self) -> None:
        self.value = 0

    @command
    def set(self, value: int) -> None:
        self.value = value

    @query(level="stale")
    def here(self) -> int:
        return self.value


async def test_a_stale_query_sees_the_awaited_change() -> None:
    with trio.fail_after(100):
        async with running_objects(Register, seed=1) as cluster, trio.open_nursery() as nursery:
            leader = await cluster.leader()
            one, other = cluster.object(leader.node_id), cluster.object(leader.node_id % 3 + 1)
            seen: list[int] = []

            async def follow() -> None:
                shown = 0
                while True:
                    shown = await other.wait_change(shown)
                    seen.append(await other.here())

            nursery.start_soon(follow)
            for value in range(1, 4):
                await one.set(value)
                await trio.sleep(1)
                assert seen[-1] == value
            looks = len(seen)
            cluster.network.isolate(leader.node_id % 3 + 1)
            await one.set(4)
            await trio.sleep(0.5)
            assert len(seen) == looks, "the replica is behind, and it has nothing new"
            cluster.network.heal_all()
            await trio.sleep(3)
            assert seen[-1] == 4
            nursery.cancel_scope.cancel()


async def test_wait_change_fails_when_the_replica_stops() -> None:
    with trio.fail_after(100):
        async with running_objects(Register, seed=1) as cluster:
            await cluster.leader()
            register = cluster.object(1)
            shown = await register.wait_change(0)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.quit, 1)
                with pytest.raises(GroupStoppedError):
                    while True:
                        shown = await register.wait_change(shown)


@pytest.mark.parametrize("after", [-1, None, 1.0, True])
async def test_an_invalid_index_is_rejected(after: object) -> None:
    async with running_objects(Register, seed=1) as cluster:
        with pytest.raises(ConfigError, match="a log index must be a non-negative integer"):
            await cluster.object(1).wait_change(after)


async def test_a_clients_wait_outlasts_its_timeout_and_node_failures() -> None:
    with trio.fail_after(1000):
        async with (
            running_objects(Register, seed=1) as cluster,
            connect(cluster, patience=20) as remote,
            trio.open_nursery() as nursery,
        ):
            register, seen = remote.open(1, Register), list[int]()

            async def follow() -> None:
                shown = 0
                while True:
                    shown = await register.wait_change(shown)
                    seen.append(await register.here())

            await register.set(1)
            nursery.start_soon(follow)
            await trio.sleep(35)  # longer than the client's timeout
            for node_id in (1, 2, 3):
                await cluster.kill(node_id)
                await cluster.start(node_id)
                await trio.sleep(3)
            await register.set(2)
            await trio.sleep(1)
            assert seen[-1] == 2
            cluster.network.isolate((await cluster.leader()).node_id)  # but not from the client
            await trio.sleep(5)
            await register.set(3)
            await trio.sleep(20)
            assert seen[-1] == 3
            nursery.cancel_scope.cancel()
