"""Injects bugs into messages and transactions, for the testing tools to find."""

from __future__ import annotations

from typing import Any

import pytest

from trioraft.replicated.exchange import Exchange
from trioraft.replicated.exchange._transactions import Transactions
from trioraft.testing import _determinism, _replica


def participants_always_abort(patch: pytest.MonkeyPatch) -> None:
    decide = Transactions.decide
    patch.setattr(Transactions, "decide", lambda *given: decide(*given[:4], False))


def messages_run_twice(patch: pytest.MonkeyPatch) -> None:
    advance = Exchange.advance

    def twice(self: Exchange, at: Any) -> None:
        if (item := self.line.get(at.index)) and item[0] == "message":
            self.line[at.index - 1] = item
        advance(self, at)

    patch.setattr(Exchange, "advance", twice)


@pytest.fixture
def in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the replicas of `check` without child processes, which are slow to start."""

    def run(_directory: str, groups: Any, steps: Any, _secrets: Any) -> list[Any]:
        kinds = [each for replicas in _determinism._PROCESSES.values() for each in replicas]
        replicas = [
            _replica.Replica(
                groups, node_id=1, restore_every=every, has_trials=tries, reverse=False
            )
            for every, tries in kinds
        ]
        return [[*replica.run(steps)] for replica in replicas]

    monkeypatch.setattr(_determinism, "_run_in", run)
    monkeypatch.setattr("sys.addaudithook", lambda _: None)  # it could never be removed
