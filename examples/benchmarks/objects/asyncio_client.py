"""An asyncio client of trioraft, etcd (with aetcd) or NATS (with nats-py) under measurement."""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import json
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from kv_node.parent import die_with_parent

import trioraft
from benchmarks.node import GC_THRESHOLDS
from benchmarks.objects.classes import ORDER, SHOP_ORDERS, Shop, Store, StrictStore
from benchmarks.objects.process import COUNTERS, LOCK, MAP, SHOP, STORE, STRICT_STORE
from benchmarks.objects.timing import VALUE, Operation, Timing, key_of
from trioraft.objects import Counter, Lock, Map

_ETCD_LEASE_SECONDS = 3600
"""aetcd does not revoke a lock's lease. If leases expired, that would load later measurements."""
_NATS_SECONDS = 30


@asynccontextmanager
async def open_trioraft(addresses: list[str]) -> AsyncIterator[dict[str, Operation]]:
    async with trioraft.connect(addresses, cluster_id="bench") as cluster:
        values, locks = cluster.open(MAP, Map), cluster.open(LOCK, Lock)
        store, strict = cluster.open(STORE, Store), cluster.open(STRICT_STORE, StrictStore)
        shop, orders = cluster.open(SHOP, Shop), itertools.cycle(SHOP_ORDERS)
        counters = [cluster.open(group, Counter) for group in COUNTERS]

        async def transfer(source: int, target: int) -> None:
            await cluster.atomically(
                trioraft.step(counters[source].add, -1), trioraft.step(counters[target].add, 1)
            )

        async def hold(task: int) -> None:
            async with locks.hold(key_of(task)):
                pass

        yield {
            "put": lambda task: values.put(key_of(task), VALUE),
            "get": lambda task: values.get(key_of(task)),
            "store_put": lambda task: store.put(key_of(task), VALUE),
            "store_get": lambda task: store.get(key_of(task)),
            "lease_get": lambda task: store.get_by_lease(key_of(task)),
            "strict_put": lambda task: strict.put(key_of(task), VALUE),
            "record": lambda task: store.place(key_of(task), ORDER),
            "strict_record": lambda task: strict.place(key_of(task), ORDER),
            "readme": lambda _: shop.place(next(orders)),
            "one_group": lambda _: transfer(0, 0),
            "pairs": lambda task: transfer(2 * task, 2 * task + 1),
            "hold": hold,
        }


@asynccontextmanager
async def open_etcd(addresses: list[str]) -> AsyncIterator[dict[str, Operation]]:
    """Connect to the only address, which is the leader's."""
    import aetcd  # only needed for etcd

    host, _, port = addresses[0].partition(":")
    async with aetcd.Client(host, int(port), options={"grpc.enable_http_proxy": 0}) as client:

        async def hold(task: int) -> None:
            async with client.lock(b"lock%d" % task, ttl=_ETCD_LEASE_SECONDS):
                pass

        yield {
            "put": lambda task: client.put(key_of(task).encode(), VALUE),
            "get": lambda task: client.get(key_of(task).encode()),
            "hold": hold,
        }


@asynccontextmanager
async def open_nats(addresses: list[str]) -> AsyncIterator[dict[str, Operation]]:
    """Create a key-value bucket with three replicas, and connect to its leader."""
    import nats  # only needed for NATS

    async with AsyncExitStack() as connections:

        async def connect(server: int) -> nats.js.JetStreamContext:
            connection = await nats.connect(f"nats://{addresses[server - 1]}")
            connections.push_async_callback(connection.close)
            return connection.jetstream(timeout=_NATS_SECONDS)

        first = await connect(1)
        await first.create_key_value(bucket="bench", replicas=len(addresses))
        leader = await connect(int((await first.stream_info("KV_bench")).cluster.leader))
        bucket = await leader.key_value("bench")
        yield {
            "put": lambda task: bucket.put(key_of(task), VALUE),
            "get": lambda task: bucket.get(key_of(task)),
        }


SYSTEMS = {"trioraft": open_trioraft, "etcd": open_etcd, "NATS": open_nats}


async def run(system: str, addresses: list[str]) -> None:
    """Run a timed load for each request, until stdin is closed."""
    async with SYSTEMS[system](addresses) as operations:
        gc.freeze()
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            timing = Timing(operations[request["operation"]], request["seconds"])
            await asyncio.gather(*map(timing.run_task, range(request["tasks"])))
            print(json.dumps(timing.result()), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("system", choices=SYSTEMS)
    parser.add_argument("addresses", nargs="+")
    given = parser.parse_args()
    die_with_parent()
    gc.set_threshold(*GC_THRESHOLDS)
    asyncio.run(run(given.system, given.addresses))


if __name__ == "__main__":
    main()
