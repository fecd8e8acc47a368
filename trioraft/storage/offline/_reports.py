"""The results of `inspect_directory`."""

from __future__ import annotations

from array import array
from collections.abc import Sequence

import attrs

from ..._types import EntryId, GroupId, GroupKey, Index, NodeId, Term
from ...core import Configuration
from ...wire import SnapshotManifest
from .._contract import NodeRecord, PeerRecord, RecoveredGroup


@attrs.frozen
class Finding:
    """Something that is wrong, or that is worth a note."""

    path: str
    offset: int | None
    text: str
    group_id: GroupId | None = None

    def __str__(self) -> str:
        position = "" if self.offset is None else f"at offset {self.offset}: "
        return f"{self.path}: {position}{self.text}"


@attrs.frozen
class LogFileReport:
    """One log file: of all groups, or only of `group_id`."""

    path: str
    size: int
    batches: int
    has_checkpoint: bool
    """Whether the file begins with everything that the files before it say. This is always true for
    the first file, because there is nothing before it.
    """
    torn_from: int | None
    """The offset at which the next start cuts off the end of the file. That part was never
    confirmed: it was being written when the process ended, or is zeros that were written ahead.
    None: the file ends with a whole batch.
    """
    group_id: GroupId | None = None


@attrs.frozen
class SnapshotReport:
    """The file of a snapshot."""

    at: EntryId
    path: str
    size: int
    manifest: SnapshotManifest | None
    """The manifest, if the snapshot was read and is whole."""


@attrs.frozen
class AtRestReport:
    """A file of entries at rest."""

    path: str
    size: int
    first: Index
    last: Index
    """`first` and `last` are the entries in the file that count; both are 0 if none does."""


@attrs.define(eq=False)
class GroupReport:
    """One group, or the tombstone of one."""

    found: RecoveredGroup
    """The group as a start would find it."""
    key: GroupKey | None
    log_bytes: int = 0
    """Bytes of the entries that count, as far as they are in log files."""
    at_rest: list[AtRestReport] = attrs.Factory(list)
    snapshots: list[SnapshotReport] = attrs.Factory(list)
    digests: array[int] = attrs.Factory(lambda: array("Q"))
    """After a deep inspection: a digest of each entry behind ``terms.start``; 0 if the entry could
    not be read.
    """
    is_damaged: bool = False
    """A start refuses the group, or something that it needs is damaged."""

    @property
    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        """The configuration in force where the log begins, and those behind it, each with its
        index.
        """
        record = self.found.record
        return self.found.durable.outline.configurations or (
            () if record is None else ((0, record.configuration),)
        )

    def configuration_at(self, index: Index) -> Configuration | None:
        """The configuration in force at an index; None if the log does not go back that far."""
        before = [configuration for first, configuration in self.configurations if first <= index]
        return before[-1] if before and index >= self.found.durable.outline.start.index else None

    @property
    def runs(self) -> Sequence[tuple[Index, Term]]:
        """The first index and the term of each run of entries that are in the log."""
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
    """The process that uses the directory, as far as the system shows it."""
    bytes_read: int = 0
    log_files: list[LogFileReport] = attrs.Factory(list)
    groups: dict[GroupId, GroupReport] = attrs.Factory(dict)
    findings: list[Finding] = attrs.Factory(list)
    """What is wrong."""
    notes: list[Finding] = attrs.Factory(list)
    """What is worth a note, but no damage."""
    legacy_release: str | None = None
    """The release that wrote the directory, if the next start has to migrate it."""
