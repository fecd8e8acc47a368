"""``trioraft upgrade`` and ``trioraft quota``, against nodes on real sockets."""

from __future__ import annotations

import argparse
import dataclasses
from contextlib import AsyncExitStack

import pytest
import trio

import trioraft
from tests.support.cli.kit import run
from tests.support.cli.nodes import cli, node
from tests.support.manager.versions import New, Old
from trioraft.cli._arguments import id_or_name, quota_size
from trioraft.objects import Map

pytestmark = pytest.mark.usefixtures("crashes")


@pytest.mark.real
async def test_a_rolling_upgrade(tmp_path):
    with trio.fail_after(100):
        async with node(tmp_path, 2, 2) as two:
            async with node(tmp_path, 1, 2), node(tmp_path, 3, 1):
                placed = await two.create_group("acme", "Shop")
                await two.get_group(2).machine.order()
                ran = await cli(tmp_path, "upgrade", "--all")
                assert ran.code == 1
                assert ran.out.count("the code on node 3 is older") == 2
                assert ran.out.endswith("0 groups upgraded, 2 failed\n")
                members = (await cli(tmp_path, "members", "2", "--json")).document
                assert [each["code_version"] for each in members["members"]] == [2, 2, 1]
                assert "version 1 is in use" in (await cli(tmp_path, "members", "2")).out
                status = (await cli(tmp_path, "status")).out
                assert "nodes 1, 2: Python" in status
                assert "versions Map 1, Shop 1" in status
            async with node(tmp_path, 1, 2):
                await two.get_group(2).machine.order()
                ran = await cli(tmp_path, "upgrade", "2")
                assert (ran.code, "the code on node 3 is unknown" in ran.out) == (1, True)
                assert (await cli(tmp_path, "upgrade", "2", "--force")).code == 0
                async with node(tmp_path, 3, 2) as three:
                    for group_id in (2, placed.id):
                        await three.get_group(group_id).machine.order()
                    ran = await cli(tmp_path, "upgrade", "--all")
                    assert (ran.code, ran.out.splitlines()) == (
                        0,
                        [
                            "[1/3] group 1: has no versions, because it is not a replicated object",
                            "[2/3] group 2: already at version 2",
                            "[3/3] group acme: upgraded from version 1 to 2",
                            "1 group upgraded",
                        ],
                    )
                    await three.get_group(placed.id).machine.reset()


@pytest.mark.real
async def test_upgrade_makes_a_group_strict(tmp_path):
    async def pay_nobody():
        ran = await cli(tmp_path, "call", "2", "pay", "nobody")
        assert (ran.code, "KeyError" in ran.err) == (1, True)
        return "changes stay" in ran.err, (await cli(tmp_path, "call", "2", "total")).out.strip()

    with trio.fail_after(100):
        async with AsyncExitStack() as stack:
            for node_id in (1, 2, 3):
                await stack.enter_async_context(node(tmp_path, node_id, 1, Old))
            assert await pay_nobody() == (True, "99")
        async with AsyncExitStack() as stack:
            for node_id in (1, 2, 3):
                await stack.enter_async_context(node(tmp_path, node_id, 1, New))
            assert await pay_nobody() == (True, "98")
            assert "made strict, at version 1" in (await cli(tmp_path, "upgrade", "2")).out
            assert await pay_nobody() == (False, "98")
            assert "already at version 1" in (await cli(tmp_path, "upgrade", "2")).out


def orders(*fields):
    order = dataclasses.make_dataclass("Order", [(name, int, 0) for name in fields])

    def add(self, order):
        return sum(dataclasses.astuple(order))

    add.__annotations__ = {"order": order, "return": int}
    return order, type("Orders", (trioraft.Replicated,), {"add": trioraft.command(add)})


