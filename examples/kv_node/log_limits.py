"""Log retention settings, and the resulting bound on the size of a data directory.

All settings are derived from two: the size of a log file, and the number of entries between
snapshots. The bound has three parts, which are checked separately:

- *Shared log*: the newest file, the one being cleaned, and two more that can fill up in the
  meantime. Each can overshoot by one batch, which is a quarter of its size.
- *Per-group segment files*: half a snapshot interval of entries for lagging followers, one interval
  until the next snapshot is due, and at most one more until it is complete. A segment file is
  deleted only when its last entry is compacted, which adds two log files if load is spread over the
  groups.
- *Snapshots*: three per group: the newest, one being streamed, and one being written. This part
  grows with the state.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import attrs

from trioraft import ConfigError, GroupConfig, StorageConfig

_LOG_FILES = 4
_SNAPSHOTS = 3
_SNAPSHOT_OVERHEAD = 4096
"""The size of a snapshot apart from its records: headers, manifest and membership."""
_KIB, _MIB = 1 << 10, 1 << 20


@attrs.frozen
class DirectorySize:
    """The sizes in bytes of the shared log, segment files (`at_rest`) and snapshots."""

    log: int = 0
    at_rest: int = 0
    snapshots: int = 0

    @property
    def total(self) -> int:
        return self.log + self.at_rest + self.snapshots

    def largest(self, other: DirectorySize) -> DirectorySize:
        """Return the larger size of each part."""
        return DirectorySize(
            max(self.log, other.log),
            max(self.at_rest, other.at_rest),
            max(self.snapshots, other.snapshots),
        )

    def beyond(self, bound: DirectorySize) -> list[str]:
        """Return a message for each part that exceeds its bound."""
        parts = zip(
            ("shared log", "segment files", "snapshots"),
            attrs.astuple(self),
            attrs.astuple(bound),
            strict=True,
        )
        return [
            f"{name}: {size} bytes, beyond the bound of {limit}"
            for name, size, limit in parts
            if size > limit
        ]


@attrs.frozen
class LogLimits:
    """The two base settings, and those derived from them."""

    log_file_size: int = StorageConfig().max_log_file_size
    snapshot_entries: int = GroupConfig().snapshot_entries

    @property
    def kept_entries(self) -> int:
        """The most entries that a group retains for a follower that is receiving a snapshot."""
        return self.snapshot_entries // 2

    @property
    def batch_bytes(self) -> int:
        """The batch size limit. Larger batches would make small log files overshoot too far."""
        return max(4 * _KIB, min(4 * _MIB, self.log_file_size // 4))

    def storage_config(self, base_dir: Path) -> StorageConfig:
        return StorageConfig(
            base_dir=str(base_dir),
            max_log_file_size=self.log_file_size,
            batch_bytes_max=self.batch_bytes,
        )

    def group_config(self) -> GroupConfig:
        return GroupConfig(
            snapshot_entries=self.snapshot_entries,
            keep_entries=self.snapshot_entries // 10,
            stream_hold_entries=self.kept_entries,
        )

    def arguments(self) -> tuple[str, ...]:
        """Return these settings as command-line options for a node."""
        return (
            "--log-file-size",
            str(self.log_file_size),
            "--snapshot-entries",
            str(self.snapshot_entries),
        )

    def bound(self, *, groups: int, entry_bytes: int, state_bytes: int) -> DirectorySize:
        """Return the size bound of a node's directory.

        Args:
            entry_bytes: the size of the largest log entry.
            state_bytes: the total size of one snapshot of each group.
        """
        entries = self.kept_entries + 2 * self.snapshot_entries
        return DirectorySize(
            log=_LOG_FILES * (self.log_file_size + self.batch_bytes),
            at_rest=groups * entries * entry_bytes + 2 * self.log_file_size,
            snapshots=_SNAPSHOTS * (state_bytes + groups * _SNAPSHOT_OVERHEAD),
        )


def add_limits(parser: argparse.ArgumentParser) -> None:
    """Add the log retention options."""
    limits = LogLimits()
    parser.add_argument(
        "--log-file-size",
        type=int,
        metavar="BYTES",
        default=limits.log_file_size,
        help="size at which a new log file is started (default %(default)s)",
    )
    parser.add_argument(
        "--snapshot-entries",
        type=int,
        metavar="N",
        default=limits.snapshot_entries,
        help=("entries between snapshots, which compact the log (default %(default)s)"),
    )


def read_limits(parser: argparse.ArgumentParser, given: argparse.Namespace) -> LogLimits:
    """Validate the log retention options. An invalid value exits with status 2."""
    limits = LogLimits(given.log_file_size, given.snapshot_entries)
    try:
        limits.storage_config(Path("checked"))
        limits.group_config()
    except ConfigError as error:
        parser.error(str(error))
    return limits
