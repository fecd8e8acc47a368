"""Node-level messages: the connection handshake and the node heartbeat.

The **handshake** is the first frame in each direction. Its body is:

    8 bytes  ``trioraft``
    1 byte   protocol version
    1 byte   1: hello, from the connecting side; 2: welcome, from the accepting side
    n bytes  one CBOR array

- The magic bytes and the version are checked before any CBOR is decoded.
- Both sides announce the settings that peers depend on (`Settings`), because they may differ during
  a rolling restart or by mistake.
- The first ten bytes and the existing fields are the same in all versions. Extra array elements are
  ignored, so that later versions can add fields.
- At most `HELLO_BYTES_MAX` bytes are read before a peer has identified itself.

The **node heartbeat** (`Pulse`) is one message per peer and interval, covering all groups that the
two nodes share. Its body is:

    1 byte   body kind, 2
    n bytes  one flat CBOR array: incarnation, sequence, heard incarnation, heard sequence,
             sync age, base, loop stall, then the lines

A *line* is an update about one group, in one of two forms:

- ``kind, group id, term, index, genesis``, if the group's incarnation is 1 and both replica numbers
  are 0@0. This is the usual case.
- ``kind + 8, group id, term, index, genesis, incarnation, source term, source index, target term,
  target index`` otherwise.

The lines share one flat array, because thousands of small arrays would take four times as long to
encode.
"""

from __future__ import annotations

import hashlib
import re
from enum import IntEnum
from typing import Any, Final

import attrs
import cbor2

from .._errors import ConfigError, InvariantError, WireError, repr_of
from .._types import NOTHING, EntryId, GroupKey, Index, NodeId, Term
from ._frame import BodyKind
from ._value import INCARNATION_MAX, NUMBER_MAX, checked_number, decode_strict

PROTOCOL_VERSION: Final = 1
"""The version of the handshake and all later frames. It must be equal on both ends."""

HELLO_BYTES_MAX: Final = 1024
"""The maximum body size of a hello or welcome."""

FRAME_BYTES_LIMIT: Final = 256 << 20
"""The upper bound of any configured frame size limit."""

CLUSTER_ID_BYTES_MAX: Final = 128
"""The maximum length of a cluster id, in UTF-8 bytes."""


def check_cluster_id(cluster_id: str) -> None:
    """Raise `ConfigError` unless `cluster_id` is a printable string of a valid length."""
    if (
        type(cluster_id) is not str
        or not cluster_id.isprintable()
        or not 1 <= len(cluster_id.encode()) <= CLUSTER_ID_BYTES_MAX
    ):
        raise ConfigError(
            f"a cluster id is printable text of 1 to {CLUSTER_ID_BYTES_MAX} bytes, not"
            f" {repr_of(cluster_id)}"
        )


CLIENT: Final = "client"
"""The type of a client connection."""

LANES: Final = ("control", "append", "snapshot", CLIENT)
"""The connection types."""

NO_STORE: Final = "0" * 32
"""The placeholder store id, used in a rejection and on client connections."""

_MAGIC: Final = b"trioraft"
_HELLO: Final = 1
_WELCOME: Final = 2
_NODE_ID_MAX: Final = 2**32 - 1
_DETAIL_BYTES_MAX: Final = 512
_DEPTH_MAX: Final = 4  # the array needs 1; the rest is reserved for future fields
_SETTINGS_MIN: Final = 5  # the number that nodes at feature level 0 send
_STORE_ID: Final = re.compile("[0-9a-f]{32}")
_REFUSAL: Final = re.compile("[a-z][a-z-]{0,31}")


class ProtocolVersionError(WireError):
    """The peer is a trioraft node with another protocol version."""

    def __init__(self, version: int) -> None:
        self.version = version
        super().__init__(
            f"the peer speaks protocol version {version}, this node speaks {PROTOCOL_VERSION}"
        )


