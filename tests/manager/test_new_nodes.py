"""Nodes that join a running cluster, in virtual time."""

from __future__ import annotations

import logging
from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.manager.faults import live_peers, until
from trioraft import (
    BusyError,
    ConfigError,
    MemoryNetwork,
    MemoryStorage,
    MemoryTransport,
    MultiRaftConfig,
    PlacementConfig,
    RpcServerConfig,
    TcpTransport,
    open_manager,
)
from trioraft.client import connect_node
from trioraft.manager import DIRECTORY, node_report, why_not_ready
from trioraft.manager._join_requests import WAITING_MAX, WAITING_SECONDS
from trioraft.objects import Counter

CALM = MultiRaftConfig(heartbeat_interval=0.5, election_timeout=2.5, forward_timeout=5)


def at(node_id):
    return f"host-{node_id}:5001"


class Nodes:
    """Restarts each node with its disk and the arguments of its first start."""

    def __init__(self, nursery):
        self.network, self.up = MemoryNetwork(), {}
        self._nursery, self._disks, self._arguments, self._stops = nursery, {}, {}, {}

    def __getitem__(self, node_id):
        return self.up[node_id]

    async def start(self, node_id, **arguments):
        if arguments:
            self._arguments[node_id] = arguments
        self.up[node_id] = await self._nursery.start(self._run, node_id)

    async def _run(self, node_id, task_status):
        stop, stopped = self._stops[node_id] = trio.Event(), trio.Event()
        async with open_manager(
            node_id=node_id,
            storage=self._disks.setdefault(node_id, MemoryStorage()),
            transport=MemoryTransport(self.network),
            config=CALM,
            **{"cluster_id": "shop", **self._arguments[node_id]},
        ) as manager:
            task_status.started(manager)
            await stop.wait()
        stopped.set()

    async def list(self, node_id, listed, directory):
        addresses = {each: at(each) for each in listed}
        placement = PlacementConfig(objects=[Counter], directory=directory)
        await self.start(node_id, addresses=addresses, placement=placement)

    async def join(self, node_id, through=1, **more):
        arguments = {
            "addresses": {node_id: at(node_id)},
            "placement": PlacementConfig(objects=[Counter]),
        }
        await self.start(node_id, join=at(through), **arguments | more)

    async def stop(self, node_id, *, wipe=False):
        stop, stopped = self._stops[node_id]
        stop.set()
        await stopped.wait()
        del self.up[node_id]
        if wipe:
            del self._disks[node_id]

    async def meet(self):
        """Wait until all running nodes see each other, and are in the directory's group."""

        def have_met():
            return all(
                self.up.keys() - {node_id} <= live_peers(node)
                and self.up.keys() <= {*node.get_group(DIRECTORY).status().replicas}
                for node_id, node in self.up.items()
            )

        await until(have_met)


@asynccontextmanager
async def cluster(size=3):
    first = list(range(1, size + 1))
    with trio.fail_after(600):
        async with trio.open_nursery() as nursery:
            nodes = Nodes(nursery)
            for node_id in first:
                await nodes.list(node_id, first, first)
            await nodes[1].create_group("visits", Counter, replicas=size)
            yield nodes
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_admitted_first", [True, False])
async def test_a_node_is_admitted_through_any_member(is_admitted_first):
    async with cluster() as nodes:
        if not is_admitted_first:
            await nodes.join(4)
            await until(lambda: all(nodes[each].waiting_nodes == {4: at(4)} for each in (1, 2, 3)))
            assert all(4 not in nodes[each].addresses for each in (1, 2, 3))
        assert await nodes[3].admit(4)
        if is_admitted_first:
            await nodes.join(4)
        await nodes.meet()
        assert nodes[4].addresses == nodes[2].addresses == {n: at(n) for n in (1, 2, 3, 4)}
        assert not nodes[2].waiting_nodes
        assert not await nodes[1].admit(4)
        assert (await nodes[4].create_group("all", Counter, replicas=4)).nodes == (1, 2, 3, 4)
        assert await nodes[4].open("visits", Counter).add() == 1
        await until(lambda: why_not_ready(nodes[4]) is None)


