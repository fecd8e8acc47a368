"""TLS between nodes: authentication, rejection messages and encryption on the wire."""

from __future__ import annotations

import logging
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import dsa

from tests.support.certificates import CLIENT, SERVER, Mint
from tests.support.transport.configs import node, refusals
from tests.support.transport.kit import (
    Caller,
    Node,
    SnapshotTaker,
    append,
    identity,
    pair,
    send_pieces,
    until,
    vote,
)
from trioraft import ConfigError, TlsConfig, TransportError, WireError
from trioraft.transport import (
    Credentials,
    PeerName,
    RpcServerConfig,
    TcpTransportConfig,
    TlsError,
    TlsStream,
    peer_name,
)
from trioraft.transport._config import Address
from trioraft.transport._handshake import introduce
from trioraft.wire import FRAME_BYTES_LIMIT, HELLO_BYTES_MAX, FrameReader


@pytest.fixture(scope="module")
def mint(tmp_path_factory: pytest.TempPathFactory) -> Mint:
    return Mint(tmp_path_factory.mktemp("mint"))


@pytest.fixture(params=["127.0.0.1:0", "quic://127.0.0.1:0"], ids=["tcp", "quic"])
def node_on(request: pytest.FixtureRequest) -> Callable[..., Node]:
    """`node`, once over TCP and once over QUIC."""
    return partial(node, at=RpcServerConfig(bind_addr=request.param))


# Names.


@pytest.mark.parametrize(
    "name",
    [
        PeerName("demo", "node", "3"),
        PeerName("a b/ä?%", "client", "ops"),
        PeerName("x" * 128, "node", "4294967295"),
    ],
)
def test_peer_name_round_trips(name: PeerName) -> None:
    assert PeerName.parse(name.uri) == name


@pytest.mark.parametrize(
    "uri",
    [
        "trioraft://demo/node",
        "trioraft://demo/node/3/4",
        "trioraft://demo/boss/3",
        "trioraft://demo/node/%33",  # 3, in another form
        "trioraft://de mo/node/3",
        "TRIORAFT://demo/node/3",
        "trioraft://demo/node/3\n",
        "trioraft://demo/node/3\0",
        "https://demo/node/3",
        "",
    ],
)
def test_non_canonical_peer_name_is_rejected(uri: str) -> None:
    assert PeerName.parse(uri) is None


# Loading credentials.


def test_credentials_report_their_name_and_expiry(mint: Mint) -> None:
    credentials = Credentials(mint.make(3, cluster="demo"))
    assert credentials.name == PeerName.of_node("demo", 3)
    own, authority = credentials.validities
    assert own.subject == "node 3 of cluster 'demo'"
    assert authority.subject == "authority"
    assert 0 < own.expires_at < authority.expires_at


def _encrypt(tls: TlsConfig) -> None:
    key = serialization.load_pem_private_key(tls.key.read_bytes(), None)
    tls.key.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )


