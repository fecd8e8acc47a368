"""A group can be neither used nor re-created while its removal is in progress."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Journal
from tests.support.manager.nodes import node
from tests.support.plugins.clocks import Gate
from trioraft import ApplyContext
from trioraft.storage import DiskCall, SimulatedDisk


class Held(Journal):
    """Blocks in `apply` until `may_go` is set."""

    blocking = True

    def __init__(self) -> None:
        super().__init__()
        self.may_go = Gate()

    def apply(self, command: Any, context: ApplyContext) -> Any:
        if command == "slow":
            self.may_go.wait()
        return super().apply(command, context)


@pytest.mark.usefixtures("crashes")
async def test_a_group_cannot_be_opened_while_its_removal_waits_for_a_hung_apply(seed: int) -> None:
    disk, machine = SimulatedDisk(random.Random(seed)), Held()
    removed: list[int] = []
    with trio.fail_after(60):
        async with node(disk, machine_factory=lambda group_id: Journal()) as manager:
            group = await manager.add_group(7, machine, members={1})
            await group.wait_leader()

            async def propose() -> None:
                with pytest.raises(trioraft.OutcomeUnknownError):
                    await group.propose("slow")

            async def remove(caller: int) -> None:
                await manager.remove_group(7, force=True)
                removed.append(caller)

            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(propose)
                    await machine.may_go.reached.wait()
                    nursery.start_soon(remove, 1)
                    await trio.testing.wait_all_tasks_blocked()
                    nursery.start_soon(remove, 2)
                    for arguments in ({}, {"machine": Journal()}, {"incarnation": 2}):
                        with pytest.raises(
                            trioraft.GroupExistsError, match="is already being opened or removed"
                        ):
                            await manager.add_group(7, members={1}, **arguments)
                    await trio.testing.wait_all_tasks_blocked()
                    assert (removed, manager.group_ids, manager.status().groups) == ([], [7], 0)
                    machine.may_go.set()
            finally:
                machine.may_go.set()
            assert (sorted(removed), manager.group_ids, list(manager.groups)) == ([1, 2], [], [])
            with pytest.raises(trioraft.GroupNotFoundError):
                await manager.remove_group(7, force=True)
            with pytest.raises(trioraft.GroupExistsError, match="incarnation=2"):
                await manager.add_group(7, members={1})
            again = await manager.add_group(7, members={1}, incarnation=2)
            await again.wait_leader()
            assert await again.propose("first") == 1
        async with node(disk, machine_factory=lambda group_id: Journal()) as manager:
            assert await manager.add_group(7, members={1}, incarnation=2) is manager.get_group(7)


async def test_a_cancelled_removal_is_finished_by_the_next_call() -> None:
    async def write_slowly(call: DiskCall) -> None:
        if call.verb == "sync":
            await trio.sleep(2)

    disk = SimulatedDisk(random.Random(1))
    async with node(disk, machine_factory=lambda group_id: Journal()) as manager:
        with trio.fail_after(60):
            group = await manager.add_group(7, members={1})
            await group.wait_leader()
            await trio.sleep(1)
            disk.hook = write_slowly
            with trio.move_on_after(0.5):
                await manager.remove_group(7, force=True)
            for arguments in ({"join": True}, {"members": {1}, "incarnation": 2}):
                with pytest.raises(trioraft.GroupExistsError, match="call remove_group again"):
                    await manager.add_group(7, **arguments)
            start = trio.current_time()
            await manager.remove_group(7, force=True)
            assert trio.current_time() - start > 1, "not before it is on the disk"
            assert (manager.group_ids, list(manager.groups)) == ([], [])
            await (await manager.add_group(7, members={1}, incarnation=2)).wait_leader()


@pytest.mark.parametrize("pause", [0, 1])
async def test_a_group_stopped_by_a_cancelled_removal_is_not_returned_as_running(
    pause: float,
) -> None:
    async with node(
        SimulatedDisk(random.Random(1)), machine_factory=lambda group_id: Journal()
    ) as manager:
        with trio.fail_after(60):
            group = await manager.add_group(7, members={1})
            await group.wait_leader()
            with trio.move_on_after(0):
                await manager.remove_group(7, force=True)
            await trio.sleep(pause)
            with pytest.raises(
                trioraft.GroupExistsError, match="reopened only after the node restarts"
            ):
                await manager.add_group(7, members={1})
            await manager.remove_group(7, force=True)
            assert manager.group_ids == []


async def test_remove_group_accepts_a_replica_number_only_for_a_corrupt_replica() -> None:
    """An intact replica knows its own number, so a caller who passes one has the wrong node or
    group.
    """
    async with node(
        SimulatedDisk(random.Random(1)), machine_factory=lambda group_id: Journal()
    ) as manager:
        with trio.fail_after(60):
            group = await manager.add_group(7, members={1})
            await group.wait_leader()
            with pytest.raises(trioraft.ConfigError, match="not corrupt"):
                await manager.remove_group(7, force=True, replica=trioraft.EntryId(1, 5))
            with pytest.raises(trioraft.ConfigError, match="must be an EntryId"):
                await manager.remove_group(7, force=True, replica="5@1")
            assert await group.propose("nothing has happened") == 1
            await manager.remove_group(7, force=True)
