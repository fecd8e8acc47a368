"""Runs the scenario on ``trioraft serve`` processes with TLS."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

import trioraft
from examples.launcher.ports import free_ports
from tests.support.cli.in_process import Outcome, run_command, separate_outputs

from .kinds import object_names
from .ledger import require
from .load import Load
from .site import Node, Site
from .steps import NEW_NODES, NODES, Figures, Scenario

ROOT: Final = Path(__file__).parents[3]
TRIORAFT: Final = (sys.executable, "-m", "trioraft")

CONFIG: Final = """\
data_dir = "data-{node_id}"

[clients.ops]
may = ["read", "operate", "query", "command"]

[clients.app]
may = ["query", "command"]

[group]
snapshot_entries = 50
keep_entries = 10
"""
"""Frequent snapshots, so that moves and restarts use them."""

BAD_LINE: Final = re.compile(r".*(Traceback| ERROR | CRITICAL |taking a snapshot failed).*")


class Processes(Site):
    step_seconds = 1800

    def __init__(self, directory: Path, nursery: trio.Nursery, *, is_short: bool) -> None:
        super().__init__(directory, nursery)
        self._is_short = is_short
        node_ids = (*NODES, *NEW_NODES)
        ports = iter(free_ports(2 * len(node_ids)))
        self._addresses = {each: f"127.0.0.1:{next(ports)}" for each in node_ids}
        self._pages = {each: f"127.0.0.1:{next(ports)}" for each in node_ids}
        self._running: dict[int, trio.Process] = {}
        self._cluster_id = ""
        self._environment = {
            name: value for name, value in os.environ.items() if not name.startswith("TRIORAFT_")
        } | {"PYTHONPATH": str(ROOT)}
        (directory / "node.toml").write_text(CONFIG)

    def address_of(self, node_id: int) -> str:
        return self._addresses[node_id]

    async def prepare(self, cluster_id: str, node_ids: tuple[int, ...]) -> None:
        self._cluster_id = cluster_id
        certificates = partial(self.trioraft, "certificates", is_online=False)
        authority = self.directory / cluster_id
        await certificates("init", authority, "--cluster", cluster_id)
        async with trio.open_nursery() as nursery:
            for node_id in node_ids:
                nursery.start_soon(certificates, "add-node", authority, "--node", node_id)
            for name in ("ops", "app"):
                nursery.start_soon(certificates, "add-client", authority, "--name", name)

    async def start(self, node: Node) -> None:
        flags = {
            "cluster-id": node.cluster_id,
            "node-id": node.id,
            "zone": node.zone,
            "host": f"host-{node.id}",
            "tls-dir": f"{node.cluster_id}/node-{node.id}",
            "http": self._pages[node.id],
            "objects": ",".join(f"{node.shop.__name__}:{c.__name__}" for c in node.shop.OBJECTS),
        }
        if node.contact is None:
            flags["nodes"] = ",".join(f"{each}={self.address_of(each)}" for each in node.initial)
        else:
            flags |= {"join": self.address_of(node.contact), "listen": self.address_of(node.id)}
        words = [f"--{flag}={value}" for flag, value in flags.items()]
        await self.nursery.start(self._serve, node.id, [*TRIORAFT, "serve", "node.toml", *words])
        await self._wait_for_page(node.id, "live")

    async def _serve(self, node_id: int, command: list[str], *, task_status: Any) -> None:
        path = self.directory / f"node-{node_id}.log"
        with path.open("ab") as log:
            process = self._running[node_id] = await trio.lowlevel.open_process(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env=self._environment,
            )
        try:
            task_status.started()
            await process.wait()
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()
        text = path.read_text()
        is_expected = self._running.get(node_id) is not process
        require(is_expected, f"node {node_id} exited with {process.returncode}:\n{text[-2000:]}")
        found = BAD_LINE.search(text)
        require(not found, f"{path} has the line: {found and found[0]}")

    async def wait_ready(self, node_id: int) -> None:
        await self._wait_for_page(node_id, "ready")

    async def _wait_for_page(self, node_id: int, check: str) -> None:
        url = f"http://{self._pages[node_id]}/health/{check}"
        while not await trio.to_thread.run_sync(_succeeds, url):  # noqa: ASYNC110  # a health check
            await trio.sleep(0.1)

    async def stop(self, node_id: int) -> None:
        process = self._running.pop(node_id)
        process.terminate()
        require(await process.wait() == 0, f"node {node_id} exited with {process.returncode}")

    async def kill(self, node_id: int) -> None:
        process = self._running.pop(node_id)
        process.kill()
        await process.wait()

    async def trioraft(self, *words: object, is_online: bool = True) -> Any:
        command = [*map(str, words), "--json"]
        certificates = self.directory / self._cluster_id / "client-ops"
        command += ["--certificates", str(certificates)] * is_online
        outcome = await (run_command if self._is_short else self._spawn)(command)
        require(outcome.code == 0, outcome.describe(command))
        return json.loads(outcome.stdout)

    async def _spawn(self, words: list[str]) -> Outcome:
        done = await trio.run_process(
            [*TRIORAFT, *words],
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env=self._environment,
        )
        return Outcome(done.returncode, done.stdout.decode(), done.stderr.decode())

    def client_options(self, name: str, node_ids: tuple[int, ...]) -> dict[str, Any]:
        files = self.directory / self._cluster_id / f"client-{name}"
        return {
            "addresses": [*map(self.address_of, node_ids)],
            "cluster_id": self._cluster_id,
            "tls": trioraft.TlsConfig(
                files / "certificate.pem", files / "key.pem", files / "authorities.pem"
            ),
            "wait": 60,
        }

    def clients(self, load: Load, options: dict[str, Any]) -> list[Any]:
        return [
            partial(run, options) for run in (load.run_trio, load.run_asyncio, load.run_blocking)
        ]


def _succeeds(url: str) -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=5):
            return True
    except urllib.request.HTTPError as error:
        error.close()
    except OSError:
        pass
    return False


async def run(
    directory: Path, groups: int, report: Callable[[str], object], *, is_short: bool = False
) -> Figures:
    """Run the scenario in an empty directory, which then has the nodes' logs.

    Args:
        is_short: run the operator's commands in this process. Starting Python for each of them
            would take most of the time of a small run.
    """
    load = Load(
        object_names(groups, is_real=True), workers=1 + groups // 64, pause=0.2 if is_short else 0.1
    )
    with separate_outputs():
        async with trio.open_nursery() as nursery:
            site = Processes(directory, nursery, is_short=is_short)
            figures = await Scenario(site, load, report).run()
            nursery.cancel_scope.cancel()
    return figures
