"""Commands that wait for a majority say so, and take ``--timeout``."""

import random
import sys

import pytest
import trio

from tests.support.disasters.site import open_site
from trioraft.cli._main import _parser
from trioraft.cli._output import errors_as_json
from trioraft.objects import Lock, Map

OPERATIONS = {
    "create-group new Journal": 4,
    "resize-group j --replicas 2": 4,
    "delete-group j --yes": 4,
    "delete-group j": 2,
    "change-members 1 --voters 1,2": 4,
    "transfer j": 4,
    "quota 1": 2,
    "quota 1 1MB": 4,
    "plan": 2,
    "rebalance --wait": 4,
    "decommission 3": 4,
    "forget-node 3": 4,
    "forget-store 3": 4,
}
OTHERS = (
    "list-groups",
    "admit 4",
    "call j add 1",
    "get a --group 1",
    "put a 1 --group 1",
    "put a 1 --ephemeral --group 1",
    "watch --group 1",
    "lock --group 2 a true",
    "dead-letters j",
    "backup file",
    "backup file --group unknown",
    "upgrade j",
    "in-doubt",
    "snapshot j",
    "members j",
    "explain j",
)


@pytest.fixture
async def site(tmp_path, monkeypatch, seed):
    async with open_site(tmp_path, monkeypatch, 3, random.Random(seed)) as site:
        await site.create("j", 3)
        for manager in site.up.values():
            await manager.add_group(1, Map(), members={1, 2, 3})
            await manager.add_group(2, Lock(), members={1, 2, 3})
        await trio.sleep(10)
        yield site


async def lose_majority(site):
    await site.stop([2, 3], abrupt=True)
    await trio.sleep(10)


async def said_while_running(site, line, seconds):
    """Return a command's standard error after some time, or None if it has ended by then."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.run, line)
        await trio.sleep(seconds)
        nursery.cancel_scope.cancel()
        return sys.stderr.getvalue() if nursery.child_tasks else None


async def test_no_command_waits_silently(site):
    await lose_majority(site)
    said = {}
    for line in (*OPERATIONS, *OTHERS):
        said[line] = await said_while_running(site, line, 9)
        await trio.sleep(30)
    assert "majority" in said["delete-group j --yes"]
    assert not {
        line: text for line, text in said.items() if text is not None and "majority" not in text
    }


async def test_an_operation_ends_at_its_timeout(site):
    await lose_majority(site)
    for line, code in OPERATIONS.items():
        with trio.fail_after(1.1):
            ran = await site.run(f"{line} --timeout 1s")
        assert (ran.code, "within 1 s" in ran.err) == (code, True), line


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("create-group new Journal", 4),
        ("change-members 1 --voters 1,2", 1),
        ("rebalance", 4),
        ("decommission 3", 1),
        ("decommission 3 --cancel", 1),
    ],
)
async def test_an_operation_ends_by_default(site, line, code):
    await lose_majority(site)
    with trio.fail_after(601):
        assert (await site.run(line)).code == code


async def test_other_waits_are_silent(site):
    async with site.any().get_group(2).machine.hold("a"):
        for line in ("watch --group 1", "lock --group 2 a true", "put a 1 --ephemeral --group 1"):
            assert await said_while_running(site, line, 20) == "", line


async def test_json_keeps_standard_error_for_errors(site):
    await lose_majority(site)
    errors_as_json.set(True)
    assert await said_while_running(site, "delete-group j --yes --json", 9) == ""


@pytest.mark.parametrize("words", ["--t 2", "--t=2", "--to 2"])
def test_transfer_keeps_its_abbreviation(words):
    assert _parser().parse_args(["transfer", "1", *words.split()]).to == 2
