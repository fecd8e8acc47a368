"""`Exchange`: an object's timers, channels and transactions, and the line in front of the object.

Messages, due timers and transactions join one line, and run in its order. A transaction that has
voted *locks* the object, and the line waits. An ordinary command runs only if the line is empty and
the object is not locked; otherwise its caller puts it in line.

Several calls may run in one entry, but `ApplyContext.index` must increase strictly. So a call gets
the index of the entry that put it in line, or the next unused one. If that would be ahead of the
log, it waits for a ``tick`` entry.

**Backlogs** are limited in three stages, by how many times the limit they hold. The first two only
affect methods that have added to that backlog before, and reject them before their bodies run:

1. Commands and transactions get `BusyError`.
2. Messages fail with `BusyError`, and timers wait for room in the channels. A message never waits
   for room, or two groups that send to each other could block each other forever.
3. `send` and `set_timer` raise `BusyError` in the body.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

from ..._errors import BusyError, ConfigError, VersionError
from ..._machine import ApplyContext, StateMachine
from ..._types import GroupId, Index
from ...wire import decode_value, encode_value
from .._freezing import freeze_attributes
from .._methods import Call, CallCodec
from .._results import encode_library_error, encode_locked
from .._state import from_records, to_records
from .._values import SortedDict
from ._channels import LIBRARY, USER, Channels
from ._deferred import Failure, failure_in, name_of
from ._timers import Timer, Timers
from ._transactions import Transactions

if TYPE_CHECKING:
    from .._replicated import Replicated

EXCHANGE_LEVEL: Final = 4

# NB: entries depend on these values, so changing one requires a new feature level.
MESSAGES_MAX: Final = 10_000
TIMERS_MAX: Final = 100_000
BACKLOG_BYTES_MAX: Final = 32 << 20
LINE_MAX: Final = 1000
_RUNS_MAX: Final = 100
"""The most items of the line that one entry runs."""
_FAILURES_KEPT: Final = 20

_PARTS: Final = ("channels", "timers", "transactions")


def check_takes_part(machine: Replicated) -> None:
    """Raise `ConfigError` if an object's class stores its own state."""
    if type(machine).store_state is not StateMachine.store_state:
        raise ConfigError(
            f"{type(machine).__name__} stores its own state, so it cannot use timers, messages or"
            " transactions across groups: use a class with attributes, or call it directly"
        )


def check_exchange(machine: Replicated) -> None:
    """Check that an object can have an exchange.

    Raises:
        ConfigError: it stores its own state.
        VersionError: its group's feature level is too low.
    """
    check_takes_part(machine)
    if (level := machine._trioraft.level) < EXCHANGE_LEVEL:
        raise VersionError(
            f"timers, messages and transactions need feature level {EXCHANGE_LEVEL}, and the group"
            f" is at level {level}: start or upgrade all its members"
        )