async def test_a_rebalance_can_follow_at_once():
    async with cluster() as nodes:
        for name in "abcd":
            await nodes[1].create_group(name, Counter)
        await nodes.join(4)
        await until(lambda: nodes[2].waiting_nodes)
        await nodes[2].admit(4)
        assert 4 in {move.into for move in await nodes[2].plan()}
        await nodes[2].admit(5)
        await nodes.join(5)
        with trio.fail_after(60):
            while why_not_ready(nodes[5]) is not None:
                await trio.sleep(0.01)
        assert 5 in {move.into for move in await nodes[2].plan()}


async def test_addresses_survive_restarts_and_reach_a_node_that_was_down():
    async with cluster() as nodes:
        await nodes.stop(3)
        await nodes.join(4)
        await nodes[2].admit(4)
        await nodes.meet()
        await nodes.stop(1)  # the member in `join`, for good
        await nodes.stop(4)
        await nodes.start(3)
        await until(lambda: 4 in nodes[3].addresses)
        for node_id in (2, 3):
            await nodes.stop(node_id)
        for node_id in (4, 3, 2):
            await nodes.start(node_id)
            assert nodes[node_id].addresses == {n: at(n) for n in (1, 2, 3, 4)}
        await nodes.meet()
        assert await nodes[4].open("visits", Counter).add() == 1


async def test_a_waiting_node_does_not_depend_on_its_member():
    async with cluster() as nodes:
        await nodes.stop(1)
        await nodes.join(4)
        assert f"{at(1)} cannot be reached" in why_not_ready(nodes[4])
        await nodes.start(1)
        await until(lambda: nodes[2].waiting_nodes)
        await nodes.stop(1)
        await nodes[2].admit(4)
        await nodes.meet()


async def test_a_cluster_of_one_grows_without_a_second_directory():
    async with cluster(1) as nodes:
        await nodes[1].open("visits", Counter).add()
        for node_id in (2, 3):
            await nodes.join(
                node_id, placement=PlacementConfig(objects=[Counter], directory=[1, 2, 3])
            )
        await trio.sleep(10)
        assert not nodes[2].get_group(DIRECTORY).status().voters
        for node_id in (2, 3):
            await nodes[1].admit(node_id)
        await until(lambda: nodes[3].get_group(DIRECTORY).status().voters == {1, 2, 3})
        assert await nodes[3].open("visits", Counter).add() == 2


async def test_a_new_node_keeps_the_size_of_the_directory():
    async with cluster(5) as nodes:
        for node_id in (6, 7):
            await nodes[1].admit(node_id)
            await nodes.join(node_id)
        await nodes.meet()
        directory = nodes[6].get_group(DIRECTORY)
        await directory.change_membership(voters={1, 2, 3, 4, 6}, learners={5, 7})
        await directory.transfer_leadership(6)
        await trio.sleep(1)  # until it has committed in its term
        await directory.change_membership(voters={1, 2, 6}, learners={3, 4, 5, 7})
        await until(lambda: len(directory.status().voters) == 5)


@pytest.mark.parametrize("has_list", [True, False])
async def test_a_node_that_is_not_admitted_says_so(has_list, caplog):
    async with cluster() as nodes:
        await (nodes.list(4, [1, 2, 3, 4], [1, 2, 3]) if has_list else nodes.join(4))
        await trio.sleep(10)
        report = node_report(nodes[4])
        assert [problem["kind"] for problem in report["problems"]] == ["not-admitted"]
        assert "`trioraft admit 4`" in report["headline"]["text"]
        assert "`trioraft admit 4`" in why_not_ready(nodes[4])
        warnings = [each.message for each in caplog.records if each.levelno == logging.WARNING]
        assert any(each.startswith("node 4 is not admitted") for each in warnings)
        assert [each["kind"] for each in node_report(nodes[2])["problems"]] == ["node-waiting"]
        with pytest.raises(BusyError, match="not admitted itself"):
            await nodes[4].admit(4)
        await nodes[2].admit(4)
        await nodes.meet()
        await until(lambda: node_report(nodes[4])["is_well"] and node_report(nodes[2])["is_well"])


