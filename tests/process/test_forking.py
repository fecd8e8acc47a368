"""A forked child gets none of a node's signal handlers and sockets, and does not harm the node."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

import trioraft
from tests.children import fork, needs_proc, open_here, open_in_child
from tests.process.kit import node
from trioraft.objects import Counter
from trioraft.transport import Address, close_in_children, open_stream

pytestmark = pytest.mark.processes


def beside_node(style: str, directory: Path, work: Callable[[], None]) -> None:
    async def main() -> None:
        async with trioraft.open_manager(**node(directory)):
            work()

    if style == "blocking":
        with trioraft.blocking.open_manager(**node(directory)):
            work()
    else:
        asyncio.run(main()) if style == "asyncio" else trio.run(main)


@pytest.mark.parametrize("style", ["trio", "asyncio", "blocking"])
def test_sigterm_ends_a_child_even_right_after_the_fork(style: str, tmp_path: Path) -> None:
    def work() -> None:
        handler = signal.getsignal(signal.SIGTERM)
        for _ in range(10):
            child = fork(lambda: signal.sigtimedwait([signal.SIGUSR1], 5))
            os.kill(child, signal.SIGTERM)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGTERM
        assert signal.getsignal(signal.SIGTERM) is handler
        assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())

    beside_node(style, tmp_path, work)


@pytest.mark.parametrize("style", ["asyncio", "blocking"])
def test_a_child_keeps_the_programs_handler_and_gets_no_wakeup_fd(
    style: str, tmp_path: Path
) -> None:
    def own(*_: object) -> None:
        pass

    def check() -> None:
        assert signal.getsignal(signal.SIGTERM) is own
        assert signal.set_wakeup_fd(-1) == -1

    def work() -> None:
        signal.signal(signal.SIGTERM, own)
        assert os.waitpid(fork(check), 0)[1] == 0

    try:
        beside_node(style, tmp_path, work)
        assert signal.getsignal(signal.SIGTERM) is own
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def sockets(descriptors: set[str]) -> set[str]:
    return {each for each in descriptors if each.startswith("socket:")}


@needs_proc
@pytest.mark.parametrize("is_unix", [False, True])
async def test_a_child_has_no_rpc_or_http_socket(is_unix: bool, tmp_path: Path) -> None:
    before = sockets(open_here())
    server = trioraft.RpcServerConfig(bind_addr=f"unix:{tmp_path}/s" if is_unix else "127.0.0.1:0")
    async with (
        trioraft.open_manager(**node(tmp_path / "data", server=server)) as manager,
        trioraft.open_http(manager, "127.0.0.1:0") as url,
        trioraft.connect(manager.bound_addresses, cluster_id="test") as cluster,
        await open_stream(Address.parse(url.split("/")[2])) as browser,
    ):
        await manager.add_group(1, Counter(), members={1})
        for total in (1, 2):
            await browser.send_all(b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n")
            answer = b""
            while b"HTTP/1.1 200" not in answer:
                answer += (data := await browser.receive_some())
                assert data
            assert await cluster.open(1, Counter).add(1) == total
            assert len(sockets(open_here()) - before) == 6  # two listeners, two connections
            assert sockets(open_in_child()) <= before


@needs_proc
async def test_a_child_has_no_socket_that_is_being_dialled_or_accepted() -> None:
    before = sockets(open_here())
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    close_in_children(listener)
    streams = list[trio.SocketStream]()

    async def accept() -> None:
        streams.append(await listener.accept())

    async def dial() -> None:
        streams.append(await open_stream(Address(*listener.socket.getsockname())))

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        nursery.start_soon(dial)
        while len(streams) < 2:
            assert sockets(open_in_child()) <= before
            await trio.lowlevel.checkpoint()
    assert sockets(open_in_child()) <= before
    for stream in streams:
        await stream.aclose()


CHILD_EXITS = """
import asyncio, os, sys, warnings, trioraft
from tests.process.kit import node
from trioraft.objects import Counter
warnings.simplefilter("ignore", DeprecationWarning)
style, directory = sys.argv[1:]
address = f"unix:{directory}/s"
arguments = node(f"{directory}/data", server=trioraft.RpcServerConfig(bind_addr=address))

def work():
    if not (child := os.fork()):
        sys.exit(7)  # through the node's block, and with all exit handlers
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    with trioraft.blocking.connect(address, cluster_id="test") as cluster:
        print(cluster.open(1, Counter).add(5))

async def main():
    async with trioraft.open_manager(**arguments) as manager:
        await manager.add_group(1, Counter(), members={1})
        work()

if style == "asyncio":
    asyncio.run(main())
else:
    with trioraft.blocking.open_manager(**arguments) as manager:
        manager.add_group(1, Counter(), members={1})
        work()
"""


@pytest.mark.skipif(not hasattr(socket, "AF_UNIX"), reason="needs Unix sockets")
@pytest.mark.parametrize("style", ["asyncio", "blocking"])
def test_a_child_that_exits_leaves_the_parents_node_working(style: str, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CHILD_EXITS, style, str(tmp_path)],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "5\n"), done.stderr
