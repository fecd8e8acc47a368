"""A node answers lease and stale reads without a task, with the same results and errors."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

import trioraft
from tests.support.client.kit import Till, connect
from tests.support.manager.cluster import Cluster, SimNode, running_cluster
from trioraft import BusyError, GroupConfig, NotAllowedError, RaftError, Rights
from trioraft.group import Postponed
from trioraft.group._queries import QueryRunner
from trioraft.group._requests import Requests
from trioraft.manager.service import NodeService
from trioraft.transport import Caller
from trioraft.transport._calls import InboundCalls

ANYONE = Caller("test", None)
SHARE = ["share", {"among": 2}]


class Pot(Till):
    @trioraft.query(level="lease")
    def share(self, among: int) -> int:
        return self.total // among

    @trioraft.query(level="stale")
    def estimate(self) -> int:
        return self.total


@asynccontextmanager
async def leased() -> AsyncIterator[tuple[Cluster, SimNode, Any]]:
    """Yield a cluster, its leader, which holds a lease, and a client's proxy."""
    config = GroupConfig(lease_reads=True)
    with trio.fail_after(60):
        async with (
            running_cluster(machine=Pot, group_config=config) as cluster,
            connect(cluster) as client,
        ):
            pot = client.open(1, Pot)
            await pot.add(6)
            await trio.sleep(2)  # all replicas apply it, and any lease expires
            assert await pot.share(1) == 6
            yield cluster, await cluster.leader(), pot


async def test_lease_and_stale_reads_need_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    async with leased() as (_, _, pot):
        methods, execute = [], InboundCalls._execute

        async def record(calls: InboundCalls, request: Any, in_flight: Any) -> None:
            methods.append(request.method)
            await execute(calls, request, in_flight)

        monkeypatch.setattr(InboundCalls, "_execute", record)
        assert await pot.estimate() == 6
        await pot.add(2)
        assert await pot.share(2) == 4
        with pytest.raises(trioraft.QueryFailedError, match="ZeroDivisionError"):
            await pot.share(0)
        assert "read" not in methods


async def test_results_rights_and_errors_are_those_of_a_task(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clients = {
        "reader": Rights({"query"}),
        "writer": Rights({"command"}),
        "other": Rights({"query"}, groups={2}),
    }
    async with leased() as (_, leader, _):
        service = NodeService(leader.up._operations, clients)
        unknown = [1, ["missing", {}], "lease"]  # its error is encoded in the result
        for arguments in ([1, SHARE, "lease"], [1, SHARE, "stale", 1], unknown):
            reader = Caller("test", "reader")
            expected = await service.call(reader, "read", arguments, None)
            assert service.call_now(reader, "read", arguments) == expected
        for caller, question, kind in [
            (Caller("test", "writer"), SHARE, NotAllowedError),
            (Caller("test", "other"), SHARE, NotAllowedError),
            (Caller("test", None, 9), SHARE, RaftError),
            (ANYONE, 7, RaftError),
        ]:
            with pytest.raises(kind) as slow:
                await service.call(caller, "read", [1, question, "lease"], None)
            with pytest.raises(slow.type) as fast:
                service.call_now(caller, "read", [1, question, "lease"])
            assert str(fast.value) == str(slow.value)

        def fenced(_fence: object) -> None:
            raise BusyError("fenced")

        monkeypatch.setattr(type(leader.up._operations.parts.fence), "check", fenced)
        with pytest.raises(BusyError, match="fenced"):
            service.call_now(ANYONE, "read", [1, SHARE, "lease"])


async def test_other_reads_are_left_to_a_task() -> None:
    async with leased() as (cluster, leader, _):
        service = NodeService(leader.up._operations, {})
        for arguments in (
            [1, SHARE],
            *([group_id, SHARE, "lease"] for group_id in (2, True, [])),
            *([1, SHARE, level] for level in ("linearizable", "follower", [])),
            *([1, SHARE, "stale", after] for after in (1000, -1, "1")),
        ):
            assert service.call_now(ANYONE, "read", arguments) is None, arguments
        cluster.network.isolate(leader.up.node_id)
        await trio.sleep(cluster.config.election_timeout)
        assert service.call_now(ANYONE, "read", [1, SHARE, "lease"]) is None


@pytest.mark.parametrize("event", ["lease expires", "long walk"])
async def test_a_read_that_cannot_finish_at_once_is_repeated(
    monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    original = QueryRunner.answer

    def answer(_runner: QueryRunner, _query: Any) -> Any:
        monkeypatch.setattr(QueryRunner, "answer", original)
        if event == "long walk":
            raise Postponed
        monkeypatch.setattr(Requests, "_holds_lease", False)
        return b"outdated"

    async with leased() as (_, _, pot):
        monkeypatch.setattr(QueryRunner, "answer", answer)
        assert await pot.share(2) == 3
