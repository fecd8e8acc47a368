"""Nodes that change or swap addresses, are replaced, or are forgotten.

The memory network of the other tests routes by node id. Here a `Town` routes by address, also in
memory and in virtual time.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Journal, eventually, propose_until_done, running_cluster
from trioraft import (
    MultiRaftConfig,
    MultiRaftManager,
    RaftGroup,
    RpcServerConfig,
    StorageConfig,
    TcpTransport,
    WalStorage,
)
from trioraft.storage import MemoryStorage, SimulatedDisk
from trioraft.transport import Address, RpcServer, _peer

pytestmark = pytest.mark.usefixtures("crashes")


def at(*hosts: int) -> dict[int, str]:
    """Return addresses for nodes 1, 2, 3 ... on these hosts. Host 0 skips a node."""
    return {node_id: f"127.0.0.{host}:5001" for node_id, host in enumerate(hosts, 1) if host}


class Town:
    """In-memory nodes whose connections are routed by address."""

    def __init__(self, nursery: trio.Nursery, members: Iterable[int]) -> None:
        self.up: dict[int, MultiRaftManager] = {}
        self.machines: dict[int, Journal] = {}
        self.disks: dict[int, SimulatedDisk] = {}
        self.dialled: list[str] = []
        self.cannot_dial: set[int] = set()
        self.configs: dict[int, MultiRaftConfig] = {}
        self._nursery, self._members = nursery, frozenset(members)
        self._listeners: dict[str, tuple[RpcServer, trio.Nursery]] = {}
        self._ends: dict[int, tuple[trio.Event, trio.Event]] = {}

    async def start(self, *node_ids: int, addresses: dict[int, str]) -> None:
        """Start nodes, each listening on its own entry in `addresses`."""
        for node_id in node_ids:
            await self._nursery.start(self._serve, node_id, addresses)

    async def _serve(
        self, node_id: int, addresses: dict[int, str], *, task_status: trio.TaskStatus[None]
    ) -> None:
        leave, gone = self._ends[node_id] = trio.Event(), trio.Event()
        disk = self.disks.setdefault(node_id, SimulatedDisk(random.Random(node_id)))
        async with trio.open_nursery() as connections:
            async with trioraft.open_manager(
                node_id=node_id,
                cluster_id="town",
                storage=WalStorage(StorageConfig(base_dir="/data"), disk=disk.mount()),
                transport=TcpTransport(
                    random=random.Random(node_id), open_stream=partial(self._dial, node_id)
                ),
                addresses=addresses,
                config=self.configs.get(node_id),
                generator=random.Random(node_id),
            ) as manager:
                assert addresses[node_id] not in self._listeners
                self._listeners[addresses[node_id]] = (
                    RpcServer(RpcServerConfig(), manager),
                    connections,
                )
                self.up[node_id], machine = manager, Journal()
                self.machines[node_id] = machine
                if node_id in self._members:
                    await manager.add_group(1, machine, members=self._members)
                elif self._members:
                    await manager.add_group(1, machine, join=True)
                task_status.started()
                await leave.wait()
                del self.up[node_id]
            del self._listeners[addresses[node_id]]
            connections.cancel_scope.cancel()
        gone.set()

    async def stop(self, *node_ids: int) -> None:
        for node_id in node_ids:
            leave, gone = self._ends[node_id]
            leave.set()
            await gone.wait()

    async def _dial(self, node_id: int, address: Address) -> trio.abc.Stream:
        await trio.lowlevel.checkpoint()
        self.dialled.append(str(address))
        if str(address) not in self._listeners or node_id in self.cannot_dial:
            raise ConnectionRefusedError(f"no node listens at {address}")
        server, connections = self._listeners[str(address)]
        here, there = trio.testing.memory_stream_pair()
        connections.start_soon(server.serve_stream, there, "127.0.0.1:1")
        return here

    def group(self, node_id: int) -> RaftGroup:
        return self.up[node_id].get_group(1)

    async def propose(self, command: str) -> None:
        """Try each node in turn, as a client does after a rejection."""
        with trio.fail_after(20):
            for node_id in itertools.cycle(range(1, 6)):
                try:
                    await self.group(node_id).propose(command)
                    return
                except (KeyError, trioraft.RaftError):
                    await trio.sleep(0.05)

    async def all_hear_each_other(self) -> None:
        def do_they() -> bool:
            statuses = {node_id: manager.status().peers for node_id, manager in self.up.items()}
            return all(
                peer in peers and peers[peer].live
                for node_id, peers in statuses.items()
                for peer in self.up.keys() - {node_id}
            )

        await eventually(do_they)

    async def all_know(self, addresses: dict[int, str]) -> None:
        await eventually(lambda: all(dict(m.addresses) == addresses for m in self.up.values()))

    async def dialled_within(self, seconds: float) -> set[str]:
        before = len(self.dialled)
        await trio.sleep(seconds)
        return set(self.dialled[before:])


@asynccontextmanager
async def town_of(*members: int, addresses: dict[int, str] | None = None) -> AsyncIterator[Town]:
    """Yield a `Town` for ten virtual minutes, with the nodes in `addresses` already started."""
    with trio.fail_after(600):
        async with trio.open_nursery() as nursery:
            town = Town(nursery, members)
            await town.start(*addresses or (), addresses=addresses or {})
            yield town
            nursery.cancel_scope.cancel()


# --- moves ----------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_five_nodes_move_under_load_with_one_rolling_restart_two_of_them_swapped() -> None:
    """Follows the guide: only `addresses` changes, and `set_address` is never called."""
    old, new = at(1, 2, 3, 4, 5), at(11, 3, 2, 14, 15)
    async with town_of(*old, addresses=old) as town:
        acknowledged, has_moved = list[str](), trio.Event()

        async def write(name: str) -> None:
            for number in itertools.count():
                await town.propose(f"{name} {number}")
                acknowledged.append(f"{name} {number}")
                if has_moved.is_set():
                    return
                await trio.sleep(0.05)

        await town.all_hear_each_other()
        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(write, name)
            for nodes in ((1,), (2, 3), (4,), (5,)):
                before = len(acknowledged)
                await town.stop(*nodes)
                await town.start(*nodes, addresses=new)
                await town.all_hear_each_other()
                await eventually(lambda before=before: len(acknowledged) > before + 9)  # type: ignore[misc]  # mypy infers no type for the default
            has_moved.set()
        await town.all_know(new)
        assert await town.dialled_within(30) == set()
        written = town.machines[1].commands
        assert set(acknowledged) <= set(written)
        await eventually(lambda: all(m.commands == written for m in town.machines.values()))


async def test_nodes_that_all_moved_while_they_were_down_find_each_other(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Every persisted address now belongs to another node."""
    old, new = at(1, 2, 3), at(2, 3, 1)
    async with town_of(*old, addresses=old) as town:
        await town.all_know(old)
        await town.all_hear_each_other()
        await town.stop(1, 2, 3)
        assert "`addresses` differs" not in caplog.text
        await town.start(1, 2, 3, addresses=new)
        assert f"node 2 ({old[2]}, not {new[2]})" in caplog.text
        await town.propose("found")
        await town.all_know(new)


