"""The state that one replica of a group has in every role.

The rules of the protocol are functions in the other modules of `core`, one module for each part of
the protocol. All of them work on a `Replica`. Nothing in this file looks at a message, and nothing
changes the role (`_roles`).

The file has two parts:

1. `Applying`: what the state machine has been given, and what it has applied.
2. `Replica`: everything else that a replica knows in every role, and what follows from that state
   alone.

In comments, E is `Timing.election_timeout` and H is `Timing.heartbeat_interval`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from .._errors import InvariantError, RaftError
from .._types import LONG_AGO, NEVER, EntryId, GroupId, Index, Member, Millis, NodeId, Term
from ._config import GroupConfig, Timing, WallClock
from ._configuration import Configuration
from ._events import LoadEntries, Mismatch, Ready, Role, RoleChange
from ._log import UNBOUNDED, Durable, Log, open_log
from ._messages import Entry, Message
from ._roles import Ballot, Follower, Leader, RoleState

if TYPE_CHECKING:
    from random import Random


class Applying:
    """What the state machine of one replica is given from the log, and how far it has come.

    Each index is at most the one on its right::

        applied <= handed out <= min(commit, persisted)

    *Applied*: the state machine has it. *Handed out*: it was given to the state machine, to be
    applied or to be restored.

    After a snapshot is installed, the state machine waits for it. The snapshot is handed out once
    its install is durable, in place of all entries that it covers; the entries behind it follow.
    One restore is under way at a time. If another snapshot is installed meanwhile, it is handed out
    when the first restore is done.
    """

    __slots__ = (
        "_bytes",
        "_log",
        "_portions",
        "_restoring",
        "applied_index",
        "handed_index",
        "restore",
    )

    def __init__(self, log: Log, applied: Index) -> None:
        """
        Args:
            applied: the last index that the state machine has applied.

        Raises:
            InvariantError: the log does not continue from there.
        """
        if not log.start.index <= applied <= log.last_index:
            raise InvariantError(
                f"the machine has applied {applied}, but the log goes from {log.start} to"
                f" {log.last}"
            )
        self._log = log
        self.applied_index = self.handed_index = applied
        # (last index, bytes) of each portion that was handed out and is not applied yet, oldest
        # first.
        self._portions: list[tuple[Index, int]] = []
        self._bytes = 0
        self.restore: EntryId | None = None
        """A snapshot that is installed and not handed out yet. It waits until its install is
        durable, and until the restore before it is done.
        """
        self._restoring: Index = 0

    def has_next(self, bytes_max: int, entries_max: int = UNBOUNDED) -> bool:
        """Whether there are entries to apply now, in memory or on the disk only."""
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
        """Hand out the next entries to apply, as far as they are in memory.

        The entries that are handed out and not applied yet stay within both limits, but at least
        one entry is handed out if there is room at all.
        """
        # NB: the conditions that this method shares with `has_next`, `missing` and `deliver` are
        # written out. Calls would take half of the time of this method, and it runs each turn.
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
        self._portions.append((last, size))
        self._bytes += size
        return entries

    def take_one(self) -> tuple[Entry]:
        """Do what `take` does for a single entry that is committed, durable and in memory, when
        there is nothing before it that is not applied.
        """
        self.handed_index = index = self.handed_index + 1
        entry = self._log.entry_at(index)
        self._bytes = size = len(entry.payload)
        self._portions.append((index, size))
        return (entry,)

    def missing(self, bytes_max: int, entries_max: int = UNBOUNDED) -> tuple[Index, Index, int]:
        """Say what to read from the disk, because it is to be applied next and is not in memory.

        Returns:
            The first index, the last index, and the number of bytes to read.
        """
        log = self._log
        last = min(
            log.commit_index,
            log.persisted_index,
            log.evicted_index,
            self.applied_index + entries_max,
        )
        return self.handed_index + 1, last, bytes_max - self._bytes

    def deliver(self, first: Index, entries: Sequence[Entry]) -> bool:
        """Hand out entries that were read from the disk, from index `first` on.

        Returns:
            False if these entries are no longer needed.

        Raises:
            InvariantError: the entries are needed, and are not those that were committed.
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
        self._portions.append((last, size))
        self._bytes += size
        return True

    @property
    def has_restore(self) -> bool:
        """Whether a snapshot is to be restored now."""
        return (
            self.restore is not None
            and not self._restoring
            and self._log.persisted_index >= self.restore.index
        )

    def take_restore(self) -> EntryId | None:
        """Hand out the snapshot that is to be restored now."""
        if self.restore is None or not self.has_restore:
            return None
        at, self.restore = self.restore, None
        # NB: a state machine that went astray may have been handed entries beyond the snapshot. It
        # gets those entries again.
        self._portions.clear()
        self._bytes = 0
        self._restoring = self.handed_index = at.index
        self.applied_index = min(self.applied_index, at.index - 1)
        return at

    @property
    def is_restoring(self) -> bool:
        """Whether an installed snapshot is still to be restored, or is being restored."""
        return self._restoring > 0 or self.restore is not None

    def applied(self, index: Index) -> None:
        """Note that the state machine has applied everything up to `index`.

        Raises:
            InvariantError: the state machine was not given that much.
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
            self._portions.clear()
            self._bytes = 0
            return
        count = 0
        for last, size in self._portions:
            if last > index:
                break
            self._bytes -= size
            count += 1
        del self._portions[:count]


TERM_GAP_MAX: Final = 1 << 32
"""How far apart the terms of two replicas can be. One election a second takes 136 years to get
there.
"""

# How often the election timeout is doubled at most, once for each refused round of pre-votes. The
# timeouts so reach [4E, 8E).
_BACK_OFF_MAX = 2

# For how many election timeouts a mismatch counts if it is not found again. The other replica sends
# something at least once in eight, if it leads or wants to.
_MISMATCH_KEPT = 10

_SPREAD: Final = 0xF2242639261B5841
"""Multiples of this number, modulo 2^64, are spread evenly over that range. It was found by trial:
they are also spread if only every 10th, 1000th or 1024th multiple is taken.
"""


def order_of(group_id: GroupId, voters: Iterable[NodeId]) -> list[NodeId]:
    """Return the order in which the voters of a group campaign.

    Of many groups, each node comes first in as many as any other. That also holds for the nodes
    that are left when some are taken out.
    """
    rest, order, point = list(voters), [], group_id * _SPREAD % (1 << 64)
    while rest:
        at, point = divmod(point * len(rest), 1 << 64)
        order.append(rest.pop(at))
    return order


class Replica:
    """What one replica of one group knows in every role."""

    # NB: a node holds very many of these. With so many attributes, a dict takes 1.2 KiB more.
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
        *("told_state", "was_told_removed"),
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
    ) -> None:
        """
        Args:
            configuration: the group's first configuration.
            awaits_number: this replica joined a group that others began. It takes any replica
                number above that of `me` by which a leader calls it.
            bound_until: until when a promise may hold that this replica gave a leader before it was
                started (`bind`).
            group_id: decides in which order the voters campaign, and nothing else.
            applied: the last index that the state machine has applied: what it has stored by
                itself, or the snapshot that it was restored from. 0: the state machine is new.
            liveness: until when each node counts as live, by node id. The node owns this mapping:
                it moves these points in time with each pulse, and steps `PeerDown` or `PeerUp` when
                one passes or returns. The core only reads the mapping, and compares its values with
                `now` wherever it uses them. A missing peer speaks for no leader, but may vote. This
                node itself counts as live unless its entry says otherwise.
            random: the node's generator, shared by all its groups.
            clock: the node's wall clock. None: `now` is the time since 1970.

        Raises:
            InvariantError: what the disk held cannot be the state of a replica.
        """
        self.awaits_number = awaits_number
        self.was_told_removed = False
        self.config, self.timing = config, timing
        self.log = open_log(configuration, durable, applied)
        self.applying = Applying(self.log, applied)
        self.snapshot = durable.snapshot
        """The newest snapshot on the disk."""
        self.configuration = self.log.outline.configurations[-1][1]
        """The configuration in force."""
        self._group_id = group_id
        # NB: a replica that joined may know its number, and not have a configuration yet.
        me = Member(me.node_id, me.replica, self.configuration.genesis or me.genesis)
        member = self.configuration.members_by_id.get(me.node_id)
        self.me = member if member == me else me  # groups share configurations and their members
        self.ballot = Ballot(durable.hard_state, self.log.last)
        self.dropped: dict[str, int] = {}
        """How many messages were dropped, by reason."""
        self.mismatches: dict[NodeId, Mismatch] = {}
        """What was found last, by node; it may be past (`mismatch_with`)."""
        self.has_space = True
        self.is_astray = False
        """The state of the state machine differs from that of a majority, and is to be replaced."""
        self.memory_bytes_max = config.log_memory_bytes_max
        """The limit for entries in memory. It is below the configured limit while the node has
        asked for less memory and the log has not come down to that yet.
        """
        self.led_term: Term = 0
        """The last term that this replica has led since it was started."""
        self.refused_rounds = 0
        """How many rounds of pre-votes in a row another voter has refused."""
        self.has_stood_back = False
        """This replica has let other voters campaign first, because its state machine is behind.
        Reset when it hears a leader.
        """
        self.relieved_at = LONG_AGO
        """When this replica last handed leadership over because its state machine hung.

        A change of role does not reset this: otherwise two such replicas would hand leadership to
        each other for ever.
        """
        self.rounds = 0
        """The number of the newest round of reads. A change of role does not reset it."""
        self.bound_to: Member | None = None
        self.bound_until = bound_until
        """Until when a lease of the leader `bound_to` may count on this replica. If `bound_to` is
        None, this replica may have confirmed any leader before it was started.
        """
        # NB: a sole voter is bound too, unless its configuration is known to be committed. The
        # leader that made it the sole voter leads until that is committed, and may hold a lease
        # until then.
        if self.is_sole_voter and self.log.is_configuration_committed:
            self.bound_until = LONG_AGO

        # What goes out next. NB: the short way (`_fast_path`) looks at no more than these lists.
        self.messages: list[Message] = []
        self.after_write: list[Message] = []
        self.accepted: list[tuple[Any, EntryId]] = []
        self.answered: tuple[tuple[Any, Any], ...] = ()
        self.refused: list[tuple[Any, RaftError]] = []
        self.ready = Ready()
        """The rest of what `Raft.take_ready` hands out next."""

        # NB: a change of role resets neither `loading` nor `streams`. While one read or stream is
        # under way, no second one is started for the same reader or node, even if the first one is
        # no longer of use. Each is answered exactly once.
        self.loading: dict[NodeId | None, LoadEntries] = {}
        """The entries that are being read from the disk, by reader."""
        self.streams: tuple[NodeId, ...] = ()
        """The nodes that a snapshot is on its way to."""

        self._random = random
        self._find_order()
        self.liveness = liveness
        self.clock = WallClock() if clock is None else clock
        self.has_place = self.is_counted(self.me)
        """The newest configuration in the log has this replica, by its number, and no member has
        told this replica that it was removed.
        """
        self.now = now
        """When the last event came."""
        self.has_commit_to_tell = False
        """Members may not know the commit index: ask `Raft.tell_commits` before the next pulse."""
        self.is_steady = False
        """The short way is open (`_fast_path`)."""
        self._told = RoleChange(Role.FOLLOWER, self.term, None)
        self.state: RoleState = Follower(
            leader=None, last_heard=LONG_AGO, election_deadline=self._first_deadline(now)
        )
        self.told_state: RoleState | None = self.state
        """The role that observers were last told of. None: they were told of another leader in
        it.
        """

    # Members

    @property
    def term(self) -> Term:
        return self.ballot.term

    @property
    def leader(self) -> NodeId | None:
        """The leader of the present term, as far as this replica knows."""
        state = self.state
        if type(state) is Leader:
            return self.me.node_id
        if type(state) is Follower and state.leader is not None:
            return state.leader.node_id
        return None

    def is_counted(self, source: Member) -> bool:
        """Whether votes and acknowledgements of `source` count: the configuration has this node,
        with the same replica number.
        """
        return self.configuration.members_by_id.get(source.node_id) == source

    def is_superseded(self, source: Member) -> bool:
        """Whether `source` is a former replica of a member: the configuration has its node with a
        higher replica number.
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
        """Take over the newest configuration in the log; called whenever that may have changed."""
        configuration = self.log.outline.configurations[-1][1]
        if configuration is not self.configuration:
            self.configuration = configuration
            self._find_order()
            self._look_for_place()

    def renumber(self, me: Member) -> None:
        """Take over a higher replica number, and the genesis of the group that gave it. Messages
        that promise something under the new number wait until that number is durable.
        """
        self.me = self.ready.me = me
        self.awaits_number = self.was_told_removed = False
        self._look_for_place()

    def told_removed(self) -> None:
        """Note that a member has told this replica that it was removed."""
        self.was_told_removed = True
        self._look_for_place()

    def is_within_reach(self, term: Term) -> bool:
        """Whether elections can lead from the term of this replica to `term`, or back."""
        return abs(term - self.term) <= TERM_GAP_MAX

    def found_mismatch(self, node_id: NodeId, text: str, now: Millis) -> None:
        """Note why this replica and that of another node take nothing from each other."""
        found = Mismatch(node_id, text, now + _MISMATCH_KEPT * self.timing.election_timeout)
        self.mismatches[node_id] = found
        self.ready.mismatches += (found,)

    def mismatch_with(self, node_id: NodeId, now: Millis) -> str | None:
        """Why this replica and that of the node take nothing from each other, if that was found
        lately.
        """
        found = self.mismatches.get(node_id)
        return found.text if found is not None and now < found.until else None

    def _find_order(self) -> None:
        """Find the order in which the voters campaign, and last this one if it has no vote."""
        order, me = order_of(self._group_id, self.configuration.voter_ids()), self.me.node_id
        self._order = tuple(order if me in order else [*order, me])
        self._place = self._order.index(me)

    def _look_for_place(self) -> None:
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
        """Whether this replica has to campaign although the newest configuration does not let it
        vote.

        That is so while the newest configuration is not committed, and this replica is a voter in
        one that is committed or may be. Dissertation 4.2.2, figure 4.6: perhaps no other replica
        has the newest configuration's entry, and then no other replica can be elected. The vote of
        this replica for itself does not count.
        """
        log, me = self.log, self.me
        if log.is_configuration_committed or self.was_told_removed:
            return False
        # NB: after a start, the known commit index may be lower than the real one, and this replica
        # may have become a voter in between. So each configuration since the known commit index
        # counts.
        since = log.outline.configurations_since(log.commit_index)
        return any(
            known.replicas.get(me.node_id) == me.replica and known.is_voter(me.node_id)
            for _, known in since
        )

    @property
    def is_removed(self) -> bool:
        """Whether this replica is no longer in the group: it was told so, or its log proves it.

        Only a committed configuration is a proof.
        """
        if self.has_place or self.was_told_removed:
            return self.was_told_removed
        # If this is false, the newest configuration is older than this replica; or it is the
        # group's first configuration, which has removed no replica.
        is_newer = self.me.replica.index <= self.configuration.index != 0
        return is_newer and not self.awaits_number and self.log.is_configuration_committed

    @property
    def is_out(self) -> bool:
        """Whether no message can be meant for this replica by its present number: it has not
        learned its number yet, or it was removed.
        """
        return not self.has_place and (self.awaits_number or self.is_removed)

    def needs_snapshot(self, index: Index) -> bool:
        """Whether a leader's snapshot up to `index` is of use: for the log, or for a state machine
        that went astray.
        """
        applying = self.applying
        # NB: while a snapshot is being restored, the log begins behind what is applied. An older
        # snapshot would take the log back, with entries that this replica has acknowledged.
        return index > self.log.commit_index or (
            self.is_astray and not applying.is_restoring and index >= applying.applied_index
        )

    # Time

    def live_until(self, node_id: NodeId) -> Millis:
        """Until when the node counts as live, as its pulse tells."""
        return self.liveness.get(node_id, LONG_AGO)

    def is_known_down(self, node_id: NodeId, now: Millis) -> bool:
        """Whether the node is known not to be live. A node of which nothing is known may be up, and
        does not count as down.
        """
        return now >= self.liveness.get(node_id, NEVER)

    def is_own_disk_moving(self, now: Millis) -> bool:
        """Whether this node counts itself as live: its oldest unfinished sync is younger than E.
        Without an entry in `liveness` it counts as live.
        """
        return now < self.liveness.get(self.me.node_id, NEVER)

    def draw_delay(self, former: NodeId | None = None) -> Millis:
        """Draw a delay from [H, E), for replicas whose leader has been silent long enough already,
        so that they do not all campaign at once. It is at least H because the other voters may find
        out a pulse later, and refuse until then.

        A replica whose state machine went astray adds 4E, so that others campaign first.

        Args:
            former: this node has just ceased to lead, so nothing is gained by waiting for it.
        """
        least = self.timing.heartbeat_interval
        rest = self.timing.election_timeout - least
        delay = least + int(self._draw_part(self.live_order(former), 0.5) * rest)
        return delay + (self.timing.election_timeout << _BACK_OFF_MAX) if self.is_astray else delay

    def live_order(self, left_out: NodeId | None) -> list[NodeId]:
        """Return the order in which the voters campaign, without those that are known to be down,
        and without one more. This replica is always in it.
        """
        return [
            node_id
            for node_id in self._order
            if node_id == self.me.node_id
            or not (node_id == left_out or self.is_known_down(node_id, self.now))
        ]

    def _first_deadline(self, now: Millis) -> Millis:
        """Until when this replica waits for a leader after its start.

        The nodes open a group one after the other. So the other voters give the first one in the
        order as much time as they can: they draw from the last quarter of [E, 2E).
        """
        if self._order[0] == self.me.node_id:
            return self.patience_until(now)
        quarter = self.timing.election_timeout / 4
        return now + int((7 + self._draw_part(self._order)) * quarter)

    def patience_until(self, now: Millis) -> Millis:
        """Until when a follower waits for a leader. A sole voter does not wait: no other replica
        can lead.
        """
        return now if self.is_sole_voter else now + self.draw_timeout()

    def draw_timeout(self) -> Millis:
        """Draw a new election timeout (paper 9.3) from [E, 2E), or a longer one after refused
        pre-votes.

        A replica whose state machine went astray draws from [4E, 8E), so that others campaign
        first.
        """
        base = self.timing.election_timeout
        if self.is_astray:
            base <<= _BACK_OFF_MAX
        elif self.refused_rounds:
            base <<= min(self.refused_rounds, _BACK_OFF_MAX)
        # NB: this is `_draw_part`, written out for the whole order: each append draws anew.
        return base + int((self._place + self._random.random()) / len(self._order) * base)

    def _draw_part(self, order: Sequence[NodeId], width: float = 1) -> float:
        """Draw which part of an interval this replica waits, from [0, 1).

        Each replica of `order` draws from a range of its own. So the first one usually campaigns
        alone, and the next one takes over if the first one does not win.

        Args:
            width: the part of each range that is used. The rest is time for an election.
        """
        return (order.index(self.me.node_id) + width * self._random.random()) / len(order)

    def is_leader_live(self, state: Follower, now: Millis) -> bool:
        """Whether this replica is attached to a leader whose node is live.

        The pulse of that node speaks for the leader, so the leader's own silence means nothing.
        """
        return (
            state.is_attached
            and state.leader is not None
            and now < self.live_until(state.leader.node_id)
        )

    def hears_leader(self, now: Millis) -> bool:
        """Whether the leader is up, as far as this replica can know: the leader has sent a message
        within E, or the pulse of its node speaks for it.
        """
        state = self.state
        if type(state) is not Follower or state.leader is None:
            return type(state) is Leader
        return now < state.last_heard + self.timing.election_timeout or self.is_leader_live(
            state, now
        )

    def is_sticky(self, asker: Member, term: Term, now: Millis) -> bool:
        """Whether this replica refuses to help `asker` to become leader, because the present leader
        is live as far as this replica can know (dissertation 4.2.3), or may hold a lease.

        A leader that asks to be elected in a higher term no longer leads, even if its node's pulse
        still speaks for it.
        """
        if self.is_bound(asker, now):
            return True
        state = self.state
        if type(state) is Follower and state.leader is not None:
            if state.leader == asker and term > self.term:
                return False
            return self.hears_leader(now)
        # A leader without a quorum would have stepped down before it looked at any message.
        return type(state) is Leader

    def bind(self, leader: Member, now: Millis) -> Millis:
        """Confirm that `leader` leads, and return for how long its lease may count on this replica
        (dissertation 6.4.1), even if either replica changes its role meanwhile.
        """
        if not self.config.lease_reads:
            return 0
        # NB: a longer promise may stand, from before the start of this replica.
        self.bound_until = max(self.bound_until, now + self.timing.election_timeout)
        self.bound_to = leader
        return self.timing.election_timeout

    def is_bound(self, asker: Member, now: Millis) -> bool:
        """Whether a lease forbids this replica to help `asker` to become leader. `asker` may be
        this replica itself. The leader that holds the lease may be elected again.
        """
        return now < self.bound_until and asker != self.bound_to

    # Messages to send

    def send(self, message: Message) -> None:
        """Send a message that promises nothing, except that its term is durable."""
        (self.messages if self.ballot.is_durable else self.after_write).append(message)

    def promise(self, message: Message) -> None:
        """Send a message that is true only once everything up to now is durable."""
        self.after_write.append(message)

    def drop(self, reason: str) -> None:
        self.dropped[reason] = self.dropped.get(reason, 0) + 1

    # Entries in memory

    def load(self, reader: NodeId | None, first: Index, last: Index, bytes_max: int) -> None:
        """Ask for entries that are not in memory. The caller has checked that no read is under way
        for this reader.
        """
        load = LoadEntries(reader, first, last, bytes_max)
        self.loading[reader] = load
        self.ready.loads += (load,)

    def trim_memory(self) -> None:
        """Drop entries from memory down to the limit, as far as that is possible now."""
        self.log.evict(self.memory_bytes_max)
        if self.log.memory_bytes <= self.memory_bytes_max:
            self.memory_bytes_max = self.config.log_memory_bytes_max
