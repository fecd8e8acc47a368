"""Deterministic execution: virtual time, seeded task scheduling, serialized threads, and pausable
nodes.

While `virtual_world` is active, it patches Trio and the `time` module for the whole process. The
clock advances only when all tasks are waiting. This is for tests only.
"""

from __future__ import annotations

import queue
import random
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import lru_cache
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final, cast

import outcome
import trio
import trio.testing
from trio._core import _run as trio_run  # Trio has no public API for task order

EPOCH: Final = 1_800_000_000.0
"""The value of `time.time` when Trio's clock reads 0."""

_WORK_SECONDS: Final = (0.0,) * 30 + (0.0002, 0.002, 0.006)
"""Simulated CPU times in seconds, from which one is drawn at random."""

STEPS_MAX = 100_000
"""The clock is checked after this many task steps. If it has not advanced, a task is busy-looping
and would stop virtual time forever.
"""

wall_clock_skew: ContextVar[float] = ContextVar("wall_clock_skew", default=0.0)
"""How far a node's wall clock is ahead, in seconds. The node's tasks inherit it."""


class RunQueue(deque[trio.lowlevel.Task]):
    """A replacement for Trio's run queue that holds back the tasks of paused nodes."""

    def __init__(self) -> None:
        super().__init__()
        self.on_busy_loop: Callable[[], object] = lambda: None
        """Called when a busy-looping task stops virtual time."""
        self.busy_task = ""
        """The name of that task."""
        self._steps, self._checked_at = 0, -1.0
        self._running: Counter[str] | None = None
        """Steps per task name, counted once the clock appears to be stuck."""
        self._paused: dict[trio.lowlevel.Task, list[trio.lowlevel.Task]] = {}

    def append(self, task: trio.lowlevel.Task) -> None:
        parent: trio.lowlevel.Task | None = task if self._paused else None
        while parent is not None:
            if parent in self._paused:
                self._paused[parent].append(task)
                return
            nursery = parent.parent_nursery
            parent = None if nursery is None else nursery.parent_task
        super().append(task)
        self._steps += 1
        if self._running is not None:
            self._running[task.name] += 1
        if self._steps >= STEPS_MAX:
            self._check_clock()

    def _check_clock(self) -> None:
        now = trio.current_time()
        if now != self._checked_at:
            self._running = None
        elif self._running is None:
            self._running = Counter()
        else:
            self.busy_task = self._running.most_common(1)[0][0]
            self.on_busy_loop()
        self._steps, self._checked_at = 0, now

    def pause(self, task: trio.lowlevel.Task) -> None:
        """Stop scheduling a task and its descendants until `resume`."""
        self._paused.setdefault(task, [])

    def resume(self, task: trio.lowlevel.Task) -> None:
        self.extend(self._paused.pop(task, []))


@contextmanager
def virtual_world(seed: int) -> Iterator[RunQueue]:
    """Make this process deterministic for the duration of the block. Must be entered inside Trio.

    Args:
        seed: determines the order of runnable tasks.
    """
    runner: Any = trio.lowlevel.current_task()._runner  # no public API
    before = runner.runq
    runner.runq = run_queue = RunQueue()
    run_queue.extend(before)
    clock = runner.clock
    threshold = runner.clock_autojump_threshold
    runner.clock = mock = trio.testing.MockClock()
    mock.jump(clock.current_time())  # keeps enclosing deadlines valid
    mock.autojump_threshold = 0
    order = trio_run._r, trio_run._ALLOW_DETERMINISTIC_SCHEDULING
    trio_run._r = random.Random(seed)
    trio_run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]  # as Hypothesis does
    try:
        with virtual_clocks(mock, seed):
            yield run_queue
    finally:
        trio_run._r, trio_run._ALLOW_DETERMINISTIC_SCHEDULING = order  # type: ignore[misc]  # as above
        runner.clock, runner.clock_autojump_threshold = clock, threshold
        runner.runq = before
        before.clear()
        before.extend(run_queue)


# --- clocks ---------------------------------------------------------------------------------------

_perf_counter: Final = time.perf_counter

_worlds: Final[list[dict[str, Callable[..., float]]]] = []
"""The clock functions of each active `virtual_clocks` block, by name. The innermost is last."""


@contextmanager
def virtual_clocks(clock: trio.testing.MockClock, seed: int) -> Iterator[None]:
    """Make the `time` module follow `clock`, and serialize Trio's worker threads. This is the part
    of `virtual_world` that needs no event loop. Blocks may be nested.
    """
    clock._real_clock = _perf_counter  # if it was created in another block, it would read itself
    world = _clocks(clock) | {"cpu": _cpu_clock(clock, random.Random(f"{seed}/work"))}
    with nullcontext() if _worlds else _patched():
        _worlds.append(world)
        try:
            yield
        finally:
            _worlds.remove(world)


