"""The lines in which callers wait for the slots of a lock, semaphore or election.

A waiter has a *ticket*. Free slots are *offered* to the first tickets, whose waiters then claim
them. Lines decide only who is next, so mutual exclusion does not depend on anything here.

Idle waiters write nothing, so dead ones are found by a *roll call*. It is opened when a holder is
about to be evicted, or when an offer stays unclaimed. Live waiters answer, and closing it drops all
other tickets at once. A waiter that was only slow joins again at the end.

Commands cannot read a monotonic clock. A query therefore works out what is due from `Ages`, and
its caller passes that to a command as `DueActions`, with the stamps that it is based on.

Clients without tickets, which use `_Places._take`, share the ticket with the key `SHARED`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple, TypedDict

from .._errors import ConfigError, check_seconds
from .._features import LINE_LEVEL
from ..replicated import Replicated, of_library, query
from ._leases import LEASE_MAX, check_holder_key

TICKETS_MAX: Final = 100_000
"""The maximum number of tickets of an object. Further callers wait in no particular order.
NB: commands depend on this value.
"""

SHARED: Final = -1
SHARED_SECONDS: Final = 1.5
"""How long a slot stays reserved for the shared ticket."""

_TTL_MAX: Final = 10.0
"""A longer `ttl` gives a waiter no more time to respond, so that a dead one costs little."""

OFFER, ROLL = "offer", "roll"
OPEN, CLOSE, SKIP, OVERTAKE = "open", "close", "skip", "overtake"


class Holder(NamedTuple):
    """The record of an occupied slot. The state stores it as a plain tuple."""

    token: int
    owner: str
    key: int
    """A random id, chosen by the caller."""
    ttl: float
    stamp: int


class Ticket(NamedTuple):
    """A waiter's record. The state stores it as a plain tuple."""

    joined: int
    confirmed: int
    """The `context.index` at which the waiter was last heard from."""
    owner: str
    ttl: float


class Line(TypedDict):
    """The waiters for one name. A line without tickets is deleted."""

    tickets: dict[int, tuple[Any, ...]]
    """By key, in order of arrival."""
    offer: int
    """The `context.index` since which a slot is free for the first ticket, or 0."""
    roll: int
    """The `context.index` at which the last roll call was opened, or 0."""
    roll_seconds: float
    """How long the open roll call lasts. 0 if it is closed."""
    shared_by: int
    """The key of the caller that added the shared ticket."""
    time: float
    """The log time of the last change or renewal. Used only to make room for new tickets."""


class DueActions(NamedTuple):
    """What is due for a name. It is sent as a dict."""

    overdue: list[tuple[int, int]]
    """The slot and stamp of holders to evict."""
    action: str = ""
    """`OPEN` or `CLOSE` a roll call, `SKIP` the shared ticket, or `OVERTAKE` a dead line."""
    roll: int = 0
    offer: int = 0
    seconds: float = 0.0
    """The duration of the roll call to open."""


def check_chores(chores: Any) -> None:
    """Raise `ConfigError` unless these are packed `DueActions`, or None."""
    if chores is None:
        return
    if type(chores) is not dict or chores.keys() != {*DueActions._fields}:
        raise ConfigError(f"chores must have the fields {', '.join(DueActions._fields)}")
    check_seconds("a roll call", chores["seconds"], 0, _TTL_MAX)


def check_keys(keys: Any) -> None:
    """Raise `ConfigError` unless this is a list of holder keys."""
    if type(keys) is not list:
        raise ConfigError("keys must be a list of holder keys")
    for key in keys:
        check_holder_key(key)


def answer_seconds(ttl: float) -> float:
    """Return how long a waiter has to answer a roll call. It has half of that to claim a slot
    before one is opened.
    """
    return min(ttl, _TTL_MAX) / 2


def ticket_topic(key: int) -> str:
    return f"trioraft.ticket/{key}"


def roll_topic(name: str) -> str:
    return f"trioraft.roll/{name}"


def timer_topic(name: str) -> str:
    """Return the topic of the one waiter per replica that watches the time for `name`."""
    return f"trioraft.timer/{name}"


def first(line: Line, count: int) -> Iterator[int]:
    """Return the keys of the first `count` tickets."""
    return islice(line["tickets"], count)


