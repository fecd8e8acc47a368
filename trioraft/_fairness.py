"""Fairness between groups that share a resource, and between the event loop and threads.

**Groups** (`FairQueue`). If everything queued fits into one batch, it is taken in arrival order.
Otherwise groups are served round-robin, item by item, so a flooding group delays each other group
by at most one item. Each group's items stay in order.

**Threads** (`yielding_gil`). A thread that returns from a system call needs the GIL, and forces a
switch only after `sys.getswitchinterval()`. That timer restarts whenever the GIL is released. A
busy event loop releases it at every poll, but too briefly for the thread to wake up, so the thread
starves: a write and sync can take 5 to 16 seconds beside an application that computes in 1 ms
slices.

While a library thread is working, the loop therefore sleeps briefly at polls that would not block.
This costs at most a tenth of the loop's time, and nothing in a loop that blocks regularly.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from types import TracebackType
from typing import Final, Generic, TypeVar

import trio

K = TypeVar("K")
T = TypeVar("T")


class FairQueue(Generic[K, T]):
    """A queue of sized items that serves groups round-robin when it is backlogged."""

    def __init__(self) -> None:
        self.size = 0
        """Bytes of all items."""
        self.count = 0
        # Items in the order of arrival, since the last batch that could not take everything.
        self._arrived: deque[tuple[K, T, int]] = deque()
        # The leftover items of each group, oldest first. Each of these groups is in `_turns`
        # exactly once.
        self._waiting: dict[K, deque[tuple[T, int]]] = {}
        self._turns: deque[K] = deque()

    def put(self, group: K, item: T, size: int) -> None:
        """Queue an item behind the others of its group."""
        self._arrived.append((group, item, size))
        self.size += size
        self.count += 1

    def extend(self, items: Sequence[tuple[K, T, int]]) -> None:
        """Queue several items, each given as the arguments of `put`."""
        self._arrived += items
        for _, _, size in items:
            self.size += size
        self.count += len(items)

    def take(self, size_max: int, *, may_exceed: bool = False) -> list[T]:
        """Remove and return one batch: up to `size_max` bytes, but at least one item.

        Args:
            may_exceed: if True, a group whose next item does not fit is skipped and keeps its
                position. An item larger than `size_max` is appended to the batch once its group is
                the first one skipped. If False, the batch ends at the first item that does not fit,
                which avoids scanning all groups, and an oversized item is returned alone.
        """
        if self.size <= size_max and not self._turns:
            items = [item for _, item, _ in self._arrived]
            self._arrived.clear()
            self.size = self.count = 0
            return items
        for group, item, size in self._arrived:
            waiting = self._waiting.get(group)
            if waiting is None:
                waiting = self._waiting[group] = deque()
                self._turns.append(group)
            waiting.append((item, size))
        self._arrived.clear()
        return self._take_turns(size_max, may_exceed)

    def drop(self) -> None:
        """Discard the oldest item or, during round-robin, the oldest item of the next group."""
        if self._turns:
            waiting = self._waiting[self._turns[0]]
            _, size = waiting.popleft()
            if not waiting:
                del self._waiting[self._turns.popleft()]
        else:
            _, _, size = self._arrived.popleft()
        self.size -= size
        self.count -= 1

    def take_all(self) -> list[T]:
        """Remove and return everything, in the order of arrival within each group."""
        items = [item for waiting in self._waiting.values() for item, _ in waiting]
        items += [item for _, item, _ in self._arrived]
        for emptied in (self._arrived, self._waiting, self._turns):
            emptied.clear()
        self.size = self.count = 0
        return items

    def _take_turns(self, size_max: int, may_exceed: bool) -> list[T]:
        """Fill a batch round-robin, as described in `take`."""
        taken: list[T] = []
        room, waiting = size_max, self._waiting
        turns, passed_over = self._turns, deque[K]()
        while turns:
            size = waiting[turns[0]][0][1]
            if size <= room or not (taken or may_exceed):
                taken.append(self._take_turn(turns))
                room -= size
            elif may_exceed:
                passed_over.append(turns.popleft())
            else:
                return taken
        self._turns = passed_over
        if may_exceed and passed_over and waiting[passed_over[0]][0][1] > size_max:
            taken.append(self._take_turn(passed_over))
        return taken

    def _take_turn(self, turns: deque[K]) -> T:
        """Take the next group's first item, and move the group to the back if it has more."""
        group = turns.popleft()
        waiting = self._waiting[group]
        item, size = waiting.popleft()
        if waiting:
            turns.append(group)
        else:
            del self._waiting[group]
        self.size -= size
        self.count -= 1
        return item


