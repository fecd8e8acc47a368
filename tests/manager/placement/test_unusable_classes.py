"""Creating a named group whose class no node can use."""

from functools import partial

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.manager.placement import placing
from trioraft import ConfigError, PlacementConfig, PlacementError, Replicated, query
from trioraft.manager._replicas import LocalReplicas
from trioraft.objects import Map, ReplicatedDatabase


class Tags(Replicated):
    empty = staticmethod(set)

    def __init__(self):
        self.tags = self.empty()

    @query
    def count(self):
        return len(self.tags)


@pytest.mark.parametrize(
    ("empty", "cause"), [(set, "attribute 'tags'"), (lambda: 1 / 0, "division by zero")]
)
async def test_the_caller_learns_why_and_a_correction_starts_the_group(monkeypatch, empty, cause):
    monkeypatch.setattr(Tags, "empty", staticmethod(empty))
    config = PlacementConfig(objects=[Tags], directory=[1])
    async with placing(2, seconds=60, placement=lambda _: config) as cluster:
        async with connect(cluster) as client:
            for caller in client, cluster.nodes[1].up, cluster.nodes[2].up:  # one is not a member
                with pytest.raises(ConfigError, match=f"group 'tags' cannot start.*{cause}"):
                    await caller.create_group("tags", Tags, replicas=1)
        monkeypatch.setattr(Tags, "empty", staticmethod(list))
        for node_id in cluster.node_ids:
            await cluster.quit(node_id, crash=True)
            await cluster.start(node_id)
        async with connect(cluster) as client:
            assert await (await client.create_group("tags", Tags, replicas=1)).count() == 0


async def test_a_node_without_the_class_names_the_members(monkeypatch):
    def placement(node_id):
        return PlacementConfig(objects=[Tags] if node_id == 2 else [], directory=[1])

    async with placing(2, seconds=200, placement=placement) as cluster:
        with pytest.raises(PlacementError, match=r"'tags' has not started on nodes \[2\].*logs"):
            await cluster.nodes[1].up.create_group("tags", "Tags", replicas=1)
        monkeypatch.setattr(Tags, "empty", staticmethod(list))
        await cluster.quit(2, crash=True)
        await cluster.start(2)
        assert (await cluster.nodes[1].up.create_group("tags", "Tags", replicas=1)).name == "tags"


async def test_a_client_of_a_node_without_the_class_gets_the_same_error():
    def placement(node_id):
        return PlacementConfig(objects=[Tags] if node_id == 2 else [], directory=[1])

    async with (
        placing(2, seconds=200, placement=placement) as cluster,
        connect(cluster, 1, patience=150) as client,  # longer than the node waits
    ):
        with pytest.raises(PlacementError, match=r"'tags' has not started on nodes \[2\]"):
            await client.create_group("tags", Tags, replicas=1)


async def test_the_time_limit_grows_with_the_number_of_new_groups(monkeypatch):
    open_placed = LocalReplicas.open_placed

    async def open_slowly(*arguments, **options):
        await trio.sleep(70)  # too long for a single group
        return await open_placed(*arguments, **options)

    config = PlacementConfig(objects=[Map], directory=[1])
    async with placing(1, seconds=200, placement=lambda _: config) as cluster:
        monkeypatch.setattr(LocalReplicas, "open_placed", open_slowly)
        create, began = partial(cluster.nodes[1].up.create_group, replicas=1), trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(create, f"map-{number}", Map)
        assert trio.current_time() - began >= 70


async def test_a_database_needs_a_real_disk():
    class Rows(ReplicatedDatabase):
        pass

    config = PlacementConfig(objects=[Rows], directory=[1])
    async with placing(1, seconds=60, placement=lambda _: config) as cluster:
        with pytest.raises(ConfigError, match=r"cannot start.*not on a real disk"):
            await cluster.nodes[1].up.create_group("rows", Rows, replicas=1)
