"""Who leads, as one replica knows it: for callers that ask the leader, that wait for a leader, or
that follow the changes.

The core names a leader until an election begins. So it still names a leader whose process was
killed, for an election timeout or two. A caller that wants to ask the leader needs more than a
name. Therefore a leader is *believed* only while it can be asked. That is the case for this node
itself, and for another node if all of these hold:

- it was heard lately;
- there is a connection to it;
- it has not said that it leads no longer.

The parts stand in this order: `Changes`, the stream of changes for users; `Leadership`;
`OutcomeResolver`,
which finds out what became of an entry whose answer was lost; and `Patience`, which ends waits that
have taken too long and says why.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple, Self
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

if TYPE_CHECKING:
    from ._driver import Driver

KEPT_MAX: Final = 256
"""How many changes wait for one reader. A slower reader misses the oldest ones, and sees that by
the gap in `LeaderChange.number`.
"""


@attrs.frozen
class LeaderChange:
    """This replica's role, its term and the leader that it knows, from now on."""

    number: int
    """Counts the changes of this replica since it was opened; the state at the opening is 0. A gap
    in the numbers is what a slow reader missed: at most 256 changes wait for it.
    """
    role: Role
    term: Term
    leader: NodeId | None


class Changes:
    """An iterator over the changes of one replica, for one task. It begins with the present state,
    and ends when the replica stops. It needs no closing.
    """

    def __init__(self, present: LeaderChange, *, has_stopped: bool) -> None:
        self._kept: deque[LeaderChange] = deque([present], maxlen=KEPT_MAX)
        self._has_news = trio.Event()
        self._has_stopped = has_stopped
        self._home = LoopGuard()

    def put(self, change: LeaderChange) -> None:
        self._kept.append(change)
        self._has_news.set()

    def stop(self) -> None:
        self._has_stopped = True
        self._has_news.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LeaderChange:
        """Return the next change, and wait for it if need be.

        *Cancellation:* nothing is skipped.
        """
        self._home.check()
        if not self._kept and not self._has_stopped:
            self._has_news = trio.Event()
            await self._has_news.wait()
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


class Leadership:
    """What one replica knows about the leader, until the replica stops."""

    def __init__(self, present: RoleChange, driver: Driver) -> None:
        # NB: this and `_readers` are made when they are needed. They take 3 KiB, and an idle group
        # needs neither.
        self._known: Observable[_Known] | None = None  # while callers wait
        self.leader: NodeId | None = None
        """The leader of the present term, as the core names it. None also after that node has said
        that it leads no longer.
        """
        self.waiting = 0
        """How many callers wait for a leader."""
        self.next_retry: Millis = NEVER
        """When the driver must have a turn for requests that are repeated (`Retries`); NEVER: there
        are none.
        """
        self._driver = driver
        self.present = LeaderChange(0, present.role, present.term, present.leader)
        """What the core said last; a new object each time."""
        self._readers: WeakSet[Changes] | tuple[()] = ()
        self.has_stopped = False

    @property
    def believed(self) -> NodeId | None:
        """The leader, if it can be asked; otherwise None."""
        leader = self.leader
        return leader if leader is not None and self._driver.can_be_asked(leader) else None

    def stopped_error(self) -> GroupStoppedError:
        """Make the error for a caller that comes after the replica has stopped."""
        return self._driver.stopped_error()

    def why_members_stopped(self) -> str | None:
        """See `Driver.why_members_stopped`."""
        return self._driver.why_members_stopped()

    def refute(self, asked: LeaderChange) -> None:
        """Forget the leader as of `asked`, because it says that it leads no longer. No other node
        leads in that term, so the next leader comes as news from the core.
        """
        if asked is self.present:
            self.leader = None

    def forget_refusal(self) -> None:
        """Name the leader again that said it leads no longer: there was no news for a long time, so
        the same node may be asked once more.
        """
        if not self.has_stopped:
            self.leader = self.present.leader

    def look(self) -> None:
        """Wake the callers that wait if there is a believed leader now. To be called when that may
        have changed.
        """
        if self._known is not None:
            self._known.value = _Known(self.believed, self.has_stopped)

    async def wait(self, *, other_than: NodeId | None = None) -> NodeId:
        """Wait until there is a believed leader other than `other_than`, and return its id. A
        checkpoint.

        Raises:
            GroupStoppedError: the replica has stopped.
        """
        changes = self._known = self._known or Observable(_Known(None))
        self.look()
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
        """Return a new reader, which gets every change from now on. A reader that is no longer
        referenced is forgotten.
        """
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
            self.look()

    def stop(self) -> None:
        self.leader, self.has_stopped = None, True
        self.look()
        for reader in self._readers:
            reader.stop()


class OutcomeResolver:
    """Finds out what became of entries whose answers were lost, as far as this replica's own log
    can tell.
    """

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
        """Make the error for a request whose answer was lost. If the entry is known, the error can
        find out what became of it.
        """
        if index is None or term is None:
            return OutcomeUnknownError(reason, index, term, request_id=request_id)
        home = LoopGuard()

        async def fate() -> Fate:
            home.check("OutcomeUnknownError.fate")
            return await self._find(EntryId(term, index))

        return OutcomeUnknownError(reason, index, term, request_id=request_id, fate=fate)

    async def _find(self, at: EntryId) -> Fate:
        core, applier = self._core, self._applier
        try:
            # NB: this waits entry by entry. The log may have gone on to a newer term before `at`,
            # and may not grow to the index of `at` for a long time.
            while (applied := applier.applied_index) < at.index and core.term_at(
                applied
            ) <= at.term:
                if core.is_removed and applied >= core.commit_index:
                    return "unknown"  # no leader sends the log here now
                await applier.wait_applied(applied + 1)
        except (GroupStoppedError, NotLeaderError):
            return "unknown"
        await trio.lowlevel.checkpoint()
        if at.index <= core.log.start.index:
            return "unknown"  # the entry was cut off the log
        return (
            "applied"
            if at.index <= applier.applied_index and core.term_at(at.index) == at.term
            else "dropped"
        )


