"""Ordinary calls of an object that a transaction has locked, and callers that go away."""

from functools import partial

import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, Overdrawn, Wallet, two_nodes
from tests.support.manager.cluster import eventually
from trioraft import step
from trioraft.objects import Map
from trioraft.replicated import call_by_name


@pytest.mark.parametrize("caller", ["client", "member", "other node"])
async def test_calls_wait_for_the_lock_and_see_its_result(caller):
    async with two_nodes(Account, Account) as world:
        place = {"client": world.client, "member": world.node_of(1)}.get(caller)
        ada = (place or world.node_of(2)).open(1, Account)
        waiting = world.start(ada.reaches, 15)
        await trio.sleep(0.1)
        moved = await world.lock(*world.transfer(-5))
        reads = [world.start(ada.get), world.start(ada.at_follower), waiting]
        reads.append(world.start(call_by_name, ada, "get", [], {}))
        await trio.sleep(1)
        assert not any(reads)
        assert place is None or await ada.peek() == 10
        await world.unlock(moved, *reads)
        assert (moved, reads) == ([(15, 5)], [[15]] * 4)

        moved = await world.lock(*world.transfer(5))
        writes = [world.start(ada.add, 1) for _ in range(20)]
        writes.append(world.start(call_by_name, ada, "add", [1], {}))
        failing = world.start(ada.add, None)
        await trio.sleep(1)
        assert not any(writes)
        await world.unlock(moved, failing, *writes)
        assert sorted(writes) == [[money] for money in range(11, 32)]
        assert isinstance(failing[0], trioraft.CommandFailedError)


async def test_a_command_that_waited_is_not_undone_by_its_error():
    async with two_nodes(Account, Account) as world:
        moved = await world.lock(*world.transfer(5))
        failing = world.start(world.objects[0].add, -6)
        await trio.sleep(1)
        await world.unlock(moved, failing)
        assert isinstance(failing[0], Overdrawn)
        assert await world.objects[0].get() == -1


async def test_a_watch_gets_only_committed_changes_and_promptly():
    async with two_nodes(Map, Account) as world:
        users, bob = world.objects
        watch = users.watch(after=0)
        change = world.start(anext, watch)
        with pytest.raises(Overdrawn):
            await world.client.atomically(step(users.put, "no", 1), step(bob.add, -99))
        moved = await world.lock(step(users.put, "yes", 1), step(bob.add, 1))
        await trio.sleep(1)
        assert not change
        await world.unlock(moved, change)
        assert change == [(1, "yes", 1)]


async def test_a_command_that_only_just_fits_into_an_entry_waits_too():
    config = trioraft.GroupConfig(entry_bytes_max=4096)
    async with two_nodes(Map, Account, group_config=config) as world:
        users, bob = world.objects
        moved = await world.lock(step(users.put, "a", 1), step(bob.add, 1))
        large = world.start(users.put, "b", bytes(4010))
        await trio.sleep(0.3)
        await world.unlock(moved, large)
        assert large == [2]


async def test_an_upgrade_waits_in_line_and_later_steps_use_the_new_version():
    async with two_nodes(Wallet, Account) as world:
        wallet, bob = world.objects
        moved = await world.lock(*world.transfer(5))
        upgraded = world.start(world.replica(1).machine.upgrade)
        await trio.sleep(0.5)
        assert not upgraded
        await world.unlock(moved, upgraded)
        assert (moved, upgraded) == ([(5, 15)], [2])
        # The client still has version 1 in mind.
        assert await world.client.atomically(step(wallet.add, 1), step(bob.get)) == (600, 15)


async def test_nobody_starves_among_back_to_back_transactions():
    async def repeat(steps):
        while True:
            await world.client.atomically(*steps)

    async with two_nodes(Account, Account) as world:
        loops = [world.start(repeat, world.transfer(0)) for _ in range(3)]
        await trio.sleep(0.1)
        for account in world.objects:
            for call in account.get, partial(account.add, 0):
                with trio.fail_after(0.5):
                    assert await call() == 10
        assert not any(loops)


async def test_a_cancelled_transaction_still_ends_as_a_whole():
    async with two_nodes(Account, Account) as world:
        world.cluster.network.cut(1, 2)
        with trio.move_on_after(1) as scope:
            await world.client.atomically(*world.transfer(5))
        await world.unlock()
        assert scope.cancelled_caught
        assert [await each.get() for each in world.objects] == [5, 15]


async def test_an_unreachable_participant_aborts_the_transaction():
    async with two_nodes(Account, Account) as world:
        moved = await world.lock(*world.transfer(5))
        await eventually(lambda: moved)
        assert isinstance(moved[0], trioraft.TransactionAbortedError)
        assert await world.objects[0].get() == 10


async def test_losing_the_coordinator_leaves_the_outcome_unknown():
    async with two_nodes(Account, Account, patience=3) as world:
        moved = await world.lock(*world.transfer(5))
        command = world.start(world.objects[0].add, 1)
        await trio.sleep(0.5)
        await world.cluster.crash(1)
        await eventually(lambda: moved and command)
        for (error,), what in (moved, "transaction"), (command, "command"):
            assert isinstance(error, trioraft.OutcomeUnknownError)
            assert f"group 1 has accepted the {what}" in str(error)


async def test_a_full_line_rejects_calls(monkeypatch):
    monkeypatch.setattr("trioraft.replicated.exchange._exchange.LINE_MAX", 1)
    async with two_nodes(Account, Account) as world:
        ada = world.objects[0]
        moved, first = await world.lock(*world.transfer(5)), world.start(ada.add, 1)
        await trio.sleep(0.5)
        for call in partial(ada.add, 1), partial(world.client.atomically, *world.transfer(1)):
            with pytest.raises(trioraft.BusyError, match="too many calls wait"):
                await call()
        await world.unlock(moved, first)
        assert await ada.get() == 6
