"""Replays a group's entries, and finds out which timers, messages and transaction steps they ran.

One entry of the exchange may run several method bodies, or none. What it ran is derived from a
replay on a fresh object, so the replicas need no hooks for it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import attrs

from ..._machine import ApplyContext
from ..._types import GroupId
from ...replicated import Body, Call, CallCodec, Replicated, calls_of, logged_bodies
from ...replicated.exchange import PREFIX, Exchange
from ...replicated.exchange._deferred import name_of
from ...replicated.exchange._transactions import Lock, Transactions
from ._history import Applied, History, advise, comparable, comparable_entry, describe


class Ending(NamedTuple):
    """The end of a transaction that had locked a group."""

    is_committed: bool
    entry: Applied
    answers: list[bytes]
    """The `comparable` results of the trial."""


@attrs.define
class Trace:
    """What the exchange has done in one group."""

    waited: list[Applied] = attrs.Factory(list)
    """The ordinary commands that had to wait in line, each with the entry in which it ran."""
    sent: list[tuple[GroupId | str, bytes]] = attrs.Factory(list)
    """The address and the deferred call of each message. A retry of a dead letter is a new one."""
    unconfirmed: int = 0
    """How many of them the group still has."""
    received: list[tuple[GroupId, Call]] = attrs.Factory(list)
    """The source and the call of each message."""
    returned: Counter[GroupId] = attrs.Factory(Counter)
    """How many of the received messages have failed, by source."""
    converts: bool = False
    """Whether the arguments of received messages may have been converted."""
    failed: int = 0
    """How many of the sent messages have failed."""
    timers: int = 0
    """How many timers have run."""
    endings: dict[int, Ending] = attrs.Factory(dict)
    """By the transaction's key."""
    locked_by: int | None = None
    """The key of the transaction that still has the lock."""


def replay_entry(history: History, machine: Replicated, entry: Applied) -> None:
    """Apply an entry to an object without a group, and check its result."""
    calls, call = calls_of(machine), entry.call
    level, calls.state.level = calls.state.level, entry.level
    if entry.lead is not None:
        calls.state.numbers.begin(entry.index)
        calls.state.numbers.lead = entry.lead
    if call.name.startswith(PREFIX):
        answer = comparable_entry(call, machine.apply(call, entry.context))
    else:
        body = logged_bodies(type(machine))[call.name, call.version]
        calls.replica.applied_name = call.name
        answer = comparable(calls.replica.run(body, call.arguments, entry.context))
    calls.state.level = level
    if answer != entry.answer:
        history.violate(
            "replicas equal",
            f"{entry}. A fresh object returns a different result: {advise(call.name)}",
        )


def trace_group(history: History, make: Callable[[], Replicated]) -> Trace:
    """Replay a group, and check its timers and locks on the way.

    Raises:
        PropertyViolation: a check failed.
    """
    tracer = _Tracer(make())
    for tracer.entry in history.entries():
        replay_entry(history, tracer.machine, tracer.entry)
        if tracer.violation is not None:
            history.violate(*tracer.violation)
    exchange = calls_of(tracer.machine).state.exchange
    lock = None if exchange is None else exchange.transactions.locked()
    tracer.trace.locked_by = None if lock is None else lock.key
    tracer.trace.unconfirmed = 0 if exchange is None else exchange.channels.backlog
    return tracer.trace


class _Tracer:
    """Observes the object of a replay."""

    entry: Applied

    def __init__(self, machine: Replicated) -> None:
        self.machine, self.trace = machine, Trace()
        self.violation: tuple[str, str] | None = None
        """Raised after the entry, because a method body could catch it."""
        self.is_in_line = True
        """Whether a body that an entry of the exchange runs is that of an ordinary command."""
        self.trial: list[bytes] = []
        self.expected: list[bytes] | None = None
        """During a commit, the results that its remaining commands had in the trial."""
        self.timers = Counter[tuple[float, bytes]]()
        self.names: dict[str, tuple[float, bytes]] = {}
        """The timers that should be pending, and the names of those that have one."""
        self.drafted: list[Callable[[], None]] = []
        """Notes about the timers and messages of a trial or a migration, which may be undone."""
        self._bodies = {body: key for key, body in logged_bodies(type(machine)).items()}
        replica: Any = calls_of(machine).replica
        self._run, self._begin = replica.run, replica.begin_exchange
        replica.run, replica.begin_exchange = self._run_and_note, self._begin_exchange

    def _begin_exchange(self) -> Exchange:
        exchange = self._begin()
        exchange.__class__, exchange.transactions.__class__ = _TracedExchange, _TracedTransactions
        exchange._tracer = exchange.transactions._tracer = self
        found: Exchange = exchange
        return found

    def _run_and_note(
        self, body: Body, arguments: dict[str, Any], context: ApplyContext | None, *rest: Any
    ) -> Any:
        answer = self._run(body, arguments, context, *rest)
        exchange = calls_of(self.machine).state.exchange
        if exchange is None or exchange.transactions.is_trial:
            return answer
        call, entry = Call(*self._bodies[body], arguments), self.entry
        shown = f"{describe(call.name, arguments, entry.secrets)}, in entry {entry.index},"
        if exchange.transactions.lock is not None:
            self.violation = "transactions are isolated", f"{shown} ran on a locked object"
        elif self.expected is not None:
            if not self.expected or self.expected.pop(0) != answer:
                text = f"{shown} returned a different result than in its trial: {advise(call.name)}"
                self.violation = "steps repeat their trial", text
        elif self.is_in_line and entry.call.name.startswith(PREFIX):
            self.trace.waited.append(attrs.evolve(entry, call=call, answer=comparable(answer)))
        return answer

    def run_uncalled(self, run: Callable[..., None], *arguments: Any) -> None:
        """Run a timer or a message, for which no client has a call."""
        self.is_in_line = False
        run(*arguments)
        self.is_in_line = True

    def note_timer(self, name: str | None, timer: tuple[float, bytes] | None) -> None:
        """Note that a timer was set, or that the one with this name was cancelled."""
        if name in self.names:
            self.timers[self.names.pop(name)] -= 1
        if timer is not None:
            self.timers[timer] += 1
            if name is not None:
                self.names[name] = timer


