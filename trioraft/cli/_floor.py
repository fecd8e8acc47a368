"""The token floor of ``trioraft restore`` and ``trioraft recover`` (`wire._renumbering`).

The default is the Unix time in microseconds. No group logs an entry per microsecond, so the clock
stays ahead of every index, also in a cluster that was itself restored. It is below 2**53 until the
year 2255.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable

from .._types import Index, Millis
from ._output import counted, print_stderr


def choose_floor(options: argparse.Namespace, backup_time: Millis = 0) -> Index:
    """Return the floor, and warn if the clock is behind the time of the backup."""
    given: int | None = options.token_floor
    if given is not None:
        return given
    now = time.time_ns() // 1000
    if (behind := backup_time // 1000 - now // 1_000_000) > 1:
        print_stderr(
            f"trioraft: warning: this host's clock is {behind:,} s behind the time of the backup,"
            " which is used as the token floor instead. If the backup was restored before, tokens"
            " may repeat: set the clock, or pass --token-floor"
        )
    return max(now, backup_time * 1000, 1)


def floor_lines(floor: Index, last_indexes: Iterable[Index]) -> list[str]:
    """Describe the effect of a floor on groups whose logs end at `last_indexes`."""
    if not floor:
        return ["WARNING: fencing tokens and versions of the lost history will be issued again."]
    watchers = "Watchers that saw later changes get ChangesLostError."
    lines = [f"New fencing tokens and versions are above {floor}. {watchers}"]
    if above := [index for index in last_indexes if index > floor]:
        lines.append(
            f"WARNING: {counted(len(above), 'group')} had passed that floor already (up to"
            f" {max(above)}), and will continue 2**32 higher. Tokens repeat if the same data is"
            " used twice this way: check the clock, or pass a higher --token-floor."
        )
    return lines
