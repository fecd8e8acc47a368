"""A cluster on real directories in virtual time, and an operator who has only the CLI."""

from __future__ import annotations

import contextlib
import io
import random
import re
import shlex
from collections.abc import AsyncIterator, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.cli.kit import Ran
from tests.support.plugins.crashes import crash_at_stop
from trioraft._types import DIRECTORY
from trioraft.cli._main import _parser
from trioraft.cli._output import CommandError

CALM = trioraft.MultiRaftConfig(heartbeat_interval=0.5, election_timeout=2.5, forward_timeout=5)
COPY = 100
RELEASE_STEP = 1_000_000


class Code:
    """What a deploy changes in `Journal.add`. A replay with other code stores other lines."""

    offset = 0


class Journal(trioraft.Replicated):
    def __init__(self) -> None:
        self.lines: list[int] = []

    @trioraft.command
    def add(self, line: int) -> list[int]:
        self.lines.append(line + Code.offset)
        return list(self.lines)


class StrictJournal(Journal, strict=True):
    """Its concurrent calls form batches."""


def address_of(node_id: int) -> str:
    return f"node-{node_id}:1"


class _CopyTransport(trioraft.MemoryTransport):
    """Dials as the node that it was copied from, and listens at another address."""

    @property  # type: ignore[override]
    def node_id(self) -> int:
        return self._number

    @node_id.setter
    def node_id(self, node_id: int) -> None:
        self._number = COPY + node_id


