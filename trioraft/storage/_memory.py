"""`MemoryStorage`, for tests and examples, and the simulated disk that it runs on.

`MemoryStorage` is the real `WalStorage` on a simulated disk, so tests exercise production code. Its
disk fails only on request. `MemoryStorage.restart` simulates a power failure, and returns the
storage for the next process.

`SimulatedDisk` models a physical disk in memory, with faults controlled by named options and one
seed. Each simulated process accesses it through a `SimulatedMount`.

`SimulatedDisk.crash` simulates a power failure. It first disables all mounts, so the dead process's
cleanup code has no effect. Then it decides what survives:

* Each 512-byte sector of an unsynced write is kept or lost independently. A lost sector reads as
  zeros or as its previous contents.
* A file may be truncated at any byte after its last synced end.
* Each unsynced directory change (create, rename, remove) is kept or lost, whether or not the file's
  contents were synced.

The disk uses no threads and takes time only in `trio.sleep`, so it works with an autojumping mock
clock.
"""

from __future__ import annotations

import copy
import errno
import os
import posixpath
import random
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Literal, NoReturn, TypeAlias

import attrs
import trio

from .._errors import StorageError
from .._paths import StrPath
from ..observe import Observable
from ._contract import MIB, StorageConfig
from ._disk import NO_SPACE, TEMPORARY_SUFFIX, DiskFile, NoSpaceError
from ._wal import WalStorage

SECTOR = 512

Keep: TypeAlias = Literal["all", "none", "random"] | int
"""Which unsynced changes survive a crash. An integer keeps only the change with that 0-based index.
"""


class _Survivors:
    """Decides, for each unsynced change in turn, whether it survives a crash."""

    def __init__(self, keep: Keep, rng: random.Random) -> None:
        self.keep, self.rng = keep, rng
        self.count = 0
        """The number of changes so far."""

    def take(self, chance: float = 0.5) -> bool:
        """Return whether the next change survives. `chance` is the probability in random mode."""
        self.count += 1
        if self.keep == "random":
            return self.rng.random() < chance
        return self.keep == "all" or self.keep == self.count - 1


@attrs.frozen
class DiskCall:
    """One step of a disk operation, as passed to a hook. An append that syncs has two steps:
    ``write`` and ``sync``.
    """

    number: int
    """Steps are numbered from 1 over the life of the disk."""
    verb: str
    path: str


Hook: TypeAlias = Callable[[DiskCall], Awaitable[None]]
"""Called before each step. A hook may raise `OSError` (the step fails), sleep (the step stalls), or
crash the disk.
"""


@attrs.define(eq=False)
class _File:
    data: bytearray = attrs.Factory(bytearray)
    """The content that reads return."""
    durable: bytearray = attrs.Factory(bytearray)
    """The content that certainly survives a crash."""
    pending: list[tuple[int, bytes | None]] = attrs.Factory(list)
    """The changes since the last sync: (offset, data) for a write, (size, None) for a truncation.
    """

    def write(self, offset: int, data: bytes) -> None:
        _put(self.data, offset, data)
        self.pending.append((offset, data))

    def cut(self, size: int) -> None:
        _cut(self.data, size)
        self.pending.append((size, None))

    def sync(self) -> None:
        for offset, data in self.pending:
            _cut(self.durable, offset) if data is None else _put(self.durable, offset, data)
        self.pending.clear()

    def settle(self, survivors: _Survivors) -> None:
        """Decide which of the pending changes reached the physical disk."""
        rng, floor, is_grown = survivors.rng, len(self.durable), False
        chance = rng.choice((0.1, 0.5, 0.9))
        for offset, data in self.pending:
            if data is None:
                if survivors.take(chance):
                    _cut(self.durable, offset)
                    floor = min(floor, offset)
                continue
            is_grown = True
            for start, piece in _sectors(offset, data):
                if survivors.take(chance):
                    _put(self.durable, start, piece)
        self.pending.clear()
        if not is_grown or survivors.keep != "random":
            return
        # The length of a file is separate metadata: it may have been written with the data, without
        # the data, or only in part.
        length = rng.choice(
            (
                len(self.durable),
                max(len(self.data), len(self.durable)),
                rng.randint(floor, max(floor, len(self.durable))),
            )
        )
        self.durable.extend(bytes(max(0, length - len(self.durable))))
        _cut(self.durable, length)


