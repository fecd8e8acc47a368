"""The example service runs with TLS and health checks, and notifies systemd."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from launcher.ports import free_ports

from tests.support import progress
from trioraft.cli import main

EXAMPLES = Path(__file__).parent.parent.parent / "examples"
SERVICE = EXAMPLES / "service.py"

pytestmark = pytest.mark.processes


@pytest.fixture
def processes() -> Iterator[list[subprocess.Popen[bytes]]]:
    started: list[subprocess.Popen[bytes]] = []
    yield started
    for process in started:
        process.kill()
        process.wait()


def start(environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, str(SERVICE)], env={**os.environ, **environment}, stderr=subprocess.DEVNULL
    )


def ask(url: str) -> int:
    """Return the HTTP status, or 0 if there is no response."""
    try:
        with urllib.request.urlopen(url, timeout=progress.IDLE_SECONDS) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0


def make_certificates(directory: Path) -> None:
    assert main(["certificates", "init", str(directory), "--cluster", "counter"]) == 0
    for node_id in "123":
        assert main(["certificates", "add-node", str(directory), "--node", node_id]) == 0


def test_three_nodes_take_their_ids_from_their_host_names(
    tmp_path: Path, processes: list[subprocess.Popen[bytes]]
) -> None:
    make_certificates(tmp_path / "tls")
    ports = free_ports(6)
    nodes = ",".join(f"{number}=127.0.0.1:{port}" for number, port in enumerate(ports[:3], 1))
    for place in range(3):
        environment = {
            "TRIORAFT_TOKEN": "a token for this test",
            "HOSTNAME": f"counter-{place}",
            "TRIORAFT_NODES": nodes,
            "TRIORAFT_LISTEN": f"127.0.0.1:{ports[place]}",
            "TRIORAFT_DATA": str(tmp_path / f"data-{place}"),
            "TRIORAFT_TLS": str(tmp_path / "tls"),
            "TRIORAFT_HTTP": f"127.0.0.1:{ports[3 + place]}",
        }
        processes.append(start(environment))
    for port in ports[3:]:
        for probe in ("ready", "live"):
            url = f"http://127.0.0.1:{port}/health/{probe}"
            progress.until(lambda url=url: ask(url) == 200)
        assert ask(f"http://127.0.0.1:{port}/status") == 401, "the reports need the token"
    for process in processes:
        process.send_signal(signal.SIGTERM)
    assert [progress.wait(process) for process in processes] == [0, 0, 0]


def test_systemd_is_notified_when_the_node_is_ready(
    tmp_path: Path, processes: list[subprocess.Popen[bytes]]
) -> None:
    (port,) = free_ports(1)
    make_certificates(tmp_path / "authority")
    environment = {
        "TRIORAFT_NODE_ID": "1",
        "TRIORAFT_NODES": f"1=127.0.0.1:{port}",
        "TRIORAFT_DATA": str(tmp_path / "data"),
        "TRIORAFT_TLS": str(tmp_path / "authority"),
        "TRIORAFT_HTTP": "127.0.0.1:0",
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.bind(environment["NOTIFY_SOCKET"])
        process = start(environment)
        processes.append(process)
        assert progress.receive(notify) == b"READY=1"
        process.send_signal(signal.SIGHUP)
        process.send_signal(signal.SIGTERM)
        assert progress.receive(notify) == b"STOPPING=1"
    assert progress.wait(process) == 0
