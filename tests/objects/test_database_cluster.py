"""Replicated databases on real nodes that crash, lag, lose their database, and run out of space."""

from __future__ import annotations

import random
import shutil
import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar

import pytest
import trio
import trio.testing

import trioraft
from tests.support.client.kit import connect
from tests.support.manager.cluster import Cluster, SimNode, eventually, running_cluster
from tests.support.objects import kit
from tests.support.objects.databases import kill
from trioraft import ConfigError, GroupConfig, MultiRaftConfig
from trioraft.group import _applier, driver_of
from trioraft.objects import ReplicatedDatabase, command, query
from trioraft.objects._sqlite import _connection, _store
from trioraft.testing import TimedCall, find_violation


class Orders(ReplicatedDatabase):
    schema: ClassVar = {
        1: "CREATE TABLE orders (id INTEGER PRIMARY KEY, client INT, number INT, at TEXT DEFAULT"
        " CURRENT_TIMESTAMP)"
    }

    @command
    def add(self, client: int, number: int) -> int | None:
        return self.db.execute(
            "INSERT INTO orders (client, number) VALUES (?, ?)", (client, number)
        ).lastrowid

    @command
    def fill(self, size: int) -> None:
        data = random.Random(1).randbytes(size)
        self.db.execute("INSERT INTO orders (id, at) VALUES (0, ?)", (data,))

    @query
    def count(self) -> int:
        return int(self.db.execute("SELECT count(*) FROM orders").fetchone()[0])

    @query
    def wait(self) -> int:
        """Block mid-query, and return the count as of the start of the query."""
        before: int = self.db.execute("SELECT count(*) FROM orders").fetchone()[0]
        BEGUN.set()
        assert GO_ON.wait(20)
        assert self.db.execute("SELECT count(*) FROM orders").fetchone()[0] == before
        return before

    @query
    def report(self) -> int:
        """Return after several times `forward_timeout`."""
        REPORTS.append(self.database_path)
        trio.from_thread.run(trio.sleep, 35.0)
        return int(self.db.execute("SELECT count(*) FROM orders").fetchone()[0])


BEGUN, GO_ON = threading.Event(), threading.Event()
REPORTS: list[Path] = []


@pytest.fixture
def options(tmp_path: Path) -> dict[str, Any]:
    return {"machine_of": lambda node_id: Orders(tmp_path / str(node_id))}


def orders(node: SimNode) -> Orders:
    machine: Any = node.machines[1]
    return machine  # type: ignore[no-any-return]  # set by `options`


def rows(node: SimNode) -> list[Any]:
    with closing(sqlite3.connect(orders(node).database_path)) as db:
        return db.execute("SELECT * FROM orders ORDER BY id").fetchall()


async def settle(cluster: Cluster) -> list[Any]:
    """Wait until all running replicas have caught up, and return their identical rows."""
    last = await orders(cluster.running()[0]).count()
    await eventually(lambda: all(len(rows(node)) == last for node in cluster.running()), 60)
    states = [rows(node) for node in cluster.running()]
    assert all(state == states[0] for state in states)
    return states[0]


async def test_each_command_is_applied_once_while_nodes_are_killed(options: dict[str, Any]) -> None:
    config = GroupConfig(snapshot_entries=40, keep_entries=5)
    async with running_cluster(**options, group_config=config) as cluster:
        answers: dict[tuple[int, int], int | None] = {}
        is_over = False

        async def call(client: int) -> None:
            for number in range(30):
                # Node 3 stays up, while the others crash and restart during its calls.
                answers[client, number] = await orders(cluster.nodes[3]).add(client, number)
                await trio.sleep(0.05)

        async def disturb() -> None:
            while not is_over:
                for node_id in (1, 2):
                    await kill(cluster, node_id)
                    await trio.sleep(0.4)
                    await cluster.start(node_id)
                    await trio.sleep(0.4)

        with trio.fail_after(300):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(disturb)
                async with trio.open_nursery() as clients:
                    for client in range(5):
                        clients.start_soon(call, client)
                is_over = True
            state = await settle(cluster)
        assert {(client, number): at for at, client, number, _ in state} == answers
        assert len(state) == 150


async def test_a_lagging_or_wiped_replica_is_restored_from_a_snapshot(
    options: dict[str, Any],
) -> None:
    """The replica first lags, and then loses its files, as if removed after corruption."""
    config = GroupConfig(snapshot_entries=20, keep_entries=0)
    async with running_cluster(**options, group_config=config) as cluster:
        with trio.fail_after(300):
            leader = await cluster.leader()
            behind = next(node for node in cluster.running() if node is not leader)
            path = orders(behind).database_path
            assert await orders(behind).add(0, 0) == 1
            await cluster.stop(behind.node_id, crash=True)
            for number in range(60):
                await orders(leader).add(1, number)
            await leader.group().snapshot()
            await cluster.start(behind.node_id)
            assert len(await settle(cluster)) == 61
            assert orders(behind).database_path == path.with_name("2.db")
            assert not path.exists()

            await cluster.stop(behind.node_id, crash=True)
            shutil.rmtree(path.parent)
            await cluster.start(behind.node_id)
            assert len(await settle(cluster)) == 61
            assert await orders(behind).add(2, 0) == 62


