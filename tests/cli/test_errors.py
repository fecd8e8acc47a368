"""How the command reports mistakes, as text and as JSON."""

from __future__ import annotations

import json

import pytest

from tests.support.cli.kit import run
from trioraft.cli._main import _parser
from trioraft.cli._process_group import StartError


@pytest.fixture
def nowhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIORAFT_NODE", f"unix:{tmp_path}/s")


@pytest.mark.parametrize(
    ("words", "code", "name", "text"),
    [
        ("status --json", 2, "TransportError", "is the node running"),
        ("status --js", 2, "TransportError", "is the node running"),
        ("lock --json a -- true", 125, "TransportError", "is the node running"),
        ("get --json", 2, "ConfigError", "required: KEY"),
        ("get a b --json", 2, "ConfigError", "unrecognized arguments: b"),
        ("--json get a", 2, "ConfigError", "options follow the command"),
        ("inspect é\x1b --json", 2, "StorageError", "é"),
        ("serve --json", 2, "ConfigError", "cluster_id"),
        ("serve --json --data-dri x", 2, "ConfigError", "did you mean --data-dir"),
    ],
)
def test_errors_are_json_on_request(nowhere, words, code, name, text):
    ran = run(*words.split())
    [line] = ran.err.splitlines()
    document = json.loads(line)
    assert (ran.code, document["version"], document["error"]["class"]) == (code, 1, name)
    assert text in document["error"]["text"]
    assert run("inspect", "missing").err.startswith("trioraft: ")


def test_json_among_the_words_of_a_locked_command_is_not_ours(nowhere):
    assert run("lock", "--ttl", "x", "a", "--", "report", "--json").err.startswith("usage: ")


def test_an_option_before_the_command_is_explained(nowhere):
    ran = run("--node", "unix:/missing", "get", "a")
    assert ran.code == 2
    assert "options follow the command: trioraft COMMAND --node" in ran.err
    assert run("--json", "--version").document["feature_level"] >= 2


def test_durations_take_units(nowhere):
    options = _parser().parse_args(["put", "a", "b", "--ttl", "1h30m", "--timeout", "250ms"])
    assert (options.ttl, options.timeout) == (5400, 0.25)
    assert _parser().parse_args(["top", "--interval", "1m"]).interval == 60
    for wrong in ("5x", "2d", "nan", "0s"):
        assert f"{wrong!r} is not a number of seconds" in run("get", "a", "--timeout", wrong).err


def test_a_quoted_command_line_is_explained():
    assert "sh -c" in str(StartError("echo hi", FileNotFoundError()))
    assert "sh -c" not in str(StartError("missing", FileNotFoundError()))
