"""The boundary between a group and the replicated object that is its state machine.

A group uses every state machine through `StateMachine`. All else that it may use is declared here:
`HostedObject` for a replicated object, and the three hooks of a `Database`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, Protocol, cast, runtime_checkable

from .._machine import StateMachine
from .._types import GroupId, Index
from ..sessions import Batch
from ._numbering import Numbering
from ._parking import Condition, Parking
from ._replay import ReplayCheck
from ._walks import Walkable


class ObjectState(Protocol):
    """The replicated state that a group reads. A restore replaces the values, so keep none."""

    @property
    def is_strict(self) -> bool: ...

    @property
    def numbers(self) -> Numbering: ...

    @property
    def exchange(self) -> object | None:
        """None until the object uses timers, messages or transactions."""


class HostedObject(Protocol):
    """A replica of an object, as its group sees it. `replicated._replica` implements it."""

    may_postpone: bool
    """Whether commands and queries run on the event loop, and may raise `Postponed`."""
    parking: Parking | None
    """Receives the notifications of commands."""
    replay: ReplayCheck | None
    """Receives the outcome of each method body."""

    @property
    def state(self) -> ObjectState: ...

    @property
    def may_batch(self) -> bool:
        """Whether concurrent calls may share a request. Applying must not depend on it."""

    @property
    def has_settings(self) -> bool:
        """Whether the initial state of a built-in type has constructor arguments."""

    def walker(self) -> Walkable:
        """Return the object's side of long walks."""

    @property
    def end_history(self) -> Callable[[Index, bool], None] | None:
        """Applies the boundary of a restore or a forced recovery, given its index and
        `Boundary.is_committed`. None if a boundary does not change this type's state.
        """

    def pending(self, keys: Collection[str]) -> Pending | None:
        """Summarize the exchange, between two commands. Prefer the channels with these keys."""

    def lock(self, index: float = math.inf) -> tuple[PendingLock | None, Index]:
        """Return the lock, unless it began after `index`, and `Exchange.applying`. Thread-safe."""

    def condition_of(self, answer: bytes | Batch) -> Condition | None:
        """Return what a query with this outcome waits for, or None if it has a result."""

    def met_lock(self, answer: bytes) -> bool:
        """Whether a query with this outcome did not run, because the object was locked."""


def hosted_object(machine: StateMachine) -> HostedObject | None:
    """Return the group's interface to a replicated object, or None for another state machine."""
    return cast("HostedObject | None", machine._trioraft_hosted())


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
