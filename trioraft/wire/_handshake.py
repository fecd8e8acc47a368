"""What two nodes tell each other about themselves: the handshake, once, and then the pulse.

**The handshake** is the first frame of a connection, once in each direction. Its body:

    8 bytes  ``trioraft``
    1 byte   protocol version
    1 byte   1: hello, from the node that dialled; 2: welcome, from the node that accepted
    n bytes  one CBOR array

- The first eight bytes tell whether the other side is a trioraft node, and the ninth whether it has
  the same protocol version. Both are checked before any CBOR is decoded.
- Both sides tell the settings on which other nodes rely (`Settings`): nodes may have different ones
  for a while, or by mistake.
- These ten bytes, the fields named here and their order are the same in all versions. Further
  elements of an array are ignored, which leaves room for later versions.
- At most `HELLO_BYTES_MAX` bytes are read before a peer has said who it is.

**The pulse** is one message for each pair of nodes and interval, for all groups that the two nodes
share. Its body:

    1 byte   body kind, 2
    n bytes  one flat CBOR array: incarnation, sequence, heard incarnation, heard sequence,
             sync age, base, loop stall, then the lines

Each line belongs to one group and has one of two forms:

- ``kind, group id, term, index, genesis``, for a group of incarnation 1 whose two replicas are both
  0@0. Nearly every line has this form.
- ``kind + 8, group id, term, index, genesis, incarnation, source term, source index, target term,
  target index``, for any other group.

All lines are in the one flat array: thousands of small arrays would cost four times as much to
encode.

The parts, in this order: `Settings`, `Hello` and `Welcome` with their bytes and checks, then
`Pulse` with its lines and their bytes.
"""

from __future__ import annotations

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
"""The version of the handshake and of every frame after it. Both ends must have the same version.
"""

HELLO_BYTES_MAX: Final = 1024
"""The largest body of a hello or welcome."""

FRAME_BYTES_LIMIT: Final = 256 << 20
"""No node can be set to write or read a larger frame."""

CLUSTER_ID_BYTES_MAX: Final = 128
"""The longest cluster id, in UTF-8."""


def check_cluster_id(cluster_id: str) -> None:
    """Refuse what cannot be a cluster id.

    Raises:
        ConfigError: it is no printable text, or too long.
    """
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
"""The lane of callers that are no nodes."""

LANES: Final = ("control", "append", "snapshot", CLIENT)
"""The purposes that a connection can have."""

NO_STORE: Final = "0" * 32
"""Stands for the store id in a refusal, and where a caller is no node."""

_MAGIC: Final = b"trioraft"
_HELLO: Final = 1
_WELCOME: Final = 2
_NODE_ID_MAX: Final = 2**32 - 1
_DETAIL_BYTES_MAX: Final = 512
_DEPTH_MAX: Final = 4  # the array needs 1; the rest is room for later fields
_SETTINGS_MIN: Final = 5  # what nodes of feature level 0 send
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
    """The settings of a node on which its peers rely. Times are in milliseconds, sizes in bytes.
    0: not told.
    """

    heartbeat_interval: int = 0
    election_timeout: int = 0
    lease_drift_percent: int = 0
    """0: this node promises no leases."""
    entry_bytes_max: int = 0
    """Of groups that have no configuration of their own."""
    frame_bytes_max: int = 0
    """The largest frame that this node writes. Its peers read as much."""
    feature_level: int = 0
    """The highest feature level that this node supports (`trioraft._features`)."""
    python: int = 0
    """Its version of Python, as ``major * 1_000_000 + minor * 1_000 + patch``."""
    sqlite: int = 0
    """Its version of SQLite, in the same form."""


@attrs.frozen
class Hello:
    """The introduction of the node that dials: who it is, and which node it wants to reach.

    A caller that is no node says so by the lane ``client``. Its `sender` is 0.
    """

    cluster_id: str
    """1 to 128 bytes of UTF-8, printable. Empty: a caller that is no node, and does not know it."""
    sender: NodeId
    receiver: NodeId
    """The node that the sender expects at the address. 0: a caller that is no node, and takes any.
    """
    store_id: str
    """The store id of the sender: 32 hex digits, lower case."""
    incarnation: int
    """The incarnation of the sender's process."""
    lane: str
    """What the connection is for: ``control``, ``append``, ``snapshot`` or ``client``."""
    settings: Settings = Settings()
    """Those of the sender."""


