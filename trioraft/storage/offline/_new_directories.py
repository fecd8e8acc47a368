"""Creates the directories of new nodes, all or nothing, for a restore or for nodes that will join.

Each directory has a marker file, ``unfinished/new-directory``, which prevents a node from starting.
It reads ``begun`` while any directory is being filled. When all are complete, each marker is
changed to ``filled``, and then the markers are removed. So after an interruption, the next call
either restarts or finishes the work, consistently for all directories.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import (
    Awaitable,
    Callable,
    Sequence,
)
from typing import Final, TypeVar

from ..._errors import StorageError
from ..._paths import StrPath
from .._disk import Disk
from .._node_directory import NODE_FILE_NAME, UNFINISHED, lock_directory
from ._rebuild import (
    clear_unfinished,
)

PathT = TypeVar("PathT", bound=StrPath)

MARKER: Final = "new-directory"
_BEGUN: Final = "begun: "
_FILLED: Final = "filled: "
_FOREIGN_NAMES: Final = frozenset({"lock", "lost+found", UNFINISHED})
"""Names that may be present in a directory that counts as empty."""


async def make_directories(
    disk: Disk, purpose: str, base_dirs: Sequence[PathT], fill: Callable[[PathT], Awaitable[None]]
) -> None:
    """Create the directories of new nodes. No node can start in any of them until all are complete.

    Args:
        purpose: a one-line description. An interrupted call is finished by a call with the same
            purpose.
        fill: populates one of `base_dirs`. It is not called if an interrupted call had already
            filled all of them.

    Raises:
        StorageError: ``foreign``: a directory is in use or not empty, and nothing was changed;
            ``locked``, ``full``, ``unwritable``; or an error from `fill`.
    """
    filled = f"{_FILLED}{purpose}"
    given: Sequence[StrPath] = base_dirs
    paths = [os.fspath(base_dir) for base_dir in given]
    markers = [await _read_marker(disk, path) for path in paths]
    if filled not in markers:
        for path, marker in zip(paths, markers, strict=True):
            await _check_new(disk, path, marker)
        for path in paths:
            await _begin(disk, path, f"{_BEGUN}{purpose}")
        for base_dir in base_dirs:
            await fill(base_dir)
        for path in paths:
            await _write_marker(disk, path, filled)
    for path in paths:
        await clear_unfinished(disk, path)


async def _read_marker(disk: Disk, base_dir: str) -> str:
    """Return the contents of a directory's marker, or "" if it has none."""
    try:
        data = await disk.read_file(posixpath.join(base_dir, UNFINISHED, MARKER))
    except (FileNotFoundError, NotADirectoryError):
        return ""
    return data.decode(errors="replace").strip()


async def _check_new(disk: Disk, base_dir: str, marker: str) -> None:
    try:
        names = await disk.list_directory(base_dir)
    except FileNotFoundError:
        return
    except NotADirectoryError:
        raise StorageError("foreign", base_dir, "this is a file: specify a new directory") from None
    if marker.startswith(_FILLED):
        what = (
            f"it is complete, and was created for another purpose ({marker.removeprefix(_FILLED)})"
        )
    elif marker or _FOREIGN_NAMES.issuperset(names):
        return
    else:
        what = "this is the directory of a node" if NODE_FILE_NAME in names else "it is not empty"
    text = f"{what}: specify a new directory, or move this one away first; nothing was changed"
    raise StorageError("foreign", base_dir, text)


async def _begin(disk: Disk, base_dir: str, marker: str) -> None:
    """Write a directory's marker, and remove what an interrupted call left in it."""
    lock = await lock_directory(disk, base_dir)
    try:
        await _check_new(
            disk, base_dir, await _read_marker(disk, base_dir)
        )  # recheck under the lock
        await _write_marker(disk, base_dir, marker)
        for name in await disk.list_directory(base_dir):
            if name not in _FOREIGN_NAMES:
                await _remove_tree(disk, posixpath.join(base_dir, name))
        await disk.sync_directory(base_dir)
    finally:
        disk.close(lock)


async def _write_marker(disk: Disk, base_dir: str, marker: str) -> None:
    path = posixpath.join(base_dir, UNFINISHED)
    await disk.make_directory(path)
    disk.close(await disk.replace_file(posixpath.join(path, MARKER), f"{marker}\n".encode()))


async def _remove_tree(disk: Disk, path: str) -> None:
    try:
        names = await disk.list_directory(path)
    except NotADirectoryError:
        await disk.remove(path)
        return
    for name in names:
        await _remove_tree(disk, posixpath.join(path, name))
    await disk.remove_directory(path)
