"""Steps one Raft core and carries out its output.

`Stepper` has no task, clock or disk: events and the time come in as arguments, and all output goes
through `Ports`. The driver, the simulator and the test harnesses all use it, so simulations run the
production code.

A `Ready` is carried out in this order:

1. Callers get their results and rejections.
2. The log gets one write.
3. Messages are sent. Those that promise durability (`Ready.after_write`) wait until all earlier
   writes are durable.
4. The state machine gets a snapshot to restore, and then the committed entries.
5. The log is compacted, and log reads and snapshot transfers start.
6. Observers are notified of a hung state machine, of incompatible replicas, and finally of a new
   role, term or leader.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from .._types import EntryId, Index, Member, Millis
from ..core import (
    AppendEntries,
    AppendEntriesReply,
    Applied,
    CommitNotice,
    CommitRequest,
    Committed,
    Compaction,
    EntriesLoaded,
    Entry,
    Event,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Message,
    Mismatch,
    Persisted,
    Raft,
    Ready,
    Relief,
    RoleChange,
    SendSnapshot,
    acknowledge,
    append,
    commit,
    follows,
    is_open,
    is_steady,
    note_applied,
    persisted,
    serve_commit_request,
    take,
    take_committed,
    take_messages,
    trim_memory,
)


class Ports(Protocol):
    """Executes the parts of a `Ready`. No method blocks."""

    def next_sequence(self) -> int:
        """Return the next write sequence number. Numbers increase, and some are never used."""

    def accepted(self, token: Any, at: EntryId) -> None:
        """Record that `token`'s request was appended at `at`. It completes when that is applied."""

    def answered(self, token: Any, value: Any) -> None:
        """Complete a request with a result."""

    def refused(self, token: Any, error: Exception) -> None:
        """Fail a request."""

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        """Start this step's log write (`LogStorage.write`). `Persisted` follows once synced."""

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages, in order."""

    def restore(self, at: EntryId) -> None:
        """Replace the state machine's state with the snapshot at `at`."""

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply the next committed entries."""

    def compact(self, compaction: Compaction) -> None:
        """Compact the log on disk."""

    def load(self, load: LoadEntries) -> tuple[Entry, ...] | None:
        """Read entries from disk. Return None if that would block; `EntriesLoaded` then follows."""

    def send_snapshot(self, request: SendSnapshot) -> None:
        """Start sending a snapshot. `SnapshotSent` follows."""

    def snapshot_decided(self, message: InstallSnapshot, *, installed: bool) -> None:
        """Record whether the core installed a received snapshot."""

    def machine_stuck(self, relief: Relief) -> None:
        """Report a leadership transfer caused by a hung local state machine."""

    def mismatched(self, mismatch: Mismatch) -> None:
        """Report that another node's replica is incompatible with this one."""

    def role_changed(self, change: RoleChange) -> None:
        """Report a new role, term or leader."""


