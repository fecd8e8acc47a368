"""`Set`: a replicated, sorted set of strings."""

from __future__ import annotations

from typing import ClassVar

from .._errors import ConfigError
from ..replicated import (
    SortedDict,
    checked,
    command,
    query,
)
from ._collections import (
    check_key,
    check_key_size,
    take_page,
)
from ._quota import WithQuota, check_room


class Set(WithQuota):
    """A sorted set of non-empty strings.

    .. code-block:: python

        online = await cluster.create_group("online", Set)
        await online.add("ada")
    """

    declared_errors: ClassVar[tuple[type[Exception], ...]] = (ConfigError,)
    _trioraft_counted = ("_items",)

    def __init__(self) -> None:
        self._items: SortedDict[str, None] = SortedDict()

    @checked(item=check_key_size)
    @command
    def add(self, item: str) -> bool:
        """Add an item. Return False if it was already present.

        Raises:
            QuotaExceededError: the set would exceed its quota.
        """
        check_key(item)
        check_room(self, self._items, item, None)
        is_new = item not in self._items
        self._items[item] = None
        return is_new

    @command
    def discard(self, item: str) -> bool:
        """Remove an item. Return False if it was not present."""
        check_key(item)
        is_there = item in self._items
        if is_there:
            del self._items[item]
        return is_there

    @query
    def contains(self, item: str) -> bool:
        """Return whether an item is in the set."""
        check_key(item)
        return item in self._items

    @query
    def count(self) -> int:
        """Return the number of items."""
        return len(self._items)

    @query
    def scan(
        self, prefix: str = "", after: str = "", limit: int = 100
    ) -> tuple[list[str], str | None]:
        """Return a page of items, and the cursor for the next page; see `Map.scan`."""
        page, end = take_page(self, self._items, prefix, after, limit)
        return [item for item, _ in page], end
