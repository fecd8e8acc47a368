"""A client process for the "clients" scenario.

Each client is a task with one write in flight. trioraft's clients run on Trio. etcd's run on
asyncio and use grpcio directly, because etcd client libraries only add overhead on top of it.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import signal
import sys
import time
from array import array
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import trio
from kv_node.parent import die_with_parent

import trioraft
from benchmarks.state_machines import Store

Put: TypeAlias = Callable[[str, bytes], Awaitable[object]]


class Load:
    """A set of clients, and the latency of each write in microseconds."""

    def __init__(self, request: dict[str, Any]) -> None:
        """
        Args:
            request: the node ``addresses``, the ``first`` client number, the number of ``clients``,
                ``bytes`` per value, the ``begin`` time on the host's monotonic clock, and the
                duration in ``seconds``.
        """
        self.addresses: list[str] = request["addresses"]
        self.clients = range(request["first"], request["first"] + request["clients"])
        self.latencies = array("l")
        self._value = os.urandom(request["bytes"])
        self._begin = request["begin"]
        self._end = self._begin + request["seconds"]

    async def run_client(self, put: Put, client: int) -> None:
        """Write until the time is over."""
        key = f"{client:08}"
        while (started := time.monotonic()) < self._end:
            await put(key, self._value)
            now = time.monotonic()
            if self._begin <= now < self._end:
                self.latencies.append(round((now - started) * 1e6))


async def run_trioraft(load: Load) -> None:
    """Run trioraft clients."""
    async with (
        trioraft.connect(load.addresses, cluster_id="bench") as cluster,
        trio.open_nursery() as nursery,
    ):
        store = cluster.open(1, Store)
        for client in load.clients:
            nursery.start_soon(load.run_client, store.put, client)


async def run_etcd(load: Load) -> None:
    """Run etcd clients that share one connection."""
    import grpc.aio  # only needed for etcd

    async with grpc.aio.insecure_channel(load.addresses[0]) as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Put")

        def put(key: str, value: bytes) -> Awaitable[object]:
            return call(put_request(key.encode(), value))  # type: ignore[no-any-return]  # untyped

        await asyncio.gather(*(load.run_client(put, client) for client in load.clients))


def put_request(key: bytes, value: bytes) -> bytes:
    """Encode fields 1 and 2 of etcd's `PutRequest`. The key must be shorter than 128 bytes."""
    size = bytes((len(value) & 127 | 128, len(value) >> 7))
    return b"\x0a%c%b\x12%b%b" % (len(key), key, size, value)


def main() -> None:
    """Report readiness, then handle requests until stdin is closed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=("trioraft", "etcd"))
    given = parser.parse_args()
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, the parent closes stdin
    gc.freeze()
    print(json.dumps("ready"), flush=True)
    for line in sys.stdin:
        load = Load(json.loads(line))
        if given.kind == "etcd":
            asyncio.run(run_etcd(load))
        else:
            trio.run(run_trioraft, load)
        print(json.dumps(load.latencies.tolist()), flush=True)


if __name__ == "__main__":
    main()
