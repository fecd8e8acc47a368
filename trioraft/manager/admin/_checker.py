"""Schedules the background checks of all groups within one CPU budget.

A group notifies the checker once when its state machine is used. About a second later, the checker
collects warnings (`find_warnings`), queues a state check (`StateCheck`) and re-arms the
notification. A busy group therefore costs one notification per second, and an idle one nothing.
A group that is locked or has undelivered messages counts as busy, because it may get stuck.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Mapping
from itertools import islice
from typing import Final

import trio

from ..._machine import StateMachine
from ..._types import GroupId
from ...group import SIZE_CLASSES, Driver, Host, StateCheck, Trouble, defines, find_warnings
from ...observe import Event, Instrument, ReplicaHealed
from ...replicated import Query, Replicated
from ._pending import PendingGroups

INTERVAL: Final = 1.0
"""Seconds from the use of a group to its check, if the budget allows."""

_GROUPS_MAX: Final = 1000
"""The maximum number of groups checked for warnings per interval."""

_SAMPLES_MAX: Final = 512
"""The maximum number of sampled queries awaiting a check, across all groups."""

_SHARE: Final = 200
"""Each size class may use 1/`_SHARE` of the node's time."""
_BURST_SECONDS: Final = 0.25
"""CPU time that a size class may spend without a pause, after a quiet period."""

_HANGING_SECONDS: Final = (2.0, 5.0, 600.0)
"""Per size class, the seconds after which the next check starts even if the last has not ended."""


class _Queue:
    """The groups of one size class that wait for a check."""

    def __init__(self) -> None:
        self._waiting = OrderedDict[Driver, None]()
        self.is_served = False
        self._takes_newest = False
        self._paid_at = 0.0

    def put(self, driver: Driver) -> None:
        self._waiting[driver] = None

    def __len__(self) -> int:
        return len(self._waiting)

    def charge(self, seconds: float) -> None:
        self._paid_at = max(self._paid_at, trio.current_time()) + _SHARE * seconds

    async def get(self) -> Driver:
        """Wait until the budget allows a check, and take a group. The queue must not be empty."""
        await trio.sleep_until(self._paid_at - _SHARE * _BURST_SECONDS)
        # Alternate between both ends: no group starves, and an active group need not wait behind
        # thousands that have just replayed their logs.
        self._takes_newest = not self._takes_newest
        return self._waiting.popitem(last=self._takes_newest)[0]


class StateChecker(Instrument):
    """Runs the background checks of all groups of a node."""

    def __init__(self, running: Mapping[GroupId, Driver], host: Host) -> None:
        self._running, self._host = running, host
        self._used: dict[Driver, None] = {}
        self._has_uses = trio.Event()
        self._queues = [_Queue() for _ in SIZE_CLASSES]
        self._nursery: trio.Nursery | None = None
        self._permits = threading.Semaphore(_SAMPLES_MAX)
        self._names: dict[type[Replicated], frozenset[str]] = {}
        self._on_use = self._note_use  # one bound method for all groups
        self.pending: Final = PendingGroups(running, host)
        host.announcer.add(self)

    def attach(self, driver: Driver) -> None:
        """Check a group from now on, if its state machine can have warnings."""
        machine, names = driver.machine, None
        if not isinstance(machine, Replicated):
            if not _has_warnings(type(machine)):
                return
        elif not defines(machine, "store_state"):  # such a state is serialized already
            names = self._queries_of(type(machine))
        driver.state_check = StateCheck(driver, names, self._on_use, self._permits)
        if names:
            driver.applier.run_query = driver.state_check.query

    def _queries_of(self, kind: type[Replicated]) -> frozenset[str]:
        """Return the queries of a class, without those of the built-in objects."""
        if kind not in self._names:
            self._names[kind] = frozenset(
                name
                for name, method in kind._trioraft_methods.items()
                if isinstance(method, Query)
                and not str(method.body.function.__module__).startswith("trioraft.")
            )
        return self._names[kind]

    def on_event(self, event: Event) -> None:
        if isinstance(event, ReplicaHealed):
            group = self._running.get(event.group_id)
            if group is not None and group.state_check is not None:
                group.state_check.healed()

    def _note_use(self, driver: Driver) -> None:
        self._used[driver] = None
        self._has_uses.set()

    def poll(self) -> None:
        """Collect warnings from recently used groups, and queue their state checks."""
        for driver in list(islice(self._used, _GROUPS_MAX)):
            del self._used[driver]
            if (check := driver.state_check) is None or driver.leadership.has_stopped:
                continue
            check.arm()
            if check.is_due and not check.is_running:
                self._enqueue(driver, check.size_class)
            self._check_warnings(driver)

    def _check_warnings(self, driver: Driver) -> None:
        try:
            may_get_stuck = self.pending.note(driver)
            if may_get_stuck:
                self._note_use(driver)
            if any(find_warnings(driver)) or (
                may_get_stuck and driver.find_problem() is Trouble.LOCKED
            ):
                self._host.doubt(driver.key.group_id)
        except Exception as error:  # noqa: BLE001  # a monitoring bug must not stop the node
            self._host.announcer.log_failure("warnings", "the check for warnings failed", error)

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                while True:
                    if not self._used:
                        self._has_uses = trio.Event()
                        await self._has_uses.wait()
                    await trio.sleep(INTERVAL)
                    self.poll()
            finally:
                self._nursery = None  # a check in a group's task may end later

    def _enqueue(self, driver: Driver, size_class: int) -> None:
        queue = self._queues[size_class]
        queue.put(driver)
        if not queue.is_served and self._nursery is not None:
            queue.is_served = True
            self._nursery.start_soon(self._serve, queue, _HANGING_SECONDS[size_class])

    async def _serve(self, queue: _Queue, seconds_max: float) -> None:
        while queue:
            driver = await queue.get()
            check = driver.state_check
            if check is None or check.is_running or driver.leadership.has_stopped:
                continue
            check.is_running, done = True, trio.Event()
            # Run the check as a task of the group, so that the group's shutdown waits for it.
            driver.start_soon(self._check, driver, check, done)
            with trio.move_on_after(seconds_max):
                await done.wait()
        queue.is_served = False

    async def _check(self, driver: Driver, check: StateCheck, done: trio.Event) -> None:
        size_class = check.size_class
        try:
            seconds = await check.run()
        finally:
            check.is_running = False
            done.set()
        self._queues[check.size_class].charge(seconds)
        self._check_warnings(driver)
        if check.is_due and check.size_class > size_class:
            self._enqueue(driver, check.size_class)
        elif check.is_due:
            self._note_use(driver)


def _has_warnings(kind: type[StateMachine]) -> bool:
    return (
        kind._trioraft_usage is not StateMachine._trioraft_usage
        or kind._trioraft_warnings is not StateMachine._trioraft_warnings
    )
