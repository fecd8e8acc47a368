"""The caller's side of a transaction, and of a call that finds its object locked."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import trio

from ..._errors import BusyError, OutcomeUnknownError, RaftError, ResultError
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
        OutcomeUnknownError: the transaction has begun, and its outcome cannot be read.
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
            outcome = await _collect(caller, group, key, "transaction" if is_atomic else "command")
    is_committed, answers = decode_value(outcome)
    return is_committed, answers


async def _collect(caller: ObjectCaller, group: ObjectGroup, key: int, what: str) -> bytes:
    """Wait for the outcome of a transaction that has begun.

    Raises:
        OutcomeUnknownError: in place of any other error, which would mean that nothing happened.
    """
    advice = f"the {what} may or may not take effect, as a whole: read the state before a retry"
    while True:
        try:
            answer = await caller.wait(group, [f"{PREFIX}outcome", {"key": key}], "linearizable")
            outcome: bytes | None = open_answer(answer, (), "atomically", group.id)
        except BusyError:  # too many callers wait
            await trio.sleep(_BUSY_PAUSE)
            continue
        except RaftError as error:
            reason = f"group {group.id} has accepted the {what}, and then failed ({error})"
            raise OutcomeUnknownError(reason, advice=advice) from error
        if outcome is None:
            reason = f"group {group.id} no longer has the outcome of the {what}"
            raise OutcomeUnknownError(reason, advice=advice)
        return outcome


async def run_in_line(caller: ObjectCaller, group: ObjectGroup, call: Call) -> bytes:
    """Run a command behind the transactions that are in line, and return its encoded result."""
    _, answers = await transact(caller, group, [(group.id, [call])], is_atomic=False)
    return answers[0][0]


async def read_after(
    caller: ObjectCaller, group: ObjectGroup, question: list[Any], level: ReadLevel, first: Index
) -> Outcome:
    """Run a query once the lock with the given first index has ended."""
    name, arguments = question
    after = {"lock": first, "name": name, "arguments": arguments}
    return await caller.wait(group, [f"{PREFIX}after", after], level)