async def test_two_nodes_swap_their_addresses_by_calls() -> None:
    """Time passes between the two `set_address` calls."""
    old, new = at(1, 2, 3), at(1, 3, 2)
    async with town_of(addresses=old) as town:
        await town.all_hear_each_other()
        await town.up[1].set_address(2, new[2])
        await trio.sleep(5)
        assert town.up[1].addresses == {**old, 2: old[3]}
        await town.up[1].set_address(3, new[3])
        await town.stop(2, 3)
        await town.start(2, 3, addresses=new)
        await town.all_hear_each_other()
        await town.all_know(new)


@pytest.mark.real
async def test_two_nodes_swap_their_addresses_on_real_sockets(tmp_path: Path) -> None:
    """Only the configuration changes. Unix sockets keep other programs from taking an address."""
    a, b, c = (f"unix:{tmp_path}/{name}.sock" for name in "abc")
    old, new = {1: a, 2: b, 3: c}, {1: a, 2: c, 3: b}

    async def run(
        node_id: int, addresses: dict[int, str], *, task_status: trio.TaskStatus[RaftGroup]
    ) -> None:
        async with trioraft.open_manager(
            node_id=node_id,
            cluster_id="town",
            storage=WalStorage(StorageConfig(base_dir=str(tmp_path / str(node_id)))),
            transport=TcpTransport(),
            server=RpcServerConfig(bind_addr=addresses[node_id]),
            addresses=addresses,
        ) as manager:
            task_status.started(await manager.add_group(1, Journal(), members={1, 2, 3}))
            await trio.sleep_forever()

    with trio.fail_after(30):
        async with trio.open_nursery() as stays:
            first = await stays.start(run, 1, old)
            for addresses, command in ((old, "before"), (new, "after")):
                async with trio.open_nursery() as moves:
                    for node_id in (2, 3):
                        await moves.start(run, node_id, addresses)
                    await propose_until_done(partial(first.propose, command))
                    moves.cancel_scope.cancel()
            stays.cancel_scope.cancel()


