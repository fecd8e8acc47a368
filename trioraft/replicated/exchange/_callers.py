"""The caller's side of a transaction, and of a call that finds its object locked."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import trio

from ..._errors import BusyError, NotLeaderError, OutcomeUnknownError, RaftError, ResultError
from ..._tasks import beside
from ..._types import GroupId, Index
from ...wire import decode_value
from .._checking import PREFIX
from .._methods import Call, CallCodec
from .._results import Outcome, open_answer

if TYPE_CHECKING:
    from ...group import ReadLevel
    from .._caller import ObjectCaller, ObjectGroup

_KEYS: Final = random.SystemRandom()

_BUSY_PAUSE: Final = 0.05
"""Seconds between two attempts to wait for an outcome."""


class Stall(NamedTuple):
    """Why a call gives up waiting for a locked object, and what to do about that."""

    cause: str
    advice: str

    def not_run(self) -> NotLeaderError:
        """Return the error for a call that has not run, and is not in line."""
        return NotLeaderError(None, f"{self.cause}. The call has changed nothing. {self.advice}")


class LockTimeout(Protocol):
    """Limits how long one call waits for a locked object."""

    due: float
    """When to call `check` next, on Trio's clock."""

    async def check(self) -> Stall | None:
        """Return why the call should give up, if it should."""


async def _unless_stalled(
    limit: LockTimeout | None, wait: Callable[[], Awaitable[bytes]]
) -> bytes | Stall:
    if limit is None:
        return await wait()
    scope, stalls = trio.CancelScope(), list[Stall]()

    # NB: beside the wait, because interrupting that for a check could lose a result in transit.
    async def watch() -> None:
        while not stalls:
            await trio.sleep_until(limit.due)
            if (stall := await limit.check()) is not None:
                stalls.append(stall)
        scope.cancel()

    async with beside(watch):
        with scope:
            return await wait()
    return stalls[0]


async def transact(
    caller: ObjectCaller,
    group: ObjectGroup,
    plan: Sequence[tuple[GroupId, Sequence[Call]]],
    *,
    is_atomic: bool = True,
) -> tuple[bool, list[list[bytes]]]:
    """Run a transaction at its coordinator. Return whether it was committed, and the encoded
    results of each group. After an abort, the last result is the error.

    Raises:
        OutcomeUnknownError: the transaction has begun, and its outcome cannot be read, or the
            object has stayed locked for a client's `patience`.
        RaftError: as for any command.
    """
    key, encode = _KEYS.getrandbits(63), CallCodec().encode
    encoded = [[group_id, [*map(encode, steps)]] for group_id, steps in plan]
    begin = Call(f"{PREFIX}begin", 1, {"key": key, "plan": encoded, "is_atomic": is_atomic})
    with caller.expecting(key):
        try:
            answer = await caller.submit(group, begin)
        except ResultError:  # the response was lost, and too large to cache
            outcome = None
        else:
            outcome = open_answer(answer, (), "atomically", group.id)
        if outcome is None:
            outcome = await _await_outcome(caller, group, key, is_atomic)
    is_committed, answers = decode_value(outcome)
    return is_committed, answers


async def _await_outcome(
    caller: ObjectCaller, group: ObjectGroup, key: int, is_atomic: bool
) -> bytes:
    collect = partial(_collect, caller, group, key, "transaction" if is_atomic else "command")
    found = await _unless_stalled(group.lock_timeout(is_in_line=True), collect)
    if not isinstance(found, Stall):
        return found
    fate = "this command is in line, and still runs when the lock ends, so do not repeat it"
    if is_atomic:
        fate = "your transaction may still be committed, as a whole: read the state before a retry"
    raise OutcomeUnknownError(found.cause, advice=f"{fate}. {found.advice}")


async def _collect(caller: ObjectCaller, group: ObjectGroup, key: int, what: str) -> bytes:
    """Wait for the outcome of a transaction that has begun.

    Raises:
        OutcomeUnknownError: in place of any other error, which would mean that nothing happened.
    """
    advice = f"the {what} may or may not take effect, as a whole: read the state before a retry"
    level: ReadLevel = "stale"  # an outcome never changes, so only its absence needs a barrier
    while True:
        try:
            answer = await caller.wait(group, [f"{PREFIX}outcome", {"key": key}], level)
            outcome: bytes | None = open_answer(answer, (), "atomically", group.id)
        except BusyError:  # too many callers wait
            await trio.sleep(_BUSY_PAUSE)
            continue
        except RaftError as error:
            reason = f"group {group.id} has accepted the {what}, and then failed ({error})"
            raise OutcomeUnknownError(reason, advice=advice) from error
        if outcome is not None:
            return outcome
        if level != "stale":
            reason = f"group {group.id} no longer has the outcome of the {what}"
            raise OutcomeUnknownError(reason, advice=advice)
        level = "linearizable"


async def run_in_line(caller: ObjectCaller, group: ObjectGroup, call: Call) -> bytes:
    """Run a command behind the transactions that are in line, and return its encoded result."""
    _, answers = await transact(caller, group, [(group.id, [call])], is_atomic=False)
    return answers[0][0]


async def read_after(
    caller: ObjectCaller, group: ObjectGroup, question: list[Any], level: ReadLevel, first: Index
) -> Outcome:
    """Run a query once the lock with the given first index has ended.

    Raises:
        NotLeaderError: the object has stayed locked for a client's `patience`.
    """
    name, arguments = question
    after = {"lock": first, "name": name, "arguments": arguments}
    wait = partial(caller.wait, group, [f"{PREFIX}after", after], level)
    found = await _unless_stalled(group.lock_timeout(is_in_line=False), wait)
    if isinstance(found, Stall):
        raise found.not_run()
    return found
