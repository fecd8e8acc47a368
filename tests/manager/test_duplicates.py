"""A second process with the id of a node is rejected while the first answers heartbeats."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import deepcopy
from typing import Any

import attrs
import pytest
import trio

from tests.support.manager.cluster import Cluster, eventually, running_cluster
from tests.support.manager.faults import problems, sees
from trioraft import TransportError
from trioraft.manager import why_not_ready
from trioraft.transport import Caller
from trioraft.transport._handshake import greet
from trioraft.wire import Hello, Origin


@asynccontextmanager
async def connected() -> AsyncIterator[Cluster]:
    with trio.fail_after(200):
        async with running_cluster() as cluster:
            await cluster.stop(3, crash=True)
            await cluster.start(3)  # so that an earlier incarnation exists
            await eventually(lambda: sees(cluster, 1, 2, 3) and sees(cluster, 3, 1, 2))
            await cluster.settle()
            yield cluster


def hello_of_a_copy(cluster: Cluster, *, later: int = 0, process: int = 7, **other: Any) -> Hello:
    real = cluster.nodes[3].up.identity
    hello = Hello(
        "sim",
        3,
        1,
        real.store_id,
        real.incarnation + later,
        "control",
        real.settings,
        Origin(process),
    )
    return attrs.evolve(hello, **other)


async def rejection(cluster: Cluster, hello: Hello) -> str | None:
    """Connect to node 1 from another host, and return the code of its rejection."""
    async with cluster.network.dial(0, 1) as stream:
        try:
            await greet(stream, hello)
        except TransportError as error:
            return error.kind
    return None


@pytest.mark.parametrize(
    ("copy", "code"),
    [
        ({"later": -1}, "duplicate-node"),
        ({"later": 0}, "duplicate-node"),
        ({"later": 1}, "duplicate-node"),
        ({"later": 1, "process": 0}, "duplicate-node"),
        ({"store_id": "ab" * 16}, "wrong-store"),
    ],
)
async def test_a_second_process_is_rejected_and_reported(copy: dict[str, Any], code: str) -> None:
    async with connected() as cluster:
        hello = hello_of_a_copy(cluster, **copy)
        assert await rejection(cluster, hello) == code
        assert not problems(cluster, 1)  # it may have been a delayed hello
        await trio.sleep(2)
        assert await rejection(cluster, hello) == code
        assert sees(cluster, 1, 3)
        found = problems(cluster, 1)
        assert [*found] == ["duplicate-node"]
        assert "node 3" in found["duplicate-node"]
        await trio.sleep(31)
        assert not problems(cluster, 1)


async def test_a_duplicate_does_not_take_over_when_the_original_restarts() -> None:
    async with connected() as cluster:
        hello = hello_of_a_copy(cluster, later=1)
        assert await rejection(cluster, hello) == "duplicate-node"
        await cluster.stop(3, crash=True)
        await trio.sleep(3)
        assert await rejection(cluster, hello) == "duplicate-node"
        await cluster.start(3)
        await eventually(lambda: sees(cluster, 1, 3), seconds=1)


async def test_a_copy_of_an_earlier_release_does_not_bar_the_originals_restart() -> None:
    async with connected() as cluster:
        hello = hello_of_a_copy(cluster, later=1, process=0)
        assert await rejection(cluster, hello) == "duplicate-node"
        await cluster.crash(3)
        assert await rejection(cluster, hello) is None


async def test_a_restart_after_a_kill_is_not_delayed() -> None:
    async with connected() as cluster:
        hello = hello_of_a_copy(cluster, later=1)
        await cluster.crash(3)
        with trio.fail_after(0.05):
            assert await rejection(cluster, hello) is None


async def test_a_restart_after_a_power_cut_waits_one_election_timeout() -> None:
    async with connected() as cluster:
        cluster.network.set_loss(1, source=3)  # its connections stay open
        began = trio.current_time()
        assert await rejection(cluster, hello_of_a_copy(cluster, later=1)) is None
        timeout = cluster.config.election_timeout
        assert timeout / 2 < trio.current_time() - began < timeout + 0.05
        assert "duplicate-node" not in problems(cluster, 1)


@asynccontextmanager
async def running_copy(cluster: Cluster) -> AsyncIterator[Cluster]:
    """Run a copy of node 3 with a later incarnation, on a host that the peers do not dial."""
    await cluster.stop(3, crash=True)
    disk = deepcopy(cluster.nodes[3].disk)
    await cluster.start(3)
    await trio.sleep(3)
    async with trio.open_nursery() as nursery:
        other = Cluster(nursery)
        other.nodes[3].disk = disk
        await other.start(3)
        await other.stop(3)
        other.network.dial = lambda _, target: cluster.network.dial(0, target)
        await other.start(3)
        await trio.sleep(3)
        yield other
        nursery.cancel_scope.cancel()


@pytest.mark.usefixtures("crashes")
async def test_a_rejected_copy_says_so_and_rejects_clients() -> None:
    async with connected() as cluster, running_copy(cluster) as other:
        await trio.sleep(40)
        assert "duplicate-node" in problems(cluster, 1)
        cluster.network.isolate(1)
        cluster.network.isolate(2)
        await trio.sleep(40)
        assert [*problems(other, 3)] == ["duplicate-node"]
        copy = other.nodes[3].up
        assert "duplicate of node 3" in (why_not_ready(copy) or "")
        # It would acknowledge writes to the groups whose only voter it is.
        for method, arguments in (("backup", []), ("ask", [1, 1, 2, b""])):
            with pytest.raises(TransportError, match="Stop the copy") as raised:
                await copy.service.call(Caller("test"), method, arguments, None)
            assert raised.value.kind == "is-duplicate"
        assert not (await copy.service.call(Caller("test"), "status", [], None))["is_well"]


@pytest.mark.usefixtures("crashes")
async def test_a_rejected_copy_does_not_win_at_a_peer_that_restarts() -> None:
    async with connected() as cluster, running_copy(cluster):
        await cluster.crash(1)
        cluster.network.cut(1, 3)  # so that the copy comes first
        await cluster.start(1)
        await trio.sleep(20)
        assert "duplicate-node" in problems(cluster, 1)
        cluster.network.heal_all()
        await eventually(lambda: sees(cluster, 1, 3) and sees(cluster, 3, 1), seconds=5)


async def test_a_process_that_one_peer_rejects_leaves_the_others() -> None:
    async with connected() as cluster:
        cluster.nodes[3].up._parts.router.rejected_by(1, "duplicate-node")
        await trio.sleep(5)
        assert not sees(cluster, 2, 3)
        assert not sees(cluster, 3, 2)
        await cluster.stop(3, crash=True)
        await cluster.start(3)
        # The peers report a duplicate for some time after its last attempt, on every node.
        await eventually(
            lambda: sees(cluster, 2, 3) and [*problems(cluster, 3)] == ["peer-duplicate-node"],
            seconds=5,
        )
        await eventually(lambda: not problems(cluster, 3), seconds=40)


async def test_an_incarnation_that_another_process_has_used_is_stale() -> None:
    async with connected() as cluster:
        hello = hello_of_a_copy(cluster)
        await cluster.crash(3)
        assert await rejection(cluster, hello) == "old-incarnation"
