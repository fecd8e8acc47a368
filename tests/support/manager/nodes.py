"""Single nodes outside a `Cluster`, and their settings."""

from __future__ import annotations

from typing import Any

from trioraft import (
    MemoryNetwork,
    MemoryStorage,
    MemoryTransport,
    RpcServerConfig,
    StorageConfig,
    TcpTransport,
    TlsConfig,
    WalStorage,
    open_manager,
)
from trioraft.core import Timing
from trioraft.storage import SimulatedDisk


def node(disk: SimulatedDisk, **options: Any) -> Any:
    return open_manager(
        node_id=1,
        cluster_id="c",
        storage=WalStorage(StorageConfig(base_dir="/data"), disk=disk.mount()),
        transport=MemoryTransport(MemoryNetwork()),
        addresses={1: "127.0.0.1:1", 2: "127.0.0.1:2"},
        **options,
    )


def opened(tls: TlsConfig | None, **options: Any) -> Any:
    return open_manager(
        **{
            "node_id": 1,
            "cluster_id": "test",
            "storage": MemoryStorage(),
            "transport": TcpTransport(),
            "server": RpcServerConfig(bind_addr="127.0.0.1:0"),
            "tls": tls,
            **options,
        }
    )


TIMING = Timing(heartbeat_interval=100, election_timeout=1000)
