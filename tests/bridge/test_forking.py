"""A forked child gets none of a node's signal handlers and sockets, and does not harm the node."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

import trioraft
from tests.support import progress
from tests.support.children import fork
from tests.support.real_node import node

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


CHILD_EXITS = """
import asyncio, os, sys, warnings, trioraft
from tests.support.real_node import node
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
    done = progress.run(
        [sys.executable, "-c", CHILD_EXITS, style, str(tmp_path)],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout) == (0, "5\n"), done.stderr
