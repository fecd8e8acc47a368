"""Checks registers on real nodes for linearizability.

Proxies between the nodes partition, delay, throttle and replay connections. Nodes are killed,
paused, and restarted with other settings. Disks fill up and fail. Leaders and members change.
Clients read at every linearizable level, and write with and without sessions.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import signal
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import trio

from examples.launcher.ports import free_ports
from trioraft.testing._timeline import Record, Span

from .history import Call, find_violation
from .processes import Node, NodeDownError
from .proxy import Proxies

GROUPS = 4
READS = ("linearizable", "follower", "lease")
WRITES = ("session", "plain", "object")
"""Groups with odd ids take the first two kinds, and the others the third."""
CLIENTS = 90
PAUSE_MAX = 0.1
"""The maximum pause between two calls of a client, in seconds."""
CLIENT_TIMEOUT = 4
"""The client timeout in seconds. After it, the outcome of a call is unknown."""
REGISTERS = 20
"""The number of active registers per group."""
CALLS_OF_A_KEY = 150
"""A register is replaced after this many calls, because long concurrent histories are slow to
check.
"""
CHECK_SECONDS = 10
NETWORK_FAULTS = ("cut", "one-way cut", "isolate", "delay", "slow", *("replay",) * 3)
NODE_FAULTS = ("kill", "kill", "all", "all", "stop", "stop", "full", "broken")
TIMEOUTS = (0.5, 1.0, 1.5)
"""Election timeouts that nodes are started with, in seconds."""


class Run:
    """One run of one cluster."""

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
        """The registers used since the last check."""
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
            self.record.complaint = f"Not linearizable: {wrong[-1].key}"

    async def _torture(self) -> None:
        with trio.move_on_after(self._seconds):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                nursery.start_soon(self._inject_network_faults)
                nursery.start_soon(self._inject_node_faults)
                nursery.start_soon(self._change)
                nursery.start_soon(self._check, nursery.cancel_scope)
                for client in range(CLIENTS):
                    nursery.start_soon(self._call, client)
        calls = itertools.chain.from_iterable(self._calls_to.values())
        self.record.calls = [call for call in calls if call.kind != "refused"]

    async def _check(self, running: trio.CancelScope) -> None:
        """Check periodically, to end the run soon after the first violation."""
        while True:
            await trio.sleep(CHECK_SECONDS)
            called, self._called = self._called, set()
            for key in called:
                history = [call for call in self._calls_to[key] if call.kind != "refused"]
                if find_violation(history) is not None:
                    running.cancel()
                await trio.lowlevel.checkpoint()  # let the proxies run

    # Clients

    async def _call(self, client: int) -> None:
        # NB: each client sticks to one node. Otherwise all clients would soon be waiting for the
        # one unresponsive node.
        node = self._nodes[1 + client % self._count]
        while True:
            with contextlib.suppress(NodeDownError), trio.move_on_after(CLIENT_TIMEOUT) as patience:
                async with node.connected() as ask:
                    for _ in range(self._random.randint(1, 100)):
                        await self._may_call.wait()
                        await self._call_once(client, node.number, ask)
                        await trio.sleep(self._random.uniform(0, PAUSE_MAX))
                        patience.deadline = trio.current_time() + CLIENT_TIMEOUT
            await trio.sleep(0.02)

    async def _call_once(
        self, client: int, node: int, ask: Callable[..., Awaitable[dict[str, Any]]]
    ) -> None:
        group = self._random.randint(1, GROUPS)
        # Half of the calls contend for one register. The others are long-lived, to expose stale
        # data that reappears.
        is_busy = self._random.random() < 0.5
        place = group, 1 if is_busy else self._random.randint(2, REGISTERS)
        self._calls_of[place] = made = self._calls_of.get(place, 0) + 1
        name = f"{place[1]}.{made // CALLS_OF_A_KEY}"
        key = f"{group}/{name}"
        kind = self._random.choice(("read", "read", "write", "change"))
        if kind == "read":
            how = self._random.choice(READS)
        else:
            how = self._random.choice(WRITES[:2]) if group % 2 else WRITES[2]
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
            # The error guarantees that this call had no effect, and never will.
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

    async def _inject_network_faults(self) -> None:
        """Inject network faults, one at a time."""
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

    async def _inject_node_faults(self) -> None:
        """Inject process and disk faults, one at a time."""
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
                # A pause before the crash makes the logs end with an acknowledged write.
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
        """Record the leaders, and report progress."""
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
                        # Sort by term: a deposed leader that has not noticed yet has a lower one.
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
