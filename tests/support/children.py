"""Helpers to check which file descriptors a forked child inherits."""

from __future__ import annotations

import contextlib
import os
import socket
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

DESCRIPTORS = Path("/proc/self/fd")

needs_proc = pytest.mark.skipif(not DESCRIPTORS.exists(), reason="/proc lists open files")


def open_here() -> set[str]:
    """Return this process's open files by path, and its sockets by inode."""
    found = set()
    for link in list(DESCRIPTORS.iterdir()):
        with contextlib.suppress(FileNotFoundError):  # the listing's own descriptor
            found.add(str(link.readlink()))
    return found


def fork(work: Callable[[], object]) -> int:
    """Run `work` in a forked child, and return the child's process id."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # forking with threads
        child = os.fork()
    if not child:
        status = 1
        try:
            work()
            status = 0
        finally:
            os._exit(status)
    return child


@contextlib.contextmanager
def living_child() -> Iterator[None]:
    """Keep a forked child alive for the duration of the block."""
    ours, theirs = socket.socketpair()

    def live() -> None:
        ours.close()
        theirs.send(b"begun")
        theirs.recv(1)

    child = fork(live)
    theirs.close()
    try:
        with ours:
            assert ours.recv(5) == b"begun"
            yield
    finally:
        os.waitpid(child, 0)


def open_in_child() -> set[str]:
    """Fork a child, and return its open files and sockets."""
    reader, writer = os.pipe()
    child = fork(lambda: os.write(writer, "\n".join(open_here()).encode()))
    os.close(writer)
    with os.fdopen(reader) as answer:
        found = set(answer.read().split("\n"))
    assert os.waitpid(child, 0) == (child, 0)
    return found
