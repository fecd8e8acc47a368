"""The service with several worker processes: its node can be restarted, and no request fails."""

from __future__ import annotations

import http.client
import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import workers
from launcher.ports import free_ports

from tests.support import progress

HOST = "127.0.0.1"


class Machine:
    """One host with a node and two workers."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.peer_port, self.http_port = free_ports(2, HOST)
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, *command: str, sign: str, times: int = 1) -> subprocess.Popen[str]:
        """Start a program, and wait until it has logged `sign` the given number of times."""
        process = subprocess.Popen(
            [sys.executable, *command], cwd=self.directory, stderr=subprocess.PIPE, text=True
        )
        self.processes.append(process)
        assert process.stderr is not None
        with progress.kill_if_stalled(process):
            for line in process.stderr:
                times -= sign in line
                if not times:
                    return process
        raise AssertionError(f"{command} has ended")

    def start_node(self) -> subprocess.Popen[str]:
        program = f"""
import logging, sys, trio, workers
logging.basicConfig(level="INFO")
trio.run(workers.run_node, 1, {{1: "{HOST}:{self.peer_port}"}})
"""
        return self.start("-c", program, sign="listening on unix:")

    def start_workers(self) -> subprocess.Popen[str]:
        options = [
            "--workers",
            "2",
            "--timeout-worker-healthcheck",
            "60",
            "--port",
            str(self.http_port),
        ]
        command = ["-m", "uvicorn", "workers:app", *options]
        server = self.start(*command, sign="startup complete", times=2)
        while True:  # it logs readiness shortly before it listens
            try:
                self.ask("GET", "alice")
            except ConnectionRefusedError:
                assert server.poll() is None
                time.sleep(0.02)
            else:
                return server

    def ask(self, method: str, name: str) -> int:
        with closing(http.client.HTTPConnection(HOST, self.http_port, timeout=60)) as connection:
            connection.request(method, f"/visits/{name}")
            answer = connection.getresponse()
            assert answer.status == 200
            visits: int = json.load(answer)["visits"]
            return visits


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    monkeypatch.setenv("PYTHONPATH", str(Path(workers.__file__).parent), prepend=":")
    machine = Machine(tmp_path)
    try:
        yield machine
    finally:
        for process in machine.processes:
            process.terminate()
            print(progress.communicate(process)[1])  # shown if the test fails


@pytest.mark.processes
def test_workers_share_the_node_of_their_host(machine: Machine) -> None:
    node = machine.start_node()
    server = machine.start_workers()
    with ThreadPoolExecutor(8) as threads:
        counts = list(threads.map(lambda _: machine.ask("POST", "alice"), range(40)))
        assert sorted(counts) == [*range(1, 41)]
        node.send_signal(signal.SIGTERM)
        assert progress.wait(node) == 0
        waiting = [threads.submit(machine.ask, "POST", "alice") for _ in range(4)]
        machine.start_node()
        assert sorted(each.result() for each in waiting) == [41, 42, 43, 44]
    assert machine.ask("GET", "alice") == 44
    server.send_signal(signal.SIGTERM)
    assert progress.wait(server) == 0
