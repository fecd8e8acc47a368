"""Log entries, and the messages that the replicas of a group exchange.

Each message is a class, named as in the paper where possible, with `source`, `target` and `term`.
`source` and `target` are *members*: a node id plus a replica number. A message is dropped, before
its term is considered, if its target is not the receiving replica or its source has been superseded
by a newer replica (see `_membership.admits_members` for exceptions). `term` is the sender's term
unless stated otherwise.

Delivery is at most once and unordered, unless stated otherwise. `DELIVERY` maps each message to the
transport method that sends it.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, IntEnum
from typing import TypeAlias

import attrs

from .._errors import InvariantError
from .._types import NEVER, NOTHING, EntryId, Index, Member, Millis, NodeId, Term
from ._configuration import BadConfigurationError, Configuration, decode_configuration
from ._outline import Outline


class EntryKind(IntEnum):
    """The type of an entry. The values are part of the wire and disk formats."""

    NOOP = 0
    """Appended by each new leader to commit entries from earlier terms (paper 8, dissertation 6.4).
    """
    COMMAND = 1
    """A command for the state machine."""
    CONFIGURATION = 2
    """A new configuration (`encode_configuration`). It takes effect as soon as it is appended,
    committed or not.
    """
    SESSION = 3
    """Opens or closes a client session, or carries a command in one. Higher layers define the
    payload.
    """


# NB: not frozen, because a frozen class takes 2.5 times as long to build and logs hold very many
# entries. Two fields are set once after creation: `time`, when the leader appends the entry, and
# `record`, when the driver seals it.
@attrs.define
class Entry:
    """One log entry. Entries are equal when position, kind and payload are equal."""

    index: Index
    term: Term
    kind: EntryKind
    payload: bytes
    time: Millis = attrs.field(default=0, eq=False, repr=False)
    """When the leader appended the entry, in Unix milliseconds by the voters' clocks. Never less
    than the previous entry's time.
    """
    record: bytes = attrs.field(default=b"", eq=False, repr=False)
    """The encoded, checksummed ("sealed") form, shared by disk and wire. Only the leader seals an
    entry; until then this is empty.
    """

    @property
    def id(self) -> EntryId:
        return EntryId(self.term, self.index)

    def __str__(self) -> str:
        return f"{self.index}@{self.term}"


CONFIGURATION = EntryKind.CONFIGURATION


def is_well_formed(previous: EntryId, entries: Sequence[Entry], term: Term) -> bool:
    """Whether `entries` can follow `previous` in the log of the leader of `term`: indexes are
    consecutive, and terms never decrease or exceed `term`.
    """
    if previous.index < 0 or (previous.index == 0) != (previous.term == 0):
        return False
    index, newest = previous.index, previous.term
    for entry in entries:
        index += 1
        if entry.index != index or entry.term < newest:
            return False
        newest = entry.term
    # The first entry of a log has no predecessor, but its term must still be at least 1.
    return newest <= term and (not entries or entries[0].term > 0)


def outline_of(entries: Sequence[Entry]) -> Outline:
    """Return the outline of a log that consists of exactly these entries.

    Raises:
        InvariantError: the entries are not a complete log, or a configuration cannot be decoded.
    """
    if not is_well_formed(NOTHING, entries, NEVER):
        raise InvariantError(
            f"the log on disk has a gap or decreasing terms: {', '.join(map(str, entries[:20]))}"
        )
    outline = Outline()
    for entry in entries:
        outline.extend(entry.index, entry.term)
        if entry.kind is CONFIGURATION:
            outline.configure(entry.index, configuration_in(entry))
    outline.time = entries[-1].time if entries else 0
    return outline


def configuration_in(entry: Entry) -> Configuration:
    """Decode the configuration in a `CONFIGURATION` entry.

    Raises:
        InvariantError: the configuration is malformed, or its index is not the entry's.
    """
    try:
        configuration = decode_configuration(entry.payload)
    except BadConfigurationError as error:
        raise InvariantError(f"entry {entry}: {error}") from None
    if configuration.index != entry.index:
        raise InvariantError(
            f"entry {entry}: its configuration has a different index, {configuration.index}"
        )
    return configuration


class Delivery(Enum):
    """The four delivery classes. Each value is the name of a transport method."""

    VOTE = "send_vote"
    APPEND = "send_append_entries"
    PULSE = "send_heartbeat_batch"
    SNAPSHOT = "send_install_snapshot"
    """Streamed in chunks, which are not messages; see `InstallSnapshot`."""


@attrs.define
class PreVote:
    """Asks a voter whether it would vote for the sender. Precedes every ordinary election and
    changes no state at the receiver (dissertation 9.6).
    """

    source: Member
    target: Member
    term: Term
    """The term that the sender would campaign in: its current term plus one."""
    last: EntryId
    """The last entry of the sender's log."""


