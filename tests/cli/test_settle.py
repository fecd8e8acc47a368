"""``trioraft in-doubt`` and ``trioraft settle``, after a forced recovery rolls a group back."""

import shutil
import socket
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager

import pytest
import trio

import trioraft
from tests.support.cli.kit import run
from tests.support.manager.cluster import Cluster, address_of
from tests.support.manager.groups import Nothing
from tests.support.plugins.crashes import crash_at_stop
from trioraft import command, step
from trioraft.cli._connect import Nodes
from trioraft.cli._doubts import ExchangeInspector, Member, Transaction
from trioraft.cli._settle import _transaction_objection
from trioraft.client import connect_node
from trioraft.group import driver_of
from trioraft.manager._operations import Operations
from trioraft.manager.courier._sending import Sender
from trioraft.manager.service import NodeService
from trioraft.manager.service._methods import METHODS
from trioraft.transport import Caller
from trioraft.wire import decode_value

FAST = trioraft.MultiRaftConfig(heartbeat_interval=0.05, election_timeout=0.3)


class Account(trioraft.Replicated):
    def __init__(self):
        self.entries = []

    @command
    def add(self, entry: str) -> None:
        self.entries.append(entry)

    @command
    def pay(self, to: int, entry: str) -> None:
        self.context.send(to, Account.add, entry).on_error(Account.refund, entry)

    @command
    def refund(self, entry: str) -> None:
        self.entries.append(f"{entry}: {self.context.failure.class_name}")


async def until(condition):
    while not condition():
        await trio.sleep(0.01)


@asynccontextmanager
async def open_node(node_id, storage, network, addresses, groups, **options):
    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="bank",
        storage=storage,
        transport=trioraft.MemoryTransport(network),
        addresses=addresses,
        config=FAST,
        **options,
    ) as manager:
        crash_at_stop(manager)
        for group_id in groups:
            await manager.add_group(
                group_id, Account(), members={1, 2, 3} if group_id == 1 else {1}
            )
        yield manager


def storage_in(home):
    return trioraft.WalStorage(trioraft.StorageConfig(base_dir=home))


def is_quiet(*groups):
    return all(not (each.status().pending or {}).get("messages") for each in groups)


async def lose_the_latest_entries(home, addresses, patch):
    """Groups 2 and 3 are on node 1. Its replica of group 1 misses three messages and a transaction,
    whose decision reaches only group 2.
    """
    network, send = trioraft.MemoryNetwork(), Sender._send

    async def withhold_decision(self, cursor, channel, batch):
        if channel.target == 3 and decode_value(batch[-1].payload)[0] == "decide":
            await trio.sleep_forever()
        await send(self, cursor, channel, batch)

    async with AsyncExitStack() as stack:
        for node_id in (2, 3):
            node = open_node(node_id, trioraft.MemoryStorage(), network, addresses, [1])
            other = await stack.enter_async_context(node)
        one = other.get_group(1).machine
        async with open_node(1, storage_in(home), network, addresses, [1, 2, 3]) as manager:
            await one.pay(2, "kept")
            await until(
                lambda: is_quiet(other.get_group(1)) and manager.get_group(2).machine.entries
            )
            await manager.get_group(1).read_barrier()
        async with open_node(1, storage_in(home), network, addresses, [2, 3]) as manager:
            two, three = manager.get_group(2), manager.get_group(3)
            await one.pay(2, "forgotten")
            await two.machine.pay(1, "lost")
            await until(lambda: len(two.machine.entries) == 2 and is_quiet(two))
            patch.setattr(Sender, "_send", withhold_decision)
            await other.atomically(*(step(other.open(id, Account).add, "all") for id in (1, 2, 3)))
            await until(lambda: "all" in two.machine.entries and is_quiet(two, three))


@pytest.fixture(scope="module")
def addresses():
    """Addresses at which nothing listens, because the command probes them."""
    with ExitStack() as stack:
        sockets = {node_id: stack.enter_context(socket.socket()) for node_id in (1, 2, 3)}
        for each in sockets.values():
            each.bind(("127.0.0.1", 0))
        yield {id: f"127.0.0.1:{each.getsockname()[1]}" for id, each in sockets.items()}


