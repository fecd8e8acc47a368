"""A PySyncObj node under measurement, with its clients in the same process.

It uses the default settings, so its log is in memory. peers.py starts this program, and sends it
the same requests as node.py.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import threading
import time
from typing import Any

from kv_node.parent import die_with_parent
from pysyncobj import SyncObj, replicated

RESPONSE_SECONDS = 10.0
"""After this time a write counts as lost. PySyncObj does not call the callbacks of a deposed leader
until other clients have overwritten the same log indexes.
"""


class Counting(SyncObj):
    """Counts its commands."""

    def __init__(self, node: str, others: list[str]) -> None:
        super().__init__(node, others)
        self._applied = 0

    @replicated
    def put(self, command: bytes) -> int:
        self._applied += 1
        return self._applied


def measure(
    node: Counting, *, clients: int, seconds: float, warm_up: float, **size: int
) -> dict[str, Any]:
    """Run a timed load; return its latencies in microseconds."""
    command = os.urandom(size["bytes"])
    begin = time.perf_counter() + warm_up
    end = begin + seconds
    latencies: list[int] = []
    errors: list[str] = []
    have_ended = threading.Semaphore(0)

    def write() -> None:
        started = time.perf_counter()

        def on_result(_result: object, error: object) -> None:
            now = time.perf_counter()
            if error:
                errors.append(str(error))
            elif begin <= now < end:
                latencies.append(round((now - started) * 1e6))
            if now < end:
                write()
            else:
                have_ended.release()

        node.put(command, callback=on_result)

    for _ in range(clients):
        write()
    limit = end + RESPONSE_SECONDS
    ended = sum(
        have_ended.acquire(timeout=max(0, limit - time.perf_counter())) for _ in range(clients)
    )
    return {"latencies": latencies, "errors": len(errors) + clients - ended}


def main() -> None:
    """Run a node for peers.py, until stdin is closed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--node-id", type=int, required=True)
    parser.add_argument("--port", type=int, action="append", required=True, help="one per node")
    given = parser.parse_args()
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, the parent closes stdin
    addresses = [f"127.0.0.1:{port}" for port in given.port]
    node = Counting(addresses.pop(given.node_id - 1), addresses)
    for line in sys.stdin:
        request = json.loads(line)
        groups = request.pop("groups")
        if request.pop("do") == "leads":
            response: Any = groups if node._isLeader() else []
        else:
            response = measure(node, **request)
        print(json.dumps(response), flush=True)
    node.destroy()


if __name__ == "__main__":
    main()