FAULTS: dict[str, tuple[Callable[[Mint], TlsConfig], str]] = {
    "expired": (lambda mint: mint.make(begin=-9, end=-1), "has expired: renew it"),
    "not yet valid": (lambda mint: mint.make(begin=1), "not valid yet: compare the clocks"),
    "for clients only": (
        lambda mint: mint.make(uses=[CLIENT]),
        "both server and client authentication",
    ),
    "for servers only": (
        lambda mint: mint.make(uses=[SERVER]),
        "both server and client authentication",
    ),
    "of another authority": (
        lambda mint: mint.make(authorities=[Mint(mint.directory, "other")]),
        "its CA is missing from `authorities`",
    ),
    "without a name": (lambda mint: mint.make(uris=[]), "trioraft://CLUSTER/node/3"),
    "with two names": (
        lambda mint: mint.make(uris=["trioraft://test/node/1", "trioraft://test/node/2"]),
        "one URI",
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_certificate_that_peers_would_reject_fails_to_load(mint: Mint, fault: str) -> None:
    make, text = FAULTS[fault]
    tls = make(mint)
    with pytest.raises(ConfigError, match=text) as caught:
        Credentials(tls)
    assert str(tls.certificate) in str(caught.value)


def _damage(path: Path) -> None:
    lines = path.read_text().splitlines()
    path.write_text("\n".join([lines[0], "AAAA", *lines[2:]]))


@pytest.mark.parametrize(
    "which, harm, text",
    [
        ("key", Path.unlink, "cannot be read: No such file"),
        ("certificate", Path.unlink, "cannot be read: No such file"),
        ("authorities", lambda path: path.write_text(""), "no certificate in PEM format"),
        ("key", lambda path: path.write_text("x"), "no private key in PEM format"),
        ("certificate", _damage, "is corrupt"),
        ("key", _damage, "is corrupt"),
        ("authorities", _damage, "is corrupt"),
    ],
)
def test_files_that_cannot_be_used(mint: Mint, which: str, harm: Any, text: str) -> None:
    tls = mint.make()
    path = getattr(tls, which)
    harm(path)
    with pytest.raises(ConfigError, match=text) as caught:
        Credentials(tls)
    assert str(path) in str(caught.value)


@pytest.mark.filterwarnings("ignore:DSA is deprecated")  # that is why it is used here
def test_unsupported_key_type_is_rejected(mint: Mint) -> None:
    tls = mint.make(key=dsa.generate_private_key(1024))
    with pytest.raises(ConfigError, match="would be rejected: |of an unsupported type: "):
        Credentials(tls)


def test_key_file_deleted_during_loading(mint: Mint, monkeypatch: pytest.MonkeyPatch) -> None:
    tls = mint.make()
    tls.key.unlink()
    monkeypatch.setattr("trioraft.transport._tls._check_files", lambda tls: None)
    with pytest.raises(ConfigError, match="unsupported type: no such file"):
        Credentials(tls)


def test_key_that_does_not_match_the_certificate_is_rejected(mint: Mint) -> None:
    tls, other = mint.make(), mint.make()
    with pytest.raises(ConfigError, match="does not match the certificate"):
        Credentials(TlsConfig(tls.certificate, other.key, tls.authorities))


def test_an_encrypted_key_asks_for_no_password(mint: Mint) -> None:
    tls = mint.make()
    _encrypt(tls)
    with pytest.raises(ConfigError, match="is encrypted, .*: decrypt it"):
        Credentials(tls)


@pytest.mark.parametrize("path", [5, None, b"key", "a\0b"])
def test_invalid_path_is_rejected(path: Any) -> None:
    with pytest.raises(ConfigError, match="key must be the path of a file, not "):
        TlsConfig("certificate", path, "authorities")


# Reloading credentials.


def test_reload_accepts_valid_files_and_rejects_invalid_ones(mint: Mint) -> None:
    tls = mint.make()
    credentials = Credentials(tls)
    first = credentials.validities
    mint.make(end=50, into=tls)
    credentials.reload()
    second = credentials.validities
    assert second[0].expires_at < first[0].expires_at
    for make, _ in FAULTS.values():
        bad = make(mint)
        for name in ("certificate", "key", "authorities"):
            getattr(tls, name).write_bytes(getattr(bad, name).read_bytes())
        with pytest.raises(ConfigError):
            credentials.reload()
        assert credentials.validities == second
    mint.make(2, into=tls)
    with pytest.raises(ConfigError, match="belongs to node 2 .*, but this is node 1"):
        credentials.reload()
    assert credentials.validities == second


def test_file_change_is_reported_once_the_files_are_stable(mint: Mint) -> None:
    tls = mint.make()
    credentials = Credentials(tls)
    assert not credentials.have_changed()
    mint.make(into=tls)
    assert not credentials.have_changed()  # the second file may follow
    assert credentials.have_changed()
    tls.certificate.unlink()
    assert not credentials.have_changed()
    assert credentials.have_changed()
    with pytest.raises(ConfigError):
        credentials.reload()
    assert not credentials.have_changed()  # reported only once
    mint.make(into=tls)
    assert [credentials.have_changed() for _ in range(2)] == [False, True]
    credentials.reload()
    assert not credentials.have_changed()


# The stream.


async def tls_pair(one: TlsConfig, two: TlsConfig) -> tuple[TlsStream, TlsStream, Any]:
    """Connect node 1 to node 2 in memory; return both TLS streams and node 1's raw stream."""
    streams: dict[int, TlsStream] = {}
    below = trio.testing.memory_stream_pair()

    async def begin(number: int, make: Callable[[], Awaitable[TlsStream]]) -> None:
        streams[number] = await make()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(begin, 1, partial(Credentials(one).client_stream, below[0]))
        nursery.start_soon(begin, 2, partial(Credentials(two).server_stream, below[1]))
    return streams[1], streams[2], below[0]


async def test_streams_carry_everything_in_order(mint: Mint) -> None:
    with trio.fail_after(5):
        one, two, _ = await tls_pair(mint.make(1), mint.make(2))
        assert peer_name(one) == PeerName.of_node("test", 2)
        assert peer_name(two) == PeerName.of_node("test", 1)
        sent = os.urandom(1_000_000)
        for sender, taker, size in ((one, two, 65536), (two, one, 1000), (one, two, None)):
            taken = bytearray()

            async def take(taker: TlsStream = taker, size: int | None = size) -> None:
                while len(taken) < len(sent):  # noqa: B023  # ends within this iteration
                    piece = await taker.receive_some(size)
                    assert 0 < len(piece) <= (size or 1 << 20)
                    taken.extend(piece)  # noqa: B023  # as above

            async with trio.open_nursery() as nursery:
                nursery.start_soon(take)
                for start in range(0, len(sent), 300_001):
                    await sender.send_all(sent[start : start + 300_001])
            assert taken == sent
        await one.aclose()
        assert await two.receive_some() == b""


async def test_changed_bytes_end_the_stream(mint: Mint) -> None:
    with trio.fail_after(5):
        one, two, below = await tls_pair(mint.make(1), mint.make(2))
        data = bytearray(one.seal(b"pay 5"))
        assert b"pay" not in data
        data[-1] ^= 1
        await below.send_all(data)
        with pytest.raises(TlsError, match="TLS failed"):
            await two.receive_some()
        with pytest.raises(TlsError):
            two.seal(b"more")


async def test_handshake_times_out(mint: Mint) -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    began = trio.current_time()
    for begin in (Credentials(mint.make()).client_stream, Credentials(mint.make()).server_stream):
        with pytest.raises(TlsError, match="within 10 s") as caught:
            await begin(ours)
        assert caught.value.kind == "timeout"
        ours, theirs = trio.testing.memory_stream_pair()
    assert trio.current_time() - began == pytest.approx(20)


async def test_connection_closed_during_the_handshake(mint: Mint) -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    said = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), said, server_hostname="localhost").do_handshake()
    with trio.fail_after(5):
        await ours.send_all(said.read())
        await ours.aclose()
        with pytest.raises(TlsError, match="closed the connection during the") as caught:
            await Credentials(mint.make()).server_stream(theirs)
    assert caught.value.kind == "closed"


