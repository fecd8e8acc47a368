"""What a process has for a time: a *lease*, which it renews. `Lock`, `Semaphore` and `Election` are
for what only one process may do at a time, or only a few. `Queue` is made of leases, too.

**A lease** ends by itself, so a process that crashes blocks the others only for a while. A process
that is cut off does not hear that its lease has ended. So it counts by itself, and by two rules:

- Time is a span on one process's own monotonic clock. What wall clocks say does not matter.
- The span begins when a renewal was *sent*. The others see the renewal later than that, so their
  spans end later.

**Locks, semaphores and elections** are one machine. A name has places, and a holder has one of
them: a lock is a name with one place, and a leadership is a lock, too. The state is a record for
each place that is taken. Its *stamp* is the index of the command that has written it last, so no
record has the stamp of another one, or of its own past.

**Two bodies never run at once**, as long as their processes get to run:

1. A holder renews its record. It cancels its body when `ttl` has passed since it sent the last
   renewal that succeeded (`keep_lease`).
2. A caller that waits looks at the record. When it has seen the same stamp for `ttl` and a quarter
   more, it asks for the place, and names the stamp. The command replaces the record only if the
   stamp is still the same.

The stamp was in the log before anyone could see it, and the renewal was sent before that. So the
first span ends before the second one, even if the two processes' clocks run apart by a fifth. All
this needs no wall clock: the time of the log may leap when another node leads.

**When something goes wrong**

- An answer is lost: the command is repeated and applied once, as all commands of a `Replicated`.
- A caller is cancelled while it asks for a place: it may have got the place, so it gives it back,
  by the key that it has drawn for this purpose.
- A holder cannot give its place back: the place stays taken until others have seen its stamp for
  long enough.
- Holders have crashed, and their names are not asked for again: their records stay. When there are
  `NAMES_MAX` names, callers take the place of those that were renewed longest ago, by the same
  rule.

The file has what a holder of a lease needs (`keep_lease`), then what those need that wait (`News`),
then what both need in the end (`give_back`), and then the locks.
"""

from __future__ import annotations

import math
import os
import platform
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import trio

from .._errors import (
    ConfigError,
    OutcomeUnknownError,
    RaftError,
    check_seconds,
    check_whole,
    explain,
    repr_of,
)
from .._tasks import beside
from ..replicated import Replicated, checked, command, query

LEASE_MIN: Final = 1.0
LEASE_MAX: Final = 86_400.0
"""Seconds."""

TEXT_MAX: Final = 256
"""Characters of a name."""

_RENEWALS: Final = 3
"""A lease is renewed when this part of it has passed, so two renewals may fail."""

_RETRIES: Final = 10
"""After an error, the next attempt comes when this part of the lease has passed."""

GRACE: Final = 1.0
"""Seconds that a caller may take to give back what it has, if it was cancelled or has lost it."""

_SPREAD_MAX: Final = 0.1
"""Seconds within which all callers have looked that wait for the same thing."""

_QUIET: Final = 1.0
"""Seconds without a change, after which callers look at once again."""

_RANDOM: Final = random.Random()


class LeaseLostError(RaftError):
    """A lease ended before the work that needed it. Another process may do the same work by now."""


def check_text(name: str, value: Any) -> None:
    """Check a short text that a caller has given.

    Raises:
        ConfigError: it is no text, or too long.
    """
    if type(value) is not str or len(value) > TEXT_MAX:
        raise ConfigError(
            f"{name} must be a text of up to {TEXT_MAX} characters, not {repr_of(value)[:TEXT_MAX]}"
        )


def check_holder_key(key: Any) -> None:
    """Raise a `ConfigError` if this is not a key that the holder of a lease could have drawn."""
    check_whole("key", key, 0, 2**63 - 1)


def check_lease(seconds: Any) -> None:
    """Raise a `ConfigError` if this is not the length of a lease."""
    check_seconds("a lease", seconds, LEASE_MIN, LEASE_MAX)


