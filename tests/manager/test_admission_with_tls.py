"""What a node's certificate permits before and after its admission, over real sockets."""

from __future__ import annotations

import pytest

from examples.launcher.ports import free_ports
from tests.support.certificates import Mint
from tests.support.manager.faults import live_peers, until
from trioraft import (
    MemoryStorage,
    MultiRaftConfig,
    NotAllowedError,
    PlacementConfig,
    Rights,
    RpcServerConfig,
    TcpTransport,
    open_manager,
)
from trioraft.client import connect_node
from trioraft.manager import DIRECTORY
from trioraft.objects import Counter
from trioraft.sessions import Waiter
from trioraft.wire import RequestKind

pytestmark = pytest.mark.real

FAST = MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.5)


@pytest.fixture
def mint(tmp_path):
    return Mint(tmp_path)


def node(mint, node_id, address, **arguments):
    return open_manager(
        node_id=node_id,
        cluster_id="test",
        storage=MemoryStorage(),
        transport=TcpTransport(),
        server=RpcServerConfig(bind_addr=address),
        tls=mint.make(node_id),
        config=FAST,
        placement=PlacementConfig(objects=[Counter], directory=[1]),
        **arguments,
    )


def request(node_id):
    return {"node": node_id, "address": f"127.0.0.1:{node_id}", "store": "a" * 32}


async def test_a_certificate_alone_permits_nothing(mint):
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    clients = {"ops": Rights({"read", "operate"})}
    async with (
        node(mint, 1, first, addresses={1: first}, clients=clients) as member,
        node(mint, 2, second, join=first),
        connect_node(first, tls=mint.make(2)) as stranger,
    ):
        await until(lambda: member.waiting_nodes == {2: second})
        for call in [("admit", 2), ("status",), ("list-groups",), ("object", DIRECTORY)]:
            with pytest.raises(NotAllowedError, match="node 2, which is not admitted"):
                await stranger.call(*call)
        waiter = Waiter()
        await stranger.ask(member.get_group(DIRECTORY).key, RequestKind.QUERY, b"", waiter)
        with pytest.raises(NotAllowedError, match="not admitted"):
            await waiter.wait()
        with pytest.raises(NotAllowedError, match="only the certificate of node 3"):
            await stranger.call("join", request(3))
        async with connect_node(first, tls=mint.make("reader")) as reader:
            with pytest.raises(NotAllowedError, match="no right to operate"):
                await reader.call("admit", 2)
            with pytest.raises(NotAllowedError, match="only the certificate of node 2"):
                await reader.call("join", request(2))
        async with connect_node(first, tls=mint.make("ops")) as operator:
            assert await operator.call("admit", 2)
        await until(lambda: live_peers(member) == {2})
        assert await stranger.call("list-groups") == []


async def test_admission_by_certificate_is_for_unused_ids(mint):
    first, second, third = (f"127.0.0.1:{port}" for port in free_ports(3))
    async with node(mint, 1, first, addresses={1: first}, admit_by_certificate=True) as member:
        await member.list_groups()
        async with node(mint, 2, second, join=first):
            directory = member.get_group(DIRECTORY).machine
            await until(lambda: 2 in directory.nodes)
            await member.set_address(3, third)
            await member.forget_node(3)
            # As if this member had missed both the node's address and its removal.
            directory.decommissioned[4] = False
            for node_id in (3, 4):
                async with connect_node(first, tls=mint.make(node_id)) as link:
                    assert not (await link.call("join", request(node_id)))["is_admitted"]
            assert [*member.waiting_nodes] == [3, 4]