async def test_rejected_side_gets_the_reason_when_its_send_fails(mint: Mint) -> None:
    """In TLS 1.3, the client finishes its handshake before the server checks its certificate."""
    ours, theirs = trio.testing.memory_stream_pair()
    other = Mint(mint.directory, "other")
    outsider = Credentials(other.make(1, authorities=[mint, other]))

    async def refuse() -> None:
        with pytest.raises(TlsError, match="not signed by a trusted authority"):
            await Credentials(mint.make(2)).server_stream(theirs)

    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refuse)
            stream = await outsider.client_stream(ours)
        with pytest.raises(TlsError, match="rejected our certificate.*: unknown ca"):
            await stream.send_all(b"hello")


async def test_other_implementations_of_tls_are_understood(mint: Mint) -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    tls = mint.make("ops")
    context = ssl.create_default_context(cafile=tls.authorities)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the mint leaves out key identifiers
    context.load_cert_chain(tls.certificate, tls.key)

    async def talk() -> None:
        async with trio.SSLStream(ours, context, server_hostname="localhost") as stream:
            await stream.send_all(b"hello")

    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(talk)
            stream = await Credentials(mint.make(2)).server_stream(theirs)
            assert peer_name(stream) == PeerName("test", "client", "ops")
            assert [await stream.receive_some() for _ in range(3)] == [b"hello", b"", b""]


async def test_data_after_close_notify_is_ignored(mint: Mint) -> None:
    with trio.fail_after(5):
        one, two, below = await tls_pair(mint.make(1), mint.make(2))
        with pytest.raises(ssl.SSLWantReadError):
            one._tls.unwrap()
        await below.send_all(one._outgoing.read() + b"more")  # The connection stays open.
        assert [await two.receive_some() for _ in range(2)] == [b"", b""]


async def test_openssl_error_is_chained_as_the_cause(mint: Mint) -> None:
    with pytest.RaisesGroup(TlsError) as caught:
        await tls_pair(mint.make(1), Mint(mint.directory, "other").make(2))
    assert isinstance(caught.value.exceptions[0].__cause__, ssl.SSLCertVerificationError)


