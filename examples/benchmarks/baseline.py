"""The hardware baseline: majority replication with only sockets and syncs, and no consensus.

Three processes run on loopback with blocking calls. The leader sends a batch to two followers, and
each process does one write and one fdatasync. A batch is complete when the leader and one follower
have synced it, and the next one starts immediately. No system that syncs to the same disk can
replicate a batch faster; it can only use larger batches.

bench.py starts this program. A follower prints its port and serves one leader. The leader reads one
JSON request per line and writes one response.
"""

from __future__ import annotations

import argparse
import json
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kv_node.parent import die_with_parent
from kv_node.paths import typed_path

_LENGTH = struct.Struct("<I")
_DONE = b"\x01"


class SyncedFile:
    """A file that is synced after each write."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        if os.fstat(self._descriptor).st_size:
            raise SystemExit(
                f"error: {path} is not empty and would be overwritten: name a new file"
            )

    def append(self, data: bytes) -> None:
        """Write and sync."""
        os.write(self._descriptor, data)
        os.fdatasync(self._descriptor)

    def clear(self) -> None:
        """Truncate the file, so that rounds are comparable and the disk does not fill up."""
        os.ftruncate(self._descriptor, 0)


class Baseline:
    """The leader's side."""

    def __init__(self, path: Path, ports: Sequence[int]) -> None:
        self._file = SyncedFile(path)
        self._followers = [socket.create_connection(("127.0.0.1", port)) for port in ports]
        for follower in self._followers:
            follower.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._owed = dict.fromkeys(self._followers, 0)
        """The outstanding acknowledgements per follower. The slower one may lag behind."""

    def measure(self, batch_bytes: int, seconds: float) -> list[int]:
        """Replicate batches sequentially; return the latency of each in microseconds."""
        self._file.clear()
        data = os.urandom(batch_bytes)
        frame = _LENGTH.pack(batch_bytes) + data
        took = []
        end = time.perf_counter() + seconds
        while (started := time.perf_counter()) < end:
            for follower in self._followers:
                follower.sendall(frame)
                self._owed[follower] += 1
            self._file.append(data)
            self._wait_one()
            took.append(round((time.perf_counter() - started) * 1e6))
        self._wait_all()
        return took

    def _wait_one(self) -> None:
        """Wait until one follower has caught up, which makes a majority with the leader."""
        while all(self._owed.values()):
            self._read_acks()

    def _wait_all(self) -> None:
        while any(self._owed.values()):
            self._read_acks()

    def _read_acks(self) -> None:
        ready, _, _ = select.select(self._followers, [], [])
        for follower in ready:
            responses = follower.recv(4096)
            if not responses:
                raise ConnectionError("a baseline follower has disconnected")
            self._owed[follower] -= len(responses)


def follow(path: Path) -> None:
    """Write and sync each batch of one leader, and acknowledge it."""
    file = SyncedFile(path)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print(listener.getsockname()[1], flush=True)
        leader, _ = listener.accept()
    leader.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with leader, leader.makefile("rb") as stream:
        while header := stream.read(_LENGTH.size):
            file.append(stream.read(_LENGTH.unpack(header)[0]))
            leader.sendall(_DONE)


def lead(path: Path, ports: Sequence[int]) -> None:
    """Handle measurement requests."""
    baseline = Baseline(path, ports)
    for line in sys.stdin:
        request: dict[str, Any] = json.loads(line)
        print(json.dumps(baseline.measure(request["bytes"], request["seconds"])), flush=True)


def main() -> None:
    """Run as the leader if follower ports are given, and as a follower otherwise."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--file", type=typed_path, required=True)
    parser.add_argument("--follower", type=int, action="append", default=[], metavar="PORT")
    given = parser.parse_args()
    die_with_parent()
    if given.follower:
        lead(given.file, given.follower)
    else:
        follow(given.file)


if __name__ == "__main__":
    main()