@pytest.mark.real
async def test_a_query_does_not_block_commands(options: dict[str, Any]) -> None:
    config = MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2)
    async with running_cluster(**options, nodes=1, config=config) as cluster:
        with trio.fail_after(60):
            node, answers = await cluster.leader(), list[int]()

            async def ask() -> None:
                answers.append(await orders(node).wait())

            BEGUN.clear()
            GO_ON.clear()
            await orders(node).add(0, 0)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await trio.to_thread.run_sync(BEGUN.wait, 20)
                assert await orders(node).add(0, 1) == 2
                assert await orders(node).count() == 2
                assert answers == []
                GO_ON.set()
            assert answers == [1]


@pytest.mark.parametrize("caller", ["leader", "follower", "client"])
async def test_a_query_may_outlast_the_forward_timeout(
    options: dict[str, Any], caller: str
) -> None:
    """Otherwise the call would restart the query forever, and never return."""
    REPORTS.clear()
    async with running_cluster(**options) as cluster, connect(cluster) as client:
        with trio.fail_after(120):
            leader = await cluster.leader()
            follower = next(node for node in cluster.running() if node is not leader)
            await orders(leader).add(0, 0)
            asked = {
                "leader": orders(leader),
                "follower": orders(follower),
                "client": client.open(1, Orders),
            }
            assert await asked[caller].report() == 1
    # The leader runs the query first. Its work is wasted if the forwarding node times out.
    paths = [orders(leader).database_path] + [orders(follower).database_path] * (
        caller == "follower"
    )
    assert paths == REPORTS


async def test_a_group_waits_for_space(options: dict[str, Any], caplog: Any) -> None:
    async with running_cluster(**options, nodes=1) as cluster:
        with trio.fail_after(60):
            node = await cluster.leader()
            machine, answers = orders(node), list[int | None]()
            await machine.add(0, 0)
            writer = machine._trioraft_database.writer
            (pages,) = writer.execute("PRAGMA page_count").fetchone()
            writer.execute(f"PRAGMA max_page_count = {pages}")

            async def call(client: int) -> None:
                for number in range(200):
                    answers.append(await machine.add(client, number))

            async with trio.open_nursery() as nursery:
                for client in range(1, 4):
                    nursery.start_soon(call, client)
                await trio.sleep(5)
                stuck = len(answers)
                await trio.sleep(5)
                assert len(answers) == stuck < 600
                assert "no space for the database" in caplog.text
                assert len(rows(node)) == stuck + 1
                writer.execute("PRAGMA max_page_count = 100000")
            assert sorted(answers) == [*range(2, 602)]  # type: ignore[type-var]  # none is None
            assert len(rows(node)) == 601
            assert node.group().failure is None


async def test_a_client_uses_the_same_class(options: dict[str, Any]) -> None:
    async with running_cluster(**options) as cluster:
        with trio.fail_after(60):
            await cluster.leader()
            async with connect(cluster) as client:
                remote = client.open(1, Orders)
                assert [await remote.add(1, number) for number in range(3)] == [1, 2, 3]
                assert await remote.count() == 3
            read = await cluster.nodes[1].group().read(["count", {}], level="stale")
            assert read.applied_index <= cluster.nodes[1].group().status().applied_index


async def test_an_external_writer_delays_the_group_without_stopping_it(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_connection, "BUSY_SECONDS", 0.05)
    monkeypatch.setattr(_applier, "RETRY_SECONDS", 0.05)
    config = MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2)
    async with running_cluster(**options, nodes=1, config=config) as cluster:
        with trio.fail_after(30):
            node = await cluster.leader()
            assert await orders(node).add(0, 0) == 1
            with closing(sqlite3.connect(orders(node).database_path, isolation_level=None)) as db:
                db.execute("BEGIN IMMEDIATE")
                with trio.move_on_after(0.5) as scope:
                    await orders(node).add(0, 1)
                assert scope.cancelled_caught
                assert node.group().failure is None
            assert await orders(node).add(0, 2) == 3


async def test_a_large_database_is_copied_once_the_log_is_as_large(options: dict[str, Any]) -> None:
    """The state machine does not need a snapshot to restart, so snapshots can be rare."""
    config = GroupConfig(snapshot_entries=10)
    async with running_cluster(**options, nodes=1, group_config=config) as cluster:
        with trio.fail_after(60):
            node = await cluster.leader()
            await orders(node).fill(100_000)
            await node.group().snapshot()
            for number in range(60):
                await orders(node).add(number, number)
            assert node.up.counters.snapshots_taken == 1
            assert node.up.get_group(1).status().snapshot_failure is None


