"""Keeps custom storages working that were written against b8069af."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from .._types import Index
from ._configuration import Configuration
from ._outline import Outline

Terms = Outline
"""The former name of `Outline`, from before it held the configurations."""


class DeprecatedDurableMembers:
    """Former fields of `Durable`, which are now in its outline."""

    __slots__ = ()

    if TYPE_CHECKING:
        outline: Outline

    @property
    def terms(self) -> Outline:
        return self.outline

    @property
    def configurations(self) -> Sequence[tuple[Index, Configuration]]:
        return self.outline.configurations


def merge_outline(
    terms: Outline, configurations: Sequence[tuple[Index, Configuration]] | None
) -> Outline:
    """Combine the former arguments `terms` and `configurations` of `Durable`."""
    if configurations is None:
        return terms
    return Outline(terms.start, terms.runs, terms.last_index, configurations, terms.time)
