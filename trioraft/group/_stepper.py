"""Steps one Raft core and carries out its output.

`Stepper` is a plain object: it has no task, clock or disk. Events and the time come in, and
everything else leaves through `Ports`. The group's driver, the simulator and the test harnesses run
their cores by it, so a simulated schedule shows what users run.

A `Ready` is carried out in one order, which is the order of the methods of `Ports`:

1. Callers get their answers and refusals.
2. The log gets one write.
3. Messages leave. Those that promise durability (`Ready.after_write`) leave when every write that
   was handed to the log before them is on the disk.
4. The machine gets a snapshot to restore, and then the committed entries.
5. The log is cut; reads from the disk and streams of snapshots begin.
6. Observers hear of a machine that hangs, of replicas that cannot belong together, and last of a
   new role, term or leader.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from .._types import EntryId, Index, Member, Millis
from ..core import (
    AppendEntries,
    AppendEntriesReply,
    Applied,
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
    take,
    take_committed,
    take_messages,
    trim_memory,
)


class Ports(Protocol):
    """What carries out the parts of a `Ready`. Each call returns at once."""

    def next_sequence(self) -> int:
        """Return the number of the next write. Numbers rise. Not each number is used."""

    def accepted(self, token: Any, at: EntryId) -> None:
        """Note that the request of `token` is in the log at `at`. Its answer comes when the entry
        is applied.
        """

    def answered(self, token: Any, value: Any) -> None:
        """Tell a caller that its request has succeeded."""

    def refused(self, token: Any, error: Exception) -> None:
        """Tell a caller that its request has failed."""

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        """Hand the one write of this turn to the log, as `LogStorage.write` says. `Persisted`
        follows when it is durable.
        """

    def send(self, messages: Sequence[Message]) -> None:
        """Hand messages to the senders of their targets, in order."""

    def restore(self, at: EntryId) -> None:
        """Replace the machine's state by the snapshot `at`."""

    def apply(self, entries: Sequence[Entry]) -> None:
        """Give committed entries to the machine, which follow those before."""

    def compact(self, compaction: Compaction) -> None:
        """Hand the cut of the log to the storage."""

    def load(self, load: LoadEntries) -> tuple[Entry, ...] | None:
        """Read entries from the disk. None: that takes a while, and `EntriesLoaded` follows."""

    def send_snapshot(self, request: SendSnapshot) -> None:
        """Begin to stream a snapshot. `SnapshotSent` follows."""

    def snapshot_decided(self, message: InstallSnapshot, *, installed: bool) -> None:
        """Note whether the core has taken a snapshot that was received."""

    def machine_stuck(self, relief: Relief) -> None:
        """Note that leadership is handed over because the machine of this replica hangs."""

    def mismatched(self, mismatch: Mismatch) -> None:
        """Note that this replica and that of another node take nothing from each other."""

    def role_changed(self, change: RoleChange) -> None:
        """Note a new role, term or leader."""


class WriteGate:
    """Holds messages that promise durability (`Ready.after_write`) until every write that was
    handed to the log before them is on the disk.
    """

    __slots__ = ("_durable", "_held", "handed")

    def __init__(self) -> None:
        self.handed = 0
        """The last write that was handed to the log."""
        self._durable = 0
        # NB: a tuple, because every idle group has this object.
        self._held: tuple[tuple[int, Sequence[Message]], ...] = ()

    def hold(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Keep `messages` until all writes so far are durable. Return them at once if no write is
        outstanding.
        """
        if self.handed <= self._durable:
            return messages
        self._held += ((self.handed, messages),)
        return ()

    def keep(self, sequence: int, message: Message) -> None:
        """Keep a message until the write `sequence` is durable, which is handed to the log next."""
        self.handed = sequence
        self._held += ((sequence, (message,)),)

    def durable(self, sequence: int) -> Sequence[Message]:
        """Note that all writes up to `sequence` are durable, and return the messages that may leave
        now.
        """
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
    """Runs one core. A turn is any number of `step`, and then one `finish`."""

    __slots__ = ("_core", "_gate", "_has_loaded", "_ports", "_received")

    def __init__(self, core: Raft, ports: Ports) -> None:
        self._core, self._ports = core, ports
        self._gate = WriteGate()
        self._received: tuple[InstallSnapshot, ...] = ()
        self._has_loaded = False  # entries that were read at once: they are handed out, too

    def step(self, events: Sequence[Event], now: Millis) -> None:
        """Give events to the core, in order.

        Raises:
            InvariantError: safety forbids this replica to go on.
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
        """Take what the core hands out, if there is anything, and carry it out."""
        core = self._core
        if core.is_steady:
            self._carry_out_steadily()
            return
        if core.has_ready or self._received:
            self._carry_out(core.take_ready(self._ports.next_sequence()))
            # NB: the short way does not look for what was read meanwhile. The limits of what is
            # applied and sent at once bound this loop.
            while self._has_loaded:
                self._has_loaded = False
                self._carry_out(core.take_ready(self._ports.next_sequence()))
        elif core.log.memory_bytes > core.memory_bytes_max:
            core.trim_memory()  # entries may have become durable or committed
        core.is_steady = is_steady(core)

    def _carry_out_steadily(self) -> None:
        """Do what `_carry_out` does, where there is nothing but entries."""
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
        """Note that the machine has applied everything up to `index`."""
        if self._core.is_steady:
            note_applied(self._core, index, now)
        else:
            self._core.step(Applied(index), now)

    def take(self, message: Message, now: Millis) -> bool:
        """Take a message as `step` and `finish` do, if the short way is open and the message is of
        a kind that a busy replica nearly always gets. False: it has to take the long way, and has
        changed nothing.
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
            has_output = core.state.wants_append or core.messages  # type: ignore[union-attr]  # it leads
        elif type(message) is Committed:
            if not core.is_steady or not commit(core, message, now):
                return False
            has_output = False
        else:
            return False
        if has_output or applying.handed_index < log.commit_index:
            self.finish()
        return True

    def persisted(self, sequence: int, now: Millis) -> bool:
        """Take the end of a write, as `step` takes `Persisted`. Return whether the rest of a turn
        has to follow: there is something to carry out, or for the next pulse to tell.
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

    @property
    def has_more(self) -> bool:
        """Whether `finish` has to be called again although no event has come."""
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

    def _tell_trouble(self, ready: Ready) -> None:
        if ready.relief is not None:
            self._ports.machine_stuck(ready.relief)
        for mismatch in ready.mismatches:
            self._ports.mismatched(mismatch)

    def _carry_out(self, ready: Ready) -> None:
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
            self._tell_trouble(ready)
        if ready.role_change is not None:
            ports.role_changed(ready.role_change)
