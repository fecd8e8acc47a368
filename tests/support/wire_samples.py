"""Hypothesis strategies and fixed samples for every wire message."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any

from hypothesis import strategies as st

from trioraft._errors import ChangeRefusedError
from trioraft._types import NOTHING, EntryId, GroupKey, Member
from trioraft.core import (
    AppendEntries,
    AppendEntriesReply,
    Attach,
    AttachRefused,
    CommitNotice,
    CommitRequest,
    Committed,
    Configuration,
    Detach,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    OtherGroup,
    PreVote,
    PreVoteReply,
    Removed,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
    encode_configuration,
)
from trioraft.wire import (
    FRAME_BYTES_LIMIT,
    MESSAGES_START,
    NO_GROUP,
    NO_STORE,
    Answer,
    CallMessage,
    Cancel,
    ClassVersion,
    Comparison,
    ComparisonStep,
    Envelope,
    Failure,
    Forward,
    ForwardOutcome,
    ForwardReply,
    Hello,
    NodeAddress,
    NodeProblems,
    Part,
    Pulse,
    PulseKind,
    PulseLine,
    ReplicaFaults,
    Request,
    RequestKind,
    Settings,
    SnapshotAnswer,
    SnapshotPiece,
    SnapshotReply,
    Taken,
    TraceParent,
    Welcome,
    encode_message,
    seal,
)

SOURCE, TARGET = 1, 2


def encode_messages(envelopes: Iterable[Envelope], source: int, target: int) -> bytes:
    """The body of a frame with these messages."""
    messages = [encode_message(each, source, target) for each in envelopes]
    return b"".join((MESSAGES_START, *chain.from_iterable(messages)))


PAYLOAD_MAX = 1 << 16
NUMBER_MAX = 2**63 - 1

numbers = st.integers(0, 30) | st.integers(0, NUMBER_MAX)
positions = st.integers(1, 30) | st.integers(1, NUMBER_MAX)
entry_ids = st.builds(EntryId, numbers, numbers)
replicas = st.just(NOTHING) | entry_ids
groups = st.builds(GroupKey, numbers, st.just(1) | st.integers(0, 2**32 - 1))
GENESIS = 2**32 - 1
sources = st.builds(Member, st.just(SOURCE), replicas, st.just(GENESIS))
targets = st.builds(Member, st.just(TARGET), replicas, st.just(GENESIS))
payloads = st.binary(max_size=200)
node_ids = st.integers(1, 2**32 - 1)
configurations = st.builds(
    lambda voters, replica: Configuration(voters, replicas={min(voters): replica}),
    st.sets(node_ids, min_size=1, max_size=4),
    replicas,
)
kinds_and_payloads = st.tuples(
    st.sampled_from([kind for kind in EntryKind if kind is not EntryKind.CONFIGURATION]), payloads
) | st.tuples(st.just(EntryKind.CONFIGURATION), configurations.map(encode_configuration))
entries = st.builds(
    lambda index, term, what, time: Entry(index, term, *what, time),
    positions,
    positions,
    kinds_and_payloads,
    numbers,
)
hashes = st.binary(min_size=32, max_size=32)
digests = st.dictionaries(st.text(max_size=16), st.binary(min_size=16, max_size=16), max_size=4)
flags = st.booleans()
ends = (sources, targets, numbers)

core_messages = st.one_of(
    st.builds(PreVote, *ends, entry_ids),
    st.builds(PreVoteReply, *ends, flags),
    st.builds(RequestVote, *ends, entry_ids, flags),
    st.builds(RequestVoteReply, *ends, flags),
    st.builds(AppendEntries, *ends, entry_ids, numbers, st.lists(entries, max_size=4).map(tuple)),
    st.builds(AppendEntriesReply, *ends, numbers, numbers, entry_ids, numbers, numbers),
    st.builds(Heartbeat, *ends, numbers, numbers),
    st.builds(Committed, *ends, numbers),
    st.builds(CommitRequest, *ends, numbers),
    st.builds(CommitNotice, *ends, numbers),
    st.builds(HeartbeatReply, *ends, numbers, numbers, numbers, numbers, numbers),
    st.builds(Attach, *ends),
    st.builds(Detach, *ends),
    st.builds(AttachRefused, *ends),
    st.builds(TimeoutNow, *ends),
    st.builds(Removed, *ends, numbers),
    st.builds(OtherGroup, *ends, flags, st.lists(node_ids, max_size=4).map(tuple)),
)
trace_parents = st.lists(st.binary(min_size=25, max_size=25), min_size=1, max_size=3).map(b"".join)
messages = st.one_of(
    core_messages,
    st.builds(Forward, numbers, numbers, payloads, st.sampled_from(RequestKind)),
    st.builds(ForwardReply, numbers, numbers, st.sampled_from(ForwardOutcome), payloads),
    st.builds(TraceParent, numbers, numbers, trace_parents),
    st.builds(
        SnapshotReply,
        sources,
        targets,
        entry_ids,
        hashes,
        st.sampled_from(SnapshotAnswer),
        numbers,
        st.text(max_size=128),
    ),
    st.builds(
        Comparison, sources, targets, st.sampled_from(ComparisonStep), entry_ids, numbers, digests
    ),
)
addresses = st.text(max_size=128).filter(str.isprintable)
node_addresses = st.builds(NodeAddress, node_ids, positions, addresses)
faults = st.lists(st.tuples(numbers, st.integers(0, 255)), max_size=3).map(tuple)
envelopes = st.builds(Envelope, groups, messages) | st.builds(
    Envelope,
    st.just(NO_GROUP),
    node_addresses
    | st.builds(ClassVersion, numbers, numbers, addresses)
    | st.builds(ReplicaFaults, numbers, numbers, numbers, faults)
    | st.builds(NodeProblems.fitted, numbers, st.lists(st.tuples(*[st.text()] * 3), max_size=3)),
)

lines = st.builds(
    PulseLine, st.sampled_from(PulseKind), groups, numbers, replicas, replicas, numbers, numbers
)
pulses = st.builds(
    Pulse,
    numbers,
    positions,
    numbers,
    numbers,
    st.integers(-1, NUMBER_MAX),
    numbers,
    st.lists(lines, max_size=6).map(tuple),
    clock=st.none() | numbers,
)

pieces = st.builds(
    lambda behind, **fields: SnapshotPiece(
        size=fields["offset"] + len(fields["data"]) + behind, **fields
    ),
    st.integers(0, 2**40),
    group=groups,
    source=sources,
    target=targets,
    term=numbers,
    at=entry_ids,
    sha256=hashes,
    offset=st.integers(0, 2**40),
    data=payloads,
)

store_ids = st.text("0123456789abcdef", min_size=32, max_size=32)
printable = st.text(max_size=32).filter(str.isprintable)
settings = st.builds(Settings, *[st.integers(0, FRAME_BYTES_LIMIT)] * 8)
hellos = st.builds(
    Hello,
    printable.filter(bool),
    node_ids,
    node_ids,
    store_ids,
    numbers,
    st.sampled_from(["control", "append", "snapshot"]),
    settings,
)
welcomes = st.builds(
    Welcome,
    node_ids,
    store_ids,
    numbers,
    st.none() | st.sampled_from(["busy", "wrong-store"]),
    printable,
    settings,
)

scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**64), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary()
)
values: st.SearchStrategy[Any] = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(scalars, inner, max_size=4),
    max_leaves=12,
)

# --- fixed samples of every message ---------------------------------------------------------------

GROUP = GroupKey(7)
ME, YOU = Member(SOURCE), Member(TARGET)
REPLACED = Member(TARGET, EntryId(2, 40))
STORE = "00112233445566778899aabbccddeeff"
HASH = bytes(range(32))
CONFIGURATION = Configuration({1, 2, 5}, {1, 2, 3}, {4}, replicas={5: EntryId(2, 40)})


TIME = 1_700_000_000_000


def noop(index: int = 5, term: int = 3) -> Entry:
    return Entry(index, term, EntryKind.NOOP, b"", TIME)


def command(index: int = 6, term: int = 3, payload: bytes = b"\x61x") -> Entry:
    return Entry(index, term, EntryKind.COMMAND, payload, TIME + 1)


def record(
    index: int = 6, term: int = 3, payload: bytes = b"\x61x", group: GroupKey = GROUP
) -> bytes:
    return seal(group, command(index, term, payload))


def append(*entries_: Entry) -> AppendEntries:
    return AppendEntries(ME, YOU, 3, EntryId(2, 4), 4, entries_)


MESSAGES = {
    "PreVote": PreVote(ME, YOU, 4, EntryId(3, 9)),
    "PreVoteReply": PreVoteReply(ME, YOU, 4, True),
    "RequestVote": RequestVote(ME, YOU, 4, EntryId(3, 9), True),
    "RequestVoteReply": RequestVoteReply(ME, YOU, 4, False),
    "AppendEntries": append(noop(), command()),
    "AppendEntries, a probe": append(),
    "AppendEntriesReply": AppendEntriesReply(ME, YOU, 3, 6, commit=5, applied=4),
    "AppendEntriesReply, refused": AppendEntriesReply(ME, YOU, 3, 0, 9, EntryId(2, 4), 3),
    "Heartbeat": Heartbeat(ME, YOU, 3, 6, 11),
    "HeartbeatReply": HeartbeatReply(ME, YOU, 3, 6, 11, 5, 20, 21),
    "Committed": Committed(ME, YOU, 3, 6),
    "CommitRequest": CommitRequest(ME, YOU, 3, 7),
    "CommitNotice": CommitNotice(ME, YOU, 3, 6),
    "Attach": Attach(ME, YOU, 3),
    "Detach, to a replaced replica": Detach(ME, REPLACED, 3),
    "AttachRefused": AttachRefused(ME, YOU, 5),
    "TimeoutNow": TimeoutNow(ME, YOU, 3),
    "Removed, to a replaced replica": Removed(ME, REPLACED, 3, 50),
    "OtherGroup": OtherGroup(
        Member(SOURCE, NOTHING, 23), Member(TARGET, NOTHING, 23), 0, True, (1, 2)
    ),
    "Forward": Forward(2, 77, b"\x61x"),
    "Forward of a query": Forward(2, 78, b"\xf6", RequestKind.QUERY),
    "ForwardReply": ForwardReply(2, 77, ForwardOutcome.RESULT, b"\x01"),
    "TraceParent": TraceParent(2, 77, bytes(range(25))),
    "SnapshotReply": SnapshotReply(ME, YOU, EntryId(3, 9), HASH, SnapshotAnswer.CONTINUE, 4096),
    "SnapshotReply, to a replaced replica": SnapshotReply(
        ME, REPLACED, EntryId(3, 9), HASH, SnapshotAnswer.REFUSED, text="rotten"
    ),
    "ClassVersion": ClassVersion(2, 3, "Shop"),
    "ReplicaFaults": ReplicaFaults(2, 9, 1, ((7, 2),)),
    "NodeProblems": NodeProblems(2, (("memory", "Low", "Add é."),)),
    "NodeAddress": NodeAddress(3, 2, "n3:1"),
    "Comparison": Comparison(ME, YOU, ComparisonStep.ASK, EntryId(3, 9), 5),
    "Comparison, with digests": Comparison(
        ME, REPLACED, ComparisonStep.DIGEST, EntryId(3, 9), 5, {"x": HASH[:16]}
    ),
}

PIECE = SnapshotPiece(
    group=GROUP,
    source=ME,
    target=REPLACED,
    term=3,
    at=EntryId(3, 9),
    sha256=HASH,
    size=4099,
    offset=4096,
    data=b"end",
)

PULSE = Pulse(
    3,
    1000,
    2,
    998,
    12,
    997,
    (
        PulseLine(PulseKind.ATTACH, GROUP, 3),
        PulseLine(PulseKind.DETACH, GroupKey(8), 2),
        PulseLine(PulseKind.REFUSED, GroupKey(9, 2), 5, NOTHING, EntryId(2, 40)),
        PulseLine(PulseKind.COMMITTED, GROUP, 3, index=6),
    ),
    250,
)
SETTINGS = Settings(100, 1000, 10, 8 << 20, 64 << 20, 1, 3_011_007, 3_040_001)
HELLO = Hello("demo", SOURCE, TARGET, STORE, 3, "append", SETTINGS)
WELCOME = Welcome(TARGET, STORE[::-1], 2)
CALLER = Hello("", 0, 0, NO_STORE, 0, "client")
CALLS: tuple[CallMessage, ...] = (
    Request(3, "change-members", [7, [1, 2, 4], {4: "n4:1"}], 8),
    Taken(3, 4),
    Cancel(3),
    Answer(3, {"x": [1, None]}),
    Failure(3, ChangeRefusedError("unknown_node", "who is that?")),
    Part(3, b"a part"),
)
REFUSAL = Welcome(TARGET, STORE[::-1], 2, "wrong-cluster", "this is cluster 'demo'")
