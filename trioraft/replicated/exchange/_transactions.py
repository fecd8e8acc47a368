"""Two-phase commit over the library's channels.

The group with the lowest id *coordinates*. It prepares its own steps, and then asks one group after
the other, in ascending order of id, so transactions cannot deadlock. To prepare, a group runs its
steps as a *trial* and undoes them. If none raised, it locks the object and votes with the results.

The decision is an entry in the coordinator's log, and only the coordinator may give up. On commit,
each group runs its commands again. The state, the context and the feature level are those of the
trial, so the results are too. The attributes therefore never hold uncommitted state.

A coordinator that gives up on a participant which does not respond marks it as *unavailable*, and
aborts later transactions with it before they lock anything. The decision waits in the channel to
that participant, so its confirmation follows the participant's return, and clears the mark.

Channels are ordered, so a decision overtakes its ``prepare`` only if a channel was closed in
between. Each group remembers the keys of the latest transactions, and ignores those that it knows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ..._errors import BusyError, RaftError, TransactionAbortedError, explain
from ..._features import EXACT_LEVEL
from ..._machine import ApplyContext
from ..._types import GroupId, Index, Term
from ...group import Postponed, is_long
from ...wire import decode_value, encode_value
from .._checking import BYTES_MAX
from .._methods import QUERY_STEP, Call, CallCodec
from .._results import encode_library_error, is_result, is_success
from .._state import library_attributes, read_attributes, write_attributes
from .._walks import keep_saved, on_loop, open_step, postponing, run_then
from ..values import Copier, SortedDict, freeze_attributes
from ._channels import LIBRARY, LIBRARY_MESSAGES_MAX, key_of
from ._deferred import MessageFailure

if TYPE_CHECKING:
    from .._replicated import Replicated
    from ._exchange import Exchange

# NB: entries depend on these values, so changing one requires a new feature level.
_OUTCOMES_MAX: Final = 4096
_OUTCOME_BYTES_MAX: Final = 32 << 20
_RESULT_BYTES_MAX: Final = 4 << 20
"""The limit for the results of all groups together, which must fit into a frame."""

_EMPTIED: Final = encode_value([False, None]), encode_value([True, None])
"""Outcomes whose results were evicted."""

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


class _Trial:
    """The progress of a trial. Large results interrupt it: the steps are undone, and a worker
    thread takes over. If more steps follow, the earlier ones run again before them.
    """

    def __init__(self, steps: Steps, turn: ApplyContext) -> None:
        self.steps, self.turn = steps, turn
        self.answers: list[bytes] = []
        self.begun = 0
        """How many of the steps have run at least once."""
        self.encode: Callable[[], bytes] | None = None
        """Returns the next answer, after an interruption."""

    def add(self, answer: bytes) -> None:
        if sum(map(len, self.answers)) + len(answer) > BYTES_MAX:
            answer = _aborted(f"the results of one group exceed {BYTES_MAX} bytes")
        self.answers.append(answer)

    @property
    def is_over(self) -> bool:
        return len(self.answers) == len(self.steps) or not all(map(is_success, self.answers[-1:]))


class Transactions:
    """One group's part in transactions. Attributes without an underscore are replicated state."""

    def __init__(self, exchange: Exchange, machine: Replicated) -> None:
        self._exchange, self._machine = exchange, machine
        self._is_trial = self._is_committing = False
        self._trial_error: RaftError | None = None
        self.lock: tuple[Any, ...] | None = None
        self.boundary: tuple[Index, bool] | None = None
        """The arguments of a call of `Map._trioraft_end_history` that waits for the lock to end."""
        self.outcomes: SortedDict[int, bytes] = SortedDict()
        """By key, ``[is committed, the results of each group]`` for callers to collect. After an
        abort, the last result is the error. A participant has no results. Evicted ones are None.
        """
        self.outcome_keys: SortedDict[int, int] = SortedDict()
        """Their keys, oldest first. Only their number limits them, because the sizes of results
        may differ between replicas.
        """
        self.outcome_bytes = 0
        self.ended = 0
        self.emptied = 0
        """The last position in `outcome_keys` whose results were evicted."""
        self.unavailable: dict[GroupId, float] = {}
        """The unavailable participants, with the log time at which each was marked."""

    @property
    def is_trial(self) -> bool:
        return self._is_trial

    @property
    def is_committing(self) -> bool:
        return self._is_committing

    def locked(self, key: int | None = None) -> Lock | None:
        """Return the lock, if there is one and it has the given key."""
        lock = self.lock  # read once, because the event loop may ask while a thread applies
        return None if lock is None or key not in (None, lock[0]) else Lock(*lock)

    def outcome(self, key: int) -> bytes | None:
        """Return the outcome of a transaction, if it has ended and its results are kept."""
        found = self.outcomes.get(key)
        return None if found in _EMPTIED else found

    def collect(self, key: int) -> bytes | None:
        """Like `outcome`, for the caller of a transaction that is no longer undecided. The result
        may differ between replicas.
        """
        handover = self._machine._trioraft.replica.handover
        return (handover and handover.collect(key)) or self.outcome(key)

    def is_undecided(self, key: int) -> bool:
        """Whether a transaction has the lock or is in line."""
        if self.locked(key) is not None:
            return True
        return key not in self.outcomes and self._find_in_line(key) is not None

    def _find_in_line(self, key: int) -> Index | None:
        items = self._exchange.line.items_from()
        return next((at for at, item in items if item[0] == "steps" and item[2] == key), None)

    def postpone_boundary(self, index: Index, is_committed: bool) -> bool:
        """Keep the boundary of a restore from changing a locked object between a trial and its
        commit. Return whether the boundary has to wait.
        """
        if self.lock is not None:
            self.boundary = index, is_committed and self.boundary is None
        return self.lock is not None

    # --- the first phase --------------------------------------------------------------------------

    def enqueue(
        self, at: ApplyContext, key: int, coordinator: GroupId, steps: Steps, others: Plan | None
    ) -> None:
        """Put a transaction in line. If `others` is None, it is a single ordinary command."""
        if key in self.outcomes or self.is_undecided(key):
            return
        if self._exchange.line_load < 1:
            self._exchange.join(at, "steps", steps, key, coordinator, others)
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
            run = partial(self._run, open_step(self._machine, steps[0]), turn)
            run_then(run, lambda answer: self._record(at, key, True, [[answer]]))
            return
        if (reason := self._obstacle(at, coordinator, others)) is not None:
            self._vote_no(at, key, coordinator, [_aborted(reason)])
            return
        level = self._machine._trioraft.state.level
        lock = Lock(key, coordinator, steps, turn.index, turn.term, turn.time, level, others)
        run_then(partial(self._try, steps, turn), partial(self._vote, at, lock))

    def _vote(self, at: ApplyContext, lock: Lock, answers: list[bytes]) -> None:
        if not is_success(answers[-1]):
            self._vote_no(at, lock.key, lock.coordinator, answers)
            return
        self.lock = tuple(lock)
        if lock.coordinator == at.group_id:
            self._count_vote(at, lock, True, answers)
        else:
            self._exchange.tell(lock.coordinator, ["vote", lock.key, True, answers], at)

    def _obstacle(self, at: ApplyContext, coordinator: GroupId, others: Plan) -> str | None:
        """Return why this group cannot take part in a transaction, if so."""
        if (others or coordinator != at.group_id) and at.time < self._exchange.draining_until:
            return f"group {at.group_id} is being deleted"
        for group_id, _ in others:
            if (since := self.unavailable.get(group_id)) is not None:
                return (
                    f"group {group_id} is unavailable: it did not vote in a transaction that was"
                    f" aborted {at.time - since:.0f} s ago, and has not responded since. Run"
                    " `trioraft explain` for it"
                )
            waiting = self._exchange.channels.unconfirmed(key_of(LIBRARY, group_id))
            if waiting >= LIBRARY_MESSAGES_MAX:
                return f"group {group_id} has not accepted {waiting} messages: check that it runs"
        return None

    def _try(self, steps: Steps, turn: ApplyContext) -> list[bytes]:
        """Run steps until one fails, undo them, and return their results."""
        return self._continue(_Trial(steps, turn))

    def _continue(self, trial: _Trial) -> list[bytes]:
        machine, calls = self._machine, self._machine._trioraft
        while True:
            if trial.begun and calls.replica.may_postpone and not trial.is_over:
                raise Postponed(partial(self._continue, trial))
            if (encode := trial.encode) is not None:
                trial.encode = None
                trial.add(encode())
            if trial.is_over:
                return trial.answers
            steps = [open_step(machine, step) for step in trial.steps]
            undo, failure = None, None
            try:
                is_needless = not calls.state.is_strict and all(
                    one.version == QUERY_STEP for one in steps
                )
                undo = None if is_needless else _save(machine)
            except Exception as error:  # noqa: BLE001  # classified below, outside this block
                failure = error
            if failure is not None:
                if not is_result(failure, machine._trioraft_is_local):
                    raise failure
                group_id = trial.turn.group_id
                text = f"the state of group {group_id} cannot be copied: {explain(failure)}"
                return [_aborted(text)]
            # One step of the event loop, so that no task sees the uncommitted state.
            run = partial(self._run_and_undo, trial, steps, undo, _may_interrupt(machine, undo))
            on_loop(machine, run, _name_of_step(machine))

    def _run_and_undo(
        self, trial: _Trial, steps: list[Call], undo: Callable[[], None] | None, may_interrupt: bool
    ) -> None:
        machine, turn, known = self._machine, trial.turn, len(trial.answers)
        # NB: a built-in type builds new local state for the trial. Keeping that would restart the
        # ages of all leases, so they would never expire under a stream of transactions.
        replica = machine._trioraft.replica
        local, replica.local, self._is_trial, replay = replica.local, None, True, replica.replay
        try:
            for number, step in enumerate(steps):
                # A replay is compared by the number of each run, so a repeated one must not count.
                replica.replay = None if number < trial.begun else replay
                trial.begun, answer, encode = max(trial.begun, number + 1), None, None
                try:
                    with postponing(machine, may_interrupt, number < known):
                        answer = self._run(step, turn._replace(index=turn.index + number))
                except Postponed as postponed:
                    encode = postponed.resume
                if number < known:
                    continue
                if self._trial_error is not None:
                    trial.answers.append(encode_library_error(self._trial_error))
                elif answer is not None:
                    trial.add(answer)
                else:  # a journal undoes in place, which may change the result
                    trial.encode = encode if replica.journal is None else None
                    break
                if trial.is_over or (may_interrupt and is_long(b"".join(trial.answers[known:]))):
                    break
        finally:
            self._is_trial, self._trial_error, replica.replay = False, None, replay
            self._exchange.end_draft(is_kept=False)
            if undo is not None:
                undo()
            replica.local = local

    def fail_trial(self, error: RaftError) -> None:
        """Make a running trial fail, even if its body catches this error, which the commit would
        not get.
        """
        if self._is_trial:
            self._trial_error = error

    def _is_query(self, step: bytes) -> bool:
        return CallCodec().decode(step).version == QUERY_STEP

    def _run(self, call: Call, at: ApplyContext) -> bytes:
        if not self._is_committing and (error := self._exchange.overload(call, 1)) is not None:
            return encode_library_error(error)
        return self._machine._trioraft_apply(call, at, may_query=True)

    # --- the decision -----------------------------------------------------------------------------

    def receive_vote(
        self, at: ApplyContext, source: GroupId, key: int, is_yes: bool, answers: list[bytes]
    ) -> None:
        """Count a participant's vote."""
        self.unavailable.pop(source, None)
        lock = self.locked(key)
        if lock is not None and lock.others and lock.awaited == source:
            if (
                sum(len(one) for each in (*lock.answers, answers) for one in each)
                > _RESULT_BYTES_MAX
            ):
                is_yes, answers = False, [_aborted(f"the results exceed {_RESULT_BYTES_MAX} bytes")]
            self._count_vote(at, lock, is_yes, answers)
        elif is_yes and key in self.outcomes and not decode_value(self.outcomes[key])[0]:
            # The decision may have been lost with a closed channel. An unknown key gets no answer:
            # after a forced recovery, other groups may have committed that transaction.
            self._exchange.tell(source, ["decide", key, False], at)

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
        if (lock := self.locked(key)) is not None:
            if lock.coordinator != coordinator:
                return
            self._unlock(at, lock, is_committed)
        elif (joined := self._find_in_line(key)) is not None:
            if self._exchange.line[joined][3] != coordinator:
                return
            self._exchange.leave(joined)
        if (outcome := self.outcomes.get(key)) is None:
            self._record(at, key, is_committed, [])
        elif self._exchange.has_letters and decode_value(outcome)[0] != is_committed:
            chosen, decided = ("abort", "commit") if is_committed else ("commit", "abort")
            text = (
                f"it was settled here with {chosen}, but its coordinator has decided to {decided}:"
                " the groups disagree, so correct their data"
            )
            failure = MessageFailure(TransactionAbortedError.__name__, text)
            self._exchange.record_failure(f"decision of transaction {key:016x}", failure, at)

    def withdraw_vote(self, lock: Lock) -> None:
        """Turn an unconfirmed vote into a no, so that a coordinator which returns cannot use it."""
        channels, key = self._exchange.channels, key_of(LIBRARY, lock.coordinator)
        for message in [*channels.pending(key)]:
            if decode_value(message.payload)[:2] == ["vote", lock.key]:
                answers = [_aborted("an operator has settled the transaction")]
                channels.amend(
                    key, message.number, encode_value(["vote", lock.key, False, answers])
                )

    def _unlock(self, at: ApplyContext, lock: Lock, is_committed: bool) -> None:
        boundary, self.lock, self.boundary = self.boundary, None, None
        self._machine._trioraft.replica.notify(at.index, UNLOCKED)
        if is_committed:
            self._commit(at, lock)
        if boundary is not None and (end_history := self._machine._trioraft.replica.end_history):
            # The lost history may not have had this commit.
            end_history(boundary[0], boundary[1] and not is_committed)

    def _commit(self, at: ApplyContext, lock: Lock) -> None:
        machine, state = self._machine, self._machine._trioraft.state
        level, state.level, self._is_committing = state.level, lock.level, True
        try:
            commands = [
                (call, at._replace(index=index, term=lock.term, time=lock.time))
                for index, step in enumerate(lock.steps, lock.first)
                if (call := open_step(machine, step)).version != QUERY_STEP
            ]
            run = partial(self._run_commands, commands, _uses_loop(machine))
            # One step of the event loop, so that no task sees a part of the transaction.
            on_loop(machine, run, _name_of_step(machine))
        finally:
            state.level, self._is_committing = level, False

    def _run_commands(self, commands: list[tuple[Call, ApplyContext]], skips_results: bool) -> None:
        with postponing(self._machine, skips_results, drops_result=True):  # the trial had them
            for call, turn in commands:
                with suppress(Postponed):
                    self._run(call, turn)

    def _record(
        self, at: ApplyContext, key: int, is_committed: bool, answers: Sequence[Sequence[bytes]]
    ) -> None:
        outcome = encode_value([is_committed, [[*each] for each in answers]])
        if (handover := self._machine._trioraft.replica.handover) is not None:
            handover.offer(key, outcome)
        self._exchange.count_result(outcome)
        self.ended += 1
        self.outcome_bytes += len(outcome) - len(self.outcomes.get(key, b""))
        self.outcomes[key], self.outcome_keys[self.ended] = outcome, key
        if len(self.outcome_keys) > _OUTCOMES_MAX:
            self.outcome_bytes -= len(self.outcomes.pop(self.outcome_keys.popitem()[1], b""))
        self.emptied = max(self.emptied, self.ended - len(self.outcome_keys))
        while self.outcome_bytes > _OUTCOME_BYTES_MAX and self.emptied + 1 < self.ended:
            self.emptied += 1
            if (old := self.outcomes.get(oldest := self.outcome_keys[self.emptied])) is not None:
                self.outcomes[oldest] = _EMPTIED[decode_value(old)[0]]
                self.outcome_bytes -= len(old) - len(self.outcomes[oldest])
        self._machine._trioraft.replica.notify(at.index, outcome_topic(key))


