"""What people type is understood or rejected, never misread."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

import trioraft
from tests.cli.kit import run
from tests.process.kit import node
from trioraft import ConfigError, TransportError
from trioraft._paths import absolute_path
from trioraft.cli._main import _parser
from trioraft.client import connect_node
from trioraft.objects import Counter
from trioraft.testing import simulate
from trioraft.transport import check_distinct, parse_address

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


def test_paths(home: Path, tmp_path: Path) -> None:
    assert absolute_path("~/a") == home / "a"
    assert absolute_path("./~") == tmp_path / "~"
    for wrong in ("", None, "a\0", "~no-such-user/a"):
        with pytest.raises(ConfigError, match="base_dir"):
            absolute_path(wrong, "base_dir")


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
        ("groups --count -1", "0 or more"),
    ],
)
def test_what_is_ambiguous_is_rejected(
    line: str, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIORAFT_NODE", f"unix:{tmp_path}/none")
    ran = run(*line.split())
    assert (ran.code, why in ran.err) == (2, True), ran.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "one, other",
    [
        ("localhost:1", "127.0.0.1:1"),
        ("localhost:1", "[::1]:1"),
        ("127.1:1", "127.0.0.1:01"),
        ("[::ffff:127.0.0.1]:1", "127.0.0.1:1"),
        ("A.example.:1", "a.example:1"),
        ("bücher.example:1", "xn--bcher-kva.example:1"),
        ("unix:/run/./a", "unix:/run//a"),
    ],
)
def test_one_address_in_two_spellings(one: str, other: str) -> None:
    with pytest.raises(ConfigError, match="address of its own"):
        check_distinct({1: one, 2: other})


def test_different_addresses_are_accepted() -> None:
    check_distinct({1: "127.0.0.1:1", 2: "[::1]:1", 3: "127.0.0.2:1", 4: "localhost:2", 5: "x"})


@pytest.mark.parametrize("text", ["192.0.2.010:1", "a,b:1", "2=a:1", '"a:1'])
def test_addresses_that_would_be_misread(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_address(text)


async def test_a_repeated_address_does_not_hide_that_no_node_answers() -> None:
    with pytest.raises(TransportError, match="no node can be reached"):
        async with trioraft.connect(["unix:~/s", "unix:~/s"], cluster_id="test"):
            pass


async def test_strings_are_not_booleans_and_addresses_are_distinct() -> None:
    class Odd(Counter):
        blocking: Any = "false"

    false: Any = "false"
    with pytest.raises(ConfigError, match="address of its own"):
        async with trioraft.open_manager(
            **node("data", addresses={1: "localhost:1", 2: "127.0.0.1:1"})
        ):
            pass
    async with (
        trioraft.open_manager(**node("data")) as manager,
        connect_node(manager.bound_addresses[0]) as connection,
    ):
        group = await manager.add_group(1, Counter(), members={1})
        for call in (
            trioraft.open_http(manager, "127.0.0.1:0", insecure=false).__aenter__,
            lambda: manager.add_group(2, Counter(), join=false),
            lambda: manager.add_group(2, Odd(), members={1}),
            lambda: manager.remove_group(1, force=false),
            lambda: connection.call("groups", false),
        ):
            with pytest.raises(ConfigError, match="must be True or False"):
                await call()
        with pytest.raises(ConfigError, match="must be True or False"):
            async with connection.stream("backup", 1, false) as parts:
                await anext(parts)
        with pytest.raises(ConfigError, match="address of its own"):
            await group.change_membership(
                voters={1, 2, 3}, addresses=dict.fromkeys((2, 3), "unix:~/s")
            )


async def test_a_backup_replaces_no_link_and_writes_through_none(tmp_path: Path) -> None:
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


def test_a_time_line_replaces_no_other_file(tmp_path: Path) -> None:
    async def work(counter: Counter, _random: object) -> None:
        await counter.add(1)

    (tmp_path / "test_jobs.py").write_text("precious")
    for name in ("test_jobs.py", "false"):
        with pytest.raises(ConfigError, match=r"such as run\.html"):
            simulate(Counter, work, seeds=1, record=name)
    assert (tmp_path / "test_jobs.py").read_text() == "precious"


def test_the_variables_of_the_example_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "examples")
    from service import addresses_of, joins

    values = ("false", "False", "0", "no", "off", "", "true", "1", "YES\r")
    assert [joins({"TRIORAFT_JOIN": value}) for value in values] == [False] * 6 + [True] * 3
    with pytest.raises(SystemExit, match="true or false"):
        joins({"TRIORAFT_JOIN": "maybe"})
    assert addresses_of({"TRIORAFT_NODES": "1=a:1, 2=b:1"}) == {1: "a:1", 2: "b:1"}
    with pytest.raises(SystemExit, match="appears twice"):
        addresses_of({"TRIORAFT_NODES": "1=a:1,01=b:1"})


def test_the_example_node_expands_the_tilde(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "examples")
    from raft_multi_node import parse_options

    assert parse_options(["--node-id=1", "--port=1", "--data-dir=~/d"]).data_dir == home / "d"
