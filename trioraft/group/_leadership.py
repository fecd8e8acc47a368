"""One replica's knowledge of the leader, and the timeouts of callers that depend on it.

The core reports a leader until an election starts, so it keeps reporting a killed one for an
election timeout or two. Callers need a leader that they can reach. The *believed* leader is
therefore either this node, or a node that

- was heard from recently,
- is connected, and
- has not rejected a request with `NotLeaderError` in this term.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple, Protocol, Self
from weakref import WeakSet

import attrs
import trio

from .._errors import BusyError, Fate, GroupStoppedError, NotLeaderError, OutcomeUnknownError
from .._types import NEVER, EntryId, Index, Millis, NodeId, Term
from ..core import (
    Raft,
    Role,
    RoleChange,
    why_no_leader,
    why_not_changed,
    why_not_committed,
)
from ..observe import Observable
from ..sessions import LoopGuard, Proposals
from ._applier import Applier
from ._context import Shared

KEPT_MAX: Final = 256
"""The number of changes buffered per reader. A slower reader loses the oldest, which shows as a gap
in `LeaderChange.number`.
"""


@attrs.frozen
class LeaderChange:
    """A replica's new role, term and known leader."""

    number: int
    """Counts this replica's changes, starting at 0 when it is opened. A gap means that a slow
    reader missed changes: at most 256 are buffered.
    """
    role: Role
    term: Term
    leader: NodeId | None


class Changes:
    """An async iterator over one replica's changes, for use by one task. It starts with the current
    state, ends when the replica stops, and need not be closed.
    """

    def __init__(self, present: LeaderChange, *, has_stopped: bool) -> None:
        self._kept: deque[LeaderChange] = deque([present], maxlen=KEPT_MAX)
        self._changed = trio.Event()
        self._has_stopped = has_stopped
        self._guard = LoopGuard()

    def put(self, change: LeaderChange) -> None:
        self._kept.append(change)
        self._changed.set()

    def stop(self) -> None:
        self._has_stopped = True
        self._changed.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LeaderChange:
        """Wait for the next change and return it.

        *Cancellation:* no change is lost.
        """
        self._guard.check()
        if not self._kept and not self._has_stopped:
            self._changed = trio.Event()
            await self._changed.wait()
        else:
            await trio.lowlevel.checkpoint()
        if not self._kept:
            raise StopAsyncIteration
        return self._kept.popleft()


class _Known(NamedTuple):
    believed: NodeId | None
    has_stopped: bool = False


def _is_worth_waking(known: _Known) -> bool:
    return known.has_stopped or known.believed is not None


class _Replica(Protocol):
    """What `Leadership` needs of `Components`, which documents the members."""

    @property
    def applier(self) -> Applier: ...

    def can_be_asked(self, leader: NodeId) -> bool: ...
    def stopped_error(self) -> GroupStoppedError: ...
    def why_members_stopped(self) -> str | None: ...


