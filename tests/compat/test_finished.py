"""Finished values and the types of feature level 5, against d51722c2."""

from __future__ import annotations

import json

import pytest

from tests.support import ROOT
from tests.support.compat.releases import run

pytestmark = pytest.mark.processes


def test_both_releases_read_the_records_of_both(release, tmp_path):
    old = release("d51722c2")
    users = [{"name": name, "level": 0, "initial": name[0]} for name in ("Ada", "Bob")]
    run(old, "finished", "write", tmp_path, "ada")
    assert run(ROOT, "finished", "write", tmp_path, "bob") == [["Ada", "Bob"], users]
    assert run(old, "finished", "read", tmp_path) == [["Ada", "Bob"], users]


def test_addresses_of_a_registered_conversion_open_with_and_without_it(release, tmp_path):
    both = "IPv4Address('192.0.2.1'), IPv4Address('192.0.2.2')"
    assert run(release("d51722c2"), "finished", "register", tmp_path) == f"[{both}]"
    assert run(ROOT, "finished", "register", tmp_path) == f"[{both}, {both}]"
    assert run(ROOT, "finished", "address", tmp_path) == f"[{both}, {both}]"


def test_below_level_5_results_timers_and_messages_are_as_they_were(release):
    assert run(ROOT, "finished", "level4") == run(release("d51722c2"), "finished", "level4")


def test_both_releases_read_the_root_models_of_both(release):
    old = release("d51722c2")
    before = run(old, "finished", "roots", "4")
    during, after = (run(ROOT, "finished", "roots", level) for level in "45")
    assert during["snapshot"] == before["snapshot"] != after.pop("snapshot")
    assert before["digest"] == during["digest"] == after["digest"]
    assert before["result"] == during["result"] == after["result"]
    assert run(ROOT, "finished", "open", json.dumps(before)) == [[1, 1000, 7]] * 3
    assert run(old, "finished", "open", json.dumps(after)) == [[1, 1000, 7]] * 2
