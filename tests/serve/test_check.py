"""The flags of ``trioraft serve``, and ``--check``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.certificates import Mint
from tests.support.cli.kit import run
from tests.support.serve.kit import MINIMAL, SHOP, write
from trioraft.serve import load_config


def test_check_prints_values_and_sources_and_creates_nothing(tmp_path, monkeypatch):
    write(SHOP, "shop.py")
    write(MINIMAL + 'log_level = "error"\nhttp = "localhost:0"\n[clients.ops]\nmay = ["read"]\n')
    monkeypatch.setenv("TRIORAFT_LOG_LEVEL", "warning")
    monkeypatch.setenv("TRIORAFT_QUOTA", "2KiB")
    monkeypatch.setenv("TRIORAFT_HTTP_TOKEN", "0123456789abcdef")
    before = sorted(tmp_path.rglob("*"))
    arguments = ["serve", "node.toml", "--check", "--log-level", "debug", "--insecure"]
    arguments += ["--objects", "shop:Shop", "--set", "manager.election_timeout = 2s"]
    ran = run(*arguments)
    assert (ran.code, ran.err, sorted(tmp_path.rglob("*"))) == (0, "", before)
    assert "0123456789abcdef" not in ran.out
    assert {
        f"node_id = 1 # {tmp_path}/node.toml:2",
        "quota = 2048 # TRIORAFT_QUOTA",
        'log_level = "debug" # --log-level',
        "manager.election_timeout = 2.0 # --set manager.election_timeout",
        "server.insecure = true # insecure",
        "group.lease_reads = false # default",
    } <= {" ".join(line.split()) for line in ran.out.splitlines()}

    # The output is itself a file with the same values.
    settings = run(*arguments, "--json").document["settings"]
    again = load_config(write(ran.out, "again.toml"), environ={"TRIORAFT_HTTP_TOKEN": "x" * 16})
    assert [(each["key"], each["value"]) for each in settings] == [
        each[:2] for each in again.settings
    ]


def test_list_flags_may_be_repeated():
    nodes = ["--nodes", "1=localhost:1", "--nodes", "2=localhost:2,3=localhost:3"]
    settings = run("serve", "-c", write(MINIMAL), "--check", "--json", *nodes).document["settings"]
    assert [len(each["value"]) for each in settings if each["key"] == "nodes"] == [3]


def test_a_switch_does_not_take_the_file_as_its_value():
    write(MINIMAL + "insecure = true")
    assert "\ninsecure = true " in run("serve", "--check", "--insecure", "node.toml").out
    assert "\ninsecure = false " in run("serve", "--check", "--no-insecure", "node.toml").out


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--quota", "lots"], "--quota: expected bytes"),
        (["--set", "group.keep_entrys=1"], "did you mean group.keep_entries?"),
        (["--set", "group.keep_entries=x"], "--set group.keep_entries: expected a whole number"),
        (["--set", "quota"], "--set takes KEY=VALUE"),
        (["--set", "http_token=x"], "set TRIORAFT_HTTP_TOKEN"),
        (["--http-token", "x"], "set TRIORAFT_HTTP_TOKEN"),
        (["--datadir", "x"], "--datadir: unknown flag: did you mean --data-dir?"),
        (["--election-timeout=2"], "did you mean --set manager.election_timeout=VALUE?"),
        (["--chek"], "did you mean --check?"),
        (["--config", "other.toml"], "one configuration file"),
        (["--data-dir", "node.toml/data"], "node.toml is not a directory"),
        (["--data-dir", ""], "--data-dir: expected a string that is not empty"),
        (["--tls-dir", "nowhere"], "--tls-dir: "),
        (["--http", "localhost:0", "--http-certificate", "node.toml"], "HTTPS needs a PEM"),
        (["--set", "group.entry_bytes_max=32MiB"], "--set group.entry_bytes_max: "),
        (["--set", "\x1b[2J=1"], r"\x1b[2J"),
    ],
)
def test_check_fails(arguments, expected):
    ran = run("serve", write(MINIMAL), "--check", *arguments)
    assert (ran.code, ran.out) == (2, "")
    assert expected in ran.err
    assert "\x1b" not in ran.err
    assert not Path("data").exists()


def test_check_loads_the_certificates(tmp_path):
    mint, file = Mint(tmp_path), write(MINIMAL)
    assert run("serve", file, "--check", "--tls-dir", mint.make(1).key.parent).code == 0
    for tls, expected in (
        (mint.make(2), "belongs to"),
        (mint.make(1, begin=-9, end=-1), "expired"),
    ):
        ran = run("serve", file, "--check", "--tls-dir", tls.key.parent)
        assert ran.code == 2
        assert expected in ran.err
