"""The encoding of group traffic between nodes: Raft messages, forwarded requests and snapshot
chunks.

A **message frame** batches the messages of many groups for one pair of nodes. Its body is the body
kind, 1, followed by the messages. Each **message** is, in little-endian order:

    1 byte    kind, plus 128 if replica numbers are present
    4 bytes   size of everything after the genesis
    8 bytes   group id
    4 bytes   group incarnation
    4 bytes   group genesis
    8 bytes   for each of the kind's numeric fields
    1 byte    the code, if the kind has one: a flag or an enum value
    32 bytes  optional replica numbers of source and target: term, index, term, index.
              They are omitted in the usual case that both are 0@0
    n bytes   the variable-length tail, if the kind has one, such as the records of an append

- The size lets a reader skip a message that it cannot decode, without losing the others.
- Node ids come from the handshake and are not in the body, so a message cannot claim to be from
  another node.
- Kind numbers are part of the wire format and are never reused.
- `_KINDS` has one row per message class, with its kind number, fields, codes and tail.

A **snapshot chunk** (`SnapshotPiece`), sent by `send_install_snapshot`, has its own frame:

    1 byte   body kind, 5
    1 byte   length of the header
    n bytes  the header: one flat CBOR array
    n bytes  raw data, to the end of the body
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

import attrs
import cbor2

from .._errors import InvariantError, WireError, printable
from .._types import NOTHING, EntryId, GroupKey, Index, Member, NodeId, Term
from ..core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    AttachRefused,
    CommitNotice,
    CommitRequest,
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
    """The type of a forwarded request. The values are part of the wire format. Payloads are CBOR
    unless stated otherwise.
    """

    COMMAND = 0
    """Replicate a command. The payload is the output of the state machine's codec, and the result
    is the state machine's.
    """
    SESSION = 1
    """Replicate a client session entry. The payload is the entry's payload, and the result is the
    state machine's.
    """
    QUERY = 2
    """Run a linearizable query on the leader's state machine. The payload is the query."""
    READ_INDEX = 3
    """Return a read index: state applied up to it reflects every write acknowledged so far. There
    is no payload.
    """
    CHANGE_MEMBERS = 4
    """Change the membership. The payload is ``[voters, learners, expected index or null]``, with
    node ids ascending. The result is the index of the new configuration.
    """
    TRANSFER = 5
    """Transfer leadership. The payload is the target's node id, or null for any voter. The result
    is null.
    """
    CODE_VERSION = 6
    """Return the latest version that the replica's code supports. Any member responds, not only the
    leader. There is no payload.
    """


class ForwardOutcome(IntEnum):
    """The outcome of a forwarded request. The values are part of the wire format.

    Unless stated otherwise, the response body is a string that becomes the error message on the
    requesting node.
    """

    RESULT = 0
    """The request succeeded. The body is the result, as CBOR."""
    DECLARED_ERROR = 1
    """The request ran and raised an error that the state machine declares as a result. The body is
    ``[index of the error class, arguments...]``.
    """
    NOT_LEADER = 2
    """The request was not logged. The body is ``[leader's node id or null, text]``."""
    DROPPED = 3
    """The request was not committed and never will be."""
    BUSY = 4
    """The request was not logged because a queue was full."""
    UNKNOWN = 5
    """The request may or may not be applied. The body is ``[index, term, text]``, where index and
    term are null if unknown.
    """
    STOPPED = 6
    """The receiving replica has stopped."""
    NOT_FOUND = 7
    """The receiving node does not host the group."""
    TOO_LARGE = 8
    """The request was not logged because it exceeds the receiving node's `entry_bytes_max`."""
    CHANGE_REFUSED = 9
    """The membership change was rejected, possibly partway. The body is ``[kind, text]``."""
    TRANSFER_REFUSED = 10
    """Leadership was not transferred. The body is ``[kind, text]``."""
    SESSION_EXPIRED = 11
    """The group no longer has the session, or one of its results. The body is ``[session id,
    sequence or null]``.
    """
    REFUSED = 12
    """The request is invalid and was not logged. A retry would be rejected too."""
    NOT_KEPT = 13
    """The request was already applied, and its result is no longer available."""
    QUERY_FAILED = 14
    """The query raised an undeclared exception. The body is ``[method name, exception class name,
    text]``.
    """


