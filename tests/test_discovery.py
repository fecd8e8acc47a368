"""Where clients and commands connect when they are given no address."""

from __future__ import annotations

import os

import pytest

from trioraft import ConfigError
from trioraft._discovery import DevCluster, Target, announce, discover

DEV = DevCluster("dev", ("127.0.0.1:7001", "127.0.0.1:7002"), 1234)
FOUND = Target(DEV.addresses, "dev", None, "dev")
DEFAULT = Target(("127.0.0.1:5001",), "", None, "default")


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    path = tmp_path / "state" / "dev.json"
    monkeypatch.setenv("TRIORAFT_DEV_FILE", str(path))
    return path


def test_a_dev_cluster_is_found_only_while_it_runs(file):
    assert discover() == DEFAULT
    for _ in range(2):
        with announce(DEV):
            assert discover() == discover(cluster_id="dev") == FOUND
        assert file.read_text()
        assert discover() == DEFAULT


def test_the_default_file_is_private_and_in_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.delenv("TRIORAFT_DEV_FILE")
    monkeypatch.setenv("HOME", str(tmp_path))
    with announce(DEV):
        assert discover() == FOUND
    assert (tmp_path / ".local/state/trioraft/dev.json").stat().st_mode & 0o777 == 0o600


def test_arguments_win_over_variables_and_variables_over_the_dev_cluster(tmp_path, monkeypatch):
    with announce(DEV):
        monkeypatch.setenv("TRIORAFT_NODE", " ")
        assert discover() == FOUND
        monkeypatch.setenv("TRIORAFT_NODE", "a:1, b:2")
        monkeypatch.setenv("TRIORAFT_CLUSTER", "shop")
        monkeypatch.setenv("TRIORAFT_CERTIFICATES", str(tmp_path))
        assert discover() == Target(("a:1", "b:2"), "shop", tmp_path, "variable")
        assert discover("c:3") == Target(("c:3",), "shop", None, "argument")
        assert discover(["c:3"], "") == Target(("c:3",), "", None, "argument")
        monkeypatch.setenv("TRIORAFT_NODE", "unix:/run/a,b")
        assert discover().addresses == ("unix:/run/a,b",)


def test_a_caller_that_wants_another_cluster_never_gets_the_dev_cluster(tmp_path, monkeypatch):
    with announce(DEV):
        assert discover(cluster_id="shop").source == "default"
        assert discover(has_tls=True).source == "default"
        monkeypatch.setenv("TRIORAFT_CERTIFICATES", str(tmp_path))
        assert discover().source == "default"


@pytest.mark.real
def test_a_second_announcement_leaves_the_first():
    with announce(DEV):
        with pytest.raises(ConfigError, match=r"already running \(pid 1234, at 127.0.0.1:7001\)"):
            announce(DevCluster("dev", ("127.0.0.1:8001",), 1)).__enter__()
        assert discover() == FOUND


def test_a_file_that_others_can_write_is_ignored(file, monkeypatch):
    with announce(DEV):
        with monkeypatch.context() as patch:
            patch.setattr(os, "geteuid", lambda: file.stat().st_uid + 1)
            assert discover() == DEFAULT
        file.chmod(0o620)
        assert discover() == DEFAULT
    with pytest.raises(ConfigError, match="only you can write"), announce(DEV):
        pass


@pytest.mark.parametrize("text", ["", "{", "[]", '{"cluster_id": "x", "addresses": [], "pid": 1}'])
def test_a_malformed_file_is_ignored(file, text):
    with announce(DEV):
        file.write_text(text)
        assert discover() == DEFAULT


def test_an_unrelated_file_is_not_overwritten(file):
    file.parent.mkdir()
    file.touch(0o600)
    file.write_text("notes")
    with pytest.raises(ConfigError, match="other contents"), announce(DEV):
        pass
    assert file.read_text() == "notes"
