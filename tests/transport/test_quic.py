"""QUIC streams and their listener. test_conformance.py and test_tls.py also run over QUIC."""

from __future__ import annotations

import errno
import random
import socket
import ssl
import time
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
import trio.testing
from aioquic.quic.connection import QuicConnection

from tests.support.certificates import Mint
from tests.support.transport.configs import node, refusals
from tests.support.transport.kit import Caller, pair, until, vote
from trioraft.transport import QuicAddress, RpcServerConfig, open_stream, parse_address, quic
from trioraft.transport.quic import _dialler, _listener, _stream
from trioraft.transport.quic._stream import WINDOW

pytestmark = pytest.mark.real

QUIC = RpcServerConfig(bind_addr="quic://127.0.0.1:0")


class Site:
    """A listener whose handler hands each stream to the test."""

    def __init__(self, listener, nursery):
        self.listener, self.nursery, self.address = listener, nursery, listener.address
        self._put, self._accepted = trio.open_memory_channel(100)

    async def handle(self, stream, _remote):
        self._put.send_nowait(stream)
        await trio.sleep_forever()

    async def connect(self, address=None):
        return await open_stream(address or self.address), await self._accepted.receive()


@asynccontextmanager
async def listening(address="quic://127.0.0.1:0", handler=None):
    [listener] = await quic.open_listeners(parse_address(address, low=0))
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            site = Site(listener, nursery)
            nursery.start_soon(listener.serve, handler or site.handle)
            yield site
            nursery.cancel_scope.cancel()


def udp(target):
    made = trio.socket.socket(type=socket.SOCK_DGRAM)
    made._sock.connect((target.host, target.port))
    return made


class Relay:
    """A NAT for one dialler. It can change its outer port, and drop datagrams."""

    def __init__(self, site, drops=lambda: False):
        self.drops, self._site, self._dialler = drops, site, None
        self._inner = trio.socket.socket(type=socket.SOCK_DGRAM)
        self._inner._sock.bind(("127.0.0.1", 0))
        self.address = QuicAddress(*self._inner.getsockname())
        self._scope = trio.CancelScope()
        self.rebind()
        site.nursery.start_soon(self._outwards)

    def rebind(self):
        self._scope.cancel()
        self._outer, self._scope = udp(self._site.address), trio.CancelScope()
        self._site.nursery.start_soon(self._inwards, self._outer, self._scope)

    async def _outwards(self):
        with self._inner:
            while True:
                datagram, self._dialler = await self._inner.recvfrom(2048)
                if not self.drops():
                    self._outer._sock.send(datagram)

    async def _inwards(self, outer, scope):
        with outer, scope:
            while True:
                datagram = await outer.recv(2048)
                if not self.drops():
                    self._inner._sock.sendto(datagram, self._dialler)


class Stranger:
    """A QUIC client that sends only when the test says so."""

    def __init__(self, address):
        self.socket, self._target = udp(address), (address.host, address.port)
        settings = _stream.configuration(is_client=True, verify_mode=ssl.CERT_NONE)
        self.quic = QuicConnection(configuration=settings)
        self.quic.connect(self._target, trio.current_time())

    def next_datagram(self):
        return self.quic.datagrams_to_send(trio.current_time())[0][0]

    async def get_token(self):
        """Return the Retry packet that answers the first datagram."""
        await self.socket.send(self.next_datagram())
        retry = await self.socket.recv(2048)
        self.quic.receive_datagram(retry, self._target, trio.current_time())
        return retry


async def read_all(stream):
    return b"".join([data async for data in stream])


async def check_echo(one, other):
    for source, target in ((one, other), (other, one)):
        await source.send_all(b"!")
        assert await target.receive_some() == b"!"


# The stream.


async def test_the_stream_meets_trios_contract():
    async with listening() as site:

        async def clogged():
            pair = await site.connect()
            await pair[0].send_all(bytes(WINDOW))
            await pair[1].send_all(bytes(WINDOW))
            return pair

        await trio.testing.check_two_way_stream(site.connect, clogged)


@pytest.mark.parametrize("closer", [0, 1], ids=["dialler", "listener"])
async def test_data_arrives_after_a_close_despite_loss(closer):
    rng = random.Random(closer)
    data = rng.randbytes(2 * WINDOW)
    async with listening() as site:
        relay = Relay(site)
        streams = await site.connect(relay.address)
        relay.drops = lambda: rng.random() < 0.05

        async def send():
            await streams[closer].send_all(data)
            await trio.aclose_forcefully(streams[closer])

        site.nursery.start_soon(send)
        assert await read_all(streams[1 - closer]) == data


async def test_a_stalled_reader_stops_the_sender():
    async with listening() as site:
        sender, reader = await site.connect()
        site.nursery.start_soon(sender.send_all, bytes(3 * WINDOW))
        await until(lambda: len(reader._inbox) == WINDOW, 20)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert sender._written == len(reader._inbox) == WINDOW
        received = 0
        while received < 3 * WINDOW:
            received += len(await reader.receive_some())
        await check_echo(sender, reader)


