"""One simulated replica in one life: a core that runs by the turns that the real driver uses
(`group/_scheduler.py`), on a simulated disk and network.

`SimulatedReplica` is the `Ports` of its turns. It shows the checkers everything that leaves a turn,
and it can end the process at any step of a turn.

The parts of the class, in this order: events that come in, and the turn that takes them; what a
turn carries out; what is checked after each turn.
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
"""How many times in a row a deadline may be in the past. A deadline that has passed must move when
the core is told the time; otherwise the real driver would spin.
"""
_RERUNS_MAX = 1000
"""How many turns in a row may leave something for another `Ready`."""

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
"""Events that the real inbox hands over before messages and requests."""


def _comes_late(event: Event) -> bool:
    return not isinstance(event, _COMPLETIONS)


def _comes_last(event: Event) -> bool:
    return isinstance(event, TimePassed)


class _CrashError(Exception):
    """The process has ended in the middle of a turn."""


class SimulatedReplica:
    """The replica of a group on a node, from a start of the process to its end."""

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
        """The log that the core has handed out: what is on the disk, or on its way there."""
        self.snapshots = SimulatedSnapshots(self)
        self.reader = SimulatedReader(self)
        self.unanswered: set[Any] = set()
        """The tokens of requests that the core has not answered yet. Each gets one answer."""
        self._inbox: list[Event] = []
        self._turn = Stepper(self.raft, self)
        self._turn_due = False
        self._wake_at: Millis = NEVER
        self._late_deadlines = 0
        self._reruns = 0
        self._last_write = 0
        self._commit: Index = 0
        self._led: Term = 0
        self.led_before_turn: Term | None = None
        """The term that the replica led when this turn began; None: it did not lead."""
        self.watched = self.raft.watched()
        self._watched_for = self.log.configurations[-1]
        self._in_force: tuple[Index, Configuration] = self.log.configurations[-1]
        self._in_force_before_turn = self._in_force[1]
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
        """The member that this replica is, as far as it knows."""
        return self.raft.me

    @property
    def is_level(self) -> bool:
        """Whether everything in the log is committed, applied and on the disk."""
        return self.raft.commit_index == self.applier.index == self.log.last_index

    @property
    def is_alive(self) -> bool:
        return (
            self.node.is_up
            and self.node.life == self.who.life
            and self.node.replicas.get(self.group) is self
        )

    # --- inwards ----------------------------------------------------------------------------------

    def put(self, event: Event) -> None:
        """Queue an event, and have a turn follow."""
        self._inbox.append(event)
        self.schedule_turn()

    def request(self, event: Propose | ChangeMembers | TransferLeadership) -> None:
        """Queue a request, which the core must answer."""
        self.unanswered.add(event.token)
        self.put(event)

    def ask_index(self, question: Question) -> None:
        """Ask the core for a read index."""
        for check in self.node.simulator.checkers.asks:
            check(self.who, question)
        self.unanswered.add(question)
        self.put(Read([question]))

    def tell_commits(self) -> None:
        """Put on the next pulse what members have to be told."""
        if self.raft.has_commit_to_tell:
            for message in self.raft.tell_commits(self.node.local_now()):
                for check in self.node.simulator.checkers.sends:
                    check(self.who, message, self.disk)
                self.node.put_line(self.group, message)

    def schedule_turn(self) -> None:
        if not self._turn_due and not self.node.is_paused:
            self._turn_due = True
            self.node.simulator.call_in(0, self._do_turn)

    def resume(self) -> None:
        """Go on after a pause of the process. One turn takes all events that have queued up, with a
        late `now`.
        """
        self._turn_due = False
        if self.raft.deadline <= self.node.local_now():
            self._inbox.append(TimePassed())
        if self._inbox:
            self.schedule_turn()
        self._watch_deadline()

    def _do_turn(self) -> None:
        if not self.is_alive or self.node.is_paused:
            return
        self._turn_due = False
        now = self.node.local_now()
        inbox, self._inbox = self._inbox, []
        if len(inbox) > 1:
            if self.node.simulator.schedule.completions_first:
                inbox.sort(key=_comes_late)
            inbox.sort(key=_comes_last)
        self.led_before_turn = self.raft.term if self.raft.role is Role.LEADER else None
        self._in_force_before_turn = self._in_force[1]
        schedule, draw = self.node.simulator.schedule, self.node.simulator.random
        if schedule.trim_chance and draw.random() * 1000 < schedule.trim_chance:
            inbox.append(TrimMemory(draw.choice((0, 500, 5000))))
        if self.node.simulator.ways.random() * 1000 >= schedule.short_way:
            self.raft.is_steady = False
        try:
            if has_ready := len(inbox) == 1 and self._turn.take(inbox[0], now):  # type: ignore[arg-type]  # any event
                pass
            else:
                # NB: commands cannot begin a leadership, and the short way takes them together.
                are_commands = {*map(type, inbox)} == {Propose}
                for events in [inbox] if are_commands else [[event] for event in inbox]:
                    self._turn.step(events, now)
                    self._watch_election()
                has_ready = self.raft.has_ready or self.raft.is_steady
                self._turn.finish()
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
                self._watch_rest()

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

    # --- what a turn carries out (`Ports`) --------------------------------------------------------

    def _crash_at(self, moment: str) -> None:
        """End the process in the middle of the turn, if the node is armed for this moment."""
        if self.node.crashes_at(moment):
            self.node.crash()
            raise _CrashError

    def next_sequence(self) -> int:
        return self.node.next_sequence()

    def accepted(self, token: Any, at: EntryId) -> None:
        self._settle(token)
        token.accepted()
        # NB: the turn may have gone on, and have heard of a new leader that replaces this entry.
        if isinstance(token, Changing) and self.raft.term_at(at.index) == at.term:
            token.reached(self.raft.configuration_at(at.index), at)
        else:
            self.applier.proposals.add(token, at)

    def answered(self, token: Any, value: Any) -> None:
        self._settle(token)
        if isinstance(token, Question):
            in_force = (self._in_force_before_turn, self.raft.configuration)
            for check in self.node.simulator.checkers.tells:
                check(self.who, token, value, self._led, in_force)
        token.succeed(value)

    def refused(self, token: Any, error: Exception) -> None:
        self._settle(token)
        token.fail(error)

    def _settle(self, token: Any) -> None:
        if token not in self.unanswered:
            raise PropertyViolation("requests", f"{self.who} answers {token} twice")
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
        self.node.simulator.note("takes nothing from", self.who, mismatch)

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
        """Read the entries from the disk. The core gets them some time later, and the log may have
        changed by then.
        """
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

    # --- what is watched after each turn ----------------------------------------------------------

    def _watch_commit(self) -> None:
        commit, log = self.raft.commit_index, self.log
        if commit != self._commit:
            self._commit = commit
            # In one turn, a leader may commit entries under one configuration and append the next
            # configuration.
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
                    self.led_before_turn == self.raft.term,
                    in_force,
                )
        self._in_force = log.configurations[-1]

    def _watch_rest(self) -> None:
        """Have another turn follow if this one has left something for the next `Ready`. That must
        come to an end.
        """
        if not self.raft.has_ready:
            self._reruns = 0
            return
        self._reruns += 1
        if self._reruns > _RERUNS_MAX:
            raise PropertyViolation(
                "progress", f"{self.who}: there is always another Ready, turn after turn"
            )
        self.schedule_turn()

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
                    f"{self.who}: the deadline stays in the past through many turns",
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
