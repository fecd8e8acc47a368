"""A node's store id is pinned on first contact, until an operator forgets it."""

from __future__ import annotations

import errno

import pytest
import trio
import trio.testing

import trioraft
from tests.support.manager.cluster import Cluster, eventually, running_cluster
from tests.support.manager.faults import replace_disk, sees
from trioraft._types import GroupKey
from trioraft.group import Driver, Token
from trioraft.storage import DiskCall
from trioraft.wire import NO_GROUP, Envelope, Forward, NodeAddress


async def test_a_replaced_disk_is_let_in_once_the_old_one_is_forgotten() -> None:
    async with running_cluster(groups=0) as cluster:
        with trio.fail_after(200):
            await eventually(lambda: sees(cluster, 1, 2, 3))
            await cluster.stop(3, crash=True)
            await cluster.start(3)  # its second incarnation; a new disk restarts the count
            await eventually(
                lambda: all(cluster.nodes[i].up.status().peers[3].incarnation == 2 for i in (1, 2))
            )
            old_disk = await replace_disk(cluster, 3)
            await cluster.start(3)
            await trio.sleep(10)
            assert not sees(cluster, 1, 3)
            refusals = cluster.nodes[1].events.of(trioraft.PeerRefused)
            assert {refusal.reason.partition(":")[0] for refusal in refusals} == {"wrong-store"}
            for node_id in (1, 2):
                await cluster.nodes[node_id].up.forget_store(3)
            await eventually(
                lambda: sees(cluster, 1, 3) and sees(cluster, 2, 3) and sees(cluster, 3, 1, 2)
            )

            # The new store id is pinned in turn, so the old disk is now rejected.
            await cluster.crash(1, 3)
            cluster.nodes[3].disk = old_disk
            await cluster.start(1, 3)
            await trio.sleep(10)
            assert not sees(cluster, 1, 3)
            refusals = cluster.nodes[1].events.of(trioraft.PeerRefused)
            assert any(
                refusal.reason.startswith("wrong-store") and "forget_store" in refusal.reason
                for refusal in refusals
            )


async def test_callers_on_a_node_with_a_new_disk_get_the_rejection_reason() -> None:
    """The peers are up, so "unreachable" alone would point the operator at the wrong nodes."""
    async with running_cluster() as cluster:
        await eventually(lambda: sees(cluster, 1, 2, 3) and sees(cluster, 2, 3))
        await replace_disk(cluster, 3)
        await cluster.start(3)
        await trio.sleep(5)
        with pytest.raises(trioraft.NotLeaderError, match="are unreachable.*node 1 .*wrong-store"):
            await cluster.nodes[3].group().propose("x")


async def test_forgetting_a_store_that_is_still_there_costs_a_new_connection() -> None:
    async with running_cluster(groups=0) as cluster:
        with trio.fail_after(100):
            await eventually(lambda: sees(cluster, 1, 2, 3))
            await cluster.nodes[1].up.forget_store(3)
            assert not sees(cluster, 1, 3)
            await eventually(lambda: sees(cluster, 1, 3) and sees(cluster, 3, 1), seconds=3)
            assert (
                cluster.nodes[1].up._parts.storage.peers[3].store_id
                == cluster.nodes[3].up.identity.store_id
            )


@pytest.mark.parametrize("is_open", [True, False])
async def test_the_store_of_a_member_is_not_forgotten(is_open: bool) -> None:
    async with running_cluster(groups=12, lazy=True) as cluster:
        with trio.fail_after(100):
            if not is_open:
                for node_id in cluster.node_ids:
                    await cluster.stop(node_id, crash=True)
                await cluster.start(1)
                assert not cluster.nodes[1].up.groups
            manager = cluster.nodes[1].up
            with pytest.raises(
                trioraft.ConfigError, match=r"12 groups on node 1: 1, 2, .*10, \.\.\."
            ):
                await manager.forget_store(3)
            assert manager._parts.storage.peers[3].store_id is not None


@pytest.mark.parametrize("node_id", [1, 9, "2", None])
async def test_only_the_store_of_a_peer_can_be_forgotten(node_id: int) -> None:
    async with running_cluster(groups=0) as cluster:
        with trio.fail_after(100):
            with pytest.raises(trioraft.ConfigError, match="not a peer"):
                await cluster.nodes[1].up.forget_store(node_id)


