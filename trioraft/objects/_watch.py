"""`Watch`, the caller's side of `Map.watch`.

From `MAP_LEVEL` on, each page of changes is one round of a waiting query, `Map._trioraft_changes`.
Below it, the watcher wakes at every log entry and reads.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar

import outcome
import trio

from .._errors import ConfigError, NotAllowedError, NotLeaderError, repr_of
from .._features import MAP_LEVEL
from ..group import QUIET, LocalGroup, in_thread, in_thread_if_long, is_large
from ..replicated import LIBRARY_PREFIX, is_waiting, lock_in, open_answer
from ..replicated.exchange import PREFIX
from ._collections import Change
from ._values import Values

if TYPE_CHECKING:
    from ._map import Map

V = TypeVar("V")

LEADER_TIMEOUT: Final = 10.0
"""Seconds for which a watch on a member waits for a leader."""

_PAUSE_MAX: Final = 0.5
"""The longest pause, in seconds, between calls of `expire` that remove nothing."""


def _past_lock(name: str, arguments: dict[str, Any]) -> list[Any]:
    """Return a query that runs on a locked map, by waiting for a lock that cannot exist. A watch
    starts before the transaction, because other writes may run in the entry that ends it.
    """
    return [f"{PREFIX}after", {"lock": 0, "name": name, "arguments": arguments}]


class Watch(Generic[V]):
    """An endless asynchronous iterator over the changes of a `Map`, for a single task. `Map.watch`
    returns one. It needs no closing.
    """

    def __init__(self, watched: Map[V], prefix: str, after: int | None) -> None:
        self._map, self._prefix, self._after = watched, prefix, after
        self._ready: deque[tuple[int, str, V | None]] = deque()
        self._has_begun = False
        self._newest = 0
        """The map's version in the most recent response."""
        self._shown = 0
        """The log index that `wait_change` last returned."""
        self._expires = math.inf
        self._ahead = 0.0
        """The estimated lead of the local clock over log time, in seconds."""
        self._expired_at = 0.0
        """The log time of this watcher's last `expire`."""
        self._pause: tuple[int | None, float] = None, 0.0
        """The position at the last `expire`, and the seconds to wait before another one there."""
        self._origin: tuple[int, int, int] | None = None
        """The local replica's map version, term and last log index when the watch was created."""
        self._asked: trio.Event | None = None
        """Set when `_ask_origin` has ended."""
        self._interrupted = 0.0, -math.inf
        """How long cancelled calls have waited for a leader, and when the last one ended."""
        if after is None:
            self._note_origin()

    @property
    def position(self) -> int | None:
        """The version to resume from with ``watch(prefix, after=position)``: all changes up to it
        have been returned. While the iterator waits, it also advances over the changes of other
        keys, at least every 10 seconds. None until a watch without `after` has started.
        """
        try:
            return self._ready[0][0] - 1  # NB: `_pop` may run in another thread
        except IndexError:
            return self._after

    async def start(self) -> int:
        """Fix the starting point, and return `position`. The watch reports every change that is
        made after this returns. The first iteration calls it too.

        Raises:
            ConfigError: `after` is not a version that the map has had, or `prefix` is not a string.
            NotLeaderError: there is no leader; see `Map.watch`.

        *Cancellation:* has no side effects.
        """
        await trio.lowlevel.checkpoint()
        while not self._has_begun:
            await self._with_leader(self._begin)
        return self.position or 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[V]:
        """Return the next change.

        *Cancellation:* no change is lost: the next call returns it.
        """
        await self._fill()
        return self._pop()

    async def _fill(self) -> None:
        """Wait until a change is ready."""
        while not self._has_begun:
            await self._with_leader(self._begin)
        while not self._ready:
            if self._map._trioraft.state.level >= MAP_LEVEL:
                await self._wait_for_page()
            else:
                await self._poll()

    def _pop(self) -> Change[V]:
        """Consume a change that is ready. The bridge calls this in the caller's own thread, where
        no cancellation can come between this and the delivery.
        """
        return Change(*self._ready.popleft())

    # --- the starting point -----------------------------------------------------------------------

    def _note_origin(self) -> None:
        """Record what "now" is, without waiting."""
        calls = self._map._trioraft
        if calls.group is None:
            return
        if isinstance(calls.group, LocalGroup) and (end := calls.group.log_end()) is not None:
            replica: Any = calls._machine  # a typed view has no state
            version = replica._version
            if not (replica.blocking and calls.state.exchange):  # its thread may be running a trial
                self._origin = version, *end
                return
        with suppress(RuntimeError):  # called outside the event loop
            calls.group.loop_guard.check()
            task = trio.lowlevel.spawn_system_task(self._ask_origin, asked := trio.Event())
            self._asked = calls.caller.prior_reads[task] = asked

    async def _ask_origin(self, asked: trio.Event) -> None:
        """Read the map's version in the background, ahead of this object's later commands. After a
        failure, `_begin` reads it.
        """
        calls = self._map._trioraft
        # A client's calls end after its `patience`.
        timeout = LEADER_TIMEOUT if isinstance(calls.group, LocalGroup) else math.inf
        # NB: an exception in a system task would end the program.
        with trio.move_on_after(timeout), suppress(Exception):
            group = calls.check("watch")
            await group.locate(is_fresh=False)
            if not calls.state.level:
                await group.retry(group.read_barrier)
            # A stale read needs no quorum, so the writes of others rarely overtake it.
            if calls.state.level >= MAP_LEVEL and not isinstance(group, LocalGroup):
                self._after = await self._ask("version", {})
            if self._after is None:
                self._after = await self._read("version")
            self._has_begun = True
        del calls.caller.prior_reads[trio.lowlevel.current_task()]
        asked.set()

    async def _begin(self) -> None:
        prefix: object = self._prefix
        if not isinstance(prefix, str):
            raise ConfigError(f"a prefix must be a string, not {repr_of(prefix)}")
        if self._asked is not None:
            await self._asked.wait()
            if self._has_begun:
                return
        after: object = self._after
        if after is not None and not isinstance(after, int):
            raise ConfigError(f"`after` must be a version of the map or None, not {repr_of(after)}")
        newest, calls = await self._read("version"), self._map._trioraft
        if self._after is not None and self._after > newest:
            newest = await self._map.version()  # a transaction may have returned that version
        if self._after is not None and self._after > newest:
            await self._map._changes_after(self._after, prefix)  # a restore may be the reason
            text = f"the last change of the map has version {newest}"
            raise ConfigError(f"{text}: cannot watch from version {self._after}")
        if self._origin is not None and isinstance(calls.group, LocalGroup):
            version, term, index = self._origin
            if version < newest and calls.state.level >= MAP_LEVEL:
                # Entries that were already in the log precede the watch, even if they were not
                # applied yet. A new leader may have replaced them, though.
                end = calls.group.log_end()
                is_kept = end is not None and end[0] == term
                name = LIBRARY_PREFIX + "_trioraft_version_at"
                newest = await self._read(name, version=version, index=index if is_kept else 0)
        self._after, self._has_begun = newest if self._after is None else self._after, True

    async def _read(self, name: str, **arguments: int) -> int:
        """Run a linearizable query for a version. Unlike a call, it does not wait for a lock."""
        group = self._map._trioraft.check("watch")
        group.loop_guard.check("Map.watch")
        answer = await group.query([name, arguments], "linearizable")
        if lock_in(answer) is not None:
            answer = await group.query(_past_lock(name, arguments), "linearizable")
        version: int = open_answer(answer, self._map.declared_errors, "Map.watch", group.id)
        return version

    # --- pages ------------------------------------------------------------------------------------

    async def _wait_for_page(self) -> None:
        """Run one round of the waiting query. It may end without changes."""
        calls = self._map._trioraft
        arguments = {
            "version": self._after,
            "prefix": self._prefix,
            "now": None if self._ahead == math.inf else calls.time() - self._ahead,
            "expired_at": self._expired_at,
            QUIET: None,
        }
        answer = await self._ask(LIBRARY_PREFIX + "_trioraft_changes", arguments)
        if answer is None:
            return
        page, self._after, expires = answer
        self._ready.extend(page)
        if not page and expires <= calls.time() - self._ahead:
            # A replica whose estimate is ahead of the log reports the same key again and again.
            pause = self._pause[1] if self._pause[0] == self._after else 0.0
            self._pause = None, 0.0  # a caller that polls with short timeouts must get past this
            await trio.sleep(pause)
            self._pause = self._after, min(2 * pause + 0.002, _PAUSE_MAX)
            await self._with_leader(self._expire)

    async def _ask(self, name: str, arguments: dict[str, Any]) -> Any:
        """Run one round of a query. Return its result, or None if it has none yet."""
        group = self._map._trioraft.check("watch")
        group.loop_guard.check("Map.watch")
        answer = await group.wait([name, arguments], "stale")
        if answer is not None and lock_in(answer) is not None:
            answer = await group.wait(_past_lock(name, arguments), "stale")
        if answer is None:
            await self._with_leader(partial(group.retry, group.read_barrier))
        if answer is None or is_waiting(answer):
            return None
        declared = self._map.declared_errors
        return await in_thread_if_long(
            len(answer), partial(open_answer, answer, declared, "Map.watch", group.id)
        )

    async def _with_leader(self, call: Callable[[], Awaitable[object]]) -> None:
        """Make a call that needs a leader. On a member, it would otherwise wait indefinitely. One
        that only waits for a transaction is cancelled without an error, so call this in a loop.
        """
        calls = self._map._trioraft
        if not isinstance(calls.group, LocalGroup) or calls.state.level < MAP_LEVEL:
            await call()
            return
        # A caller that polls with short timeouts must get the error too, so its waits add up.
        (waited, ended), began = self._interrupted, trio.current_time()
        since = began - (waited if began - ended < LEADER_TIMEOUT else 0.0)
        self._interrupted = 0.0, -math.inf
        try:
            with trio.move_on_at(since + LEADER_TIMEOUT):
                await call()
                return
        except trio.Cancelled:
            self._interrupted = trio.current_time() - since, trio.current_time()
            raise
        if calls.group.log_end() is not None and calls.group.is_locked:
            return
        raise NotLeaderError(
            None,
            f"this member has not reached a leader of group {calls.group.id} for"
            f" {LEADER_TIMEOUT:.0f} s, so its watch cannot see new changes: iterate again to keep"
            " waiting, or resume from `position` on another node",
        )

    async def _expire(self) -> None:
        try:
            self._expired_at = await self._map.expire()
            self._ahead = self._map._trioraft.time() - self._expired_at
        except NotAllowedError:
            self._ahead = math.inf  # a read-only client leaves expiry to others

    async def _poll(self) -> None:
        """Wait until the map may have changed, or until a key is due. Then read a page."""
        after, clock = self._after or 0, self._map._trioraft
        if after >= self._newest:
            with trio.move_on_after(max(0, self._expires - clock.time() + self._ahead)) as scope:
                self._shown = await self._map.wait_change(self._shown)
            if scope.cancelled_caught:
                await self._expire()
                self._shown = await self._map.wait_change(self._shown)
        answer = await self._map._changes_after(after, self._prefix)
        page, self._after, self._newest, self._expires = answer
        self._ready.extend(page)


