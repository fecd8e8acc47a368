"""Generated values of all supported types survive calls, the log, snapshots, restarts and backups.

Each example is a class with one attribute per generated annotation. The original value is the
oracle at every stage, and all replicas must have the same digests throughout.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from contextlib import AsyncExitStack
from datetime import date, datetime, time, timedelta
from fractions import Fraction
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import trio
from hypothesis import HealthCheck, Phase, example, given, settings, strategies as st

import trioraft
from tests.support.cli.kit import run
from tests.support.manager.cluster import eventually
from tests.support.replicated.typed_values import annotated_values, assert_same
from tests.support.testing.shop import Coupon, Delivery, Order, State, an_order
from trioraft import GroupConfig, Replicated, command, query
from trioraft.cli._backup import back_up
from trioraft.client import connect_node
from trioraft.group import driver_of
from trioraft.testing import RaftCluster, raft_cluster

pytestmark = pytest.mark.usefixtures("crashes")

NODES = (1, 2, 3)


def holder_of(annotations: Iterable[Any]) -> Any:
    """Return a class with `value_N`, `put_N` and `get_N` for each annotation."""
    names: dict[str, Any] = {"__annotations__": {}}

    def add(number: int, annotation: Any) -> None:
        def put(self, value):
            setattr(self, f"value_{number}", [*getattr(self, f"value_{number}"), value])
            return value

        def get(self):
            return getattr(self, f"value_{number}")[-1]

        put.__name__, get.__name__ = f"put_{number}", f"get_{number}"
        put.__annotations__ = {"value": annotation, "return": annotation}
        get.__annotations__ = {"return": annotation}
        names.update({put.__name__: command(put), get.__name__: query(get)})
        names["__annotations__"][f"value_{number}"] = list[annotation]

    for number, annotation in enumerate(annotations):
        add(number, annotation)

    def init(self):
        for name in names["__annotations__"]:
            setattr(self, name, [])

    return type("Holder", (Replicated,), {**names, "__init__": init})


async def put_all(holder: Any, values: list[Any]) -> None:
    for number, value in enumerate(values):
        assert_same(await getattr(holder, f"put_{number}")(value), value)
        assert_same(await getattr(holder, f"get_{number}")(), value)


def digest_of(replicas: Iterable[Any], values: list[Any], copies: int) -> Any:
    """Check the state of all replicas, and return the digest that they share."""
    digests = []
    for replica in replicas:
        for number, value in enumerate(values):
            assert_same(getattr(replica, f"value_{number}"), [value] * copies)
        digests.append(replica.digest()())
    assert len(digests[0]) >= len(values)
    assert digests == [digests[0]] * len(NODES)
    return digests[0]


async def restart_all(cluster: RaftCluster[Any]) -> None:
    for node_id in NODES:
        await cluster.crash(node_id)
    await cluster.settle()


async def fill_and_back_up(kind: Any, values: list[Any], file: Path) -> Any:
    config = GroupConfig(snapshot_entries=10_000, keep_entries=0)
    async with raft_cluster(kind, config=config) as cluster:

        def digest(copies: int) -> Any:
            return digest_of(map(cluster.on, NODES), values, copies)

        await cluster.settle()
        groups = [cluster._nodes[each].manager.get_group(1) for each in NODES]
        await eventually(lambda: all(each.status().snapshot.index for each in groups))
        follower = cluster.leader % 3 + 1
        for caller in cluster.on(cluster.leader), cluster.on(follower), cluster.object:
            await put_all(caller, values)
        await cluster.settle()
        applied = digest(3)

        await restart_all(cluster)  # from the initial state and the log
        assert cluster.reached["snapshots taken"] == 3
        assert digest(3) == applied

        await cluster.crash(3)
        await put_all(cluster.object, values)
        for node_id in 1, 2:
            group = cluster._nodes[node_id].manager.get_group(1)
            await driver_of(group).retries.read(group.read_barrier)
            await group.snapshot()
        await cluster.settle()  # node 3 is sent a snapshot
        sent = digest(4)
        assert sent != applied

        await restart_all(cluster)  # from snapshots
        assert cluster.reached["snapshots sent to a node that was behind"]
        assert digest(4) == sent

        async with connect_node("node-3:1", cluster_id="test", network=cluster.network) as node:
            await back_up(node, file)
    return sent


async def open_restored(kind: Any, values: list[Any], folder: Path) -> Any:
    network, replicas = trioraft.MemoryNetwork(), [kind() for _ in NODES]
    async with AsyncExitStack() as stack:
        for node_id, replica in zip(NODES, replicas, strict=True):
            node = trioraft.open_manager(
                node_id=node_id,
                cluster_id="new",
                storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=folder / str(node_id))),
                transport=trioraft.MemoryTransport(network),
                addresses={each: f"node-{each}:1" for each in NODES},
                config=trioraft.MultiRaftConfig(heartbeat_interval=0.02, election_timeout=0.2),
            )
            manager = await stack.enter_async_context(node)
            await manager.add_group(1, replica, members=NODES)
        with trio.fail_after(30):
            for replica in replicas:
                group = replica._trioraft.group
                await group.retry(group.read_barrier)
            restored = digest_of(replicas, values, 4)
            await put_all(replicas[0], values)
    return restored


def round_trip(pairs: list[tuple[Any, Any]]) -> None:
    kind, values = holder_of(pair[0] for pair in pairs), [pair[1] for pair in pairs]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        before = trio.run(fill_and_back_up, kind, values, folder / "backup")
        targets = [f"{node_id}={folder / str(node_id)}" for node_id in NODES]
        # The test cluster's simulated date is unrelated to this host's clock.
        floor = f"--token-floor={1 << 52}"
        ran = run("restore", folder / "backup", "--into", *targets, "--cluster", "new", floor)
        assert (ran.code, ran.err) == (0, "")
        assert trio.run(open_restored, kind, values, folder) == before


# An example takes about a second, which is too slow for shrinking. The error shows the value.
OPTIONS: dict[str, Any] = {
    "phases": [Phase.explicit, Phase.generate],
    "suppress_health_check": list(HealthCheck),
}
PAIRS = st.lists(annotated_values(), min_size=8, max_size=12)

# The first generated examples are too simple to stand alone in the regular run.
EVERYDAY = [
    (Order, an_order()),
    (Order, Order([], share=Fraction(1, 3), by=Coupon(percent=5), parts=[an_order(2)])),
    (Delivery, {"day": date(2024, 2, 29), "within": timedelta(hours=-1)}),
    (datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris"))),
    (dict[State, set[time]], {State.PAID: {time(9, 30), time(0, 0)}}),
]


@settings(max_examples=2, **OPTIONS)
@example(EVERYDAY)
@given(PAIRS)
def test_a_few_values(pairs: list[tuple[Any, Any]]) -> None:
    round_trip(pairs)


@pytest.mark.slow
@pytest.mark.time_limit(900)
@settings(max_examples=60, **OPTIONS)
@given(PAIRS)
def test_many_values(pairs: list[tuple[Any, Any]]) -> None:
    round_trip(pairs)
