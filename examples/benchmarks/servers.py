"""etcd or NATS under measurement: three servers on loopback, with their clients in this process.

peers.py starts this program, and sends it the same requests as node.py. The servers exit with it.

The clients implement the protocols directly on sockets, because they share the cores with the
servers and a Python client library would use more CPU than a server does. Each client connects to
the leader of its group.
"""

from __future__ import annotations

import argparse
import gc
import http.client
import json
import os
import selectors
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, ClassVar

from kv_node.parent import die_with_parent
from kv_node.paths import typed_path
from launcher.ports import free_ports

HOST = "127.0.0.1"
READY_SECONDS = 60.0
RESPONSE_SECONDS = 10.0
"""The timeout of a write."""
SERVERS = (1, 2, 3)
_RECEIVE_BYTES = 1 << 18
_POLL_SECONDS = 0.1
_SILENT_SECONDS = 2.0


def find_program(name: str) -> str | None:
    """Find an executable on PATH or in /usr/sbin, where Debian installs some servers."""
    return shutil.which(name, path=os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin")))


class Connection:
    """A connection with many writes in flight."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port), RESPONSE_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.waiting: dict[int, int] = {}
        """The client of each write in flight, by request number."""
        self._sent, self._received = bytearray(), bytearray()

    def write(self, client: int, group: int, command: bytes) -> None:
        """Buffer a write for a client. `flush` sends it."""
        raise NotImplementedError

    def receive(self) -> list[int]:
        """Read the available responses; return the clients whose writes were acknowledged."""
        raise NotImplementedError

    def flush(self) -> None:
        """Send the buffered data."""
        if self._sent:
            self.socket.sendall(self._sent)
            self._sent.clear()

    def _read(self) -> bytearray:
        data = self.socket.recv(_RECEIVE_BYTES)
        if not data:
            raise SystemExit("error: the server has closed the connection")
        self._received += data
        return self._received


class Servers:
    """Three servers of one kind."""

    program: ClassVar[str]

    def __init__(self, data_dir: Path, groups: int, *, is_synced: bool) -> None:
        self._data_dir, self._groups, self._is_synced = data_dir, groups, is_synced
        ports = free_ports(2 * len(SERVERS))
        self.ports, self._peer_ports = ports[: len(SERVERS)], ports[len(SERVERS) :]
        self._processes: list[subprocess.Popen[bytes]] = []

    def command(self, server: int, directory: Path) -> list[str]:
        """Return the arguments of a server."""
        raise NotImplementedError

    def wait_ready(self) -> None:
        """Wait until each group has a leader."""
        raise NotImplementedError

    def connect(self, client: int, group: int) -> Connection:
        """Return the connection that a client uses."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the servers, and wait until they accept writes."""
        program = find_program(self.program)
        if program is None:
            raise SystemExit(f"error: program {self.program!r} not found")
        for server in SERVERS:
            directory = self._data_dir / str(server)
            directory.mkdir()
            with (directory / "log").open("wb") as log:
                process = subprocess.Popen(
                    [program, *self.command(server, directory)],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    process_group=0,  # only the benchmark gets Ctrl-C, and then stops them
                    preexec_fn=die_with_parent,  # noqa: PLW1509  # there is no other thread
                )
            self._processes.append(process)
        self.wait_ready()

    def wait_before_retry(self, end: float, response: object = "") -> None:
        """Sleep before the next poll. Abort if a server has exited or the deadline has passed."""
        for server, process in zip(SERVERS, self._processes, strict=True):
            if process.poll() is not None:
                text = (self._data_dir / str(server) / "log").read_text(errors="replace")
                raise SystemExit(f"error: {self.program} exited: {text.strip()[-300:]}")
        if time.monotonic() > end:
            raise SystemExit(
                f"error: {self.program} is not ready after {READY_SECONDS:g} s {response}"
            )
        time.sleep(_POLL_SECONDS)

    def end(self) -> None:
        """Kill the servers. Their data is temporary."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()


# --- etcd -----------------------------------------------------------------------------------------

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GO_AWAY, _WINDOW = 0, 1, 3, 4, 6, 7, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def _frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return struct.pack(">I", len(body))[1:] + struct.pack(">BBI", kind, flags, stream) + body


def _header(name: bytes, value: bytes) -> bytes:
    """Encode a literal HPACK header with one-byte lengths."""
    return b"\0" + bytes((len(name),)) + name + bytes((len(value),)) + value


_PUT = b"".join(
    _header(name, value)
    for name, value in (
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", b"/etcdserverpb.KV/Put"),
        (b":authority", HOST.encode()),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),  # codespell:ignore te
    )
)


class EtcdConnection(Connection):
    """A minimal gRPC client for `Put`, with one HTTP/2 stream (1, 3, 5...) per write."""

    CLIENTS: ClassVar[int] = 250
    """The clients per connection, so that their commands fit in the initial 64 KiB window."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self._stream = -1
        self._sent += _PREFACE + _frame(_SETTINGS, 0, 0, b"")
        self._sent += _frame(_WINDOW, 0, 0, struct.pack(">I", (1 << 31) - (1 << 16)))

    def write(self, client: int, group: int, command: bytes) -> None:
        self._stream += 2
        self.waiting[self._stream] = client
        size = bytes((len(command) & 127 | 128, len(command) >> 7))
        put = b"\x0a\x08%08d\x12" % client + size + command
        self._sent += _frame(_HEADERS, _END_HEADERS, self._stream, _PUT)
        message = b"\0" + struct.pack(">I", len(put)) + put
        self._sent += _frame(_DATA, _END_STREAM, self._stream, message)

    def receive(self) -> list[int]:
        data, at, acknowledged = self._read(), 0, []
        while len(data) - at >= 9:
            size = int.from_bytes(data[at : at + 3], "big")
            kind, flags, stream = struct.unpack_from(">BBI", data, at + 3)
            following = at + 9 + size
            if following > len(data):
                break
            if kind == _DATA and stream in self.waiting:
                acknowledged.append(self.waiting.pop(stream))
            elif kind == _GO_AWAY or (  # a reset after the response is allowed
                stream in self.waiting
                and (kind == _RESET or (kind == _HEADERS and flags & _END_STREAM))
            ):
                raise SystemExit(f"error: etcd rejected a write: {bytes(data[at:following])!r}")
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                body = bytes(data[at + 9 : following]) if kind == _PING else b""
                self._sent += _frame(kind, _ACK, 0, body)
            at = following
        del data[:at]
        return acknowledged


class Etcd(Servers):
    """An etcd cluster: one Raft group that syncs its log before it acknowledges a write."""

    program = "etcd"

    def command(self, server: int, directory: Path) -> list[str]:
        client, peer = (
            f"http://{HOST}:{ports[server - 1]}" for ports in (self.ports, self._peer_ports)
        )
        cluster = (
            f"{each}=http://{HOST}:{port}"
            for each, port in zip(SERVERS, self._peer_ports, strict=True)
        )
        options = {
            "name": str(server),
            "data-dir": str(directory / "data"),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": ",".join(cluster),
            "log-level": "error",
        }
        return [f"--{name}={value}" for name, value in options.items()]

    def wait_ready(self) -> None:
        end = time.monotonic() + READY_SECONDS
        while (leader := self._find_leader()) is None:
            self.wait_before_retry(end)
        self.leader_port = leader
        self._connections: dict[int, Connection] = {}

    def _find_leader(self) -> int | None:
        """Return the client port of the leader, if there is one."""
        for port in self.ports:
            connection = http.client.HTTPConnection(HOST, port, timeout=RESPONSE_SECONDS)
            try:
                connection.request("POST", "/v3/maintenance/status", b"{}")
                status = json.loads(connection.getresponse().read())
            except (OSError, http.client.HTTPException, ValueError):
                continue
            finally:
                connection.close()
            if status.get("leader", "0") == status.get("header", {}).get("member_id"):
                return port
        return None

    def connect(self, client: int, group: int) -> Connection:
        number = client // EtcdConnection.CLIENTS
        if number not in self._connections:
            self._connections[number] = EtcdConnection(self.leader_port)
        return self._connections[number]


# --- NATS -----------------------------------------------------------------------------------------


class NatsConnection(Connection):
    """A JetStream publisher. Each message has a numbered reply subject."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self._number = 0
        self._inbox = b"_INBOX.%d" % self.socket.getsockname()[1]
        self._sent += b'CONNECT {"verbose":false}\r\nSUB %s.* 1\r\n' % self._inbox

    def write(self, client: int, group: int, command: bytes) -> None:
        self._publish(b"bench.%d" % group, command)
        self.waiting[self._number] = client

    def receive(self) -> list[int]:
        acknowledged = []
        for number, response in self._messages():
            if b'"error"' in response:
                raise SystemExit(f"error: NATS rejected a write: {response.decode()}")
            if number in self.waiting:
                acknowledged.append(self.waiting.pop(number))
        return acknowledged

    def request_many(self, requests: dict[str, Any]) -> dict[str, Any]:
        """Send JetStream API requests concurrently, and return the responses by subject. JetStream
        does not respond while it has no leader.
        """
        subjects, responses = {}, {}
        for subject, request in requests.items():
            self._publish(b"$JS.API." + subject.encode(), json.dumps(request).encode())
            subjects[self._number] = subject
        self.flush()
        self.socket.settimeout(_SILENT_SECONDS)
        try:
            while len(responses) < len(subjects):
                for number, response in self._messages():
                    if number in subjects:
                        responses[subjects[number]] = json.loads(response)
        except TimeoutError:
            pass  # the caller retries
        finally:
            self.socket.settimeout(RESPONSE_SECONDS)
        return responses

    def _publish(self, subject: bytes, body: bytes) -> None:
        self._number += 1
        head = b"PUB %s %s.%d %d\r\n" % (subject, self._inbox, self._number, len(body))
        self._sent += head + body + b"\r\n"

    def _messages(self) -> list[tuple[int, bytes]]:
        data, at, messages = self._read(), 0, []
        while (end := data.find(b"\r\n", at)) >= 0:
            line = bytes(data[at:end])
            following = end + 2
            if line.startswith(b"MSG"):
                _, subject, _, size = line.split()
                following += int(size) + 2
                if following > len(data):
                    break
                number = int(subject.rpartition(b".")[2])
                messages.append((number, bytes(data[end + 2 : following - 2])))
            elif line.startswith(b"PING"):
                self._sent += b"PONG\r\n"
            elif line.startswith(b"-ERR"):
                raise SystemExit(f"error: NATS reported: {line.decode()}")
            at = following
        del data[:at]
        return messages


class Nats(Servers):
    """A replicated stream for each group."""

    program = "nats-server"

    def command(self, server: int, directory: Path) -> list[str]:
        settings = {
            "server_name": str(server),
            "listen": f"{HOST}:{self.ports[server - 1]}",
            "jetstream": {
                "store_dir": str(directory),
                **({"sync_interval": "always"} if self._is_synced else {}),
            },
            "cluster": {
                "name": "bench",
                "listen": f"{HOST}:{self._peer_ports[server - 1]}",
                "routes": [f"nats://{HOST}:{port}" for port in self._peer_ports],
            },
        }
        path = directory / "settings"
        path.write_text(json.dumps(settings))
        return ["--config", str(path)]

    def start(self) -> None:
        """Start the servers, twice if necessary: a new cluster sometimes finds no peers for a
        stream.
        """
        try:
            super().start()
        except SystemExit as error:
            if "no suitable peers" not in str(error):
                raise
            self.end()
            self._processes.clear()
            for server in SERVERS:
                shutil.rmtree(self._data_dir / str(server))
            super().start()

    def wait_ready(self) -> None:
        end = time.monotonic() + READY_SECONDS
        self._connections: dict[str, NatsConnection] = {}
        while len(self._connections) < len(SERVERS):
            try:
                for server, port in zip(SERVERS, self.ports, strict=True):
                    self._connections[str(server)] = NatsConnection(port)
            except ConnectionRefusedError:
                self.wait_before_retry(end)
        creates = {
            f"STREAM.CREATE.group-{group}": {
                "name": f"group-{group}",
                "subjects": [f"bench.{group}"],
                "storage": "file",
                "num_replicas": len(SERVERS),
            }
            for group in range(1, self._groups + 1)
        }
        self._request_all(creates, lambda response: "config" in response, end)
        infos = {f"STREAM.INFO.group-{group}": None for group in range(1, self._groups + 1)}
        found = self._request_all(
            infos, lambda response: "leader" in response.get("cluster", {}), end
        )
        self._leaders = [found[request]["cluster"]["leader"] for request in infos]

    def _request_all(
        self, requests: dict[str, Any], is_acceptable: Callable[[dict[str, Any]], bool], end: float
    ) -> dict[str, Any]:
        """Retry until each request has an acceptable response."""
        responses: dict[str, Any] = {}
        while left := {key: value for key, value in requests.items() if key not in responses}:
            received = self._connections["1"].request_many(left)
            responses |= {key: value for key, value in received.items() if is_acceptable(value)}
            if len(responses) < len(requests):
                self.wait_before_retry(end, next(iter(received.values()), ""))
        return responses

    def connect(self, client: int, group: int) -> Connection:
        return self._connections[self._leaders[group - 1]]


# --- clients --------------------------------------------------------------------------------------


class Clients:
    """The clients, each with one write in flight. Each public method handles a request."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._cores = 0.0

    def leads(self, groups: list[int]) -> list[int]:
        """Return all groups, because this process runs the clients of all of them."""
        return groups

    def cores(self) -> float:
        """Return the clients' CPU share during the last measurement."""
        return self._cores

    def measure(
        self, *, groups: Sequence[int], clients: int, seconds: float, warm_up: float, **size: int
    ) -> dict[str, Any]:
        """Run a timed load; return its latencies in microseconds."""
        command = os.urandom(size["bytes"])
        targets = [groups[client % len(groups)] for client in range(clients)]
        home = [self._servers.connect(client, group) for client, group in enumerate(targets)]
        connections = dict.fromkeys(home)
        started, latencies = [0.0] * clients, list[int]()

        def write(client: int) -> None:
            started[client] = time.perf_counter()
            home[client].write(client, targets[client], command)

        first, cpu = time.perf_counter(), time.process_time()
        begin = first + warm_up
        end = begin + seconds
        with selectors.DefaultSelector() as selector:
            for client in range(clients):
                write(client)
            for connection in connections:
                selector.register(connection.socket, selectors.EVENT_READ, connection)
                connection.flush()
            while any(connection.waiting for connection in connections):
                ready = selector.select(RESPONSE_SECONDS)
                if not ready:
                    raise SystemExit(
                        f"error: a write got no response within {RESPONSE_SECONDS:g} s"
                    )
                for key, _ in ready:
                    acknowledged = key.data.receive()
                    now = time.perf_counter()
                    for client in acknowledged:
                        if begin <= now < end:
                            latencies.append(round((now - started[client]) * 1e6))
                        if now < end:
                            write(client)
                    key.data.flush()
        self._cores = (time.process_time() - cpu) / (time.perf_counter() - first)
        return {"latencies": latencies, "errors": 0}


def main() -> None:
    """Run servers and clients for peers.py, until stdin is closed."""
    kinds: dict[str, type[Servers]] = {"etcd": Etcd, "nats": Nats}
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=kinds)
    parser.add_argument("--data-dir", type=typed_path, required=True)
    parser.add_argument("--groups", type=int, required=True)
    parser.add_argument("--synced", action="store_true", help="NATS: sync each write")
    given = parser.parse_args()
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, the parent closes stdin
    gc.disable()
    servers = kinds[given.kind](given.data_dir, given.groups, is_synced=given.synced)
    try:
        servers.start()
        clients = Clients(servers)
        for line in sys.stdin:
            request = json.loads(line)
            print(json.dumps(getattr(clients, request.pop("do"))(**request)), flush=True)
    finally:
        servers.end()


if __name__ == "__main__":
    main()
