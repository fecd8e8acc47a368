"""Runs the conformance suite on each built-in transport."""

from __future__ import annotations

import gc
import random
from itertools import count
from pathlib import Path

import pytest

from tests.support.certificates import Mint
from tests.support.transport.configs import ANYWHERE, CONFIG
from trioraft.testing import Endpoint, TransportSuite
from trioraft.transport import (
    Credentials,
    MemoryNetwork,
    MemoryTransport,
    QuicTransport,
    RpcServer,
    RpcServerConfig,
    ServedNode,
    TcpTransport,
)


@pytest.fixture(autouse=True)
def _fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not wait a second for each restart of a peer. test_timing.py covers the rate limit."""
    monkeypatch.setattr("trioraft.transport._peer.RETRY_SECONDS", 0.05)


@pytest.mark.real
class TestTcp(TransportSuite):
    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        return Endpoint(TcpTransport(CONFIG), RpcServer(ANYWHERE, node))


@pytest.mark.real
class TestTls(TransportSuite):
    @pytest.fixture(autouse=True)
    def _mint(self, tmp_path: Path) -> None:
        self._authority = Mint(tmp_path)

    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        who, transport = node.identity, TcpTransport(CONFIG)
        credentials = Credentials(self._authority.make(who.node_id, cluster=who.cluster_id))
        transport.use_tls(credentials)
        return Endpoint(transport, RpcServer(ANYWHERE, node, credentials))


class TestQuic(TestTls):
    seconds = 30

    @pytest.mark.slow  # it sends 64 MiB
    async def test_next_piece_waits_until_the_receiver_is_done(self) -> None:
        await super().test_next_piece_waits_until_the_receiver_is_done()

    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        who, transport = node.identity, QuicTransport(CONFIG)
        credentials = Credentials(self._authority.make(who.node_id, cluster=who.cluster_id))
        transport.use_tls(credentials)
        server = RpcServerConfig(bind_addr="quic://127.0.0.1:0", frame_bytes_max=2 << 20)
        return Endpoint(transport, RpcServer(server, node, credentials))


@pytest.mark.real
class TestUnixSockets(TransportSuite):
    """Each endpoint gets a new path, and no socket file may be left behind."""

    @pytest.fixture(autouse=True)
    def _directory(self, tmp_path: Path):  # type: ignore[no-untyped-def]  # a fixture
        if len(str(tmp_path)) > 95:
            pytest.skip("the directory for tests has too long a name for sockets")
        self._paths = (tmp_path / str(number) for number in count())
        yield
        gc.collect()
        assert list(tmp_path.iterdir()) == []

    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        server = RpcServerConfig(bind_addr=f"unix:{next(self._paths)}", frame_bytes_max=2 << 20)
        return Endpoint(TcpTransport(CONFIG), RpcServer(server, node))


class TestUnixSocketsAtTheirOldPlaces(TestUnixSockets):
    """A restarted node reuses its path, so its peers get no new address."""

    @pytest.fixture(autouse=True)
    def _places(self, tmp_path: Path) -> None:
        self._path = tmp_path

    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        place = self._path / str(node.identity.node_id)
        if place.exists():
            return await super().make_endpoint(node)
        return Endpoint(
            TcpTransport(CONFIG),
            RpcServer(RpcServerConfig(bind_addr=f"unix:{place}", frame_bytes_max=2 << 20), node),
        )


class TestMemory(TransportSuite):
    has_addresses = False

    @pytest.fixture(autouse=True)
    def _network(self) -> None:
        self._hub = MemoryNetwork(random.Random(1))

    async def make_endpoint(self, node: ServedNode) -> Endpoint:
        return Endpoint(
            MemoryTransport(self._hub, CONFIG), address=f"memory:{node.identity.node_id}"
        )


def test_tests_that_do_not_apply_are_named() -> None:
    skipped = [
        name
        for name in TestMemory.names()
        if getattr(TestMemory, name) is not getattr(TransportSuite, name)
    ]
    assert skipped == [
        "test_other_node_at_the_address_is_refused",
        "test_peer_is_found_at_its_other_address",
        "test_peer_moves",
    ]
    assert [
        name
        for name in TestTcp.names()
        if getattr(TestTcp, name) is not getattr(TransportSuite, name)
    ] == []
