"""Traces the path of a proposal through trioraft, as a guide to reading the code.

Three real nodes run in three processes, on Unix sockets and real files. The leader proposes one
command at a time, and this program counts the calls that the leader's process makes until the
result arrives::

    python examples/benchmarks/trace_proposal.py            # calls per file
    python examples/benchmarks/trace_proposal.py --calls    # each call, in order
    python examples/benchmarks/trace_proposal.py --steps    # each task, its calls and its time

A node's timers cause unrelated calls, so the program shows the proposal with the fewest calls.

With ``--steps``, it traces the leader and one follower, and prints per-task medians as a Markdown
table. The cluster runs twice, once for timings and once for counts, because counting is slow.
"""

from __future__ import annotations

import dis
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, TypeAlias

import trio

import trioraft

PACKAGE = str(Path(trioraft.__file__).parent) + os.sep
NODES = (1, 2, 3)
PROPOSALS = 50
PAUSE_SECONDS = 0.02
"""The pause between proposals with ``--steps``, so that each starts on idle nodes."""
SECONDS_MAX = 60
SYSTEM_CALLS = {
    *("poll", "register", "modify", "unregister"),  # epoll
    *("send", "sendmsg", "recv", "recv_into"),
    *("read", "write", "pwrite", "fdatasync"),
    "flush",  # io_uring
}
"""The C functions used by the nodes that make a system call."""
LOOP = "event loop"

Step: TypeAlias = tuple[int, int, str, int, int]
"""One step of a task: start and end in nanoseconds, task name, calls, system calls."""


class Register(trioraft.StateMachine):
    """Keeps the last command."""

    def __init__(self) -> None:
        self.value = None

    def apply(self, command: object, _context: trioraft.ApplyContext) -> object:
        self.value = command
        return command


def is_call(frame: FrameType) -> bool:
    """Return whether a frame is a new function call. Resumed coroutines do not count, nor do
    comprehensions, which newer versions of Python inline.
    """
    return frame.f_lasti <= first_step(frame.f_code) and not frame.f_code.co_name.endswith("comp>")


@cache
def first_step(code: CodeType) -> int:
    return next(step.offset for step in dis.get_instructions(code) if step.opname == "RESUME")


