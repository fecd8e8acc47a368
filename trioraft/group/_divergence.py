"""Detects replicas whose state has diverged, and repairs them.

Replicas diverge if a command is nondeterministic, a query mutates the state, or the application
modifies the state on one node. Raft cannot see this, because the logs stay equal, so replicas
periodically compare digests of their state (`StateMachine.digest`).

The leader runs each comparison *round* (`DivergenceDetector`):

1. It announces the last entry of its log. No member can be past that entry when the message
   arrives, because committing a later one takes a round trip. A round writes nothing to the log.
2. Each member, including the leader, takes a digest when exactly that entry is applied. The hashing
   runs in a worker thread.
3. The leader compares the digests by name (`judge`). A name that only some replicas have, such as
   an attribute added by an upgrade, is not a difference.
4. A replica that differs from an agreeing majority of voters has diverged ("astray" in
   identifiers). It is notified, emits an event and repairs itself. If no majority agrees, the state
   machine is nondeterministic: an event is emitted and nothing stops. An operator can then have the
   followers adopt the leader's state (`ReplicaRepair.adopt`).

Repair (`ReplicaRepair`):

1. The replica *halts* its state machine, which then serves no commands or queries. It still votes
   and stores the log. If it is the leader, it transfers leadership to an agreeing voter. It
   campaigns only if no other voter does for a long time, since it may have the only complete log.
2. It requests a snapshot from the leader that covers its applied index, so that index never moves
   back. It then restores the snapshot like any follower that has fallen behind.
3. The snapshot is also installed in the log on disk, so a restart does not use an older local
   snapshot of the diverged state.

Rules:

- Messages may be lost. The leader repeats its request for missing digests while a round is open. A
  member that is already past the entry reports that and takes part in the next round. A lost
  snapshot request or transfer is retried with the current leader.
- A group whose state machine is unused since the last round has no timer and costs nothing, unless
  a diverged replica is on a live node.
- All groups that a node leads together spend about 1 % of its time on comparisons
  (`ComparisonPace`), and block the event loop for about 0.1 %. A round starts at least one second
  after a use, and later if recent rounds found differences.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final

import attrs
import trio

from .._errors import GroupStoppedError, RaftError, ReplicaDiffersError, StorageError
from .._machine import Digest
from .._types import NEVER, EntryId, Index, Member, Millis, NodeId, Term
from ..core import Role, StateWanted, TransferLeadership, WentAstray
from ..observe import DigestFailed, ReplicaDiffers, ReplicaHealed, ReplicasDisagree
from ..sessions import Waiter
from ..wire import Comparison, ComparisonStep
from ._context import Shared
from ._views import IndexPassedError, ViewRequest
from .snapshots._restoring import MadeDigest, is_compared, run_in_thread, supports_snapshots
from .snapshots._taking import HANGING_SECONDS, LimiterSlot, SnapshotTaker, Verdict, condense, judge

# The first and the longest interval between snapshot requests, in election timeouts.
_RETRY_MIN: Final = 2
_RETRY_MAX: Final = 64


@attrs.define(eq=False)
class _Choice:
    """An operator's choice of the state of the leader of one term."""

    leader: NodeId
    term: Term
    is_withdrawn: bool = False


