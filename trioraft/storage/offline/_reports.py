"""The results of `inspect_directory`."""

from __future__ import annotations

from array import array
from collections.abc import Sequence

import attrs

from ..._types import EntryId, GroupId, GroupKey, Index, NodeId, Term
from ...core import Configuration, Entry
from ...wire import SnapshotManifest
from .._contract import NodeRecord, PeerRecord, RecoveredGroup


@attrs.frozen
class Finding:
    """An error or a note about a file."""

    path: str
    offset: int | None
    text: str
    group_id: GroupId | None = None

    def __str__(self) -> str:
        position = "" if self.offset is None else f"at offset {self.offset}: "
        return f"{self.path}: {position}{self.text}"


@attrs.frozen
class LogFileReport:
    """One log file. `group_id` is None for a file of the shared log."""

    path: str
    size: int
    batches: int
    has_checkpoint: bool
    """Whether the file starts with a checkpoint of all groups. Always true for the first file,
    which needs none.
    """
    torn_from: int | None
    """The offset at which the next start will truncate the file, or None. The data after it was
    never confirmed: it is a torn write or preallocated zeros.
    """
    group_id: GroupId | None = None


@attrs.frozen
class SnapshotReport:
    """A snapshot file."""

    at: EntryId
    path: str
    size: int
    manifest: SnapshotManifest | None
    """The manifest, if the snapshot was verified and is intact."""


@attrs.frozen
class AtRestReport:
    """A segment file: entries that were moved from the log into their group's directory."""

    path: str
    size: int
    first: Index
    last: Index
    """`first` and `last` are the range of live entries in the file. Both are 0 if there are none.
    """


@attrs.define(eq=False)
class GroupReport:
    """One group, or the tombstone of one."""

    found: RecoveredGroup
    """The group as recovery would find it."""
    key: GroupKey | None
    log_bytes: int = 0
    """The size in bytes of the group's live entries in log files, excluding segment files."""
    at_rest: list[AtRestReport] = attrs.Factory(list)
    snapshots: list[SnapshotReport] = attrs.Factory(list)
    digests: array[int] = attrs.Factory(lambda: array("Q"))
    """After a deep inspection: the digest of each entry after the start of the log, or 0 for an
    unreadable entry.
    """
    entries: dict[Index, Entry] | None = None
    """The readable entries, if the inspection was asked to keep them."""
    is_damaged: bool = False
    """The group would fail at startup, or a file that it needs is corrupt or missing."""

    @property
    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        """The configuration at the start of the log and all later ones, each with its index."""
        record = self.found.record
        return self.found.durable.outline.configurations or (
            () if record is None else ((0, record.configuration),)
        )

    def configuration_at(self, index: Index) -> Configuration | None:
        """Return the configuration at an index, or None if that index was compacted."""
        before = [configuration for first, configuration in self.configurations if first <= index]
        return before[-1] if before and index >= self.found.durable.outline.start.index else None

    @property
    def runs(self) -> Sequence[tuple[Index, Term]]:
        """The first index and the term of each run of entries with one term."""
        terms = self.found.durable.outline
        first = terms.start.index + 1
        if first > terms.last_index or (terms.runs and terms.runs[0][0] == first):
            return terms.runs
        return ((first, terms.start.term), *terms.runs)

    def digest(self, index: Index) -> int:
        """The digest of an entry; 0 if it is not known."""
        position = index - self.found.durable.outline.start.index - 1
        return self.digests[position] if 0 <= position < len(self.digests) else 0


@attrs.define(eq=False)
class DirectoryReport:
    """What an inspection of a node's directory found."""

    base_dir: str
    has_shared_log: bool = True
    """True if `WalStorage` wrote the directory, False if `FileStorage` did."""
    node: NodeRecord | None = None
    peers: dict[NodeId, PeerRecord] = attrs.Factory(dict)
    store_id: str | None = None
    user: str | None = None
    """A description of the process that has locked the directory, if one is visible."""
    bytes_read: int = 0
    log_files: list[LogFileReport] = attrs.Factory(list)
    groups: dict[GroupId, GroupReport] = attrs.Factory(dict)
    findings: list[Finding] = attrs.Factory(list)
    """Errors."""
    notes: list[Finding] = attrs.Factory(list)
    """Observations that are not errors."""
    legacy_release: str | None = None
    """The release that wrote the directory, if the next start has to migrate it."""
