"""`NotYet` and `CommandContext.notify`, by which a query waits for a command.

A query that raises `NotYet` returns its `Condition` in place of a result. The caller then asks one
replica to park it (`group._parking`), in rounds, until it has a result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import trio

from .._errors import BusyError, ConfigError, RaftError, check_seconds, repr_of
from ..group import Condition
from ._results import is_waiting

if TYPE_CHECKING:
    from ..group import ReadLevel
    from ._caller import ObjectGroup

TOPICS_MAX: Final = 1000
"""The maximum number of topics that one query waits for."""

TOPICS_LENGTH_MAX: Final = 1 << 20
"""Their maximum combined length, in characters. They must fit into one frame."""

_TIMEOUT_MAX: Final = 1e12


class NotYet(Exception):  # a signal, like StopIteration
    """Raised by the body of a query to make its caller wait. The body runs again when a command
    notifies one of its topics, and the call returns once the body does.

    .. code-block:: python

        @query
        def tracking_code(self, order: str) -> str:
            if order not in self.shipped:
                raise NotYet(f"order/{order}")
            return self.shipped[order]

        @command
        def ship(self, order: str, code: str) -> None:
            self.shipped[order] = code
            self.context.notify(f"order/{order}")

    The body also runs again at least every 10 seconds, and after an upgrade. It sees the state at
    that moment, so it can miss a state that a later command has already changed. The call has no
    timeout, and cancelling it has no side effects. A command cannot wait, and fails if it tries.

    Args:
        topics: up to 1,000 strings, with a combined length of up to 1,048,576.
        prefix: also wait for all topics that start with this.
        line: also wait for this topic, in line with other queries. Each notification wakes only one
            of them on each replica, and the next runs 0.2 seconds after the first has returned. Use
            it if they all wait for the same thing, and only one caller can take it.
        timeout: also run again after this many seconds. In a line, only the first one does.

    Raises:
        ConfigError: there is nothing to wait for, a topic is not a string, or a limit is exceeded.
    """

    def __init__(
        self,
        *topics: str,
        prefix: str | None = None,
        line: str | None = None,
        timeout: float | None = None,
    ) -> None:
        super().__init__(*topics)
        named = [*topics, *(each for each in (prefix, line) if each is not None)]
        if not named and timeout is None:
            raise ConfigError(
                "NotYet() has nothing to wait for: pass a topic that a command notifies, or a"
                " timeout"
            )
        for topic in named:
            check_topic(topic)
        if (length := sum(map(len, named))) > TOPICS_LENGTH_MAX:
            raise ConfigError(
                f"the topics have {length} characters, and the limit is {TOPICS_LENGTH_MAX}: wait"
                " for a prefix or a hash instead"
            )
        if len(topics) > TOPICS_MAX:
            raise ConfigError(f"a query can wait for {TOPICS_MAX} topics: use a prefix instead")
        if timeout is not None:
            check_seconds("timeout", timeout, 0, _TIMEOUT_MAX)
        self._condition: Final = Condition(tuple(dict.fromkeys(topics)), prefix, line, timeout)

    def __str__(self) -> str:
        # Only seen where it was not caught as a signal.
        return (
            "only a query can wait, and only in a group. In a command, return a result or raise a"
            " declared error instead, and let the caller wait in a query"
        )


def check_topic(topic: Any) -> None:
    if type(topic) is not str:
        raise ConfigError(f"a topic must be a string, not {repr_of(topic)}")


class Rounds:
    """Runs the rounds of the waiting queries of one object, at their caller.

    While the group has no leader, they share one call that waits for it. A call for each would use
    up `calls_max`.
    """

    def __init__(self) -> None:
        self._lock = trio.Lock()
        self._searches = 0
        self._failure: RaftError | None = None
        """Why the last search for a leader failed, or None."""

    async def run(self, group: ObjectGroup, question: list[Any], level: ReadLevel) -> bytes:
        """Wait until a query has a result, and return it in encoded form."""
        while True:
            answer = await group.wait(question, level)
            if answer is None:
                await self._wait_for_leader(group)
            elif not is_waiting(answer):
                return answer

    async def _wait_for_leader(self, group: ObjectGroup) -> None:
        searches = self._searches
        async with self._lock:
            if searches == self._searches:
                self._failure = None
                try:
                    await group.retry(group.read_barrier)
                except BusyError:
                    pass  # other calls use up `calls_max`; `retry` has paused
                except RaftError as error:
                    self._failure = error
                self._searches += 1
            if self._failure is not None:
                raise self._failure.with_traceback(None)  # it would grow with each caller
