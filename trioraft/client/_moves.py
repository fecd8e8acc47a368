"""Follows a decommission or a rebalance to its end, for clients, managers and the CLI alike.

The work itself is state of the group directory, so it needs no follower. Any node can report on it
(``manager/placement/_progress.py``), and a follower may ask another node each time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, TypedDict

import attrs
import trio

from .._errors import (
    BusyError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    PlacementError,
    TransportError,
)
from ._placed import PlannedMove

STALL_SECONDS: Final = 15.0
"""How long nothing must be able to move before a follower gives up. It outlasts an election or a
quick restart.
"""

_POLL_SECONDS: Final = 0.5
_SHOWN_MAX: Final = 20
"""The most groups that one message names."""


class Progress(TypedDict):
    """A node's report on a decommission or a rebalance."""

    pending: str
    """The work that continues, in words. Empty if there is none."""
    obstacle: str
    """Why no group can move at all, or empty."""
    blocked: list[dict[str, Any]]
    """The replicas that cannot move, as the fields of `PlannedMove`."""
    is_forced: bool
    """Whether those replicas are left behind."""


async def follow_moves(
    poll: Callable[[], Awaitable[Progress]], show: Callable[[str], None] | None = None
) -> list[PlannedMove]:
    """Poll until the work is done, and return the replicas that a forced run leaves behind.

    Args:
        show: called with the state of the work whenever that changes.

    Raises:
        PlacementError: nothing could move for `STALL_SECONDS`.
        RaftError: `poll` failed for that long, or with an error that is not transient.
    """
    deadline, shown = trio.current_time() + STALL_SECONDS, ""
    while True:
        try:
            progress = await poll()
        except (BusyError, TransportError, OutcomeUnknownError, NotLeaderError, GroupStoppedError):
            if trio.current_time() >= deadline:
                raise
            await trio.sleep(_POLL_SECONDS)
            continue
        pending, obstacle = progress["pending"], progress["obstacle"]
        blocked = [*map(read_move, progress["blocked"])]
        if not (pending or obstacle or blocked):
            return []
        if pending and not obstacle:
            deadline = trio.current_time() + STALL_SECONDS
        elif trio.current_time() >= deadline:
            if progress["is_forced"] and not obstacle:
                return blocked
            raise PlacementError(
                f"{obstacle or describe_blocked(blocked)}. The moves resume once they can: run"
                " this again to follow them"
            )
        text = obstacle or pending or describe_blocked(blocked[:1])
        if show is not None and text != shown:
            show(shown := text)
        await trio.sleep(_POLL_SECONDS)


def read_move(row: dict[str, Any]) -> PlannedMove:
    return PlannedMove(**{field.name: row[field.name] for field in attrs.fields(PlannedMove)})


def describe_blocked(blocked: Iterable[PlannedMove]) -> str:
    """Name the groups that cannot move, each with its reason."""
    texts = [
        f"group {repr(move.name) if move.name else move.group} {move.reason}" for move in blocked
    ]
    more = len(texts) - _SHOWN_MAX
    return ". ".join(texts[:_SHOWN_MAX]) + f". {more} more groups cannot move" * (more > 0)