@asynccontextmanager
async def keep_lease(
    what: str, seconds: float, sent: float, renew: Callable[[], Awaitable[object]]
) -> AsyncIterator[None]:
    """Renew a lease while the block runs. Cancel the block as soon as the lease may have ended.

    Args:
        what: has the lease, for the error.
        sent: when the request was sent that began the lease, on Trio's clock.
        renew: returns False, or raises `LeaseLostError`, if the lease does not go on.

    Raises:
        LeaseLostError: the block was cancelled, or it ended when the lease was no longer certain.
    """
    scope = trio.CancelScope(deadline=sent + seconds)
    silence = reason = f"no renewal was answered for {seconds:g} s"

    async def keep() -> None:
        nonlocal reason
        due = sent + seconds / _RENEWALS
        while True:
            await trio.sleep_until(due)
            asked = trio.current_time()
            try:
                goes_on = await renew() is not False
            except LeaseLostError:
                goes_on = False
            except RaftError as error:
                reason = explain(error)
                due = trio.current_time() + seconds / _RETRIES
                continue
            if not goes_on:
                reason = "it was not renewed in time, and was given to another process"
                scope.cancel()
                return
            reason = silence
            scope.deadline, due = asked + seconds, asked + seconds / _RENEWALS

    is_certain = False
    async with beside(keep):
        with scope:
            yield
            is_certain = not scope.cancel_called
    if not is_certain:
        raise LeaseLostError(f"{what} was lost before the block had ended: {reason}")


class News:
    """Tells a caller that waits for its turn when to look again: after a change of the object.

    Many callers may wait for one thing, and what each of them does is a change, too. So where
    changes come quickly, each caller looks at a moment of its own, and most of them find that the
    thing is gone and do nothing.
    """

    def __init__(self, machine: Replicated) -> None:
        self._machine = machine
        self._index = 0
        self._spread = 0.0

    async def wait(self, until: float = math.inf) -> None:
        """Wait for a change since the last call, or for a moment on Trio's clock. The first call
        returns at once: look again after it, because a change may have come before.
        """
        began = trio.current_time()
        with trio.move_on_at(until):
            self._index = await self._machine.wait_change(self._index)
            if trio.current_time() > began + _QUIET:
                self._spread = 0.0
            await trio.sleep(_RANDOM.uniform(0, self._spread))
            self._spread = min(2 * self._spread + 0.001, _SPREAD_MAX)


async def give_back(call: Callable[[], Awaitable[object]], patience: float) -> None:
    """Tell the group that a lease is no longer needed, by a call that may be repeated. If there is
    no answer within `patience`, or within a second if the caller is cancelled, the lease has to end
    by itself.
    """
    try:
        with trio.move_on_after(patience), suppress(RaftError):
            await call()
    except trio.Cancelled:
        with trio.move_on_after(GRACE, shield=True), suppress(RaftError):
            await call()
        raise


# --- locks ----------------------------------------------------------------------------------------

NAMES_MAX: Final = 10_000
"""Names of one object that can be taken at once. Each holder renews its place, and a group carries
out some ten thousand commands a second. NB: commands go by this number, so another number needs
another version of them.
"""

PLACES_MAX: Final = 1_000
_PATIENCE: Final = 1.25
"""How long a stamp must have been seen, in terms of the holder's `ttl`."""

_KEYS: Final = random.SystemRandom()


class Grant(NamedTuple):
    """A place that a process has."""

    token: int
    """Higher than the token of each earlier holder. What the place protects must refuse a lower
    token than the highest that it has seen.
    """
    place: int
    """From 0 on. Of those who hold a semaphore at the same time, each has another place. Tokens are
    compared only with those of the same place.
    """


class Holder(NamedTuple):
    """What the state has of a place that is taken: a plain tuple of these."""

    token: int
    owner: str
    key: int
    """Drawn by the caller."""
    ttl: float
    stamp: int


