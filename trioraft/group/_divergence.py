"""Notices replicas whose states differ, and heals them.

All replicas of a group apply the same commands in the same order, so their states are equal. They
differ only if a body is not deterministic, a query writes, or the application sets an attribute on
one node. The protocol does not see this, because the logs are equal all the same. So the states are
compared now and then, by digests (`StateMachine.digest`).

**One comparison is a round**, which the leader begins (`Agreement`):

1. The leader names the last entry of its log. No member can have gone beyond that entry when the
   message arrives: a later entry takes a round trip of its own to be committed. Nothing is written
   for a round.
2. Each member, the leader included, digests its state when exactly that entry is applied, between
   two commands. The part that takes long, the hashing, is done in a worker thread.
3. The digests go to the leader. `judge` compares them name by name, where both sides have the name:
   an attribute that only the upgraded replicas have is no difference.
4. A replica is *astray* if it differs from a majority of the voters that agrees. It is told,
   announces it, and takes the majority's state (`Healing`). If no majority agrees, the machine is
   not deterministic. This is announced, and nothing is stopped.

**How a replica that is astray is healed** (`Healing`):

1. The replica *halts*: its machine applies and answers nothing, so that no caller sees its state,
   and `applied_index` stands still. As a member the replica goes on: it votes, and stores the log.
   If it leads, it hands over to a member that agrees. It campaigns only if no other voter does for
   a long time, since it may be the only one that has all of the log.
2. The replica asks the leader for a snapshot that holds all that the replica has applied. So
   nothing that was applied is taken back: the machine goes on from that snapshot, like the machine
   of a replica that has fallen too far behind, and callers, waiters and readers of the log are
   served as in that case.
3. The snapshot is installed in the log on the disk as well. So a restart begins with it, and not
   with a snapshot of this replica's own, which may have been taken while the replica was astray.

Rules:

- Messages may be lost. While a round is open, the leader asks again for the digests that it lacks.
  A member that has gone beyond the entry says so, and is compared next time. A request for a
  snapshot, or its stream, that is lost is repeated, to the leader of that time.
- A group whose machine was not used since its last round costs nothing, and has no timer, unless a
  replica that is astray is on a live node.
- All groups that a node leads spend about a hundredth of the node's time on comparisons together
  (`ComparisonPace`), and hold up the event loop for a thousandth. A group begins a round one second
  after its machine was used, at the earliest, and later after rounds that found something.

The file has `Healing` first, then `ComparisonPace` and `Agreement`, which hands a difference to
`Healing`.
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
from .._types import NEVER, EntryId, Index, Member, Millis, NodeId
from ..core import Role, StateWanted, TransferLeadership, WentAstray
from ..observe import DigestFailed, ReplicaDiffers, ReplicaHealed, ReplicasDisagree
from ..sessions import Waiter
from ..wire import Comparison, ComparisonStep
from ._context import Shared
from ._views import IndexPassedError, ViewRequest
from .snapshots._restoring import MadeDigest, defines, is_compared, run_in_thread
from .snapshots._taking import HANGING_SECONDS, Place, SnapshotTaker, condense, judge

# Election timeouts from one request for a snapshot to the next: the first pause, and the longest.
_AGAIN: Final = 2
_AGAIN_MAX: Final = 64


class Healing:
    """Gives a replica that is astray the state of the majority. It has both sides: that of the
    replica, and that of the leader which serves it.
    """

    def __init__(self, shared: Shared, taker: SnapshotTaker) -> None:
        self._key, self._machine, self._core = shared.key, shared.machine, shared.core
        self._applier, self._host, self._inbox = shared.applier, shared.host, shared.inbox
        self._taker, self._tasks = taker, shared.tasks
        self._is_able = defines(shared.machine, "snapshot") and defines(shared.machine, "restore")
        self.difference: ReplicaDiffers | None = None
        """How this replica differs from a majority; None: no difference is known."""
        self._digests: dict[str, bytes]  # since `begin`, as well as the next one
        self._agreeing: list[NodeId]
        self.deadline: Millis = NEVER
        """When `work` has something to do that no event announces."""
        self._interval = _AGAIN
        self._served: tuple[Member, ...] = ()

    # --- the replica that went astray -------------------------------------------------------------

    def begin(
        self, difference: ReplicaDiffers, digests: Mapping[str, bytes], agreeing: Collection[NodeId]
    ) -> None:
        """Halt this replica, which differs from a majority.

        Args:
            digests: the majority's, of the parts that differ.
            agreeing: voters that belong to the majority, as far as they are known here.
        """
        self.difference, self._digests = difference, dict(digests)
        self._agreeing = sorted(set(agreeing) - {self._core.me.node_id})
        self.deadline, self._interval = 0, _AGAIN
        text = (
            f"this node's replica of group {self._key.group_id} differs from the majority, and"
            " answers nothing until"
        )
        ending = (
            "it has taken their state"
            if self._is_able
            else f"the node is started anew: {type(self._machine).__name__} has no restore()"
        )
        self._applier.halt(ReplicaDiffersError(f"{text} {ending}"))

    def work(self, now: Millis) -> None:
        """Go on with the healing of this replica."""
        if self.difference is None:
            return
        core = self._core
        if self._applier.halted is None:
            healed = ReplicaHealed(self._key.group_id, core.snapshot)
            self.difference, self.deadline = None, NEVER
            self._host.announcer.announce(healed)
            if core.leader is not None and core.role is not Role.LEADER:
                leader = core.configuration.member(core.leader)
                self._host.send_comparison(
                    self._key, Comparison(core.me, leader, ComparisonStep.HEALED, core.snapshot)
                )
        elif now >= self.deadline:
            core.step(WentAstray(), now)
            self._ask(now)

    def _ask(self, now: Millis) -> None:
        """Take the next step: hand over the leadership, or ask the leader for a snapshot."""
        core = self._core
        self.deadline = now + self._interval * self._host.timing.election_timeout
        if core.role is Role.LEADER:
            target = self._host.random.choice(self._agreeing) if self._agreeing else None
            # The answer is not awaited: the next try does not need it.
            self._inbox.put_request(TransferLeadership(Waiter(), target))
        elif core.leader is not None and self._applier.is_idle and not self._taker.is_writing:
            self._interval = min(2 * self._interval, _AGAIN_MAX)
            if self._is_able:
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
        """Serve a member that is astray: it needs a state that holds at least `message.at`."""
        if message.source not in self._served:
            self._served += (message.source,)
            self._tasks.start_soon(
                self._serve, message.source, message.at.index, name="repair replica"
            )

    async def _serve(self, member: Member, index: Index) -> None:
        """Take a snapshot that holds everything up to `index`, and have the core send it to the
        member.
        """
        try:
            await self._applier.wait_applied(index)
            await self._taker.take()
        except RaftError:
            return  # the member asks again
        finally:
            self._served = tuple(each for each in self._served if each != member)
        self._inbox.put_completion(StateWanted(member))


_SHARE: Final = 100
"""A node pauses for this many times the duration of its last comparison."""

_TURNS_SECONDS: Final = 0.002
"""Seconds that a comparison costs beside the digest, for messages, turns and a thread. Measured,
roughly.
"""

_LOOP_WEIGHT: Final = 10
"""Time that holds up commands and the event loop counts for this many times the time in a
thread.
"""

_PAUSE_MIN: Final = 1_000
_PAUSE_MAX: Final = 60_000
"""Milliseconds from a use of the machine to the next round, at least and at most. The pause is
longer, the more often recent rounds found something.
"""

_REPEAT: Final = 60_000
"""Milliseconds in which the same dispute is announced and noted once."""

# In election timeouts.
_ASK_AGAIN: Final = 2
"""After this time the leader repeats its question to members that have not answered."""
_PATIENCE: Final = 60
"""After this time a round ends without the answers of live members that lag behind."""


class ComparisonPace:
    """Spreads the comparisons of all groups that a node leads, so that they take about a hundredth
    of the node's time.
    """

    def __init__(self) -> None:
        self.places: Final = trio.CapacityLimiter(1)
        """One state at a time is digested on this node."""
        self._next: Millis = 0

    def book(self, now: Millis, earliest: Millis, seconds: float) -> Millis:
        """Return when a comparison that takes about `seconds` may begin."""
        # NB: the turn of this comparison is now, or when those booked before it are over. If this
        # group has to wait until `earliest`, the other groups still need not wait for that.
        turn = max(now, self._next)
        self._next = turn + round(_SHARE * 1000 * seconds)
        return max(turn, earliest)


# --- one replica's part ---------------------------------------------------------------------------


@attrs.define(eq=False)
class _Question:
    """A request for the digests of this replica's state."""

    asked: Comparison
    view: ViewRequest
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)