@attrs.define
class Forward:
    """A request forwarded to the leader's node. It is sent once and never retransmitted.

    The response is a `ForwardReply` with the same incarnation and number.
    """

    incarnation: int
    """The process incarnation of the requesting node."""
    number: int
    """Unique within that incarnation."""
    payload: bytes
    kind: RequestKind = RequestKind.COMMAND


@attrs.define
class TraceParent:
    """The trace context of the `Forward` that follows on the same connection. It may be lost, and
    nodes without tracing ignore it.
    """

    incarnation: int
    """As in the `Forward`."""
    number: int
    """As in the `Forward`."""
    span: bytes
    """A 16-byte trace id, an 8-byte span id and a flags byte, as in W3C Trace Context. They
    repeat for each call of a batch.
    """


@attrs.define
class ForwardReply:
    """The response to a `Forward`."""

    incarnation: int
    number: int
    outcome: ForwardOutcome
    body: bytes = b""
    """Exactly one CBOR item from `encode_value`, whose shape depends on the outcome.

    This package does not decode it. The sender ensures that it fits in a frame, and the requesting
    node treats an unreadable body as `UNKNOWN`.
    """


@attrs.define
class NodeAddress:
    """An address book update, which belongs to no group and may be lost."""

    node_id: NodeId
    version: int
    """When the address was set, in Unix microseconds. The highest version wins on every node; on a
    tie, the address that sorts last does.
    """
    address: str
    """Printable text of up to `ADDRESS_BYTES_MAX` bytes of UTF-8. Empty if the node was removed
    from the address book.
    """


@attrs.define
class ClassVersion:
    """The latest version of a replicated class in the sender's code. This message belongs to no
    group and may be lost.
    """

    incarnation: int
    """The process incarnation of the sender."""
    version: int
    name: str


FAULTS_MAX: Final = 400
"""The maximum number of replicas in a `ReplicaFaults`."""


@attrs.define
class ReplicaFaults:
    """The replicas of named groups that the sender should have, but that cannot vote. This message
    belongs to no group and may be lost.
    """

    incarnation: int
    """The process incarnation of the sender."""
    through: int
    """`faults` is complete up to this group id."""
    lost: int
    """The number of named groups that have no majority, as far as the sender knows."""
    faults: tuple[tuple[int, int], ...]
    """Pairs of a group id and the kind of its fault."""


PROBLEMS_MAX: Final = 16
PROBLEMS_BYTES_MAX: Final = 3600
"""The maximum number of problems in a `NodeProblems`, and the maximum size of its tail."""

_PROBLEM_FIELDS: Final = (32, 320, 800)
"""The UTF-8 bytes to which a sender truncates a problem's kind, title and text."""


@attrs.define
class NodeProblems:
    """The problems that only the sender can see. This message belongs to no group and may be
    lost.
    """

    incarnation: int
    """The process incarnation of the sender."""
    problems: tuple[tuple[str, str, str], ...]
    """The kind, title and text of each, most severe first."""

    @classmethod
    def fitted(cls, incarnation: int, problems: Sequence[tuple[str, str, str]]) -> NodeProblems:
        """Build a message from the first problems that fit, with long fields truncated."""
        kept, left = list[tuple[str, str, str]](), PROBLEMS_BYTES_MAX
        for problem in problems[:PROBLEMS_MAX]:
            kind, title, text = map(_shortened, problem, _PROBLEM_FIELDS)
            left -= len(f"{kind}{title}{text}".encode()) + len(problem)
            if left >= 0:
                kept.append((kind, title, text))
        return cls(incarnation, tuple(kept))


def _shortened(text: str, size: int) -> str:
    data = printable(text[: size + 1]).encode()
    return data.decode() if len(data) <= size else data[: size - 3].decode(errors="ignore") + "..."


class SnapshotAnswer(IntEnum):
    """The status in a `SnapshotReply`. The values are part of the wire format."""

    CONTINUE = 0
    """The receiver has everything before `offset`; resume there."""
    BUSY = 1
    """The receiver has too many transfers in progress; offer the snapshot again later."""
    ARRIVED = 2
    """The receiver has the whole file, verified and durable, or does not need it. Its replica sends
    the Raft response separately.
    """
    REFUSED = 3
    """The data is invalid, or the receiver cannot accept it; the text says why. Abandon this
    snapshot.
    """


