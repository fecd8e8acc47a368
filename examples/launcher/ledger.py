"""The writes of the clients, and the answers that they got: the other side of the audit.

Every write has a key of its own that is never written again, so the audit can compare the contents
of the replicas write by write. The ledger keeps all writes, about 300 bytes each.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator

import attrs

VALUE_BYTES = 64
ENTRY_BYTES_MAX = 176
"""The size of a write in the log: headers of record and session, call, key and value."""
ROW_BYTES_MAX = 128
"""The size of a write in a snapshot: key, value, version and position."""


class Outcome(enum.Enum):
    """The outcome of a write, as its client knows it."""

    UNKNOWN = "unknown"
    """The write was sent, and there was no answer, or an answer that the outcome is not known. The
    write may be there or not. Writes that are still under way count here too.
    """
    ACKNOWLEDGED = "acknowledged"
    """The write must be there, once, on every replica, for ever."""
    REFUSED = "refused"
    """The answer said that nothing was done: the write must not be there."""


@attrs.define
class Write:
    """One request of one client."""

    group_id: int
    key: str
    outcome: Outcome = Outcome.UNKNOWN
    index: int | None = None
    """The index of its entry in the log, according to the answer."""

    @property
    def value(self) -> str:
        """The value to write. It is a function of the key, so that it needs no memory here."""
        return f"value of {self.key}".ljust(VALUE_BYTES, ".")


class Ledger:
    """All writes of one run."""

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        self._writes: dict[str, Write] = {}
        self.acknowledged = 0
        self.refused = 0

    def __iter__(self) -> Iterator[Write]:
        return iter(self._writes.values())

    def get(self, key: str) -> Write | None:
        """Return the write with that key."""
        return self._writes.get(key)

    @property
    def unknown(self) -> int:
        """Return the writes whose outcome no answer has told."""
        return len(self._writes) - self.acknowledged - self.refused

    def is_ours(self, key: str) -> bool:
        """Return whether a key can only come from this run."""
        return key.startswith(f"{self.run_id}-")

    def open(self, group_id: int, client: int) -> Write:
        """Note a write *before* it is sent, with a key that no other write has or will have."""
        write = Write(group_id, f"{self.run_id}-c{client}-{len(self._writes) + 1}")
        self._writes[write.key] = write
        return write

    def acknowledge(self, write: Write, index: int) -> None:
        """Note that the client was told that the write is there."""
        write.outcome, write.index = Outcome.ACKNOWLEDGED, index
        self.acknowledged += 1

    def refuse(self, write: Write) -> None:
        """Note that the client was told that nothing was done, or that no node was there to ask."""
        write.outcome = Outcome.REFUSED
        self.refused += 1