@pytest.mark.parametrize(
    ("stream_id", "data"),
    [(2, bytes(WINDOW + 1)), (6, (1).to_bytes(8, "little")), (0, b"x")],
    ids=["beyond the window", "credit for nothing", "another stream"],
)
async def test_a_violation_ends_that_connection_only(stream_id, data):
    async with listening() as site:
        (bad, victim), good = await site.connect(), await site.connect()
        bad._write(stream_id, data)
        for stream in (bad, victim):
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()
        await check_echo(*good)


async def test_credit_for_data_that_is_still_queued_is_a_violation():
    async with listening() as site:
        bad, victim = await site.connect()
        await check_echo(bad, victim)
        victim._send = lambda *_: None  # nothing is acknowledged, so congestion control holds back
        await victim.send_all(bytes(WINDOW // 2))
        bad._write(6, (WINDOW // 2).to_bytes(8, "little"))
        with pytest.raises(trio.BrokenResourceError, match="violated flow control"):
            await victim.receive_some()


async def test_an_exception_in_aioquic_ends_that_connection_only():
    async with listening() as site:
        (dialled, failing), good = await site.connect(), await site.connect()
        failing._quic.receive_datagram = lambda *_: 1 / 0
        await dialled.send_all(b"x")
        with pytest.raises(trio.BrokenResourceError, match="ZeroDivisionError"):
            await failing.receive_some()
        with pytest.raises(trio.BrokenResourceError):
            await dialled.receive_some()
        await check_echo(*good)


async def test_a_closed_stream_ends_although_the_other_side_is_gone(monkeypatch):
    monkeypatch.setattr(_stream, "LINGER_SECONDS", 0.05)
    is_cut = trio.Event()

    async def close(stream, _remote):
        await stream.receive_some()
        is_cut.set()
        await stream.aclose()

    async with listening(handler=close) as site:
        dialled = await open_stream(Relay(site, drops=is_cut.is_set).address)
        await dialled.send_all(b"x")
        await is_cut.wait()
        await dialled.aclose()
        await until(lambda: not site.listener._routes)
        system = trio.lowlevel.current_root_task().child_nurseries[0]
        await until(lambda: not any("QUIC" in task.name for task in system.child_tasks))


async def test_an_unanswered_write_ends_the_connection(monkeypatch):
    """As after a restart of the listener, behind a firewall that drops ICMP."""
    monkeypatch.setattr(_dialler, "SILENCE_SECONDS", 0.05)
    async with listening() as site:
        relay = Relay(site)
        dialled, _ = await site.connect(relay.address)
        relay.drops = lambda: True
        await trio.testing.wait_all_tasks_blocked(0.05)
        await dialled.send_all(b"x")
        with pytest.raises(trio.BrokenResourceError, match="does not respond"):
            await dialled.receive_some()


async def test_a_stall_of_this_process_is_not_silence_of_the_other(monkeypatch):
    monkeypatch.setattr(_dialler, "SILENCE_SECONDS", 0.01)
    # The other side runs in this process too, so any further pause delays its response.
    monkeypatch.setattr(_stream, "_GRACE_SECONDS", 20)
    async with listening() as site:
        dialled, accepted = await site.connect()
        for _ in range(3):
            await dialled.send_all(b"x")
            time.sleep(0.02)  # noqa: ASYNC251  # a blocked event loop is the subject
            assert await accepted.receive_some() == b"x"
            await check_echo(accepted, dialled)


async def test_a_closed_port_is_reported_at_once():
    async with listening() as site:
        pass
    with trio.fail_after(5), pytest.raises(ConnectionRefusedError):
        await open_stream(site.address)


# Addresses.


async def test_a_connection_survives_a_new_port_and_a_new_id():
    async with listening() as site:
        relay = Relay(site)
        dialled, accepted = await site.connect(relay.address)
        for _ in range(3):
            await check_echo(dialled, accepted)
            relay.rebind()
            dialled._quic.change_connection_id()
        await check_echo(dialled, accepted)


@pytest.mark.parametrize("is_reported", [True, False], ids=["as with IPv4", "as with IPv6"])
async def test_a_dialler_that_loses_its_address_continues_from_another(monkeypatch, is_reported):
    address = "127.0.0.1"

    class Socket(socket.socket):
        def send(self, data):
            if self.getsockname()[0] == address:
                super().send(data)
            elif is_reported:
                raise OSError(errno.ENETUNREACH, "Network is unreachable")

    def make(family):
        made = Socket(family, socket.SOCK_DGRAM)
        made.setblocking(False)
        made.bind((address, 0))
        return made

    monkeypatch.setattr(_dialler, "datagram_socket", make)
    monkeypatch.setattr(_dialler, "ROUTE_SECONDS", 60 if is_reported else 0.05)
    async with listening() as site:
        dialled, accepted = await site.connect()
        await check_echo(dialled, accepted)
        address = "127.0.0.2"
        await check_echo(dialled, accepted)
        assert accepted._quic.get_peer_address()[0] == "127.0.0.2"


async def test_ipv6():
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind(("::1", 0))
    except OSError:
        pytest.skip("this host has no IPv6")
    async with listening("quic://[::1]:0") as site:
        assert str(site.address).startswith("quic://[::1]:")
        await check_echo(*await site.connect())


async def test_a_wildcard_listener_responds_from_the_address_that_was_dialled(monkeypatch):
    def on_loopback_only(family):
        made = socket.socket(family, socket.SOCK_DGRAM)
        made.setblocking(False)
        try:
            made.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        except OSError:
            made.close()
            pytest.skip("this host cannot restrict a socket to loopback")
        return made

    monkeypatch.setattr(_listener, "datagram_socket", on_loopback_only)
    async with listening("quic://0.0.0.0:0") as site:
        await check_echo(*await site.connect(QuicAddress("127.0.0.7", site.address.port)))


# The listener.


async def test_no_state_is_kept_until_the_address_is_validated():
    async with listening() as site:
        stranger = Stranger(site.address)
        with stranger.socket, udp(site.address) as elsewhere:
            assert len(await stranger.get_token()) < 200
            with_token = stranger.next_datagram()
            await elsewhere.send(with_token)
            await trio.testing.wait_all_tasks_blocked(0.05)
            assert site.listener._routes == {}
            await stranger.socket.send(with_token)
            await until(lambda: site.listener._routes)


async def test_half_open_connections_are_limited_and_lock_nobody_out(tmp_path):
    mint = Mint(tmp_path)
    limited = RpcServerConfig(bind_addr="quic://127.0.0.1:0", unauthenticated_connections_max=4)
    one, two = node(1, mint.make(1), at=QUIC), node(2, mint.make(2), at=limited)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            await two.listen(nursery)
            for _ in range(12):
                stranger = Stranger(parse_address(two.address))
                with stranger.socket:
                    await stranger.get_token()
                    await stranger.socket.send(stranger.next_datagram())
                    await stranger.socket.recv(2048)
            await until(lambda: two.server.statistics().evicted == 8)
            assert two.server.statistics().unauthenticated == 4
            one.transport.set_address(2, two.address)
            await one.dial(nursery)
            await until(lambda: one.peer(2).connected_lanes == 2, 20)
            nursery.cancel_scope.cancel()


async def test_closed_streams_that_linger_are_limited(monkeypatch):
    monkeypatch.setattr(_listener, "LINGERING_MAX", 2)
    streams = []

    async def close(stream, _remote):
        await stream.receive_some()
        stream._send = lambda *_: None  # so that the close is never confirmed
        await stream.aclose()
        streams.append(stream)

    async with listening(handler=close) as site:
        for count in range(1, 6):
            await (await open_stream(site.address)).send_all(b"x")
            await until(partial(lambda count: len(streams) == count, count))
        await until(lambda: {*site.listener._routes.values()} == {*streams[-2:]})


async def test_malformed_datagrams_affect_no_connection(seed):
    rng = random.Random(seed)
    async with listening() as site:
        streams = await site.connect()
        stranger = Stranger(site.address)
        await stranger.get_token()
        known_id = streams[1]._quic.host_cid
        samples = [
            stranger.next_datagram(),
            b"\x40" + known_id + rng.randbytes(40),
            rng.randbytes(3000),
        ]
        with stranger.socket:
            for number in range(600):
                datagram = bytearray(rng.choice(samples))
                for _ in range(rng.randint(1, 4)):
                    datagram[rng.randrange(rng.choice((8, 48)))] = rng.randrange(256)
                length = rng.choice((len(datagram), rng.randrange(60)))
                await stranger.socket.send(datagram[:length])
                if number % 50 == 0:
                    await check_echo(*streams)
        await check_echo(*streams)


async def test_insecure_does_not_allow_plaintext_inside_quic(tmp_path):
    tolerant = RpcServerConfig(bind_addr="quic://127.0.0.1:0", insecure=True)
    two = node(2, Mint(tmp_path).make(2), at=tolerant)
    async with trio.open_nursery() as nursery:
        await two.listen(nursery)
        caller = await Caller.dial(two.address)
        await caller.hello(1, 2)
        assert await caller.is_closed()
        assert refusals(two) == {"plain-text": 1}
        nursery.cancel_scope.cancel()


async def test_reloaded_certificates_apply_to_new_connections(tmp_path):
    old, new = Mint(tmp_path, "old"), Mint(tmp_path, "new")
    files = old.make(2)
    one, two = node(1, old.make(1), at=QUIC), node(2, files, at=QUIC)
    async with pair(one, two) as (_, _, nursery):
        new.make(2, into=files)
        two.server._credentials.reload()
        three = node(3, new.make(3), at=QUIC)
        three.transport.set_address(2, two.address)
        await three.dial(nursery)
        await until(lambda: three.peer(2).connected_lanes == 2)
        one.transport.send_vote(2, [vote(1, 2)])
        await two.receiver.wait(lambda: two.receiver.has_more_than(0))
