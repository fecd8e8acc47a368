"""All that two nodes send each other on behalf of a group: messages of the core, requests for its
leader, and snapshots.

**The body of a message frame** holds many messages of many groups, between one pair of nodes: the
body kind, 1, and then the messages, one behind the other.

**A message**, with little-endian numbers:

    1 byte    kind; 128 more if replica numbers follow
    4 bytes   size of everything behind the genesis
    8 bytes   group id
    4 bytes   incarnation of the group
    4 bytes   genesis of the group
    8 bytes   for each number of the kind
    1 byte    the code, if the kind has one: a flag, a request, an outcome, an answer, a step
    32 bytes  the replica numbers of source and target, if the kind says so: term, index, term,
              index. They are left out if both are 0@0, which is nearly always so
    n bytes   the tail, if the kind has one: the records of an `AppendEntries`, for instance

- The size lets a reader skip a message without understanding it. So a bad message costs only
  itself.
- Node ids are not in the body: both ends know them from the handshake. So no message can claim to
  be from another node.
- Kind numbers are part of the wire format and never reused.
- Each class is one row of the table `_KINDS`: its number, how many numbers it has, how to take them
  out of a message and put them back, the codes, and the tail.

**The body of a piece of a snapshot**, which `send_install_snapshot` carries:

    1 byte   body kind, 5
    1 byte   length of the header
    n bytes  the header: one CBOR array, flat
    n bytes  the data, raw, up to the end of the body

The file has, in this order: the messages that are not of the core, the tails, the table of kinds,
the coding of messages, and the pieces of snapshots.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from enum import IntEnum
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

import attrs
import cbor2

from .._errors import InvariantError, WireError
from .._types import NOTHING, EntryId, GroupKey, Index, Member, NodeId, Term
from ..core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    AttachRefused,
    Committed,
    Detach,
    Entry,
    Heartbeat,
    HeartbeatReply,
    Message,
    OtherGroup,
    PreVote,
    PreVoteReply,
    Removed,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from ._frame import BodyKind, open_records, seal
from ._value import (
    INCARNATION_MAX,
    checked_number,
    decode_digests,
    decode_strict,
    encode_value,
)


class RequestKind(IntEnum):
    """What a group's leader is asked for. The numbers are part of the wire format. The payload is
    CBOR unless the kind says otherwise.
    """

    COMMAND = 0
    """Replicate a command. The payload is the command as the machine's codec made it. The answer is
    the machine's.
    """
    SESSION = 1
    """Replicate an entry of a client's session. The payload is what `group` made for that entry.
    The answer is the machine's.
    """
    QUERY = 2
    """Answer a query from the leader's machine, linearizably. The payload is the query."""
    READ_INDEX = 3
    """Return the index from which on a state includes everything that is acknowledged by now. There
    is no payload. The answer is the index.
    """
    CHANGE_MEMBERS = 4
    """Change the members. The payload is ``[voters, learners, expected index or null]``, node ids
    ascending. The answer is the index of the new configuration.
    """
    TRANSFER = 5
    """Transfer leadership to a node. The payload is the node id, or null for any node. The answer
    is null.
    """
    CODE_VERSION = 6
    """Return the newest version that the code of the asked replica has. Any member answers this,
    and not only the leader. There is no payload.
    """


class ForwardOutcome(IntEnum):
    """What became of a forwarded request. The numbers are part of the wire format.

    The body is a text that gives the reason, unless the outcome says otherwise. The text appears in
    the error on the asking node.
    """

    RESULT = 0
    """The request was applied or answered. The body is the result, as CBOR."""
    DECLARED_ERROR = 1
    """The request was applied or answered, with an error that the machine declares as a result. The
    body is ``[number of its class, arguments...]``.
    """
    NOT_LEADER = 2
    """The request is in no log. The body is ``[node id of the leader, text]``; the node id is null
    if it is not known.
    """
    DROPPED = 3
    """The request is in no log, and never will be."""
    BUSY = 4
    """The request is in no log: there was no room."""
    UNKNOWN = 5
    """The request may be applied or not. The body is ``[index, term, text]``; index and term are
    null if they are not known.
    """
    STOPPED = 6
    """The replica that was asked has stopped."""
    NOT_FOUND = 7
    """The node that was asked does not host the group."""
    TOO_LARGE = 8
    """The request is in no log: it is larger than `entry_bytes_max` of the node that was asked."""
    CHANGE_REFUSED = 9
    """The membership was not changed, or not further than the text says. The body is ``[kind,
    text]``.
    """
    TRANSFER_REFUSED = 10
    """Leadership was not transferred. The body is ``[kind, text]``."""
    SESSION_EXPIRED = 11
    """The group has forgotten the session, or one answer of the session. The body is ``[session id,
    sequence or null]``.
    """
    REFUSED = 12
    """The request is in no log. It is not valid, and would be refused again."""
    NOT_KEPT = 13
    """The request was applied before, and its answer is lost."""
    QUERY_FAILED = 14
    """The machine raised an error that it does not declare. The body is ``[name of the code, name
    of the class, text]``.
    """


