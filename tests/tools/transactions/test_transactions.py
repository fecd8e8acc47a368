"""Runs a few seeds on the library, and on variants with planted bugs."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from typing import Any

import pytest

from tests.support import progress
from trioraft import Replicated
from trioraft.replicated.exchange import Exchange, _entries
from trioraft.replicated.exchange._letters import DeadLetters
from trioraft.replicated.exchange._timers import Timers
from trioraft.replicated.exchange._transactions import Transactions
from trioraft.testing import PropertyViolation

from .account import JOBS, Account, StrictAccount
from .scenario import run_seed


@pytest.mark.time_limit(300)
def test_histories_under_faults_are_strictly_serializable() -> None:
    totals = run_seed(0) + run_seed(1)
    assert totals["transactions that succeeded"]
    assert totals["faults on the leader of a locked group"]
    assert totals["dead letters reported as retried"]
    assert totals["jobs that a message waited for"]
    assert totals["transactions that found a participant unavailable"]
    assert totals["batches applied"] > totals["batches that found their object locked"] > 0


@pytest.mark.slow
def test_a_seed_replays_exactly() -> None:
    assert run_seed(4) == run_seed(4)


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_prints_totals(pytestconfig: pytest.Config) -> None:
    # In a process of its own, because the pool's resource tracker lives as long as its parent.
    command = [sys.executable, "-m", "tests.tools.transactions", "--seeds=2", "--jobs=2"]
    printed = progress.run(
        command, cwd=pytestconfig.rootpath, text=True, stdout=subprocess.PIPE, check=True
    ).stdout
    assert "2 of 2 seeds passed" in printed


def query_passes_the_lock(patch: pytest.MonkeyPatch) -> None:
    def query(self: Account, question: Any) -> Any:
        name, arguments = question
        if name in self._trioraft_methods:
            return self._trioraft_query(name, arguments)
        return Replicated.query(self, question)

    patch.setattr(Account, "query", query)


def participant_gives_up(patch: pytest.MonkeyPatch) -> None:
    decide = Transactions.decide

    def decide_in_time(self: Transactions, at: Any, source: int, key: int, commits: bool) -> None:
        lock = self.locked(key)
        decide(self, at, source, key, commits and not (lock and at.time > lock.time + 1))

    patch.setattr(Transactions, "decide", decide_in_time)


def message_is_applied_twice(patch: pytest.MonkeyPatch) -> None:
    deliver = _entries._ENTRIES["deliver"]

    def deliver_again(exchange: Any, at: Any, **given: Any) -> Any:
        source, message = given["source"], given["message"]
        accepted = exchange.channels.accepted(source, given["birth"], given["key"])
        if (
            message[0] == "call"
            and b"receive" in message[1]
            and given["failure"] is None
            and given["position"][0] <= accepted[0]
        ):
            _entries._receive(exchange, at, source, message, None)
        return deliver(exchange, at, **given)

    patch.setitem(_entries._ENTRIES, "deliver", deliver_again)


def timer_is_not_cancelled(patch: pytest.MonkeyPatch) -> None:
    add = Timers.add
    patch.setattr(Timers, "add", lambda self, timer: add(self, timer._replace(name=None)))


def strict_command_keeps_its_changes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StrictAccount, "_trioraft_is_strict", False)


def strict_command_keeps_its_timers(patch: pytest.MonkeyPatch) -> None:
    end_draft, run = Exchange.end_draft, Exchange._run

    def keep_draft(self: Exchange, *given: Any) -> None:
        with patch.context() as inner:
            inner.setattr(Exchange, "end_draft", lambda self, **_: end_draft(self, is_kept=True))
            run(self, *given)

    patch.setattr(Exchange, "_run", keep_draft)


def failed_work_vanishes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DeadLetters, "add", lambda *_, **__: None)


def retry_keeps_the_letter(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DeadLetters, "remove", DeadLetters.get)


def drop_retries(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(_entries._ENTRIES, "drop", _entries._retry)


def timer_is_retried_automatically(patch: pytest.MonkeyPatch) -> None:
    def fail_timer(self: Exchange, at: Any, timer: Any, *_: Any, **__: Any) -> None:
        self.timers.add(timer._replace(due=at.time + 1))

    patch.setattr(Exchange, "fail_timer", fail_timer)


def letter_hides_that_it_has_started(patch: pytest.MonkeyPatch) -> None:
    add = DeadLetters.add
    patch.setattr(
        DeadLetters,
        "add",
        lambda self, letter, **options: add(self, letter._replace(has_started=False), **options),
    )


def message_does_not_wait_for_room(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Exchange, "awaits_room", lambda *_: False)


def job_is_sent_twice(patch: pytest.MonkeyPatch) -> None:
    send = Exchange.send

    def send_twice(self: Exchange, command: str, target: Any, *rest: Any) -> Any:
        if target == JOBS:
            send(self, command, target, *rest)
        return send(self, command, target, *rest)

    patch.setattr(Exchange, "send", send_twice)


def participant_is_not_marked(patch: pytest.MonkeyPatch) -> None:
    def time_out(exchange: Exchange, at: Any, key: int, reason: str, **_: Any) -> bool:
        return _entries._abort(exchange, at, key, reason)

    patch.setitem(_entries._ENTRIES, "time-out", time_out)


def mark_outlasts_the_return(patch: pytest.MonkeyPatch) -> None:
    def keep_marks(apply: Any, exchange: Exchange, at: Any, **given: Any) -> Any:
        marks, result = {**exchange.transactions.unavailable}, apply(exchange, at, **given)
        exchange.transactions.unavailable |= marks
        return result

    for name in ("confirm", "deliver"):
        patch.setitem(_entries._ENTRIES, name, partial(keep_marks, _entries._ENTRIES[name]))


def run_until_found() -> None:
    for seed in range(1, 13):
        run_seed(seed)


@pytest.mark.slow
@pytest.mark.time_limit(600)
@pytest.mark.parametrize(
    "plant, names",
    [
        (query_passes_the_lock, {"strict serializability"}),
        (participant_gives_up, {"atomicity"}),
        (message_is_applied_twice, {"messages"}),
        (timer_is_not_cancelled, {"timers"}),
        (strict_command_keeps_its_changes, {"strictness"}),
        (strict_command_keeps_its_timers, {"timers"}),
        (failed_work_vanishes, {"liveness"}),
        (retry_keeps_the_letter, {"dead letters"}),
        (drop_retries, {"dead letters"}),
        (timer_is_retried_automatically, {"dead letters"}),
        (letter_hides_that_it_has_started, {"dead letters"}),
        (message_does_not_wait_for_room, {"jobs"}),
        (job_is_sent_twice, {"jobs"}),
        (participant_is_not_marked, {"stalls"}),
        (mark_outlasts_the_return, {"stalls", "liveness"}),
    ],
)
def test_a_planted_bug_is_found(
    plant: Any, names: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(PropertyViolation) as caught:
        run_until_found()
    assert caught.value.name in names
