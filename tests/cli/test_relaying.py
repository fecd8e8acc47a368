"""Commands reach all nodes through one, as behind a port forward."""

from __future__ import annotations

from typing import Any

import attrs
import pytest
import trio

from tests.support.cli.cluster_backups import running
from tests.support.cli.in_process import run_command, separate_outputs
from tests.support.cli.kit import Ran
from trioraft.client import connect_node
from trioraft.manager.service._methods import METHODS
from trioraft.objects import Counter


async def test_all_commands_work_through_one_address(monkeypatch: pytest.MonkeyPatch) -> None:
    dialed = dict[str, str]()

    def connect(address: str, **options: Any) -> Any:
        dialed[address] = options["cluster_id"]
        if address == "forward:1":
            return connect_node(f"node-{gateway}:1", cluster_id=nodes.cluster_id, **simulated)
        return connect_node("nowhere:1", **options | simulated)

    async def cli(line: str) -> Ran:
        with separate_outputs():
            words = [*line.split(), "--node=forward:1", "--insecure", "--json"]
            return Ran(*await run_command(words))

    monkeypatch.setattr("trioraft.cli._connect.connect_node", connect)
    async with running((1, 2, 3)) as nodes:
        simulated = {"network": nodes.network}
        group = await nodes.any.create_group("solo", Counter, replicas=1)
        await nodes.any.open("solo", Counter).add(1)
        [host] = group.nodes
        gateway = host % 3 + 1
        await trio.sleep(5)
        for command in ("members", "snapshot"):
            ran = await cli(f"{command} solo")
            assert ran.code == 0, ran
            assert ran.document["node"] == host
        for line in ("explain solo", "transfer directory", "upgrade solo", "upgrade --all"):
            ran = await cli(line)
            assert ran.code == 0, ran
        for command in ("in-doubt", "dead-letters"):
            ran = await cli(command)
            assert (ran.code, ran.document["missed"]) == (0, [])
        assert dialed[f"node-{host}:1"] == nodes.cluster_id, "another cluster may have the address"

        told = list[int]()
        forget = attrs.evolve(
            METHODS["forget-store"], run=lambda operations, _: told.append(operations.parts.node_id)
        )
        monkeypatch.setitem(METHODS, "forget-store", forget)
        assert ((await cli("forget-store 9")).code, sorted(told)) == (0, [1, 2, 3])

        nodes.kill(other := 6 - host - gateway)
        await trio.sleep(10)
        assert [each["node"] for each in (await cli("in-doubt")).document["missed"]] == [other]

        nodes.kill(host)
        ran = await cli("explain solo")
        assert ran.code != 0
        assert f"'solo' has no replica that can be reached: start node {host}" in ran.out + ran.err
