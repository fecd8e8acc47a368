"""Nodes with certificates: real sockets, with a relay in front of each node that records all
bytes.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.certificates import Mint
from tests.support.manager.cluster import Events
from tests.support.manager.nodes import opened
from trioraft import (
    CertificateExpires,
    CertificatesRefused,
    ConfigError,
    MemoryNetwork,
    MemoryTransport,
    MultiRaftManager,
    Replicated,
    RpcServerConfig,
    StorageConfig,
    TcpTransport,
    TcpTransportConfig,
    TlsConfig,
    WalStorage,
    command,
    open_manager,
)
from trioraft.manager import _certificates
from trioraft.observe import Announcer, Counters
from trioraft.transport import Credentials

pytestmark = [pytest.mark.usefixtures("crashes"), pytest.mark.real]

SECRET = b"a word that no one else may read"


class Ledger(Replicated):
    def __init__(self) -> None:
        self.notes: list[str] = []

    @command
    def note(self, text: str) -> int:
        self.notes.append(text)
        return len(self.notes)


class Relay:
    """A TCP proxy for one node that records all traffic and can close all connections."""

    def __init__(self) -> None:
        self.port = 0
        """The node's port. While it is 0, the node is down and connections wait."""
        self.address = ""
        self.seen = bytearray()
        self._scopes: set[trio.CancelScope] = set()

    async def serve(self, task_status: trio.TaskStatus[None]) -> None:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.address = f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        task_status.started()
        await trio.serve_listeners(self._forward, listeners)

    async def _forward(self, caller: trio.SocketStream) -> None:
        try:
            with trio.CancelScope() as scope:
                self._scopes.add(scope)
                while not self.port:
                    await trio.sleep(0.01)
                async with (
                    caller,
                    await trio.open_tcp_stream("127.0.0.1", self.port) as node,
                    trio.open_nursery() as nursery,
                ):
                    nursery.start_soon(self._pump, caller, node)
                    await self._pump(node, caller)
                    nursery.cancel_scope.cancel()
        except* (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # one of the two nodes is gone

    async def _pump(self, source: trio.SocketStream, target: trio.SocketStream) -> None:
        async for data in source:
            self.seen += data
            await target.send_all(data)
        await trio.aclose_forcefully(target)

    def cut(self) -> None:
        """End all connections. New ones can be made."""
        for scope in self._scopes:
            scope.cancel()


class Three:
    """Three nodes, each of which can be started with other settings."""

    def __init__(self, nursery: trio.Nursery, directory: Path) -> None:
        self._nursery, self._directory = nursery, directory
        self.relays = {number: Relay() for number in (1, 2, 3)}
        self.managers: dict[int, MultiRaftManager] = {}
        self.ledgers: dict[int, Ledger] = {}
        self.transports: dict[int, TcpTransport] = {}
        self.events = {number: Events() for number in (1, 2, 3)}
        self._scopes: dict[int, tuple[trio.Event, trio.Event]] = {}

    async def start(self, number: int, tls: TlsConfig | None, *, insecure: bool = False) -> None:
        await self._nursery.start(partial(self._run, number, tls, insecure))

    async def _run(
        self,
        number: int,
        tls: TlsConfig | None,
        insecure: bool,
        task_status: trio.TaskStatus[None],
    ) -> None:
        transport = TcpTransport(TcpTransportConfig(insecure=insecure))
        leave, done = self._scopes[number] = trio.Event(), trio.Event()
        async with open_manager(
            node_id=number,
            cluster_id="test",
            storage=WalStorage(
                StorageConfig(base_dir=str(self._directory / str(number)), sync_on_write=False)
            ),
            transport=transport,
            server=RpcServerConfig(bind_addr="127.0.0.1:0", insecure=insecure),
            tls=tls,
            addresses={other: relay.address for other, relay in self.relays.items()},
            instruments=[self.events[number]],
        ) as manager:
            self.relays[number].port = int(manager.bound_addresses[0].rpartition(":")[2])
            ledger = Ledger()
            await manager.add_group(1, ledger, members={1, 2, 3})
            self.managers[number], self.ledgers[number] = manager, ledger
            self.transports[number] = transport
            task_status.started()
            await leave.wait()
        done.set()

    async def stop(self, number: int) -> None:
        leave, done = self._scopes[number]
        self.relays[number].port = 0
        leave.set()
        await done.wait()

    def lanes(self, kind: str = "connected_lanes") -> list[int]:
        return [
            getattr(peer, kind)
            for transport in self.transports.values()
            for peer in transport.statistics().peers.values()
        ]

    async def wait_lanes(self, kind: str = "connected_lanes") -> None:
        while self.lanes(kind) != [2] * 6:
            await trio.sleep(0.01)


@asynccontextmanager
async def three(directory: Path) -> AsyncIterator[Three]:
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            made = Three(nursery, directory)
            for relay in made.relays.values():
                await nursery.start(relay.serve)
            yield made
            for number in made.managers:
                await made.stop(number)
            nursery.cancel_scope.cancel()


class Load:
    """Clients that call continuously, each on one node's replica."""

    def __init__(self, cluster: Three) -> None:
        self._cluster = cluster
        self.done, self.slowest = 0, 0.0
        self.is_over = False

    async def client(self, number: int) -> None:
        while not self.is_over:
            began = trio.current_time()
            await self._cluster.ledgers[number].note(f"{SECRET.decode()} {self.done}")
            self.done += 1
            self.slowest = max(self.slowest, trio.current_time() - began)

    async def wait(self, more: int) -> None:
        """Wait until `more` additional calls have completed."""
        wanted = self.done + more
        while self.done < wanted:
            await trio.sleep(0.005)


async def test_no_command_can_be_read_on_the_wire(tmp_path: Path) -> None:
    mint, seen = Mint(tmp_path), {}
    for name in ("plain", "tls"):
        (tmp_path / name).mkdir()
        async with three(tmp_path / name) as cluster:
            for number in (1, 2, 3):
                await cluster.start(number, mint.make(number) if name == "tls" else None)
            await cluster.wait_lanes()
            assert cluster.lanes("encrypted_lanes") == [2 if name == "tls" else 0] * 6
            for ledger in cluster.ledgers.values():
                await ledger.note(SECRET.decode())
            seen[name] = b"".join(relay.seen for relay in cluster.relays.values())
    for word in (SECRET, b"trioraft"):
        assert word in seen["plain"]
        assert word not in seen["tls"]
    assert len(seen["tls"]) > 5000


async def test_certificates_and_authority_are_replaced_under_load(tmp_path: Path) -> None:
    """The three documented steps: trust both CAs, replace the certificates, drop the old CA."""
    old, new = Mint(tmp_path, "old"), Mint(tmp_path, "new")
    async with three(tmp_path) as cluster:
        files = {number: old.make(number) for number in (1, 2, 3)}
        for number, tls in files.items():
            await cluster.start(number, tls)
        await cluster.wait_lanes()
        for ledger in cluster.ledgers.values():
            await ledger.note("begin")
        before = cluster.lanes("connects")
        terms = {manager.get_group(1).status().term for manager in cluster.managers.values()}
        load = Load(cluster)
        async with trio.open_nursery() as nursery:
            for number in (1, 2, 3) * 5:
                nursery.start_soon(load.client, number)
            for signs, trusted in ((old, [old, new]), (new, [old, new]), (new, [new])):
                for number, manager in cluster.managers.items():
                    signs.make(number, authorities=trusted, into=files[number])
                    await manager.reload_certificates()
                    await load.wait(30)
            load.is_over = True
        assert cluster.lanes("connects") == before
        assert terms == {
            manager.get_group(1).status().term for manager in cluster.managers.values()
        }
        # New connections use the new certificates, and no node trusts the old CA.
        for relay in cluster.relays.values():
            relay.cut()
        while cluster.lanes("connects") != [count + 2 for count in before]:
            await trio.sleep(0.01)
        await cluster.wait_lanes("encrypted_lanes")
        outsider = Credentials(old.make(1, authorities=[old, new]))
        stream = await trio.open_tcp_stream("127.0.0.1", cluster.relays[2].port)
        tls_stream = await outsider.client_stream(stream)
        async with tls_stream:
            with pytest.raises(trioraft.transport.TlsError, match="unknown ca"):
                await tls_stream.receive_some()


async def test_a_cluster_goes_from_plain_text_to_tls(tmp_path: Path) -> None:
    mint = Mint(tmp_path)
    async with three(tmp_path) as cluster:
        files = {number: mint.make(number) for number in (1, 2, 3)}
        for number in files:
            await cluster.start(number, None)
        load = Load(cluster)
        async with trio.open_nursery() as nursery:
            for insecure in (True, False):
                for number, tls in files.items():
                    others = [other for other in files if other != number]
                    load.is_over = False
                    async with trio.open_nursery() as clients:
                        for other in others:
                            clients.start_soon(load.client, other)
                        await load.wait(10)
                        await cluster.stop(number)
                        await load.wait(10)
                        await cluster.start(number, tls, insecure=insecure)
                        await cluster.wait_lanes()
                        await load.wait(10)
                        load.is_over = True
                # An operator checks this before the next step.
                await cluster.wait_lanes("encrypted_lanes")
            nursery.cancel_scope.cancel()
        assert load.slowest < 5
        assert max(len(ledger.notes) for ledger in cluster.ledgers.values()) == load.done


# Configurations that are rejected at startup.


async def refused(text: str, tls: TlsConfig | None, **options: Any) -> None:
    with trio.fail_after(10), pytest.raises(ConfigError, match=text):
        async with opened(tls, **options):
            pytest.fail("the node has started")


async def test_SE_1_non_loopback_addresses_require_tls_or_insecure(tmp_path: Path) -> None:
    both = r"pass tls=TlsConfig\(\.\.\.\), or set insecure=True in"
    server = RpcServerConfig(bind_addr="0.0.0.0:0")
    storage = WalStorage(StorageConfig(base_dir=tmp_path / "data"))
    await refused(f"{both} RpcServerConfig", None, server=server, storage=storage)
    assert not (tmp_path / "data").exists()
    elsewhere = {1: "127.0.0.1:1", 2: "192.0.2.2:5001"}
    await refused(f"{both} TcpTransportConfig", None, addresses=elsewhere)
    tls = Mint(tmp_path).make(1)
    with trio.fail_after(10):
        async with opened(tls, server=server, addresses=elsewhere) as manager:
            assert manager.bound_addresses


async def test_foreign_or_invalid_certificates_are_rejected(tmp_path: Path) -> None:
    mint = Mint(tmp_path)
    await refused("belongs to node 2 of cluster 'test', but this is node 1", mint.make(2))
    await refused("cluster 'other', but this is .* 'test'", mint.make(1, cluster="other"))
    await refused("belongs to client ops", mint.make("ops"))
    await refused("has expired", mint.make(1, begin=-3, end=-1))
    await refused("must be a TlsConfig", {"key": "x"})  # type: ignore[arg-type]  # bad input


async def test_a_network_in_memory_has_no_tls(tmp_path: Path) -> None:
    transport = MemoryTransport(MemoryNetwork())
    tls = Mint(tmp_path).make(1)
    await refused("MemoryTransport does not support `tls`", tls, transport=transport, server=None)


async def test_reload_certificates_fails_without_tls() -> None:
    with trio.fail_after(10):
        async with opened(None) as manager:
            with pytest.raises(ConfigError, match="pass `tls` to open_manager"):
                await manager.reload_certificates()


# While a node runs.


async def test_changed_certificate_files_are_reloaded_automatically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_certificates, "POLL_SECONDS", 0.01)
    caplog.set_level(logging.INFO)
    mint, events = Mint(tmp_path), Events()
    tls = mint.make(1)
    with trio.fail_after(10):
        async with opened(tls, instruments=[events]) as manager:
            good = tls.certificate.read_bytes()
            tls.certificate.write_bytes(mint.make(2).certificate.read_bytes())
            while not events.of(CertificatesRefused):
                await trio.sleep(0.01)
            assert "does not match the certificate" in events.of(CertificatesRefused)[0].reason
            with pytest.raises(ConfigError):
                await manager.reload_certificates()
            tls.certificate.write_bytes(good)
            mint.make(1, begin=-85, end=5, into=tls)
            while not events.of(CertificateExpires):
                await trio.sleep(0.01)
            assert events.of(CertificateExpires)[0].days == 7
            assert len(events.of(CertificatesRefused)) == 1
            assert "the certificate of node 1 of cluster 'test' is valid until 2" in caplog.text


