"""Exhaustive power cut tests of the storage layer::

    python -m tests.tools.powercuts --seeds 5

A random history writes, truncates, compacts, installs and removes the logs of several groups, while
log files rotate and are cleaned. The power is cut at every file operation, in several variants: of
the unsynced changes, none survive, all do, a single sector or directory entry does, or a random
subset does. Recovery must yield all confirmed writes, and nothing that was never written. Recovery
itself and the creation of a directory are interrupted in the same way.

The regular test suite runs the same tests with fewer variants.
"""

from __future__ import annotations

import argparse
import sys
import time

import trio

from tests.storage import test_rebuild as test_renewal
from tests.storage.test_contract import TestFilesOnASimulatedDisk, TestWalOnASimulatedDisk


class Wal(TestWalOnASimulatedDisk):
    cuts_every_way = True


class Files(TestFilesOnASimulatedDisk):
    cuts_every_way = True


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("--seeds", type=int, default=5, help="how many histories (default: 5)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    arguments = parser.parse_args()
    begin, cuts = time.monotonic(), 0
    test_renewal.cuts_every_way = True
    trio.run(test_renewal.test_power_cuts_at_every_step_of_a_recovery)
    trio.run(test_renewal.test_power_cuts_at_every_step_of_new_directories)
    print(f"recoveries and new directories: {time.monotonic() - begin:.0f} s", flush=True)
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        for tests in (Wal(), Files()):
            tests.support.plugins.seeds = range(seed, seed + 1)
            trio.run(tests.test_a_power_cut_at_every_file_operation)
            trio.run(tests.test_a_power_cut_at_every_file_operation_of_a_return)
            trio.run(tests.test_power_cuts_at_every_file_operation_of_a_start)
            cuts += tests.cuts_made
        print(f"seed {seed}: {cuts:,} power cuts, {time.monotonic() - begin:.0f} s", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
