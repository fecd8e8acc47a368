#!/usr/bin/env bash
# Package: caio 1.0.0 (its io_uring context), on Linux with XFS.
#
# Behaviour: `flush()` is meant to hand operations to the kernel and return. For a write to a file
# that is open with O_DSYNC it does so on ext4. On XFS, the calling thread sleeps in `flush()` until
# the disk has synced. Without O_DSYNC, neither file system makes it sleep.
#
# It matters for logs on an event loop that want one operation for a write and its sync. On XFS, the
# whole loop then stands still for each sync. Tests on ext4 do not show that.
#
# Needs root for two loop devices, and mkfs.ext4 and mkfs.xfs (Debian: e2fsprogs, xfsprogs).
set -euo pipefail

work=$(mktemp -d)
trap 'umount --quiet "$work/ext4" "$work/xfs" || true; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check caio==1.0.0

for system in ext4 xfs; do
    truncate --size 320M "$work/$system.image"
    "mkfs.$system" -q "$work/$system.image"
    mkdir "$work/$system"
    mount -o loop "$work/$system.image" "$work/$system"
done

"$work/venv/bin/python" - "$work" <<'PYTHON'
import os
import resource
import select
import sys

from caio import linux_uring

WRITES = 300
context = linux_uring.Context(max_requests=4)


def sleeps_so_far():
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def count_sleeping_flushes(system, flags):
    file = os.open(f"{sys.argv[1]}/{system}/log-{flags}", os.O_CREAT | os.O_RDWR | flags)
    count = 0
    for number in range(WRITES):
        write = linux_uring.Operation.write(b"x" * 512, file, number * 512)
        context.submit(write)
        before = sleeps_so_far()
        context.flush()
        count += sleeps_so_far() > before
        while not write.completed:
            select.select([context.fileno], [], [], 0.01)
            context.process_events()
    os.close(file)
    return count


slept = []
for system in ("ext4", "xfs"):
    for name, flags in (("plain", 0), ("O_DSYNC", os.O_DSYNC)):
        count = count_sleeping_flushes(system, flags)
        print(f"{system}, {name}: the thread slept in {count} of {WRITES} calls of flush()")
        if count > WRITES // 4:
            slept.append((system, name))
sys.exit(0 if slept == [("xfs", "O_DSYNC")] else "the behaviour has changed")
PYTHON