@attrs.define(eq=False)
class _Directory:
    entries: dict[str, _File | _Directory] = attrs.Factory(dict)
    durable: dict[str, _File | _Directory] = attrs.Factory(dict)
    pending: list[dict[str, _File | _Directory | None]] = attrs.Factory(list)
    """The changes since the last sync. Each is atomic; a rename changes two entries at once."""

    def change(self, changes: dict[str, _File | _Directory | None]) -> None:
        _assign(self.entries, changes)
        self.pending.append(changes)

    def sync(self) -> None:
        for changes in self.pending:
            _assign(self.durable, changes)
        self.pending.clear()

    def crash(self, survivors: _Survivors) -> None:
        for changes in self.pending:
            if survivors.take():
                _assign(self.durable, changes)
        self.pending.clear()
        self.entries = dict(self.durable)
        for name in sorted(self.entries):
            node = self.entries[name]
            if isinstance(node, _Directory):
                node.crash(survivors)
            else:
                node.settle(survivors)
                node.data = bytearray(node.durable)


class SimulatedDisk:
    """An in-memory model of a physical disk, with fault injection.

    Args:
        rng: decides what survives a crash, and how much of a failing write is written.
        capacity: the total size of all files in bytes. A write beyond it is partial and fails with
            ENOSPC. May be changed at any time.
        write_seconds: the duration of a write.
        sync_seconds: the duration of a sync.
        lying: syncs have no effect, as on a drive that ignores them. Use this to check that a test
            can fail.
        dead_calls: whether calls from a crashed process block until cancelled, or raise EIO.
    """

    def __init__(
        self,
        rng: random.Random,
        *,
        capacity: int | None = None,
        write_seconds: float = 0.0,
        sync_seconds: float = 0.0,
        lying: bool = False,
        dead_calls: Literal["block", "raise"] = "block",
    ) -> None:
        self.rng = rng
        self.capacity = capacity
        self.write_seconds, self.sync_seconds = write_seconds, sync_seconds
        self.lying = lying
        self.dead_calls = dead_calls
        self.hook: Hook | None = None
        self.failing_syncs = 0
        """The number of upcoming syncs that fail with EIO. The data of a failed sync may be lost,
        even if a later sync succeeds.
        """
        self.calls: Counter[str] = Counter()
        """Steps so far, by verb."""
        self._number = 0
        self._root = _Directory()
        self._mounts: list[SimulatedMount] = []

    def mount(self) -> SimulatedMount:
        """Mount the disk for one process."""
        mount = SimulatedMount(self)
        self._mounts.append(mount)
        return mount

    def crash(self, keep: Keep = "random") -> int:
        """Simulate a power failure: disable all mounts, and keep the unsynced changes that `keep`
        selects. Return the number of unsynced changes (written sectors and directory changes).
        """
        self.kill()
        survivors = _Survivors(keep, self.rng)
        self._root.crash(survivors)
        return survivors.count

    def kill(self) -> None:
        """Simulate a killed process: disable all mounts and release their locks, but keep unsynced
        data.
        """
        for mount in self._mounts:
            mount.dead = True
        self._mounts.clear()

    def fork(self, rng: random.Random) -> SimulatedDisk:
        """Return a copy of the disk, including unsynced changes, but without mounts, faults or
        delays.
        """
        twin = SimulatedDisk(rng)
        twin._root = copy.deepcopy(self._root)
        return twin

    def contents(self, path: StrPath) -> bytes:
        """Return the current contents of a file."""
        path = os.fspath(path)
        return bytes(self._file(path).data)

    def overwrite(self, path: StrPath, data: bytes) -> None:
        """Durably replace a file, bypassing all mounts, to simulate bit rot or an operator."""
        path = os.fspath(path)
        directory, name = self._parent(path)
        file = _File(bytearray(data), bytearray(data))
        directory.entries[name] = directory.durable[name] = file

    def delete(self, path: StrPath) -> None:
        """Durably remove a file, bypassing all mounts."""
        path = os.fspath(path)
        directory, name = self._parent(path)
        directory.entries.pop(name, None)
        directory.durable.pop(name, None)

    def names(self, path: StrPath) -> list[str]:
        """The names in a directory, sorted."""
        path = os.fspath(path)
        return sorted(self._directory(path).entries)

    # -- for mounts --------------------------------------------------------------------------------

    async def _step(self, verb: str, path: str) -> None:
        self._number += 1
        self.calls[verb] += 1
        if self.hook is not None:
            await self.hook(DiskCall(self._number, verb, path))
        await trio.lowlevel.checkpoint()

    def _used(self, directory: _Directory | None = None) -> int:
        nodes = (directory or self._root).entries.values()
        return sum(
            self._used(node) if isinstance(node, _Directory) else len(node.data) for node in nodes
        )

    def _directory(self, path: str) -> _Directory:
        node: _File | _Directory = self._root
        for part in [part for part in posixpath.normpath(path).split("/") if part not in ("", ".")]:
            if not isinstance(node, _Directory):
                raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
            if part not in node.entries:
                raise FileNotFoundError(errno.ENOENT, "no such directory", path)
            node = node.entries[part]
        if not isinstance(node, _Directory):
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
        return node

    def _parent(self, path: str) -> tuple[_Directory, str]:
        parent, name = posixpath.split(posixpath.normpath(path))
        return self._directory(parent), name

    def _file(self, path: str) -> _File:
        directory, name = self._parent(path)
        node = directory.entries.get(name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        if isinstance(node, _Directory):
            raise IsADirectoryError(errno.EISDIR, "is a directory", path)
        return node


class SimulatedMount:
    """One process's view of a `SimulatedDisk`: a `Disk`."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk
        self.dead = False
        self._locks: set[str] = set()

    def abandoning(self) -> SimulatedMount:
        return self

    async def for_log(self, directory: StrPath, *, sync_on_write: bool = False) -> SimulatedMount:
        return self

    def leave(self) -> None:
        pass

    @property
    def sync_method(self) -> str:
        return "simulated"

    async def make_directory(self, path: StrPath) -> None:
        path = os.fspath(path)
        await self._step("mkdir", path)
        directory = self._disk._root
        for part in [part for part in posixpath.normpath(path).split("/") if part not in ("", ".")]:
            child = directory.entries.get(part)
            if isinstance(child, _File):
                raise FileExistsError(errno.EEXIST, "a file is in the way", path)
            if child is None:
                directory.change({part: (child := _Directory())})
            directory.sync()
            directory = child

    async def list_directory(self, path: StrPath) -> list[str]:
        path = os.fspath(path)
        await self._step("list", path)
        return sorted(self._disk._directory(path).entries)

    async def read_file(
        self, path: StrPath, *, offset: int = 0, size: int | None = None, settle: bool = False
    ) -> bytes:
        path = os.fspath(path)
        await self._step("read", path)
        file = self._disk._file(path)
        if settle:
            await self._sync(path, file)
            file.data = bytearray(file.durable)
        return bytes(file.data[offset : None if size is None else offset + size])

    async def open(self, path: StrPath, *, create: bool = False) -> DiskFile:
        path = os.fspath(path)
        await self._step("create" if create else "open", path)
        if not create:
            return DiskFile(path, self._disk._file(path))
        directory, name = self._disk._parent(path)
        file = _File()
        directory.change({name: file})
        return DiskFile(path, file)

    async def size(self, file: DiskFile) -> int:
        await self._step("size", file.path)
        return len(file.handle.data)

    async def read(self, file: DiskFile, offset: int, size: int) -> bytes:
        await self._step("read", file.path)
        return bytes(file.handle.data[offset : offset + size])

    def read_at_once(self, file: DiskFile, offset: int, size: int) -> bytes | None:
        if self.dead or self._disk.hook is not None:
            return None  # let `read` run the hook or report the failure
        data = bytes(file.handle.data[offset : offset + size])
        return data if len(data) == size else None

    def write_at_once(self, file: DiskFile, offset: int, data: bytes) -> bool:
        if self.dead or self._disk.hook is not None or self._disk.capacity is not None:
            return False  # let `append` run the hook or report the failure
        file.handle.write(offset, data)
        return True

    async def append(
        self, file: DiskFile, offset: int, data: bytes | bytearray, *, sync: bool
    ) -> None:
        await self._write(file, offset, bytes(data))
        if sync:
            await self._sync(file.path, file.handle)
        if self._disk._file(file.path) is not file.handle:
            raise OSError(errno.ESTALE, "the file was replaced by another one")

    async def sync(self, file: DiskFile) -> None:
        await self._sync(file.path, file.handle)

    async def truncate(self, file: DiskFile, size: int) -> None:
        await self._step("truncate", file.path)
        file.handle.cut(size)
        await self._sync(file.path, file.handle)

    async def replace_file(self, path: StrPath, data: bytes) -> DiskFile:
        path = os.fspath(path)
        file = await self.open(path + TEMPORARY_SUFFIX, create=True)
        await self.append(file, 0, data, sync=True)
        await self.rename(path + TEMPORARY_SUFFIX, path)
        await self.sync_directory(posixpath.dirname(path))
        return DiskFile(path, file.handle)

    async def rename(self, source: StrPath, target: StrPath) -> None:
        source, target = os.fspath(source), os.fspath(target)
        await self._step("rename", target)
        file = self._disk._file(source)
        (directory, old), (other, new) = self._disk._parent(source), self._disk._parent(target)
        if directory is not other:
            raise OSError(errno.EXDEV, "rename across directories is not simulated", target)
        directory.change({old: None, new: file})

    async def remove(self, path: StrPath) -> None:
        path = os.fspath(path)
        await self._step("remove", path)
        directory, name = self._disk._parent(path)
        if name in directory.entries:
            directory.change({name: None})

    async def remove_directory(self, path: StrPath) -> None:
        path = os.fspath(path)
        await self._step("rmdir", path)
        try:
            parent, name = self._disk._parent(path)
        except FileNotFoundError:
            return
        found = parent.entries.get(name)
        if found is None:
            return
        if not isinstance(found, _Directory):
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
        if found.entries:
            raise OSError(errno.ENOTEMPTY, "the directory is not empty", path)
        parent.change({name: None})

    async def sync_directory(self, path: StrPath) -> None:
        path = os.fspath(path)
        await self._step("sync_directory", path)
        if not self._disk.lying:
            self._disk._directory(path).sync()

    async def lock(self, path: StrPath) -> DiskFile:
        path = os.fspath(path)
        await self._step("lock", path)
        if any(path in mount._locks for mount in self._disk._mounts):
            raise BlockingIOError(errno.EWOULDBLOCK, "held by another process")
        self._locks.add(path)
        return DiskFile(path, None)

    def close(self, file: DiskFile) -> None:
        self._locks.discard(file.path)

    # -- the steps ---------------------------------------------------------------------------------

    async def _step(self, verb: str, path: str, *, seconds: float = 0.0) -> None:
        await self._check_alive()
        try:
            await self._disk._step(verb, path)
            if seconds:
                await trio.sleep(seconds)
        except OSError as error:
            await self._check_alive()
            if error.errno in NO_SPACE and verb in ("create", "rename", "mkdir", "write"):
                raise NoSpaceError(error.errno, error.strerror) from None
            raise
        await self._check_alive()

    async def _write(self, file: DiskFile, offset: int, data: bytes) -> None:
        node: _File = file.handle
        try:
            await self._step("write", file.path)
        except NoSpaceError:
            node.write(offset, data[: self._disk.rng.randrange(len(data) + 1)])
            raise
        if self._disk.capacity is not None:
            growth = max(0, offset + len(data) - len(node.data))
            room = max(0, self._disk.capacity - self._disk._used())
            if growth > room:
                node.write(offset, data[: len(data) - growth + room])
                raise NoSpaceError(errno.ENOSPC, "no space left on the simulated disk")
        # Write before sleeping, so that a crash during the write may keep any part of it.
        node.write(offset, data)
        if self._disk.write_seconds:
            await trio.sleep(self._disk.write_seconds)
            await self._check_alive()

    async def _sync(self, path: str, file: _File) -> None:
        try:
            await self._step("sync", path, seconds=self._disk.sync_seconds)
            if self._disk.failing_syncs:
                self._disk.failing_syncs -= 1
                raise OSError(errno.EIO, "simulated sync failure")
        except OSError:
            # Like Linux, mark the pages clean whether or not they were written, so that no later
            # sync writes them.
            if not self.dead:
                file.settle(_Survivors("random", self._disk.rng))
            raise
        if not self._disk.lying:
            file.sync()

    async def _check_alive(self) -> None:
        if self.dead:
            await self._be_dead()

    async def _be_dead(self) -> NoReturn:
        if self._disk.dead_calls == "raise":
            await trio.lowlevel.checkpoint()
            raise OSError(errno.EIO, "this process is dead")
        await trio.sleep_forever()


def _assign(
    entries: dict[str, _File | _Directory], changes: dict[str, _File | _Directory | None]
) -> None:
    for name, node in changes.items():
        if node is None:
            entries.pop(name, None)
        else:
            entries[name] = node


def _put(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _cut(content: bytearray, size: int) -> None:
    del content[size:]
    content.extend(bytes(max(0, size - len(content))))


def _sectors(offset: int, data: bytes) -> list[tuple[int, bytes]]:
    """Split a write at the sector boundaries of its file."""
    pieces, start = [], 0
    while start < len(data):
        end = min(len(data), start + SECTOR - (offset + start) % SECTOR)
        pieces.append((offset + start, data[start:end]))
        start = end
    return pieces


_SPACE_POLL_SECONDS = 0.01


class MemoryStorage(WalStorage):
    """An in-memory storage, for tests and examples.

    Args:
        write_seconds: the duration of one sync.
        queue_bytes_max: `has_room` is False while more than this many bytes are queued.
    """

    def __init__(
        self,
        *,
        write_seconds: float = 0.0,
        queue_bytes_max: int = 64 * MIB,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    ) -> None:
        disk = SimulatedDisk(random.Random(0), sync_seconds=write_seconds, dead_calls="raise")
        self._begin(disk, queue_bytes_max, random_bytes)

    def _begin(
        self, disk: SimulatedDisk, queue_bytes_max: int, random_bytes: Callable[[int], bytes]
    ) -> None:
        config = StorageConfig(
            base_dir="memory",
            queue_bytes_max=queue_bytes_max,
            space_poll_interval=_SPACE_POLL_SECONDS,
        )
        super().__init__(config, disk.mount(), random_bytes=random_bytes)
        self._physical_disk = disk
        self._physical_disk.hook = self._hold
        self._running = Observable(True)

    async def _hold(self, call: DiskCall) -> None:
        if call.verb == "sync":
            await self._running.wait_value(bool)

    def restart(self) -> MemoryStorage:
        """Simulate a power failure, and return the storage for the next process to open. Unsynced
        data is lost, and groups that use this object receive no further notifications.
        """
        if self._shared_state is not None:
            self._shared_state.listeners.clear()
        self._physical_disk.crash("none")
        self._running.value = True
        following = MemoryStorage.__new__(MemoryStorage)
        following._begin(self._physical_disk, self.config.queue_bytes_max, self._random_bytes)
        return following

    def pause(self) -> None:
        """Block all syncs until `resume`."""
        self._running.value = False

    def resume(self) -> None:
        """Unblock syncs."""
        self._running.value = True

    def set_space(self, available: bool) -> None:
        """Make the disk full, or free its space. Groups are notified at the next write."""
        self._physical_disk.capacity = None if available else 0

    def fail(self, error: StorageError) -> None:
        """Fail the log, as a failed sync does."""
        self._shared().fail(error)
