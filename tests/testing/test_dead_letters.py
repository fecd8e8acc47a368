"""The testing tools with dead letters, and with messages that wait for a full queue."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio

from tests.support.testing.bugs import in_this_process  # noqa: F401  # a fixture
from trioraft import Replicated, command
from trioraft.objects import Queue
from trioraft.replicated import calls_of
from trioraft.replicated.exchange import Exchange, _exchange
from trioraft.testing import (
    LocalObject,
    PropertyViolation,
    RaftCluster,
    check,
    raft_cluster,
    simulate,
)


class Desk(Replicated):
    def __init__(self) -> None:
        self.is_open = False
        self.done: list[str] = []

    @command
    def open(self) -> None:
        self.is_open = True

    @command
    def work(self, item: str, mark: str = "") -> None:
        if not self.is_open:
            raise ValueError(f"closed for {item}")
        self.done.append(item)

    @command
    def start(self) -> None:
        self.context.set_timer("late", -5, Desk.work, "timer")
        self.context.send("back", Desk.work, "message")
        self.context.send("nowhere", Desk.work, "lost").on_error(Desk.work, "handler")

    @command
    def post(self, items: list[str]) -> None:
        for item in items:
            self.context.send("back", Desk.work, item)

    @command
    def enqueue(self, items: list[int]) -> None:
        for item in items:
            self.context.send("jobs", Queue[int].put, item)

    @command
    def enqueue_later(self, items: list[int]) -> None:
        self.context.call_later(0, Desk.enqueue, items)


class StrictDesk(Desk, strict=True):
    is_open: bool
    done: list[str]


class Small(Queue):
    def __init__(self) -> None:
        super().__init__(size=2)


QUEUE = {"front": Desk, "jobs": Small}


async def retry_all(cluster: RaftCluster[Any]) -> None:
    outcomes = await cluster.client.retry_dead_letters("front", "all")
    assert [*outcomes.values()] == ["retried"] * 3
    await cluster.delivered()


@pytest.mark.filterwarnings("ignore:retrying dead letter")
@pytest.mark.parametrize("kind", [Desk, StrictDesk])
async def test_retried_dead_letters_are_not_duplicates(kind: type[Desk]) -> None:
    async with raft_cluster({"front": kind, "back": kind}) as cluster:
        await cluster.object.start()
        await cluster.delivered()
        assert len(cluster.failures) == 3
        await retry_all(cluster)
        assert len(cluster.failures) == 6
        for desk in cluster.objects:
            await desk.open()
        await cluster.restart()
        await retry_all(cluster)
        assert sorted(cluster.on(2, "front").done) == ["handler", "timer"]
        assert cluster.on(2, "back").done == ["message"]


async def test_a_failed_message_does_not_hide_a_lost_one(monkeypatch: pytest.MonkeyPatch) -> None:
    join = Exchange.join

    def lose(self: Exchange, at: Any, *item: Any) -> None:
        if b"second" not in item[2]:
            join(self, at, *item)

    monkeypatch.setattr(Exchange, "join", lose)
    with pytest.raises(PropertyViolation, match="1 messages of group"):
        async with raft_cluster({"front": Desk, "back": Desk}) as cluster:
            await cluster.object.post(["first", "second"])


async def test_messages_that_wait_for_a_full_queue_are_neither_stuck_nor_lost() -> None:
    async with raft_cluster(QUEUE) as cluster:
        await cluster.object.enqueue([*range(6)])
        for expected in range(3):
            await cluster.fast_forward(1000)
            assert len(cluster.on(1, "jobs")._jobs) == 2
            async with cluster.open("jobs").work() as job:
                assert job.body == expected
    assert (cluster.reached["messages applied"], cluster.reached["messages that failed"]) == (5, 0)
    assert cluster.seconds < 3060


async def test_a_timer_behind_waiting_messages_is_not_stuck(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_exchange, "MESSAGES_MAX", 3)
    async with raft_cluster(QUEUE) as cluster:
        await cluster.object.enqueue([*range(8)])
        await cluster.object.enqueue_later([8])
        await cluster.delivered()
        assert len(calls_of(cluster.on(1)).state.exchange.timers) == 1


async def test_a_queue_that_has_room_must_accept_its_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("trioraft.testing.cluster._cluster._SETTLE_SECONDS", 10)
    monkeypatch.setattr(Exchange, "has_room", False)
    with pytest.raises(PropertyViolation, match="message 1 to group 'jobs'"):
        async with raft_cluster(QUEUE) as cluster:
            await cluster.object.enqueue([1])


def test_a_full_queue_passes_under_faults() -> None:
    async def produce(cluster: RaftCluster[Any], rng: random.Random) -> None:
        for _ in range(3):
            await cluster.object.enqueue([rng.randrange(100) for _ in range(2)])
            await trio.sleep(rng.uniform(0, 3))
        async with cluster.open("jobs").work():
            pass

    report = simulate(QUEUE, produce, seeds=2, clients=2)
    assert (report.reached["messages applied"], report.reached["messages that failed"]) == (8, 0)


@pytest.mark.real
@pytest.mark.usefixtures("in_this_process")
def test_check_accepts_failures_and_a_full_queue() -> None:
    commands = [("front", "start", {}), ("front", "enqueue", {"items": [1, 2, 3]})]
    check({**QUEUE, "back": StrictDesk}, commands)


def test_a_local_object_takes_a_timer_that_is_due_in_the_past() -> None:
    local = LocalObject(Desk(), time=50)
    local.call(local.object.start)
    assert [timer.due for _, timer in calls_of(local.object).state.exchange.timers.earliest()] == [
        50
    ]
