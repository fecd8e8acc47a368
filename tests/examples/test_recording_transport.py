"""The custom transport example passes the transport contract suite."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio
from recording_transport import RecordingTransport

from tests.support.certificates import Mint
from trioraft import MemoryStorage, MultiRaftManager, open_manager
from trioraft.objects import Map
from trioraft.testing import Endpoint, TransportSuite
from trioraft.testing.transport_suite._parts import append, pair, vote
from trioraft.transport import (
    RpcServer,
    RpcServerConfig,
    ServedNode,
    TcpTransport,
    TcpTransportConfig,
)

pytestmark = pytest.mark.real

CONFIG = TcpTransportConfig(
    frame_bytes_max=2 << 20,
    queue_bytes_max=1 << 20,
    queue_messages_max=500,
    backoff_min=60,
    backoff_max=600,
)


class TestRecording(TransportSuite):
    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        transport = RecordingTransport(TcpTransport(CONFIG), keep=3)
        return Endpoint(
            transport,
            RpcServer(RpcServerConfig(bind_addr="127.0.0.1:0", frame_bytes_max=2 << 20), node),
        )


async def test_last_messages_are_remembered() -> None:
    async with pair(TestRecording()) as (_, one, _):
        one.send_append(2, append(1, 2, 1), append(1, 2, 2), append(1, 2, 3))
        one.send_vote(2, vote(1, 2, group=9))
        recorded = one.endpoint.transport
        assert isinstance(recorded, RecordingTransport)
        assert [(sent.peer, sent.group, sent.kind) for sent in recorded.sent] == [
            (2, 7, "AppendEntries"),
            (2, 7, "AppendEntries"),
            (2, 9, "RequestVote"),
        ]


async def test_a_node_calls_a_group_elsewhere_over_tls(tmp_path: Path) -> None:
    mint = Mint(tmp_path)
    with trio.fail_after(60):
        async with AsyncExitStack() as stack:

            async def start(node_id: int) -> MultiRaftManager:
                return await stack.enter_async_context(
                    open_manager(
                        node_id=node_id,
                        cluster_id="test",
                        storage=MemoryStorage(),
                        transport=RecordingTransport(TcpTransport()),
                        server=RpcServerConfig(bind_addr="127.0.0.1:0"),
                        tls=mint.make(node_id),
                    )
                )

            one, two = await start(1), await start(2)
            await one.set_address(2, two.bound_addresses[0])
            await two.set_address(1, one.bound_addresses[0])
            await one.add_group(7, local := Map[str](), members={1})
            await two.open(7, Map[str]).put("key", "value")
            assert await local.get("key") == "value"
