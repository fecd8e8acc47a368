"""`ApplyContext.time`, on whole nodes."""

from __future__ import annotations

import time
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Journal, propose_until_done, running_cluster
from trioraft import ApplyContext, GroupConfig
from trioraft.manager._clock import NodeClock
from trioraft.testing.cluster._world import wall_clock_skew

HOUR = 3600.0


class Diary(Journal):
    """Records each command with its timestamp."""

    def apply(self, command: Any, context: ApplyContext) -> Any:
        return super().apply([command, context.time], context)


@pytest.fixture
def wrong(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Patch the wall clock. The list holds its offset in seconds."""
    ahead, right = [0.0], time.time
    monkeypatch.setattr(time, "time", lambda: right() + ahead[0])
    return ahead


async def test_time_is_equal_on_all_replicas_and_does_not_go_back_with_the_clocks() -> None:
    config = GroupConfig(snapshot_entries=20, keep_entries=5)
    begun = time.time()
    with trio.fail_after(300):
        async with running_cluster(group_config=config, machine=Diary) as cluster:

            async def write(count: int) -> None:
                leader = await cluster.leader()
                for number in range(count):
                    await propose_until_done(lambda number=number: leader.group().propose(number))

            await write(30)
            for node_id in cluster.node_ids:
                await cluster.stop(node_id, crash=True)
            wall_clock_skew.set(-HOUR)  # the nodes inherit it
            await cluster.start()
            await write(30)
            await trio.sleep(100)
            await write(1)
            times = [at for _, at in await cluster.settle()]  # the same on all nodes
            assert times == sorted(times)
            assert times[0] == pytest.approx(begun, abs=60)
            assert times[-1] - times[-2] == pytest.approx(90, abs=1), "a tenth slower"


@pytest.mark.real
async def test_a_node_notices_that_its_clock_was_set(
    mock_clock: trio.testing.MockClock, wrong: list[float]
) -> None:
    clock = NodeClock()

    def since_1970() -> float:
        clock.follow_wall_clock()
        return (clock.now() + clock.wall.offset) / 1000

    assert since_1970() == pytest.approx(time.time(), abs=1)
    wrong[0] = -HOUR
    assert since_1970() == pytest.approx(time.time(), abs=1)
    mock_clock.jump(1000)
    assert since_1970() == pytest.approx(time.time() + 1000, abs=1), "it follows a mock clock"
