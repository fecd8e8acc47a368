"""Records the output of a core's steps, for tests that play disk, network and state machine."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import attrs

from trioraft._types import EntryId, Member
from trioraft.core import (
    Compaction,
    Entry,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Message,
    Mismatch,
    Ready,
    Relief,
    RoleChange,
    SendSnapshot,
)


@attrs.define(eq=False)
class Noted:
    """A `Ports` implementation that records its calls."""

    sequence: int = 0
    messages: list[Message] = attrs.Factory(list)
    accepted_at: list[tuple[Any, EntryId]] = attrs.Factory(list)
    answers: list[tuple[Any, Any]] = attrs.Factory(list)
    refusals: list[tuple[Any, Exception]] = attrs.Factory(list)
    writes: list[Ready | Compaction] = attrs.Factory(list)
    to_restore: EntryId | None = None
    to_apply: list[Entry] = attrs.Factory(list)
    loads: list[LoadEntries] = attrs.Factory(list)
    streams: list[SendSnapshot] = attrs.Factory(list)
    relief: Relief | None = None
    mismatches: list[Mismatch] = attrs.Factory(list)
    role_change: RoleChange | None = None

    def take(self) -> Noted:
        """Return the output recorded since the last call."""
        taken, fresh = copy.copy(self), Noted(self.sequence)
        for field in attrs.fields(Noted):
            setattr(self, field.name, getattr(fresh, field.name))
        return taken

    def next_sequence(self) -> int:
        self.sequence += 1
        return self.sequence

    def accepted(self, token: Any, at: EntryId) -> None:
        self.accepted_at.append((token, at))

    def answered(self, token: Any, value: Any) -> None:
        self.answers.append((token, value))

    def refused(self, token: Any, error: Exception) -> None:
        self.refusals.append((token, error))

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        written = Ready(sequence, hard_state, me, install, tuple(entries))
        self.writes.append(written)

    def send(self, messages: Sequence[Message]) -> None:
        self.messages += messages

    def restore(self, at: EntryId) -> None:
        self.to_restore = at

    def apply(self, entries: Sequence[Entry]) -> None:
        self.to_apply += entries

    def compact(self, compaction: Compaction) -> None:
        self.writes.append(compaction)

    def load(self, load: LoadEntries) -> None:
        self.loads.append(load)

    def send_snapshot(self, request: SendSnapshot) -> None:
        self.streams.append(request)

    def snapshot_decided(self, message: InstallSnapshot, *, installed: bool) -> None:
        pass

    def machine_stuck(self, relief: Relief) -> None:
        self.relief = relief

    def mismatched(self, mismatch: Mismatch) -> None:
        self.mismatches.append(mismatch)

    def role_changed(self, change: RoleChange) -> None:
        self.role_change = change
