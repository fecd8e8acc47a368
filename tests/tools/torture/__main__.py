"""Torture three and then five real nodes, and check that each answer was true.

    python -m tests.tools.torture --minutes 20

Between the nodes stand proxies that cut, delay and slow down connections, and send old ones again.
Nodes are killed, stopped, and started with other settings; disks fill up and fail; leaders and
members change. Clients read at each level that promises the truth, and write in and out of
sessions. The run ends by itself, writes one page, and leaves no process behind. The exit status is
3 if any answer was false.

    python -m tests.tools.torture --plant forward-carried-out-twice --minutes 5

tortures a copy of the project with a planted bug (`tests/tools/mutants.py` lists them), which shows
that bugs of that kind are found. The exit status is 0 then if an answer was false.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import trio

from examples.launcher.ports import free_ports
from tests.tools.mutants import MUTANTS, copy_project
from trioraft.testing._timeline import Record, Span, render

from .history import Call, find_violation
from .proxy import Proxies

GROUPS = 4
CLIENTS = 90
PAUSE_MAX = 0.1
"""Seconds between two calls of a client, at most."""
PATIENCE = 4
"""After so many seconds a client counts a call as one without an answer, and goes on."""
REGISTERS = 20
"""In each group, at a time."""
CALLS_OF_A_KEY = 150
"""A register gets so many calls, and then another one takes its place: long histories with many
calls at once take long to check.
"""
CHECK_SECONDS = 10
START_SECONDS = 60
FOUND = 3
"""The exit status if an answer was false."""
NETWORK_FAULTS = ("cut", "one-way cut", "isolate", "delay", "slow", *("replay",) * 3)
NODE_FAULTS = ("kill", "kill", "all", "all", "stop", "stop", "full", "broken")
TIMEOUTS = (0.5, 1.0, 1.5)
"""Election timeouts that nodes are started with, in seconds."""


class NodeDownError(Exception):
    """The node ended, or its connection did."""


class Node:
    """The process of one node, over all its lives."""

    def __init__(self, number: int, folder: Path, options: dict[str, Any]) -> None:
        self.number, self.options = number, options
        self.clients = str(folder / f"{number}.sock")
        self.log = folder / f"{number}.log"
        self._process: subprocess.Popen[bytes] | None = None

    async def start(self, election_timeout: float) -> None:
        options = {**self.options, "clients": self.clients, "election_timeout": election_timeout}
        with self.log.open("ab") as log:
            # NB: not in a worker thread, which Linux would take for the parent of the process.
            self._process = subprocess.Popen(  # noqa: ASYNC220  # it takes a millisecond
                [sys.executable, "-m", "tests.tools.torture.node", json.dumps(options)],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        with trio.fail_after(START_SECONDS):
            while True:
                self.check()
                with contextlib.suppress(NodeDownError):
                    await self.ask(kind="status")
                    break
                await trio.sleep(0.05)

    def check(self) -> None:
        """
        Raises:
            RuntimeError: the process has ended by itself.
        """
        if self._process is not None and self._process.poll() is not None:
            tail = self.log.read_text(errors="replace")[-4000:]
            raise RuntimeError(f"node {self.number} has ended by itself:\n{tail}")

    def signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            while process.poll() is None:
                await trio.sleep(0.01)
            assert process.stdin is not None
            process.stdin.close()

    def end(self) -> None:
        """Kill the process at the end of the run, also if it is stopped."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[Callable[..., Awaitable[dict[str, Any]]]]:
        """Connect to the node; yields a function that makes one call.

        Raises:
            NodeDownError: from the call too, which then has no answer.
        """
        try:
            stream = await trio.open_unix_socket(self.clients)
        except OSError as error:
            raise NodeDownError(str(error)) from error

        async def ask(**request: Any) -> dict[str, Any]:
            answer = b""
            try:
                await stream.send_all(json.dumps(request).encode() + b"\n")
                while not answer.endswith(b"\n"):
                    data = await stream.receive_some(65536)
                    if not data:
                        raise NodeDownError("the node closed the connection")
                    answer += data
            except trio.BrokenResourceError as error:
                raise NodeDownError(str(error)) from error
            return json.loads(answer)

        async with stream:
            yield ask

    async def ask(self, **request: Any) -> dict[str, Any]:
        async with self.connected() as ask:
            return await ask(**request)


