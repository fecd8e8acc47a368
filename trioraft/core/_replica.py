"""The state that a replica has in every role.

`Applying` tracks what has been passed to the state machine and what it has applied. `Replica` holds
everything else, and the properties derived from it. The protocol rules are functions in other
modules that operate on a `Replica`; nothing here handles a message or changes the role.

Comments write E for `Timing.election_timeout` and H for `Timing.heartbeat_interval`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from .._errors import InvariantError, RaftError
from .._types import (
    LONG_AGO,
    NEVER,
    PLACED_IDS,
    EntryId,
    GroupId,
    Index,
    Member,
    Millis,
    NodeId,
    Term,
)
from ._config import GroupConfig, Timing, WallClock
from ._configuration import Configuration
from ._events import LoadEntries, Mismatch, Ready, Role, RoleChange
from ._log import UNBOUNDED, Durable, Log, open_log
from ._messages import Entry, Message
from ._roles import Ballot, Follower, Leader, RoleState

if TYPE_CHECKING:
    from random import Random


class Applying:
    """Tracks the entries and snapshots that are handed to the state machine.

    An entry is *handed out* when it is put into a Ready, to be applied or as part of a snapshot to
    restore. The invariant is::

        applied <= handed out <= min(commit, persisted)

    An installed snapshot is handed out once its installation is durable. It replaces all the
    entries it covers, and later entries wait for it. Only one restore runs at a time; a snapshot
    that is installed during a restore is handed out after it.
    """

    __slots__ = (
        "_batches",
        "_bytes",
        "_log",
        "_restoring",
        "applied_index",
        "handed_index",
        "restore",
    )

    def __init__(self, log: Log, applied: Index) -> None:
        """
        Args:
            applied: the state machine's applied index.

        Raises:
            InvariantError: `applied` is outside the log.
        """
        if not log.start.index <= applied <= log.last_index:
            raise InvariantError(
                f"the state machine has applied {applied}, but the log goes from {log.start} to"
                f" {log.last}"
            )
        self._log = log
        self.applied_index = self.handed_index = applied
        # (last index, bytes) of each batch that is handed out but not applied, oldest first.
        self._batches: list[tuple[Index, int]] = []
        self._bytes = 0
        self.restore: EntryId | None = None
        """An installed snapshot that is not handed out yet. It waits for its installation to be
        durable and for any earlier restore to finish.
        """
        self._restoring: Index = 0

    def has_next(self, bytes_max: int, entries_max: int = UNBOUNDED) -> bool:
        """Whether there are entries to apply now, whether in memory or on disk."""
        log = self._log
        if (
            self.handed_index >= log.commit_index
            or self.handed_index >= log.persisted_index
            or self.restore is not None
        ):
            return False
        return self._bytes < bytes_max and self.handed_index - self.applied_index < entries_max

    @property
    def is_next_in_memory(self) -> bool:
        return self.handed_index >= self._log.evicted_index

    def take(self, bytes_max: int, entries_max: int = UNBOUNDED) -> tuple[Entry, ...]:
        """Hand out the next in-memory entries to apply.

        Entries that are handed out but not applied stay within both limits, except that at least
        one entry is returned if neither limit has been reached.
        """
        # NB: the conditions shared with `has_next`, `missing` and `deliver` are inlined. This
        # method runs for every Ready, and calls would take half of its time.
        log, handed = self._log, self.handed_index
        count = log.commit_index - handed
        if handed + count > log.persisted_index:
            count = log.persisted_index - handed
        if handed != self.applied_index:
            bytes_max -= self._bytes
            entries_max -= handed - self.applied_index
        if (
            count <= 0
            or bytes_max <= 0
            or entries_max <= 0
            or self.restore is not None
            or handed < log.evicted_index
        ):
            return ()
        entries, size = log.slice(handed + 1, bytes_max, min(count, entries_max))
        self.handed_index = last = handed + len(entries)
        self._batches.append((last, size))
        self._bytes += size
        return entries

    def take_one(self) -> tuple[Entry]:
        """Like `take`, for a single entry that is committed, durable and in memory, when all
        earlier entries are applied.
        """
        self.handed_index = index = self.handed_index + 1
        entry = self._log.entry_at(index)
        self._bytes = size = len(entry.payload)
        self._batches.append((index, size))
        return (entry,)

    def missing(self, bytes_max: int, entries_max: int = UNBOUNDED) -> tuple[Index, Index, int]:
        """Return (first index, last index, byte limit) of the evicted entries to apply next."""
        log = self._log
        last = min(
            log.commit_index,
            log.persisted_index,
            log.evicted_index,
            self.applied_index + entries_max,
        )
        return self.handed_index + 1, last, bytes_max - self._bytes

    def deliver(self, first: Index, entries: Sequence[Entry]) -> bool:
        """Hand out entries loaded from disk, starting at index `first`.

        Returns:
            False if the entries are no longer needed.

        Raises:
            InvariantError: the entries are needed, but are not the committed ones.
        """
        if first != self.handed_index + 1 or self.restore is not None:
            return False
        log = self._log
        if not entries or not log.agrees(first, entries):
            wanted = EntryId(log.outline.at(first), first)
            shown = ", ".join(map(str, entries[:20])) or "nothing"
            raise InvariantError(
                f"entry {wanted} is committed and durable here, but its disk has {shown} in its"
                " place"
            )
        self.handed_index = last = entries[-1].index
        size = sum(len(entry.payload) for entry in entries)
        self._batches.append((last, size))
        self._bytes += size
        return True

    @property
    def has_restore(self) -> bool:
        """Whether a snapshot is ready to be restored."""
        return (
            self.restore is not None
            and not self._restoring
            and self._log.persisted_index >= self.restore.index
        )

    def take_restore(self) -> EntryId | None:
        """Hand out the snapshot to restore, if one is ready."""
        if self.restore is None or not self.has_restore:
            return None
        at, self.restore = self.restore, None
        # NB: a diverged state machine may already have been handed entries after the snapshot. It
        # receives them again.
        self._batches.clear()
        self._bytes = 0
        self._restoring = self.handed_index = at.index
        self.applied_index = min(self.applied_index, at.index - 1)
        return at

    @property
    def is_restoring(self) -> bool:
        """Whether a restore is pending or in progress."""
        return self._restoring > 0 or self.restore is not None

    def applied(self, index: Index) -> None:
        """Record that the state machine has applied everything up to `index`.

        Raises:
            InvariantError: `index` has not been handed out.
        """
        if index > self.handed_index:
            raise InvariantError(
                f"applied {index}, but only {self.handed_index} has been handed out"
            )
        if index > self.applied_index:
            self.applied_index = index
        if self._restoring and index >= self._restoring:
            self._restoring = 0
        if index == self.handed_index:  # nearly always
            self._batches.clear()
            self._bytes = 0
            return
        count = 0
        for last, size in self._batches:
            if last > index:
                break
            self._bytes -= size
            count += 1
        del self._batches[:count]


TERM_GAP_MAX: Final = 1 << 32
"""The largest plausible difference between two replicas' terms: 136 years of one election per
second.
"""

# The election timeout doubles after each rejected pre-vote, at most this many times, which gives
# timeouts in [4E, 8E).
_BACK_OFF_MAX = 2

# A mismatch expires after this many election timeouts unless it is detected again. A peer that
# leads or campaigns sends a message at least every eight.
_MISMATCH_KEPT = 10

_SPREAD: Final = 0xF2242639261B5841
"""Multiples of this number are evenly distributed modulo 2^64. It was chosen experimentally, so
that this also holds for every 10th, 1000th or 1024th multiple.
"""


def order_of(group_id: GroupId, voters: Iterable[NodeId]) -> list[NodeId]:
    """Return a group's *campaign order*: the order in which its voters' election timers fire.

    Across many groups, every node comes first equally often. That remains true for the remaining
    nodes when some are removed.
    """
    rest, order, point = list(voters), [], group_id * _SPREAD % (1 << 64)
    while rest:
        at, point = divmod(point * len(rest), 1 << 64)
        order.append(rest.pop(at))
    return order


class Replica:
    """The role-independent state of one replica of one group."""

    # NB: a node holds very many replicas, and an instance dict would add 1.2 KiB to each.
    __slots__ = (
        *(
            "_group_id",
            "_order",
            "_place",
            "_random",
            "_told",
            "accepted",
            "after_write",
            "answered",
        ),
        *("applying", "awaits_number", "ballot", "bound_to", "bound_until", "clock", "config"),
        *("configuration", "dropped", "has_commit_to_tell", "has_place", "has_space"),
        *("has_stood_back", "is_astray", "is_steady", "led_term", "liveness", "loading", "log"),
        *("me", "memory_bytes_max", "messages", "mismatches", "now", "ready", "refused"),
        *("refused_rounds", "relieved_at", "rounds", "snapshot", "state", "streams", "timing"),
        *("snapshots_first", "told_state", "was_told_removed"),
    )

    def __init__(
        self,
        me: Member,
        configuration: Configuration,
        durable: Durable,
        *,
        config: GroupConfig,
        timing: Timing,
        random: Random,
        liveness: Mapping[NodeId, Millis],
        now: Millis,
        group_id: GroupId = 0,
        applied: Index = 0,
        awaits_number: bool = False,
        bound_until: Millis = LONG_AGO,
        clock: WallClock | None = None,
        snapshots_first: bool = False,
    ) -> None:
        """
        Args:
            configuration: the group's initial configuration.
            awaits_number: this replica is joining an existing group. It adopts any replica number
                above that of `me` by which a leader addresses it.
            bound_until: when any lease promise made before the restart expires (`bind`).
            group_id: determines the campaign order, and the advice in messages.
            applied: the state machine's applied index, from its own storage or from the snapshot it
                was restored from; 0 for a new state machine.
            liveness: until when each node counts as live. The node owns this mapping, extends the
                times on each node heartbeat, and steps `PeerDown` or `PeerUp` when one expires or
                is renewed. The core only reads it, comparing with `now` at every use. A peer
                without an entry does not keep a leader alive, but is assumed able to vote. The
                local node is live unless its entry says otherwise.
            random: the node's random number generator, shared by all its groups.
            clock: the node's wall clock. If None, `now` is taken to be Unix time.
            snapshots_first: as the leader, start new replicas from a snapshot, even if the log is
                complete (`_snapshots`).

        Raises:
            InvariantError: the persisted state is inconsistent.
        """
        self.awaits_number, self.snapshots_first = awaits_number, snapshots_first
        self.was_told_removed = False
        self.config, self.timing = config, timing
        self.log = open_log(configuration, durable, applied)
        self.applying = Applying(self.log, applied)
        self.snapshot = durable.snapshot
        """The latest snapshot on disk."""
        self.configuration = self.log.outline.configurations[-1][1]
        """The latest configuration in the log."""
        self._group_id = group_id
        # NB: a joining replica may know its number before it has a configuration.
        me = Member(me.node_id, me.replica, self.configuration.genesis or me.genesis)
        member = self.configuration.members_by_id.get(me.node_id)
        self.me = member if member == me else me  # share the configuration's object, to save memory
        self.ballot = Ballot(durable.hard_state, self.log.last)
        self.dropped: dict[str, int] = {}
        """The number of dropped messages, by reason."""
        self.mismatches: dict[NodeId, Mismatch] = {}
        """The latest mismatch with each node. It may have expired; see `mismatch_with`."""
        self.has_space = True
        self.is_astray = False
        """The state machine has diverged from the majority and is waiting for repair."""
        self.memory_bytes_max = config.log_memory_bytes_max
        """The memory limit for entries. It is below the configured limit from a `TrimMemory` until
        the log has shrunk to the requested size.
        """
        self.led_term: Term = 0
        """The last term in which this replica was leader since it started."""
        self.refused_rounds = 0
        """The number of consecutive pre-votes that some voter has rejected."""
        self.has_stood_back = False
        """This replica has already delayed its campaign once because its state machine is behind.
        Reset when it hears from a leader.
        """
        self.relieved_at = LONG_AGO
        """When this replica last transferred leadership because its state machine stalled.

        This survives role changes, or two stalled replicas would pass leadership back and forth
        forever.
        """
        self.rounds = 0
        """The number of the latest read round. It survives role changes."""
        self.bound_to: Member | None = None
        self.bound_until = bound_until
        """When this replica's lease promise to the leader `bound_to` expires. If `bound_to` is
        None, the promise may have been made to any leader before the restart.
        """
        # NB: a sole voter is bound too, unless its configuration is known to be committed. The
        # leader that made it the sole voter keeps leading, and may hold a lease, until then.
        if self.is_sole_voter and self.log.is_configuration_committed:
            self.bound_until = LONG_AGO

        # Output for the next Ready. NB: the fast path (`_fast_path`) reads only these lists.
        self.messages: list[Message] = []
        self.after_write: list[Message] = []
        self.accepted: list[tuple[Any, EntryId]] = []
        self.answered: tuple[tuple[Any, Any], ...] = ()
        self.refused: list[tuple[Any, RaftError]] = []
        self.ready = Ready()
        """The remaining output for the next `Raft.take_ready`."""

        # NB: `loading` and `streams` survive role changes. Each load or transfer completes exactly
        # once, and until then no second one starts for the same reader or node, even if the first
        # is no longer useful.
        self.loading: dict[NodeId | None, LoadEntries] = {}
        """The disk reads in progress, by reader."""
        self.streams: tuple[NodeId, ...] = ()
        """The nodes that a snapshot is being sent to."""

        self._random = random
        self._find_order()
        self.liveness = liveness
        self.clock = WallClock() if clock is None else clock
        self.has_place = self.is_counted(self.me)
        """This replica is a member: the latest configuration contains it with its replica number,
        and it has not received `Removed`.
        """
        self.now = now
        """The time of the latest event."""
        self.has_commit_to_tell = False
        """Members may have a stale commit index. Call `Raft.tell_commits` before the next node
        heartbeat.
        """
        self.is_steady = False
        """The fast path is enabled (`_fast_path`)."""
        self._told = RoleChange(Role.FOLLOWER, self.term, None)
        self.state: RoleState = Follower(
            leader=None,
            last_heard=LONG_AGO,
            election_deadline=self._first_deadline(now),
            # The other replicas of a new group may not exist yet.
            fresh_until=now + timing.election_timeout if self.term else LONG_AGO,
        )
        self.told_state: RoleState | None = self.state
        """The role object last reported to observers, or None if its leader has changed since."""

    # Membership

    @property
    def term(self) -> Term:
        return self.ballot.term

    @property
    def leader(self) -> NodeId | None:
        """The known leader of the current term, or None."""
        state = self.state
        if type(state) is Leader:
            return self.me.node_id
        if type(state) is Follower and state.leader is not None:
            return state.leader.node_id
        return None

    def is_counted(self, source: Member) -> bool:
        """Whether votes and acknowledgements from `source` count: the configuration contains its
        node with the same replica number.
        """
        return self.configuration.members_by_id.get(source.node_id) == source

    def is_superseded(self, source: Member) -> bool:
        """Whether `source` is a former replica: the configuration contains its node with a higher
        replica number.
        """
        known = self.configuration.members_by_id.get(source.node_id)
        return known is not None and source.replica < known.replica

    def other_members(self) -> list[Member]:
        members = self.configuration.members_by_id
        return [member for node_id, member in members.items() if node_id != self.me.node_id]

    def other_voters(self) -> list[Member]:
        return [
            self.configuration.members_by_id[node_id]
            for node_id in self.configuration.voter_ids()
            if node_id != self.me.node_id
        ]

    def adopt_configuration(self) -> None:
        """Switch to the latest configuration in the log. Call whenever it may have changed."""
        configuration = self.log.outline.configurations[-1][1]
        if configuration is not self.configuration:
            self.configuration = configuration
            self._find_order()
            self._update_membership()

    def renumber(self, me: Member) -> None:
        """Adopt a higher replica number and the genesis of the group that assigned it. Promises
        under the new number are sent only after it is durable.
        """
        self.me = self.ready.me = me
        self.awaits_number = self.was_told_removed = False
        self._update_membership()

    def told_removed(self) -> None:
        """Record that a member has reported this replica's removal."""
        self.was_told_removed = True
        self._update_membership()

    def is_within_reach(self, term: Term) -> bool:
        """Whether elections could explain the difference between `term` and the current term."""
        return abs(term - self.term) <= TERM_GAP_MAX

    @property
    def is_placed(self) -> bool:
        """Whether placement chooses the members, so that users must not be told to change them."""
        return self._group_id in PLACED_IDS

    def found_mismatch(self, node_id: NodeId, text: str, now: Millis) -> None:
        """Record and report a `Mismatch` with the replica on another node."""
        found = Mismatch(node_id, text, now + _MISMATCH_KEPT * self.timing.election_timeout)
        self.mismatches[node_id] = found
        self.ready.mismatches += (found,)

    def mismatch_with(self, node_id: NodeId, now: Millis) -> str | None:
        """Return the text of an unexpired `Mismatch` with a node, or None."""
        found = self.mismatches.get(node_id)
        return found.text if found is not None and now < found.until else None

    def _find_order(self) -> None:
        """Compute the campaign order. If this replica is not a voter, it comes last."""
        order, me = order_of(self._group_id, self.configuration.voter_ids()), self.me.node_id
        self._order = tuple(order if me in order else [*order, me])
        self._place = self._order.index(me)

    def _update_membership(self) -> None:
        self.has_place = self.is_counted(self.me) and not self.was_told_removed

    @property
    def is_sole_voter(self) -> bool:
        return self.configuration.voter_ids() == (self.me.node_id,)

    @property
    def can_campaign(self) -> bool:
        return self.has_space and (
            (self.has_place and self.configuration.is_voter(self.me.node_id))
            or self._is_still_needed
        )

    @property
    def _is_still_needed(self) -> bool:
        """Whether this replica must campaign even though it is not a voter in the latest
        configuration.

        It must while that configuration is uncommitted and the replica is a voter in one that is or
        may be committed. It may be the only replica with the latest configuration entry, in which
        case no other can be elected (dissertation 4.2.2, figure 4.6). Its vote for itself does not
        count.
        """
        log, me = self.log, self.me
        if log.is_configuration_committed or self.was_told_removed:
            return False
        # NB: after a restart the known commit index may be too low, and this replica may have
        # become a voter after it. So consider every configuration since the known commit index.
        since = log.outline.configurations_since(log.commit_index)
        return any(
            known.replicas.get(me.node_id) == me.replica and known.is_voter(me.node_id)
            for _, known in since
        )

    @property
    def is_removed(self) -> bool:
        """Whether this replica has been removed, according to a peer or to a committed
        configuration in its log.
        """
        if self.has_place or self.was_told_removed:
            return self.was_told_removed
        # False if the latest configuration predates this replica or is the initial one, which
        # cannot have removed it.
        is_newer = self.me.replica.index <= self.configuration.index != 0
        return is_newer and not self.awaits_number and self.log.is_configuration_committed

    @property
    def is_out(self) -> bool:
        """Whether no message can be addressed to this replica's current number, because it has not
        been assigned one yet or was removed.
        """
        return not self.has_place and (self.awaits_number or self.is_removed)

    def needs_snapshot(self, index: Index) -> bool:
        """Whether a snapshot at `index` would advance the log or repair a diverged replica."""
        applying = self.applying
        # NB: during a restore, the log starts after the applied index. Installing an older snapshot
        # would roll back entries that this replica has acknowledged.
        return index > self.log.commit_index or (
            self.is_astray and not applying.is_restoring and index >= applying.applied_index
        )

    # Timers and liveness

    def live_until(self, node_id: NodeId) -> Millis:
        """Return until when a node counts as live, based on its node heartbeats."""
        return self.liveness.get(node_id, LONG_AGO)

    def median_clock(self, near: Millis = 0) -> Millis | None:
        """Return `WallClock.median` for the voters. In a joint configuration only the new ones
        count, because a quorum need not be a majority of both halves together.
        """
        return self.clock.median(self.me.node_id, self.configuration.voters, near)

    def next_time(self, now: Millis) -> Millis:
        """Return the timestamp that this replica would give an entry, as the leader. A replica that
        knows too few clocks to become the leader estimates it by its own.
        """
        state, last = self.state, self.log.outline.time
        if type(state) is Leader:
            return max(now + state.next_offset(self, now), last)
        median = self.median_clock(last - now)
        return max(now + (self.clock.offset if median is None else median), last)

    def is_known_down(self, node_id: NodeId, now: Millis) -> bool:
        """Whether a node is known to be down. A node with unknown liveness is not."""
        return now >= self.liveness.get(node_id, NEVER)

    def is_own_disk_moving(self, now: Millis) -> bool:
        """Whether the local disk is making progress: its oldest pending sync is younger than E.

        True if the local node has no entry in `liveness`.
        """
        return now < self.liveness.get(self.me.node_id, NEVER)

    def draw_delay(self, former: NodeId | None = None) -> Millis:
        """Return a random delay in [H, E) for a replica whose leader has already timed out, so that
        the voters do not all campaign at once.

        It is at least H because other voters may notice one node heartbeat later, and reject
        pre-votes until then. A diverged replica adds 4E, so that others campaign first.

        Args:
            former: the node that just stepped down. It is left out of the campaign order.
        """
        least = self.timing.heartbeat_interval
        rest = self.timing.election_timeout - least
        delay = least + int(self._draw_part(self.live_order(former), 0.5) * rest)
        return delay + (self.timing.election_timeout << _BACK_OFF_MAX) if self.is_astray else delay

    def live_order(self, left_out: NodeId | None) -> list[NodeId]:
        """Return the campaign order without `left_out` and the nodes known to be down. This replica
        is always included.
        """
        return [
            node_id
            for node_id in self._order
            if node_id == self.me.node_id
            or not (node_id == left_out or self.is_known_down(node_id, self.now))
        ]

    def _first_deadline(self, now: Millis) -> Millis:
        """Return the first election deadline after startup.

        Nodes open a group at different times. To give the first voter in the campaign order as much
        time as possible, the others draw from the last quarter of [E, 2E).
        """
        if self._order[0] == self.me.node_id:
            return self.patience_until(now)
        quarter = self.timing.election_timeout / 4
        return now + int((7 + self._draw_part(self._order)) * quarter)

    def patience_until(self, now: Millis) -> Millis:
        """Return a follower's next election deadline. A sole voter does not wait, since no other
        replica can lead.
        """
        return now if self.is_sole_voter else now + self.draw_timeout()

    def draw_timeout(self) -> Millis:
        """Return a randomized election timeout (paper 9.3) in [E, 2E), or a longer one after
        rejected pre-votes.

        A diverged replica draws from [4E, 8E), so that others campaign first.
        """
        base = self.timing.election_timeout
        if self.is_astray:
            base <<= _BACK_OFF_MAX
        elif self.refused_rounds:
            base <<= min(self.refused_rounds, _BACK_OFF_MAX)
        # NB: `_draw_part` inlined for the full order, because this runs on every append.
        return base + int((self._place + self._random.random()) / len(self._order) * base)

    def _draw_part(self, order: Sequence[NodeId], width: float = 1) -> float:
        """Return the fraction of an interval that this replica waits, in [0, 1).

        Each replica in `order` draws from its own subrange. The first one therefore usually
        campaigns unopposed, and the next one follows if it does not win.

        Args:
            width: the fraction of each subrange to use. The rest leaves time for an election.
        """
        return (order.index(self.me.node_id) + width * self._random.random()) / len(order)

    def is_leader_live(self, state: Follower, now: Millis) -> bool:
        """Whether this replica is attached to a leader whose node is live. If so, the group's own
        silence does not trigger an election.
        """
        return (
            state.is_attached
            and state.leader is not None
            and now < self.live_until(state.leader.node_id)
        )

    def hears_leader(self, now: Millis) -> bool:
        """Whether the leader appears to be up: it sent a message within E, or this replica is
        attached and the leader's node is live.
        """
        state = self.state
        if type(state) is not Follower or state.leader is None:
            return type(state) is Leader
        return now < state.last_heard + self.timing.election_timeout or self.is_leader_live(
            state, now
        )

    def is_sticky(self, asker: Member, term: Term, now: Millis) -> bool:
        """Whether to reject `asker`'s campaign because the current leader appears to be up (leader
        stickiness, dissertation 4.2.3) or may hold a lease.

        A leader that campaigns in a higher term has stepped down, even if its node is still live.
        """
        if self.is_bound(asker, now):
            return True
        state = self.state
        if type(state) is Follower and state.leader is not None:
            if state.leader == asker and term > self.term:
                return False
            return self.hears_leader(now)
        # A leader without a quorum would have stepped down before handling this message.
        return type(state) is Leader

    def bind(self, leader: Member, now: Millis) -> Millis:
        """Make a lease promise to `leader` and return its duration (dissertation 6.4.1). The
        promise holds even if either replica changes role.
        """
        if not self.config.lease_reads:
            return 0
        # NB: a longer promise from before the restart may still be in effect.
        self.bound_until = max(self.bound_until, now + self.timing.election_timeout)
        self.bound_to = leader
        return self.timing.election_timeout

    def is_bound(self, asker: Member, now: Millis) -> bool:
        """Whether a lease promise forbids helping to elect `asker`, which may be this replica. The
        leaseholder itself may be re-elected.
        """
        return now < self.bound_until and asker != self.bound_to

    # Outgoing messages

    def send(self, message: Message) -> None:
        """Send a message that requires only the current term to be durable."""
        (self.messages if self.ballot.is_durable else self.after_write).append(message)

    def promise(self, message: Message) -> None:
        """Send a message after all writes so far are durable."""
        self.after_write.append(message)

    def drop(self, reason: str) -> None:
        self.dropped[reason] = self.dropped.get(reason, 0) + 1

    # The entry cache

    def load(self, reader: NodeId | None, first: Index, last: Index, bytes_max: int) -> None:
        """Request evicted entries from disk. No load may be in progress for this reader."""
        load = LoadEntries(reader, first, last, bytes_max)
        self.loading[reader] = load
        self.ready.loads += (load,)

    def trim_memory(self) -> None:
        """Evict entries down to the memory limit, as far as is currently possible."""
        self.log.evict(self.memory_bytes_max)
        if self.log.memory_bytes <= self.memory_bytes_max:
            self.memory_bytes_max = self.config.log_memory_bytes_max