@attrs.frozen
class Settings:
    """The settings of a node that its peers depend on. Times are in milliseconds and sizes in
    bytes; 0 means not announced.
    """

    heartbeat_interval: int = 0
    election_timeout: int = 0
    lease_drift_percent: int = 0
    """0 if this node makes no lease promises."""
    entry_bytes_max: int = 0
    """The default for groups without their own `GroupConfig`."""
    frame_bytes_max: int = 0
    """The largest frame that this node sends. Its peers accept frames up to this size."""
    feature_level: int = 0
    """The highest feature level that this node supports (`trioraft._features`)."""
    python: int = 0
    """The Python version, as ``major * 1_000_000 + minor * 1_000 + patch``."""
    sqlite: int = 0
    """The SQLite version, in the same form."""


@attrs.frozen
class Origin:
    """What lets a peer detect a duplicate node or a second cluster. 0 means not announced."""

    process: int = 0
    """Drawn at each start. A copy of a node has its store id, and may have its incarnation."""
    directory: int = 0
    """The incarnation of the sender's group directory."""
    genesis: int = 0
    """The genesis of that directory."""
    receiver_store: int = 0
    """In a hello, the `store_digest` of the store id that the sender knows for the receiver."""
    is_duplicate: int = 0
    """In a hello, 1 if any peer has rejected the sending process as a duplicate."""


def store_digest(store_id: str) -> int:
    """Return a positive number that identifies a store id without revealing it."""
    return 1 << 62 | int.from_bytes(hashlib.sha256(store_id.encode()).digest()[:7], "little")


@attrs.frozen
class Hello:
    """The connecting side's handshake: its identity, and the node that it wants to reach.

    A client sets `lane` to ``client`` and `sender` to 0.
    """

    cluster_id: str
    """1 to 128 bytes of printable UTF-8. A client that does not know it may leave it empty."""
    sender: NodeId
    receiver: NodeId
    """The node that the sender expects at this address. A client may send 0 to accept any."""
    store_id: str
    """The sender's store id: 32 lowercase hex digits."""
    incarnation: int
    """The incarnation of the sender's process."""
    lane: str
    """The connection type: ``control``, ``append``, ``snapshot`` or ``client``."""
    settings: Settings = Settings()
    """The sender's settings."""
    origin: Origin = Origin()


@attrs.frozen
class Welcome:
    """The accepting node's handshake: its identity, or its reason for rejecting the connection."""

    sender: NodeId
    store_id: str
    incarnation: int
    refusal: str | None = None
    """None if accepted. Otherwise a stable reason code, such as wrong-cluster, wrong-node,
    wrong-store, old-incarnation, version or busy.
    """
    detail: str = ""
    """An explanation for the rejected node's log, truncated to 512 bytes of UTF-8."""
    settings: Settings = Settings()
    """The sender's settings."""
    origin: Origin = Origin()


def encode_hello(hello: Hello) -> bytes:
    """Encode a hello as a frame body.

    Raises:
        WireError: a field is out of range. The message names it.
    """
    _check_hello(hello)
    return _encode(
        _HELLO,
        [
            hello.cluster_id,
            hello.sender,
            hello.receiver,
            hello.store_id,
            hello.incarnation,
            hello.lane,
            attrs.astuple(hello.settings),
        ],
        hello.origin,
    )


def decode_hello(body: bytes) -> Hello:
    """Decode a hello.

    Raises:
        ProtocolVersionError: the peer uses another protocol version. Respond with a welcome whose
            `refusal` is ``version``.
        WireError: the body is otherwise invalid.
    """
    hello = Hello(*_decode(_HELLO, body, 6))
    _check_hello(hello)
    return hello


def encode_welcome(welcome: Welcome) -> bytes:
    """Encode a welcome as a frame body, truncating `detail` and replacing its unprintable
    characters.

    Raises:
        WireError: a field is out of range. The message names it.
    """
    welcome = attrs.evolve(welcome, detail=_presentable(welcome.detail))
    _check_welcome(welcome)
    return _encode(
        _WELCOME,
        [
            welcome.sender,
            welcome.store_id,
            welcome.incarnation,
            welcome.refusal,
            welcome.detail,
            attrs.astuple(welcome.settings),
        ],
        welcome.origin,
    )


