"""The example programs parse their options and environment strictly."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import ROOT


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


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
