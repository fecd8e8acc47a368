"""The boundary between a group and the replicated object that is its state machine."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol, runtime_checkable

from .._types import GroupId, Index


class PendingChannel(NamedTuple):
    """A channel with unconfirmed messages. Times are log times, as in the other summaries."""

    key: str
    birth: str
    target: GroupId | str
    is_internal: bool
    """Whether it carries transactions and failure reports instead of the application's messages."""
    messages: int
    confirmed: int
    since: float


class PendingLock(NamedTuple):
    key: int
    coordinator: GroupId
    awaited: GroupId
    since: float


class PendingCommand(NamedTuple):
    """The pending calls of one kind that name one command."""

    target: GroupId | str | None
    """None for the group's own object."""
    name: str
    kind: str
    """A noun, such as ``timer``."""
    calls: int


class Pending(NamedTuple):
    timers: int
    first_timer: tuple[str, float] | None
    """The id and due time of the earliest timer that has not fired."""
    messages: int
    channels: tuple[PendingChannel, ...]
    """A bounded selection, oldest first."""
    lock: PendingLock | None
    queued: int
    full: Mapping[str, int]
    """The backlogs that have reached their limits, ``messages`` and ``timers``, each with the
    number of dead letters that count towards it.
    """
    failed: int
    failures: tuple[tuple[float, str, str, str], ...]
    dead_letters: int = 0
    dropped: int = 0
    """How many dead letters were dropped at the limit of a group that is not strict."""
    unavailable: tuple[tuple[GroupId, float], ...] = ()
    """A bounded selection of the unavailable participants, with the time each was marked."""
    commands: tuple[PendingCommand, ...] = ()
    """A bounded selection."""


@runtime_checkable
class Database(Protocol):
    """What `ReplicatedDatabase` adds to the interface of a durable state machine."""

    def _trioraft_must_store(self, payload: bytes) -> bool:
        """Whether the transaction must end before the entry with this payload."""

    def _trioraft_query_stored(
        self, query: Any, on_leave: Callable[[Callable[[], None] | None], None]
    ) -> tuple[Any, Index]:
        """Like `query_stored`, and passes `on_leave` a function that interrupts the query."""

    def _trioraft_interrupt(self) -> None:
        """Interrupt the running command, and store nothing more. Called on the event loop."""
