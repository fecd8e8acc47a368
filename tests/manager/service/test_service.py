"""The methods that clients can call on a node, and their access control."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing

from tests.support.manager.cluster import Cluster, propose_until_done, running_cluster
from tests.support.manager.groups import Nothing
from trioraft import (
    ChangeRefusedError,
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    Rights,
    RpcServer,
    RpcServerConfig,
    TransferRefusedError,
)
from trioraft.client import Connection, connect_node
from trioraft.manager._operations import Operations
from trioraft.manager.service import NodeService
from trioraft.manager.service._methods import METHODS
from trioraft.transport import Caller

Connect = Callable[[Cluster, int], AbstractAsyncContextManager[Connection]]


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Connect:
    """Returns a function that connects to a node of a cluster in memory."""

    @asynccontextmanager
    async def connect_to(cluster: Cluster, node_id: int) -> AsyncIterator[Connection]:
        async with trio.open_nursery() as nursery:

            async def open_stream(*_: object) -> trio.abc.Stream:
                await trio.lowlevel.checkpoint()
                ours, theirs = trio.testing.memory_stream_pair()
                server = RpcServer(RpcServerConfig(), cluster.nodes[node_id].up)
                nursery.start_soon(server.serve_stream, theirs, "127.0.0.1:1")
                return ours

            monkeypatch.setattr("trioraft.client._connection._open_stream", open_stream)
            async with connect_node("127.0.0.1:1") as connection:
                yield connection
            nursery.cancel_scope.cancel()

    return connect_to


async def test_a_node_reports_its_status_and_groups(connect: Connect) -> None:
    with trio.fail_after(60):
        async with running_cluster(groups=30) as cluster:
            for group_id in cluster.group_ids:
                await cluster.leader(group_id)
            await trio.sleep(1)  # let all followers learn their leaders
            async with connect(cluster, 2) as connection:
                status = await connection.call("status")
                assert (status["node"]["id"], status["is_well"]) == (2, True)
                rows = await connection.call("groups", False, 10, 5)
                assert [row["group"] for row in rows] == [11, 12, 13, 14, 15]
                assert await connection.call("groups", True) == []
                group = await connection.call("group", 7)
                assert [member["node"] for member in group["members"]] == [1, 2, 3]


async def test_a_follower_forwards_admin_requests_to_the_leader(connect: Connect) -> None:
    with trio.fail_after(120):
        async with running_cluster(nodes=4, members=(1, 2, 3)) as cluster:
            leader = (await cluster.leader()).node_id
            follower, other = sorted({1, 2, 3} - {leader})
            await propose_until_done(lambda: cluster.nodes[follower].group().propose("x"))
            await cluster.join(4)
            async with connect(cluster, follower) as connection:
                assert await connection.call("transfer", 1, other) == other
                with pytest.raises(TransferRefusedError) as refused:
                    await connection.call("transfer", 1, 4)
                assert refused.value.kind == "no_voter"
                members = await connection.call("change-members", 1, [follower, other, 4], None)
                status = cluster.nodes[other].group().status()
                assert members == {
                    "voters": sorted(status.voters),
                    "learners": [],
                    "configuration": status.configuration_index,
                }
                assert status.voters == {follower, other, 4}
                members = await connection.call("change-members", 1, [follower, other], [4])
                assert (members["voters"], members["learners"]) == (sorted([follower, other]), [4])
                members = await connection.call("change-members", 1, None, None)
                assert (members["voters"], members["learners"]) == (sorted([follower, other]), [4])
                with pytest.raises(ChangeRefusedError) as unknown:
                    await connection.call("change-members", 1, [follower, other, 9], None)
                assert unknown.value.kind == "unknown_node"
                applied = cluster.nodes[follower].group().status().applied_index
                assert (await connection.call("snapshot", 1))[0] >= applied


async def test_bad_requests_raise_descriptive_errors(connect: Connect) -> None:
    with trio.fail_after(60):
        async with running_cluster(groups=12) as cluster, connect(cluster, 1) as connection:
            for method in "group", "transfer":
                with pytest.raises(
                    GroupNotFoundError, match="99 is not on node 1: run `trioraft gr"
                ):
                    await connection.call(method, 99)
            for method, *arguments in (
                ("group",),
                ("group", 1, 2),
                ("group", [1]),
                ("groups", False, -1, 100_000),
                ("groups", False, "x"),
                ("change-members", 1, ["a"], []),
                ("change-members", 1, 5, []),
                ("change-members", 1, [1], [], ["here"]),
                ("transfer", 1, "me"),
                ("forget-node", [2]),
                ("forget-store", "2"),
                ("forget-store", 2),
                ("fly",),
            ):
                with pytest.raises(ConfigError):
                    await connection.call(method, *arguments)
            with pytest.raises(ConfigError, match="'status' must be called with Connection.call"):
                async with connection.stream("status") as parts:
                    await parts.__anext__()
            assert (await connection.call("group", 1))["group"] == 1


async def ask(clients: dict[str, Rights], name: str | None, method: str, *arguments: Any) -> Any:
    service = NodeService(Operations(Nothing(), None), clients)  # type: ignore[arg-type]  # only its id is read
    return await service.call(Caller("127.0.0.1:1", name), method, arguments, None)


OPERATOR = {"ops": Rights({"read", "operate"}), "shop": Rights({"read"}, groups={7})}


@pytest.mark.parametrize(
    "name, method, group_id, reason",
    [
        ("new", "transfer", 7, "client 'new' has no right to operate on node 1, which 'transfer'"),
        ("new", "snapshot", 7, "right to operate"),
        ("new", "keep-state", 7, "right to operate"),
        ("ops", "adopt-state", 7, "only a node"),
        ("shop", "group", 8, "client 'shop' may only access these groups on node 1: 7"),
        ("shop", "group", [7], "may only access these groups"),
        ("shop", "status", None, "may only access these groups"),
        ("shop", "transfer", 7, "right to operate"),
        ("gone", "status", None, "right to read"),
        ("gone", "group", 7, "right to read"),
    ],
)
async def test_a_client_without_the_right_is_rejected(
    name: str, method: str, group_id: Any, reason: str
) -> None:
    arguments = () if group_id is None else (group_id,)
    with pytest.raises(NotAllowedError, match=reason):
        await ask(OPERATOR | {"gone": Rights(())}, name, method, *arguments)


@pytest.mark.parametrize(
    "name, method", [(None, "transfer"), ("ops", "transfer"), ("shop", "group"), ("new", "group")]
)
async def test_a_client_with_the_right_is_accepted(name: str | None, method: str) -> None:
    with pytest.raises(AttributeError):  # the call reached the stub
        await ask(OPERATOR, name, method, 7)


def test_each_method_requires_a_valid_right() -> None:
    for method in METHODS.values():
        Rights({method.right} if method.right else ())


@pytest.mark.parametrize(
    "arguments",
    [{"may": {"write"}}, {"may": 5}, {"groups": 7}, {"groups": {7.0}}, {"groups": "jobs"}],
    ids=repr,
)
def test_invalid_rights_are_rejected(arguments: Any) -> None:
    with pytest.raises(ConfigError):
        Rights(**arguments)
