"""The waits and the work per group, which add up when thousands are created or moved."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import trio

from tests.support.manager.cluster import Cluster
from tests.support.manager.placement import CALM, Jobs, check, create, directory_of, placing, settle
from trioraft import PlacementError, PlannedMove
from trioraft.manager._replicas import LocalReplicas
from trioraft.manager.placement import _decommission
from trioraft.manager.placement._directory import DIRECTORY
from trioraft.manager.placement._moves import start_moves
from trioraft.manager.placement._reconciler import Reconciler
from trioraft.transport import Caller


async def timeouts_per_move(cluster: Cluster) -> float:
    """Decommission node 4, and return the time per move in election timeouts."""
    directory, group = directory_of(cluster.nodes[1]), cluster.nodes[1].group(DIRECTORY)
    moves, began = directory.nodes[4]["load"], trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.nodes[1].up.decommission, 4)
        while not directory.is_free(4):
            await group.wait_applied(group.status().applied_index + 1)
        seconds = trio.current_time() - began
    await check(cluster)
    return seconds / moves / CALM.election_timeout


async def test_a_move_does_not_wait_for_a_retransmission(monkeypatch) -> None:
    open_placed = LocalReplicas.open_placed

    async def open_slowly(*arguments: Any, **more: Any) -> Any:
        await trio.sleep(0.05)
        return await open_placed(*arguments, **more)

    async with placing(4) as cluster:
        await create(cluster, 4)
        monkeypatch.setattr(LocalReplicas, "open_placed", open_slowly)
        assert await timeouts_per_move(cluster) < 0.25


async def test_a_move_after_a_restart_does_not_wait_for_an_election_timeout() -> None:
    async with placing(4) as cluster:
        await create(cluster, 4)
        await settle(cluster)
        for node_id in cluster.nodes:
            await cluster.stop(node_id, crash=True)
        await cluster.start()
        await cluster.nodes[1].up.list_groups()
        await settle(cluster)
        assert len(cluster.nodes[4].up.groups) <= 2, "only the directory and a sample are open"
        assert await timeouts_per_move(cluster) < 0.25


async def test_each_replica_is_reported_once(monkeypatch) -> None:
    reconcile, calls = Reconciler._open_or_remove, []

    async def count(*arguments: Any) -> bool:
        calls.append(arguments[:2])
        return await reconcile(*arguments)

    async with placing(4) as cluster:
        await settle(cluster)
        cluster.network.set_delay(0.002, 0.005)
        monkeypatch.setattr(Reconciler, "_open_or_remove", count)
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(cluster.nodes[1].up.create_group, f"jobs {number}", Jobs)
                await trio.sleep(0.005)
        await settle(cluster)
    assert len(calls) == 3 * 8


async def test_a_long_plan_is_not_checked_move_by_move() -> None:
    directory = Mock(version_in_use=3, changing={})
    directory.why_stalled.return_value = ""
    directory.must_wait.side_effect = lambda *_, **__: directory.move.called

    async def accept(*_: Any) -> bool:
        return True

    directory.move.side_effect = accept
    moves = [PlannedMove(group=n, name="", out=4, into=n % 3 + 1, reason="") for n in range(1000)]
    assert await start_moves(directory, moves, {1, 2, 3, 4}) == moves[1:]
    assert await start_moves(directory, moves[1:], {1, 2, 3, 4}) == moves[1:]
    assert directory.must_wait.call_count < 10


@pytest.mark.parametrize("call", [("decommission-progress", [4]), ("rebalance-progress", [])])
async def test_a_long_plan_is_not_rebuilt_for_each_poll(monkeypatch, call) -> None:
    moves = [PlannedMove(group=n, name=str(n), out=4, into=1, reason="") for n in range(1000)]
    async with placing(4) as cluster:
        await settle(cluster)
        one = cluster.nodes[1].up
        await one.decommission(4)
        monkeypatch.setattr(_decommission, "remaining_moves", plan := Mock(return_value=moves))
        for _ in range(15):
            report = await one.service.call(Caller("test", None), *call, None)
            assert "1,000 groups" in report["pending"]
            await trio.sleep(0.5)
        assert plan.call_count == 2
        await one.cancel_decommission(4)
        with pytest.raises(PlacementError, match="cancelled"):
            await one.service.call(Caller("test", None), "decommission-progress", [4], None)
