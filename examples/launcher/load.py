"""A steady load: clients that write, one request at a time each, and note the answers.

The clients know only what any client can know: the addresses of the nodes, and what the answers say
(`routes`). No client sends a write twice. A request is one call of a replicated object on the node
that it is sent to, and that call waits over changes of the leader. So a running member must answer
each request with 200: any other answer is a failed call. Requests that a killed process had are not
counted.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

import attrs
import trio

from launcher.http_client import Answer, HttpConnection, NoAnswerError, NotSentError
from launcher.latency import Histogram, RollingHistogram
from launcher.ledger import Ledger, Write
from launcher.routes import Route, Routes

REQUEST_SECONDS = 12.0
"""A request that gets no answer for this time has an unknown outcome. The time is longer than a
node itself waits (`http_api.CALL_SECONDS`).
"""
_NO_MEMBER = (404, 410)
"""The node has no replica of the group, and nothing was done; or the replica was removed while it
had the request, whose outcome is then unknown.
"""
_PAUSE_SECONDS = 0.05
"""The pause after a refusal, so that a group without a leader does not get too many requests."""


@attrs.frozen(order=True)
class Request:
    """A write that was sent: where it was sent, and its result."""

    seconds: float
    began: float
    """Seconds since the start."""
    group_id: int
    node_id: int
    status: int
    """0: no answer."""


class Load:
    """All clients of a run, and what is measured of them."""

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
        """The slowest request, which shows where to look when a gap is long."""
        self._began = trio.current_time()
        self.longest_call = 0.0
        """The longest time, in seconds, that a member took to answer."""
        self.failed_calls = 0
        self.unexpected: list[str] = []
        """Answers that no request here should get. Those of failed calls are among them."""

    async def run(self, clients: int) -> None:
        """Run the clients until `stop`, and then until each has finished the request that it has
        under way.
        """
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
        """Send one write and note its outcome; return whether it was acknowledged."""
        write = self._ledger.open(group_id, client)
        started = trio.current_time()
        answer: Answer | None = None
        with trio.move_on_after(REQUEST_SECONDS) as scope:
            route.waiting[scope] = started
            try:
                answer = await connection.request(
                    "PUT", f"/groups/{group_id}/keys/{write.key}", write.value.encode()
                )
            except NotSentError:
                self._ledger.refuse(write)
            except NoAnswerError:
                pass  # The outcome is unknown, as the write already says.
            finally:
                del route.waiting[scope]
        took, status = trio.current_time() - started, 0 if answer is None else answer.status
        self.slowest = max(
            self.slowest,
            Request(
                round(took, 3), round(started - self._began, 3), group_id, route.node_id, status
            ),
        )
        if answer is None:
            self._routes.failed(route)
            return False
        if answer.status in _NO_MEMBER:
            self._routes.absent(route, group_id)
        else:
            self.longest_call = max(self.longest_call, took)
            self._routes.answered(route, group_id, answer.headers.get(b"raft-leader", b""))
        if answer.status == 200:
            self._acknowledged(write, answer, route, started)
            return True
        self._not_done(write, answer, route)
        return False

    def _acknowledged(self, write: Write, answer: Answer, route: Route, started: float) -> None:
        now = trio.current_time()
        self._ledger.acknowledge(write, answer.json()["index"])
        self.latencies.record(now - started)
        self.recent[route.node_id].record(now, now - started)

    def _not_done(self, write: Write, answer: Answer, route: Route) -> None:
        """If the node has no replica of the group, do not ask it again. Any other answer means that
        a call has failed.
        """
        if answer.status in (404, 503):
            self._ledger.refuse(write)
        if answer.status not in _NO_MEMBER:
            self.failed_calls += 1
            self.unexpected.append(
                f"node {route.node_id} answered {answer.status} to {write.key}:"
                f" {answer.body[:200]!r}"
            )