class Leadership:
    """Tracks the leader for one replica, and wakes callers that wait for one."""

    def __init__(self, present: RoleChange, replica: _Replica) -> None:
        # This and `_readers` take 3 KiB, so they are created on demand.
        self._known: Observable[_Known] | None = None  # set while callers wait
        self.leader: NodeId | None = None
        """The leader according to the core, or None once that node has denied being the leader."""
        self.waiting = 0
        """The number of callers waiting for a leader."""
        self.next_retry: Millis = NEVER
        """When `Retries` next needs a step, or NEVER."""
        self._replica = replica
        self.present = LeaderChange(0, present.role, present.term, present.leader)
        """The core's latest report. Each change creates a new object, so compare by identity."""
        self._readers: WeakSet[Changes] | tuple[()] = ()
        self.has_stopped = False

    @property
    def believed(self) -> NodeId | None:
        """The leader if it is reachable, otherwise None."""
        leader = self.leader
        return leader if leader is not None and self._replica.can_be_asked(leader) else None

    def stopped_error(self) -> GroupStoppedError:
        """Return the error for a call made after the replica has stopped."""
        return self._replica.stopped_error()

    def why_members_stopped(self) -> str | None:
        """See `Components.why_members_stopped`."""
        return self._replica.why_members_stopped()

    def refute(self, asked: LeaderChange) -> None:
        """Forget the leader of `asked`, which has denied being the leader. No other node can lead
        in that term, so the core will report the next one.
        """
        if asked is self.present:
            self.leader = None

    def forget_refusal(self) -> None:
        """Undo `refute` after a long time without a new leader, so that the node is tried again."""
        if not self.has_stopped:
            self.leader = self.present.leader

    def poll(self) -> None:
        """Wake waiting callers if there is a believed leader. Called when that may have changed."""
        if self._known is not None:
            self._known.value = _Known(self.believed, self.has_stopped)

    async def wait(self, *, other_than: NodeId | None = None) -> NodeId:
        """Wait for a believed leader other than `other_than` and return its id. Always a
        checkpoint.

        Raises:
            GroupStoppedError: the replica has stopped.
        """
        changes = self._known = self._known or Observable(_Known(None))
        self.poll()
        self.waiting += 1
        try:
            if other_than is None:
                known = await changes.wait_value(_is_worth_waking)
            else:
                known = await changes.wait_value(
                    lambda known: known.has_stopped or known.believed not in (None, other_than)
                )
        finally:
            self.waiting -= 1
            if not self.waiting:
                self._known = None
        if known.believed is None:
            raise self.stopped_error()
        return known.believed

    def changes(self) -> Changes:
        """Return a new stream of changes. It is unregistered when it is garbage-collected."""
        changes = Changes(self.present, has_stopped=self.has_stopped)
        self._readers = self._readers or WeakSet()
        self._readers.add(changes)
        return changes

    def changed(self, change: RoleChange) -> None:
        self.leader = change.leader
        self.present = LeaderChange(
            self.present.number + 1, change.role, change.term, change.leader
        )
        for reader in self._readers:
            reader.put(self.present)
        if self.waiting:
            self.poll()
        if change.leader is None and (parking := self._replica.applier.parking) is not None:
            parking.wake_all(has_changed=False)  # their callers may find a better replica

    def stop(self) -> None:
        self.leader, self.has_stopped = None, True
        self.poll()
        for reader in self._readers:
            reader.stop()


class OutcomeResolver:
    """Determines from the local log what happened to an entry whose result was lost."""

    def __init__(self, core: Raft, applier: Applier) -> None:
        self._core, self._applier = core, applier

    def unknown(
        self,
        reason: str,
        index: Index | None = None,
        term: Term | None = None,
        *,
        request_id: tuple[int, int] | None = None,
    ) -> OutcomeUnknownError:
        """Return the error for a request whose result was lost. If `index` and `term` are given,
        the error's `fate` method can determine the outcome.
        """
        if index is None or term is None:
            return OutcomeUnknownError(reason, index, term, request_id=request_id)
        guard = LoopGuard()

        async def fate() -> Fate:
            guard.check("OutcomeUnknownError.fate")
            return await self._find(EntryId(term, index))

        return OutcomeUnknownError(reason, index, term, request_id=request_id, fate=fate)

    async def _find(self, at: EntryId) -> Fate:
        core, applier = self._core, self._applier
        try:
            # Wait one entry at a time. A newer term may start before `at`, and the log may then not
            # reach that index for a long time.
            while (applied := applier.applied_index) < at.index and core.term_at(
                applied
            ) <= at.term:
                if core.is_removed and applied >= core.commit_index:
                    return "unknown"  # no leader replicates to a removed member
                await applier.wait_applied(applied + 1)
        except (GroupStoppedError, NotLeaderError):
            return "unknown"
        await trio.lowlevel.checkpoint()
        if at.index <= core.log.start.index:
            return "unknown"  # the entry was compacted
        return (
            "applied"
            if at.index <= applier.applied_index and core.term_at(at.index) == at.term
            else "dropped"
        )


def why_not_applied(core: Raft, applier: Applier) -> str:
    """Describe how far this replica's state machine is behind."""
    return (
        f"the state machine of node {core.me.node_id} has applied only up to entry"
        f" {applier.applied_index} of {core.commit_index}"
    )


_SHARE: Final = 0.9
"""The fraction of `forward_timeout` after which a replica times out a request."""

_CHECKS: Final = 20
"""How many times per `forward_timeout` the waiting callers are checked."""

_CHECK_INTERVAL_MAX: Final[Millis] = 1000
"""The health monitor learns within two checks that callers are waiting without progress."""


