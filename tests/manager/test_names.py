"""Events, log records and reports refer to named groups by name, and keep names as text."""

from __future__ import annotations

import json
import logging
import re
import shlex
import subprocess
from typing import get_args

import attrs
import pytest
import trio

import trioraft
from tests.support.manager.cluster import eventually
from tests.support.manager.placement import Jobs, placing, settle
from trioraft import Role, RoleChanged
from trioraft._types import DIRECTORY, PLACED_IDS
from trioraft.cli._arguments import id_or_name
from trioraft.cli._group import explain_text, member_lines
from trioraft.cli._group_list import group_lines
from trioraft.cli._status import status_lines
from trioraft.manager import group_report, group_rows, node_report
from trioraft.observe import Announcer, Counters, names_in_logs, with_names
from trioraft.serve._logs import JsonFormatter

ID = DIRECTORY + 7
ANY_ID = re.compile(r"\d{13}")

NAMES = [
    *("orders", "two  words", "it's", "a\"b'c", "$(echo no); echo *", "back\\slash", "100%s"),
    *("7", "id:7", "name:7", "~", "zürich/東京", "x" * 200),
]
UNSAFE_NAMES = ["-h", "a`echo no`", f"' group {ID} '", f"`trioraft explain {ID}`"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"Group {ID} of group {ID}.", "Group 'orders' of group 'orders'."),
        (f"the node's group g{ID} isn't open", "the node's group 'orders' isn't open"),
        (f"group g{ID}.2: gone", "group 'orders' (incarnation 2): gone"),
        (f"Group {DIRECTORY} is down", "The group directory is down"),
        (f"run `trioraft explain {ID} --json`", "run `trioraft explain orders --json`"),
        (f"`trioraft explain {DIRECTORY}`", None),
        (f"group 7, group {ID + 1}, group {ID}0, group {PLACED_IDS.stop}", None),
        (f"/data/g{ID}/log has {ID} bytes", None),
    ],
)
def test_only_the_ids_of_known_groups_are_replaced(text: str, expected: str | None) -> None:
    names = {ID: "orders", DIRECTORY: "directory", 7: "no", PLACED_IDS.stop: "no"}
    assert with_names(text, names.get) == (expected or text)


@pytest.mark.processes
@pytest.mark.parametrize("name", NAMES + UNSAFE_NAMES, ids=lambda name: name[:20])
def test_a_printed_command_selects_its_group_in_a_shell(name: str) -> None:
    text = with_names(f"group {ID}: run `trioraft explain {ID}`", {ID: name}.get)
    assert with_names(text, {ID: name}.get) == text
    command = text.removeprefix(f"group {name!r}: run `").removesuffix("`")
    assert "`" not in command
    script = 'trioraft() { printf "%s\\n" "$@"; }; ' + command
    ran = subprocess.run(["/bin/sh", "-c", script], capture_output=True, timeout=30, check=True)
    words = ran.stdout.decode().splitlines()
    assert words == shlex.split(command)[1:]
    assert [*map(id_or_name, words)] == ["explain", name if name in NAMES else ID]


def test_the_name_of_an_event_is_not_one_of_its_fields() -> None:
    event, plain = (RoleChanged(ID, Role.LEADER, 2, 1) for _ in range(2))
    announcer = Announcer(Counters())
    announcer.name_of = {ID: "orders"}.get
    announcer.announce(event)
    assert (event.group_name, plain.group_name) == ("orders", None)
    assert str(event) == str(plain).replace(str(ID), "'orders'")
    assert (event, hash(event), repr(event)) == (plain, hash(plain), repr(plain))
    assert attrs.astuple(event) == (ID, Role.LEADER, 2, 1)
    assert RoleChanged.__match_args__ == ("group_id", "role", "term", "leader")


def test_every_event_about_a_group_has_its_name() -> None:
    kinds = [each for each in get_args(trioraft.Event) if "group_id" in attrs.fields_dict(each)]
    assert RoleChanged in kinds
    assert [each for each in kinds if not hasattr(each, "group_name")] == []


def test_a_record_never_gets_a_name_from_another_cluster(caplog: pytest.LogCaptureFixture) -> None:
    def logged(logger: str = "storage") -> str:
        logging.getLogger(f"trioraft.{logger}").warning("group %d", ID)
        return caplog.messages[-1]

    with names_in_logs("one", {ID: "100%s\x1b"}.get), names_in_logs("one", lambda _: None):
        assert logged() == "group '100%s\\x1b'"
        assert logged("client") == f"group {ID}"
        with names_in_logs("two", lambda _: None):
            assert logged() == f"group {ID}"
        with names_in_logs("one", {ID: "other"}.get):
            assert logged() == f"group {ID}"
    assert logged() == f"group {ID}"


async def test_a_warning_is_repeated_once_its_group_has_a_name(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "trioraft.storage")
    async with placing(3) as cluster:
        log = logging.getLogger("trioraft.storage")
        log.error("group %d: a test", DIRECTORY + 1)
        log.info("group %d: a test of routine", DIRECTORY + 1)
        await trio.sleep(20)
        await cluster.nodes[1].up.create_group("orders", Jobs)
        await trio.sleep(40)
    first, _, repeated = (each for each in caplog.records if "a test" in each.getMessage())
    assert first.getMessage() == f"group {DIRECTORY + 1}: a test"
    assert repeated.getMessage().startswith("group 'orders': a test")
    assert (repeated.name, repeated.levelno) == (first.name, first.levelno)


async def test_a_failing_cluster_shows_no_id(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "trioraft")
    async with placing(3) as cluster:
        node = cluster.nodes[1]
        group = await node.up.create_group("my orders", Jobs)
        await node.up.open("my orders", Jobs).finish()
        await settle(cluster)
        assert explain_text(group_report(node.up, group.id)) == "group 'my orders' is healthy"
        logging.getLogger("trioraft.storage").warning("group %d: a test", group.id)
        assert caplog.messages[-1] == "group 'my orders': a test"
        for group_id in (DIRECTORY, group.id):  # the status quotes the first one that fails
            await node.group(group_id).transfer_leadership(1)
        await cluster.crash(2, 3)
        await trio.sleep(30)
        await eventually(lambda: len(group_rows(node.up, troubled=True)) == 2)
        status = [*status_lines(node_report(node.up))]
        assert any("'my orders'" in line for line in status)
        assert any("the group directory" in line.lower() for line in status)
        lines = [*status, *member_lines(group_report(node.up, group.id), 1), *caplog.messages]
        lines += [*group_lines(group_rows(node.up))][3:]  # the table has a column of ids
        assert [line for line in lines if ANY_ID.search(line)] == []
        names = {each.group_id: each.group_name for each in node.events.of(RoleChanged)}
        assert names == {DIRECTORY: "directory", group.id: "my orders"}
    records = [json.loads(JsonFormatter(1).format(each)) for each in caplog.records]
    assert {each["group_name"] for each in records if each.get("group") == group.id} == {
        "my orders"
    }