@attrs.define
class SnapshotReply:
    """The response to a snapshot chunk. It is sent for an offer, for the last chunk, and for any
    chunk that is out of sequence.
    """

    source: Member
    target: Member
    at: EntryId
    """The last entry included in the snapshot."""
    sha256: bytes
    answer: SnapshotAnswer
    offset: int = 0
    text: str = ""


class ComparisonStep(IntEnum):
    """The steps of divergence detection and repair. The values are part of the wire format."""

    ASK = 0
    """From the leader: compute digests of the state when exactly `at` is applied."""
    DIGEST = 1
    """From the member: the digests. Empty if it had already applied a later entry or is being
    repaired.
    """
    ASTRAY = 2
    """From the leader: the member's state at that entry differs from the majority's, whose digests
    are included.
    """
    WANT = 3
    """From the diverged member: a request for a snapshot that includes this entry."""
    HEALED = 4
    """From the diverged member: it has restored a snapshot at this entry."""


@attrs.define
class Comparison:
    """One step in comparing two members' states or repairing one of them. This message is advisory
    and may be lost.
    """

    source: Member
    target: Member
    step: ComparisonStep
    at: EntryId
    agreed: Index = 0
    """The last index at which the member's state is known to have matched the majority's, or 0."""
    digests: dict[str, bytes] = attrs.Factory(dict)
    """At most `DIGESTS_MAX` digests, keyed by the name of an attribute or other part of the state.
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
    | ReplicaFaults
    | NodeProblems
)


NO_GROUP: Final = GroupKey(0)
"""The placeholder group in the envelope of a message that belongs to no group."""


class Envelope(NamedTuple):
    """One message, and the group that it belongs to."""

    group: GroupKey
    message: GroupMessage


SHA256_BYTES: Final = 32
SPAN_BYTES: Final = 25
_SPANS_MAX: Final = 128
"""One for each call of the largest batch."""
SNAPSHOT_TEXT_BYTES_MAX: Final = 512
"""The maximum text of a `SnapshotReply`, in UTF-8 bytes. The sender truncates longer ones."""

ADDRESS_BYTES_MAX: Final = 512
"""The maximum length of a node address, in UTF-8 bytes."""

_NODE_ID_MAX: Final = 2**32 - 1
_GENESIS_MAX: Final = 2**32 - 1
_FOUNDERS_MAX: Final = 256  # per `OtherGroup`, to keep the resulting error message short


class _Tail(NamedTuple):
    """The codec for a message's variable-length last field."""

    encode: Callable[[GroupKey, Any], bytes]
    decode: Callable[[bytes, int, int, GroupKey, int], Any]
    """Takes the body, the tail's start and end offsets, the group, and the maximum command size.
    Raises `WireError`.
    """


def _encode_entries(group: GroupKey, message: AppendEntries) -> bytes:
    # NB: `seal` also returns a cached record, but checking here avoids a call per entry.
    if len(message.entries) == 1 and (record := message.entries[0].record):
        return record
    return b"".join([entry.record or seal(group, entry) for entry in message.entries])


def _decode_bytes(body: bytes, start: int, end: int, group: GroupKey, bytes_max: int) -> bytes:
    return body[start:end]


def _decode_span(body: bytes, start: int, end: int, group: GroupKey, bytes_max: int) -> bytes:
    count, rest = divmod(end - start, SPAN_BYTES)
    if rest or not 1 <= count <= _SPANS_MAX:
        raise WireError(f"{end - start} bytes are not 1 to {_SPANS_MAX} spans of {SPAN_BYTES}")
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
        raise WireError(f"invalid list of initial voters ({end - start} bytes)")
    return struct.unpack_from(f"<{count}I", body, start)


_FAULT: Final = struct.Struct("<qB")


def _encode_faults(group: GroupKey, message: ReplicaFaults) -> bytes:
    return b"".join(_FAULT.pack(*each) for each in message.faults)


def _decode_faults(
    body: bytes, start: int, end: int, group: GroupKey, bytes_max: int
) -> tuple[tuple[int, int], ...]:
    count, rest = divmod(end - start, _FAULT.size)
    if rest or count > FAULTS_MAX:
        raise WireError(f"invalid list of faulty replicas ({end - start} bytes)")
    return tuple(_FAULT.iter_unpack(body[start:end]))


