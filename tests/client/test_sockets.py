"""Relaying with TLS, names with several addresses and connection limits, on real sockets."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import AsyncExitStack

import pytest
import trio

import trioraft
from tests.support.certificates import Mint
from tests.support.client.sockets import Note, manager, node
from trioraft import NotAllowedError, Rights, SessionExpiredError, TransportError
from trioraft.client import _connection, connect_node
from trioraft.objects import Map
from trioraft.sessions._session_table import encode_call, encode_open
from trioraft.transport import _server, open_stream, parse_address
from trioraft.wire import RequestKind

pytestmark = pytest.mark.real

PLAIN = trioraft.TcpTransportConfig(insecure=True)


@pytest.fixture
def mint(tmp_path):
    return Mint(tmp_path)


async def test_relayed_calls_keep_the_rights_and_sessions_of_their_client(mint, monkeypatch):
    both = {
        "shop": Rights({"command", "query"}),
        "other": Rights({"command"}),
        "ops": Rights({"operate"}),
        "reader": Rights({"query"}),
    }
    with trio.fail_after(60):
        async with (
            manager(1, tls=mint.make(1), clients=both | {"near": both["shop"]}) as near,
            manager(2, tls=mint.make(2), clients=both | {"far": both["shop"]}) as far,
        ):
            addresses = {1: near.bound_addresses[0], 2: far.bound_addresses[0]}
            for each in (near, far):
                for node_id, address in addresses.items():
                    await each.set_address(node_id, address)
            await far.add_group(8, Note(), members={2})

            async def firewall(address):
                if str(address) != addresses[1]:
                    await trio.sleep_forever()
                return await open_stream(address)

            monkeypatch.setattr(_connection, "_open_stream", firewall)
            async with trioraft.connect([addresses[1]], tls=mint.make("shop")) as shop:
                await shop.open(8, Note).write("hello")
                assert await shop.open(8, Note).read() == "hello"
            for name, denier in (("reader", 1), ("far", 1), ("near", 2)):
                async with trioraft.connect([addresses[1]], tls=mint.make(name)) as client:
                    with pytest.raises(NotAllowedError, match=f"right to command on node {denier}"):
                        await client.open(8, Note).write("no")

            async with (
                connect_node(addresses[1], tls=mint.make("ops")) as ops,
                ops.stream("relay", 2, "backup", 8) as parts,
            ):
                assert [part async for part in parts]

            ask = "relay", 2, "ask", 8, far.get_group(8).key.incarnation, RequestKind.SESSION.value
            write = trioraft.objects.CallCodec().encode(
                trioraft.objects.Call("write", 1, {"text": "x"})
            )
            async with (
                connect_node(addresses[1], tls=mint.make("shop")) as owner,
                connect_node(addresses[1], tls=mint.make("other")) as other,
            ):
                entry = encode_call(await owner.call(*ask, encode_open(1)), 1, 0, write)
                with pytest.raises(SessionExpiredError):
                    await other.call(*ask, entry)
                with pytest.raises(NotAllowedError, match="only a node"):
                    await other.call("relayed", "shop", "object", 8)
                for method in ("relay", "relayed", "topology"):
                    with pytest.raises(trioraft.ConfigError):
                        await other.call("relay", 2, method, "shop", "object", 8)
                assert far.open(8, Note).text == "hello"
                await owner.call(*ask, entry)
                assert far.open(8, Note).text == "x"


async def test_the_name_of_a_sharded_map_grants_its_shards(mint):
    clients = {"shop": Rights({"command", "query"}, groups={"users"})}
    placement = trioraft.PlacementConfig(objects=[Map], directory=[1])
    with trio.fail_after(60):
        async with manager(1, tls=mint.make(1), clients=clients, placement=placement) as host:
            for name in ("users", "users/secret"):
                await host.create_sharded_map(name, shards=2, replicas=1)
            async with trioraft.connect(host.bound_addresses, tls=mint.make("shop")) as shop:
                assert await (await shop.open_sharded_map("users")).put("ada", 1) == 1
                with pytest.raises(NotAllowedError):
                    await shop.open_sharded_map("users/secret")


@pytest.fixture
def dns(monkeypatch):
    """Resolve ``cluster.test`` to the keys of a dict, and connect each to the value's address."""
    hosts, real = {}, socket.getaddrinfo

    def resolve(host, port, *rest, **options):
        if host != "cluster.test":
            return real(host, port, *rest, **options)
        if options.get("flags"):
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(_connection, "_shuffled", list)
    monkeypatch.setattr(
        _connection, "_open_stream", lambda at: open_stream(parse_address(hosts[at.host]))
    )
    return hosts


async def test_a_name_works_when_its_first_addresses_are_dead_and_silent(dns):
    with socket.socket() as dead, socket.create_server(("127.0.0.1", 0)) as silent:
        dead.bind(("127.0.0.1", 0))
        async with node(None) as address:
            dns["127.0.0.2"] = f"127.0.0.1:{dead.getsockname()[1]}"
            dns["127.0.0.3"] = f"127.0.0.1:{silent.getsockname()[1]}"
            dns["127.0.0.4"] = address
            patient = trioraft.TcpTransportConfig(insecure=True, connect_timeout=3600)
            async with trioraft.connect(["cluster.test:1"], config=patient) as client:
                assert await client.open(8, Note).read() == ""


async def test_a_name_is_resolved_again(dns):
    async with node(None) as second, trio.open_nursery() as nursery:

        async def first(task_status):
            async with node(None) as address:
                task_status.started(address)
                await replaced.wait()

        replaced = trio.Event()
        dns["127.0.0.2"] = await nursery.start(first)
        async with trioraft.connect(["cluster.test:1"], config=PLAIN) as client:
            note = client.open(8, Note)
            await note.write("first")
            dns.clear()
            dns["127.0.0.3"] = second
            replaced.set()
            while await note.read() == "first":
                pass


@pytest.mark.parametrize("has_tls", [False, True])
async def test_operators_have_reserved_connections(mint, has_tls):
    def tls(name):
        return mint.make(name) if has_tls else None

    async with node(tls(1), clients_max=2, clients_reserved=1) as address, AsyncExitStack() as held:
        for _ in range(2):
            await held.enter_async_context(trioraft.connect([address], tls=tls("writer")))
        with pytest.raises(TransportError, match="all 2 client slots"):
            await held.enter_async_context(
                connect_node(address, tls=tls("writer"), operator=has_tls)
            )
        operator = connect_node(address, tls=tls("ops"), operator=True)
        assert (await (await held.enter_async_context(operator)).call("status"))["node"]["id"] == 1
        with pytest.raises(TransportError, match="clients_reserved"):
            await held.enter_async_context(connect_node(address, tls=tls("ops"), operator=True))


@pytest.mark.skipif(sys.platform == "win32", reason="there is no descriptor limit")
async def test_applications_leave_descriptors_for_operators(monkeypatch):
    async with node(None) as address, AsyncExitStack() as held:
        # Above all open descriptors, or the operator's could be the first one after a gap.
        limit = max(int(each.name) for each in os.scandir("/dev/fd")) + 100
        monkeypatch.setattr(_server, "_limit", lambda: limit)
        with pytest.raises(TransportError, match="out of file descriptors"):
            for _ in range(limit):
                await held.enter_async_context(connect_node(address))
        async with connect_node(address, operator=True) as operator:
            assert (await operator.call("status"))["node"]["id"] == 1
