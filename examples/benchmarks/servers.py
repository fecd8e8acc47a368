"""etcd or NATS under measurement: three servers on loopback, and their clients in one process.

peers.py runs this program. It starts the servers, waits until they take writes, and answers
the same requests as a node of this library (node.py). The servers end with it.

The protocols are spoken directly over sockets. The clients share the cores with the servers, and a
client library in Python would take more of them than a server does. Where a group has a leader, its
clients are connected to the leader's server.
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
ANSWER_SECONDS = 10.0
"""A write without an answer for this long is an error."""
SERVERS = (1, 2, 3)
_RECEIVE_BYTES = 1 << 18
_LOOK_SECONDS = 0.1
_SILENT_SECONDS = 2.0


def find_program(name: str) -> str | None:
    """Find a server. Debian has some where only the administrator looks."""
    return shutil.which(name, path=os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin")))


class Connection:
    """One connection, with many writes under way at once."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port), ANSWER_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.waiting: dict[int, int] = {}
        """The client of each write under way, by the number of the write."""
        self._sent, self._received = bytearray(), bytearray()

    def write(self, client: int, group: int, command: bytes) -> None:
        """Write a command for a client. `flush` sends it."""
        raise NotImplementedError

    def receive(self) -> list[int]:
        """Read what has come, and return the clients whose writes are acknowledged."""
        raise NotImplementedError

    def flush(self) -> None:
        """Send all that is to be sent."""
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
        self._ports, self._peer_ports = ports[: len(SERVERS)], ports[len(SERVERS) :]
        self._processes: list[subprocess.Popen[bytes]] = []

    def command(self, server: int, directory: Path) -> list[str]:
        """Return the arguments of a server."""
        raise NotImplementedError

    def wait_ready(self) -> None:
        """Return when each group has a leader."""
        raise NotImplementedError

    def connect(self, client: int, group: int) -> Connection:
        """Return the connection that a client uses."""
        raise NotImplementedError

    def start(self) -> None:
        """Start all, and wait until they take writes."""
        program = find_program(self.program)
        if program is None:
            raise SystemExit(f"error: there is no program {self.program!r}")
        for server in SERVERS:
            directory = self._data_dir / str(server)
            directory.mkdir()
            with (directory / "log").open("wb") as log:
                process = subprocess.Popen(
                    [program, *self.command(server, directory)],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    process_group=0,  # Ctrl-C is for the benchmark, which ends them
                    preexec_fn=die_with_parent,  # noqa: PLW1509  # there is no other thread
                )
            self._processes.append(process)
        self.wait_ready()

    def look_again(self, end: float, answer: object = "") -> None:
        """Wait for a moment. If a server has ended or the time is up, the program ends."""
        for server, process in zip(SERVERS, self._processes, strict=True):
            if process.poll() is not None:
                text = (self._data_dir / str(server) / "log").read_text(errors="replace")
                raise SystemExit(f"error: {self.program} has ended: {text.strip()[-300:]}")
        if time.monotonic() > end:
            raise SystemExit(
                f"error: {self.program} takes no writes after {READY_SECONDS:g} s {answer}"
            )
        time.sleep(_LOOK_SECONDS)

    def end(self) -> None:
        """Kill all: their directories are temporary."""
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
    """A header that is not compressed: each length takes one byte."""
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
    """gRPC as far as `Put` needs it: one HTTP/2 stream a write, numbered 1, 3, 5..."""

    CLIENTS: ClassVar[int] = 250
    """So many clients share a connection: their commands fit into its first window of 64 KiB."""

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
        data, at, answered = self._read(), 0, []
        while len(data) - at >= 9:
            size = int.from_bytes(data[at : at + 3], "big")
            kind, flags, stream = struct.unpack_from(">BBI", data, at + 3)
            following = at + 9 + size
            if following > len(data):
                break
            if kind == _DATA and stream in self.waiting:
                answered.append(self.waiting.pop(stream))
            elif kind == _GO_AWAY or (  # a server may reset a stream after its answer
                stream in self.waiting
                and (kind == _RESET or (kind == _HEADERS and flags & _END_STREAM))
            ):
                raise SystemExit(f"error: etcd refuses a write: {bytes(data[at:following])!r}")
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                body = bytes(data[at + 9 : following]) if kind == _PING else b""
                self._sent += _frame(kind, _ACK, 0, body)
            at = following
        del data[:at]
        return answered


