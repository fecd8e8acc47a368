"""Opening groups by name with TLS, from nodes and from restricted clients, over real sockets."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.support.certificates import Mint
from tests.support.manager.placement import Jobs, placing, settle
from trioraft import GroupExistsError, GroupNotFoundError, NotAllowedError, Rights, connect
from trioraft._discovery import FILES
from trioraft.client import connect_node
from trioraft.manager import DIRECTORY
from trioraft.manager.service import NodeService
from trioraft.objects import Counter, Map
from trioraft.transport import Caller

MINE, SECRET, UNUSED = DIRECTORY + 1, DIRECTORY + 2, DIRECTORY + 99

CLIENTS = {
    "writer": Rights({"command"}),
    "by-name": Rights({"command", "query"}, groups={"mine", "later", "directory"}),
    "by-id": Rights({"query"}, groups={MINE}),
    "lost": Rights(()),
}


def node(node_id: int, first: Any = None, **options: Any) -> dict[str, Any]:
    """Return the arguments of a node. Only node 1 can host counters."""
    return {
        "node_id": node_id,
        "cluster_id": "test",
        "storage": trioraft.MemoryStorage(),
        "transport": trioraft.TcpTransport(),
        "server": trioraft.RpcServerConfig(bind_addr="127.0.0.1:0"),
        "addresses": {1: first.bound_addresses[0]} if first else {},
        "placement": trioraft.PlacementConfig(objects=[Map if first else Counter], directory=[1]),
        **options,
    }


@asynccontextmanager
async def two_nodes(mint: Mint) -> AsyncIterator[tuple[Any, Any]]:
    with trio.fail_after(60):
        async with AsyncExitStack() as stack:
            managers = []
            for node_id in 1, 2:
                options = node(node_id, *managers, tls=mint.make(node_id), clients=CLIENTS)
                managers.append(await stack.enter_async_context(trioraft.open_manager(**options)))
            first, second = managers
            await first.set_address(2, second.bound_addresses[0])
            for name in "mine", "secret":
                await second.create_group(name, "Counter", replicas=1)
            yield first, second


@pytest.mark.real
async def test_nodes_and_restricted_clients_open_groups_by_name(tmp_path: Path) -> None:
    mint = Mint(tmp_path)
    async with two_nodes(mint) as (first, second):
        assert MINE not in second.group_ids
        assert await second.open("mine", Counter).add(1) == 1
        async with connect(second.bound_addresses, tls=mint.make("writer")) as writer:
            assert await writer.open("mine", Counter).add(1) == 2
            assert await (await writer.find_group("mine", Counter)).add(1) == 3
            assert await (await writer.create_group("mine", Counter, replicas=1)).add(1) == 4
            with pytest.raises(GroupExistsError, match="1 replicas, not Counter and 3.*open"):
                await writer.create_group("mine", Counter)
            with pytest.raises(NotAllowedError, match="no group 'new'.*create it on a node"):
                await writer.create_group("new", Counter)
            for call in writer.list_groups, writer.rebalance, writer.open("mine", Counter).get:
                with pytest.raises(NotAllowedError, match="has no right"):
                    await call()
        for name in "by-name", "by-id":
            async with connect(second.bound_addresses, tls=mint.make(name)) as client:
                for target in "mine", MINE:
                    assert await client.open(target, Counter).get() == 4
                for target in "secret", "unknown", SECRET, UNUSED, DIRECTORY:
                    with pytest.raises(NotAllowedError, match="may only access these groups"):
                        await client.open(target, Counter).get()
        async with connect(second.bound_addresses, tls=mint.make("by-name")) as client:
            with pytest.raises(GroupNotFoundError, match="there is no group 'later'"):
                await client.open("later", Counter).get()
            old = client.open("mine", Counter)
            assert await old.add(1) == 5
            await first.delete_group("mine")
            await first.create_group("mine", Counter, replicas=1)
            with pytest.raises(GroupNotFoundError, match="'mine' was deleted"):
                await old.add(1)
            assert await client.open("mine", Counter).add(1) == 1
        async with connect_node(first.bound_addresses[0], tls=mint.make("lost")) as lost:
            for method in "find-group", "locate-group":
                with pytest.raises(NotAllowedError, match="no right to do anything"):
                    await lost.call(method, "mine")
        other = Mint(tmp_path, "another authority").make("stranger")
        with trio.fail_after(15), pytest.raises(trioraft.TransportError, match="certificate"):
            async with connect(first.bound_addresses, tls=other, wait=30):
                pass


@pytest.mark.parametrize("has_quorum", [True, False])
async def test_a_forbidden_group_looks_like_one_that_does_not_exist(has_quorum: bool) -> None:
    async with placing(3) as cluster:
        manager = cluster.nodes[1].up
        for name in "mine", "secret":
            await manager.create_group(name, Jobs)
        await settle(cluster)
        if not has_quorum:
            await cluster.crash(2, 3)
        service = NodeService(manager._operations, CLIENTS)

        async def response(client: str, method: str, target: Any) -> str:
            result: object = "no response"
            with trio.move_on_after(2):
                try:
                    result = await service.call(Caller("test", client), method, [target], None)
                except trioraft.RaftError as error:
                    result = error
            return repr(result).replace(str(target), "TARGET")

        for client in "by-name", "by-id":
            assert str(MINE) in await response(client, "locate-group", "mine")
            for method in (
                "locate-group",
                "find-group",
                "object",
                "current-object",
                "code-versions",
                "create-group",
            ):
                for existing, missing in ("secret", "unknown"), (SECRET, UNUSED):
                    one = await response(client, method, existing)
                    assert one == await response(client, method, missing)
                    assert "Jobs" not in one


@pytest.mark.real
async def test_connect_takes_its_defaults_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mint = Mint(tmp_path)
    async with two_nodes(mint) as (_, second):
        tls = mint.make("writer")
        for source, name in zip((tls.certificate, tls.key, tls.authorities), FILES, strict=True):
            shutil.copy(source, tmp_path / name)
        monkeypatch.setenv("TRIORAFT_NODE", second.bound_addresses[0])
        monkeypatch.setenv("TRIORAFT_CERTIFICATES", str(tmp_path))
        async with connect() as client:
            assert await client.open("mine", Counter).add(1) == 1
        monkeypatch.setenv("TRIORAFT_CLUSTER", "other")
        with pytest.raises(trioraft.TransportError, match="'other'.*come from TRIORAFT_NODE"):
            async with connect():
                pass


@pytest.mark.real
def test_blocking_and_asyncio_code_open_a_group_on_another_node() -> None:
    with trioraft.blocking.open_manager(**node(1)) as first:
        first.create_group("mine", Counter, replicas=1)
        assert first.open("mine", Counter, timeout=30).add(1) == 1

        async def main() -> None:
            async with asyncio.timeout(60), trioraft.open_manager(**node(2, first)) as second:
                first.set_address(2, second.bound_addresses[0])
                assert await second.open("mine", Counter).add(1) == 2
            async with trioraft.connect(first.bound_addresses, wait=30) as client:
                assert await client.open("mine", Counter).add(1) == 3
                assert [group.name for group in await client.list_groups()] == ["mine"]

        asyncio.run(main())
