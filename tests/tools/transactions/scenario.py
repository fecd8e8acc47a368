"""The run of one seed: callers and faults, then a time without either, and then the checks."""

from __future__ import annotations

import logging
import math
import random
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

import trio
import trio.testing

from tests.support.replicated.batch_counts import counting_batches
from tests.tools.lifecycle.virtual import collect_garbage, confined
from tests.tools.models.world import require
from trioraft.manager.placement._directory import DIRECTORY
from trioraft.testing import PropertyViolation
from trioraft.testing.cluster._world import virtual_world

from .account import JOBS, Account, Jobs, StrictAccount
from .checks import Journals, check_history, unfinished
from .errands import Errands
from .faults import Faults
from .nodes import NODES, Nodes, is_locked
from .outage import Outage

NAMES: Final = ("ada", "bob", "cy", "dee")
FAULTS: Final = 3
"""Per seed, by default."""
CALLERS: Final = 4
OUTAGE_EVERY: Final = 3
"""One of this many seeds ends with an `Outage`."""
SETTLE_SECONDS: Final = 120
"""The time limit for everything to finish after the faults."""


class Scenario:
    def __init__(self, nodes: Nodes, seed: int, report: Callable[[str], object]) -> None:
        self._nodes, self._report = nodes, report
        self._rng = random.Random(f"{seed}/scenario")
        self._faults = Faults(nodes, seed, report)
        self._workload = Errands(NAMES, self._rng.sample(NAMES, 2), nodes)
        self._victim = NAMES[-1] if seed % OUTAGE_EVERY == 1 else None
        """The account of the `Outage`, if this seed has one."""

    async def run(self, faults: int) -> Counter[str]:
        nodes, workload = self._nodes, self._workload
        for node_id in NODES:
            nodes.start(node_id)
        with self._limit("creating the groups"):
            await nodes.run_on(1, self._create)
        async with trio.open_nursery() as worker:
            worker.start_soon(workload.serve_jobs, random.Random(self._rng.random()))
            await self._call_under_faults(faults)
            self._report("the faults and the calls have ended")
            journals = await self._come_to_rest()
            if self._victim is not None:
                with self._limit("the outage"):
                    await Outage(nodes, workload, self._rng, self._report).run(self._victim)
                journals = await self._come_to_rest()
            totals = check_history(workload.calls, journals, workload.strict)
            totals += workload.check(journals, nodes.letters())
            worker.cancel_scope.cancel()
        return totals + workload.totals()

    async def _call_under_faults(self, faults: int) -> None:
        workload = self._workload
        async with trio.open_nursery() as callers:
            callers.start_soon(workload.request, random.Random(self._rng.random()))
            for _ in range(CALLERS):
                call = self._call_as_client if self._rng.random() < 0.35 else self._call_on_node
                callers.start_soon(call, random.Random(self._rng.random()))
            async with trio.open_nursery() as operator:
                operator.start_soon(self._faults.operate)
                for name in NAMES:
                    operator.start_soon(workload.operate, random.Random(self._rng.random()), name)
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

    @contextmanager
    def _limit(self, what: str) -> Iterator[None]:
        with trio.move_on_after(SETTLE_SECONDS) as scope:
            yield
        require(not scope.cancelled_caught, "liveness", f"{what} took over {SETTLE_SECONDS} s")

    async def _create(self, manager: Any) -> None:
        async def create(name: str) -> None:
            kind = StrictAccount if name in self._workload.strict else Account
            replicas = self._rng.randint(1, 2) if name == self._victim else 3
            group = await manager.create_group(name, kind, replicas=replicas)
            self._nodes.group_ids[name] = group.id
            await manager.open(name, kind).audit("")

        while len(manager.get_group(DIRECTORY).machine.nodes) < len(NODES):  # noqa: ASYNC110  # has no event
            await trio.sleep(0.3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(manager.create_group, JOBS, Jobs)
            for name in NAMES:
                if name != self._victim:
                    nursery.start_soon(create, name)
        if self._victim is not None:  # the highest id, so that it never coordinates
            await create(self._victim)
        await self._workload.begin(self._rng, manager)

    # --- callers ----------------------------------------------------------------------------------

    async def _call(self, caller: Any, rng: random.Random) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._workload.run_bursts, caller, random.Random(rng.random()))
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
                # A cancelled call or retry may still have been on its way.
                pending = self._workload.unfinished(journals, self._nodes.letters())
                if self._nodes.journals() == journals and not pending:
                    return journals
            text = f"{SETTLE_SECONDS} s after the last call, this is still pending: {pending}"
            require(trio.current_time() < deadline, "liveness", text)

    async def _audit(self, manager: Any) -> None:
        call = await self._workload.audit(manager)
        require(call.outcome == "done", "liveness", f"without faults, this failed: {call}")

    def _pending(self, journals: Journals) -> list[str]:
        pending = unfinished(journals, self._workload.strict)
        pending += self._workload.unfinished(journals, self._nodes.letters())
        for name in NAMES:
            for node_id, group in self._nodes.replicas(name):
                if is_locked(group):
                    pending.append(f"the lock of {name} on node {node_id}")
                exchange = group.machine._trioraft.state.exchange
                if exchange is not None and exchange.transactions.unavailable:
                    pending.append(f"an unavailable participant of {name} on node {node_id}")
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
                stack.enter_context(counting_batches(nodes.totals))
                # Digests take a thread each, which is slow. The scenario compares the journals.
                stack.enter_context(patch("trioraft.manager.admin._checker.INTERVAL", 25.0))
                stack.enter_context(warnings.catch_warnings())
                warnings.filterwarnings("ignore", "retrying dead letter")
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