class Etcd(Servers):
    """One group. It syncs its log before it answers."""

    program = "etcd"

    def command(self, server: int, directory: Path) -> list[str]:
        client, peer = (
            f"http://{HOST}:{ports[server - 1]}" for ports in (self._ports, self._peer_ports)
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
            self.look_again(end)
        self.leader_port = leader
        self._connections: dict[int, Connection] = {}

    def _find_leader(self) -> int | None:
        """Ask each server whether it leads; return the port of the one that does."""
        for port in self._ports:
            asking = http.client.HTTPConnection(HOST, port, timeout=ANSWER_SECONDS)
            try:
                asking.request("POST", "/v3/maintenance/status", b"{}")
                status = json.loads(asking.getresponse().read())
            except (OSError, http.client.HTTPException, ValueError):
                continue
            finally:
                asking.close()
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
    """Messages to JetStream; the answer to each goes to a subject with its number."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self._number = 0
        self._inbox = b"_INBOX.%d" % self.socket.getsockname()[1]
        self._sent += b'CONNECT {"verbose":false}\r\nSUB %s.* 1\r\n' % self._inbox

    def write(self, client: int, group: int, command: bytes) -> None:
        self._publish(b"bench.%d" % group, command)
        self.waiting[self._number] = client

    def receive(self) -> list[int]:
        answered = []
        for number, answer in self._messages():
            if b'"error"' in answer:
                raise SystemExit(f"error: NATS refuses a write: {answer.decode()}")
            if number in self.waiting:
                answered.append(self.waiting.pop(number))
        return answered

    def ask(self, questions: dict[str, Any]) -> dict[str, Any]:
        """Ask JetStream itself many things at once; return the answers. Both are by subject.

        While it has no leader it does not answer.
        """
        subjects, answers = {}, {}
        for subject, question in questions.items():
            self._publish(b"$JS.API." + subject.encode(), json.dumps(question).encode())
            subjects[self._number] = subject
        self.flush()
        self.socket.settimeout(_SILENT_SECONDS)
        try:
            while len(answers) < len(subjects):
                for number, answer in self._messages():
                    if number in subjects:
                        answers[subjects[number]] = json.loads(answer)
        except TimeoutError:
            pass  # the caller asks again
        finally:
            self.socket.settimeout(ANSWER_SECONDS)
        return answers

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
                raise SystemExit(f"error: NATS refuses: {line.decode()}")
            at = following
        del data[:at]
        return messages


class Nats(Servers):
    """A replicated stream for each group."""

    program = "nats-server"

    def command(self, server: int, directory: Path) -> list[str]:
        settings = {
            "server_name": str(server),
            "listen": f"{HOST}:{self._ports[server - 1]}",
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

    def wait_ready(self) -> None:
        end = time.monotonic() + READY_SECONDS
        self._connections: dict[str, NatsConnection] = {}
        while len(self._connections) < len(SERVERS):
            try:
                for server, port in zip(SERVERS, self._ports, strict=True):
                    self._connections[str(server)] = NatsConnection(port)
            except ConnectionRefusedError:
                self.look_again(end)
        making = {
            f"STREAM.CREATE.group-{group}": {
                "name": f"group-{group}",
                "subjects": [f"bench.{group}"],
                "storage": "file",
                "num_replicas": len(SERVERS),
            }
            for group in range(1, self._groups + 1)
        }
        self._ask_all(making, lambda answer: "config" in answer, end)
        looking = {f"STREAM.INFO.group-{group}": None for group in range(1, self._groups + 1)}
        found = self._ask_all(looking, lambda answer: "leader" in answer.get("cluster", {}), end)
        self._leaders = [found[question]["cluster"]["leader"] for question in looking]

    def _ask_all(
        self, questions: dict[str, Any], is_answer: Callable[[dict[str, Any]], bool], end: float
    ) -> dict[str, Any]:
        """Ask until there is an answer to each question."""
        answers: dict[str, Any] = {}
        while left := {key: value for key, value in questions.items() if key not in answers}:
            told = self._connections["1"].ask(left)
            answers |= {key: value for key, value in told.items() if is_answer(value)}
            if len(answers) < len(questions):
                self.look_again(end, next(iter(told.values()), ""))
        return answers

    def connect(self, client: int, group: int) -> Connection:
        return self._connections[self._leaders[group - 1]]


# --- clients --------------------------------------------------------------------------------------


class Clients:
    """All clients: each writes again once its last write is acknowledged.

    Each public method answers one request.
    """

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._cores = 0.0

    def leads(self, groups: list[int]) -> list[int]:
        """Return all groups: their clients are here."""
        return groups

    def cores(self) -> float:
        """Return the share of a core that the clients took in the last measurement."""
        return self._cores

    def measure(
        self, *, groups: Sequence[int], clients: int, seconds: float, warm_up: float, **size: int
    ) -> dict[str, Any]:
        """Run clients for a time; return their latencies in microseconds."""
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
                ready = selector.select(ANSWER_SECONDS)
                if not ready:
                    raise SystemExit(f"error: a write has no answer after {ANSWER_SECONDS:g} s")
                for key, _ in ready:
                    answered = key.data.receive()
                    now = time.perf_counter()
                    for client in answered:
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
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the benchmark closes stdin then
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
