"""If no majority of replicas agrees, the operator chooses whose state to keep."""

from __future__ import annotations

import re

import pytest
import trio

from tests.support.disasters.site import RELEASE_STEP, Code
from tests.support.manager.disputes import disputed, origins, replica
from tests.support.manager.repair import members, problems, set_aside


@pytest.mark.parametrize(("name", "kept"), [("notes", 2), ("7", 1)])
async def test_the_command_in_the_status_makes_the_replicas_agree(
    tmp_path, monkeypatch, name, kept
):
    async with disputed(tmp_path, monkeypatch, name) as site:
        before = members(site, site.ids[name])
        await trio.sleep(5)
        [advice] = {*re.findall(r"`trioraft (repair \S+ --keep) NODE`", str(problems(site)))}
        unconfirmed = await site.run(f"{advice} {kept}")
        assert (unconfirmed.code, "--yes" in unconfirmed.err) == (1, True)
        assert (origins(site), set_aside(), replica(site, 1).is_leader) == ([1, 2, 3], [], True)

        assert (await site.run(f"{advice} {kept} --yes", at=3)).code == 0
        assert origins(site) == [kept] * 3
        assert members(site, site.ids[name]) == before
        assert [len(set_aside(each)) for each in site.up] == [1] * 3
        await trio.sleep(10)
        assert [problems(site, each) for each in site.up] == [{}] * 3

        await site.stop([1, 2, 3], crash=True)
        await site.start([1, 2, 3])
        assert await site.write(name) == [-kept, 2]
        await trio.sleep(2)
        assert origins(site) == [kept] * 3


async def test_the_leaders_state_survives_the_deploy_of_the_fix(tmp_path, monkeypatch):
    async with disputed(tmp_path, monkeypatch) as site:
        await site.write("notes")
        await trio.sleep(2)
        await site.stop([1, 2, 3])
        Code.offset = RELEASE_STEP
        await site.start([1, 2, 3])
        await site.settle()
        assert (await site.run("repair notes --keep 1 --yes")).code == 0
        assert await site.write("notes") == [-1, 2, 3]
