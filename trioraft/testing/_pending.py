"""Finds the messages, due timers and transactions that a test has to wait for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from .._types import GroupId
from ..group import RaftGroup, driver_of
from ..replicated import Call, calls_of
from ..replicated.exchange import USER, Channel, Exchange, is_queue, resolve
from ..replicated.exchange._deferred import name_of
from ..wire import decode_value


def pending_work(
    group: RaftGroup, replica_of: Callable[[GroupId | str], RaftGroup | None]
) -> Iterator[str]:
    """Describe the oldest item of each backlog, unless only a worker or operator can release it.

    Args:
        replica_of: returns an up-to-date replica of a message's target.
    """
    machine: Any = group.machine
    if (exchange := calls_of(machine).state.exchange) is None:
        return
    for key in exchange.channels.busy():
        if (channel := exchange.channels.channel(key)) is not None:
            target = replica_of(channel.target) if channel.kind == USER else None
            if target is None or not _awaits_room(group.id, exchange, key, channel, target.machine):
                yield f"message {channel.confirmed[0] + 1} to group {channel.target!r}"
    driver = driver_of(group)
    id, timer = next(exchange.timers.earliest(), ("", None))
    if timer is not None and timer.due <= driver.core.next_time(driver.host.now()) / 1000:
        name = name_of(timer.call)
        if exchange.overload(Call(name, 1, {}), 2, of_timers=False) is None:
            yield f"timer {id.split()[-1].lstrip('0')}, {name}()"
    if (lock := exchange.transactions.locked()) is not None:
        yield f"the transaction at index {lock.first}, which waits for group {lock.awaited}"
    elif (first := exchange.line.first()) is not None:
        yield f"the call of entry {first[0]}"


def _awaits_room(
    source: GroupId, exchange: Exchange, key: str, channel: Channel, queue: Any
) -> bool:
    """Whether the first unconfirmed message of a channel waits for a full `Queue`."""
    if not is_queue(queue):
        return False
    theirs = calls_of(queue).state.exchange or Exchange(queue)
    if theirs.channels.accepted(source, channel.birth, key) != channel.confirmed:
        return False
    _, deferred, handler = decode_value(next(exchange.channels.pending(key)).payload)
    call = resolve(queue, deferred)
    return isinstance(call, Call) and theirs.awaits_room(call, handler)
