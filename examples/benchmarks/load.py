"""Load generators that run inside a node's process, with one task per client.

`Measurement` runs for a fixed time, and `SteadyLoad` until a count is reached or it is stopped.
"""

from __future__ import annotations

import logging
import os
import time
from array import array
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio
from launcher.latency import Histogram

from benchmarks.state_machines import Store
from trioraft import MultiRaftManager, RaftError, RaftGroup, ReadLevel

_RETRY_SECONDS = 0.01
_log = logging.getLogger("bench")


def _log_first_error(error: RaftError, errors_before: int) -> None:
    """Log the first error of a load. Later ones are only counted."""
    if not errors_before:
        _log.error("a request failed: %s: %s", type(error).__name__, error)


class Measurement:
    """A timed run that records the latency of each write or read."""

    def __init__(self, manager: MultiRaftManager, request: dict[str, Any]) -> None:
        self._manager, self._request = manager, request
        self._begin = time.perf_counter() + request["warm_up"]
        self._end = self._begin + request["seconds"]
        self._latencies = array("d")
        self._errors = 0

    async def run(self) -> dict[str, Any]:
        """Run all clients until the time is up. In a mixed load, only the writers are measured."""
        groups, level = self._request["groups"], self._request.get("level")
        async with trio.open_nursery() as nursery:
            for client in range(self._request["clients"]):
                group = self._manager.get_group(groups[client % len(groups)])
                nursery.start_soon(
                    self._run_client,
                    self._writer(group, client) if level is None else self._reader(group, level),
                    True,
                )
            for client in range(self._request.get("readers", 0)):
                group = self._manager.get_group(groups[client % len(groups)])
                nursery.start_soon(self._run_client, self._reader(group, "linearizable"), False)
        latencies = [round(seconds * 1e6) for seconds in self._latencies]
        return {"latencies": latencies, "errors": self._errors}

    def _writer(self, group: RaftGroup, client: int) -> Callable[[], Awaitable[Any]]:
        command = os.urandom(self._request["bytes"])
        if isinstance(group.machine, Store):
            return partial(group.machine.put, f"{client:08}", command)
        return partial(group.propose, command)

    def _reader(self, group: RaftGroup, level: ReadLevel) -> Callable[[], Awaitable[Any]]:
        return partial(group.read, None, level=level)

    async def _run_client(self, ask: Callable[[], Awaitable[Any]], is_measured: bool) -> None:
        while (started := time.perf_counter()) < self._end:
            try:
                await ask()
            except RaftError as error:
                _log_first_error(error, self._errors)
                self._errors += 1
                await trio.sleep(_RETRY_SECONDS)
                continue
            now = time.perf_counter()
            if is_measured and self._begin <= now < self._end:
                self._latencies.append(now - started)


class SteadyLoad:
    """Clients that propose until a number of proposals is acknowledged, or `stop` is called."""

    def __init__(self, manager: MultiRaftManager, request: dict[str, Any]) -> None:
        """
        Args:
            request: ``groups``, the total number of ``clients``, ``bytes`` per command, the
                ``count`` of proposals (None for no limit), and a ``pause`` in seconds after each
                proposal.
        """
        self._manager, self._request = manager, request
        self._left = float("inf") if request["count"] is None else request["count"]
        self._latencies = Histogram()
        self._errors = 0
        self._is_over = trio.Event()

    async def run(self) -> None:
        """Run all clients to the end."""
        groups = self._request["groups"]
        async with trio.open_nursery() as nursery:
            for client in range(self._request["clients"]):
                nursery.start_soon(self._run_client, groups[client % len(groups)])
        self._is_over.set()

    async def stop(self) -> None:
        """Stop proposing, and wait for the proposals in flight."""
        self._left = 0
        await self._is_over.wait()

    def progress(self) -> dict[str, Any]:
        """Return how many proposals were acknowledged so far."""
        return {
            "acknowledged": self._latencies.count,
            "errors": self._errors,
            "is_over": self._is_over.is_set(),
            "p50_ms": (self._latencies.quantile(0.5) or 0) * 1000,
            "p99_ms": (self._latencies.quantile(0.99) or 0) * 1000,
        }

    async def _run_client(self, group_id: int) -> None:
        group = self._manager.get_group(group_id)
        command = os.urandom(self._request["bytes"])
        while self._left > 0:
            self._left -= 1
            started = trio.current_time()
            try:
                await group.propose(command)
            except RaftError as error:
                _log_first_error(error, self._errors)
                # NB: if the outcome is unknown, the retry may add one uncounted proposal. That does
                # not matter for a benchmark.
                self._errors += 1
                self._left += 1
                await trio.sleep(_RETRY_SECONDS)
                continue
            self._latencies.record(trio.current_time() - started)
            if self._request["pause"]:
                await trio.sleep(self._request["pause"])
