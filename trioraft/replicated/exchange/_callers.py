"""The caller's side of a transaction, and of a call that finds its object locked."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from ..._errors import OutcomeUnknownError
from ..._types import GroupId, Index
from ...group import ReadLevel
from ...wire import decode_value
from .._methods import Call, CallCodec
from .._results import Outcome, open_answer
from ._entries import PREFIX

if TYPE_CHECKING:
    from .._calls import Calls, ObjectGroup

_KEYS: Final = random.SystemRandom()


async def transact(
    calls: Calls,
    group: ObjectGroup,
    plan: Sequence[tuple[GroupId, Sequence[Call]]],
    *,
    is_atomic: bool = True,
) -> tuple[bool, list[list[bytes]]]:
    """Run a transaction at its coordinator. Return whether it was committed, and the encoded
    results of each group. After an abort, the last result is the error.

    Raises:
        OutcomeUnknownError: the coordinator no longer has the outcome.
    """
    key, encode = _KEYS.getrandbits(63), CallCodec().encode
    encoded = [[group_id, [*map(encode, steps)]] for group_id, steps in plan]
    begin = Call(f"{PREFIX}begin", 1, {"key": key, "plan": encoded, "is_atomic": is_atomic})
    outcome = open_answer(await calls.carry_out(group, begin), (), "atomically", group.id)
    if outcome is None:
        answer = await calls.read(group, [f"{PREFIX}outcome", {"key": key}], "linearizable")
        outcome = open_answer(answer, (), "atomically", group.id)
    if outcome is None:
        raise OutcomeUnknownError(f"group {group.id} has ended the call, and no longer knows how")
    is_committed, answers = decode_value(outcome)
    return is_committed, answers


async def run_in_line(calls: Calls, group: ObjectGroup, call: Call) -> bytes:
    """Run a command behind the transactions that are in line, and return its encoded result."""
    _, answers = await transact(calls, group, [(group.id, [call])], is_atomic=False)
    return answers[0][0]


async def read_after(
    calls: Calls, group: ObjectGroup, question: list[Any], level: ReadLevel, first: Index
) -> Outcome:
    """Run a query once the lock with the given first index has ended."""
    name, arguments = question
    after = {"lock": first, "name": name, "arguments": arguments}
    return await calls.read(group, [f"{PREFIX}after", after], level)
