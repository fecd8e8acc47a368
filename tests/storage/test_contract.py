"""Runs the contract tests against every built-in storage."""

from __future__ import annotations

import random
from itertools import count
from pathlib import Path

import pytest

from trioraft.storage import (
    Disk,
    FileStorage,
    MemoryStorage,
    MultiRaftStorage,
    RealDisk,
    SimulatedDisk,
    StorageConfig,
    WalStorage,
)
from trioraft.testing import StorageSuite


class TestMemory(StorageSuite):
    async def make_storage(self) -> MultiRaftStorage:
        return MemoryStorage()

    async def cut_power(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        assert isinstance(storage, MemoryStorage)
        return storage.restart()


def wal_on(disk: Disk) -> WalStorage:
    return WalStorage(
        StorageConfig(base_dir="data", max_log_file_size=4096),
        disk,
        random_bytes=random.Random(0).randbytes,
    )


class TestWalOnASimulatedDisk(StorageSuite):
    """Each restart is a power failure that loses all unsynced data."""

    seeds = range(1, 2)

    def storage_on(self, disk: Disk) -> MultiRaftStorage:
        return wal_on(disk)

    async def make_storage(self) -> MultiRaftStorage:
        self._disk = SimulatedDisk(random.Random(0), dead_calls="raise")
        return wal_on(self._disk.mount())

    async def cut_power(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        self._disk.crash("none")
        return wal_on(self._disk.mount())

    async def open_second(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        return wal_on(self._disk.mount())


@pytest.mark.real
class TestWalOnRealFiles(StorageSuite):
    """Each restart follows a clean shutdown."""

    kind: type[WalStorage | FileStorage] = WalStorage
    io_uring = True
    seeds = range(1, 2)

    @pytest.fixture(autouse=True)
    def _directory(self, tmp_path: Path) -> None:
        self._disk = RealDisk(io_uring=self.io_uring)
        self._places = (tmp_path / str(number) / "raft" / "node-1" for number in count())

    async def make_storage(self) -> MultiRaftStorage:
        self._config = StorageConfig(base_dir=next(self._places), max_log_file_size=4096)
        return self.kind(self._config, self._disk)

    async def cut_power(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        return self.kind(self._config, self._disk)

    async def open_second(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        return self.kind(self._config, self._disk)


class TestWalByAThread(TestWalOnRealFiles):
    """The fallback for systems without io_uring."""

    io_uring = False


def files_on(disk: Disk) -> FileStorage:
    return FileStorage(
        StorageConfig(base_dir="data", max_log_file_size=4096),
        disk,
        random_bytes=random.Random(0).randbytes,
    )


class TestFilesOnASimulatedDisk(StorageSuite):
    """Each restart is a power failure that loses all unsynced data."""

    seeds = range(1, 2)

    def storage_on(self, disk: Disk) -> MultiRaftStorage:
        return files_on(disk)

    async def make_storage(self) -> MultiRaftStorage:
        self._disk = SimulatedDisk(random.Random(0), dead_calls="raise")
        return files_on(self._disk.mount())

    async def cut_power(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        self._disk.crash("none")
        return files_on(self._disk.mount())

    async def open_second(self, storage: MultiRaftStorage) -> MultiRaftStorage:
        return files_on(self._disk.mount())


class TestFilesOnRealFiles(TestWalOnRealFiles):
    kind = FileStorage


@pytest.mark.slow
class TestWalOnASimulatedDiskWithMoreSeeds(TestWalOnASimulatedDisk):
    seeds = range(2, 4)


@pytest.mark.slow
class TestFilesOnASimulatedDiskWithMoreSeeds(TestFilesOnASimulatedDisk):
    seeds = range(2, 4)


@pytest.mark.slow
class TestWalOnRealFilesWithMoreSeeds(TestWalOnRealFiles):
    seeds = range(2, 4)


@pytest.mark.slow
class TestWalByAThreadWithMoreSeeds(TestWalByAThread):
    seeds = range(2, 4)


@pytest.mark.slow
class TestFilesOnRealFilesWithMoreSeeds(TestFilesOnRealFiles):
    seeds = range(2, 4)
