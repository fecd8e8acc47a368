"""The scenario: what an operator does, and what must be true after each step."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import attrs
import trio

import trioraft

from . import shop_v2
from .kinds import PRICE, create_object, groups_of, keep, kind_of, open_object, read_lock
from .ledger import Write, require
from .load import Load
from .site import Node, Site

INITIAL: Final = (1, 2, 3)
JOINING: Final = (4, 5, 6)
NODES: Final = (*INITIAL, *JOINING)
NEW_NODES: Final = (7, 8)
LOST_ZONE: Final = (2, 5)
DECOMMISSIONED: Final = 1
"""A voter of the group directory, and the first address that the clients know."""
DRAINED: Final = 3
"""Its groups move away and back while the backup runs."""
BACKUPS_MAX: Final = 20


def zone_of(node_id: int) -> str:
    return "abc"[(node_id - 1) % 3]


@attrs.define
class Figures:
    seconds: dict[str, float] = attrs.Factory(dict)
    """The duration of each step."""
    writes: dict[str, int] = attrs.Factory(dict)
    """Acknowledged writes, by client."""
    write_seconds: list[float] = attrs.Factory(list)
    backups: int = 0
    """How many were made until one overlapped a move."""
    moved_during_backup: int = 0
    restored_items: int = 0
    events: dict[str, int] = attrs.Factory(dict)
    """Counts of faults and their effects."""


@attrs.frozen
class Backup:
    path: Path
    begun: dict[str, int]
    """The number of acknowledged writes to each group when the backup began."""
    ended: dict[str, int]
    """The same once all writes had ended that the backup could have seen."""


class Scenario:
    def __init__(self, site: Site, load: Load, report: Callable[[str], object]) -> None:
        self._site, self._load, self._report = site, load, report
        self._nodes = {each: Node(each, zone_of(each), "shop", INITIAL) for each in NODES}
        self._figures = Figures()

    async def run(self) -> Figures:
        site, load = self._site, self._load
        async with self._step("start 3 nodes"):
            await site.prepare("shop", NODES)
            await _each(self._start, INITIAL)
        async with self._connect("ops") as ops, self._connect("app") as app:
            async with self._step("create the groups"):
                for name in load.accounts:
                    await create_object(ops, name)
            async with self._keeping_locks(app):
                async with self._loaded():
                    async with self._step("grow to 6 nodes"):
                        await self._grow()
                    async with self._step("lose a zone"):
                        await _each(site.kill, LOST_ZONE)
                        await load.wait_for_round()
                    async with self._step("get it back"):
                        await _each(self._start, LOST_ZONE)
                        await _each(site.wait_ready, LOST_ZONE)
                    async with self._step("decommission a node"):
                        await self._decommission()
                    async with self._step("upgrade the application"):
                        await self._upgrade()
                    async with self._step("back up during a move"):
                        backup = await self._back_up(ops)
                async with self._step("check all writes"):
                    await _each(lambda name: self._check(app, name), load.accounts)
        async with self._step("restore onto 2 nodes"):
            await _each(site.kill, self._nodes)
            await self._restore(backup)
        self._figures.writes = dict(load.writes_by_client())
        self._figures.write_seconds = sorted(load.seconds)
        return self._figures

    # --- steps ------------------------------------------------------------------------------------

    async def _grow(self) -> None:
        await self._load.wait_for_round()
        await _each(self._start, JOINING)
        for node_id in JOINING:
            await self._operate("admit", node_id)
        await _each(self._site.wait_ready, JOINING)
        for _ in range(self._site.attempts_max):  # a rebalance leaves out a node that is down
            await self._operate("rebalance", "--wait")
            placed = await self._check_placement()
            counts = [placed.count(each) for each in NODES]
            if max(counts) - min(counts) <= 1:
                break
            await trio.sleep(3)
        require(max(counts) - min(counts) <= 1, f"the nodes have {counts} groups")
        await self._load.wait_for_round()

    async def _decommission(self) -> None:
        await self._operate("decommission", DECOMMISSIONED)
        await self._site.stop(DECOMMISSIONED)
        del self._nodes[DECOMMISSIONED]
        await self._operate("forget-node", DECOMMISSIONED)
        await self._check_placement()
        await self._load.wait_for_round()

    async def _upgrade(self) -> None:
        for node_id, node in self._nodes.items():
            await self._site.stop(node_id)
            self._nodes[node_id] = attrs.evolve(node, shop=shop_v2)
            await self._start(node_id)
            await self._site.wait_ready(node_id)
        await self._operate("upgrade", "--all")
        await self._load.wait_for_round()

    async def _back_up(self, ops: trioraft.Cluster) -> Backup:
        """Start moves and a backup together, until a backup provably overlaps a move."""
        figures = self._figures
        while not figures.moved_during_backup:
            figures.backups += 1
            require(figures.backups <= BACKUPS_MAX, "no backup overlapped a move")
            path, begun = self._site.directory / f"{figures.backups}.backup", self._counts()
            async with trio.open_nursery() as nursery:
                drain = ("--without", DRAINED) if figures.backups % 2 else ()
                nursery.start_soon(self._operate, "rebalance", *drain)
                figures.moved_during_backup = len(await self._watch_backup(ops, path))
        await self._load.wait_for_round()
        backup = Backup(path, begun, self._counts())
        await self._operate("rebalance", "--wait")
        await self._check_placement()
        await self._load.wait_for_round()  # gives out tokens that the backup cannot know
        return backup

    async def _watch_backup(self, ops: trioraft.Cluster, path: Path) -> set[str]:
        """Make a backup. Return the groups that were moving while its file was being written."""
        moving, part = set[str](), path.with_name(f"{path.name}.part")

        async def watch() -> None:
            while True:
                if part.exists():
                    try:
                        moves = await ops.plan()
                    except trioraft.TransportError:  # all nodes may have lost power
                        moves = []
                    if part.exists():
                        moving.update(each.name for each in moves if each.reason == "in progress")
                await trio.sleep(0.05)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await self._site.trioraft("backup", self._site.address_of(2), path)
            nursery.cancel_scope.cancel()
        return moving

    async def _check(self, app: trioraft.Cluster, name: str) -> None:
        self._load.accounts[name].check(await _read(app, name))

    async def _restore(self, backup: Backup) -> None:
        site = self._site
        self._nodes = {e: Node(e, zone_of(e), "restored", NEW_NODES, shop_v2) for e in NEW_NODES}
        into = [f"{each}={site.data_of(each)}" for each in NEW_NODES]
        await site.trioraft("backup", "--verify", backup.path, is_online=False)
        await site.trioraft(
            "restore", backup.path, "--cluster", "restored", "--into", *into, is_online=False
        )
        await site.prepare("restored", NEW_NODES)
        await _each(self._start, NEW_NODES)

        async def check(name: str) -> None:
            account, kind = self._load.accounts[name], kind_of(name)
            found = await _read(app, name)
            account.check_restored(found, backup.begun[name], backup.ended[name])
            self._figures.restored_items += len(found)
            write = await kind.write(open_object(app, name, shop_v2), "restored/0/0")
            if kind.is_fenced:
                account.record(write, account.highest_token())

        async with self._connect("app", NEW_NODES) as app:
            await _each(check, self._load.accounts)
        groups = (await self._operate("list-groups"))["groups"]
        placed = {group["name"]: sorted(group["nodes"]) for group in groups}
        expected = {name: [*NEW_NODES] for name in groups_of(self._load.accounts)}
        require(placed == expected, f"the restored directory lists {placed}")
        await _each(site.stop, NEW_NODES)

    # --- helpers ----------------------------------------------------------------------------------

    @asynccontextmanager
    async def _step(self, name: str) -> AsyncIterator[None]:
        began, limit = trio.current_time(), self._site.step_seconds
        try:
            with trio.move_on_after(limit) as scope:
                yield
            require(not scope.cancelled_caught, f"the step took more than {limit:g} s")
        except Exception as error:
            error.add_note(f"in the step: {name}")
            raise
        self._figures.seconds[name] = trio.current_time() - began
        self._report(f"{self._figures.seconds[name]:7.1f} s  {name}")

    @asynccontextmanager
    async def _loaded(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            for client in self._site.clients(self._load, self._site.client_options("app", INITIAL)):
                nursery.start_soon(client)
            await self._load.wait_for_clients(3)
            yield
            self._load.is_stopping = True

    @asynccontextmanager
    async def _keeping_locks(self, app: trioraft.Cluster) -> AsyncIterator[None]:
        ending = trio.Event()

        async def hold(name: str, task_status: Any) -> None:
            async with keep(open_object(app, name, shop_v2)) as grant:
                token = getattr(grant, "token", grant)
                self._load.accounts[name].record(Write((token, "kept"), token), 0)
                task_status.started()
                await ending.wait()

        async with trio.open_nursery() as nursery:
            for name in self._load.accounts:
                if kind_of(name).read is read_lock:
                    await nursery.start(hold, name)
            yield
            ending.set()

    def _connect(self, name: str, node_ids: tuple[int, ...] = INITIAL) -> Any:
        return trioraft.connect(**self._site.client_options(name, node_ids))

    async def _start(self, node_id: int) -> None:
        await self._site.start(self._nodes[node_id])

    async def _operate(self, *words: object) -> Any:
        """Run a command on a node that stays in the cluster."""
        node_id = next(each for each in self._nodes if each != DECOMMISSIONED)
        return await self._site.trioraft(*words, "--node", self._site.address_of(node_id))

    async def _check_placement(self) -> list[int]:
        """Check that each group has one replica per zone. Return the nodes of all replicas."""
        groups = (await self._operate("list-groups"))["groups"]
        names = {each["name"] for each in groups}
        require(names == groups_of(self._load.accounts), f"the directory lists {sorted(names)}")
        for group in groups:
            zones = sorted(map(zone_of, group["nodes"]))
            is_safe = zones == ["a", "b", "c"] and {*group["nodes"]} <= {*self._nodes}
            require(is_safe, f"{group['name']} is on the nodes {group['nodes']}")
        return [*itertools.chain.from_iterable(each["nodes"] for each in groups)]

    def _counts(self) -> dict[str, int]:
        return {name: len(account.writes) for name, account in self._load.accounts.items()}


async def _read(app: trioraft.Cluster, name: str) -> list[Any]:
    """Return a group's items. The application's own groups must have been migrated."""
    target = open_object(app, name, shop_v2)
    found = await kind_of(name).read(target)
    if hasattr(target, "total_cents"):
        total = await target.total_cents()
        require(total == len(found) * PRICE * 100, f"{name}: {total} cents for {len(found)} items")
    return found


async def _each(function: Callable[[Any], Awaitable[None]], items: Iterable[Any]) -> None:
    async with trio.open_nursery() as nursery:
        for item in items:
            nursery.start_soon(function, item)