@contextmanager
def _patched() -> Iterator[None]:
    shared: dict[Any, Any] = {getattr(time, name): new for name, new in _READERS.items()}
    shared |= {trio.to_thread.run_sync: _run_in_thread, trio.from_thread.run: _call_back}
    # NB: only the library gets the CPU clock. Other threads would draw from it at random moments.
    own = shared | {time.perf_counter: _read_cpu_clock}
    originals = {new: old for old, new in (*shared.items(), *own.items())}
    # The module of `trio.Path` has its own reference to `run_sync`.
    others = [time, trio.to_thread, trio.from_thread, sys.modules["trio._path"]]
    _replace(shared, others)
    _replace(own, _clock_importers(len(sys.modules)))
    try:
        yield
    finally:
        # This includes modules that were first imported inside the block.
        _replace(originals, [*others, *_clock_importers(len(sys.modules))])


def _clocks(clock: trio.abc.Clock) -> dict[str, Callable[..., float]]:
    """Return the clock functions of the `time` module, as they follow from `clock`."""

    def wall() -> float:
        return EPOCH + clock.current_time() + wall_clock_skew.get()

    clocks: dict[str, Callable[..., float]] = {"time": wall, "time_ns": lambda: int(wall() * 1e9)}
    for name in ("monotonic", "perf_counter", "thread_time"):
        clocks[name] = lambda: float(clock.current_time())
        clocks[f"{name}_ns"] = lambda: int(clock.current_time() * 1e9)
    if hasattr(time, "clock_gettime"):  # not on Windows
        clocks["clock_gettime"] = lambda _: clock.current_time()
    return clocks


def _reader(name: str, real: Callable[..., float]) -> Callable[..., float]:
    """Return a function that reads a clock of the innermost world. A default argument or an import
    may keep it beyond the last world, and it then reads the real clock.
    """

    def read(*arguments: int) -> float:
        innermost = _worlds[-1:]  # NB: a copy, because another thread may empty the list
        function: Callable[..., float] = innermost[0][name] if innermost else real
        return function(*arguments)

    return read


_READERS: Final = {
    name: _reader(name, getattr(time, name)) for name in _clocks(trio.testing.MockClock())
}
_read_cpu_clock: Final = _reader("cpu", _perf_counter)


def _cpu_clock(clock: trio.abc.Clock, rng: random.Random) -> Callable[[], float]:
    """Return a `time.perf_counter` that simulates CPU time. It is usually at virtual time, and
    occasionally a few milliseconds ahead.

    Without it, no time would pass between checkpoints, and the library's time budgets would never
    run out.
    """
    last = 0.0

    def now() -> float:
        nonlocal last
        last = max(last, clock.current_time() + rng.choice(_WORK_SECONDS))
        return last

    return now


def _own_modules() -> list[ModuleType]:
    """Return the library's modules, except this one, which must keep its replacements."""
    modules = list(sys.modules.items())
    return [module for name, module in modules if name.startswith("trioraft.") and name != __name__]


@lru_cache(maxsize=1)
def _clock_importers(_module_count: int) -> list[ModuleType]:
    """Return the library's modules that import a clock function by its name. The search takes
    longer than most tests, so it is repeated only after an import.
    """
    return [
        module
        for module in _own_modules()
        if any(callable(vars(module).get(name)) for name in vars(module).keys() & _READERS.keys())
    ]


def _replace(functions: dict[Any, Any], modules: list[ModuleType]) -> None:
    """Patch every reference to `functions` in `modules`."""
    kinds = (FunctionType, BuiltinFunctionType)
    for module in modules:
        for name, value in list(vars(module).items()):
            if type(value) in kinds and value in functions:
                setattr(module, name, functions[value])


# --- threads --------------------------------------------------------------------------------------

_own = threading.local()
"""Holds the `_Thread` of the current thread."""


class _Thread:
    """A worker thread that never runs at the same time as the event loop."""

    def __init__(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self.requests: queue.SimpleQueue[tuple[Callable[..., Any], tuple[Any, ...]] | Any]
        self.requests, self.answers = queue.SimpleQueue(), queue.SimpleQueue[Any]()
        threading.Thread(target=self._run, args=(function, arguments), daemon=True).start()

    def _run(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        _own.thread = self
        self.requests.put(outcome.capture(function, *arguments))


async def _run_in_thread(function: Callable[..., Any], *arguments: Any, **_options: Any) -> Any:
    """Replace `trio.to_thread.run_sync`."""
    await trio.lowlevel.checkpoint()
    thread = _Thread(function, arguments)
    while True:
        request = thread.requests.get()
        if isinstance(request, outcome.Outcome):
            return request.unwrap()
        called, given = request
        thread.answers.put(await outcome.acapture(called, *given))


def _call_back(function: Callable[..., Awaitable[Any]], *arguments: Any, **_options: Any) -> Any:
    """Replace `trio.from_thread.run`."""
    thread = cast("_Thread", _own.thread)
    thread.requests.put((function, arguments))
    return thread.answers.get().unwrap()
