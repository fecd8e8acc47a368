"""The settings of ``trioraft serve``. A node that runs with them needs sockets: see ``serve/``."""

import pytest

from tests.support.cli.kit import run
from tests.support.serve.kit import MINIMAL, load, rejection, write


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # `serve` does so too, and would not undo it
    monkeypatch.setattr("sys.dont_write_bytecode", True)  # likewise


def test_a_flag_overrides_a_variable_and_a_variable_the_file():
    assert load().cluster_id == "test"
    assert load(CLUSTER_ID="variable").cluster_id == "variable"
    assert load(overrides={"cluster_id": "flag"}, CLUSTER_ID="variable").cluster_id == "flag"


def test_a_misspelled_key_is_named_with_the_right_one():
    text = rejection(load, 'zones = "a"')
    assert "zones" in text
    assert "zone" in text.replace("zones", "")


def test_a_check_creates_no_data_directory(tmp_path):
    assert run("serve", write(MINIMAL), "--check").code == 0
    assert not (tmp_path / "data").exists()
