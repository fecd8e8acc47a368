"""SIGTERM handling for asyncio or blocking code. Forked children do not inherit it."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final, NoReturn, TypeAlias

from .._platform import at_fork

_Handler: TypeAlias = Callable[[int, FrameType | None], object]

_handlers: Final[list[_Handler]] = []
"""The handlers of the active `on_sigterm` blocks. The first gets the signal."""

_forking: Final = threading.local()


def is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


@contextmanager
def on_sigterm(handler: _Handler, *, is_first: bool = False) -> Iterator[None]:
    """Handle SIGTERM with `handler` while a block runs, unless the program has its own handler.
    Python allows that in the main thread only. Blocks may end in any order.

    Args:
        is_first: take precedence over the blocks that are active already.
    """
    if not is_main_thread() or signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, pass_on):
        yield
        return
    _handlers.insert(0 if is_first else len(_handlers), handler)
    try:
        with suppress(ValueError):  # in a subinterpreter, as under mod_wsgi
            signal.signal(signal.SIGTERM, pass_on)
        yield
    finally:
        with suppress(ValueError):  # in a forked child, or left in another thread
            _handlers.remove(handler)
            if not _handlers and _is_ours():  # the program may have set its own since
                signal.signal(signal.SIGTERM, signal.SIG_DFL)


def pass_on(number: int, frame: FrameType | None) -> None:
    """Give the signal to the first active block. Without one, end the process."""
    if _handlers:
        _handlers[0](number, frame)
        return
    if is_main_thread():
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    os._exit(128 + number)  # the kernel drops a signal for which PID 1 has no handler


def raise_exit(number: int = signal.SIGTERM, _frame: FrameType | None = None) -> NoReturn:
    """Raise `SystemExit` with the status that shells report for a signal."""
    raise SystemExit(128 + number)


def _is_ours() -> bool:
    return signal.getsignal(signal.SIGTERM) is pass_on


def _before_fork() -> None:
    # Python discards signals that a child catches before its fork hooks run. Blocking keeps a
    # `terminate()` right after `start()` pending until the default action is back.
    if _is_ours() and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ()):
        _forking.has_blocked = True
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


def _unblock() -> None:
    if vars(_forking).pop("has_blocked", False):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def _in_child() -> None:
    _handlers.clear()
    if _is_ours():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _unblock()


at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_in_child)
