"""`docs/disk.md` matches the code, and is sufficient to write a reader."""

from __future__ import annotations

import random
import re
import struct
import zlib
from itertools import pairwise
from pathlib import Path

import attrs
import pytest
from hypothesis import given, settings, strategies as st

from tests.support.storage.kit import (
    FIRST,
    G1,
    G2,
    LOG,
    SECOND,
    entries,
    installing,
    record,
    serving,
    start_group,
    wal,
)
from trioraft._types import EntryId, GroupKey, Member
from trioraft.core import Configuration, Entry, EntryKind, HardState, encode_configuration
from trioraft.storage import (
    GroupRecord,
    SimulatedDisk,
    _log_file as batch_module,
    _segment as row_bytes_module,
    _segment as segment_module,
    _segment_files as at_rest_module,
)
from trioraft.storage._group_metadata import ConfigurationCache, GroupMetadata, SegmentFileRange
from trioraft.storage._log_file import (
    BadBytesError,
    FileHeader,
    count_zero_sectors,
    decode_file_header,
    encode_batch,
    encode_file_header,
)
from trioraft.storage._segment import (
    ENTRIES_HEADER_SIZE,
    EntriesHeader,
    SegmentKind,
    decode_entries,
    decode_group,
    decode_metadata,
    decode_segment_header,
    encode_group,
    encode_member,
    encode_metadata_content,
    encode_write,
)
from trioraft.testing.storage_suite._parts import joining
from trioraft.wire import seal

PAGE = (Path(__file__).parents[2] / "docs" / "disk.md").read_text()

class_names = st.sampled_from(["", "Jobs", "Ü" * 127])
"""The class name of a group's state machine."""


def rows(heading: str) -> list[list[str]]:
    """Return the rows of the first table after `heading`."""
    section = PAGE.split(f"## {heading}\n")[1]
    table = re.search(r"(?:^\|.*\n)+", section, re.MULTILINE)
    assert table is not None
    return [
        [cell.strip() for cell in line.strip("|\n").split("|")]
        for line in table[0].splitlines()[2:]
    ]


def rows_behind(text: str, number: int = 0) -> list[list[str]]:
    """Return the rows of the `number`-th table after `text`, counting from 0."""
    tables = re.findall(r"(?:^\|.*\n)+", PAGE[PAGE.index(text) :], re.MULTILINE)
    return [
        [cell.strip() for cell in line.strip("|\n").split("|")]
        for line in tables[number].splitlines()[2:]
    ]


def named(kind: SegmentKind) -> str:
    return kind.name.lower().replace("_", " ")


def offsets(layout: struct.Struct) -> list[int]:
    codes = re.findall(r"\d+s|\d*x|[A-Z]", layout.format)
    return [struct.calcsize("<" + "".join(codes[:count])) for count in range(len(codes))]


def test_documented_tables_match_the_struct_layouts() -> None:
    assert [int(row[0]) for row in rows("Log files")][:-1] == offsets(batch_module._FILE_HEADER)
    assert [int(row[0]) for row in rows("Batches")[:-2]] == offsets(batch_module._BATCH_HEADER)
    assert batch_module.BATCH_HEADER_SIZE == 64
    header = rows_behind("### Entries header")
    living = rows_behind("## Checkpoints")
    assert [int(row[0]) for row in header] == offsets(segment_module._ENTRIES)
    assert segment_module.ENTRIES_HEADER_SIZE == 44
    numbers = [int(row[0]) for row in living if row[0].isdecimal()]
    assert set(numbers[:-1]) <= set(offsets(row_bytes_module._LIVE_GROUP))
    assert numbers[-1] == row_bytes_module._LIVE_GROUP.size
    kinds = [row[0].split(" ", 1) for row in rows_behind("### Segments", 1)]
    assert [(int(number), name.strip("*")) for number, name in kinds] == [
        (kind, named(kind)) for kind in SegmentKind
    ]
    at_rest = [int(row[0]) for row in rows("Segment files")]
    assert at_rest == [offset for offset in offsets(at_rest_module._HEADER) if offset != 44], (
        "but for the padding"
    )
    assert f"format version {batch_module.FORMAT_VERSION}" in PAGE