def why_not_applied(core: Raft, applier: Applier) -> str:
    """Say how far the state machine of this replica is, for callers that wait for it."""
    return (
        f"the state machine of node {core.me.node_id} has come no further than entry"
        f" {applier.applied_index} of {core.commit_index}"
    )


_SHARE: Final = 0.9
"""The part of `forward_timeout` for which a replica keeps a request."""

_LOOKS: Final = 20
"""How many times in one `forward_timeout` the replica looks at the callers that wait."""

_LOOK_INTERVAL_MAX: Final[Millis] = 1000
"""The node hears within two looks that callers wait and nothing moves."""


class Patience:
    """Ends the waits of callers that have waited long enough at one replica, and tells them why.

    `propose` and `read` are answered within `forward_timeout`, wherever the leader is. So the
    replica that has a request gives up on it after nine tenths of that time: then its reason still
    reaches a caller on another node in time. A request has no timer of its own. While there are any
    requests, the group looks at all of them now and then, by the one deadline that it has anyway.

    Requests with time limits of their own are left alone: a transfer of leadership, a change of
    members, whose learners may need long to catch up, and `wait_applied`. Only the last entry of a
    change is waited for like any other entry, from when it is first seen in the log.
    """

    def __init__(self, shared: Shared, proposals: Proposals, leadership: Leadership) -> None:
        host = shared.host
        self._group_id: Final = shared.key.group_id
        self._core, self._applier, self._host = shared.core, shared.applier, host
        self._proposals, self._leadership = proposals, leadership
        interval = max(1, round(host.forward_timeout * 1000 / _LOOKS))
        self.interval: Final = min(interval, _LOOK_INTERVAL_MAX)
        self.next_look: Millis = NEVER
        """When the driver must have a turn for this; NEVER while no caller waits."""
        self._uses = 0  # of the machine, as of the last look

    @property
    def _seconds(self) -> float:
        return round(self._host.forward_timeout * _SHARE, 3)

    def expect(self) -> None:
        """Note that a caller begins to wait."""
        if self.next_look == NEVER:
            self.next_look = self._host.now() + self.interval

    def look(self, now: Millis) -> None:
        """Wake the callers that wait for a leader, if there is one. Now and then, answer the
        callers that have waited long enough. The driver calls this once a turn.
        """
        if self._leadership.waiting:
            self._leadership.look()
        if now >= self.next_look:
            self._give_up(trio.current_time())
            is_awaited = self._proposals or self._core.waiting() or self._applier.has_callers
            self.next_look = now + self.interval if is_awaited else NEVER
            if is_awaited and self._uses == self._applier.uses:
                self._host.doubt(self._group_id)
            self._uses = self._applier.uses

    def _give_up(self, now: float) -> None:
        limit, reasons = now - self._seconds, dict[str, str]()
        fates = OutcomeResolver(self._core, self._applier)
        for at, token in self._proposals.take_overdue(limit, now):
            token.fail(fates.unknown(self._reason(at.index, reasons), at.index, at.term))
        for index, question in self._applier.take_overdue(limit):
            question.fail(BusyError(self._reason(index, reasons)))
        for token in self._core.take_reads(lambda token: token.begun <= limit):
            token.fail(BusyError(self._reason(self._core.log.last_index, reasons)))
        for token in self._core.waiting():
            if token.begun <= limit:  # from another node, which would get no answer
                cause = why_not_changed(self._core, self._host.now()) or "not through yet"
                token.fail(OutcomeUnknownError(f"under way for {self._seconds:g} s: {cause}"))

    # --- reasons ----------------------------------------------------------------------------------

    def _reason(self, index: Index, known: dict[str, str]) -> str:
        """Say why an answer that needs the entry at `index` has not come. Entries can be at a few
        stages only, so each reason is worked out once and kept in `known`.
        """
        core, applied, me = self._core, self._applier.applied_index, self._host.node_id
        if index > core.commit_index:
            stage = "not committed"
        elif index > core.log.persisted_index:
            stage = f"committed, but not on the disk of node {me}"
        elif index > applied:
            stage = f"committed, but not applied on node {me}"
        else:
            stage = "not answered"
        if stage in known:
            return known[stage]
        if index > core.commit_index:
            stopped = self._leadership.why_members_stopped()
            cause = stopped or why_not_committed(core, index, self._host.now())
        elif index > core.log.persisted_index:
            cause = "the disk is full" if not core.has_space else "a write does not end"
        else:
            cause = why_not_applied(core, self._applier)
        reason = known[stage] = f"{stage} within {self._seconds:g} s: {cause}"
        return reason

    def why_no_leader(self) -> str | None:
        """Say why there is no leader that this node can ask. None: there is one, and only its own
        answer can say why it did not take a request.
        """
        leader, now = self._core.leader, self._host.now()
        if leader is None or not self._core.hears_leader(now):
            reason = self._leadership.why_members_stopped() or why_no_leader(self._core, now)
            refusal = self._host.why_refused(self._core.configuration.members())
            return reason if refusal is None else f"{reason}; {refusal}"
        if leader != self._host.node_id and not self._host.reaches(leader):
            return f"node {leader} leads, and this node has no connection to it"
        return None
