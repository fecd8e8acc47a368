"""No request to the example web service fails while nodes are restarted and killed."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
import web_service
from launcher.http_client import HttpConnection, HttpResponse, NoResponseError, NotSentError
from launcher.ports import free_ports

from tests.support import progress

HOST = "127.0.0.1"


class Service:
    """Three service processes on one host."""

    def __init__(self, directory: Path) -> None:
        ports = free_ports(6, HOST)
        self.directory, self.http = directory, ports[3:]
        self.nodes = [f"{HOST}:{port}" for port in ports[:3]]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.statuses: Counter[int] = Counter()

    async def start(self, node: int) -> None:
        command = [
            sys.executable,
            web_service.__file__,
            str(node + 1),
            *self.nodes,
            "--http",
            f"{HOST}:{self.http[node]}",
        ]
        self.processes[node] = _begin(command, self.directory)
        async with HttpConnection(HOST, self.http[node]) as connection:
            while (await _ask(connection, "GET", "/jobs/none")) is None:
                assert self.processes[node].poll() is None
                await trio.sleep(0.05)  # poll until the process listens

    async def end(self, node: int, number: signal.Signals) -> int:
        self.processes[node].send_signal(number)
        return await trio.to_thread.run_sync(self.processes.pop(node).wait)

    async def ask(
        self, connections: list[HttpConnection], first: int, method: str, path: str
    ) -> HttpResponse:
        """Act as a load balancer: try another node if one does not respond."""
        while True:
            for node in (first, (first + 1) % 3, (first + 2) % 3):
                if (answer := await _ask(connections[node], method, path)) is not None:
                    self.statuses[answer.status] += 1
                    return answer
            await trio.sleep(0.02)

    async def load(self, client: int) -> None:
        connections = [HttpConnection(HOST, port) for port in self.http]
        try:
            for number in range(1_000_000):
                path = f"/jobs/{client}-{number}"
                put = await self.ask(connections, number % 3, "PUT", path)
                found = await self.ask(connections, (number + 1) % 3, "GET", path)
                assert put.json() == found.json()
                if number % 10 == 0:
                    refused = await self.ask(
                        connections, number % 3, "DELETE", "/jobs/nothing-like-it"
                    )
                    assert "KeyError" in refused.json()["error"]
        finally:
            for connection in connections:
                connection.close()


def _begin(command: list[str], directory: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, cwd=directory, stderr=subprocess.DEVNULL)


async def _ask(connection: HttpConnection, method: str, path: str) -> HttpResponse | None:
    try:
        return await connection.request(method, path)
    except (NotSentError, NoResponseError):
        return None


@pytest.fixture
async def service(tmp_path: Path) -> AsyncIterator[Service]:
    service = Service(tmp_path)
    try:
        yield service
    finally:
        for process in service.processes.values():
            process.kill()
            process.wait()


@pytest.mark.processes
@pytest.mark.parametrize(
    "signals",
    [
        pytest.param({signal.SIGTERM: [0], signal.SIGKILL: [1]}, id="one node each"),
        # Each node in turn, so that the leader is among them.
        pytest.param(
            {signal.SIGTERM: [0, 1, 2], signal.SIGKILL: [0, 1, 2]},
            id="all nodes",
            marks=pytest.mark.slow,
        ),
    ],
)
async def test_no_request_fails_through_a_rolling_restart_and_killed_leaders(
    service: Service, signals: dict[signal.Signals, list[int]]
) -> None:
    with progress.fail_if_stalled():
        async with trio.open_nursery() as starting:
            for node in range(3):
                starting.start_soon(service.start, node)
        async with trio.open_nursery() as clients:
            for client in range(4):
                clients.start_soon(service.load, client)
            for number, nodes in signals.items():
                for node in nodes:
                    answered = service.statuses.total()
                    status = await service.end(node, number)
                    assert status == (0 if number == signal.SIGTERM else -number)
                    while service.statuses.total() < answered + 50:
                        await trio.sleep(0.02)
                    await service.start(node)
            clients.cancel_scope.cancel()
    assert service.statuses.keys() == {200, 409}
