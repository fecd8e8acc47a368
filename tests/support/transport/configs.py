"""Transport settings for tests, and nodes with certificates."""

from __future__ import annotations

from typing import Any

from tests.support.transport.kit import LOCAL, Node, identity
from trioraft import TlsConfig
from trioraft.transport import Credentials, RpcServer, RpcServerConfig, TcpTransportConfig

# Queues are small because the suite fills them. Backoffs outlast any test, so that only the suite's
# own actions can trigger a reconnect.
CONFIG = TcpTransportConfig(
    frame_bytes_max=2 << 20,
    queue_bytes_max=1 << 20,
    queue_messages_max=500,
    batch_bytes_max=64 << 10,
    backoff_min=60,
    backoff_max=600,
)

ANYWHERE = RpcServerConfig(bind_addr="127.0.0.1:0", frame_bytes_max=2 << 20)


OPEN = TcpTransportConfig(insecure=True)

OPEN_SERVER = RpcServerConfig(bind_addr="127.0.0.1:0", insecure=True)


def node(
    number: int,
    tls: TlsConfig | None,
    *,
    is_open: bool = False,
    at: RpcServerConfig = LOCAL,
    **options: Any,
) -> Node:
    """Return a node that uses TLS unless `tls` is None."""
    if is_open:
        options["config"] = OPEN
    made = Node(identity(number), **options)
    credentials = None if tls is None else Credentials(tls)
    made.transport.use_tls(credentials)
    made.server = RpcServer(OPEN_SERVER if is_open else at, made, credentials)
    return made


def refusals(here: Node) -> dict[str, int]:
    return dict(here.server.statistics().refusals)
