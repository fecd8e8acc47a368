"""Short versions of ``nox -s lifecycle``, and proof that its checks can fail."""

from __future__ import annotations

import random

import pytest

from trioraft.sessions import _session_table

from . import processes, virtual
from .ledger import Account, ScenarioError, Write


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.time_limit(600)
async def test_the_life_of_a_cluster_on_real_processes(tmp_path):
    figures = await processes.run(tmp_path, groups=12, report=print, is_short=True)
    assert {*figures.writes} == {"trio", "asyncio", "blocking"}
    assert sum(figures.writes.values()) == len(figures.write_seconds)


@pytest.mark.slow
@pytest.mark.time_limit(300)
def test_the_life_of_a_cluster_in_virtual_time(tmp_path):
    figures = virtual.run(tmp_path, seed=0)
    assert figures.events["power cuts"]
    assert figures.events["partitions"]
    assert figures.events["batches split"]


@pytest.mark.slow
@pytest.mark.time_limit(600)
def test_a_seed_replays_exactly(tmp_path_factory):
    seed = random.randrange(50)
    first, second = (virtual.run(tmp_path_factory.mktemp("run"), seed) for _ in range(2))
    assert first == second, f"seed {seed}"


def apply_retries_again(monkeypatch):
    class Forgetful(dict):
        def get(self, _sequence):
            return None

    apply = _session_table.SessionTable.apply

    def forget(table, *args):
        for session in table._sessions.values():
            session.answers = Forgetful(session.answers)
        return apply(table, *args)

    monkeypatch.setattr(_session_table.SessionTable, "apply", forget)


def restore_without_a_token_floor(monkeypatch):
    run = virtual.Virtual.trioraft

    def without_floor(site, *words, **options):
        return run(site, *words, *["--token-floor", 0] * (words[0] == "restore"), **options)

    monkeypatch.setattr(virtual.Virtual, "trioraft", without_floor)


@pytest.mark.slow
@pytest.mark.time_limit(600)
@pytest.mark.parametrize(
    ("inject", "finding"),
    [
        (apply_retries_again, "doubled|nobody made|existed before"),
        (restore_without_a_token_floor, "went back"),
    ],
)
def test_an_injected_bug_is_found(inject, finding, monkeypatch, tmp_path_factory):
    inject(monkeypatch)
    with pytest.raises(ExceptionGroup) as caught:
        [virtual.run(tmp_path_factory.mktemp("run"), seed) for seed in range(5)]
    assert caught.group_contains(ScenarioError, match=finding)


ACCOUNT = Account("jobs", [Write("a", 1), Write("b", 2, consumed="a"), Write("c"), Write("d")])


@pytest.mark.parametrize(
    ("found", "finding"),
    [("bc", "lost"), ("bccd", "doubled"), ("abcd", "doubled"), ("bcde", "nobody made")],
)
def test_the_ledger_finds_wrong_contents(found, finding):
    ACCOUNT.check("bcd")
    with pytest.raises(ScenarioError, match=finding):
        ACCOUNT.check(found)


@pytest.mark.parametrize(
    ("found", "finding"), [("c", "lost"), ("ab", "doubled"), ("bcd", "after the backup")]
)
def test_the_ledger_finds_a_wrong_backup(found, finding):
    ACCOUNT.check_restored("b", begun=2, ended=3)
    ACCOUNT.check_restored("bc", begun=2, ended=3)
    with pytest.raises(ScenarioError, match=finding):
        ACCOUNT.check_restored(found, begun=2, ended=3)


def test_the_ledger_finds_a_token_that_went_back():
    with pytest.raises(ScenarioError, match="went back"):
        ACCOUNT.record(Write("e", 2), ACCOUNT.highest_token())
