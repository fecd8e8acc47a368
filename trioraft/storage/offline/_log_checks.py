"""Checks every byte of a log file, and that each entry is where the metadata index expects it."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from hashlib import blake2b

import attrs

from ..._errors import (
    WireError,
)
from ..._types import GroupKey
from ...core import Entry
from ...wire import open_records
from .._group_metadata import Extent, Row
from .._log_file import (
    SECTOR,
    BadBytesError,
    BatchHeader,
    body_matches,
    decode_batch_header,
    decode_file_header,
    decode_group_ids,
)
from .._recovery import LogBytes
from .._segment import ENTRIES_HEADER_SIZE, SegmentKind, decode_segment_header
from ._context import Look

_FIELDS_END = 80
"""Where the fields of a file header end. Zeros follow, up to the end of the sector."""

_WITH_RECORDS = frozenset({SegmentKind.ENTRIES, SegmentKind.CARRIED})

OnRecords = Callable[[GroupKey, int, Sequence[Entry]], None]
"""Called with the group, the offset of the first record, and the entries."""


@attrs.define(eq=False)
class LogWalk:
    """Goes through the bytes of one log file, and finds everything that is not as it was written.

    Recovery asks what the log says, and stops believing a group at the first error. This walk asks
    about the bytes. It also checks records that no group needs now, the padding between batches,
    and what stands behind the first damage.

    Args:
        cut: where the torn end of the file begins; None: its end is not torn.
        on_records: check the bodies of batches too, and call this with all entries. None: only
            count the batches.
        is_newest: whether the file is the newest one, whose last padding may be cut short.
    """

    log: LogBytes
    cut: int | None
    on_records: OnRecords | None
    is_newest: bool
    batches: int = 0
    findings: list[tuple[int, str]] = attrs.Factory(list)
    """What is wrong, each with its offset."""

    async def walk(self) -> None:
        log, offset, sequence = self.log, SECTOR, 0
        await log.load(0)
        try:
            identity = decode_file_header(log.data).identity
        except BadBytesError as error:
            self.findings.append((0, str(error)))
            return
        self._check_zeros(_FIELDS_END, SECTOR, "the header of the file")
        while (place := await log.load(offset)) < len(log.data):
            if self.cut is not None and offset >= self.cut:
                return
            header = decode_batch_header(log.data, place, identity)
            if header is None:
                self.findings.append((offset, "the header of a batch is unreadable"))
                following = await log.find_batch(offset + SECTOR, identity, sequence)
                if following is None:
                    return
                offset = following
                continue
            sequence = header.sequence
            self.batches += 1
            if self.on_records is not None:
                place = await log.load(offset, header.size)
                self._check_batch(place, header, self.on_records)
            offset += header.size

    def _check_batch(self, place: int, header: BatchHeader, on_records: OnRecords) -> None:
        """Check the batch at a place in the piece that is loaded."""
        data, name, offset = self.log.data, f"batch {header.sequence}", self.log.start + place
        groups = decode_group_ids(data, place, header)
        held = "" if groups is None else f"; it held records of {_shown(groups)}"
        start = place + header.body_offset
        end = start + header.body_bytes
        if groups is None:
            self.findings.append(
                (offset, f"the list of groups of {name} does not match its checksum")
            )
        if end > len(data):
            self.findings.append((offset, f"the file ends inside {name}{held}"))
            return
        padding_end = place + header.size
        self._check_zeros(end, min(padding_end, len(data)), f"the padding behind {name}")
        # In the newest file, an interrupted write may leave this of a batch that is otherwise
        # whole.
        if padding_end > len(data) and not self.is_newest:
            self.findings.append(
                (
                    self.log.start + len(data),
                    f"the file ends inside the padding behind {name}: something was cut off",
                )
            )
        if not body_matches(data, place, header):
            self.findings.append((offset, f"{name} does not match its checksum{held}"))
            return
        try:
            self._open_segments(start, end, on_records)
        except BadBytesError as error:
            self.findings.append((offset, f"{name}: {error}"))

    def _open_segments(self, start: int, end: int, on_records: OnRecords) -> None:
        data, shift = self.log.data, self.log.start
        while start < end:
            kind, key, content, start = decode_segment_header(data, start, end)
            if kind not in _WITH_RECORDS:
                continue
            content += ENTRIES_HEADER_SIZE
            try:
                entries = open_records(
                    data, content, start, group=key, payload_bytes_max=start - content
                )
            except WireError as error:
                self.findings.append((shift + content, str(error)))
            else:
                on_records(key, shift + content, entries)

    def _check_zeros(self, start: int, end: int, what: str) -> None:
        padding = self.log.data[start:end]
        if any(padding):
            place = len(padding) - len(padding.lstrip(b"\0"))
            self.findings.append(
                (
                    self.log.start + start + place,
                    f"{what} is not zeros; nothing is lost, but something has written there",
                )
            )


def _shown(groups: Sequence[int]) -> str:
    listed = ", ".join(map(str, groups[:5]))
    return (
        f"group {listed}"
        if len(groups) == 1
        else f"groups {listed}" + (f" and {len(groups) - 5} more" if len(groups) > 5 else "")
    )


def digest_of(entry: Entry) -> int:
    return int.from_bytes(blake2b(entry.record, digest_size=8).digest(), "little") or 1


class EntrySearch:
    """Checks that the entries of one log file are where the log says, and takes their digests."""

    def __init__(self, look: Look, path: str, number: int, rows: Sequence[Row]) -> None:
        self._look, self._path = look, path
        # The extents that should be in the file, by the offset of their records.
        self._wanted: dict[int, list[tuple[Row, Extent]]] = {}
        for row in rows:
            for extent in row.extents_in(number) if row.is_living else ():
                self._wanted.setdefault(extent.offset, []).append((row, extent))

    def take(self, key: GroupKey, offset: int, entries: Sequence[Entry]) -> None:
        """Compare the entries at an offset with the rows that need them."""
        for row, extent in self._wanted.pop(offset, ()):
            first = entries[0].index if entries else 0
            counting = entries[extent.first - first : extent.last - first + 1]
            ids = [(entry.index, entry.term) for entry in counting]
            if key != row.key or ids != [
                (index, row.outline.at(index)) for index in range(extent.first, extent.last + 1)
            ]:
                self._miss(row, extent, offset)
                continue
            digests = self._look.report.groups[row.group_id].digests
            place = extent.first - row.outline.start.index - 1
            digests[place : place + len(counting)] = array("Q", map(digest_of, counting))

    def finish(self) -> None:
        """Report the entries that were not found."""
        for offset, wanted in self._wanted.items():
            for row, extent in wanted:
                self._miss(row, extent, offset)

    def _miss(self, row: Row, extent: Extent, offset: int) -> None:
        text = f"entries {extent.first} to {extent.last} of {row.key} should be here, and are not"
        self._look.report.groups[row.group_id].is_damaged = True
        self._look.find(self._path, offset, text, row.group_id)