def _encode_problems(group: GroupKey, message: NodeProblems) -> bytes:
    return "".join(f"{field}\0" for problem in message.problems for field in problem).encode()


def _decode_problems(
    body: bytes, start: int, end: int, group: GroupKey, bytes_max: int
) -> tuple[tuple[str, str, str], ...]:
    if end - start <= PROBLEMS_BYTES_MAX:
        *fields, rest = _text(body[start:end]).split("\0")
        if not rest and len(fields) % 3 == 0 and len(fields) <= 3 * PROBLEMS_MAX:
            return tuple(zip(fields[::3], fields[1::3], fields[2::3], strict=True))
    raise WireError(f"invalid list of problems ({end - start} bytes)")


def _encode_digests(group: GroupKey, message: Comparison) -> bytes:
    return encode_value(message.digests) if message.digests else b""


def _decode_digests(
    body: bytes, start: int, end: int, group: GroupKey, bytes_max: int
) -> dict[str, bytes]:
    return decode_digests(body[start:end]) if start < end else {}


def _encode_reason(group: GroupKey, message: SnapshotReply) -> bytes:
    # NB: the text may come from an exception and contain anything. An unencodable character must
    # not prevent the response.
    text = message.text.encode(errors="replace")[:SNAPSHOT_TEXT_BYTES_MAX].decode(errors="ignore")
    return message.sha256 + text.encode()


def _decode_reason(
    body: bytes, start: int, end: int, group: GroupKey, bytes_max: int
) -> tuple[bytes, str]:
    text = start + SHA256_BYTES
    if not text <= end <= text + SNAPSHOT_TEXT_BYTES_MAX:
        raise WireError(f"snapshot reply with a tail of invalid size ({end - start} bytes)")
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
    """The number of 8-byte fields."""
    take: Callable[[Any], tuple[Any, ...]]
    """Extracts those fields from a message, followed by the code if there is one."""
    put: Callable[..., GroupMessage]
    """Builds a message from whichever it has of source, target, fields, code and tail."""
    codes: Mapping[int, Any] = attrs.field(factory=dict)
    """The valid values of the code byte and their meanings. Empty if there is no code byte."""
    tail: _Tail | None = None
    is_between_members: bool = True
    """False if the message has no source and target, and its genesis is unused."""
    size: int = attrs.field(init=False)
    """The size of the fields and the code, in bytes."""
    unpack: Callable[[bytes, int], tuple[Any, ...]] = attrs.field(init=False)
    """Decodes the fields and the code."""
    pack: Callable[..., bytes] = attrs.field(init=False)
    """Encodes the message header, the fields and the code."""

    def __attrs_post_init__(self) -> None:
        own = f"{self.numbers}q{'B' * bool(self.codes)}"
        fields = struct.Struct(f"<{own}")
        self.size = fields.size
        self.unpack = fields.unpack_from
        self.pack = struct.Struct(_HEAD.format + own).pack


_new: Final = tuple.__new__
"""Builds a named tuple twice as fast as calling its class."""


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
    ReplicaFaults: _Kind(
        23,
        3,
        attrgetter("incarnation", "through", "lost"),
        ReplicaFaults,
        tail=_Tail(_encode_faults, _decode_faults),
        is_between_members=False,
    ),
    CommitRequest: _Kind(24, 2, attrgetter("term", "index"), CommitRequest),
    CommitNotice: _Kind(25, 2, attrgetter("term", "index"), CommitNotice),
    NodeProblems: _Kind(
        26,
        1,
        lambda m: (m.incarnation,),
        NodeProblems,
        tail=_Tail(_encode_problems, _decode_problems),
        is_between_members=False,
    ),
}

_REPLICAS: Final = struct.Struct("<4q")
_WITH_REPLICAS: Final = 128
"""Added to the kind number if replica numbers are present."""

_BY_NUMBER: Final = {kind.number: kind for kind in _KINDS.values()} | {
    kind.number + _WITH_REPLICAS: kind for kind in _KINDS.values() if kind.is_between_members
}

MESSAGES_START: Final = bytes((BodyKind.MESSAGES,))
"""The first byte of a message frame's body. The output of `encode_message` follows it."""

BATCH_BYTES_MAX: Final = 1 << 20
"""The maximum size of a body with more than one message. This limits how many small messages a peer
can make the decoder build at once.
"""

