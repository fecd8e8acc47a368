"""The timers, undelivered messages, dead letters and locks of a node's groups, for its status."""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping
from typing import Any, Final

import trio

from ... import _errors
from ..._machine import StateMachine
from ..._types import GroupId
from ...group import Driver, Host, PendingWatch, find_warnings, pending_of
from ...replicated import Replicated, calls_of

_SHOWN: Final = 10
"""The number of groups that a node's report lists."""
_CHANNELS_SHOWN: Final = 3

_GROUPS_PER_SECOND: Final = 1000
"""With more groups than this, a report reuses the totals for a proportional time."""


def has_exchange(machine: StateMachine) -> bool:
    """Whether a state machine has ever taken part in a timer, a message or a transaction."""
    return isinstance(machine, Replicated) and calls_of(machine).state.exchange is not None


def report_pending(watch: PendingWatch) -> dict[str, Any]:
    """Return `GroupStatus.pending` without the texts of the application's exceptions or of a
    `WireError`, which may quote its data. The ``read`` right does not cover that.
    """
    report = watch.report()
    for failure in report["failures"]:
        if failure["class_name"] == "WireError" or not hasattr(_errors, failure["class_name"]):
            failure["text"] = None
    return report


class PendingGroups:
    """The groups of a node that had something pending when they were last used."""

    def __init__(self, running: Mapping[GroupId, Driver], host: Host) -> None:
        self._running, self._host = running, host
        self._groups = set[GroupId]()
        self._report: dict[str, Any] = {}
        self._fresh_until = -math.inf

    def note(self, driver: Driver) -> bool:
        """Note that a group was used. Return whether to check it again even if it stays idle."""
        watch = pending_of(driver)
        if watch is None or watch.is_empty:
            self._groups.discard(driver.id)
            return False
        self._groups.add(driver.id)
        return watch.may_get_stuck

    def report(self) -> dict[str, Any]:
        """Return the totals of the groups led here, and those of them that have waited longest."""
        if trio.current_time() < self._fresh_until:
            return self._report
        led = dict[GroupId, PendingWatch]()
        for group_id in sorted(self._groups):
            if (driver := self._running.get(group_id)) is None:
                self._groups.remove(group_id)
            elif driver.is_leader and (watch := pending_of(driver)) is not None:
                led[driver.id] = watch
                if watch.overdue and any(find_warnings(driver)):
                    self._host.doubt(driver.id)
        self._fresh_until = trio.current_time() + len(self._groups) // _GROUPS_PER_SECOND
        watches, summaries = led.values(), [watch.summary for watch in led.values()]
        shown = (each for each, watch in led.items() if not watch.is_empty)
        self._report = {
            "timers": sum(each.timers for each in summaries),
            "overdue": max((watch.overdue for watch in watches), default=0.0),
            "messages": sum(each.messages for each in summaries),
            "age": max((watch.oldest for watch in watches), default=0.0),
            "stopped": sum(sum(map(each.is_stopped, each.summary.channels)) for each in watches),
            "locked": sum(each.lock is not None for each in summaries),
            "lock_age": max((watch.lock_age for watch in watches), default=0.0),
            "failed": sum(each.failed for each in summaries),
            "dead_letters": sum(each.dead_letters for each in summaries),
            "dropped": sum(each.dropped for each in summaries),
            "unavailable": sum(len(each.unavailable) for each in summaries),
            "groups": [
                self._row(group_id, led[group_id])
                for group_id in heapq.nlargest(_SHOWN, shown, key=lambda each: _rank(led[each]))
            ],
        }
        return self._report

    def _row(self, group_id: GroupId, watch: PendingWatch) -> dict[str, Any]:
        row = {"group": group_id, "name": self._host.name_of(group_id), **report_pending(watch)}
        return row | {
            "channels": row["channels"][:_CHANNELS_SHOWN],
            "failures": row["failures"][-1:],
            "unavailable": row["unavailable"][:_CHANNELS_SHOWN],
        }


def _rank(watch: PendingWatch) -> tuple[float, int, int, int]:
    wait = max(watch.lock_age, watch.oldest, watch.overdue)
    return wait, watch.summary.dead_letters, watch.summary.failed, watch.summary.timers