# Nodes.


@pytest.mark.real
async def test_all_connections_are_encrypted(mint: Mint, node_on: Any) -> None:
    """Covers both connections, snapshots, and messages that the scheduler writes directly."""
    one = node_on(1, mint.make(1))
    two = node_on(2, mint.make(2), receiver=SnapshotTaker())
    async with pair(one, two):
        one.transport.begin_round()
        one.transport.send_append_entries(2, [append(1, 2, size=100_000)])
        one.transport.end_round(at_once=True)
        one.transport.send_vote(2, [vote(1, 2)])
        await two.receiver.wait(lambda: len(two.receiver.envelopes) == 2)
        await send_pieces(one.transport, 2, b"a" * 500_000, b"b")
        await two.receiver.wait(lambda: len(two.receiver.pieces) == 2)  # type: ignore[attr-defined]  # a SnapshotTaker
        assert one.peer(2).encrypted_lanes == 2
    assert refusals(two) == {}


class Wire(trio.abc.Stream):
    """A stream wrapper that records sent data, and can corrupt data in either direction."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.transport_stream, self.sent = stream, bytearray()
        self.damages_sent = self.damages_received = False

    async def send_all(self, data: Any) -> None:
        self.sent += data
        await self.transport_stream.send_all(_flip(data) if self.damages_sent else data)

    async def wait_send_all_might_not_block(self) -> None:
        await self.transport_stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        data = bytes(await self.transport_stream.receive_some(max_bytes))
        return _flip(data) if self.damages_received and data else data

    async def aclose(self) -> None:
        await self.transport_stream.aclose()


def _flip(data: bytes) -> bytes:
    return data[:-1] + bytes([data[-1] ^ 1])


async def _open_wire(wires: list[Wire], address: Address) -> Wire:
    wires.append(Wire(await trio.open_tcp_stream(address.host, address.port)))
    return wires[-1]


@pytest.mark.real
@pytest.mark.parametrize("side", ["dialling", "accepting"])
async def test_corruption_in_transit_is_logged(
    mint: Mint, caplog: pytest.LogCaptureFixture, side: str
) -> None:
    caplog.set_level(logging.INFO)
    wires: list[Wire] = []
    config = TcpTransportConfig(ping_interval=0.02, read_timeout=5)
    one = node(1, mint.make(1), config=config, open_stream=partial(_open_wire, wires))
    async with pair(one, node(2, mint.make(2))):
        for wire in wires:
            wire.damages_received, wire.damages_sent = side == "dialling", side == "accepting"
        # OpenSSL 3.0, and 3.6:
        text = "tls: TLS failed: (decryption failed or bad record mac|record layer failure)"
        about = {"dialling": "to node 2 at .* is down", "accepting": "from node 1 has ended"}
        await until(lambda: re.search(f"{about[side]}: {text}", caplog.text) is not None)


@pytest.mark.real
async def test_TP_10_replayed_connection_is_rejected(mint: Mint) -> None:
    recorded: list[Wire] = []
    one = node(1, mint.make(1), open_stream=partial(_open_wire, recorded))
    two = node(2, mint.make(2))
    async with pair(one, two):
        one.transport.send_vote(2, [vote(1, 2)])
        await two.receiver.wait(lambda: two.receiver.has_more_than(0))
        callers = [await Caller.dial(two.address) for _ in range(2)]
        for caller, stream in zip(callers, recorded, strict=True):
            await caller.stream.send_all(stream.sent)
        await until(lambda: refusals(two) == {"tls": 2})
        for caller in callers:
            await caller.close()
        assert len(two.receiver.envelopes) == 1


async def _refused(one: Node, two: Node) -> tuple[str, dict[str, int]]:
    """Let node 1 dial node 2; return node 1's last rejection and node 2's rejection counts."""
    async with pair(one, two, wait=False):
        await until(lambda: one.peer(2).last_refusal is not None and bool(refusals(two)))
        assert one.peer(2).connects == 0
        return one.peer(2).last_refusal, refusals(two)


@pytest.mark.real
async def test_a_stolen_certificate_of_node_3_is_not_node_1(mint: Mint, node_on: Any) -> None:
    told, noted = await _refused(node_on(1, mint.make(3)), node_on(2, mint.make(2)))
    assert told.startswith(
        "wrong-node: rejected by the other side: the certificate belongs to node"
    )
    assert "node 3 of cluster 'test', not to node 1" in told
    assert set(noted) == {"wrong-node"}


@pytest.mark.real
async def test_dialer_sends_no_hello_to_a_node_with_the_wrong_certificate(
    mint: Mint, node_on: Any
) -> None:
    two = node_on(2, mint.make(3))
    told, _ = await _refused(node_on(1, mint.make(1)), two)
    assert told.startswith("wrong-node: rejected by this node: the certificate belongs to node 3")
    assert two.receiver.checked == []


@pytest.mark.real
async def test_client_certificate_is_not_accepted_for_a_node(mint: Mint, node_on: Any) -> None:
    told, noted = await _refused(node_on(1, mint.make("1")), node_on(2, mint.make(2)))
    assert "belongs to client 1 of cluster 'test', not to node 1" in told
    assert set(noted) == {"wrong-node"}


@pytest.mark.real
async def test_a_node_of_another_cluster_with_the_same_authority(mint: Mint, node_on: Any) -> None:
    told, noted = await _refused(node_on(1, mint.make(1, cluster="b")), node_on(2, mint.make(2)))
    assert "belongs to node 1 of cluster 'b', not to node 1 of cluster 'test'" in told
    assert set(noted) == {"wrong-cluster"}


@pytest.mark.real
async def test_an_unknown_authority_is_named_on_both_sides(
    mint: Mint, node_on: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """The accepting side rejects it after the dialing side has finished its TLS handshake."""
    other = Mint(mint.directory, "other")
    tls = other.make(1, authorities=[mint, other])
    told, noted = await _refused(node_on(1, tls), node_on(2, mint.make(2)))
    assert told.startswith("refused-certificate: the other side rejected our certificate")
    assert "unknown ca" in told
    assert set(noted) == {"bad-certificate"}
    assert "its CA is missing from `authorities`" in caplog.text


@pytest.mark.real
async def test_dialing_side_rejects_an_unknown_authority(
    mint: Mint, node_on: Any, caplog: pytest.LogCaptureFixture
) -> None:
    other = Mint(mint.directory, "other")
    tls = other.make(2, authorities=[mint, other])
    told, noted = await _refused(node_on(1, mint.make(1)), node_on(2, tls))
    assert told.startswith("bad-certificate: ")
    assert "it is not signed by a trusted authority" in told
    await until(lambda: "unknown ca" in caplog.text)
    assert set(noted) <= {"refused-certificate"}


@pytest.mark.real
async def test_a_certificate_that_expires_while_its_node_runs(
    mint: Mint, node_on: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Simulate a node that started while its certificate was valid.
    monkeypatch.setattr("trioraft.transport._tls._self_handshake", _let_pass)
    told, noted = await _refused(
        node_on(1, mint.make(1, begin=-9, end=-1)), node_on(2, mint.make(2))
    )
    assert told.startswith("refused-certificate: ")
    assert "certificate expired" in told
    assert set(noted) == {"bad-certificate"}


def _let_pass(
    tls: TlsConfig, client: ssl.SSLContext, server: ssl.SSLContext
) -> list[dict[str, Any]]:
    own = {
        "subjectAltName": (("URI", "trioraft://test/node/1"),),
        "notBefore": "Jan  1 00:00:00 2020 GMT",
        "notAfter": "Jan  1 00:00:00 2030 GMT",
    }
    return [own]


@pytest.mark.real
async def test_a_caller_without_a_certificate(mint: Mint, node_on: Any) -> None:
    two = node_on(2, mint.make(2))
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            await two.listen(nursery)
            caller = await Caller.dial(two.address)
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            stream = TlsStream(caller.stream, context)
            await stream.do_handshake()
            with pytest.raises(TlsError, match="certificate required"):
                await stream.receive_some()
            await until(lambda: refusals(two) == {"no-certificate": 1})
            await caller.close()
            nursery.cancel_scope.cancel()


@pytest.mark.real
async def test_old_tls_versions_are_rejected(mint: Mint, node_on: Any) -> None:
    tls = mint.make(1)
    two = node_on(2, mint.make(2))
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            await two.listen(nursery)
            caller = await Caller.dial(two.address)
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.load_cert_chain(tls.certificate, tls.key)
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            with pytest.raises(TlsError, match="protocol version"):
                await TlsStream(caller.stream, context).do_handshake()
            await caller.close()
            nursery.cancel_scope.cancel()


# Plain text and TLS.


def test_no_first_frame_begins_like_tls() -> None:
    """A TLS record starts with 22, 3, and 1 or 3; as a length, that exceeds the hello limit."""
    for version in (1, 3):
        for high in range(256):
            start = bytes([22, 3, version, high])
            assert int.from_bytes(start, "little") > HELLO_BYTES_MAX
            reader = FrameReader(HELLO_BYTES_MAX)
            reader.feed(start + bytes(4))
            with pytest.raises(WireError):
                reader.next_frame()
    assert HELLO_BYTES_MAX < 1 << 16 < FRAME_BYTES_LIMIT


@pytest.mark.real
async def test_plaintext_is_rejected_with_a_reason(mint: Mint) -> None:
    told, noted = await _refused(node(1, None), node(2, mint.make(2)))
    assert told == (
        "plain-text: rejected by the other side: this node accepts TLS only: give the caller"
        " certificates (`tls`)"
    )
    assert set(noted) == {"plain-text"}


@pytest.mark.real
async def test_tls_to_a_plaintext_node_reports_missing_certificates(mint: Mint) -> None:
    told, noted = await _refused(node(1, mint.make(1)), node(2, None))
    assert told.startswith("no-tls: ")
    assert "it may accept only plaintext" in told
    assert set(noted) == {"no-certificate"}


@pytest.mark.real
async def test_with_insecure_both_are_accepted_and_tls_is_dialled_first(mint: Mint) -> None:
    """Covers each step of a migration from plaintext to TLS, with nodes at most one step apart."""
    plain, both = partial(node, tls=None), partial(node, is_open=True)
    for one, two in (
        (both(1, mint.make(1)), plain(2)),
        (both(1, mint.make(1)), both(2, mint.make(2))),
        (both(1, mint.make(1)), node(2, mint.make(2))),
    ):
        encrypted = 2 if two.server._credentials is not None else 0
        async with pair(one, two, both_ways=True):
            await until(lambda: two.peer(1).connected_lanes == 2)  # noqa: B023  # ends within this iteration
            assert [one.peer(2).encrypted_lanes, two.peer(1).encrypted_lanes] == [encrypted] * 2


@pytest.mark.real
async def test_without_insecure_no_plain_text_is_dialled(mint: Mint) -> None:
    """An attacker who aborts TLS handshakes must not be able to force a downgrade to plaintext."""
    heard: list[bytes] = []

    async def cut(stream: trio.SocketStream) -> None:
        async with stream:
            heard.append(await stream.receive_some(65536))

    one = node(1, mint.make(1))
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            [listener] = await nursery.start(partial(trio.serve_tcp, cut, 0, host="127.0.0.1"))
            port = listener.socket.getsockname()[1]
            one.transport.set_address(2, f"127.0.0.1:{port}")
            await one.dial(nursery)
            await until(lambda: one.peer(2).attempts >= 4)
            nursery.cancel_scope.cancel()
    assert {data[:2] for data in heard} == {b"\x16\x03"}


# Users of Unix sockets.


def made_by_another_user() -> tuple[trio.SocketStream, trio.SocketStream]:
    """Return a Unix socket pair whose peer credentials are those of another user."""
    if os.geteuid():
        pytest.skip("only root can be another user for a moment")
    os.seteuid(65534)
    try:
        ends = socket.socketpair()
    finally:
        os.seteuid(0)
    one, other = (trio.SocketStream(trio.socket.from_stdlib_socket(end)) for end in ends)
    return one, other


async def test_unix_socket_accepts_only_the_same_user() -> None:
    two = node(2, None)
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            ours, theirs = made_by_another_user()
            nursery.start_soon(two.server.serve_stream, theirs, "unix:/2")
            welcome = await Caller(ours).hello(1, 2)
            assert welcome.refusal == "wrong-user"
            assert "belongs to user 65534, and this one to user 0" in welcome.detail
            assert refusals(two) == {"wrong-user": 1}
            assert two.receiver.checked == []
            await ours.aclose()

            ours, theirs = made_by_another_user()
            with pytest.raises(
                TransportError, match="rejected by this node: .* belongs to user 65534"
            ):
                await introduce(ours, identity(1), 2, "control", two.receiver)
            await ours.aclose()
            assert await theirs.receive_some(1) == b""  # not even a hello was sent
            await theirs.aclose()
