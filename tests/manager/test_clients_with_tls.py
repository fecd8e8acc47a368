"""Clients of a node that uses TLS, over real sockets."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support.certificates import Mint
from tests.support.cli.kit import run
from tests.support.client.sockets import Note, node
from tests.support.transport.kit import FakeReceiver, identity
from trioraft import (
    ConfigError,
    NotAllowedError,
    RpcServerConfig,
    TransferRefusedError,
    TransportError,
    connect,
)
from trioraft.client import connect_node
from trioraft.transport import Credentials, RpcServer, open_stream, parse_address
from trioraft.transport._handshake import CONTROL, introduce


@pytest.fixture
def mint(tmp_path: Path) -> Mint:
    return Mint(tmp_path)


@pytest.mark.real
async def test_a_client_can_read_by_default_and_needs_rights_for_more(mint: Mint) -> None:
    async with node(mint.make(1)) as address:
        async with connect_node(address, tls=mint.make("new")) as new:
            assert (await new.call("status"))["node"]["id"] == 1
            with pytest.raises(
                NotAllowedError, match="'new' has no right to operate .* `clients` of open_manager"
            ):
                await new.call("transfer", 7)
        # An operator and a member pass the access check; the transfer fails for another reason.
        for name in ("ops", 1):
            async with connect_node(address, tls=mint.make(name)) as operator:
                with pytest.raises(TransferRefusedError):
                    await operator.call("transfer", 7)
        async with connect_node(address, tls=mint.make("lost")) as lost:
            with pytest.raises(NotAllowedError, match="'lost' has no right to read"):
                await lost.call("status")


@pytest.mark.real
@pytest.mark.parametrize(
    "case, kind, text",
    [
        ("plain text", "plain-text", "this node accepts TLS only"),
        ("other cluster", "wrong-cluster", "client ops of cluster 'other', but this node is in"),
        ("other authority", "bad-certificate", "it is not signed by a trusted authority"),
        ("unknown there", "refused-certificate", "unknown ca; its log has the reason"),
    ],
)
async def test_invalid_clients_are_rejected_with_the_reason(
    mint: Mint, tmp_path: Path, case: str, kind: str, text: str
) -> None:
    other = Mint(tmp_path, "other")
    async with node(mint.make(1)) as address:
        tls = {
            "plain text": lambda: None,
            "other cluster": lambda: mint.make("ops", cluster="other"),
            "other authority": lambda: other.make("ops"),
            "unknown there": lambda: other.make("ops", authorities=[other, mint]),
        }[case]()
        with pytest.raises(TransportError, match=text) as refused:
            async with connect_node(address, tls=tls):
                pass
        assert refused.value.kind == kind


@pytest.mark.real
async def test_command_and_query_rights_are_independent(mint: Mint) -> None:
    async with node(mint.make(1)) as address:
        for name, may_write, may_read in ("writer", True, False), ("reader", False, True):
            async with connect([address], cluster_id="test", tls=mint.make(name)) as cluster:
                note = cluster.open(8, Note)
                for call, is_allowed in (
                    (partial(note.write, "x"), may_write),
                    (note.read, may_read),
                ):
                    if is_allowed:
                        assert await call() in (None, "x")
                    else:
                        with pytest.raises(NotAllowedError, match="requires: grant it"):
                            await call()
        with pytest.raises(NotAllowedError, match="'lost' has no right to do anything"):
            async with connect([address], cluster_id="test", tls=mint.make("lost")):
                pass


async def test_an_expired_certificate_is_not_even_sent(mint: Mint) -> None:
    with pytest.raises(ConfigError, match="it has expired"):
        async with connect_node("127.0.0.1:1", tls=mint.make("ops", begin=-9, end=-1)):
            pass


@pytest.mark.real
async def test_a_client_takes_no_part_in_consensus(mint: Mint) -> None:
    """This holds even if the client's name looks like a node id."""
    async with node(mint.make(1)) as address:
        stream = await open_stream(parse_address(address))
        async with await Credentials(mint.make("2")).client_stream(stream) as encrypted:
            with pytest.raises(TransportError, match="belongs to client 2 of") as refused:
                await introduce(encrypted, identity(2), 1, CONTROL, FakeReceiver())
        assert refused.value.kind == "wrong-node"


@pytest.mark.real
async def test_a_client_rejects_a_server_that_impersonates_a_node(mint: Mint) -> None:
    class Impostor:
        """Claims to be node 1, but has a client certificate."""

        identity, receiver, service = identity(1), FakeReceiver(), object()

    server = RpcServer(
        RpcServerConfig(bind_addr="127.0.0.1:0"), Impostor(), Credentials(mint.make("ops"))
    )  # type: ignore[arg-type]  # its service is not reached
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            (address,) = await nursery.start(server.serve)
            with pytest.raises(
                TransportError, match="rejected by this client: .* to client ops"
            ) as refused:
                async with connect_node(address, tls=mint.make("new")):
                    pass
            assert refused.value.kind == "wrong-node"
            nursery.cancel_scope.cancel()


@pytest.mark.real
async def test_a_client_detects_a_node_without_tls(mint: Mint) -> None:
    async with node(None) as address:
        with pytest.raises(TransportError, match="it may accept only plaintext") as refused:
            async with connect_node(address, tls=mint.make("ops")):
                pass
        assert refused.value.kind == "no-tls"


async def test_plaintext_to_a_remote_host_is_rejected_by_default() -> None:
    with pytest.raises(ConfigError, match="not a loopback address, and plain TCP is unprotected"):
        async with connect_node("192.0.2.1:5001", cluster_id="test"):
            pass


@pytest.mark.real
async def test_the_cli_presents_its_certificate(mint: Mint) -> None:
    async with node(mint.make(1)) as address:

        async def ask(*arguments: str) -> Any:
            return await trio.to_thread.run_sync(run, *arguments, "--node", address)

        ran = await ask("status", "--certificates", str(mint.make("new").certificate.parent))
        assert (ran.code, ran.err) == (0, "")
        ran = await ask("transfer", "7", "--certificates", str(mint.make("new").certificate.parent))
        assert ran.code == 2
        assert "grant it in `clients` of open_manager" in ran.err
        ran = await ask("status")
        assert (ran.code, "pass your certificate directory with --certificates" in ran.err) == (
            2,
            True,
        )
        ran = await ask("status", "--certificates", "/nowhere")
        assert "/nowhere/certificate.pem cannot be read: No such file" in ran.err
        ran = await trio.to_thread.run_sync(run, "status", "--node", "192.0.2.1:5001")
        assert "192.0.2.1:5001 is on another host" in ran.err
