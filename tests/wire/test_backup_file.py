"""Backup files round-trip, and invalid ones are rejected."""

from __future__ import annotations

import random
from zlib import crc32

import pytest

from trioraft._errors import InvariantError, WireError
from trioraft._types import NOTHING, EntryId, GroupKey
from trioraft.core import Configuration, Entry, EntryKind
from trioraft.testing.storage_suite._parts import entries
from trioraft.wire import (
    BACKUP_END_BYTES,
    BackupEnd,
    BackupGaps,
    BackupHead,
    BackupPart,
    BackupReader,
    BackupWriter,
    GroupCopied,
    GroupCopy,
    SnapshotBytesError,
    SnapshotDecoder,
    SnapshotEncoder,
    SnapshotRenewal,
    is_whole,
    seal,
)

G1, G2, G3 = GroupKey(1), GroupKey(2, 7), GroupKey(3)
HEAD = BackupHead("demo", 2, 1_700_000_000_000)
PARTS: list[BackupPart] = [
    HEAD,
    GroupCopy(G1, EntryId(2, 20), 9, EntryId(3, 23), 21, 4),
    b"snap",
    b"shot!",
    entries(G1, 21, 22, 2),
    entries(G1, 22, 24, 3),
    GroupCopied(GroupCopy(G1, EntryId(2, 20), 9, EntryId(3, 23), 21, 4)),
    GroupCopy(G2, NOTHING, 0, EntryId(1, 2), 2, 1, "Jobs"),
    entries(G2, 1, 3),
    GroupCopied(GroupCopy(G2, NOTHING, 0, EntryId(1, 2), 2, 1, "Jobs")),
    GroupCopy(G3, NOTHING, 0, NOTHING, 0, 0),
    GroupCopied(GroupCopy(G3, NOTHING, 0, NOTHING, 0, 0)),
    BackupEnd(3),
]


def write(writer: BackupWriter, part: BackupPart) -> bytes:
    match part:
        case BackupHead():
            return writer.begin(part)
        case GroupCopy():
            return writer.begin_group(part)
        case bytes():
            return writer.add_piece(part)
        case tuple():
            return writer.add_entries(part)
        case GroupCopied():
            return writer.end_group()
        case BackupEnd():
            return writer.finish()


def backup() -> bytes:
    writer = BackupWriter()
    return b"".join(write(writer, part) for part in PARTS)


def read(data: bytes, size: int = 1000) -> list[BackupPart]:
    reader, parts = BackupReader(), list[BackupPart]()
    for start in range(0, len(data), size):
        parts += reader.feed(data[start : start + size])
    reader.finish()
    return parts


def test_round_trip() -> None:
    data = backup()
    assert read(data) == read(data, 7) == PARTS
    assert is_whole(data[-BACKUP_END_BYTES:])


def test_truncation_is_detected_at_any_offset() -> None:
    data = backup()
    for end in range(len(data)):
        assert not is_whole(data[:end][-BACKUP_END_BYTES:])
        with pytest.raises(WireError):
            read(data[:end])


def test_every_corrupt_byte_is_detected() -> None:
    data = backup()
    for place in range(len(data)):
        changed = bytearray(data)
        changed[place] ^= 1 << place % 8
        with pytest.raises(WireError):
            read(bytes(changed))


def test_reordered_or_missing_frames_are_detected() -> None:
    """Each frame has a valid checksum, but frames are reordered or missing."""
    writer = BackupWriter()
    frames = [write(writer, part) for part in PARTS]
    rng = random.Random(1)
    for _ in range(200):
        mixed = list(frames)
        one, two = rng.sample(range(len(mixed)), 2)
        mixed[one], mixed[two] = mixed[two], mixed[one]
        if mixed != frames:
            with pytest.raises(WireError):
                read(b"".join(mixed))
    for gone in range(len(frames)):
        with pytest.raises(WireError):
            read(b"".join(frames[:gone] + frames[gone + 1 :]))


def test_an_interrupted_backup_resumes_at_any_offset() -> None:
    data = backup()
    for end in range(len(data) - BACKUP_END_BYTES):
        reader, parts = BackupReader(), list[BackupPart]()
        parts += reader.feed(data[:end])
        writer = reader.continued()
        rest = b"".join(write(writer, part) for part in PARTS[len(parts) :])
        assert data[: reader.offset] + rest == data, end


