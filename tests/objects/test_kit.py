"""The test kit injects the faults that it claims to, and detects an incorrect object."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
import trio
import trio.testing

from tests.support.objects.kit import Client, NodeKilledError, running_objects
from trioraft import Replicated, command, query
from trioraft.testing import TimedCall, find_violation


class Register(Replicated):
    def __init__(self) -> None:
        self.value = 0

    @command
    def set(self, value: int) -> None:
        self.value = value

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    @query
    def get(self) -> int:
        return self.value


class Forgetful(Register):
    """Answers reads from the replica that was asked."""

    @query(level="stale")
    def get(self) -> int:
        return self.value


def model(value: int, call: TimedCall) -> Iterable[int]:
    match call.name, call.args:
        case "set", (new,):
            return [new]
        case "add", (amount,):
            return [value + amount] * call.fits(value + amount)
    return [value] * call.fits(value)


async def use(client: Client) -> None:
    for number in range(40):
        await trio.sleep(client.rng.expovariate(5))
        match client.rng.randrange(4):
            case 0:
                await client.call("set", 1000 * client.number + number)
            case 1:
                await client.call("add", 1)
            case _:
                await client.call("get")


@pytest.mark.parametrize("kind", [Register, Forgetful])
async def test_a_nonlinearizable_object_is_detected(kind: type[Register]) -> None:
    with trio.fail_after(600):
        async with running_objects(kind, seed=1) as cluster:
            await cluster.run_clients(use)
            await cluster.check_replicas()
    violation = find_violation(cluster.history, model, 0)
    assert (violation is None) == (kind is Register), violation


async def test_a_paused_leader_does_not_run_and_is_replaced() -> None:
    moments: list[float] = []

    async def tick(_: Register) -> None:
        while True:
            moments.append(trio.current_time())
            await trio.sleep(0.1)

    with trio.fail_after(600):
        async with running_objects(Register, seed=1) as cluster, trio.open_nursery() as nursery:
            first = (await cluster.leader()).node_id
            killed = trio.Event()

            async def tick_until_killed() -> None:
                with pytest.raises(NodeKilledError):
                    await cluster.run_in(first, tick)
                killed.set()

            nursery.start_soon(tick_until_killed)
            await trio.sleep(1)
            began = trio.current_time()
            cluster.stop_process(first)
            second = (await cluster.leader(among={1, 2, 3} - {first})).node_id
            await cluster.run_in(second, lambda register: register.set(5))
            assert max(moments) <= began + 0.1
            resumed = trio.current_time()
            cluster.resume(first)
            assert await cluster.run_in(first, lambda register: register.get()) == 5
            assert max(moments) >= resumed
            await cluster.kill(first)
            await killed.wait()
            nursery.cancel_scope.cancel()
