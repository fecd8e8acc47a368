"""Mixing up the asynchronous and the blocking API gives a message that names the fix."""

from __future__ import annotations

import asyncio
import threading

import pytest
import trio

import trioraft
from tests.support.bridge.kit import node
from trioraft.objects import Counter, Lock, Map

NAMES = ["connect", "open_manager", "open_node", "open_http"]


@pytest.mark.parametrize("name", NAMES)
def test_an_asynchronous_function_is_used_without_async_with(name):
    function = getattr(trioraft, name)
    fix = rf"`async with trioraft.{name}\(\.\.\.\) as x:`.*`with trioraft.blocking.{name}\("
    with pytest.raises(TypeError, match=f"plain `with`.*{fix}"), function(None):
        pass
    with pytest.raises(AttributeError, match=f"'open', because it was not entered.*{fix}"):
        function(None).open(7, Counter)

    async def main():
        with pytest.raises(TypeError, match=f"cannot be awaited.*{fix}"):
            await function(None)

    asyncio.run(main())
    trio.run(main)


@pytest.mark.real
def test_a_blocking_function_is_used_with_async_with():
    async def main():
        async with trioraft.blocking.open_manager(**node()):
            pass

    with pytest.raises(TypeError, match=r"write `async with trioraft.open_manager\("):
        asyncio.run(main())
    assert "trioraft" not in {thread.name for thread in threading.enumerate()}


@pytest.mark.real
def test_a_blocking_node_is_used_asynchronously():
    async def main(manager):
        with pytest.raises(TypeError, match="for blocking code: use `with`, not `async with`"):
            async with manager.add_group(1, Lock(), members={1}).machine.hold():
                pass
        with pytest.raises(TypeError, match="use `for`, not `async for`"):
            async for _ in manager.add_group(2, Map(), members={1}).machine.watch():
                pass
        with pytest.raises(TypeError, match="write `with trioraft.blocking.open_http"):
            async with trioraft.open_http(manager, "127.0.0.1:0"):
                pass

    with trioraft.blocking.open_manager(**node()) as manager:
        asyncio.run(main(manager))
        with trioraft.blocking.connect(manager.bound_addresses, cluster_id="demo") as cluster:
            with pytest.raises(trioraft.ConfigError, match="only a node has a status page"):
                trioraft.blocking.open_http(cluster, "127.0.0.1:0")
            for place in manager, cluster:
                with pytest.raises(AttributeError, match="marked with @command"):
                    place.open(2, Map).size = 5


@pytest.mark.real
def test_an_asyncio_node_is_used_synchronously():
    async def main():
        async with trioraft.open_manager(**node()) as manager:
            lock = (await manager.add_group(1, Lock(), members={1})).machine
            with pytest.raises(TypeError, match="use `async with`, not `with`"), lock.hold():
                pass
            with pytest.raises(TypeError, match="use `async for`, not `for`"):
                list(manager.get_group(1).changes())
            with pytest.raises(TypeError, match="write `async with trioraft.open_http"):
                trioraft.blocking.open_http(manager, "127.0.0.1:0")
            with pytest.raises(AttributeError, match="marked with @command"):
                lock.owner = "ada"

    asyncio.run(main())
