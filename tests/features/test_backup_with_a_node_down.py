"""A backup does without a node only if that node is known to host no numbered group."""

import random

import pytest
import trio

from tests.support.disasters.site import Journal, open_site
from trioraft.manager import promise_named_only
from trioraft.manager.placement._reconciler import Reconciler


@pytest.fixture
async def site(tmp_path, monkeypatch, seed):
    async with open_site(tmp_path, monkeypatch, 3, random.Random(seed)) as site:
        await site.create("j", 3)
        yield site


async def serve(site):
    promise_named_only(site.up[3])
    await trio.sleep(5)


async def hang(*_):
    await trio.sleep_forever()


async def back_up(site, flags=""):
    await site.stop([3], abrupt=True)
    await trio.sleep(10)
    made = await site.run(f"backup file --json {flags}")
    assert (await site.run("backup --verify file")).code == made.code
    return made.code, [each["node"] for each in made.document["unreachable"]]


async def test_a_node_with_only_named_groups_is_not_needed(site):
    await serve(site)
    assert await back_up(site) == (0, [])
    assert (await site.run("restore file --into 1=new")).code == 0


async def test_a_named_group_that_only_it_has_is_missing(site):
    await serve(site)
    for name in "abc":
        await site.create(name, 1)
    assert await back_up(site) == (1, [])


async def test_an_embedded_node_is_needed(site):
    assert await back_up(site) == (1, [3])


async def test_a_node_with_a_numbered_group_is_needed(site):
    await site.up[3].add_group(7, Journal(), members={3})
    await serve(site)
    assert await back_up(site) == (1, [3])


async def test_a_stale_directory_proves_nothing(site):
    await serve(site)
    assert await back_up(site, "--stale") == (1, [3])


@pytest.mark.parametrize("restarted", [[], [1, 2]])
async def test_the_record_of_an_earlier_process_proves_nothing(site, monkeypatch, restarted):
    await serve(site)
    await site.stop([3])
    with monkeypatch.context() as patch:
        patch.setattr(Reconciler, "_register", hang)
        await site.start([3])
        await site.up[3].add_group(7, Journal(), members={3})
        await trio.sleep(5)
    await site.stop([3, *restarted], abrupt=True)
    await site.start(restarted)
    assert await back_up(site) == (1, [3])
