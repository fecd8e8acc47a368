"""A participant that stays down while callers keep retrying their transactions with it."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from tests.tools.models.world import require

from .nodes import NODES, Nodes
from .workload import Workload

STALL_MAX: Final = 10.0 + 3.0
"""How long calls of the healthy groups may be held up in all: one timeout, and the time for the
entries around it.
"""
RETURN_MAX: Final = 5.0
"""How long after the participant's return its transactions may still be aborted."""
_DURATIONS: Final = (25, 25, 45)
_USUAL_SECONDS: Final = 1.5
"""A call that takes longer was held up."""
_CALLERS: Final = 3


class Outage:
    """Needs a cluster without other faults or calls."""

    def __init__(
        self, nodes: Nodes, workload: Workload, rng: random.Random, report: Callable[[str], object]
    ) -> None:
        self._nodes, self._workload, self._rng, self._report = nodes, workload, rng, report

    async def run(self, victim: str) -> None:
        """Take down the account with the highest id, which has one or two replicas.

        A caller that cannot find a participant begins no transaction. So a client still reaches a
        single replica, which is cut off from the other nodes. Of two replicas, one crashes, and the
        callers are on the node of the other.
        """
        hosts = [node_id for node_id, _ in self._nodes.replicas(victim)]
        node_id, *others = self._rng.sample(hosts, len(hosts))
        if others:
            stop = partial(self._nodes.crash, node_id, is_power_cut=self._rng.random() < 0.5)
            start = partial(self._nodes.start, node_id)
            await self._nodes.run_on(others[0], partial(self._run, victim, stop, start))
            return

        def cut_off() -> None:
            for other in {*NODES} - {node_id}:
                self._nodes.network.cut(node_id, other)

        async with self._nodes.connect() as cluster:
            await self._run(victim, cut_off, self._nodes.network.heal_all, cluster)

    async def _run(
        self, victim: str, stop: Callable[[], None], start: Callable[[], None], caller: Any
    ) -> None:
        nodes, rng, workload = self._nodes, self._rng, self._workload
        call = partial(workload.call, caller, workload.open(caller))
        others = [name for name in workload.names if name != victim]
        healthy = rng.sample(others, rng.randint(1, 2))
        plan = [(name, "deposit", 0) for name in (*healthy, victim)]
        first = (await call(plan)).number
        self._report(f"outage: {victim}, in transactions with {healthy}")
        stop()
        while (await call([(name, "audit") for name in others])).outcome != "done":
            await trio.sleep(0.5)  # they may have lost their leaders too

        async def keep_retrying(patience: float) -> None:
            while True:
                with trio.move_on_after(patience):
                    await call(plan)
                await trio.sleep(rng.uniform(0.5, 3))

        stalled, seconds = 0.0, rng.choice(_DURATIONS)
        async with trio.open_nursery() as nursery:
            for _ in range(_CALLERS):
                nursery.start_soon(keep_retrying, rng.choice((2, 5, 60)))
            end = trio.current_time() + seconds
            while (began := trio.current_time()) < end:
                with trio.move_on_at(end):
                    await call([(rng.choice(healthy), "deposit", 0)])
                took = trio.current_time() - began
                stalled += took if took > _USUAL_SECONDS else 0
                await trio.sleep(rng.uniform(0.2, 1))
            nursery.cancel_scope.cancel()
        text = f"while {victim} was down for {seconds} s, {healthy} stalled for {stalled:.1f} s"
        require(stalled <= STALL_MAX, "stalls", text)

        start()
        while (await call([(victim, "deposit", 0)])).outcome != "done":
            await trio.sleep(0.5)
        returned = trio.current_time()
        while (last := await call(plan)).outcome != "done":
            text = f"{RETURN_MAX} s after the return of {victim}: {last}"
            require(trio.current_time() < returned + RETURN_MAX, "stalls", text)
            await trio.sleep(0.3)
        self._report(f"stalled for {stalled:.1f} s, back in {trio.current_time() - returned:.1f} s")
        nodes.totals["outages"] += 1
        nodes.totals["transactions that found a participant unavailable"] += sum(
            "is unavailable" in str(each.result) for each in workload.calls[first:]
        )
        nodes.totals["seconds stalled in outages"] += round(stalled)
