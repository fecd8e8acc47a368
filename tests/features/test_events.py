"""Events, their log records and their delivery to instruments."""

from __future__ import annotations

import contextlib
import logging
import re
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Journal, running_cluster
from tests.support.plugins.clocks import jump
from trioraft import (
    ApplyContext,
    DiskSpaceChanged,
    EventLoopBlocked,
    GroupFailed,
    Instrument,
    MachineStuck,
    PeerLiveness,
    PeerRefused,
    Role,
    RoleChanged,
    SlowRoundTrip,
    SnapshotFailed,
)
from trioraft.manager._ticker import LoopWatch
from trioraft.observe import Announcer, Counters


@pytest.mark.parametrize(
    ("event", "text"),
    [
        (RoleChanged(7, Role.LEADER, 3, 1), "group 7: leader in term 3, led by node 1"),
        (RoleChanged(7, Role.CANDIDATE, 3, None), "group 7: candidate in term 3, no leader known"),
        (GroupFailed(7, ValueError("x")), "group 7 has stopped on this node: ValueError: x"),
        (PeerLiveness(2, True), "node 2 is live"),
        (PeerLiveness(2, False), "node 2 is no longer live"),
        (PeerRefused(2, "wrong-store: y"), "node 2 was rejected: wrong-store: y"),
        (
            MachineStuck(7, 2.04, 3),
            (
                "group 7: the state machine on this node has been hung for 2.0 s; transferring"
                " leadership to node 3, whose state machine is further ahead"
            ),
        ),
        (DiskSpaceChanged(False), "the disk is full: this node is suspended until space is freed"),
        (DiskSpaceChanged(True), "the disk has space again"),
    ],
)
def test_an_event_is_a_sentence(event: trioraft.Event, text: str) -> None:
    assert str(event) == text


def test_a_failing_instrument_is_logged_and_affects_no_other(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Broken(Instrument):
        def on_event(self, event: trioraft.Event) -> None:
            raise RuntimeError("a bug in the observer")

    counters, seen = Counters(), list[trioraft.Event]()

    class Fine(Instrument):
        def on_event(self, event: trioraft.Event) -> None:
            seen.append(event)

    announcer = Announcer(counters, [Broken(), Fine()])
    announcer.announce(PeerLiveness(2, True))
    assert seen == [PeerLiveness(2, True)]
    assert counters.instrument_errors == 1
    assert any("instrument failed" in record.message for record in caplog.records)


@pytest.mark.parametrize(
    ("event", "level"),
    [
        (GroupFailed(7, ValueError("x")), "ERROR"),
        (DiskSpaceChanged(False), "WARNING"),
        (SnapshotFailed(7, "taking", ValueError("x")), "WARNING"),
        (PeerLiveness(2, False), "WARNING"),
        (PeerLiveness(2, True), "INFO"),
        (RoleChanged(7, Role.LEADER, 3, 1), "INFO"),
    ],
)
def test_actionable_events_are_logged_as_warnings_or_errors(
    event: trioraft.Event, level: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "trioraft")
    Announcer(Counters()).announce(event)
    assert [record.levelname for record in caplog.records] == [level]


async def test_a_flapping_peer_is_logged_twice_a_minute_and_with_its_final_state(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "trioraft")
    announcer = Announcer(Counters(), clock=trio.current_time)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(announcer.log_latest)
        for number in range(301):
            announcer.announce(PeerLiveness(2, number % 2 == 0))
            announcer.announce(PeerLiveness(3, True))
            await trio.sleep(1)
        await trio.sleep(120)
        nursery.cancel_scope.cancel()
    said = [text for text in caplog.messages if "node 2" in text]
    assert said[:2] == ["node 2 is live", "node 2 is no longer live"]
    assert 8 <= len(said) <= 14
    assert said[-1].startswith("node 2 is live"), "the log ends with the latest state"
    counts = [int(count) for text in said for count in re.findall(r"\((\d+) more", text)]
    assert sum(counts) + len(said) == 301, "each change is counted"


async def test_a_flapping_peer_that_recovers_leaves_no_stale_final_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING, "trioraft")
    announcer = Announcer(Counters(), clock=trio.current_time)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(announcer.log_latest)
        for number in range(6):
            announcer.announce(PeerLiveness(2, number % 2 == 1))
            await trio.sleep(1)
        await trio.sleep(120)
        nursery.cancel_scope.cancel()
    assert caplog.messages == ["node 2 is no longer live"]


