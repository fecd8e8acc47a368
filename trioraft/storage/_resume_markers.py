"""The markers of the groups that a node opens first when it starts.

A marker is an empty file whose name is the group's id. It has no content that could be torn, and
any number of markers share one sync of their directory.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from typing import Final

from .._types import GroupId
from ._disk import Disk
from ._folder import translated

RESUME_DIRECTORY: Final = "resume.v1"
"""The name includes the format version, because the files have no content."""


async def read_markers(disk: Disk, base_dir: str) -> set[GroupId]:
    """Return the ids of the marked groups. Other files are ignored."""
    path = posixpath.join(base_dir, RESUME_DIRECTORY)
    names = await disk.list_directory(path)
    await disk.sync_directory(path)  # a killed process may have left markers that are not durable
    return {int(name) for name in names if name.isascii() and name.isdecimal()}


async def write_markers(disk: Disk, base_dir: str, changes: Mapping[GroupId, bool]) -> None:
    """Durably create (True) or remove (False) markers.

    Raises:
        StorageError: ``full``, ``io``. It is safe to retry.
    """
    path = posixpath.join(base_dir, RESUME_DIRECTORY)
    with translated(path):
        await disk.make_directory(path)
        for group_id, is_marked in changes.items():
            marker = posixpath.join(path, str(group_id))
            if is_marked:
                disk.close(await disk.open(marker, create=True))
            else:
                await disk.remove(marker)
        await disk.sync_directory(path)
