"""What a client knows about the nodes that it is connected to, and how it calls through them."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Final

import attrs
import trio

from .._errors import BusyError, ConfigError, WireError
from .._types import GroupKey, NodeId
from ..transport import Reply
from ..wire import RequestKind
from ._connection import Connection, Parts


@attrs.define(eq=False)
class Contact:
    """A connection, and the view of the cluster that its node reported last."""

    connection: Connection
    address: str
    """The address that was dialled, which may be a load balancer's."""
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    """Cancelling it closes the connection."""
    nodes: dict[NodeId, str] = attrs.Factory(dict)
    live: frozenset[NodeId] = frozenset()
    """The nodes that it hears from, and itself. Empty for a release that cannot relay."""
    polled_at: float = 0.0
    is_polling: bool = False
    _requests: int = attrs.field(default=0, init=False)
    """`Connection.requests` after the last poll."""

    @property
    def is_used(self) -> bool:
        """Whether a call is in flight, or was made since the last poll."""
        return self.connection.is_waiting or self.connection.requests > self._requests

    @property
    def is_cut_off(self) -> bool:
        """Whether the node hears from no majority of the nodes that it knows."""
        return bool(self.live) and 2 * len(self.live) <= len(self.live.union(self.nodes))

    async def poll(self) -> None:
        """Fetch the node's view. A node that is too busy keeps the previous one."""
        self.polled_at = trio.current_time()
        with suppress(BusyError):
            try:
                view = await self.connection.call("topology")
            except ConfigError:  # an earlier release
                view = {"nodes": await self.connection.call("nodes"), "live": []}
            match view:
                case {"nodes": dict(nodes), "live": list(live)}:
                    self.nodes, self.live = nodes, frozenset(live)
                case _:
                    raise WireError("the node sent a malformed list of nodes")
        self._requests = self.connection.requests


class RelayedLink:
    """Implements `Link` for a node that the client cannot reach, through one that it can."""

    def __init__(self, gateway: Connection, node_id: NodeId) -> None:
        self.node_id: Final = node_id
        self._gateway = gateway

    @property
    def has_ended(self) -> bool:
        return self._gateway.has_ended

    async def call(self, method: str, *arguments: Any) -> Any:
        return await self._gateway.call("relay", self.node_id, method, *arguments)

    def stream(self, method: str, *arguments: Any) -> AbstractAsyncContextManager[Parts]:
        return self._gateway.stream("relay", self.node_id, method, *arguments)

    def cancel(self, number: int) -> None:
        self._gateway.cancel(number)

    async def ask(self, group: GroupKey, kind: RequestKind, payload: bytes, reply: Reply) -> int:
        arguments = self.node_id, "ask", group.group_id, group.incarnation, kind.value, payload
        return await self._gateway.start("relay", arguments, reply)
