"""Counts batches, so that a simulation can show that its workload produces them."""

from __future__ import annotations

from collections import Counter
from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

from trioraft.replicated._results import encode_locked
from trioraft.sessions._session_table import SessionTable


def counting_batches(totals: Counter[str]) -> AbstractContextManager[object]:
    """Count each batch that any replica in this process applies while the block runs."""
    apply = SessionTable._apply_batch

    def count(*arguments: Any) -> Any:
        results = apply(*arguments)
        totals["batches applied"] += 1
        if encode_locked() in results.values():
            totals["batches that found their object locked"] += 1
        return results

    return patch.object(SessionTable, "_apply_batch", count)