class ReplicaRepair:
    """Replaces a diverged replica's state with the majority's. Implements both the diverged
    replica's side and the leader's.
    """

    def __init__(self, shared: Shared, taker: SnapshotTaker) -> None:
        self._key, self._machine, self._core = shared.key, shared.machine, shared.core
        self._applier, self._host, self._inbox = shared.applier, shared.host, shared.inbox
        self._taker, self._tasks = taker, shared.tasks
        self.is_supported: Final = supports_snapshots(shared.machine)
        self.difference: ReplicaDiffers | None = None
        """How this replica differs from the majority, or None."""
        self._digests: dict[str, bytes]  # this and the next one are set by `begin`
        self._agreeing: list[NodeId]
        self.deadline: Millis = NEVER
        """When `work` must next be called, even without an event."""
        self._interval = _RETRY_MIN
        self._served: tuple[Member, ...] = ()
        self.choice: _Choice | None = None
        """Set if this replica is halted for `adopt`, and not because a majority differs."""
        self._healed: ReplicaDiffers | None = None  # the last difference that was repaired

    # --- the diverged replica ---------------------------------------------------------------------

    def begin(
        self, difference: ReplicaDiffers, digests: Mapping[str, bytes], agreeing: Collection[NodeId]
    ) -> None:
        """Halt this replica, which has diverged.

        Args:
            digests: the majority's digests of the differing parts.
            agreeing: the voters known to belong to the majority.
        """
        self.difference, self._digests = difference, dict(digests)
        self._agreeing = sorted(set(agreeing) - {self._core.me.node_id})
        self.deadline, self._interval = 0, _RETRY_MIN
        text = (
            f"this node's replica of group {self._key.group_id} differs from the majority, and"
            " serves no requests until"
        )
        ending = (
            "it has been repaired"
            if self.is_supported
            else f"the node is restarted: {type(self._machine).__name__} has no restore()"
        )
        self._applier.halt(ReplicaDiffersError(f"{text} {ending}"))

    async def adopt(
        self, choice: _Choice, difference: ReplicaDiffers, digests: Mapping[str, bytes]
    ) -> bool:
        """Repair this replica from one leader only, and return whether that has succeeded.

        The next leader may have a state that the operator has rejected, and restoring that could
        give it a majority. So if the leader changes, this replica resumes with its own state.

        *Cancellation:* it resumes too, unless the snapshot is already installed.
        """
        if self.difference is None and self._holds(choice):
            self.begin(difference, digests, ())
            self.choice = choice
        awaited = self.difference  # a new majority may have started the repair already
        if awaited is None or not self._holds(choice):
            await trio.lowlevel.checkpoint()
            return False
        try:
            while self.difference is awaited and not self._applier.is_closed():
                self._inbox.wake()
                await trio.sleep(self._host.timing.heartbeat_interval / 1000)
        finally:
            choice.is_withdrawn = True
            self._inbox.wake()
        return self._healed is awaited

    def _holds(self, choice: _Choice) -> bool:
        core = self._core
        return not choice.is_withdrawn and (core.leader, core.term) == (choice.leader, choice.term)

    def work(self, now: Millis) -> None:
        """Advance the repair of this replica."""
        if self.difference is None:
            return
        core = self._core
        if self._applier.halted is None:
            healed = ReplicaHealed(self._key.group_id, core.snapshot)
            self._healed = self.difference
            self.difference, self.choice, self.deadline = None, None, NEVER
            self._host.announcer.announce(healed)
            if core.leader is not None and core.role is not Role.LEADER:
                leader = core.configuration.member(core.leader)
                self._host.send_comparison(
                    self._key, Comparison(core.me, leader, ComparisonStep.HEALED, core.snapshot)
                )
        elif self.choice is not None and not self._holds(self.choice):
            self.deadline = NEVER
            if not (core.applying.is_restoring or self._applier.is_restoring):
                self.difference = self.choice = None
                core.step(WentAstray(is_withdrawn=True), now)
                self._applier.resume()
        elif now >= self.deadline:
            core.step(WentAstray(), now)
            self._ask(now)

    def _ask(self, now: Millis) -> None:
        """Transfer leadership if this is the leader, or else request a snapshot from the leader."""
        core = self._core
        self.deadline = now + self._interval * self._host.timing.election_timeout
        if core.role is Role.LEADER:
            target = self._host.random.choice(self._agreeing) if self._agreeing else None
            # The result is not awaited, since the next attempt does not depend on it.
            self._inbox.put_request(TransferLeadership(Waiter(), target))
        elif core.leader is not None and self._applier.is_idle and not self._taker.is_writing:
            self._interval = min(2 * self._interval, _RETRY_MAX)
            if self.is_supported:
                self._host.send_comparison(
                    self._key, self._want(core.configuration.member(core.leader))
                )
        else:
            self.deadline = now + self._host.timing.heartbeat_interval

    def _want(self, leader: Member) -> Comparison:
        index = self._applier.applied_index
        agreed = 0 if self.difference is None else self.difference.agreed
        at = EntryId(self._core.term_at(index), index)
        return Comparison(self._core.me, leader, ComparisonStep.WANT, at, agreed, self._digests)

    # --- the leader -------------------------------------------------------------------------------

    def wanted(self, message: Comparison) -> None:
        """Handle a diverged member's request for a snapshot that covers `message.at`."""
        if message.source not in self._served:
            self._served += (message.source,)
            self._tasks.start_soon(
                self._serve, message.source, message.at.index, name="repair replica"
            )

    async def _serve(self, member: Member, index: Index) -> None:
        """Take a snapshot that covers `index`, and have the core send it to `member`."""
        try:
            await self._applier.wait_applied(index)
            await self._taker.take()
        except RaftError:
            return  # the member will retry
        finally:
            self._served = tuple(each for each in self._served if each != member)
        self._inbox.put_completion(StateWanted(member))


