"""The record of all writes and their outcomes, which the audit checks the replicas against.

Every write uses a unique key, so it can be checked individually. The ledger takes about 300 bytes
per write.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator

import attrs

VALUE_BYTES = 64
ENTRY_BYTES_MAX = 176
"""The size of a write in the log: record and session headers, call, key and value."""
ROW_BYTES_MAX = 128
"""The size of a write in a snapshot: key, value, version and index."""


class Outcome(enum.Enum):
    """The outcome of a write, as its client knows it."""

    UNKNOWN = "unknown"
    """In flight, or sent without a conclusive response. The write may or may not be applied."""
    ACKNOWLEDGED = "acknowledged"
    """The write must be applied exactly once on every replica."""
    REJECTED = "refused"
    """The write was rejected or never sent, so it must not be applied."""


@attrs.define
class Write:
    """One request of one client."""

    group_id: int
    key: str
    outcome: Outcome = Outcome.UNKNOWN
    index: int | None = None
    """The log index that the response reported."""

    @property
    def value(self) -> str:
        """The value to write. It is derived from the key to save memory."""
        return f"value of {self.key}".ljust(VALUE_BYTES, ".")


class Ledger:
    """All writes of one run."""

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self._writes: dict[str, Write] = {}
        self.acknowledged = 0
        self.rejected = 0

    def __iter__(self) -> Iterator[Write]:
        return iter(self._writes.values())

    def get(self, key: str) -> Write | None:
        """Return the write with that key."""
        return self._writes.get(key)

    @property
    def unknown(self) -> int:
        """The number of writes with an unknown outcome."""
        return len(self._writes) - self.acknowledged - self.rejected

    def is_ours(self, key: str) -> bool:
        """Return whether a key belongs to this run."""
        return key.startswith(f"{self.run_id}-")

    def open(self, group_id: int, client: int) -> Write:
        """Record a write with a new unique key. Call this *before* sending it."""
        write = Write(group_id, f"{self.run_id}-c{client}-{len(self._writes) + 1}")
        self._writes[write.key] = write
        return write

    def acknowledge(self, write: Write, index: int) -> None:
        """Record that the write was acknowledged."""
        write.outcome, write.index = Outcome.ACKNOWLEDGED, index
        self.acknowledged += 1

    def reject(self, write: Write) -> None:
        """Record that the write was rejected, or could not be sent."""
        write.outcome = Outcome.REJECTED
        self.rejected += 1
