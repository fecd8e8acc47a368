"""Fails a test in virtual time that does something whose timing no seed determines."""

from __future__ import annotations

import _posixsubprocess
import _thread
import math
import os
import select
import selectors
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import pytest
import trio.testing
from trio._core import _run as trio_run, _thread_cache

from trioraft.testing.cluster import _world

GIL_YIELDERS = ("trioraft._fairness", "trioraft.group.snapshots._restoring")
"""These sleep so that another thread gets the GIL. In virtual time, no other thread is running."""


class NotVirtualError(pytest.fail.Exception):
    """It is not an `Exception`, so that the code under test does not retry."""


_breaches: list[list[NotVirtualError]] = []
"""What has been rejected in each active `guarded` block."""


@contextmanager
def patched(*changes: tuple[Any, str, Any]) -> Iterator[None]:
    """Like `mock.patch.object` for each owner, name and value, but fast enough for every test."""
    before = [(owner, name, getattr(owner, name)) for owner, name, _ in changes]
    for change in changes:
        setattr(*change)
    try:
        yield
    finally:
        for change in before:
            setattr(*change)


def _reject(what: str) -> None:
    # A thread that an earlier, real test has abandoned may still be running.
    is_main = threading.get_ident() == threading.main_thread().ident
    if _breaches and (is_main or hasattr(_world._own, "thread")):
        mark = "processes" if what == _PROCESS else "real"
        error = NotVirtualError(
            f"a test in virtual time {what}. See tests/README.md for what to use instead, or mark"
            f" the test with `@pytest.mark.{mark}`"
        )
        _breaches[-1].append(error)
        raise error


def _caller() -> str:
    """Return the module that has called a guarded function, directly or through `threading`."""
    frame = sys._getframe()
    while frame.f_globals.get("__name__") in (__name__, "threading") and frame.f_back:
        frame = frame.f_back
    return frame.f_globals.get("__name__", "")


def _ban(
    what: str, owner: Any, name: str, unless: Callable[..., bool] = lambda *_, **__: False
) -> tuple[Any, str, Any]:
    """Return a patch that rejects a call, `unless` that function accepts its arguments."""
    original = getattr(owner, name)

    def checked(*arguments: Any, **options: Any) -> Any:
        if not unless(*arguments, **options):
            _reject(what)
        return original(*arguments, **options)

    return owner, name, checked


def _ban_setting(name: str, allowed: tuple[float, ...]) -> tuple[Any, str, Any]:
    """Return a patch that keeps a property from tying a mock clock to the real one."""
    original = getattr(trio.testing.MockClock, name)
    *_, setter = _ban(_SLEEP, original, "fset", unless=lambda _, value: value in allowed)
    return trio.testing.MockClock, name, original.setter(setter)


def _sleep(seconds: float, original: Callable[[float], None] = time.sleep) -> None:
    if _caller() not in GIL_YIELDERS:
        _reject(_SLEEP)
        original(seconds)


def _is_the_world(*_: Any, **__: Any) -> bool:
    return _caller() == _world.__name__


def _is_unix(_: socket.socket, family: int = -1, *__: Any, **___: Any) -> bool:
    """Trio wakes itself through a socket pair. Nothing can listen, because `bind` is banned."""
    return family == socket.AF_UNIX


def _needs_no_dns(*_: Any, flags: int = 0, **__: Any) -> bool:
    return bool(flags & socket.AI_NUMERICHOST)


_PROCESS, _THREAD = "starts a process", "starts a thread of its own"
_SOCKET, _SLEEP = "opens a network socket", "waits on the real clock"
_BANS = (
    _ban(_PROCESS, subprocess.Popen, "__init__"),
    _ban(_PROCESS, _posixsubprocess, "fork_exec"),
    *(_ban(_PROCESS, os, name) for name in ("fork", "forkpty", "system")),
    *(_ban(_PROCESS, os, name) for name in ("posix_spawn", "posix_spawnp")),
    _ban(_SOCKET, socket.socket, "__init__", unless=_is_unix),
    _ban(_SOCKET, socket.socket, "bind"),
    _ban(_SOCKET, socket, "getaddrinfo", unless=_needs_no_dns),
    *(_ban(_SOCKET, socket, name) for name in ("gethostbyname", "gethostbyaddr")),
    _ban(_THREAD, threading.Thread, "start", unless=_is_the_world),
    _ban(_THREAD, _thread, "start_new_thread"),
    _ban(_THREAD, _thread_cache.ThreadCache, "start_thread_soon"),  # it may reuse an idle thread
    (time, "sleep", _sleep),
    _ban(_SLEEP, threading.Condition, "wait", unless=_is_the_world),  # also events and queues
    _ban(_SLEEP, select, "select", unless=lambda *arguments: arguments[3:] == (0,)),
    _ban(_SLEEP, selectors.DefaultSelector, "select", unless=lambda _, timeout=None: timeout == 0),
    _ban(_SLEEP, trio_run.SystemClock, "__init__"),
    _ban_setting("rate", allowed=(0,)),
    _ban_setting("autojump_threshold", allowed=(0, math.inf)),
)
_BY_ORIGINAL = {id(getattr(owner, name)): new for owner, name, new in _BANS}
_BY_ORIGINAL |= {id(getattr(time, name)): reader for name, reader in _world._READERS.items()}


@contextmanager
def guarded(*modules: ModuleType) -> Iterator[None]:
    """Reject processes, network sockets, threads and real waits. The block fails even if something
    in it swallows the error.

    Args:
        modules: those that may have imported a banned function or a clock by its name.
    """
    imported = [
        (module, name, _BY_ORIGINAL[id(value)])
        for module in modules
        for name, value in vars(module).items()
        if id(value) in _BY_ORIGINAL
    ]
    _breaches.append(found := [])
    try:
        with patched(*_BANS, *imported):
            yield
    finally:
        _breaches.pop()
    if found:
        raise AssertionError(found[0].msg) from found[0]
