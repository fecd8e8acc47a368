"""The driver, which runs one replica.

It feeds events from the inbox to the core, and routes the core's output to the log, the peers, the
state machine and callers. The node's scheduler calls it for each step.

- A step is synchronous, so it needs no lock. It drains the inbox, takes *one* `Ready`, and issues
  one log write and one batch of messages.
- The driver never waits for the disk. A completed write is an event like any other.
- A message that promises durability is held until the write is durable (`WriteGate`).
- A leader logs no more commands than its state machine can keep up with (`Backlog`).
- A failed snapshot is reported and retried. Any other failure stops this group, and only this
  group.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import wraps
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final

import trio

from .._errors import (
    ChangeRefusedError,
    EntryTooLargeError,
    NotLeaderError,
    OutcomeUnknownError,
    WireError,
    explain,
)
from .._features import COMMIT_REQUEST_LEVEL
from .._machine import StateMachine
from .._types import NEVER, EntryId, Index, Member, Millis, NodeId
from ..core import (
    Committed,
    Compaction,
    Durable,
    EntriesLoaded,
    Entry,
    Event,
    GroupConfig,
    HardState,
    InstallSnapshot,
    LoadEntries,
    Message,
    Mismatch,
    PeerDown,
    PeerUp,
    Read,
    Relief,
    Request,
    Role,
    RoleChange,
    SendSnapshot,
    take,
)
from ..observe import GroupFailed, MachineStuck, ReplicaMismatch, RoleChanged
from ..sessions import Token
from ..wire import Comparison, RequestKind, SnapshotPiece, SnapshotReply, seal
from ._backlog import UNAPPLIED_MIN
from ._components import Components
from ._host import Host
from ._leadership import OutcomeResolver
from ._nursery import GroupNursery, Work
from ._object import hosted_object
from ._problems import Trouble, explain as explain_problem, find_trouble
from ._replay import ReplayCheck, replays_user_code
from ._scheduler import LARGE_LOADS_MAX
from ._status import GroupStatus, describe
from ._stepper import Stepper

if TYPE_CHECKING:
    from ..storage import GroupRecord, LogStorage, SnapshotReader
    from ._tracing import Tracing

MEMORY_STEP: Final = 4096
"""The log's memory use is reported to the node when it changes by this many bytes and by 1/8."""

KEPT_SECONDS: Final = 5.0
"""How long an empty group nursery may stay open. A busy replica soon needs it again."""


def _guarded(method: Callable[[Driver, int], None]) -> Callable[[Driver, int], None]:
    """Make a method a no-op once the replica has stopped, and stop the group if it raises."""

    @wraps(method)
    def guarded(driver: Driver, argument: int) -> None:
        if driver._is_running:
            try:
                method(driver, argument)
            except Exception as error:  # noqa: BLE001  # any error stops only this group
                driver._stop(error)

    return guarded


