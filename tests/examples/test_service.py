"""The service starts with the commands from its systemd and Kubernetes files."""

from __future__ import annotations

import configparser
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from launcher.ports import free_ports

from trioraft.cli import main

EXAMPLES = Path(__file__).parent.parent.parent / "examples"
SERVICE = EXAMPLES / "service.py"
SECONDS = 40.0

pytestmark = pytest.mark.processes


@pytest.fixture
def processes() -> Iterator[list[subprocess.Popen[bytes]]]:
    started: list[subprocess.Popen[bytes]] = []
    yield started
    for process in started:
        process.kill()
        process.wait()


def start(command: str | list[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Run a command from the deployment files, with this interpreter and this checkout."""
    words = shlex.split(command) if isinstance(command, str) else command
    assert [Path(word).name for word in words] == ["python", "service.py"]
    return subprocess.Popen(
        [sys.executable, str(SERVICE)], env={**os.environ, **environment}, stderr=subprocess.DEVNULL
    )


def ask(url: str) -> int:
    """Return the HTTP status, or 0 if there is no response."""
    try:
        with urllib.request.urlopen(url, timeout=5) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0


def until(url: str, status: int) -> None:
    deadline = time.monotonic() + SECONDS
    while ask(url) != status:
        assert time.monotonic() < deadline, f"{url} does not answer {status}"
        time.sleep(0.05)  # another process can only be polled


def make_certificates(directory: Path) -> None:
    """Create certificates as the comments in the deployment files describe."""
    assert main(["certificates", "init", str(directory), "--cluster", "counter"]) == 0
    for node_id in "123":
        assert main(["certificates", "add-node", str(directory), "--node", node_id]) == 0


def test_kubernetes_runs_three_nodes(
    tmp_path: Path, processes: list[subprocess.Popen[bytes]]
) -> None:
    documents = list(yaml.safe_load_all((EXAMPLES / "deploy" / "kubernetes.yaml").read_text()))
    pod: dict[str, Any] = documents[-1]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    make_certificates(tmp_path / "authority")
    for item in pod["volumes"][0]["secret"]["items"]:
        node, number, name = item["key"].split("-")
        made = tmp_path / "authority" / f"{node}-{number}" / f"{name}.pem"
        target = tmp_path / "tls" / item["path"]
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(made.read_bytes())
    ports = free_ports(6)
    nodes = ",".join(f"{number}=127.0.0.1:{port}" for number, port in enumerate(ports[:3], 1))
    given = {row["name"]: row.get("value", "a token for this test") for row in container["env"]}
    for place in range(3):
        environment = given | {
            "HOSTNAME": f"counter-{place}",
            "TRIORAFT_NODES": nodes,
            "TRIORAFT_LISTEN": f"127.0.0.1:{ports[place]}",
            "TRIORAFT_DATA": str(tmp_path / f"data-{place}"),
            "TRIORAFT_TLS": str(tmp_path / "tls"),
            "TRIORAFT_HTTP": f"127.0.0.1:{ports[3 + place]}",
        }
        processes.append(start(container["command"], environment))
    for port in ports[3:]:
        for probe in ("readinessProbe", "livenessProbe"):
            until(f"http://127.0.0.1:{port}{container[probe]['httpGet']['path']}", 200)
        assert ask(f"http://127.0.0.1:{port}/status") == 401, "the reports need the token"
    for process in processes:
        process.send_signal(signal.SIGTERM)
    assert [process.wait(SECONDS) for process in processes] == [0, 0, 0]


def test_systemd_is_notified_when_the_node_is_ready(
    tmp_path: Path, processes: list[subprocess.Popen[bytes]]
) -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]  # the idiom from Python's documentation
    unit.read(EXAMPLES / "deploy" / "counter.service")
    service = unit["Service"]
    rows = (EXAMPLES / "deploy" / Path(service["EnvironmentFile"]).name).read_text().splitlines()
    (port,) = free_ports(1)
    make_certificates(tmp_path / "authority")
    environment = dict(row.split("=", 1) for row in rows) | {
        "TRIORAFT_NODES": f"1=127.0.0.1:{port}",
        "TRIORAFT_DATA": str(tmp_path / "data"),
        "TRIORAFT_TLS": str(tmp_path / "authority"),
        "TRIORAFT_HTTP": "127.0.0.1:0",
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.bind(environment["NOTIFY_SOCKET"])
        notify.settimeout(SECONDS)
        process = start(service["ExecStart"], environment)
        processes.append(process)
        assert notify.recv(100) == b"READY=1"
        assert service["ExecReload"] == "/bin/kill -HUP $MAINPID"
        process.send_signal(signal.SIGHUP)
        process.send_signal(signal.SIGTERM)
        assert notify.recv(100) == b"STOPPING=1"
    assert process.wait(SECONDS) == 0