async def propose(group: trioraft.RaftGroup) -> list[str]:
    """Propose one command, and list the calls that this process makes meanwhile."""
    calls: list[str] = []

    def note(frame: FrameType, event: str, _argument: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(PACKAGE) and is_call(frame):
            calls.append(f"{code.co_filename.removeprefix(PACKAGE)} {code.co_qualname}")

    sys.setprofile(note)
    try:
        await group.propose(b"x")
    finally:
        sys.setprofile(None)
    return calls


async def become_leader(group: trioraft.RaftGroup) -> None:
    while await group.wait_leader() != 1:
        try:
            await group.transfer_leadership(1)
        except trioraft.RaftError:
            await trio.sleep(0.1)


async def show_calls(group: trioraft.RaftGroup) -> None:
    """Print the calls of a proposal."""
    calls = min([await propose(group) for _ in range(PROPOSALS)], key=len)
    if "--calls" in sys.argv:
        print(*calls, sep="\n")
    files = Counter(call.split()[0] for call in calls)
    for name, count in files.most_common():
        print(f"{count:4}  {name}")
    print(f"{len(files)} files, {len(calls)} calls at the leader")


class Steps(trio.abc.Instrument):
    """Records every task step and every I/O wait of the event loop."""

    def __init__(self, *, counts: bool) -> None:
        self.recorded: list[Step] = []
        self._counts = counts
        self._begun = self._calls = self._system_calls = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if self._counts:
            sys.setprofile(self._count)
        self._begun = time.perf_counter_ns()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        sys.setprofile(None)
        self._note(task.name.removeprefix("trioraft.") if "trioraft." in task.name else "client")

    def before_io_wait(self, timeout: float) -> None:
        self._begun = time.perf_counter_ns()

    def after_io_wait(self, timeout: float) -> None:
        self._system_calls = 1
        self._note(LOOP)

    def _note(self, name: str) -> None:
        ended = time.perf_counter_ns()
        self.recorded.append((self._begun, ended, name, self._calls, self._system_calls))
        self._calls = self._system_calls = 0

    def _count(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "call":
            self._calls += frame.f_code.co_filename.startswith(PACKAGE) and is_call(frame)
        elif event == "c_call":
            self._system_calls += function.__name__ in SYSTEM_CALLS


async def propose_when_idle(group: trioraft.RaftGroup) -> list[tuple[int, int]]:
    """Propose commands sequentially; return the start and end time of each."""
    proposals = []
    for _ in range(PROPOSALS):
        await trio.sleep(PAUSE_SECONDS)
        begun = time.perf_counter_ns()
        await group.propose("x")
        proposals.append((begun, time.perf_counter_ns()))
    return proposals


def summarise(
    steps: Sequence[Step], proposals: Sequence[tuple[int, int]]
) -> dict[str, list[float]]:
    """Return each task's start time, steps, calls, system calls and duration, ordered by start
    time. Values are medians over all proposals, and times are in microseconds.
    """
    found = defaultdict[str, list[list[float]]](list)
    for begun, ended in proposals:
        tasks: dict[str, list[float]] = {}
        for first, last, name, calls, system_calls in steps:
            if last > begun and first < ended:
                first, last = max(first, begun), min(last, ended)
                sums = tasks.setdefault(name, [(first - begun) / 1000, 0, 0, 0, 0])
                for place, value in enumerate((1, calls, system_calls, (last - first) / 1000), 1):
                    sums[place] += value
        for name, sums in tasks.items():
            found[name].append(sums)
    medians = {
        name: [statistics.median(values) for values in zip(*rows, strict=True)]
        for name, rows in found.items()
        if len(rows) > len(proposals) / 2
    }
    return dict(sorted(medians.items(), key=lambda item: (item[0] == LOOP, item[1][0])))


def show_steps() -> None:
    """Print the tasks of a proposal as a table."""
    rows = []
    timed, counted = run_cluster("time"), run_cluster("count")
    for node in ("leader", "follower"):
        times, counts = (summarise(run[node], run["proposals"]) for run in (timed, counted))
        for task, (begun, *_, took) in times.items():
            steps, calls, system_calls = counts.get(task, [0] * 5)[1:4]
            numbers = (begun, steps, calls, system_calls, took)
            rows.append(" | ".join((node, f"`{task}`", *(f"{number:,.0f}" for number in numbers))))
    done = statistics.median(ended - begun for begun, ended in timed["proposals"]) / 1000
    print("| node | task | starts at µs | steps | calls | system calls | µs |")
    print("|---|---|---|---|---|---|---|")
    print(*(f"| {row} |" for row in rows), sep="\n")
    print(f"\nThe result arrives after {done:,.0f} µs.")


async def run_node(node_id: int, base: Path, steps: Steps | None) -> list[tuple[int, int]]:
    """Run a node until the proposals are done. The leader returns their start and end times."""
    addresses = {each: f"unix:{base}/{each}.sock" for each in NODES}
    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="trace",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=base / str(node_id))),
        transport=trioraft.TcpTransport(),
        server=trioraft.RpcServerConfig(bind_addr=addresses[node_id]),
        addresses=addresses,
    ) as manager:
        group = await manager.add_group(1, Register(), members=set(NODES))
        if steps is not None:
            trio.lowlevel.add_instrument(steps)
        if node_id != 1:
            # A follower runs until the leader's process closes this pipe or exits.
            async with trio.lowlevel.FdStream(os.dup(0)) as stdin:
                await stdin.receive_some()
            return []
        await become_leader(group)
        with trio.fail_after(SECONDS_MAX):
            if steps is not None:
                return await propose_when_idle(group)
            await show_calls(group)
            return []


def run_cluster(mode: str) -> dict[str, Any]:
    """Run the leader in this process, and the followers in child processes.

    Args:
        mode: "calls" prints the calls of a proposal. "time" and "count" return the proposals and
            the steps of the leader and of one follower.
    """
    with tempfile.TemporaryDirectory() as base:
        command = [sys.executable, __file__, mode, base]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        followers = [subprocess.Popen([*command, str(each)], **pipes) for each in NODES[1:]]
        steps = make_steps(mode)
        try:
            proposals = trio.run(run_node, 1, Path(base), steps)
        finally:
            outputs = [follower.communicate()[0] for follower in followers]
    if steps is None:
        return {}
    return {"proposals": proposals, "leader": steps.recorded, "follower": json.loads(outputs[0])}


def make_steps(mode: str) -> Steps | None:
    return None if mode == "calls" else Steps(counts=mode == "count")


def follow(mode: str, base: str, node_id: str) -> None:
    """Run a follower, and print its steps at the end."""
    steps = make_steps(mode)
    trio.run(run_node, int(node_id), Path(base), steps)
    if steps is not None:
        print(json.dumps(steps.recorded))


if __name__ == "__main__":
    if len(sys.argv) == 4:
        follow(*sys.argv[1:])
    elif "--steps" in sys.argv:
        show_steps()
    else:
        run_cluster("calls")