def decode_welcome(body: bytes) -> Welcome:
    """Decode a welcome.

    Raises:
        ProtocolVersionError: the peer uses another protocol version.
        WireError: the body is otherwise invalid.
    """
    welcome = Welcome(*_decode(_WELCOME, body, 5))
    _check_welcome(welcome)
    return welcome


def _encode(role: int, fields: list[Any], origin: Origin) -> bytes:
    if origin != Origin():
        fields = [*fields, attrs.astuple(origin)]
    return _MAGIC + bytes((PROTOCOL_VERSION, role)) + cbor2.dumps(fields)


def _decode(role: int, body: bytes, count: int) -> list[Any]:
    if body[: len(_MAGIC)] != _MAGIC:
        raise WireError(f"not a trioraft node: starts with {bytes(body[: len(_MAGIC)])!r}")
    head = len(_MAGIC) + 2
    if not head < len(body) <= HELLO_BYTES_MAX:
        raise WireError(
            f"handshake of {len(body)} bytes; {head + 1} to {HELLO_BYTES_MAX} are accepted"
        )
    version = body[len(_MAGIC)]
    if version != PROTOCOL_VERSION:
        raise ProtocolVersionError(version)
    if body[head - 1] != role:
        raise WireError(
            "a hello was expected, not a welcome"
            if role == _HELLO
            else "a welcome was expected, not a hello"
        )
    fields = decode_strict(bytes(body[head:]), depth_max=_DEPTH_MAX)
    if type(fields) is not list or len(fields) < count:
        raise WireError(f"a handshake must be an array of at least {count} elements")
    return [
        *fields[:count],
        *map(_decode_settings, fields[count : count + 1]),
        *map(_decode_origin, fields[count + 1 : count + 2]),
    ]


def _decode_origin(values: Any) -> Origin:
    if type(values) is not list:
        raise WireError("the origin of a handshake must be an array of numbers")
    return Origin(*values[: len(attrs.fields(Origin))])


def _decode_settings(values: Any) -> Settings:
    if type(values) is not list or len(values) < _SETTINGS_MIN:
        raise WireError(
            f"the settings of a handshake must be an array of at least {_SETTINGS_MIN} numbers"
        )
    return Settings(*values[: len(attrs.fields(Settings))])


def _check_hello(hello: Hello) -> None:
    if type(hello.lane) is not str or hello.lane not in LANES:
        raise WireError(f"lane must be one of {', '.join(LANES)}")
    low = 0 if hello.lane == CLIENT else 1
    _check_text("cluster_id", hello.cluster_id, low, CLUSTER_ID_BYTES_MAX)
    checked_number(hello.receiver, "receiver", low, _NODE_ID_MAX)
    _check_identity(hello)
    # NB: a client must never be able to claim a node id.
    checked_number(hello.sender, "sender", low, _NODE_ID_MAX if low else 0)


def _check_welcome(welcome: Welcome) -> None:
    checked_number(welcome.sender, "sender", 1, _NODE_ID_MAX)
    _check_identity(welcome)
    if welcome.refusal is not None and (
        type(welcome.refusal) is not str or not _REFUSAL.fullmatch(welcome.refusal)
    ):
        raise WireError("refusal must be null or a short name in lower case")
    _check_text("detail", welcome.detail, 0, _DETAIL_BYTES_MAX)


def _check_identity(handshake: Hello | Welcome) -> None:
    if type(handshake.store_id) is not str or not _STORE_ID.fullmatch(handshake.store_id):
        raise WireError("store_id must be 32 hex digits in lower case")
    checked_number(handshake.incarnation, "incarnation")
    # NB: the frame size has the highest limit of all settings.
    for name, value in attrs.asdict(handshake.settings).items():
        checked_number(value, name, 0, FRAME_BYTES_LIMIT)
    for name, value in attrs.asdict(handshake.origin, recurse=False).items():
        checked_number(value, name)