async def test_set_address_overrides_an_unchanged_configuration(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A wrong address causes a warning, but the nodes still connect."""
    old, wrong = at(1, 2, 3), "127.0.0.99:5001"
    async with town_of(*old, addresses=old) as town:
        await town.all_hear_each_other()
        await town.up[1].set_address(3, wrong)
        await town.all_know({**old, 3: wrong})
        await town.stop(1, 2, 3)
        await town.start(1, 2, 3, addresses=old)
        assert f"node 3 ({wrong}, not {old[3]})" in caplog.text
        await town.all_hear_each_other()
        assert all(manager.addresses[3] == wrong for manager in town.up.values())
        await town.up[2].set_address(3, old[3])
        await town.all_know(old)


async def test_a_moved_node_overrides_addresses_set_while_it_was_down() -> None:
    old, new = at(1, 2, 3), at(1, 2, 4)
    async with town_of(addresses=old) as town:
        await town.all_hear_each_other()
        await town.stop(3)
        for host in range(20, 30):
            await town.up[1].set_address(3, f"127.0.0.{host}:5001")
        await trio.sleep(1)  # announcements are ordered by the wall clock
        await town.start(3, addresses=new)
        await town.all_know(new)
        await town.all_hear_each_other()


async def test_a_loopback_address_is_not_announced_to_remote_peers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    addresses = {1: "127.0.0.1:5001", 2: "10.0.0.2:5001"}
    async with town_of(addresses=addresses) as town:
        await trio.sleep(5)
        assert "other hosts cannot reach" in caplog.text
        assert town.up[2]._parts.storage.peers[1].address is None
        assert town.up[1]._parts.storage.peers[2].address == addresses[2]


# --- members --------------------------------------------------------------------------------------


async def test_a_member_that_is_lost_is_replaced_at_its_address() -> None:
    """The membership change carries the new member's address."""
    old, new = at(1, 2, 3), at(1, 2, 0, 3)
    async with town_of(*old, addresses=old) as town:
        await town.propose("kept")
        await town.stop(3)
        await town.start(4, addresses=new)
        await propose_until_done(
            lambda: town.group(2).change_membership(voters={1, 2, 4}, addresses={4: new[4]})
        )
        await eventually(lambda: town.machines[4].commands == ["kept"])
        await town.up[4].forget_node(3)
        await town.all_know(new)
        await town.all_hear_each_other()
        assert await town.dialled_within(60) == set()


async def test_a_new_member_is_accepted_while_its_address_is_still_propagating() -> None:
    """A follower sets the address and requests the change at once, before the leader has it."""
    old, new = at(1, 2, 3), at(1, 2, 3, 4)
    async with town_of(*old, addresses=old) as town:
        await town.propose("kept")
        await town.all_hear_each_other()
        follower = min(town.up.keys() - {await town.group(1).wait_leader()})
        await town.start(4, addresses=new)
        await town.up[follower].set_address(4, new[4])
        await town.group(follower).change_membership(voters={1, 2, 3, 4})
        await eventually(lambda: town.machines[4].commands == ["kept"])


async def test_a_leader_accepts_the_announcement_of_a_member_with_no_known_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The former leader died before it could announce the address of the member that it added."""
    everywhere = at(1, 2, 3, 4)
    async with town_of(1, 2, 3, addresses=at(1, 2, 3)) as town:
        await town.propose("by the first leader")
        await town.all_hear_each_other()
        first = await town.group(1).wait_leader()
        others = {1, 2, 3} - {first}
        monkeypatch.setattr(town.up[first]._parts.book, "_send", lambda peer, node_ids: None)
        await town.start(4, addresses=everywhere)
        await town.group(first).change_membership(
            voters={1, 2, 3}, learners={4}, addresses={4: everywhere[4]}
        )
        assert all(4 not in town.up[node_id].addresses for node_id in others)
        await town.stop(first)
        await town.propose("from the next leader")
        await eventually(lambda: "from the next leader" in town.machines[4].commands)


# --- nodes that are gone --------------------------------------------------------------------------


async def test_a_dead_node_in_no_group_is_rarely_dialled() -> None:
    old = at(1, 2, 3)
    async with town_of(*old, addresses=old) as town:
        await town.propose("x")
        await town.all_hear_each_other()
        await town.stop(3)
        assert await town.dialled_within(5) == {old[3]}
        await propose_until_done(lambda: town.group(1).change_membership(voters={1, 2}))
        assert await town.dialled_within(5) == set()
        assert await town.dialled_within(60) == {old[3]}, "it may be there, on a broken network"

        await town.start(3, addresses=old)
        await town.all_hear_each_other()
        await town.stop(3)
        assert await town.dialled_within(5) == set()


async def test_a_group_dials_a_new_member_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node was down for a long time, and cannot dial its peers to announce its return."""
    monkeypatch.setattr(_peer, "_UNNEEDED_PEER_SECONDS", math.inf)
    old, new = at(1, 2, 3), at(1, 2, 3, 4)
    async with town_of(*old, addresses=old) as town:
        await town.propose("kept")
        await town.up[1].set_address(4, new[4])
        town.cannot_dial = {4}
        await trio.sleep(60)
        await town.start(4, addresses=new)
        assert await town.dialled_within(5) == set(old.values())
        town.cannot_dial = set()
        with trio.fail_after(5):
            await town.group(1).change_membership(voters={1, 2, 3, 4})


async def test_a_node_that_is_gone_and_in_no_group_yields_its_address() -> None:
    old, new = at(1, 2, 3), at(1, 2, 0, 3)
    async with town_of(*old, addresses=old) as town:
        await town.propose("x")
        await town.all_hear_each_other()
        await town.up[1].set_address(4, old[3])
        assert town.up[1].addresses == {**old, 4: old[3]}, "it is there"
        await town.stop(3)
        await eventually(lambda: not town.up[1].status().peers[3].live)
        await town.up[1].set_address(4, old[3])
        assert town.up[1].addresses == {**old, 4: old[3]}, "it is a member"
        await propose_until_done(lambda: town.group(1).change_membership(voters={1, 2}))
        await town.up[1].set_address(4, old[3])
        await town.all_know(new)


async def test_a_forgotten_node_is_dialled_no_more_by_any_node() -> None:
    old, rest = at(1, 2, 3), at(1, 2)
    async with town_of(*old, addresses=old) as town:
        await town.propose("x")
        await town.all_hear_each_other()
        await town.stop(3)
        with pytest.raises(trioraft.ConfigError, match=r"member of 1 groups .* members first"):
            await town.up[1].forget_node(3)
        await propose_until_done(lambda: town.group(1).change_membership(voters={1, 2}))
        await town.up[1].forget_node(3)
        await town.all_know(rest)
        await town.up[2].forget_node(3)  # repeating the call on another node is harmless
        assert await town.dialled_within(60) == set()
        assert all(3 not in manager.status().peers for manager in town.up.values())

        await town.stop(1, 2)
        await town.start(1, 2, addresses=rest)
        await town.all_hear_each_other()
        assert await town.dialled_within(60) == set()


@pytest.mark.parametrize("disk", ["old", "new"])
async def test_a_forgotten_node_that_comes_back_is_known_again(disk: str) -> None:
    old = at(1, 2, 3)
    async with town_of(addresses=old) as town:
        await town.all_hear_each_other()
        await town.stop(3)
        await town.up[1].forget_node(3)
        await town.all_know(at(1, 2))
        if disk == "new":
            del town.disks[3]
            for manager in town.up.values():
                await manager.forget_store(3)
        await town.start(3, addresses=old)
        await town.all_hear_each_other()
        await town.all_know(old)


async def test_heartbeats_adopt_the_interval_of_a_forgotten_node_that_returns() -> None:
    old = at(1, 2, 3)
    async with town_of() as town:
        town.configs[3] = MultiRaftConfig(heartbeat_interval=0.02)
        await town.start(1, 2, 3, addresses=old)
        await town.all_hear_each_other()
        peers = town.up[1]._parts.peers
        assert peers.interval == 20
        await town.stop(3)
        await town.up[1].forget_node(3)
        assert peers.interval == 100
        await town.start(3, addresses=old)
        await town.all_hear_each_other()
        assert peers.interval == 20


async def test_a_member_that_is_forgotten_elsewhere_by_mistake_stays() -> None:
    """Node 4 hosts no group, so it cannot know that node 3 is a member of one."""
    everywhere = at(1, 2, 3, 4)
    async with town_of(1, 2, 3, addresses=everywhere) as town:
        await town.all_hear_each_other()
        await town.up[4].remove_group(1)
        await trio.sleep(60)
        await town.up[4].forget_node(3)
        assert 3 not in town.up[4].addresses
        await town.all_know(everywhere)
        await town.all_hear_each_other()


async def test_a_forgotten_node_that_is_still_configured_is_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    old = at(1, 2, 3)
    async with town_of(addresses=old) as town:
        await town.all_hear_each_other()
        await town.stop(3)
        await town.up[1].forget_node(3)
        await town.stop(1)
        await town.start(1, addresses=old)
        assert f"node 3 (forgotten, not {old[3]})" in caplog.text
        assert 3 not in town.up[1].addresses


@pytest.mark.parametrize("node_id", [1, 9, "2", None])
async def test_only_a_peer_can_be_forgotten(node_id: int) -> None:
    async with town_of(addresses=at(1, 2)) as town:
        with pytest.raises(trioraft.ConfigError, match="not a peer"):
            await town.up[1].forget_node(node_id)


# --- one configuration ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("addresses", "text"),
    [
        ({1: "127.0.0.1:1", 2: "0.0.0.0:2"}, r"node 2: '0.0.0.0:2' .* names no host"),
        ({1: "[::]:1"}, "node 1: .* names no host"),
        ({2: "[::ffff:0.0.0.0]:1"}, "names no host"),
        ({2: "*:1"}, "names no host"),
        ({2: "0:1"}, "names no host"),
        ({2: "localhost:7", 3: "LocalHost:07"}, "node 3 at localhost:7, where node 2 is"),
        ({1: "127.0.0.1:7", 3: "127.0.0.1:7"}, "node 3 at 127.0.0.1:7, where node 1 is"),
        ({2: "nowhere"}, "node 2: 'nowhere' is not an address"),
    ],
)
async def test_invalid_addresses_are_rejected_at_startup(
    addresses: dict[int, str], text: str
) -> None:
    with trio.fail_after(10), pytest.raises(trioraft.ConfigError, match=text):
        async with trioraft.open_manager(
            node_id=1,
            cluster_id="c",
            storage=MemoryStorage(),
            transport=TcpTransport(),
            addresses=addresses,
        ):
            pytest.fail("the node has started")


async def test_change_membership_rejects_an_address_for_a_non_member() -> None:
    async with running_cluster() as cluster:
        with trio.fail_after(30):
            node = await cluster.leader()
            before = dict(node.up.addresses)
            with pytest.raises(trioraft.ConfigError, match=r"new members: \[5\]"):
                await node.group().change_membership(voters={1, 2, 3}, addresses={5: "127.0.0.1:9"})
            assert node.up.addresses == before
