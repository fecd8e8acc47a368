"""Small components of a group: inbox, write gate, scheduler, stepper and proposals."""

from __future__ import annotations

import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing

import trioraft
from tests.support.core.harness import TIMING, make_leader
from tests.support.core.ports import Noted
from tests.support.group.applier import Caller
from tests.support.plugins.clocks import jump
from trioraft._types import EntryId, Member
from trioraft.core import (
    Configuration,
    DiskSpace,
    Durable,
    Entry,
    EntryKind,
    GroupConfig,
    HardState,
    Heartbeat,
    InstallSnapshot,
    LoadEntries,
    PeerDown,
    PeerUp,
    Persisted,
    Propose,
    Raft,
    Read,
    TimePassed,
    Unreachable,
)
from trioraft.core._messages import outline_of
from trioraft.group._inbox import Inbox
from trioraft.group._scheduler import FEW, ROUND_SECONDS, GroupScheduler
from trioraft.group._stepper import Stepper, WriteGate
from trioraft.sessions._waiter import Proposals, Waiter

HEARTBEAT = Heartbeat(Member(1), Member(2), 1, 0)


class MessageBatcher(trio.abc.Instrument):
    """Records which replicas were stepped between two I/O polls."""

    def __init__(self) -> None:
        self.turns: list[list[int]] = [[]]

    def before_io_wait(self, timeout: float) -> None:
        if self.turns[-1]:
            self.turns.append([])

    @property
    def order(self) -> list[int]:
        return [number for turns in self.turns for number in turns]


class Hearing:
    """A fake transport that records the batches of steps that the scheduler announces."""

    def __init__(self) -> None:
        self.rounds: list[bool] = []

    def begin_round(self) -> None:
        pass

    def end_round(self, *, at_once: bool) -> None:
        self.rounds.append(at_once)


class TestEngine:
    async def test_a_batch_steps_all_ready_groups_with_one_clock_reading(self) -> None:
        clock, rounds, times = iter(range(1, 9)), MessageBatcher(), list[int]()
        scheduler = GroupScheduler(lambda: next(clock), Hearing())

        def turn(number: int, now: int) -> None:
            rounds.turns[-1].append(number)
            times.append(now)

        async with running(scheduler, rounds):
            for each in (1, 2):
                for number in range(5):
                    scheduler.wake(partial(turn, number))
                await trio.testing.wait_all_tasks_blocked()
                assert times[-5:] == [each] * 5
        assert rounds.turns[:2] == [[0, 1, 2, 3, 4]] * 2

    async def test_a_long_batch_ends_and_the_rest_runs_in_the_next(self) -> None:
        rounds = MessageBatcher()
        scheduler = GroupScheduler(lambda: 0, Hearing())
        rest = [30, *[0] * 9]

        def turn(number: int, now: int) -> None:
            rounds.turns[-1].append(number)
            jump(ROUND_SECONDS / 4)  # simulate CPU work
            if rest[number]:
                rest[number] -= 1
                scheduler.wake(partial(turn, number))

        async with running(scheduler, rounds):
            for number in range(10):
                scheduler.wake(partial(turn, number))
            await trio.testing.wait_all_tasks_blocked()
        assert max(map(len, rounds.turns)) <= 4
        assert rounds.order[:10] == [*range(10)], "no replica waits behind one that has more to do"
        assert len(rounds.order) == 40

    async def test_a_wakeup_while_the_scheduler_is_stopped_is_not_lost(self) -> None:
        rounds, turned = MessageBatcher(), list[int]()
        scheduler = GroupScheduler(lambda: 7, Hearing())
        async with running(scheduler, rounds):
            await trio.testing.wait_all_tasks_blocked()
        scheduler.wake(turned.append)
        async with running(scheduler, rounds):
            await trio.testing.wait_all_tasks_blocked()
        assert turned == [7]

    async def test_a_few_steps_run_inline_and_many_in_the_scheduler_task(self) -> None:
        jump(1)  # the scheduler takes the time 0 for the past
        rounds, turned, sending = MessageBatcher(), list[int](), Hearing()
        scheduler = GroupScheduler(lambda: 7, sending)
        async with running(scheduler, rounds):
            await trio.testing.wait_all_tasks_blocked()
            for count, here in ((FEW, FEW), (FEW + 1, 0)):
                turned.clear()
                with scheduler:
                    for _ in range(count):
                        scheduler.wake(turned.append)
                    assert turned == []
                assert turned == [7] * here
                await trio.testing.wait_all_tasks_blocked()
                assert turned == [7] * count
        assert sending.rounds == [True, True, False]

    async def test_an_event_outside_a_batch_waits_for_a_step(self) -> None:
        """An event may arrive just after a batch of steps, whose clock reading is then stale."""
        jump(1)  # the scheduler takes the time 0 for the past
        scheduler = GroupScheduler(lambda: 7, Hearing())
        with scheduler as (now, end):
            assert (scheduler.now, scheduler.end) == (now, end)
            assert end > time.perf_counter()
        assert scheduler.end < time.perf_counter()

    async def test_accumulated_wakeups_are_left_to_the_scheduler_task(self, monkeypatch) -> None:
        # The frames must count as a burst even if the process is descheduled between them.
        monkeypatch.setattr("trioraft.group._scheduler.BURST_SECONDS", 60)
        jump(1)  # the scheduler takes the time 0 for the past
        rounds, turned = MessageBatcher(), list[int]()
        scheduler = GroupScheduler(lambda: 7, Hearing())
        async with running(scheduler, rounds):
            await trio.testing.wait_all_tasks_blocked()
            for _ in range(3):  # frames
                with scheduler:
                    scheduler.wake(turned.append)
                assert turned == [7], "the others wait for the scheduler's task"
            await trio.testing.wait_all_tasks_blocked()
        assert turned == [7] * 3


