"""Runs a development cluster, and tells the user what happens to it."""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import trio

from ..._discovery import DevCluster, announce, discover
from ..._errors import ConfigError, GroupExistsError, RaftError
from ..._paths import absolute_path
from ..._types import NodeId
from ...client import connect_node
from .._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    EXIT_UNUSABLE,
    JSON_VERSION,
    counted,
    print_error,
    print_line,
    print_stderr,
    table,
)
from ._plan import Plan, make_plan
from ._processes import NodeProcesses

_GROUPS: Final = {"kv": "Map", "locks": "Lock"}
"""The groups that ``trioraft put`` and ``trioraft lock`` use by default, and their classes."""

_START_TIMEOUT: Final = 120.0
_POLL_INTERVAL: Final = 0.1
_HELD_LINES_MAX: Final = 100


def run(options: argparse.Namespace) -> int:
    if sys.platform == "win32":
        raise ConfigError("nodes do not run on Windows: run `trioraft dev` in WSL or a container")
    with ExitStack() as stack:
        if options.data_dir is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trioraft-")))
        else:
            directory = absolute_path(options.data_dir, "--data-dir")
        plan = make_plan(directory, options.nodes, options.port, options.objects)
        plan.check()
        addresses = tuple(plan.addresses.values())
        stack.enter_context(announce(DevCluster(plan.cluster_id, addresses, os.getpid())))
        plan.save()
        return trio.run(_supervise, plan, options)


async def _supervise(plan: Plan, options: argparse.Namespace) -> int:
    numbers = [signal.SIGINT, signal.SIGTERM, signal.SIGUSR1]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as under nohup
        numbers.append(signal.SIGHUP)
    with trio.open_signal_receiver(*numbers) as signals:
        async with trio.open_nursery() as outer:
            async with trio.open_nursery() as nursery:
                cluster = _Supervisor(plan, options, nursery)
                outer.start_soon(cluster.handle_signals, signals)
                await cluster.start()
            outer.cancel_scope.cancel()
    return cluster.exit_code