class Run:
    """One cluster from its start to its end."""

    def __init__(self, count: int, seconds: float, seed: int, folder: Path) -> None:
        self._seconds, self._folder = seconds, folder
        self._random = random.Random(seed)
        self._proxies = Proxies()
        self._nodes: dict[int, Node] = {}
        self._count = count
        self._values = self._answers = 0
        self._calls_of: dict[tuple[int, int], int] = {}
        self._calls_to: defaultdict[str, list[Call]] = defaultdict(list)
        self._called: set[str] = set()
        """The registers that were called since the last check."""
        self._seen: dict[str, int | None] = {}
        rows = [f"node {number}" for number in range(1, count + 1)]
        self.record = Record(
            f"{count} nodes, seed {seed}",
            [
                *rows,
                *(f"leader of {group}" for group in range(1, GROUPS + 1)),
                "network",
                "changes",
            ],
        )
        self._may_call = trio.Event()
        self._may_call.set()
        self._begin = 0.0

    @property
    def _now(self) -> float:
        return trio.current_time() - self._begin

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                for number, port in enumerate(free_ports(self._count), 1):
                    await nursery.start(self._proxies.serve, number, port)
                    options = {
                        "node": number,
                        "directory": str(self._folder / f"node-{number}"),
                        "listen": f"127.0.0.1:{port}",
                        "addresses": self._proxies.addresses,
                        "groups": GROUPS,
                    }
                    self._nodes[number] = Node(number, self._folder, options)
                async with trio.open_nursery() as starting:
                    for node in self._nodes.values():
                        starting.start_soon(node.start, 1.0)
                self._begin = trio.current_time()
                await self._torture()
                nursery.cancel_scope.cancel()
        finally:
            for node in self._nodes.values():
                node.end()
        self.record.seconds = self._now
        wrong = find_violation(self.record.calls)
        if wrong is not None:
            self.record.violation = wrong
            self.record.complaint = f"No register could have given these answers: {wrong[-1].key}"

    async def _torture(self) -> None:
        with trio.move_on_after(self._seconds):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                nursery.start_soon(self._hurt_network)
                nursery.start_soon(self._hurt_nodes)
                nursery.start_soon(self._change)
                nursery.start_soon(self._check, nursery.cancel_scope)
                for client in range(CLIENTS):
                    nursery.start_soon(self._call, client)
        calls = itertools.chain.from_iterable(self._calls_to.values())
        self.record.calls = [call for call in calls if call.kind != "refused"]

    async def _check(self, running: trio.CancelScope) -> None:
        """End the run soon after the first false answer."""
        while True:
            await trio.sleep(CHECK_SECONDS)
            called, self._called = self._called, set()
            for key in called:
                history = [call for call in self._calls_to[key] if call.kind != "refused"]
                if find_violation(history) is not None:
                    running.cancel()
                await trio.lowlevel.checkpoint()  # the proxies have work

    # Clients

    async def _call(self, client: int) -> None:
        # NB: a client stays at one node. Otherwise all of them would soon wait for the one node
        # that does not answer.
        node = self._nodes[1 + client % self._count]
        while True:
            with contextlib.suppress(NodeDownError), trio.move_on_after(PATIENCE) as patience:
                async with node.connected() as ask:
                    for _ in range(self._random.randint(1, 100)):
                        await self._may_call.wait()
                        await self._call_once(client, node.number, ask)
                        await trio.sleep(self._random.uniform(0, PAUSE_MAX))
                        patience.deadline = trio.current_time() + PATIENCE
            await trio.sleep(0.02)

    async def _call_once(
        self, client: int, node: int, ask: Callable[..., Awaitable[dict[str, Any]]]
    ) -> None:
        group = self._random.randint(1, GROUPS)
        # Half of the calls meet at one register. The others live for long, so that they show what
        # comes back from the past.
        is_busy = self._random.random() < 0.5
        place = group, 1 if is_busy else self._random.randint(2, REGISTERS)
        self._calls_of[place] = made = self._calls_of.get(place, 0) + 1
        name = f"{place[1]}.{made // CALLS_OF_A_KEY}"
        key = f"{group}/{name}"
        kind = self._random.choice(("read", "read", "write", "change"))
        if kind == "read":
            how = self._random.choice(("linearizable", "follower", "lease"))
        else:
            how = self._random.choice(("session", "plain")) if group % 2 else "object"
        call = Call(client, node, key, kind, how, self._now)
        if kind != "read":
            self._values += 1
            call.value = self._values
        if kind == "change":
            call.expected = self._seen.get(key)
        self._calls_to[key].append(call)
        self._called.add(key)
        answer = await ask(
            kind=kind, group=group, name=name, how=how, value=call.value, expected=call.expected
        )
        if "refused" in answer:
            # The library says that this call has changed nothing, and never will.
            call.kind = "refused"
        elif "value" in answer:
            self._answers += 1
            call.ended = self._now
            if kind == "read":
                call.value = self._seen[key] = answer["value"]
            elif kind == "change":
                call.done = answer["value"]

    # Faults

    @contextlib.contextmanager
    def _noted(self, row: str, text: str, kind: str = "fault") -> Iterator[None]:
        span = Span(row, text, kind, self._now)
        self.record.spans.append(span)
        try:
            yield
        finally:
            span.ended = self._now

    async def _hurt_network(self) -> None:
        """One fault of connections after the other."""
        while True:
            await trio.sleep(self._random.uniform(0.5, 4))
            one, other = self._random.sample(sorted(self._nodes), 2)
            ways = self._proxies.ways
            there, back = ways[one, other], ways[other, one]
            fault = self._random.choice(NETWORK_FAULTS)
            if fault == "replay":
                with self._noted("network", f"old connections to node {other} again"):
                    await self._proxies.replay(other)
                continue
            hurt = {
                "cut": [there, back],
                "one-way cut": [there],
                "isolate": [way for pair, way in ways.items() if one in pair],
            }.get(fault, [there, back])
            for way in hurt:
                if fault == "delay":
                    way.delay = self._random.uniform(0.01, 0.4)
                elif fault == "slow":
                    way.bytes_per_second = 20_000
                else:
                    way.cut()
            with self._noted("network", f"{fault}: node {one} and node {other}"):
                await trio.sleep(self._random.uniform(0.3, 3))
            for way in hurt:
                way.heal()

    async def _hurt_nodes(self) -> None:
        """One fault of a process or a disk after the other; a majority is always up."""
        while True:
            await trio.sleep(self._random.uniform(1, 5))
            node = self._random.choice([*self._nodes.values()])
            row = f"node {node.number}"
            fault = self._random.choice(NODE_FAULTS)
            if fault == "stop":
                with self._noted(row, "stopped", "stopped"):
                    node.signal(signal.SIGSTOP)
                    await trio.sleep(self._random.uniform(0.2, 5))
                    node.signal(signal.SIGCONT)
                continue
            if fault in ("full", "broken"):
                with self._noted(row, f"its disk is {fault}", "stopped"):
                    with contextlib.suppress(NodeDownError):
                        await node.ask(kind="disk", fault=fault)
                    await trio.sleep(self._random.uniform(0.5, 4))
                    with contextlib.suppress(NodeDownError):
                        await node.ask(kind="disk", fault="")
                if fault == "full":
                    continue
            victims = [node]
            if fault == "all":
                victims = [*self._nodes.values()]
                # The logs end with an acknowledged write if there is a pause before the end.
                self._may_call = trio.Event()
                await trio.sleep(self._random.uniform(0, 1))
            with contextlib.ExitStack() as spans:
                for victim in victims:
                    spans.enter_context(self._noted(f"node {victim.number}", "killed", "down"))
                async with trio.open_nursery() as nursery:
                    for victim in victims:
                        nursery.start_soon(victim.kill)
                self._may_call.set()
                for victim in victims:
                    self._proxies.forget(victim.number)
                await trio.sleep(self._random.uniform(0, 3))
                async with trio.open_nursery() as nursery:
                    for victim in victims:
                        nursery.start_soon(victim.start, self._random.choice(TIMEOUTS))

    async def _change(self) -> None:
        """Change leaders and members."""
        everyone = set(self._nodes)
        while True:
            await trio.sleep(self._random.uniform(0.5, 3))
            group = self._random.randint(1, GROUPS)
            node = self._random.choice([*self._nodes.values()])
            with contextlib.suppress(NodeDownError):
                if self._random.random() < 0.5:
                    with self._noted("changes", f"leadership of group {group} moves"):
                        await node.ask(kind="transfer", group=group)
                    continue
                left_out = self._random.choice(sorted(everyone))
                with self._noted("changes", f"node {left_out} does not vote in group {group}"):
                    voters = sorted(everyone - {left_out})
                    await node.ask(kind="members", group=group, voters=voters)
                    await trio.sleep(self._random.uniform(0, 2))
                    await node.ask(kind="members", group=group, voters=sorted(everyone))

    async def _watch(self) -> None:
        """Note who leads, and tell how far the run is."""
        spans: dict[int, tuple[list[int], Span]] = {}
        told = 0.0
        while True:
            leaders: dict[int, list[int]] = {}
            for node in self._nodes.values():
                node.check()
                answer: dict[str, Any] = {}
                with contextlib.suppress(NodeDownError), trio.move_on_after(0.2):
                    answer = (await node.ask(kind="status")).get("value") or {}
                for name, (term, leader) in answer.items():
                    if leader == node.number:
                        # The newest term is the last one, as that of a leader that was replaced
                        # and does not know it yet is lower.
                        leaders[int(name)] = max(leaders.get(int(name), []), [term, leader])
            for group in range(1, GROUPS + 1):
                known = leaders.get(group)
                if group in spans and spans[group][0] != known:
                    spans.pop(group)[1].ended = self._now
                if known is not None and group not in spans:
                    text = f"node {known[1]} leads term {known[0]}"
                    span = Span(f"leader of {group}", text, f"n{known[1]}", self._now)
                    spans[group] = known, span
                    self.record.spans.append(span)
            if self._now >= told:
                print(f"{self._now:5.0f} s  {self._answers:7,} answers", flush=True)
                told += 10
            await trio.sleep(0.2)


