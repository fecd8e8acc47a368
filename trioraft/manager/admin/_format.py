"""The types and the formatting that all status reports share. Nothing here reads a node's state."""

from __future__ import annotations

import math
from typing import Any, NamedTuple, TypeAlias

Report: TypeAlias = dict[str, Any]


class Problem(NamedTuple):
    kind: str
    title: str
    text: str
    is_failure: bool = False


def sentence(text: str) -> str:
    """Capitalize and punctuate a message."""
    return text[:1].upper() + text[1:] + ("" if text.endswith((".", "?")) else ".")


def counted(number: int, what: str) -> str:
    return f"{number:,} {what}" + ("" if number == 1 else "s")


def finite(seconds: float) -> float | None:
    return None if math.isinf(seconds) else round(seconds, 3)