async def test_reader_written_from_the_docs_finds_everything() -> None:
    disk = SimulatedDisk(random.Random(1))
    storage = wal(disk.mount(), max_log_file_size=7600)
    async with serving(storage):
        one, two = await start_group(storage, G1), await start_group(storage, G2)
        await one.write_and_wait(*entries(G1, 1, 4, payload=bytes(1500)), state=HardState(7, 3))
        await two.write_and_wait(
            *entries(G2, 10, 12, term=8),
            state=HardState(8, None),
            install=installing(EntryId(5, 9), 4, 5),
        )
        await storage.remove_group(G2, EntryId(6, 8))
        one.compact(2, commit=3)
        await one.write_and_wait(*entries(G1, 4, 5, term=7), me=Member(1, EntryId(9, 3), 77))
    assert disk.names(LOG) == ["00000001.wal", "00000002.wal"]
    (store_id,) = re.findall(
        r'^store_id = "(.*)"$', disk.contents("data/node.toml").decode(), re.MULTILINE
    )

    found: list[tuple[int, int, bytes]] = []
    sequence, previous = 1, bytes(16)
    for number, path in enumerate((FIRST, SECOND), 1):
        data = disk.contents(path)
        assert len(data) % 512 == 0
        assert data[:8] == b"TRIORWAL"
        assert struct.unpack_from("<IIQQ", data, 8) == (
            zlib.crc32(data[12:80]),
            1,
            number,
            sequence,
        )
        identity = data[32:48]
        assert data[48:64] == previous
        assert data[64:80].hex() == store_id
        assert data[80:512] == bytes(432)
        previous, place = identity, 512
        while place < len(data):
            assert data[place : place + 8] == b"TRIORBAT"
            checksum, count, its_sequence = struct.unpack_from("<IIQ", data, place + 8)
            assert checksum == zlib.crc32(data[place + 12 : place + 64])
            assert its_sequence == sequence
            assert data[place + 24 : place + 40] == identity
            size, body_checksum, list_checksum, zeros, reserved = struct.unpack_from(
                "<QIIII", data, place + 40
            )
            listed = data[place + 64 : place + 64 + 8 * count]
            body = data[place + 64 + 8 * count :][:size]
            assert (list_checksum, body_checksum, reserved) == (
                zlib.crc32(listed),
                zlib.crc32(body),
                0,
            )
            end = place + (64 + 8 * count + size + 511) // 512 * 512
            assert zeros == sum(
                data[sector : sector + 512] == bytes(512) for sector in range(place + 512, end, 512)
            )
            segments = list(read_segments(body))
            assert list(struct.unpack(f"<{count}Q", listed)) == sorted(
                {segment[1] for segment in segments if segment[0] != 10}
            )
            found += segments
            sequence, place = sequence + 1, end
    kinds = [(kind, group) for kind, group, _ in found]
    assert kinds == [
        (3, 1),
        (3, 2),
        (2, 1),
        (1, 1),
        (2, 2),
        (6, 2),
        (1, 2),
        (4, 2),
        (9, 1),
        (9, 2),
        (10, 0),
        (5, 1),
        (11, 1),
        (1, 1),
    ]
    first = bytes(8) + numbers(1, 2, 3) + numbers() * 3 + numbers(1, 2, 3)
    first += member(1) + member(2) + member(3)
    records = b"".join(entry.record for entry in entries(G1, 1, 4, payload=bytes(1500)))
    assert found[0][2] == member(1) + b"\0" + first
    assert found[2][2] == struct.pack("<QI", 7, 3)
    assert found[3][2] == struct.pack("<QQQQQI", 1, 3, 1, 1, 0, 0) + records
    assert found[4][2] == struct.pack("<QI", 8, 0)
    assert found[5][2] == struct.pack("<QQQ", 5, 9, 0) + bytes(8) + numbers(
        4, 5
    ) + numbers() * 3 + numbers(4, 5) + member(4) + member(5)
    assert found[7][2] == struct.pack("<IQQ", 1, 6, 8)
    row = (
        member(1)
        + struct.pack("<IQIQQQQQQQIIII", 0, 7, 3, 0, 0, 0, 0, 0, 3, 0, len(first), 1, 0, 0)
        + first
        + struct.pack("<QQ", 1, 1)
    )
    assert found[8][2] == row
    assert found[9][2] == struct.pack("<IQQ", 1, 6, 8)
    assert found[10][2] == struct.pack("<QI", 2, 1)
    assert found[11][2] == struct.pack("<QQQQQ", 1, 2, 1, 2, 3)
    assert found[12][2] == struct.pack("<QQI", 9, 3, 77)
    assert (
        found[13][2]
        == struct.pack("<QQQQQI", 4, 4, 7, 7, 0, 0) + entries(G1, 4, 5, term=7)[0].record
    )


