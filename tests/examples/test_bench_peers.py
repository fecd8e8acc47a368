"""The comparison with other systems: its clients, its page, and a short run."""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

import attrs
import pytest
from benchmarks import cli, peers, scale, throughput
from benchmarks.objects import scenario
from benchmarks.page import PARTS, Page
from benchmarks.servers import Connection, EtcdConnection, NatsConnection

from tests.support import ROOT


class Server:
    """The server side of a connection."""

    def __init__(self, kind: type[Connection]) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.client = kind(listener.getsockname()[1])
            self._socket, _ = listener.accept()
        self._socket.settimeout(10)

    def read(self) -> bytes:
        self.client.flush()
        return self._socket.recv(1 << 16)

    def answer(self, data: bytes) -> list[int]:
        """Send a response byte by byte, and return the clients whose writes it acknowledges."""
        answered = []
        for byte in data:
            self._socket.sendall(bytes((byte,)))
            answered += self.client.receive()
        return answered

    def close(self) -> None:
        self.client.socket.close()
        self._socket.close()


@pytest.fixture
def etcd() -> Iterator[Server]:
    server = Server(EtcdConnection)
    yield server
    server.close()


@pytest.fixture
def nats() -> Iterator[Server]:
    server = Server(NatsConnection)
    yield server
    server.close()


# --- clients of servers ---------------------------------------------------------------------------


def frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return struct.pack(">I", len(body))[1:] + struct.pack(">BBI", kind, flags, stream) + body


HEADERS, DATA, END, RESET, SETTINGS = 1, 0, 1, 3, 4


@pytest.mark.real
def test_an_etcd_write_is_acknowledged_by_its_stream(etcd: Server) -> None:
    etcd.client.write(7, 1, b"first")
    etcd.client.write(8, 1, b"second")
    sent = etcd.read()
    assert sent.startswith(b"PRI * HTTP/2.0")
    assert sent.index(b"first") < sent.index(b"second")
    answers = (
        frame(SETTINGS, 0, 0, bytes(6))
        + frame(HEADERS, 4, 3)
        + frame(DATA, 0, 3, b"response")
        + frame(HEADERS, 4 | END, 3)
        + frame(RESET, 0, 3, bytes(4))
    )
    assert etcd.answer(answers) == [8]
    assert etcd.read() == frame(SETTINGS, END, 0)
    assert etcd.answer(frame(DATA, 0, 1)) == [7]


@pytest.mark.real
def test_a_write_that_etcd_rejects_is_an_error(etcd: Server) -> None:
    etcd.client.write(7, 1, b"command")
    with pytest.raises(SystemExit, match="rejected"):
        etcd.answer(frame(HEADERS, 4 | END, 1, b"grpc-status"))
    with pytest.raises(SystemExit, match="rejected"):
        etcd.answer(frame(RESET, 0, 1, bytes(4)))


@pytest.mark.real
def test_a_nats_write_is_acknowledged_by_its_number(nats: Server) -> None:
    nats.client.write(7, 1, b"first")
    nats.client.write(8, 2, b"second")
    sent = nats.read()
    first, second = re.findall(rb"PUB bench\.\d (\S+) \d+\r\n\w+\r\n", sent)
    answer = b'{"seq":1}'
    message = b"MSG %s 1 %d\r\n%s\r\n"
    assert nats.answer(b"INFO {}\r\nPING\r\n" + message % (second, len(answer), answer)) == [8]
    assert nats.read() == b"PONG\r\n"
    with pytest.raises(SystemExit, match="rejected a write"):
        nats.answer(message % (first, 10, b'{"error":1'))


@pytest.mark.real
def test_a_server_that_goes_away_is_an_error(nats: Server) -> None:
    nats._socket.close()
    with pytest.raises(SystemExit, match="closed"):
        nats.client.receive()


# --- the page -------------------------------------------------------------------------------------


def system(name: str, *, is_synced: bool) -> dict[str, Any]:
    load = {"per_second": 1234.5, "p50_ms": 1.234, "p99_ms": 123.4, "errors": 0, "client_cores": 1}
    loads = {each.name: load for each in throughput.LOADS}
    return {
        "name": name,
        "version": "1.2",
        "is_synced": is_synced,
        "setting": "default",
        "loads": loads,
    }


RESULT = {
    "machine": "2 cores",
    "python": "3.11",
    "date": "2026-01-01",
    "rounds": 5,
    "seconds": 1,
    "systems": [system("trioraft", is_synced=True), system("other & <more>", is_synced=False)],
    "left_out": {"third": "there is no third"},
}


