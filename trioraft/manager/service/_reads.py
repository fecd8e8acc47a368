"""The service methods that query a replicated object, wait for it and follow its log."""

from __future__ import annotations

from functools import partial
from typing import Any, Final, cast, get_args

import trio

from ..._errors import BusyError, ConfigError, NotLeaderError, repr_of
from ..._types import GroupId, Index
from ...group import (
    AppliedEntry,
    LocalGroup,
    RaftGroup,
    ReadLevel,
    driver_of,
    in_thread_if_large,
    is_large,
)
from ...replicated import calls_of, convert_question
from ...replicated.exchange import Handover
from .._parts import NodeParts
from ._arguments import check_index, check_running, group_of, object_of, replica_of
from ._plans import is_for_outcome

_BEHIND_MAX: Final = 0.25
"""Seconds that a read waits for a lagging replica. The wait is short, because the replica may be
partitioned and another one may be further ahead.
"""


async def read(
    parts: NodeParts, group_id: GroupId, question: Any, level: ReadLevel, after: Index = 0
) -> list[Any]:
    """Run a query through the local replica, which forwards it if necessary.

    Returns the result and, for a ``stale`` read, the applied index that it reflects.

    Args:
        after: an index that the client has already seen. The result never reflects an older state.
    """
    group = replica_of(parts, group_id)
    parts.duplicates.check_confirmed(group)
    question = await _converted(group, question)
    if level != "stale":
        return [await group.read(question, level=level), 0]
    await _catch_up(parts, group_id, after)
    found = await group.read(question, level="stale")
    return [found.value, found.applied_index]


def read_now(
    parts: NodeParts, group_id: GroupId, question: Any, level: ReadLevel, after: Index = 0
) -> list[Any] | None:
    """Like `read`, on a running replica that need not wait. Otherwise return None."""
    if type(group_id) is not int or type(after) is not int or after < 0:
        return None  # `read` reports it
    driver = parts.hosting.running.get(group_id)
    if driver is None or not driver.requests.can_read_now(level, after):
        return None
    group = replica_of(parts, group_id)
    parts.duplicates.check_confirmed(group)
    machine = object_of(group)
    if calls_of(machine).checks_arguments:
        if is_large([question]):
            return None
        question = convert_question(machine, question)
    if (found := driver.requests.read_now(question, level)) is None:
        return None
    return [found[0], found[1] if level == "stale" else 0]


async def _converted(group: RaftGroup, question: Any) -> Any:
    machine = object_of(group)
    if not calls_of(machine).checks_arguments:
        return question
    return await in_thread_if_large(partial(convert_question, machine), question)


async def _catch_up(parts: NodeParts, group_id: GroupId, after: Index) -> None:
    if after:
        with trio.move_on_after(_BEHIND_MAX) as waiting:
            await wait_applied(parts, group_id, after)
        if waiting.cancelled_caught:
            text = f"node {parts.node_id} has not applied entry {after} of group {group_id} yet"
            raise BusyError(f"{text}: try another member")


async def wait(
    parts: NodeParts,
    group_id: GroupId,
    question: Any,
    level: ReadLevel,
    after: Index,
    incarnation: int,
) -> list[Any]:
    """Run one round of a query that raises `NotYet`. Return its last outcome, and the applied index
    that it reflects. The arguments are those of `read` and `wait_applied`.
    """
    if type(question) is not list or [*map(type, question)] != [str, dict]:
        raise ConfigError(f"a query must be [name, arguments], not {repr_of(question)}")
    if level not in get_args(ReadLevel):
        raise ConfigError(f"{repr_of(level)} is not a read level")
    check_index(after)
    group = group_of(parts, group_id, incarnation)
    calls = calls_of(object_of(group))
    local, key = cast(LocalGroup, calls.group), question[1].get("key")
    handover = Handover.of(calls) if is_for_outcome(question) and type(key) is int else None
    if handover is not None:
        check_running(group)
        handover.expect_client(key, driver_of(group).start_soon)
    try:
        await (_catch_up(parts, group_id, after) if level == "stale" else local.read_barrier())
        attempt = await local.wait_here(await _converted(group, question))
    except BusyError as error:  # to the client, that would mean too many waiters, and is final
        raise NotLeaderError(None, str(error)) from error
    except trio.Cancelled:
        if handover is not None:
            handover.take(key)
        raise
    if attempt is None:
        text = f"node {parts.node_id} is not following a leader of group {group_id}"
        raise NotLeaderError(None, text)
    return [attempt.answer, attempt.applied_index]


async def wait_applied(
    parts: NodeParts, group_id: GroupId, index: Index, incarnation: int | None = None
) -> Index:
    """Wait until `index` is applied here, and return the applied index.

    Args:
        incarnation: the group incarnation that the index refers to; by default, the local one.
    """
    check_index(index)
    return await group_of(parts, group_id, incarnation).wait_applied(index)


async def tail(
    parts: NodeParts, group_id: GroupId, after: Index, incarnation: int | None = None
) -> list[list[Any]]:
    """Wait for entries after `after`, and return a batch.

    Each row is ``[index, term, command]``, with None for an entry without a command, or ``[index,
    term]`` for a `Reset`.

    Args:
        incarnation: as for `wait_applied`.
    """
    check_index(after)
    group = group_of(parts, group_id, incarnation)
    codec = object_of(group).codec
    tail = group.tail(after + 1)
    rows: list[list[Any]] = []
    for entry in [await anext(tail), *tail.take_ready()]:
        if not isinstance(entry, AppliedEntry):
            rows.append([entry.snapshot.index, entry.snapshot.term])
        elif entry.has_command and codec is not None:
            command = await in_thread_if_large(codec.encode, entry.command)
            rows.append([entry.index, entry.term, command])
        else:
            rows.append([entry.index, entry.term, None])
    return rows