@attrs.define
class Forward:
    """A request that is passed on to the leader's node. The library sends it once and never repeats
    it.

    The answer is a `ForwardReply` with the same incarnation and number.
    """

    incarnation: int
    """The process incarnation of the asking node."""
    number: int
    """Unique within that incarnation."""
    payload: bytes
    kind: RequestKind = RequestKind.COMMAND


@attrs.define
class TraceParent:
    """The span that a `Forward` belongs to, which follows on the same lane. It may be lost, and a
    node that traces nothing ignores it.
    """

    incarnation: int
    """As in the `Forward`."""
    number: int
    """As in the `Forward`."""
    span: bytes
    """16 bytes trace id, 8 bytes span id, 1 byte flags, as W3C Trace Context has them."""


@attrs.define
class ForwardReply:
    """The answer to a `Forward`, for the node that asked."""

    incarnation: int
    number: int
    outcome: ForwardOutcome
    body: bytes = b""
    """As the outcome says: for every outcome exactly one CBOR item, as `encode_value` makes it.

    This package does not look inside. The asking node treats a body that it cannot read as
    `UNKNOWN`. The sender makes sure that the body fits into a frame.
    """


@attrs.define
class NodeAddress:
    """The address at which a node can be reached. The highest version wins. This message belongs to
    the address book of the node, not to a group. It may be lost.
    """

    node_id: NodeId
    version: int
    """When this was stated, in microseconds since 1970. The highest version wins on every node, and
    of two addresses with one version the larger text.
    """
    address: str
    """Printable text of up to `ADDRESS_BYTES_MAX` bytes in UTF-8. Empty: the node was forgotten."""


@attrs.define
class ClassVersion:
    """The newest version of a replicated class in the sender's code. This message belongs to no
    group. It may be lost.
    """

    incarnation: int
    """The process incarnation of the sender."""
    version: int
    name: str


class SnapshotAnswer(IntEnum):
    """What the receiver of a snapshot answers. The numbers are part of the wire format."""

    CONTINUE = 0
    """The receiver has everything before `offset`: continue there."""
    BUSY = 1
    """Too many snapshots are being sent to this node: offer this one again later."""
    ARRIVED = 2
    """The receiver has the whole file, checked and durable, or does not need it. The group's
    replica answers the rest itself.
    """
    REFUSED = 3
    """The bytes are not those of such a snapshot, or this node cannot take it: the text says why.
    Do not continue with this snapshot.
    """


@attrs.define
class SnapshotReply:
    """The answer to a piece of a snapshot. The receiver answers an offer, the last piece, and any
    piece that does not follow what it has.
    """

    source: Member
    target: Member
    at: EntryId
    """The last entry whose effect is in the snapshot."""
    sha256: bytes
    answer: SnapshotAnswer
    offset: int = 0
    text: str = ""


class ComparisonStep(IntEnum):
    """The steps in which two members compare their replicas. The numbers are part of the wire
    format.
    """

    ASK = 0
    """From the leader: digest your state as it is when exactly `at` is applied."""
    DIGEST = 1
    """From the member: these are the digests. There are none if the member had already applied a
    later entry, or is being healed.
    """
    ASTRAY = 2
    """From the leader: your state at that entry differs from that of a majority. The digests are
    the majority's.
    """
    WANT = 3
    """From the member whose state differs: send a snapshot that includes this entry."""
    HEALED = 4
    """From the same member: my state is now that of a snapshot at this entry."""