class Site:
    """Node N keeps its data in ``dN`` under the working directory. Process ``COPY + N`` is a second
    process with its id, and has a directory and an address under that number.
    """

    def __init__(self, nursery: trio.Nursery, count: int, rng: random.Random) -> None:
        self.rng, self.node_ids, self.cluster_id = rng, range(1, count + 1), "site"
        self.network = trioraft.MemoryNetwork()
        self.up: dict[int, trioraft.MultiRaftManager] = {}
        self.joining = set[int]()
        """The nodes that start with ``--join``."""
        self.ids: dict[str, int] = {}
        self.acknowledged: dict[str, list[int]] = {}
        self._nursery, self._lines, self._parser = nursery, 0, _parser()
        self._stops: dict[int, tuple[trio.Event, trio.Event, trio.CancelScope]] = {}

    async def start(self, node_ids: Collection[int]) -> None:
        for node_id in node_ids:
            await self._nursery.start(self._run, node_id)

    async def try_start(self, node_ids: Collection[int]) -> None:
        """Start nodes, of which those with ``--join`` exit if the members reject their disk."""
        for node_id in node_ids:
            try:
                await self.start([node_id])
            except* trioraft.ConfigError as errors:
                assert node_id in self.joining
                self.note(f"node {node_id} exits: {errors.exceptions[0]}")

    async def _run(self, number: int, task_status: Any) -> None:
        stop, stopped, scope = trio.Event(), trio.Event(), trio.CancelScope()
        node_id = number % COPY
        addresses = {each: address_of(each) for each in self.node_ids}
        joins = node_id in self.joining
        transport = _CopyTransport if number > COPY else trioraft.MemoryTransport
        with scope:
            async with trioraft.open_manager(
                node_id=node_id,
                cluster_id=self.cluster_id,
                storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=f"d{number}")),
                transport=transport(self.network),
                addresses={node_id: addresses[node_id]} if joins else addresses,
                join=[*addresses.values()] if joins else None,
                config=CALM,
                placement=trioraft.PlacementConfig(
                    objects=[Journal, StrictJournal], directory=[] if joins else [1, 2, 3]
                ),
            ) as self.up[number]:
                self._stops[number] = stop, stopped, scope
                task_status.started()
                await stop.wait()
        del self.up[number]
        stopped.set()

    async def stop(
        self, node_ids: Collection[int], *, crash: bool = False, abrupt: bool = False
    ) -> None:
        """Stop nodes at the same moment.

        Args:
            crash: they die before their final snapshots, and so replay their logs.
            abrupt: they do not hand their groups over or notify their peers.
        """
        events = {each: self._stops.pop(each) for each in node_ids if each in self._stops}
        for node_id, (stop, _, scope) in events.items():
            if crash:
                crash_at_stop(self.up[node_id])
            if abrupt:
                self.network.kill(node_id)
                scope.cancel()
            else:
                stop.set()
        for _, stopped, _ in events.values():
            await stopped.wait()

    def any(self) -> trioraft.MultiRaftManager:
        return self.up[min(self.up)]

    async def create(self, name: str, replicas: int) -> None:
        self.ids[name] = (await self.any().create_group(name, Journal, replicas=replicas)).id
        self.acknowledged[name] = []
        await self.write(name)

    def connect(self, addresses: list[str]) -> AbstractAsyncContextManager[Any]:
        return trioraft.connect(addresses, cluster_id=self.cluster_id, network=self.network)

    async def write(self, name: str) -> list[int]:
        """Add a line through a client, and return the lines before it."""
        self._lines += 1
        addresses = [address_of(node_id) for node_id in self.up]
        async with self.connect(addresses) as cluster:
            lines: list[int] = await (await cluster.find_group(name, Journal)).add(self._lines)
        self.acknowledged[name].append(lines[-1])
        return lines[:-1]

    async def settle(self) -> None:
        """Wait until the running nodes share one directory, and it has no work for them."""

        def is_settled(manager: trioraft.MultiRaftManager) -> bool:
            if DIRECTORY not in manager.groups:
                return False
            group = manager.get_group(DIRECTORY)
            status, directory = group.status(), group.machine
            return (
                status.leader in self.up
                and group.key == self.up[status.leader].get_group(DIRECTORY).key
                and self.up.keys() <= status.voters | status.learners
                and len(status.voters & self.up.keys())
                >= min(3, len(self.up)) - (len(self.up) == 2)
                and not directory.changing
                and not any(directory.todo.get(node_id) for node_id in self.up)
            )

        calm = 0
        with trio.fail_after(120):
            while calm < 3:  # a node that has just started may still report more work
                await trio.sleep(1)
                calm = calm + 1 if all(map(is_settled, self.up.values())) else 0

    async def run(self, line: str, at: int | None = None) -> Ran:
        """Run a command line, without its first word, in this event loop."""
        words, out, err = shlex.split(line), io.StringIO(), io.StringIO()
        options = self._parser.parse_args(words)
        if "insecure" in options and self.up:
            at = at or min(self.up)
            words += ["--node", address_of(at), "--insecure", "--cluster", self.cluster_id]
            options = self._parser.parse_args(words)
        options.arguments = words
        self.note(f"{f'node {at}' if at else ''}$ trioraft {line}")
        try:
            with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
                code = await options.run(options)
        except (CommandError, trioraft.RaftError) as error:
            code = getattr(error, "code", 1)
            err.write(str(error))
        finally:
            shown = out.getvalue().partition("\n\n")[0] if "status" in words else out.getvalue()
            print(f"{shown}{err.getvalue()}".rstrip())
        if code:
            print(f"exit code {code}")
        return Ran(code, out.getvalue(), err.getvalue())

    def note(self, text: str) -> None:
        """Add to the transcript, which pytest shows if the test fails."""
        print(f"[{trio.current_time():6.1f}] {text}")

    async def follow(self, output: str) -> None:
        """Carry out the numbered steps that a command has printed."""
        for step in re.findall(r"^  \d+\. (.*)$", output, re.MULTILINE):
            if " DIR " in step or "in-doubt" in step:
                continue  # the caller visits the hosts, and no group uses messages
            if command := re.search(r": trioraft (.*)$", step):
                ran = await self.run(command[1])
                # With too few nodes, a rebalance reports the replicas that it cannot add.
                assert ran.code == 0 or (ran.code == 1 and "rebalance" in step), ran
                continue
            named = re.search(r"[Ss]tart nodes? (.*?) as before", step)
            assert named, f"the operator does not understand: {step}"
            node_ids = [int(each) for each in re.findall(r"\d+", named[1])]
            for node_id in node_ids if step.startswith("Make each") else ():
                await trio.Path(f"NEW-DIRECTORY-{node_id}").rename(f"d{node_id}")
            await self.start(node_ids)
            await self.settle()


@asynccontextmanager
async def open_site(
    path: Path, monkeypatch: pytest.MonkeyPatch, count: int, rng: random.Random
) -> AsyncIterator[Site]:
    """Run `count` nodes in `path`."""
    monkeypatch.chdir(path)
    monkeypatch.setattr(Code, "offset", 0)
    with trio.fail_after(1200):
        async with trio.open_nursery() as nursery:
            site = Site(nursery, count, rng)

            async def dial(address: Any, *_: Any, **__: Any) -> Any:
                return await site.network.dial_client(str(address))

            async def look_up(address: Any) -> list[str]:
                await trio.lowlevel.checkpoint()
                return [address.host]

            monkeypatch.setattr("trioraft.client._connection._open_stream", dial)
            monkeypatch.setattr("trioraft.client._connection.look_up", look_up)
            await site.start(site.node_ids)
            await site.settle()
            yield site
            await site.stop([*site.up])
