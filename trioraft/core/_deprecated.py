"""Deprecated names that keep older custom storage implementations working."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from .._deprecation import deprecated
from .._types import Index
from ._configuration import Configuration
from ._outline import Outline

Terms = Outline
"""Deprecated alias of `Outline`."""


class DeprecatedDurableMembers:
    """Deprecated fields of `Durable`, forwarded to `Durable.outline`."""

    __slots__ = ()

    if TYPE_CHECKING:
        outline: Outline

    @property
    @deprecated("use `outline`")
    def terms(self) -> Outline:
        return self.outline

    @property
    @deprecated("use `outline.configurations`")
    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        return self.outline.configurations


def merge_outline(
    terms: Outline, configurations: Sequence[tuple[Index, Configuration]] | None
) -> Outline:
    """Build an outline from the deprecated `terms` and `configurations` arguments of `Durable`."""
    if configurations is None:
        return terms
    return Outline(terms.start, terms.runs, terms.last_index, configurations, terms.time)
