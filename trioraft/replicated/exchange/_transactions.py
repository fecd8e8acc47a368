"""Two-phase commit over the library's channels.

The group with the lowest id *coordinates*. It prepares its own steps, and then asks one group after
the other, in ascending order of id, so transactions cannot deadlock. To prepare, a group runs its
steps as a *trial* and undoes them. If none raised, it locks the object and votes with the results.

The decision is an entry in the coordinator's log, and only the coordinator may give up. On commit,
each group runs its commands again. The state, the context and the feature level are those of the
trial, so the results are too. The attributes therefore never hold uncommitted state.

Channels are ordered, so a decision never overtakes its ``prepare``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ..._errors import BusyError, RaftError, TransactionAbortedError, WireError
from ..._machine import ApplyContext
from ..._types import GroupId, Index, Term
from ...wire import decode_value, encode_value
from .._freezing import freeze_attributes
from .._methods import CallCodec, Query
from .._results import encode_library_error, is_success
from .._state import read_attributes, write_attributes
from .._values import SortedDict
from ._deferred import BYTES_MAX

if TYPE_CHECKING:
    from .._replicated import Replicated
    from ._exchange import Exchange

GROUPS_MAX: Final = 16
STEPS_MAX: Final = 100

# NB: entries depend on these values, so changing one requires a new feature level.
_OUTCOMES_MAX: Final = 4096
_OUTCOME_BYTES_MAX: Final = 32 << 20

UNLOCKED: Final = "\0unlocked"
"""The topic that is notified when a lock ends."""

Steps = tuple[bytes, ...]
"""The encoded calls of one group."""
Plan = tuple[tuple[GroupId, Steps], ...]


def outcome_topic(key: int) -> str:
    return f"\0outcome {key}"


class Lock(NamedTuple):
    """A prepared transaction, stored as a plain tuple."""

    key: int
    """The transaction's random id."""
    coordinator: GroupId
    steps: Steps
    first: Index
    term: Term
    time: float
    level: int
    """The context of the first step in the trial, and the feature level."""
    others: Plan = ()
    """At the coordinator, the steps of the other groups."""
    answers: tuple[Steps, ...] = ()
    """At the coordinator, the results of the groups that have voted, its own first."""

    @property
    def awaited(self) -> GroupId:
        """The group whose vote or decision this one waits for."""
        return self.others[len(self.answers) - 1][0] if self.others else self.coordinator


