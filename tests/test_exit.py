"""A process ends cleanly, whatever the library's threads are doing."""

from __future__ import annotations

import sys

import pytest

from tests.support import progress
from tests.support.serve.kit import ALONE

pytestmark = pytest.mark.processes

PRELUDE = """
import asyncio, atexit, gc, sys, threading, time, traceback

gc.disable()  # a collection inside `_current_frames` can deadlock

def threads_in(name):
    stacks = [traceback.walk_stack(frame) for frame in sys._current_frames().values()]
    return sum(any(each.f_code.co_qualname.endswith(name) for each, _ in up) for up in stacks)

def until_in(name):
    while not threads_in(name):
        time.sleep(0.001)

last = lambda: print("encoding:", threads_in("encode_value"))
atexit.register(lambda: last())  # before the import, so that it runs after the library's handler

import trio, trioraft, trioraft._exit
from trioraft.group import in_thread, run_in_thread
from trioraft.wire import decode_value, encode_value

trioraft._exit._STEP_SECONDS = 3600  # an exit that needs the limit fails the test
ROWS = [{"id": 1, "tags": ["a"]}] * 200_000

class SlowShutdown:
    def __del__(self, sleep=time.sleep):
        sleep(0.05)  # lets the other threads take the GIL, which kills them

sys.modules["slow_shutdown"] = SlowShutdown()

async def abandon(name, function, *arguments):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(function, *arguments)
        await trio.to_thread.run_sync(until_in, name)
        nursery.cancel_scope.cancel()

class Rows(trioraft.Replicated):
    @trioraft.command
    def put(self, rows):
        pass

    def save(self):
        return [ROWS]

    def load(self, records):
        pass

def config():
    overrides = {"objects": [Rows], "manager.shutdown_timeout": 0.01}
    return trioraft.load_config("node.toml", overrides=overrides, environ={})
"""

PROGRAMS = {
    "a large argument": """
async def main():
    async with trioraft.open_node(config()) as manager:
        await manager.create_group("rows", Rows, replicas=1)
        await abandon("_YieldingStream.write", manager.open("rows", Rows).put, ROWS)
trio.run(main)
""",
    "a large argument of a client that is never closed": """
manager = (node := trioraft.blocking.open_node(config())).__enter__()
cluster = (client := trioraft.blocking.connect([str(manager.bound_addresses[0])])).__enter__()
rows = cluster.create_group("rows", Rows, replicas=1)
threading.excepthook = lambda _: None
threading.Thread(target=rows.put, args=[ROWS], daemon=True).start()
until_in("_YieldingStream.write")
""",
    "a snapshot of trioraft serve": """
import os, signal, socket, tempfile, trioraft.cli
path = (directory := tempfile.TemporaryDirectory()).name + "/socket"
os.environ["NOTIFY_SOCKET"] = f"{path}.notices"
(notices := socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)).bind(f"{path}.notices")
def use():
    notices.recv(100)  # the node is ready
    with trioraft.blocking.connect([f"unix:{path}"]) as cluster:
        rows = cluster.create_group("rows", Rows, replicas=1)
        while not threads_in("_YieldingStream.write"):
            rows.put(1)
    os.kill(os.getpid(), signal.SIGTERM)
threading.Thread(target=use, daemon=True).start()
flags = f"--nodes=1=unix:{path} --listen=unix:{path} --objects=__main__:Rows"
flags += " --set=manager.shutdown_timeout=0.01 --set=group.snapshot_entries=1"
sys.exit(trioraft.cli.main(["serve", "node.toml", *flags.split()]))
""",
    "a snapshot on Trio": """
async def main():
    async with trioraft.open_node(config()) as manager:
        await manager.add_group(1, rows := Rows(), members={1})
        await rows.put(1)
        await abandon("_YieldingStream.write", manager.get_group(1).snapshot)
trio.run(main)
""",
    "a large result of a blocking method": """
class Blocking(trioraft.Replicated):
    blocking = True

    @trioraft.query
    def rows(self):
        return ROWS

async def main():
    async with trioraft.open_node(config()) as manager:
        await manager.add_group(1, machine := Blocking(), members={1})
        await abandon("_YieldingStream.write", machine.rows)
trio.run(main)
""",
    "a snapshot on asyncio": """
async def main():
    async with trioraft.open_node(config()) as manager:
        group = await manager.add_group(1, Rows(), members={1})
        await manager.open(1, Rows).put(1)
        task = asyncio.ensure_future(group.snapshot())
        await asyncio.to_thread(until_in, "_YieldingStream.write")
        task.cancel()
asyncio.run(main())
""",
    "a snapshot of a blocking node that is never closed": """
manager = (block := trioraft.blocking.open_node(config())).__enter__()
group = manager.add_group(1, Rows(), members={1})
manager.open(1, Rows).put(1)
threading.excepthook = lambda _: None
threading.Thread(target=group.snapshot, daemon=True).start()
until_in("_YieldingStream.write")
""",
}


def output_of(program, directory):
    (directory / "node.toml").write_text(ALONE)
    command = [sys.executable, "-c", PRELUDE + program]
    ran = progress.run(command, cwd=directory, capture_output=True, text=True)
    assert (ran.returncode, "Exception ignored" in ran.stderr) == (0, False), ran.stderr
    return ran.stdout.strip()


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_exit_waits_for_abandoned_work(name, tmp_path):
    assert output_of(PROGRAMS[name], tmp_path) == "encoding: 0"


@pytest.mark.parametrize(
    "body", ["time.sleep(3600)", "while True: pass", "while True: encode_value(ROWS)"]
)
def test_the_exit_does_not_wait_for_a_method_that_hangs(body, tmp_path):
    program = f"""
def method():
    {body}
last = lambda: print("hanging:", threads_in("method"))
trio.run(abandon, "method", lambda: run_in_thread(method, patience=0))
"""
    assert output_of(program, tmp_path) == "hanging: 1"


@pytest.mark.parametrize("work", ["encode_value(ROWS)", "encode_value(few)", "decode_value(data)"])
def test_threads_that_resume_during_the_exit_do_not_abort_it(work, tmp_path):
    program = f"""
resumed, few, data = threading.Barrier(5), ROWS[:1000], encode_value(ROWS)
def method():
    resumed.wait()
    while True:
        {work}
def last():
    resumed.wait()
    until_in("{"Stream.read" if "data" in work else "__instancecheck__"}")
    print("resumed")
for _ in range(4):
    threading.Thread(target=method, daemon=True).start()
"""
    assert output_of(program, tmp_path) == "resumed"


@pytest.mark.parametrize("when", ["last = use", "atexit._clear(); use()"])
def test_threads_work_until_the_last_handler_has_run(when, tmp_path):
    program = f"""
def use():
    print(trio.run(in_thread, lambda: decode_value(encode_value([1]))))
{when}
"""
    assert output_of(program, tmp_path) == "[1]"