class WriteGate:
    """Holds messages that promise durability (`Ready.after_write`) until all earlier log writes are
    durable.
    """

    __slots__ = ("_durable", "_held", "handed")

    def __init__(self) -> None:
        self.handed = 0
        """The sequence number of the last write that was started."""
        self._durable = 0
        # A tuple, to keep idle groups small.
        self._held: tuple[tuple[int, Sequence[Message]], ...] = ()

    def hold(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Hold `messages` until all writes so far are durable, or return them if that is so now."""
        if self.handed <= self._durable:
            return messages
        self._held += ((self.handed, messages),)
        return ()

    def keep(self, sequence: int, message: Message) -> None:
        """Hold a message until the write `sequence`, which starts next, is durable."""
        self.handed = sequence
        self._held += ((sequence, (message,)),)

    def durable(self, sequence: int) -> Sequence[Message]:
        """Record that writes up to `sequence` are durable, and return the released messages."""
        if sequence > self._durable:
            self._durable = sequence
        held = self._held
        if not held or held[0][0] > sequence:
            return []
        if len(held) == 1:
            self._held = ()
            return held[0][1]
        released = [
            message for number, messages in held if number <= sequence for message in messages
        ]
        self._held = tuple(each for each in held if each[0] > sequence)
        return released


class Stepper:
    """Runs one core. Call `step` any number of times, and then `finish` once."""

    __slots__ = ("_core", "_gate", "_has_loaded", "_ports", "_received")

    def __init__(self, core: Raft, ports: Ports) -> None:
        self._core, self._ports = core, ports
        self._gate = WriteGate()
        self._received: tuple[InstallSnapshot, ...] = ()
        self._has_loaded = False  # a synchronous load may produce another `Ready`

    def step(self, events: Sequence[Event], now: Millis) -> None:
        """Feed events to the core, in order.

        Raises:
            InvariantError: the replica cannot safely continue.
        """
        core = self._core
        for event in events:
            if type(event) is Persisted and (released := self._gate.durable(event.sequence)):
                self._ports.send(released)
        if core.is_steady and (taken := take(core, events, now)):
            events = events[taken:]
        for event in events:
            core.step(event, now)
            if type(event) is InstallSnapshot:
                self._received += (event,)

    def finish(self) -> None:
        """Take the core's output, if any, and carry it out."""
        core = self._core
        if core.is_steady:
            self._process_fast()
            return
        if core.has_ready or self._received:
            self._process_ready(core.take_ready(self._ports.next_sequence()))
            # The fast path does not check for loaded entries. The limits on how much is applied and
            # sent at once bound this loop.
            while self._has_loaded:
                self._has_loaded = False
                self._process_ready(core.take_ready(self._ports.next_sequence()))
        elif core.log.memory_bytes > core.memory_bytes_max:
            core.trim_memory()  # entries may have become durable or committed
        core.is_steady = is_steady(core)

    def _process_fast(self) -> None:
        """The fast path of `_process_ready`, for output that concerns only entries."""
        core, ports, log = self._core, self._ports, self._core.log
        entries: tuple[Entry, ...] = ()
        if log.has_unwritten:
            sequence = ports.next_sequence()
            entries = log.take_unwritten(sequence)
            if accepted := core.accepted:
                core.accepted = []
                for token, at in accepted:
                    ports.accepted(token, at)
            ports.write(sequence, None, entries)
            self._gate.handed = sequence
        if messages := take_messages(core, entries):
            ports.send(messages)
        if after_write := core.after_write:
            core.after_write = []
            if released := self._gate.hold(after_write):
                ports.send(released)
        if core.applying.handed_index < log.commit_index and (committed := take_committed(core)):
            ports.apply(committed)
        if log.memory_bytes > core.memory_bytes_max:
            trim_memory(core)

    def applied(self, index: Index, now: Millis) -> None:
        """Record that the state machine has applied everything up to `index`."""
        if self._core.is_steady:
            note_applied(self._core, index, now)
        else:
            self._core.step(Applied(index), now)

    def take(self, message: Message, now: Millis) -> bool:
        """Handle a message on the fast path, with the same effect as `step` and `finish`. Return
        False, with nothing changed, if it needs the slow path.
        """
        core, ports = self._core, self._ports
        applying, log = core.applying, core.log
        if type(message) is AppendEntries:
            if not core.is_steady or not follows(core, message):
                return False
            sequence = ports.next_sequence()
            answer = append(core, message, now, sequence)
            self._gate.keep(sequence, answer)
            ports.write(sequence, None, message.entries)
            if applying.handed_index < log.commit_index and (committed := take_committed(core)):
                ports.apply(committed)
            if log.memory_bytes > core.memory_bytes_max:
                trim_memory(core)
            return True
        if type(message) is AppendEntriesReply:
            if not is_open(core, now) or not acknowledge(core, message, now):
                return False
            has_output = core.state.wants_append or core.messages  # type: ignore[union-attr]  # leader
        elif type(message) is CommitRequest:
            if not is_open(core, now) or not serve_commit_request(core, message, now):
                return False
            has_output = True
        elif type(message) is Committed or type(message) is CommitNotice:
            if not core.is_steady or not commit(core, message, now):
                return False
            has_output = False
        else:
            return False
        if has_output or applying.handed_index < log.commit_index:
            self.finish()
        return True

    def persisted(self, sequence: int, now: Millis) -> bool:
        """Handle a completed write, as `step` handles `Persisted`. Return whether the step must be
        finished, because there is output or a commit index to announce.
        """
        core = self._core
        if not core.is_steady:
            self.step((Persisted(sequence),), now)
            if core.has_ready or core.has_commit_to_tell:
                return True
            core.is_steady = is_steady(core)
            return False
        persisted(core, sequence)
        if released := self._gate.durable(sequence):
            self._ports.send(released)
        return core.applying.handed_index < core.log.commit_index

    def request_commit(self) -> None:
        """Ask the leader to report as soon as this replica's uncommitted entries commit.

        The leader cannot respond before they are acknowledged, so the request waits for their write
        and shares a frame with the acknowledgement.
        """
        request = self._core.request_commit()
        if request is not None and (released := self._gate.hold((request,))):
            self._ports.send(released)

    @property
    def has_more(self) -> bool:
        """Whether `finish` must be called again even without a new event."""
        core, config = self._core, self._core.config
        if core.is_steady:
            applying = core.applying
            return bool(core.messages) or (
                applying.handed_index < core.log.commit_index
                and applying.has_next(config.apply_bytes_max, config.apply_entries_max)
            )
        return core.has_ready

    def _load(self, loads: Sequence[LoadEntries]) -> None:
        for load in loads:
            if (entries := self._ports.load(load)) is not None:
                self._core.step(EntriesLoaded(load, entries), self._core.now)
                self._has_loaded = True

    def _report_problems(self, ready: Ready) -> None:
        if ready.relief is not None:
            self._ports.machine_stuck(ready.relief)
        for mismatch in ready.mismatches:
            self._ports.mismatched(mismatch)

    def _process_ready(self, ready: Ready) -> None:
        ports = self._ports
        for token, at in ready.accepted:
            ports.accepted(token, at)
        for token, value in ready.answered:
            ports.answered(token, value)
        for token, error in ready.refused:
            ports.refused(token, error)
        if ready.sequence:
            ports.write(ready.sequence, ready.hard_state, ready.entries, ready.install, ready.me)
            self._gate.handed = ready.sequence
        if ready.messages:
            ports.send(ready.messages)
        if ready.after_write and (released := self._gate.hold(ready.after_write)):
            ports.send(released)
        if ready.restore is not None:
            ports.restore(ready.restore)
        if ready.committed:
            ports.apply(ready.committed)
        if ready.compaction is not None:
            ports.compact(ready.compaction)
        if ready.loads:
            self._load(ready.loads)
        for request in ready.send_snapshots:
            ports.send_snapshot(request)
        for message in self._received:
            ports.snapshot_decided(message, installed=message is ready.install)
        self._received = ()
        if ready.relief is not None or ready.mismatches:
            self._report_problems(ready)
        if ready.role_change is not None:
            ports.role_changed(ready.role_change)
