"""Large results that their callers may have yet to fetch.

An idle or dead caller never acknowledges its last results, so all groups of the process share one
limit, and the oldest results make room. They never decide whether a command is applied.
"""

from __future__ import annotations

import threading
import weakref
from collections import OrderedDict
from typing import Final

BYTES_MAX: Final = 256 << 20
"""The limit for all held results. One that is also cached takes memory only once."""


class HeldResults(dict[int, bytes]):
    """Those of one session, by sequence number. Any thread may evict one at any time."""

    __slots__ = ("__weakref__",)


class Budget:
    """Accounts for held results. Those of a discarded table count until they are evicted."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._oldest_first = OrderedDict[tuple[int, int], tuple[weakref.ref[HeldResults], int]]()
        self._bytes = 0

    def hold(self, held: HeldResults, sequence: int, result: bytes) -> bool:
        """Add a result. Return False if that would evict an earlier one of the same session."""
        key, size = (id(held), sequence), len(result)
        with self._lock:
            if sequence in held:
                return True
            self._drop(key)  # a discarded session may have had this `id`
            while self._bytes + size > BYTES_MAX:
                oldest = next(iter(self._oldest_first), None)
                if oldest is None or self._oldest_first[oldest][0]() is held:
                    return False
                self._drop(oldest)
            held[sequence], self._oldest_first[key] = result, (weakref.ref(held), size)
            self._bytes += size
            return True

    def release(self, held: HeldResults, *sequences: int) -> None:
        with self._lock:
            for sequence in sequences:
                self._drop((id(held), sequence))

    def _drop(self, key: tuple[int, int]) -> None:
        if (found := self._oldest_first.pop(key, None)) is not None:
            self._bytes -= found[1]
            if (held := found[0]()) is not None:
                del held[key[1]]


BUDGET: Final = Budget()
