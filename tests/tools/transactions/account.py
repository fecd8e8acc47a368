"""The replicated classes of the workloads.

Every command appends itself to its account's journal, and every call returns the length that the
journal had before it. That gives the checks the order of the writes, and the version of each read.
The first argument of each method is a *tag*, which identifies one step of one call.
"""

from __future__ import annotations

from itertools import islice
from typing import Any, Final, NoReturn

from trioraft import Replicated, command, query
from trioraft.objects import Queue, SortedDict

OPENING_BALANCE: Final = 100
PAGE: Final = 2000
"""The most journal entries that one query returns."""
JOBS: Final = "jobs"
"""The name of the group of `Jobs`."""


class RefusedError(Exception):
    """The arguments are the tag, and the length of the journal before the step."""


class Account(Replicated):
    declared_errors = (RefusedError,)

    def __init__(self) -> None:
        self.balance = OPENING_BALANCE
        self.in_transit = 0
        """Wired out, minus received and refunded. Only the sum over all accounts has a meaning."""
        self.lists = SortedDict()
        self.journal = SortedDict()  # a trial copies it in constant time, unlike a list

    def _note(self, method: str, *args: Any) -> int:
        position = len(self.journal)
        self.journal[position] = method, args, self.context.index, self.context.time
        return position

    def _take(self, tag: str, amount: int) -> None:
        if amount > self.balance:
            self._refuse(tag, len(self.journal))
        self.balance -= amount

    def _refuse(self, tag: str, position: int) -> NoReturn:
        raise RefusedError(tag, position)

    def _spoil(self, tag: str, target: int | str) -> None:
        """Do everything that must be undone."""
        self.balance += 1
        self.context.send(target, Account.deposit, tag, 1)
        self.context.call_later(0, Account.ring, tag)
        self.context.cancel_timer("a")

    # --- the bank ---------------------------------------------------------------------------------

    @command
    def withdraw(self, tag: str, amount: int):
        self._take(tag, amount)
        return self._note("withdraw", tag, amount), self.balance

    @command
    def deposit(self, tag: str, amount: int):
        self.balance += amount
        return self._note("deposit", tag, amount), self.balance

    @query
    def audit(self, tag: str):
        return len(self.journal), (self.balance, self.in_transit)

    @command
    def fail(self, tag: str, target: str):
        """Raise after changes. Only for transactions and strict accounts."""
        self._spoil(tag, target)
        raise RefusedError(tag, self._note("fail", tag, target))

    # --- list-append ------------------------------------------------------------------------------

    @command
    def append(self, tag: str, key: str):
        self.lists[key] = (*self.lists.get(key, ()), tag)
        return self._note("append", tag, key), self.lists[key]

    @query
    def read(self, tag: str, key: str):
        return len(self.journal), self.lists.get(key, ())

    @query(level="follower")
    def read_nearby(self, tag: str, key: str):
        return len(self.journal), self.lists.get(key, ())

    # --- messages ---------------------------------------------------------------------------------

    @command
    def wire(self, tag: str, amount: int, source: str, target: str, is_welcome: bool):
        self._take(tag, amount)
        self.in_transit += amount
        sent = self.context.send(target, Account.receive, tag, amount, source, is_welcome)
        sent.on_error(Account.refund, tag, amount)
        return self._note("wire", tag, amount, source, target, is_welcome), self.balance

    @command
    def receive(self, tag: str, amount: int, source: str, is_welcome: bool):
        position = self._note("receive", tag, amount, source, is_welcome)
        if not is_welcome:
            self._refuse(tag, position)
        self.balance += amount
        self.in_transit -= amount

    @command
    def refund(self, tag: str, amount: int):
        self.balance += amount
        self.in_transit -= amount
        self._note("refund", tag, amount, self.context.failure.class_name)

    # --- timers -----------------------------------------------------------------------------------

    @command
    def remind(self, tag: str, name: str | None, delay: float):
        if name is None:
            self.context.call_later(delay, Account.ring, tag)
        else:
            self.context.set_timer(name, delay, Account.ring, tag)
        return self._note("remind", tag, name, delay), None

    @command
    def forget(self, tag: str, name: str):
        self.context.cancel_timer(name)
        return self._note("forget", tag, name), None

    @command
    def ring(self, tag: str):
        self._note("ring", tag)

    # --- work without an error handler ------------------------------------------------------------

    @command
    def post(self, tag: str, target: str):
        self.context.send(target, Account.work, tag)
        return self._note("post", tag, target), None

    @command
    def defer(self, tag: str, delay: float):
        self.context.call_later(delay, Account.work, tag)
        return self._note("defer", tag, delay), None

    @command
    def work(self, tag: str):
        """Fail in two of three attempts."""
        succeeds = self.context.index % 3 == 0
        position = self._note("work", tag, succeeds)
        if not succeeds:
            self._refuse(tag, position)

    @command
    def enqueue(self, tag: str, count: int):
        for number in range(count):
            self.context.send(JOBS, Queue.put, f"{tag}/{number}")
        return self._note("enqueue", tag, count), None

    # --- for the checks ---------------------------------------------------------------------------

    @query
    def entries(self, start: int):
        return [entry for _, entry in islice(self.journal.items_from(start), PAGE)]


class StrictAccount(Account, strict=True):
    """Each of its errors comes after changes."""

    def _refuse(self, tag: str, position: int) -> NoReturn:
        self._spoil(tag, self.context.group_id)
        self._note("fail", tag, "")
        super()._refuse(tag, position)


class Jobs(Queue):
    def __init__(self) -> None:
        super().__init__(size=2, attempts=1000)
