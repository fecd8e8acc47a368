"""Opens proxies by group name or id. Clients and nodes both use this, each with its own pool."""

from __future__ import annotations

import inspect
from typing import Any, Final, TypeVar

import trio

from .._errors import ConfigError, repr_of
from .._types import GroupId
from ..replicated import Replicated, calls_of, join_group, make_stub
from ._group import RemoteGroup
from ._placed import PlacedGroup, check_name
from ._pool import ConnectionPool

T = TypeVar("T", bound=Replicated)

_END_SESSIONS_TIMEOUT: Final = 0.5
"""Seconds that a client waits for its sessions to close when it disconnects."""


class Proxies:
    """Keeps one proxy per group and class, so that repeated `open` calls share a session."""

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._opened: dict[GroupId | str, dict[Any, tuple[Replicated, RemoteGroup]]] = {}
        self._ids: dict[str, GroupId] = {}
        """The id under which `create_group` or `find_group` has opened each name."""

    def open(self, target: GroupId | str, kind: type[T], *, name: str | None = None) -> T:
        """See `Cluster.open`.

        Args:
            name: the group's name, if `target` is the id of a named group.
        """
        check_class(kind)
        check_target(target)
        opened = self._opened.setdefault(target, {})
        if kind not in opened or opened[kind][1].is_deleted:
            stub = make_stub(kind)
            opened[kind] = stub, RemoteGroup(self._pool, target, stub)
            join_group(*opened[kind])
        proxy, group = opened[kind]
        if name is not None:
            group.name, self._ids[name] = name, group.id
        return proxy  # type: ignore[return-value]  # created as a `kind`

    def renew(self, name: str, current: PlacedGroup | None) -> None:
        """Forget the proxies of earlier groups of this name, so that `open` makes new ones, and a
        program that creates and deletes groups does not accumulate them.
        """
        if name in self._ids and (current is None or self._ids[name] != current.id):
            self._opened.pop(self._ids.pop(name), None)
        opened = self._opened.get(name, {})
        for kind, (_, group) in [*opened.items()]:
            if group.id != group.UNKNOWN_ID and (current is None or group.id != current.id):
                del opened[kind]
        if not opened:
            self._opened.pop(name, None)

    async def end_sessions(self) -> None:
        """Close the proxies' sessions, so that the groups can drop their cached results."""
        with trio.move_on_after(_END_SESSIONS_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for opened in self._opened.values():
                    for proxy, group in opened.values():
                        if not group.is_deleted:
                            nursery.start_soon(calls_of(proxy).end_session)


def check_class(kind: Any) -> None:
    """Raise `ConfigError` unless a proxy can be made of `kind`."""
    if not (inspect.isclass(kind) and issubclass(kind, Replicated)):
        raise ConfigError(f"expected a Replicated subclass, not {repr_of(kind)}")


def check_target(target: Any) -> None:
    """Raise `ConfigError` unless `target` can be the name or id of a group."""
    if isinstance(target, str):
        check_name(target)
    elif type(target) is not int or target < 0:
        raise ConfigError(
            f"a group id must be a non-negative integer, or a name, not {repr_of(target)}"
        )