def read_segments(body: bytes) -> list[tuple[int, int, bytes]]:
    segments: list[tuple[int, int, bytes]] = []
    place = 0
    while place < len(body):
        kind, zeros, size, group_id, incarnation = struct.unpack_from("<B3sIQI", body, place)
        assert zeros == bytes(3)
        assert incarnation == (0 if kind == 10 else 1)
        segments.append((kind, group_id, body[place + 20 : place + 20 + size]))
        place += 20 + size
    assert place == len(body)
    return segments


def member(node_id: int) -> bytes:
    return struct.pack("<IQQ", node_id, 0, 0)


def numbers(*node_ids: int) -> bytes:
    return struct.pack(f"<H{len(node_ids)}I", len(node_ids), *node_ids)


# -- headers and records ---------------------------------------------------------------------------


def test_file_header_is_one_sector_and_round_trips() -> None:
    header = FileHeader(3, 99, b"i" * 16, b"p" * 16, b"s" * 16)
    assert len(encode_file_header(header)) == 512
    assert decode_file_header(encode_file_header(header)) == header


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(512),
        b"TRIORWAL",
        b"TRIORWAL".ljust(512, b"\0"),
        encode_file_header(FileHeader(1, 1, b"", b"", b""))[:511],
    ],
)
def test_invalid_file_header_is_rejected(data: bytes) -> None:
    with pytest.raises(BadBytesError):
        decode_file_header(data)


@given(
    st.lists(
        st.sampled_from([bytes(512), bytes(511) + b"x", b"x" + bytes(511), bytes(100), b"y"]),
        max_size=12,
    ),
    st.integers(0, 3),
)
def test_only_aligned_zero_sectors_are_counted(parts: list[bytes], before: int) -> None:
    data = b"\1" * 512 * before + b"".join(parts)
    data += bytes(-len(data) % 512)
    expected = sum(
        data[place : place + 512] == bytes(512)
        for place in range(512 * before + 512, len(data), 512)
    )
    assert count_zero_sectors(data, 512 * before) == expected


def test_empty_batch_takes_one_sector() -> None:
    assert len(encode_batch(b"i" * 16, 1, [], []).data) == 512


nodes = st.integers(1, (1 << 32) - 1)
replicas = st.builds(EntryId, st.integers(0, 1 << 40), st.integers(0, 1 << 40))


