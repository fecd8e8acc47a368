"""Creates, opens and deletes a `ShardedMap` by name, for clients and nodes alike.

The sharded map ``users`` consists of named groups. ``users/shards`` is a `Map` that records the
number of shards and whether all of them exist, and ``users/0-of-16`` and so on hold the keys. The
number is recorded before any shard is created, so an interrupted or concurrent creation cannot end
with another one. It is in the shards' names too, so a key is never looked for under a wrong number.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import attrs
import trio

from .._errors import ConfigError, GroupExistsError, GroupNotFoundError, RaftError, repr_of
from ..objects import Map, ShardedMap
from ._placed import check_name

SHARDS_MAX: Final = 1024
_NAME_MAX: Final = 180
"""Leaves room for the longest suffix in a group's name."""
_CONCURRENCY: Final = 8
"""How many shards are created, looked up or deleted at a time."""

_PART: Final = re.compile(r"(.+)/(?:shards|[0-9]+-of-[0-9]+)")
_KEY: Final = "layout"
_CREATING, _READY, _DELETING = "creating", "ready", "deleting"


def sharded_map_of(group_name: str | None) -> str | None:
    """Return the name of the sharded map that a group would be part of, going by its name."""
    found = _PART.fullmatch(group_name or "")
    return None if found is None else found[1]


@attrs.frozen
class ShardedMaps:
    """The operations on sharded maps, in terms of those on named groups."""

    create_group: Callable[..., Awaitable[Any]]
    """Like `Cluster.create_group`. The other two are also like the methods of `Cluster`."""
    find_group: Callable[..., Awaitable[Any]]
    delete_group: Callable[[str], Awaitable[None]]

    async def create(
        self, name: str, kind: type[Map[Any]], shards: int, replicas: int
    ) -> ShardedMap[Any]:
        """See `Cluster.create_sharded_map`."""
        _check(name, kind)
        if type(shards) is not int or not 1 <= shards <= SHARDS_MAX:
            raise ConfigError(
                f"`shards` must be an integer from 1 to {SHARDS_MAX}, not {repr_of(shards)}"
            )
        record = await self.create_group(f"{name}/shards", Map, replicas=replicas)
        while (layout := await _read(name, record)) is None:
            await record.put_if(_KEY, [shards, _CREATING], 0)
        count, state, version = layout
        if state == _DELETING:
            raise GroupExistsError(_half_deleted(name))
        if count != shards:
            raise GroupExistsError(
                f"sharded map {name!r} has {count} shards, not {shards}, and that cannot change:"
                f" pass shards={count}, or call open_sharded_map()"
            )
        if state == _CREATING:
            await _for_shards(
                name, count, lambda each: self.create_group(each, kind, replicas=replicas)
            )
            await record.put_if(_KEY, [count, _READY], version)
        return await self.open(name, kind)

    async def open(self, name: str, kind: type[Map[Any]]) -> ShardedMap[Any]:
        """See `Cluster.open_sharded_map`."""
        _check(name, kind)
        layout = await _read(name, await self._find_record(name))
        if layout is None or layout[1] == _CREATING:
            shards = "" if layout is None else f" with shards={layout[0]}"
            raise GroupNotFoundError(
                f"the creation of sharded map {name!r} has not finished: wait for it, or call"
                f" create_sharded_map() again{shards}"
            )
        if layout[1] == _DELETING:
            raise GroupNotFoundError(_half_deleted(name))
        found = await _for_shards(name, layout[0], lambda each: self.find_group(each, kind))
        return ShardedMap(found)

    async def delete(self, name: str) -> None:
        """See `Cluster.delete_sharded_map`."""
        _check(name, Map)
        record = await self._find_record(name)

        async def delete_shard(shard: str) -> None:
            with suppress(GroupNotFoundError):
                await self.delete_group(shard)

        if (layout := await _read(name, record)) is not None:
            await record.put(_KEY, [layout[0], _DELETING])
            await _for_shards(name, layout[0], delete_shard)
        await self.delete_group(f"{name}/shards")

    async def _find_record(self, name: str) -> Any:
        try:
            return await self.find_group(f"{name}/shards", Map)
        except GroupNotFoundError:
            raise GroupNotFoundError(
                f"there is no sharded map {name!r}: create it with create_sharded_map()"
            ) from None


def _check(name: str, kind: object) -> None:
    check_name(name)
    if len(name) > _NAME_MAX:
        raise ConfigError(f"the name of a sharded map has at most {_NAME_MAX} characters")
    if not (inspect.isclass(kind) and issubclass(kind, Map)):
        raise ConfigError(
            f"the class of the shards must be Map, Map[T] or a subclass, not {repr_of(kind)}"
        )


async def _read(name: str, record: Map[Any]) -> tuple[int, str, int] | None:
    """Return the number of shards, the state and the version of that entry, if there is one."""
    is_empty = not await record.count()  # first, because a concurrent creation adds the entry
    match await record.find(_KEY):
        case None if is_empty:
            return None
        case [[int(count), str(state)], version] if 1 <= count <= SHARDS_MAX:
            return count, state, version
    raise ConfigError(
        f"group {name + '/shards'!r} does not describe a sharded map: use another name"
    )


def _half_deleted(name: str) -> str:
    return f"sharded map {name!r} is being deleted: call delete_sharded_map() to finish that"


async def _for_shards(name: str, count: int, work: Callable[[str], Awaitable[Any]]) -> list[Any]:
    """Call `work` with each shard's name, and return the results in order, or raise the first
    error.
    """
    results: list[Any] = [None] * count
    numbers, errors = iter(range(count)), list[RaftError]()

    async def run() -> None:
        try:
            for number in numbers:
                results[number] = await work(f"{name}/{number}-of-{count}")
        except RaftError as error:
            errors.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(_CONCURRENCY):
            nursery.start_soon(run)
    if errors:
        raise errors[0]
    return results
