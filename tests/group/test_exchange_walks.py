"""Large results and arguments of timers, messages and transactions are walked off the loop."""

from __future__ import annotations

import pytest
import trio

import trioraft
from tests.support.atomic.kit import Account, two_nodes
from tests.support.group.walks import ROWS, Item, is_on_loop, restart, spying
from tests.support.manager.cluster import eventually
from tests.support.plugins.clocks import Gate
from trioraft import step
from trioraft.replicated import _body, _methods, _replica, calls_of
from trioraft.replicated.exchange import _transactions

ENCODING = _replica, "encode_result"


class Table(trioraft.Replicated):
    declared_errors = (KeyError,)

    def __init__(self):
        self.rows, self.log = [], []

    @trioraft.command
    def report(self, count: int = len(ROWS), is_fit: bool = True):
        self.log.append(("report", is_on_loop()))
        return [*ROWS[:count], *([] if is_fit else [object()])]

    @trioraft.command
    def grow(self):
        """Return a part of the state, which the next call changes."""
        self.rows.extend({"id": number} for number in range(6000))
        return self.rows

    @trioraft.command
    def store(self, items: list[Item]):
        self.log.append((items.pop().count, is_on_loop()))

    @trioraft.command
    def schedule(self, target: int | None):
        for arguments in ((len(ROWS),), (len(ROWS), False), (0,)):
            if target is None:
                self.context.call_later(0, self.report, *arguments)
            else:
                self.context.send(target, Table.report, *arguments)

    @trioraft.command
    def fail(self):
        raise KeyError

    @trioraft.query
    def read(self):
        return ROWS


class StrictTable(Table, strict=True):
    pass


class Reloading(Table):
    def save(self):
        return [self.rows[:]]

    def load(self, records):
        (self.rows[:],) = records


@pytest.mark.parametrize("kind", [Table, StrictTable])
@pytest.mark.parametrize("target", [None, 2])
async def test_large_results_of_timers_and_messages(kind, target):
    async with two_nodes(kind, kind) as world:
        table = world.replica(target or 1).machine
        with spying(ENCODING) as seen:
            await world.objects[0].schedule(target)
            await eventually(lambda: len(table.log) == 3)
            await trio.sleep(1)
        assert seen == {"encode_result": False}
        assert kind is StrictTable or table.log == [("report", True)] * 3
        assert calls_of(world.replica(1).machine).state.exchange.failed == 0


async def test_the_line_continues_in_the_same_entry_after_a_large_result():
    async with two_nodes(Table, Account) as world:
        table, account = world.objects
        locked = await world.lock(step(table.report, 0), step(account.add, 1))
        waiting = []
        for arguments in ((len(ROWS),), (len(ROWS), False), (1,)):
            waiting.append(world.start(table.report, *arguments))
            await trio.sleep(0.1)
        with spying(ENCODING) as seen:
            await world.unlock(locked, *waiting)
        (large,), (unfit,), (small,) = waiting
        assert (large, type(unfit), small) == (ROWS, trioraft.ResultError, ROWS[:1])
        assert seen == {"encode_result": False}
        assert world.replica(1).machine.log == [("report", True)] * 4


@pytest.mark.parametrize("kind", [Table, StrictTable, Reloading])
async def test_each_step_has_the_result_of_its_turn(kind):
    async with two_nodes(kind, kind) as world:
        steps = [step(each) for table in world.objects for each in (table.grow, table.grow)]
        with spying(ENCODING) as seen:
            results = await world.client.atomically(*steps, step(world.objects[0].read))
            await trio.sleep(1)
        assert [*map(len, results)] == [6000, 12000, 6000, 12000, len(ROWS)]
        assert [len(world.replica(each).machine.rows) for each in (1, 2)] == [12000, 12000]
        assert seen == {"encode_result": kind is Reloading}


async def test_tasks_see_the_committed_state_while_the_result_of_a_step_is_encoded():
    async with two_nodes(Table) as world:
        (table,), machine = world.objects, world.replica(1).machine
        with spying(ENCODING, gate=(gate := Gate())):
            ended = world.start(world.client.atomically, step(table.grow), step(table.fail))
            await gate.reached.wait()
            assert machine.rows == []
            gate.set()
            await eventually(lambda: ended)
        assert (type(ended[0]), machine.rows) == (KeyError, [])


async def test_large_results_that_cannot_be_sent_abort_a_transaction():
    async with two_nodes(Table) as world:
        (table,) = world.objects
        with spying(ENCODING) as seen:
            with pytest.raises(trioraft.TransactionAbortedError, match="exceed"):
                await world.client.atomically(*[step(table.report)] * 12)
            with pytest.raises(trioraft.RaftError, match="result of Table.report"):
                await world.client.atomically(step(table.report, 6000, False), step(table.grow))
        assert seen == {"encode_result": False}
        assert vars(world.replica(1).machine) == {"rows": [], "log": []}


async def test_one_run_of_a_trial_encodes_few_medium_results(monkeypatch):
    encode, undo, counts = _replica.encode_result, _transactions.write_attributes, [0]

    def count(*arguments):
        counts[-1] += 1
        return encode(*arguments)

    async with two_nodes(Table) as world:
        monkeypatch.setattr(_replica, "encode_result", count)
        monkeypatch.setattr(
            _transactions, "write_attributes", lambda *a: counts.append(0) or undo(*a)
        )
        results = await world.client.atomically(*[step(world.objects[0].report, 1500)] * 12)
    assert [*results] == [ROWS[:1500]] * 12
    assert sum(counts) == 12
    assert max(counts) <= 3


async def test_steps_are_decoded_ahead_and_each_run_has_its_own_arguments():
    async with two_nodes(Table, Table) as world:
        first, second = world.objects
        items = [Item(number) for number in range(20_000)]
        locked = await world.lock(step(first.store, items), step(second.report, 0))
        waiting = world.start(world.client.atomically, step(first.report), step(first.report, 0))
        with spying((_methods, "decode_value"), (_body, "unpack_argument")) as seen:
            await world.unlock(locked, waiting)
            await restart(world, table := Table())  # runs the trial again, without a caller
            await eventually(lambda: len(table.log) == 3)
        assert table.log[0] == (19_999, True)
        assert seen == {"decode_value": False, "unpack_argument": False}


async def test_repeated_steps_do_not_count_in_the_comparison_of_a_replay(monkeypatch):
    async with two_nodes(Table) as world:
        (table,) = world.objects
        with pytest.raises(KeyError):
            await world.client.atomically(step(table.grow), step(table.grow), step(table.fail))
        await table.report(0)
        await trio.sleep(5)
        monkeypatch.setattr(_replica, "is_large", lambda _: False)
        monkeypatch.setattr(_transactions, "is_long", lambda _: False)
        await restart(world, again := Table())
        assert await again.report(0) == []
        assert len(again.log) == 2


async def test_a_node_checks_the_large_steps_of_a_client_off_the_loop():
    async with two_nodes(Table) as world:
        with spying((_methods, "decode_value")) as seen:
            await world.client.atomically(step(world.objects[0].store, [Item(1)] * 20_000))
        assert seen == {"decode_value": False}