async def test_a_listed_node_with_a_directory_of_its_own_stays_out():
    async with cluster(1) as nodes:
        await nodes.list(2, [1, 2], [1, 2])
        await nodes[1].admit(2)
        await trio.sleep(10)
        assert "a group directory of its own" in why_not_ready(nodes[2])
        assert 2 not in nodes[1].addresses


async def test_mistakes_stop_the_start():
    async with cluster() as nodes:
        await nodes.stop(3, wipe=True)
        for node_id, arguments, message in [
            (3, {}, f"the id 3 is in use by the node at {at(3)}"),
            (4, {"cluster_id": "shoe"}, "is in cluster 'shoe'.*check the cluster id"),
            (5, {"addresses": {5: at(2)}}, "where node 2 is"),
            (6, {"addresses": {6: "127.0.0.1:5001"}}, "other hosts cannot reach node 6"),
            (7, {"through": 7}, "not this node"),
            (8, {"admit_by_certificate": True}, "needs `tls`"),
        ]:
            with pytest.raises(ConfigError, match=message):
                await nodes.join(node_id, **arguments)
        with pytest.raises(ConfigError, match="unless this node joins"):
            await nodes.list(9, [1, 9], [])
        assert not nodes[1].waiting_nodes


@pytest.mark.parametrize("listen", ["*:5001", "0.0.0.0:5001", "127.0.0.1:0"])
async def test_a_listen_address_must_be_dialable(listen):
    with pytest.raises(ConfigError, match=r"other nodes cannot dial .*addresses=\{4: "):
        async with open_manager(
            node_id=4,
            cluster_id="shop",
            storage=MemoryStorage(),
            transport=TcpTransport(),
            server=RpcServerConfig(bind_addr=listen, insecure=True),
            join="127.0.0.1:5000",
        ):
            pass


async def test_a_forgotten_node_needs_another_admission():
    async with cluster() as nodes:
        await nodes[1].admit(4)
        await nodes.join(4, placement=None)
        await until(lambda: all(4 in live_peers(nodes[each]) for each in (1, 2, 3)))
        await nodes.stop(4)
        await trio.sleep(5)
        await nodes[1].forget_node(4)
        await until(lambda: all(4 not in nodes[each].addresses for each in (1, 2, 3)))
        await nodes.start(4)
        await trio.sleep(20)
        assert "`trioraft admit 4`" in why_not_ready(nodes[4])
        assert nodes[2].waiting_nodes == {4: at(4)}
        await nodes[2].admit(4)
        await until(lambda: live_peers(nodes[4]) == {1, 2, 3})
        with pytest.raises(ConfigError, match="no unused admission"):
            await nodes[1].cancel_admission(4)


async def test_a_decommissioned_node_does_not_return_by_itself():
    async with cluster() as nodes:
        await nodes[1].admit(4)
        await nodes.join(4)
        await nodes.meet()
        await nodes[1].decommission(3)
        await nodes.stop(3)
        await until(
            lambda: all(
                3 not in nodes[each].get_group(DIRECTORY).status().replicas for each in nodes.up
            )
        )
        await trio.sleep(5)
        await nodes[1].forget_node(3)
        await until(lambda: all(3 not in node.addresses for node in nodes.up.values()))
        await nodes.start(3)
        await trio.sleep(20)
        assert "`trioraft admit 3`" in why_not_ready(nodes[3])
        assert 3 not in nodes[1].addresses


@pytest.mark.parametrize("is_member_restarted", [False, True])
async def test_a_forgotten_initial_node_needs_an_admission(is_member_restarted):
    async with cluster() as nodes:
        await nodes[1].admit(4)
        await nodes.join(4)
        await nodes.meet()
        await nodes[1].rebalance(without=[3], wait=True)
        await nodes.stop(3)
        await trio.sleep(20)
        await nodes[1].forget_node(3)
        await until(lambda: all(3 not in node.addresses for node in nodes.up.values()))
        await nodes.start(3)
        if is_member_restarted:  # it must reject the node before its directory is open, too
            await nodes.stop(2)
            await nodes.start(2)
        await trio.sleep(20)
        assert all(3 not in nodes[each].addresses for each in (1, 2, 4))
        assert "`trioraft admit 3`" in why_not_ready(nodes[3])
        await nodes[2].admit(3)
        await nodes.meet()