def _check_text(name: str, text: object, low: int, high: int) -> None:
    # Require printable text, because it ends up in other nodes' logs. Lone surrogates are not
    # printable, so encode() cannot fail.
    if type(text) is not str or not text.isprintable() or not low <= len(text.encode()) <= high:
        raise WireError(f"{name} must be {low} to {high} bytes of printable UTF-8")


def _presentable(text: str) -> str:
    printable = "".join(
        character if character.isprintable() else "?" for character in text[:_DETAIL_BYTES_MAX]
    )
    return printable.encode()[:_DETAIL_BYTES_MAX].decode(errors="ignore")


PULSE_LINES_MAX: Final = 4096
"""The maximum lines per node heartbeat. Further lines wait until these are acknowledged."""


class PulseKind(IntEnum):
    """The type of a node heartbeat line. The values are part of the wire format."""

    ATTACH = 1
    """The sender leads in `term`: treat its node heartbeats as the group's heartbeats."""
    DETACH = 2
    """The sender's node heartbeats no longer count for this group."""
    REFUSED = 3
    """The response to an attach from a stale term. `term` is the newer term."""
    COMMITTED = 4
    """The entries up to `index` are committed, and the receiver has them."""


@attrs.define
class PulseLine:
    """An update about one group, carried by a node heartbeat."""

    kind: PulseKind
    group: GroupKey
    term: Term
    source_replica: EntryId = NOTHING
    target_replica: EntryId = NOTHING
    genesis: int = 0
    """The genesis of both members (`Member`)."""
    index: Index = 0
    """The commit index in a `COMMITTED`, and 0 in all other kinds."""


@attrs.define
class Pulse:
    """A node heartbeat."""

    incarnation: int
    """The incarnation of the sender's process."""
    sequence: int
    """This heartbeat's sequence number, starting at 1."""
    heard_incarnation: int
    """The receiver's incarnation as last seen by the sender, or 0 if it has seen none."""
    heard: int
    """The last sequence number that the sender has received from the receiver, or 0."""
    sync_age: int
    """The age in milliseconds of the sender's oldest pending disk sync: 0 if there is none, and -1
    if its disk has failed permanently.
    """
    base: int
    """The last sequence number that the receiver has acknowledged, or 0. The lines are the changes
    since that heartbeat.
    """
    lines: tuple[PulseLine, ...] = ()
    loop_stall: int = 0
    """The length in milliseconds of a recent stall of the sender's event loop, or 0."""
    clock: int | None = None
    """The sender's Unix time in milliseconds. Nodes below feature level 5 reject it."""


_HEAD: Final = 7  # fields before the lines
_SHORT: Final = 5
_LONG: Final = 10
# Added to the kind of a short line. NB: the sum is a plain int, which encodes faster than an enum.
_IS_SHORT: Final = 0
_IS_LONG: Final = 8  # added to the kind of a long line
_CLOCK: Final = 0  # in the place of the first line's kind: the sender's clock follows
# A CBOR integer takes up to nine bytes.
_BODY_BYTES_MAX: Final = 16 + 9 * (_HEAD + _LONG * PULSE_LINES_MAX + 2)
_KINDS: Final = {int(kind): kind for kind in PulseKind}


