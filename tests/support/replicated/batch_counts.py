"""Counts batches, so that a simulation can show that its workload produces them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from trioraft.group import _requests
from trioraft.replicated._results import encode_locked
from trioraft.sessions._session_table import SessionTable


@contextmanager
def counting_batches(totals: Counter[str]) -> Iterator[None]:
    """Count each batch that any replica in this process applies or splits while the block runs."""
    apply, split = SessionTable._apply_batch, _requests.split_batch

    def count(*arguments: Any) -> Any:
        results = apply(*arguments)
        totals["batches applied"] += 1
        if encode_locked() in results.values():
            totals["batches that found their object locked"] += 1
        return results

    def count_split(*arguments: Any) -> Any:
        totals["batches split"] += 1
        return split(*arguments)

    with (
        patch.object(SessionTable, "_apply_batch", count),
        patch.object(_requests, "split_batch", count_split),
    ):
        yield
