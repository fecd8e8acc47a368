"""The service methods that list, retry and drop the dead letters of a group.

All are linearizable, and none waits for a lock. Ids are not reused within an incarnation, so a
request that is repeated cannot resolve another letter, or one letter twice.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any, Final, TypeVar

from ..._errors import ConfigError, repr_of
from ..._types import GroupId
from ...group import driver_of
from ...replicated.exchange import DeadLetter, Exchange
from .._parts import NodeParts
from ..courier import Replica, take_batch
from ._arguments import group_of, object_of

T = TypeVar("T")

_IDS_MAX: Final = 2048
"""The page size of `letter_ids`."""

_ENTRY_BYTES_PER_ID: Final = 32
"""Leaves room for the rest of the entry, in a group with a small `entry_bytes_max`."""


def _replica(parts: NodeParts, group_id: GroupId, incarnation: int, *numbers: Any) -> Replica:
    for each in numbers:
        if type(each) is not int or each < 0:
            raise ConfigError(f"expected an integer of 0 or more, not {repr_of(each)}")
    group = group_of(parts, group_id, incarnation)
    object_of(group)
    return Replica(driver_of(group))


async def _read(replica: Replica, read: Callable[[Exchange], T]) -> T:
    await replica.catch_up()
    return await replica.inspect(read)


async def list_letters(
    parts: NodeParts, group_id: GroupId, incarnation: int, after: int
) -> list[Any]:
    """Return the highest id so far, and a page of the letters whose ids are above `after`. Each is
    its id and the fields of a `DeadLetter`.
    """

    def read(exchange: Exchange) -> list[Any]:
        page = take_batch(exchange.letters.oldest(after), lambda each: _size_of(each[1]))
        return [exchange.letters.created, [[id, *letter] for id, letter in page]]

    return await _read(_replica(parts, group_id, incarnation, after), read)


def _size_of(letter: DeadLetter) -> int:
    texts = (letter.name or "", *letter.reason, *(letter.handled or ()))
    return len(letter.call) + sum(len(each.encode(errors="replace")) for each in texts)


async def letter_ids(
    parts: NodeParts, group_id: GroupId, incarnation: int, after: int
) -> list[Any]:
    """Like `list_letters`, with only the id and `has_started` of each letter."""

    def read(exchange: Exchange) -> list[Any]:
        page = islice(exchange.letters.oldest(after), _IDS_MAX)
        return [exchange.letters.created, [[id, letter.has_started] for id, letter in page]]

    return await _read(_replica(parts, group_id, incarnation, after), read)


async def resolve_letters(
    parts: NodeParts, group_id: GroupId, incarnation: int, action: str, ids: list[int]
) -> list[str]:
    """Retry or drop as many of the leading `ids` as fit in one entry. Return for each of those
    whether it is ``done`` or ``unknown``, or was kept because its backlog is ``full``.
    """
    if action not in ("retry", "drop") or type(ids) is not list:
        raise ConfigError("expected 'retry' or 'drop', and a list of ids")
    replica = _replica(parts, group_id, incarnation, *ids)
    count = max(1, replica.driver.core.config.entry_bytes_max // _ENTRY_BYTES_PER_ID)

    def read(exchange: Exchange) -> list[tuple[int, DeadLetter | None]]:
        letters = ((id, exchange.letters.get(id)) for id in islice(ids, count))
        return take_batch(letters, lambda each: len(each[1].call) if each[1] else 0)

    batch = await _read(replica, read)
    # NB: the entry would stop replicas below its feature level. A group with a letter has that.
    found = [id for id, letter in batch if letter is not None]
    done = set(await replica.propose(action, ids=found) if found else ())
    kept = set(found) - done
    if kept:  # another request may have resolved them meanwhile
        kept = await _read(replica, lambda now: {id for id in kept if now.letters.get(id)})
    return ["done" if id in done else "full" if id in kept else "unknown" for id, _ in batch]
