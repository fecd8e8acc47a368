"""The state that all checks of one inspection share."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Sequence

import attrs

from ..._errors import (
    StorageError,
)
from ..._types import GroupId
from .._disk import TEMPORARY_SUFFIX
from .._group_metadata import GroupMetadata
from .._metadata_index import MetadataIndex
from ._read_only_disk import ReadOnlyDisk
from ._reports import (
    DirectoryReport,
    Finding,
)


@attrs.define(eq=False)
class InspectionContext:
    """The disk and the report of one inspection, with methods that add findings and notes."""

    report: DirectoryReport
    disk: ReadOnlyDisk
    deep: bool
    on_progress: Callable[[str, int], None]
    by_group: dict[GroupId, GroupMetadata] = attrs.Factory(dict)
    log_paths: list[str] = attrs.Factory(list)
    """The log files that were read."""
    legacy: dict[GroupId | None, MetadataIndex] = attrs.Factory(dict)
    """The logs in an earlier format, by group id. The key None is the shared log."""

    def is_deep(self, group_id: GroupId | None) -> bool:
        """Whether to check every byte of a group's files in the current format."""
        return self.deep and None not in self.legacy and group_id not in self.legacy

    def progress(self, path: str) -> None:
        self.on_progress(path, self.disk.bytes_read)

    def find(
        self, path: str, offset: int | None, text: str, group_id: GroupId | None = None
    ) -> None:
        """Report an error."""
        self.report.findings.append(Finding(path, offset, text, group_id))

    def add(self, error: StorageError, group_id: GroupId | None = None) -> None:
        """Report an exception as an error."""
        path, offset = location_of(error)
        prefix = f"{path}: " if offset is None else f" at offset {offset}: "
        self.find(path, offset, str(error).split(prefix, 1)[-1], group_id)

    def miss(self, path: str, text: str, group_id: GroupId) -> None:
        """Report a missing file: as a note if a node is running, because it removes files;
        otherwise as an error.
        """
        if self.report.user is not None:
            self.note(path, text, None, group_id)
            return
        self.report.groups[group_id].is_damaged = True
        self.find(path, None, text, group_id)

    def note(
        self, path: str, text: str, offset: int | None = None, group_id: GroupId | None = None
    ) -> None:
        """Report an observation that is not an error."""
        self.report.notes.append(Finding(path, offset, text, group_id))

    def note_leftovers(self, directory: str, names: Sequence[str]) -> None:
        for name in names:
            if name.endswith(TEMPORARY_SUFFIX):
                self.note(
                    posixpath.join(directory, name),
                    "left over from an interrupted write: it is ignored, and removed after the"
                    " next start",
                )

    async def note_changes(self) -> None:
        for path in self.log_paths:
            if await self.disk.has_changed(path):
                self.note(
                    path,
                    "the file has changed since it was read: a node is running here, and this"
                    " report shows the earlier state",
                )

    async def names(self, directory: str) -> list[str]:
        try:
            return await self.disk.list_directory(directory)
        except (FileNotFoundError, NotADirectoryError):
            return []

    async def size(self, path: str) -> int | None:
        """Return the size of a file, or None if it no longer exists."""
        try:
            file = await self.disk.open(path)
        except FileNotFoundError:
            return None
        try:
            return await self.disk.size(file)
        finally:
            self.disk.close(file)


def location_of(error: StorageError) -> tuple[str, int | None]:
    return error.path, getattr(error, "offset", None)