def test_writing_a_page_replaces_only_marked_sections_and_plots(tmp_path: Path) -> None:
    path = tmp_path / "page.md"
    parts = [f"<!-- {part} -->\nold\n<!-- end of {part} -->\nkept\n" for part in PARTS]
    path.write_text("".join(parts))
    for _ in range(2):
        Page(path).write(RESULT, **dict.fromkeys(PARTS, "new"))
    text = path.read_text()
    assert (text.count("new"), text.count("kept"), text.count("old")) == (3, 3, 0)
    plots = sorted(tmp_path.glob("*.svg"))
    assert [plot.name for plot in plots] == ["page_latency.svg", "page_writes.svg"]
    for plot in plots:
        drawn = " ".join(ET.parse(plot).getroot().itertext())
        assert "other & <more>" in drawn


def test_a_page_without_markers_is_rejected_before_measuring(tmp_path: Path) -> None:
    path = tmp_path / "page.md"
    path.write_text("<!-- systems -->")
    with pytest.raises(SystemExit, match="lacks the markers"):
        peers.run_peers(1, 10, tmp_path, path)


def test_the_performance_page_has_all_markers() -> None:
    Page(ROOT / "docs" / "performance.md", [*PARTS, "objects"])


def test_the_table_shows_settings_and_caveats() -> None:
    head, own, _ = peers.cells(RESULT)
    assert len(head) == len(own)
    assert own[:3] == ["trioraft\n1.2", "yes\ndefault", "1,234 *\n1.23, 123"]
    notes = "\n".join(peers.notes(RESULT))
    assert "clients were the bottleneck" in notes
    assert "Skipped: third: there is no third" in notes


# --- short runs -----------------------------------------------------------------------------------


def test_a_missing_system_is_skipped_with_an_install_hint(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(peers, "find_program", lambda name: None)
    packages = []
    for peer in peers.PEERS:
        if peer.name not in ("trioraft", "PySyncObj"):
            with pytest.raises(peers.Missing) as missing:
                peer.find(tmp_path)
            packages += re.findall(r"apt-get install (\S+)", str(missing.value))
    assert packages == ["etcd-server", "golang-go", "nats-server", "nats-server"]


def test_targets_are_judged_for_the_systems_that_were_measured() -> None:
    def system(name: str, p50_ms: float, per_second: float) -> dict[str, Any]:
        figures = {"p50_ms": p50_ms, "per_second": per_second}
        return {"name": name, "loads": {load.name: figures for load in throughput.LOADS}}

    systems = [system("trioraft", 1, 140), system("hashicorp/raft", 1, 100), system("NATS", 0, 99)]
    assert peers.targets(systems) == {
        "1 in sequence: a single write takes no longer than with hashicorp/raft": True,
        "500 in flight: 1.5 times as many as with hashicorp/raft": False,
        "500 on 500 groups: more writes than with NATS": True,
    }
    assert peers.targets(systems[1:]) == {}


@pytest.mark.processes
@pytest.mark.slow
def test_a_short_round(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("pysyncobj")
    by_name = {peer.name: peer for peer in peers.PEERS}
    start = peers._servers("no such kind")
    broken = attrs.evolve(by_name["trioraft"], name="broken", start=start)
    chosen = (by_name["trioraft"], by_name["PySyncObj"], broken)
    monkeypatch.setattr(peers, "PEERS", chosen)
    monkeypatch.setattr(peers, "ROUNDS", 1)
    monkeypatch.setattr(peers, "LOADS", throughput.LOADS[1:2])
    monkeypatch.setattr(throughput, "WARM_UP_SECONDS", 0.1)
    monkeypatch.setattr(scale, "ROUNDS", 1)
    monkeypatch.setattr(scale, "SETTLE_SECONDS", 0)
    monkeypatch.setattr(scenario, "ROUNDS", 1)
    assert cli.main(["--peers", "--seconds", "1", "--groups", "10", "--rows", "leader"]) == 0
    output = capsys.readouterr()
    assert re.search(r"`Map.put` on the leader, 500 in flight \| [\d,]+/s", output.out)
    assert re.search(r"trioraft .* yes ", output.out)
    assert "PySyncObj" in output.out  # reported as skipped if it loses its leader on a busy host
    assert "broken is skipped" in output.err
    [seconds] = re.findall(r"one node is killed: \D*([\d.]+)", output.out)
    assert float(seconds) > 0.5, "no group has a new leader before the old one counts as dead"
    assert "single node with 100 open groups" in output.out