@asynccontextmanager
async def running(scheduler: GroupScheduler, rounds: MessageBatcher) -> AsyncIterator[None]:
    trio.lowlevel.add_instrument(rounds)
    try:
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(scheduler.run)
                yield
                nursery.cancel_scope.cancel()
    finally:
        trio.lowlevel.remove_instrument(rounds)


class TestInbox:
    def test_completions_have_one_slot_each_and_the_newest_wins(self) -> None:
        inbox = Inbox(16, 1000, lambda: None)
        for sequence in range(1, 100):
            inbox.persisted(sequence)
            inbox.deadline_passed()
        inbox.space_changed(False)
        inbox.space_changed(True)
        assert inbox.take() == [DiskSpace(True), Persisted(99), TimePassed()]
        assert inbox.take() == []

    def test_the_clock_comes_last(self) -> None:
        inbox, token = Inbox(16, 1000, lambda: None), Caller()
        inbox.deadline_passed()
        inbox.put_message(HEARTBEAT)
        inbox.put_read(token)
        inbox.put_peer(PeerUp(2))
        inbox.persisted(1)
        assert [type(event) for event in inbox.take()] == [
            Persisted,
            PeerUp,
            Heartbeat,
            Read,
            TimePassed,
        ]

    def test_the_latest_peer_state_wins_and_unreachable_is_kept(self) -> None:
        inbox = Inbox(16, 1000, lambda: None)
        for event in (PeerDown(2), Unreachable(2), PeerUp(2), Unreachable(2), PeerDown(3)):
            inbox.put_peer(event)
        assert inbox.take() == [Unreachable(2), PeerUp(2), PeerDown(3)]

    def test_a_peer_restart_is_kept_until_the_inbox_is_drained(self) -> None:
        inbox = Inbox(16, 1000, lambda: None)
        for event in (PeerUp(2, restarted=True), PeerDown(2), PeerUp(2, restarted=False)):
            inbox.put_peer(event)
        assert inbox.take() == [PeerUp(2, restarted=True)]

    def test_messages_beyond_the_bound_are_lost_and_proposals_refused(self) -> None:
        inbox = Inbox(16, 1000, lambda: None)
        assert all(inbox.put_message(HEARTBEAT) for _ in range(16))
        assert not inbox.put_message(HEARTBEAT)
        assert not inbox.put_request(Propose(None, b""))
        inbox.persisted(1)
        assert len(inbox.take()) == 17, "a completion always has room"

    def test_proposals_are_bounded_in_bytes_but_one_always_fits(self) -> None:
        inbox = Inbox(16, 10, lambda: None)
        assert inbox.put_request(Propose(None, b"x" * 100))
        assert not inbox.put_request(Propose(None, b"x"))
        inbox.take()
        assert inbox.put_request(Propose(None, b"x"))

    def test_unprocessed_requests_fail_on_stop(self) -> None:
        inbox, caller = Inbox(16, 10, lambda: None), Caller()
        inbox.put_message(HEARTBEAT)
        inbox.put_request(Propose(caller, b"x"))
        inbox.refuse_rest(trioraft.GroupStoppedError(7))
        assert isinstance(caller.error, trioraft.GroupStoppedError)

    def test_a_poisoned_log_makes_take_raise(self) -> None:
        inbox = Inbox(16, 10, lambda: None)
        inbox.storage_failed(trioraft.StorageError("poisoned", "wal", "EIO"))
        with pytest.raises(trioraft.StorageError):
            inbox.take()

    def test_the_first_event_after_each_take_wakes_the_group(self) -> None:
        woken: list[bool] = []
        inbox = Inbox(16, 10, lambda: woken.append(True))
        for count in (1, 2):
            inbox.persisted(1)
            inbox.deadline_passed()
            assert len(woken) == count
            inbox.take()