@attrs.frozen
class Welcome:
    """The answer of the node that accepts: its own identity, and why it refuses if it does."""

    sender: NodeId
    store_id: str
    incarnation: int
    refusal: str | None = None
    """None: accepted. Otherwise a short, stable kind: wrong-cluster, wrong-node, wrong-store,
    old-incarnation, version, busy.
    """
    detail: str = ""
    """A text for the log of the refused node. Cut off at 512 bytes of UTF-8."""
    settings: Settings = Settings()
    """Those of the sender."""


def encode_hello(hello: Hello) -> bytes:
    """Return the body of a hello.

    Raises:
        WireError: a field is out of range; the text names it.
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
    )


def decode_hello(body: bytes) -> Hello:
    """Read a hello.

    Raises:
        ProtocolVersionError: the hello is from a node of another version. Answer it by a welcome
            with the refusal ``version``.
        WireError: the body is no valid hello for another reason.
    """
    hello = Hello(*_decode(_HELLO, body, 6))
    _check_hello(hello)
    return hello


def encode_welcome(welcome: Welcome) -> bytes:
    """Return the body of a welcome. Its `detail` is cut to size, and unprintable characters in it
    are replaced.

    Raises:
        WireError: a field is out of range; the text names it.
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
    )


def decode_welcome(body: bytes) -> Welcome:
    """Read a welcome.

    Raises:
        ProtocolVersionError: the welcome is from a node of another version.
        WireError: the body is no valid welcome for another reason.
    """
    welcome = Welcome(*_decode(_WELCOME, body, 5))
    _check_welcome(welcome)
    return welcome


def _encode(role: int, fields: list[Any]) -> bytes:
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
    return [*fields[:count], *map(_decode_settings, fields[count : count + 1])]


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
    # NB: a caller that is no node must never pass for one.
    checked_number(hello.sender, "sender", low, _NODE_ID_MAX if low else 0)


def _check_welcome(welcome: Welcome) -> None:
    checked_number(welcome.sender, "sender", 1, _NODE_ID_MAX)
    _check_identity(welcome)
    if welcome.refusal is not None and (
        type(welcome.refusal) is not str or not _REFUSAL.fullmatch(welcome.refusal)
    ):
        raise WireError("refusal must be null or a short name in lower case")
    _check_text("detail", welcome.detail, 0, _DETAIL_BYTES_MAX)


def _check_identity(whose: Hello | Welcome) -> None:
    if type(whose.store_id) is not str or not _STORE_ID.fullmatch(whose.store_id):
        raise WireError("store_id must be 32 hex digits in lower case")
    checked_number(whose.incarnation, "incarnation")
    # NB: no setting has a higher limit than the size of a frame.
    for name, value in attrs.asdict(whose.settings).items():
        checked_number(value, name, 0, FRAME_BYTES_LIMIT)


def _check_text(name: str, text: object, low: int, high: int) -> None:
    # The text must be printable, because it ends up in the logs of other nodes. Lone surrogates are
    # not printable, so encode() cannot fail.
    if type(text) is not str or not text.isprintable() or not low <= len(text.encode()) <= high:
        raise WireError(f"{name} must be {low} to {high} bytes of printable UTF-8")


def _presentable(text: str) -> str:
    printable = "".join(
        character if character.isprintable() else "?" for character in text[:_DETAIL_BYTES_MAX]
    )
    return printable.encode()[:_DETAIL_BYTES_MAX].decode(errors="ignore")


PULSE_LINES_MAX: Final = 4096
"""The most lines of one pulse. Further lines wait until these are acknowledged."""


class PulseKind(IntEnum):
    """What a line tells the receiver. The numbers are part of the wire format."""

    ATTACH = 1
    """The sender's replica leads in `term`: rely on the sender's pulse instead of heartbeats."""
    DETACH = 2
    """Do not rely on the sender's pulse for this group from now on."""
    REFUSED = 3
    """The answer to an attach of an older term; `term` is the higher one."""
    COMMITTED = 4
    """The entries up to `index` are committed, and the receiver's replica holds them."""


