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
from .._group_metadata import Extent, GroupMetadata
from .._log_file import (
    SECTOR,
    BadBytesError,
    BatchHeader,
    body_matches,
    decode_batch_header,
    decode_file_header,
    decode_group_ids,
)
from .._recovery import LogFileBuffer
from .._segment import ENTRIES_HEADER_SIZE, SegmentKind, decode_segment_header
from ._context import InspectionContext

_FIELDS_END = 80
"""The end of the fields in a file header. The rest of the sector is zeros."""

_WITH_RECORDS = frozenset({SegmentKind.ENTRIES, SegmentKind.REWRITTEN})

OnRecords = Callable[[GroupKey, int, Sequence[Entry]], None]
"""Called with the group, the offset of the first record, and the entries."""


@attrs.define(eq=False)
class LogFileChecker:
    """Checks every byte of one log file.

    Recovery only determines the state of each group, and stops at a group's first error. This class
    also checks dead records, the padding between batches, and the data after an error.

    Args:
        cut: the offset of the file's torn tail, if it has one.
        on_records: called with all entries. If None, batches are only counted, and their bodies are
            not checked.
        is_newest: whether this is the newest file, whose final padding may be incomplete.
    """

    log: LogFileBuffer
    cut: int | None
    on_records: OnRecords | None
    is_newest: bool
    batches: int = 0
    findings: list[tuple[int, str]] = attrs.Factory(list)
    """The offset and description of each problem."""

    async def walk(self) -> None:
        log, offset, sequence = self.log, SECTOR, 0
        await log.load(0)
        try:
            identity = decode_file_header(log.data).identity
        except BadBytesError as error:
            self.findings.append((0, str(error)))
            return
        self._check_zeros(_FIELDS_END, SECTOR, "the header of the file")
        while (position := await log.load(offset)) < len(log.data):
            if self.cut is not None and offset >= self.cut:
                return
            header = decode_batch_header(log.data, position, identity)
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
                position = await log.load(offset, header.size)
                self._check_batch(position, header, self.on_records)
            offset += header.size

    def _check_batch(self, position: int, header: BatchHeader, on_records: OnRecords) -> None:
        """Check the batch at `position` in the buffer."""
        data, name, offset = self.log.data, f"batch {header.sequence}", self.log.start + position
        groups = decode_group_ids(data, position, header)
        held = "" if groups is None else f"; it held records of {_shown(groups)}"
        start = position + header.body_offset
        end = start + header.body_bytes
        if groups is None:
            self.findings.append(
                (offset, f"the list of groups of {name} does not match its checksum")
            )
        if end > len(data):
            self.findings.append((offset, f"the file ends inside {name}{held}"))
            return
        padding_end = position + header.size
        self._check_zeros(end, min(padding_end, len(data)), f"the padding after {name}")
        # In the newest file, an interrupted write may leave a complete batch with partial padding.
        if padding_end > len(data) and not self.is_newest:
            self.findings.append(
                (
                    self.log.start + len(data),
                    f"the file ends inside the padding after {name}: it was truncated",
                )
            )
        if not body_matches(data, position, header):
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
            position = len(padding) - len(padding.lstrip(b"\0"))
            self.findings.append(
                (
                    self.log.start + start + position,
                    f"{what} is not all zeros; no data is lost, but something has overwritten it",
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


class EntryChecker:
    """Checks that a log file contains the entries that the metadata expects, and computes their
    digests.
    """

    def __init__(
        self, context: InspectionContext, path: str, number: int, groups: Sequence[GroupMetadata]
    ) -> None:
        self._context, self._path = context, path
        # The extents that should be in the file, by the offset of their records.
        self._wanted: dict[int, list[tuple[GroupMetadata, Extent]]] = {}
        for metadata in groups:
            for extent in metadata.extents_in(number) if metadata.is_live else ():
                self._wanted.setdefault(extent.offset, []).append((metadata, extent))

    def take(self, key: GroupKey, offset: int, entries: Sequence[Entry]) -> None:
        """Compare the entries at an offset with the extents that refer to them."""
        for metadata, extent in self._wanted.pop(offset, ()):
            first = entries[0].index if entries else 0
            counting = entries[extent.first - first : extent.last - first + 1]
            ids = [(entry.index, entry.term) for entry in counting]
            if key != metadata.key or ids != [
                (index, metadata.outline.at(index))
                for index in range(extent.first, extent.last + 1)
            ]:
                self._miss(metadata, extent, offset)
                continue
            group = self._context.report.groups[metadata.group_id]
            if group.entries is not None:
                group.entries.update((entry.index, entry) for entry in counting)
            digests = group.digests
            position = extent.first - metadata.outline.start.index - 1
            digests[position : position + len(counting)] = array("Q", map(digest_of, counting))

    def finish(self) -> None:
        """Report the entries that were not found."""
        for offset, wanted in self._wanted.items():
            for metadata, extent in wanted:
                self._miss(metadata, extent, offset)

    def _miss(self, metadata: GroupMetadata, extent: Extent, offset: int) -> None:
        text = (
            f"entries {extent.first} to {extent.last} of {metadata.key} are missing from this"
            " offset"
        )
        self._context.report.groups[metadata.group_id].is_damaged = True
        self._context.find(self._path, offset, text, metadata.group_id)
