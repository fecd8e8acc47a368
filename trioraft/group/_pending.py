"""Reports a replica's timers, undelivered messages, dead letters and lock, and finds what is stuck.

The state machine summarizes them in a `Pending`, which is cached until an entry is applied.

Something is *stuck* if this replica has seen it unchanged for `STUCK_SECONDS` on its own monotonic
clock. Its age in log time would raise false alarms during a replay, with skewed clocks, and while
an old backlog drains.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, Final

from .._types import GroupId, Millis
from ..core import Role
from ..observe import group_word
from ._context import Shared
from ._host import DeliveryError
from ._object import HostedObject, Pending, PendingChannel, PendingLock

STUCK_SECONDS: Final = 20
"""Twice the time after which a coordinator aborts an undecided transaction."""

_MISSING_SHOWN: Final = 5

_FULL: Final = {
    "messages": (
        "the backlog of undelivered messages is full, so commands that send get BusyError",
        "check the targets, which `trioraft explain` lists, or send less",
    ),
    "timers": (
        "the backlog of pending timers is full, so commands that set one get BusyError",
        "cancel timers, or spread them over more groups",
    ),
}
"""The problem and the next step for each full backlog."""


def transaction_id(key: int) -> str:
    """Format a transaction's key. It is a string because JSON readers round large numbers."""
    return f"{key:016x}"


