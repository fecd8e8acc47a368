"""What the tasks of a courier share: retries, and the handling of their errors."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from ..._errors import RaftError
from ..._types import GroupId
from ...observe import Repeats

logger = logging.getLogger("trioraft.node")

_PAUSE_MIN: Final = 0.01
_PAUSE_USUAL: Final = 0.25
_PAUSE_MAX: Final = 5.0
_WARNINGS: Final = 10
"""Per subject and minute."""


class Backoff:
    """The pauses between failed attempts. They stay short for as long as an election may last."""

    def __init__(self) -> None:
        self.since = trio.current_time()
        self._pause = _PAUSE_MIN / 2

    def next(self) -> float:
        limit = min(max(_PAUSE_USUAL, (trio.current_time() - self.since) / 20), _PAUSE_MAX)
        self._pause = min(2 * self._pause, limit)
        return self._pause


class Tasks:
    """Runs the tasks of one courier. No error of theirs reaches the node."""

    def __init__(self, group_id: GroupId, nursery: trio.Nursery, repeats: Repeats) -> None:
        self._group_id, self._nursery, self._repeats = group_id, nursery, repeats

    def start(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task in the background until it returns without an error."""
        self._nursery.start_soon(self._retry, task, name=f"courier of group {self._group_id}")

    async def _retry(self, task: Callable[[], Awaitable[None]]) -> None:
        backoff = Backoff()
        while True:
            try:
                return await task()
            except RaftError as error:
                logger.debug("group %d: the courier retries: %s", self._group_id, error)
            except Exception as error:  # noqa: BLE001  # a bug must not stop the node
                self.log_bug(error)
            await trio.sleep(backoff.next())

    def log_bug(self, error: Exception) -> None:
        text = "group %d: unexpected error in the delivery of timers and messages; retrying"
        self._repeats.log(logger, logging.ERROR, "bug", text, self._group_id, exc_info=error)

    def warn(self, subject: str, text: str) -> None:
        """Log a warning, rate-limited for each subject over all groups."""
        self._repeats.log(
            logger, logging.WARNING, subject, "group %d: %s", self._group_id, text, times=_WARNINGS
        )
