"""Queries that wait for a command."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

import trioraft
from tests.support.client.kit import Balancer, connect
from tests.support.manager.cluster import Cluster, address_of, eventually, running_cluster
from tests.support.replicated.queries import RUNS, Board
from trioraft import (
    BusyError,
    CommandFailedError,
    ConfigError,
    GroupConfig,
    GroupNotFoundError,
    GroupStoppedError,
    NotAllowedError,
    NotLeaderError,
    NotYet,
    QueryFailedError,
    RaftError,
    RpcServerConfig,
    command,
    migration,
    query,
)
from trioraft.client import connect_node
from trioraft.manager.service import NodeService
from trioraft.manager.service._methods import METHODS
from trioraft.objects import ReplicatedDatabase
from trioraft.replicated._by_name import call_by_name
from trioraft.testing import LocalObject, PropertyViolation, raft_cluster, simulate
from trioraft.transport import Caller, _memory


class SlowBoard(Board):
    blocking = True


class Call:
    """A call that runs in the background."""

    def __init__(self, nursery, method, *arguments):
        self.outcome, self._done = None, trio.Event()
        nursery.start_soon(self._run, method, arguments)

    async def _run(self, method, arguments):
        try:
            self.outcome = await method(*arguments)
        except RaftError as error:
            self.outcome = error
        self._done.set()

    async def within(self, seconds):
        with trio.fail_after(seconds):
            await self._done.wait()
        return self.outcome


@asynccontextmanager
async def boards(**options):
    with trio.fail_after(300):
        async with (
            running_cluster(**{"machine": Board, **options}) as cluster,
            trio.open_nursery() as nursery,
        ):
            await cluster.leader()
            yield cluster, partial(Call, nursery)
            nursery.cancel_scope.cancel()


def parked(cluster, group_id=1):
    nodes = [node for node in cluster.running() if group_id in node.up.group_ids]
    return sum(node.group(group_id).status().parked for node in nodes)


async def roles(cluster):
    leader = await cluster.leader()
    return leader, next(node for node in cluster.running() if node is not leader)


@pytest.mark.parametrize("kind", [Board, SlowBoard])
async def test_a_command_wakes_only_the_queries_of_its_topic(kind):
    async with raft_cluster(kind) as cluster, trio.open_nursery() as nursery:
        await cluster.object.pin("first")
        objects = [cluster.object, *map(cluster.on, cluster.node_ids)]
        calls = [Call(nursery, each.find, f"note/{n}") for n, each in enumerate(objects)]
        await trio.sleep(1)
        RUNS.clear()
        for number in range(5):
            await cluster.object.pin(f"other/{number}")
        assert not RUNS
        for number, call in enumerate(calls):
            await cluster.object.pin(f"note/{number}")
            assert await call.within(0.5) == await cluster.object.find(f"note/{number}")


async def test_a_database_query_waits(tmp_path):
    class Names(ReplicatedDatabase):
        schema = {1: "CREATE TABLE names (name TEXT)"}  # noqa: RUF012  # as users write it

        @command
        def add(self, name: str) -> None:
            self.db.execute("INSERT INTO names VALUES (?)", (name,))
            self.context.notify(name)

        @query
        def find(self, name: str) -> int:
            for (rowid,) in self.db.execute("SELECT rowid FROM names WHERE name = ?", (name,)):
                return rowid
            raise NotYet(name)

    async with boards(nodes=1, machine=partial(Names, tmp_path)) as (cluster, start):
        names = cluster.nodes[1].machines[1]
        for number in range(1, 21):  # odd ones race with their commands
            call = start(names.find, str(number))
            while not number % 2 and not parked(cluster):
                await trio.lowlevel.checkpoint()
            await names.add(str(number))
            assert await call.within(4) == number


@pytest.mark.parametrize("method", ["find", "find_here"])
@pytest.mark.parametrize("fault", ["crash", "isolate", "transfer"])
async def test_waiters_follow_a_new_leader(fault, method):
    async with boards() as (cluster, start), connect(cluster) as client:
        leader, follower = await roles(cluster)
        objects = client.open(1, Board), follower.machines[1], follower.up._caller.open(1, Board)
        calls = [start(getattr(each, method), "a") for each in objects]
        await eventually(lambda: parked(cluster) == 3)
        if fault == "crash":
            await cluster.crash(leader.node_id)
        elif fault == "transfer":
            await leader.group().transfer_leadership()
        else:
            for other in {*cluster.node_ids} - {leader.node_id}:
                cluster.network.cut(leader.node_id, other)
        await follower.machines[1].pin("a")
        for call in calls:
            assert await call.within(3) == await follower.machines[1].find("a")


async def test_a_waiter_that_was_cut_off_is_served_from_a_snapshot():
    config = GroupConfig(snapshot_entries=10, keep_entries=1)
    async with boards(group_config=config) as (cluster, start):
        leader, follower = await roles(cluster)
        call = start(follower.machines[1].find_here, "0")
        await eventually(lambda: parked(cluster) == 1)
        cluster.network.isolate(follower.node_id)
        RUNS.clear()
        start(follower.machines[1].find, "never")
        await trio.sleep(20)
        for number in range(30):
            await leader.machines[1].pin(str(number))
        assert not RUNS
        cluster.network.heal_all()
        assert await call.within(3) == leader.machines[1].notes["0"]
        assert leader.up.counters.snapshots_sent


@pytest.mark.parametrize("method", ["find", "find_here"])
@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
async def test_a_removed_replica_fails_its_waiters_and_proxies_move_on(role, method):
    async with boards() as (cluster, start):
        node = (await roles(cluster))[role]
        rest = {*cluster.node_ids} - {node.node_id}
        own = start(getattr(node.machines[1], method), "a")
        proxy = start(getattr(node.up._caller.open(1, Board), method), "a")
        await eventually(lambda: parked(cluster) == 2)
        await (await cluster.leader()).group().change_membership(voters=rest)
        board = cluster.nodes[min(rest)].machines[1]
        await board.pin("a")
        assert await proxy.within(3) == await board.find("a")
        assert isinstance(await own.within(3), NotLeaderError)


async def test_waiters_fail_when_their_group_stops():
    async with boards(nodes=1) as (cluster, start):
        call = start(cluster.nodes[1].machines[1].find, "a")
        await eventually(lambda: parked(cluster) == 1)
        await cluster.nodes[1].up.remove_group(1, force=True)
        assert isinstance(await call.within(1), GroupStoppedError)


async def test_relayed_waiters_are_woken_and_learn_of_a_deletion(nursery, limits):
    placement = trioraft.PlacementConfig(objects=[Board], directory=[1, 2, 3])
    cluster = Cluster(nursery, groups=0, placement=lambda _: placement)
    with trio.fail_after(120):
        await cluster.start(1, 2, 3)
        group = await cluster.nodes[1].up.create_group("board", "Board", replicas=1)
        async with Balancer(cluster, min({1, 2, 3} - {*group.nodes})).connect() as client:
            board = client.open("board", Board)
            calls = [Call(nursery, board.find, name) for name in "aaab"]
            await eventually(lambda: parked(cluster, group.id) == 4)
            await board.pin("a")
            assert await calls[0].within(0.1) == await board.find("a")
            await client.delete_group("board")
            assert isinstance(await calls[3].within(15), GroupNotFoundError)


async def test_an_upgrade_wakes_all_waiters():
    class Migrated(Board):
        @migration(version=2)
        def add_a_note(self) -> None:
            self.notes["a"] = 99

    async with boards(machine=Migrated, nodes=1) as (cluster, start):
        board = cluster.nodes[1].machines[1]
        call = start(board.find, "a")
        await eventually(lambda: parked(cluster) == 1)
        await board.upgrade()
        assert await call.within(0.5) == 99


async def test_a_call_by_name_waits():
    async with boards(nodes=1) as (cluster, start), connect(cluster) as client:
        board = client.open(1, Board)
        call = start(call_by_name, board, "find", ["a"], {})
        await eventually(lambda: parked(cluster) == 1)
        await board.pin("a")
        assert await call.within(0.1) == await board.find("a")


async def test_a_client_polls_a_node_that_cannot_park(monkeypatch):
    monkeypatch.delitem(METHODS, "wait")
    async with boards(nodes=1) as (cluster, start), connect(cluster) as client:
        board = client.open(1, Board)
        RUNS.clear()
        call = start(board.find, "a")
        await trio.sleep(3.5)
        assert RUNS["a"] == 4
        await board.pin("a")
        assert await call.within(1) == await board.find("a")


async def test_cancelling_or_disconnecting_unparks_a_call():
    async with boards(nodes=1) as (cluster, start):
        async with connect(cluster) as client:
            call = start(client.open(1, Board).find, "a")
            with trio.move_on_after(1):
                await client.open(1, Board).find("b")
            assert parked(cluster) == 2
            await trio.sleep(0.1)
            assert parked(cluster) == 1
        assert isinstance(await call.within(1), RaftError)
        assert parked(cluster) == 0


async def test_waiting_takes_the_right_to_query_and_is_reported():
    async with boards(nodes=1) as (cluster, start):
        node, request = cluster.nodes[1], [1, ["find", {"name": "a"}], "linearizable", 0, 1]
        service = NodeService(node.up._operations, {"reader": trioraft.Rights({"query"})})
        reader, other = Caller("there", "reader"), Caller("there", "other")
        with pytest.raises(NotAllowedError):
            await service.call(other, "wait", request, None)
        call = start(service.call, reader, "wait", request, None)
        await trio.sleep(1)
        assert (await service.call(other, "group", [1], None))["parked"] == 1
        await node.machines[1].pin("a")
        assert (await call.within(0.1))[1] == node.machines[1].notes["a"]


# --- limits ---------------------------------------------------------------------------------------


@pytest.fixture
def limits(monkeypatch):
    """One client may have 3 requests in flight, and 5 waiters."""
    config = partial(RpcServerConfig, client_requests_max=12, client_waiters_max=20)
    monkeypatch.setattr(_memory, "RpcServerConfig", config)


async def test_waiters_have_a_limit_of_their_own(limits):
    async with boards(nodes=1) as (cluster, start), connect(cluster, calls_max=2) as client:
        board, calls = client.open(1, Board), []
        for _ in range(5):
            calls.append(start(board.find, "a"))
            await trio.sleep(0.1)
        began = trio.current_time()
        with pytest.raises(BusyError, match=r"has 5 queries waiting .* raise client_waiters_max"):
            await board.find("a")
        assert trio.current_time() > began + 0.2
        await board.pin("a")
        assert {await call.within(0.1) for call in calls} == {await board.find("a")}
        start(board.find, "b")
        await eventually(lambda: parked(cluster) == 1)


async def test_large_waiting_queries_are_limited_by_their_size(monkeypatch):
    config = partial(RpcServerConfig, client_bytes_max=40_000)
    monkeypatch.setattr(_memory, "RpcServerConfig", config)
    async with boards(nodes=1) as (cluster, start), connect(cluster) as client:
        board, name = client.open(1, Board), "a" * 6000
        call = start(board.find, name)
        await eventually(lambda: parked(cluster) == 1)
        with pytest.raises(BusyError, match="raise client_bytes_max"):
            await board.find(name)
        await board.pin(name)
        assert await call.within(0.1) == await board.find(name)


async def test_waiters_without_a_leader_do_not_use_up_calls_max():
    async with (
        boards(group_config=GroupConfig(calls_max=3)) as (cluster, start),
        connect(cluster, calls_max=3) as client,
    ):
        leader, follower = await roles(cluster)
        objects, calls = (client.open(1, Board), follower.machines[1]), []
        for board in objects * 6:
            calls.append(start(board.find, "a"))
            await trio.sleep(0.1)
        others = {*cluster.node_ids} - {follower.node_id}
        await cluster.crash(*others)
        await trio.sleep(5)
        pins = [start(board.pin, "a") for board in objects]
        await cluster.start(leader.node_id)
        assert [await pin.within(10) for pin in pins] == [None, None]
        assert {type(await call.within(2)) for call in calls} == {int}


async def test_the_waiters_of_a_client_give_up_together_after_its_patience():
    async with boards(nodes=1) as (cluster, start), connect(cluster, patience=2) as client:
        calls = [start(client.open(1, Board).find, "a") for _ in range(5)]
        await eventually(lambda: parked(cluster) == 5)
        await cluster.crash(1)
        with trio.fail_after(8):
            assert {type(await call.within(8)) for call in calls} == {NotLeaderError}


@pytest.mark.parametrize("count", [100, pytest.param(1100, marks=pytest.mark.slow)])
async def test_many_waiters_of_one_client_renew_at_different_times(count):
    async with boards(nodes=1) as (cluster, start), connect(cluster) as client:
        board = client.open(1, Board)
        calls = [start(board.find, "a") for _ in range(count)]
        await trio.sleep(4)
        assert parked(cluster) == count
        last, renewals = cluster.nodes[1].group().status().last_index, []
        for _ in range(7):
            RUNS.clear()
            await trio.sleep(1)
            renewals.append(RUNS["a"] // 2)  # it runs at both ends of a round
        assert sum(renewals) >= 0.9 * count
        assert max(renewals) < 0.4 * count
        assert cluster.nodes[1].group().status().last_index == last
        await board.pin("a")
        assert {await call.within(1) for call in calls} == {await board.find("a")}


# --- mistakes -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("topics", "options", "message"),
    [
        ([], {}, "nothing to wait for"),
        ([7], {}, "a topic must be a string, not 7"),
        ([], {"prefix": b"a"}, "a topic must be a string"),
        (["a"] * 1001, {}, "use a prefix instead"),
        (["a"], {"line": "a" * (1 << 20)}, "1048577 characters"),
        (["a"], {"timeout": -1}, "timeout"),
    ],
)
def test_not_yet_checks_its_arguments(topics, options, message):
    with pytest.raises(ConfigError, match=message):
        NotYet(*topics, **options)


async def test_a_misplaced_not_yet_is_explained():
    async with raft_cluster(Board) as cluster:
        with pytest.raises(CommandFailedError, match="only a query can wait"):
            await cluster.object.take()
        with pytest.raises(QueryFailedError, match="nothing to wait for"):
            await cluster.object.idle()


async def test_a_malformed_request_is_rejected():
    good = [1, ["find", {"name": "a"}], "stale", 0, 1]
    async with (
        boards(nodes=1) as (cluster, _),
        connect_node(address_of(1), cluster_id="sim", network=cluster.network) as connection,
    ):
        for position, bad, message in [
            (1, 7, "a query must be"),
            (1, ["find"], "a query must be"),
            (2, [], "not a read level"),
            (3, "1", "a log index must be"),
            (4, [], "an incarnation must be"),
        ]:
            with pytest.raises(ConfigError, match=message):
                await connection.call("wait", *good[:position], bad, *good[position + 1 :])


# --- the testing kit ------------------------------------------------------------------------------


async def test_a_forgotten_notification_is_reported(caplog):
    async def forget():
        async with raft_cluster(Board) as cluster, trio.open_nursery() as nursery:
            nursery.start_soon(cluster.object.find, "a")
            await trio.sleep(4)
            await cluster.object.pin("a", silently=True)

    with pytest.raises(PropertyViolation, match=r"Board.find\(\) had a result, but was not woken"):
        await forget()
    assert "was not woken: call self.context.notify()" in caplog.text


def test_a_local_object_raises_not_yet():
    local = LocalObject(Board())
    with pytest.raises(NotYet):
        local.call(local.object.find, "a")
    local.call(local.object.pin, "a")
    assert local.call(local.object.find, "a") == 1


@pytest.mark.parametrize(
    ("kind", "seeds"),
    [(Board, 1), *(pytest.param(kind, 3, marks=pytest.mark.slow) for kind in (Board, SlowBoard))],
)
def test_waiting_is_linearizable_under_faults(kind, seeds):
    async def workload(board, rng):
        for _ in range(8):
            name = str(rng.random())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(rng.choice([board.find, board.find_here]), name)
                await trio.sleep(rng.choice([0, 0.003, 1, 6]))
                await board.pin(name)

    assert simulate(kind, workload, seeds=seeds, clients=3).runs == seeds