# Seconds that a thread needs to wake up, roughly. The system adds about as much.
_PAUSE: Final = 50e-6
# Seconds before the first pause. Most threads finish sooner without help.
_GRACE: Final = 2e-3
# After a pause, the loop runs for this multiple of the pause's length. A CPU-bound thread holds the
# GIL for about 5 ms.
_WORK_PER_PAUSE: Final = 9.0
# The longest pause that counts towards that. On an overloaded host a pause can take far longer,
# which must not postpone the next one by seconds.
_PAUSE_MAX: Final = 0.01
# An instrument slows every loop iteration, so it is removed after this many polls without a thread.
_IDLE_POLLS: Final = 100


class _GilPauser(trio.abc.Instrument):
    """Counts working threads and pauses the loop for them. There is one per Trio run."""

    def __init__(self) -> None:
        self._threads = 0
        self._next_pause = 0.0
        self._end = 0.0  # keep pausing until then, even without a known thread
        self._polled_at = 0.0
        self._polls_left = 0  # idle polls until this instrument is removed; 0: it is removed

    def _attach(self) -> None:
        if not self._polls_left:
            trio.lowlevel.add_instrument(self)
        self._polls_left = _IDLE_POLLS

    def go_on_for(self, seconds: float) -> None:
        """See `yield_gil_for`."""
        self._attach()
        self._end = max(self._end, time.perf_counter() + seconds)

    def __enter__(self) -> None:
        if not self._threads:
            self._attach()
            self._next_pause = max(self._next_pause, time.perf_counter() + _GRACE)
        self._threads += 1

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._threads -= 1

    def before_io_wait(self, timeout: float) -> None:
        start = self._polled_at = time.perf_counter()
        if not self._threads and start > self._end:
            self._polls_left -= 1
            if not self._polls_left:
                trio.lowlevel.remove_instrument(self)
            return
        if timeout > 0 or start < self._next_pause:
            return
        time.sleep(_PAUSE)
        end = time.perf_counter()
        self._next_pause = end + _WORK_PER_PAUSE * min(end - start, _PAUSE_MAX)

    def after_io_wait(self, timeout: float) -> None:
        # A poll that has blocked for as long as a pause replaces one. Otherwise a loop that is
        # mostly idle would pause after almost every wakeup, which adds to the latency of a call.
        if timeout > 0 and (end := time.perf_counter()) > self._polled_at + 2 * _PAUSE:
            self._next_pause = max(self._next_pause, end + _WORK_PER_PAUSE * 2 * _PAUSE)


_giving_way: Final = trio.lowlevel.RunVar[_GilPauser]("trioraft giving way")


def yielding_gil() -> _GilPauser:
    """Return a context manager that makes the loop yield the GIL to threads. Use it around every
    wait for a thread::

        with yielding_gil():
            await trio.to_thread.run_sync(os.listdir, path)
    """
    try:
        return _giving_way.get()
    except LookupError:
        instrument = _GilPauser()
        _giving_way.set(instrument)
        return instrument


def yield_gil_for(seconds: float) -> None:
    """Make the loop yield the GIL for the next `seconds`, for waits that only partly depend on a
    thread.
    """
    yielding_gil().go_on_for(seconds)
