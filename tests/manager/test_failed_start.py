"""A node starts again after a failed start, and does not depend on the working directory."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.certificates import Mint
from tests.support.real_node import node
from trioraft import ConfigError, RpcServerConfig, StorageError, TlsConfig, TransportError
from trioraft.objects import Counter

pytestmark = pytest.mark.real

FAULTS = ["port", "cluster", "node", "certificate", "locked", "addresses", "clients", "cancelled"]


@pytest.mark.parametrize("kind", [trioraft.WalStorage, trioraft.FileStorage])
@pytest.mark.parametrize("fault", FAULTS)
async def test_the_same_objects_work_after_a_failed_start(
    fault: str, kind: Any, tmp_path: Path
) -> None:
    addresses = {each: f"unix:{tmp_path}/{each}.sock" for each in (1, 2)}

    def arguments(node_id: int) -> dict[str, Any]:
        return node(
            tmp_path,
            node_id=node_id,
            storage=kind(trioraft.StorageConfig(base_dir=tmp_path / str(node_id))),
            server=RpcServerConfig(bind_addr=addresses[node_id]),
            addresses=addresses,
            config=trioraft.MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2),
        )

    async def fails(error: type[Exception], **wrong: Any) -> None:
        with pytest.raises(error):
            async with trioraft.open_manager(**same | wrong):
                pass

    same = arguments(1)
    async with trioraft.open_manager(**arguments(1)):
        if fault == "locked":
            await fails(StorageError)
    if fault == "port":
        with socket.create_server(("127.0.0.1", 0)) as taken:
            server = RpcServerConfig(bind_addr=f"127.0.0.1:{taken.getsockname()[1]}")
            stale = addresses | {3: f"unix:{tmp_path}/3.sock"}
            await fails(TransportError, server=server, addresses=stale)
    elif fault == "cancelled":
        with trio.CancelScope() as scope:
            async with trioraft.open_manager(**same):
                scope.cancel()
    elif fault != "locked":
        error, wrong = {
            "cluster": (StorageError, {"cluster_id": "other"}),
            "node": (StorageError, {"node_id": 2}),
            "certificate": (ConfigError, {"tls": Mint(tmp_path).make(1, begin=-9, end=-1)}),
            "addresses": (ConfigError, {"addresses": {1: addresses[1], 2: addresses[1]}}),
            "clients": (ConfigError, {"clients": {"ops": "read"}}),
        }[fault]
        await fails(error, **wrong)
    async with trioraft.open_manager(**same) as one, trioraft.open_manager(**arguments(2)) as two:
        await one.add_group(1, counter := Counter(), members={1, 2})
        await two.add_group(1, Counter(), members={1, 2})
        await one.get_group(1).wait_leader()
        assert await counter.add(5) == 5
        assert list(same["transport"].statistics().peers) == [2]


@pytest.mark.parametrize("is_in_memory", [False, True])
def test_the_same_objects_work_in_another_event_loop(is_in_memory: bool, tmp_path: Path) -> None:
    same = node(tmp_path)
    if is_in_memory:
        same["storage"] = trioraft.MemoryStorage()
        same["transport"] = trioraft.MemoryTransport(trioraft.MemoryNetwork())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        server = RpcServerConfig(bind_addr=f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(TransportError, match="cannot listen"):
            trioraft.blocking.open_manager(**same | {"server": server})

    async def add() -> int:
        async with trioraft.open_manager(**same) as manager:
            await manager.add_group(1, Counter(), members={1})
            return await manager.open(1, Counter).add(1)

    assert (asyncio.run(add()), trio.run(add)) == (1, 2)


@pytest.mark.parametrize("prefix", ["", "~/"])
async def test_paths_keep_their_meaning_after_chdir(
    prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    mint = Mint(tmp_path)
    files = TlsConfig(*(f"{prefix}{name}.pem" for name in ("node", "key", "authorities")))
    mint.make(1, into=files)
    (elsewhere := tmp_path / "elsewhere").mkdir()
    server = RpcServerConfig(bind_addr="unix:~/s")
    async with trioraft.open_manager(**node(f"{prefix}data", tls=files, server=server)) as manager:
        await manager.add_group(1, Counter(), members={1})
        monkeypatch.chdir(elsewhere)
        await manager.reload_certificates()
        async with trioraft.connect("unix:~/s", cluster_id="test", tls=files) as cluster:
            assert await cluster.open(1, Counter).add(1) == 1
        await manager.get_group(1).snapshot()
        assert manager.bound_addresses == (f"unix:{tmp_path}/s",)
    assert (tmp_path / "data" / "node.toml").exists()
    assert [*elsewhere.iterdir(), *tmp_path.glob("~"), *tmp_path.glob("s")] == []
