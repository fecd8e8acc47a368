"""docs/support.md covers each release and level, and its upgrade step for `tail` works."""

import re

import trio

from tests.compat.releases import RELEASES, ROOT
from trioraft._features import FEATURE_LEVEL
from trioraft.client._tail import RemoteTail
from trioraft.objects import Map
from trioraft.replicated import calls_of
from trioraft.testing import raft_cluster


def test_each_release_and_level_is_described():
    page = (ROOT / "docs" / "support.md").read_text()
    assert re.findall(r"^### From (\w+)$", page, re.MULTILINE) == [*reversed(RELEASES)]
    levels = re.findall(r"^\| (\d+) \|", page, re.MULTILINE)
    assert {*map(int, levels)} == {*range(1, FEATURE_LEVEL + 1)}


async def test_a_tail_has_caught_up_at_a_marker_but_not_at_a_log_index():
    async with raft_cluster(Map) as cluster:
        with trio.fail_after(600):
            await cluster.settle()
            store, keys = cluster.object, {*map(str, range(20))}
            await store.put("first", 0)
            before = await store.wait_change(0)
            async with trio.open_nursery() as nursery:
                for key in keys:
                    nursery.start_soon(store.put, key, 0)
            log_index = await store.wait_change(before)
            await store.put("marker", 0)

            positions = {}
            async for entry in RemoteTail(calls_of(store).group, before):
                if entry.has_command:
                    if (key := entry.command.arguments["key"]) == "marker":
                        break
                    positions[key] = entry.index
            assert positions.keys() == keys
            assert max(positions.values()) > log_index