@attrs.define(eq=False)
class _Round:
    """A comparison that this replica leads."""

    at: EntryId
    until: Millis
    ask_again_at: Millis = 0
    answers: dict[Member, Comparison] = attrs.Factory(dict)
    has_news: bool = False
    is_judged: bool = False


class Agreement:
    """Whether the replicas of one group agree, as far as this replica knows."""

    def __init__(self, shared: Shared, healing: Healing) -> None:
        self._key, self._machine, self._core = shared.key, shared.machine, shared.core
        self._applier, self._log = shared.applier, shared.log
        self._host, self._inbox, self._tasks = shared.host, shared.inbox, shared.tasks
        self._healing = healing
        self._is_able = is_compared(shared.machine)
        self._question: _Question | None = None
        # The entry of the last answer that this replica gave about the state that it has now.
        self._answered: EntryId | None = None
        self._agreed: dict[Member, Index] = {}
        self._seconds = _TURNS_SECONDS  # what the last comparison cost here
        self._compared_uses = 0  # uses of the machine up to the last digest
        # For the time while this replica leads.
        self._round: _Round | None = None
        self._pause = _PAUSE_MIN
        self._due = NEVER
        self._dispute_told_at: Millis = -_REPEAT
        self._astray: dict[NodeId, ReplicaDiffers] = {}
        self.has_work = True
        """`work` has to be called in the next turn."""
        self.due_uses = 0
        """`work` has to be called once the machine has been used so often."""
        self.deadline: Millis = NEVER
        """When `work` has something to do that no event announces; NEVER while there is no
        comparison to make.
        """
        self.disagreement: ReplicasDisagree | None = None
        """How replicas differ without a majority that agrees; None: no such difference is known."""

    @property
    def astray(self) -> dict[NodeId, ReplicaDiffers]:
        """The replicas that differ from a majority: at the leader all of them, elsewhere only this
        replica.
        """
        own = self._healing.difference
        return self._astray if own is None else {**self._astray, own.node_id: own}

    def work(self, now: Millis) -> None:
        """Begin a round that is due, and judge the answers. Called after the machine has applied,
        if `has_work`, the `deadline` has come, or the machine was used.
        """
        # NB: a replica that is astray is compared again once its node is live, which nothing tells.
        self.has_work = bool(self._astray)
        self._healing.work(now)
        if self._is_able:
            self._compare(now)
        is_open = self._round is not None and not self._round.is_judged
        next_look = self._round.ask_again_at if self._round is not None and is_open else self._due
        self.deadline = min(next_look, self._healing.deadline)
        # A leader begins the next round some time after a use. A replica that is halted is healed
        # once its machine has restored a snapshot, which counts as a use.
        is_idle = self._due == NEVER and not is_open
        awaits_use = is_idle and self._is_able and self._core.role is Role.LEADER
        is_halted = self._healing.difference is not None
        self.due_uses = self._applier.uses + 1 if awaits_use or is_halted else NEVER

    def _work_again(self) -> None:
        self.has_work = True
        self._inbox.wake()

    def _compare(self, now: Millis) -> None:
        if self._core.role is Role.LEADER and self._applier.halted is None:
            self._lead(now)
        elif self._round is not None or self._due != NEVER or self._astray:
            self._round, self._due = None, NEVER
            self._astray.clear()

    def hear(self, message: Comparison) -> None:
        """Take a message of another member, or of this one. A message that is not for this replica
        is dropped.
        """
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
            # NB: this counts only if it is about the state that this replica has now. A digest made
            # by a former process of this node, or by this replica before it was healed, does not
            # count.
            case ComparisonStep.ASTRAY if (
                self._answered == message.at and self._applier.halted is None
            ):
                difference = self._difference(
                    message.target, message.at, message.agreed, message.digests
                )
                self._tell(difference)
                self._went_astray(difference, message.digests, ())
            case ComparisonStep.WANT if core.role is Role.LEADER and self._applier.halted is None:
                difference = self._difference(
                    message.source, message.at, message.agreed, message.digests
                )
                if difference.node_id not in self._astray:
                    self._astray[difference.node_id] = difference
                    self._tell(difference)  # the leader that found it leads no longer
                self._healing.wanted(message)
                self._work_again()
            case ComparisonStep.HEALED:
                self._astray.pop(message.source.node_id, None)

    def _say(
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

    def _tell(self, found: ReplicaDiffers | ReplicasDisagree) -> None:
        """Announce a difference, and have it noted on the disk."""
        self._host.announcer.announce(found)
        self._tasks.start_soon(self._note, found, name="record divergence")

    async def _note(self, found: ReplicaDiffers | ReplicasDisagree) -> None:
        """Note a difference in the group's directory, for people who look there later."""
        with contextlib.suppress(StorageError):  # it was announced, and will be found again
            await self._log.snapshots.note_difference(str(found))

    # --- as a member ------------------------------------------------------------------------------

    def _asked(self, message: Comparison) -> None:
        """Begin to answer the leader's question: digest the state when the named entry is
        applied.
        """
        self._know_agreed(message.agreed)
        question = self._question
        if not self._is_able or self._applier.halted is not None:
            self._say(ComparisonStep.DIGEST, message.source, message.at, 0)
        elif question is None or question.asked.at != message.at:
            if question is not None:
                # An older leader asked that question, and its entry may never come.
                question.scope.cancel()
                self._applier.views.forget(question.view)
            view = self._applier.views.request(
                partial(self._reached, message.at), self._begin_digest, at=message.at.index
            )
            self._question = _Question(message, view)
            self._tasks.start_soon(self._digest, self._question, name="compute digest")

    def _know_agreed(self, index: Index) -> None:
        """Note that this replica agreed with a majority at `index`."""
        me = self._core.me
        self._agreed[me] = max(self._agreed.get(me, 0), index)
        if self.disagreement is not None and index >= self.disagreement.differed:
            self.disagreement = None

    def _reached(self, at: EntryId, index: Index) -> None:
        """Check that the entry which was applied is the one that the leader named.

        Raises:
            IndexPassedError: it is another entry.
        """
        if self._core.term_at(index) != at.term:
            # Another leader's entry is in the place of the named one.
            raise IndexPassedError
        self._compared_uses = self._applier.uses

    def _begin_digest(self) -> tuple[MadeDigest, float]:
        """Have the machine digest its state; return the digest and the seconds that it took. Called
        where commands are applied, between two of them.
        """
        began = time.thread_time()
        return type(self._machine).digest(self._machine), time.thread_time() - began

    async def _digest(self, question: _Question) -> None:
        """Wait for the digest that the question asks for, and send the answer."""
        digests: dict[str, bytes] = {}
        with question.scope:
            try:
                _, (digest, seconds) = await question.view.waiter.wait()
                if digest is None:
                    self._is_able, self._round, self._due = False, None, NEVER
                else:
                    digests = await self._finish_digest(digest, seconds, question.asked.at.index)
            except (IndexPassedError, GroupStoppedError):
                pass  # there is no state at that index to digest
            except Exception as error:  # noqa: BLE001  # users' code: it stops nothing
                self._failed(error)
            finally:
                self._applier.views.forget(question.view)
        if self._question is question:
            self._question = None
            self._answered = question.asked.at
            self._say(
                ComparisonStep.DIGEST,
                question.asked.source,
                self._answered,
                self._agreed.get(self._core.me, 0),
                digests,
            )

    async def _finish_digest(
        self, digest: Digest | Callable[[], Digest], seconds: float, at: Index
    ) -> dict[str, bytes]:
        """Do the part of a digest that takes long, in a worker thread."""

        def finish() -> tuple[dict[str, bytes], float]:
            began = time.thread_time()
            return condense(digest, at), time.thread_time() - began

        async with Place(self._host.comparison_pace.places) as place:
            digests, more_seconds = await run_in_thread(
                finish,
                patience=self._host.apply_threads.patience,
                hanging_seconds=HANGING_SECONDS,
                on_hanging=place.give_back,
            )
        self._seconds = _TURNS_SECONDS + _LOOP_WEIGHT * seconds + more_seconds
        return digests

    def _failed(self, error: Exception) -> None:
        self._host.announcer.announce_rarely(DigestFailed(self._key.group_id, error))

    def _went_astray(
        self, difference: ReplicaDiffers, digests: Mapping[str, bytes], agreeing: Collection[NodeId]
    ) -> None:
        self._answered = None
        self._healing.begin(difference, digests, agreeing)
        self._work_again()

    def _difference(
        self, member: Member, at: EntryId, agreed: Index, digests: Iterable[str]
    ) -> ReplicaDiffers:
        return ReplicaDiffers(
            self._key.group_id, member.node_id, tuple(sorted(digests)), agreed, at.index
        )

    # --- as the leader ----------------------------------------------------------------------------

    def _lead(self, now: Millis) -> None:
        """Begin a round when one is due, and go on with the one that is open."""
        current = self._round
        if current is not None and (current.has_news or not current.is_judged):
            if current.has_news or now >= current.ask_again_at:
                self._look_at_answers(current, now)
        elif self._due == NEVER:
            if (self._applier.uses != self._compared_uses or self._is_any_astray_live(now)) and len(
                self._core.configuration.members()
            ) > 1:
                self._due = self._host.comparison_pace.book(now, now + self._pause, self._seconds)
        elif now >= self._due:
            self._due = NEVER
            self._round = _Round(
                self._core.log.last, now + _PATIENCE * self._host.timing.election_timeout
            )
            self._ask(self._round, self._members(), now)

    def _members(self) -> list[Member]:
        return [self._core.me, *self._core.other_members()]

    def _ask(self, current: _Round, members: Iterable[Member], now: Millis) -> None:
        current.ask_again_at = now + _ASK_AGAIN * self._host.timing.election_timeout
        for member in members:
            self._say(ComparisonStep.ASK, member, current.at, self._agreed.get(member, 0))

    def _look_at_answers(self, current: _Round, now: Millis) -> None:
        """Judge the round if all live members have answered or the time is over; else ask again
        when it is time.
        """
        current.has_news = False
        owing = [
            member
            for member in self._members()
            if member not in current.answers and self._is_live(member, now)
        ]
        if not owing or current.is_judged or now >= current.until:
            current.is_judged = True
            self._judge(current, now)
            self._work_again()  # the machine may have been used since the digests were made
            if not owing:
                self._round = None  # nothing more is to come
        elif now >= current.ask_again_at:
            self._ask(current, owing, now)

    def _is_live(self, member: Member, now: Millis) -> bool:
        return member == self._core.me or now < self._host.liveness.get(member.node_id, 0)

    def _is_any_astray_live(self, now: Millis) -> bool:
        """Whether a replica that was astray is on a live node: it may be healed by now, or have
        started again as it was. A replica whose node is down can wait.
        """
        return any(now < self._host.liveness.get(node_id, 0) for node_id in self._astray)

    def _judge(self, current: _Round, now: Millis) -> None:
        """Compare the answers of a round, and tell the members that are astray."""
        members = {member.node_id: member for member in current.answers}
        agreed = {
            member: max(self._agreed.get(member, 0), answer.agreed)
            for member, answer in current.answers.items()
        }
        verdict = judge(
            self._core.configuration,
            {member.node_id: answer.digests for member, answer in current.answers.items()},
        )
        for node_id in verdict.agreeing:
            self._agreed[members[node_id]] = current.at.index
            self._astray.pop(node_id, None)
        if self._core.me.node_id in verdict.agreeing:
            self._know_agreed(current.at.index)
        for node_id, digests in verdict.astray.items():
            member = members[node_id]
            if node_id not in self._astray:
                self._astray[node_id] = self._difference(
                    member, current.at, agreed[member], digests
                )
                self._tell(self._astray[node_id])
            if member == self._core.me:
                self._went_astray(
                    self._astray[node_id],
                    digests,
                    verdict.agreeing & self._core.configuration.voters,
                )
            else:
                self._say(ComparisonStep.ASTRAY, member, current.at, agreed[member], digests)
        if verdict.disputed:
            since = min(
                agreed[member] for member, answer in current.answers.items() if answer.digests
            )
            self.disagreement = ReplicasDisagree(
                self._key.group_id, verdict.disputed, since, current.at.index
            )
            if now >= self._dispute_told_at + _REPEAT:
                self._dispute_told_at = now
                self._tell(self.disagreement)
        for node_id in self._astray.keys() - set(self._core.configuration.members()):
            del self._astray[node_id]
        has_found = bool(verdict.astray or verdict.disputed) or self._is_any_astray_live(now)
        self._pause = (
            min(4 * self._pause, _PAUSE_MAX) if has_found else max(self._pause // 2, _PAUSE_MIN)
        )
