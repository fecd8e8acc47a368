"""Lists, retries and drops the dead letters of one group. Clients and nodes both use this.

An operation covers only the letters that existed when it began. A letter that fails again gets a
new id, so it is not retried in a loop, and a request whose response is lost can be repeated.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Literal

import attrs
import trio

from .._errors import (
    BusyError,
    ConfigError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    UnknownMethodError,
    repr_of,
)
from .._features import LETTERS_LEVEL
from .._types import GroupId
from ..replicated import LIBRARY_PREFIX, MessageFailure, in_thread_if_long, to_plain_form
from ..wire import decode_value
from ._group import RemoteGroup
from ._pool import ConnectionPool
from ._proxies import check_target

_IDS_MAX: Final = 128
"""The most ids in one request."""
_IDS_SHOWN: Final = 10
_ID_MAX: Final = 2**63 - 1


@attrs.frozen(kw_only=True)
class DeadLetter:
    """A timer, a message or an error handler that has failed, from `Cluster.list_dead_letters`."""

    id: int
    """Unique within the group. A later letter has a higher one."""
    time: float
    """The log time of the failure, in seconds since the epoch."""
    kind: Literal["timer", "message", "handler"]
    command: str
    """The name of the command that was to run."""
    target: GroupId | str | None
    """The address of a message, and otherwise None."""
    name: str | None
    """The name of a timer, if it had one."""
    args: tuple[Any, ...]
    """The positional arguments, in their plain form: a record is a dict, a UUID is a string, and
    so on. Secrets are masked. A retry uses the original values.
    """
    kwargs: dict[str, Any]
    """The other arguments. A message that has run at its target has all of them here."""
    reason: MessageFailure
    has_started: bool
    """Whether the failed attempt may have left changes, which a retry would make again."""


def _read_letters(rows: list[list[Any]]) -> list[DeadLetter]:
    plain, letters = partial(to_plain_form, masks_secrets=True), []
    for id, time, target, name, has_started, call, reason, handled, *_ in rows:
        command, positional, named = decode_value(call)
        letter = DeadLetter(
            id=id,
            time=time,
            kind="message" if target is not None else "timer" if handled is None else "handler",
            command=command.removeprefix(LIBRARY_PREFIX),
            target=target,
            name=name,
            args=tuple(map(plain, positional)),
            kwargs=plain(named),
            reason=MessageFailure(*reason),
            has_started=has_started,
        )
        letters.append(letter)
    return letters


def describe_started(ids: list[int]) -> str:
    """Return the warning for a retry of letters that `has_started`."""
    more = f" and {len(ids) - _IDS_SHOWN:,} more" * (len(ids) > _IDS_SHOWN)
    return (
        f"retrying dead letter{'s' * (len(ids) > 1)} {', '.join(map(str, ids[:_IDS_SHOWN]))}{more}:"
        " the failed attempt may have left changes, which the retry makes again"
    )


def _warn(ids: list[int]) -> None:
    warnings.warn(describe_started(ids), RuntimeWarning, stacklevel=4)


def _is_number(value: object) -> bool:
    return type(value) is int and 0 <= value <= _ID_MAX


def _checked(ids: Any) -> list[int] | None:
    """Return the distinct ids in order, or None for all."""
    if isinstance(ids, str) and ids == "all":
        return None
    if not isinstance(ids, Iterable) or isinstance(ids, str | bytes):
        raise ConfigError(f"`ids` must be a list of dead letter ids or 'all', not {repr_of(ids)}")
    for each in (given := [*ids]):
        if not _is_number(each):
            raise ConfigError(f"{repr_of(each)} is not the `id` of a dead letter")
    return sorted({*given})


class GroupLetters:
    """One operation on the dead letters of a group. `Cluster` documents the methods."""

    def __init__(self, pool: ConnectionPool, target: GroupId | str) -> None:
        check_target(target)
        self._group, self._timeout = RemoteGroup(pool, target, None), max(pool.patience, 1.0)
        self._incarnation: int | None = None
        self._unsure = set[int]()
        """The ids in requests that have failed, and may have taken effect."""

    @property
    def group_id(self) -> GroupId:
        """The id of the group, once it has responded."""
        return self._group.id

    async def read(self, after: int, limit: int | None) -> list[DeadLetter]:
        if not _is_number(after):
            raise ConfigError(f"`after` must be the id of a dead letter or 0, not {repr_of(after)}")
        if limit is not None and not (_is_number(limit) and limit):
            raise ConfigError(f"`limit` must be a positive integer or None, not {repr_of(limit)}")
        rows = await self._list("dead-letters", after, limit=limit or math.inf)
        return await in_thread_if_long(
            sum(len(row[5]) for row in rows), partial(_read_letters, rows)
        )

    async def retry(
        self, ids: Iterable[int] | str, warn: Callable[[list[int]], None] = _warn
    ) -> dict[int, Any]:
        outcomes, found = await self._find(ids)
        if started := [id for id, has_started in found.items() if has_started]:
            warn(started)
        return outcomes | await self._resolve("retry", "retried", [*found])

    async def drop(self, ids: Iterable[int] | str) -> dict[int, Any]:
        outcomes, found = await self._find(ids)
        return outcomes | await self._resolve("drop", "dropped", [*found])

    async def _find(self, ids: Iterable[int] | str) -> tuple[dict[int, str], dict[int, bool]]:
        """Return each id as ``unknown``, and `has_started` of those that exist."""
        if (wanted := _checked(ids)) is None:
            found = dict(map(tuple, await self._list("dead-letter-ids", 0)))
            return dict.fromkeys(found, "unknown"), found
        first, last = (wanted[0], wanted[-1]) if wanted else (0, 0)
        rows = await self._list("dead-letter-ids", max(0, first - 1), last=last)
        outcomes = dict.fromkeys(wanted, "unknown")
        return outcomes, {id: has_started for id, has_started in rows if id in outcomes}

    async def _list(
        self, method: str, after: int, *, last: int = _ID_MAX, limit: float = math.inf
    ) -> list[list[Any]]:
        """Return the rows of a paged method, up to the id `last`."""
        rows = list[list[Any]]()
        while True:
            highest, page = await self._group.retry(partial(self._call, method, after))
            last, after = min(last, highest), page[-1][0] if page else _ID_MAX
            rows += (row for row in page if row[0] <= last)
            if after >= last or len(rows) >= limit:
                return rows[: int(min(limit, len(rows)))]

    async def _resolve(self, action: str, done: str, ids: list[int]) -> dict[int, str]:
        outcomes = dict[int, str]()
        while batch := ids[len(outcomes) : len(outcomes) + _IDS_MAX]:
            try:
                results = await self._group.retry(partial(self._attempt, action, batch))
            except NotLeaderError as error:
                advice = f"some dead letters may have been {done}: list them again"
                raise OutcomeUnknownError(str(error), advice=advice) from error
            for id, result in zip(batch, results, strict=False):
                is_done = result == "done" or (result == "unknown" and id in self._unsure)
                outcomes[id] = done if is_done else result
        return outcomes

    async def _attempt(self, action: str, ids: list[int]) -> Any:
        try:
            return await self._call("resolve-dead-letters", action, ids)
        except RaftError:
            self._unsure.update(ids)
            raise

    async def _call(self, method: str, *arguments: Any) -> Any:
        route = await self._group.find()
        if self._incarnation is None:  # ids start again in the next one
            self._incarnation = route.key.incarnation
        call, group_id = route.connection.call, route.key.group_id
        with trio.move_on_after(self._timeout):
            try:
                return await call(method, group_id, self._incarnation, *arguments)
            except UnknownMethodError as error:
                unknown = error
            # The older node may only be relaying for a group that has letters.
            if (await call("object", group_id)).get("feature_level", 0) >= LETTERS_LEVEL:
                raise unknown
            return 0, []
        raise BusyError(f"group {group_id} did not respond within {self._timeout:g} s")