_OVERHEAD_SECONDS: Final = 0.002
"""The approximate fixed cost of a comparison, for messages, steps and a thread."""

_LOOP_WEIGHT: Final = 10
"""Time that blocks commands or the event loop weighs this much more than time in a thread."""

_PAUSE_MIN: Final = 1_000
_PAUSE_MAX: Final = 60_000
"""The shortest and longest delay from a use of the state machine to the next round, in
milliseconds. The delay grows when rounds find differences.
"""

_REPEAT: Final = 60_000
"""A disagreement is reported at most once in this many milliseconds."""

# In election timeouts.
_RESEND_AFTER: Final = 2
"""When the leader repeats its request to members that have not responded."""
_ROUND_TIMEOUT: Final = 60
"""When a round ends without the digests of live but lagging members."""


# --- detection ------------------------------------------------------------------------------------


@attrs.define(eq=False)
class _DigestRequest:
    """A pending request for this replica's digests."""

    asked: Comparison
    view: ViewRequest
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)


@attrs.define(eq=False)
class _Round:
    """A comparison that this replica runs as the leader."""

    at: EntryId
    until: Millis
    ask_again_at: Millis = 0
    answers: dict[Member, Comparison] = attrs.Factory(dict)
    has_news: bool = False
    verdict: Verdict | None = None

    @property
    def is_judged(self) -> bool:
        return self.verdict is not None

    @property
    def states(self) -> dict[NodeId, dict[str, bytes]]:
        """The digests of the replicas that have sent any."""
        return {member.node_id: e.digests for member, e in self.answers.items() if e.digests}


