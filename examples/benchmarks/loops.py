"""Measures the cost of a small request on Trio, asyncio, AnyIO and through trioraft's thread.

    python examples/benchmarks/loops.py

This prints two tables. The first is a plain 64-byte echo, which shows the most that a client could
gain from another event loop. In the second, a trioraft client reads a counter from a node.

The variants are measured in turn. Each figure is the best of all rounds, because other load on the
host can only make it worse.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple

import anyio
import trio

import trioraft.blocking
from trioraft.bridge import open_on_asyncio

SIZE = 64
TASKS = 1, 100

ECHO = """
import asyncio

class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport
    def data_received(self, data):
        self.transport.write(data)

async def main():
    server = await asyncio.get_running_loop().create_server(Echo, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()

asyncio.run(main())
"""


class Counter(trioraft.Replicated):
    def __init__(self) -> None:
        self.value = 0

    @trioraft.query
    def get(self) -> int:
        return self.value


class Figures(NamedTuple):
    rate: float
    """Requests per second."""
    median: float
    """The median latency in seconds."""
    cpu: float
    """The client's CPU time per request, in seconds."""


Call = Callable[[], Awaitable[Any]]


async def load(call: Call, gather: Callable[[list[Call]], Awaitable[Any]], given: Any) -> Figures:
    """Run ``given.tasks`` tasks that each call in a loop."""
    times: list[float] = []
    begun, cpu = time.perf_counter(), time.process_time()

    async def repeat() -> None:
        done = begun
        while done < begun + given.seconds:
            sent = time.perf_counter()
            await call()
            done = time.perf_counter()
            times.append(done - sent)

    await gather([repeat] * given.tasks)
    return summarise(times, begun, cpu)


def summarise(times: list[float], begun: float, cpu: float) -> Figures:
    took, cpu = time.perf_counter() - begun, time.process_time() - cpu
    return Figures(len(times) / took, sorted(times)[len(times) // 2], cpu / len(times))


async def gather_on_trio(calls: list[Call]) -> None:
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(call)


async def gather_on_anyio(calls: list[Call]) -> None:
    async with anyio.create_task_group() as group:
        for call in calls:
            group.start_soon(call)


async def gather_on_asyncio(calls: list[Call]) -> None:
    await asyncio.gather(*(call() for call in calls))


# --- bare requests --------------------------------------------------------------------------------


class SharedConnection:
    """A connection shared by many tasks, on any event loop. Concurrent requests are batched."""

    def __init__(
        self,
        event: Callable[[], Any],
        send: Callable[[bytes], Awaitable[Any]],
        receive: Callable[[], Awaitable[bytes]],
    ) -> None:
        self.event, self.send, self.receive = event, send, receive
        self.waiting, self.unsent, self.wake = list[Any](), 0, event()

    async def call(self) -> None:
        done = self.event()
        self.waiting.append(done)
        self.unsent += 1
        self.wake.set()
        await done.wait()

    async def write(self) -> None:
        while True:
            await self.wake.wait()
            self.wake, unsent, self.unsent = self.event(), self.unsent, 0
            await self.send(bytes(SIZE * unsent))

    async def read(self) -> None:
        size = 0
        while True:
            size += len(await self.receive())
            done, size = divmod(size, SIZE)
            for each in self.waiting[:done]:
                each.set()
            del self.waiting[:done]


@asynccontextmanager
async def open_trio_connection(port: int) -> AsyncIterator[SharedConnection]:
    async with (
        await trio.open_tcp_stream("127.0.0.1", port) as stream,
        trio.open_nursery() as nursery,
    ):
        connection = SharedConnection(trio.Event, stream.send_all, stream.receive_some)
        nursery.start_soon(connection.read)
        nursery.start_soon(connection.write)
        yield connection
        nursery.cancel_scope.cancel()


async def echo_on_trio(port: int, given: Any) -> Figures:
    async with open_trio_connection(port) as connection:
        return await load(connection.call, gather_on_trio, given)


async def echo_on_anyio(port: int, given: Any) -> Figures:
    async with (
        await anyio.connect_tcp("127.0.0.1", port) as stream,
        anyio.create_task_group() as group,
    ):
        connection = SharedConnection(anyio.Event, stream.send, stream.receive)
        group.start_soon(connection.read)
        group.start_soon(connection.write)
        figures = await load(connection.call, gather_on_anyio, given)
        group.cancel_scope.cancel()
    return figures


async def echo_on_asyncio(port: int, given: Any) -> Figures:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    async def send(data: bytes) -> None:
        writer.write(data)
        await writer.drain()

    connection = SharedConnection(asyncio.Event, send, partial(reader.read, 1 << 16))
    tasks = [asyncio.create_task(each) for each in (connection.read(), connection.write())]
    figures = await load(connection.call, gather_on_asyncio, given)
    for task in tasks:
        task.cancel()
    writer.close()
    return figures


async def echo_through_the_thread(port: int, given: Any) -> Figures:
    async with open_on_asyncio(open_trio_connection(port), is_node=False) as connection:
        return await load(connection.call, gather_on_asyncio, given)


ECHOES: dict[str, Callable[[int, Any], Figures]] = {
    "Trio": lambda port, given: trio.run(echo_on_trio, port, given),
    "AnyIO on Trio": lambda port, given: anyio.run(echo_on_anyio, port, given, backend="trio"),
    "AnyIO on asyncio": lambda port, given: anyio.run(echo_on_anyio, port, given),
    "asyncio": lambda port, given: asyncio.run(echo_on_asyncio(port, given)),
    "asyncio, through the thread": lambda port, given: asyncio.run(
        echo_through_the_thread(port, given)
    ),
}

# --- the client of trioraft -----------------------------------------------------------------------


async def read_counter(
    gather: Callable[[list[Call]], Awaitable[Any]], address: str, given: Any
) -> Figures:
    async with trioraft.connect([address], cluster_id="bench") as cluster:
        counter = cluster.open(1, Counter)
        await counter.get()
        return await load(counter.get, gather, given)


def read_counter_in_threads(address: str, given: Any) -> Figures:
    times: list[float] = []
    with (
        trioraft.blocking.connect([address], cluster_id="bench") as cluster,
        ThreadPoolExecutor(given.tasks) as threads,
    ):
        counter = cluster.open(1, Counter)
        counter.get()
        begun, cpu = time.perf_counter(), time.process_time()

        def repeat(_: int) -> None:
            done = begun
            while done < begun + given.seconds:
                sent = time.perf_counter()
                counter.get()
                done = time.perf_counter()
                times.append(done - sent)

        list(threads.map(repeat, range(given.tasks)))
        return summarise(times, begun, cpu)


CLIENTS: dict[str, Callable[[str, Any], Figures]] = {
    "Trio": lambda address, given: trio.run(read_counter, gather_on_trio, address, given),
    "asyncio": lambda address, given: asyncio.run(read_counter(gather_on_asyncio, address, given)),
    "threads": read_counter_in_threads,
}


async def run_node() -> None:
    """Run a node until stdin is closed."""
    async with trioraft.open_manager(
        node_id=1,
        cluster_id="bench",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"),
        addresses={1: "127.0.0.1:1"},
    ) as manager:
        group = await manager.add_group(1, Counter(), members={1})
        await group.wait_leader()
        print(manager.bound_addresses[0], flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)


# --- the tables -----------------------------------------------------------------------------------


@contextmanager
def started(*command: str) -> Iterator[str]:
    """Run a process, and return the line that it prints first."""
    with subprocess.Popen(
        [sys.executable, *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().strip()
        finally:
            process.kill()


def measure(variants: dict[str, Callable[[Any, Any], Figures]], target: Any, given: Any) -> None:
    """Print a table."""
    found: dict[tuple[str, int], list[Figures]] = {}
    for _ in range(given.rounds):
        for name, variant in variants.items():
            for tasks in TASKS:
                figures = variant(target, argparse.Namespace(seconds=given.seconds, tasks=tasks))
                found.setdefault((name, tasks), []).append(figures)
    heads = (f"{number} in flight: per second | ms | CPU µs" for number in TASKS)
    print("| |", " | ".join(heads), "|")
    print("|---" * (1 + 3 * len(TASKS)) + "|")
    for name in variants:
        cells = [name]
        for tasks in TASKS:
            rates, medians, cpus = zip(*found[name, tasks], strict=True)
            cells += [f"{max(rates):,.0f}", f"{min(medians) * 1e3:.2g}"]
            cells += [f"{min(cpus) * 1e6:.0f}"]
        print("| " + " | ".join(cells) + " |")
    print()


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=20, help="(default %(default)s)")
    parser.add_argument(
        "--seconds",
        type=float,
        default=0.2,
        help="duration of each measurement (default %(default)s)",
    )
    parser.add_argument("--node", action="store_true", help="run as the node under test")
    given = parser.parse_args(arguments)
    if given.node:
        trio.run(run_node)
        return
    with started("-c", ECHO) as port:
        measure(ECHOES, int(port), given)
    with started(__file__, "--node") as address:
        measure(CLIENTS, address, given)


if __name__ == "__main__":
    main()