async def test_rejected_certificate_files_are_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A certificate may become valid later without any change to the files."""
    monkeypatch.setattr(_certificates, "POLL_SECONDS", 0.01)
    mint, events = Mint(tmp_path), Events()
    tls = mint.make(1)
    faults = iter([ConfigError("not valid yet")] * 3)

    def check(_tls: TlsConfig) -> None:
        for fault in faults:
            raise fault

    with trio.fail_after(10):
        async with opened(tls, instruments=[events]):
            monkeypatch.setattr("trioraft.transport._tls._check_files", check)
            mint.make(1, begin=-85, end=5, into=tls)
            while not events.of(CertificateExpires):
                await trio.sleep(0.01)
            assert [event.reason for event in events.of(CertificatesRefused)] == ["not valid yet"]


def test_certificate_expiry_is_announced(tmp_path: Path) -> None:
    days = 86400.0
    clock = {"now": time.time()}
    credentials = Credentials(Mint(tmp_path, days=400).make(1, begin=-275, end=90))
    events = Events()
    certificates = _certificates.Certificates(
        credentials, Announcer(Counters(), [events]), lambda: clock["now"]
    )
    told, texts = [], []
    for day in range(92):
        clock["now"] += 0 if day == 0 else days
        certificates.announce_expiry()
        certificates.announce_expiry()
        told += [(day, event.days) for event in events.of(CertificateExpires)]
        texts += [str(event) for event in events.of(CertificateExpires)]
        events.seen.clear()
    assert told == [(60, 30), (83, 7), (89, 1), (90, 0)]
    assert texts[1].startswith("the certificate of node 1 of cluster 'test' in ")
    assert "expires within 7 days, on 2" in texts[1]
    assert "expired on 2" in texts[3]
