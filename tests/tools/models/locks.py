"""A workload for `Lock` and `Semaphore`, and their model: some slots and one line."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Any, Final

import attrs
import trio

from trioraft import objects

from .world import Process, World, open_world, require

CALLERS: Final = 5
TTL: Final = 6.0
EXPIRY: Final = 1.25 * TTL
SILENCE_MAX: Final = TTL / 4
"""A process counts as connected while its queries succeed at least this often."""


@attrs.define(eq=False)
class Visit:
    """One call of `hold`, as its caller saw it. A time is infinite if that never happened."""

    owner: str
    process: Process
    called: float
    deadline: float
    """When the caller stops waiting."""
    in_line: float = math.inf
    """When the group first applied a command of this call."""
    entered: float = math.inf
    left: float = math.inf
    """When the block ended, or the wait if there was no block."""
    token: int = 0
    place: int = 0


class Workload:
    def __init__(self, world: World) -> None:
        self.world = world
        self.visits: list[Visit] = []
        self.contacts: dict[Process, list[float]] = defaultdict(list)
        """When each process got a response to a query."""

    async def call(self, process: Process) -> None:
        rng = process.rng
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe, process)
            while not self.world.is_calm:
                patience = rng.choice((math.inf,) * 4 + (0.0, rng.uniform(0, 0.01), rng.random()))
                seconds = rng.choice((0.0, 0.1, 0.3, 0.5, 0.5, 2.5))
                await self.visit(process, patience, seconds, cancels=rng.random() < 0.5)
                await trio.sleep(rng.choice((0.0, rng.random())) if patience else 0.1)
            nursery.cancel_scope.cancel()

    async def _probe(self, process: Process) -> None:
        while True:
            await process.object.holders()
            self.contacts[process].append(trio.current_time())
            await trio.sleep(SILENCE_MAX * 0.7)

    async def visit(
        self, process: Process, patience: float, seconds: float, *, cancels: bool = False
    ) -> Visit:
        """Wait for a slot, limited by a cancellation or by `timeout`, and hold it for `seconds`."""
        now = trio.current_time()
        visit = Visit(f"visit {len(self.visits)}", process, now, now + patience)
        self.visits.append(visit)
        timeout = None if cancels or patience == math.inf else patience
        try:
            with (
                trio.move_on_after(patience if cancels else math.inf),
                suppress(objects.AcquireTimeoutError, objects.LeaseLostError),
            ):
                async with process.object.hold(ttl=TTL, owner=visit.owner, timeout=timeout) as got:
                    visit.token, visit.place = (got, 0) if isinstance(got, int) else got
                    visit.entered = trio.current_time()
                    try:
                        await trio.sleep(seconds)
                    finally:
                        visit.left = trio.current_time()
        finally:
            visit.left = min(visit.left, trio.current_time())
        return visit

    async def poll(self, process: Process) -> None:
        """Get the lock, although each wait is much shorter than a dead holder's lease."""
        while (await self.visit(process, TTL / 4, 0.0)).entered == math.inf:
            pass

    def was_connected(self, process: Process, began: float, ended: float) -> bool:
        # One lost message stalls its call for seconds, while later queries succeed.
        losses = [each for each in self.world.cluster.incidents if each.kind == "lossy-network"]
        if any(each.began < ended and began < each.ended for each in losses):
            return False
        times = self.contacts[process]
        after = next((time for time in times if time >= ended), math.inf)
        between = [began, *(time for time in times if began < time < ended), after]
        return all(later - earlier <= SILENCE_MAX for earlier, later in pairwise(between))

    def note_arrivals(self) -> None:
        by_owner = {visit.owner: visit for visit in self.visits}
        for entry in self.world.cluster.history.applied.values():
            if visit := by_owner.get(entry.call.arguments.get("owner", "")):
                visit.in_line = min(visit.in_line, entry.moment.time)


def check(workload: Workload, places: int) -> None:
    """Replay the grants in the order in which their callers saw them."""
    totals, last = workload.world.totals, dict[int, Visit]()
    served = [visit for visit in workload.visits if visit.entered < math.inf]
    for visit in sorted(served, key=lambda visit: visit.entered):
        now = visit.entered
        require(0 <= visit.place < places, "mutual exclusion", f"no such slot: {visit}")
        if before := last.get(visit.place):
            free = before.left
            if free == math.inf:  # it died in the block, and its lease lasts at least this long
                free = max(before.process.died, before.called + TTL)
                totals["dead holders replaced"] += 1
            require(free <= now, "mutual exclusion", f"{visit} overlaps {before}")
            require(visit.token > before.token, "rising tokens", f"{visit} follows {before}")
        last[visit.place] = visit
        earlier = [
            other
            for other in workload.visits
            if other.in_line < visit.called
            and min(other.deadline, other.left, other.process.died) > now
            and workload.was_connected(other.process, other.called, now)
        ]
        # Each of them has a slot already, even if it has not heard so yet, or must get one first.
        waiting = [other for other in earlier if other.entered > now]
        holding = [other for other in last.values() if min(other.left, other.process.died) > now]
        require(
            not waiting or len({visit, *holding, *waiting}) <= places,
            "first come, first served",
            f"{visit} overtook {waiting}",
        )
        totals["pairs of waiters served in order"] += sum(
            other.in_line < visit.called < other.entered <= now
            and workload.was_connected(other.process, other.called, other.entered)
            for other in served
        )
    totals["grants"] += len(served)
    totals["waits given up"] += len(workload.visits) - len(served)


async def run(seed: int, make: Callable[[], Any] | None = None) -> Counter[str]:
    """Check a lock, or for every third seed a semaphore."""
    places = 2 if seed % 3 == 2 else 1
    make = make or (objects.Lock if places == 1 else partial(objects.Semaphore, places))
    async with open_world(make, seed) as world:
        workload = Workload(world)
        with trio.CancelScope() as callers:
            async with trio.open_nursery() as nursery:
                for _ in range(CALLERS):
                    nursery.start_soon(world.keep_running, workload.call, 0.25)
                await world.inject_faults()
                # The longest holds, and the expiry of dead holders and of dead waiters.
                callers.relative_deadline = CALLERS * 2.5 + 2 * EXPIRY
        workload.note_arrivals()
        check(workload, places)
        stuck = [v for v in workload.visits if v.left == v.process.died == math.inf]
        require(not callers.cancelled_caught, "liveness", f"never served: {stuck}")
        with trio.move_on_after(EXPIRY + 3) as poller:
            await world.keep_running(workload.poll)
        require(not poller.cancelled_caught, "liveness", "dead callers keep the lock")
    return world.totals
