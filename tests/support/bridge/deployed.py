"""A node in the test's process, and programs that use it from processes of their own."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import trioraft
from tests.support import ROOT, progress
from trioraft.objects import Counter, Election, Lock, Map, Queue

PRELUDE = """
import asyncio, contextlib, os, signal, sys, threading, time, trioraft
from trioraft.objects import Counter, Election, Lock, Map, Queue

def say(*words):
    print(*words, flush=True)

def objects(cluster):
    global lock, jobs, election, store, counter
    kinds = Lock, Queue, Election, Map, Counter
    lock, jobs, election, store, counter = (cluster.open(*each) for each in enumerate(kinds, 1))
    return cluster

def connect():
    return objects(trioraft.blocking.connect(sys.argv[1]))

def run(body):
    async def main():
        async with trioraft.connect(sys.argv[1]) as cluster:
            objects(cluster)
            await body()
    asyncio.run(main())

def terminate():
    os.kill(os.getpid(), signal.SIGTERM)
"""


class Site:
    def __init__(self, node: Any) -> None:
        self.address = node.bound_addresses[0]
        for group_id, kind in enumerate((Lock, Queue, Election, Map, Counter), 1):
            node.add_group(group_id, kind(), members={1})
        self.lock, self.jobs = node.open(1, Lock), node.open(2, Queue)
        self.election, self.store = node.open(3, Election), node.open(4, Map)

    def run(self, program: str, wrapper: Sequence[str] = ()) -> tuple[int, list[str]]:
        """Return a program's exit status and its lines of output, including errors."""
        source = PRELUDE + textwrap.dedent(program)
        done = progress.run(
            [*wrapper, sys.executable, "-Wignore::DeprecationWarning", "-c", source, self.address],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return done.returncode, done.stdout.splitlines()

    def is_held(self, name: str) -> bool:
        return bool(self.lock.holders(name))

    def next_attempt(self) -> int:
        with trioraft.blocking.timeout(20), self.jobs.work() as job:
            return job.attempt


@contextmanager
def open_site() -> Iterator[Site]:
    with trioraft.blocking.open_manager(
        node_id=1,
        cluster_id="demo",
        storage=trioraft.MemoryStorage(),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"),
        addresses={1: "127.0.0.1:1"},
    ) as node:
        yield Site(node)
