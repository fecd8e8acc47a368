"""The token floor of ``trioraft restore`` and ``trioraft recover`` (`wire._renumbering`).

The default is the Unix time in microseconds. No group logs an entry per microsecond, so the clock
stays ahead of every index, also in a cluster that was itself restored. It is below 2**53 until the
year 2255.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable
from contextlib import suppress

from .._types import Index, Millis
from ..wire import FLOOR_MAX
from ._output import counted, print_stderr


def add_floor_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--token-floor",
        metavar="NUMBER",
        type=_floor,
        help="new fencing tokens and versions will be above this (default: the Unix time in"
        " microseconds). 0 raises nothing, so they may repeat",
    )


def _floor(text: str) -> int:
    with suppress(ValueError):
        if 0 <= (number := int(text)) <= FLOOR_MAX:
            return number
    raise argparse.ArgumentTypeError(f"{text!r} is not an integer from 0 to 2**60")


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