@attrs.define
class Comparison:
    """One step of comparing the states of two members, or of healing one of them. This message
    promises nothing, and may be lost.
    """

    source: Member
    target: Member
    step: ComparisonStep
    at: EntryId
    agreed: Index = 0
    """The last index at which the state of the member in question is known to have agreed with a
    majority; 0: none.
    """
    digests: dict[str, bytes] = attrs.Factory(dict)
    """The digests, by the name of an attribute or of another part of the state. At most
    `DIGESTS_MAX`.
    """


GroupMessage: TypeAlias = (
    Message
    | Forward
    | ForwardReply
    | TraceParent
    | SnapshotReply
    | Comparison
    | NodeAddress
    | ClassVersion
)


NO_GROUP: Final = GroupKey(0)
"""The group in the envelope of a `NodeAddress` or a `ClassVersion`. It has no meaning there."""


class Envelope(NamedTuple):
    """One message, and the group that it belongs to."""

    group: GroupKey
    message: GroupMessage


SHA256_BYTES: Final = 32
SPAN_BYTES: Final = 25
SNAPSHOT_TEXT_BYTES_MAX: Final = 512
"""The longest text of a `SnapshotReply`, in UTF-8. The sender cuts a longer text off."""

ADDRESS_BYTES_MAX: Final = 512
"""The longest address of a node, in UTF-8."""

_NODE_ID_MAX: Final = 2**32 - 1
_GENESIS_MAX: Final = 2**32 - 1
_FOUNDERS_MAX: Final = 256  # of an `OtherGroup`, so that its text stays short


class _Tail(NamedTuple):
    """How the last field of a message is encoded, of a kind that has a tail."""

    encode: Callable[[GroupKey, Any], bytes]
    decode: Callable[[bytes, int, int, GroupKey, int], Any]
    """Gets the body, where the tail begins and ends, the group, and the largest payload of a
    command. Raises `WireError`.
    """


def _encode_entries(group: GroupKey, message: AppendEntries) -> bytes:
    # NB: `seal` would also return an existing record, but a call for each entry takes its time.
    if len(message.entries) == 1 and (record := message.entries[0].record):
        return record
    return b"".join([entry.record or seal(group, entry) for entry in message.entries])


def _decode_bytes(body: bytes, start: int, end: int, group: GroupKey, bytes_max: int) -> bytes:
    return body[start:end]


def _decode_span(body: bytes, start: int, end: int, group: GroupKey, bytes_max: int) -> bytes:
    if end - start != SPAN_BYTES:
        raise WireError(f"a span of {end - start} bytes; it has {SPAN_BYTES}")
    return body[start:end]


def _decode_command(body: bytes, start: int, end: int, group: GroupKey, bytes_max: int) -> bytes:
    if end - start > bytes_max:
        raise WireError(f"forward of {end - start} bytes; up to {bytes_max} are accepted")
    return body[start:end]


def _encode_founders(group: GroupKey, message: OtherGroup) -> bytes:
    founders = message.founders[:_FOUNDERS_MAX]
    return struct.pack(f"<{len(founders)}I", *founders)


def _decode_founders(
    body: bytes, start: int, end: int, group: GroupKey, bytes_max: int
) -> tuple[NodeId, ...]:
    count, rest = divmod(end - start, 4)
    if rest or count > _FOUNDERS_MAX:
        raise WireError(f"founders of a group in {end - start} bytes")
    return struct.unpack_from(f"<{count}I", body, start)


def _encode_digests(group: GroupKey, message: Comparison) -> bytes:
    return encode_value(message.digests) if message.digests else b""


def _decode_digests(
    body: bytes, start: int, end: int, group: GroupKey, bytes_max: int
) -> dict[str, bytes]:
    return decode_digests(body[start:end]) if start < end else {}


def _encode_reason(group: GroupKey, message: SnapshotReply) -> bytes:
    # NB: the text may come from an exception and contain any character. A character that cannot be
    # encoded must not cost the answer.
    text = message.text.encode(errors="replace")[:SNAPSHOT_TEXT_BYTES_MAX].decode(errors="ignore")
    return message.sha256 + text.encode()


