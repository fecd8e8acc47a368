"""Behavior of caio's io_uring context that the write-ahead log relies on."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

pytestmark = pytest.mark.real

linux_uring = pytest.importorskip("caio.linux_uring", exc_type=ImportError)


@pytest.fixture
def context() -> Iterator[Any]:
    try:
        context = linux_uring.Context(max_requests=4)
    except (OSError, SystemError) as error:
        pytest.skip(f"io_uring is unavailable: {error}")
    yield context
    context.close()


async def wait_completed(context: Any, operation: Any) -> None:
    while not operation.completed:
        await trio.lowlevel.wait_readable(context.fileno)
        with contextlib.suppress(BlockingIOError):
            context.poll()
        context.process_events()


async def test_flush_does_not_wait_for_the_operation(context: Any) -> None:
    """Otherwise a slow disk would stall the event loop. An empty pipe plays the slow disk."""
    reader, writer = os.pipe()
    try:
        read = linux_uring.Operation.read(1, reader, 0)
        context.submit(read)
        context.flush()
        with pytest.raises(BlockingIOError):
            context.poll()
        assert not read.completed
        os.write(writer, b"x")
        await wait_completed(context, read)
        assert bytes(read.get_value()) == b"x"
    finally:
        os.close(reader)
        os.close(writer)


async def test_a_completed_sync_wakes_the_event_loop(context: Any, tmp_path: Path) -> None:
    """A completion can interrupt `epoll_wait` with EINTR, which must stay invisible to Trio."""
    with (tmp_path / "log").open("wb", buffering=0) as file:
        for _ in range(3):
            file.write(bytes(4096))
            sync = linux_uring.Operation.fdsync(file.fileno())
            context.submit(sync)
            context.flush()
            await wait_completed(context, sync)
            assert not sync.error


async def test_a_failed_operation_reports_its_errno(context: Any, tmp_path: Path) -> None:
    """The log tells a full disk from a failed one by this number."""
    (tmp_path / "log").touch()
    with (tmp_path / "log").open("rb") as read_only:
        write = linux_uring.Operation.write(b"x", read_only.fileno(), 0)
        context.submit(write)
        context.flush()
        await wait_completed(context, write)
    assert write.error == errno.EBADF
