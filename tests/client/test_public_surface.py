"""What the client exposes, and what it depends on."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
import trio

import trioraft
from trioraft.objects import Counter


def test_cluster_defines_only_what_users_call() -> None:
    own = {name for name in vars(trioraft.Cluster) if not name.startswith("_")}
    assert own == {
        "create_sharded_map",
        "open_sharded_map",
        "delete_sharded_map",
        "decommission",
        "cancel_decommission",
        *("open", "tail", "plan", "rebalance", "list_groups"),
        *("create_group", "find_group", "resize_group", "delete_group"),
        *("list_dead_letters", "retry_dead_letters", "drop_dead_letters"),
    }


def test_the_client_imports_only_value_types_from_group() -> None:
    imported = {
        alias.name
        for path in (Path(trioraft.__file__).parent / "client").glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] == "group"
        for alias in node.names
    }
    assert imported == {"AppliedEntry", "ReadLevel", "Reset"}


@pytest.mark.filterwarnings("ignore:Cluster.* is deprecated")
async def test_the_deprecated_members_of_cluster_work() -> None:
    network = trioraft.MemoryNetwork()
    async with (
        trioraft.open_manager(
            node_id=1,
            cluster_id="test",
            storage=trioraft.MemoryStorage(),
            transport=trioraft.MemoryTransport(network),
        ) as manager,
        trioraft.connect("node-1:1", cluster_id="test", network=network, patience=9) as client,
    ):
        await manager.add_group(1, Counter(), members={1})
        counter = client.open(1, Counter)
        assert (client.patience, client.calls_max, client.reach_timeout) == (9, 4096, 2)
        assert not client.has_ended
        await client.begin()
        assert next(client.candidates(["first:1"]))[:2] == ["first:1", "node-1:1"]
        assert (await client.connection("node-1:1")).node_id == 1
        ran = trio.Event()

        async def task() -> None:
            ran.set()

        client.start(task)
        await ran.wait()
        assert await counter.add(1) == 1
        applied = manager.get_group(1).status().applied_index
        await client.say_goodbye()
        assert manager.get_group(1).status().applied_index == applied + 1
        client.calls_max = 0
        with pytest.raises(trioraft.BusyError):
            await counter.get()
    assert client.has_ended