class Exchange:
    """Attributes without an underscore are replicated state, here and in the `_PARTS`."""

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine
        self._failure: Failure | None = None
        self.channels, self.timers = Channels(), Timers()
        self.transactions = Transactions(self, machine)
        self.line: SortedDict[Index, tuple[Any, ...]] = SortedDict()
        """Items by the index of the entry that added them. Each starts with its kind."""
        self.last_index: Index = 0
        """The highest index that a call from the line has had."""
        self.senders: dict[str, None] = {}
        self.setters: dict[str, None] = {}
        """The method bodies that have ever sent a message, or set a timer."""
        self.holds: dict[int, float] = {}
        """The backups that hold up deliveries, with the log time at which each hold expires."""
        self.failed = 0
        self.failures: tuple[tuple[float, str, str, str], ...] = ()
        """The count and the latest of the failures without a handler: time, call, class, text."""

    # --- for method bodies ------------------------------------------------------------------------

    @property
    def failure(self) -> Failure | None:
        """The failure that the running error handler is called for."""
        return self._failure

    def send(
        self, body: str, target: GroupId | str, call: bytes, at: ApplyContext
    ) -> tuple[str, int] | None:
        """Add a message. Return its channel and number, or None in a trial."""
        self._check_room("messages", self._messages_load)
        if self.transactions.is_trial:
            return None
        self.senders[body] = None
        return self.channels.append(USER, target, encode_value(["call", call, None]), at)

    def set_handler(self, key: str, number: int, handler: bytes) -> None:
        """Give a message of the running command its error handler."""
        kind, call, _ = decode_value(next(self.channels.pending(key, number - 1)).payload)
        self.channels.amend(key, number, encode_value([kind, call, handler]))

    def set_timer(self, body: str, name: str | None, due: float, call: bytes) -> None:
        self._check_room("timers", self._timers_load)
        if not self.transactions.is_trial:
            self.setters[body] = None
            self.timers.add(Timer(due, name, call, None))

    def cancel_timer(self, name: str) -> None:
        if not self.transactions.is_trial:
            self.timers.cancel(name)

    def _check_room(self, what: str, load: float) -> None:
        if load >= 3 and not self.transactions.is_committing:  # a commit must match its trial
            raise BusyError(f"this group has too many pending {what}")

    # --- backlogs ---------------------------------------------------------------------------------

    @property
    def _messages_load(self) -> float:
        channels = self.channels
        return max(channels.backlog / MESSAGES_MAX, channels.backlog_bytes / BACKLOG_BYTES_MAX)

    @property
    def _timers_load(self) -> float:
        return max(len(self.timers) / TIMERS_MAX, self.timers.size / BACKLOG_BYTES_MAX)

    def overload(self, call: Call, stage: int, *, of_timers: bool = True) -> BusyError | None:
        """Return the error for a call that may add to a backlog which has reached `stage`."""
        too_many_messages = self._messages_load >= stage
        too_many_timers = of_timers and self._timers_load >= stage
        if not (too_many_messages or too_many_timers):
            return None
        method = self._machine._trioraft_methods.get(call.name)
        body = method and method.bodies.get(call.version)
        name = body.function.__name__ if body else ""
        if too_many_messages and name in self.senders:
            backlog, advice = f"{self.channels.backlog} undelivered messages", "check their targets"
        elif too_many_timers and name in self.setters:
            backlog, advice = f"{len(self.timers)} pending timers", "cancel some"
        else:
            return None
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
        return len(self.line) < LINE_MAX

    @property
    def needs_tick(self) -> bool:
        """Whether the line only waits for another entry."""
        return bool(self.line) and self.transactions.lock is None

    def advance(self, at: ApplyContext) -> None:
        """Run items from the front of the line. Called at the end of each entry of this package."""
        for _ in range(_RUNS_MAX):
            if self.transactions.lock is not None or (first := self.line.first()) is None:
                return
            joined, (kind, *item) = first
            index, count = max(joined, self.last_index + 1), len(item[0]) if kind == "steps" else 1
            if index + count - 1 > at.index:
                return
            del self.line[joined]
            self.last_index, turn = index + count - 1, at._replace(index=index)
            if kind == "steps":
                self.transactions.prepare(turn, at, *item)
            elif kind == "message":
                self._run_message(turn, *item)
            else:
                self._run_timer(turn, *item)

    def _run_message(
        self, at: ApplyContext, source: GroupId, encoded: bytes, handler: bytes | None
    ) -> None:
        call = CallCodec().decode(encoded)
        if (error := self.overload(call, 2)) is not None:
            failure: Failure | None = Failure.of(error)
        else:
            failure = failure_in(self._machine._trioraft_apply(call, at))
        if failure is not None:
            self.tell(source, ["failed", call.name, handler, *failure], at)

    def _run_timer(self, at: ApplyContext, id: str, encoded: bytes) -> None:
        if (timer := self.timers.remove(id)) is None:
            return
        self._failure = timer.failure and Failure(*timer.failure)
        try:
            answer = self._machine._trioraft_apply(CallCodec().decode(encoded), at)
        finally:
            self._failure = None
        if (failure := failure_in(answer)) is not None:
            self.record_failure(f"timer {name_of(timer.call)}()", failure, at)

    # --- failures ---------------------------------------------------------------------------------

    def tell(self, target: GroupId, message: list[Any], at: ApplyContext) -> None:
        """Send a message of the library."""
        self.channels.append(LIBRARY, target, encode_value(message), at)

    def handle_failure(
        self, what: str, handler: bytes | None, failure: Failure, at: ApplyContext
    ) -> None:
        """Schedule the error handler of a message, or record the failure if it has none."""
        if handler is None:
            self.record_failure(what, failure, at)
        else:
            self.timers.add(Timer(at.time, None, handler, (failure.class_name, failure.text)))

    def record_failure(self, what: str, failure: Failure, at: ApplyContext) -> None:
        self.failed += 1
        self.failures = (*self.failures, (at.time, what, *failure))[-_FAILURES_KEPT:]

    # --- snapshots --------------------------------------------------------------------------------

    def _holders(self) -> Iterator[tuple[str, Any]]:
        yield "trioraft.", self
        for name in _PARTS:
            yield f"trioraft.{name}.", getattr(self, name)

    def freeze(self) -> dict[str, Any]:
        """Return a copy of the state, as attributes whose names cannot be those of an object."""
        state = {
            prefix + name: value
            for prefix, holder in self._holders()
            for name, value in vars(holder).items()
            if not name.startswith("_") and not (holder is self and name in _PARTS)
        }
        return freeze_attributes(state, "the library")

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
            setattr(holders[f"{prefix}."], attribute, value)
