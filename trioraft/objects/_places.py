"""The state machine that `Lock`, `Semaphore` and `Election` share.

Each name has a number of *slots* (``places`` in the API): one for a lock or an election, several
for a semaphore. Each occupied slot has a record, whose *stamp* is the `context.index` of the
command that last wrote it, and so is unique. `_lines` orders the waiters, and `_acquiring` is the
caller's side.

**Mutual exclusion** holds as long as the processes get CPU time, and nobody calls `revoke`:

1. A holder cancels its block when `ttl` has passed since it sent the request that claimed or last
   renewed its slot (`keep_lease`).
2. A command evicts a holder only if it names the holder's current stamp. A caller sends it once the
   stamp is 1.25 * `ttl` old. The age counts from when a replica applied the stamp (`Ages`), or from
   when the caller first saw it.

The request was sent before its stamp was applied anywhere, so the holder's deadline comes first,
even if the clock rates differ by 20 %. All of these are monotonic clocks. Log time is not used,
because it can jump when the leader changes.

**Failures**

- A lost response: the command is retried and applied once, like any other.
- A caller is cancelled while acquiring: it may already own a ticket or a slot, so it gives them up,
  using the random key that it sent with the request.
- A release fails: the slot stays occupied until a caller evicts it.
- Holders crash, and nobody requests their names again: the records remain. At `NAMES_MAX` names,
  callers evict the least recently renewed ones, by rule 2.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice, takewhile
from typing import Any, ClassVar, Final

from .._errors import check_whole
from .._features import LINE_LEVEL, REVOKE_LEVEL
from ..replicated import NotYet, checked, command, of_library, query
from ._leases import LEASE_MAX, LEASE_MIN, check_holder_key, check_lease, check_text
from ._lines import (
    OFFER,
    OVERTAKE,
    SHARED,
    DueActions,
    Holder,
    Stall,
    Ticket,
    WithLines,
    answer_seconds,
    check_chores,
    check_keys,
    first,
    is_absent,
    plan,
    roll_topic,
    ticket_topic,
    timer_topic,
)

NAMES_MAX: Final = 10_000
"""The maximum number of names held at once. Each holder sends renewals, and a group applies tens of
thousands of commands per second at best. NB: commands depend on this value, so changing it requires
new versions of them.
"""

PLACES_MAX: Final = 1_000
EVICTION_FACTOR: Final = 1.25
"""The age of a stamp at which its holder is evicted, as a multiple of the holder's `ttl`."""

_UNCLAIMED: Final = -1
"""The slot number under which `_in_the_way` lists an offer to a waiter in line."""

_TIMER_SLACK: Final = 0.001
"""Seconds added to a timer, so that rounding cannot make it fire just before something is due."""

_check_name: Final = partial(check_text, "a name")
_check_owner: Final = partial(check_text, "an owner")


def _check_token(token: object) -> None:
    if token is not None:
        check_whole("token", token, 1, 2**63 - 1)


