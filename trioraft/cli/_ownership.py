"""Leaves what root writes in a data directory to the directory's owner, who runs the node.

The command stays root, because the owner may be unable to reach the directory by this path, or to
read the backup. Files are handed over afterwards, by descriptor, so that no link redirects that.
"""

from __future__ import annotations

import os
import re
import signal
import stat
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from .._errors import StorageError
from ._output import RefusedError, print_stderr

_STORAGE_NAME: Final = re.compile(
    r"(lock|node\.toml|wal|group-\d+|databases|set-aside|unfinished|\w+\.v\d+)(\..*tmp)?"
)
"""The top-level names of docs/disk.md. Others, such as ``lost+found``, are not ours to give."""


@contextmanager
def left_to_owners(directories: Iterable[str], *, like: str | None = None) -> Iterator[None]:
    """Hand over root's files in data directories when the block ends, however it does.

    Args:
        like: the directory whose owner gets a missing one, unless its parent belongs to a user.

    Raises:
        RefusedError: root would delete files through a link. Nothing was changed.
        StorageError: ``unwritable``.
    """
    if not hasattr(os, "geteuid") or os.geteuid() != 0:
        yield
        return
    with ExitStack() as signals, ExitStack() as stack:
        for directory in directories:
            path = Path(os.path.realpath(directory))
            with _reporting(path):
                found = next(each for each in (path, *path.parents) if each.exists())
                owner = found.stat()
                if found != path and not owner.st_uid and like is not None:
                    owner = Path(like).stat()
                if not owner.st_uid or not found.is_dir():
                    continue
                for name in path.relative_to(found).parts:
                    found /= name
                    found.mkdir(0o700)
                    stack.callback(_remove_if_empty, found)
                    _give(str(found), None, owner)
                    _sync(found.parent)
                _check_links(path, owner)
            stack.callback(_hand_over, path, owner)
        signals.enter_context(_before_fatal_signals(stack.close))
        yield


@contextmanager
def _reporting(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        text = (
            f"cannot leave its files to its owner ({error.strerror}): correct any of root's with"
            " `chown`, and run the command as that user"
        )
        raise StorageError("unwritable", str(path), text) from error


@contextmanager
def _before_fatal_signals(action: Callable[[], None]) -> Iterator[None]:
    """Run `action` before a signal ends the process without unwinding it."""

    def handle(number: int, _frame: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        try:
            action()
        finally:
            signal.raise_signal(number)

    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) == signal.SIG_DFL:
                    stack.callback(signal.signal, number, signal.signal(number, handle))
        yield


def _entries(path: Path) -> Iterator[tuple[Path, int]]:
    """Yield all that the storage has in a directory, each with a descriptor of its parent."""
    for parent, folders, files, descriptor in os.fwalk(path):
        if parent == str(path):
            for names in (folders, files):
                names[:] = filter(_STORAGE_NAME.fullmatch, names)
        for name in (*folders, *files):
            yield Path(parent, name), descriptor


def _check_links(path: Path, owner: os.stat_result) -> None:
    entries = [entry for entry, _ in _entries(path)]
    if is_emptied := path / "unfinished" / "new-directory" in entries:  # whatever it holds
        entries = [*path.rglob("*")]
    for entry in entries:
        is_followed = entry.is_symlink() and entry != path / "lock"
        if not is_followed or (target := Path(os.path.realpath(entry))).is_relative_to(path):
            continue
        if is_emptied:
            raise RefusedError(
                f"nothing was changed: {entry} is a link out of another user's directory, which"
                f" root does not follow. Run the command as the owner: sudo -u '#{owner.st_uid}'"
            )
        print_stderr(
            f"trioraft: warning: {entry} is a link, so new files in {target} will belong to root."
            f" Give them to user {owner.st_uid} with `chown` before you start the node"
        )


def _hand_over(path: Path, owner: os.stat_result) -> None:
    with _reporting(path):
        # Every writer creates this file. Without it, `node.toml` may be someone's configuration.
        if os.path.lexists(path / "lock"):
            for entry, parent in _entries(path):
                with suppress(FileNotFoundError):  # a running node may have removed it
                    _give(entry.name, parent, owner)


def _give(name: str, parent: int | None, owner: os.stat_result) -> None:
    if _is_ours(os.lstat(name, dir_fd=parent)):
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        try:
            if _is_ours(os.fstat(descriptor)):  # it may have been swapped
                os.fchown(descriptor, owner.st_uid, owner.st_gid)
        finally:
            os.close(descriptor)


def _is_ours(status: os.stat_result) -> bool:
    """A file with a second name may be a hard link to one outside the directory."""
    is_single = stat.S_ISREG(status.st_mode) and status.st_nlink == 1
    return status.st_uid == 0 and (is_single or stat.S_ISDIR(status.st_mode))


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _remove_if_empty(path: Path) -> None:
    with suppress(OSError):
        path.rmdir()
