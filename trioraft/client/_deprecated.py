"""Internal members of `Cluster` that were released without an underscore."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, cast

from .._deprecation import INTERNAL, deprecated
from ._client_pool import ClientPool
from ._connection import Connection


class DeprecatedClusterMembers:
    """Forwarders that keep old programs working. The library does not use them, and the API
    reference does not list inherited members.
    """

    if TYPE_CHECKING:
        _pool: ClientPool

        async def _end_sessions(self) -> None: ...

    @property
    @deprecated("pass `patience` to connect()")
    def patience(self) -> float:
        return self._pool.patience

    @patience.setter
    @deprecated("pass `patience` to connect()")
    def patience(self, value: float) -> None:
        self._pool.patience = value

    @property
    @deprecated("pass `calls_max` to connect()")
    def calls_max(self) -> int:
        return self._pool.calls_max

    @calls_max.setter
    @deprecated("pass `calls_max` to connect()")
    def calls_max(self, value: int) -> None:
        self._pool.calls_max = value

    @property
    @deprecated("pass a `config` with a `connect_timeout` to connect()")
    def reach_timeout(self) -> float:
        return self._pool.reach_timeout

    @reach_timeout.setter
    @deprecated("pass a `config` with a `connect_timeout` to connect()")
    def reach_timeout(self, value: float) -> None:
        self._pool.reach_timeout = value

    @property
    @deprecated("the handle ends with the `async with` block of connect()")
    def has_ended(self) -> bool:
        return self._pool.has_ended

    @deprecated("use your own nursery")
    def start(self, task: Callable[[], Awaitable[None]]) -> None:
        self._pool.start_soon(task)

    @deprecated(INTERNAL)
    def candidates(self, first: Iterable[str]) -> Iterator[list[str]]:
        return self._pool.candidates(first)

    @deprecated(INTERNAL)
    async def connection(self, address: str) -> Connection:
        return cast(Connection, await self._pool.connection(address))

    @deprecated("connect() runs the client")
    async def run(self) -> None:
        await self._pool.run()

    @deprecated("connect() finds the nodes")
    async def begin(self) -> None:
        await self._pool.discover()

    @deprecated("leave the `async with` block of connect()")
    async def say_goodbye(self) -> None:
        await self._end_sessions()
