"""Runs the scenario in virtual time, with simulated disks, an in-memory network and random faults.

The operator's commands are those of the CLI, run in this process. A fault may make one fail, and it
is then run again. The clients get no such allowance. A seed replays exactly.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import attrs
import trio
import trio.testing

import trioraft
from tests.support.cli.in_process import run_command, separate_outputs
from tests.support.plugins.clocks import repeatable, without_gc
from tests.support.replicated.batch_counts import counting_batches
from trioraft.client import connect_node
from trioraft.manager import why_not_ready
from trioraft.objects import Counter as CounterObject, Election, Lock, Map, Queue, Set
from trioraft.storage import SimulatedDisk
from trioraft.testing.cluster import _host
from trioraft.testing.cluster._world import RunQueue, _own_modules, _replace, virtual_world
from trioraft.transport import MemoryNetwork

from . import shop_v1, shop_v2
from .faults import SYNC_SECONDS, Faults
from .kinds import object_names
from .ledger import ScenarioError, require
from .load import BURSTING, Load
from .site import Node, Site
from .steps import Figures, Scenario

GROUPS: Final = 12
TIMING: Final = trioraft.MultiRaftConfig(heartbeat_interval=1, election_timeout=5)
"""Slow timers, so that virtual time costs little real time."""


@attrs.define(eq=False)
class Host(_host.Host):
    back_at: float = 0.0
    """When the power returns."""
    stopping: trio.Event = attrs.Factory(trio.Event)
    stopped: trio.Event = attrs.Factory(trio.Event)

    async def serve(self, manager: trioraft.MultiRaftManager) -> None:
        self.manager = manager
        await self.stopping.wait()


class Virtual(Site):
    step_seconds = 1200
    attempts_max = 20

    def __init__(self, directory: Path, nursery: trio.Nursery, queue: RunQueue, seed: int) -> None:
        super().__init__(directory, nursery)
        self.network = MemoryNetwork(random.Random(f"{seed}/network"))
        self.hosts: dict[int, Host] = {}
        """The hosts whose node should be running."""
        self.events = Counter[str]()
        self._queue, self._seed, self._cluster_id = queue, seed, ""
        self._disks: dict[int, SimulatedDisk] = {}

    def address_of(self, node_id: int) -> str:
        return f"node-{node_id}:1"

    async def prepare(self, cluster_id: str, node_ids: tuple[int, ...]) -> None:
        self._cluster_id = cluster_id
        for node_id in node_ids:
            disk = SimulatedDisk(random.Random(f"{self._seed}/disk {node_id}"))
            await _copy(self.data_of(node_id), disk)
            disk.sync_seconds, self._disks[node_id] = SYNC_SECONDS, disk

    async def start(self, node: Node) -> None:
        host = self.hosts[node.id] = Host(node.id, self._disks[node.id], self.network, self._queue)
        self.nursery.start_soon(self._supervise, node, host)
        while host.manager is None:  # noqa: ASYNC110  # it may start several times
            await trio.sleep(0.1)

    async def _supervise(self, node: Node, host: Host) -> None:
        """Restart a node after each power cut, until the operator stops it."""
        while not host.stopping.is_set():
            process = self._boot(node, host)
            await process()
            host.manager = None
            with trio.move_on_at(host.back_at):
                await host.stopping.wait()
        host.stopped.set()

    def _boot(self, node: Node, host: Host) -> Callable[[], Awaitable[None]]:
        classes = [each for each in node.shop.OBJECTS if each is not node.shop.Orders]
        known = node.initial if node.contact is None else (node.id,)
        return host.boot(
            host.serve,
            cluster_id=node.cluster_id,
            addresses={each: self.address_of(each) for each in known},
            config=TIMING,
            group_config=trioraft.GroupConfig(snapshot_entries=20, keep_entries=5),
            placement=trioraft.PlacementConfig(
                objects=[Map, Set, CounterObject, Lock, Election, Queue, *classes],
                zone=node.zone,
                **({"directory": node.initial} if node.contact is None else {}),
            ),
            **({} if node.contact is None else {"join": self.address_of(node.contact)}),
        )

    async def wait_ready(self, node_id: int) -> None:
        host = self.hosts[node_id]
        while host.manager is None or why_not_ready(host.manager):  # noqa: ASYNC110  # a health check
            await trio.sleep(0.5)

    async def stop(self, node_id: int) -> None:
        self.hosts[node_id].stopping.set()
        await self.hosts[node_id].stopped.wait()
        del self.hosts[node_id]

    async def kill(self, node_id: int) -> None:
        self.cut_power(node_id, 0)
        await self.stop(node_id)

    def cut_power(self, node_id: int, seconds: float) -> None:
        host = self.hosts[node_id]
        self.events["unsynced changes at power cuts"] += host.crash()
        host.back_at = trio.current_time() + seconds

    async def trioraft(self, *words: object, is_online: bool = True) -> Any:
        command = [*map(str, words), "--json"]
        command += ["--insecure", "--cluster", self._cluster_id] * is_online
        for _ in range(self.attempts_max if is_online else 1):
            outcome = await run_command(command)
            if outcome.code == 0:
                return json.loads(outcome.stdout)
            self.events[f"repeated `{command[0]}`"] += 1
            if command[0] == "backup" and is_online:
                await trio.Path(command[2]).unlink(missing_ok=True)  # an incomplete one
            await trio.sleep(3)
        raise ScenarioError(outcome.describe(command))

    def client_options(self, name: str, node_ids: tuple[int, ...]) -> dict[str, Any]:
        return {
            "addresses": [*map(self.address_of, node_ids)],
            "cluster_id": self._cluster_id,
            "network": self.network,
            "wait": 60,
            "patience": 120,
            "config": trioraft.TcpTransportConfig(ping_interval=8, read_timeout=20),
        }

    def clients(self, load: Load, options: dict[str, Any]) -> list[Any]:
        """Threads cannot run in virtual time, so all three use Trio."""
        shops = {"first": shop_v2, BURSTING: shop_v2, "old": shop_v1}
        return [partial(load.run_trio, options, name, shop) for name, shop in shops.items()]


async def _copy(directory: Path, disk: SimulatedDisk) -> None:
    """Put a restored directory, if there is one, on a simulated disk."""
    mount = disk.mount()
    for folder, _, names in sorted(os.walk(directory)):
        target = Path("/data", Path(folder).relative_to(directory))
        await mount.make_directory(str(target))
        for name in sorted(names):
            disk.overwrite(target / name, await trio.Path(folder, name).read_bytes())
    disk.crash("all")


@contextmanager
def confined(network: MemoryNetwork, seed: int) -> Iterator[None]:
    """Connect the CLI to a network, and remove what `virtual_world` leaves to chance."""

    def connect(address: str, **options: Any) -> Any:
        return connect_node(address, **options | {"network": network})

    with ExitStack() as stack:
        # Logging has timers, so a run would depend on the level.
        logger = logging.getLogger("trioraft")
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.INFO)
        gc.collect()
        stack.enter_context(without_gc())
        stack.enter_context(repeatable(seed))
        _replace({connect_node: connect}, _own_modules())
        # Look again at the end: a module that is imported meanwhile gets the replacement too.
        stack.callback(lambda: _replace({connect: connect_node}, _own_modules()))
        # These two poll at a pace that suits the default timing.
        stack.enter_context(patch("trioraft.manager.admin._monitor._INTERVAL", 1.0))
        stack.enter_context(patch("trioraft.manager.admin._checker.INTERVAL", 10.0))
        stack.enter_context(separate_outputs())
        yield


async def collect_garbage() -> None:
    """Collect at fixed times, because Trio starts a task for each abandoned async generator."""
    while True:
        await trio.sleep(10)
        gc.collect(1)


def run(directory: Path, seed: int, report: Callable[[str], object] = lambda _: None) -> Figures:
    """Run the scenario for one seed. The backup is written to an empty directory."""

    async def main() -> Figures:
        load = Load(object_names(GROUPS, is_real=False), workers=1, pause=0.6)
        with virtual_world(seed) as queue, ExitStack() as stack:
            async with trio.open_nursery() as nursery:
                queue.on_busy_loop = nursery.cancel_scope.cancel
                site = Virtual(directory, nursery, queue, seed)
                stack.enter_context(confined(site.network, seed))
                stack.enter_context(counting_batches(site.events))
                nursery.start_soon(collect_garbage)
                nursery.start_soon(Faults(site, seed, report).run)
                figures = await Scenario(site, load, report).run()
                nursery.cancel_scope.cancel()
        require(not queue.busy_task, f"the task {queue.busy_task} loops without waiting")
        figures.events = site.events
        return figures

    try:
        return trio.run(main, clock=trio.testing.MockClock())
    except Exception as error:
        error.add_note(f"to replay: nox -s lifecycle -- --only virtual --first {seed} --seeds 1")
        raise
