"""Clients with re-created groups, partitioned members and invalid requests."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

from tests.support.client.kit import connect
from tests.support.client.tallies import Tally, replica, running_tallies
from tests.support.manager.cluster import Cluster
from trioraft import (
    AppliedEntry,
    ConfigError,
    EntryId,
    GroupNotFoundError,
    NotAllowedError,
    NotLeaderError,
    OutcomeUnknownError,
    Reset,
    TransportError,
    VersionError,
)
from trioraft.client import connect_node
from trioraft.group import Waiter, driver_of, encode_open
from trioraft.wire import RequestKind


async def begin_anew(cluster: Cluster) -> None:
    """Remove the group from all nodes, and re-create it with a new incarnation."""
    for node in cluster.running():
        await node.up.remove_group(1, force=True)
    for node in cluster.running():
        await node.up.add_group(1, members=cluster.members, incarnation=2)


async def test_an_old_client_starts_afresh_in_a_recreated_group() -> None:
    with trio.fail_after(120):
        async with running_tallies() as cluster, connect(cluster) as former:
            old = former.open(1, Tally)
            for value in range(20):
                await old.put(value)
            await old.count_lately()
            shown, tail = await old.wait_change(0), former.tail(1)
            for number in range(1, shown + 1):
                assert (await anext(tail)).index == number  # type: ignore[union-attr]  # no reset
            await begin_anew(cluster)
            async with connect(cluster) as latter:
                new = latter.open(1, Tally)
                answers = [await new.put("new") for _ in range(20)]
                answers.append(await old.put("old"))
                answers += [await new.put("new") for _ in range(5)]
                assert answers == [*range(1, 27)]
                assert await old.count() == 26
                assert await old.count_lately() == 26
                kept = replica(cluster, (await cluster.leader()).node_id).commands
                assert len(kept) == 26

                assert await anext(tail) == Reset(EntryId(0, 0))
                assert (await anext(tail)).index == 1  # type: ignore[union-attr]  # as above


async def test_wait_change_detects_a_recreated_group() -> None:
    with trio.fail_after(120):
        async with running_tallies() as cluster, connect(cluster) as client:
            tally = client.open(1, Tally)
            for value in range(20):
                await tally.put(value)
            shown = await tally.wait_change(0)
            await begin_anew(cluster)
            assert await tally.wait_change(shown) < shown


async def test_a_partitioned_member_does_not_stall_clients() -> None:
    with trio.fail_after(120):
        async with running_tallies() as cluster, connect(cluster) as client:
            tally = client.open(1, Tally)
            await tally.put(0)
            for _ in range(3):
                await tally.count_lately()
            leader = (await cluster.leader()).node_id
            follower, other = {1, 2, 3} - {leader}
            for node_id in leader, other:
                cluster.network.cut(follower, node_id)
            await tally.put(1)
            tail = client.tail(1)
            seen: list[Any] = []
            while len(seen) < 2:
                entry = await anext(tail)
                if isinstance(entry, AppliedEntry) and entry.has_command:
                    seen.append(entry.command.arguments["value"])
            for value in range(2, 5):
                await tally.put(value)
                with trio.fail_after(15):
                    while seen[-1] != value:
                        entry = await anext(tail)
                        if isinstance(entry, AppliedEntry) and entry.has_command:
                            seen.append(entry.command.arguments["value"])
                            seen_index = entry.index - 1
                with trio.fail_after(30):
                    await tally.wait_change(seen_index)
                    for _ in range(3):
                        assert await tally.count_lately() == value + 1
                with trio.fail_after(20):
                    assert await tally.count_anywhere() == value + 1
            assert seen == [*range(5)]


async def test_a_client_cannot_set_the_session_limit() -> None:
    with trio.fail_after(60):
        async with (
            running_tallies() as cluster,
            connect(cluster) as client,
            connect_node("node-1:1", cluster_id="sim", network=cluster.network) as connection,
        ):
            await client.open(1, Tally).put(1)
            waiter = Waiter()
            await connection.ask(
                cluster.nodes[1].group().key, RequestKind.SESSION, encode_open(1), waiter
            )
            await waiter.wait()
            sessions = driver_of((await cluster.leader()).group()).applier.runner.sessions._sessions
            assert len(sessions) == 2


async def test_the_first_command_of_a_reader_waits_for_a_leader() -> None:
    with trio.fail_after(60):
        async with running_tallies() as cluster, connect(cluster) as client:
            tally = client.open(1, Tally)
            assert await tally.count() == 0
            await cluster.crash(1, 2)
            with trio.move_on_after(5):
                await tally.count()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(tally.put, 1)
                await trio.sleep(5)
                await cluster.start(1, 2)
            assert await tally.count() == 1


async def test_calls_on_a_closed_connection_fail_at_once() -> None:
    with trio.fail_after(60):
        async with running_tallies() as cluster:
            async with connect(cluster) as client:
                tally = client.open(1, Tally)
                await tally.put(1)
            with trio.fail_after(1):
                for call in partial(tally.put, 2), tally.count, tally.count_lately:
                    with pytest.raises(NotLeaderError, match="the `connect` block has exited"):
                        await call()
                with pytest.raises(TransportError, match="the `connect` block has exited"):
                    await client.find_group("jobs", Tally)
                with pytest.raises(NotLeaderError, match="the `connect` block has exited"):
                    await tally.wait_change(9)


async def test_a_rejection_after_a_lost_response_has_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with trio.fail_after(60):
        async with running_tallies() as cluster, connect(cluster) as client:
            tally = client.open(1, Tally)
            await tally.put(1)
            for kind in ConfigError, GroupNotFoundError, NotAllowedError, VersionError:
                errors = iter([OutcomeUnknownError("the answer was lost")])

                async def ask(*_: Any, kind: Any = kind, errors: Any = errors) -> None:
                    raise next(errors, kind("no"))

                monkeypatch.setattr(tally._trioraft.group, "ask", ask)
                with pytest.raises(OutcomeUnknownError, match="no"):
                    await tally.put(2)
                with pytest.raises(kind, match="no"):
                    await tally.put(3)
