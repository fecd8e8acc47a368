"""Calls from outside the node's Trio run are rejected without side effects, with advice."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, cast

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Journal, running_cluster
from trioraft import Replicated, command, query
from trioraft.group import driver_of
from trioraft.manager import open_manager

FOR_THE_LIBRARY = {"receive_snapshot", "insist"}
"""Group coroutines that only the node and the replicated object call."""


class Counter(Replicated):
    def __init__(self) -> None:
        self.value = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    @query
    def get(self) -> int:
        return self.value


def doors(owner: Any) -> dict[str, Callable[[], Coroutine[Any, Any, Any]]]:
    """Return calls of an object's public coroutines. Dummy arguments suffice, because each
    coroutine checks its calling context first.
    """
    found = {}
    for name, function in vars(type(owner)).items():
        if (
            inspect.iscoroutinefunction(function)
            and (name == "__anext__" or not name.startswith("_"))
            and name not in FOR_THE_LIBRARY
        ):
            needed = [
                each
                for each in inspect.signature(function).parameters.values()
                if each.default is each.empty
            ]
            args = [None for each in needed[1:] if each.kind is each.POSITIONAL_OR_KEYWORD]
            kwargs = {each.name: None for each in needed if each.kind is each.KEYWORD_ONLY}
            found[name] = lambda function=function, args=args, kwargs=kwargs: function(
                owner, *args, **kwargs
            )
    if isinstance(owner, Counter):
        found |= {"add": lambda: owner.add(5), "get": owner.get, "upgrade": owner.upgrade}
    return found


def step(call: Callable[[], Coroutine[Any, Any, Any]]) -> None:
    """Run the coroutine without any event loop."""
    coroutine = call()
    try:
        coroutine.send(None)
    finally:
        coroutine.close()


def in_asyncio(call: Callable[[], Coroutine[Any, Any, Any]]) -> None:
    asyncio.run(call())


def in_another_trio(call: Callable[[], Coroutine[Any, Any, Any]]) -> None:
    trio.run(call)


@pytest.mark.filterwarnings("ignore:RaftGroup.code_versions is deprecated")
@pytest.mark.parametrize("way", [step, in_asyncio, in_another_trio])
async def test_every_public_coroutine_rejects_foreign_callers_with_advice(
    way: Callable[[Callable[[], Coroutine[Any, Any, Any]]], None],
) -> None:
    async with running_cluster(nodes=1, machine=cast("Callable[[], Journal]", Counter)) as cluster:
        with trio.fail_after(60):
            node = await cluster.leader()
            group = node.group()
            unknown = driver_of(group).outcomes.unknown("lost", 9, 9)
            machine = cast("Counter", node.machines[1])
            index = await group.read_barrier()
            for owner in (
                node.up,
                group,
                group.resume_session(1, 1),
                group.tail(1),
                group.changes(),
                machine,
                unknown,
            ):
                calls = doors(owner)
                assert calls
                for name, call in calls.items():
                    with pytest.raises(RuntimeError) as caught:
                        await trio.to_thread.run_sync(way, call)
                    told = str(caught.value)
                    assert (
                        f"{type(owner).__name__}.{name}() was called outside of the Trio program"
                        in told
                    )
                    assert f"trio.from_thread.run(x.{name}, ..., trio_token=token)" in told
                    assert "trio.run(main)" in told
            assert await group.read_barrier() == index, "nothing of it came to the log"


@pytest.mark.real
async def test_the_advised_from_thread_call_works() -> None:
    async with running_cluster(nodes=1, machine=cast("Callable[[], Journal]", Counter)) as cluster:
        with trio.fail_after(60):
            node = await cluster.leader()
            machine = cast("Counter", node.machines[1])
            token = trio.lowlevel.current_trio_token()
            assert await trio.to_thread.run_sync(lambda: trio.from_thread.run(machine.add, 5)) == 5
            assert (
                await trio.to_thread.run_sync(
                    lambda: trio.from_thread.run(machine.add, 5, trio_token=token)
                )
                == 10
            )
            made_before = machine.add(1)
            assert await made_before == 11


def test_open_manager_requires_trio() -> None:
    async def main() -> None:
        network = trioraft.MemoryNetwork()
        async with open_manager(
            node_id=1,
            cluster_id="demo",
            storage=trioraft.MemoryStorage(),
            transport=trioraft.MemoryTransport(network),
        ):
            raise AssertionError("it is open")

    with pytest.raises(
        RuntimeError,
        match=r"open_manager\(\) was called outside .*trio.run\(main\), not with asyncio.run",
    ):
        asyncio.run(main())
