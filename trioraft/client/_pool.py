"""The connections of a client: at most one per node, shared by all objects and tasks."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import Any, Final, Protocol

import trio

from .._errors import (
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    TransportError,
    explain,
)
from .._types import GroupId, GroupKey, NodeId
from ..transport import Reply
from ..wire import RequestKind
from ._connection import Connection

_FAN_OUT: Final = 8
"""How many nodes are asked concurrently for the leader of a group."""

_TRANSIENT: Final = frozenset({"away", "timeout", "closed", "broken", "busy"})
"""Kinds of `TransportError` that a node can cause by not having started yet."""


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


class ConnectionPool:
    """Opens connections on demand, and runs the client's background tasks.

    A node has a subclass, which knows the node's own replicas and takes addresses from its book.
    """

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
        self.starting_until = -math.inf
        """Until this time, missing nodes and groups are expected to appear."""
        self._known: list[str] = []
        self._nodes: dict[NodeId, str] = {}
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

    @property
    def is_starting(self) -> bool:
        """Whether the cluster is still given time to start; see `wait` of `connect`."""
        return trio.current_time() < self.starting_until

    def local(self, group_id: GroupId) -> Link | None:
        """Return the link to a working replica of the group in this process, if there is one."""
        return None

    async def catch_up(self, group_id: GroupId) -> bool:
        """Pass a read barrier on the replica that `local` offers. Return whether there is one."""
        return False

    async def addresses_of(self, node_ids: Collection[NodeId]) -> dict[NodeId, str]:
        """Return the addresses of nodes, with an empty string for each one that is unknown."""
        if not self._nodes.keys() >= {*node_ids}:  # they may have joined since `discover`
            with trio.move_on_after(self.reach_timeout), suppress(RaftError):
                self._note_nodes(await self.call_any("nodes"))
        return {node_id: self._nodes.get(node_id, "") for node_id in node_ids}

    def _note_nodes(self, addresses: dict[NodeId, str]) -> None:
        self._nodes, self._known = addresses, [*addresses.values()]

    def directory_candidates(self) -> Iterator[list[str]]:
        """Yield the addresses at which to look up named groups, in batches."""
        return self.candidates(self._connections)

    def candidates(self, first: Iterable[str]) -> Iterator[list[str]]:
        """Yield all known addresses in batches, starting with those in `first`."""
        rest = [each for each in dict.fromkeys([*first, *self._addresses, *self._known]) if each]
        while rest:
            yield rest[:_FAN_OUT]
            del rest[:_FAN_OUT]

    async def connection(self, address: str) -> Link:
        """Return the connection to a node, opening it if necessary.

        Raises:
            TransportError, ConfigError: see `connect_node`.
        """
        found = self._connections.get(address)
        if found is not None and not found.has_ended:
            return found
        await self._is_running.wait()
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

    async def call_any(self, method: str, *arguments: Any, is_idempotent: bool = True) -> Any:
        """Call a method of the group directory on the first reachable node.

        Raises:
            TransportError: no node is reachable.
            NotLeaderError: there was no response within `patience`.
            OutcomeUnknownError: a request that is not idempotent was sent, but got no response.
        """
        reasons = dict[str, RaftError]()
        is_sent = False
        timeout = max(self.patience, self.starting_until - trio.current_time())
        with trio.move_on_after(timeout):
            for address in chain.from_iterable(self.candidates(self._connections)):
                try:
                    connection = await self.connection(address)
                    is_sent = True
                    return await connection.call(method, *arguments)
                except (TransportError, OutcomeUnknownError) as error:
                    if isinstance(error, OutcomeUnknownError) and not is_idempotent:
                        raise
                    reasons[address], is_sent = error, False
            raise _unreachable(reasons)
        text = f"the group directory did not respond within {timeout:.3g} s"
        if is_sent and not is_idempotent:
            raise OutcomeUnknownError(text, advice="the request may still take effect")
        raise NotLeaderError(None, text)

    async def run(self) -> None:
        """Host the connection tasks until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                self._is_running.set()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def discover(self) -> bool:
        """Connect to the first seed node that responds, and fetch the addresses of all nodes.

        Returns: False if no node has responded, but the cluster may still be starting.
        """
        await self._is_running.wait()
        reasons: dict[str, RaftError] = {}

        async def reach(address: str) -> None:
            try:
                connection = await self.connection(address)
                self._note_nodes(await connection.call("nodes"))
            except RaftError as error:
                reasons[address] = error
            else:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for address in self._addresses:
                nursery.start_soon(reach, address)
        if len(reasons) == len(self._addresses):
            if self.is_starting and all(map(_is_transient, reasons.values())):
                return False
            for error in reasons.values():
                if not isinstance(error, TransportError):
                    raise error
            raise _unreachable(reasons)
        return True


def _is_transient(error: RaftError) -> bool:
    if isinstance(error, TransportError):
        return error.kind in _TRANSIENT
    return isinstance(error, OutcomeUnknownError)  # the connection closed


def _unreachable(reasons: Mapping[str, RaftError]) -> TransportError:
    text = "; ".join(explain(error) for error in reasons.values())
    return TransportError("away", None, f"no node can be reached: {text}")