def encode_pulse(pulse: Pulse) -> bytes:
    """Encode a node heartbeat as a frame body.

    Raises:
        InvariantError: it has more than `PULSE_LINES_MAX` lines.
    """
    if len(pulse.lines) > PULSE_LINES_MAX:
        raise InvariantError(
            f"node heartbeat of {len(pulse.lines)} lines; {PULSE_LINES_MAX} at most"
        )
    fields: list[Any] = [
        pulse.incarnation,
        pulse.sequence,
        pulse.heard_incarnation,
        pulse.heard,
        pulse.sync_age,
        pulse.base,
        pulse.loop_stall,
    ]
    if pulse.clock is not None:
        fields += (_CLOCK, pulse.clock)
    for line in pulse.lines:
        group_id, incarnation = line.group
        if incarnation == 1 and line.source_replica == NOTHING and line.target_replica == NOTHING:
            fields += (line.kind + _IS_SHORT, group_id, line.term, line.index, line.genesis)
        else:
            fields += (
                line.kind + _IS_LONG,
                group_id,
                line.term,
                line.index,
                line.genesis,
                incarnation,
                *line.source_replica,
                *line.target_replica,
            )
    return bytes((BodyKind.PULSE,)) + cbor2.dumps(fields)


def decode_pulse(body: bytes) -> Pulse:
    """Decode a node heartbeat. Any error rejects the whole heartbeat.

    Raises:
        WireError: a field or line is invalid.
    """
    if body[:1] != bytes((BodyKind.PULSE,)):
        raise WireError("not a node heartbeat")
    if len(body) > _BODY_BYTES_MAX:
        raise WireError(
            f"node heartbeat of {len(body)} bytes; up to {_BODY_BYTES_MAX} are accepted"
        )
    fields = decode_strict(body[1:], depth_max=1)
    if type(fields) is not list or len(fields) < _HEAD:
        raise WireError(f"a node heartbeat must be an array of at least {_HEAD} elements")
    incarnation, sequence, heard_incarnation, heard, sync_age, base, loop_stall = fields[:_HEAD]
    lines, clock = fields[_HEAD:], None
    if len(lines) >= 2 and type(lines[0]) is int and lines[0] == _CLOCK:
        lines, clock = lines[2:], checked_number(lines[1], "clock")
    return Pulse(
        checked_number(incarnation, "incarnation"),
        checked_number(sequence, "sequence", 1),
        checked_number(heard_incarnation, "heard incarnation"),
        checked_number(heard, "heard"),
        checked_number(sync_age, "sync age", -1),
        checked_number(base, "base"),
        _decode_lines(lines),
        checked_number(loop_stall, "loop stall"),
        clock,
    )


def _decode_lines(numbers: list[Any]) -> tuple[PulseLine, ...]:
    # Validate the whole list at once with built-ins, which is faster than checking each line.
    if numbers and (
        {*map(type, numbers)} != {int} or min(numbers) < 0 or max(numbers) > NUMBER_MAX
    ):
        raise WireError("a node heartbeat line has a non-integer or out-of-range field")
    lines: list[PulseLine] = []
    at, end = 0, len(numbers)
    while at < end:
        is_long = numbers[at] >= _IS_LONG
        size = _LONG if is_long else _SHORT
        if at + size > end or len(lines) == PULSE_LINES_MAX:
            raise WireError(f"node heartbeat ends inside a line or exceeds {PULSE_LINES_MAX} lines")
        lines.append(
            _decode_long_line(numbers[at : at + size])
            if is_long
            else _decode_short_line(*numbers[at : at + size])
        )
        at += size
    return tuple(lines)


def _decode_short_line(
    number: int, group_id: int, term: Term, index: Index, genesis: int
) -> PulseLine:
    return PulseLine(_line_kind(number), GroupKey(group_id), term, genesis=genesis, index=index)


def _decode_long_line(numbers: list[int]) -> PulseLine:
    number, group_id, term, index, genesis, incarnation, *replicas = numbers
    group = GroupKey(
        group_id, checked_number(incarnation, "group incarnation", high=INCARNATION_MAX)
    )
    return PulseLine(
        _line_kind(number - _IS_LONG),
        group,
        term,
        EntryId(*replicas[:2]),
        EntryId(*replicas[2:]),
        genesis,
        index,
    )


def _line_kind(number: int) -> PulseKind:
    kind = _KINDS.get(number)
    if kind is None:
        raise WireError(f"node heartbeat line of an unknown kind {number}")
    return kind
