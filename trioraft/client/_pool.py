"""What proxies need from the connections that they share. `_client_pool` implements it for clients,
and ``manager/_calling.py`` for nodes.
"""

from __future__ import annotations

import abc
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, Protocol

import trio

from .._types import GroupId, GroupKey, NodeId
from ..transport import Reply
from ..wire import RequestKind

_FAN_OUT: Final = 8
"""How many nodes are asked concurrently for the leader of a group."""


class Link(Protocol):
    """A way to send requests to a node: a `Connection`, or a node's link to itself."""

    @property
    def node_id(self) -> NodeId: ...

    @property
    def has_ended(self) -> bool: ...

    async def call(self, method: str, *arguments: Any) -> Any: ...

    async def ask(
        self, group: GroupKey, kind: RequestKind, payload: bytes, reply: Reply
    ) -> int: ...

    def cancel(self, number: int) -> None: ...


class ConnectionPool(abc.ABC):
    """Opens connections on demand, at most one per node, and runs the proxies' background tasks."""

    def __init__(
        self, dial: Callable[[str], Any], *, patience: float, calls_max: int, reach_timeout: float
    ) -> None:
        self.patience, self.calls_max = patience, calls_max
        self.reach_timeout = reach_timeout
        """Seconds that a node may take to report the leader of a group."""
        self._dial = dial
        self.starting_until = -math.inf
        """Until this time, missing nodes and groups are expected to appear."""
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

    @property
    def is_starting(self) -> bool:
        """Whether the cluster is still given time to start; see `wait` of `connect`."""
        return trio.current_time() < self.starting_until

    def local(self, group_id: GroupId) -> Link | None:
        """Return the link to a working replica of the group in this process, if there is one."""
        return None

    @abc.abstractmethod
    async def addresses_of(self, node_ids: Collection[NodeId]) -> dict[NodeId, str]:
        """Return the addresses of nodes, with an empty string for each one that is unknown."""

    def learn(self, nodes: Mapping[NodeId, str]) -> None:  # noqa: B027  # optional
        """Take note of addresses that a node has reported."""

    def report_failure(self) -> None:  # noqa: B027  # optional
        """Take note that a leader could not be found with the present connections."""

    def directory_candidates(self) -> Iterator[list[str]]:
        """Yield the addresses at which to look up named groups, in batches."""
        return self.candidates(())

    @abc.abstractmethod
    def candidates(self, first: Iterable[str]) -> Iterator[list[str]]:
        """Yield all known addresses in batches, with those in `first` early."""

    @abc.abstractmethod
    async def connection(self, address: str) -> Link:
        """Return a link to a node, connecting if necessary. It may lead through another node.

        Raises:
            TransportError, ConfigError: see `connect_node`.
        """

    @abc.abstractmethod
    async def direct(self, address: str, *, is_patient: bool = True) -> Link | None:
        """Return a link that leads straight to a node, or None if there is none for now.

        Args:
            is_patient: whether to wait briefly for a connection that is being opened.
        """

    @abc.abstractmethod
    def is_connected(self, address: str) -> bool:
        """Whether there is an open connection to the node at this address."""

    async def run(self) -> None:
        """Host the connection tasks until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._is_running.set()
            try:
                await self._maintain()
            finally:
                self._nursery = None  # before it closes, after which `start_soon` would raise

    async def _maintain(self) -> None:
        await trio.sleep_forever()


def in_batches(addresses: Iterable[str]) -> Iterator[list[str]]:
    """Yield the distinct addresses that are not empty, in batches to ask concurrently."""
    rest = [each for each in dict.fromkeys(addresses) if each]
    while rest:
        yield rest[:_FAN_OUT]
        del rest[:_FAN_OUT]