def _decode_reason(
    body: bytes, start: int, end: int, group: GroupKey, bytes_max: int
) -> tuple[bytes, str]:
    text = start + SHA256_BYTES
    if not text <= end <= text + SNAPSHOT_TEXT_BYTES_MAX:
        raise WireError(f"the sha256 and the text of a snapshot reply in {end - start} bytes")
    return body[start:text], _text(body[text:end])


def _decode_name(body: bytes, start: int, end: int, group: GroupKey, bytes_max: int) -> str:
    name = _text(body[start:end])
    if end - start > ADDRESS_BYTES_MAX or not name.isprintable():
        raise WireError(
            f"an address or a class name must be printable text of up to {ADDRESS_BYTES_MAX} bytes"
        )
    return name


def _text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise WireError("the text of a message is not UTF-8") from None


_HEAD: Final = struct.Struct("<BIqII")


@attrs.define
class _Kind:
    """How one class of messages is encoded."""

    number: int
    numbers: int
    """How many numbers a message has."""
    take: Callable[[Any], tuple[Any, ...]]
    """Returns these numbers, and the code behind them if there is one."""
    put: Callable[..., GroupMessage]
    """Makes a message from source, target, numbers, code and tail, as far as there are any."""
    codes: Mapping[int, Any] = attrs.field(factory=dict)
    """What the byte behind the numbers may be, and its meaning. Empty: there is no such byte."""
    tail: _Tail | None = None
    is_between_members: bool = True
    """False: the message has neither source nor target, and its genesis means nothing."""
    size: int = attrs.field(init=False)
    """Bytes of the numbers and the code."""
    unpack: Callable[[bytes, int], tuple[Any, ...]] = attrs.field(init=False)
    """Reads the numbers and the code."""
    pack: Callable[..., bytes] = attrs.field(init=False)
    """Writes the head of a message, the numbers and the code."""

    def __attrs_post_init__(self) -> None:
        own = f"{self.numbers}q{'B' * bool(self.codes)}"
        fields = struct.Struct(f"<{own}")
        self.size = fields.size
        self.unpack = fields.unpack_from
        self.pack = struct.Struct(_HEAD.format + own).pack


_new: Final = tuple.__new__
"""Makes a named tuple in half the time that its class takes."""


def _take_term(message: Any) -> tuple[Any, ...]:
    return (message.term,)


def _put_pre_vote(
    source: Member, target: Member, term: Term, last_term: int, last_index: int
) -> Message:
    return PreVote(source, target, term, EntryId(last_term, last_index))


def _put_request_vote(
    source: Member, target: Member, term: Term, last_term: int, last_index: int, transfer: bool
) -> Message:
    return RequestVote(source, target, term, EntryId(last_term, last_index), transfer)


def _put_append_entries(
    source: Member,
    target: Member,
    term: Term,
    previous_term: int,
    previous_index: int,
    commit: int,
    entries: tuple[Entry, ...],
) -> Message:
    previous = _new(EntryId, (previous_term, previous_index))
    return AppendEntries(source, target, term, previous, commit, entries)


def _put_append_entries_reply(
    source: Member,
    target: Member,
    term: Term,
    match: int,
    rejected: int,
    hint_term: int,
    hint_index: int,
    commit: int,
    applied: int,
) -> Message:
    hint = _new(EntryId, (hint_term, hint_index))
    return AppendEntriesReply(source, target, term, match, rejected, hint, commit, applied)


def _put_forward(incarnation: int, number: int, kind: RequestKind, payload: bytes) -> Forward:
    return Forward(incarnation, number, payload, kind)


def _put_snapshot_reply(
    source: Member,
    target: Member,
    term: Term,
    index: Index,
    offset: int,
    answer: SnapshotAnswer,
    reason: tuple[bytes, str],
) -> SnapshotReply:
    sha256, text = reason
    return SnapshotReply(source, target, EntryId(term, index), sha256, answer, offset, text)


def _put_node_address(node_id: NodeId, version: int, address: str) -> NodeAddress:
    checked_number(node_id, "the node of an address", 1, _NODE_ID_MAX)
    checked_number(version, "the version of an address", 1)
    return NodeAddress(node_id, version, address)


