"""A node's process: forked children and unauthenticated connections."""

from __future__ import annotations

import contextlib
import re
import socket
import subprocess
import sys
from collections import Counter, deque
from pathlib import Path

import pytest
import trio

import trioraft
from tests.support import progress
from tests.support.children import living_child
from tests.support.manager.cluster import Journal
from tests.support.transport.kit import Caller
from trioraft.transport import Address
from trioraft.wire import Hello, decode_welcome, encode_hello


@pytest.mark.usefixtures("crashes")
@pytest.mark.processes
async def test_a_node_restarts_while_a_forked_child_is_alive(tmp_path: Path) -> None:
    """A child forked while the node ran holds neither its data directory nor its port."""

    async def run(port: int) -> int:
        async with trioraft.open_manager(
            node_id=1,
            cluster_id="test",
            storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=str(tmp_path))),
            transport=trioraft.TcpTransport(),
            server=trioraft.RpcServerConfig(bind_addr=f"127.0.0.1:{port}"),
        ) as manager:
            group = await manager.add_group(1, Journal(), members={1})
            await group.propose("x")
            if not port:
                children.enter_context(living_child())
                await group.propose("y")
            return Address.parse(manager.bound_addresses[0]).port

    with progress.fail_if_stalled(), contextlib.ExitStack() as children:
        await run(await run(0))


NODE = """
import logging, resource, sys, trio
from trioraft import *

class Journal(StateMachine):
    def apply(self, command, context):
        return context.index

def tell(line):
    sys.stdout.write(f"{line}\\n")  # in one piece
    sys.stdout.flush()

async def main():
    async with open_manager(
        node_id=1, cluster_id="test", addresses={2: "127.0.0.1:1"},
        storage=WalStorage(StorageConfig(base_dir=sys.argv[1], max_log_file_size=4096)),
        transport=TcpTransport(), server=RpcServerConfig(bind_addr="127.0.0.1:0"),
    ) as manager:
        group = await manager.add_group(1, Journal(), members={1})
        await group.wait_leader()
        tell(manager.bound_addresses[0])

        async def write():
            while True:
                await group.propose("x" * 999)  # each fifth one needs a new log file

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await trio.to_thread.run_sync(sys.stdin.read)
            nursery.cancel_scope.cancel()
        tell(await group.propose("last"))

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
logging.basicConfig(level=logging.INFO, format="%(name)s %(levelname)s %(message)s")
trio.run(main)
"""


def flood(address: Address, count: int) -> None:
    """Open `count` connections and send nothing. The node closes them."""
    held = deque[socket.socket]()
    for _ in range(count):
        held.append(socket.create_connection((address.host, address.port)))
        if len(held) > 100:
            with held.popleft() as oldest:
                assert oldest.recv(1) == b""
    for each in held:
        each.close()


@pytest.mark.slow
@pytest.mark.processes
async def test_a_node_with_256_descriptors_outlives_3000_silent_strangers_and_a_wiped_peer(
    tmp_path: Path,
) -> None:
    process = await trio.lowlevel.open_process(
        [sys.executable, "-c", NODE, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    assert process.stderr is not None
    log = bytearray()

    async def read_log() -> None:
        async for data in process.stderr:
            log.extend(data)

    async def be_refused() -> None:
        """Connect repeatedly as node 2, with a new store id each time."""
        for store in range(1 << 30):
            caller = await Caller.dial(address)
            async with caller.stream:
                await caller.say(encode_hello(Hello("test", 2, 1, f"{store:032x}", 1, "control")))
                body = await caller.hear()
                refused.update([body and decode_welcome(body).refusal])
            await trio.sleep(0.004)

    refused = Counter[str | bytes | None]()
    try:
        with progress.fail_if_stalled():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(read_log)
                address = (await process.stdout.receive_some()).decode().strip()
                async with trio.open_nursery() as callers:
                    callers.start_soon(be_refused)
                    await trio.to_thread.run_sync(flood, Address.parse(address), 3000)
                    while refused["wrong-store"] <= 20:
                        await trio.sleep(0.02)
                    callers.cancel_scope.cancel()
                await process.stdin.aclose()
                last = int(await process.stdout.receive_some())
                assert await process.wait() == 0
    finally:
        process.kill()
        await process.wait()
    assert last > 20, "the group went on"
    lines = Counter(re.sub(r"\d+", "N", line) for line in log.decode().splitlines())
    assert not [line for line, count in lines.items() if count > 1], log.decode()
    assert any("too many unauthenticated" in line for line in lines)
    assert any("wrong-store" in line for line in lines)
