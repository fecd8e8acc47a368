"""Storages inside a process that changes directory, forks, and retries a failed start."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import attrs
import pytest
import trio

import trioraft as tr
from trioraft.objects import Counter
from trioraft.storage import RealDisk

ON_DISK = pytest.mark.parametrize("kind", [tr.WalStorage, tr.FileStorage])


def node(storage: tr.MultiRaftStorage, **options: Any) -> Any:
    options.setdefault("transport", tr.MemoryTransport(tr.MemoryNetwork()))
    return tr.open_manager(**{"node_id": 1, "cluster_id": "c", "storage": storage, **options})


async def count(storage: tr.MultiRaftStorage, **options: Any) -> int:
    async with node(storage, **options) as manager:
        await manager.add_group(7, counter := Counter(), members={1})
        return await counter.add(1)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty home directory, next to the working directory ``work``."""
    for name in ("home", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


@ON_DISK
async def test_the_working_directory_may_change(kind: Any, home: Path) -> None:
    storage = kind(tr.StorageConfig(base_dir="data", max_log_file_size=4096))
    async with node(storage) as manager:
        os.chdir(home)
        group = await manager.add_group(7, counter := Counter(), members={1})
        for _ in range(20):
            await counter.add(1)
        await group.snapshot()
        assert storage.machine_directory(7) == str(home.parent / "work/data/databases/7")
    assert await count(storage) == 21
    assert list(home.iterdir()) == []


@ON_DISK
async def test_a_tilde_is_the_home_directory(kind: Any, home: Path) -> None:
    assert await count(kind(tr.StorageConfig(base_dir="~/data"))) == 1
    assert await count(kind(tr.StorageConfig(base_dir=home / "data"))) == 2
    with pytest.raises(tr.ConfigError, match="base_dir.*home directory"):
        await count(kind(tr.StorageConfig(base_dir="~no-such-user/data")))
    assert list((home.parent / "work").iterdir()) == []


async def test_data_in_a_directory_named_tilde_is_not_abandoned(
    home: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert await count(tr.WalStorage(tr.StorageConfig(base_dir="./~/data"))) == 1
    assert await count(tr.WalStorage(tr.StorageConfig(base_dir="~/data"))) == 2
    assert "where an earlier release stored" in caplog.text
    assert await count(tr.WalStorage(tr.StorageConfig(base_dir=home / "data"))) == 1
    with pytest.raises(tr.ConfigError, match="ambiguous"):
        await count(tr.WalStorage(tr.StorageConfig(base_dir="~/data")))


@pytest.mark.parametrize("value", ["false", "", 0, None])
def test_booleans_must_be_booleans(value: object) -> None:
    options = [(RealDisk, "io_uring")] + [
        (kind, field.name)
        for kind in (tr.StorageConfig, tr.GroupConfig)
        for field in attrs.fields(kind)
        if isinstance(field.default, bool)
    ]
    assert len(options) >= 3
    for kind, name in options:
        with pytest.raises(tr.ConfigError, match=f"{name} must be True or False"):
            kind(**{name: value})


@pytest.mark.real
@pytest.mark.parametrize("kind", [tr.WalStorage, tr.FileStorage, tr.MemoryStorage])
async def test_storage_and_transport_work_after_failed_starts(kind: Any, tmp_path: Path) -> None:
    storage = kind() if kind is tr.MemoryStorage else kind(tr.StorageConfig(base_dir=tmp_path))
    network = tr.MemoryNetwork()
    transport = tr.MemoryTransport(network)
    assert await count(storage, transport=transport) == 1

    with pytest.raises(tr.StorageError, match="belongs to node 1"):
        await count(storage, transport=transport, node_id=2)
    async with node(tr.MemoryStorage(), transport=tr.MemoryTransport(network)):
        with pytest.raises(trio.BusyResourceError, match="on this network already"):
            await count(storage, transport=transport)
    with trio.socket.socket() as taken:
        await taken.bind(("127.0.0.1", 0))
        taken.listen()
        server = tr.RpcServerConfig(bind_addr=f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(tr.TransportError):
            await count(storage, transport=transport, server=server)
    with trio.CancelScope() as scope:
        scope.cancel()
        await count(storage, transport=transport)

    # A second node shows that the transport really connects again.
    addresses = {1: "one", 2: "two"}
    async with (
        node(storage, transport=transport, addresses=addresses) as one,
        node(
            tr.MemoryStorage(),
            transport=tr.MemoryTransport(network),
            addresses=addresses,
            node_id=2,
        ) as two,
    ):
        await one.add_group(7, old := Counter(), members={1})
        await one.add_group(8, shared := Counter(), members={1, 2})
        await two.add_group(8, Counter(), members={1, 2})
        assert (await old.add(1), await shared.add(5)) == (2, 5)


async def test_a_transport_in_use_is_not_disturbed_by_a_second_node() -> None:
    transport = tr.MemoryTransport(tr.MemoryNetwork())
    async with node(tr.MemoryStorage(), transport=transport):
        with pytest.raises(trio.BusyResourceError):
            await count(tr.MemoryStorage(), transport=transport, node_id=2)
        assert transport.node_id == 1


FORKS_AND_DIES = """
import os, sys, trio, trioraft
async def main():
    await trioraft.WalStorage(trioraft.StorageConfig(base_dir=sys.argv[1])).open(1, "c")
    if os.fork() == 0:
        print(os.getpid(), flush=True)
        sys.stdin.read()
    os._exit(0)
trio.run(main)
"""


@pytest.mark.processes
def test_a_forked_child_does_not_keep_the_directory_locked(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORKS_AND_DIES, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = int(parent.stdout.readline())
        try:
            parent.wait(30)
            os.kill(child, 0)
            assert trio.run(count, tr.WalStorage(tr.StorageConfig(base_dir=tmp_path))) == 1
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)


async def test_the_lock_file_of_b8069af_is_respected_and_held(tmp_path: Path) -> None:
    storage = tr.WalStorage(tr.StorageConfig(base_dir=tmp_path))
    with (tmp_path / "lock").open("w") as old:
        fcntl.flock(old, fcntl.LOCK_EX)
        with pytest.raises(tr.StorageError, match="another node uses"):
            await count(storage)
    async with node(storage):
        with (tmp_path / "lock").open() as old, pytest.raises(BlockingIOError):
            fcntl.flock(old, fcntl.LOCK_EX | fcntl.LOCK_NB)
