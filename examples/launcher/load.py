"""The load generator: clients that each send one write at a time and record its outcome.

Clients know only the node addresses and what responses tell them (see `routes`). They never retry a
write. Each request is one call of a replicated object, and such a call survives leader changes. A
running member must therefore respond with 200, and any other status counts as a failed call.
Requests in flight on a killed process do not count.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

import attrs
import trio

from launcher.http_client import HttpConnection, HttpResponse, NoResponseError, NotSentError
from launcher.latency import Histogram, RollingHistogram
from launcher.ledger import Ledger, Write
from launcher.routes import Route, Routes

REQUEST_SECONDS = 12.0
"""The request timeout, after which the outcome is unknown. It is longer than the node's own
(`http_api.CALL_SECONDS`).
"""
_NO_MEMBER = (404, 410)
"""404: the node has no replica, and nothing was done. 410: the replica was removed during the
request, and the outcome is unknown.
"""
_PAUSE_SECONDS = 0.05
"""The pause after a failed write, so that a leaderless group is not flooded."""


@attrs.frozen(order=True)
class Request:
    """The timing, destination and status of one write."""

    seconds: float
    began: float
    """Seconds since the start."""
    group_id: int
    node_id: int
    status: int
    """The HTTP status, or 0 if there was no response."""


class Load:
    """The clients of a run, and their statistics."""

    def __init__(
        self, ledger: Ledger, addresses: Mapping[int, tuple[str, int]], groups: int, seed: int
    ) -> None:
        self._ledger = ledger
        self._addresses = dict(addresses)
        self._groups = groups
        self._seed = seed
        self._routes = Routes(addresses)
        self._stopping = False
        self.latencies = Histogram()
        self.recent = {node_id: RollingHistogram() for node_id in addresses}
        self.longest_gap = 0.0
        """The longest time, in seconds, that any one client went without an acknowledged write."""
        self.slowest = Request(0, 0, 0, 0, 0)
        """The slowest request, to help explain a long gap."""
        self._began = trio.current_time()
        self.longest_call = 0.0
        """The longest response time of a member, in seconds."""
        self.failed_calls = 0
        self.unexpected: list[str] = []
        """A message for each unexpected response."""

    async def run(self, clients: int) -> None:
        """Run the clients until `stop` is called and their requests in flight have finished."""
        async with trio.open_nursery() as watcher:
            watcher.start_soon(self._routes.watch)
            async with trio.open_nursery() as nursery:
                for client in range(clients):
                    nursery.start_soon(self._run_client, client)
            watcher.cancel_scope.cancel()

    def stop(self) -> None:
        """Start no more requests."""
        self._stopping = True

    async def _run_client(self, client: int) -> None:
        rng = random.Random(f"{self._seed}/{client}")
        connections = {
            node_id: HttpConnection(host, port) for node_id, (host, port) in self._addresses.items()
        }
        last = trio.current_time()
        try:
            while not self._stopping:
                group_id = rng.randint(1, self._groups)
                route = self._routes.choose(group_id, rng)
                is_acknowledged = route is not None and await self._write(
                    client, group_id, route, connections[route.node_id]
                )
                now = trio.current_time()
                self.longest_gap = max(self.longest_gap, now - last)
                if is_acknowledged:
                    last = now
                elif not self._stopping:
                    await trio.sleep(_PAUSE_SECONDS)
        finally:
            for connection in connections.values():
                connection.close()

    async def _write(
        self, client: int, group_id: int, route: Route, connection: HttpConnection
    ) -> bool:
        """Send one write and record its outcome; return whether it was acknowledged."""
        write = self._ledger.open(group_id, client)
        started = trio.current_time()
        response: HttpResponse | None = None
        with trio.move_on_after(REQUEST_SECONDS) as scope:
            route.waiting[scope] = started
            try:
                response = await connection.request(
                    "PUT", f"/groups/{group_id}/keys/{write.key}", write.value.encode()
                )
            except NotSentError:
                self._ledger.reject(write)
            except NoResponseError:
                pass  # The write is already recorded as unknown.
            finally:
                del route.waiting[scope]
        took, status = trio.current_time() - started, 0 if response is None else response.status
        self.slowest = max(
            self.slowest,
            Request(
                round(took, 3), round(started - self._began, 3), group_id, route.node_id, status
            ),
        )
        if response is None:
            self._routes.failed(route)
            return False
        if response.status in _NO_MEMBER:
            self._routes.absent(route, group_id)
        else:
            self.longest_call = max(self.longest_call, took)
            self._routes.responded(route, group_id, response.headers.get(b"raft-leader", b""))
        if response.status == 200:
            self._acknowledged(write, response, route, started)
            return True
        self._not_done(write, response, route)
        return False

    def _acknowledged(
        self, write: Write, response: HttpResponse, route: Route, started: float
    ) -> None:
        now = trio.current_time()
        self._ledger.acknowledge(write, response.json()["index"])
        self.latencies.record(now - started)
        self.recent[route.node_id].record(now, now - started)

    def _not_done(self, write: Write, response: HttpResponse, route: Route) -> None:
        """Record an unsuccessful response. It is a failed call unless the node is not a member."""
        if response.status in (404, 503):
            self._ledger.reject(write)
        if response.status not in _NO_MEMBER:
            self.failed_calls += 1
            self.unexpected.append(
                f"node {route.node_id} returned {response.status} for {write.key}:"
                f" {response.body[:200]!r}"
            )
