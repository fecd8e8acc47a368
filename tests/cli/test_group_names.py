"""Every command that takes a group id also takes its name."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cli.kit import made_of, make_node, run, state_of
from tests.support.cli.shell_kit import three_nodes
from trioraft.cli._main import _parser
from trioraft.manager import DIRECTORY


def group_arguments(parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.Action]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for below in action.choices.values():
                yield from group_arguments(below)
        elif (
            action.dest == "group"
            or action.metavar == "GROUP"
            or re.search(r"\b(id|name) of (a|the) group", action.help or "")
        ):
            yield parser.prog.removeprefix("trioraft "), action


ONLINE = {
    "members": ["kv"],
    "explain": ["kv"],
    "transfer": ["kv"],
    "change-members": ["kv", "--voters=1,2,3"],
    "snapshot": ["kv"],
    "upgrade": ["kv"],
    "quota": ["kv"],
    "dead-letters": ["kv"],
    "resize-group": ["kv", "--replicas=3"],
    "put": ["--group=kv", "a", "b"],
    "get": ["--group=kv", "a"],
    "ttl": ["--group=kv", "a"],
    "touch": ["--group=kv", "a", "never"],
    "increment": ["--group=kv", "n"],
    "scan": ["--group=kv"],
    "watch": ["--group=kv", "--after=0", "--limit=1"],
    "delete": ["--group=kv", "a"],
    "lock": ["--group=locks", "a", "true"],
    "call": ["shop", "total"],
    "sql": ["books", "SELECT 1"],
    "delete-group": ["users", "--yes"],
}
OTHERS = {"backup", "restore", "inspect", "recover", "repair"}


def test_every_group_argument_accepts_a_name_and_is_tested_below() -> None:
    found = list(group_arguments(_parser()))
    assert {command for command, _ in found} == {*ONLINE, *OTHERS}
    assert {(action.type or str)("orders") for _, action in found} == {"orders"}


@pytest.mark.processes
def test_commands_resolve_names(tmp_path: Path) -> None:
    whole, part = tmp_path / "whole", tmp_path / "part"
    with three_nodes(tmp_path) as nodes:
        # Node 1 gets names from a snapshot and from its log, and node 2 from its log only.
        assert nodes.run("snapshot", "directory").code == 0
        for command, words in ONLINE.items():
            ran = nodes.run(command, *words)
            # A busy host may cause a warning, or make a transfer time out.
            assert ran.code <= (command in {"explain", "transfer"}), (command, ran)
        assert "'kv' on node 1 is not corrupt" in nodes.run("repair", "kv").err
        assert nodes.run("create-group", "late", "Map").code == 0
        alone = nodes.run("create-group", "alone", "Map", "--replicas=1")
        assert re.fullmatch(r"group alone is on node \d\n", alone.out), alone.err
        assert nodes.run("delete-group", "alone", "--yes").code == 0
        assert nodes.run("put", "--map=late", "a", "b").code == 0
        groups = nodes.run("list-groups", "--json").document["groups"]
        ids = {row["name"]: row["id"] for row in groups}
        assert run("backup", nodes.addresses[0], whole).code == 0
        nodes.stop(2)
        nodes.stop(3)
        ran = run("explain", f"--node={nodes.addresses[0]}", "kv", "--json")
        assert ran.document["group"] == ids["kv"], "a name needs no quorum"
        ran = run("backup", nodes.addresses[0], part, "--group=kv", "--stale", "--json")
        assert [row["group"] for row in ran.document["groups"]] == [ids["kv"]]

    before = state_of(tmp_path / "1")
    for node, name in (("1", "kv"), ("1", "late"), ("2", "kv")):
        ran = run("inspect", tmp_path / node, "--group", name, "--json")
        assert [row["group"] for row in ran.document["groups"]] == [ids[name]]
    deleted = run("inspect", tmp_path / "1", "--group=users")
    assert deleted.code == 2
    assert "the names are 1042, books, directory, kv, late, locks and shop" in deleted.err
    assert state_of(tmp_path / "1") == before

    assert run("restore", whole, f"--into=1={tmp_path}/new", "--group=late").code == 0
    restored = run("inspect", tmp_path / "new", "--json").document["groups"]
    assert [row["group"] for row in restored] == [DIRECTORY, ids["late"]]
    ran = run("restore", part, f"--into=1={tmp_path}/other", "--group=kv")
    assert (ran.code, "no intact group directory" in ran.err) == (2, True)
    assert not (tmp_path / "other").exists()

    words = ("--as-only-voter", "--group=late", "--group=directory", "--yes", "--json")
    ran = run("recover", tmp_path / "1", *words)
    assert [row["group"] for row in ran.document["groups"]] == [DIRECTORY, ids["late"]]
    assert run("inspect", tmp_path / "1", "--group=late").code == 0


def test_a_name_is_rejected_without_a_group_directory(tmp_path: Path) -> None:
    ran = run("inspect", make_node(tmp_path / "1", 1, made_of((1, 2))), "--group=orders")
    assert (ran.code, "Give the group's id" in ran.err) == (2, True)