class Transactions:
    """One group's part in transactions. Attributes without an underscore are replicated state."""

    def __init__(self, exchange: Exchange, machine: Replicated) -> None:
        self._exchange, self._machine = exchange, machine
        self._is_trial = self._is_committing = False
        self.lock: tuple[Any, ...] | None = None
        self.outcomes: SortedDict[int, bytes] = SortedDict()
        """By key, ``[is committed, the results of each group]`` for callers to collect. After an
        abort, the last result is the error.
        """
        self.outcome_keys: SortedDict[int, int] = SortedDict()
        """Their keys, oldest first."""
        self.outcome_bytes = 0
        self.ended = 0

    @property
    def is_trial(self) -> bool:
        return self._is_trial

    @property
    def is_committing(self) -> bool:
        return self._is_committing

    def locked(self, key: int | None = None) -> Lock | None:
        """Return the lock, if there is one and it has the given key."""
        return None if self.lock is None or key not in (None, self.lock[0]) else Lock(*self.lock)

    # --- the first phase --------------------------------------------------------------------------

    def enqueue(
        self, at: ApplyContext, key: int, coordinator: GroupId, steps: Steps, others: Plan | None
    ) -> None:
        """Put a transaction in line. If `others` is None, it is a single ordinary command."""
        if self._exchange.has_room:
            self._exchange.line[at.index] = "steps", steps, key, coordinator, others
        else:
            text = f"too many calls wait for a transaction in group {at.group_id}: retry later"
            self.refuse(at, key, coordinator, BusyError(text))

    def refuse(self, at: ApplyContext, key: int, coordinator: GroupId, error: RaftError) -> None:
        """Vote no without a trial."""
        self._vote_no(at, key, coordinator, [encode_library_error(error)])

    def _vote_no(
        self, at: ApplyContext, key: int, coordinator: GroupId, answers: list[bytes]
    ) -> None:
        if coordinator == at.group_id:
            self._record(at, key, False, [answers])
        else:
            self._exchange.tell(coordinator, ["vote", key, False, answers], at)

    def prepare(
        self,
        turn: ApplyContext,
        at: ApplyContext,
        steps: Steps,
        key: int,
        coordinator: GroupId,
        others: Plan | None,
    ) -> None:
        """Run the trial of a transaction that has reached the front of the line, and vote.

        Args:
            turn: the context of its first step.
        """
        if others is None:
            self._record(at, key, True, [[self._run(steps[0], turn)]])
            return
        answers = self._try(steps, turn)
        if not is_success(answers[-1]):
            self._vote_no(at, key, coordinator, answers)
            return
        level = self._machine._trioraft.level
        lock = Lock(key, coordinator, steps, turn.index, turn.term, turn.time, level, others)
        self.lock = tuple(lock)
        if coordinator == at.group_id:
            self._count_vote(at, lock, True, answers)
        else:
            self._exchange.tell(coordinator, ["vote", key, True, answers], at)

    def _try(self, steps: Steps, turn: ApplyContext) -> list[bytes]:
        """Run steps until one fails, undo them, and return their results."""
        answers = list[bytes]()
        try:
            undo = None if all(map(self._is_query, steps)) else _save(self._machine)
        except WireError as error:
            return [_aborted(f"the state of group {turn.group_id} cannot be copied: {error}")]
        self._is_trial = True
        try:
            for index, step in enumerate(steps, turn.index):
                answers.append(self._run(step, turn._replace(index=index)))
                if sum(map(len, answers)) > BYTES_MAX:
                    answers[-1] = _aborted(f"the results of one group exceed {BYTES_MAX} bytes")
                if not is_success(answers[-1]):
                    break
        finally:
            self._is_trial = False
            if undo is not None:
                undo()
                self._machine._trioraft_replaced()
        return answers

    def _is_query(self, step: bytes) -> bool:
        return isinstance(self._machine._trioraft_methods.get(decode_value(step)[0]), Query)

    def _run(self, step: bytes, at: ApplyContext) -> bytes:
        call = CallCodec().decode(step)
        if not self._is_committing and (error := self._exchange.overload(call, 1)) is not None:
            return encode_library_error(error)
        return self._machine._trioraft_apply(call, at, may_query=True)

    # --- the decision -----------------------------------------------------------------------------

    def receive_vote(
        self, at: ApplyContext, source: GroupId, key: int, is_yes: bool, answers: list[bytes]
    ) -> None:
        """Count a participant's vote. If the transaction has ended, its decision is on its way."""
        lock = self.locked(key)
        if lock is not None and lock.others and lock.awaited == source:
            self._count_vote(at, lock, is_yes, answers)

    def _count_vote(self, at: ApplyContext, lock: Lock, is_yes: bool, answers: list[bytes]) -> None:
        lock = lock._replace(answers=(*lock.answers, tuple(answers)))
        asked = lock.others[: len(lock.answers) - 1]
        if is_yes and len(asked) < len(lock.others):
            self.lock = tuple(lock)
            group_id, steps = lock.others[len(asked)]
            self._exchange.tell(group_id, ["prepare", lock.key, [*steps]], at)
            return
        for group_id, _ in asked:
            self._exchange.tell(group_id, ["decide", lock.key, is_yes], at)
        self._record(at, lock.key, is_yes, lock.answers)
        self._unlock(at, lock, is_yes)

    def abort(self, at: ApplyContext, key: int, error: RaftError) -> bool:
        """Give up a transaction that this group coordinates. Return whether it was undecided."""
        lock = self.locked(key)
        if lock is None or lock.coordinator != at.group_id:
            return False
        self._count_vote(at, lock, False, [encode_library_error(error)])
        return True

    def decide(self, at: ApplyContext, coordinator: GroupId, key: int, is_committed: bool) -> None:
        """Carry out the decision at a participant."""
        lock, line = self.locked(key), self._exchange.line
        if lock is not None and lock.coordinator == coordinator:
            self._unlock(at, lock, is_committed)
            return
        for index, item in line.items_from():
            if item[0] == "steps" and item[2:4] == (key, coordinator):
                del line[index]
                return

    def _unlock(self, at: ApplyContext, lock: Lock, is_committed: bool) -> None:
        calls = self._machine._trioraft
        self.lock = None
        calls.notify(at.index, UNLOCKED)
        if not is_committed:
            return
        level, calls.level, self._is_committing = calls.level, lock.level, True
        try:
            for index, step in enumerate(lock.steps, lock.first):
                if not self._is_query(step):
                    self._run(step, at._replace(index=index, term=lock.term, time=lock.time))
        finally:
            calls.level, self._is_committing = level, False

    def _record(
        self, at: ApplyContext, key: int, is_committed: bool, answers: Sequence[Sequence[bytes]]
    ) -> None:
        outcome = encode_value([is_committed, [[*each] for each in answers]])
        self.ended += 1
        self.outcome_bytes += len(outcome) - len(self.outcomes.get(key, b""))
        self.outcomes[key], self.outcome_keys[self.ended] = outcome, key
        while len(self.outcome_keys) > _OUTCOMES_MAX or (
            self.outcome_bytes > _OUTCOME_BYTES_MAX and len(self.outcome_keys) > 1
        ):
            self.outcome_bytes -= len(self.outcomes.pop(self.outcome_keys.popitem()[1], b""))
        self._machine._trioraft.notify(at.index, outcome_topic(key))


def _aborted(reason: str) -> bytes:
    return encode_library_error(TransactionAbortedError(f"{reason}. Nothing was changed"))


def _save(machine: Replicated) -> Callable[[], None]:
    """Copy the state as a snapshot does, and return a function that puts the copy in its place."""
    if machine._trioraft_saves_attributes():
        frozen = freeze_attributes(read_attributes(machine), type(machine).__name__)
        return partial(write_attributes, machine, frozen)
    records = [encode_value(record) for record in machine.save()]
    return lambda: machine.load(map(decode_value, records))
