"""The replicated class of the workloads.

Every command appends itself to its account's journal, and every call returns the length that the
journal had before it. That gives the checks the order of the writes, and the version of each read.
The first argument of each method is a *tag*, which identifies one step of one call.
"""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

from trioraft import Replicated, command, query
from trioraft.objects import SortedDict

OPENING_BALANCE: Final = 100
PAGE: Final = 2000
"""The most journal entries that one query returns."""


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
            raise RefusedError(tag, len(self.journal))
        self.balance -= amount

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
        """Do everything that an abort must undo, and raise. Only for transactions."""
        self.balance += 1
        self.context.send(target, Account.deposit, tag, 1)
        self.context.call_later(0, Account.ring, tag)
        self.context.cancel_timer("a")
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
            raise RefusedError(tag, position)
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

    # --- for the checks ---------------------------------------------------------------------------

    @query
    def entries(self, start: int):
        return [entry for _, entry in islice(self.journal.items_from(start), PAGE)]
