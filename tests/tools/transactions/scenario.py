"""The run of one seed: callers and faults, then a time without either, and then the checks."""

from __future__ import annotations

import logging
import math
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

import trio
import trio.testing

from tests.tools.lifecycle.virtual import collect_garbage, confined
from tests.tools.models.world import require
from trioraft.manager.placement._directory import DIRECTORY
from trioraft.testing import PropertyViolation
from trioraft.testing.cluster._world import virtual_world

from .account import Account
from .checks import Journals, check_history, unfinished
from .faults import Faults
from .nodes import NODES, Nodes, is_locked
from .workload import Workload

NAMES: Final = ("ada", "bob", "cy", "dee")
FAULTS: Final = 3
"""Per seed, by default."""
CALLERS: Final = 4
SETTLE_SECONDS: Final = 120
"""The time limit for everything to finish after the faults."""


class Scenario:
    def __init__(self, nodes: Nodes, seed: int, report: Callable[[str], object]) -> None:
        self._nodes, self._report = nodes, report
        self._faults, self._workload = Faults(nodes, seed, report), Workload(NAMES)
        self._rng = random.Random(f"{seed}/scenario")

    async def run(self, faults: int) -> Counter[str]:
        nodes, workload = self._nodes, self._workload
        for node_id in NODES:
            nodes.start(node_id)
        with self._limit("creating the groups"):
            await nodes.run_on(1, self._create)
        async with trio.open_nursery() as callers:
            for _ in range(CALLERS):
                call = self._call_as_client if self._rng.random() < 0.35 else self._call_on_node
                callers.start_soon(call, random.Random(self._rng.random()))
            async with trio.open_nursery() as operator:
                operator.start_soon(self._faults.operate)
                await self._faults.run(faults)
                operator.cancel_scope.cancel()
            workload.is_stopping = True
            # After a restart without callers, no call makes a node open a group.
            restarts = self._rng.random() < 0.25
            callers.cancel_scope.deadline = trio.current_time() + (
                0 if restarts else SETTLE_SECONDS
            )
        if restarts:
            await self._faults.restart_all()
        elif callers.cancel_scope.cancel_called:
            waiting = [str(call) for call in workload.calls if call.ended == math.inf]
            raise PropertyViolation("liveness", f"a call did not return; the last: {waiting[-4:]}")
        self._report("the faults and the calls have ended")
        journals = await self._come_to_rest()
        return workload.totals() + check_history(workload.calls, journals)

    @contextmanager
    def _limit(self, what: str) -> Iterator[None]:
        with trio.move_on_after(SETTLE_SECONDS) as scope:
            yield
        require(not scope.cancelled_caught, "liveness", f"{what} took over {SETTLE_SECONDS} s")

    async def _create(self, manager: Any) -> None:
        async def create(name: str) -> None:
            self._nodes.group_ids[name] = (await manager.create_group(name, Account)).id
            await manager.open(name, Account).audit("")

        while len(manager.get_group(DIRECTORY).machine.nodes) < len(NODES):  # noqa: ASYNC110  # has no event
            await trio.sleep(0.3)
        async with trio.open_nursery() as nursery:
            for name in NAMES:
                nursery.start_soon(create, name)

    # --- callers ----------------------------------------------------------------------------------

    async def _call(self, caller: Any, rng: random.Random) -> None:
        await self._workload.run(caller, rng, pause=0.6, impatience=1.5)

    async def _call_on_node(self, rng: random.Random) -> None:
        while not await self._nodes.run_on(rng.choice(NODES), lambda each: self._call(each, rng)):
            self._nodes.totals["callers that died with their node"] += 1

    async def _call_as_client(self, rng: random.Random) -> None:
        """A client that is cancelled as a whole drops its connections, as if it had been killed."""
        while not self._workload.is_stopping:
            with trio.move_on_after(rng.choice((rng.uniform(1, 10), math.inf, math.inf))) as life:
                async with self._nodes.connect() as cluster:
                    await self._call(cluster, rng)
            self._nodes.totals["clients killed"] += life.cancelled_caught

    # --- after the faults -------------------------------------------------------------------------

    async def _come_to_rest(self) -> Journals:
        """Wait, without any call, until nothing is pending. Return the journals after an audit."""
        deadline = trio.current_time() + SETTLE_SECONDS
        while True:
            await trio.sleep(0.5)
            journals = self._nodes.journals()
            if not (pending := self._pending(journals)):
                with self._limit("the last audit"):
                    await self._nodes.run_on(self._rng.choice(NODES), self._audit)
                if self._nodes.journals() == journals:  # else a cancelled call was still on its way
                    return journals
            text = f"{SETTLE_SECONDS} s after the last call, this is still pending: {pending}"
            require(trio.current_time() < deadline, "liveness", text)

    async def _audit(self, manager: Any) -> None:
        call = await self._workload.audit(manager)
        require(call.outcome == "done", "liveness", f"without faults, this failed: {call}")

    def _pending(self, journals: Journals) -> list[str]:
        pending = unfinished(journals)
        for name in NAMES:
            for node_id, group in self._nodes.replicas(name):
                if is_locked(group):
                    pending.append(f"the lock of {name} on node {node_id}")
        for node_id, host in self._nodes.hosts.items():
            if host.manager is None:
                pending.append(f"the start of node {node_id}")
            elif host.manager.get_group(DIRECTORY).machine.changing:
                pending.append(f"a move, according to node {node_id}")
        return pending


class _Log(logging.Handler):
    """Reports the library's log, and keeps the exceptions that it caught and did not expect."""

    def __init__(self, report: Callable[[str], object] | None) -> None:
        super().__init__(logging.INFO if report else logging.ERROR)
        self.errors: list[str] = []
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        if self._report:
            self._report(f"    {self.format(record)}")
        if record.levelno >= logging.ERROR and record.exc_info:
            self.errors.append(self.format(record))


def run_seed(seed: int, faults: int = FAULTS, *, is_verbose: bool = False) -> Counter[str]:
    """Run one seed, and return how often notable events occurred.

    Raises:
        PropertyViolation: a check failed.
    """

    def report(text: str) -> None:
        if is_verbose:
            print(f"{trio.current_time():8.3f} {text}")

    async def main() -> Counter[str]:
        with virtual_world(seed) as queue, ExitStack() as stack:
            async with trio.open_nursery() as nursery:
                queue.on_busy_loop = nursery.cancel_scope.cancel
                nodes = Nodes(nursery, queue, seed)
                stack.enter_context(confined(nodes.network, seed))
                # Digests take a thread each, which is slow. The scenario compares the journals.
                stack.enter_context(patch("trioraft.manager.admin._checker.INTERVAL", 25.0))
                nursery.start_soon(collect_garbage)
                try:
                    totals = await Scenario(nodes, seed, report).run(faults)
                finally:
                    for node_id in NODES:
                        nodes.hosts[node_id].resume()
                    require(not log.errors, "failure", "\n".join(log.errors[:3]))
                for node_id in NODES:
                    nodes.crash(node_id, is_power_cut=False)
                totals["virtual seconds"] = round(trio.current_time())
                nursery.cancel_scope.cancel()
        require(not queue.busy_task, "liveness", f"{queue.busy_task} loops without waiting")
        return totals + nodes.totals

    logger, log = logging.getLogger("trioraft"), _Log(report if is_verbose else None)
    logger.addHandler(log)
    try:
        return trio.run(main, clock=trio.testing.MockClock())
    except ExceptionGroup as group:
        error: Exception = group
    finally:
        logger.removeHandler(log)
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    raise error