class Register(ReplicatedDatabase):
    schema: ClassVar = {1: "CREATE TABLE register (value TEXT); INSERT INTO register VALUES ('')"}

    @command
    def swap(self, value: str) -> str:
        """Write a value, and return the previous one."""
        before: str = self.db.execute("SELECT value FROM register").fetchone()[0]
        self.db.execute("UPDATE register SET value = ?", (value,))
        return before

    @query
    def get(self) -> str:
        value: str = self.db.execute("SELECT value FROM register").fetchone()[0]
        return value


def register(state: str, call: TimedCall) -> list[str]:
    """Return the state after a call, if its result is valid for a register."""
    return [call.args[0] if call.name == "swap" else state] * call.fits(state)


async def test_commands_and_queries_are_linearizable_while_nodes_fail(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    seed: int,
) -> None:
    # NB: this clock does not advance while a thread runs, even if its process is paused.
    monkeypatch.setattr(kit, "FAULTS", ("kill", "cut off"))

    async def use(client: kit.Client) -> None:
        for number in range(30):
            await trio.sleep(client.rng.expovariate(5))
            if client.rng.random() < 0.5:
                await client.call("swap", f"{client.number}-{number}")
            else:
                await client.call("get")

    with trio.fail_after(600):
        async with trio.open_nursery() as nursery:
            cluster = kit.ObjectCluster(nursery, lambda: Register(tmp_path), seed)
            cluster.machine_of = lambda node_id: Register(tmp_path / str(node_id))
            await cluster.start()
            await cluster.run_clients(use)
            await cluster.check_replicas()
            nursery.cancel_scope.cancel()
    assert find_violation(cluster.history, register, "") is None
    assert cluster.faults


async def serve(base: Path, task_status: trio.TaskStatus[trioraft.MultiRaftManager]) -> None:
    await trioraft.serve_manager(
        node_id=1,
        cluster_id="demo",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=base)),
        transport=trioraft.MemoryTransport(trioraft.MemoryNetwork()),
        config=MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2),
        placement=trioraft.PlacementConfig(objects=[Orders], directory=[1]),
        task_status=task_status,
    )


async def test_the_node_keeps_the_files_and_removes_them_with_the_group(tmp_path: Path) -> None:
    with trio.fail_after(60):
        for life in (1, 2):
            async with trio.open_nursery() as nursery:
                manager = await nursery.start(lambda task_status: serve(tmp_path, task_status))
                orders, directory = Orders(), tmp_path / "databases" / "7"
                await manager.add_group(7, orders, members={1})
                assert await orders.add(0, 0) == life
                placed = await manager.create_group("orders", Orders, replicas=1)
                assert await manager.get_group(placed.id).machine.add(0, 0) == life
                assert orders.database_path == directory / "1.db"
                if life == 2:
                    await manager.remove_group(7, force=True)
                    assert not directory.exists()
                    directory.mkdir()
                    (directory / "9.db").write_bytes(b"what a crash has left of the group")
                    again = Orders()
                    await manager.add_group(7, again, members={1}, incarnation=2)
                    assert await again.add(0, 0) == 1
                nursery.cancel_scope.cancel()


async def test_a_node_without_a_disk_needs_an_explicit_database_directory() -> None:
    async with running_cluster(nodes=1) as cluster:
        with pytest.raises(ConfigError, match=r"the Orders of group 5 .* pass one, as in Orders"):
            await cluster.nodes[1].up.add_group(5, Orders(), members={1})


@pytest.mark.real
async def test_no_caller_has_a_result_before_it_is_stored(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, queries in other threads could miss an acknowledged write."""
    store = _store.Database.store

    def store_slowly(database: Any, *arguments: Any, **named: Any) -> None:
        BEGUN.set()
        assert GO_ON.wait(20)
        store(database, *arguments, **named)

    config = MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2)
    async with running_cluster(**options, nodes=1, config=config) as cluster:
        with trio.fail_after(60):
            node, answers = await cluster.leader(), list[int | None]()
            await orders(node).add(0, 0)

            async def call() -> None:
                answers.append(await orders(node).add(0, 1))

            BEGUN.clear()
            GO_ON.clear()
            monkeypatch.setattr(_store.Database, "store", store_slowly)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
                await trio.to_thread.run_sync(BEGUN.wait, 20)
                driver_of(node.group()).inbox.wake()
                await trio.testing.wait_all_tasks_blocked()
                assert answers == []
                GO_ON.set()
            assert answers == [2]