def torture_planted(arguments: argparse.Namespace) -> int:
    """Torture a copy of the project that has a planted bug; return 0 if it is found."""
    mutant = next(each for each in MUTANTS if each.name == arguments.plant)
    options = {"minutes": arguments.minutes, "seed": arguments.seed}
    command = [f"--{name}={value}" for name, value in options.items()]
    command += [f"--nodes={count}" for count in arguments.nodes or ()]
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        file = copy_project(Path(folder)) / "trioraft" / mutant.path
        file.write_text(mutant.apply(file.read_text()))
        print(f"{mutant.name}: {mutant.schedule}", flush=True)
        run = subprocess.run(
            [
                *(sys.executable, "-m", "tests.tools.torture", *command),
                f"--page={arguments.page.absolute()}",
            ],
            cwd=folder,
            env={**os.environ, "PYTHONPATH": folder},
            check=False,  # the exit status is the answer
        )
    return int(run.returncode != FOUND)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--minutes", type=float, default=20, help="of all runs together")
    parser.add_argument("--nodes", type=int, action="append", help="default: first 3, then 5")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument(
        "--page", type=Path, default=Path("torture.html"), help="where it is written"
    )
    parser.add_argument(
        "--plant", choices=[each.name for each in MUTANTS], metavar="BUG", help="plant this bug"
    )
    arguments = parser.parse_args()
    if arguments.plant:
        return torture_planted(arguments)
    sizes = arguments.nodes or [3, 5]
    records: list[Record] = []
    for count in sizes:
        print(f"{count} nodes, seed {arguments.seed}", flush=True)
        with tempfile.TemporaryDirectory(prefix="torture-") as folder:
            run = Run(count, 60 * arguments.minutes / len(sizes), arguments.seed, Path(folder))
            trio.run(run.run)
        records.append(run.record)
        arguments.page.write_text(render(records, "Torture"))
        if run.record.complaint:
            print("No register could have given these answers:", *run.record.violation, sep="\n  ")
            break
    answers = sum(call.ended < math.inf for record in records for call in record.calls)
    print(f"{answers:,} answers checked; the page is {arguments.page}")
    if any(record.complaint for record in records):
        return FOUND
    return 0 if answers else 1


if __name__ == "__main__":
    sys.exit(main())