class TestGate:
    def test_messages_wait_for_every_earlier_write(self) -> None:
        gate = WriteGate()
        assert gate.hold((HEARTBEAT,)) == (HEARTBEAT,), "nothing is outstanding"
        gate.handed = 3
        assert gate.hold((HEARTBEAT,)) == ()
        gate.handed = 5
        other = Heartbeat(Member(1), Member(3), 1, 0)
        assert gate.hold((other,)) == ()
        assert gate.durable(2) == []
        assert gate.durable(4) == [HEARTBEAT]
        assert [*gate.durable(5)] == [other]
        assert gate.hold((other,)) == (other,)


class TestTurn:
    def test_a_rejected_snapshot_is_reported_without_a_ready(self) -> None:
        decided = list[bool]()

        class Ports(Noted):
            def snapshot_decided(self, message: InstallSnapshot, *, installed: bool) -> None:
                decided.append(installed)

        core, _ = make_leader()
        ports = Ports()
        turn = Stepper(core, ports)
        turn.finish()
        assert ports.sequence == 0, "no number was used up"
        stranger = Member(9)
        turn.step([InstallSnapshot(stranger, core.me, 0, EntryId(1, 5), core.configuration)], now=0)
        turn.finish()
        assert decided == [False]

    def test_entries_loaded_synchronously_are_applied_in_the_same_step(self) -> None:
        entries = tuple(Entry(index, 1, EntryKind.COMMAND, b"") for index in (1, 2, 3))
        me, founders = Member(1), Configuration({1, 2, 3})
        durable = Durable(hard_state=HardState(1), outline=outline_of(entries))
        core = Raft(
            me,
            founders,
            durable,
            config=GroupConfig(),
            timing=TIMING,
            random=random.Random(0),
            liveness={},
            now=0,
        )

        class Ports(Noted):
            def load(self, load: LoadEntries) -> tuple[Entry, ...]:
                return entries[load.first - 1 : load.last]

        ports = Ports()
        turn = Stepper(core, ports)
        turn.step([Heartbeat(Member(2), core.me, 1, 3)], now=0)
        turn.finish()
        assert ports.to_apply == [*entries]
        assert not turn.has_more


class TestProposals:
    def test_waiters_are_keyed_by_term_too(self) -> None:
        proposals, old, new = Proposals(), Caller(), Caller()
        proposals.add(old, EntryId(1, 5))
        proposals.add(new, EntryId(3, 5))
        proposals.answer(5, 3, "done")
        assert new.result == "done"
        assert isinstance(old.error, trioraft.ProposalDroppedError)

    def test_the_old_entry_may_still_win(self) -> None:
        proposals, old, new = Proposals(), Caller(), Caller()
        proposals.add(old, EntryId(1, 5))
        proposals.add(new, EntryId(3, 5))
        proposals.answer(5, 1, "done")
        assert old.result == "done"
        assert isinstance(new.error, trioraft.ProposalDroppedError)

    def test_callers_whose_entries_are_in_a_snapshot_learn_that_the_outcome_is_unknown(
        self,
    ) -> None:
        proposals, old, other, late = Proposals(), Caller(), Caller(), Caller()
        proposals.add(old, EntryId(2, 5))
        proposals.add(other, EntryId(3, 5))
        proposals.add(late, EntryId(3, 6))
        proposals.abandon_to(5, "a snapshot")
        assert isinstance(old.error, trioraft.OutcomeUnknownError)
        assert isinstance(other.error, trioraft.OutcomeUnknownError)
        assert (old.error.term, other.error.term) == (2, 3)
        assert late.error is None
        proposals.answer(6, 3, "done")
        assert late.result == "done"

    def test_abandoned_callers_learn_index_and_term(self) -> None:
        proposals, caller = Proposals(), Caller()
        proposals.add(caller, EntryId(2, 5))
        proposals.abandon_from(0, "stopped")
        assert isinstance(caller.error, trioraft.OutcomeUnknownError)
        assert (caller.error.index, caller.error.term) == (5, 2)
        assert len(proposals) == 0


class TestWaiter:
    async def test_a_result_before_the_wait_is_kept(self) -> None:
        waiter = Waiter()
        waiter.succeed(5)
        with trio.fail_after(5):
            assert await waiter.wait() == 5

    async def test_completing_a_cancelled_waiter_is_harmless(self) -> None:
        waiter = Waiter()
        with trio.move_on_after(0):
            await waiter.wait()
        waiter.fail(trioraft.BusyError("late"))  # and raises nothing