class _Supervisor:
    """Reacts to the nodes and to the user. Cancelling its nursery stops the cluster."""

    def __init__(self, plan: Plan, options: argparse.Namespace, nursery: trio.Nursery) -> None:
        self._plan, self._options, self._nursery = plan, options, nursery
        self._nodes = NodeProcesses(
            plan, options.log_level, nursery, on_line=self._on_line, on_exit=self._on_exit
        )
        self._is_ready = False
        self._restart_wanted = trio.Event()
        self._has_keyboard = os.isatty(0)
        # Nodes warn about every lost connection, and about their peers while the cluster starts or
        # stops. Those lines are shown only if the start fails.
        self._held = defaultdict[NodeId, deque[str]](lambda: deque(maxlen=_HELD_LINES_MAX))
        self.exit_code = EXIT_OK

    async def start(self) -> None:
        await self._nodes.start_missing()
        if (error := await self._prepare()) is not None:
            text = f"the cluster did not start within {_START_TIMEOUT:g} s: {error}"
            self._fail(self._plan.addresses, text, EXIT_PROBLEM)
            return
        self._is_ready = True
        self._report("ready", self._description(), self._banner())
        self._nursery.start_soon(self._restart_on_request)
        if self._has_keyboard:
            self._nursery.start_soon(self._read_keyboard)

    async def _prepare(self) -> RaftError | str | None:
        """Wait until every node responds and the default groups exist; else return why not."""
        plan = self._plan
        reason: RaftError | str = "the nodes do not respond"
        with trio.move_on_after(_START_TIMEOUT):
            while True:
                try:
                    for node_id, address in plan.addresses.items():
                        async with connect_node(
                            address, cluster_id=plan.cluster_id, node_id=node_id
                        ) as node:
                            for name, kind in _GROUPS.items():
                                with suppress(GroupExistsError):  # the user has changed it
                                    await node.call("create-group", name, kind, self._replicas)
                except RaftError as error:
                    reason = error
                else:
                    return None
                await trio.sleep(_POLL_INTERVAL)
        return reason

    @property
    def _replicas(self) -> int:
        return min(3, len(self._plan.addresses))

    def _fail(self, node_ids: Iterable[NodeId], text: str, exit_code: int) -> None:
        for node_id in node_ids:
            for line in self._held[node_id]:
                print_stderr(f"node {node_id} | {line}")
        print_error(text)
        self.exit_code = exit_code
        self._nursery.cancel_scope.cancel()

    # --- the user ---------------------------------------------------------------------------------

    async def handle_signals(self, signals: AsyncIterator[int]) -> None:
        async for number in signals:
            if number == signal.SIGUSR1:
                self._restart_wanted.set()
            elif self._nursery.cancel_scope.cancel_called:
                self._nodes.kill()
            else:
                self._is_ready = False
                self._nursery.cancel_scope.cancel()
                self._report("stopping", {}, ["Stopping."])

    async def _read_keyboard(self) -> None:
        # In a background job, a read then fails instead of suspending this process.
        signal.signal(signal.SIGTTIN, signal.SIG_IGN)
        while True:
            try:
                if not await trio.to_thread.run_sync(os.read, 0, 1024, abandon_on_cancel=True):
                    return
            except OSError:
                await trio.sleep(1)
            else:
                self._restart_wanted.set()

    async def _restart_on_request(self) -> None:
        while True:
            await self._restart_wanted.wait()
            self._restart_wanted = trio.Event()
            for node_id in await self._nodes.start_missing():
                if (process := self._nodes.running.get(node_id)) is not None:
                    text = f"Restarted node {node_id} with pid {process.pid}."
                    self._report("restarted", {"node": node_id, "pid": process.pid}, [text])

    # --- the nodes --------------------------------------------------------------------------------

    def _on_line(self, node_id: NodeId, line: str) -> None:
        is_routine = " WARNING " in line and self._options.log_level == "warning"
        if is_routine and (not self._is_ready or " trioraft.transport: " in line):
            self._held[node_id].append(line)
        else:
            with suppress(OSError):  # as in `_report`
                print_stderr(f"node {node_id} | {line}")

    def _on_exit(self, node_id: NodeId, code: int) -> None:
        how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        if self._nursery.cancel_scope.cancel_called:
            return
        if not self._is_ready:
            exit_code = EXIT_UNUSABLE if code == EXIT_UNUSABLE else EXIT_PROBLEM
            self._fail([node_id], f"node {node_id} {how} while the cluster started", exit_code)
            return
        up = f"{len(self._nodes.running)} of {counted(len(self._plan.addresses), 'node')} running"
        action = "press Enter or run" if self._has_keyboard else "run"
        text = f"Node {node_id} {how}; {up}. To restart it, {action}: kill -USR1 {os.getpid()}"
        self._report("exited", {"node": node_id, "code": code}, [text])

    # --- output -----------------------------------------------------------------------------------

    def _report(self, event: str, fields: dict[str, Any], lines: Iterable[str]) -> None:
        if self._options.json:
            lines = [json.dumps({"version": JSON_VERSION, "event": event, **fields})]
        try:
            for line in lines:
                print_line(line)
            sys.stdout.flush()
        except OSError:
            # The reader is gone, perhaps a script that waited for the first line. The cluster
            # continues, and the flush at exit must not fail.
            with Path(os.devnull).open("wb") as nowhere:
                os.dup2(nowhere.fileno(), sys.stdout.fileno())

    def _description(self) -> dict[str, Any]:
        plan = self._plan
        nodes = [
            {
                "node": node_id,
                "address": plan.addresses[node_id],
                "page": plan.url(node_id),
                "pid": process.pid,
            }
            for node_id, process in self._nodes.running.items()
        ]
        return {"cluster": plan.cluster_id, "data_dir": str(plan.directory), "nodes": nodes}

    def _banner(self) -> Iterator[str]:
        plan = self._plan
        yield f"Cluster {plan.cluster_id} is ready. Press Ctrl-C to stop it."
        yield ""
        rows = [list(node.values()) for node in self._description()["nodes"]]
        yield from table(("node", "address", "status page", "pid"), rows)
        yield ""
        if self._options.data_dir is None:
            yield f"The data in {plan.directory} is temporary. Use --data-dir to keep it."
        else:
            yield f"The data is kept in {plan.directory}."
        if self._replicas < 3:
            yield f"With fewer than three nodes, create groups with replicas={self._replicas}."
        if discover().source != "dev":
            yield "Unset TRIORAFT_NODE, TRIORAFT_CLUSTER and TRIORAFT_CERTIFICATES first. Then:"
        else:
            yield "Commands and clients find this cluster without arguments:"
        yield ""
        yield "  trioraft put greeting hello"
        yield "  trioraft get greeting"
        yield "  async with trioraft.connect() as cluster: ..."
        yield ""
