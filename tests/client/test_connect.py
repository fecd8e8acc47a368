"""Clients apply each command once, despite lost responses, leader crashes and reconnects."""

from __future__ import annotations

from typing import Any

import pytest
import trio

import trioraft
from tests.support.client.kit import connect
from tests.support.client.tallies import Empty, Tally, replica, running_tallies
from tests.support.manager.cluster import Cluster, eventually
from trioraft import (
    AppliedEntry,
    BusyError,
    CommandFailedError,
    ConfigError,
    GroupNotFoundError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    Replicated,
    Rights,
    TransportError,
    VersionError,
    command,
    query,
)
from trioraft.client import connect_node
from trioraft.group import Waiter, driver_of
from trioraft.manager.service import NodeService
from trioraft.objects import Call, CallCodec
from trioraft.transport import Caller
from trioraft.wire import Ask, RequestKind


async def test_a_client_calls_commands_and_queries() -> None:
    with trio.fail_after(60):
        async with (
            running_tallies() as cluster,
            connect(cluster) as client,
        ):
            tally = client.open(1, Tally)
            with pytest.raises(Empty, match="nothing is left"):
                await tally.take()
            assert await tally.put([1, (2, b"3")]) == 1
            for ask in tally.count, tally.count_anywhere, tally.count_lately:
                assert await ask() == 1
            assert await tally.take() == [1, (2, b"3")]
            with pytest.raises(CommandFailedError, match="KeyError"):
                await tally.fail()
            with pytest.raises(TypeError, match="missing a required argument"):
                await tally.put()  # type: ignore[call-arg]  # on purpose
            assert client.open(1, Tally) is tally
            assert not hasattr(tally, "commands")


async def test_a_client_retries_while_a_restarted_node_opens_its_groups() -> None:
    with trio.fail_after(60):
        async with running_tallies() as cluster, connect(cluster) as client:
            tally = client.open(1, Tally)
            await tally.put(1)
            group, begun = tally._trioraft.group, trio.current_time()
            assert group is not None

            async def attempt() -> str:
                waited = trio.current_time() - begun
                if waited < 5:
                    raise TransportError("away", None, "the node is down")
                if waited < 6:
                    raise GroupNotFoundError("the node has no such group yet")
                return "found"

            assert await group.retry(attempt) == "found"


async def test_each_command_is_applied_once_though_leaders_die() -> None:
    answers: list[int] = []

    async def put(tally: Tally, caller: int) -> None:
        for number in range(30):
            answers.append(await tally.put([caller, number]))
            await trio.sleep(0.1)

    with trio.fail_after(300):
        async with (
            running_tallies() as cluster,
            connect(cluster, 2) as client,
        ):
            tally = client.open(1, Tally)
            async with trio.open_nursery() as nursery:
                for caller in range(10):
                    nursery.start_soon(put, tally, caller)
                for fault in "crash", "cut", "crash":
                    await trio.sleep(1.5)
                    leader = (await cluster.leader()).node_id
                    if fault == "crash":
                        await cluster.crash(leader)
                        await trio.sleep(3)
                        await cluster.start(leader)
                    else:
                        cluster.network.isolate(leader)
                        await trio.sleep(8)
                        cluster.network.heal_all()
            assert sorted(answers) == [*range(1, 301)]
            assert await tally.count() == 300
            kept = replica(cluster, (await cluster.leader()).node_id).commands
            for caller in range(10):
                assert [n for c, n in kept if c == caller] == [*range(30)]


async def test_tail_resumes_after_a_leader_crash() -> None:
    seen: list[Any] = []

    async def follow(client: trioraft.Cluster, after: int, last: int) -> int:
        async for entry in client.tail(1, after=after):
            assert isinstance(entry, AppliedEntry)
            assert entry.index == after + 1
            after = entry.index
            if entry.has_command:
                seen.append(entry.command.arguments["value"])
            if seen and seen[-1] == last:
                return after
        raise AssertionError("the stream has ended")

    with trio.fail_after(120):
        async with (
            running_tallies() as cluster,
            connect(cluster) as client,
        ):
            tally = client.open(1, Tally)
            for value in range(5):
                await tally.put(value)
            after = await follow(client, 0, 4)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(follow, client, after, 9)
                await trio.sleep(1)
                await cluster.crash(leader := (await cluster.leader()).node_id)
                for value in range(5, 10):
                    await tally.put(value)
            assert seen == [*range(10)]
            await cluster.start(leader)


async def test_client_reads_are_monotonic() -> None:
    with trio.fail_after(60):
        async with (
            running_tallies() as cluster,
            connect(cluster) as client,
        ):
            tally, before = client.open(1, Tally), 0
            for value in range(20):
                await tally.put(value)
                now = await tally.count_lately()
                assert now >= before
                before = now
            assert {each.node_id for each in client._pool._connections.values()} == {1, 2, 3}


