"""Interrupts statements from another thread."""

from __future__ import annotations

import math
import sqlite3
import time
import weakref
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from ._connection import Connection

_CHECK_STEPS: Final = 1_000_000
"""SQLite loses an interrupt that arrives just before a statement starts, so statements also poll
after this many instructions. The interval is long because each poll needs the GIL.
"""


class Interrupter:
    """Once set, it fails the running and all later statements of the connections it watches."""

    def __init__(self) -> None:
        self.is_set = False
        self.deadline = math.inf
        """When a long statement sets it, by `time.monotonic`."""
        # Replaced and never mutated, because another thread iterates over it.
        self._watched: tuple[weakref.ref[Connection], ...] = ()

    def watch(self, db: Connection) -> Connection:
        """Add a connection, and return it."""
        db.interrupter = self
        db.set_progress_handler(self._poll, _CHECK_STEPS)
        self._watched = (*(each for each in self._watched if each() is not None), weakref.ref(db))
        return db

    def set(self) -> None:
        """Interrupt. May be called from any thread, and does not block."""
        if self.is_set:
            return
        self.is_set = True
        for reference in self._watched:
            if (db := reference()) is not None:
                db.interrupt_if_open()

    def check(self) -> None:
        """Raise what an interrupted statement raises, if this is set.

        Call it before a result is used. A virtual table, a callback or a method body may have
        turned the interrupt into another error, or hidden it.
        """
        if self.is_set:
            error = sqlite3.OperationalError("interrupted")
            error.sqlite_errorcode = sqlite3.SQLITE_INTERRUPT
            raise error

    def _poll(self) -> bool:
        if time.monotonic() > self.deadline:
            self.is_set = True
        return self.is_set
