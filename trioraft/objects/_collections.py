"""Key checks and pagination for `Map`, `Set` and `Queue`, and the value types of `Map.watch`.

`Change` and `ChangesLostError` must stay in this module. If a command returns one, the logged
result names its class with the module, and that text must be equal in all releases.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Generic, NamedTuple, TypeVar

from .._errors import ConfigError, RaftError, check_whole, repr_of
from ..group import LocalGroup
from ..replicated import (
    Replicated,
    SortedDict,
    logical_size,
)

V = TypeVar("V")

PAGE_MAX: Final = 1000
"""The maximum number of keys or changes in a page, and of those scanned to fill it."""
PAGE_BYTES: Final = 1 << 20
"""The approximate maximum size of a page."""
_ENVELOPE_BYTES: Final = 4096
"""Bytes of a frame that are reserved for the envelope around a page."""
KEY_BYTES_MAX: Final = (8 << 20) - _ENVELOPE_BYTES
"""A page may hold a key twice, as an item and as the cursor, and must fit a default frame."""


def check_key_size(key: object) -> None:
    if type(key) is str and len(key) > KEY_BYTES_MAX // 4 and logical_size(key) > KEY_BYTES_MAX:
        raise ConfigError(
            f"a key is limited to {KEY_BYTES_MAX} bytes, but this one has {logical_size(key)}: use"
            " a hash of it as the key"
        )


class ChangesLostError(RaftError):
    """The requested changes are no longer retained. Read the map's version, read the keys again,
    and watch from that version.
    """


class Change(NamedTuple, Generic[V]):
    """A change of one key."""

    version: int
    """Pass this to `Map.watch` to resume after this change."""
    key: str
    value: V | None
    """None if the key was deleted or has expired."""


def check_key(key: object) -> None:
    """Validate a key.

    Raises:
        ConfigError: it is not a non-empty string.
    """
    if type(key) is not str or not key:
        raise ConfigError(f"a key is a text, and not empty; this one is {repr_of(key)}")


def page_bytes_max(machine: Replicated) -> int:
    """Return the size limit that makes a page of several items fit into one frame."""
    group, running = machine._trioraft.group, machine._trioraft.replica.running
    if running is not None and running.context is not None:
        return PAGE_BYTES - _ENVELOPE_BYTES  # a step must not depend on one replica's settings
    # A frame holds the largest entry of the group, and is never smaller than 1 MiB.
    frame = max(group.config.entry_bytes_max, 1 << 20) if isinstance(group, LocalGroup) else 8 << 20
    return frame - _ENVELOPE_BYTES


def take_page(
    machine: Replicated,
    items: SortedDict[str, V],
    prefix: str,
    after: str,
    limit: int,
    is_shown: Callable[[V], bool] = lambda _: True,
) -> tuple[list[tuple[str, V]], str | None]:
    """Return the first items after the key `after` that start with `prefix`, and the cursor for the
    next page, or None if there is none. Takes bounded time.

    Raises:
        ConfigError: `limit` is out of range.
    """
    check_whole("limit", limit, 1, PAGE_MAX)
    page: list[tuple[str, V]] = []
    size, size_max = 0, page_bytes_max(machine)
    for count, (key, value) in enumerate(items.items_from(max(prefix, after)), 1):
        if not key.startswith(prefix):
            break
        if key == after:
            continue
        item_size = logical_size((key, value)) if is_shown(value) else 0
        # Any key may become the cursor, which is sent with the page.
        if page and size + item_size + logical_size(key) > size_max:
            return page, page[-1][0]
        if item_size:
            page.append((key, value))
            size += item_size
        if len(page) == limit or size >= PAGE_BYTES or count > PAGE_MAX:
            return page, key
    return page, None
