"""The record of a program's run on the replicas."""

from __future__ import annotations

from collections import Counter
from typing import Literal

import attrs

from .program import Method, Outcome


@attrs.define
class Call:
    kind: Literal["schema", "migration", "command", "query"]
    method: Method
    number: int = 0
    outcome: Outcome = Outcome("", "")  # noqa: RUF009  # immutable
    """What the caller got."""
    runs: list[tuple[int, list[Outcome]]] = attrs.Factory(list)
    """For each time that a node ran the method, the outcomes of its statements."""
    index: int = 0
    time: float = 0.0
    shared_a_batch: bool = False


@attrs.frozen
class Contents:
    by_node: dict[int, dict[str, str]]


@attrs.define
class Record:
    schema: Outcome = Outcome("", "")  # noqa: RUF009  # immutable
    """The outcome of ``schema[1]``."""
    history: list[Call | Contents] = attrs.Factory(list)
    """In the order of the log."""
    failure: tuple[str, str] | None = None
    """Why the program did not finish: the kind of failure, and details."""
    counts: Counter[str] = attrs.Factory(Counter)