class Ages:
    """When this replica applied the stamps in the state, on its monotonic clock.

    This is not replicated. After a restart or a snapshot installation, the ages start again at 0,
    so an age is never more than the time since the command was sent.
    """

    __slots__ = ("_replica", "_times")

    def __init__(self, machine: Replicated) -> None:
        self._replica = machine._trioraft.replica
        self._times: dict[tuple[Any, ...], tuple[int, float]] = {}

    def note(self, what: tuple[Any, ...], stamp: int) -> None:
        """Record that `what` has this stamp from now on."""
        if (clock := self._replica.clock) is not None:
            self._times[what] = stamp, clock()

    def forget(self, what: tuple[Any, ...]) -> None:
        self._times.pop(what, None)

    def of(self, what: tuple[Any, ...], stamp: int) -> float:
        """Return the seconds since `what` got this stamp."""
        noted, clock = self._times.get(what), self._replica.clock
        if clock is None or noted is None or noted[0] != stamp:
            self.note(what, stamp)
            return 0.0
        return clock() - noted[1]


class Stall(NamedTuple):
    """A holder's lease or an offer, which holds up a line unless it is replaced in time."""

    stamp: int
    left: float
    """Seconds until it has lasted too long."""
    notice: float
    """How many seconds before that a roll call is opened."""


def plan(ages: Ages, name: str, line: Line, key: int, stalls: list[Stall]) -> tuple[str, float]:
    """Return the action that is due for a line, and the duration of a roll call that it opens. If
    none is due, return an empty string and the seconds until one may be.

    Args:
        key: the caller's.
        stalls: those of the holders.
    """
    tickets, wait = line["tickets"], math.inf
    if line["offer"]:
        head, age = next(iter(tickets)), ages.of((name, OFFER), line["offer"])
        if head != SHARED:
            notice = answer_seconds(Ticket(*tickets[head]).ttl)
            stalls = [*stalls, Stall(line["offer"], 1.5 * notice - age, notice)]
        elif (wait := SHARED_SECONDS - age) <= 0:
            return SKIP, 0.0
    if line["roll_seconds"]:
        left = line["roll_seconds"] - ages.of((name, ROLL), line["roll"])
        return (CLOSE, 0.0) if left <= 0 else ("", min(wait, left))
    # One roll call per stall is enough.
    stalls = [stall for stall in stalls if stall.stamp >= line["roll"]]
    if not stalls:
        return "", wait
    stall = min(stalls, key=lambda stall: stall.left - stall.notice)
    if stall.left > stall.notice:
        return "", min(wait, stall.left - stall.notice)
    seconds = answer_seconds(max(Ticket(*ticket).ttl for ticket in tickets.values()))
    if key in tickets and not _is_new(ages, name, line, key):
        return OPEN, seconds
    # A live waiter would have opened the roll call by now, so that time counts as part of it.
    ahead = (other for other in reversed(tickets) if other != key)
    if stall.left <= 0 and not _is_new(ages, name, line, next(ahead, key)):
        return OVERTAKE, seconds
    return OPEN, max(seconds - (stall.notice - stall.left), seconds / 5)


def _is_new(ages: Ages, name: str, line: Line, key: int) -> bool:
    """Whether a waiter has only just joined."""
    ticket = Ticket(*line["tickets"][key])
    return ages.of((name, "ticket", key), ticket.joined) < answer_seconds(ticket.ttl) / 2


