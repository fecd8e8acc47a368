"""Internal members of `Cluster` that were released without an underscore."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, cast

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
    def patience(self) -> float:
        return self._pool.patience

    @patience.setter
    def patience(self, value: float) -> None:
        self._pool.patience = value

    @property
    def calls_max(self) -> int:
        return self._pool.calls_max

    @calls_max.setter
    def calls_max(self, value: int) -> None:
        self._pool.calls_max = value

    @property
    def reach_timeout(self) -> float:
        return self._pool.reach_timeout

    @reach_timeout.setter
    def reach_timeout(self, value: float) -> None:
        self._pool.reach_timeout = value

    @property
    def has_ended(self) -> bool:
        return self._pool.has_ended

    def start(self, task: Callable[[], Awaitable[None]]) -> None:
        self._pool.start_soon(task)

    def candidates(self, first: Iterable[str]) -> Iterator[list[str]]:
        return self._pool.candidates(first)

    async def connection(self, address: str) -> Connection:
        return cast(Connection, await self._pool.connection(address))

    async def run(self) -> None:
        await self._pool.run()

    async def begin(self) -> None:
        await self._pool.discover()

    async def say_goodbye(self) -> None:
        await self._end_sessions()