class DivergenceDetector:
    """Compares the replicas of a group, and passes a local divergence to `ReplicaRepair`."""

    def __init__(self, shared: Shared, repair: ReplicaRepair) -> None:
        self._key, self._machine, self._core = shared.key, shared.machine, shared.core
        self._applier, self._log = shared.applier, shared.log
        self._host, self._inbox, self._tasks = shared.host, shared.inbox, shared.tasks
        self._repair = repair
        self._is_supported = is_compared(shared.machine)
        self._request: _DigestRequest | None = None
        # The entry of the last digest that this replica sent for its current state.
        self._answered: EntryId | None = None
        self._agreed: dict[Member, Index] = {}
        self._seconds = _OVERHEAD_SECONDS  # the local cost of the last comparison
        self._compared_uses = 0  # `Applier.uses` at the last digest
        # Leader state.
        self._round: _Round | None = None
        self._pause = _PAUSE_MIN
        self._due = NEVER
        self._disagreement_reported_at: Millis = -_REPEAT
        self._diverged_nodes: dict[NodeId, ReplicaDiffers] = {}
        self.has_work = True
        """Whether the next step must call `work`."""
        self.due_uses = 0
        """`work` must be called when `Applier.uses` reaches this."""
        self.deadline: Millis = NEVER
        """When `work` must next be called even without an event, or NEVER."""
        self.disagreement: ReplicasDisagree | None = None
        """How the replicas differ if no majority agrees, or None."""

    @property
    def astray(self) -> dict[NodeId, ReplicaDiffers]:
        """The diverged replicas. The leader knows all of them, and a follower only itself."""
        own = self._repair.difference
        return self._diverged_nodes if own is None else {**self._diverged_nodes, own.node_id: own}

    def work(self, now: Millis) -> None:
        """Start a round if one is due, and evaluate responses. Called after applying entries, as
        requested by `has_work`, `deadline` and `due_uses`.
        """
        # Poll, because no event signals that a diverged replica's node is live again, or that a
        # choice has ended.
        self.has_work = bool(self._diverged_nodes) or self._repair.choice is not None
        self._repair.work(now)
        if self._is_supported:
            self._compare(now)
        is_open = self._round is not None and not self._round.is_judged
        next_poll = self._round.ask_again_at if self._round is not None and is_open else self._due
        self.deadline = min(next_poll, self._repair.deadline)
        # A leader schedules the next round after a use. A halted replica is repaired once it has
        # restored a snapshot, which also counts as a use.
        is_idle = self._due == NEVER and not is_open
        awaits_use = is_idle and self._is_supported and self._core.role is Role.LEADER
        is_halted = self._repair.difference is not None
        self.due_uses = self._applier.uses + 1 if awaits_use or is_halted else NEVER

    def _work_again(self) -> None:
        self.has_work = True
        self._inbox.wake()

    def _compare(self, now: Millis) -> None:
        if self._core.role is Role.LEADER and self._applier.halted is None:
            self._lead(now)
        elif self._round is not None or self._due != NEVER or self._diverged_nodes:
            self._round, self._due = None, NEVER
            self._diverged_nodes.clear()

    def hear(self, message: Comparison) -> None:
        """Handle a message from a member, possibly this one. Drop it if it is misaddressed."""
        core = self._core
        if message.target != core.me or not core.is_counted(message.source):
            return
        match message.step:
            case ComparisonStep.ASK:
                self._asked(message)
            case ComparisonStep.DIGEST if self._round is not None and self._round.at == message.at:
                self._round.answers[message.source] = message
                self._round.has_news = True
                self._work_again()
            # Accept this only if it refers to the current state, not to a digest from before a
            # restart or a repair.
            case ComparisonStep.ASTRAY if (
                self._answered == message.at and self._applier.halted is None
            ):
                difference = self._difference(
                    message.target, message.at, message.agreed, message.digests
                )
                self._report(difference)
                self._diverged(difference, message.digests, ())
            case ComparisonStep.WANT if core.role is Role.LEADER and self._applier.halted is None:
                difference = self._difference(
                    message.source, message.at, message.agreed, message.digests
                )
                if difference.node_id not in self._diverged_nodes:
                    self._diverged_nodes[difference.node_id] = difference
                    self._report(difference)  # a former leader detected it
                self._repair.wanted(message)
                self._work_again()
            case ComparisonStep.HEALED:
                self._diverged_nodes.pop(message.source.node_id, None)

    def _send(
        self,
        step: ComparisonStep,
        to: Member,
        at: EntryId,
        agreed: Index,
        digests: Mapping[str, bytes] | None = None,
    ) -> None:
        message = Comparison(self._core.me, to, step, at, agreed, dict(digests or {}))
        if to == self._core.me:
            self.hear(message)
        else:
            self._host.send_comparison(self._key, message)

    def _report(self, found: ReplicaDiffers | ReplicasDisagree) -> None:
        """Emit the event for a difference, and record it on disk."""
        self._host.announcer.announce(found)
        self._tasks.start_soon(self._note, found, name="record divergence")

    async def _note(self, found: ReplicaDiffers | ReplicasDisagree) -> None:
        """Record a difference in the group's directory, for later diagnosis."""
        with contextlib.suppress(StorageError):  # already reported, and will be detected again
            await self._log.snapshots.note_difference(str(found))

    # --- for an operator --------------------------------------------------------------------------

    @property
    def can_repair(self) -> bool:
        """Whether the state machine can be compared and restored."""
        return self._is_supported and self._repair.is_supported

    def describe(self) -> str | None:
        """Return the known difference, with the remedy if it needs an operator."""
        if self.disagreement is None:
            return next(map(str, self.astray.values()), None)
        if not self.can_repair:
            return str(self.disagreement)
        return (
            f"{self.disagreement}. Fix the cause, and then choose whose state to keep:"
            f" `trioraft repair {self._key.group_id} --keep NODE`"
        )

    async def compare_now(self) -> tuple[Verdict, dict[NodeId, dict[str, bytes]]] | None:
        """Run a round after any open one. Return its verdict and the digests, or None unless this
        replica leads throughout.
        """
        core, term, mine = self._core, self._core.term, None
        await trio.lowlevel.checkpoint()
        while mine is None or mine.verdict is None:
            is_running = self._applier.halted is None and not self._applier.is_closed()
            if (core.role, core.term) != (Role.LEADER, term) or not (
                is_running and self.can_repair
            ):
                return None
            if self._round is None or self._round.is_judged:
                mine = self._begin_round(self._host.now())
                self._work_again()
            await trio.sleep(self._host.timing.heartbeat_interval / 1000)
        return mine.verdict, mine.states

    async def adopt(self, leader: NodeId, term: Term, digests: Mapping[str, bytes]) -> bool:
        """See `ReplicaRepair.adopt`. `digests` are the leader's, of the differing parts."""
        me, at = self._core.me, self._answered or self._core.log.last
        difference = self._difference(me, at, self._agreed.get(me, 0), digests)
        self._answered, self.has_work = None, True
        if is_adopted := await self._repair.adopt(_Choice(leader, term), difference, digests):
            self.disagreement = None  # from when this replica was the leader
        return is_adopted

    # --- as a member ------------------------------------------------------------------------------

    def _asked(self, message: Comparison) -> None:
        """Handle the leader's request: take a digest when the requested entry is applied."""
        self._know_agreed(message.agreed)
        request = self._request
        if not self._is_supported or self._applier.halted is not None:
            self._send(ComparisonStep.DIGEST, message.source, message.at, 0)
        elif request is None or request.asked.at != message.at:
            if request is not None:
                # That request came from an earlier leader, and its entry may never commit.
                request.scope.cancel()
                self._applier.views.forget(request.view)
            view = self._applier.views.request(
                partial(self._reached, message.at),
                self._begin_digest,
                at=message.at.index,
                copies=True,
            )
            self._request = _DigestRequest(message, view)
            self._tasks.start_soon(self._digest, self._request, name="compute digest")

    def _know_agreed(self, index: Index) -> None:
        """Record that this replica agreed with the majority at `index`."""
        me = self._core.me
        self._agreed[me] = max(self._agreed.get(me, 0), index)
        if self.disagreement is not None and index >= self.disagreement.differed:
            self.disagreement = None

    def _reached(self, at: EntryId, index: Index) -> None:
        """Check that the applied entry is the one that the leader requested.

        Raises:
            IndexPassedError: it is a different entry.
        """
        if self._core.term_at(index) != at.term:
            # Another leader has overwritten the requested entry.
            raise IndexPassedError
        self._compared_uses = self._applier.uses

    def _begin_digest(self) -> tuple[MadeDigest, float]:
        """Call the state machine's `digest`, and return its result and the CPU seconds that it
        took. Runs between two commands, in their thread.
        """
        began = time.thread_time()
        return type(self._machine).digest(self._machine), time.thread_time() - began

    async def _digest(self, request: _DigestRequest) -> None:
        """Wait for the requested digest and send it."""
        digests: dict[str, bytes] = {}
        with request.scope:
            try:
                _, (digest, seconds) = await request.view.waiter.wait()
                if digest is None:
                    self._is_supported, self._round, self._due = False, None, NEVER
                else:
                    digests = await self._finish_digest(digest, seconds, request.asked.at.index)
            except (IndexPassedError, GroupStoppedError):
                pass  # the state at that index is not available
            except Exception as error:  # noqa: BLE001  # user code must not stop the group
                self._failed(error)
            finally:
                self._applier.views.forget(request.view)
        if self._request is request:
            self._request = None
            self._answered = request.asked.at
            self._send(
                ComparisonStep.DIGEST,
                request.asked.source,
                self._answered,
                self._agreed.get(self._core.me, 0),
                digests,
            )

    async def _finish_digest(
        self, digest: Digest | Callable[[], Digest], seconds: float, at: Index
    ) -> dict[str, bytes]:
        """Do the expensive part of a digest in a worker thread."""

        def finish() -> tuple[dict[str, bytes], float]:
            began = time.thread_time()
            return condense(digest, at), time.thread_time() - began

        async with LimiterSlot(self._host.comparison_pace.places) as slot:
            digests, more_seconds = await run_in_thread(
                finish,
                patience=self._host.apply_threads.patience,
                hanging_seconds=HANGING_SECONDS,
                on_hanging=slot.release,
            )
        self._seconds = _OVERHEAD_SECONDS + _LOOP_WEIGHT * seconds + more_seconds
        return digests

    def _failed(self, error: Exception) -> None:
        self._host.announcer.announce_rarely(DigestFailed(self._key.group_id, error))

    def _diverged(
        self, difference: ReplicaDiffers, digests: Mapping[str, bytes], agreeing: Collection[NodeId]
    ) -> None:
        self._answered = None
        self._repair.begin(difference, digests, agreeing)
        self._work_again()

    def _difference(
        self, member: Member, at: EntryId, agreed: Index, digests: Iterable[str]
    ) -> ReplicaDiffers:
        return ReplicaDiffers(
            self._key.group_id, member.node_id, tuple(sorted(digests)), agreed, at.index
        )

    # --- as the leader ----------------------------------------------------------------------------

    def _lead(self, now: Millis) -> None:
        """Start a round if one is due, or advance the open one."""
        current = self._round
        if current is not None and (current.has_news or not current.is_judged):
            if current.has_news or now >= current.ask_again_at:
                self._check_responses(current, now)
        elif self._due == NEVER:
            if (
                self._applier.uses != self._compared_uses or self._is_any_diverged_live(now)
            ) and len(self._core.configuration.members()) > 1:
                self._due = self._host.comparison_pace.book(now, now + self._pause, self._seconds)
        elif now >= self._due:
            self._begin_round(now)

    def _begin_round(self, now: Millis) -> _Round:
        self._due = NEVER
        current = self._round = _Round(
            self._core.log.last, now + _ROUND_TIMEOUT * self._host.timing.election_timeout
        )
        self._ask(current, self._members(), now)
        return current

    def _members(self) -> list[Member]:
        return [self._core.me, *self._core.other_members()]

    def _ask(self, current: _Round, members: Iterable[Member], now: Millis) -> None:
        current.ask_again_at = now + _RESEND_AFTER * self._host.timing.election_timeout
        for member in members:
            self._send(ComparisonStep.ASK, member, current.at, self._agreed.get(member, 0))

    def _check_responses(self, current: _Round, now: Millis) -> None:
        """Evaluate the round once all live members have responded or it has timed out. Until then,
        repeat the request periodically.
        """
        current.has_news = False
        owing = [
            member
            for member in self._members()
            if member not in current.answers and self._is_live(member, now)
        ]
        if not owing or current.is_judged or now >= current.until:
            self._judge(current, now)
            self._work_again()  # the state may have changed since the digests were taken
            if not owing:
                self._round = None  # no more responses are expected
        elif now >= current.ask_again_at:
            self._ask(current, owing, now)

    def _is_live(self, member: Member, now: Millis) -> bool:
        return member == self._core.me or now < self._host.liveness.get(member.node_id, 0)

    def _is_any_diverged_live(self, now: Millis) -> bool:
        """Whether a diverged replica is on a live node, where it may have been repaired or
        restarted. One on a node that is down needs no comparison yet.
        """
        return any(now < self._host.liveness.get(node_id, 0) for node_id in self._diverged_nodes)

    def _judge(self, current: _Round, now: Millis) -> None:
        """Compare the digests of a round, and notify the diverged members."""
        members = {member.node_id: member for member in current.answers}
        agreed = {
            member: max(self._agreed.get(member, 0), answer.agreed)
            for member, answer in current.answers.items()
        }
        verdict = current.verdict = judge(self._core.configuration, current.states)
        for node_id in verdict.agreeing:
            self._agreed[members[node_id]] = current.at.index
            self._diverged_nodes.pop(node_id, None)
        if self._core.me.node_id in verdict.agreeing:
            self._know_agreed(current.at.index)
        for node_id, digests in verdict.astray.items():
            member = members[node_id]
            if node_id not in self._diverged_nodes:
                self._diverged_nodes[node_id] = self._difference(
                    member, current.at, agreed[member], digests
                )
                self._report(self._diverged_nodes[node_id])
            if member == self._core.me:
                self._diverged(
                    self._diverged_nodes[node_id],
                    digests,
                    verdict.agreeing & self._core.configuration.voters,
                )
            else:
                self._send(ComparisonStep.ASTRAY, member, current.at, agreed[member], digests)
        if verdict.disputed:
            since = min(
                agreed[member] for member, answer in current.answers.items() if answer.digests
            )
            self.disagreement = ReplicasDisagree(
                self._key.group_id, verdict.disputed, since, current.at.index
            )
            if now >= self._disagreement_reported_at + _REPEAT:
                self._disagreement_reported_at = now
                self._report(self.disagreement)
        for node_id in self._diverged_nodes.keys() - set(self._core.configuration.members()):
            del self._diverged_nodes[node_id]
        has_found = bool(verdict.astray or verdict.disputed) or self._is_any_diverged_live(now)
        self._pause = (
            min(4 * self._pause, _PAUSE_MAX) if has_found else max(self._pause // 2, _PAUSE_MIN)
        )
