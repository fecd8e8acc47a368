"""A follower that is driven through the fast path or the slow path."""

from __future__ import annotations

from tests.support.core.harness import make_raft
from tests.support.core.ports import Noted
from trioraft._types import NEVER, EntryId, Member
from trioraft.core import (
    AppendEntries,
    Applied,
    Attach,
    Entry,
    EntryKind,
    Event,
    Heartbeat,
    Persisted,
    Raft,
)
from trioraft.group._stepper import Stepper

N1, N2, N3 = (Member(node_id, genesis=make_raft().me.genesis) for node_id in (1, 2, 3))


def command(index: int, term: int = 1) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, b"x" * index)


def append(first: int, last: int, commit: int, *, term: int = 1, before: int = 1) -> AppendEntries:
    """Return an append of entries `first` to `last` from node 2, preceded by term `before`."""
    entries = tuple(command(index, term) for index in range(first, last + 1))
    return AppendEntries(N2, N1, term, EntryId(before, first - 1), commit, entries)


class Driven:
    """A core and its stepper. The test controls when writes and applies complete."""

    def __init__(self, raft: Raft, *, is_short: bool) -> None:
        self.raft, self.noted, self.is_short = raft, Noted(), is_short
        self.took_at_once: list[bool] | None = None
        """For each single event, whether it was handled inline, without a full step.

        None disables inline handling.
        """
        self._stepper = Stepper(raft, self.noted)

    def take(self, *events: Event, now: int) -> None:
        if not self.is_short:
            self.raft.is_steady = False
        if self.took_at_once is not None and len(events) == 1:
            self.took_at_once.append(self._stepper.take(events[0], now))  # type: ignore[arg-type]  # any event
            if self.took_at_once[-1]:
                return
        self._stepper.step(events, now)
        self._stepper.finish()

    def settle(self, now: int) -> None:
        """Persist and apply everything that is pending."""
        for _ in range(4):
            sequence, applied = self.noted.sequence, self.raft.applying.handed_index
            events: list[Event] = [Persisted(sequence)] if sequence else []
            self.take(*events, Applied(applied), now=now)


def follower(*, is_short: bool) -> Driven:
    """Node 1 follows node 2 in term 1, and has three entries."""
    driven = Driven(make_raft(liveness={2: NEVER, 3: NEVER}), is_short=is_short)
    driven.take(Attach(N2, N1, 1), now=10)
    driven.settle(10)
    driven.take(append(1, 3, 0, before=0), now=20)
    driven.settle(20)
    driven.take(Heartbeat(N2, N1, 1, 3), now=30)
    driven.settle(30)
    assert driven.raft.is_steady, driven.raft.status()
    return driven
