"""After a start, a node is ready only when its groups have replayed their committed logs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import (
    Cluster,
    Journal,
    SimNode,
    eventually,
    running_cluster,
    slow,
)
from tests.support.manager.faults import damage
from tests.support.manager.groups import propose
from tests.support.manager.placement import Jobs, Notes, placing, settle
from tests.support.plugins.clocks import Gate
from trioraft.group import driver_of
from trioraft.manager import node_report, why_not_ready
from trioraft.manager.admin._startup import STALL_TIMEOUTS

FAILED = "group 1 failed to open or to replay its log: see the status"


class CannotApply(Journal):
    def apply(self, command: Any, context: trioraft.ApplyContext) -> Any:
        if command == "old":
            raise KeyError("a secret")
        return super().apply(command, context)


class CannotRestore(Journal):
    def restore(self, records: Iterator[Any]) -> None:
        raise KeyError("a secret")


class CannotStart(Journal):
    def __init__(self) -> None:
        raise KeyError("a secret")


async def is_ever_ready(node: SimNode, seconds: float = STALL_TIMEOUTS + 2) -> bool:
    """Probe as fast as messages arrive at first, and then more slowly."""
    start = trio.current_time()
    while trio.current_time() < start + seconds:
        if why_not_ready(node.up) is None:
            return True
        await trio.sleep(0.001 if trio.current_time() < start + 0.5 else 0.1)
    return False


@pytest.mark.parametrize("lazy", [*slow(False), True])
@pytest.mark.parametrize("missed", [False, True])
async def test_a_bad_release_is_never_ready_and_a_good_one_has_applied_all(
    lazy: bool, missed: bool
) -> None:
    async with running_cluster(lazy=lazy) as cluster:
        node = cluster.nodes[3]
        await propose(cluster, "first", *["old"] * (not missed))
        await cluster.settle()
        await cluster.quit(3, crash=True)
        await propose(cluster, *["more"] * 50, *["old"] * missed)
        cluster.machine = CannotApply
        await cluster.start(3)
        assert not await is_ever_ready(node)
        assert why_not_ready(node.up) == FAILED
        problems = {each["kind"]: each["text"] for each in node_report(node.up)["problems"]}
        assert "a secret" in problems["groups-stuck"]
        assert "trioraft mark-ready" in problems["not-ready"]
        await cluster.quit(3, crash=True)
        cluster.machine = Journal
        await cluster.start(3)
        assert await is_ever_ready(node, 3)
        assert len(node.machines[1].commands) == 52


@pytest.mark.parametrize("nodes", [1, 3])
async def test_a_snapshot_that_the_code_cannot_restore_and_the_overrides(nodes: int) -> None:
    async with running_cluster(nodes=nodes) as cluster:
        node = cluster.nodes[1]
        await propose(cluster, "old")
        await cluster.settle()
        await node.group().snapshot()
        await cluster.quit(1, crash=True)
        cluster.machine = CannotRestore
        await cluster.start(1)
        assert not await is_ever_ready(node)
        await node.up.mark_ready()
        assert why_not_ready(node.up) is None
        assert [each["kind"] for each in node_report(node.up)["problems"]] == ["groups-stuck"]
        await cluster.quit(1, crash=True)
        cluster.config = trioraft.MultiRaftConfig(ready_after_replay=False)
        await cluster.start(1)
        await eventually(lambda: node.group().failure is not None)
        assert await is_ever_ready(node, 3)


async def test_the_override_in_the_configuration_is_a_boolean() -> None:
    with pytest.raises(trioraft.ConfigError, match="True or False"):
        trioraft.MultiRaftConfig(ready_after_replay="false")  # type: ignore[arg-type]


async def test_a_factory_that_raises() -> None:
    async with running_cluster(lazy=True) as cluster:
        await propose(cluster, "old")
        await cluster.quit(3, crash=True)
        cluster.machine = CannotStart
        await cluster.start(3)
        assert not await is_ever_ready(cluster.nodes[3])
        await cluster.nodes[3].up.remove_group(1, force=True)
        assert await is_ever_ready(cluster.nodes[3], 3)


async def test_an_error_of_add_group_that_the_program_catches() -> None:
    async with running_cluster(nodes=1, lazy=True) as cluster:
        node = cluster.nodes[1]
        await propose(cluster, "old")
        await cluster.quit(1, crash=True)
        cluster.machine = CannotStart
        await cluster.start(1)
        with pytest.raises(KeyError):
            await node.up.add_group(1, members={1})
        assert not await is_ever_ready(node)
        assert "cannot be opened: KeyError" in node_report(node.up)["headline"]["text"]
        await node.up.add_group(1, Journal(), members={1})
        assert await is_ever_ready(node, 3)
        assert node_report(node.up)["is_well"]


async def test_a_slow_replay_is_waited_for() -> None:
    released = Gate()

    class Slow(Journal):
        blocking = True

        def apply(self, command: Any, context: trioraft.ApplyContext) -> Any:
            released.wait()
            return super().apply(command, context)

    async with running_cluster(nodes=1) as cluster:
        await propose(cluster, "old")
        await cluster.quit(1, crash=True)
        cluster.machine = Slow
        await cluster.start(1)
        try:
            assert not await is_ever_ready(cluster.nodes[1])
            assert why_not_ready(cluster.nodes[1].up) == "group 1 is replaying its log"
        finally:
            released.set()
        await eventually(lambda: why_not_ready(cluster.nodes[1].up) is None, 10_000)


@pytest.mark.parametrize("is_probed", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_later_failure_is_in_the_status_only(is_probed: bool, is_restarted: bool) -> None:
    async with running_cluster(machine=CannotApply) as cluster:
        await propose(cluster, "first")
        if is_restarted:  # all at once
            await cluster.crash(1, 2, 3)
            await cluster.start()
        for node in cluster.running() if is_probed else ():
            assert await is_ever_ready(node, 5)
        await trio.sleep(5)
        with pytest.raises(trioraft.OutcomeUnknownError):
            await propose(cluster, "old")
        await trio.sleep(STALL_TIMEOUTS + 2)
        assert sum(node.group().failure is not None for node in cluster.running()) >= 2
        for node in cluster.running():
            assert why_not_ready(node.up) is None
            assert not node_report(node.up)["is_well"]


async def test_a_group_without_a_quorum_does_not_block_the_release_that_repairs_it() -> None:
    async with running_cluster() as cluster:
        node = cluster.nodes[3]
        await propose(cluster, "old")
        await cluster.quit(3, crash=True)
        for other in (1, 2):
            await driver_of(cluster.nodes[other].group()).stop()
        cluster.machine = CannotApply
        await cluster.start(3)
        assert not await is_ever_ready(node, STALL_TIMEOUTS - 1)
        assert await is_ever_ready(node, 3)
        # It still counts if the replay fails once there is a quorum.
        await cluster.quit(1, crash=True)
        cluster.machine = Journal
        await cluster.start(1)
        await eventually(lambda: why_not_ready(node.up) == FAILED)


async def test_a_new_replica_that_cannot_apply_the_history() -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        await cluster.start(1, 2)
        await propose(cluster, "old")
        await trio.sleep(1)
        cluster.machine = CannotApply
        await cluster.start(3)
        assert not await is_ever_ready(cluster.nodes[3])
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("has_majority", [True, False])
async def test_a_corrupt_replica_counts_only_if_its_group_has_a_majority(
    has_majority: bool,
) -> None:
    async with running_cluster(lazy=True) as cluster:
        node = cluster.nodes[3]
        await propose(cluster, "the first", "the last")
        await cluster.settle()
        await cluster.stop(3, crash=True)
        damage(node, b"the last")
        if not has_majority:
            await cluster.stop(2, crash=True)
        await cluster.start(3)
        assert not await is_ever_ready(node, STALL_TIMEOUTS - 1)
        assert "group 1 cannot be read" in str(why_not_ready(node.up))
        assert "not-ready" in [each["kind"] for each in node_report(node.up)["problems"]]
        assert await is_ever_ready(node, 4) is not has_majority
        await node.up.mark_ready()
        assert why_not_ready(node.up) is None


async def test_a_follower_that_replays_slowly_has_to_catch_up_with_later_entries_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster() as cluster:
        node = cluster.nodes[3]
        await cluster.settle()
        await cluster.quit(3, crash=True)
        await propose(cluster, "old")
        await cluster.start(3)
        driver, held = driver_of(node.group()), []
        apply = driver.apply
        monkeypatch.setattr(driver, "apply", held.append)
        assert not await is_ever_ready(node, 2)
        old = len(held)
        await propose(cluster, "new")
        await trio.sleep(2)
        for entries in held[:old]:
            apply(entries)
        assert not await is_ever_ready(node, 1)
        assert node.machines[1].commands == ["old"]
        for entries in held[old:]:
            apply(entries)
        assert await is_ever_ready(node, 1)


async def test_a_start_opens_the_idle_group_of_each_class_with_the_most_to_replay() -> None:
    async with placing(3) as cluster:
        node = cluster.nodes[3]
        await settle(cluster)
        kinds = {"a": Jobs, "b": Jobs, "c": Jobs, "notes": Notes}
        ids = {name: (await node.up.create_group(name, kinds[name])).id for name in kinds}
        await settle(cluster)
        for _ in range(3):
            await node.group(ids["b"]).machine.finish()
        await trio.sleep(3)
        await cluster.crash(1, 2, 3, keep="all")
        await cluster.start()
        assert await is_ever_ready(node)
        assert {name for name in ids if ids[name] in node.up.groups} == {"b", "notes"}