class _Places(Replicated):
    """Names with places: the state and the commands of `Lock`, `Semaphore` and `Election`."""

    def __init__(self, places: int) -> None:
        check_whole("places", places, 1, PLACES_MAX)
        self._places = places
        self._taken: dict[str, dict[int, tuple[Any, ...]]] = {}
        """The holders by name and place. The name that was renewed longest ago comes first."""

    @checked(
        name=partial(check_text, "a name"),
        owner=partial(check_text, "an owner"),
        key=check_holder_key,
        ttl=check_lease,
    )
    @command
    def _take(
        self, name: str, owner: str, key: int, ttl: float, overdue: list[tuple[str, int, int]]
    ) -> tuple[int, int] | None:
        """Take a place, and return token and place; None: all places are taken.

        Args:
            overdue: name, place and stamp of holders that have not renewed in time.
        """
        for other, at, stamp in overdue:
            holder = self._taken.get(other, {}).get(at)
            if holder is not None and Holder(*holder).stamp == stamp:
                self._free(other, at)
        holders = self._taken.get(name, {})
        if len(holders) == self._places or (not holders and len(self._taken) >= NAMES_MAX):
            return None
        token = self.context.index
        place = next(place for place in range(self._places) if place not in holders)
        self._write(name, place, Holder(token, owner, key, ttl, stamp=token))
        return token, place

    @command
    def _renew(self, name: str, key: int) -> bool:
        """Renew the place that `key` has; return False if it has none."""
        place = self._place_of(name, key)
        if place is None:
            return False
        holder = Holder(*self._taken[name][place])
        self._write(name, place, holder._replace(stamp=self.context.index))
        return True

    @command
    def _leave(self, name: str, key: int) -> None:
        """Free the place that `key` has, if it has one."""
        place = self._place_of(name, key)
        if place is not None:
            self._free(name, place)

    def _place_of(self, name: str, key: int) -> int | None:
        holders = self._taken.get(name, {})
        return next((place for place, one in holders.items() if Holder(*one).key == key), None)

    def _write(self, name: str, place: int, holder: Holder) -> None:
        holders = self._taken.pop(name, {})
        holders[place] = tuple(holder)
        self._taken[name] = holders  # at the end

    def _free(self, name: str, place: int) -> None:
        del self._taken[name][place]
        if not self._taken[name]:
            del self._taken[name]

    @query
    def _in_the_way(self, name: str) -> list[tuple[str, int, int, float]]:
        """Return name, place, stamp and `ttl` of the holders one of which must go before a caller
        can have a place; none: there is room.
        """
        names = [name]
        if name not in self._taken and len(self._taken) >= NAMES_MAX:
            names = list(islice(self._taken, PLACES_MAX // self._places))
        elif len(self._taken.get(name, {})) < self._places:
            return []
        return [
            (each, place, holder.stamp, holder.ttl)
            for each in names
            for place, holder in ((at, Holder(*one)) for at, one in self._taken[each].items())
        ]

    @query
    def holders(self, name: str = "") -> dict[int, str]:
        """Return who has the places of a name: the owners by token. A process that has crashed is
        in here until another one takes its place.
        """
        holders = [Holder(*each) for each in self._taken.get(name, {}).values()]
        return {holder.token: holder.owner for holder in holders}

    @asynccontextmanager
    async def _hold(self, name: str, ttl: float, owner: str) -> AsyncIterator[Grant]:
        """Hold a place of a name while the block runs."""
        check_text("a name", name)
        check_text("an owner", owner)
        check_seconds("ttl", ttl, LEASE_MIN, LEASE_MAX)
        key = _KEYS.getrandbits(63)
        owner = owner or f"{platform.node()}:{os.getpid()}"
        sent, grant = await self._wait_for_place(name, owner, key, ttl)
        patience = GRACE
        try:
            renew = partial(self._renew, name, key)
            async with keep_lease(f"{type(self).__name__} {name!r}", ttl, sent, renew):
                yield grant
            patience = ttl
        finally:
            await give_back(partial(self._leave, name, key), patience)  # noqa: ASYNC102  # it shields

    async def _wait_for_place(
        self, name: str, owner: str, key: int, ttl: float
    ) -> tuple[float, Grant]:
        """Return a place, and when the request was sent that took or renewed it."""
        news, seen = News(self), dict[int, float]()
        overdue: list[tuple[str, int, int]] = []
        while True:
            try:
                sent = trio.current_time()
                taken = await self._take(name, owner, key, ttl, overdue)
                while taken is not None:
                    if trio.current_time() < sent + ttl / 2:
                        return sent, Grant(*taken)
                    # The answer took long, so the place must be renewed before it is used.
                    sent = trio.current_time()
                    if not await self._renew(name, key):
                        taken = None
            except (trio.Cancelled, OutcomeUnknownError):
                await give_back(partial(self._leave, name, key), ttl)  # noqa: ASYNC102  # it shields
                raise
            overdue = await self._wait_for_room(name, news, seen)

    async def _wait_for_room(
        self, name: str, news: News, seen: dict[int, float]
    ) -> list[tuple[str, int, int]]:
        """Wait until a place may be free, or until holders have not renewed in time; return these.

        Args:
            seen: since when this caller has seen each stamp, on Trio's clock.
        """
        until = math.inf
        while True:
            await news.wait(until)
            in_the_way = await self._in_the_way(name)
            # NB: the span begins after the answer, and so after the stamp was in the log.
            now = trio.current_time()
            since = {stamp: seen.get(stamp, now) for _, _, stamp, _ in in_the_way}
            seen.clear()
            seen.update(since)
            ends = [since[stamp] + _PATIENCE * ttl for _, _, stamp, ttl in in_the_way]
            until = min(ends, default=now)
            if until <= now:
                return [
                    (other, place, stamp)
                    for end, (other, place, stamp, _) in zip(ends, in_the_way, strict=True)
                    if end <= now
                ]


class Lock(_Places):
    """Locks by name. A lock has one holder at a time, and becomes free if its holder crashes.

    .. code-block:: python

        async with lock.hold("printer") as token:
            await printer.write(token, text)  # refuses a token that is lower than one it has seen

    One object has any number of locks, of which 10,000 can be held at a time. `Semaphore` says more
    about what holds for all three classes.
    """

    def __init__(self) -> None:
        super().__init__(places=1)

    @asynccontextmanager
    async def hold(
        self, name: str = "", *, ttl: float = 10.0, owner: str = ""
    ) -> AsyncIterator[int]:
        """Wait for the lock, hold it while the block runs, and return its fencing token.

        Arguments, errors and cancellation are those of `Semaphore.hold`.
        """
        async with self._hold(name, ttl, owner) as grant:
            yield grant.token


class Semaphore(_Places):
    """Locks by name that several processes can hold at once, each in a place of its own.

    **While the block runs**, the place is renewed, three times within `ttl`. If that fails for as
    long as `ttl`, the block is cancelled, and `LeaseLostError` is raised. Another process can have
    the place a quarter of `ttl` later, so the clean-up of the block must be quicker than that. No
    clock needs to be right. If two clocks run apart, that quarter is shorter: it is used up if they
    do so by a fifth.

    **A process that does not get to run** cannot be cancelled: one that is stopped or suspended, a
    thread, code without `await`. It may go on when another process has the place. So what the place
    protects must compare tokens.

    Those who wait get the place in no particular order. A process that holds a lock and asks for it
    again waits for itself.
    """

    def __init__(self, places: int) -> None:
        """
        Args:
            places: how many holders each name can have at a time, up to 1,000. Alike on all nodes.
        """
        super().__init__(places)

    def hold(
        self, name: str = "", *, ttl: float = 10.0, owner: str = ""
    ) -> AbstractAsyncContextManager[Grant]:
        """Wait for a place, and hold it while the block runs. At the end, wait until the group has
        heard that the place is free, for `ttl` at most.

        Args:
            name: of up to 256 characters.
            ttl: seconds from 1 to 86,400. A new leader of the group is elected in some 3 s, so a
                much shorter time than the default is lost whenever a node fails.
            owner: what `holders` shows; by default, the name of this machine and the number of this
                process.

        Raises:
            LeaseLostError: the block was cancelled, or ended too late, because the place could not
                be renewed.
            ConfigError: an argument is out of range.
            RaftError: as for any command.

        *Cancellation:* the place is given back. If the group does not answer within a second, the
        place becomes free as if this process had crashed.
        """
        return self._hold(name, ttl, owner)


class Election(_Places):
    """Tasks that run in one process at a time, by name, and move on when that process fails.

    .. code-block:: python

        while True:
            with contextlib.suppress(LeaseLostError):
                async with election.lead("reports") as term:
                    await send_reports(term.token)

    The rules are those of `Semaphore`, with a single place.
    """

    def __init__(self) -> None:
        super().__init__(places=1)

    def lead(
        self, name: str = "", *, ttl: float = 10.0, owner: str = ""
    ) -> AbstractAsyncContextManager[Grant]:
        """Wait until no other process leads, and lead while the block runs.

        Arguments, errors and cancellation are those of `Semaphore.hold`.
        """
        return self._hold(name, ttl, owner)
