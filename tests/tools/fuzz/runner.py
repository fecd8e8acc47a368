"""What a target consists of, and one round of it."""

from __future__ import annotations

import inspect
import signal
import time
import traceback
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any, Final, NamedTuple

from .mutations import damage

SECONDS_MAX: Final = 1.0
"""The limit for the CPU time of one input."""
HANG_SECONDS: Final = 10.0
"""After this much CPU time, a parser is interrupted."""
MEMORY_MAX: Final = 8 << 20
"""The memory limit for one input, which has a few KiB."""


class Target(NamedTuple):
    good: Sequence[Any]
    """Valid inputs."""
    parse: Callable[[Any], Any]
    """It may be async. It rejects an input by raising one of `errors`, or `RejectedError`."""
    errors: tuple[type[Exception], ...] = ()
    mutate: Callable[[Random, Any], Any] = damage


class RejectedError(Exception):
    """The input was rejected in a documented way that the target checks itself."""


class Outcome(NamedTuple):
    is_accepted: bool
    finding: str | None = None


class HangError(BaseException):
    """Not an `Exception`, so that a parser's handlers let it pass."""


@contextmanager
def interrupted_after(seconds: float) -> Iterator[None]:
    """Raise `HangError` in the main thread after this much CPU time."""

    def interrupt(*_: object) -> None:
        raise HangError

    before = signal.signal(signal.SIGPROF, interrupt)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


async def feed(target: Target, data: Any) -> None:
    if inspect.isawaitable(result := target.parse(data)):
        await result


async def warm_up(target: Target) -> None:
    """Check that the valid inputs are accepted. This also keeps lazy imports out of the limits."""
    for good in target.good:
        await feed(target, good)


async def try_once(target: Target, seed: str) -> Outcome:
    """Run one round. The memory limit needs `tracemalloc` to be running."""
    rng = Random(seed)
    data = target.mutate(rng, rng.choice(target.good))
    begun, is_accepted = time.process_time(), True
    tracemalloc.reset_peak()
    before, _ = tracemalloc.get_traced_memory()
    try:
        with interrupted_after(HANG_SECONDS):
            await feed(target, data)
    except HangError:
        return Outcome(False, f"it did not return within {HANG_SECONDS:g} s")
    except (RejectedError, *target.errors):
        is_accepted = False
    except Exception as error:  # noqa: BLE001  # a finding
        frame = traceback.extract_tb(error.__traceback__)[-1]
        text = f"{type(error).__name__} at {frame.filename}:{frame.lineno}: {str(error)[:200]!a}"
        return Outcome(False, text)
    _, peak = tracemalloc.get_traced_memory()
    if peak - before > MEMORY_MAX:
        return Outcome(is_accepted, f"it took {(peak - before) >> 20} MiB")
    if (took := time.process_time() - begun) > SECONDS_MAX:
        return Outcome(is_accepted, f"it took {took:.1f} s")
    return Outcome(is_accepted)