class WithLines(Replicated, is_base=True):
    """The part of the locks' state that exists from `LINE_LEVEL` on."""

    _taken: dict[str, dict[int, tuple[Any, ...]]]
    _trioraft_lines: dict[str, Any] | None = None
    """Each `Line` by name. The least recently changed comes first."""
    _trioraft_tickets: int = 0

    @of_library(LINE_LEVEL, is_operation=False)
    @query
    def waiters(self, name: str = "") -> list[str]:
        """Return the owners that wait for a name, first in line first, up to 1,000 of them. A
        crashed waiter is listed until it holds up the line. Clients of a release without lines are
        not listed.

        Raises:
            VersionError: a member of the group runs a release of trioraft without lines.
        """
        line = self._trioraft_line(name)
        tickets = {} if line is None else line["tickets"]
        return [*islice((Ticket(*each).owner for key, each in tickets.items() if key >= 0), 1000)]

    def _trioraft_line(self, name: str) -> Line | None:
        return self._trioraft_lines.get(name) if self._trioraft_lines else None

    def _trioraft_ages(self) -> Ages:
        ages: Ages | None = self._trioraft.replica.local
        if ages is None:
            ages = self._trioraft.replica.local = Ages(self)
        return ages

    def _trioraft_replaced(self) -> None:
        ages = self._trioraft.replica.local = Ages(self)
        for name, holders in self._taken.items():
            for place, holder in holders.items():
                ages.note((name, place), Holder(*holder).stamp)
        for name, line in (self._trioraft_lines or {}).items():
            ages.note((name, OFFER), line["offer"])
            ages.note((name, ROLL), line["roll"])
            for key, ticket in line["tickets"].items():
                ages.note((name, "ticket", key), Ticket(*ticket).joined)

    def _trioraft_has_room(self) -> bool:
        return self._trioraft_tickets < TICKETS_MAX

    def _trioraft_enqueue(self, name: str, key: int, owner: str, ttl: float) -> Line | None:
        """Add a ticket to the end of a line. Return None if there is no room."""
        index, time = self.context.index, self.context.time
        if self._trioraft_lines is None:
            self._trioraft_lines = {}
        if not self._trioraft_has_room():
            oldest, stale = next(iter(self._trioraft_lines.items()))
            if time > stale["time"] + LEASE_MAX:  # a live holder would have renewed
                self._trioraft_drop(oldest, [*stale["tickets"]])
            elif key != SHARED or name not in self._trioraft_lines:
                return None
        line = self._trioraft_line(name) or Line(
            tickets={}, offer=0, roll=0, roll_seconds=0.0, shared_by=SHARED, time=time
        )
        line["tickets"][key] = tuple(Ticket(index, index, owner, ttl))
        self._trioraft_lines[name] = line
        self._trioraft_tickets += 1
        self._trioraft_ages().note((name, "ticket", key), index)
        self._trioraft_touch(name)
        return line

    def _trioraft_touch(self, name: str) -> None:
        """Record that a name is in use."""
        if self._trioraft_lines and name in self._trioraft_lines:
            line = self._trioraft_lines[name] = self._trioraft_lines.pop(name)
            line["time"] = self.context.time

    def _trioraft_drop(self, name: str, keys: list[int]) -> None:
        """Remove the tickets that these keys have, if any."""
        line, ages = self._trioraft_line(name), self._trioraft_ages()
        if line is None or self._trioraft_lines is None:
            return
        tickets, index = line["tickets"], self.context.index
        head = next(iter(tickets))
        for key in keys:
            if tickets.pop(key, None) is not None:
                self._trioraft_tickets -= 1
                ages.forget((name, "ticket", key))
                self._trioraft.replica.notify(index, ticket_topic(key))
        if head not in tickets:
            line["offer"] = 0
        if not tickets:
            del self._trioraft_lines[name]
            ages.forget((name, OFFER))
            ages.forget((name, ROLL))

    def _trioraft_offer(self, name: str, free: int) -> None:
        """Offer the `free` slots to the first tickets, after the holders or the line changed."""
        line = self._trioraft_line(name)
        if line is None:
            return
        index = self.context.index
        if not free:
            line["offer"] = 0
        elif not line["offer"]:
            line["offer"] = index
            self._trioraft_ages().note((name, OFFER), index)
        for key in first(line, free):
            self._trioraft.replica.notify(index, ticket_topic(key))
        self._trioraft.replica.notify(index, timer_topic(name))

    def _trioraft_confirm(self, line: Line, key: int) -> None:
        """Record that a waiter is alive."""
        if (ticket := line["tickets"].get(key)) is not None:
            line["tickets"][key] = tuple(Ticket(*ticket)._replace(confirmed=self.context.index))

    def _trioraft_tend(self, name: str, line: Line, actions: DueActions) -> bool:
        """Carry out an action, unless another command was faster. Return whether it was done."""
        index, is_open = self.context.index, bool(line["roll_seconds"])
        if actions.action == SKIP:
            if is_due := line["offer"] == actions.offer and SHARED in first(line, 1):
                self._trioraft_drop(name, [SHARED])
            return is_due
        if line["roll"] != actions.roll or is_open != (actions.action == CLOSE):
            return False
        if is_open:
            # A new offer, because the first waiter may have answered and then died.
            line["roll_seconds"], line["offer"] = 0.0, 0
            self._trioraft_drop(name, [key for key in line["tickets"] if is_absent(line, key)])
        else:
            line["roll"], line["roll_seconds"] = index, actions.seconds
            self._trioraft_ages().note((name, ROLL), index)
            self._trioraft.replica.notify(index, roll_topic(name))
        return True


def is_absent(line: Line, key: int) -> bool:
    """Whether a waiter has not answered the last roll call."""
    return key != SHARED and Ticket(*line["tickets"][key]).confirmed < line["roll"]