FRAME_OVERHEAD_MAX: Final = 136
"""The maximum overhead, in bytes, of a frame that carries a single command or result."""


def encode_message(envelope: Envelope, source: NodeId, target: NodeId) -> tuple[bytes, bytes]:
    """Encode a message from `source` to `target`, sealing any entries that are not sealed yet.

    Returns the fixed part and the tail separately, because the tail may be megabytes long and is
    often shared with the log.

    Raises:
        InvariantError: the message's source or target is a different node, so the receiver would
            misattribute it; its class is never sent as a message; or a field is out of range.
    """
    group: GroupKey
    message: Any  # its fields depend on its class
    group, message = envelope
    kind = _KINDS.get(type(message))
    if kind is None:
        raise InvariantError(f"{type(message).__name__} is never sent as a message")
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
    """The number of messages skipped for an unknown kind, an invalid field or an invalid record.
    The frame's other messages are unaffected.
    """


def decode_messages(
    body: bytes, source: NodeId, target: NodeId, *, payload_bytes_max: int
) -> DecodedFrame:
    """Decode a message frame from `source` to `target`. Messages with a command larger than
    `payload_bytes_max` are skipped.

    Raises:
        WireError: the message boundaries are invalid, so none of the body may be used.
    """
    if not body.startswith(MESSAGES_START):
        raise WireError("not a message body")
    envelopes: list[Envelope] = []
    offset, end, bad = len(MESSAGES_START), len(body), 0
    while offset < end:
        start = offset + _HEAD.size
        if start > end:
            raise WireError("a message body that ends inside the header of a message")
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
            ends = _initial_members(source, target, genesis) if kind.is_between_members else ()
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


# NB: nearly all messages are between initial members, and a node has few such pairs.
@lru_cache(maxsize=1024)
def _initial_members(source: NodeId, target: NodeId, genesis: int) -> tuple[Member, Member]:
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
    """A chunk of a snapshot file. A chunk without data is an *offer*, which asks the receiver for
    the offset to resume from.
    """

    group: GroupKey
    source: Member
    target: Member
    term: Term
    """The sending leader's term."""
    at: EntryId
    """The last entry included in the snapshot."""
    sha256: bytes
    """The hash in the snapshot's manifest. Two snapshots at the same entry may have different
    bytes, and their chunks must not be mixed.
    """
    size: int
    """The size of the whole file."""
    offset: int
    """The offset of `data` in the file."""
    data: bytes


def encode_piece(piece: SnapshotPiece) -> bytes:
    """Encode a chunk as a frame body. Node ids are not included; the connection implies them."""
    replicas = (*piece.source.replica, *piece.target.replica, piece.source.genesis)
    header = cbor2.dumps(
        [*piece.group, piece.term, *piece.at, piece.sha256, piece.size, piece.offset, *replicas]
    )
    return b"".join((bytes((BodyKind.PIECE, len(header))), header, piece.data))


def decode_piece(body: bytes, source: int, target: int) -> SnapshotPiece:
    """Decode a chunk that node `source` sent to node `target`.

    Raises:
        WireError: the body is not a valid chunk.
    """
    if len(body) < _PREFIX_SIZE or body[0] != BodyKind.PIECE:
        raise WireError("not a snapshot chunk")
    start = _PREFIX_SIZE + body[1]
    if start > len(body):
        raise WireError("a snapshot chunk that ends inside its header")
    fields = decode_strict(body[_PREFIX_SIZE:start], depth_max=1)
    if type(fields) is not list or len(fields) != _FIELDS:
        raise WireError(f"the header of a snapshot chunk must be an array of {_FIELDS} elements")
    sha256 = fields.pop(5)
    if type(sha256) is not bytes or len(sha256) != SHA256_BYTES:
        raise WireError(f"the sha256 of a snapshot chunk must be {SHA256_BYTES} bytes")
    for number in fields:
        checked_number(number, "a number of a snapshot chunk")
    group_id, incarnation, term, at_term, at_index, size, offset, *replicas, genesis = fields
    data = body[start:]
    checked_number(incarnation, "the incarnation of a group", 0, INCARNATION_MAX)
    checked_number(genesis, "genesis", 0, _GENESIS_MAX)
    checked_number(offset + len(data), "the end of a snapshot chunk", 0, size)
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