async def test_errors_name_their_cause() -> None:
    class Other(Replicated):
        @query
        def count(self) -> int: ...

    with trio.fail_after(120):
        async with running_tallies() as cluster:
            async with connect(cluster, patience=5) as client:
                with pytest.raises(ConfigError, match="has a Tally, but was opened"):
                    await client.open(1, Other).count()
                with pytest.raises(GroupNotFoundError, match="no node of the cluster has group 9"):
                    await client.open(9, Tally).put(1)
                for bad, text in (
                    ((1, int), "a Replicated subclass"),
                    ((1.0, Tally), "a non-negative integer"),
                    (("", Tally), "a group name must be"),
                ):
                    with pytest.raises(ConfigError, match=text):
                        client.open(*bad)
                tally = client.open(1, Tally)
                await tally.put(1)
                await cluster.crash(1, 2)
                with pytest.raises(
                    OutcomeUnknownError, match="not responded for .*1 and 2 are unreachable"
                ):
                    await tally.put(2)
                with pytest.raises(
                    NotLeaderError, match="not responded for 5.*1 and 2 are unreachable"
                ):
                    await tally.put(3)
                await cluster.start(1, 2)
                assert await tally.count() >= 1
            await cluster.crash(1, 2, 3)
            with pytest.raises(TransportError, match="no node can be reached: .*5001"):
                async with connect(cluster):
                    pass
            with pytest.raises(ConfigError, match="is empty"):
                async with trioraft.connect([], cluster_id="sim"):
                    pass


async def test_an_unknown_command_is_never_appended() -> None:
    class Newer(Tally):
        @command
        def clear(self) -> None: ...

        @command(version=2)
        def put(self, value: Any, note: str = "") -> int: ...

        @put.version(1)
        def _put_1(self, value: Any) -> int: ...

    Newer.__name__ = "Tally"
    with trio.fail_after(60):
        async with (
            running_tallies() as cluster,
            connect(cluster, patience=3) as client,
        ):
            newer = client.open(1, Newer)
            with pytest.raises(VersionError, match=r"clear\(\) in version 1 is not known"):
                await newer.clear()
            assert await newer.put(1) == 1  # sent as the version in use
            with pytest.raises(VersionError, match="version 1 is in use.* needs version 2"):
                await newer.put(1, "note")
            with pytest.raises(VersionError, match="the code on nodes 1, 2, 3 is older"):
                await newer.upgrade()
            with pytest.raises(VersionError, match="cannot go to version 2"):
                await newer.upgrade(force=True)
            assert await client.open(1, Tally).count() == 1
            assert all(node.group().failure is None for node in cluster.running())


async def test_a_client_detects_an_upgrade() -> None:
    class Newer(Tally):
        @command(version=2)
        def put(self, value: Any, note: str = "") -> int:
            self.commands.append([value, note])
            return len(self.commands)

        @put.version(1)
        def _put_1(self, value: Any) -> int:
            return 0

    with trio.fail_after(60):
        async with (
            running_tallies(Newer) as cluster,
            connect(cluster) as client,
            connect(cluster) as other,
        ):
            newer = client.open(1, Newer)
            assert await newer.put(1) == 0
            assert await other.open(1, Newer).upgrade() == 2
            assert await newer.put(1, "note") == 1  # the client refreshes the version in use


async def test_rights_restrict_commands_queries_and_groups() -> None:
    def allowed(service: NodeService, name: str, kind: RequestKind, group_id: int = 1) -> bool:
        waiter = Waiter()
        payload = b"\x81\x01" if kind is RequestKind.QUERY else put
        group = cluster.nodes[1].up.groups[1].key._replace(group_id=group_id)
        service.ask(Caller("x", name), Ask(1, group, kind, payload), waiter)
        return not isinstance(waiter._error, NotAllowedError)

    put = b"\x01" + bytes(24) + CallCodec().encode(Call("put", 1, {"value": 1}))
    with trio.fail_after(60):
        async with running_tallies() as cluster:
            rights = {
                "writer": Rights({"command"}),
                "reader": Rights({"query"}),
                "elsewhere": Rights({"query", "command"}, groups={2}),
            }
            service = NodeService(cluster.nodes[1].up._operations, rights)
            for name, may_command, may_query in (
                ("writer", True, False),
                ("reader", False, True),
                ("elsewhere", False, False),
                ("stranger", False, False),
            ):
                assert allowed(service, name, RequestKind.SESSION) is may_command, name
                assert allowed(service, name, RequestKind.QUERY) is may_query, name
            for name in rights:
                assert (await service.call(Caller("x", name), "nodes", (), None)).keys() == {
                    1,
                    2,
                    3,
                }


async def test_a_client_cannot_send_member_only_requests() -> None:
    with trio.fail_after(60):
        async with (
            running_tallies() as cluster,
            connect_node("node-1:1", cluster_id="sim", network=cluster.network) as connection,
        ):
            key = cluster.nodes[1].group().key
            for kind in {*RequestKind} - {RequestKind.SESSION, RequestKind.QUERY}:
                waiter = Waiter()
                await connection.ask(key, kind, b"", waiter)
                with pytest.raises(ConfigError, match="a client cannot send a group a"):
                    await waiter.wait()


async def test_calls_beyond_calls_max_are_rejected() -> None:
    with trio.fail_after(60):
        async with (
            running_tallies() as cluster,
            connect(cluster, calls_max=3) as client,
        ):
            tally = client.open(1, Tally)
            await tally.put(0)
            cluster.network.set_delay(2, source=0)
            async with trio.open_nursery() as nursery:
                for value in range(3):
                    nursery.start_soon(tally.put, value)
                await trio.sleep(0.1)
                with pytest.raises(BusyError, match="which is the calls_max limit"):
                    await tally.put(9)
            assert await tally.count() == 4


async def test_disconnecting_closes_the_clients_session() -> None:
    def sessions(cluster: Cluster) -> int:
        return len(driver_of(cluster.nodes[1].group()).applier.runner.sessions._sessions)

    with trio.fail_after(60):
        async with running_tallies() as cluster:
            async with connect(cluster) as client:
                await client.open(1, Tally).put(1)
                await eventually(lambda: sessions(cluster) == 1)
            await eventually(lambda: sessions(cluster) == 0)
