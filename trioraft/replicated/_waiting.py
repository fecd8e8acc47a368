"""`NotYet` and `CommandContext.notify`, by which a query waits for a command.

A query that raises `NotYet` returns its `Condition` in place of a result. The caller then asks one
replica to park it (`group._parking`), in rounds, until it has a result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from .._errors import ConfigError, check_seconds, repr_of
from .._machine import ApplyContext
from ..group import Condition

if TYPE_CHECKING:
    from ._calls import Calls

TOPICS_MAX: Final = 1000
"""The maximum number of topics that one query waits for."""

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

    The body also runs again about every 10 seconds, and after a leader change. It sees the state
    at that moment, so it can miss a state that a later command has already changed.

    Args:
        topics: up to 1,000 strings.
        prefix: also wait for all topics that start with this.
        line: also wait for this topic, in line with other queries. Each notification wakes only the
            first of them on each replica. Use it if only one caller can take what they wait for.
        timeout: also run again after this many seconds. In a line, only the first one does.

    Raises:
        ConfigError: a topic is not a string, or there are too many.
    """

    def __init__(
        self,
        *topics: str,
        prefix: str | None = None,
        line: str | None = None,
        timeout: float | None = None,
    ) -> None:
        super().__init__(*topics)
        for topic in (*topics, *(each for each in (prefix, line) if each is not None)):
            _check_topic(topic)
        if len(topics) > TOPICS_MAX:
            raise ConfigError(f"a query can wait for {TOPICS_MAX} topics: use a prefix instead")
        if timeout is not None:
            check_seconds("timeout", timeout, 0, _TIMEOUT_MAX)
        self._condition: Final = Condition(tuple(dict.fromkeys(topics)), prefix, line, timeout)


def _check_topic(topic: Any) -> None:
    if type(topic) is not str:
        raise ConfigError(f"a topic must be a string, not {repr_of(topic)}")


class CommandContext(ApplyContext):
    """What `Replicated.context` returns: an `ApplyContext` with methods for the running command."""

    _calls: Calls

    def notify(self, topic: str) -> None:
        """Wake the queries that wait for `topic`; see `NotYet`. They run after this command, even
        if it raises. Notifications are not stored, and are cheap if nobody waits.

        Raises:
            ConfigError: `topic` is not a string.
        """
        _check_topic(topic)
        self._calls.notify(self.index, topic)
