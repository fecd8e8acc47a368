"""Finds the node that serves a group, for all couriers of this node."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, cast
from weakref import WeakValueDictionary

import trio

from ..._errors import ConfigError, GroupNotFoundError, NotReplicatedError, RaftError
from ..._types import DIRECTORY, GroupId
from ...client import ConnectionPool, RemoteGroup, Route, is_named, locate
from ...transport import Service
from .._calling import start_pool
from .._parts import NodeParts
from ..placement._directory import Directory

_KEPT_MAX: Final = 4096
_CALLS_MAX: Final = 128
_SHARE_MAX: Final = 32


class UnusableTargetError(RaftError):
    """A group does not exist, or can never accept a message."""

    def __init__(self, cause: RaftError, *, is_certain: bool) -> None:
        """
        Args:
            is_certain: False if the group may merely not have been created yet.
        """
        super().__init__(str(cause))
        self.cause, self.is_certain = cause, is_certain


class Routes:
    """Keeps the routes that were used last. It has no task or connection until the first search."""

    def __init__(self, parts: NodeParts, service: Service) -> None:
        self._parts, self._service = parts, service
        self._pool: ConnectionPool | None = None
        self._groups: OrderedDict[GroupId | str, RemoteGroup] = OrderedDict()
        self._limits = {is_retry: trio.CapacityLimiter(_CALLS_MAX) for is_retry in (False, True)}
        self._shares = WeakValueDictionary[tuple[str, bool], trio.CapacityLimiter]()

    @asynccontextmanager
    async def slot(self, key: str, *, is_retry: bool) -> AsyncIterator[None]:
        """Limit the calls in flight. Retries have a limit of their own, and all channels with one
        key get only a share, so that an unreachable target does not hold up the others.
        """
        share = self._shares.get((key, is_retry))
        if share is None:
            share = self._shares[key, is_retry] = trio.CapacityLimiter(_SHARE_MAX)
        async with share, self._limits[is_retry]:
            yield

    async def find(self, target: GroupId | str) -> Route:
        """Return the route to the group that has this id or name now.

        Raises:
            UnusableTargetError: see there.
            RaftError: the group cannot be reached at the moment.
        """
        pool = self._pool = self._pool or start_pool(self._parts, self._service)
        group = self._groups.pop(target, None)
        if group is None or self._is_outdated(group):
            group = RemoteGroup(pool, target, None)
        self._groups[target] = group
        if len(self._groups) > _KEPT_MAX:
            self._groups.popitem(last=False)
        try:
            return await group.find()
        except RaftError as error:
            self.forget(target)
            await _check_usable(pool, target, error)
            raise

    def forget(self, target: GroupId | str) -> None:
        """Drop a route that has failed."""
        self._groups.pop(target, None)

    def _is_outdated(self, group: RemoteGroup) -> bool:
        """Whether a name may have been deleted. The group's replicas outlive it for a moment."""
        driver = self._parts.hosting.running.get(DIRECTORY)
        if driver is None or group.name is None or group.key is None:
            return False
        return cast(Directory, driver.machine).names.get(group.name) != group.id


async def _check_usable(pool: ConnectionPool, target: GroupId | str, error: RaftError) -> None:
    """Raise `UnusableTargetError` if that is why a search has failed with `error`."""
    if not isinstance(error, ConfigError | GroupNotFoundError):
        return
    if isinstance(error, NotReplicatedError):
        raise UnusableTargetError(error, is_certain=True) from error
    if isinstance(target, str) or is_named(target):
        try:
            group = await locate(pool, target)
        except ConfigError:  # no node has placement
            raise UnusableTargetError(error, is_certain=False) from error
        if group is None:
            raise UnusableTargetError(error, is_certain=True) from error
    elif await _is_denied_by_all(pool, target):
        raise UnusableTargetError(error, is_certain=False) from error


async def _is_denied_by_all(pool: ConnectionPool, group_id: GroupId) -> bool:
    """Whether no node has a replica, not even one that waits for `add_group`."""
    for addresses in pool.candidates(()):
        for address in addresses:
            with trio.move_on_after(pool.reach_timeout):
                try:  # unlike ``object``, this method also finds a replica that is not open
                    await (await pool.connection(address)).call("group", group_id)
                except GroupNotFoundError:
                    continue
            return False
    return True