@pytest.fixture(scope="module")
def recovered(tmp_path_factory, addresses):
    home = tmp_path_factory.mktemp("survivor")

    async def live(patch):
        with trio.fail_after(40):
            await lose_the_latest_entries(home, addresses, patch)

    with pytest.MonkeyPatch.context() as patch:
        trio.run(live, patch)
    ran = run("recover", home, "--as-only-voter", "--yes", "--group", "1")
    assert ran.code == 0, ran
    return home


@asynccontextmanager
async def open_survivor(recovered, tmp_path, addresses, groups=(1, 2, 3)):
    """Yield the recovered node, and a function that runs a command against it."""
    storage = storage_in(shutil.copytree(recovered, tmp_path / "copy"))
    server, network = trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"), trioraft.MemoryNetwork()
    with trio.fail_after(40):
        async with open_node(1, storage, network, {1: addresses[1]}, groups, server=server) as node:
            for group_id in groups:
                await node.get_group(group_id).wait_leader()
                await driver_of(node.get_group(group_id)).retries.catch_up()

            async def cli(*words):
                return await trio.to_thread.run_sync(run, *words, "--node", *node.bound_addresses)

            yield node, cli


def channel_of(document, source, target):
    [found] = (
        each
        for each in document["channels"]
        if (each["group"], each["target"], each["is_internal"]) == (source, target, False)
    )
    return found


@pytest.mark.real
async def test_a_lock_is_settled_as_another_group_has_decided(recovered, tmp_path, addresses):
    async with open_survivor(recovered, tmp_path, addresses) as (node, cli):
        ran = await cli("in-doubt")
        id = ran.out.split()[1]
        assert (ran.code, ran.out.splitlines()[:4]) == (
            1,
            [
                f"transaction {id}",
                "  group 1, the coordinator, has no record of it",
                "  group 2 has committed",
                "  group 3 is locked, and waits for the decision",
            ],
        )
        assert f"{id}, which waits for the decision of group 1" in (await cli("explain", "3")).out
        ran = await cli("settle", id, "abort", "--yes")
        assert (ran.code, "group 2 committed it" in ran.err) == (1, True)
        ran = await cli("settle", id, "commit")
        assert (ran.code, "coordinator's own steps may be lost" in ran.err) == (1, True)
        assert node.get_group(3).machine.entries == []
        ran = await cli("settle", id, "commit", "--yes", "--json")
        assert (ran.code, ran.document["groups"]) == (0, [3])
        assert node.get_group(3).machine.entries == ["all"]
        assert (await cli("settle", id, "commit", "--yes")).code == 2


@pytest.mark.real
async def test_channels_are_resent_or_failed(recovered, tmp_path, addresses):
    async with open_survivor(recovered, tmp_path, addresses) as (node, cli):
        one, two = node.get_group(1), node.get_group(2)
        document = (await cli("in-doubt", "--json")).document
        forward, back = channel_of(document, 1, 2), channel_of(document, 2, 1)
        assert (forward["sent"], forward["accepted"], forward["is_stopped"]) == (1, 2, True)
        assert (back["confirmed"], back["accepted"], back["is_stopped"]) == (1, 0, True)

        await one.machine.pay(2, "given up")
        await two.machine.pay(1, "resent")
        await until(lambda: one.status().warnings and two.status().warnings)
        assert "the channel to group 1 has stopped" in (await cli("explain", "2")).out
        assert "2 groups cannot deliver messages" in (await cli("status")).out
        ran = await cli("settle", back["id"], "resend", "--yes")
        assert "group 1 has lost 1 message that it had confirmed" in ran.out
        assert "The target has applied none of them" in ran.out
        ran = await cli("settle", forward["id"], "fail", "--yes")
        assert "Up to 1 may have been applied" in ran.out
        await until(lambda: len(one.machine.entries) == 2)
        assert one.machine.entries == ["resent", "given up: OutcomeUnknownError"]
        assert (await cli("settle", back["id"], "resend", "--yes")).code == 2

        document = (await cli("in-doubt", "--json")).document
        for each in document["channels"]:
            assert (await cli("settle", each["id"], "resend", "--yes")).code == 0
        [each] = document["transactions"]
        assert (await cli("settle", each["id"], "abort", "--yes", "--force")).code == 0
        for node_id in (2, 3):
            await node.forget_node(node_id, force=True)
        assert (await cli("in-doubt"))[:2] == (0, "nothing is in doubt\n")
        await node.atomically(*(step(node.open(id, Account).add, "new") for id in (1, 2, 3)))
        await node.get_group(3).machine.add("last")
        assert node.get_group(3).machine.entries == ["new", "last"]