async def test_a_rate_limited_event_repeats_while_its_cause_persists() -> None:
    seen = list[float]()

    class Watch(Instrument):
        def on_event(self, event: trioraft.Event) -> None:
            seen.append(trio.current_time() - began)

    began = trio.current_time()
    announcer = Announcer(Counters(), [Watch()], trio.current_time)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(announcer.log_latest)
        for _ in range(10):
            announcer.announce_rarely(SlowRoundTrip(2, 600, 1000))
            await trio.sleep(20)
        nursery.cancel_scope.cancel()
    assert seen == pytest.approx([0, 60, 120, 180])


def test_a_flood_of_group_events_does_not_suppress_other_events(
    caplog: pytest.LogCaptureFixture,
) -> None:
    announcer = Announcer(Counters())
    for group_id in range(5000):
        announcer.announce(GroupFailed(group_id, ValueError("x")))
    announcer.announce(SlowRoundTrip(2, 600, 1000))
    assert len(caplog.records) <= 258
    assert "election timeout too short" in caplog.messages[-1]


def test_each_counter_is_counted() -> None:
    package = Path(trioraft.__file__).parent
    code = "".join(path.read_text() for path in package.rglob("*.py"))
    names = [field.name for field in attrs.fields(Counters)]
    assert [name for name in names if not re.search(rf"counters\.{name} \+= ", code)] == []


async def test_PV_10_a_slow_round_trip_is_logged_and_leadership_is_stable(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING, "trioraft")
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            leader = await cluster.leader()
            cluster.network.set_delay(0.36)
            await trio.sleep(20)
            slow: list[Any] = leader.events.of(SlowRoundTrip)
            assert slow
            assert len(slow) <= 2, "once a minute for each peer, not for each pulse"
            assert any(
                "election timeout too short" in record.getMessage() for record in caplog.records
            )
            assert leader.group().is_leader, "and nothing flaps"


class Slow(Journal):
    """Advances the clock by the number of seconds in the command."""

    def apply(self, command: Any, context: ApplyContext) -> Any:
        jump(command)
        return super().apply(command, context)


async def test_a_state_machine_that_blocks_the_event_loop_is_named_as_the_cause(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("trioraft.group._applier.perf_counter", trio.current_time)
    async with running_cluster(machine=Slow) as cluster:
        with trio.fail_after(300):
            for seconds in (0.9, 0.8, 0.7):
                leader = await cluster.leader()
                with contextlib.suppress(trioraft.RaftError):  # it may have cost the leadership
                    await leader.group().propose(seconds)
                await trio.sleep(5)
            events = [event for node in cluster.nodes.values() for event in node.events.seen]
            blocked = [event for event in events if isinstance(event, EventLoopBlocked)]
            assert [(event.code, event.group_id) for event in blocked] == [
                ("Slow.apply()", 1)
            ] * 3, "once a minute on each node"
            assert "Slow.apply() of group 1 blocked the event loop for 0.9 s" in caplog.text
            assert not [event for event in events if isinstance(event, SlowRoundTrip)]


async def test_other_code_that_blocks_the_event_loop_is_reported_without_a_group(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with running_cluster(nodes=1) as cluster:
        with trio.fail_after(300):
            node = await cluster.leader()
            for _ in range(5):
                jump(0.6)  # simulate unrelated code that blocks the loop
                await trio.sleep(5)
            (event,) = node.events.of(EventLoopBlocked)
            assert (event.code, event.group_id) == (None, None)
            assert 0.5 <= event.seconds <= 0.6
            assert "the event loop was blocked for 0." in caplog.text


async def test_a_stalled_event_loop_is_not_reported_as_a_slow_round_trip(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    watches: list[LoopWatch] = []

    def stall(watch: LoopWatch, now: int) -> int:
        if watch not in watches:
            watches.append(watch)
        return 300 if watch is watches[0] else 0

    monkeypatch.setattr(LoopWatch, "stall", stall)
    async with running_cluster() as cluster:
        with trio.fail_after(120):
            await cluster.leader()
            cluster.network.set_delay(0.36)
            await trio.sleep(20)
            blamed = {
                node.node_id: {event.node_id for event in node.events.of(SlowRoundTrip)}
                for node in cluster.nodes.values()
            }
            assert blamed == {1: set(), 2: {3}, 3: {2}}