def test_a_partly_written_group_can_be_restarted() -> None:
    data = backup()
    reader, parts = BackupReader(), list[BackupPart]()
    parts += reader.feed(data[: data.index(b"shot!")])
    assert (reader.copy, reader.snapshot_bytes) == (PARTS[1], 4)
    reader.drop_group()
    writer = reader.continued()
    rest = b"".join(write(writer, part) for part in PARTS[1:])
    assert data[: reader.offset] + rest == data


def test_a_later_version_is_named() -> None:
    data = bytearray(backup())
    data[8] = 5
    data[12:16] = crc32(data[:12]).to_bytes(4, "little")
    with pytest.raises(WireError, match="later version"):
        read(bytes(data))
    with pytest.raises(WireError, match="not a trioraft backup"):
        read(b"x" * 100)


@pytest.mark.parametrize(
    ("gaps", "version"),
    [
        (BackupGaps((7, 9)), 2),
        (BackupGaps((7,), (2,), (8,)), 3),
        (BackupGaps(deleted=(8,)), 3),
        (BackupGaps(exchanging=(7,)), 4),
        (BackupGaps((7,), (), (), (9,), (1, 2), True), 4),
        (BackupGaps(is_cut=False), 4),
    ],
)
def test_gaps_are_listed_just_before_the_end(gaps: BackupGaps, version: int) -> None:
    assert BackupWriter.prefix(gaps)[8] == version
    writer = BackupWriter()
    head, end = writer.begin(HEAD), writer.finish(gaps)
    reader = BackupReader()
    assert list(reader.feed(head + end)) == [HEAD, BackupEnd(0, gaps)]
    assert reader.offset - reader.end_bytes == len(head)
    plain = writer.finish()
    listed = end[: -len(plain)]
    for wrong in (end[len(listed) :], listed + plain, listed + end):
        with pytest.raises(WireError):
            read(head + wrong)


def test_the_writer_rejects_what_a_reader_would_reject() -> None:
    writer = BackupWriter()
    writer.begin(HEAD)
    writer.begin_group(GroupCopy(G1, EntryId(1, 1), 4, EntryId(1, 1), 1, 1))
    with pytest.raises(WireError, match="more snapshot data"):
        writer.add_piece(b"12345")
    with pytest.raises(InvariantError):
        writer.finish()


def snapshot(group: GroupKey, compression: str = "zlib") -> bytes:
    encoder = SnapshotEncoder(
        group,
        EntryId(2, 20),
        Configuration.bootstrap({1, 2, 3}),
        compression=compression,  # type: ignore[arg-type]  # one of the three
        time=5,
    )
    data = b""
    for number in range(3000):
        encoder.add([number, "x" * 300])
        data += encoder.take()
    return data + encoder.finish({"state": b"d" * 16})


@pytest.mark.parametrize("compression", ["none", "zlib", "zstd"])
@pytest.mark.parametrize("piece", [1000, 1 << 20])
def test_a_snapshot_can_be_rewritten_for_another_group(compression: str, piece: int) -> None:
    old, alone = snapshot(G1, compression), Configuration.bootstrap({9})
    renewal = SnapshotRenewal(len(old), G2, alone)
    new = b"".join(
        data
        for start in range(0, len(old), piece)
        for data in renewal.feed(old[start : start + piece])
    )
    decoder = SnapshotDecoder(len(new))
    records = list(decoder.feed(new))
    manifest = decoder.finish()
    assert records == [[number, "x" * 300] for number in range(3000)]
    assert manifest == renewal.renewed
    assert (manifest.group, manifest.at, manifest.time) == (G2, EntryId(2, 20), 5)
    assert (manifest.configuration, manifest.digests) == (alone, {"state": b"d" * 16})


def test_a_corrupt_snapshot_is_not_rewritten() -> None:
    old = snapshot(G1)
    for place in [*range(0, len(old), 997), len(old) - 1]:
        changed = bytearray(old)
        changed[place] ^= 4
        renewal = SnapshotRenewal(len(old), G2, Configuration.bootstrap({9}))
        with pytest.raises(SnapshotBytesError):
            list(renewal.feed(bytes(changed)))


def test_entries_of_each_kind_are_kept() -> None:
    kinds = [EntryKind.NOOP, EntryKind.COMMAND, EntryKind.SESSION]
    made = [Entry(index, 1, kind, b"p", 9) for index, kind in enumerate(kinds, 1)]
    for entry in made:
        seal(G1, entry)
    writer, reader = BackupWriter(), BackupReader()
    copy = GroupCopy(G1, NOTHING, 0, EntryId(1, 3), 0, 1)
    data = writer.begin(HEAD) + writer.begin_group(copy) + writer.add_entries(made)
    assert list(reader.feed(data))[2] == tuple(made)
