"""The connections of a client: at most one per node, shared by all objects and tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final

import trio

from .._errors import (
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    TransportError,
    explain,
)
from ._connection import Connection

_FAN_OUT: Final = 8
"""How many nodes are asked concurrently for the leader of a group."""


class ConnectionPool:
    """Opens connections on demand, and runs the client's background tasks."""

    def __init__(
        self,
        addresses: list[str],
        dial: Callable[[str], Any],
        *,
        patience: float,
        calls_max: int,
        reach_timeout: float,
    ) -> None:
        self.patience, self.calls_max = patience, calls_max
        self.reach_timeout = reach_timeout
        """Seconds that a node may take to report the leader of a group."""
        self._addresses, self._dial = addresses, dial
        self._known: list[str] = []
        self._connections: dict[str, Connection] = {}
        self._dialling: dict[str, trio.Lock] = {}
        self._nursery: trio.Nursery | None = None
        self._is_running = trio.Event()

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task in the background."""
        if self._nursery is not None:
            self._nursery.start_soon(task)

    @property
    def has_ended(self) -> bool:
        """Whether the `connect` block has exited."""
        return self._nursery is None

    def candidates(self, first: Iterable[str]) -> Iterator[list[str]]:
        """Yield all known addresses in batches, starting with those in `first`."""
        rest = [each for each in dict.fromkeys([*first, *self._addresses, *self._known]) if each]
        while rest:
            yield rest[:_FAN_OUT]
            del rest[:_FAN_OUT]

    async def connection(self, address: str) -> Connection:
        """Return the connection to a node, opening it if necessary.

        Raises:
            TransportError, ConfigError: see `connect_node`.
        """
        found = self._connections.get(address)
        if found is not None and not found.has_ended:
            return found
        async with self._dialling.setdefault(address, trio.Lock()):
            found = self._connections.get(address)
            if found is None or found.has_ended:
                if self._nursery is None:
                    raise TransportError("closed", None, "the `connect` block has exited")
                found = await self._nursery.start(self._keep, address)
                self._connections[address] = found
        return found

    async def _keep(self, address: str, *, task_status: trio.TaskStatus[Connection]) -> None:
        async with self._dial(address) as connection:
            task_status.started(connection)
            await connection.ended.wait()

    async def call_any(self, method: str, *arguments: Any) -> Any:
        """Call a method on the first reachable node. The method must be idempotent."""
        reasons = dict[str, RaftError]()
        with trio.move_on_after(self.patience):
            for address in chain.from_iterable(self.candidates(self._connections)):
                try:
                    connection = await self.connection(address)
                    return await connection.call(method, *arguments)
                except (TransportError, OutcomeUnknownError) as error:
                    reasons[address] = error
            raise _unreachable(reasons)
        raise NotLeaderError(
            None, f"the group directory did not respond within {self.patience:g} s"
        )

    async def run(self) -> None:
        """Host the connection tasks until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                self._is_running.set()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def discover(self) -> None:
        """Connect to the first seed node that responds, and fetch the addresses of all nodes."""
        await self._is_running.wait()
        reasons: dict[str, RaftError] = {}

        async def reach(address: str) -> None:
            try:
                connection = await self.connection(address)
                self._known = list((await connection.call("nodes")).values())
            except RaftError as error:
                reasons[address] = error
            else:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for address in self._addresses:
                nursery.start_soon(reach, address)
        if len(reasons) == len(self._addresses):
            for error in reasons.values():
                if not isinstance(error, TransportError):
                    raise error
            raise _unreachable(reasons)


def _unreachable(reasons: Mapping[str, RaftError]) -> TransportError:
    text = "; ".join(explain(error) for error in reasons.values())
    return TransportError("away", None, f"no node can be reached: {text}")