class PendingWatch:
    """The latest summary of one replica, and since when its parts have been unchanged."""

    __slots__ = (
        *("_basis", "_errors", "_is_requested", "_read_at", "_seen", "_taken"),
        *("_applier", "_core", "_host", "_id", "_machine", "_object", "summary"),
    )

    def __init__(self, shared: Shared, hosted: HostedObject) -> None:
        self._id, self._machine, self._object = shared.key.group_id, shared.machine, hosted
        self._core, self._applier, self._host = shared.core, shared.applier, shared.host
        self.summary = Pending(0, None, 0, (), None, 0, {}, 0, ())
        self._errors: Mapping[str, DeliveryError] = {}
        self._basis: object = None
        self._read_at: Millis = 0
        """The latest time at which the summary is known to have been current."""
        self._seen: dict[Hashable, Millis] = {}
        self._is_requested = False
        self._taken: tuple[Pending | None, Millis] | None = None

    def refresh(self) -> None:
        """Update the summary. While a worker thread runs commands, the next call gets it."""
        applier, now = self._applier, self._host.now()
        self._errors = self._host.delivery_errors(self._id)
        keys = sorted(self._errors, key=lambda key: not self._errors[key].is_stopped)
        if (taken := self._taken) is not None:
            self._taken, self._is_requested = None, False
            if taken[1] > self._read_at:
                self._adopt(*taken, basis=None)
        basis = applier.applied_index, self._core.snapshot, keys
        if not applier.is_idle:
            if (self._machine.blocking or applier.walk) and not self._is_requested:
                self._is_requested = True
                applier.views.request(int, partial(self._take, keys, now))
        elif basis == self._basis:
            self._read_at = now
        else:
            self._adopt(self._object.pending(keys), now, basis)

    def _take(self, keys: Collection[str], now: Millis) -> None:
        """Runs in the thread of commands."""
        self._taken = self._object.pending(keys), now

    def _adopt(self, summary: Pending | None, read_at: Millis, basis: object) -> None:
        if summary is not None:
            self.summary, self._read_at, self._basis = summary, read_at, basis
            parts = (summary.first_timer, summary.lock, *map(_head, summary.channels))
            now = self._host.now()
            self._seen = {part: self._seen.get(part, now) for part in parts if part is not None}

    def _unchanged(self, part: Hashable) -> float:
        return (self._read_at - self._seen.get(part, self._read_at)) / 1000

    def _is_stuck(self, part: Hashable) -> bool:
        return self._unchanged(part) >= STUCK_SECONDS

    def _age(self, time: float) -> float:
        now = self._core.next_time(self._host.now())
        return max(0.0, round(now / 1000 - time, 3))

    @property
    def may_get_stuck(self) -> bool:
        """Whether it may become a problem although no further entry is applied."""
        return bool(self.summary.lock or self.summary.channels or self._is_requested)

    @property
    def is_empty(self) -> bool:
        summary = self.summary
        return not (summary.timers or summary.failed or summary.unavailable or self.may_get_stuck)

    @property
    def overdue(self) -> float:
        """The seconds by which the first timer is late."""
        first = self.summary.first_timer
        return 0.0 if first is None else self._age(first[1])

    @property
    def oldest(self) -> float:
        """The age of the oldest undelivered message, in seconds."""
        channels = self.summary.channels
        return self._age(channels[0].since) if channels else 0.0

    @property
    def lock_age(self) -> float:
        lock = self.summary.lock
        return 0.0 if lock is None else self._age(lock.since)

    def is_stopped(self, channel: PendingChannel) -> bool:
        return (error := self._errors.get(channel.key)) is not None and error.is_stopped

    # --- problems ---------------------------------------------------------------------------------

    def why_locked(self) -> str | None:
        """Describe a lock that is stuck."""
        lock = self.summary.lock
        if lock is None or not self._is_stuck(lock):
            return None
        what = "vote" if lock.coordinator == self._id else "decision"
        return (
            f"transaction {transaction_id(lock.key)} has locked the group for"
            f" {max(self.lock_age, self._unchanged(lock)):,.0f} s, and waits for the {what} of"
            f" {self._label(lock.awaited)}: restore that group's majority. If it was recovered or"
            " is gone, run `trioraft in-doubt`"
        )

    def delivery_problems(self) -> Iterator[str]:
        """Describe the first stopped channel, and the first other one that is stuck."""
        channels = self.summary.channels
        for channel in filter(self.is_stopped, channels):
            yield (
                f"the channel to {self._label(channel.target)} has stopped, because one of the two"
                " groups has lost log entries in a forced recovery or a partial restore: run"
                " `trioraft in-doubt`"
            )
            break
        for channel in channels:
            if self._is_stuck(_head(channel)) and not self.is_stopped(channel):
                status = self._errors.get(channel.key)
                yield (
                    f"no message has reached {self._label(channel.target)} for"
                    f" {self._unchanged(_head(channel)):,.0f} s"
                    f"{f' ({status.error})' if status else ''}: run `trioraft explain` for both"
                    " groups. Delivery resumes automatically"
                )
                break

    def backlog_problems(self) -> Iterator[str]:
        summary = self.summary
        for backlog, dead in summary.full.items():
            text, advice = _FULL[backlog]
            if dead:
                text += f". It includes {_counted(dead, 'dead letter')}"
                advice = f"retry or drop them with {self._letters_command()}. Otherwise {advice}"
            yield f"{text}: {advice}"
        # Only the leader knows the log's time, so a follower cannot tell that one is late.
        is_late = self._core.role is Role.LEADER and self.overdue >= STUCK_SECONDS
        if is_late and self._is_stuck(summary.first_timer):
            yield (
                f"the first timer is overdue by {self.overdue:,.0f} s: timers wait while the group"
                " is locked or has too many undelivered messages, which `trioraft explain` shows"
            )

    def command_problems(self) -> Iterator[str]:
        """Describe the first few commands that pending calls name, and this node's code lacks."""
        missing = (
            each
            for each in self.summary.commands
            if self._host.lacks_command(self._id if each.target is None else each.target, each.name)
        )
        for target, name, kind, calls in islice(missing, _MISSING_SHOWN):
            is_dead = kind == "dead letter"
            owner = "this group" if target is None else self._label(target)
            yield (
                f"{_counted(calls, kind)} {'name' if calls > 1 else 'names'} the command {name}()"
                f" of {owner}, which the code on node {self._host.node_id} lacks"
                + (
                    f": add it and retry, or drop, with {self._letters_command()}"
                    if is_dead
                    else ", so such calls fail. If it was renamed, keep a command with the old name"
                    " that calls the new one"
                )
            )

    def letter_problems(self) -> Iterator[str]:
        if count := self.summary.dead_letters:
            dropped = self.summary.dropped
            yield (
                f"the group has {_counted(count, 'dead letter')} (failed timers or messages)"
                + f", and has dropped {dropped:,} older ones at its limit" * (dropped > 0)
                + f": list them with {self._letters_command()}, and retry or drop them"
            )

    def _letters_command(self) -> str:
        return f"`trioraft dead-letters {group_word(self._id, self._host.name_of(self._id))}`"

    def _label(self, group: GroupId | str) -> str:
        name = group if isinstance(group, str) else self._host.name_of(group)
        return f"group {name or group!r}"

    # --- the report -------------------------------------------------------------------------------

    def report(self) -> dict[str, Any]:
        """Return the value of `GroupStatus.pending`."""
        summary = self.summary
        return {
            "timers": summary.timers,
            "overdue": self.overdue,
            "messages": summary.messages,
            "channels": [*map(self._report_channel, summary.channels)],
            "lock": summary.lock and self._report_lock(summary.lock),
            "queued": summary.queued,
            "failed": summary.failed,
            "failures": [
                {"time": time, "call": call, "class_name": class_name, "text": text}
                for time, call, class_name, text in summary.failures
            ],
            "dead_letters": summary.dead_letters,
            "dropped": summary.dropped,
            "unavailable": [
                {"group": group, "name": self._host.name_of(group), "age": self._age(since)}
                for group, since in summary.unavailable
            ],
        }

    def _report_channel(self, channel: PendingChannel) -> dict[str, Any]:
        target, status = channel.target, self._errors.get(channel.key)
        return {
            "key": channel.key,
            "target": target,
            "name": target if isinstance(target, str) else self._host.name_of(target),
            "is_internal": channel.is_internal,
            "messages": channel.messages,
            "age": self._age(channel.since),
            "error": None if status is None else status.error,
            "is_stuck": self._is_stuck(_head(channel)),
            "is_stopped": self.is_stopped(channel),
        }

    def _report_lock(self, lock: PendingLock) -> dict[str, Any]:
        return {
            "transaction": transaction_id(lock.key),
            "coordinator": lock.coordinator,
            "waits_for": "vote" if lock.coordinator == self._id else "decision",
            "group": lock.awaited,
            "name": self._host.name_of(lock.awaited),
            "age": self.lock_age,
            "error": self._host.lock_error(self._id),
            "is_stuck": self._is_stuck(lock),
        }


def _counted(count: int, what: str) -> str:
    return f"{count:,} {what}{'s' * (count != 1)}"


def _head(channel: PendingChannel) -> Hashable:
    """Return what changes when a message is delivered, but not when one is sent."""
    return channel.key, channel.birth, channel.confirmed
