"""Moves the long walks of a replicated object off the event loop.

A *walk* is library code whose time grows with a value or with the state: decoding, unpacking,
weighing, copying, encoding. While a group has a long one to do, the applier treats its state
machine like a blocking one, so that only this group waits. That is the case:

- for one entry or query, if code on the event loop finds it too long and raises `Postponed`;
- for a view of a large state;
- while the state holds a large value that a small call could touch. A *survey* looks for one, a
  little after each batch, and the group returns to the event loop once it has found none.

Code that can await needs no `Postponed`. It uses `in_thread_if_large` for a value, and
`in_thread_if_long` for bytes. Hot paths test the size themselves, which saves a coroutine.

All of this is local to a replica, and has no effect on results. `replicated._walks` has the
object's side, which keeps the method bodies of most classes on the event loop.
"""

from __future__ import annotations

import gc
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from functools import partial
from time import perf_counter
from typing import Any, Final, Protocol, TypeVar

import trio

from .._exit import finish_before_exit
from .._fairness import yielding_gil
from ..core import Entry

LONG_BYTES: Final = 64 << 10
"""Up to this size, an encoded value is walked on the event loop. That takes about 30 ms for small
dicts.
"""

LARGE: Final = 50_000
"""A value is large beyond this weight. A scalar weighs 1, and anything else `_CONTAINER` more."""
_CONTAINER: Final = 10

_HEADS_MAX: Final = 256
"""An encoded value with fewer items than this is copied rather than walked, whatever its size."""

_SURVEY_SECONDS: Final = 0.001
_SURVEY_INTERVAL: Final = 0.02
"""A survey runs for the first time in each interval of the second, so it takes 5% at most."""

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_CONTAINERS: Final = frozenset({list, tuple, dict})


class Postponed(Exception):  # not an error
    """Raised on the event loop by a command or query that must continue in a worker thread."""

    def __init__(self, resume: Callable[[], Any] | None = None) -> None:
        self.resume = resume
        """Returns the result of a command whose body has run. With None, the call starts over."""

    def then(self, finish: Callable[[Any], Any]) -> Postponed:
        """Return the exception for a caller that would have passed the result to `finish`."""
        resume = self.resume
        return self if resume is None else Postponed(lambda: finish(resume()))


class Walkable(Protocol):
    """What a non-blocking replicated object provides to the applier."""

    def is_long(self, command: Any) -> bool:
        """Whether a small entry may need a long walk."""

    def has_large_state(self) -> bool:
        """Whether the whole state `is_large`."""

    def has_long_view(self) -> bool:
        """Whether taking a view is a long walk that may run in a thread."""

    def survey(self) -> Iterator[bool] | None:
        """Return an iterator that searches the state in short steps, and yields True at a large
        value. Return None if the bodies that could touch one stay on the event loop anyway.
        """

    def run_in_thread(self, code: Callable[[], Any], report: Callable[[str, float], None]) -> Any:
        """Call `code` in this worker thread. `report` is called on the event loop, with the name
        and the seconds of each method body that ran there.
        """


class Offload:
    """The state of a group whose entries and queries currently run in a worker thread."""

    __slots__ = ("_next_step", "_survey", "entry", "resume")

    def __init__(self) -> None:
        self.entry: Entry | None = None
        """A postponed entry whose thread has not started yet."""
        self.resume: Callable[[], Any] | None = None
        self._survey: Iterator[bool] | None = None
        self._next_step = 0.0

    @property
    def is_lasting(self) -> bool:
        """Whether the state may hold a large value, so that the walk outlasts the next batch."""
        return self._survey is not None

    def begin_survey(self, walkable: Walkable) -> None:
        self._survey = walkable.survey()

    def run(self, code: Callable[[], Any], walkable: Walkable) -> Any:
        """Call `code`, and then continue the survey. Runs in the worker thread."""
        result = code()
        self.continue_survey(walkable)
        return result

    def continue_survey(self, walkable: Walkable) -> None:
        """Search the state for a moment. Must be called between two commands."""
        if self._survey is None or (begun := perf_counter()) < self._next_step:
            return
        for is_found in self._survey:
            if is_found:
                self.begin_survey(walkable)  # to notice when the value is gone
            if is_found or perf_counter() >= begun + _SURVEY_SECONDS:
                spent = max(perf_counter() - begun, _SURVEY_SECONDS)
                self._next_step = begun + spent * _SURVEY_INTERVAL / _SURVEY_SECONDS
                return
        self._survey = None