def _put_comparison(
    source: Member,
    target: Member,
    term: Term,
    index: Index,
    agreed: Index,
    step: ComparisonStep,
    digests: dict[str, bytes],
) -> Comparison:
    return Comparison(source, target, step, EntryId(term, index), agreed, digests)


_FLAG: Final = {0: False, 1: True}

_KINDS: Final[dict[type[GroupMessage], _Kind]] = {
    PreVote: _Kind(1, 3, lambda m: (m.term, *m.last), _put_pre_vote),
    PreVoteReply: _Kind(2, 1, attrgetter("term", "granted"), PreVoteReply, _FLAG),
    RequestVote: _Kind(3, 3, lambda m: (m.term, *m.last, m.transfer), _put_request_vote, _FLAG),
    RequestVoteReply: _Kind(4, 1, attrgetter("term", "granted"), RequestVoteReply, _FLAG),
    AppendEntries: _Kind(
        5,
        4,
        attrgetter("term", "previous.term", "previous.index", "commit"),
        _put_append_entries,
        tail=_Tail(_encode_entries, open_records),
    ),
    AppendEntriesReply: _Kind(
        6,
        7,
        attrgetter("term", "match", "rejected", "hint.term", "hint.index", "commit", "applied"),
        _put_append_entries_reply,
    ),
    Heartbeat: _Kind(7, 3, attrgetter("term", "commit", "round"), Heartbeat),
    HeartbeatReply: _Kind(
        8,
        6,
        attrgetter("term", "commit", "round", "applied", "binds", "entry_bytes_max"),
        HeartbeatReply,
    ),
    Attach: _Kind(9, 1, _take_term, Attach),
    Detach: _Kind(10, 1, _take_term, Detach),
    AttachRefused: _Kind(11, 1, _take_term, AttachRefused),
    TimeoutNow: _Kind(12, 1, _take_term, TimeoutNow),
    Removed: _Kind(13, 2, attrgetter("term", "index"), Removed),
    OtherGroup: _Kind(
        14,
        1,
        attrgetter("term", "asks"),
        OtherGroup,
        _FLAG,
        _Tail(_encode_founders, _decode_founders),
    ),
    Committed: _Kind(15, 2, attrgetter("term", "index"), Committed),
    Forward: _Kind(
        16,
        2,
        attrgetter("incarnation", "number", "kind"),
        _put_forward,
        {int(kind): kind for kind in RequestKind},
        _Tail(lambda group, m: m.payload, _decode_command),
        is_between_members=False,
    ),
    ForwardReply: _Kind(
        17,
        2,
        attrgetter("incarnation", "number", "outcome"),
        ForwardReply,
        {int(outcome): outcome for outcome in ForwardOutcome},
        _Tail(lambda group, m: m.body, _decode_bytes),
        is_between_members=False,
    ),
    SnapshotReply: _Kind(
        18,
        3,
        lambda m: (*m.at, m.offset, m.answer),
        _put_snapshot_reply,
        {int(answer): answer for answer in SnapshotAnswer},
        _Tail(_encode_reason, _decode_reason),
    ),
    NodeAddress: _Kind(
        19,
        2,
        attrgetter("node_id", "version"),
        _put_node_address,
        tail=_Tail(lambda group, m: m.address.encode(), _decode_name),
        is_between_members=False,
    ),
    Comparison: _Kind(
        20,
        3,
        lambda m: (*m.at, m.agreed, m.step),
        _put_comparison,
        {int(step): step for step in ComparisonStep},
        _Tail(_encode_digests, _decode_digests),
    ),
    TraceParent: _Kind(
        21,
        2,
        attrgetter("incarnation", "number"),
        TraceParent,
        tail=_Tail(lambda group, m: m.span, _decode_span),
        is_between_members=False,
    ),
    ClassVersion: _Kind(
        22,
        2,
        attrgetter("incarnation", "version"),
        ClassVersion,
        tail=_Tail(lambda group, m: m.name.encode(), _decode_name),
        is_between_members=False,
    ),
}

_REPLICAS: Final = struct.Struct("<4q")
_WITH_REPLICAS: Final = 128
"""Added to the number of a kind if replica numbers follow."""

