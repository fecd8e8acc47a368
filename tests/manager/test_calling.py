"""A node calls groups wherever they are, in virtual time."""

from __future__ import annotations

from collections import Counter as Multiset
from decimal import Decimal
from itertools import count
from unittest.mock import patch

import pytest
import trio

import trioraft
from tests.support.client.kit import connect
from tests.support.manager.cluster import eventually, running_cluster
from tests.support.manager.placement import placing, settle
from trioraft import (
    ConfigError,
    GroupNotFoundError,
    GroupStoppedError,
    MemoryTransport,
    PlacementConfig,
    Replicated,
    command,
    query,
)
from trioraft.client import _connection
from trioraft.manager.placement._reconciler import Reconciler
from trioraft.objects import Counter, Lock, Map
from trioraft.transport import MultiplexedTransport


class Ledger(Replicated):
    def __init__(self) -> None:
        self.items: list[int] = []

    @command
    def append(self, item: int) -> int:
        self.items.append(item)
        return len(self.items)

    @query
    def all(self) -> list[int]:
        return self.items

    @query(level="stale")
    def length(self) -> int:
        return len(self.items)


def hosting(*node_ids: int, directory: tuple[int, ...] = (1, 2, 3)):
    """Return a placement in which only these nodes can host groups, or all if none is given."""
    return lambda node_id: PlacementConfig(
        objects=[Ledger, Map, Lock] if node_id in node_ids or not node_ids else [Counter],
        directory=directory,
    )


def clients_of(cluster) -> int:
    """Return the number of client connections that have been accepted and are still open."""
    transports = cluster.network._nodes.values()
    return sum(transport._server.statistics().clients for transport in transports)


async def test_every_node_opens_a_group_by_name_or_id() -> None:
    on_two = hosting(1, 2)
    async with placing(4, placement=lambda node_id: on_two(node_id) if node_id < 4 else None) as c:
        group = await c.nodes[3].up.create_group("books", "Ledger", replicas=2)
        member = c.nodes[1].up
        assert await member.open("books", Ledger).append(0) == 1
        assert await member.open("books", Ledger).length() <= 1
        assert clients_of(c) == 0, "a member uses its own replica"
        assert member.open("books", Ledger) is member.open("books", Ledger)
        assert member.open(group.id, Ledger) is member.get_group(group.id).machine
        lengths = count(2)
        for node in c.running():  # node 3 has no replica, and node 4 not even the directory
            for target in "books", group.id:
                assert await node.up.open(target, Ledger).append(node.node_id) == next(lengths)
        outside = c.nodes[4].up
        with pytest.raises(GroupNotFoundError, match="there is no group 'boks'"):
            await outside.open("boks", Ledger).all()
        for manager in member, outside:
            with pytest.raises(ConfigError, match="'books' has a Ledger, but was opened as Map"):
                await manager.open("books", Map).get("key")


async def test_a_numbered_group_on_other_nodes() -> None:
    async with running_cluster(nodes=3, members={1, 2}, machine=Ledger) as cluster:
        with trio.fail_after(120):
            third = cluster.nodes[3].up
            ledger = third.open(1, Ledger)
            assert await ledger.append(1) == 1
            with pytest.raises(GroupNotFoundError, match="no node of the cluster has group 9"):
                await third.open(9, Ledger).all()
            with pytest.raises(ConfigError, match="placement is not enabled"):
                await third.open("books", Ledger).all()
            await cluster.join(3)
            assert await ledger.append(2) == 2, "a replica that is not a member yet is not used"
            for length, voters in (3, {1, 2, 3}), (4, {1, 2}):
                await cluster.nodes[1].group().change_membership(voters=voters)
                assert await ledger.append(length) == length