@attrs.define
class PulseLine:
    """What a pulse says about one group."""

    kind: PulseKind
    group: GroupKey
    term: Term
    source_replica: EntryId = NOTHING
    target_replica: EntryId = NOTHING
    genesis: int = 0
    """The one of both members (`Member`)."""
    index: Index = 0
    """The commit index in a `COMMITTED`, and 0 in all other kinds."""


@attrs.define
class Pulse:
    """One pulse, from one node to another."""

    incarnation: int
    """The incarnation of the sender's process."""
    sequence: int
    """The number of this pulse, from 1."""
    heard_incarnation: int
    """The receiver's incarnation as the sender last heard it; 0: the sender has heard nothing yet.
    """
    heard: int
    """The last sequence that the sender heard from the receiver; 0: none."""
    sync_age: int
    """For how many milliseconds the oldest unfinished sync of the sender has run; 0: no sync is
    running. -1: the disk is poisoned.
    """
    base: int
    """The lines are the changes since this pulse of the sender, the last one that the receiver
    acknowledged; 0: it acknowledged none.
    """
    lines: tuple[PulseLine, ...] = ()
    loop_stall: int = 0
    """For how many milliseconds the sender's event loop stood still lately; 0: it did not."""


_HEAD: Final = 7  # fields before the lines
_SHORT: Final = 5
_LONG: Final = 10
# Added to the kind of a short line. NB: the sum is a plain int, which is quicker to encode than an
# enum.
_IS_SHORT: Final = 0
_IS_LONG: Final = 8  # added to the kind of a long line
# A number takes up to nine bytes.
_BODY_BYTES_MAX: Final = 16 + 9 * (_HEAD + _LONG * PULSE_LINES_MAX)
_KINDS: Final = {int(kind): kind for kind in PulseKind}


def encode_pulse(pulse: Pulse) -> bytes:
    """Return the body of a pulse.

    Raises:
        InvariantError: more than `PULSE_LINES_MAX` lines.
    """
    if len(pulse.lines) > PULSE_LINES_MAX:
        raise InvariantError(f"pulse of {len(pulse.lines)} lines; {PULSE_LINES_MAX} at most")
    fields: list[Any] = [
        pulse.incarnation,
        pulse.sequence,
        pulse.heard_incarnation,
        pulse.heard,
        pulse.sync_age,
        pulse.base,
        pulse.loop_stall,
    ]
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
    """Read a pulse. A pulse with any fault is refused as a whole.

    Raises:
        WireError: a field or a line is not valid.
    """
    if body[:1] != bytes((BodyKind.PULSE,)):
        raise WireError("not a pulse body")
    if len(body) > _BODY_BYTES_MAX:
        raise WireError(f"pulse of {len(body)} bytes; up to {_BODY_BYTES_MAX} are accepted")
    fields = decode_strict(body[1:], depth_max=1)
    if type(fields) is not list or len(fields) < _HEAD:
        raise WireError(f"a pulse must be an array of at least {_HEAD} elements")
    incarnation, sequence, heard_incarnation, heard, sync_age, base, loop_stall = fields[:_HEAD]
    return Pulse(
        checked_number(incarnation, "incarnation"),
        checked_number(sequence, "sequence", 1),
        checked_number(heard_incarnation, "heard incarnation"),
        checked_number(heard, "heard"),
        checked_number(sync_age, "sync age", -1),
        checked_number(base, "base"),
        _decode_lines(fields[_HEAD:]),
        checked_number(loop_stall, "loop stall"),
    )


def _decode_lines(numbers: list[Any]) -> tuple[PulseLine, ...]:
    # Check the whole list first, at the speed of C: then no line needs a check of each number.
    if numbers and (
        {*map(type, numbers)} != {int} or min(numbers) < 0 or max(numbers) > NUMBER_MAX
    ):
        raise WireError("a number of a pulse line is none, or out of range")
    lines: list[PulseLine] = []
    at, end = 0, len(numbers)
    while at < end:
        is_long = numbers[at] >= _IS_LONG
        size = _LONG if is_long else _SHORT
        if at + size > end or len(lines) == PULSE_LINES_MAX:
            raise WireError(f"the pulse ends inside a line, or has more than {PULSE_LINES_MAX}")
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
        raise WireError(f"pulse line of an unknown kind {number}")
    return kind