_BY_NUMBER: Final = {kind.number: kind for kind in _KINDS.values()} | {
    kind.number + _WITH_REPLICAS: kind for kind in _KINDS.values() if kind.is_between_members
}

MESSAGES_START: Final = bytes((BodyKind.MESSAGES,))
"""The beginning of a body with messages. The messages follow, as `encode_message` made them."""

BATCH_BYTES_MAX: Final = 1 << 20
"""A body with more than one message is not longer. It bounds what a peer can make the decoder build
of small messages.
"""

FRAME_OVERHEAD_MAX: Final = 136
"""The most bytes that a frame with a single command or answer takes up besides that."""


def encode_message(envelope: Envelope, source: NodeId, target: NodeId) -> tuple[bytes, bytes]:
    """Encode a message from `source` to `target`, as its beginning and its tail. These are not
    joined, because the tail may have megabytes, and the log often holds the same bytes. Entries
    that are not sealed yet are sealed.

    Raises:
        InvariantError: the message is from or to another node, so the receiver would take it for
            one of this connection's nodes. Or it is of a class that is never sent as a message, or
            has a number that is out of range.
    """
    group: GroupKey
    message: Any  # what it has depends on its class
    group, message = envelope
    kind = _KINDS.get(type(message))
    if kind is None:
        raise InvariantError(f"{type(message).__name__} never travels as a message")
    number, genesis, replicas = kind.number, 0, b""
    try:
        if kind.is_between_members:
            source_id, source_replica, genesis = message.source
            target_id, target_replica, _ = message.target
            if source_id != source or target_id != target:
                raise InvariantError(
                    f"message {message.source} -> {message.target} on a connection"
                    f" {source} -> {target}"
                )
            if not source_replica == NOTHING == target_replica:
                number += _WITH_REPLICAS
                replicas = _REPLICAS.pack(*source_replica, *target_replica)
        tail = b"" if kind.tail is None else kind.tail.encode(group, message)
        size = kind.size + len(replicas) + len(tail)
        return kind.pack(number, size, *group, genesis, *kind.take(message)) + replicas, tail
    except struct.error as error:
        raise InvariantError(f"{type(message).__name__} with a bad number: {error}") from None


class DecodedFrame(NamedTuple):
    """The messages of one frame, in order."""

    envelopes: list[Envelope]
    bad: int
    """How many messages were skipped: an unknown kind, a bad field, a bad record. The other
    messages of the frame are not affected.
    """


def decode_messages(
    body: bytes, source: NodeId, target: NodeId, *, payload_bytes_max: int
) -> DecodedFrame:
    """Decode the body of a message frame that `source` sent to `target`. No command may be larger
    than `payload_bytes_max`.

    Raises:
        WireError: the body itself is malformed, so that its messages cannot be told apart. Nothing
            of the body may be used.
    """
    if not body.startswith(MESSAGES_START):
        raise WireError("not a message body")
    envelopes: list[Envelope] = []
    offset, end, bad = len(MESSAGES_START), len(body), 0
    while offset < end:
        start = offset + _HEAD.size
        if start > end:
            raise WireError("a message body that ends inside the head of a message")
        number, size, group_id, incarnation, genesis = _HEAD.unpack_from(body, offset)
        offset = start + size
        if offset > end or (offset < end and end > BATCH_BYTES_MAX):
            raise WireError(f"a message of {size} bytes in a body of {end}")
        try:
            kind = _BY_NUMBER.get(number)
            if kind is None:
                raise WireError(f"message of an unknown kind {number}")
            tail = start + kind.size
            if tail > offset:
                raise WireError(f"message of kind {number} that ends inside its numbers")
            fields = kind.unpack(body, start)
            if group_id < 0 or min(fields) < 0:
                raise WireError("a number of a message is out of range")
            group = _new(GroupKey, (group_id, incarnation))
            ends = _founders(source, target, genesis) if kind.is_between_members else ()
            if number >= _WITH_REPLICAS:
                ends = _decode_members(body, tail, offset, source, target, genesis)
                tail += _REPLICAS.size
            arguments = [*ends, *fields]
            if kind.codes:
                code = fields[-1]
                if code not in kind.codes:
                    raise WireError(f"message of kind {number} with an unknown code {code}")
                arguments[-1] = kind.codes[code]
            if kind.tail is not None:
                arguments.append(kind.tail.decode(body, tail, offset, group, payload_bytes_max))
            elif tail != offset:
                raise WireError(f"message of kind {number} with a tail")
            envelopes.append(_new(Envelope, (group, kind.put(*arguments))))
        except WireError:
            bad += 1
    return DecodedFrame(envelopes, bad)


