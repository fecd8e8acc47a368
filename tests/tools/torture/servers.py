"""A cluster of ``trioraft serve`` processes behind proxies, for `application`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import trio

from examples.launcher.ports import free_ports
from tests.support import progress
from tests.support.cli.in_process import Outcome
from tests.tools.models.world import require

from .proxy import Proxies

_TRIORAFT: Final = (sys.executable, "-m", "trioraft")
SKEW: Final = 2 * 86_400
SKEWED_NODE: Final = 1
"""The wall clock of this node is `SKEW` seconds ahead."""
_SKEWED: Final = (
    sys.executable,
    "-c",
    (
        f"import runpy, time; time.time = lambda right=time.time: right() + {SKEW};"
        " runpy.run_module('trioraft', run_name='__main__')"
    ),
)
_CONFIG: Final = """\
data_dir = "data-{node_id}"

[group]
snapshot_entries = 200
keep_entries = 50
"""


def _environment() -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TRIORAFT_")}
    return kept | {"PYTHONPATH": str(Path(__file__).parents[3])}


async def run_command(*words: object) -> Outcome:
    """Run a command of the CLI in a process of its own."""
    done = await trio.run_process(
        [*_TRIORAFT, *map(str, words)],
        capture_stdout=True,
        capture_stderr=True,
        check=False,
        env=_environment(),
    )
    return Outcome(done.returncode, done.stdout.decode(), done.stderr.decode())


class Servers:
    """Created by `open_servers`. The cluster's id is the name of its folder."""

    def __init__(self, folder: Path, node_ids: Sequence[int], nursery: trio.Nursery) -> None:
        self.folder, self._nursery = folder, nursery
        self.ports: Final = dict(zip(node_ids, free_ports(len(node_ids)), strict=True))
        self.proxies: Final = Proxies()
        self.processes: Final[dict[int, trio.Process]] = {}

    def client_options(self) -> dict[str, Any]:
        addresses = [*self.proxies.addresses.values()]
        return {"addresses": addresses, "cluster_id": self.folder.name, "wait": 60, "patience": 120}

    async def start(self, node_id: int) -> None:
        await self._nursery.start(self._serve, node_id)

    async def _serve(self, node_id: int, *, task_status: trio.TaskStatus[None]) -> None:
        flags = {
            "cluster-id": self.folder.name,
            "node-id": node_id,
            "nodes": ",".join(f"{each}={at}" for each, at in self.proxies.addresses.items()),
            "listen": f"127.0.0.1:{self.ports[node_id]}",
        }
        path = self.folder / f"node-{node_id}.log"
        program = _SKEWED if node_id == SKEWED_NODE else _TRIORAFT
        with path.open("ab") as log:
            process = self.processes[node_id] = await trio.lowlevel.open_process(
                [*program, "serve", "node.toml", *(f"--{k}={v}" for k, v in flags.items())],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
                env=_environment(),
            )
        try:
            task_status.started()
            await process.wait()
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
        was_killed = self.processes.get(node_id) is not process
        require(was_killed, "failure", f"node {node_id} exited:\n{path.read_text()[-4000:]}")

    async def wait_listening(self, node_id: int) -> None:
        with progress.fail_if_stalled():
            while True:
                with suppress(OSError):
                    await (await trio.open_tcp_stream("127.0.0.1", self.ports[node_id])).aclose()
                    return
                await trio.sleep(0.2)

    async def kill(self, node_id: int) -> None:
        process = self.processes.pop(node_id)
        process.kill()
        await process.wait()


@asynccontextmanager
async def open_servers(
    folder: Path, node_ids: Sequence[int], classes: Iterable[type]
) -> AsyncIterator[Servers]:
    """Run nodes for the duration of the block. None may exit, or log a traceback."""
    await trio.Path(folder).mkdir(exist_ok=True)
    objects = sorted(f"{each.__module__}:{each.__name__}" for each in classes)
    await trio.Path(folder, "node.toml").write_text(f"objects = {objects}\n{_CONFIG}")
    async with trio.open_nursery() as nursery:
        servers = Servers(folder, node_ids, nursery)
        for node_id, port in servers.ports.items():
            await nursery.start(servers.proxies.serve, node_id, port)
        for node_id in node_ids:
            await servers.start(node_id)
        yield servers
        nursery.cancel_scope.cancel()
    for node_id in node_ids:
        text = await trio.Path(folder, f"node-{node_id}.log").read_text()
        before, found, after = text.partition("Traceback")
        require(not found, "failure", f"node {node_id} logged: {before[-300:]}{after[:4000]}")