class TypedWatch(Watch[V]):
    """A watch that converts values. A change that does not fit is reported once, and skipped."""

    def __init__(self, watched: Map[V], prefix: str, after: int | None, values: Values) -> None:
        super().__init__(watched, prefix, after)
        self._values = values
        self._converted: dict[int, outcome.Outcome[Change[V]]] | None = None
        """The changes of a large page, by version. None until the page has been weighed."""

    async def _fill(self) -> None:
        if not self._ready:
            self._converted = None
            await super()._fill()
        if self._converted is None:
            page = [*self._ready]
            is_slow = is_large(plain for _, _, plain in page)
            self._converted = await in_thread(partial(self._convert_all, page)) if is_slow else {}

    def _pop(self) -> Change[V]:
        version, key, plain = super()._pop()
        if self._converted and (converted := self._converted.pop(version, None)) is not None:
            return converted.unwrap()
        return self._convert(version, key, plain)

    def _convert_all(
        self, page: list[tuple[int, str, Any]]
    ) -> dict[int, outcome.Outcome[Change[V]]]:
        return {change[0]: outcome.capture(self._convert, *change) for change in page}

    def _convert(self, version: int, key: str, plain: Any) -> Change[V]:
        if plain is None:
            return Change(version, key, None)
        advice = f"To go on after this change, iterate again, or call watch(after={version})"
        return Change(version, key, self._values.decode(plain, key, version, advice))
