"""A simulated replica: a Raft core, stepped by the production code in `group/_scheduler.py`, on a
simulated disk and network.

`SimulatedReplica` implements the `Ports` through which a step performs I/O. It shows all output to
the checkers, and can crash the node at any point of a step.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from ..._errors import InvariantError
from ..._types import NEVER, EntryId, GroupId, Index, Member, Millis, Term
from ...core import (
    Applied,
    ChangeMembers,
    Compaction,
    Configuration,
    DiskSpace,
    EntriesLoaded,
    Entry,
    Event,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Message,
    Mismatch,
    PeerDown,
    PeerUp,
    Persisted,
    Propose,
    Raft,
    Read,
    Relief,
    Role,
    RoleChange,
    SendSnapshot,
    SnapshotSent,
    SnapshotTaken,
    TimePassed,
    TransferLeadership,
    TrimMemory,
)
from ...group._stepper import Stepper
from ...manager._peers import PulseMessage
from .._violation import PropertyViolation
from ._applier import Question, SimulatedApplier, SimulatedReader, SimulatedSnapshots
from ._checkers import Who
from ._disk import GroupDisk, Write
from ._faults import Changing

if TYPE_CHECKING:
    from ._node import SimulatedNode

_LATE_DEADLINES_MAX = 50
"""How many consecutive steps may leave the deadline in the past. The core must move an expired
deadline, or the real scheduler would spin.
"""
_RERUNS_MAX = 1000
"""How many consecutive steps may leave another `Ready` pending."""

_COMPLETIONS = (
    Applied,
    DiskSpace,
    EntriesLoaded,
    Persisted,
    PeerDown,
    PeerUp,
    SnapshotSent,
    SnapshotTaken,
)
"""Events that the real inbox delivers before messages and requests."""


def _comes_late(event: Event) -> bool:
    return not isinstance(event, _COMPLETIONS)


def _comes_last(event: Event) -> bool:
    return isinstance(event, TimePassed)


class _CrashError(Exception):
    """Unwinds a step in which the node crashed."""


class SimulatedReplica:
    """One replica during one incarnation of its node."""

    def __init__(self, node: SimulatedNode, group: GroupId) -> None:
        simulator = node.simulator
        self.node, self.group = node, group
        self.disk: GroupDisk = node.disk.groups[group]
        self.who = Who(node.id, group, node.life, self.disk.me.replica, self.disk.number)
        self.applier = SimulatedApplier(self)
        for check in simulator.checkers.started:
            check(self.who, self.disk, self.applier.machine.history)
        in_memory = simulator.random.choice((0, 0, simulator.random.randint(0, 100)))
        self.raft = self._make_raft(in_memory)
        self.log = self.disk.log.copy()
        """The log as submitted by the core, including writes that are not yet durable."""
        self.snapshots = SimulatedSnapshots(self)
        self.reader = SimulatedReader(self)
        self.unanswered: set[Any] = set()
        """The tokens of unresolved requests. The core must resolve each exactly once."""
        self._inbox: list[Event] = []
        self._stepper = Stepper(self.raft, self)
        self._step_due = False
        self._wake_at: Millis = NEVER
        self._late_deadlines = 0
        self._reruns = 0
        self._last_write = 0
        self._commit: Index = 0
        self._led: Term = 0
        self.led_before_step: Term | None = None
        """The term that the replica led at the start of this step, or None."""
        self.watched = self.raft.watched()
        self._watched_for = self.log.configurations[-1]
        self._in_force: tuple[Index, Configuration] = self.log.configurations[-1]
        self._in_force_before_step = self._in_force[1]
        self._watch_deadline()

    def _make_raft(self, in_memory: int) -> Raft:
        node = self.node
        try:
            return Raft(
                self.disk.me,
                self.disk.first,
                self.disk.recover(in_memory),
                config=node.config,
                timing=node.timing,
                random=node.random,
                liveness=node.liveness,
                clock=node.wall_clock,
                now=node.local_now(),
                group_id=self.group,
                applied=self.applier.index,
                awaits_number=self.disk.awaits_number,
                bound_until=node.bound_until,
            )
        except InvariantError as error:
            raise PropertyViolation("invariant", f"{self.who} cannot start: {error}") from error

    @property
    def me(self) -> Member:
        """This replica's identity, as currently known to its core."""
        return self.raft.me

    @property
    def is_level(self) -> bool:
        """Whether the whole log is committed and applied, and therefore durable."""
        return self.raft.commit_index == self.applier.index == self.log.last_index

    @property
    def is_alive(self) -> bool:
        return (
            self.node.is_up
            and self.node.life == self.who.life
            and self.node.replicas.get(self.group) is self
        )

    # --- input ------------------------------------------------------------------------------------

    def put(self, event: Event) -> None:
        """Queue an event, and schedule a step."""
        self._inbox.append(event)
        self.schedule_step()

    def request(self, event: Propose | ChangeMembers | TransferLeadership) -> None:
        """Queue a request that the core must resolve."""
        self.unanswered.add(event.token)
        self.put(event)

    def ask_index(self, question: Question) -> None:
        """Ask the core for a read index."""
        for check in self.node.simulator.checkers.asks:
            check(self.who, question)
        self.unanswered.add(question)
        self.put(Read([question]))

    def tell_commits(self) -> None:
        """Queue commit index updates for the next node heartbeat."""
        if self.raft.has_commit_to_tell:
            for message in self.raft.tell_commits(self.node.local_now()):
                for check in self.node.simulator.checkers.sends:
                    check(self.who, message, self.disk)
                self.node.put_line(self.group, message)

    def schedule_step(self) -> None:
        if not self._step_due and not self.node.is_paused:
            self._step_due = True
            self.node.simulator.call_in(0, self._run_step)

    def resume(self) -> None:
        """Resume after a pause. A single step handles all queued events."""
        self._step_due = False
        if self.raft.deadline <= self.node.local_now():
            self._inbox.append(TimePassed())
        if self._inbox:
            self.schedule_step()
        self._watch_deadline()

    def _run_step(self) -> None:
        if not self.is_alive or self.node.is_paused:
            return
        self._step_due = False
        now = self.node.local_now()
        inbox, self._inbox = self._inbox, []
        if len(inbox) > 1:
            if self.node.simulator.schedule.completions_first:
                inbox.sort(key=_comes_late)
            inbox.sort(key=_comes_last)
        self.led_before_step = self.raft.term if self.raft.role is Role.LEADER else None
        self._in_force_before_step = self._in_force[1]
        schedule, draw = self.node.simulator.schedule, self.node.simulator.random
        if schedule.trim_chance and draw.random() * 1000 < schedule.trim_chance:
            inbox.append(TrimMemory(draw.choice((0, 500, 5000))))
        if self.node.simulator.ways.random() * 1000 >= schedule.short_way:
            self.raft.is_steady = False
        try:
            if has_ready := len(inbox) == 1 and self._stepper.take(inbox[0], now):  # type: ignore[arg-type]  # any event
                pass
            else:
                # NB: commands cannot win an election, so they can be stepped as one batch, which
                # the fast path needs.
                are_commands = {*map(type, inbox)} == {Propose}
                for events in [inbox] if are_commands else [[event] for event in inbox]:
                    self._stepper.step(events, now)
                    self._watch_election()
                has_ready = self.raft.has_ready or self.raft.is_steady
                self._stepper.finish()
            chance = schedule.commit_request_chance
            if chance and self.node.simulator.ways.random() * 1000 < chance:
                self._stepper.request_commit()
        except _CrashError:
            return
        except InvariantError as error:
            raise PropertyViolation("invariant", f"{self.who}: {error}") from error
        if has_ready and self.log.configurations[-1] is not self._watched_for:
            self._watch_members()
        if self.is_alive:
            self._watch_commit()
            self._watch_deadline()
            if has_ready:
                self._watch_log()
                self._watch_pending_ready()

    def _watch_election(self) -> None:
        raft, simulator = self.raft, self.node.simulator
        if raft.role is Role.LEADER and raft.term != self._led:
            self._led = raft.term
            simulator.note("leads", self.who, f"term {raft.term}")
            for check in simulator.checkers.elected:
                check(self.who, raft.term)

    def _watch_log(self) -> None:
        if self.raft.role is Role.LEADER:
            for check in self.node.simulator.checkers.leads:
                check(self.who, self.raft.term, self.log)

    def _watch_members(self) -> None:
        self._watched_for = self.log.configurations[-1]
        self.watched = self.raft.watched()

    # --- output (`Ports`) -------------------------------------------------------------------------

    def _crash_at(self, moment: str) -> None:
        """Crash the node, if it is set to crash at this point of the step."""
        if self.node.crashes_at(moment):
            self.node.crash()
            raise _CrashError

    def next_sequence(self) -> int:
        return self.node.next_sequence()

    def accepted(self, token: Any, at: EntryId) -> None:
        self._settle(token)
        token.accepted()
        # NB: later in the same step, a new leader may already have replaced this entry.
        if isinstance(token, Changing) and self.raft.term_at(at.index) == at.term:
            token.reached(self.raft.configuration_at(at.index), at)
        else:
            self.applier.proposals.add(token, at)

    def answered(self, token: Any, value: Any) -> None:
        self._settle(token)
        if isinstance(token, Question):
            in_force = (self._in_force_before_step, self.raft.configuration)
            for check in self.node.simulator.checkers.tells:
                check(self.who, token, value, self._led, in_force)
        token.succeed(value)

    def refused(self, token: Any, error: Exception) -> None:
        self._settle(token)
        token.fail(error)

    def _settle(self, token: Any) -> None:
        if token not in self.unanswered:
            raise PropertyViolation("requests", f"{self.who} resolved {token} twice")
        self.unanswered.remove(token)

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        self._crash_at("taken")
        if sequence <= self._last_write:
            raise PropertyViolation(
                "invariant", f"{self.who}: write {sequence} after write {self._last_write}"
            )
        self._last_write = sequence
        leads = self.raft.term if self.raft.role is Role.LEADER else None
        write = Write(self.group, sequence, hard_state, tuple(entries), install, me=me)
        checkers = self.node.simulator.checkers
        if install is not None:
            commit = max(self._commit, self.log.start.index)
            for check in checkers.installs:
                check(self.who, install, self.log, commit, self.disk)
            self.log.install(install.at, install.configuration, install.time)
            self.node.simulator.counts["installs"] += 1
            self.node.simulator.note("installs", self.who, install)
        for check in checkers.writes:
            check(self.who, write, self.log, leads)
        self.log.write(write.entries)
        self.node.disk.write(write)
        self._watch_commit()
        self._watch_log()
        self._crash_at("written")

    def compact(self, compaction: Compaction) -> None:
        for check in self.node.simulator.checkers.compacts:
            check(self.who, compaction, self.log)
        self.log.compact(compaction.start)
        self.node.simulator.note("compacts", self.who, compaction)
        self.node.disk.write(Write(self.group, 0, compaction=compaction))

    def send(self, messages: Sequence[Message]) -> None:
        node, disk = self.node, self.disk
        for message in messages:
            for check in node.simulator.checkers.sends:
                check(self.who, message, disk)
            if isinstance(message, PulseMessage):
                node.put_line(self.group, message)
            else:
                node.send(self.group, message.target.node_id, message)
        self._crash_at("sent")

    def restore(self, at: EntryId) -> None:
        self._watch_commit()
        self.applier.restore(at)

    def apply(self, entries: Sequence[Entry]) -> None:
        self._watch_commit()
        self.applier.add(entries)

    def send_snapshot(self, request: SendSnapshot) -> None:
        self.snapshots.send(request)

    def snapshot_decided(self, message: InstallSnapshot, *, installed: bool) -> None:
        pass

    def machine_stuck(self, relief: Relief) -> None:
        self.node.simulator.note("hands over", self.who, relief)

    def mismatched(self, mismatch: Mismatch) -> None:
        self.node.simulator.note("ignores", self.who, mismatch)

    def role_changed(self, change: RoleChange) -> None:
        self._watch_members()

    def load(self, load: LoadEntries) -> tuple[Entry, ...] | None:
        simulator = self.node.simulator
        simulator.counts["loads"] += 1
        simulator.note("loads", self.who, load)
        wait = simulator.random.randint(*self.node.read_ms)
        if wait == self.node.answer_ms[0] == 0:
            return self._read(load)
        simulator.call_in(wait, self._load, load)
        return None

    def _read(self, load: LoadEntries) -> tuple[Entry, ...]:
        entries = self.disk.read(load)
        for check in self.node.simulator.checkers.reads:
            check(self.who, load, entries, self.log, self.disk)
        return entries

    def _load(self, load: LoadEntries) -> None:
        """Read entries from disk. They reach the core later, when the log may have changed."""
        if not self.is_alive:
            return
        entries, simulator = self._read(load), self.node.simulator
        simulator.call_in(
            simulator.random.randint(*self.node.answer_ms),
            self._loaded,
            EntriesLoaded(load, entries),
        )

    def _loaded(self, event: EntriesLoaded) -> None:
        if self.is_alive:
            self.node.when_running(self.put, event)

    # --- checks after each step -------------------------------------------------------------------

    def _watch_commit(self) -> None:
        commit, log = self.raft.commit_index, self.log
        if commit != self._commit:
            self._commit = commit
            # Within one step, a leader may commit under one configuration and append the next.
            at, before = self._in_force
            in_force = (
                before,
                *(configuration for index, configuration in log.configurations if index > at),
            )
            for check in self.node.simulator.checkers.commits:
                check(
                    self.who,
                    commit,
                    log,
                    self.raft.term,
                    self.led_before_step == self.raft.term,
                    in_force,
                )
        self._in_force = log.configurations[-1]

    def _watch_pending_ready(self) -> None:
        """Schedule another step if a `Ready` is still pending, and check that this terminates."""
        if not self.raft.has_ready:
            self._reruns = 0
            return
        self._reruns += 1
        if self._reruns > _RERUNS_MAX:
            raise PropertyViolation(
                "progress", f"{self.who}: every step leaves another Ready pending"
            )
        self.schedule_step()

    def _watch_deadline(self) -> None:
        deadline = self.raft.deadline
        if deadline >= NEVER:
            self._late_deadlines = 0
            return
        at = self.node.simulated_time(deadline)
        if at <= self.node.simulator.now:
            self._late_deadlines += 1
            if self._late_deadlines > _LATE_DEADLINES_MAX:
                raise PropertyViolation(
                    "deadline-moves",
                    f"{self.who}: the deadline stays in the past through many steps",
                )
            at = self.node.simulator.now + 1
        else:
            self._late_deadlines = 0
        if at < self._wake_at:
            self._wake_at = at
            self.node.simulator.call_at(at, self._wake, at)

    def _wake(self, at: Millis) -> None:
        if at != self._wake_at:
            return
        self._wake_at = NEVER
        if not self.is_alive or self.node.is_paused:
            return
        if self.raft.deadline <= self.node.local_now():
            self.put(TimePassed())
        else:
            self._watch_deadline()
