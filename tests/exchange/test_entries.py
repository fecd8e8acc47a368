"""The entries of the exchange, applied by hand."""

import pytest

import trioraft
from trioraft import command, query

from .kit import Group


class Account(trioraft.Replicated):
    declared_errors = (ValueError,)

    def __init__(self):
        self.balance, self.indexes, self.failures = 10, [], []

    @command
    def add(self, amount: int) -> int:
        self.indexes.append(self.context.index)
        self.balance += amount
        if self.balance < 0:
            raise ValueError("overdrawn")
        return self.balance

    @command
    def pay(self, to: int, amount: int) -> None:
        self.context.send(to, Account.add, amount).on_error(Account.note, amount)

    @command
    def note(self, amount: int) -> None:
        self.failures.append((amount, *self.context.failure))

    @command
    def add_later(self, name: str, delay: float, amount: int) -> None:
        self.context.set_timer(name, delay, Account.add, amount)

    @query
    def get(self) -> int:
        return self.balance


@pytest.fixture
def groups():
    return Group(1, Account), Group(2, Account)


def test_messages_are_applied_once_and_in_order(groups):
    one, two = groups
    one.call("pay", 2, 5)
    one.call("pay", 2, -15)
    first, second = one.deliveries(two)
    assert [two.entry("deliver", **each)[0] for each in (second, first, first, second)] == [
        *(0, 1, 1, 2)
    ]
    assert two.machine.balance == 0


def test_a_failure_reaches_the_handler(groups):
    one, two = groups
    one.call("pay", 2, -11)
    one.deliver(two)
    two.deliver(one)
    one.fire()
    assert one.machine.failures == [(-11, "ValueError", "overdrawn")]


def test_a_timer_is_replaced_and_never_early(groups):
    one, _ = groups
    one.call("add_later", "bonus", 5, 1)
    one.call("add_later", "bonus", 9, 2)
    for seconds, balance in ((8, 10), (1, 12), (100, 12)):
        one.time += seconds
        one.fire()
        assert one.machine.balance == balance


@pytest.mark.parametrize(("amount", "balances"), [(-4, (15, 6)), (-11, (10, 10))])
def test_all_steps_happen_or_none(groups, amount, balances):
    one, two = groups
    one.begin(7, (one, "add", 2), (one, "add", 3), (two, "add", amount))
    one.entry("tick")
    one.deliver(two)
    assert (one.machine.balance, two.machine.balance) == (10, 10)
    with pytest.raises(trioraft.VersionError, match="locked"):
        one.call("add", 1)
    two.deliver(one)
    one.deliver(two)
    assert (one.machine.balance, two.machine.balance) == balances
    one.call("add", 0)
    two.call("add", 0)
    assert one.machine.indexes == sorted({*one.machine.indexes})
