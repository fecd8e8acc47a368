"""Limits how long the log reads of a node decode records before they yield to other tasks.

A busy leader appends entries in every pass of the event loop, so a read that yields often is slower
than the writes, and a lagging follower never catches up. A read that rarely yields delays
everything else. Concurrent reads therefore share one budget per pass.

Work is counted instead of timed, so that simulations repeat. Its unit is the cost of one byte,
about a nanosecond.
"""

from __future__ import annotations

from types import TracebackType
from typing import Final, Self

import attrs
import trio

RECORD_WORK: Final = 2 << 10
"""The cost of decoding a record, apart from its bytes."""

SHARED_WORK: Final = 4 << 20
"""What all reads together may do in one pass."""

READ_WORK_MIN: Final = 256 << 10
"""What one read may always do in a pass, however many there are."""

INLINE_READS_MAX: Final = 4
"""With more concurrent reads, all of them go through the disk threads. The limit on those keeps
thousands of reads from decoding in the same pass.
"""


@attrs.define(eq=False)
class ReadBudget:
    """The budget of one storage."""

    reads: int = 0
    """The number of reads that share it."""


@attrs.define(eq=False)
class ReadPacer:
    """One read's share of a budget. A context manager that spans the read."""

    _budget: ReadBudget = attrs.Factory(ReadBudget)
    _work: int = attrs.field(default=0, init=False)

    def __enter__(self) -> Self:
        self._budget.reads += 1
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._budget.reads -= 1

    @property
    def may_read_inline(self) -> bool:
        """Whether the read may use the page cache without a thread."""
        return self._budget.reads <= INLINE_READS_MAX

    async def admit(self, size: int, records: int = 0) -> None:
        """Account for reading or decoding `size` bytes. Yield first if the share is used up."""
        if self._work >= max(SHARED_WORK // max(self._budget.reads, 1), READ_WORK_MIN):
            self._work = 0
            await trio.lowlevel.checkpoint()
        self._work += size + records * RECORD_WORK