@attrs.define
class PreVoteReply:
    """The response to a `PreVote`. It is not binding."""

    source: Member
    target: Member
    term: Term
    """If granted, the requested term. If rejected, the voter's own term, so that a stale sender
    catches up.
    """
    granted: bool


@attrs.define
class RequestVote:
    """Requests a vote in `term`. Sent only after the candidate's vote for itself is durable."""

    source: Member
    target: Member
    term: Term
    last: EntryId
    transfer: bool = False
    """The election is part of a leadership transfer, so voters may grant it even though they have a
    leader (dissertation 3.10, 4.2.3).
    """


@attrs.define
class RequestVoteReply:
    """The response to a `RequestVote`. A granted vote is sent only after it is durable."""

    source: Member
    target: Member
    term: Term
    granted: bool


@attrs.define
class AppendEntries:
    """Replicates the entries after `previous`; without entries, it is a probe. Indexes are
    consecutive, and terms never decrease or exceed `term`.
    """

    source: Member
    target: Member
    term: Term
    previous: EntryId
    commit: Index
    """The leader's commit index. The receiver commits only entries that this message proves to
    match.
    """
    entries: tuple[Entry, ...] = ()


@attrs.define
class AppendEntriesReply:
    """The response to an `AppendEntries` or `InstallSnapshot`. A success is sent only after
    everything up to `match` is durable.
    """

    source: Member
    target: Member
    term: Term
    match: Index
    """On success, the index up to which the follower's log matches the leader's. Otherwise 0."""
    rejected: Index = 0
    """On rejection, the index of the `previous` that did not match. Otherwise 0."""
    hint: EntryId = NOTHING
    """On rejection, the follower's last entry that might match: the largest index <= `rejected`
    whose term is <= the term of `previous`.
    """
    commit: Index = 0
    """The follower's commit index, so the leader knows who still needs an update. Sending 0 is safe
    and costs one extra heartbeat.
    """
    applied: Index = 0
    """The follower's applied index when it built the response. This excludes the entries that the
    request has just committed.
    """


@attrs.define
class Heartbeat:
    """Carries the commit index, or solicits a response. Sent only on demand: groups have no
    periodic heartbeat.
    """

    source: Member
    target: Member
    term: Term
    commit: Index
    """Never above the receiver's match index."""
    round: int = 0
    """The read round that this heartbeat belongs to (`_reads`), unique within a term; 0 for none.
    """


@attrs.define
class HeartbeatReply:
    """The response to a `Heartbeat`. A follower also sends one unprompted when it attaches, when a
    message to its leader may have been lost, and when its state machine has caught up.
    """

    source: Member
    target: Member
    term: Term
    commit: Index
    """The sender's commit index; 0 in a response to a stale leader."""
    round: int = 0
    """The heartbeat's read round; 0 in a response to a stale leader."""
    applied: Index = 0
    """The sender's applied index."""
    binds: Millis = 0
    """The lease promise (`_reads`): for this long after the round was sent, the sender helps elect
    no other leader. 0 for no promise.
    """
    entry_bytes_max: int = 0
    """The sender's maximum command size; 0 in a response to a stale leader."""


@attrs.define
class Committed:
    """The entries up to `index` are committed, and the target has them. Node heartbeats carry,
    retransmit and acknowledge this message, so it has no response.
    """

    source: Member
    target: Member
    term: Term
    index: Index


