"""Stops a replica whose replay differs from its first run in which commands raise.

If all nodes restart with changed code, they replay their logs alike, so the divergence check cannot
tell that an acknowledged command now fails. Each replica of a user's `Replicated` class therefore
records the runs of method bodies that raised, and how far it has applied (`storage._replay_file`).
Result values and messages are never compared: a release may change them.

Only whole entries are recorded, and only once they count as applied. So an entry that stopped the
replica, for whatever reason, is a first run again at the next start.
"""

from __future__ import annotations

import math
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, Protocol

from .._errors import VersionError, class_of
from .._machine import ApplyContext, StateMachine
from .._types import NOTHING, EntryId, GroupKey, Index
from ..core import Durable, Raft
from ..observe import Announcer
from .snapshots._restoring import defines

if TYPE_CHECKING:
    from ..storage import ReplayFile, Run


def runs_user_code(machine: StateMachine) -> bool:
    """Whether entries are applied by code that a deploy can change."""
    return not type(machine).__module__.startswith("trioraft.")


def replays_user_code(machine: StateMachine) -> bool:
    """Whether a restart rebuilds the state with code that a deploy can change."""
    return runs_user_code(machine) and not (
        defines(machine, "store_state") or defines(machine, "stored_index")
    )


class ReplayRecorder:
    """Writes what the replicas of a node have applied, once per batch of steps.

    Args:
        accepts_before: differences in commands logged before this time are accepted, in seconds
            since the epoch.
    """

    def __init__(self, file: ReplayFile, accepts_before: float, announcer: Announcer) -> None:
        self.file, self.accepts_before, self.announcer = file, accepts_before, announcer
        self.due: Final[list[ReplayCheck]] = []
        """The replicas that have applied entries since the last `flush`."""

    def flush(self) -> None:
        if items := b"".join([check.take_item() for check in self.due]):
            self.file.append(items)
        self.due.clear()


class _Applier(Protocol):
    """What the check reads of `Applier`."""

    @property
    def applied_index(self) -> Index: ...

    @property
    def halted(self) -> Exception | None: ...

    @property
    def is_restoring(self) -> bool: ...


class ReplayCheck:
    """Compares one replica's runs of method bodies with its record, and extends the record.

    `note` runs in the thread of commands, and all other methods on the event loop.
    """

    __slots__ = (
        *("_changes", "_checked", "_core", "_is_whole_due", "_last", "_number", "_record"),
        *("_applier", "_machine", "_recorder", "_started_at"),
    )

    def __init__(
        self,
        recorder: ReplayRecorder,
        key: GroupKey,
        machine: StateMachine,
        core: Raft,
        applier: _Applier,
        durable: Durable,
    ) -> None:
        self._recorder, self._machine, self._core, self._applier = recorder, machine, core, applier
        self._record = recorder.file.open_record(key, durable)
        self._checked = self._record.through
        self._started_at, self._is_whole_due = durable.snapshot.index, True
        # The runs, in order, that did not end as the record implies, and whether each raised.
        self._changes: list[tuple[Run, bool]] = []
        self._last = self._number = 0  # the latest run

    def note(self, index: Index, at: ApplyContext, method: str, error: Exception | None) -> None:
        """Handle a body that has returned, or raised an error that is its result.

        Args:
            index: of the entry that is being applied. A call that waited has another one in `at`.

        Raises:
            VersionError: this is a replay, and the first run ended the other way.
        """
        if index > self._last:
            self._last, self._number = index, 0
            if error is None and index > self._checked:
                return
        elif index == self._last:
            self._number += 1
        else:  # a snapshot has replaced a diverged state
            self._last, self._number = index, 0
            self._changes.clear()
        run, has_raised = (index, self._number), error is not None
        had_raised = index <= self._checked and run in self._record.raised
        if has_raised == had_raised or index <= self._record.since:
            return
        if index <= self._checked:
            self._judge(index, at, method, error)
        self._changes.append((run, has_raised))

    def _judge(self, index: Index, at: ApplyContext, method: str, error: Exception | None) -> None:
        # The library's bodies for upgrade entries are not methods.
        name = method if "." in method else f"{type(self._machine).__name__}.upgrade"
        text = f"{name}() " + (
            f"raised when this replica first applied index {index}, but succeeds in the replay"
            if error is None
            else f"succeeded when this replica first applied index {index}, but raises"
            f" {class_of(error)} in the replay"
        )
        if at.time < self._recorder.accepts_before:
            subject, form = f"replay {at.group_id}", "group %d: %s; accept_replay_before allows it"
            self._recorder.announcer.warn(subject, form, at.group_id, text)
            return
        now = datetime.fromtimestamp(math.floor(max(time.time(), at.time)) + 1, UTC)
        raise VersionError(
            f"{text}: the code has changed, or is not deterministic. Start the node with the old"
            " code, and stop it cleanly before you deploy again. To accept the changed history"
            f" instead, set manager.accept_replay_before={now:%Y-%m-%dT%H:%M:%SZ} on all nodes"
        ) from error

    def has_run_after(self, snapshot: Index) -> bool:
        """Whether a body has run since the snapshot at this index."""
        # After a restore, the entries that follow the snapshot run with their former indexes.
        return self._last > snapshot or 0 < self._last <= self._started_at == snapshot

    def applied(self) -> None:
        """Have the applied entries recorded at the end of this batch of steps."""
        if self._last > self._record.through or self._changes:
            self._recorder.due.append(self)

    def restart(self, at: EntryId) -> None:
        """Forget the record, because the snapshot at `at` replaces the state that it describes."""
        record = self._record
        record.since = record.through = self._checked = at.index
        record.term, record.raised = at.term, set()
        self._last, self._changes = 0, []
        self._recorder.file.append(record.encode())

    def close(self) -> None:
        """Record the last applied entries, unless the replica has diverged."""
        if self._applier.halted is not None:
            self.restart(NOTHING)
        elif (self._last > self._record.through or self._changes) and (item := self.take_item()):
            self._recorder.file.append(item)

    def take_item(self) -> bytes:
        """Extend the record to the applied index, and return the change for the file."""
        record, applier = self._record, self._applier
        applied, added = applier.applied_index, []
        if applier.is_restoring or applier.halted is not None:
            return b""
        count = 0
        for run, has_raised in self._changes:
            if run[0] > applied:
                break
            count += 1
            if has_raised:
                record.raised.add(run)
                added.append(run)
            else:
                record.raised.discard(run)
                self._is_whole_due = True
        del self._changes[:count]
        if applied > record.through:
            record.through, record.term = applied, self._core.term_at(applied)
        elif not count:
            return b""
        is_whole, self._is_whole_due = self._is_whole_due, False
        return record.encode(None if is_whole else added)