async def test_commands_are_applied_once_while_a_group_moves(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    streams, dial = [], _connection._dial

    async def dial_and_record(*arguments):
        stream, welcome = await dial(*arguments)
        streams.append(stream)
        return stream, welcome

    monkeypatch.setattr(_connection, "_dial", dial_and_record)
    async with placing(3, placement=hosting(), seed=seed) as cluster:
        first = cluster.nodes[1].up
        group = await first.create_group("books", "Ledger", replicas=1)
        items, results, stop = count(), dict[int, int](), trio.Event()

        async def write(ledger: Ledger) -> None:
            seen = 0
            while not stop.is_set():
                item = next(items)
                results[item] = await ledger.append(item)
                seen, before = await ledger.length(), seen
                assert seen >= before, "stale reads must not go back when the replica changes"
                await trio.sleep(cluster.rng.uniform(0, 0.3))

        async def break_connections() -> None:
            while not stop.is_set():
                await trio.sleep(cluster.rng.uniform(0.1, 0.5))
                while streams:
                    streams.pop().cut()  # loses requests and responses in flight

        async with connect(cluster, 1) as client, trio.open_nursery() as nursery:
            cluster.network.set_delay(0.01, 0.02)
            nursery.start_soon(break_connections)
            for place in (client, *(node.up for node in cluster.running())):
                nursery.start_soon(write, place.open("books", Ledger))
            for target in (each for each in (2, 3, 1, 2) if (each,) != group.nodes):
                await first.rebalance(without={1, 2, 3} - {target})
                await eventually(
                    lambda target=target: (
                        [n.node_id for n in cluster.running() if group.id in n.up.group_ids]
                        == [target]
                    ),
                    100,
                )
            stop.set()
        stored = await first.open("books", Ledger).all()
        assert Multiset(stored) == Multiset(results.keys())
        assert all(stored[length - 1] == item for item, length in results.items())


async def test_a_replica_that_arrives_is_used() -> None:
    async with placing(3, placement=hosting()) as cluster:
        group = await cluster.nodes[1].up.create_group("books", "Ledger", replicas=1)
        target = cluster.nodes[group.nodes[0] % 3 + 1].up
        ledger = target.open("books", Ledger)
        await ledger.append(1)
        await target.rebalance(without={1, 2, 3} - {target.node_id})
        await settle(cluster)
        cluster.network.isolate(target.node_id)
        with trio.fail_after(0.1):
            assert await ledger.append(2) == 2


class Ledger2(Ledger):
    @command(version=2)
    def clear(self) -> None:
        self.items.clear()


async def test_a_lagging_local_replica_does_not_hide_an_upgrade() -> None:
    config = PlacementConfig(objects=[Ledger2], directory=[1, 2, 3])
    async with placing(3, placement=lambda _: config) as cluster:
        await settle(cluster)
        with patch.object(Reconciler, "_choose_version"):  # start at version 1
            group = await cluster.nodes[1].up.create_group("books", Ledger2)
        leader = await cluster.leader(group.id)
        follower = cluster.nodes[leader.node_id % 3 + 1]
        ledger = follower.up.open("books", Ledger2)
        await ledger.append(0)
        cluster.network.cut(leader.node_id, follower.node_id)
        assert await leader.up.open("books", Ledger2).upgrade() == 2
        cluster.network.heal_all()
        assert follower.group(group.id).machine.version_in_use == 1
        await ledger.clear()


async def test_a_lock_is_held_through_a_node_without_a_replica() -> None:
    async with placing(3, placement=hosting(1)) as cluster:
        await cluster.nodes[1].up.create_group("lock", Lock, replicas=1)
        events = []

        async def hold(node_id: int) -> None:
            async with cluster.nodes[node_id].up.open("lock", Lock).hold():
                events.append("in")
                await trio.sleep(1)
                events.append("out")

        async with trio.open_nursery() as nursery:
            for node_id in cluster.node_ids:
                nursery.start_soon(hold, node_id)
        assert events == ["in", "out"] * 3


async def test_typed_values_through_a_node_without_a_replica() -> None:
    async with placing(3, placement=hosting(1)) as cluster, connect(cluster, 3) as client:
        await client.create_group("prices", Map[Decimal], replicas=1)
        await cluster.nodes[2].up.open("prices", Map[Decimal]).put("tea", Decimal("1.50"))
        for place in client, cluster.nodes[1].up:
            assert await place.open("prices", Map[Decimal]).get("tea") == Decimal("1.50")


async def test_a_proxy_stays_with_its_group_when_the_name_is_reused() -> None:
    async with placing(4, placement=hosting(1, 2)) as cluster, connect(cluster, 1) as client:
        operator = cluster.nodes[2].up
        await operator.create_group("books", "Ledger", replicas=2)
        places = [client, cluster.nodes[1].up, cluster.nodes[3].up]
        old = [place.open("books", Ledger) for place in places]
        for ledger in old:
            await ledger.append(0)
        await cluster.crash(4)  # a silent node must not leave the question open
        await operator.delete_group("books")
        await operator.create_group("books", "Ledger", replicas=2)
        for length, (place, ledger) in enumerate(zip(places, old, strict=True), 1):
            with pytest.raises(GroupNotFoundError, match="'books' was deleted.*open"):
                await ledger.append(1)
            assert await place.open("books", Ledger).append(2) == length
            with pytest.raises(GroupNotFoundError, match="'books' was deleted"):
                await ledger.all()
        for place in places:  # whoever deletes the group knows without a failed call
            await place.delete_group("books")
            await operator.create_group("books", "Ledger", replicas=2)
            assert await place.open("books", Ledger).all() == []


@pytest.mark.parametrize("restarts", [False, True])
async def test_names_resolve_while_the_directory_has_no_quorum(restarts: bool) -> None:
    async with placing(5, placement=hosting(4)) as cluster:
        await cluster.nodes[1].up.create_group("books", "Ledger", replicas=1)
        await settle(cluster)
        await cluster.crash(1, 2)
        for node_id in (3, 4) if restarts else ():  # these forget what the directory committed
            await cluster.quit(node_id, crash=True)
            await cluster.start(node_id)
        async with connect(cluster, 3, patience=10) as client:
            for length, place in enumerate([client, cluster.nodes[4].up, cluster.nodes[5].up], 1):
                assert await place.open("books", Ledger).append(0) == length
            with pytest.raises(trioraft.NotLeaderError, match="directory has no reachable leader"):
                await client.open("unknown", Ledger).all()


async def test_a_lagging_directory_replica_is_not_believed_over_a_current_one() -> None:
    async with placing(4, placement=hosting(1)) as cluster:
        first = cluster.nodes[1].up
        await first.create_group("books", "Ledger", replicas=1)
        await settle(cluster)
        for node_id in 1, 2, 3:
            cluster.network.cut(node_id, 4)
        await first.delete_group("books")
        await first.create_group("books", "Ledger", replicas=1)
        async with connect(cluster, 4) as client:
            assert await client.open("books", Ledger).append(0) == 1
        # Node 4 can only find the old id, but its proxy is not bound before it reaches a replica.
        ledger = cluster.nodes[4].up.open("books", Ledger)
        with trio.move_on_after(5):
            await ledger.all()
        cluster.network.heal_all()
        assert await ledger.all() == [0]


@pytest.mark.slow
async def test_calls_end_when_the_node_stops() -> None:
    async with placing(3, placement=hosting(1)) as cluster:
        manager = cluster.nodes[2].up
        await manager.create_group("books", "Ledger", replicas=1)
        ledger = manager.open("books", Ledger)
        await ledger.append(0)
        await cluster.crash(1)

        async def stop_later() -> None:
            await trio.sleep(65)  # longer than a client would wait
            await cluster.quit(2, crash=True)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_later)
            with pytest.raises(trioraft.RaftError):
                await ledger.all()
            assert manager._parts.hosting.is_stopping
        with pytest.raises(GroupStoppedError, match="node 2 is stopping"):
            await ledger.append(1)


async def test_a_transport_that_cannot_open_client_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    default = MultiplexedTransport.open_client_stream
    monkeypatch.setattr(MemoryTransport, "open_client_stream", default)
    async with placing(3, placement=hosting(1)) as cluster:
        await cluster.nodes[1].up.create_group("books", "Ledger", replicas=1)
        assert await cluster.nodes[1].up.open("books", Ledger).append(0) == 1
        with pytest.raises(ConfigError, match="MemoryTransport does not implement open_client_st"):
            await cluster.nodes[2].up.open("books", Ledger).append(0)