@attrs.define
class CommitRequest:
    """Asks the leader for a `CommitNotice` whenever entries up to `index` commit, because callers
    are waiting on the sender's node. Never retransmitted: `Committed` follows in any case.
    """

    source: Member
    target: Member
    term: Term
    index: Index
    """The last index of the sender's log."""


@attrs.define
class CommitNotice:
    """The response to a `CommitRequest`. It means the same as `Committed`, but is sent immediately
    and may be lost.
    """

    source: Member
    target: Member
    term: Term
    index: Index


@attrs.define
class TimeoutNow:
    """Tells the target to start an election immediately (dissertation 3.10).

    In a leadership transfer, the target has the leader's whole log. A leader that steps down after
    its own removal picks the best live voter.
    """

    source: Member
    target: Member
    term: Term


@attrs.define
class Removed:
    """Tells the target that it was removed: the committed configuration at `index` does not contain
    it.

    Sent when the removal commits, and in response to messages that only a member may send. The
    receiver stops sending requests but deletes nothing.
    """

    source: Member
    target: Member
    term: Term
    """The sender's term. The receiver does not adopt it."""
    index: Index


@attrs.define
class OtherGroup:
    """Reports the sender's initial voters (`_membership`), in response to a message that came from
    a different group with the same id or was addressed to a different replica.
    """

    source: Member
    target: Member
    term: Term
    """Always 0, because the terms of different groups are unrelated."""
    asks: bool
    """Requests an `OtherGroup` in return."""
    founders: tuple[NodeId, ...] = ()
    """The initial voters of the sender's group, ascending. Empty if the sender is waiting to join.
    """


@attrs.define
class Attach:
    """Announces the sender as leader of `term`, and asks the target to treat its node heartbeats as
    the group's heartbeats. Node heartbeats carry, retransmit and acknowledge this message.
    """

    source: Member
    target: Member
    term: Term


@attrs.define
class Detach:
    """Ends an attachment. From a leader: it no longer leads in `term`. From a follower: it has
    stopped or is campaigning.
    """

    source: Member
    target: Member
    term: Term


@attrs.define
class AttachRefused:
    """The response to an `Attach` from a stale term. `term` is the newer term."""

    source: Member
    target: Member
    term: Term


@attrs.define
class InstallSnapshot:
    """Installs a snapshot on a follower that needs compacted entries. The response is an
    `AppendEntriesReply`.

    This is never sent as one message. The leader's driver streams the snapshot file, and the
    receiver's driver builds the message once the whole file is verified and synced. A file that
    turns out not to be needed is deleted.
    """

    source: Member
    target: Member
    term: Term
    at: EntryId
    """The last entry included in the snapshot."""
    configuration: Configuration
    """The configuration as of that entry, which may not be the latest."""
    time: Millis = 0
    """The timestamp of that entry, or a later one."""


Message: TypeAlias = (
    PreVote
    | PreVoteReply
    | RequestVote
    | RequestVoteReply
    | AppendEntries
    | AppendEntriesReply
    | Heartbeat
    | HeartbeatReply
    | Committed
    | CommitRequest
    | CommitNotice
    | TimeoutNow
    | Removed
    | OtherGroup
    | Attach
    | Detach
    | AttachRefused
    | InstallSnapshot
)

DELIVERY: dict[type[Message], Delivery] = {
    PreVote: Delivery.VOTE,
    PreVoteReply: Delivery.VOTE,
    RequestVote: Delivery.VOTE,
    RequestVoteReply: Delivery.VOTE,
    AppendEntries: Delivery.APPEND,
    AppendEntriesReply: Delivery.VOTE,
    Heartbeat: Delivery.VOTE,
    HeartbeatReply: Delivery.VOTE,
    Committed: Delivery.PULSE,
    CommitRequest: Delivery.VOTE,
    CommitNotice: Delivery.VOTE,
    TimeoutNow: Delivery.VOTE,
    Removed: Delivery.VOTE,
    OtherGroup: Delivery.VOTE,
    Attach: Delivery.PULSE,
    Detach: Delivery.PULSE,
    AttachRefused: Delivery.PULSE,
    InstallSnapshot: Delivery.SNAPSHOT,
}