# NB: nearly all messages have two such ends, and a node has few of them.
@lru_cache(maxsize=1024)
def _founders(source: NodeId, target: NodeId, genesis: int) -> tuple[Member, Member]:
    return Member(source, NOTHING, genesis), Member(target, NOTHING, genesis)


def _decode_members(
    body: bytes, start: int, end: int, source: NodeId, target: NodeId, genesis: int
) -> tuple[Member, Member]:
    if start + _REPLICAS.size > end:
        raise WireError("a message that ends inside its replica numbers")
    numbers = _REPLICAS.unpack_from(body, start)
    if min(numbers) < 0:
        raise WireError("a replica number is out of range")
    return (
        Member(source, EntryId(*numbers[:2]), genesis),
        Member(target, EntryId(*numbers[2:]), genesis),
    )


_FIELDS: Final = 13
_PREFIX_SIZE: Final = 2


@attrs.frozen(kw_only=True)
class SnapshotPiece:
    """Some bytes of the file of a snapshot. A piece without data is an offer: the receiver answers
    where to continue.
    """

    group: GroupKey
    source: Member
    target: Member
    term: Term
    """The term of the sender, which leads in it."""
    at: EntryId
    """The last entry whose effect is in the snapshot."""
    sha256: bytes
    """The one of the snapshot's manifest. Two snapshots at the same entry may differ in their
    bytes, and their pieces must not be mixed.
    """
    size: int
    """The size of the whole file."""
    offset: int
    """The offset of `data` in the file."""
    data: bytes


def encode_piece(piece: SnapshotPiece) -> bytes:
    """Encode a piece as the body of one frame, from `piece.source.node_id` to
    `piece.target.node_id`.
    """
    replicas = (*piece.source.replica, *piece.target.replica, piece.source.genesis)
    header = cbor2.dumps(
        [*piece.group, piece.term, *piece.at, piece.sha256, piece.size, piece.offset, *replicas]
    )
    return b"".join((bytes((BodyKind.PIECE, len(header))), header, piece.data))


def decode_piece(body: bytes, source: int, target: int) -> SnapshotPiece:
    """Decode a piece that node `source` sent to node `target`.

    Raises:
        WireError: the body is no valid piece.
    """
    if len(body) < _PREFIX_SIZE or body[0] != BodyKind.PIECE:
        raise WireError("not a piece of a snapshot")
    start = _PREFIX_SIZE + body[1]
    if start > len(body):
        raise WireError("a piece of a snapshot that ends inside its header")
    fields = decode_strict(body[_PREFIX_SIZE:start], depth_max=1)
    if type(fields) is not list or len(fields) != _FIELDS:
        raise WireError(f"the header of a piece must be an array of {_FIELDS} elements")
    sha256 = fields.pop(5)
    if type(sha256) is not bytes or len(sha256) != SHA256_BYTES:
        raise WireError(f"the sha256 of a piece must be {SHA256_BYTES} bytes")
    for number in fields:
        checked_number(number, "a number of a piece")
    group_id, incarnation, term, at_term, at_index, size, offset, *replicas, genesis = fields
    data = body[start:]
    checked_number(incarnation, "the incarnation of a group", 0, INCARNATION_MAX)
    checked_number(genesis, "genesis", 0, _GENESIS_MAX)
    checked_number(offset + len(data), "the end of a piece", 0, size)
    return SnapshotPiece(
        group=GroupKey(group_id, incarnation),
        source=Member(source, EntryId(*replicas[:2]), genesis),
        target=Member(target, EntryId(*replicas[2:]), genesis),
        term=term,
        at=EntryId(at_term, at_index),
        sha256=sha256,
        size=size,
        offset=offset,
        data=data,
    )
