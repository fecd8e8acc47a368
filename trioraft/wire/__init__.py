"""Encoding and decoding of frames, messages, log records, snapshot files and backups, without I/O.

The transport uses this package for its connections, and storage for its log and snapshots.
``docs/wire.md`` specifies the wire and snapshot formats, and the tests check it against this code.

A connection starts with a `Hello` and a `Welcome`. After that, a message takes this path:

1. The sender calls `encode_message`. Its entries are encoded as *records*: `seal` builds an entry's
   record once, and every disk and connection gets the same bytes.
2. `encode_frame` batches the messages for one peer into a frame with a length and a checksum.
3. The receiver feeds incoming bytes to a `FrameReader`, which returns complete frame bodies.
4. `body_kind` identifies a body: messages, a node heartbeat, a ping or a snapshot chunk.
5. `decode_messages` returns the messages and the number of invalid ones that it skipped.

Invariants:

- All input is untrusted. Lengths are checked before allocating, and nothing in it is executed.
- Invalid input raises only `WireError`, or `SnapshotBytesError` with an offset for snapshot files.
- An invalid frame closes the connection. An invalid message loses only that message.
- Whatever can be encoded can be decoded: user values get the same checks in both directions.
- Kind numbers are part of the format and are never reused.

Modules, in reading order:

- `_value`: strict CBOR and user values.
- `_frame`: frames, body kinds and records.
- `_handshake`: the handshake and the node heartbeat (`Pulse`).
- `_message`: group messages and snapshot chunks.
- `_snapshot_file`, `_backup_file`: the two file formats.
- `_renumbering`: the entries that a restore or a forced recovery writes.
- `_call`: the client protocol.

Connections are in `transport`, log files in `storage`, and the meaning of Raft messages in `core`.
"""

from __future__ import annotations

from ._backup_file import (
    BACKUP_END_BYTES as BACKUP_END_BYTES,
    CLASS_BYTES_MAX as CLASS_BYTES_MAX,
    BackupEnd as BackupEnd,
    BackupGaps as BackupGaps,
    BackupHead as BackupHead,
    BackupPart as BackupPart,
    BackupReader as BackupReader,
    BackupWriter as BackupWriter,
    GroupCopied as GroupCopied,
    GroupCopy as GroupCopy,
    is_whole as is_whole,
)
from ._call import (
    WINDOW_MAX as WINDOW_MAX,
    Answer as Answer,
    Ask as Ask,
    CallMessage as CallMessage,
    Cancel as Cancel,
    EncodedRequest as EncodedRequest,
    Failure as Failure,
    Part as Part,
    Request as Request,
    Taken as Taken,
    decode_call as decode_call,
    decode_request as decode_request,
    encode_call as encode_call,
    encode_request as encode_request,
    split_request as split_request,
)
from ._frame import (
    FRAME_HEADER_SIZE as FRAME_HEADER_SIZE,
    PING as PING,
    PONG as PONG,
    RECORD_HEADER_SIZE as RECORD_HEADER_SIZE,
    BodyKind as BodyKind,
    FrameReader as FrameReader,
    body_kind as body_kind,
    encode_frame as encode_frame,
    open_record as open_record,
    open_records as open_records,
    seal as seal,
)
from ._handshake import (
    CLIENT as CLIENT,
    CLUSTER_ID_BYTES_MAX as CLUSTER_ID_BYTES_MAX,
    FRAME_BYTES_LIMIT as FRAME_BYTES_LIMIT,
    HELLO_BYTES_MAX as HELLO_BYTES_MAX,
    LANES as LANES,
    NO_STORE as NO_STORE,
    PROTOCOL_VERSION as PROTOCOL_VERSION,
    PULSE_LINES_MAX as PULSE_LINES_MAX,
    Hello as Hello,
    Origin as Origin,
    ProtocolVersionError as ProtocolVersionError,
    Pulse as Pulse,
    PulseKind as PulseKind,
    PulseLine as PulseLine,
    Settings as Settings,
    Welcome as Welcome,
    check_cluster_id as check_cluster_id,
    decode_hello as decode_hello,
    decode_pulse as decode_pulse,
    decode_welcome as decode_welcome,
    encode_hello as encode_hello,
    encode_pulse as encode_pulse,
    encode_welcome as encode_welcome,
    store_digest as store_digest,
)
from ._message import (
    ADDRESS_BYTES_MAX as ADDRESS_BYTES_MAX,
    BATCH_BYTES_MAX as BATCH_BYTES_MAX,
    FAULTS_MAX as FAULTS_MAX,
    FRAME_OVERHEAD_MAX as FRAME_OVERHEAD_MAX,
    MESSAGES_START as MESSAGES_START,
    NO_GROUP as NO_GROUP,
    ClassVersion as ClassVersion,
    Comparison as Comparison,
    ComparisonStep as ComparisonStep,
    DecodedFrame as DecodedFrame,
    Envelope as Envelope,
    Forward as Forward,
    ForwardOutcome as ForwardOutcome,
    ForwardReply as ForwardReply,
    GroupMessage as GroupMessage,
    NodeAddress as NodeAddress,
    NodeProblems as NodeProblems,
    ReplicaFaults as ReplicaFaults,
    RequestKind as RequestKind,
    SnapshotAnswer as SnapshotAnswer,
    SnapshotPiece as SnapshotPiece,
    SnapshotReply as SnapshotReply,
    TraceParent as TraceParent,
    decode_messages as decode_messages,
    decode_piece as decode_piece,
    encode_message as encode_message,
    encode_piece as encode_piece,
)
from ._renumbering import (
    FLOOR_MAX as FLOOR_MAX,
    RAISE_LEVEL as RAISE_LEVEL,
    Boundary as Boundary,
    boundary_in as boundary_in,
    former_entries as former_entries,
    is_of_renumbering as is_of_renumbering,
    original as original,
    renumber as renumber,
    start_above as start_above,
)
from ._snapshot_file import (
    SNAPSHOT_RECORD_BYTES_MAX as SNAPSHOT_RECORD_BYTES_MAX,
    SNAPSHOT_TAIL_BYTES as SNAPSHOT_TAIL_BYTES,
    Compression as Compression,
    EncodedRecord as EncodedRecord,
    SnapshotBytesError as SnapshotBytesError,
    SnapshotDecoder as SnapshotDecoder,
    SnapshotEncoder as SnapshotEncoder,
    SnapshotManifest as SnapshotManifest,
    SnapshotRenewal as SnapshotRenewal,
    UnsupportedSnapshotError as UnsupportedSnapshotError,
    default_compression as default_compression,
    read_manifest as read_manifest,
)
from ._value import (
    DIGEST_BYTES as DIGEST_BYTES,
    DIGEST_NAME_BYTES_MAX as DIGEST_NAME_BYTES_MAX,
    DIGESTS_MAX as DIGESTS_MAX,
    VALUE_DEPTH_MAX as VALUE_DEPTH_MAX,
    decode_value as decode_value,
    encode_value as encode_value,
)