def is_large(values: Iterable[Any]) -> bool:
    """Whether values together weigh more than `LARGE`. Takes a few milliseconds at most, apart from
    listing the items of one container, and runs none of the user's code.
    """
    found, left = [*values], LARGE
    for value in found:
        kind = type(value)
        # NB: an instance refers to its class, from which the whole program can be reached.
        if kind not in _SCALARS and (kind in _CONTAINERS or not issubclass(kind, type)):
            parts = gc.get_referents(value)
            if (left := left - _CONTAINER - len(parts)) < 0:
                return True
            found += parts
    return False


def is_long(data: bytes) -> bool:
    """Whether decoding CBOR is a long walk. A few long strings are not."""
    if len(data) <= LONG_BYTES:
        return False
    position = 0
    for _ in range(_HEADS_MAX):
        if position >= len(data):
            return False
        kind, number = divmod(data[position], 32)
        size = 1 << number - 24 if 24 <= number < 28 else 0
        position += 1 + size
        if kind in (2, 3):  # bytes or text
            position += int.from_bytes(data[position - size : position]) if size else number
    return True


# --- threads --------------------------------------------------------------------------------------

# Only a few long walks run at once in one event loop. They all need the GIL, so more threads would
# not finish sooner. But the loop competes with each of them after every system call, and beside
# twenty it can stall for seconds.


T = TypeVar("T")

SLOTS: Final = 2
"""With two, one long walk does not hold up the short ones of other groups."""

HOLD_SECONDS: Final = 10.0
"""After this time, a walk continues without its slot, because a method body may hang."""

_POLL_SECONDS: Final = 1.0


class _Slots:
    """Grants slots in the order of arrival. A walk is represented by the event that admits it."""

    def __init__(self) -> None:
        self.waiting: dict[trio.Event, None] = {}
        self.granted_at: dict[trio.Event, float] = {}

    def grant(self) -> None:
        now = trio.current_time()
        held = sum(now < since + HOLD_SECONDS for since in self.granted_at.values())
        for _ in range(min(SLOTS - held, len(self.waiting))):
            del self.waiting[first := next(iter(self.waiting))]
            self.granted_at[first] = now
            first.set()


_slots: Final = trio.lowlevel.RunVar[_Slots | None]("trioraft walk slots", default=None)


@asynccontextmanager
async def walk_slot() -> AsyncIterator[None]:
    """Wait until a walk may start, and hold its slot during the block."""
    if (slots := _slots.get()) is None:
        _slots.set(slots := _Slots())
    slots.waiting[admitted := trio.Event()] = None
    try:
        slots.grant()
        while not admitted.is_set():
            with trio.move_on_after(_POLL_SECONDS):
                await admitted.wait()
            slots.grant()
        yield
    finally:
        slots.waiting.pop(admitted, None)
        slots.granted_at.pop(admitted, None)
        slots.grant()


async def in_thread(code: Callable[[], T]) -> T:
    """Run a long walk in a worker thread. It must have no side effects.

    *Cancellation:* abandons the thread.
    """
    async with walk_slot():
        with yielding_gil():
            return await trio.to_thread.run_sync(finish_before_exit, code, abandon_on_cancel=True)


async def in_thread_if_large(code: Callable[..., T], value: Any, *rest: Any) -> T:
    """Call `code`, in a worker thread if its first argument is large."""
    run = partial(code, value, *rest)
    return await in_thread(run) if is_large([value]) else run()


async def in_thread_if_long(size: int, code: Callable[[], T]) -> T:
    """Call `code`, which walks `size` encoded bytes, `in_thread` if that may take long."""
    return await in_thread(code) if size > LONG_BYTES else code()
