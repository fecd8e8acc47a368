"""The leader's per-member replication state and retransmission timer, modeled on etcd/raft's.

`Window` limits the appends in flight to one member. `Progress` has three states:

=============  ======================================  =============================================
state          what the leader assumes                 what it may send
=============  ======================================  =============================================
``PROBE``      the point where the logs match is       one append at a time
               unknown
``REPLICATE``  the logs match up to ``next - 1``       pipelined appends, limited by the window
``SNAPSHOT``   the member is new, or needs compacted   no appends until the transfer ends
               entries
=============  ======================================  =============================================

Groups have no periodic heartbeat. Instead, the leader expects a member to acknowledge every entry,
and to confirm the commit index unless a node heartbeat delivers it. It retransmits at `resend_at`
if that has not happened. There is no timer for a member whose node is down; the leader resumes when
the node is back. When no acknowledgement is outstanding, the leader has no retransmission timers.

Only the methods of `Progress` change its state, and none of them sends a message. Sending is done
by the functions at the end of this module, by `_replication` and by `_snapshots`.

Invariants:

- ``match < next``;
- ``match`` never decreases, because acknowledged entries are durable;
- the window is empty unless the state is `REPLICATE`;
- ``waiting`` is false unless the state is `PROBE`;
- ``pending_snapshot`` is 0, and ``is_streaming`` is false, unless the state is `SNAPSHOT`.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import TYPE_CHECKING, Final

import attrs

from .._errors import InvariantError
from .._types import LONG_AGO, NEVER, Index, Member, Millis, NodeId
from ._config import Timing
from ._log import Log
from ._messages import Attach, Heartbeat

if TYPE_CHECKING:
    from ._replica import Replica


@attrs.define
class Window:
    """The appends in flight to one member, oldest first (etcd/raft's ``Inflights``).

    The window is full at `count_max` appends or `bytes_max` bytes (0 for no byte limit). The last
    append may exceed `bytes_max`, or an append larger than the whole window could never be sent.
    """

    count_max: int
    bytes_max: int = 0
    bytes: int = attrs.field(default=0, init=False)
    """The total payload of the appends in the window."""
    is_full: bool = attrs.field(init=False)
    # NB: a list, because an empty deque takes 0.7 KiB and every idle group has one window per
    # member.
    _sent: list[tuple[Index, int]] = attrs.field(factory=list, init=False)

    @is_full.default
    def _is_full_when_empty(self) -> bool:
        return self.count_max == 0

    @property
    def count(self) -> int:
        """The number of appends in flight."""
        return len(self._sent)

    def add(self, last_index: Index, size: int) -> None:
        """Add an append that ends at `last_index`.

        Raises:
            InvariantError: the window is full, or the append does not end after the previous one.
        """
        if self.is_full:
            raise InvariantError(
                f"an append up to {last_index} into a full window ({self.count} appends,"
                f" {self.bytes} bytes)"
            )
        if self._sent and last_index <= self._sent[-1][0]:
            raise InvariantError(
                f"an append up to {last_index} after one up to {self._sent[-1][0]}"
            )
        self._sent.append((last_index, size))
        self.bytes += size
        self.is_full = len(self._sent) >= self.count_max or 0 < self.bytes_max <= self.bytes

    def free_to(self, index: Index) -> None:
        """Remove the acknowledged appends: those that end at or below `index`."""
        if not self._sent or self._sent[-1][0] <= index:
            self._sent.clear()
            self.bytes, self.is_full = 0, self.count_max == 0
            return
        freed = 0
        for last_index, size in self._sent:
            if last_index > index:
                break
            self.bytes -= size
            freed += 1
        if freed:
            del self._sent[:freed]
            self.is_full = 0 < self.bytes_max <= self.bytes

    def reset(self) -> None:
        """Remove all appends, treating them as lost."""
        self.free_to(NEVER)


@attrs.define
class Promotion:
    """How far a learner that is to become a voter has come; see `_promotion.track`."""

    goal: Index
    """The commit index at the first request. Receiving the log up to it counts as progress."""
    begun: Millis
    advanced_at: Millis
    tracked_at: Millis
    expiry: Millis = 0
    match: Index = 0
    applied: Index = 0
    is_running: bool = False
    transfer_time: Millis = 0
    """The total duration of its snapshot transfers."""


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


_REPLICATE: Final = ProgressState.REPLICATE  # NB: saves an enum lookup per message


@attrs.define(eq=False)
class Progress:
    """The leader's view of one other member. It starts in `PROBE` with a match index of 0, probing
    at the end of the leader's log.
    """

    member: Member
    _log: Log
    """The leader's own log."""
    _timing: Timing
    _liveness: Mapping[NodeId, Millis]
    window: Window
    """The appends in flight."""
    contact: Millis = LONG_AGO
    """When the member last sent a message in this term."""

    state: ProgressState = ProgressState.PROBE
    next: Index = attrs.Factory(lambda self: self._log.last_index + 1, takes_self=True)
    """The first index of the next append."""
    match: Index = 0
    """The member's log is known to match the leader's, durably, up to this index."""
    waiting: bool = False
    """In `PROBE`: a probe is in flight, and no other is sent until a response or `resend_at`."""
    resend_at: Millis = NEVER
    """When to retransmit, or NEVER if no response is outstanding."""
    patience: Millis = attrs.Factory(
        lambda self: self._timing.election_timeout // 2, takes_self=True
    )
    """The retransmission timeout: twice the last response time, clamped to [E/2, 2E]. NB: it adapts
    because retransmitting to a node that is merely slow would add to its load.
    """
    asked_at: Millis = NEVER
    """Since when unacknowledged entries have been in flight, or NEVER if there are none."""

    has_answered: bool = False
    """The member has responded in this term, under this replica number, since its node last
    started.
    """
    is_detached: bool = False
    """The member is not attached, so its node heartbeats do not show that it follows this leader.
    """
    is_down: bool = False
    """There was a `PeerDown`, and no `PeerUp` since. Responses can overtake that event."""
    commit_sent: Index = 0
    """The highest commit index sent to the member."""
    commit_known: Index = 0
    """The commit index that the member last reported."""
    commit_requested: Index = 0
    """The highest index in a `CommitRequest` from the member."""
    commit_noticed: Index = 0
    """The index in the last `CommitNotice`. It may be lost, so it is not part of `commit_sent`."""
    applied: Index = 0
    """The applied index that the member last reported."""
    promotion: Promotion | None = None
    """Set once a membership change has waited for this member."""
    round_heard: int = 0
    """The latest read round that the member has acknowledged."""
    binds: Millis = 0
    """The duration of the lease promise in that acknowledgement (`HeartbeatReply.binds`)."""
    entry_bytes_max: int = NEVER
    """The member's maximum command size; unlimited until it has reported one."""

    pending_snapshot: Index = 0
    """In `SNAPSHOT`: the index of the snapshot that was sent."""
    is_streaming: bool = False
    """In `SNAPSHOT`: the transfer is running. Nothing is retransmitted meanwhile, because its end
    is always reported.
    """
    streams_failed: int = 0
    """The number of consecutive failed snapshot transfers."""
    is_seeded: bool = False
    """This leader has started a new replica's transfer to the member, and its node has not
    restarted since.
    """
    may_replay: bool = False
    """The member has received a snapshot, or there is none to send, so it gets the log even if it
    is new.
    """
    holds_log: bool = False
    """Compaction keeps the entries after the snapshot sent to this member until it has caught up.
    """

    @property
    def is_paused(self) -> bool:
        """Whether appends with entries are currently blocked."""
        if self.state is ProgressState.REPLICATE:
            return self.window.is_full
        return self.waiting or self.state is ProgressState.SNAPSHOT

    @property
    def has_unacknowledged(self) -> bool:
        """Whether the member has yet to acknowledge an entry or the commit index."""
        return self.match < self._log.last_index or self.commit_known < self._log.commit_index

    def is_live(self, now: Millis) -> bool:
        """Whether the member is reachable: it sent a message within E, or its node is live."""
        return now < self.contact + self._timing.election_timeout or now < self._liveness.get(
            self.member.node_id, LONG_AGO
        )

    # Sending

    def sent(self, last_index: Index, size: int, now: Millis) -> None:
        """Record an append of `size` payload bytes that ends at `last_index`.

        - `REPLICATE`: `next` advances optimistically (dissertation 10.2.1). An empty append does
          not count against the window.
        - `PROBE`: `next` is unchanged, and the leader waits for the response, even to an empty
          append.

        Raises:
            InvariantError: the member is paused.
        """
        if self.state is _REPLICATE:
            if last_index >= self.next:
                self.window.add(last_index, size)
                self.next = last_index + 1
        elif self.is_paused:
            raise InvariantError(
                f"an append up to {last_index} to a member that is paused ({self.state.value})"
            )
        else:
            self.waiting = True
        if self.asked_at == NEVER and last_index > self.match:
            self.asked_at = now
        told = self._log.commit_index
        if told > last_index:
            told = last_index
        if told > self.commit_sent:
            self.commit_sent = told
        if self.resend_at == NEVER and not self.is_streaming:  # `_start_retry_timer`, inlined
            self.resend_at = now + self.patience

    def sent_commit(self, commit: Index, now: Millis) -> None:
        """Record that a heartbeat carried the commit index to the member."""
        self.commit_sent = max(self.commit_sent, commit)
        self._start_retry_timer(now)

    def sent_commit_by_node_heartbeat(self, commit: Index) -> None:
        """Record that a node heartbeat will carry the commit index. Its delivery is reliable, so
        the member counts as knowing it.
        """
        self.commit_sent = self.commit_known = commit
        if not self.has_unacknowledged:
            self.resend_at = NEVER

    def _start_retry_timer(self, now: Millis) -> None:
        if self.resend_at == NEVER and not self.is_streaming:
            self.resend_at = now + self.patience

    def retry(self, now: Millis) -> bool:
        """Return whether to retransmit now. Called at `resend_at` and when the member's node comes
        back.

        Returns False if nothing is outstanding, a snapshot transfer is running, or the member is
        unreachable.
        """
        self.resend_at = NEVER
        if self.is_streaming:
            return False
        if not self.has_unacknowledged:
            self.waiting = False
            return False
        if not self.is_live(now):
            self._pause()
            return False
        # NB: a member that has all entries needs only the commit index. It keeps its state, so that
        # the next entry need not wait for a response.
        if self.match < self._log.last_index:
            self._probe_again()
        self.waiting = False
        self._start_retry_timer(now)
        return True

    def retry_soon(self, now: Millis) -> None:
        """Retransmit after H unless a response arrives. An immediate retry would keep refilling a
        full queue.
        """
        self.resend_at = min(self.resend_at, now + self._timing.heartbeat_interval)

    # Responses

    def heard(self, now: Millis) -> None:
        """Record that the member has responded in this term."""
        self.contact = now
        self.has_answered, self.is_detached = True, False
        if self.resend_at == NEVER and self.has_unacknowledged:
            self._start_retry_timer(now)

    def acknowledged(self, match: Index, commit: Index = 0, applied: Index = 0) -> bool:
        """Record that the member has everything up to `match`, and return whether its match index
        advanced.

        If it did not, the state is unchanged: a late response to an earlier append must not count
        as the response to the current probe. If it did, replication resumes from `match`, provided
        that the log still has the next entry.

        Args:
            commit, applied: the member's indexes when it built the response. The response waited
                for a write, so they may be older than those already reported.
        """
        if commit > self.commit_known:
            self.commit_known = commit
        if applied > self.applied:
            self.applied = applied
        if match <= self.match:
            return False
        self.match = match
        self.resend_at = NEVER
        if self.asked_at != NEVER:
            least, took = self._timing.election_timeout // 2, self.contact - self.asked_at
            self.patience = least if 2 * took <= least else min(2 * took, 4 * least)
            self.asked_at = NEVER
        if self.state is _REPLICATE:
            if match >= self.next:
                self.next = match + 1
            self.window.free_to(match)
        elif self.state is ProgressState.PROBE or match >= self._log.start.index:
            self.become_replicate()
        elif match >= self.pending_snapshot:
            # The log has been compacted past that snapshot, so the member needs a newer one.
            self.become_probe()
        if self.holds_log and match >= self._log.commit_index:
            self.holds_log = False
        return True

    def rejected(self, index: Index, hint_index: Index) -> bool:
        """Handle a log mismatch at `index`, and return whether the rejection is current. If so, the
        leader probes from an earlier `next`.

        A stale rejection, of an append that has been superseded, is ignored. A rejection is stale
        if:

        - it is at or below `match`, since a member cannot retract an acknowledgement; or
        - no append since the last state change can have had that index as its ``previous``.

        Args:
            index: the index of the ``previous`` that did not match.
            hint_index: the largest index at which the logs may still match, according to the
                member.
        """
        if index <= self.match or index >= self.next:
            return False
        if self.state is ProgressState.REPLICATE:
            # Only `match` is certain, since any append after it may be the one that was lost.
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or index != self.next - 1:
            return False
        # Never move `next` above `index`, even if the hint is higher: every probe must make
        # progress.
        self.next = max(min(index, hint_index + 1), self.match + 1)
        self.waiting = False
        return True

    def told(self, commit: Index, applied: Index) -> bool:
        """Record the indexes in a heartbeat response, and return whether the member's commit index
        went backwards. If so, it has restarted and must be sent the commit index again.
        """
        has_forgotten = commit < self.commit_known
        if has_forgotten:
            self.commit_sent = 0
        self.commit_known, self.applied = commit, applied
        return has_forgotten

    def forget_applied(self) -> None:
        """Discard the reported applied index, so that only a new report counts."""
        self.applied = 0

    def settle(self, now: Millis) -> None:
        """After a response, start or stop the retransmission timer according to what is
        outstanding.
        """
        log = self._log
        if (
            self.match < log.last_index or self.commit_known < log.commit_index
        ):  # = `has_unacknowledged`
            if self.resend_at == NEVER:
                self._start_retry_timer(now)
        else:
            self.resend_at = NEVER
            self.waiting = False

    # Node liveness

    def detached(self, now: Millis = LONG_AGO) -> None:
        """Record that the member is not attached, so its node heartbeats no longer count for it.

        Args:
            now: the current time, if the member itself sent `Detach`.
        """
        self.is_detached = True
        self.contact = max(self.contact, now)

    def unreachable(self, now: Millis) -> None:
        """Schedule an early retransmission because messages may have been lost. Does nothing if no
        acknowledgement is outstanding.
        """
        if self.is_streaming or not self.has_unacknowledged:
            return
        # NB: a member that has all entries has lost none, so pipelining can continue.
        if self.state is ProgressState.REPLICATE and self.match < self._log.last_index:
            self.become_probe()
            self.waiting = True
        self.retry_soon(now)

    def went_down(self, now: Millis) -> None:
        """Pause replication because the member's node is down, until it is back or the member sends
        a message.
        """
        self.is_down = True
        if not (self.is_streaming or self.is_live(now)):
            self._pause()

    def came_back(self, *, restarted: bool) -> None:
        """Record that the member's node is up again. If it restarted, the member has lost its
        volatile state.
        """
        self.is_detached = self.is_down = False
        if restarted:
            self.commit_sent = self.commit_known = self.applied = 0
            self.has_answered = self.is_seeded = False

    def _pause(self) -> None:
        self._probe_again()
        self.waiting = True
        self.resend_at = self.asked_at = NEVER
        self.holds_log = False

    # Snapshots

    def probe_at_end(self) -> None:
        """Probe at the end of the log before resorting to a snapshot."""
        self.next = self._log.last_index + 1

    def snapshot_started(self, index: Index) -> None:
        """Record that a transfer of the snapshot at `index` has started. Appends pause until it
        ends.

        Raises:
            InvariantError: the member already has everything up to `index`.
        """
        if index <= self.match:
            raise InvariantError(
                f"a snapshot at {index} for a member that matches up to {self.match}"
            )
        self._enter(ProgressState.SNAPSHOT, index + 1)
        self.pending_snapshot = index
        self.is_streaming = self.holds_log = True
        self.resend_at = self.asked_at = NEVER

    def state_sent(self) -> None:
        """Record that a repair snapshot is being sent. It replaces the member's state but not its
        log, so appends continue.
        """
        self.is_streaming = self.state is ProgressState.SNAPSHOT

    def snapshot_arrived(self, index: Index, now: Millis) -> None:
        """Record that the member has received a complete snapshot, possibly newer than the
        requested one. Its response is still outstanding.
        """
        if self.state is ProgressState.SNAPSHOT:
            self.is_streaming, self.may_replay = False, True
            self.streams_failed = 0
            self.pending_snapshot = max(self.pending_snapshot, index)
            self.next = self.pending_snapshot + 1
            self._start_retry_timer(now)

    def snapshot_unavailable(self) -> None:
        """Send a new member the log after all."""
        self.may_replay, self.holds_log = True, False
        if self.state is ProgressState.SNAPSHOT:
            self._enter(ProgressState.PROBE, self.match + 1)

    def snapshot_failed(self, now: Millis) -> None:
        """Record a failed transfer, and probe from `match` again with exponential backoff."""
        self.holds_log = False
        if self.state is not ProgressState.SNAPSHOT:
            return
        self._enter(ProgressState.PROBE, self.match + 1)
        self.waiting = True
        self.resend_at = NEVER
        if self.is_live(now):
            pause = self._timing.heartbeat_interval << min(self.streams_failed, 16)
            self.resend_at = now + min(pause, self._timing.election_timeout)
            self.streams_failed += 1

    # State transitions

    def become_probe(self) -> None:
        """Resume probing after `match` or the snapshot that was sent. Appends in flight are treated
        as lost.
        """
        self._enter(ProgressState.PROBE, max(self.match, self.pending_snapshot) + 1)

    def become_replicate(self) -> None:
        """Start pipelining after `match`."""
        self._enter(ProgressState.REPLICATE, self.match + 1)

    def _probe_again(self) -> None:
        # NB: a member that is already being probed keeps its `next`. A new leader that restarted
        # from `match`, which is 0, would resend every entry that the member has.
        if self.state is not ProgressState.PROBE:
            self.become_probe()

    def _enter(self, state: ProgressState, next_index: Index) -> None:
        self.state = state
        self.next = next_index
        self.waiting = self.is_streaming = False
        self.pending_snapshot = 0
        self.window.reset()


# Messages to one member


def send_commit(replica: Replica, progress: Progress, number: int = 0) -> Index:
    """Send a heartbeat for read round `number` (0 for none), and return the commit index that it
    carries, which is capped at the member's match index.
    """
    commit = min(replica.log.commit_index, progress.match)
    replica.send(Heartbeat(replica.me, progress.member, replica.term, commit, number))
    return commit


def attach(replica: Replica, progress: Progress) -> None:
    """Send `Attach` again, with a heartbeat to solicit a response."""
    replica.send(Attach(replica.me, progress.member, replica.term))
    send_commit(replica, progress)
