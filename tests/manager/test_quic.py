"""Nodes, clients and configuration with QUIC addresses."""

from __future__ import annotations

import sys
from contextlib import AsyncExitStack

import pytest
import trio

import trioraft
from tests.support.certificates import Mint
from trioraft import ConfigError, QuicTransport, RpcServerConfig, TcpTransport
from trioraft.objects import Counter
from trioraft.transport import parse_address


def open_node(node_id, transport, bind_addr, tls, **options):
    return trioraft.open_manager(
        node_id=node_id,
        cluster_id="test",
        storage=trioraft.MemoryStorage(),
        transport=transport,
        server=RpcServerConfig(bind_addr=bind_addr),
        tls=tls,
        **options,
    )


@pytest.mark.real
@pytest.mark.parametrize(
    "kinds",
    [
        [(QuicTransport, "127.0.0.1:0")] * 2,
        [(TcpTransport, "quic://127.0.0.1:0"), (TcpTransport, "127.0.0.1:0")],
    ],
    ids=["all QUIC", "mixed"],
)
async def test_nodes_replicate_and_a_client_finds_the_leader(tmp_path, kinds):
    mint = Mint(tmp_path)
    with trio.fail_after(60):
        async with AsyncExitStack() as stack:
            nodes = {
                node_id: await stack.enter_async_context(
                    open_node(
                        node_id,
                        kind(),
                        bind_addr,
                        mint.make(node_id),
                        clients={"app": trioraft.Rights({"query", "command"})},
                    )
                )
                for node_id, (kind, bind_addr) in enumerate(kinds, 1)
            }
            bound = {node_id: node.bound_addresses[0] for node_id, node in nodes.items()}
            assert bound[1].startswith("quic://127.0.0.1:")
            for node_id, node in nodes.items():
                await node.set_address(3 - node_id, bound[3 - node_id])
                await node.add_group(1, Counter(), members={1, 2})
            for total, address in enumerate(bound.values(), 1):
                async with trioraft.connect([address], tls=mint.make("app")) as cluster:
                    assert await cluster.open(1, Counter).add(1) == total


@pytest.mark.parametrize("text", ["quic://db-1:5001", "quic://[::1]:5001"])
def test_a_quic_address_differs_from_the_tcp_one(text):
    assert str(parse_address(text)) == text
    assert parse_address(text) != parse_address(text.removeprefix("quic://"))


@pytest.mark.parametrize(
    "text", ["quic://", "quic://db-1", "quic://unix:/run/1", "quic://*:1", "QUIC://db:1"]
)
def test_malformed_quic_addresses(text):
    with pytest.raises(ConfigError):
        parse_address(text)


@pytest.mark.parametrize(
    ("kind", "bind_addr", "peer"),
    [
        (QuicTransport, "127.0.0.1:0", "127.0.0.1:1"),
        (TcpTransport, "quic://127.0.0.1:0", "127.0.0.1:1"),
        (TcpTransport, "127.0.0.1:0", "quic://127.0.0.1:1"),
    ],
)
async def test_a_node_rejects_quic_without_tls(kind, bind_addr, peer):
    transport = kind(trioraft.TcpTransportConfig(insecure=True))
    with pytest.raises(ConfigError, match="needs TLS"):
        async with open_node(1, transport, bind_addr, None, addresses={2: peer}):
            pass


async def test_a_client_rejects_quic_without_tls():
    with trio.fail_after(10), pytest.raises(ConfigError, match="needs TLS"):
        async with trioraft.connect(["quic://127.0.0.1:1"]):
            pass


async def test_a_missing_extra_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "trioraft.transport.quic", None)
    with pytest.raises(ConfigError, match=r"pip install 'trioraft\[quic\]'"):
        async with open_node(1, QuicTransport(), "127.0.0.1:0", Mint(tmp_path).make(1)):
            pass


def test_serve_selects_quic_by_address(tmp_path):
    given = {
        "cluster_id": "test",
        "node_id": 1,
        "data_dir": tmp_path,
        "nodes": "1=quic://db-1:5001",
    }

    def load(**more):
        return trioraft.load_config(overrides=given | more, environ={})

    assert load(tls_dir=tmp_path).server.bind_addr == "quic://db-1:5001"
    with pytest.raises(ConfigError, match=r"needs TLS.*set tls_dir"):
        load(insecure=True)
    with pytest.raises(ConfigError, match="write quic:// in both addresses"):
        load(tls_dir=tmp_path, listen="*:5001")