class _TracedExchange(Exchange):
    _tracer: _Tracer

    def send(
        self, command: str, target: GroupId | str, call: bytes, at: ApplyContext
    ) -> tuple[str, int]:
        place = super().send(command, target, call, at)
        self._once_kept(lambda: self._tracer.trace.sent.append((target, call)))
        return place

    def set_timer(self, command: str, name: str | None, due: float, call: bytes) -> None:
        super().set_timer(command, name, due, call)
        self._once_kept(lambda: self._tracer.note_timer(name, (due, call)))

    def cancel_timer(self, name: str) -> None:
        super().cancel_timer(name)
        self._once_kept(lambda: self._tracer.note_timer(name, None))

    def _once_kept(self, note: Callable[[], None]) -> None:
        if self._draft is None:
            note()
        else:
            self._tracer.drafted.append(note)

    def end_draft(self, *, is_kept: bool) -> None:
        super().end_draft(is_kept=is_kept)
        drafted, self._tracer.drafted = self._tracer.drafted, []
        for note in drafted if is_kept else ():
            note()

    def handle_failure(self, *arguments: Any, **options: Any) -> None:
        self._tracer.trace.failed += 1
        super().handle_failure(*arguments, **options)

    def retry(self, id: int, at: ApplyContext) -> bool:
        letter, is_retried = self.letters.get(id), super().retry(id, at)
        if letter is not None and is_retried:
            if letter.target is not None:
                self._tracer.trace.sent.append((letter.target, letter.call))
            elif letter.handled is None:
                self._tracer.note_timer(None, (at.time, letter.call))
        return is_retried

    def tell(self, target: GroupId, message: list[Any], at: ApplyContext) -> None:
        if message[0] == "failed" and not self._tracer.is_in_line:
            self._tracer.trace.returned[target] += 1
        super().tell(target, message, at)

    def _run_message(self, at: ApplyContext, source: GroupId, encoded: bytes, *rest: Any) -> None:
        self._tracer.trace.converts |= self._machine._trioraft.checks_arguments
        self._tracer.trace.received.append((source, CallCodec().decode(encoded)))
        self._tracer.run_uncalled(super()._run_message, at, source, encoded, *rest)

    def _run_timer(self, at: ApplyContext, id: str, *rest: Any) -> None:
        tracer, stored = self._tracer, self.timers.fired.get(id)
        if stored is not None and stored[3] is None:  # neither cancelled, nor an error handler
            due, name, call = stored[:3]
            if tracer.timers[due, call] < 1 or at.time < due:
                text = f"timer {name_of(call)}() ran early, twice or after it was cancelled"
                tracer.violation = "timers fire once", f"{text}:\n{tracer.entry}"
            tracer.timers[due, call] -= 1
            tracer.names.pop(name, None)
            tracer.trace.timers += 1
        tracer.run_uncalled(super()._run_timer, at, id, *rest)


class _TracedTransactions(Transactions):
    _tracer: _Tracer

    def _try(self, *arguments: Any, **options: Any) -> list[bytes]:
        self._tracer.trial = super()._try(*arguments, **options)
        return self._tracer.trial

    def _unlock(self, at: ApplyContext, lock: Lock, is_committed: bool) -> None:
        tracer = self._tracer
        steps = zip(lock.steps, tracer.trial, strict=True)
        tracer.expected = [answer for step, answer in steps if not self._is_query(step)]
        super()._unlock(at, lock, is_committed)
        before = tracer.trace.endings.get(lock.key)
        if (is_committed and tracer.expected) or (before is not None and before.is_committed):
            text = f"the steps of a transaction did not run exactly once:\n{tracer.entry}"
            tracer.violation = "transactions are atomic", text
        tracer.expected = None
        tracer.trace.endings[lock.key] = Ending(
            is_committed, tracer.entry, [*map(comparable, tracer.trial)]
        )
