"""Who gets its turn: groups that share a log or a connection, tasks that wait for work, and threads
beside the event loop.

**Groups** (`FairQueue`). What fits into one batch is taken as a whole, in the order in which it
came. When more than that waits, the groups take turns, item by item. So a group that floods the
queue fills the room that the others leave, and delays none of them by more than one of its items.
The items of one group never overtake each other.

**Tasks** (`Wakeup`). A task that empties a queue sleeps until there is something in it.

**Threads** (`giving_way`). A thread that comes back from a system call needs the interpreter's
lock. It asks for the lock after `sys.getswitchinterval()`, but that time begins anew whenever the
loop releases the lock. A loop that has work releases it at each poll, for a microsecond, in which
the thread cannot even wake up. So, left to itself, a write with its sync takes 5 to 16 seconds
beside an application that computes in pieces of 1 ms.

While a thread of the library is at work, the loop therefore *gives way*: at a poll that would not
wait, it sleeps for a moment. That costs a tenth of the loop's time at most, even if the threads
make no use of it.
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
    """Items of many groups, each with its size in bytes."""

    def __init__(self) -> None:
        self.size = 0
        """Bytes of all items."""
        self.count = 0
        # Items in the order of arrival, since the last batch that could not take everything.
        self._arrived: deque[tuple[K, T, int]] = deque()
        # For each group with items left over: these items, oldest first. Only these groups have a
        # place in `_turns`, one each.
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
        """Remove and return what goes into one batch: as much as fits into `size_max`, and at least
        one item if there is any.

        Args:
            may_exceed: a group whose next item does not fit is passed over, and keeps its place. An
                item that is larger than `size_max` goes behind the others of a batch, as soon as no
                group before it has been passed over. False: the batch ends with the first item that
                does not fit, which saves a look at each group; a larger one goes alone.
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
        """Remove the item that has waited longest. If several groups take turns, it is the oldest
        item of the group that is next.
        """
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
        """Take one item of each group, again and again, as `take` says."""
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
        """Take the first item of the group whose turn it is. If the group has more items, it goes
        to the end of the turns.
        """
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
# Seconds before the first pause. Most threads are back before that, without any help.
_GRACE: Final = 2e-3
# After a pause the loop works for this many times the length of the pause. A thread that computes
# keeps the lock for some 5 ms each time.
_WORK_PER_PAUSE: Final = 9.0
# Seconds of a pause that count for the time until the next one. A pause may take far longer where
# the machine has no time for this process, and that must not put off the next pause for seconds.
_PAUSE_MAX: Final = 0.01
# An instrument costs each pass of the loop some calls. So it is removed after so many polls without
# a thread.
_IDLE_POLLS: Final = 100


class _GivingWay(trio.abc.Instrument):
    """Counts the threads at work and makes the pauses. There is one for each run of Trio, made when
    the run first uses a thread.
    """

    def __init__(self) -> None:
        self._threads = 0
        self._next_pause = 0.0
        self._end = 0.0  # until then the loop gives way although no thread is known to be at work
        self._polls_left = 0  # idle polls until this instrument is removed; 0: it is removed

    def _attach(self) -> None:
        if not self._polls_left:
            trio.lowlevel.add_instrument(self)
        self._polls_left = _IDLE_POLLS

    def go_on_for(self, seconds: float) -> None:
        """See `give_way_for`."""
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
        start = time.perf_counter()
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


_giving_way: Final = trio.lowlevel.RunVar[_GivingWay]("trioraft giving way")


def giving_way() -> _GivingWay:
    """Let the loop give way to threads while the block runs. To be used around each wait for a
    thread.

    ::

        with giving_way():
            await trio.to_thread.run_sync(os.listdir, path)
    """
    try:
        return _giving_way.get()
    except LookupError:
        instrument = _GivingWay()
        _giving_way.set(instrument)
        return instrument


def give_way_for(seconds: float) -> None:
    """Let the loop give way for so many seconds from now on. For a wait in which a thread is only
    one part.
    """
    giving_way().go_on_for(seconds)
