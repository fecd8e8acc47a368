"""A node with a counter, or a client that calls it concurrently, for any release from d51722c2 on.

    crowd.py NODE_ID DIRECTORY ADDRESS...

Node 0 is the client. Each line on its standard input is a number of concurrent calls, and is
answered with a line of JSON. With three addresses, the last node only relays, and the client can
reach no other.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import trio
from opentelemetry.sdk.trace import TracerProvider
from orders import retry

import trioraft as tr
from trioraft.client import _connection
from trioraft.group import _requests
from trioraft.objects import Counter

RELAY = 3
batched: list[Any] = []
"""The calls that have reached this node in a batch, as the leader."""


def count_batched() -> None:
    split = getattr(_requests, "split_batch", None)

    def count(*arguments: Any) -> Any:
        batched.extend(parts := split(*arguments))
        return parts

    _requests.split_batch = count


async def count_in_tail(tail: Any, end: int) -> int:
    """Count the calls up to a log index."""
    count = 0
    async for entry in tail:
        count += entry.has_command and entry.command.name == "add"
        if entry.index >= end:
            break
    return count


def allow_only(allowed: str) -> None:
    open_stream = _connection._open_stream

    async def firewall(address: Any) -> Any:
        if str(address) != allowed:
            raise ConnectionRefusedError
        return await open_stream(address)

    _connection._open_stream = firewall


async def add(counter: Counter, totals: list[int]) -> None:
    totals.append(total := await counter.add(1))
    assert await counter.get() >= total


async def serve(counter: Counter, group: Any = None) -> None:
    while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
        report: dict[str, Any] = {"code": tr.__file__, "totals": []}
        async with trio.open_nursery() as nursery:
            for _ in range(int(line.strip() or 0)):
                nursery.start_soon(add, counter, report["totals"])
        if group is not None:
            report["index"] = await retry(group.read_barrier)
            report["batched"] = len(batched)
            report["tailed"] = await count_in_tail(group.tail(1), report["index"])
            report["level"] = group.status().feature_level
        print(json.dumps(report), flush=True)


async def main(node_id: int, directory: str, addresses: dict[int, str]) -> None:
    if not node_id:
        if RELAY in addresses:
            addresses = {RELAY: addresses[RELAY]}
            allow_only(addresses[RELAY])
        async with tr.connect(addresses.values(), cluster_id="upgrade") as cluster:
            await serve(cluster.open(1, Counter))
        return
    async with tr.open_manager(
        node_id=node_id,
        cluster_id="upgrade",
        storage=tr.WalStorage(tr.StorageConfig(base_dir=directory)),
        transport=tr.TcpTransport(),
        server=tr.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
        tracer=TracerProvider().get_tracer("crowd"),  # so that old nodes get trace parents
    ) as manager:
        if node_id == RELAY:
            await serve(Counter())
            return
        group = await manager.add_group(1, Counter(), members=[1, 2])
        await serve(group.machine, group)


if __name__ == "__main__":
    count_batched()
    trio.run(main, int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[3:], 1)))
