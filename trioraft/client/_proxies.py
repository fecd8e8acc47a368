"""Opens proxies by group name or id. Clients and nodes both use this, each with its own pool."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from typing import Any, Final, TypeVar, cast, get_origin
from weakref import WeakValueDictionary

import trio

from .._errors import ConfigError, repr_of
from .._types import GroupId
from ..objects import ShardedMap
from ..replicated import Calls, Replicated, calls_of, join_group, make_stub
from ._group import RemoteGroup
from ._placed import PlacedGroup, check_name
from ._pool import ConnectionPool

T = TypeVar("T", bound=Replicated)

_END_SESSIONS_TIMEOUT: Final = 0.5
"""Seconds that a client waits for its sessions to close when it disconnects."""

_NEW_MAX: Final = 256
"""How many newly opened groups are kept, whether or not they exist."""

_USED_MAX: Final = 4096
"""How many more are kept that have responded, and so may hold a session."""


class _Opened(dict[type, tuple[Replicated, RemoteGroup]]):
    """The proxies of one name or id, by class. Each of them keeps this alive."""

    @property
    def has_responded(self) -> bool:
        return any(group.key is not None and not group.is_deleted for _, group in self.values())


class Proxies:
    """Keeps one proxy per group and class, so that repeated `open` calls share a session.

    A proxy is kept while the program refers to it, and otherwise only if it was opened recently.
    Names that do not exist cannot displace the others. The session of a dropped proxy is not
    closed: its group evicts it in time.
    """

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._opened = WeakValueDictionary[GroupId | str, _Opened]()
        self._found = WeakValueDictionary[str, _Opened]()
        """What `create_group` or `find_group` has opened for each name, under its id."""
        self._new = OrderedDict[GroupId | str, _Opened]()
        self._used = OrderedDict[GroupId | str, _Opened]()

    def open(self, target: GroupId | str, kind: type[T], *, name: str | None = None) -> T:
        """See `Cluster.open`.

        Args:
            name: the group's name, if `target` is the id of a named group.
        """
        check_class(kind)
        check_target(target)
        opened = self._opened.get(target)
        # An id has another name only if the cluster was replaced.
        if opened is None or (name and {each.name for _, each in opened.values()} - {None, name}):
            opened = self._opened[target] = _Opened()
        if kind not in opened or opened[kind][1].is_deleted:
            stub = make_stub(kind)
            opened[kind] = stub, RemoteGroup(self._pool, target, stub)
            opened[kind][1].cache_entry, opened[kind][1].kind = opened, kind
            join_group(*opened[kind])
        proxy, group = opened[kind]
        if name is not None:
            group.name, self._found[name] = name, opened
        self._keep(target, opened)
        return proxy  # type: ignore[return-value]  # created as a `kind`

    def reopen(self, inherited: Replicated) -> Replicated:
        """Open the group of a proxy from before a fork. The new proxy has its own session."""
        parent = cast(RemoteGroup, calls_of(inherited).group)
        proxy = self.open(parent.target, parent.kind)
        cast(RemoteGroup, calls_of(proxy).group).inherit(parent)
        return proxy

    def has_opened(self, calls: Calls) -> bool:
        """Whether an object is a proxy from `open`."""
        return isinstance(calls.group, RemoteGroup) and calls.group.is_of(self._pool)

    def _keep(self, target: GroupId | str, opened: _Opened) -> None:
        self._used.pop(target, None)
        self._new[target] = opened
        self._new.move_to_end(target)
        if len(self._new) > _NEW_MAX:
            target, opened = self._new.popitem(last=False)
            if opened.has_responded:
                self._used[target] = opened
            if len(self._used) > _USED_MAX:
                self._used.popitem(last=False)

    def _drop(self, target: GroupId | str) -> None:
        for book in (self._opened, self._new, self._used):
            book.pop(target, None)

    def renew(self, name: str, current: PlacedGroup | None) -> None:
        """Forget the proxies of earlier groups of this name, so that `open` makes new ones."""
        current_id = None if current is None else current.id
        for _, group in self._found.get(name, _Opened()).values():
            if group.id != current_id:
                self._found.pop(name, None)
                self._drop(group.id)
        opened = self._opened.get(name, _Opened())
        for kind, (_, group) in [*opened.items()]:
            if group.id not in (group.UNKNOWN_ID, current_id):
                del opened[kind]
        if not opened:
            self._drop(name)

    async def end_sessions(self) -> None:
        """Close the proxies' sessions, so that the groups can drop their cached results."""
        with trio.move_on_after(_END_SESSIONS_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for opened in self._opened.values():
                    for proxy, group in opened.values():
                        if not group.is_deleted:
                            nursery.start_soon(calls_of(proxy).caller.end_session)


def check_class(kind: Any) -> None:
    """Raise `ConfigError` unless a proxy can be made of `kind`."""
    if (get_origin(kind) or kind) is ShardedMap:
        raise ConfigError(
            "a ShardedMap is not one group: use create_sharded_map() or open_sharded_map()"
        )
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