class Driver(Components):
    """A running replica, as its node sees it. Users get a `RaftGroup` instead.

    It runs the replica's `Components`, and implements `Ports` for its `Stepper`.
    """

    __slots__ = (
        *("_configuration", "_deadline", "_due_at", "_due_bytes", "_due_index", "_groups"),
        *("_is_holding", "_is_running", "_memory_high", "_memory_low", "_next_poll", "_nursery"),
        *("_replay", "_stepper", "_taken", "accepted", "apply", "next_sequence"),
    )

    def __init__(
        self,
        record: GroupRecord,
        durable: Durable,
        machine: StateMachine,
        log: LogStorage,
        *,
        config: GroupConfig,
        host: Host,
        tracing: Tracing | None = None,
    ) -> None:
        super().__init__(record, durable, machine, log, config, host, tracing, self, self._wake)
        key, core = self.key, self.core
        # The `Ports` methods that map directly to a method of a component.
        self.next_sequence: Final = host.next_sequence
        self.accepted, self.apply = self.proposals.add, self.applier.apply
        if tracing is not None:
            stages = tracing.stages(self.accepted, self.apply)
            self.accepted, self.apply = stages.accepted, stages.apply
        self._groups: trio.Nursery  # set by `start`
        self._nursery: GroupNursery | None = None
        self._is_running = self._is_holding = False
        self._stepper = Stepper(core, self)
        self._taken: Sequence[Event] = ()
        self._deadline = NEVER  # as last reported to the node
        # The log's memory use is reported when it leaves this range.
        self._memory_low, self._memory_high = -MEMORY_STEP, MEMORY_STEP
        # When `_work` is next due, by applied index, applied bytes and time.
        self._due_index = self._due_bytes = self._due_at = 0
        # Milliseconds from a fast-path step to `poll`, which computes the exact deadline. Such a
        # step never creates an earlier deadline. A follower on the fast path has none.
        self._next_poll = NEVER
        self._configuration = core.configuration
        self._replay: ReplayCheck | None = None
        hosted = hosted_object(machine)
        if hosted is not None and host.replay is not None and replays_user_code(machine):
            self._replay = hosted.replay = ReplayCheck(
                host.replay, key, machine, core, self.applier, durable
            )
        log.attach(self)

    # --- state ------------------------------------------------------------------------------------

    @property
    def config(self) -> GroupConfig:
        return self.core.config

    @property
    def is_leader(self) -> bool:
        return self.core.role is Role.LEADER

    @property
    def leader(self) -> NodeId | None:
        """The known leader, or None if there is none or it is unreachable."""
        return self.leadership.believed

    @property
    def outcomes(self) -> OutcomeResolver:
        """Determines the outcome of entries for which the result was lost."""
        return OutcomeResolver(self.core, self.applier)

    def status(self) -> GroupStatus:
        return describe(self, self.explain())

    def explain(self) -> str | None:
        """Return why the group is unavailable, or None if it is available."""
        problem = self.find_problem()
        return None if problem is None or problem.is_bearable else self.describe_problem(problem)

    def find_problem(self) -> Trouble | None:
        """Return the most severe problem that this replica knows of. Cheap enough to poll."""
        return find_trouble(self, self.host.now())

    def describe_problem(self, problem: Trouble) -> str:
        """Return one sentence that describes a problem and its remedy."""
        return explain_problem(self, problem, self.host.now())

    def members(self) -> Collection[NodeId]:
        """Return the node ids in this replica's latest configuration."""
        return self.core.configuration.members()

    def successors(self) -> list[NodeId]:
        """Return the live, caught-up voters that could take over. Empty on a follower."""
        return self.core.ready_voters(self.host.now())

    def lags(self) -> dict[NodeId, int]:
        """Return how many committed entries each member lacks. Empty unless this is the leader."""
        core = self.core.status()
        return {node_id: max(0, core.commit_index - match) for node_id, match in core.match.items()}

    def progress(self) -> tuple[Index, Index, Index]:
        """Return this replica's persisted index, commit index and applied index."""
        log = self.core.log
        return log.persisted_index, log.commit_index, self.applier.applied_index

    def leader_supports(self, level: int) -> bool:
        """Return whether the node that `submit` would forward to supports a feature level."""
        leader = self.leadership.leader
        return leader is not None and (self.host.level_of(leader) or 0) >= level

    async def code_versions(self) -> dict[NodeId, int | None]:
        """Return the newest class version that each member's code supports, or None if unknown."""
        return await self.host.code_versions(self.id)

    # --- input ------------------------------------------------------------------------------------

    def encode(self, command: Any) -> bytes:
        """Encode a command with the state machine's codec and check its size."""
        payload = self.codec.encode(command)
        if type(payload) is not bytes:
            raise WireError(
                f"the codec of group {self.id} encoded a command as {type(payload).__name__}: it"
                " must return bytes"
            )
        if len(payload) > self.core.config.entry_bytes_max:
            raise EntryTooLargeError(
                f"the command has {len(payload)} bytes; entry_bytes_max of group {self.id} on node"
                f" {self.host.node_id} is {self.config.entry_bytes_max}: split it"
            )
        return payload

    def submit(
        self, kind: RequestKind, payload: bytes, token: Token, *, forwarded: bool = False
    ) -> None:
        """Submit a request to the leader. `token` receives the result or the error.

        Args:
            forwarded: reject the request if this replica is not the leader, instead of forwarding.
        """
        self.requests.hand_over(kind, payload, token, forwarded=forwarded)

    def request_commit(self) -> None:
        """Ask the leader to report commits without waiting for its next node heartbeat, because a
        caller waits for this replica to apply entries. Covers the entries that it has now.
        """
        if (
            self._is_running
            and self.core.role is Role.FOLLOWER
            and self.leader_supports(COMMIT_REQUEST_LEVEL)
        ):
            self._stepper.request_commit()

    def receive_heartbeat(self, line: Message, now: Millis | None = None) -> None:
        """Handle this group's part of a node heartbeat.

        Args:
            now: the current time if the message may be handled inline, or None to queue it.
        """
        # Node heartbeats repeat a commit index until it is acknowledged.
        if type(line) is Committed and line.index <= self.core.commit_index:
            return
        if now is None or not self.take_at_once(line, now):
            self.inbox.put_line(line)

    async def receive_snapshot(self, piece: SnapshotPiece) -> None:
        """Handle one chunk of a snapshot. The node reads the next chunk after this returns."""
        await self.receiver.receive(piece)

    def receive_snapshot_reply(self, reply: SnapshotReply) -> None:
        self.sender.replied(reply)

    def receive_comparison(self, message: Comparison) -> None:
        """Handle a message of the divergence check (`DivergenceDetector`)."""
        self.agreement.hear(message)

    def peer_connected(self) -> None:
        """Handle a new connection to a watched peer.

        Callers may be waiting to forward to it, or it may have announced a higher feature level.
        """
        levels = self.requests.levels
        may_rise = levels is not None and levels.may_rise
        if self.leadership.waiting or self.leadership.next_retry != NEVER or may_rise:
            self.inbox.wake()

    def peer_changed(self, event: PeerDown | PeerUp) -> None:
        """Handle a watched peer going down or coming back."""
        if self.core.is_concerned(event):
            self.inbox.put_peer(event)

    # --- tasks ------------------------------------------------------------------------------------

    def start(self, groups: trio.Nursery) -> None:
        """Run the replica until `close`. Its nursery, when it needs one, is a child of `groups`."""
        self._groups, self._is_running = groups, True
        self.host.watch(self.id, self.core.watched())
        self.inbox.wake()

    def start_soon(self, work: Work, *arguments: Any, name: str = "") -> None:
        """Run `work` in the group's nursery, opening it if necessary. An error stops the group.

        Args:
            name: the task's name, after the group's prefix. Defaults to the name of `work`.
        """
        if self._nursery is None:
            self._nursery = GroupNursery(
                self._groups,
                self.id,
                poll_seconds=KEPT_SECONDS,
                on_idle=self._forget_nursery,
                on_cancel=self.close,
                on_error=self._fail,
            )
            if not self._is_running:
                self._nursery.cancel()
        name = name or getattr(work, "__qualname__", "task")
        self._nursery.start_soon(work, *arguments, name=name)

    def _forget_nursery(self) -> None:
        self._nursery = None

    async def stop(self) -> None:
        """Stop the replica and wait for its tasks to exit."""
        self.close()
        if self._nursery is not None:
            await self._nursery.wait_closed()

    def _wake(self) -> None:
        self.host.scheduler.wake(self.turn)

    # --- `WriteListener` --------------------------------------------------------------------------

    def space_changed(self, available: bool) -> None:
        self.inbox.space_changed(available)

    def storage_failed(self, error: Exception) -> None:
        self.inbox.storage_failed(error)

    def persisted(self, sequence: int) -> None:
        """Record that all writes up to `sequence` are durable. This is handled inline, without a
        step, if it only releases messages or the replica is on the fast path.
        """
        core, scheduler = self.core, self.host.scheduler
        has_time = core.is_steady or perf_counter() < scheduler.end
        if not has_time or not self._is_running:
            self.inbox.persisted(sequence)
            return
        try:
            if self._stepper.persisted(sequence, scheduler.now) and not self.inbox.is_filled:
                if core.is_steady and perf_counter() < scheduler.end:
                    self._stepper.finish()
                    self._end_inline(scheduler.now)
                else:
                    self.inbox.go_on()
        except Exception as error:  # noqa: BLE001  # any error stops only this group
            self._stop(error)

    # --- steps ------------------------------------------------------------------------------------

    @_guarded
    def tell_commits(self, now: Millis) -> None:
        """Add pending commit indexes to the next node heartbeat (see `Host.due_at_heartbeat`)."""
        if messages := self.core.tell_commits(now):
            self.send(messages)

    @_guarded
    def poll(self, now: Millis) -> None:
        """Handle the group's deadline. The node calls this when it expires.

        A busy leader's deadlines expire constantly and rarely require anything, so this schedules a
        step only if there is work.
        """
        # Queued messages take precedence over the timer, so they get a step first.
        has_turn = self.inbox.is_filled
        if self.core.is_steady and not has_turn:
            take(self.core, (), now)
            if now >= self.patience.next_poll:
                self.patience.poll(now)
            if self._stepper.has_more or not self.core.is_steady:
                self.inbox.wake()
        deadline = self._find_deadline()
        if deadline > now:
            self._set_deadline(deadline)
        elif has_turn and self.core.is_steady and self.core.role is Role.LEADER:
            self._due_at = 0  # the scheduled step handles it
            self._set_deadline(now + self.host.timing.heartbeat_interval)
        else:
            self._deadline = NEVER
            self.inbox.deadline_passed()

    def _set_deadline(self, deadline: Millis) -> None:
        self._deadline = deadline
        self.host.set_deadline(self.id, deadline)

    def _find_deadline(self) -> Millis:
        return min(
            self.core.deadline,
            self.backlog.deadline,
            NEVER if self._agreement is None else self._agreement.deadline,
            self.patience.next_poll,
            self.leadership.next_retry,
        )

    def take_at_once(self, message: Message, now: Millis) -> bool:
        """Handle a peer's message inline, if it takes the core's fast path or has no effect.

        Almost all messages of a busy group do. Return False if the message, and therefore all later
        ones, must go through the inbox.
        """
        core = self.core
        if self.inbox.is_filled:
            return False
        try:
            if not core.is_steady:
                return core.ignores(message)
            if not self._stepper.take(message, now):
                # The leader has checked the clock. If it stepped down, a step must report that.
                return False
            self._end_inline(now)
        except Exception as error:  # noqa: BLE001  # any error stops only this group
            self._stop(error)
        return True

    def _end_inline(self, now: Millis) -> None:
        """Finish up after an event that was handled inline."""
        if self.applier.queue:
            self.inbox.go_on()
        self._end_step(now)

    def turn(self, now: Millis) -> None:
        """Run one step. Called by the scheduler, so it must not raise. `_guarded` is inlined here
        for speed.
        """
        if self._is_running:
            try:
                self._step(now)
            except Exception as error:  # noqa: BLE001  # any error stops only this group
                self._stop(error)

    def _step(self, now: Millis) -> None:
        """Run one step, which may raise."""
        core, applier = self.core, self.applier
        self.host.counters.turns += 1
        wakes_parts, had_space = self.inbox.wakes_parts, core.has_space
        events = self.inbox.take()
        behind = core.log.last_index - applier.applied_index
        if self._is_holding or len(events) + behind > UNAPPLIED_MIN:
            events = self.backlog.admit(events, now)
            self._is_holding = self.backlog.held > 0
        self._taken = events
        self._stepper.step(events, now)
        self._taken = ()  # the core now owns the tokens of all requests
        if wakes_parts or not core.is_steady:  # the slow path may have advanced a deadline
            self._due_at = 0
        self._stepper.finish()
        if applier.queue or not self._due_at:
            applier.work(self)
        if had_space and not core.has_space:
            self.patience.disk_filled()
        self._end_step(now)

    def _end_step(self, now: Millis) -> None:
        """Finish a step.

        After most steps of a busy group there is nothing to do, so this touches as few objects as
        possible. With hundreds of groups, each one is a cache miss.
        """
        core, applier = self.core, self.applier
        applying, log, applied = core.applying, core.log, applier.applied_index
        if applied > applying.applied_index:
            self._stepper.applied(applied, now)
            if self._replay is not None:
                self._replay.applied()
        if (
            now >= self._due_at
            or applied >= self._due_index
            or applier.applied_bytes >= self._due_bytes
            or not core.is_steady
        ):
            self._work(now)
            self._set_deadline(self._find_deadline())
        elif self._deadline > now + self._next_poll:
            self._set_deadline(now + self._next_poll)
        if core.has_commit_to_tell:
            self.host.due_at_heartbeat.add(self.id)
        if log.last_index > log.commit_index and (applier.parking or applier.waiting):
            self.request_commit()
        if not self._memory_low < log.memory_bytes < self._memory_high:
            self._report_memory()
        if (
            core.messages or applying.handed_index < log.commit_index or not core.is_steady
        ) and self._stepper.has_more:
            self.inbox.go_on()
        if self._is_holding and self.backlog.has_next:
            self.inbox.go_on()

    def _report_memory(self) -> None:
        """Report the log's memory use to the node."""
        memory = self.core.log.memory_bytes
        step = max(MEMORY_STEP, memory // 8)
        self._memory_low, self._memory_high = memory - step, memory + step
        self.host.set_log_memory(self.id, memory)

    def _work(self, now: Millis) -> None:
        """Poll each component for work that is due."""
        host, core, applier, taker = self.host, self.core, self.applier, self.taker
        if applier.is_walking and core.role is Role.LEADER:
            self._stepper.applied(applier.applied_index, now)  # restarts the stall timer
        if (
            taker.has_work
            or applier.applied_index >= taker.due_index
            or applier.applied_bytes >= taker.due_bytes
        ):
            taker.work()
        self._due_index, self._due_bytes = taker.due_index, taker.due_bytes
        self._due_at = NEVER
        if (levels := self.requests.levels) is not None and levels.may_rise:
            if levels.is_known:
                levels.propose()
            else:
                self._due_index = applier.applied_index + 1
        if (agreement := self._agreement) is not None:
            if (
                agreement.has_work
                or now >= agreement.deadline
                or applier.uses >= agreement.due_uses
            ):
                agreement.work(now)
            self._due_at = agreement.deadline
            if agreement.due_uses != NEVER:
                self._due_index = applier.applied_index + 1
        if self.state_check is not None and self.state_check.is_armed:
            self.state_check.work()
        if not core.has_place and core.is_removed and (self.proposals or applier.waiting):
            # No leader replicates to this replica any more, but its uncommitted entries may still
            # be committed elsewhere.
            reason = f"node {host.node_id} was removed from group {self.id} during the request"
            self.proposals.abandon_from(core.commit_index + 1, reason)
            applier.abandon_from(core.commit_index + 1, NotLeaderError(None, reason))
        self._next_poll = (
            min(host.timing.election_timeout // 2, self.patience.interval)
            if core.role is Role.LEADER
            else NEVER
        )
        if core.configuration is not self._configuration:
            self._configuration = core.configuration
            host.watch(self.id, core.watched())
        self.patience.poll(now)
        if self.leadership.next_retry != NEVER:
            self.retries.poll(now)
        if self.leadership.waiting or self.leadership.next_retry != NEVER:
            self._due_at = 0
        else:
            self._due_at = min(self._due_at, self.patience.next_poll)

    def work_at_next_entry(self) -> None:
        """Poll the components when the next entry is applied, even on the fast path."""
        self._due_index = min(self._due_index, self.applier.applied_index + 1)

    async def open_snapshot(self, at: EntryId) -> SnapshotReader:
        """Open a snapshot file for a backup.

        Raises:
            StorageError: ``missing`` if a newer snapshot has replaced it, or ``io``.
        """
        return await self.log.snapshots.open(at)

    # --- stopping ---------------------------------------------------------------------------------

    def _stop(self, error: Exception) -> None:
        """Stop this group because a step raised `error`."""
        self._fail(error)
        self.close()

    def _fail(self, error: Exception) -> None:
        self.failure = error
        self.host.counters.groups_failed += 1
        self.host.announcer.announce(GroupFailed(self.id, error))

    def close(self) -> None:
        """Stop the replica: fail all current and future calls, and cancel its tasks. Peers stop
        relying on it immediately. Idempotent.
        """
        if not self._is_running:
            return
        self._is_running = self.core.is_steady = False
        if self._nursery is not None:
            self._nursery.cancel()
        self.leadership.stop()
        self.host.group_stopped(self.key)
        reason = f"group {self.id} has stopped on node {self.host.node_id}"
        if self.failure is not None:
            reason = f"{reason}: {explain(self.failure)}"
        self._fail_requests(OutcomeUnknownError(reason))
        stopped = self.stopped_error()
        for part in (self.applier, self.taker, self.backlog):
            part.close(stopped)
        if self._replay is not None:
            self._replay.close()
        if self._receiver is not None:
            self._receiver.close()
        if self.state_check is not None:
            self.state_check.close()
        if self.leadership.next_retry != NEVER:
            self.retries.release_all()
        self.inbox.refuse_rest(stopped)
        self.proposals.abandon_from(0, reason)

    def prepare_final_snapshot(self) -> bool:
        """Whether this stopped replica has commands to replay, and a state that is safe to keep
        instead. Its tasks must have exited. Completes the replay record.
        """
        applier, check = self.applier, self.state_check
        if self.failure is not None or applier.halted is not None or applier.is_restoring:
            return False
        # A replay undoes what a query has changed, and a snapshot would preserve it. A state on
        # which no majority agrees is kept, because the operator may choose it.
        if check is not None and (check.changed_by or check.changed_near):
            return False
        snapshot = self.core.snapshot.index
        if not applier.finish_stopped() or applier.applied_index <= snapshot:
            return False
        if self._replay is None:
            return self.taker.has_new_payloads
        self._replay.close()
        return self._replay.has_run_after(snapshot)

    def _fail_requests(self, error: Exception) -> None:
        """Fail the requests held by the core or by the last step.

        If a step failed midway, it is unknown how far its requests got.
        """
        asked = [event.token for event in self._taken if isinstance(event, Request)]
        readers = [
            token for event in self._taken if isinstance(event, Read) for token in event.tokens
        ]
        # A token may be in both places, and must be failed only once.
        for token in {
            id(token): token for token in [*asked, *readers, *self.core.waiting()]
        }.values():
            token.fail(error)

    # --- `Ports` ----------------------------------------------------------------------------------

    def answered(self, token: Token, value: Any) -> None:
        token.succeed(value)

    def refused(self, token: Token, error: Exception) -> None:
        if isinstance(error, ChangeRefusedError) and error.kind == "learner_silent":
            error = ChangeRefusedError(error.kind, self.why_learner_stopped() or str(error))
        token.fail(error)

    def send(self, messages: Sequence[Message]) -> None:
        if self.host.older_nodes and (levels := self.requests.levels) is not None:
            messages = [each for each in messages if not levels.is_barred(each.target.node_id)]
        self.host.send(self.key, messages)

    def restore(self, at: EntryId) -> None:
        self.applier.restore(at)
        if self._replay is not None:
            self._replay.restart(at)

    def write(
        self,
        sequence: int,
        hard_state: HardState | None,
        entries: Sequence[Entry],
        install: InstallSnapshot | None = None,
        me: Member | None = None,
    ) -> None:
        for entry in entries:
            if not entry.record:
                seal(self.key, entry)
        self.log.write(sequence, hard_state, entries, install, me)
        self.host.written.add(self.id)

    def compact(self, compaction: Compaction) -> None:
        self.log.compact(compaction)

    def load(self, load: LoadEntries) -> tuple[Entry, ...] | None:
        entries = self.log.read_at_once(load)
        if entries is None:
            self.start_soon(self._load, load, name="load entries")
        else:
            self.host.counters.entries_loaded += len(entries)
        return entries

    async def _load(self, load: LoadEntries) -> None:
        try:
            entries = await self._read(load)
        except Exception as error:  # noqa: BLE001  # a log error, or no thread could start
            self.inbox.storage_failed(error)
        else:
            self.host.counters.entries_loaded += len(entries)
            self.inbox.put_completion(EntriesLoaded(load, entries))

    async def _read(self, load: LoadEntries) -> tuple[Entry, ...]:
        """Read the entries of `load`, or only its first append if other large loads are running."""
        scheduler, config = self.host.scheduler, self.core.config
        if load.reader is None or load.bytes_max <= config.append_bytes_max:
            return await self.log.read(load)
        if scheduler.large_loads >= LARGE_LOADS_MAX:
            last = min(load.last, load.first + config.append_entries_max - 1)
            return await self.log.read(
                LoadEntries(load.reader, load.first, last, config.append_bytes_max)
            )
        scheduler.large_loads += 1
        try:
            return await self.log.read(load)
        finally:
            scheduler.large_loads -= 1

    def send_snapshot(self, request: SendSnapshot) -> None:
        self.sender.send(request)

    def snapshot_decided(self, message: InstallSnapshot, *, installed: bool) -> None:
        self.receiver.stepped(message, installed=installed)
        if installed:
            self.taker.saved(message.at)

    def machine_stuck(self, relief: Relief) -> None:
        seconds = (self.host.now() - relief.since) / 1000
        self.host.announcer.announce(MachineStuck(self.id, seconds, relief.target))

    def mismatched(self, mismatch: Mismatch) -> None:
        event = ReplicaMismatch(self.id, mismatch.node_id, mismatch.text)
        self.host.announcer.announce_rarely(event)

    def role_changed(self, change: RoleChange) -> None:
        host = self.host
        host.watch(self.id, self.core.watched())
        if change.role is Role.LEADER:
            host.counters.elections += 1
        self.leadership.changed(change)
        if change.role is Role.LEADER or self._agreement is not None:
            self.agreement.has_work = True
        if change.leader is not None and self._retries is not None:
            self._retries.leader_changed()
        host.announcer.announce(RoleChanged(self.id, change.role, change.term, change.leader))
