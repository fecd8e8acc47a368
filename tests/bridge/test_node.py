"""A node in an asyncio or threaded program: startup, failure and clean shutdown."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys

import pytest

import trioraft.blocking
from tests.support import ROOT, progress
from tests.support.bridge.kit import node
from trioraft import (
    CommandFailedError,
    ConfigError,
    GroupNotFoundError,
    Replicated,
    TransportError,
    command,
)

pytestmark = pytest.mark.real


class Counter(Replicated):
    def __init__(self) -> None:
        self.value = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    @command
    def fail(self) -> None:
        raise KeyError("no")


class Other(Replicated):
    pass


class BlockingCounter(trioraft.blocking.Blocking, Counter):
    pass


def test_a_failure_at_the_start_is_raised_at_the_caller() -> None:
    with trioraft.blocking.open_manager(**node()) as first:
        taken = first.bound_addresses[0]
        with pytest.raises(TransportError, match="cannot listen on"):
            trioraft.blocking.open_manager(**node(taken))

        async def main() -> None:
            async with trioraft.open_manager(**node(taken)):
                raise AssertionError("it is open")

        with pytest.raises(TransportError, match="cannot listen on"):
            asyncio.run(main())


def test_objects_of_a_node_and_of_its_clients() -> None:
    with trioraft.blocking.open_manager(**node()) as manager:
        manager.add_group(7, Counter(), members={1})
        with pytest.raises(ConfigError, match="group 7 has an object of class Counter"):
            manager.open(7, Other)
        with pytest.raises(GroupNotFoundError):
            manager.open(8, Counter)
        cluster = trioraft.blocking.connect(manager.bound_addresses, cluster_id="demo")
        for place in manager, cluster:
            counter = place.open(7, Counter, timeout=20)
            before = counter.add(0)
            assert counter.add(1) == before + 1
            assert place.open(7, BlockingCounter).add(1) == before + 2
            with pytest.raises(CommandFailedError, match="KeyError"):
                counter.fail()
            with pytest.raises(TypeError):
                counter.add()
            with pytest.raises(ConfigError, match="positive number of seconds, not 0"):
                place.open(7, Counter, timeout=0)
            with pytest.raises(TimeoutError, match="timed out after 1e-06 s"):
                place.open(7, Counter, timeout=1e-6).add(1)
        cluster.close()


PROGRAM = """
import asyncio, sys, time, trioraft.blocking
from trioraft import MemoryStorage, MemoryTransport, MemoryNetwork

class Storage(MemoryStorage):
    async def aclose(self):
        await super().aclose()
        print("closed", flush=True)

node = dict(
    node_id=1, cluster_id="demo", storage=Storage(), transport=MemoryTransport(MemoryNetwork())
)

def block():
    with trioraft.blocking.open_manager(**node):
        print("open", flush=True)
        time.sleep(60)

async def main():
    async with trioraft.open_manager(**node):
        print("open", flush=True)
        await asyncio.sleep(60)

block() if sys.argv[1] == "blocking" else asyncio.run(main())
"""


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("way", ["blocking", "asyncio"])
def test_signals_shut_the_node_down_cleanly(number: signal.Signals, way: str) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM, way],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    ) as process:
        try:
            assert process.stdout is not None
            assert progress.read_line(process) == "open\n"
            process.send_signal(number)
            out, errors = progress.communicate(process)
        finally:
            process.kill()
    assert out == "closed\n"
    if number == signal.SIGTERM:
        assert (process.returncode, errors) == (128 + number, "")
    else:
        assert process.returncode == -number
        assert errors.endswith("KeyboardInterrupt\n")