@given(st.lists(nodes, min_size=1, max_size=12, unique=True), st.data())
def test_any_configuration_round_trips(ids: list[int], data: st.DataObject) -> None:
    cut = data.draw(st.integers(1, len(ids)))
    voters, learners = frozenset(ids[:cut]), frozenset(ids[cut:])
    outgoing = (
        data.draw(
            st.one_of(
                st.just(frozenset[int]()), st.sets(nodes, min_size=1, max_size=4).map(frozenset)
            )
        )
        - learners
    )
    numbers_of = {node_id: data.draw(replicas) for node_id in voters | learners | outgoing}
    me = Member(ids[0], numbers_of[ids[0]])
    configuration = Configuration(
        voters, outgoing, learners, replicas=numbers_of, index=data.draw(st.integers(0, 1 << 40))
    )
    made = GroupRecord(
        GroupKey(data.draw(st.integers(0, (1 << 63) - 1)), 3),
        me,
        configuration,
        data.draw(st.booleans()),
        data.draw(class_names),
    )
    encoded = encode_group(made)
    kind, key, start, end = decode_segment_header(encoded, 0, len(encoded))
    assert (kind, end) == (SegmentKind.GROUP, len(encoded))
    found = decode_group(key, encoded[start:end], ConfigurationCache())
    assert (found, found.configuration.index) == (made, configuration.index), (
        "the index is no part of being equal"
    )


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_as_a_group_or_are_rejected(content: bytes) -> None:
    try:
        decode_group(G1, content, ConfigurationCache())
    except BadBytesError:
        pass


def test_every_truncation_of_a_group_record_is_rejected() -> None:
    encoded = encode_group(record(G1))[20:]
    for size in range(len(encoded)):
        with pytest.raises(BadBytesError):
            decode_group(G1, encoded[:size], ConfigurationCache())


def test_a_group_without_a_class_has_the_bytes_of_earlier_versions() -> None:
    """The bytes are spelled out to ensure compatibility with older nodes in both directions."""
    made = GroupRecord(G1, Member(2, EntryId(3, 17)), Configuration({2}), awaits_number=True)
    old = struct.pack("<IQQB", 2, 3, 17, 1) + encode_configuration(made.configuration)
    assert encode_group(made)[20:] == old
    named = encode_group(attrs.evolve(made, class_name="Jobs"))[20:]
    assert named == struct.pack("<IQQB", 2, 3, 17, 3) + b"\x04Jobs" + old[21:]


@pytest.mark.parametrize("name", [b"\x00", b"\x02\xff\xff", b"\xffshort"])
def test_invalid_class_name_is_rejected(name: bytes) -> None:
    head = struct.pack("<IQQB", 2, 3, 17, 2)
    with pytest.raises(BadBytesError):
        decode_group(
            G1, head + name + encode_configuration(Configuration({2})), ConfigurationCache()
        )


# -- group metadata --------------------------------------------------------------------------------

positions = st.builds(EntryId, st.integers(1, 40), st.integers(1, 1 << 40))


@st.composite
def rows_of_groups(draw: st.DrawFn) -> GroupMetadata:
    joins = joining(G1, draw(st.just(EntryId(0, 0)) | positions))
    made = draw(st.sampled_from([record(G1, *draw(st.sets(nodes, min_size=1, max_size=4))), joins]))
    row = GroupMetadata.live(attrs.evolve(made, class_name=draw(class_names)))
    if draw(st.booleans()):
        genesis = draw(st.just(0) | st.integers(2, (1 << 32) - 1))
        row.learn_number(EntryId(41, draw(st.integers(0, 1 << 40))), genesis)
    row.hard_state = HardState(draw(st.integers(0, 1 << 40)), draw(st.none() | nodes))
    start = draw(st.just(EntryId(0, 0)) | positions)
    ends = sorted(draw(st.sets(st.integers(start.index + 1, start.index + 10_000), max_size=5)))
    row.outline.reset(start)
    for term, end in enumerate(ends, start.term + draw(st.integers(0, 1))):
        row.outline.extend(end, term)
    row.outline.time = draw(st.integers(0, 1 << 50))
    row.snapshot = EntryId(start.term, start.index + draw(st.integers(0, 9)))
    row.commit = draw(st.integers(0, 1 << 40))
    row.segment_files = tuple(
        SegmentFileRange(draw(st.integers(1, low)), low, high - 1, draw(st.integers(0, 1 << 40)))
        for low, high in pairwise([start.index + 1, *ends])
        if low < high and draw(st.booleans())
    )
    indexes = [start.index, *sorted(set(ends))][: draw(st.integers(0, 3))]
    row.outline.configurations = tuple(
        (index, Configuration.bootstrap(draw(st.sets(nodes, min_size=1, max_size=4))))
        for index in indexes
    )
    return row


