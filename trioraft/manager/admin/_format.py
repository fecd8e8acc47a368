"""The types and the formatting that all status reports share. Nothing here reads a node's state."""

from __future__ import annotations

import math
from typing import Any, TypeAlias

import attrs

from ..._types import NodeId

Report: TypeAlias = dict[str, Any]


@attrs.frozen
class Problem:
    """One entry of a status report's problems or notes."""

    kind: str
    title: str
    text: str
    """The cause and the next step. `to_json` capitalizes and punctuates it."""
    is_failure: bool = False
    reported_by: tuple[NodeId, ...] = ()
    """The peers that have the problem. Empty if this node has found it."""

    def to_json(self, *, is_note: bool = False) -> Report:
        report: Report = {
            "kind": self.kind,
            "severity": "note" if is_note else "failure" if self.is_failure else "warning",
            "title": self.title,
            "text": sentence(self.text),
        }
        if self.reported_by:
            report["reported_by"] = list(self.reported_by)
        return report


def sentence(text: str) -> str:
    """Capitalize and punctuate a message."""
    return text[:1].upper() + text[1:] + ("" if text.endswith((".", "?")) else ".")


def counted(number: int, what: str) -> str:
    return f"{number:,} {what}" + ("" if number == 1 else "s")


def finite(seconds: float) -> float | None:
    return None if math.isinf(seconds) else round(seconds, 3)
