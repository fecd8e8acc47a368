"""The service methods behind ``trioraft in-doubt`` and ``trioraft settle``.

Three of them page through the groups of the node without contacting other nodes, to find
candidates. The others concern one group, and are linearizable. Only the CLI sees the whole cluster,
so it decides whether a choice is safe.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeVar

import trio

from ..._errors import BusyError, ConfigError, GroupNotFoundError, check_flag, repr_of
from ..._types import EntryId, GroupId
from ...group import Driver, driver_of, pending_of
from ...replicated.exchange import (
    Exchange,
    Position,
    channel_ends,
    describe_channel,
    state_of,
    undelivered_decision,
)
from .._parts import NodeParts
from .._resumption import can_have_exchange
from ..admin._pending import report_pending
from ..courier import Replica

T = TypeVar("T")

_GROUPS_MAX: Final = 100
_ENDS_MAX: Final = 1000
"""Page sizes."""

_VIEW_SECONDS: Final = 5.0

_FAILURE: Final = (
    "OutcomeUnknownError",
    "an operator has given the message up, and it may or may not have been applied",
)


def _with_exchange(parts: NodeParts, first: GroupId) -> Iterator[Driver]:
    running = parts.hosting.running
    for group_id in sorted(each for each in running if each >= first):
        driver = running.get(group_id)
        if driver is not None and driver.machine._trioraft_has_exchange():
            yield driver


async def _read(driver: Driver, read: Callable[[Exchange], T]) -> T | None:
    """Read a replica's exchange between two commands. Return None if it has none."""
    await trio.lowlevel.checkpoint()
    if not driver.machine._trioraft_has_exchange():
        return None
    with trio.move_on_after(_VIEW_SECONDS):
        return await Replica(driver).inspect(read)
    raise BusyError(f"the state machine of group {driver.id} is busy: run `trioraft explain`")


async def _read_current(
    parts: NodeParts, group_id: GroupId, read: Callable[[Exchange], T]
) -> T | None:
    try:
        group = parts.replicas.get(group_id)
    except GroupNotFoundError as error:
        # NB: the service has found its data. Reporting it as absent would let an operator
        # contradict a decision in its log.
        raise BusyError(str(error)) from error
    await driver_of(group).requests.wait_barrier()
    return await _read(driver_of(group), read)


def _check(*arguments: tuple[Any, type]) -> None:
    for value, kind in arguments:
        if type(value) is not kind:
            raise ConfigError(f"an argument must be of type {kind.__name__}, not {repr_of(value)}")


# --- all groups of the node -----------------------------------------------------------------------


async def pending_groups(parts: NodeParts, after: GroupId = -1) -> list[dict[str, Any]]:
    """Return a page of the groups that have a lock, undelivered messages or dead letters, or may
    have. The ``leader`` of the latter is None.
    """
    _check((after, int))
    hosting, rows = parts.hosting, list[dict[str, Any]]()
    for group_id in sorted(each for each in hosting.on_disk() if each > after):
        driver = hosting.running.get(group_id)
        # Without a leader, the group's first message or lock may be only on unreachable nodes.
        is_unknown = driver and driver.leader is None and can_have_exchange(type(driver.machine))
        if is_unknown or hosting.resumption.may_have_work(group_id):
            await trio.lowlevel.checkpoint()
            if (row := await _pending_row(driver)) is not None:
                rows.append({"group": group_id, "name": parts.directory.name_of(group_id), **row})
            if len(rows) == _GROUPS_MAX:
                break
    return rows


async def _pending_row(driver: Driver | None) -> dict[str, Any] | None:
    if driver is not None and driver.core.is_out:
        return None
    if driver is None or driver.leader is None or _is_replaying(driver):
        return {"leader": None, "lock": None, "channels": []}
    if (watch := pending_of(driver)) is None:
        return None
    if not driver.applier.is_idle:
        await _read(driver, bool)  # served after the watch's own request
        watch.refresh()
    if not (watch.may_get_stuck or watch.summary.dead_letters):
        return None
    report, keys = report_pending(watch), ("lock", "channels", "dead_letters", "dropped")
    return {"leader": driver.leader} | {key: report[key] for key in keys}


