"""Command-line arguments are parsed correctly or rejected, never misread."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import trio

import trioraft
from tests.support.cli.kit import run
from tests.support.real_node import node
from trioraft.cli._main import _parser
from trioraft.objects import Counter


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


@pytest.mark.parametrize(
    "line",
    [
        "inspect ~/x",
        "fsck a ~/x",
        "recover ~/x",
        "recover a --new-node 2=~/x",
        "backup 127.0.0.1:1 ~/x",
        "restore ~/x --into 1=a",
        "restore a --into 1=a,2=~/x",
        "certificates init ~/x --cluster c",
        "certificates add-node a --node 1 --out=~/x",
        "certificates renew a ~/x",
    ],
)
def test_every_path_argument_expands_the_tilde(line: str, home: Path) -> None:
    assert f"'{home}/x'" in repr(_parser().parse_args(line.split()))


def test_the_certificates_variable_expands_the_tilde(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIORAFT_CERTIFICATES", "~/ops")
    ran = run("status", "--node", "unix:~/s")
    assert f"{home}/ops/certificate.pem cannot be read" in ran.err


@pytest.mark.parametrize(
    "words", [["1=a,2=b"], ["1=a", "2=b"], ["1=a, 2=b"], ["1=a 2=b"], ["1=a", "--into", "2=b"]]
)
def test_lists_of_directories_are_understood(words: list[str]) -> None:
    assert _parser().parse_args(["restore", "f", "--into", *words]).into == [(1, "a"), (2, "b")]


def test_repeated_lists_add_up() -> None:
    parse = _parser().parse_args
    assert parse(["plan", "--without", "3", "--without", "4,5"]).without == [3, 4, 5]
    assert parse(["change-members", "1", "--learners", ""]).learners == []


@pytest.mark.parametrize(
    "line, why",
    [
        ("restore f --into 1=a,b", "has a comma"),
        ("restore f --into 1=a, 2=b", "has a comma"),
        ("restore f --into 1=a,1=b", "appears twice"),
        ("restore f --into 1=a 2=./a/", "each directory once"),
        ("restore f --into 1=a 2=a/b", "is inside"),
        ("restore f --into 1=~no-such-user/a", "home directory"),
        ("change-members 1 --voters 1,2,2", "appears twice"),
        ("change-members 1 --voters 4 --add 4=127.0.0.1:1 --add 4=127.0.0.1:2", "appears twice"),
        ("change-members 1 --voters 4,5 --add 4=127.0.0.1:1,5=localhost:1", "address of its own"),
        ("recover a --as-only-voter --address 2=127.0.0.1:1,3=127.1:1", "address of its own"),
        ("certificates add-node a --node 1 --node 2", "takes one value"),
        ("certificates add-node a --node 1 --out=", "must be a file system path"),
        ("delete-group a --yes=false", "explicit argument"),
        ("backup -", "standard output"),
        ("backup unix:/none -", "standard output"),
        ("backup 127.0.0.1:1", "looks like an address"),
        ("backup unix:/none f --node unix:/other", "either as ADDRESS or with --node"),
        ("backup f --local --node 127.0.0.1:1,127.0.0.1:2", "one node"),
        ("groups --count -1", "0 or more"),
    ],
)
def test_ambiguous_arguments_are_rejected(
    line: str, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIORAFT_NODE", f"unix:{tmp_path}/none")
    ran = run(*line.split())
    assert (ran.code, why in ran.err) == (2, True), ran.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.real
async def test_a_backup_neither_replaces_nor_follows_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "dangling").symlink_to("nowhere")
    (tmp_path / "other").touch()
    (tmp_path / "new.part").symlink_to("other")
    async with trioraft.open_manager(**node("data")) as manager:
        await manager.add_group(1, Counter(), members={1})
        for name in ("dangling", "new"):
            ran = await trio.to_thread.run_sync(run, "backup", manager.bound_addresses[0], name)
            assert ran.code != 0
    assert (tmp_path / "dangling").is_symlink()
    assert (tmp_path / "other").read_bytes() == b""


@pytest.mark.real
async def test_a_backup_finds_its_node_like_other_commands(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.mkdir()
    async with trioraft.open_manager(**node("data")) as manager:
        await manager.add_group(1, Counter(), members={1})
        address, absent = str(manager.bound_addresses[0]), f"unix:{home}/none"
        for variable, *words in (
            (address, "~/a"),
            (absent, "--node", address, "~/b"),
            (absent, address, "~/c"),
        ):
            monkeypatch.setenv("TRIORAFT_NODE", variable)
            ran = await trio.to_thread.run_sync(run, "backup", *words)
            assert ran.code == 0, ran.err
    assert sorted(await trio.Path(home).iterdir()) == [trio.Path(home / each) for each in "abc"]


def test_the_help_lists_each_command_once_under_its_task() -> None:
    ran = run("--help")
    sections = {
        title: re.findall(r"^  ([a-z][\w-]*)\s+[a-z]", lines, re.MULTILINE)
        for title, lines in re.findall(r"^([a-z, ]+):\n((?: .*\n)+)", ran.out, re.MULTILINE)
    }
    (commands,) = [action.choices for action in _parser()._actions if action.choices]
    assert sorted(name for names in sections.values() for name in names) == sorted(commands)
    assert sections["run nodes"] == ["dev", "serve"]
    assert "put" in sections["use replicated objects"]
    assert "--version" in ran.out
