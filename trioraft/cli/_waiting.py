"""Announces and limits a command's waits for the cluster.

A node holds a request while its group has no majority, and sends nothing meanwhile. So the command
cannot tell that from slow work, and announces both.
"""

from __future__ import annotations

import math
from argparse import Namespace
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context
from typing import Final

import trio

from ._output import EXIT_UNKNOWN, EXIT_UNUSABLE, CommandError, errors_as_json, print_stderr

_NOTICE_AFTER: Final = 4.0
_NOTICE_INTERVAL: Final = 30.0
"""The minimum time in seconds between notices, because a backup waits for many groups at once."""

_noticed_at: Final = trio.lowlevel.RunVar("noticed_at", default=-math.inf)


@contextmanager
def announced() -> Iterator[trio.CancelScope]:
    """Print a notice if the block is slow. Cancel the yielded scope if the wait ends before it."""
    scope = trio.CancelScope()
    if not errors_as_json.get():  # programs parse standard error then
        # A nursery would wrap the block's errors in a group.
        trio.lowlevel.spawn_system_task(_notify, scope, context=copy_context())
    try:
        yield scope
    finally:
        scope.cancel()


async def _notify(scope: trio.CancelScope) -> None:
    with scope:
        await trio.sleep(_NOTICE_AFTER)
    if not scope.cancel_called and trio.current_time() >= _noticed_at.get() + _NOTICE_INTERVAL:
        _noticed_at.set(trio.current_time())
        with suppress(OSError):  # a closed pipe must not end the command
            print_stderr(
                "waiting for the cluster, which is busy or lacks a majority: see `trioraft status`."
                " --timeout limits the wait"
            )


def timed_out(seconds: float, *, is_write: bool) -> CommandError:
    text = f"no response within {seconds:g} s"
    if is_write:
        return CommandError(f"{text}: the command may or may not be applied", EXIT_UNKNOWN)
    return CommandError(f"{text}: check `trioraft status`, or raise --timeout", EXIT_UNUSABLE)


async def run_operation(run: Callable[[Namespace], Awaitable[int]], options: Namespace) -> int:
    """Run a command of `add_operation` within its ``--timeout``."""
    with trio.move_on_after(options.timeout):
        with nullcontext() if options.shows_progress else announced():
            return await run(options)
    raise timed_out(options.timeout, is_write=options.is_write(options))