def _aborted(reason: str) -> bytes:
    return encode_library_error(TransactionAbortedError(f"{reason}. Nothing was changed"))


def _name_of_step(machine: Replicated) -> str:
    return f"a step of {type(machine).__name__} in atomically"


def _uses_loop(machine: Replicated) -> bool:
    """Whether a node runs the object on its event loop, apart from long walks."""
    return machine._trioraft.replica.may_postpone or machine._trioraft.replica.loop is not None


def _may_interrupt(machine: Replicated, undo: Callable[[], None] | None) -> bool:
    """Whether a large result may interrupt a trial. A custom `load` could change that result, and
    after an inexact copy the steps could have other results.
    """
    calls = machine._trioraft
    if calls.replica.journal is not None:  # in a thread already, the whole trial runs there
        return calls.replica.may_postpone
    is_exact = undo is None or (
        machine._trioraft_saves_attributes() and calls.state.level >= EXACT_LEVEL
    )
    return is_exact and _uses_loop(machine)


def _save(machine: Replicated) -> Callable[[], None]:
    """Prepare a trial, and return a function that undoes it."""
    calls = machine._trioraft
    if calls.replica.journal is not None:
        calls.replica.journal.begin()
        return partial(calls.replica.journal.end, is_kept=False)
    if machine._trioraft_saves_attributes():
        copier = Copier.for_trial() if calls.state.level >= EXACT_LEVEL else None
        kind, attributes = type(machine), read_attributes(machine)
        frozen = freeze_attributes(attributes, kind.__name__, copier, library_attributes(kind))
        return partial(write_attributes, machine, frozen)
    return keep_saved(machine)