class RequestTimeouts:
    """Times out the callers of one replica, with an explanation.

    `propose` and `read` return within `forward_timeout`, wherever the leader is. The replica that
    holds a request gives up after 90 % of that, so that its explanation still reaches a caller on
    another node. Requests have no individual timers: while any are pending, the group's one
    deadline triggers a periodic check of all of them.

    Leadership transfers, `wait_applied` and membership changes (where learners may need long to
    catch up) are exempt. Only the final entry of a membership change is subject to the timeout,
    counted from when it is first seen in the log.
    """

    def __init__(self, shared: Shared, proposals: Proposals, leadership: Leadership) -> None:
        host = shared.host
        self._group_id: Final = shared.key.group_id
        self._core, self._applier, self._host = shared.core, shared.applier, host
        self._proposals, self._leadership = proposals, leadership
        interval = max(1, round(host.forward_timeout * 1000 / _CHECKS))
        self.interval: Final = min(interval, _CHECK_INTERVAL_MAX)
        self.next_poll: Millis = NEVER
        """When the next check is due, or NEVER if no caller is waiting."""
        self._uses = 0  # `Applier.uses` at the last check

    @property
    def _seconds(self) -> float:
        return round(self._host.forward_timeout * _SHARE, 3)

    def expect(self) -> None:
        """Start the periodic check, because a caller begins to wait."""
        if self.next_poll == NEVER:
            self.next_poll = self._host.now() + self.interval

    def poll(self, now: Millis) -> None:
        """Wake callers that wait for a leader if there is one, and time out overdue callers if a
        check is due.
        """
        if self._leadership.waiting:
            self._leadership.poll()
        if now >= self.next_poll:
            self._time_out(trio.current_time())
            is_awaited = self._proposals or self._core.waiting() or self._applier.has_callers
            self.next_poll = now + self.interval if is_awaited else NEVER
            if is_awaited and self._uses == self._applier.uses:
                self._host.doubt(self._group_id)
            self._uses = self._applier.uses

    def _time_out(self, now: float) -> None:
        limit, reasons = now - self._seconds, dict[str, str]()
        outcomes = OutcomeResolver(self._core, self._applier)
        for at, token in self._proposals.take_overdue(limit, now):
            token.fail(outcomes.unknown(self._reason(at.index, reasons), at.index, at.term))
        for index, question in self._applier.take_overdue(limit):
            question.fail(BusyError(self._reason(index, reasons)))
        for token in self._core.take_reads(lambda token: token.begun <= limit):
            token.fail(BusyError(self._reason(self._core.log.last_index, reasons)))
        for token in self._core.waiting():
            if token.begun <= limit:  # a forwarded request, which would otherwise get no response
                cause = why_not_changed(self._core, self._host.now()) or "not complete yet"
                token.fail(OutcomeUnknownError(f"in progress for {self._seconds:g} s: {cause}"))

    def disk_filled(self) -> None:
        """Fail the callers that need an entry which this replica cannot apply until its disk has
        space again. Another node is about to lead, and they can retry there.
        """
        core, applier, now = self._core, self._applier, trio.current_time()
        last = min(core.commit_index, core.log.persisted_index)
        reason = f"the disk of node {self._host.node_id} is full"
        outcomes = OutcomeResolver(core, applier)
        for at, token in self._proposals.take_overdue(math.inf, now):
            if at.index <= last:
                self._proposals.add(token, at)
            else:
                token.fail(outcomes.unknown(reason, at.index, at.term))
        for reader in applier.take_readers_after(last):
            reader.fail(BusyError(f"{reason}: retry at the next leader"))

    # --- reasons ----------------------------------------------------------------------------------

    def _reason(self, index: Index, known: dict[str, str]) -> str:
        """Explain why a result that depends on the entry at `index` is late. `known` caches one
        explanation per stage of an entry.
        """
        core, applied, me = self._core, self._applier.applied_index, self._host.node_id
        if index > core.commit_index:
            stage = "not committed"
        elif index > core.log.persisted_index:
            stage = f"committed, but not on the disk of node {me}"
        elif index > applied:
            stage = f"committed, but not applied on node {me}"
        else:
            stage = "no result"
        if stage in known:
            return known[stage]
        if index > core.commit_index:
            stopped = self._leadership.why_members_stopped()
            cause = stopped or why_not_committed(core, index, self._host.now())
        elif index > core.log.persisted_index:
            cause = "the disk is full" if not core.has_space else "a disk write is stalled"
        else:
            cause = why_not_applied(core, self._applier)
        reason = known[stage] = f"{stage} within {self._seconds:g} s: {cause}"
        return reason

    def why_no_leader(self) -> str | None:
        """Explain why this node has no reachable leader. Return None if it has one."""
        leader, now = self._core.leader, self._host.now()
        if leader is None or not self._core.hears_leader(now):
            reason = self._leadership.why_members_stopped() or why_no_leader(self._core, now)
            refusal = self._host.why_refused(self._core.configuration.members())
            return reason if refusal is None else f"{reason}; {refusal}"
        if leader != self._host.node_id and not self._host.reaches(leader):
            return f"node {leader} is the leader, but this node has no connection to it"
        return None
