#!/usr/bin/env bash
# Package: caio 1.0.0 (its io_uring context), on Linux.
#
# Behaviour: when an operation of the ring ends, the kernel interrupts the thread that submitted it.
# An epoll_wait of that thread then fails with EINTR, although no signal was sent, and although the
# wait has nothing to do with the ring. A context of caio that uses threads does not do that.
#
# It matters for programs that use the ring beside an event loop. Python repeats the wait unseen, so
# there it only costs wake-ups. Code in C that takes EINTR for a signal gives up too early.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check caio==1.0.0

"$work/venv/bin/python" - "$work/file" <<'PYTHON'
import ctypes
import errno
import os
import select
import sys
import time

from caio import linux_uring, thread_aio

TRIES = 10
libc = ctypes.CDLL(None, use_errno=True)
file = os.open(sys.argv[1], os.O_CREAT | os.O_RDWR)
nothing = select.epoll()  # no descriptor is registered
events = ctypes.create_string_buffer(16)


def count_interrupted(backend):
    context, count = backend.Context(max_requests=TRIES), 0
    for _ in range(TRIES):
        os.pwrite(file, os.urandom(1 << 20), 0)
        context.submit(backend.Operation.fdsync(file))
        if backend is linux_uring:
            context.flush()
        failed = libc.epoll_wait(nothing.fileno(), events, 1, 300) < 0
        count += failed and ctypes.get_errno() == errno.EINTR
    return count


time.sleep(1)  # the import has tried a ring, whose end may interrupt as well
threads, ring = count_interrupted(thread_aio), count_interrupted(linux_uring)
print(f"of {TRIES} waits beside a sync, EINTR ended {threads} with threads and {ring} with the ring")
sys.exit(0 if threads == 0 and ring > 0 else "the behaviour has changed")
PYTHON