@settings(max_examples=20)
@given(rows_of_groups())
def test_group_metadata_round_trips(row: GroupMetadata) -> None:
    check_round_trip(row)


@pytest.mark.slow
@given(rows_of_groups())
def test_group_metadata_round_trips_with_more_examples(row: GroupMetadata) -> None:
    check_round_trip(row)


def check_round_trip(row: GroupMetadata) -> None:
    content = encode_metadata_content(row, {})
    again = decode_metadata(G1, content, ConfigurationCache())
    assert encode_metadata_content(again, {}) == content
    assert again.durable() == row.durable()
    assert (again.record, again.segment_files) == (row.record, row.segment_files)
    for size in range(len(content)):
        if size != len(encode_member(Member(1))):
            with pytest.raises(BadBytesError):
                decode_metadata(G1, content[:size], ConfigurationCache())


@given(st.binary(max_size=400))
def test_arbitrary_bytes_decode_as_metadata_or_are_rejected(content: bytes) -> None:
    try:
        decode_metadata(G1, content, ConfigurationCache())
    except BadBytesError:
        pass


def test_equal_configurations_are_one_object() -> None:
    known = ConfigurationCache()
    one = decode_group(G1, encode_group(record(G1))[20:], known).configuration
    two = decode_group(G2, encode_group(record(G2))[20:], known).configuration
    assert one is two


def test_impossible_entry_count_is_rejected() -> None:
    header = EntriesHeader(first=1, last=1 << 62, first_term=1, last_term=1, time=0, flags=1)
    with pytest.raises(BadBytesError, match="indexes in a segment"):
        decode_entries(bytes(ENTRIES_HEADER_SIZE), GroupKey(7), 0, ENTRIES_HEADER_SIZE, header)


@pytest.mark.parametrize("count", [1, 2, 5])
@pytest.mark.parametrize("last", [EntryKind.COMMAND, EntryKind.CONFIGURATION])
def test_entries_header_describes_its_records(count: int, last: EntryKind) -> None:
    """Recovery relies on the header, and decodes records only if it flags a configuration."""
    kinds = [EntryKind.COMMAND] * (count - 1) + [last]
    new = [Entry(7 + place, 3 + place, kind, b"x", 90 + place) for place, kind in enumerate(kinds)]
    for entry in new:
        seal(G1, entry)
    [(kind, group_id, content)] = read_segments(encode_write(G1, None, new))
    assert (kind, group_id) == (SegmentKind.ENTRIES, G1.group_id)
    assert struct.unpack_from("<QQQQQI", content) == (
        *(7, 6 + count, 3, 2 + count, 89 + count),
        last is EntryKind.CONFIGURATION,
    )
    assert content[ENTRIES_HEADER_SIZE:] == b"".join(entry.record for entry in new)


@pytest.mark.parametrize("size", [100, 200_000, 300_000])
def test_a_large_write_is_several_segments(size: int) -> None:
    """This bounds the amount that must be read to fetch one entry."""
    new = entries(G1, 1, 8, payload=bytes(size))
    found = [
        struct.unpack_from("<QQ", content)
        for _, _, content in read_segments(encode_write(G1, None, new))
    ]
    per_segment = {100: 7, 200_000: 1, 300_000: 1}[size]
    assert found == [(low, min(low + per_segment - 1, 7)) for low in range(1, 8, per_segment)]
