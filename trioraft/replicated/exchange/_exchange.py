"""`Exchange`: an object's timers, channels and transactions, and the line in front of the object.

Messages, due timers and transactions join one line, and run in its order. A transaction that has
voted *locks* the object, and the line waits. An ordinary command runs only if the line is empty and
the object is not locked; otherwise its caller puts it in line.

Several calls may run in one entry, but `ApplyContext.index` must increase strictly. So a call gets
the index of the entry that put it in line, or the next unused one. If that would be ahead of the
log, it waits for a ``tick`` entry. In a group with call numbers, it takes the next one at once.

**Backlogs** are limited in three stages, by how many times the limit they hold. The first two only
affect commands that have added to that backlog before, and reject them before their bodies run:

1. Commands and transactions get `BusyError`.
2. Messages fail with `BusyError`, and timers wait for room in the channels. A message never waits
   for room, or two groups that send to each other could block each other forever.
3. `send` and `set_timer` raise `BusyError` in the body.

In a strict group, a dead letter stays in the backlog that it came from.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

from ..._errors import BusyError, WireError, repr_of
from ..._features import EXCHANGE_LEVEL, LETTERS_LEVEL
from ..._machine import ApplyContext
from ..._types import GroupId, Index
from ...group import LONG_BYTES, Postponed
from ...wire import decode_value, encode_value
from .._methods import UPGRADE, Call, CallCodec
from .._results import encode_library_error, encode_locked, is_refusal
from .._state import from_records, to_records
from .._walks import run_then
from ..values import SortedDict, freeze_attributes
from ._channels import LIBRARY, USER, Channels
from ._deferred import MessageFailure, failure_in
from ._letters import DeadLetter, DeadLetters, is_return_address, return_address_in
from ._timers import Timer, Timers
from ._transactions import Transactions

if TYPE_CHECKING:
    from .._body import Body
    from .._replicated import Replicated

# NB: entries depend on these values, so changing one requires a new feature level.
MESSAGES_MAX: Final = 10_000
TIMERS_MAX: Final = 100_000
BACKLOG_BYTES_MAX: Final = 32 << 20
LINE_MAX: Final = 1000
LINE_BYTES_MAX: Final = 64 << 20
"""Messages and timers may fill half of the line, so that they do not crowd out callers."""
_RUNS_MAX: Final = 100
"""The most items of the line that one entry runs."""
_FAILURES_KEPT: Final = 20

_PARTS: Final = ("channels", "timers", "transactions", "letters")
_UNCOMPARED: Final = frozenset(
    f"trioraft.{name}"
    for name in (
        *("failures", "channels.backlog_bytes", "timers.size", "transactions.outcomes"),
        *("transactions.outcome_bytes", "transactions.emptied"),
        *("letters.message_bytes", "letters.timer_bytes"),
    )
)
_COMPARED_IN_PART: Final = {
    "trioraft.channels.messages": 3,
    "trioraft.timers.waiting": 2,
    "trioraft.timers.fired": 2,
    "trioraft.letters.letters": 3,
}
"""How many fields of each `Message`, `Timer` and `DeadLetter` are compared."""
_ADDED: Final = ("trioraft.letters.", "trioraft.transactions.unavailable")
"""The state of `LETTERS_LEVEL`. It is left out while it is empty, so that snapshots and digests
equal those of earlier releases.
"""


class Exchange:
    """Attributes without an underscore are replicated state, here and in the `_PARTS`."""

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine
        self._failure: MessageFailure | None = None
        self._draft: tuple[Channels, Timers] | None = None
        self._applying: Index = 0
        self._runs = 0
        """How many more items of the line the current entry may run."""
        self._result_bytes = 0
        """The size of their results so far. It only decides which thread runs the others."""
        self.channels, self.timers, self.letters = Channels(), Timers(), DeadLetters()
        self.transactions = Transactions(self, machine)
        self.line: SortedDict[Index, tuple[Any, ...]] = SortedDict()
        """Items by the index of the entry that added them. Each starts with its kind."""
        self.line_bytes = 0
        self.upgrade_index: Index = 0
        """The index at which the latest upgrade joined the line."""
        self.last_index: Index = 0
        """The highest index that a call from the line has had."""
        self.senders: dict[str, None] = {}
        self.setters: dict[str, None] = {}
        """The commands that have ever sent a message, or set a timer or an error handler."""
        self.holds: dict[int, float] = {}
        """The backups that hold up deliveries, with the log time at which each hold expires."""
        self.draining_until = 0.0
        """The log time until which transactions are aborted, because the group is being deleted."""
        self.failed = 0
        self.failures: tuple[tuple[float, str, str, str], ...] = ()
        """The count and the latest of the failures without a handler: time, call, class, text."""

    # --- for method bodies ------------------------------------------------------------------------

    @property
    def failure(self) -> MessageFailure | None:
        """The failure that the running error handler is called for."""
        return self._failure

    def send(
        self, command: str, target: GroupId | str, call: bytes, at: ApplyContext
    ) -> tuple[str, int]:
        """Add a message for the running command, and return its channel and number."""
        channels, _ = self._writable()
        self._check_room("messages", self._load_of_channels(channels))
        self._note(self.senders, command)
        return channels.append(USER, target, encode_value(["call", call, None]), self._in_log(at))

    def _in_log(self, at: ApplyContext) -> ApplyContext:
        """Replace a call number, or the entry with that index could repeat a channel's birth."""
        index = self._machine._trioraft.state.numbers.entry
        return at._replace(index=index) if index else at

    def set_handler(self, command: str, key: str, number: int, handler: bytes) -> None:
        """Give a message of the running command its error handler, which may become a timer."""
        channels, _ = self._writable()
        self._note(self.setters, command)
        kind, call, _ = decode_value(next(channels.pending(key, number - 1)).payload)
        channels.amend(key, number, encode_value([kind, call, handler]))

    def set_timer(self, command: str, name: str | None, due: float, call: bytes) -> None:
        _, timers = self._writable()
        self._check_room("timers", self._load_of_timers(timers))
        self._note(self.setters, command)
        timers.add(Timer(due, name, call, None))

    def cancel_timer(self, name: str) -> None:
        self._writable()[1].cancel(name)

    def _writable(self) -> tuple[Channels, Timers]:
        """Return what the running body changes. A trial, a migration or a strict command may be
        undone, so it gets a *draft*, which nothing else can see.
        """
        replica = self._machine._trioraft.replica
        if not (self.transactions.is_trial or replica.migrating_from or replica.journal):
            return self.channels, self.timers
        self._draft = self._draft or (self.channels.copy(), self.timers.copy())
        return self._draft

    def end_draft(self, *, is_kept: bool) -> None:
        """Keep or drop the messages and timers of a draft."""
        draft, self._draft = self._draft, None
        if is_kept and draft is not None:
            vars(self.channels).update(vars(draft[0]))
            vars(self.timers).update(vars(draft[1]))

    def _note(self, commands: dict[str, None], command: str) -> None:
        if self._draft is None:
            commands[command] = None
        elif (replica := self._machine._trioraft.replica).journal and not replica.migrating_from:
            replica.journal.on_keep.append(partial(commands.setdefault, command))

    def _check_room(self, what: str, load: float) -> None:
        if load >= 3 and not self.transactions.is_committing:  # a commit must match its trial
            error = BusyError(f"this group has too many pending {what}: retry later")
            self.transactions.fail_trial(error)
            raise error

    # --- backlogs ---------------------------------------------------------------------------------

    @property
    def messages_load(self) -> float:
        return self._load_of_channels(self.channels)

    @property
    def timers_load(self) -> float:
        return self._load_of_timers(self.timers)

    @property
    def counts_letters(self) -> bool:
        """Whether dead letters count towards the backlogs, instead of having their own limits."""
        return self._machine._trioraft.state.is_strict

    def _load_of_channels(self, channels: Channels) -> float:
        count, size = channels.backlog, channels.backlog_bytes
        if self.counts_letters:
            count, size = count + self.letters.messages, size + self.letters.message_bytes
        return max(count / MESSAGES_MAX, size / BACKLOG_BYTES_MAX)

    def _load_of_timers(self, timers: Timers) -> float:
        count, size = len(timers), timers.size
        if self.counts_letters:
            count, size = count + self.letters.timers, size + self.letters.timer_bytes
        return max(count / TIMERS_MAX, size / BACKLOG_BYTES_MAX)

    def overload(self, call: Call, stage: int, *, of_timers: bool = True) -> BusyError | None:
        """Return the error for a call that may add to a backlog which has reached `stage`."""
        if call.name in self.senders and self.messages_load >= stage:
            backlog, advice = f"{self.channels.backlog} undelivered messages", "check their targets"
            dead = self.letters.messages
        elif of_timers and call.name in self.setters and self.timers_load >= stage:
            backlog, advice = f"{len(self.timers)} pending timers", "cancel some"
            dead = self.letters.timers
        else:
            return None
        if dead and self.counts_letters:
            backlog += f" and {dead} dead letters"
            advice += ", or resolve those with `trioraft dead-letters`"
        return BusyError(
            f"the group has {backlog}, so {call.name}() did not run: retry later, or {advice}"
        )

    def refusal(self, call: Call) -> bytes | None:
        """Return the result of an ordinary command that must not run now, or else None."""
        if self.line or self.transactions.lock is not None:
            return encode_locked()
        error = self.overload(call, 1)
        return None if error is None else encode_library_error(error)

    # --- the line ---------------------------------------------------------------------------------

    @property
    def has_room(self) -> bool:
        """Whether a message or a timer may join the line. Behind an upgrade, it would run with a
        body that was chosen for the version before.
        """
        return self.line_load < 0.5 and self.upgrade_index not in self.line

    @property
    def line_load(self) -> float:
        return max(len(self.line) / LINE_MAX, self.line_bytes / LINE_BYTES_MAX)

    def awaits_room(self, call: Call, handler: bytes | None, ahead: int = 0) -> bool:
        """Whether a message has to wait at its sender, because it would find a `Queue` full. Each
        call that runs before it may take one place.

        Args:
            ahead: the number of such calls that are not in line yet.
        """
        if not self.has_letters or not (handler is None or is_return_address(handler)):
            return False
        queue: Any = self._machine
        if not is_queue(queue) or (room := queue._trioraft_room(self._body_of(call))) is None:
            return False
        lock, items = self.transactions.locked(), self.line.items_from()
        ahead += sum(len(item[1]) if item[0] == "steps" else 1 for _, item in items)
        return int(room) <= ahead + (len(lock.steps) if lock else 0)

    def is_outdated(self, call: Call) -> bool:
        """Whether a migration has retired a call's body since it was resolved."""
        machine, body = self._machine, self._body_of(call)
        retired = None if body is None else machine._trioraft_migrations.retired.get(body)
        return retired is not None and retired <= machine._trioraft.state.version

    def _body_of(self, call: Call) -> Body | None:
        method = self._machine._trioraft_methods.get(call.name)
        return None if method is None else method.bodies.get(call.version)

    def join(self, at: ApplyContext, *item: Any) -> None:
        """Add an item to the line. An entry can add only one."""
        self.line[at.index] = item
        self.line_bytes += _bytes_in(item)
        if item[0] == "steps" and CallCodec().decode(item[1][0]).name == UPGRADE:
            self.upgrade_index = at.index

    def leave(self, joined: Index) -> None:
        self.line_bytes -= _bytes_in(self.line.pop(joined))

    @property
    def applying(self) -> Index:
        """The index of the entry that runs a call from the line or commits one, or else 0."""
        return self._applying

    @contextmanager
    def applying_entry(self, at: ApplyContext, runs: int = _RUNS_MAX) -> Iterator[None]:
        """Wrap an entry of this package, and let the line advance after it."""
        self._applying, self._runs, self._result_bytes = at.index, runs, 0
        try:
            yield
            self.advance(at)
        finally:
            self._applying = 0

    @property
    def needs_tick(self) -> bool:
        """Whether the line only waits for another entry."""
        return bool(self.line) and self.transactions.lock is None

    def begin_numbers(self, at: ApplyContext) -> None:
        """Let the line run without waiting for log indexes, for good."""
        self._machine._trioraft.state.numbers.begin(at.index)

    def advance(self, at: ApplyContext) -> None:
        """Run items from the front of the line, as long as they can.

        Raises:
            Postponed: a result is large, or all are together. Resuming finishes the current item,
                and runs the others.
        """
        while self._runs:
            is_long = (
                self._result_bytes > LONG_BYTES and self._machine._trioraft.replica.may_postpone
            )
            if is_long and self.needs_tick:
                raise Postponed(partial(self._resume, lambda: None, at))
            self._runs -= 1
            if self.transactions.lock is not None or (first := self.line.first()) is None:
                return
            joined, (kind, *item) = first
            index, count = max(joined, self.last_index + 1), len(item[0]) if kind == "steps" else 1
            if (numbers := self._machine._trioraft.state.numbers).is_used:
                index = numbers.take(count)
            elif index + count - 1 > at.index:
                return
            self.leave(joined)
            self.last_index, turn = index + count - 1, at._replace(index=index)
            try:
                if kind == "steps":
                    self.transactions.prepare(turn, at, *item)
                elif kind == "message":
                    self._run_message(turn, *item)
                else:
                    self._run_timer(turn, *item)
            except Postponed as postponed:
                raise Postponed(partial(self._resume, postponed.resume, at)) from None

    def count_result(self, result: bytes) -> None:
        """Take note of an encoded result of the current entry."""
        self._result_bytes += len(result)

    def _resume(self, finish_item: Any, at: ApplyContext) -> None:
        with self.applying_entry(at, self._runs):
            finish_item()

    def _run_message(
        self, at: ApplyContext, source: GroupId, encoded: bytes, handler: bytes | None
    ) -> None:
        call = CallCodec().decode(encoded)

        def fail(failure: MessageFailure, has_started: bool) -> None:
            returned = handler
            if self.has_letters and (address := return_address_in(handler)) is not None:
                deferred = encode_value([call.name, [], call.arguments])
                returned = address._replace(call=deferred, has_started=has_started).encode()
            self.tell(source, ["failed", call.name, returned, *failure], at)

        if (error := self.overload(call, 2)) is not None:
            fail(MessageFailure.of(error), False)
        else:
            self._run(call, at, fail)

    def _run_timer(self, at: ApplyContext, id: str, encoded: bytes) -> None:
        if (timer := self.timers.remove(id)) is None:
            return
        self._failure = timer.failure and MessageFailure(*timer.failure)
        try:
            self._run(CallCodec().decode(encoded), at, partial(self.fail_timer, at, timer))
        finally:
            self._failure = None

    def _run(
        self, call: Call, at: ApplyContext, fail: Callable[[MessageFailure, bool], None]
    ) -> None:
        """Run a timer or a message. `fail` is also told whether it may have left changes."""
        machine = self._machine

        def finish(answer: bytes) -> None:
            self.count_result(answer)
            if (failure := failure_in(answer)) is not None:
                has_started = is_refusal(answer) and not machine._trioraft.state.is_strict
                body = self._body_of(call)
                fail(failure, has_started and not (body and body.is_built_in))

        run_then(partial(machine._trioraft_apply, call, at), finish)

    # --- failures ---------------------------------------------------------------------------------

    @property
    def has_letters(self) -> bool:
        """Whether the group is at `LETTERS_LEVEL`."""
        return self._machine._trioraft.state.level >= LETTERS_LEVEL

    def tell(self, target: GroupId, message: list[Any], at: ApplyContext) -> None:
        """Send a message of the library."""
        self.channels.append(LIBRARY, target, encode_value(message), self._in_log(at))

    def handle_failure(
        self, what: str, handler: bytes | None, failure: MessageFailure, at: ApplyContext
    ) -> None:
        """Schedule the error handler of a message, or keep it as a dead letter if it has none."""
        reason = failure.class_name, failure.text
        if handler is not None and not (self.has_letters and is_return_address(handler)):
            self.timers.add(Timer(at.time, None, handler, reason))
            return
        self.record_failure(what, failure, at)
        if (address := return_address_in(handler)) is not None and address.call is not None:
            letter = DeadLetter(
                at.time, address.target, None, address.has_started, address.call, reason
            )
            self.letters.add(letter, may_drop=not self.counts_letters)

    def fail_timer(
        self, at: ApplyContext, timer: Timer, failure: MessageFailure, has_started: bool
    ) -> None:
        """Keep a timer that has been removed as a dead letter."""
        self.record_failure(timer.describe(), failure, at)
        if self.has_letters:
            reason = failure.class_name, failure.text
            letter = DeadLetter(
                at.time, None, timer.name, has_started, timer.call, reason, timer.failure
            )
            self.letters.add(letter, may_drop=not self.counts_letters)

    def retry(self, id: int, at: ApplyContext) -> bool:
        """Make a dead letter a timer or a message again. Return False if there is no such letter,
        or if it would overfill a backlog that it is not part of.
        """
        if (letter := self.letters.get(id)) is None:
            return False
        load = self.timers_load if letter.target is None else self.messages_load
        if load >= 1 and not self.counts_letters:
            return False
        self.letters.remove(id)
        if letter.target is None:  # without its name, or it would replace a newer timer
            self.timers.add(Timer(at.time, None, letter.call, letter.handled))
        else:
            self.channels.append(USER, letter.target, encode_value(["call", letter.call, None]), at)
        return True

    def record_failure(self, what: str, failure: MessageFailure, at: ApplyContext) -> None:
        self.failed += 1
        self.failures = (*self.failures, (at.time, what, *failure))[-_FAILURES_KEPT:]

    # --- snapshots --------------------------------------------------------------------------------

    def _holders(self) -> Iterator[tuple[str, Any]]:
        yield "trioraft.", self
        for name in _PARTS:
            yield f"trioraft.{name}.", getattr(self, name)

    @property
    def has_added_state(self) -> bool:
        """Whether a snapshot has state that releases below `LETTERS_LEVEL` do not know."""
        return bool(self.letters.created or self.transactions.unavailable)

    def freeze(self) -> dict[str, Any]:
        """Return a copy of the state, as attributes whose names cannot be those of an object."""
        state = {
            prefix + name: value
            for prefix, holder in self._holders()
            for name, value in vars(holder).items()
            if not name.startswith("_") and not (holder is self and name in _PARTS)
            if value or not (prefix + name).startswith(_ADDED)
        }
        return freeze_attributes(state, "the library")

    @staticmethod
    def comparable(frozen: dict[str, Any]) -> dict[str, Any]:
        """Return the part of a result of `freeze` that is equal on all replicas. Results, error
        texts and packed arguments are not, because they may differ between releases of a class.
        """
        state = {name: value for name, value in frozen.items() if name not in _UNCOMPARED}
        for name, length in _COMPARED_IN_PART.items():
            if (items := state.get(name)) is not None:
                state[name] = SortedDict((key, item[:length]) for key, item in items.items_from())
        if (lock := state["trioraft.transactions.lock"]) is not None:
            state["trioraft.transactions.lock"] = (*lock[:-1], len(lock[-1]))
        return state

    @staticmethod
    def records(frozen: dict[str, Any]) -> Iterator[Any]:
        """Yield the snapshot records of a result of `freeze`, and an empty one to end them."""
        yield from to_records(frozen, Exchange, EXCHANGE_LEVEL)
        yield []

    def load(self, records: Iterator[Any]) -> None:
        """Take the state from the output of `records`, which other records may follow."""
        holders = dict(self._holders())
        for name, value in from_records(takewhile(bool, records)).items():
            prefix, _, attribute = name.rpartition(".")
            holder = holders.get(f"{prefix}.")
            if holder is None or attribute not in vars(holder):
                raise WireError(f"the snapshot has unknown state of the library: {repr_of(name)}")
            setattr(holder, attribute, value)
        try:
            for part in (self.channels, self.timers, self.letters):
                part.reindex()
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise WireError("the snapshot has a malformed timer, message or dead letter") from error


def is_queue(machine: Replicated) -> bool:
    """Whether an object is a `Queue`, which this package cannot import."""
    return hasattr(type(machine), "_trioraft_room")


def _bytes_in(item: Any) -> int:
    """Return the size of the encoded calls in an item of the line."""
    if type(item) is tuple:
        return sum(map(_bytes_in, item))
    return len(item) if type(item) is bytes else 0