async def test_a_store_that_cannot_be_forgotten_stays_known() -> None:
    async def fail(call: DiskCall) -> None:
        if "node.toml" in call.path:
            raise OSError(errno.EIO, "broken")

    async with running_cluster(groups=0) as cluster:
        with trio.fail_after(100):
            await eventually(lambda: sees(cluster, 1, 2, 3))
            cluster.nodes[1].disk.hook = fail
            with pytest.raises(trioraft.StorageError):
                await cluster.nodes[1].up.forget_store(3)
            await trio.sleep(5)
            assert sees(cluster, 1, 3)
            cluster.nodes[1].disk.hook = None
            await replace_disk(cluster, 3)
            await cluster.start(3)
            await trio.sleep(5)
            assert not sees(cluster, 1, 3)


async def test_a_store_can_be_forgotten_before_its_id_is_persisted() -> None:
    """The disk is replaced before its store id was persisted. The pending write must be dropped."""

    async def fail(call: DiskCall) -> None:
        if "node.toml" in call.path:
            raise OSError(errno.EIO, "broken")

    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, groups=0, nodes=2)
        with trio.fail_after(100):
            await cluster.start(1)
            cluster.nodes[1].disk.hook = fail
            await cluster.start(2)
            await trio.sleep(3)
            await replace_disk(cluster, 2)
            cluster.nodes[1].disk.hook = None
            await cluster.nodes[1].up.forget_store(2)
            await cluster.start(2)
            await eventually(lambda: sees(cluster, 1, 2) and sees(cluster, 2, 1))
            await trio.sleep(5)
            assert (
                cluster.nodes[1].up._parts.storage.peers[2].store_id
                == cluster.nodes[2].up.identity.store_id
            )
            nursery.cancel_scope.cancel()


async def test_requests_of_a_replaced_node_count_anew() -> None:
    async with running_cluster(groups=0) as cluster:
        with trio.fail_after(100):
            await eventually(lambda: sees(cluster, 1, 2, 3))
            manager = cluster.nodes[1].up
            request = Envelope(GroupKey(5), Forward(7, 1, b""))
            manager.receiver.messages(3, [request])
            manager.receiver.messages(3, [request])
            assert manager.counters.messages_duplicate == 1
            await manager.forget_store(3)
            await eventually(lambda: sees(cluster, 1, 3))
            manager.receiver.messages(3, [Envelope(GroupKey(5), Forward(1, 1, b""))])
            assert manager.counters.messages_duplicate == 1


async def test_a_response_for_the_old_store_is_not_sent_to_the_new_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A new disk numbers incarnations and requests from 1 again, so a late response would be
    matched with the wrong request.
    """
    async with running_cluster(nodes=2, members={1}) as cluster:
        with trio.fail_after(100):
            await eventually(lambda: sees(cluster, 1, 2))
            manager, tokens = (await cluster.leader()).up, list[Token]()
            monkeypatch.setattr(
                Driver,
                "submit",
                lambda self, kind, payload, token, forwarded: tokens.append(token),
            )
            manager.receiver.messages(
                2, [Envelope(GroupKey(1), Forward(1, number, b"")) for number in (1, 2)]
            )
            tokens[0].succeed("before")
            await manager.forget_store(2)
            await eventually(lambda: sees(cluster, 1, 2))
            manager.receiver.messages(2, [Envelope(GroupKey(1), Forward(1, 1, b""))])
            before = manager.counters.messages_out
            tokens[1].succeed("late")
            assert manager.counters.messages_out == before
            tokens[2].succeed("of the next one")
            assert manager.counters.messages_out == before + 1


async def test_messages_are_ignored_until_the_new_store_connects() -> None:
    """A connection from the old store may still be open."""
    async with running_cluster(groups=0) as cluster:
        with trio.fail_after(100):
            await eventually(lambda: sees(cluster, 1, 2, 3))
            await cluster.stop(3, crash=True)
            manager = cluster.nodes[1].up
            await manager.forget_store(3)
            before = manager.counters.messages_in
            manager.receiver.messages(3, [Envelope(GroupKey(5), Forward(7, 1, b""))])
            assert manager.counters.messages_in == before
            # Address announcements are the exception, since they do not depend on a store.
            manager.receiver.messages(3, [Envelope(NO_GROUP, NodeAddress(9, 1, "127.0.0.1:5009"))])
            await eventually(lambda: manager.addresses.get(9) == "127.0.0.1:5009")
