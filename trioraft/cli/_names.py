"""Resolves group names for the commands that must work without a leader.

Names are state of the group directory, so the offline commands replay its snapshot and log.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import count, takewhile
from typing import Final

import trio

from .._errors import GroupNotFoundError, RaftError
from .._types import NOTHING, GroupId
from ..manager import DIRECTORY, StoredDirectory
from ..storage import DirectoryReport, inspect_directory
from ..wire import SnapshotBytesError
from ._arguments import loose_id
from ._output import listed, progress

_NAMES_SHOWN: Final = 20


def has_name(groups: Iterable[GroupId | str]) -> bool:
    return any(isinstance(group, str) for group in groups)


def ids_of(
    groups: Iterable[GroupId | str], names: Mapping[str, GroupId] | None, where: str
) -> list[GroupId]:
    """Replace names by ids.

    Args:
        names: None if the group directory is missing or unreadable.

    Raises:
        GroupNotFoundError: a name is unknown.
    """
    known = {"directory": DIRECTORY, **(names or {})}
    groups = [
        number if isinstance(g, str) and g not in known and (number := loose_id(g)) else g
        for g in groups
    ]
    for group in groups:
        if isinstance(group, str) and group not in known:
            if names is None:
                raise GroupNotFoundError(
                    f"cannot look up the name {group!r}: there is no intact group directory in"
                    f" {where}. Give the group's id"
                )
            raise GroupNotFoundError(f"there is no group {group!r} in {where}: {_choices(known)}")
    return [known[group] if isinstance(group, str) else group for group in groups]


def _choices(names: Collection[str]) -> str:
    more = [f"{len(names) - _NAMES_SHOWN:,} more"] * (len(names) > _NAMES_SHOWN)
    return f"the names are {listed([*sorted(names)[:_NAMES_SHOWN], *more])}"


async def inspect_with_names(path: str) -> tuple[DirectoryReport, StoredDirectory | None]:
    """Verify a data directory completely, and replay its group directory if that is intact."""
    report = await inspect_directory(path, deep=True, progress=progress, keep=DIRECTORY)
    found = report.groups.get(DIRECTORY)
    if found is None or found.is_damaged or found.entries is None:
        return report, None
    durable, kept = found.found.durable, found.entries
    entries = [kept[at] for at in takewhile(kept.__contains__, count(durable.snapshot.index + 1))]
    snapshot = b""
    for file in found.snapshots:
        if file.at == durable.snapshot:
            with suppress(OSError):  # a running node may have replaced it
                snapshot = await trio.Path(file.path).read_bytes()
    if snapshot or (entries and durable.snapshot == NOTHING):
        with suppress(SnapshotBytesError, RaftError):
            return report, StoredDirectory(snapshot, entries)
    return report, None


def newest_names(
    inspected: Iterable[tuple[DirectoryReport, StoredDirectory | None]],
) -> dict[GroupId, str] | None:
    """Return the names in the most up-to-date group directory, or None if none is intact."""
    found = {
        (group.key, group.found.durable.outline.last): stored.listing.names
        for report, stored in inspected
        if stored is not None and (group := report.groups[DIRECTORY]).key is not None
    }
    return found[max(found)] if found else None


def ids_by_names(
    groups: Iterable[GroupId | str], names: Mapping[GroupId, str] | None, where: str
) -> list[GroupId]:
    """Like `ids_of`, for names by id."""
    return ids_of(groups, None if names is None else {names[each]: each for each in names}, where)


async def ids_in_directories(
    groups: Sequence[GroupId | str], directories: Sequence[str]
) -> list[GroupId]:
    """Resolve names with the most up-to-date group directory in these data directories."""
    inspected = [await inspect_with_names(path) for path in directories if has_name(groups)]
    return ids_by_names(groups, newest_names(inspected), listed(directories))