@pytest.mark.real
async def test_an_unavailable_coordinator_and_an_older_node(
    recovered, tmp_path, addresses, monkeypatch
):
    async with open_survivor(recovered, tmp_path, addresses, groups=[3]) as (_, cli):
        document = (await cli("in-doubt", "--json")).document
        assert [each["group"] for each in document["unread"]] == [1, 2]
        [found] = document["transactions"]
        assert found["coordinator"]["state"] == "unavailable"
        assert (await cli("settle", found["id"], "abort", "--yes")).code == 1
        monkeypatch.delitem(METHODS, "pending-groups")
        document = (await cli("in-doubt", "--json")).document
        assert document["transactions"] == []
        assert 1 not in [each["node"] for each in document["missed"]]


@pytest.mark.real
async def test_a_coordinator_that_is_not_open_is_not_absent(recovered, tmp_path, addresses):
    async with open_survivor(recovered, tmp_path, addresses, groups=[3]) as (node, cli):
        for node_id in (2, 3):
            await node.forget_node(node_id, force=True)
        document = (await cli("in-doubt", "--json")).document
        [found] = document["transactions"]
        assert (document["missed"], found["coordinator"]["state"]) == ([], "unavailable")
        assert (await cli("settle", found["id"], "abort", "--yes")).code == 1


async def test_ordinary_traffic_is_not_in_doubt():
    def placement(_):
        return trioraft.PlacementConfig(objects=[Account], directory=[1, 2, 3])

    async def trade(ada, bob):
        while True:
            await manager.atomically(step(ada.add, "x"), step(bob.pay, "ada", "y"))

    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        cluster = Cluster(nursery, groups=0, placement=placement)
        await cluster.start()
        manager, addresses = cluster.nodes[1].up, {id: address_of(id) for id in cluster.nodes}
        for name in ("ada", "bob"):
            await manager.create_group(name, Account, replicas=3)
        ada, bob = (manager.open(name, Account) for name in ("ada", "bob"))
        nursery.start_soon(trade, ada, bob)
        opened = {
            id: await stack.enter_async_context(
                connect_node(address, cluster_id="sim", network=cluster.network)
            )
            for id, address in addresses.items()
        }
        nodes, locks = Nodes(opened[1], None, nursery), []
        nodes.addresses = addresses
        nodes._opened.update(opened)
        for _ in range(8):
            survey = ExchangeInspector(nodes, 5)
            await survey.begin()
            assert (await survey.transactions(), await survey.channels()) == ([], [])
            assert (survey.missed, survey.unread) == ({}, {})
            found = (row["lock"] for row in survey._rows.values() if row["lock"])
            locks += [lock["name"] for lock in found if lock["waits_for"] == "decision"]
            await trio.sleep(0.007)
        nursery.cancel_scope.cancel()
    assert {*locks} == {"ada"}


@pytest.mark.parametrize("call", [("settle", 3, 1, True), ("close-channel", 3, "u#1", "", True)])
async def test_a_change_needs_the_right_to_operate(call):
    service = NodeService(Operations(Nothing(), None), {})
    with pytest.raises(trioraft.NotAllowedError, match="no right to operate"):
        await service.call(Caller("here", "reader"), call[0], call[1:], None)


@pytest.mark.parametrize(
    "coordinator, other, allowed",
    [
        ("undecided", "locked", []),
        ("unavailable", "locked", []),
        ("unavailable", "committed", ["commit"]),
        ("unknown", "locked", ["commit", "abort"]),
        ("absent", "aborted", ["abort"]),
        ("committed", "locked", ["commit"]),
        ("aborted", "committed", []),
    ],
)
def test_which_choices_need_no_force(coordinator, other, allowed):
    members = [Member(2, None, other), Member(3, None, "locked")]
    found = Transaction("1", Member(1, None, coordinator), members)
    actions = [each for each in ("commit", "abort") if not _transaction_objection(found, each)]
    assert actions == allowed
