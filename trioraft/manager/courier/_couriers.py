"""The couriers of a node."""

from __future__ import annotations

import trio

from ..._types import GroupId
from ..._wakeup import Wakeup
from ...group import Driver
from ...observe import Repeats
from ...transport import Service
from .._parts import NodeParts
from ._courier import Courier
from ._replica import Replica
from ._routes import Routes
from ._sending import ChannelStatus
from ._tasks import Tasks


class Couriers:
    """Runs a courier for each group that has an exchange, for as long as this node leads it."""

    def __init__(self) -> None:
        self._parts: NodeParts  # set by `begin`, as is `_routes`
        self._routes: Routes
        self._wakeups: dict[GroupId, Wakeup] = {}
        self._couriers: dict[GroupId, Courier] = {}
        self._repeats = Repeats(trio.lowlevel.current_clock().current_time)

    def begin(self, parts: NodeParts, service: Service) -> None:
        self._parts, self._routes = parts, Routes(parts, service)

    def channels(self, group_id: GroupId) -> dict[str, ChannelStatus]:
        """Return the channels of a group that make no progress, by key. Only its leader knows."""
        courier = self._couriers.get(group_id)
        return {} if courier is None else courier.sender.status()

    def lock_problem(self, group_id: GroupId) -> str | None:
        """Return why a locked group cannot contact its coordinator. Only its leader knows."""
        courier = self._couriers.get(group_id)
        return None if courier is None else courier.lock_problem

    def notice(self, group_id: GroupId) -> None:
        """Take note that a replica with an exchange has applied entries or restored a snapshot.

        A new leader applies an entry of its own term, so this also covers elections.
        """
        if (wakeup := self._wakeups.get(group_id)) is not None:
            wakeup.set()
            return
        hosting = self._parts.hosting
        driver = hosting.running.get(group_id)
        if driver is None:
            return
        hosting.resumption.mark(group_id)
        if Replica(driver).is_leader and not hosting.is_stopping:
            wakeup = self._wakeups[group_id] = Wakeup()
            self._parts.nursery.start_soon(
                self._serve, driver, wakeup, name=f"courier of group {group_id}"
            )

    def wake_all(self) -> None:
        """Make all couriers check their timers, because a wall clock has jumped."""
        for wakeup in self._wakeups.values():
            wakeup.set()

    async def _serve(self, driver: Driver, wakeup: Wakeup) -> None:
        replica = Replica(driver, driver.core.term)
        try:
            async with trio.open_nursery() as nursery:
                tasks = Tasks(driver.id, nursery, self._repeats)
                courier = self._couriers[driver.id] = Courier(replica, self._routes, tasks, wakeup)
                tasks.start(courier.run)
                async for _ in driver.leadership.changes():
                    if not replica.is_leader:
                        break
                nursery.cancel_scope.cancel()
        finally:
            del self._wakeups[driver.id], self._couriers[driver.id]
        # This node may have been elected again meanwhile.
        if self._parts.hosting.running.get(driver.id) is driver:
            self.notice(driver.id)