class _Places(WithLines):
    """The state machine behind `Lock`, `Semaphore` and `Election`: names with slots."""

    _trioraft_timed: ClassVar = frozenset({"_in_the_way", "trioraft._trioraft_turn"})
    """The queries that depend on a replica's `Ages`, so that a test kit cannot replay them."""

    def __init__(self, places: int) -> None:
        check_whole("places", places, 1, PLACES_MAX)
        self._places = places
        self._taken = {}
        """Holders by name and slot. The least recently renewed name comes first."""

    @checked(name=_check_name, owner=_check_owner, key=check_holder_key, ttl=check_lease)
    @command
    def _take(
        self, name: str, owner: str, key: int, ttl: float, overdue: list[tuple[str, int, int]]
    ) -> tuple[int, int] | None:
        """Acquire a slot, and return the token and slot number, or None if there is none.

        This is for callers without a ticket of their own. They share one, so that they and the
        waiters in line take turns.

        Args:
            overdue: the name, slot and stamp of holders to evict, from `_in_the_way`.
        """
        for other, at, stamp in overdue:
            line = self._trioraft_line(other)
            if line is not None and (at, stamp) == (_UNCLAIMED, line["offer"]):
                self._trioraft_drop(other, [*takewhile(SHARED.__ne__, line["tickets"])])
                self._trioraft_settle(other)
            elif self._trioraft_evict(other, at, stamp):
                self._trioraft_settle(other)
        if self._trioraft_is_full(name):
            return None
        if self._trioraft_is_next(name, SHARED):
            self._trioraft_drop(name, [SHARED])
            return self._trioraft_grant(name, owner, key, ttl)
        if self._trioraft_may_share(name) and (
            line := self._trioraft_enqueue(name, SHARED, "", LEASE_MIN)
        ):
            line["shared_by"] = key
        return None

    @of_library(LINE_LEVEL, is_operation=False)
    @checked(
        name=_check_name,
        owner=_check_owner,
        key=check_holder_key,
        ttl=check_lease,
        chores=check_chores,
    )
    @command
    def _trioraft_acquire(
        self,
        name: str,
        owner: str,
        key: int,
        ttl: float,
        joins: bool,
        chores: dict[str, Any] | None,
    ) -> tuple[int, int] | bool:
        """Acquire a slot if it is this caller's turn, and return the token and slot number.
        Otherwise, return whether the object has room for the name and the caller's ticket.

        Args:
            joins: take a ticket, unless the caller has one.
            chores: the `DueActions` that `_trioraft_turn` found. The name is in the log.
        """
        overtakes = False
        if (line := self._trioraft_line(name)) is not None:
            self._trioraft_confirm(line, key)
            if line["shared_by"] == key:  # the caller began to wait at a lower feature level
                line["shared_by"] = SHARED
                self._trioraft_drop(name, [SHARED])
                self._trioraft_settle(name)
        if chores is not None:
            overtakes = self._trioraft_do(name, key, DueActions(**chores))
        if self._trioraft_is_full(name):
            return False
        if overtakes or self._trioraft_is_next(name, key):
            self._trioraft_drop(name, [key])
            return self._trioraft_grant(name, owner, key, ttl)
        line = self._trioraft_line(name)
        if not joins or (line is not None and key in line["tickets"]):
            return True
        return self._trioraft_enqueue(name, key, owner, ttl) is not None

    def _trioraft_do(self, name: str, key: int, actions: DueActions) -> bool:
        """Carry out the actions that are still due. Return whether the caller may overtake."""
        evicted = [at for at, stamp in actions.overdue if self._trioraft_evict(name, at, stamp)]
        line, overtakes = self._trioraft_line(name), False
        if line is not None and actions.action:
            is_stalled = bool(evicted) or 0 < actions.offer == line["offer"]
            is_done = self._trioraft_tend(name, line, actions)
            overtakes = is_done and is_stalled and actions.action == OVERTAKE
            self._trioraft_confirm(line, key)
        self._trioraft_settle(name)
        return overtakes and self._trioraft_free(name) > 0

    @of_library(LINE_LEVEL, is_operation=False)
    @checked(name=_check_name, keys=check_keys)
    @command
    def _trioraft_answer(self, name: str, keys: list[int]) -> None:
        """Answer a roll call for these waiters."""
        if (line := self._trioraft_line(name)) is not None:
            for key in keys:
                self._trioraft_confirm(line, key)

    @of_library(LINE_LEVEL, is_operation=False)
    @checked(name=_check_name, keys=check_keys)
    @command
    def _trioraft_withdraw(self, name: str, keys: list[int]) -> None:
        """Give up the tickets and slots of these callers."""
        leaving = set(keys)
        for place, holder in [*self._taken.get(name, {}).items()]:
            if Holder(*holder).key in leaving:
                self._free(name, place)
        self._trioraft_drop(name, keys)
        self._trioraft_settle(name)

    @command
    def _renew(self, name: str, key: int) -> bool:
        """Renew the slot that `key` holds. Return False if it holds none."""
        place = self._place_of(name, key)
        if place is None:
            return False
        holder = Holder(*self._taken[name][place])
        self._write(name, place, holder._replace(stamp=self.context.index))
        self._trioraft_touch(name)
        return True

    @command
    def _leave(self, name: str, key: int) -> None:
        """Release the slot that `key` holds, if any."""
        self._trioraft_vacate(name, key)

    @of_library(REVOKE_LEVEL, is_operation=False)
    @checked(name=_check_name, key=check_holder_key)
    @command
    def _trioraft_leave(self, name: str, key: int) -> bool:
        """Like `_leave`, but return whether `key` held a slot."""
        return self._trioraft_vacate(name, key)

    @of_library(REVOKE_LEVEL)
    @checked(name=_check_name, token=_check_token)
    @command
    def revoke(self, name: str = "", token: int | None = None) -> dict[int, str]:
        """Break a lock: take a name away from its holders, and return their owners by token. A
        client needs the ``operate`` right.

        The next waiter gets the slot at once, but **the former holder runs until its next
        renewal**, so the protected resource must check the fencing token.

        Args:
            token: revoke only this holder, from `holders`. None revokes all.

        Raises:
            ConfigError: an argument is out of range.
            VersionError: a member of the group runs a release of trioraft without this method.

        *Cancellation:* it may still take effect. Calling again with a `token` is harmless.
        """
        revoked = {}
        for place, record in [*self._taken.get(name, {}).items()]:
            holder = Holder(*record)
            if token in (None, holder.token):
                revoked[holder.token] = holder.owner
                self._free(name, place)
        self._trioraft_settle(name)
        return revoked

    def _trioraft_vacate(self, name: str, key: int) -> bool:
        place = self._place_of(name, key)
        if place is not None:
            self._free(name, place)
            self._trioraft_settle(name)
        return place is not None

    def _trioraft_free(self, name: str) -> int:
        return self._places - len(self._taken.get(name, ()))

    def _trioraft_is_full(self, name: str) -> bool:
        """Whether there is no room for this name. Its line keeps its room between holders."""
        is_new = name not in self._taken and self._trioraft_line(name) is None
        return is_new and len(self._taken) >= NAMES_MAX

    def _trioraft_is_next(self, name: str, key: int) -> bool:
        """Whether a slot is free for this caller, after those that are ahead of it."""
        line, free = self._trioraft_line(name), self._trioraft_free(name)
        if line is None:
            return free > 0
        return len(line["tickets"]) < free or key in first(line, free)

    def _trioraft_may_share(self, name: str) -> bool:
        """Whether `_take` would add the shared ticket if it found no slot."""
        if (line := self._trioraft_line(name)) is not None:
            return SHARED not in line["tickets"]
        return self._trioraft.state.level >= LINE_LEVEL and self._trioraft_has_room()

    def _trioraft_grant(self, name: str, owner: str, key: int, ttl: float) -> tuple[int, int]:
        token, holders = self.context.index, self._taken.get(name, {})
        place = next(place for place in range(self._places) if place not in holders)
        self._write(name, place, Holder(token, owner, key, ttl, stamp=token))
        self._trioraft_settle(name)
        return token, place

    def _trioraft_evict(self, name: str, place: int, stamp: int) -> bool:
        """Free a slot, unless its stamp has changed."""
        holder = self._taken.get(name, {}).get(place)
        if holder is not None and Holder(*holder).stamp == stamp:
            self._free(name, place)
            return True
        return False

    def _trioraft_settle(self, name: str) -> None:
        if self._trioraft_lines:
            self._trioraft_offer(name, self._trioraft_free(name))

    def _place_of(self, name: str, key: int) -> int | None:
        holders = self._taken.get(name, {})
        return next((place for place, one in holders.items() if Holder(*one).key == key), None)

    def _write(self, name: str, place: int, holder: Holder) -> None:
        holders = self._taken.pop(name, {})
        holders[place] = tuple(holder)
        self._taken[name] = holders  # moves the name to the end
        self._trioraft_ages().note((name, place), holder.stamp)

    def _free(self, name: str, place: int) -> None:
        del self._taken[name][place]
        if not self._taken[name]:
            del self._taken[name]
        self._trioraft_ages().forget((name, place))

    def _trioraft_leases(self, name: str) -> Iterator[tuple[int, Holder, float]]:
        """Yield the slots of a name, with the holder and the seconds until it is evicted."""
        ages = self._trioraft_ages()
        for place, record in self._taken.get(name, {}).items():
            holder = Holder(*record)
            yield place, holder, EVICTION_FACTOR * holder.ttl - ages.of((name, place), holder.stamp)

    @of_library(LINE_LEVEL, is_operation=False)
    @query
    def _trioraft_turn(self, name: str, key: int, waits: bool) -> dict[str, Any] | int | None:
        """Return what a caller must do: `DueActions` for `_trioraft_acquire`, which are empty if
        it only has to claim a slot or join again; or the index of a roll call to answer.

        Args:
            waits: wait until there is something to do, instead of returning None.
        """
        line = self._trioraft_line(name)
        has_ticket = line is not None and key in line["tickets"]
        if self._trioraft_is_next(name, key) or (waits and not has_ticket):
            return DueActions([])._asdict()
        if line is not None and has_ticket and line["roll_seconds"] and is_absent(line, key):
            return line["roll"]
        leases = [*self._trioraft_leases(name)]
        actions = DueActions([(place, holder.stamp) for place, holder, left in leases if left <= 0])
        timeout = min((left for _, _, left in leases), default=LEASE_MAX)
        if line is not None:
            stalls = [Stall(one.stamp, left, answer_seconds(one.ttl)) for _, one, left in leases]
            action, seconds = plan(self._trioraft_ages(), name, line, key, stalls)
            if action:
                actions = DueActions(actions.overdue, action, line["roll"], line["offer"], seconds)
            else:
                timeout = min(timeout, seconds)
        if actions.overdue or actions.action:
            return actions._asdict()
        if not waits:
            return None
        timeout += _TIMER_SLACK
        raise NotYet(ticket_topic(key), roll_topic(name), line=timer_topic(name), timeout=timeout)

    @query
    def _in_the_way(self, name: str) -> list[tuple[str, int, int, float]]:
        """Return the name, slot, stamp and `ttl` of the holders that block an acquisition; one of
        them must go. The `ttl` is 0 if the holder is overdue already. The list is empty if the
        caller should send `_take`, to get a slot or the shared ticket.
        """
        names, line = [name], self._trioraft_line(name)
        if self._trioraft_is_full(name):
            names = list(islice(self._taken, PLACES_MAX // self._places))
        elif self._trioraft_is_next(name, SHARED) or self._trioraft_may_share(name):
            return []
        found = [
            (each, place, holder.stamp, holder.ttl if left > 0 else 0.0)
            for each in names
            for place, holder, left in self._trioraft_leases(each)
        ]
        if line is not None and line["offer"]:
            # Longer than a roll call takes, so this expires only if no waiter in line is alive.
            ttl = 2 * answer_seconds(Ticket(*next(iter(line["tickets"].values()))).ttl)
            age = self._trioraft_ages().of((name, OFFER), line["offer"])
            found.append(
                (name, _UNCLAIMED, line["offer"], ttl if age < EVICTION_FACTOR * ttl else 0.0)
            )
        return found

    @query
    def holders(self, name: str = "") -> dict[int, str]:
        """Return the owners that hold a name, by token. A crashed holder is listed until another
        process takes its slot.
        """
        holders = [Holder(*each) for each in self._taken.get(name, {}).values()]
        return {holder.token: holder.owner for holder in holders}

    async def _trioraft_capacity(self) -> int:
        """Return the number of slots per name, also in a client."""
        return 1
