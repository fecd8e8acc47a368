"""SIGTERM handling for a node in asyncio or blocking code. Forked children do not inherit it."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final, TypeAlias

from .._platform import at_fork

_Handler: TypeAlias = Callable[[int, FrameType | None], object]

_handlers: Final[list[_Handler]] = []
"""The handlers of the active `on_sigterm` blocks."""

_forking: Final = threading.local()


@contextmanager
def on_sigterm(handler: _Handler) -> Iterator[None]:
    """Handle SIGTERM with `handler` while a block runs, unless the program has its own handler.
    Python allows that in the main thread only.
    """
    if (
        threading.current_thread() is not threading.main_thread()
        or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
    ):
        yield
        return
    _handlers.append(handler)
    try:
        signal.signal(signal.SIGTERM, handler)
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is handler:  # the program may have set its own since
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        _handlers.remove(handler)


def _is_ours() -> bool:
    return signal.getsignal(signal.SIGTERM) in _handlers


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
    if _is_ours():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _unblock()


at_fork(before=_before_fork, after_in_parent=_unblock, after_in_child=_in_child)
