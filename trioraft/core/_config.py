"""Per-group limits, and the node's timeouts and wall clock as the core sees them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import attrs

from .._errors import ConfigError, truth, whole
from .._types import Millis, NodeId

ENTRY_BYTES_LIMIT: Final = 64 << 20
"""The upper bound of `GroupConfig.entry_bytes_max`."""


@attrs.frozen(kw_only=True)
class Timing:
    """The node's heartbeat interval and election timeout. Use the same values on all nodes; a
    rolling restart can change them.
    """

    heartbeat_interval: Millis = 100
    """H: milliseconds between node heartbeats, and between retransmissions."""

    election_timeout: Millis = 1000
    """E, in milliseconds; at least 5 H. Each election timeout is randomized within [E, 2E)."""

    def __attrs_post_init__(self) -> None:
        if self.heartbeat_interval < 1:
            raise ConfigError(
                f"heartbeat_interval must be at least 1 ms, not {self.heartbeat_interval}"
            )
        if self.election_timeout < 5 * self.heartbeat_interval:
            raise ConfigError(
                f"election_timeout ({self.election_timeout} ms) must be at least 5 times"
                f" heartbeat_interval ({self.heartbeat_interval} ms)"
            )


@attrs.define(eq=False)
class WallClock:
    """The wall clocks that a node knows, used to timestamp entries. The node updates this object;
    the core only reads it.
    """

    offset: Millis = 0
    """The node's own Unix time in milliseconds, minus `now`."""
    peers: dict[NodeId, Millis | None] | None = None
    """The same for each peer that has been heard, or None for one that sends no clock. Without this
    dict, only the node's own clock counts.
    """

    def median(self, me: NodeId, voters: Collection[NodeId], near: Millis) -> Millis | None:
        """Return the median of the voters' offsets, or None unless a majority of them is known.

        Several offsets can be the median if some are unknown, or their number is even. Then the one
        nearest to `near` is taken. If a voter sends no clock, the result is the node's own.
        """
        if (peers := self.peers) is None:
            return self.offset
        known = []
        for node_id in voters:
            if node_id == me:
                known.append(self.offset)
            elif (offset := peers.get(node_id)) is not None:
                known.append(offset)
            elif node_id in peers:
                return self.offset
        majority = len(voters) // 2 + 1
        if len(known) < majority:
            return None
        known.sort()
        if known[-majority] == known[majority - 1]:
            return known[-majority]
        return min(known[-majority:majority], key=lambda offset: abs(offset - near))


@attrs.frozen(kw_only=True)
class GroupConfig:
    """Per-group settings. Sizes are in bytes."""

    entry_bytes_max: int = attrs.field(default=8 << 20, validator=whole(1, ENTRY_BYTES_LIMIT))
    """Maximum command size. A leader enforces the lowest limit among the members."""

    append_bytes_max: int = attrs.field(default=256 << 10, validator=whole(1, 64 << 20))
    """Maximum payload of one AppendEntries. A larger entry is sent in a message of its own."""

    append_entries_max: int = attrs.field(default=4096, validator=whole(1, 1 << 20))
    """Maximum entries in one AppendEntries. This bounds the framing overhead of small commands."""

    window_messages: int = attrs.field(default=64, validator=whole(1, 4096))
    """Maximum AppendEntries in flight to one follower."""

    window_bytes: int = attrs.field(default=4 << 20, validator=whole(1, 1 << 30))
    """Maximum bytes in flight to one follower. The last message may exceed it."""

    uncommitted_bytes_max: int = attrs.field(default=32 << 20, validator=whole(1, 1 << 30))
    """Maximum uncommitted payload. Beyond it, the leader rejects proposals with `BusyError`. One
    proposal is always accepted if nothing is uncommitted.
    """

    uncommitted_entries_max: int = attrs.field(default=65536, validator=whole(1, 1 << 24))
    """Maximum uncommitted entries, including the leader's no-op. This bounds the memory overhead of
    small commands.
    """

    apply_bytes_max: int = attrs.field(default=1 << 20, validator=whole(1, 1 << 30))
    """Maximum payload passed to the state machine but not yet applied. One entry always fits."""

    apply_entries_max: int = attrs.field(default=4096, validator=whole(1, 1 << 20))
    """Maximum entries passed to the state machine but not yet applied."""

    snapshot_entries: int = attrs.field(default=100_000, validator=whole(1, 1 << 40))
    """Take a snapshot after this many applied entries, if the state machine supports snapshots."""

    snapshot_bytes: int = attrs.field(default=64 << 20, validator=whole(1, 1 << 50))
    """Take a snapshot after this many bytes of applied commands."""

    keep_entries: int = attrs.field(default=10_000, validator=whole(0, 1 << 40))
    """Entries before the latest snapshot that compaction keeps for lagging followers. A follower
    that needs older entries gets the snapshot, so a dead follower cannot make the log grow.
    """

    keep_bytes: int = attrs.field(default=64 << 20, validator=whole(0, 1 << 50))
    """Like `keep_entries`, in payload bytes; both limits apply. The size of entries that are no
    longer in memory is estimated to within about 1/64.
    """

    stream_hold_entries: int = attrs.field(default=1_000_000, validator=whole(0, 1 << 40))
    """Maximum entries after a snapshot that are kept while it is being sent, so that the follower
    can resume from it. Beyond this limit, the follower will need a newer snapshot.
    """

    stream_hold_bytes: int = attrs.field(default=256 << 20, validator=whole(0, 1 << 50))
    """Like `stream_hold_entries`, in payload bytes; both limits apply."""

    log_memory_bytes_max: int = attrs.field(default=8 << 20, validator=whole(1, 1 << 34))
    """Memory for cached entries. Older ones are read from disk on demand. Entries that are not yet
    durable and committed stay in memory regardless of this limit.
    """

    promotion_lag_max: int = attrs.field(default=4096, validator=whole(0, 1 << 30))
    """A learner is promoted only if its log is at most this many entries behind the leader's."""

    lease_reads: bool = attrs.field(default=False, validator=truth)
    """Enables `read(level="lease")`. Use the same value on all members. When enabled, a replica
    that has just started or confirmed a leader helps elect no other leader for one election
    timeout.
    """

    lease_drift_percent: int = attrs.field(default=10, validator=whole(1, 50))
    """Maximum clock drift between two nodes during one election timeout, as a percentage of it.
    Leases are shortened by this much.
    """

    sessions_max: int = attrs.field(default=4096, validator=whole(1, 1 << 20))
    """Maximum client sessions per group. The entry that opens a session records this limit, so all
    replicas evict the same sessions.
    """

    calls_max: int = attrs.field(default=65536, validator=whole(1, 1 << 20))
    """Maximum replicated object calls and session commands awaiting results on one node. Further
    ones fail with `BusyError`.
    """

    inbox_events_max: int = attrs.field(default=8192, validator=whole(16, 1 << 20))
    """Maximum messages and proposals queued for the group. Beyond it, messages are dropped and
    proposals fail with `BusyError`.
    """

    inbox_bytes_max: int = attrs.field(default=64 << 20, validator=whole(1, 1 << 30))
    """Maximum payload of the proposals queued for the group; one always fits. The limit applies
    separately to proposals that are waiting for a slow state machine.
    """