@pytest.mark.real
async def test_upgrade_enables_a_new_field_once_all_members_have_it(tmp_path):
    (old_order, old), (new_order, new) = orders("price"), orders("price", "tip")
    with trio.fail_after(100):
        async with node(tmp_path, 2, 1, new) as two, node(tmp_path, 3, 1, new):
            async with node(tmp_path, 1, 1, old) as one:
                await one.create_group("acme", old)
                await one.open("acme", old).add(old_order(5))
                ran = await cli(tmp_path, "upgrade", "acme")
                assert (ran.code, "the code on node 1 is older" in ran.out) == (1, True)
            async with node(tmp_path, 1, 1, new) as one:
                await one.open("acme", new).add(new_order(5))
                with pytest.raises(trioraft.VersionError, match="Order.tip"):
                    await two.open("acme", new).add(new_order(5, 1))
                ran = await cli(tmp_path, "upgrade", "acme")
                assert "new fields enabled, at version 1\n1 group upgraded" in ran.out
                assert await two.open("acme", new).add(new_order(5, 1)) == 6
                assert "already at version 1" in (await cli(tmp_path, "upgrade", "acme")).out


@pytest.mark.real
async def test_a_quota_is_set_shown_and_removed(tmp_path):
    with trio.fail_after(100):
        async with AsyncExitStack() as stack:
            one, *_ = [await stack.enter_async_context(node(tmp_path, n, 1)) for n in (1, 2, 3)]
            placed = await one.create_group("2", Map)
            store, name = one.open(placed.id, Map), f"id:{placed.id}"
            assert "write id:2 or name:2" in (await cli(tmp_path, "quota", "2", "1kB")).err
            assert "only Map, Set, Queue" in (await cli(tmp_path, "quota", "id:2")).err
            assert (await cli(tmp_path, "quota", name, "1kB", "--json")).document["limit"] == 1000
            with pytest.raises(trioraft.QuotaExceededError):
                await store.put("key", bytes(2000))
            for words in (("put", "--group", name), ("call", name, "put")):
                assert "`trioraft quota" in (await cli(tmp_path, *words, "key", "x" * 2000)).err
            assert "has no quota" in (await cli(tmp_path, "quota", name, "none")).out
            await store.put("key", bytes(2000))
            assert (await cli(tmp_path, "upgrade")).code == 2
            for command in ("quota", "members", "explain", "snapshot"):
                ran = await cli(tmp_path, command, "name:2", "--json")
                assert ran.document["group"] == placed.id
            assert (await cli(tmp_path, "members", "0_2", "--json")).document["group"] == 2
            for spelling in ("2", "name:2", name):
                ran = await cli(tmp_path, "resize-group", spelling, "--replicas=3", "--json")
                assert ran.document["name"] == "2"
            await one.create_group("name:2", Map)
            for deleted in ("name:2", "2"):
                ran = await cli(tmp_path, "delete-group", "name:2", "--yes", "--json")
                assert ran.document["name"] == deleted


@pytest.mark.real
async def test_commands_accept_the_name_of_a_group_that_is_on_another_node(tmp_path):
    with trio.fail_after(100):
        async with AsyncExitStack() as stack:
            one, *_ = [await stack.enter_async_context(node(tmp_path, n, 1)) for n in (1, 2, 3)]
            group = await one.create_group("users", Map, replicas=1)
            [host] = group.nodes
            other = "--node", f"unix:{tmp_path}/{host % 3 + 1}.sock"

            async def ask(*words):
                return await trio.to_thread.run_sync(run, *words, "--json", *other)

            assert (await ask("quota", "users", "1MB")).code == 0
            members = (await ask("members", "users")).document
            assert (members["group"], members["voters"]) == (group.id, [host])
            assert (await ask("explain", "users")).document["group"] == group.id
            assert (await ask("snapshot", "users")).document["node"] == host
            assert (await ask("members", "id:2")).document["group"] == 2
            unknown = await ask("members", "nobody")
            assert (unknown.code, "'nobody'" in unknown.err) == (2, True)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("512", 512),
        ("1.5GiB", 3 << 29),
        ("2 MB", 2_000_000),
        ("None", "none"),
        ("64Mi", 64 << 20),
        ("off", "none"),
    ],
)
def test_sizes(text, expected):
    assert quota_size(text) == expected


@pytest.mark.parametrize("text", ["", "0", "-1", "1.5", "5M", "1,000", "1e3", "٣", "9" * 19 + "TB"])
def test_invalid_sizes_are_rejected(text):
    with pytest.raises(argparse.ArgumentTypeError, match="is not a size"):
        quota_size(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        *[("7", 7), ("id:7", 7), ("name:7", "7"), ("name:id:7", "id:7")],
        *[(name, name) for name in ("orders", "id:x", "name:x", "2024_01")],
    ],
)
def test_groups(text, expected):
    assert id_or_name(text) == expected
