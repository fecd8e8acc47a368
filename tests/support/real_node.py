"""A node on a real disk and a real socket."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from trioraft import RpcServerConfig, StorageConfig, TcpTransport, WalStorage


def node(directory: Path | str, **more: Any) -> dict[str, Any]:
    """Return arguments for `open_manager`."""
    return {
        "node_id": 1,
        "cluster_id": "test",
        "storage": WalStorage(StorageConfig(base_dir=directory)),
        "transport": TcpTransport(),
        "server": RpcServerConfig(bind_addr="127.0.0.1:0"),
    } | more
