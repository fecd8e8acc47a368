"""Failures of user code: what callers see, which replicas continue, and how a group recovers after
stopping on all nodes.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from typing import Any, ClassVar, cast

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, Journal, eventually, running_cluster
from trioraft import (
    ApplyContext,
    CommandFailedError,
    GroupFailed,
    QueryFailedError,
    Replicated,
    command,
    query,
)
from trioraft.group import driver_of


class Jobs(Replicated):
    def __init__(self) -> None:
        self.done: dict[str, bool] = {}
        self.tried = 0

    @command
    def add(self, name: str) -> int:
        self.done[name] = False
        return len(self.done)

    @command
    def finish(self, name: str) -> None:
        self.tried += 1
        self.done[name.lower()] = not self.done[name]

    @command
    def measure(self, name: str) -> int:
        raise MemoryError

    @query
    def is_done(self, name: str) -> bool:
        return self.done[name]


class Full(Exception):
    pass


class Shelf(Replicated):
    """Suffers a process-local failure in `put` on node 3."""

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (Full, RuntimeError, OSError)
    trouble: ClassVar[Callable[[], None] | None]

    def __init__(self) -> None:
        self.count = 0

    @command
    def put(self) -> int:
        trouble = type(self).trouble
        if trouble is not None and self.context.node_id == 3:
            trouble()
        self.count += 1
        return self.count


def out_of_memory() -> None:
    try:
        raise MemoryError
    except MemoryError:
        raise Full  # noqa: B904  # as users write it


def out_of_stack() -> None:
    out_of_stack()


def out_of_space() -> None:
    raise OSError(errno.ENOSPC, "no space left")


class BlockingJobs(Jobs):
    blocking = True


def make(machine: type[Jobs]) -> Callable[[], Journal]:
    """Cast a class for the harness, which only instantiates it and so needs no `Journal`."""
    return cast("Callable[[], Journal]", machine)


def jobs(cluster: Cluster, node_id: int) -> Jobs:
    return cast("Jobs", cluster.nodes[node_id].machines[1])


@pytest.mark.parametrize("machine", [Jobs, BlockingJobs])
async def test_a_command_error_reaches_callers_on_all_nodes_and_the_group_continues(
    machine: type[Jobs],
) -> None:
    async with running_cluster(machine=make(machine)) as cluster:
        with trio.fail_after(120):
            for start in (1, 2, 3):
                for node in cluster.nodes.values():
                    with pytest.raises(CommandFailedError) as caught:
                        await jobs(cluster, node.node_id).finish("nope")
                    assert (caught.value.class_name, caught.value.text, caught.value.group_id) == (
                        "KeyError",
                        "'nope'",
                        1,
                    )
                    assert (
                        await jobs(cluster, node.node_id).add(f"{start} {node.node_id}")
                        == 3 * (start - 1) + node.node_id
                    )
                if start == 2:
                    for node in cluster.nodes.values():
                        await node.group().snapshot()
                assert [node.group().failure for node in cluster.nodes.values()] == [None] * 3
                await eventually(
                    lambda: (
                        len(
                            {node.group().status().applied_index for node in cluster.nodes.values()}
                        )
                        == 1
                    )
                )
                assert [jobs(cluster, node_id).tried for node_id in cluster.nodes] == [
                    3 * start
                ] * 3, "what was changed before stays"
                await cluster.crash(1, 2, 3)
                await cluster.start()


async def test_a_query_error_is_identical_on_all_nodes(caplog: pytest.LogCaptureFixture) -> None:
    async with running_cluster(machine=make(Jobs)) as cluster:
        with trio.fail_after(60):
            told = set()
            for node_id in cluster.nodes:
                with pytest.raises(QueryFailedError) as caught:
                    await jobs(cluster, node_id).is_done("nope")
                told.add(str(caught.value))
            assert told == {"Jobs.is_done() raised KeyError: 'nope'"}
            assert caplog.text.count("return self.done[name]") == 1, (
                "the traceback is on the node that answered others"
            )


async def test_the_traceback_is_in_the_log_of_the_leader_once_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with running_cluster(machine=make(Jobs)) as cluster:
        with trio.fail_after(200):
            await cluster.leader()

            async def fail(times: int, name: Any = "nope") -> list[logging.LogRecord]:
                caplog.clear()
                for n in range(times):
                    with pytest.raises(CommandFailedError):
                        await jobs(cluster, n % 3 + 1).finish(name)
                return [record for record in caplog.records if record.exc_info]

            (record,) = await fail(7)
            assert "Jobs.finish() raised KeyError at index " in record.getMessage()
            assert "of group 1: 'nope'" in record.getMessage()
            assert "not self.done[name]" in caplog.text, "the line that raised"
            (other,) = await fail(2, ["unhashable"])
            assert "raised TypeError" in other.getMessage()
            await trio.sleep(61)
            (again,) = await fail(2)
            assert "(6 more like it since the last record)" in again.getMessage()


@pytest.mark.parametrize("trouble", [out_of_memory, out_of_stack, out_of_space])
async def test_a_process_local_error_stops_the_replica_even_if_declared(
    monkeypatch: pytest.MonkeyPatch,
    trouble: Callable[[], None],
) -> None:
    monkeypatch.setattr(Shelf, "trouble", staticmethod(trouble), raising=False)
    async with running_cluster(machine=cast("Callable[[], Journal]", Shelf)) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            group, shelf = cluster.nodes[3].group(), cast("Any", leader.machines[1])
            if leader.node_id == 3:
                await group.transfer_leadership(1)
                shelf = cast("Any", cluster.nodes[1].machines[1])
            assert await shelf.put() == 1
            await eventually(lambda: group.failure is not None)
            assert isinstance(group.failure, trioraft.StateMachineError)
            assert cluster.nodes[1].group().failure is cluster.nodes[2].group().failure is None


async def test_a_memory_error_stops_the_replica_and_fixed_code_replays_the_command(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Mended(Jobs):
        @command
        def measure(self, name: str) -> int:
            return 7

    async with running_cluster(machine=make(Jobs)) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            await jobs(cluster, leader.node_id).add("a")
            group = leader.group()
            with pytest.raises(trioraft.RaftError) as caught, trio.fail_after(20):
                await jobs(cluster, leader.node_id).measure("a")
            reason = (
                f"version 1 of Jobs.measure() failed at index {group.status().applied_index + 1} of"
                " group 1: MemoryError"
            )
            assert reason in str(caught.value)
            assert str(group.failure) == reason
            # The third replica is then alone, and never learns that the command is committed.
            await eventually(
                lambda: (
                    sum(node.group().failure is not None for node in cluster.nodes.values()) == 2
                )
            )
            events = [
                event for node in cluster.nodes.values() for event in node.events.of(GroupFailed)
            ]
            assert [str(event) for event in events] == [
                f"group 1 has stopped on this node: {reason}"
            ] * 2
            assert caplog.text.count("raise MemoryError") == 2, "with the traceback"
            await cluster.crash(1, 2, 3)
            cluster.machine = make(Mended)
            await cluster.start()
            assert await jobs(cluster, leader.node_id).add("b") == 2


class Careless(Journal):
    """Raises an undeclared error on the node in `failing` only."""

    failing: int = 0

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "careless" and context.node_id == Careless.failing:
            raise RuntimeError("the disk of this machine alone")
        return super().apply(command, context)


async def test_callers_get_the_cause_of_a_plain_state_machine_failure() -> None:
    async with running_cluster(machine=Careless) as cluster:
        with trio.fail_after(60):
            leader = await cluster.leader()
            Careless.failing = leader.node_id
            group = leader.group()
            with pytest.raises(trioraft.OutcomeUnknownError) as caught:
                await group.propose("careless")
            why = (
                "Careless.apply() failed at index 2 of group 1: RuntimeError: the disk of this"
                " machine alone"
            )
            assert str(caught.value).startswith(
                f"group 1 has stopped on node {leader.node_id}: {why}"
            )
            with pytest.raises(trioraft.GroupStoppedError, match="the disk of this machine alone"):
                await group.propose("later")


async def test_an_error_at_a_deadline_stops_its_group_and_no_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_cluster(groups=2) as cluster:
        with trio.fail_after(100):
            leader = await cluster.leader(1)
            driver = driver_of(leader.group(1))

            def fail(now: int) -> None:
                raise trioraft.InvariantError("on purpose")

            monkeypatch.setattr(driver.patience, "poll", fail)
            monkeypatch.setattr(driver.patience, "next_poll", driver.host.now() + 500)
            driver_of(leader.group(1)).inbox.wake()
            await eventually(lambda: leader.group(1).failure is not None)
            assert await leader.group(2).propose("x") is not None
            assert leader.group(2).failure is None