async def test_a_node_that_members_cannot_dial_says_so(caplog):
    async with cluster() as nodes:
        for member in (1, 2, 3):
            nodes.network.cut_one_way(member, 4)
        await nodes[1].admit(4)
        await nodes.join(4)
        await trio.sleep(10)
        assert [each["kind"] for each in node_report(nodes[4])["problems"]] == ["not-reached"]
        assert f"none has connected to it at {at(4)}" in why_not_ready(nodes[4])
        assert "--advertise" in caplog.text
        nodes.network.heal_all()
        await until(lambda: node_report(nodes[4])["is_well"])


async def test_a_cancelled_admission_is_not_used():
    async with cluster() as nodes:
        await nodes[1].admit(4)
        await nodes[2].cancel_admission(4)
        with pytest.raises(ConfigError, match="no unused admission"):
            await nodes[2].cancel_admission(4)
        await nodes.join(4)
        await trio.sleep(10)
        assert nodes[3].waiting_nodes == {4: at(4)}


async def test_an_admission_is_good_for_one_disk():
    async with cluster() as nodes:
        await nodes[1].admit(4)
        admitted = []

        async def ask(member):
            request = {"node": 4, "address": f"rival-{member}:1", "store": f"{member}" * 32}
            async with connect_node(at(member), cluster_id="shop", network=nodes.network) as link:
                admitted.append((await link.call("join", request))["is_admitted"])

        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for member in (1, 2, 3):
                nursery.start_soon(ask, member)
        assert sorted(admitted) == [False, False, True]


async def test_the_waiting_list_is_bounded_and_expires():
    async with cluster(1) as nodes:
        async with connect_node(at(1), cluster_id="shop", network=nodes.network) as link:
            for node_id in range(2, 2 * WAITING_MAX):
                await link.call(
                    "join", {"node": node_id, "address": at(node_id), "store": "a" * 32}
                )
            for request in (None, {}, {"node": 2}, {"node": 2, "address": at(2), "store": 1}):
                with pytest.raises(ConfigError):
                    await link.call("join", request)
        assert len(nodes[1].waiting_nodes) == WAITING_MAX
        await trio.sleep(WAITING_SECONDS + 1)
        assert not nodes[1].waiting_nodes


async def test_a_node_that_outlives_the_member_that_it_joined_is_well():
    async with cluster(1) as nodes:
        await nodes[1].admit(2)
        await nodes.join(2)
        await nodes.meet()
        await nodes[1].decommission(1)
        await nodes.stop(1)
        await nodes[2].forget_node(1)
        assert why_not_ready(nodes[2]) is None
        assert node_report(nodes[2])["problems"] == []


async def test_a_node_at_the_address_of_a_lost_one_learns_how_to_replace_it():
    async with cluster() as nodes:
        await nodes.stop(3, wipe=True)
        await nodes[1].admit(4)
        with pytest.raises(ConfigError, match=r"decommission 3` and .*forget-node 3`"):
            await nodes.join(4, addresses={4: at(3)})
        await nodes[1].decommission(3, force=True)  # no other node can take its replicas yet
        await nodes[1].forget_node(3)
        await nodes.join(4, addresses={4: at(3)})
        await nodes.meet()
        await until(lambda: why_not_ready(nodes[4]) is None)
        await nodes[1].rebalance(wait=True)
        assert [group.nodes for group in await nodes[1].list_groups()] == [(1, 2, 4)]


async def test_a_rebalance_includes_a_node_that_has_just_returned_to_service():
    async with cluster() as nodes:
        await nodes[1].admit(4)
        await nodes.join(4)
        await nodes.meet()
        await nodes[1].create_group("more", Counter)
        await nodes[1].decommission(4)
        await nodes.stop(4)
        await until(lambda: 4 not in nodes[1].get_group(DIRECTORY).machine.nodes)
        await nodes.start(4)
        await until(lambda: 4 in live_peers(nodes[1]))
        await nodes[1].cancel_decommission(4)
        assert [move.into for move in await nodes[1].rebalance()] == [4]