def _is_replaying(driver: Driver) -> bool:
    """Whether a replica has not applied an entry of the current term yet."""
    log, applied = driver.core.log, driver.applier.applied_index
    return driver.applier.is_restoring or not log.holds(EntryId(driver.core.term, applied))


async def list_channel_ends(
    parts: NodeParts, group_id: GroupId = -1, after: str = ""
) -> list[list[Any]]:
    """Return a page of the channels of the groups led here, as rows of the group's id and name and
    an item of `channel_ends`. The arguments are from the last row of the previous page.
    """
    _check((group_id, int), (after, str))
    rows = list[list[Any]]()
    for driver in _with_exchange(parts, group_id):
        if driver.is_leader and len(rows) < _ENDS_MAX:
            start = after if driver.id == group_id else ""
            read = partial(channel_ends, after=start, count=_ENDS_MAX - len(rows))
            name = parts.directory.name_of(driver.id)
            rows += ([driver.id, name, *end] for end in await _read(driver, read) or ())
    return rows


async def find_transaction(parts: NodeParts, key: int) -> list[dict[str, Any]]:
    """Return the groups whose local replicas know a transaction, each with its `state_of`."""
    _check((key, int))
    return [
        {"group": driver.id, "name": parts.directory.name_of(driver.id), "state": state}
        for driver in _with_exchange(parts, 0)
        if (state := await _read(driver, partial(state_of, key=key)))
    ]


# --- one group ------------------------------------------------------------------------------------


async def transaction_state(
    parts: NodeParts, group_id: GroupId, key: int, participant: GroupId
) -> list[str | None]:
    """Return a group's `state_of` a transaction, and its `undelivered_decision`."""
    _check((key, int), (participant, int))

    def read(exchange: Exchange) -> list[str | None]:
        return [state_of(exchange, key), undelivered_decision(exchange, key, participant)]

    return await _read_current(parts, group_id, read) or [None, None]


async def accepted_position(
    parts: NodeParts, group_id: GroupId, source: GroupId, birth: str, key: str
) -> list[int]:
    """Return the position up to which a group has accepted the messages of a channel."""
    _check((source, int), (birth, str), (key, str))

    def read(exchange: Exchange) -> Position:
        return exchange.channels.accepted(source, birth, key)

    return [*(await _read_current(parts, group_id, read) or Position())]


async def channel_state(
    parts: NodeParts, group_id: GroupId, key: str, number: int = 0, mark: int = 0
) -> dict[str, Any] | None:
    """Describe an outgoing channel, and whether it ``has_sent`` the given position."""
    _check((key, str), (number, int), (mark, int))

    def read(exchange: Exchange) -> dict[str, Any] | None:
        channel = exchange.channels.channel(key)
        has_sent = exchange.channels.has_sent(key, Position(number, mark))
        return None if channel is None else describe_channel(channel) | {"has_sent": has_sent}

    return await _read_current(parts, group_id, read)


async def settle(parts: NodeParts, group_id: GroupId, key: int, is_committed: bool) -> bool:
    """Decide a transaction at a participant. Return whether that was locked for it."""
    _check((key, int))
    check_flag("is_committed", is_committed)
    return bool(await _propose(parts, group_id, "settle", key=key, is_committed=is_committed))


async def close_channel(
    parts: NodeParts, group_id: GroupId, key: str, birth: str, is_resent: bool
) -> int:
    """End a channel, and send its messages again or fail them. Return their number."""
    _check((key, str), (birth, str))
    check_flag("is_resent", is_resent)
    failure = None if is_resent else [*_FAILURE]
    return int(await _propose(parts, group_id, "close", key=key, birth=birth, failure=failure))


async def _propose(parts: NodeParts, group_id: GroupId, name: str, **arguments: Any) -> Any:
    # NB: the entry would stop the replicas of any other group.
    if not await _read_current(parts, group_id, lambda _: True):
        raise ConfigError(f"group {group_id} has no messages or transactions to settle")
    return await Replica(driver_of(parts.replicas.get(group_id))).propose(name, **arguments)
